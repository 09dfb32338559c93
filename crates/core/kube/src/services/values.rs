//! Validates the addresses and numbers in API objects.

use std::net::IpAddr;

use ipnet::IpNet;
use weft_proto::cidr;

use crate::protected::parse_service_ip;

/// Returns a port number, unless it is out of range or zero.
pub fn parse_port(number: i64) -> Option<u16> {
    u16::try_from(number).ok().filter(|port| *port > 0)
}

/// Parses a unicast address outside the loopback range, or else adds to `problems`.
pub fn parse_ip(field: &str, text: &str, problems: &mut Vec<String>) -> Option<IpAddr> {
    let ip = parse_service_ip(text);
    if ip.is_none() {
        problems.push(format!("{field}: `{text:.64}` is not a usable IP address"));
    }
    ip
}

/// Parses a CIDR, which may have host bits and surrounding spaces, or else adds to `problems`.
pub fn parse_cidr(field: &str, text: &str, problems: &mut Vec<String>) -> Option<IpNet> {
    let cidr = cidr::parse_cidr(text.trim()).ok().map(|cidr| cidr.trunc());
    if cidr.is_none() {
        problems.push(format!("{field}: `{text:.64}` is not a CIDR"));
    }
    cidr
}
