//! Reads what the load balancer needs to know about this node, and writes its policy routing.

mod firewall;
mod pod_interfaces;
mod reply_probe;
mod routing;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weft_netlink::events::{Events, Source};
use weft_netlink::route::{self, Link, Route};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::*;
use weft_proto::Family;
use weft_proto::names::{FIRST_BALANCER_TABLE, RT_PROTOCOL, is_host_ifname};

use self::firewall::Firewall;
use self::pod_interfaces::PodInterfaces;
use crate::plan::egress::Attachment;
use crate::plan::host::{
    ClientPaths, DefaultRoute, HostView, OutsideLink, ProbeTargets, probe_address,
};
use crate::plan::routing::RoutingPlan;

/// With `log_martians`, the kernel logs each lookup that it refuses.
const RP_FILTER_CHECK_INTERVAL: Duration = Duration::from_secs(20);

pub(crate) struct Host {
    socket: NetlinkSocket,
    events: Events,
    default_routes: Vec<DefaultRoute>,
    outside_links: BTreeMap<Family, OutsideLink>,
    refusing_links: BTreeSet<u32>,
    checked_links_at: Option<Instant>,
    firewall: Firewall,
    pods: PodInterfaces,
    /// `None` until the first plan is set. The previous run's routing rules are left as they are.
    routing: Option<RoutingPlan>,
    /// Why the last attempt to read or write routes failed.
    error: Option<NetlinkError>,
}

impl Host {
    pub(crate) fn open(attachments: &[Attachment]) -> Result<Self, NetlinkError> {
        let events = Events::open(Source::Route)?;
        let mut socket = NetlinkSocket::open(NETLINK_ROUTE)?.with_strict_check();
        let mut pods = PodInterfaces::default();
        pods.set_pods(attachments, Instant::now());
        pods.refresh(&mut socket, Instant::now());
        Ok(Self {
            default_routes: read_default_routes(&mut socket)?,
            outside_links: BTreeMap::new(),
            refusing_links: BTreeSet::new(),
            checked_links_at: None,
            socket,
            events,
            firewall: Firewall::open()?,
            pods,
            routing: None,
            error: None,
        })
    }

    pub(crate) fn view(&self) -> HostView {
        HostView {
            default_routes: self.default_routes.clone(),
            outside_links: self.outside_links.clone(),
            refusing_links: self.refusing_links.clone(),
            strict_families: self.firewall.strict_families.clone(),
            marked_families: self.firewall.marked_families.clone(),
            snat_clients: self.pods.snat_clients(),
        }
    }

    pub(crate) fn error(&self) -> Option<&NetlinkError> {
        self.error.as_ref()
    }

    pub(crate) fn set_pods(&mut self, attachments: &[Attachment]) {
        self.pods.set_pods(attachments, Instant::now());
    }

    pub(crate) fn set_routing(&mut self, plan: RoutingPlan) {
        if self.routing.as_ref() != Some(&plan) {
            self.error = routing::sync(&mut self.socket, &plan).err();
            self.routing = Some(plan);
        }
    }

    /// Rereads the firewall, the pods' interfaces and the default routes if they may have changed,
    /// and repairs the routing rules and routes.
    pub(crate) fn refresh(&mut self, probe_targets: impl FnOnce() -> ProbeTargets) {
        self.firewall.refresh(Instant::now());
        if self.pods.refresh(&mut self.socket, Instant::now()) {
            self.pods.probe(&mut self.socket, &probe_targets());
        }
        let owners = Vec::from_iter(self.routing.iter().flat_map(RoutingPlan::node_next_hops));
        let has_changed = self
            .events
            .drain(&[self.socket.port()], |kind, payload| is_relevant(kind, payload, &owners));
        if has_changed || self.error.is_some() {
            self.error = self.reconcile().err();
        }
    }

    /// Looks up the routes to and from an outside address. This sends no packet, so no firewall interferes.
    pub(crate) fn look_up_outside_routes(&mut self, clients: &ClientPaths) {
        if self.checked_links_at.is_none_or(|at| at.elapsed() >= RP_FILTER_CHECK_INTERVAL) {
            self.checked_links_at = Some(Instant::now());
            let ipv4 = clients.overlay.iter().find(|address| address.is_ipv4());
            let is_refusing = |link: &u32| {
                ipv4.is_some_and(|own| refuses_outside(&mut self.socket, *link, *own))
                    && !has_route_via_gateway(&mut self.socket, *link)
            };
            self.refusing_links = clients.links.iter().copied().filter(is_refusing).collect();
        }
        let for_replies = clients.overlay.iter().filter(|_| !clients.links.is_empty());
        let sources = for_replies.chain(self.routing.iter().flat_map(|plan| &plan.egress_sources));
        let links = sources.filter_map(|source| {
            Some((Family::of(*source), find_outside_link(&mut self.socket, *source)?))
        });
        self.outside_links = links.collect();
    }

    fn reconcile(&mut self) -> Result<(), NetlinkError> {
        self.default_routes = read_default_routes(&mut self.socket)?;
        self.routing.as_ref().map_or(Ok(()), |plan| routing::sync(&mut self.socket, plan))
    }
}

/// Returns true if a notification concerns a default route, a routing rule, or the route to an owner.
fn is_relevant(kind: u16, payload: &[u8], owners: &[IpAddr]) -> bool {
    match kind {
        RTM_NEWROUTE | RTM_DELROUTE => Route::parse(payload).is_some_and(|route| {
            route.dst.prefix_len() == 0
                || route.table == FIRST_BALANCER_TABLE
                || owners.iter().any(|owner| route.dst.contains(owner))
        }),
        // The kernel removes IPv4 routes without a notification when their link or address goes.
        RTM_NEWLINK | RTM_DELLINK => {
            Link::parse(payload).is_some_and(|link| !is_host_ifname(&link.name))
        }
        RTM_DELADDR | RTM_NEWRULE | RTM_DELRULE => true,
        _ => false,
    }
}

/// Removes the load balancer's routing rules and routes.
pub(crate) fn remove_routing() -> Result<(), NetlinkError> {
    routing::sync(&mut NetlinkSocket::open(NETLINK_ROUTE)?, &RoutingPlan::default())
}

fn find_outside_link(socket: &mut NetlinkSocket, source: IpAddr) -> Option<OutsideLink> {
    let lookup = route::get_route(probe_address(Family::of(source)), Some(source), None, 0);
    let index = socket.query(&lookup, Route::parse).ok()?.pop()?.link?;
    let link = socket.query(&route::get_link(index), Link::parse).ok()?.pop()?;
    Some(OutsideLink { index, name: link.name })
}

/// Returns true if strict `rp_filter` drops a packet from an outside address to `own` that arrives on `link`.
fn refuses_outside(socket: &mut NetlinkSocket, link: u32, own: IpAddr) -> bool {
    let lookup = route::get_route(own, Some(probe_address(Family::V4)), Some(link), 0);
    let result = socket.query(&lookup, Route::parse);
    // The error code depends on the kernel's version.
    result.is_err_and(|error| matches!(error.errno, nix::libc::EXDEV | nix::libc::EINVAL))
}

/// Returns true if a specific IPv4 route leads to a router on `link`. The operator has then named the clients.
fn has_route_via_gateway(socket: &mut NetlinkSocket, link: u32) -> bool {
    let matches = |route: &Route| {
        route.dst.prefix_len() > 0 && route.gateway.is_some() && route.links().any(|it| it == link)
    };
    let request = route::dump(RTM_GETROUTE, Some(Family::V4));
    socket
        .query(&request, |payload| Route::parse(payload).filter(matches))
        .is_ok_and(|it| !it.is_empty())
}

fn read_default_routes(socket: &mut NetlinkSocket) -> Result<Vec<DefaultRoute>, NetlinkError> {
    let mut routes = socket.query(&route::dump(RTM_GETROUTE, None), |payload| {
        Route::parse(payload).filter(|route| {
            route.dst.prefix_len() == 0
                && route.kind == RTN_UNICAST
                && route.protocol != RT_PROTOCOL
        })
    })?;
    routes.sort_by_key(|route| (route.table != RT_TABLE_MAIN, route.metric));
    let convert = |route: Route| DefaultRoute {
        family: Family::of_net(&route.dst),
        is_in_main_table: route.table == RT_TABLE_MAIN,
        links: route.links().collect(),
        gateway: route.gateway,
    };
    Ok(routes.into_iter().map(convert).collect())
}
