//! Writes requests for neighbor and FDB entries.

use std::net::IpAddr;

use nix::libc::{NUD_PERMANENT, RTM_NEWNEIGH};
use weft_netlink::codec::{AF_BRIDGE, NLM_F_ACK, NLM_F_CREATE, NLM_F_REPLACE, Writer};
use weft_proto::names::RT_PROTOCOL;

use super::address_family;
use crate::model::Mac;

/// Writes a request that creates or replaces a permanent neighbor entry.
pub(crate) fn set_neighbor(w: &mut Writer, seq: u32, index: u32, ip: IpAddr, mac: &Mac) {
    w.message(RTM_NEWNEIGH, NLM_F_CREATE | NLM_F_REPLACE | NLM_F_ACK, seq, |w| {
        write_neighbor(w, ip, index, NUD_PERMANENT);
        w.attr(2, mac);
        w.attr_u8(12, RT_PROTOCOL);
    });
}

/// Writes a request that marks a neighbor entry incomplete, so that the kernel queues packets until
/// the entry is set again.
pub(crate) fn hold_neighbor(w: &mut Writer, seq: u32, index: u32, ip: IpAddr) {
    let state = nix::libc::NUD_INCOMPLETE;
    w.message(RTM_NEWNEIGH, NLM_F_CREATE | NLM_F_REPLACE | NLM_F_ACK, seq, |w| {
        write_neighbor(w, ip, index, state);
    });
}

/// Writes the `struct ndmsg` and IP address of a neighbor entry.
pub(crate) fn write_neighbor(w: &mut Writer, ip: IpAddr, index: u32, state: u16) {
    w.raw(&[address_family(ip), 0, 0, 0]);
    w.raw(&index.to_ne_bytes());
    w.raw(&state.to_ne_bytes());
    w.raw(&[0; 2]);
    w.attr_ip(1, ip);
}

/// Writes the `struct ndmsg` and MAC of a permanent FDB entry.
pub(crate) fn write_fdb_entry(w: &mut Writer, index: u32, mac: &Mac) {
    /// Selects the device's own FDB instead of that of its master bridge.
    const NTF_SELF: u8 = 2;
    w.raw(&[AF_BRIDGE, 0, 0, 0]);
    w.raw(&index.to_ne_bytes());
    w.raw(&NUD_PERMANENT.to_ne_bytes());
    w.raw(&[NTF_SELF, 0]);
    w.attr(2, mac);
}
