//! The VXLAN devices that carry the tunnels to other nodes.
//!
//! Normally there is one device, [`VXLAN`], and each route's nexthop holds the remote VTEP address
//! (a lightweight tunnel). Kernels without `CONFIG_LWTUNNEL`, such as those of WSL2 and many
//! single-board computers, reject such nexthops. On them, FDB entries map each peer's MAC to its
//! VTEP, and there are two devices, because one device supports either an IPv4 or an IPv6 underlay.
//!
//! The wire format (VNI, port and MACs) is the same in both modes, so a cluster can mix them.

use std::collections::BTreeMap;
use std::env;
use std::net::{IpAddr, Ipv4Addr};

use nix::libc::EOPNOTSUPP;
use nix::net::if_::if_nametoindex;
use weft_proto::Family;
use weft_proto::names::{BRIDGE, VXLAN};

use super::apply::{OpError, RTM_NEWNEXTHOP, write_nexthop};
use super::model::{Link, Nexthop, Op, Via};
use weft_netlink::codec::{NLM_F_ACK, NLM_F_REPLACE, Writer};
use weft_netlink::socket::NetlinkSocket;

/// Tunnel device for an IPv6 underlay on kernels without lightweight tunnels.
pub(crate) const VXLAN6: &str = "weft-vx6";
/// All possible tunnel devices.
pub(crate) const TUNNEL_DEVICES: [&str; 2] = [VXLAN, VXLAN6];
/// Appended to the fast path line of `agent status` on kernels without lightweight tunnels. The
/// eBPF programs need the packet's tunnel metadata to find the VTEP.
pub(crate) const NO_FAST_PATH_NOTE: &str =
    "off between nodes, because this kernel has no lightweight tunnels (CONFIG_LWTUNNEL)";
/// Environment variable that lets tests simulate a kernel without lightweight tunnels.
const NO_LWTUNNEL_ENV: &str = "WEFT_TEST_WITHOUT_LWTUNNEL";

/// Returns true if `name` is a tunnel device.
pub(crate) fn is_tunnel(name: &str) -> bool {
    TUNNEL_DEVICES.contains(&name)
}

/// Returns the device for a tunnel to `vtep`.
pub(crate) fn tunnel_device(lightweight: bool, vtep: IpAddr) -> &'static str {
    if !lightweight && vtep.is_ipv6() { VXLAN6 } else { VXLAN }
}

/// Returns true if the bridge and the tunnel devices still have the indexes in `links`, or are
/// still absent.
pub(crate) fn are_devices_unchanged(links: &BTreeMap<String, Link>) -> bool {
    let cached_index = |name: &str| links.get(name).map(|link| link.index);
    let same = |name: &str| cached_index(name) == if_nametoindex(name).ok();
    same(BRIDGE) && TUNNEL_DEVICES.into_iter().all(same)
}

/// Returns true if the kernel supports lightweight tunnels. The probe requests a nexthop that the
/// kernel cannot create, because its gateway is a local address, and checks the errno.
pub(crate) fn supports_lwtunnel(route: &mut NetlinkSocket) -> bool {
    const LOOPBACK_IFINDEX: u32 = 1;
    if env::var_os(NO_LWTUNNEL_ENV).is_some() {
        return false;
    }
    let via = Via::Tunnel { dst: Ipv4Addr::LOCALHOST.into() };
    let nexthop = Nexthop { family: Family::V4, via };
    let mut request = Writer::default();
    request.message(RTM_NEWNEXTHOP, NLM_F_REPLACE | NLM_F_ACK, route.next_seq(), |w| {
        write_nexthop(w, u32::MAX, LOOPBACK_IFINDEX, &nexthop);
    });
    let errors = route.send(&request).unwrap_or_default();
    errors.iter().all(|why| why.errno != EOPNOTSUPP)
}

/// Returns true if the kernel rejected a nexthop because it does not support lightweight tunnels.
pub(crate) fn is_lwtunnel_unsupported(error: &OpError) -> bool {
    let lightweight = |nexthop: &Nexthop| matches!(nexthop.via, Via::Tunnel { .. });
    error.why.errno == EOPNOTSUPP
        && matches!(&error.op, Op::SetNexthop(_, nexthop) if lightweight(nexthop))
}
