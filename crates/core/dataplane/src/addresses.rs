//! Reads addresses and routes from the kernel, both weft's and the host's.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;
use weft_proto::Family;
use weft_proto::names::{BRIDGE, RT_PROTOCOL, is_host_ifname};

use super::desired::CANARY_ROUTE_METRIC;
use super::facts::is_weft_device;
use super::fallback_routes;
use super::model::{
    DhcpDefault, HostFacts, HostRoute, Observed, PLACEHOLDER_ADDR, PodRoute, Route, Target,
};
use super::netlink::Kernel;
use super::tunnels::is_tunnel;
use weft_netlink::dump_retry;
use weft_netlink::route::{self, Address};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::*;
use weft_proto::names::IPVS_DEVICE;

type NamesByIndex<'a> = BTreeMap<u32, &'a str>;

/// Reads the addresses of the bridge, the tunnel devices and all foreign devices into `out`.
pub(crate) fn read_addresses(
    socket: &mut NetlinkSocket,
    names: &NamesByIndex<'_>,
    out: &mut Observed,
) -> Result<(), NetlinkError> {
    let mut found = Vec::new();
    for Address { link, address, prefix_len, scope, flags } in dump_addresses(socket)? {
        let Some(&dev) = names.get(&link) else { continue };
        let Ok(net) = IpNet::new(address, prefix_len) else { continue };
        if is_weft_device(dev) && net.addr() == PLACEHOLDER_ADDR {
            out.with_placeholder.insert(dev.to_owned());
        } else if is_weft_device(dev) && is_from_dhcp(&net, flags) {
            out.dhcp_addrs.insert((dev.to_owned(), net));
        // The kernel adds an IPv6 link-local address to the tunnel device. Only global addresses
        // count.
        } else if (dev == BRIDGE || is_tunnel(dev)) && scope == 0 {
            out.addrs.insert((dev.to_owned(), net), flags & IFA_F_NOPREFIXROUTE != 0);
        } else if !is_weft_device(dev) && scope < RT_SCOPE_HOST {
            if flags & IFA_F_DEPRECATED != 0 {
                out.host.deprecated.insert(net.addr());
            }
            if scope == 0 && is_dynamic_ipv6(&net, flags) {
                out.host.dynamic_ipv6.insert(dev.to_owned());
            }
            found.push((volatility(&net, flags), (dev.to_owned(), net, scope == 0)));
        }
    }
    let group_key = |(dev, net, _): &(String, IpNet, bool)| (dev.clone(), Family::of_net(net));
    for group in found.chunk_by_mut(|(_, a), (_, b)| group_key(a) == group_key(b)) {
        group.sort_by_key(|(volatile, _)| *volatile);
    }
    out.host.addrs.extend(found.into_iter().map(|(_, address)| address));
    Ok(())
}

/// Returns all addresses, grouped by device and family.
fn dump_addresses(socket: &mut NetlinkSocket) -> Result<Vec<Address>, NetlinkError> {
    let request = route::dump(RTM_GETADDR, None);
    let read = |found: &mut Vec<_>| {
        socket.for_each(&request, |payload| found.extend(Address::parse(payload)))
    };
    dump_retry::merge_interrupted(read, merge_addresses)
}

/// Merges the result of a repeated dump into `all`, without duplicates.
fn merge_addresses(all: &mut Vec<Address>, found: Vec<Address>) {
    let identity = |entry: &Address| (entry.link, entry.address, entry.prefix_len);
    let known: BTreeSet<_> = all.iter().map(identity).collect();
    all.extend(found.into_iter().filter(|entry| !known.contains(&identity(entry))));
    all.sort_by_key(|entry| (entry.link, entry.address.is_ipv6()));
}

/// Returns a sort key that is higher the less likely the address is to be the node's permanent one.
/// Sorting is needed because the kernel lists the newest IPv6 address first: a SLAAC address before
/// the static one, and a floating virtual IP before both.
fn volatility(net: &IpNet, flags: u32) -> (bool, bool, bool) {
    let temporary = IFA_F_SECONDARY | IFA_F_DEPRECATED | IFA_F_DADFAILED;
    let is_host_prefix = net.prefix_len() == net.max_prefix_len();
    (flags & temporary != 0, is_host_prefix, is_dynamic_ipv6(net, flags))
}

/// Returns true for an address with a lifetime, or a self-assigned IPv4 link-local address (used
/// when no DHCP server replies). On a weft device, these only come from a DHCP client that mistakes
/// the device for a NIC.
fn is_from_dhcp(net: &IpNet, flags: u32) -> bool {
    let self_assigned =
        |ip: Ipv4Addr| ip.is_link_local() && net.prefix_len() < net.max_prefix_len();
    flags & IFA_F_PERMANENT == 0 || matches!(net.addr(), IpAddr::V4(ip) if self_assigned(ip))
}

/// Returns true for an IPv6 address with a limited lifetime.
fn is_dynamic_ipv6(net: &IpNet, flags: u32) -> bool {
    net.addr().is_ipv6() && flags & IFA_F_PERMANENT == 0
}

/// Reads the host's addresses and routes, excluding weft's own.
pub(crate) fn read_host_facts(
    kernel: &mut Kernel,
    names: &NamesByIndex<'_>,
) -> Result<HostFacts, NetlinkError> {
    let mut out = Observed::default();
    read_addresses(&mut kernel.raw, names, &mut out)?;
    read_routes(&mut kernel.raw, names, &mut out)?;
    Ok(out.host)
}

/// Reads the main routing table: weft's routes, and what the other routes reveal about the host.
/// This runs on every reconcile: 5,000 routes take 3 ms, against 10 ms with the rtnetlink crate.
pub(crate) fn read_routes(
    raw: &mut NetlinkSocket,
    names: &NamesByIndex<'_>,
    out: &mut Observed,
) -> Result<(), NetlinkError> {
    for family in Family::ALL {
        let record = |payload: &[u8]| match route::Route::parse(payload).filter(is_relevant) {
            Some(found) if found.protocol == RT_PROTOCOL => record_own(&found, names, out),
            Some(found) if fallback_routes::is_fallback(&found, names) => {
                out.fallback_routes.insert(found.dst);
            }
            Some(found) => record_foreign(&found, names, &mut out.host),
            None => {}
        };
        raw.for_each(&route::dump(RTM_GETROUTE, Some(family)), record)?;
    }
    Ok(())
}

/// Returns true for routes of the main table, and for routes of the `local` table that make an
/// address local, except cached ones. Kernel-generated local routes are skipped because they only
/// repeat the interface addresses. Transparent proxies have catch-all local routes, but in other
/// tables.
fn is_relevant(route: &route::Route) -> bool {
    let kernel = route.protocol == RTPROT_KERNEL;
    let local = route.table == RT_TABLE_LOCAL && route.kind == RTN_LOCAL;
    !route.cloned
        && (route.table == RT_TABLE_MAIN || local && !kernel && route.dst.prefix_len() > 0)
}

/// Returns true if this default route through a weft device looks like the work of a DHCP
/// client. An administrator may route all traffic through a pod, such as a VPN client, but then
/// names the gateway. Only a DHCP client installs such a route because the pod advertised
/// itself as a router, or without a gateway because no router replied.
fn is_dhcp_default(route: &route::Route) -> bool {
    let learned_protocols = [RTPROT_DHCP, RTPROT_RA];
    let single_path = route.links().count() <= 1 && route.nexthop.is_none();
    let mistaken = route.gateway.is_none() || learned_protocols.contains(&route.protocol);
    route.kind == RTN_UNICAST && single_path && mistaken
}

fn record_own(route: &route::Route, names: &NamesByIndex<'_>, out: &mut Observed) {
    let plain = route.kind == RTN_UNICAST && route.nexthop.is_none() && route.gateway.is_none();
    let metric = route.metric.unwrap_or(0);
    if metric == CANARY_ROUTE_METRIC {
        // The canary maintains its own routes.
        return;
    }
    let own_metric = super::desired::default_metric(&route.dst);
    if let Some(index) = route.links().next().filter(|_| plain && metric == own_metric) {
        // The CNI plugin created this device after the link dump.
        let Some(dev) = names.get(&index) else { return };
        if is_host_ifname(dev) {
            out.pod_routes.insert(route.dst, PodRoute { dev: (*dev).to_owned(), src: route.src });
            return;
        }
    }
    let to = match (route.kind, route.nexthop) {
        (RTN_BLACKHOLE, _) => Target::Blackhole,
        (RTN_UNREACHABLE, _) => Target::Unreachable,
        (RTN_UNICAST, Some(id)) => Target::Nexthop(id),
        _ => Target::Unknown,
    };
    out.routes.insert((route.dst, metric), Route { to, src: route.src });
}

fn record_foreign(route: &route::Route, names: &NamesByIndex<'_>, host: &mut HostFacts) {
    let name = |index: u32| names.get(&index).copied();
    let dev = route.links().next().and_then(name).unwrap_or("-");
    let (family, metric) = (Family::of_net(&route.dst), route.metric.unwrap_or(0));
    if route.kind == RTN_LOCAL && route.dst.prefix_len() > 0 {
        host.local.extend((dev != IPVS_DEVICE).then_some(route.dst));
    } else if route.dst.prefix_len() == 0 {
        if is_weft_device(dev) && is_dhcp_default(route) {
            host.dhcp_defaults.insert(DhcpDefault { dev: dev.to_owned(), family, metric });
        }
        let others = route.links().skip(1).filter_map(name);
        let devs = [dev].into_iter().chain(others).filter(|dev| !is_weft_device(dev));
        for dev in devs.filter(|_| route.kind == RTN_UNICAST) {
            if route.protocol == RTPROT_RA {
                host.advertised.insert(dev.to_owned());
            }
            host.defaults.push((family, metric, dev.to_owned(), route.src));
        }
    } else if !is_weft_device(dev) || route.protocol != RTPROT_KERNEL {
        // Kernel-generated routes for weft's devices do not count as foreign.
        let (net, protocol) = (route.dst, route.protocol);
        host.routes.push(HostRoute { net, metric, dev: dev.to_owned(), protocol, src: route.src });
    }
}
