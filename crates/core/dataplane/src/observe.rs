//! Reads the complete kernel state. Links, neighbors and nexthops are read here, addresses and
//! routes in [`crate::addresses`].

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use weft_proto::Family;
use weft_proto::attachment::Alias;
use weft_proto::names::{RELAY_VNI, RT_PROTOCOL, VNI, VXLAN, is_host_ifname};

use super::model::{HostFacts, Link, LinkKind, Nexthop, Observed, Via};
use super::netlink::Kernel;
use super::tunnels::{TUNNEL_DEVICES, is_tunnel};
use crate::addresses;
use weft_netlink::dump_retry::merge_interrupted;
use weft_netlink::route::{self, Neighbor, Tunnel};
use weft_netlink::socket::{NetlinkError, NetlinkSocket, ignore_errnos};
use weft_netlink::uapi::{RTM_GETNEIGH, RTM_GETNEXTHOP};

/// Reads all relevant kernel state except sysctls. Calls `should_abort` between dumps and returns
/// `None` if it returns true.
pub(crate) fn observe(
    kernel: &mut Kernel,
    should_abort: impl Fn() -> bool,
) -> Result<Option<Observed>, NetlinkError> {
    if should_abort() {
        return Ok(None);
    }
    let raw = &mut kernel.raw;
    let links = all_links(raw)?;
    let names = names_by_index(&links);
    let mut out = Observed::default();
    addresses::read_addresses(raw, &names, &mut out)?;
    read_neighbors(raw, &names, &mut out)?;
    read_fdb(raw, &links, &mut out)?;
    if should_abort() {
        return Ok(None);
    }
    read_nexthops(raw, &names, &mut out)?;
    if should_abort() {
        return Ok(None);
    }
    addresses::read_routes(raw, &names, &mut out)?;
    out.links = links;
    Ok((!should_abort()).then_some(out))
}

/// Reads the host state that weft does not own.
pub(crate) fn host_facts(kernel: &mut Kernel) -> Result<HostFacts, NetlinkError> {
    let links = all_links(&mut kernel.raw)?;
    addresses::read_host_facts(kernel, &names_by_index(&links))
}

fn names_by_index(links: &BTreeMap<String, Link>) -> BTreeMap<u32, &str> {
    links.iter().map(|(name, link)| (link.index, name.as_str())).collect()
}

/// Returns all links by name. Links that exist throughout the call are never missed, even if others
/// are added or removed concurrently.
pub(crate) fn all_links(route: &mut NetlinkSocket) -> Result<BTreeMap<String, Link>, NetlinkError> {
    let dump = |found: &mut BTreeMap<String, Link>| {
        route.for_each(&route::dump_links(), |payload| found.extend(parse_link(payload)))
    };
    merge_interrupted(dump, BTreeMap::extend)
}

/// Returns the link with the given name, if it exists.
pub fn link_named(route: &mut NetlinkSocket, name: &str) -> Result<Option<Link>, NetlinkError> {
    let found = route.query(&route::get_link_named(name), parse_link);
    Ok(ignore_errnos(found, &[nix::libc::ENODEV])?.pop().map(|(_, link)| link))
}

pub fn parse_link(payload: &[u8]) -> Option<(String, Link)> {
    let link = route::Link::parse(payload)?;
    let route::Link { index, mac, mtu, up, carrier, no_arp, group, conf, .. } = link;
    let kind = match link.vxlan {
        // A device with a foreign VNI gets port 0, so that it never matches weft's own.
        Some(route::Vxlan { vni, port, external, .. }) => {
            let port = port.filter(|_| external || vni == Some(VNI));
            LinkKind::Vxlan { port: port.unwrap_or_default(), external }
        }
        None if link.kind == "bridge" => LinkKind::Bridge,
        None => LinkKind::Other(link.kind),
    };
    let (alias, has_master) = (Alias::parse(&link.alias), link.master.is_some());
    Some((
        link.name,
        Link { index, kind, mac, mtu, up, carrier, no_arp, alias, has_master, group, conf },
    ))
}

fn read_neighbors(
    route: &mut NetlinkSocket,
    names: &BTreeMap<u32, &str>,
    out: &mut Observed,
) -> Result<(), NetlinkError> {
    let parse = |payload: &[u8]| {
        let entry = Neighbor::parse(payload).filter(Neighbor::is_permanent)?;
        let dev = names.get(&entry.link).filter(|dev| is_tunnel(dev) || is_host_ifname(dev))?;
        Some((((*dev).to_owned(), entry.address), entry.mac?))
    };
    for family in Family::ALL {
        let all = route::dump(RTM_GETNEIGH, Some(family));
        route.for_each(&all, |payload| out.neighs.extend(parse(payload)))?;
    }
    Ok(())
}

/// Reads the FDB entries of tunnel devices that are not in collect-metadata mode.
fn read_fdb(
    route: &mut NetlinkSocket,
    links: &BTreeMap<String, Link>,
    out: &mut Observed,
) -> Result<(), NetlinkError> {
    for name in TUNNEL_DEVICES {
        let plain = |link: &&Link| matches!(link.kind, LinkKind::Vxlan { external: false, .. });
        let Some(link) = links.get(name).filter(plain) else { continue };
        let parse = |payload: &[u8]| {
            let entry = Neighbor::parse(payload).filter(|entry| entry.link == link.index)?;
            Some(((name.to_owned(), entry.mac?), entry.address))
        };
        route.for_each(&route::dump_fdb(link.index), |payload| out.fdb.extend(parse(payload)))?;
    }
    Ok(())
}

fn read_nexthops(
    route: &mut NetlinkSocket,
    names: &BTreeMap<u32, &str>,
    out: &mut Observed,
) -> Result<(), NetlinkError> {
    let read = |found: &mut Vec<(u32, Option<Nexthop>)>| {
        route.for_each(&route::dump(RTM_GETNEXTHOP, None), |payload| {
            let Some(read) = route::Nexthop::parse(payload) else { return };
            // A nexthop with weft's protocol number but unexpected contents gets a dummy value, so
            // that the plan replaces it.
            let via = || Via::Tunnel { dst: Ipv4Addr::UNSPECIFIED.into() };
            let dummy = || Nexthop { family: Family::V4, via: via() };
            let ours = read.protocol == RT_PROTOCOL;
            found.push((read.id, ours.then(|| own_nexthop(&read, names).unwrap_or_else(dummy))));
        })
    };
    for (id, nexthop) in merge_interrupted(read, Vec::extend)? {
        match nexthop {
            Some(nexthop) => drop(out.nexthops.insert(id, nexthop)),
            None => drop(out.foreign_nexthops.insert(id)),
        }
    }
    Ok(())
}

pub fn parse_nexthop(payload: &[u8], names: &BTreeMap<u32, &str>) -> Option<Nexthop> {
    own_nexthop(&route::Nexthop::parse(payload)?, names)
}

/// Converts a nexthop object, if weft could have created it.
fn own_nexthop(found: &route::Nexthop, names: &BTreeMap<u32, &str>) -> Option<Nexthop> {
    let (dev, gateway) = (*names.get(&found.link?)?, found.gateway?);
    let via = match found.tunnel {
        // Older releases disabled checksums over IPv6 too.
        Some(Tunnel { id, dst, checksum }) if dev == VXLAN && (checksum || dst.is_ipv4()) => {
            if id == u64::from(RELAY_VNI) { Via::Relay { dst } } else { Via::Tunnel { dst } }
        }
        _ if found.has_encap => return None,
        _ => Via::Direct { dev: dev.to_owned(), gateway },
    };
    Some(Nexthop { family: found.family?, via })
}
