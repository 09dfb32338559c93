//! The host's side of the translation: tc filters on a container's two veths, and routes. All functions block.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::fd::AsRawFd;
use std::sync::Mutex;

use anyhow::{Context, Result, bail};
use ipnet::IpNet;
use nix::libc::{EEXIST, EINVAL, ENOENT, ESRCH};
use weft_bpf::gateway::Translation;
use weft_host::lock;
use weft_netlink::route::{self, CLSACT_EGRESS, CLSACT_INGRESS, Link, Route, RouteSpec};
use weft_netlink::socket::{NetlinkSocket, ignore_errnos};
use weft_netlink::uapi::*;
use weft_proto::Family;
use weft_proto::names::{DOCKER_GATEWAY_BRIDGE, DRIVER_RT_PROTOCOL, GATEWAY_FILTER_PRIORITY};

/// The prefix of the interface alias that records a translation on a container's port of `docker_gwbridge`.
/// The second address and the gateway follow, as in `weft-gateway 172.18.0.3/16 10.47.2.1`.
const RECORD_PREFIX: &str = "weft-gateway ";
const FILTER_INFO: u32 = GATEWAY_FILTER_PRIORITY << 16 | ETH_P_ALL.to_be() as u32;

/// An interface of a container.
pub(super) struct Interface {
    pub link: Link,
    /// The host-side veth.
    pub peer: Link,
    /// The IPv4 address, with the prefix length of its subnet.
    pub address: IpNet,
}

impl Interface {
    /// Returns the first host address of the subnet, which no container in a weft network has.
    pub(super) fn gateway(&self) -> IpAddr {
        self.address.hosts().next().unwrap_or(self.address.network())
    }
}

fn open() -> std::io::Result<NetlinkSocket> {
    NetlinkSocket::open_unbound(NETLINK_ROUTE)
}

pub(super) fn read_link(index: Option<u32>) -> Result<Link> {
    let request = route::get_link(index.unwrap_or_default());
    open()?.query(&request, Link::parse)?.pop().context("an interface has disappeared")
}

/// Returns the second address and the gateway from a port's alias, or `None` if the port has no translation.
pub(super) fn read_record(port: &Link) -> Option<(IpNet, IpAddr)> {
    let (second, gateway) = port.alias.strip_prefix(RECORD_PREFIX)?.split_once(' ')?;
    second.parse().ok().zip(gateway.parse().ok())
}

pub(super) fn plan(first: &Interface, second: &Interface, bridge: &Link) -> Result<Translation> {
    let lookup = route::get_route(first.address.addr(), None, None, 0);
    let source = open()?.query(&lookup, Route::parse)?.pop().and_then(|route| route.src);
    let (IpAddr::V4(first_address), IpAddr::V4(second_address), Some(IpAddr::V4(overlay_address))) =
        (first.address.addr(), second.address.addr(), source)
    else {
        bail!("the host has no route to {}", first.address.addr());
    };
    Ok(Translation {
        first_address,
        second_address,
        overlay_address,
        first_mac: first.link.mac,
        second_mac: second.link.mac,
        bridge_mac: bridge.mac,
        veth: first.peer.index,
        port: second.peer.index,
        mtu: first.link.mtu.min(first.peer.mtu),
    })
}

/// Attaches or replaces the tc programs. `arriving` comes last, because it diverts the packets for the second
/// address. If an earlier step fails, the container can keep using that address.
pub(super) fn attach(translation: &Translation, second: IpNet, gateway: IpAddr) -> Result<()> {
    let Translation { veth, port, .. } = *translation;
    let programs = translation.load().context("cannot load the eBPF programs")?;
    let mut socket = open()?;
    let filter =
        |link, parent, program| route::filter_request(link, parent, FILTER_INFO, Some(program));
    let record = format!("{RECORD_PREFIX}{second} {gateway}");
    for request in [
        route::new_clsact_qdisc(veth).create(),
        route::new_clsact_qdisc(port).create(),
        filter(veth, CLSACT_INGRESS, programs.leaving.as_raw_fd()),
        filter(port, CLSACT_INGRESS, programs.oversized.as_raw_fd()),
        route::link(RTM_SETLINK, port).attr(IFLA_IFALIAS, record.as_str()),
        filter(port, CLSACT_EGRESS, programs.arriving.as_raw_fd()),
    ] {
        ignore_errnos(socket.run(&request), &[EEXIST]).context("cannot add the tc filters")?;
    }
    // `arriving` is active, so the caller must go on to hide the second address even if the routes fail. The
    // next reconciliation retries them.
    drop(sync_routes());
    Ok(())
}

/// Removes the filter from the weft veth after Docker has deleted the port, and with it the other two
/// filters.
pub(super) fn detach(first: &Interface) -> Result<()> {
    let request = route::filter_request(first.peer.index, CLSACT_INGRESS, FILTER_INFO, None);
    Ok(ignore_errnos(open()?.run(&request), &[ENOENT, EINVAL])?)
}

/// Reconciles two routes for each translated container: a `local` route that makes its gateway an address of
/// the host, and a route to its second address with the gateway as the preferred source. Removes the routes
/// that no container needs anymore.
pub(crate) fn sync_routes() -> Result<()> {
    static EXCLUSIVE: Mutex<()> = Mutex::new(());
    let _exclusive = lock(&EXCLUSIVE);
    let Ok(bridge) = nix::net::if_::if_nametoindex(DOCKER_GATEWAY_BRIDGE) else { return Ok(()) };
    let mut socket = open()?;
    let ports = socket.query(&route::dump_links().attr(IFLA_MASTER, bridge), Link::parse)?;
    // Each route is a pair of its preferred source and its destination. The `local` routes have no source, so
    // they sort first, and are added before the routes that need them as a source.
    let records = ports.iter().filter_map(read_record);
    let pairs = records.flat_map(|(to, gateway)| [(None, gateway), (Some(gateway), to.addr())]);
    let desired = BTreeSet::from_iter(pairs);
    let routes = socket.query(&route::dump(RTM_GETROUTE, Some(Family::V4)), Route::parse)?;
    let own =
        routes.iter().filter(|it| (it.protocol, it.link) == (DRIVER_RT_PROTOCOL, Some(bridge)));
    let actual = BTreeSet::from_iter(own.map(|route| (route.src, route.dst.addr())));
    let describe = |&(source, to): &(Option<IpAddr>, IpAddr)| RouteSpec {
        dst: to.into(),
        table: if source.is_some() { RT_TABLE_MAIN } else { RT_TABLE_LOCAL },
        protocol: DRIVER_RT_PROTOCOL,
    };
    for stale in actual.difference(&desired) {
        ignore_errnos(socket.run(&describe(stale).delete()), &[ESRCH])?;
    }
    for missing in desired.difference(&actual) {
        socket.run(&match missing.0 {
            Some(source) => describe(missing).set_direct(bridge).attr(RTA_PREFSRC, source),
            None => describe(missing).set_local(bridge),
        })?;
    }
    Ok(())
}
