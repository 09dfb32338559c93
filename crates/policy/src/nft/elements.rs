//! Elements and names of sets as the kernel has them.

use std::net::IpAddr;

use weft_proto::Family;

use super::model::{Key, Shape};
use crate::conntrack::Tuple;
use crate::state::{ChainId, Direction, Element, Protocol, SetId, SetKind};
use weft_netlink::nft::expr::octets;
use weft_netlink::nft::types::{IPV4, IPV6, PORT, PROTO, concat};

pub(crate) const INTERVAL: u32 = 4;
const MAP: u32 = 8;
pub(crate) const TIMEOUT: u32 = 16;
pub(crate) const DYNAMIC: u32 = 32;
/// Ports that are counted one by one; the rest is counted together.
pub(crate) const PORTS_COUNTED: u32 = 256;
/// A port that is refused no more makes room for another after a day or two; this is one, in
/// milliseconds. If it were sooner, whoever scans would make ever new counters.
const PORT_SILENT: u32 = 86_400_000;
/// Sources of refused packets that have a limit each at one time.
const SOURCES: u32 = 1024;
/// And how long after their last packet, in milliseconds.
const SOURCE_SILENT: u32 = 10_000;

/// `base4` or `base6`.
pub(crate) fn name(base: &str, family: Family) -> String {
    format!("{base}{}", family.version())
}

fn address_type(family: Family) -> u32 {
    match family {
        Family::V4 => IPV4,
        Family::V6 => IPV6,
    }
}

/// The kernel's name of a set of the policy in a family.
pub(crate) fn set_name(kind: SetKind, family: Family, id: &SetId) -> String {
    let base = match kind {
        SetKind::Addresses => "pods",
        SetKind::Ranges => "blocks",
        SetKind::Ports => "ports",
    };
    format!("{base}{}-{}", family.version(), id.0)
}

/// `in` or `out`.
pub(crate) fn way(direction: Direction) -> &'static str {
    match direction {
        Direction::Ingress => "in",
        Direction::Egress => "out",
    }
}

/// The kernel's name of a chain of the policy in a family.
pub(crate) fn chain_name(direction: Direction, family: Family, id: &ChainId) -> String {
    format!("{}{}-{}", way(direction), family.version(), id.0)
}

/// Form of a set of the policy.
pub(crate) fn shape(kind: SetKind, family: Family) -> Shape {
    let plain = Shape {
        flags: 0,
        key_type: address_type(family),
        key: family.address_len() as u32,
        verdicts: false,
        counted: false,
        size: 0,
        silent: 0,
    };
    match kind {
        SetKind::Addresses => plain,
        SetKind::Ranges => Shape { flags: INTERVAL, ..plain },
        SetKind::Ports => {
            Shape { key_type: concat(&[plain.key_type, PROTO, PORT]), key: plain.key + 8, ..plain }
        }
    }
}

/// Addresses.
pub(crate) fn addresses(family: Family) -> Shape {
    shape(SetKind::Addresses, family)
}

/// Local address to chain.
pub(crate) fn verdicts(family: Family) -> Shape {
    Shape { flags: MAP, verdicts: true, ..shape(SetKind::Addresses, family) }
}

/// Local addresses that count what is refused.
pub(crate) fn counted(family: Family) -> Shape {
    Shape { counted: true, ..shape(SetKind::Addresses, family) }
}

/// Pairs of addresses.
pub(crate) fn pairs(family: Family) -> Shape {
    let plain = addresses(family);
    let key_type = concat(&[plain.key_type, plain.key_type]);
    Shape { key_type, key: plain.key * 2, ..plain }
}

/// Returns the shape of a set of 5-tuples.
pub(crate) fn tuples(family: Family) -> Shape {
    let plain = addresses(family);
    let key_type = concat(&[plain.key_type, plain.key_type, PROTO, PORT, PORT]);
    Shape { key_type, key: plain.key * 2 + 12, ..plain }
}

/// Refused packets by protocol and port, filled by the kernel.
pub(crate) fn refused_ports() -> Shape {
    Shape {
        flags: DYNAMIC | TIMEOUT,
        key_type: concat(&[PROTO, PORT]),
        key: 8,
        size: PORTS_COUNTED,
        silent: PORT_SILENT,
        ..protocols()
    }
}

/// Sources of refused packets, each with its limit, filled by the kernel.
pub(crate) fn limited(family: Family) -> Shape {
    Shape {
        flags: DYNAMIC | TIMEOUT,
        size: SOURCES,
        silent: SOURCE_SILENT,
        ..shape(SetKind::Addresses, family)
    }
}

/// Ranges of ports.
pub(crate) fn port_ranges() -> Shape {
    Shape { flags: INTERVAL, key_type: PORT, key: 2, ..protocols() }
}

/// Protocol numbers.
pub(crate) fn protocols() -> Shape {
    Shape { key_type: PROTO, key: 1, ..shape(SetKind::Addresses, Family::V4) }
}

fn key(bytes: Vec<u8>) -> Key {
    Key { bytes: bytes.into(), end: false }
}

/// Key of an address.
pub(crate) fn address_key(ip: IpAddr) -> Key {
    key(octets(ip))
}

/// Key of an address paired with itself.
pub(crate) fn pair_key(ip: IpAddr) -> Key {
    key(octets(ip).repeat(2))
}

/// Returns the key of a 5-tuple. Each field is padded to whole 4-byte registers.
pub(crate) fn tuple_key(protocol: Protocol, Tuple { source, destination }: &Tuple) -> Key {
    let mut bytes = [octets(source.ip()), octets(destination.ip())].concat();
    bytes.extend([protocol as u8, 0, 0, 0]);
    for port in [source.port(), destination.port()] {
        bytes.extend(port.to_be_bytes());
        bytes.extend([0; 2]);
    }
    key(bytes)
}

/// The address a key begins with, in sets that are no intervals.
pub(crate) fn holder(key: &Key) -> Option<IpAddr> {
    // An address; one with protocol and port; one with itself.
    let length = match key.bytes.len() {
        4 | 12 => 4,
        // Twice an IPv4 address is as long as protocol and port.
        8 if key.bytes[..4] == key.bytes[4..] => 4,
        16 | 24 | 32 => 16,
        _ => return None,
    };
    weft_netlink::codec::ip(&key.bytes[..length])
}

/// Key of a protocol.
pub(crate) fn protocol_key(proto: u8) -> Key {
    key(vec![proto])
}

/// The keys of a range of ports, ends included.
pub(crate) fn port_keys(first: u16, last: u16) -> impl Iterator<Item = Key> {
    let after = last.checked_add(1).map(|port| port.to_be_bytes().to_vec());
    range_keys(first.to_be_bytes().to_vec(), after)
}

/// The keys of a range: its first, and what comes after its last. The last of all has none after
/// it: open to the end.
fn range_keys(first: Vec<u8>, after: Option<Vec<u8>>) -> impl Iterator<Item = Key> {
    let end = after.map(|bytes| Key { bytes: bytes.into(), end: true });
    std::iter::once(key(first)).chain(end)
}

/// The keys of an element of the policy, one or, for a range, two.
pub(crate) fn keys(element: &Element) -> (Family, Vec<Key>) {
    match element {
        Element::Address(ip) => (Family::of(*ip), vec![address_key(*ip)]),
        Element::Port(ip, proto, port) => {
            let mut bytes = octets(*ip);
            bytes.extend([*proto as u8, 0, 0, 0]);
            bytes.extend(port.to_be_bytes());
            bytes.extend([0; 2]);
            (Family::of(*ip), vec![key(bytes)])
        }
        Element::Range(first, last) => {
            (Family::of(*first), range_keys(octets(*first), after(*last)).collect())
        }
    }
}

fn after(ip: IpAddr) -> Option<Vec<u8>> {
    match ip {
        IpAddr::V4(ip) => Some(u32::from(ip).checked_add(1)?.to_be_bytes().to_vec()),
        IpAddr::V6(ip) => Some(u128::from(ip).checked_add(1)?.to_be_bytes().to_vec()),
    }
}
