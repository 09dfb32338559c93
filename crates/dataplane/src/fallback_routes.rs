//! Keeps packets for the pod CIDR off the default route while weft's reject routes are missing.
//!
//! Whenever systemd-networkd configures a link, it deletes all blackhole and unreachable routes that
//! do not have the protocol `kernel`. With that protocol, an earlier release would report them as
//! conflicts after a rollback. So each range also has a route into the bridge, which has no ports.
//! Every release ignores `kernel` routes on weft's devices, and they go away with the bridge.

use ipnet::IpNet;
use nix::libc::{EEXIST, ESRCH};
use weft_netlink::request::Request;
use weft_netlink::route::RouteSpec;
use weft_netlink::socket::{NetlinkSocket, ignore_errnos};
use weft_netlink::uapi::{RTA_OIF, RTA_PRIORITY, RTPROT_KERNEL};
use weft_proto::names::BRIDGE;

use crate::desired::REJECT_ROUTE_METRIC;
use crate::model::{LinkKind, Observed, Op};

const FALLBACK_ROUTE_METRIC: u32 = REJECT_ROUTE_METRIC + 1;

/// Adds the missing fallback routes of `ranges`. Deletes that of a former range if the operations
/// `done` have deleted its reject route.
pub(crate) fn sync(socket: &mut NetlinkSocket, ranges: &[IpNet], observed: &Observed, done: &[Op]) {
    let Some(bridge) = observed.links.get(BRIDGE).filter(|link| link.kind == LinkKind::Bridge)
    else {
        return;
    };
    let spec = |range: &IpNet| RouteSpec { protocol: RTPROT_KERNEL, ..RouteSpec::new(*range) };
    let mut send = |request: Request| {
        let result = socket.run(&request.attr(RTA_PRIORITY, FALLBACK_ROUTE_METRIC));
        if let Err(error) = ignore_errnos(result, &[EEXIST, ESRCH]) {
            tracing::debug!(%error, "cannot update a fallback route");
        }
    };
    for op in done {
        if let Op::DelRoute((range, REJECT_ROUTE_METRIC)) = op {
            send(spec(range).delete().attr(RTA_OIF, bridge.index));
        }
    }
    for range in ranges {
        send(spec(range).set_direct(bridge.index).create());
    }
}
