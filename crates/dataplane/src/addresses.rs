//! Addresses and routes, ours and the host's.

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

use super::facts::{SERVICES, is_ours};
use super::model::{DhcpDefault, HOLD, HostFacts, HostRoute, Observed, PodRoute, Route, Target};
use super::netlink::rtnl::Rtnl;
use super::tunnels::is_tunnel;
use weft_netlink::codec::{Writer, attrs, ip, u16_at, u32_at};
use weft_netlink::socket::{Refused, Requests};

pub(crate) const TABLE_MAIN: u32 = 254;
pub(crate) const TABLE_LOCAL: u32 = 255;

type Names<'a> = BTreeMap<u32, &'a str>;

/// Addresses of the bridge and the tunnels, and of the devices that are not ours.
pub(crate) fn addresses(
    rtnl: &mut Rtnl,
    names: &Names<'_>,
    out: &mut Observed,
) -> Result<(), Refused> {
    let mut found = Vec::new();
    for message in rtnl.addresses()? {
        let scope = u8::from(message.header.scope);
        let Some((dev, net, flags)) = parse_addr(&message, names) else { continue };
        if is_ours(dev) && net.addr() == HOLD {
            out.held.insert(dev.to_owned());
        } else if is_ours(dev) && is_from_dhcp(&net, flags) {
            out.dhcp_addrs.insert((dev.to_owned(), net));
        // The kernel gives the tunnel an IPv6 link-local address: not global.
        } else if (dev == BRIDGE || is_tunnel(dev)) && scope == 0 {
            out.addrs.insert((dev.to_owned(), net), flags.contains(AddressFlags::Noprefixroute));
        } else if !is_ours(dev) && scope < RT_SCOPE_HOST {
            if flags.contains(AddressFlags::Deprecated) {
                out.host.deprecated.insert(net.addr());
            }
            if scope == 0 && is_lent(&net, flags) {
                out.host.lent.insert(dev.to_owned());
            }
            found.push((volatile(&net, flags), (dev.to_owned(), net, scope == 0)));
        }
    }
    let place = |(dev, net, _): &(String, IpNet, bool)| (dev.clone(), Family::of_net(net));
    for alike in found.chunk_by_mut(|(_, a), (_, b)| place(a) == place(b)) {
        alike.sort_by_key(|(volatile, _)| *volatile);
    }
    out.host.addrs.extend(found.into_iter().map(|(_, address)| address));
    Ok(())
}

/// The higher, the less an address is the node's own for good. The kernel lists the newest of
/// IPv6 first: one by router advertisement before the static one, and a virtual one that
/// wanders between machines before both.
fn volatile(net: &IpNet, flags: AddressFlags) -> (bool, bool, bool) {
    let temporary = AddressFlags::Secondary | AddressFlags::Deprecated | AddressFlags::Dadfailed;
    let single = net.prefix_len() == net.max_prefix_len();
    (flags.intersects(temporary), single, is_lent(net, flags))
}

/// Nobody gives such an address to a device of ours but a client of DHCP that takes it for a network
/// card: one for a time, or one of its own making, because nobody answers.
fn is_from_dhcp(net: &IpNet, flags: AddressFlags) -> bool {
    let made_up = |ip: Ipv4Addr| ip.is_link_local() && net.prefix_len() < net.max_prefix_len();
    !flags.contains(AddressFlags::Permanent) || matches!(net.addr(), IpAddr::V4(ip) if made_up(ip))
}

/// An IPv6 address that is the node's for a time only.
fn is_lent(net: &IpNet, flags: AddressFlags) -> bool {
    net.addr().is_ipv6() && !flags.contains(AddressFlags::Permanent)
}

fn parse_addr<'a>(
    message: &AddressMessage,
    names: &Names<'a>,
) -> Option<(&'a str, IpNet, AddressFlags)> {
    let dev = names.get(&message.header.index)?;
    let mut address = None;
    let mut flags = AddressFlags::empty();
    for attribute in &message.attributes {
        match attribute {
            // On a point-to-point link "address" is the other end.
            AddressAttribute::Local(local) => address = Some(*local),
            AddressAttribute::Address(ip) => address = address.or(Some(*ip)),
            AddressAttribute::Flags(all) => flags = *all,
            _ => {}
        }
    }
    Some((dev, IpNet::new(address?, message.header.prefix_len).ok()?, flags))
}

/// What the host's addresses and routes say, without anything of ours.
pub(crate) fn host(rtnl: &mut Rtnl, names: &Names<'_>) -> Result<HostFacts, Refused> {
    let mut out = Observed::default();
    addresses(rtnl, names, &mut out)?;
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let found = rtnl.routes(family)?;
        for route in found.iter().filter_map(RouteSeen::from_message) {
            if route.protocol != RT_PROTOCOL {
                route.foreign(names, &mut out.host);
            }
        }
    }
    Ok(out.host)
}

/// Routes of the main table: ours, and what the host's say about it. Read
/// attribute by attribute: this comes with every look, and of 5,000 routes
/// typed messages take 10 ms where this takes 3.
pub(crate) fn routes(
    raw: &mut Requests,
    names: &Names<'_>,
    out: &mut Observed,
) -> Result<(), Refused> {
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let header = [family.into(), 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        let body = |w: &mut Writer| w.raw(&header);
        raw.dump(RTM_GETROUTE, body, |_, payload| match RouteSeen::from_bytes(payload) {
            Some(found) if found.protocol == RT_PROTOCOL => found.ours(names, out),
            Some(found) => found.foreign(names, &mut out.host),
            None => {}
        })?;
    }
    Ok(())
}

struct RouteSeen {
    protocol: u8,
    kind: RouteType,
    dst: IpNet,
    metric: u32,
    oif: Option<u32>,
    /// The other devices of a route with several.
    others: Vec<u32>,
    gateway: bool,
    src: Option<IpAddr>,
    nexthop: Option<u32>,
}

impl RouteSeen {
    fn new(family: Family, protocol: u8, kind: RouteType) -> Self {
        Self {
            protocol,
            kind,
            dst: IpNet::from(family.unspecified()),
            metric: 0,
            oif: None,
            others: Vec::new(),
            gateway: false,
            src: None,
            nexthop: None,
        }
    }

    fn leaves_by(&mut self, index: u32) {
        match self.oif {
            None => self.oif = Some(index),
            Some(_) => self.others.push(index),
        }
    }

    /// `None` for what is of no interest, and for cached routes.
    fn from_message(message: &RouteMessage) -> Option<Self> {
        let header = &message.header;
        let family = Family::from_flag(header.address_family == AddressFamily::Inet6);
        let mut out = Self::new(family, header.protocol.into(), header.kind);
        let mut dst = out.dst.addr();
        let mut table = u32::from(header.table);
        for attribute in &message.attributes {
            match attribute {
                RouteAttribute::Destination(to) => dst = address(to)?,
                RouteAttribute::Oif(index) => out.oif = Some(*index),
                RouteAttribute::MultiPath(hops) => {
                    hops.iter().for_each(|hop| out.leaves_by(hop.interface_index));
                }
                RouteAttribute::Gateway(_) | RouteAttribute::Via(_) => out.gateway = true,
                RouteAttribute::Priority(metric) => out.metric = *metric,
                RouteAttribute::PrefSource(src) => out.src = address(src),
                RouteAttribute::Table(number) => table = *number,
                RouteAttribute::NhId(id) => out.nexthop = Some(*id),
                _ => {}
            }
        }
        out.dst = IpNet::new(dst, header.destination_prefix_length).ok()?;
        let cloned = header.flags.contains(RouteFlags::Cloned);
        (out.is_of_interest(table) && !cloned).then_some(out)
    }

    /// The same from the message's bytes.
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
                5 | 18 => out.gateway = true,
                6 => out.metric = u32_at(value, 0)?,
                7 => out.src = ip(value),
                9 => hops(value).for_each(|index| out.leaves_by(index)),
                15 => table = u32_at(value, 0)?,
                30 => out.nexthop = u32_at(value, 0),
                _ => {}
            }
        }
        out.dst = IpNet::new(dst, header[1]).ok()?;
        (out.is_of_interest(table) && !cloned).then_some(out)
    }

    /// Of the table `local` what makes an address the node's own, unless it says what devices'
    /// addresses say already. Transparent proxies have such routes for everything, elsewhere.
    fn is_of_interest(&self, table: u32) -> bool {
        let kernel = self.protocol == u8::from(RouteProtocol::Kernel);
        let local = table == TABLE_LOCAL && self.kind == RouteType::Local;
        table == TABLE_MAIN || local && !kernel && self.dst.prefix_len() > 0
    }

    /// A default route to a device of ours for which nobody has a reason. Somebody may lead all through
    /// a pod, as a client of a VPN, and says by which address. Only a client of DHCP takes a pod for
    /// the router because it says so itself, or because nobody does.
    fn is_from_dhcp(&self) -> bool {
        let heard = [RouteProtocol::Dhcp, RouteProtocol::Ra].map(u8::from);
        let alone = self.others.is_empty() && self.nexthop.is_none();
        let mistaken = !self.gateway || heard.contains(&self.protocol);
        self.kind == RouteType::Unicast && alone && mistaken
    }

    fn ours(&self, names: &Names<'_>, out: &mut Observed) {
        let plain = self.kind == RouteType::Unicast && self.nexthop.is_none() && !self.gateway;
        let own_metric = super::desired::metric(&self.dst);
        if let Some(index) = self.oif.filter(|_| plain && self.metric == own_metric) {
            // A device that came after the list of all: the shim is at work.
            let Some(dev) = names.get(&index) else { return };
            // By the bridge go the routes of pods that the version before has left on it. The next
            // version does without this.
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

    fn foreign(&self, names: &Names<'_>, host: &mut HostFacts) {
        let name = |index: u32| names.get(&index).copied();
        let dev = self.oif.and_then(name).unwrap_or("-");
        let family = Family::of_net(&self.dst);
        if self.kind == RouteType::Local && self.dst.prefix_len() > 0 {
            host.local.extend((dev != SERVICES).then_some(self.dst));
        } else if self.dst.prefix_len() == 0 {
            if is_ours(dev) && self.is_from_dhcp() {
                let (dev, metric) = (dev.to_owned(), self.metric);
                host.dhcp_defaults.insert(DhcpDefault { dev, family, metric });
            }
            let others = self.others.iter().filter_map(|index| name(*index));
            let devs = [dev].into_iter().chain(others).filter(|dev| !is_ours(dev));
            for dev in devs.filter(|_| self.kind == RouteType::Unicast) {
                if self.protocol == u8::from(RouteProtocol::Ra) {
                    host.advertised.insert(dev.to_owned());
                }
                host.defaults.push((family, self.metric, dev.to_owned(), self.src));
            }
        } else if !is_ours(dev) || self.protocol != u8::from(RouteProtocol::Kernel) {
            // Routes the kernel itself makes for our devices are ours, in a way.
            let (net, metric, protocol) = (self.dst, self.metric, self.protocol);
            host.routes.push(HostRoute { net, metric, dev: dev.to_owned(), protocol });
        }
    }
}

/// Devices in `RTA_MULTIPATH`, a list of `struct rtnexthop`: length, flags, weight, device, and
/// attributes of each.
fn hops(mut bytes: &[u8]) -> impl Iterator<Item = u32> {
    std::iter::from_fn(move || {
        let length = usize::from(u16_at(bytes, 0)?).max(8);
        let index = u32_at(bytes, 4)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(index)
    })
}

fn address(from: &RouteAddress) -> Option<IpAddr> {
    match from {
        RouteAddress::Inet(v4) => Some((*v4).into()),
        RouteAddress::Inet6(v6) => Some((*v6).into()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Any other would be removed before the pod has a new one.
    #[test]
    fn a_route_by_the_bridge_leads_to_a_pod() {
        let dst: IpNet = "10.32.0.5/32".parse().unwrap();
        let seen = RouteSeen::new(Family::V4, RT_PROTOCOL, RouteType::Unicast);
        let seen = RouteSeen { dst, oif: Some(7), ..seen };
        let mut out = Observed::default();
        seen.ours(&Names::from([(7, BRIDGE)]), &mut out);
        assert!(out.pod_routes.contains_key(&dst) && out.routes.is_empty(), "{out:?}");
    }
}
