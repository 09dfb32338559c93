//! Builds and parses SCTP INIT packets (RFC 9260, section 3.3.2).

/// Length of the common header plus the INIT chunk.
const PACKET_LEN: usize = 12 + 20;

/// Builds an INIT that carries `token` in its initiate tag and initial TSN.
pub fn init(source: u16, destination: u16, token: u64) -> [u8; PACKET_LEN] {
    let mut packet = [0; PACKET_LEN];
    packet[0..2].copy_from_slice(&source.to_be_bytes());
    packet[2..4].copy_from_slice(&destination.to_be_bytes());
    packet[12] = 1;
    packet[14..16].copy_from_slice(&20_u16.to_be_bytes());
    // The initiate tag must not be zero. It holds the round number, which starts at 1.
    packet[16..24].copy_from_slice(&[
        (token >> 56) as u8,
        (token >> 48) as u8,
        (token >> 40) as u8,
        (token >> 32) as u8,
        0,
        1,
        0,
        0,
    ]);
    // Number of outbound and inbound streams, then the initial TSN.
    packet[24..28].copy_from_slice(&[0, 1, 0, 1]);
    packet[28..32].copy_from_slice(&(token as u32).to_be_bytes());
    let sum = crc32c(&packet);
    packet[8..12].copy_from_slice(&sum.to_le_bytes());
    packet
}

/// Extracts the token from an INIT read from a raw socket, which includes the IP header only for
/// IPv4.
pub fn token(packet: &[u8], v6: bool) -> Option<u64> {
    let header = if v6 { 0 } else { usize::from(packet.first()? & 0xf) * 4 };
    let sctp = packet.get(header..).filter(|rest| rest.len() >= PACKET_LEN && rest[12] == 1)?;
    let high = u32::from_be_bytes(sctp[16..20].try_into().ok()?);
    let low = u32::from_be_bytes(sctp[28..32].try_into().ok()?);
    Some(u64::from(high) << 32 | u64::from(low))
}

/// Computes the SCTP checksum. Conntrack treats packets with a bad checksum as invalid.
fn crc32c(bytes: &[u8]) -> u32 {
    let mut crc = u32::MAX;
    for byte in bytes {
        crc ^= u32::from(*byte);
        for _ in 0..8 {
            crc = if crc & 1 == 1 { (crc >> 1) ^ 0x82f6_3b78 } else { crc >> 1 };
        }
    }
    !crc
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crc32c_matches_the_standard_check_value() {
        // The check value of CRC-32C.
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
    }

    #[test]
    fn token_round_trips_through_an_init() {
        let mut packet = vec![0x45; 20];
        packet.extend(init(2000, 80, 0x0000_0007_0000_0123));
        assert_eq!(token(&packet, false), Some(0x0000_0007_0000_0123));
        assert_eq!(token(&packet[20..], true), Some(0x0000_0007_0000_0123));
        assert_eq!(token(&packet[..40], false), None);
        assert_eq!(token(&[], false), None);
    }
}
