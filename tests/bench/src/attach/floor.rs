//! The kernel floor, a lower bound for the time of an ADD. It creates the same veth pair, address,
//! neighbor entries and routes with the fewest possible netlink messages, and has no allocation,
//! validation or persistence.

use std::fs::File;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use ipnet::Ipv4Net;
use nix::sched::{CloneFlags, setns};
use weft_lab::netns::Netns;
use weft_netlink::codec::Writer;
use weft_netlink::request::Request;
use weft_netlink::route::{self, Link, RouteSpec};
use weft_netlink::socket::NetlinkSocket;
use weft_netlink::uapi::*;

use super::plugins::Sandbox;

const POD_IFNAME: &str = "eth0";
const GATEWAY: IpAddr = IpAddr::V4(Ipv4Addr::new(169, 254, 1, 1));
/// Interface group of the host-side veths.
const GROUP: [u8; 4] = *b"flor";

/// Per-pod parameters.
struct Pod {
    host: String,
    mac: [u8; 6],
    address: IpAddr,
}

impl Pod {
    fn new(number: u16) -> Self {
        let [high, low] = number.to_be_bytes();
        Self {
            host: format!("floor{number}"),
            mac: [0x0a, 0x58, 10, 97, high, low],
            address: [10, 97, high, low].into(),
        }
    }
}

/// A dedicated node namespace in which weft does not run.
pub(crate) struct Floor(pub(crate) Netns);

fn open_socket() -> Result<NetlinkSocket> {
    Ok(NetlinkSocket::open_unbound(NETLINK_ROUTE)?)
}

/// Sends a batch, and returns the link that it queries, if any.
fn run(socket: &mut NetlinkSocket, batch: &[Request]) -> Result<Option<Link>> {
    let mut link = None;
    for result in socket.exchange(batch, &mut |_, reply| link = Link::parse(reply.payload))? {
        result.context("the kernel rejected a netlink request of the floor")?;
    }
    Ok(link)
}

/// Enables IPv4 forwarding and disables IPv6 address generation.
fn write_devconf(w: &mut Writer) {
    w.nest(AF_INET.into(), |w| w.nest(IFLA_INET_CONF, |w| w.attr_u32(IPV4_DEVCONF_FORWARDING, 1)));
    w.nest(AF_INET6.into(), |w| w.attr_u8(IFLA_INET6_ADDR_GEN_MODE, IN6_ADDR_GEN_MODE_NONE));
}

impl Floor {
    /// Attaches a sandbox and returns the time it took.
    pub(crate) fn add(&self, sandbox: &Sandbox) -> Result<Duration> {
        self.0.run(|| Self::attach(sandbox))?
    }

    /// Removes attachments. This is not measured.
    pub(crate) fn del(&self, sandboxes: &[Sandbox]) -> Result<()> {
        self.0.run(|| {
            let mut socket = open_socket()?;
            for sandbox in sandboxes {
                socket.run(&RouteSpec::new(Pod::new(sandbox.number).address).delete())?;
            }
            // Delete the whole group at once, because each separate deletion waits for an RCU grace
            // period.
            Ok(socket.run(&route::link(RTM_DELLINK, 0).attr(IFLA_GROUP, GROUP))?)
        })?
    }

    fn attach(sandbox: &Sandbox) -> Result<Duration> {
        let Pod { host: name, mac, address: ip } = Pod::new(sandbox.number);
        let host_netns = File::open("/proc/thread-self/ns/net")?;
        let start = Instant::now();
        let pod_netns = File::open(sandbox.netns.path())?;
        let mut host = open_socket()?;
        let pair = route::new_veth_pair(&name, POD_IFNAME, 1450, pod_netns.as_raw_fd());
        let up = route::set_link_state(0, true).attr(IFLA_IFNAME, name.as_str());
        let up = up.attr(IFLA_IFALIAS, *b"floor").with(|w| w.nest(IFLA_AF_SPEC, write_devconf));
        let create = [pair.attr(IFLA_GROUP, GROUP), up, route::get_link_named(&name)];
        let veth = run(&mut host, &create)?.and_then(|veth| Some((veth.index, veth.peer?)));
        let (veth, link) = veth.context("the kernel did not report the veth pair")?;
        run(&mut host, &[route::set_neighbor(veth, ip, mac), RouteSpec::new(ip).set_direct(veth)])?;
        setns(&pod_netns, CloneFlags::CLONE_NEWNET)?;
        let mut pod = open_socket()?;
        setns(&host_netns, CloneFlags::CLONE_NEWNET)?;
        let configure = [
            route::set_link_state(LOOPBACK_IFINDEX, true),
            route::set_link_state(link, true).attr(IFLA_ADDRESS, mac),
            route::new_address(link, ip, RT_SCOPE_UNIVERSE),
            route::set_neighbor(link, GATEWAY, mac),
            RouteSpec::new(GATEWAY).set_direct(link),
            RouteSpec::new(Ipv4Net::default()).set_via(link, GATEWAY),
        ];
        run(&mut pod, &configure)?;
        Ok(start.elapsed())
    }
}
