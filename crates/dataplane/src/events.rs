//! Which notifications of the kernel are a reason to look again.

use ipnet::IpNet;
use nix::libc::RT_TABLE_MAIN;
use weft_proto::names::{NFT_TABLE, RT_PROTOCOL};

use super::facts::is_ours;
use crate::foreign::forward_chains;
use weft_netlink::codec::{attr, ip, text, u16_at, u32_at};
use weft_netlink::nft::batch::is_of_table;

/// A message of nftables is about our table, or about chains of others that may drop pods' packets.
pub fn nft_matters(kind: u16, payload: &[u8]) -> bool {
    forward_chains::matters(kind & 0xff, payload) || is_of_table(payload, NFT_TABLE)
}

pub fn route_matters(kind: u16, payload: &[u8], devices: &[u32], ranges: &[IpNet]) -> bool {
    let of_device = |at| u32_at(payload, at).is_some_and(|index| devices.contains(&index));
    match kind {
        16 | 17 => {
            let name = payload.get(16..).and_then(|body| attr(body, 3)).map(text);
            of_device(4) || name.is_some_and(|name| is_ours(&name))
        }
        // An address of any device may be the underlay's new one: rare. So are routing rules.
        20 | 21 | 32 | 33 => true,
        24 | 25 => route_of_interest(payload, ranges),
        // Of neighbours only those that somebody has made.
        28 | 29 => of_device(4) && neighbour_of_interest(kind, payload),
        // A bandwidth limit that came, programs that went.
        36 | 37 | 44 | 45 => of_device(4),
        80 => parameter_matters(payload, devices),
        104 | 105 => payload.get(2) == Some(&RT_PROTOCOL),
        _ => false,
    }
}

/// What somebody has set for IPv4 on a device (`struct netconfmsg`). If it forwards no more, the
/// pod behind it is cut off. If it looks senders up, as systemd wants of every new device, each
/// packet takes longer.
fn parameter_matters(payload: &[u8], devices: &[u32]) -> bool {
    const IFINDEX: u16 = 1;
    const FORWARDING: u16 = 2;
    const RP_FILTER: u16 = 3;
    let body = payload.get(4..).unwrap_or_default();
    let number = |kind| attr(body, kind).and_then(|value| u32_at(value, 0));
    let harms = number(FORWARDING) == Some(0) || number(RP_FILTER).is_some_and(|value| value != 0);
    harms && number(IFINDEX).is_some_and(|index| devices.contains(&index))
}

fn route_of_interest(payload: &[u8], ranges: &[IpNet]) -> bool {
    let main = payload.get(4) == Some(&RT_TABLE_MAIN);
    let ours = payload.get(5) == Some(&RT_PROTOCOL);
    let default = payload.get(1) == Some(&0);
    let inside = || {
        let dst = payload.get(12..).and_then(|body| attr(body, 1)).and_then(ip);
        dst.is_some_and(|dst| ranges.iter().any(|range| range.contains(&dst)))
    };
    // Of another table it is what others' routing rules lead pods' packets to.
    default || main && (ours || inside())
}

fn neighbour_of_interest(kind: u16, payload: &[u8]) -> bool {
    const PERMANENT_OR_STATIC: u16 = 0x80 | 0x40;
    let state = u16_at(payload, 8).unwrap_or(0);
    kind == 29 || state & PERMANENT_OR_STATIC != 0
}
