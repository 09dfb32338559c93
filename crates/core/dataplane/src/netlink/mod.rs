//! The two netlink clients: [`rtnl`] for objects that the rtnetlink crate has good types for, and
//! [`weft_netlink`] for the rest. The `rtnl` module explains the split.

use std::net::IpAddr;

use weft_netlink::request::Request;
use weft_netlink::route::{self, Mac};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::{NETLINK_ROUTE, NLM_F_CREATE, NUD_INCOMPLETE, RTM_NEWNEIGH};
use weft_proto::Family;

use crate::error::{DataplaneError, netlink_error};

pub(crate) mod rtnl;

/// The data plane's two rtnetlink connections: one for raw batches, and one for typed messages.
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

/// How much the kernel may queue for a pod while its veth is stopped. On a busy node that takes
/// hundreds of milliseconds, and the kernel's default holds only about 250 packets.
const HELD_PACKETS_BYTES: u32 = 32 << 20;

/// Sends `requests` in one system call, and returns the result of each.
pub(crate) fn send_all(
    socket: &mut NetlinkSocket,
    requests: &[Request],
) -> Vec<Result<(), NetlinkError>> {
    let sent = socket.exchange(requests, &mut |_, _| {});
    sent.unwrap_or_else(|error| vec![Err(error.into()); requests.len()])
}

/// Adds the `clsact` qdisc to a device. If the device is up, the kernel stops it for an RCU grace
/// period and drops its egress packets. To avoid that loss, its `neighbors` are marked unresolved
/// in the meantime, so that packets for them are queued. Everything is one system call, which
/// completes even if the agent is killed.
pub(crate) fn add_clsact_qdisc(
    socket: &mut NetlinkSocket,
    device: u32,
    neighbors: &[(IpAddr, Mac)],
) -> Result<(), NetlinkError> {
    let mut batch = Vec::new();
    for (address, _) in neighbors {
        let family = Family::of(*address);
        batch.push(route::set_unresolved_queue_limit(device, family, HELD_PACKETS_BYTES));
        batch.push(route::neighbor(RTM_NEWNEIGH, device, *address, NUD_INCOMPLETE).upsert());
    }
    batch.push(route::new_clsact_qdisc(device).flags(NLM_F_CREATE));
    batch.extend(neighbors.iter().map(|(ip, mac)| route::set_neighbor(device, *ip, *mac)));
    send_all(socket, &batch).into_iter().collect()
}

pub(crate) fn open_kernel() -> Result<Kernel, DataplaneError> {
    Kernel::open().map_err(|e| netlink_error("open socket", &e.into()))
}

/// Runs `f` on a new thread, because the caller's thread may belong to an async runtime. The new
/// thread inherits the caller's network namespace.
pub(crate) fn run_off_runtime<R: Send>(f: impl FnOnce() -> R + Send) -> Result<R, DataplaneError> {
    std::thread::scope(|scope| scope.spawn(f).join()).map_err(|_| DataplaneError::Stopped)
}
