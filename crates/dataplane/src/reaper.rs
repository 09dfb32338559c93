//! Deletes the veths of released pods in bulk.
//!
//! The kernel waits for an RCU grace period (16 to 19 ms) on each deletion, but only once for a
//! whole interface group.

use netlink_sys::protocols::NETLINK_ROUTE;
use nix::libc::{RTM_DELLINK, RTM_SETLINK};

use super::apply::MAX_BATCH_SIZE;
use weft_netlink::codec::{NLM_F_ACK, Writer};
use weft_netlink::devconf::link_header;
use weft_netlink::socket::{NetlinkError, NetlinkSocket};

/// Interface group of the devices to delete. The value is "weft" in ASCII, which no other software
/// uses.
const DELETE_GROUP: u32 = 0x7765_6674;
const IFLA_GROUP: u16 = 27;

/// Deletes the devices with these indexes. Devices that are already gone are ignored.
pub(crate) fn reap(indexes: &[u32]) -> Result<(), NetlinkError> {
    let mut socket = NetlinkSocket::open(NETLINK_ROUTE)?;
    for chunk in indexes.chunks(MAX_BATCH_SIZE) {
        let mut writer = Writer::default();
        for index in chunk {
            let seq = socket.next_seq();
            writer.message(RTM_SETLINK, NLM_F_ACK, seq, |w| {
                link_header(w, *index, 0, 0);
                w.attr_u32(IFLA_GROUP, DELETE_GROUP);
            });
        }
        // Delete in the same batch, because the anti-spoofing rules do not apply to devices in this
        // group.
        let seq = socket.next_seq();
        writer.message(RTM_DELLINK, NLM_F_ACK, seq, |w| {
            link_header(w, 0, 0, 0);
            w.attr_u32(IFLA_GROUP, DELETE_GROUP);
        });
        if let Some(error) = socket.send(&writer)?.into_iter().find(|why| why.seq == seq)
            && error.errno != nix::libc::ENODEV
        {
            return Err(error);
        }
    }
    Ok(())
}
