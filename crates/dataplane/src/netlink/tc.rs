//! Traffic control messages and the `clsact` qdisc.

use std::net::IpAddr;

use nix::libc::RTM_NEWQDISC;
use weft_netlink::codec::{NLM_F_ACK, NLM_F_CREATE, Writer};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};

use super::neighbor::{hold_neighbor, set_neighbor};
use crate::model::Mac;

/// The tc parents of the root qdisc, of the `clsact` qdisc, and of its two filter lists.
pub(crate) const TC_H_ROOT: u32 = 0xffff_ffff;
pub(crate) const TC_H_CLSACT: u32 = 0xffff_fff1;
pub(crate) const CLSACT_INGRESS: u32 = 0xffff_fff2;
pub(crate) const CLSACT_EGRESS: u32 = 0xffff_fff3;
const CLSACT_HANDLE: u32 = 0xffff_0000;
/// The kind of qdisc that only holds filters, and queues nothing.
pub(crate) const CLSACT_KIND: &str = "clsact";

/// Writes `struct tcmsg`.
pub(crate) fn tc_header(w: &mut Writer, device: u32, handle: u32, parent: u32, info: u32) {
    w.raw(&[0; 4]);
    [device, handle, parent, info].iter().for_each(|field| w.raw(&field.to_ne_bytes()));
}

/// Adds the `clsact` qdisc to a device. If the device is up, the kernel stops it for up to a few
/// milliseconds and drops its egress packets. To avoid that loss, its `neighbors` are marked
/// unresolved in the meantime, so that packets for them are queued, up to `unres_qlen_bytes`.
/// Everything is one system call, which completes even if the agent is killed.
pub(crate) fn add_clsact_qdisc(
    route: &mut NetlinkSocket,
    device: u32,
    neighbors: &[(IpAddr, Mac)],
) -> Result<(), NetlinkError> {
    let mut batch = Writer::default();
    for (address, _) in neighbors {
        hold_neighbor(&mut batch, route.next_seq(), device, *address);
    }
    batch.message(RTM_NEWQDISC, NLM_F_CREATE | NLM_F_ACK, route.next_seq(), |w| {
        tc_header(w, device, CLSACT_HANDLE, TC_H_CLSACT, 0);
        w.attr_str(1, CLSACT_KIND);
    });
    for (address, mac) in neighbors {
        set_neighbor(&mut batch, route.next_seq(), device, *address, mac);
    }
    route.send(&batch)?.into_iter().next().map_or(Ok(()), Err)
}
