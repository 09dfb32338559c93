//! Reads addresses and routes from the kernel, both weft's and the host's.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;
use nix::libc::{RT_SCOPE_HOST, RTM_GETROUTE};
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::{AddressAttribute, AddressFlags, AddressMessage};
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteMessage, RouteProtocol, RouteType,
};
use weft_proto::Family;
use weft_proto::names::{BRIDGE, RT_PROTOCOL, is_host_ifname};

use super::facts::{IPVS_DEVICE, is_weft_device};
use super::model::{
    DhcpDefault, HostFacts, HostRoute, Observed, PLACEHOLDER_ADDR, PodRoute, Route, Target,
};
use super::netlink::rtnl::Rtnl;
use super::tunnels::is_tunnel;
use weft_netlink::codec::{Writer, attrs, ip, u16_at, u32_at};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};

pub(crate) const TABLE_MAIN: u32 = 254;
pub(crate) const TABLE_LOCAL: u32 = 255;

type NamesByIndex<'a> = BTreeMap<u32, &'a str>;

/// Reads the addresses of the bridge, the tunnel devices and all foreign devices into `out`.
pub(crate) fn read_addresses(
    rtnl: &mut Rtnl,
    names: &NamesByIndex<'_>,
    out: &mut Observed,
) -> Result<(), NetlinkError> {
    let mut found = Vec::new();
    for message in rtnl.addresses()? {
        let scope = u8::from(message.header.scope);
        let Some((dev, net, flags)) = parse_addr(&message, names) else { continue };
        if is_weft_device(dev) && net.addr() == PLACEHOLDER_ADDR {
            out.with_placeholder.insert(dev.to_owned());
        } else if is_weft_device(dev) && is_from_dhcp(&net, flags) {
            out.dhcp_addrs.insert((dev.to_owned(), net));
        // The kernel adds an IPv6 link-local address to the tunnel device. Only global addresses
        // count.
        } else if (dev == BRIDGE || is_tunnel(dev)) && scope == 0 {
            out.addrs.insert((dev.to_owned(), net), flags.contains(AddressFlags::Noprefixroute));
        } else if !is_weft_device(dev) && scope < RT_SCOPE_HOST {
            if flags.contains(AddressFlags::Deprecated) {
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

/// Returns a sort key that is higher the less likely the address is to be the node's permanent one.
/// Sorting is needed because the kernel lists the newest IPv6 address first: a SLAAC address before
/// the static one, and a floating virtual IP before both.
fn volatility(net: &IpNet, flags: AddressFlags) -> (bool, bool, bool) {
    let temporary = AddressFlags::Secondary | AddressFlags::Deprecated | AddressFlags::Dadfailed;
    let is_host_prefix = net.prefix_len() == net.max_prefix_len();
    (flags.intersects(temporary), is_host_prefix, is_dynamic_ipv6(net, flags))
}

/// Returns true for an address with a lifetime, or a self-assigned IPv4 link-local address (used
/// when no DHCP server replies). On a weft device, these only come from a DHCP client that mistakes
/// the device for a NIC.
fn is_from_dhcp(net: &IpNet, flags: AddressFlags) -> bool {
    let self_assigned =
        |ip: Ipv4Addr| ip.is_link_local() && net.prefix_len() < net.max_prefix_len();
    !flags.contains(AddressFlags::Permanent)
        || matches!(net.addr(), IpAddr::V4(ip) if self_assigned(ip))
}

/// Returns true for an IPv6 address with a limited lifetime.
fn is_dynamic_ipv6(net: &IpNet, flags: AddressFlags) -> bool {
    net.addr().is_ipv6() && !flags.contains(AddressFlags::Permanent)
}

fn parse_addr<'a>(
    message: &AddressMessage,
    names: &NamesByIndex<'a>,
) -> Option<(&'a str, IpNet, AddressFlags)> {
    let dev = names.get(&message.header.index)?;
    let mut address = None;
    let mut flags = AddressFlags::empty();
    for attribute in &message.attributes {
        match attribute {
            // On a point-to-point link, `IFA_ADDRESS` is the peer's address.
            AddressAttribute::Local(local) => address = Some(*local),
            AddressAttribute::Address(ip) => address = address.or(Some(*ip)),
            AddressAttribute::Flags(all) => flags = *all,
            _ => {}
        }
    }
    Some((dev, IpNet::new(address?, message.header.prefix_len).ok()?, flags))
}

/// Reads the host's addresses and routes, excluding weft's own.
pub(crate) fn read_host_facts(
    rtnl: &mut Rtnl,
    names: &NamesByIndex<'_>,
) -> Result<HostFacts, NetlinkError> {
    let mut out = Observed::default();
    read_addresses(rtnl, names, &mut out)?;
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let found = rtnl.routes(family)?;
        for route in found.iter().filter_map(ParsedRoute::from_message) {
            if route.protocol != RT_PROTOCOL {
                route.record_foreign(names, &mut out.host);
            }
        }
    }
    Ok(out.host)
}

/// Reads the main routing table: weft's routes, and what the other routes reveal about the host.
/// Parses raw attributes because this runs on every reconcile: 5,000 routes take 3 ms this way and
/// 10 ms as typed messages.
pub(crate) fn read_routes(
    raw: &mut NetlinkSocket,
    names: &NamesByIndex<'_>,
    out: &mut Observed,
) -> Result<(), NetlinkError> {
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let header = [family.into(), 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        let body = |w: &mut Writer| w.raw(&header);
        raw.dump(RTM_GETROUTE, body, |_, payload| match ParsedRoute::from_bytes(payload) {
            Some(found) if found.protocol == RT_PROTOCOL => found.record_own(names, out),
            Some(found) => found.record_foreign(names, &mut out.host),
            None => {}
        })?;
    }
    Ok(())
}

struct ParsedRoute {
    protocol: u8,
    kind: RouteType,
    dst: IpNet,
    metric: u32,
    oif: Option<u32>,
    /// The remaining output interfaces of a multipath route.
    extra_oifs: Vec<u32>,
    has_gateway: bool,
    src: Option<IpAddr>,
    nexthop: Option<u32>,
}

impl ParsedRoute {
    fn new(family: Family, protocol: u8, kind: RouteType) -> Self {
        Self {
            protocol,
            kind,
            dst: IpNet::from(family.unspecified()),
            metric: 0,
            oif: None,
            extra_oifs: Vec::new(),
            has_gateway: false,
            src: None,
            nexthop: None,
        }
    }

    fn add_oif(&mut self, index: u32) {
        match self.oif {
            None => self.oif = Some(index),
            Some(_) => self.extra_oifs.push(index),
        }
    }

    /// Parses a typed rtnetlink route message. Returns `None` for irrelevant routes and for cached
    /// routes.
    fn from_message(message: &RouteMessage) -> Option<Self> {
        let header = &message.header;
        let family = Family::from_flag(header.address_family == AddressFamily::Inet6);
        let mut out = Self::new(family, header.protocol.into(), header.kind);
        let mut dst = out.dst.addr();
        let mut table = u32::from(header.table);
        for attribute in &message.attributes {
            match attribute {
                RouteAttribute::Destination(to) => dst = to_ip(to)?,
                RouteAttribute::Oif(index) => out.oif = Some(*index),
                RouteAttribute::MultiPath(hops) => {
                    hops.iter().for_each(|hop| out.add_oif(hop.interface_index));
                }
                RouteAttribute::Gateway(_) | RouteAttribute::Via(_) => out.has_gateway = true,
                RouteAttribute::Priority(metric) => out.metric = *metric,
                RouteAttribute::PrefSource(src) => out.src = to_ip(src),
                RouteAttribute::Table(number) => table = *number,
                RouteAttribute::NhId(id) => out.nexthop = Some(*id),
                _ => {}
            }
        }
        out.dst = IpNet::new(dst, header.destination_prefix_length).ok()?;
        let cloned = header.flags.contains(RouteFlags::Cloned);
        (out.is_relevant(table) && !cloned).then_some(out)
    }

    /// Parses the raw payload of a route message, with the same result as `from_message`.
    fn from_bytes(payload: &[u8]) -> Option<Self> {
        let header = payload.get(..12)?;
        let family = Family::from_flag(header[0] == u8::from(AddressFamily::Inet6));
        let mut out = Self::new(family, header[5], header[7].into());
        let mut dst = out.dst.addr();
        let mut table = u32::from(header[4]);
        let cloned = u32_at(header, 8)? & RouteFlags::Cloned.bits() != 0;
        for (kind, value) in attrs(payload.get(12..)?) {
            match kind {
                1 => dst = ip(value)?,
                4 => out.oif = u32_at(value, 0),
                5 | 18 => out.has_gateway = true,
                6 => out.metric = u32_at(value, 0)?,
                7 => out.src = ip(value),
                9 => multipath_oifs(value).for_each(|index| out.add_oif(index)),
                15 => table = u32_at(value, 0)?,
                30 => out.nexthop = u32_at(value, 0),
                _ => {}
            }
        }
        out.dst = IpNet::new(dst, header[1]).ok()?;
        (out.is_relevant(table) && !cloned).then_some(out)
    }

    /// Returns true for routes of the main table, and for routes of the `local` table that make an
    /// address local. Kernel-generated local routes are skipped because they only repeat the
    /// interface addresses. Transparent proxies have catch-all local routes, but in other tables.
    fn is_relevant(&self, table: u32) -> bool {
        let kernel = self.protocol == u8::from(RouteProtocol::Kernel);
        let local = table == TABLE_LOCAL && self.kind == RouteType::Local;
        table == TABLE_MAIN || local && !kernel && self.dst.prefix_len() > 0
    }

    /// Returns true if this default route through a weft device looks like the work of a DHCP
    /// client. An administrator may route all traffic through a pod, such as a VPN client, but then
    /// names the gateway. Only a DHCP client installs such a route because the pod advertised
    /// itself as a router, or without a gateway because no router replied.
    fn is_from_dhcp(&self) -> bool {
        let learned_protocols = [RouteProtocol::Dhcp, RouteProtocol::Ra].map(u8::from);
        let single_path = self.extra_oifs.is_empty() && self.nexthop.is_none();
        let mistaken = !self.has_gateway || learned_protocols.contains(&self.protocol);
        self.kind == RouteType::Unicast && single_path && mistaken
    }

    fn record_own(&self, names: &NamesByIndex<'_>, out: &mut Observed) {
        let plain = self.kind == RouteType::Unicast && self.nexthop.is_none() && !self.has_gateway;
        let own_metric = super::desired::default_metric(&self.dst);
        if let Some(index) = self.oif.filter(|_| plain && self.metric == own_metric) {
            // The CNI plugin created this device after the link dump.
            let Some(dev) = names.get(&index) else { return };
            // Routes through the bridge belong to pods that the previous release attached to it.
            // The next release can drop this case.
            if *dev == BRIDGE || is_host_ifname(dev) {
                let route = PodRoute { dev: (*dev).to_owned(), src: self.src };
                out.pod_routes.insert(self.dst, route);
                return;
            }
        }
        let to = match (self.kind, self.nexthop) {
            (RouteType::BlackHole, _) => Target::Blackhole,
            (RouteType::Unreachable, _) => Target::Unreachable,
            (RouteType::Unicast, Some(id)) => Target::Nexthop(id),
            _ => Target::Unknown,
        };
        out.routes.insert((self.dst, self.metric), Route { to, src: self.src });
    }

    fn record_foreign(&self, names: &NamesByIndex<'_>, host: &mut HostFacts) {
        let name = |index: u32| names.get(&index).copied();
        let dev = self.oif.and_then(name).unwrap_or("-");
        let family = Family::of_net(&self.dst);
        if self.kind == RouteType::Local && self.dst.prefix_len() > 0 {
            host.local.extend((dev != IPVS_DEVICE).then_some(self.dst));
        } else if self.dst.prefix_len() == 0 {
            if is_weft_device(dev) && self.is_from_dhcp() {
                let (dev, metric) = (dev.to_owned(), self.metric);
                host.dhcp_defaults.insert(DhcpDefault { dev, family, metric });
            }
            let others = self.extra_oifs.iter().filter_map(|index| name(*index));
            let devs = [dev].into_iter().chain(others).filter(|dev| !is_weft_device(dev));
            for dev in devs.filter(|_| self.kind == RouteType::Unicast) {
                if self.protocol == u8::from(RouteProtocol::Ra) {
                    host.advertised.insert(dev.to_owned());
                }
                host.defaults.push((family, self.metric, dev.to_owned(), self.src));
            }
        } else if !is_weft_device(dev) || self.protocol != u8::from(RouteProtocol::Kernel) {
            // Kernel-generated routes for weft's devices do not count as foreign.
            let (net, metric, protocol) = (self.dst, self.metric, self.protocol);
            host.routes.push(HostRoute { net, metric, dev: dev.to_owned(), protocol });
        }
    }
}

/// Returns the interface indexes in `RTA_MULTIPATH`, which is a list of `struct rtnexthop` (length,
/// flags, weight, interface index), each followed by its attributes.
fn multipath_oifs(mut bytes: &[u8]) -> impl Iterator<Item = u32> {
    std::iter::from_fn(move || {
        let length = usize::from(u16_at(bytes, 0)?).max(8);
        let index = u32_at(bytes, 4)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(index)
    })
}

fn to_ip(from: &RouteAddress) -> Option<IpAddr> {
    match from {
        RouteAddress::Inet(v4) => Some((*v4).into()),
        RouteAddress::Inet6(v6) => Some((*v6).into()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// If it were classified as any other route, it would be removed before the pod has its new
    /// route.
    #[test]
    fn route_through_bridge_is_a_pod_route() {
        let dst: IpNet = "10.32.0.5/32".parse().unwrap();
        let route = ParsedRoute::new(Family::V4, RT_PROTOCOL, RouteType::Unicast);
        let route = ParsedRoute { dst, oif: Some(7), ..route };
        let mut out = Observed::default();
        route.record_own(&NamesByIndex::from([(7, BRIDGE)]), &mut out);
        assert!(out.pod_routes.contains_key(&dst) && out.routes.is_empty(), "{out:?}");
    }
}
