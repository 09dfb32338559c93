//! Makes the kernel's routing rules and routes match a [`RoutingPlan`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use ipnet::IpNet;
use nix::libc::{ENOENT, EOPNOTSUPP, ESRCH};
use weft_netlink::request::Request;
use weft_netlink::route::{self, Link, Route, RouteSpec, RuleSpec, node_rules};
use weft_netlink::socket::{NetlinkError, NetlinkSocket, ignore_errnos};
use weft_netlink::uapi::*;
use weft_nftables::layout::signals::FORWARDED_MARK;
use weft_proto::Family;
use weft_proto::names::{BALANCER_RULE_PRIORITY, FIRST_BALANCER_TABLE, RT_PROTOCOL, VXLAN};

use crate::plan::mark_route::NextHop;
use crate::plan::routing::RoutingPlan;

const TABLES: RangeInclusive<u32> = FIRST_BALANCER_TABLE..=FIRST_BALANCER_TABLE + u8::MAX as u32;

/// A routing rule of the load balancer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct OwnRule {
    family: Family,
    priority: u32,
    mark: Option<u32>,
    dst: Option<IpNet>,
    table: u32,
    /// Routes with at most this prefix length are ignored.
    suppress_prefix_len: Option<u32>,
}

impl OwnRule {
    fn parse(payload: &[u8]) -> Option<Self> {
        let route::Rule {
            family,
            priority,
            fwmark: mark,
            dst,
            table,
            is_own,
            suppress_prefix_len,
            ..
        } = route::Rule::parse(payload)?;
        let is_own = is_own && (mark.is_some() || TABLES.contains(&table));
        is_own.then_some(Self {
            family,
            priority: priority?,
            mark,
            dst,
            table,
            suppress_prefix_len,
        })
    }

    fn request(self, kind: u16) -> Request {
        let Self { family, priority, mark, dst, table, suppress_prefix_len } = self;
        node_rules::request(kind, RuleSpec { family, priority, table, src: None, dst })
            .attr(FRA_FWMARK, mark)
            .attr(FRA_SUPPRESS_PREFIXLEN, suppress_prefix_len)
    }
}

/// A route's next hop, resolved to kernel objects.
#[derive(Clone, Copy)]
enum Target {
    Link(u32),
    Gateway { link: u32, gateway: IpAddr },
    Nexthop(u32),
}

impl Target {
    /// Looks up the interface or nexthop object. Returns `None` until the data plane has set it up.
    fn resolve(socket: &mut NetlinkSocket, next_hop: NextHop) -> Option<Self> {
        match next_hop {
            NextHop::Tunnel => {
                let link = socket.query(&route::get_link_named(VXLAN), Link::parse).ok()?.pop()?;
                link.up.then_some(Self::Link(link.index))
            }
            NextHop::Node(address) => {
                let lookup = route::get_route(address, None, None, RTM_F_FIB_MATCH);
                let route = socket.query(&lookup, Route::parse).ok()?.pop()?;
                route.nexthop.filter(|_| route.protocol == RT_PROTOCOL).map(Self::Nexthop)
            }
            NextHop::Gateway { link, gateway } => Some(Self::Gateway { link, gateway }),
        }
    }

    fn is_that_of(self, route: &Route) -> bool {
        match self {
            Self::Link(link) => (route.link, route.gateway) == (Some(link), None),
            Self::Gateway { link, gateway } => {
                (route.link, route.gateway) == (Some(link), Some(gateway))
            }
            Self::Nexthop(id) => route.nexthop == Some(id),
        }
    }

    fn request(self, spec: RouteSpec) -> Request {
        match self {
            Self::Link(link) => spec.set_direct(link),
            Self::Gateway { link, gateway } => spec.set_via(link, gateway),
            Self::Nexthop(id) => spec.set(RTN_UNICAST).attr(RTA_NH_ID, id),
        }
    }
}

/// Applies all changes that it can, and returns the first error.
pub(super) fn sync(socket: &mut NetlinkSocket, plan: &RoutingPlan) -> Result<(), NetlinkError> {
    let routes = sync_routes(socket, plan);
    let rules = sync_rules(socket, plan);
    routes.and(rules)
}

fn sync_routes(socket: &mut NetlinkSocket, plan: &RoutingPlan) -> Result<(), NetlinkError> {
    let mut wanted = BTreeMap::new();
    for route in &plan.routes {
        let key = (IpNet::new_assert(route.family.unspecified(), 0), route.table());
        wanted.extend(Target::resolve(socket, route.next_hop).map(|target| (key, target)));
    }
    let is_own = |route: &Route| route.protocol == RT_PROTOCOL && TABLES.contains(&route.table);
    let found = socket
        .query(&route::dump(RTM_GETROUTE, None), |payload| Route::parse(payload).filter(is_own))?;
    let spec = |(dst, table): (IpNet, u32)| RouteSpec { table, ..RouteSpec::new(dst) };
    let mut results = Vec::new();
    for route in found {
        let key = (route.dst, route.table);
        match wanted.get(&key) {
            Some(target) if target.is_that_of(&route) => drop(wanted.remove(&key)),
            Some(_) => {}
            None => results.push(ignore_errnos(socket.run(&spec(key).delete()), &[ESRCH])),
        }
    }
    results.extend(wanted.into_iter().map(|(key, target)| socket.run(&target.request(spec(key)))));
    results.into_iter().collect()
}

fn sync_rules(socket: &mut NetlinkSocket, plan: &RoutingPlan) -> Result<(), NetlinkError> {
    node_rules::upgrade(socket)?;
    let found = socket.query(&route::dump(RTM_GETRULE, None), OwnRule::parse);
    let (found, wanted) =
        (BTreeSet::from_iter(ignore_errnos(found, &[EOPNOTSUPP])?), plan_rules(plan));
    for rule in found.difference(&wanted) {
        ignore_errnos(socket.run(&rule.request(RTM_DELRULE)), &[ENOENT])?;
    }
    for rule in wanted.difference(&found) {
        // A kernel without policy routing has no reverse path checks that read the mark.
        let ignored: &[_] = if rule.mark == Some(FORWARDED_MARK) { &[EOPNOTSUPP] } else { &[] };
        ignore_errnos(socket.run(&rule.request(RTM_NEWRULE)), ignored)?;
    }
    Ok(())
}

fn plan_rules(plan: &RoutingPlan) -> BTreeSet<OwnRule> {
    let lookup = |family, table| OwnRule {
        family,
        priority: BALANCER_RULE_PRIORITY + 1,
        mark: None,
        dst: None,
        table,
        suppress_prefix_len: None,
    };
    let mut rules = BTreeSet::new();
    for route in &plan.routes {
        let rule = OwnRule { mark: Some(route.mark()), ..lookup(route.family, route.table()) };
        rules.insert(rule);
        let suppress_prefix_len = Some(match route.next_hop {
            NextHop::Tunnel => continue,
            // With `src_valid_mark`, the reverse path check must still find the route to the pod.
            NextHop::Node(_) => u32::from(route.family.bits()) - 1,
            NextHop::Gateway { .. } => 0,
        });
        let (priority, table) = (BALANCER_RULE_PRIORITY, RT_TABLE_MAIN);
        rules.insert(OwnRule { priority, table, suppress_prefix_len, ..rule });
    }
    rules
}
