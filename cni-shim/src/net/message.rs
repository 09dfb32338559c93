//! Builders for the netlink requests that only the plugin sends.

use std::net::IpAddr;

use ipnet::IpNet;
use weft_netlink::devconf;
use weft_netlink::request::Request;
use weft_netlink::route::{self, Mac, RouteSpec, RuleSpec};
use weft_netlink::uapi::*;
use weft_proto::Family;
use weft_proto::names::POD_GROUP;

/// Metric of a fallback route, which loses to any other route to the same destination.
pub(super) const FALLBACK_METRIC: u32 = 1_000_000;
/// Lifetime of the temporary local route for a container's IPv6 address, in seconds. By then the
/// kernel has added its own.
const LOCAL_ROUTE_TTL_SECS: u32 = 2;
/// Priority of the source rules, ahead of the rule for the main table (32766).
const RULE_PRIORITY: u32 = 11_700;

/// Disables the IPv6 link-local address on the host-side veth.
///
/// Pods use a different address as their gateway. With a link-local address, every pod costs the
/// host three routes, a multicast group and an address, and the kernel scans those of all pods
/// whenever a device changes state.
pub(crate) fn disable_link_local(host: &str) -> Request {
    route::link(RTM_SETLINK, 0).attr(IFLA_IFNAME, host).with(devconf::write_no_link_local)
}

/// Sets the host-side veth's alias, group, MTU and sysctls, and detaches it from any master, so
/// that the node routes its traffic. Leaves it down: on a device that is up, each of these changes
/// would notify all netlink listeners.
///
/// Pass `mac` only if it differs from the current one, because setting even the same MAC flushes
/// the link's neighbor entries.
pub(crate) fn configure_host_veth(
    index: u32,
    alias: &str,
    mtu: u32,
    mac: Option<Mac>,
    host_ports: bool,
) -> Request {
    route::link(RTM_SETLINK, index)
        .attr(IFLA_MTU, mtu)
        // The kernel stores the bytes verbatim, so omit the NUL terminator.
        .attr(IFLA_IFALIAS, alias.as_bytes())
        .attr(IFLA_MASTER, 0_u32)
        .attr(IFLA_GROUP, POD_GROUP)
        .with(|w| devconf::write(w, host_ports))
        .attr(IFLA_ADDRESS, mac)
}

/// Adds a local route for a container's IPv6 address. The kernel adds such a route for every
/// address, but only a moment later, and with a different metric.
///
/// This route expires, because gVisor removes the address from the link and reads packets directly.
/// If the kernel still treated them as local, it would reset every connection.
pub(crate) fn set_local_route(link: u32, address: IpAddr) -> Request {
    let local = RouteSpec { table: RT_TABLE_LOCAL, ..RouteSpec::new(address) };
    local.set(RTN_LOCAL).attr(RTA_OIF, link).attr(RTA_EXPIRES, LOCAL_ROUTE_TTL_SECS)
}

/// A route inside a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PodRoute {
    /// Destination.
    pub dst: IpNet,
    /// Gateway of the same address family.
    pub gateway: IpAddr,
    /// Table, if not the main one.
    pub table: Option<u32>,
    /// Metric, if not the kernel's default.
    pub metric: Option<u32>,
}

impl PodRoute {
    /// Describes a route in the main table, with the default metric.
    pub(crate) fn new(dst: IpNet, gateway: IpAddr) -> Self {
        Self { dst, gateway, table: None, metric: None }
    }

    /// Builds the request that adds this route. It is `onlink`, since another interface may have a
    /// route to the same gateway.
    pub(crate) fn request(&self, link: u32) -> Request {
        let table = self.table.unwrap_or(RT_TABLE_MAIN);
        let route = RouteSpec { table, ..RouteSpec::new(self.dst) }.set_via(link, self.gateway);
        route.attr(RTA_PRIORITY, self.metric)
    }

    /// Builds the request that adds this route with a high metric, so that any other route to the
    /// destination takes precedence.
    pub(crate) fn fallback_request(&self, link: u32) -> Request {
        Self { metric: Some(FALLBACK_METRIC), ..*self }.request(link).create()
    }
}

/// Adds a policy routing rule: packets from `source` use `table`.
pub(crate) fn new_source_rule(source: IpAddr, table: u32) -> Request {
    let (family, src) = (Family::of(source), Some(source.into()));
    RuleSpec { family, priority: RULE_PRIORITY, table, src, dst: None }.request(RTM_NEWRULE)
}
