//! Deletes the veths of released pods in bulk.
//!
//! The kernel waits for an RCU grace period (16 to 19 ms) on each deletion, but only once for a
//! whole interface group.

use super::apply::MAX_BATCH_SIZE;
use weft_netlink::route;
use weft_netlink::socket::{NetlinkError, NetlinkSocket, ignore_errnos};
use weft_netlink::uapi::{IFLA_GROUP, NETLINK_ROUTE, RTM_DELLINK, RTM_SETLINK};

/// Interface group of the devices to delete. The value is "weft" in ASCII, which no other software
/// uses.
const DELETE_GROUP: u32 = 0x7765_6674;

/// Deletes the devices with these indexes. Devices that are already gone are ignored.
pub(crate) fn reap(indexes: &[u32]) -> Result<(), NetlinkError> {
    let mut socket = NetlinkSocket::open(NETLINK_ROUTE)?;
    let in_group = |kind, index| route::link(kind, index).attr(IFLA_GROUP, DELETE_GROUP);
    for chunk in indexes.chunks(MAX_BATCH_SIZE) {
        let mut batch: Vec<_> = chunk.iter().map(|index| in_group(RTM_SETLINK, *index)).collect();
        // Delete in the same batch, because the anti-spoofing rules do not apply to devices in this
        // group.
        batch.push(in_group(RTM_DELLINK, 0));
        let deleted = socket.exchange(&batch, &mut |_, _| {})?.pop().unwrap_or(Ok(()));
        ignore_errnos(deleted, &[nix::libc::ENODEV])?;
    }
    Ok(())
}
