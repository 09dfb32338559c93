//! The two netlink clients: [`rtnl`] for objects that the rtnetlink crate has good types for, and
//! [`weft_netlink`] for the rest. The `rtnl` module explains the split.

use netlink_sys::protocols::NETLINK_ROUTE;
use weft_netlink::socket::NetlinkSocket;

pub(crate) mod rtnl;

/// Both netlink connections for links, addresses, neighbors, nexthops and routes.
pub(crate) struct Kernel {
    /// Sends raw attributes, in batches.
    pub raw: NetlinkSocket,
    /// Sends typed messages, one at a time.
    pub rtnl: rtnl::Rtnl,
}

impl Kernel {
    /// Opens both connections in the network namespace of the calling thread, which must not belong
    /// to an async runtime.
    pub(crate) fn open() -> std::io::Result<Self> {
        Ok(Self { raw: NetlinkSocket::open(NETLINK_ROUTE)?, rtnl: rtnl::Rtnl::open()? })
    }
}
