//! The canary's veth pair and routes.
//!
//! Both ends are in the host's network namespace. The host-side end has `NOARP`, so the kernel
//! addresses each frame to that end's own MAC. The other end therefore passes no frame to the host's IP
//! stack, and only the canary's packet socket receives it.

use std::collections::BTreeSet;
use std::fs::File;
use std::net::IpAddr;
use std::os::fd::AsRawFd;

use nix::libc::{EAFNOSUPPORT, ESRCH};
use weft_netlink::request::Request;
use weft_netlink::route::{self, Mac, Route, RouteSpec};
use weft_netlink::socket::{NetlinkError, NetlinkSocket, ignore_errnos};
use weft_netlink::uapi::*;
use weft_netlink::{devconf, sysctl};
use weft_proto::Family;
use weft_proto::names::{CANARY_POD_VETH, CANARY_VETH};

use crate::desired::CANARY_ROUTE_METRIC;
use crate::model::Link;
use crate::observe::link_named;
use crate::sysctl_paths::disable_ipv6_path;

/// The MAC of the host-side end.
pub const GATEWAY_MAC: Mac = *b"\x0aweft0";
/// The MAC of the canary's end.
pub const CANARY_MAC: Mac = *b"\x0aweft1";
/// The largest MTU of a veth, so that the canary can send full-size packets through any tunnel.
const MTU: u32 = 65_535;

fn open_socket() -> Result<NetlinkSocket, NetlinkError> {
    Ok(NetlinkSocket::open(NETLINK_ROUTE)?.with_strict_check())
}

/// Creates or repairs the pair, and updates its routes. `choose` maps the routed addresses to the desired
/// ones. Returns the index of the canary's end, and the desired addresses.
pub fn reconcile(
    choose: impl FnOnce(&[IpAddr]) -> Vec<IpAddr>,
) -> Result<(u32, Vec<IpAddr>), NetlinkError> {
    let socket = &mut open_socket()?;
    if link_named(socket, CANARY_VETH)?.is_none() {
        let namespace = File::open("/proc/thread-self/ns/net")?;
        socket.run(&route::new_veth_pair(
            CANARY_VETH,
            CANARY_POD_VETH,
            MTU,
            namespace.as_raw_fd(),
        ))?;
    }
    let canary_end = configure(socket, CANARY_POD_VETH, CANARY_MAC)?;
    let host_end = configure(socket, CANARY_VETH, GATEWAY_MAC)?;
    let routed = read_routes(socket, host_end)?;
    let desired = choose(&routed);
    for stale in routed.iter().filter(|address| !desired.contains(address)) {
        let request = RouteSpec::new(*stale).delete().attr(RTA_OIF, host_end);
        ignore_errnos(socket.run(&request), &[ESRCH])?;
    }
    for missing in desired.iter().filter(|address| !routed.contains(address)) {
        if missing.is_ipv6() {
            sysctl::write(&disable_ipv6_path(CANARY_VETH), "0")?;
        }
        socket.run(
            &RouteSpec::new(*missing).set_direct(host_end).attr(RTA_PRIORITY, CANARY_ROUTE_METRIC),
        )?;
    }
    Ok((canary_end, desired))
}

/// Gives one end the settings of a pod's host-side veth, unless it has them. Returns its index.
fn configure(socket: &mut NetlinkSocket, name: &str, mac: Mac) -> Result<u32, NetlinkError> {
    let missing = || std::io::Error::from_raw_os_error(nix::libc::ENODEV);
    let link = link_named(socket, name)?.ok_or_else(missing)?;
    let Link { index, up, no_arp, conf, .. } = link;
    if up && no_arp && conf.forwards && link.mac == mac && link.mtu == MTU {
        return Ok(index);
    }
    let no_link_local = route::link(RTM_SETLINK, index).with(devconf::write_no_link_local);
    ignore_errnos(socket.run(&no_link_local), &[EAFNOSUPPORT])?;
    // `struct ifinfomsg`: family and type, index, flags, and the mask of the flags to change.
    let flags = IFF_UP | IFF_NOARP;
    let request = Request::new(RTM_SETLINK, |w| w.words(&[0, index, flags, flags]));
    let request = request.attr(IFLA_ADDRESS, mac).attr(IFLA_MTU, MTU);
    socket.run(&request.with(|w| devconf::write(w, false)))?;
    Ok(index)
}

fn read_routes(socket: &mut NetlinkSocket, link: u32) -> Result<Vec<IpAddr>, NetlinkError> {
    let parse = |payload: &[u8]| {
        let route = Route::parse(payload)?;
        (route.link == Some(link) && route.metric == Some(CANARY_ROUTE_METRIC))
            .then(|| route.dst.addr())
    };
    // A kernel without IPv6 answers that family's dump with the routes of all families.
    let mut addresses = BTreeSet::new();
    for family in Family::ALL {
        let dump = route::dump(RTM_GETROUTE, Some(family)).attr(RTA_OIF, link);
        addresses.extend(socket.retry_or_accept(|socket| socket.query(&dump, parse))?);
    }
    Ok(Vec::from_iter(addresses))
}

/// Deletes the pair and its routes, if they exist.
pub fn remove() -> Result<(), NetlinkError> {
    let socket = &mut open_socket()?;
    let Some(link) = link_named(socket, CANARY_VETH)? else { return Ok(()) };
    socket.run(&route::link(RTM_DELLINK, link.index))
}
