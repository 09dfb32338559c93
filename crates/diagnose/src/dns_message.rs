//! Encodes DNS queries, and reads the header of their responses (RFC 1035, section 4.1).

use std::net::IpAddr;

/// The record type of an IPv4 address. A name that has only an IPv6 address also gets NOERROR.
const TYPE_A: u8 = 1;
const TYPE_PTR: u8 = 12;
/// The flags of a query: recursion desired.
pub(crate) const QUERY_FLAGS: u16 = 0x0100;
/// The flag that marks a response.
pub(crate) const RESPONSE_FLAG: u16 = 0x8000;
/// The response code of a server that cannot answer.
pub(crate) const SERVFAIL: u8 = 2;

/// Encodes a recursive query for a name's A record, without the leading transaction ID.
pub fn encode_query(name: &str) -> Result<Vec<u8>, String> {
    let labels = name.strip_suffix('.').unwrap_or(name).split('.');
    let is_valid = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'-' || it == b'_')
    };
    if name.len() > 253 || !labels.clone().all(is_valid) {
        return Err("a DNS name is expected, such as kubernetes.default.svc.cluster.local".into());
    }
    Ok(encode_question(labels, TYPE_A))
}

/// Encodes a recursive query for the name of an address, without the leading transaction ID.
pub(crate) fn encode_reverse_query(address: IpAddr) -> Vec<u8> {
    let (parts, zone): (Vec<String>, _) = match address {
        IpAddr::V4(ip) => (ip.octets().map(|it| it.to_string()).into(), "in-addr"),
        IpAddr::V6(ip) => {
            (format!("{:032x}", ip.to_bits()).chars().map(From::from).collect(), "ip6")
        }
    };
    encode_question(parts.iter().rev().map(String::as_str).chain([zone, "arpa"]), TYPE_PTR)
}

fn encode_question<'a>(labels: impl Iterator<Item = &'a str>, record_type: u8) -> Vec<u8> {
    // One question, and no records.
    let mut bytes = [&QUERY_FLAGS.to_be_bytes()[..], &[0, 1, 0, 0, 0, 0, 0, 0]].concat();
    for label in labels {
        bytes.push(label.len() as u8);
        bytes.extend(label.as_bytes());
    }
    // The root label, the type, and the class IN.
    bytes.extend([0, 0, record_type, 0, 1]);
    bytes
}

/// Returns the transaction ID and the response code, or `None` unless the message is a response.
pub(crate) fn decode_response(message: &[u8]) -> Option<(u16, u8)> {
    let [id_high, id_low, flags_high, flags_low] = *message.first_chunk()?;
    let is_response = u16::from_be_bytes([flags_high, flags_low]) & RESPONSE_FLAG != 0;
    is_response.then_some((u16::from_be_bytes([id_high, id_low]), flags_low & 0x0f))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_are_encoded_per_rfc_1035() {
        assert_eq!(
            encode_query("a.bc.").unwrap(),
            b"\x01\0\0\x01\0\0\0\0\0\0\x01a\x02bc\0\0\x01\0\x01"
        );
        for bad in ["", "a..b", "a b", &"x".repeat(64), &"x.".repeat(130)] {
            assert!(encode_query(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_reverse_query_has_the_name_that_the_rfcs_give() {
        let ipv6 = "b.a.9.8.7.6.5.0.4.0.0.0.3.0.0.0.2.0.0.0.1.0.0.0.0.0.0.0.1.2.3.4.ip6.arpa";
        for (address, name) in
            [("10.2.0.52", "52.0.2.10.in-addr.arpa"), ("4321:0:1:2:3:4:567:89ab", ipv6)]
        {
            let expected = encode_question(name.split('.'), TYPE_PTR);
            assert_eq!(encode_reverse_query(address.parse().unwrap()), expected);
        }
    }
}
