//! Which devices carry the tunnels to other nodes.
//!
//! As a rule it is one, [`VXLAN`], and the nexthop of a route says where the tunnel ends: what the
//! kernel calls a lightweight tunnel. Kernels without `CONFIG_LWTUNNEL` refuse such nexthops: that
//! of WSL2, and those of many single-board computers. There each device knows by the MAC of the
//! other node where the tunnel ends (a forwarding entry), and there are two devices, since one has
//! tunnels over IPv4 or over IPv6.
//!
//! What is on the wire is the same: network identifier, port and MACs. So a cluster may have nodes of
//! both kinds.

use std::collections::BTreeMap;
use std::env;
use std::net::{IpAddr, Ipv4Addr};

use nix::libc::EOPNOTSUPP;
use nix::net::if_::if_nametoindex;
use weft_proto::Family;
use weft_proto::names::{BRIDGE, VXLAN};

use super::apply::{OpError, RTM_NEWNEXTHOP, write_nexthop};
use super::model::{Link, Nexthop, Op, Via};
use weft_netlink::codec::{F_ACK, F_REPLACE, Writer};
use weft_netlink::socket::Requests;

/// Device of the tunnels over IPv6 where tunnels are not lightweight.
pub(crate) const VXLAN6: &str = "weft-vx6";
/// All that there may be.
pub(crate) const TUNNELS: [&str; 2] = [VXLAN, VXLAN6];
/// What `agent status` adds about the fast path there: its programs ask packets where their tunnel
/// ends.
pub(crate) const NO_FAST_PATH: &str =
    "off between nodes, because this kernel has no lightweight tunnels (CONFIG_LWTUNNEL)";
/// For tests: if this variable is set, all is as with a kernel that has none.
const WITHOUT: &str = "WEFT_TEST_WITHOUT_LWTUNNEL";

/// True for a device of tunnels.
pub(crate) fn is_tunnel(name: &str) -> bool {
    TUNNELS.contains(&name)
}

/// The device of a tunnel that ends at `end`.
pub(crate) fn device(lightweight: bool, end: IpAddr) -> &'static str {
    if !lightweight && end.is_ipv6() { VXLAN6 } else { VXLAN }
}

/// The bridge and the devices of tunnels are those that were seen last, or none as then.
pub(crate) fn are_as_seen(links: &BTreeMap<String, Link>) -> bool {
    let seen = |name: &str| links.get(name).map(|link| link.index);
    let same = |name: &str| seen(name) == if_nametoindex(name).ok();
    same(BRIDGE) && TUNNELS.into_iter().all(same)
}

/// Whether the kernel knows lightweight tunnels. It is asked for a nexthop that it cannot make: the
/// gateway is this machine.
pub(crate) fn are_lightweight(route: &mut Requests) -> bool {
    const LOOPBACK: u32 = 1;
    if env::var_os(WITHOUT).is_some() {
        return false;
    }
    let via = Via::Tunnel { dst: Ipv4Addr::LOCALHOST.into() };
    let nexthop = Nexthop { family: Family::V4, via };
    let mut question = Writer::default();
    question.message(RTM_NEWNEXTHOP, F_REPLACE | F_ACK, route.next_seq(), |w| {
        write_nexthop(w, u32::MAX, LOOPBACK, &nexthop);
    });
    let refused = route.send(&question).unwrap_or_default();
    refused.iter().all(|why| why.errno != EOPNOTSUPP)
}

/// The kernel has refused a lightweight tunnel because it knows none.
pub(crate) fn is_unknown(error: &OpError) -> bool {
    let lightweight = |nexthop: &Nexthop| matches!(nexthop.via, Via::Tunnel { .. });
    error.why.errno == EOPNOTSUPP
        && matches!(&error.op, Op::SetNexthop(_, nexthop) if lightweight(nexthop))
}
