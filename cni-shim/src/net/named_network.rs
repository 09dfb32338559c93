//! The routing of a container whose named networks are connected and disconnected while it runs.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;
use weft_netlink::route::{self, Link, RouteSpec, Rule, RuleSpec};
use weft_netlink::uapi::*;
use weft_proto::Family;
use weft_proto::names::RT_PROTOCOL;

use super::routing::{interface_table, is_named_default};
use super::socket::{Batch, KernelError, Socket};
use super::wiring::{ALREADY_EXISTS, NOT_FOUND, dump_routes};

/// Priority of the rules for unreachable DNS servers, after the rule for the main table (32766).
const DNS_RULE_PRIORITY: u32 = 32_800;
const DNS_PORT: u16 = 53;

/// Delivers queries to the DNS `servers` locally whenever the container has no route to them.
/// Without any route, the kernel would reject a query before netfilter can redirect it to weft's
/// resolver. The resolver marks the queries that it forwards, so those still fail at once.
pub(crate) fn add_dns_fallback(
    pod: &mut Socket,
    link: u32,
    servers: &[IpAddr],
) -> Result<(), KernelError> {
    let table = interface_table(link);
    let mut batch = Batch::default();
    for server in servers {
        let family = Family::of(*server);
        let default_dst = IpNet::new_assert(family.unspecified(), 0);
        // The source of an IPv4 local route is otherwise its destination.
        let source = server.is_ipv4().then_some(IpAddr::from(Ipv4Addr::LOCALHOST));
        let local = RouteSpec { table, ..RouteSpec::new(default_dst) }.set_local(link);
        batch.add(local.attr(RTA_PREFSRC, source), format!("add the local route for {server}"));
        let dst = Some((*server).into());
        let rule = RuleSpec { family, priority: DNS_RULE_PRIORITY, table, src: None, dst }
            .request(RTM_NEWRULE)
            .attr(FRA_DPORT_RANGE, [DNS_PORT.to_ne_bytes(); 2].as_flattened())
            .attr(FRA_FWMARK, 0_u32)
            .attr(FRA_FWMASK, u32::MAX);
        batch.add_tolerant(rule, format!("add the rule for {server}"), ALREADY_EXISTS);
    }
    pod.run(&batch).map(drop)
}

/// Deletes the rules that lead to an interface's own route table. Unlike its routes, they would
/// outlive the interface.
pub(crate) fn delete_rules(pod: &mut Socket, link: u32) -> Result<(), KernelError> {
    let rules = pod.query(&route::dump(RTM_GETRULE, None), "list rules", Rule::parse)?;
    let mut batch = Batch::default();
    for Rule { family, priority, table, protocol, src, dst, .. } in rules {
        if (table, protocol) == (interface_table(link), RT_PROTOCOL) {
            let rule = RuleSpec { family, priority: priority.unwrap_or(0), table, src, dst };
            batch.add_tolerant(rule.request(RTM_DELRULE), "delete a rule", NOT_FOUND);
        }
    }
    pod.run(&batch).map(drop)
}

/// Returns the name of the interface whose default route ranks first among the named networks.
pub(crate) fn default_route_owner(pod: &mut Socket) -> Result<Option<String>, KernelError> {
    let mut routes = dump_routes(pod, Family::V4)?;
    routes.extend(dump_routes(pod, Family::V6)?);
    let first = routes.into_iter().filter(is_named_default).min_by_key(|route| route.metric);
    let Some(index) = first.and_then(|route| route.link) else { return Ok(None) };
    let links = pod.query(&route::get_link(index), "query an interface", Link::parse)?;
    Ok(links.into_iter().next().map(|link| link.name))
}
