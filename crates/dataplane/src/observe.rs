//! Reads the complete kernel state. Links, neighbors and nexthops are parsed here, addresses and
//! routes in [`crate::addresses`].

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use nix::libc::{NUD_PERMANENT, RTM_GETLINK, RTM_GETNEIGH};
use weft_proto::Family;
use weft_proto::attachment::Alias;
use weft_proto::names::{RELAY_VNI, RT_PROTOCOL, VNI, VXLAN, is_host_ifname};

use super::model::{HostFacts, Link, LinkKind, Mac, Nexthop, Observed, Via};
use super::netlink::Kernel;
use super::tunnels::{TUNNEL_CSUM, TUNNEL_DEVICES, is_tunnel};
use crate::addresses;
use weft_netlink::codec::{
    AF_BRIDGE, AF_INET, AF_INET6, Writer, attr, attrs, be16, ip, text, u16_at, u32_at,
};
use weft_netlink::devconf::{self, DevConf, IFLA_AF_SPEC};
use weft_netlink::dump_retry::merge_interrupted;
use weft_netlink::socket::{NetlinkError, NetlinkSocket};

const RTM_GETNEXTHOP: u16 = 106;

const IFLA_IFNAME: u16 = 3;
const IFLA_EXT_MASK: u16 = 29;
/// Omits the statistics, which weft does not need and which make up more than half of a link
/// message.
const RTEXT_FILTER_SKIP_STATS: u32 = 8;
const IFF_UP: u32 = 1;
const IFF_LOWER_UP: u32 = 1 << 16;

/// Reads all relevant kernel state except sysctls. Calls `should_abort` between dumps and returns
/// `None` if it returns true.
pub(crate) fn observe(
    kernel: &mut Kernel,
    should_abort: impl Fn() -> bool,
) -> Result<Option<Observed>, NetlinkError> {
    if should_abort() {
        return Ok(None);
    }
    let Kernel { raw, rtnl } = kernel;
    let links = all_links(raw)?;
    let names = names_by_index(&links);
    let mut out = Observed::default();
    addresses::read_addresses(rtnl, &names, &mut out)?;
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
    addresses::read_host_facts(&mut kernel.rtnl, &names_by_index(&links))
}

fn names_by_index(links: &BTreeMap<String, Link>) -> BTreeMap<u32, &str> {
    links.iter().map(|(name, link)| (link.index, name.as_str())).collect()
}

/// Returns all links by name. Links that exist throughout the call are never missed, even if others
/// are added or removed concurrently.
pub(crate) fn all_links(route: &mut NetlinkSocket) -> Result<BTreeMap<String, Link>, NetlinkError> {
    merge_interrupted(|found| dump_links(route, found), BTreeMap::extend)
}

/// Returns the link with the given name, if it exists.
pub fn link_named(route: &mut NetlinkSocket, name: &str) -> Result<Option<Link>, NetlinkError> {
    let request = |w: &mut Writer| {
        w.raw(&[0; 16]);
        w.attr_str(IFLA_IFNAME, name);
        w.attr_u32(IFLA_EXT_MASK, RTEXT_FILTER_SKIP_STATS);
    };
    let mut found = None;
    match route.request(RTM_GETLINK, request, |_, payload| found = parse_link(payload)) {
        Err(error) if error.errno != nix::libc::ENODEV => Err(error),
        _ => Ok(found.map(|(_, link)| link)),
    }
}

/// Dumps all links once.
fn dump_links(
    route: &mut NetlinkSocket,
    found: &mut BTreeMap<String, Link>,
) -> Result<(), NetlinkError> {
    let request = |w: &mut Writer| {
        w.raw(&[0; 16]);
        w.attr_u32(IFLA_EXT_MASK, RTEXT_FILTER_SKIP_STATS);
    };
    route.dump(RTM_GETLINK, request, |_, payload| found.extend(parse_link(payload)))
}

pub fn parse_link(payload: &[u8]) -> Option<(String, Link)> {
    let index = u32_at(payload, 4)?;
    let flags = u32_at(payload, 8)?;
    let mut name = None;
    let mut link = Link {
        index,
        kind: LinkKind::Other(String::new()),
        mac: [0; 6],
        mtu: 0,
        up: flags & IFF_UP != 0,
        carrier: flags & IFF_LOWER_UP != 0,
        alias: None,
        has_master: false,
        group: 0,
        conf: DevConf::default(),
    };
    for (kind, value) in attrs(payload.get(16..)?) {
        match kind {
            1 => link.mac = value.try_into().unwrap_or_default(),
            3 => name = Some(text(value)),
            4 => link.mtu = u32_at(value, 0)?,
            10 => link.has_master = true,
            18 => {
                let data = attr(value, 2).unwrap_or_default();
                link.kind = match attr(value, 1).map(text).unwrap_or_default().as_str() {
                    "bridge" => LinkKind::Bridge,
                    "vxlan" => parse_vxlan(data),
                    other => LinkKind::Other(other.to_owned()),
                };
            }
            20 => link.alias = Alias::parse(&text(value)),
            IFLA_AF_SPEC => link.conf = devconf::read(value),
            27 => link.group = u32_at(value, 0)?,
            _ => {}
        }
    }
    Some((name?, link))
}

/// Parses VXLAN link data. A device with a foreign VNI gets port 0, so that it never matches weft's
/// own.
fn parse_vxlan(data: &[u8]) -> LinkKind {
    let external = attr(data, 25) == Some(&[1]);
    let ours = external || attr(data, 1).and_then(|id| u32_at(id, 0)) == Some(VNI);
    let port = attr(data, 15).and_then(be16).filter(|_| ours);
    LinkKind::Vxlan { port: port.unwrap_or_default(), external }
}

fn read_neighbors(
    route: &mut NetlinkSocket,
    names: &BTreeMap<u32, &str>,
    out: &mut Observed,
) -> Result<(), NetlinkError> {
    for family in [AF_INET, AF_INET6] {
        let mut header = [0; 12];
        header[0] = family;
        route.dump(
            RTM_GETNEIGH,
            |w| w.raw(&header),
            |_, payload| {
                let Some((dev, state, ip, mac)) = parse_neigh(payload, names) else { return };
                if (is_tunnel(dev) || is_host_ifname(dev)) && state & NUD_PERMANENT != 0 {
                    out.neighs.insert((dev.to_owned(), ip), mac);
                }
            },
        )?;
    }
    Ok(())
}

pub fn parse_neigh<'a>(
    payload: &[u8],
    names: &BTreeMap<u32, &'a str>,
) -> Option<(&'a str, u16, IpAddr, Mac)> {
    let dev = names.get(&u32_at(payload, 4)?)?;
    let state = u16_at(payload, 8)?;
    let body = payload.get(12..)?;
    let mac = attr(body, 2)?.try_into().ok()?;
    Some((dev, state, attr(body, 1).and_then(ip)?, mac))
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
        // The header is a `struct ifinfomsg`, which restricts the dump to this device.
        let request = |w: &mut Writer| {
            w.raw(&[AF_BRIDGE, 0, 0, 0]);
            w.raw(&link.index.to_ne_bytes());
            w.raw(&[0; 8]);
        };
        let names = BTreeMap::from([(link.index, name)]);
        route.dump(RTM_GETNEIGH, request, |_, payload| {
            if let Some((dev, _, vtep, mac)) = parse_neigh(payload, &names) {
                out.fdb.insert((dev.to_owned(), mac), vtep);
            }
        })?;
    }
    Ok(())
}

fn read_nexthops(
    route: &mut NetlinkSocket,
    names: &BTreeMap<u32, &str>,
    out: &mut Observed,
) -> Result<(), NetlinkError> {
    let read = |found: &mut Vec<(u32, Option<Nexthop>)>| {
        route.dump(
            RTM_GETNEXTHOP,
            |w| w.raw(&[0; 8]),
            |_, payload| {
                let body = payload.get(8..).unwrap_or_default();
                let Some(id) = attr(body, 1).and_then(|v| u32_at(v, 0)) else { return };
                let ours = payload.get(2) == Some(&RT_PROTOCOL);
                // A nexthop with weft's protocol number but unexpected contents gets a dummy value,
                // so that the plan replaces it.
                let via = || Via::Tunnel { dst: Ipv4Addr::UNSPECIFIED.into() };
                let dummy = || Nexthop { family: Family::V4, via: via() };
                let nexthop = ours.then(|| parse_nexthop(payload, names).unwrap_or_else(dummy));
                found.push((id, nexthop));
            },
        )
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
    let family = Family::from_flag(*payload.first()? == AF_INET6);
    let body = payload.get(8..)?;
    let dev = *names.get(&u32_at(attr(body, 5)?, 0)?)?;
    let gateway = ip(attr(body, 6)?)?;
    let via = match attr(body, 8) {
        Some(encap) if dev == VXLAN => {
            let dst = ip(attr(encap, 2)?)?;
            // Older releases disabled checksums over IPv6 too.
            let flags = attr(encap, 6).and_then(be16).unwrap_or_default();
            if dst.is_ipv6() && flags & TUNNEL_CSUM == 0 {
                return None;
            }
            let relayed = attr(encap, 1) == Some(&u64::from(RELAY_VNI).to_be_bytes());
            if relayed { Via::Relay { dst } } else { Via::Tunnel { dst } }
        }
        Some(_) => return None,
        None => Via::Direct { dev: dev.to_owned(), gateway },
    };
    Some(Nexthop { family, via })
}
