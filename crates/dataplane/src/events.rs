//! Decides which kernel notifications trigger a reconcile.

use ipnet::IpNet;
use nix::libc::RT_TABLE_MAIN;
use weft_proto::names::{NFT_TABLE, RT_PROTOCOL};

use super::facts::is_weft_device;
use crate::foreign::forward_chains;
use weft_netlink::codec::{attr, ip, text, u16_at, u32_at};
use weft_netlink::nft::batch::is_for_table;

/// Returns true if an nftables event concerns weft's table, or foreign chains that may drop pod
/// traffic.
pub fn is_relevant_nft_event(kind: u16, payload: &[u8]) -> bool {
    forward_chains::is_relevant_event(kind & 0xff, payload) || is_for_table(payload, NFT_TABLE)
}

/// Returns true if an rtnetlink event requires a reconcile. `devices` holds the indexes of the
/// watched interfaces.
pub fn is_relevant_route_event(
    kind: u16,
    payload: &[u8],
    devices: &[u32],
    ranges: &[IpNet],
) -> bool {
    let is_watched = |at| u32_at(payload, at).is_some_and(|index| devices.contains(&index));
    match kind {
        16 | 17 => {
            let name = payload.get(16..).and_then(|body| attr(body, 3)).map(text);
            is_watched(4) || name.is_some_and(|name| is_weft_device(&name))
        }
        // A new address on any device may be the new underlay address. Address and routing rule
        // changes are rare.
        20 | 21 | 32 | 33 => true,
        24 | 25 => is_relevant_route(payload, ranges),
        // Ignore neighbor entries that the kernel learns dynamically.
        28 | 29 => is_watched(4) && is_relevant_neighbor(kind, payload),
        // Qdisc and filter events: a bandwidth limit was added, or eBPF programs were removed.
        36 | 37 | 44 | 45 => is_watched(4),
        80 => is_harmful_netconf(payload, devices),
        104 | 105 => payload.get(2) == Some(&RT_PROTOCOL),
        _ => false,
    }
}

/// Returns true if an IPv4 sysctl change (`struct netconfmsg`) harms a watched device. Disabling
/// forwarding disconnects the pod behind it. Enabling `rp_filter`, as systemd does on every new
/// device, adds a route lookup to every packet.
fn is_harmful_netconf(payload: &[u8], devices: &[u32]) -> bool {
    const NETCONFA_IFINDEX: u16 = 1;
    const NETCONFA_FORWARDING: u16 = 2;
    const NETCONFA_RP_FILTER: u16 = 3;
    let body = payload.get(4..).unwrap_or_default();
    let number = |kind| attr(body, kind).and_then(|value| u32_at(value, 0));
    let harms = number(NETCONFA_FORWARDING) == Some(0)
        || number(NETCONFA_RP_FILTER).is_some_and(|value| value != 0);
    harms && number(NETCONFA_IFINDEX).is_some_and(|index| devices.contains(&index))
}

fn is_relevant_route(payload: &[u8], ranges: &[IpNet]) -> bool {
    let main = payload.get(4) == Some(&RT_TABLE_MAIN);
    let ours = payload.get(5) == Some(&RT_PROTOCOL);
    let default = payload.get(1) == Some(&0);
    let inside = || {
        let dst = payload.get(12..).and_then(|body| attr(body, 1)).and_then(ip);
        dst.is_some_and(|dst| ranges.iter().any(|range| range.contains(&dst)))
    };
    // Default routes matter in any table, because foreign routing rules may send pod traffic there.
    default || main && (ours || inside())
}

fn is_relevant_neighbor(kind: u16, payload: &[u8]) -> bool {
    const PERMANENT_OR_STATIC: u16 = 0x80 | 0x40;
    let state = u16_at(payload, 8).unwrap_or(0);
    kind == 29 || state & PERMANENT_OR_STATIC != 0
}
