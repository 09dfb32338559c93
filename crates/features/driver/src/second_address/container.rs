//! Reads and changes the addresses and routes in one container's namespace. All functions block.

use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context, Result};
use ipnet::IpNet;
use nix::libc::{EADDRNOTAVAIL, EEXIST, ENOENT, ESRCH};
use weft_netlink::request::Request;
use weft_netlink::route::{self, Address, Link, Mac, Route, RouteSpec};
use weft_netlink::socket::{NetlinkSocket, ignore_errnos};
use weft_netlink::uapi::*;
use weft_proto::Family;
use weft_proto::names::RT_PROTOCOL;
use weft_resolver::{InterfaceKind, Namespace, list_interfaces};

use super::host::{self, Interface};

/// The metric of weft's default route. A default route that Docker or the container adds with metric 0 takes
/// precedence.
const DEFAULT_ROUTE_METRIC: u32 = 100;

/// The interfaces and default routes that were found in a container's namespace.
#[derive(Default)]
pub(super) struct Observed {
    /// The interface in the preferred weft network that is not internal.
    pub first: Option<Interface>,
    /// The interface in another such network, if weft's default route still uses it.
    pub former: Option<Interface>,
    /// The interface on `docker_gwbridge`, once it has got an address. That address may be hidden.
    pub second: Option<Interface>,
    /// `docker_gwbridge`, if the container has an interface on it.
    pub bridge: Option<Link>,
    /// The index of the interface that weft's default route uses, if that route exists.
    pub own_default_route: Option<u32>,
    /// True if a default route uses the second interface.
    pub has_dockers_route: bool,
}

/// Finds the address that weft 0.3.0 has hidden, given the indexes of the interface and of the bridge.
type FindAddress = fn(&mut Container, u32, u32) -> Result<Option<IpNet>>;

pub(super) struct Container {
    pub namespace: Namespace,
    pub socket: NetlinkSocket,
}

/// Returns each IPv4 address with the index of its link.
pub(super) fn list_addresses(socket: &mut NetlinkSocket) -> Result<Vec<(u32, IpNet)>> {
    let all = socket.query(&route::dump(RTM_GETADDR, Some(Family::V4)), Address::parse)?;
    let with_prefix = |it: Address| Some((it.link, IpNet::new(it.address, it.prefix_len).ok()?));
    Ok(all.into_iter().filter_map(with_prefix).collect())
}

impl Container {
    /// Returns `None` if no namespace is mounted at `path`.
    pub(super) fn open(path: &Path) -> Result<Option<Self>> {
        let Some(namespace) = Namespace::open_mounted(path)? else { return Ok(None) };
        let socket = namespace.enter(|| NetlinkSocket::open(NETLINK_ROUTE))?;
        Ok(Some(Self { namespace, socket }))
    }

    pub(super) fn list_default_routes(&mut self) -> Result<Vec<Route>> {
        let is_default = |it: &Route| it.dst.prefix_len() == 0 && it.table == RT_TABLE_MAIN;
        let request = route::dump(RTM_GETROUTE, Some(Family::V4));
        Ok(self.socket.query(&request, |it| Route::parse(it).filter(is_default))?)
    }

    /// Reads the namespace. The first of `own` that is on an interface becomes the first address.
    pub(super) fn observe(&mut self, own: &[IpAddr], find_legacy: FindAddress) -> Result<Observed> {
        let (defaults, addresses) =
            (self.list_default_routes()?, list_addresses(&mut self.socket)?);
        let interfaces = list_interfaces(&self.namespace)?;
        let own_default = defaults.iter().find(|route| route.protocol == RT_PROTOCOL);
        let own_default_route = own_default.and_then(|route| route.link);
        let mut observed = Observed { own_default_route, ..Observed::default() };
        let mut present = own.iter().filter_map(|own| {
            let (index, address) = addresses.iter().find(|(_, address)| address.addr() == *own)?;
            Some((interfaces.iter().find(|(_, link)| link.index == *index)?.1.clone(), *address))
        });
        let read = |(link, address): (Link, IpNet)| {
            host::read_link(link.peer).map(|peer| Interface { link, peer, address })
        };
        observed.first = present.next().map(read).transpose()?;
        let former = present.find(|(link, _)| Some(link.index) == own_default_route);
        observed.former = former.map(read).transpose()?;
        for (kind, link) in interfaces {
            let InterfaceKind::GatewayBridge(bridge) = kind else { continue };
            observed.bridge = Some(host::read_link(Some(bridge))?);
            observed.has_dockers_route = defaults.iter().any(|it| it.link == Some(link.index));
            let peer = host::read_link(link.peer)?;
            let visible = addresses.iter().find(|(index, _)| *index == link.index).map(|it| it.1);
            let hidden = host::read_record(&peer).map(|(second, _)| second);
            let hidden = hidden.or(find_legacy(self, link.index, bridge)?);
            let Some(address) = hidden.or(visible) else { break };
            observed.second = Some(Interface { link, peer, address });
        }
        Ok(observed)
    }

    /// Adds the gateway's neighbor entry. Its MAC distinguishes the packets for the gateway from those that the
    /// container routes through another container, such as a VPN client.
    pub(super) fn set_gateway_mac(&mut self, first: &Interface, mac: Mac) -> Result<()> {
        self.run(&route::set_neighbor(first.link.index, first.gateway(), mac), &[])
    }

    /// Adds a default route through the gateway. `mtu` is that of the second interface.
    pub(super) fn set_default_route(&mut self, first: &Interface, mtu: u32) -> Result<()> {
        let mut request = RouteSpec::new(IpNet::default())
            .set_via(first.link.index, first.gateway())
            .attr(RTA_PRIORITY, DEFAULT_ROUTE_METRIC);
        if mtu < first.link.mtu {
            request = request.with(|w| w.nest(RTA_METRICS, |w| w.attr_u32(RTAX_MTU, mtu)));
        }
        self.run(&request, &[])
    }

    pub(super) fn remove_gateway(&mut self, first: &Interface) -> Result<()> {
        self.run(&RouteSpec::new(IpNet::default()).delete(), &[ESRCH])?;
        self.run(&route::neighbor(RTM_DELNEIGH, first.link.index, first.gateway(), 0), &[ENOENT])
    }

    /// Deletes the second address, and with it Docker's routes.
    pub(super) fn hide_address(&mut self, second: &Interface) -> Result<()> {
        let request = route::subnet_address(RTM_DELADDR, second.link.index, second.address);
        self.run(&request, &[EADDRNOTAVAIL])
    }

    /// Puts the second address back, but without a route, so that no packet uses it.
    pub(super) fn reveal_address(&mut self, second: &Interface) -> Result<()> {
        let request = route::subnet_address(RTM_NEWADDR, second.link.index, second.address);
        self.run(&request.attr(IFA_FLAGS, IFA_F_NOPREFIXROUTE), &[EEXIST])
    }

    pub(super) fn run(&mut self, request: &Request, ignored: &[i32]) -> Result<()> {
        ignore_errnos(self.socket.run(request), ignored)
            .context("cannot change an address or a route")
    }
}
