//! Writes the blocks of a pcapng file. Unlike pcap, it can name the interface and the direction of
//! each packet.

use super::Packet;

/// Linux's "cooked" header before each packet. Plain IP would do, but libpcap 1.10.3 refuses a file
/// with two interfaces of that type.
const LINKTYPE_LINUX_SLL: u16 = 113;
const SNAPLEN: u32 = 1 << 18;

fn padded(bytes: &mut Vec<u8>, more: &[u8]) {
    bytes.extend(more);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
}

/// A block with one option, which is `if_name` or `epb_flags`: both have the code 2.
fn block(kind: u32, mut body: Vec<u8>, option: Option<&[u8]>) -> Vec<u8> {
    if let Some(value) = option {
        let length = u16::try_from(value.len()).unwrap_or(0);
        body.extend([2_u16.to_le_bytes(), length.to_le_bytes()].concat());
        padded(&mut body, &value[..usize::from(length)]);
        body.extend([0; 4]);
    }
    let length = u32::try_from(body.len() + 12).unwrap_or(u32::MAX).to_le_bytes();
    [&kind.to_le_bytes()[..], &length, &body, &length].concat()
}

/// The beginning of a file, with an interface for each name.
pub(crate) fn head(interfaces: &[String]) -> Vec<u8> {
    // Byte order, version 1.0, and a length that is not known.
    let section = [&0x1a2b_3c4d_u32.to_le_bytes()[..], &[1, 0, 0, 0], &[0xff; 8]].concat();
    let mut bytes = block(0x0a0d_0d0a, section, None);
    for name in interfaces {
        let body =
            [&LINKTYPE_LINUX_SLL.to_le_bytes()[..], &[0; 2], &SNAPLEN.to_le_bytes()].concat();
        bytes.extend(block(1, body, Some(name.as_bytes())));
    }
    bytes
}

/// One packet; `None` if its bytes are not hexadecimal digits, or too many.
pub(crate) fn packet(packet: &Packet) -> Option<Vec<u8>> {
    let digit = |digit: &u8| u8::try_from(char::from(*digit).to_digit(16)?).ok();
    let bytes =
        packet.hex.as_bytes().chunks(2).map(|two| Some(digit(&two[0])? << 4 | digit(two.get(1)?)?));
    let bytes = bytes.collect::<Option<Vec<u8>>>()?;
    // To or from the pod, a device without addresses, and IPv4 or IPv6.
    let mut cooked = [0; 16];
    cooked[..4].copy_from_slice(&[0, if packet.sent { 4 } else { 0 }, 0xff, 0xfe]);
    let is_v6 = bytes.first().is_some_and(|first| first >> 4 == 6);
    cooked[14..].copy_from_slice(if is_v6 { &[0x86, 0xdd] } else { &[8, 0] });
    let bytes = [&cooked[..], &bytes].concat();
    let kept = u32::try_from(bytes.len()).ok().filter(|kept| *kept <= SNAPLEN)?;
    let (high, low) = ((packet.at_us >> 32) as u32, packet.at_us as u32);
    let mut body = [packet.end.into(), high, low, kept, packet.length.saturating_add(16).max(kept)]
        .map(u32::to_le_bytes)
        .concat();
    padded(&mut body, &bytes);
    let direction: u32 = if packet.sent { 2 } else { 1 };
    Some(block(6, body, Some(&direction.to_le_bytes())))
}
