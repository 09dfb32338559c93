//! The two netlink clients: [`rtnl`] for objects that the rtnetlink crate has good types for, and
//! [`weft_netlink`] for the rest. The `rtnl` module explains the split.

use std::net::IpAddr;

use netlink_sys::protocols::NETLINK_ROUTE;
use weft_netlink::socket::NetlinkSocket;
use weft_proto::Family;

use crate::error::{DataplaneError, netlink_error};

pub(crate) mod neighbor;
pub(crate) mod rtnl;
pub(crate) mod tc;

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

pub(crate) fn address_family(ip: IpAddr) -> u8 {
    Family::of(ip).af_number()
}

pub(crate) fn open_kernel() -> Result<Kernel, DataplaneError> {
    Kernel::open().map_err(|e| netlink_error("open socket", &e.into()))
}

/// Runs `f` on a new thread, because the caller's thread may belong to an async runtime. The new
/// thread inherits the caller's network namespace.
pub(crate) fn run_off_runtime<R: Send>(f: impl FnOnce() -> R + Send) -> Result<R, DataplaneError> {
    let mut result = None;
    spawn_and_join(Box::new(|| result = Some(f())));
    result.ok_or(DataplaneError::Stopped)
}

/// Runs `work` on a new thread and waits for it. Deliberately not generic, because the code that
/// spawns a thread is large.
fn spawn_and_join(work: Box<dyn FnOnce() + Send + '_>) {
    let _ = std::thread::scope(|scope| scope.spawn(work).join());
}
