//! Reading the kernel: everything at once; links, neighbours and nexthops here,
//! addresses and routes in [`inet`](crate::addresses).

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use nix::libc::{NUD_PERMANENT, RTM_GETLINK, RTM_GETNEIGH};
use weft_proto::Family;
use weft_proto::attachment::Alias;
use weft_proto::names::{RELAY_VNI, RT_PROTOCOL, VNI, VXLAN, is_host_ifname};

use super::apply::CHECKSUMS;
use super::model::{HostFacts, Kind, Link, Mac, Nexthop, Observed, Via};
use super::netlink::Kernel;
use super::tunnels::{TUNNELS, is_tunnel};
use crate::addresses;
use weft_netlink::codec::{
    AF_BRIDGE, AF_INET, AF_INET6, Writer, attr, attrs, be16, ip, text, u16_at, u32_at,
};
use weft_netlink::devconf::{self, Conf, IFLA_AF_SPEC};
use weft_netlink::lists::joined;
use weft_netlink::socket::{Refused, Requests};

const RTM_GETNEXTHOP: u16 = 106;

const IFLA_IFNAME: u16 = 3;
const IFLA_EXT_MASK: u16 = 29;
/// Counters are more than half of what a link has to say, and nothing to us.
const RTEXT_FILTER_SKIP_STATS: u32 = 8;
const IFF_UP: u32 = 1;
const IFF_LOWER_UP: u32 = 1 << 16;

/// Everything of interest, except sysctls. Asked between two lists whether to give up; nothing, if so.
pub(crate) fn observe(
    kernel: &mut Kernel,
    give_up: impl Fn() -> bool,
) -> Result<Option<Observed>, Refused> {
    if give_up() {
        return Ok(None);
    }
    let Kernel { raw, rtnl } = kernel;
    let links = all_links(raw)?;
    let names = names(&links);
    let mut out = Observed::default();
    addresses::addresses(rtnl, &names, &mut out)?;
    neighbours(raw, &names, &mut out)?;
    forwarding(raw, &links, &mut out)?;
    if give_up() {
        return Ok(None);
    }
    nexthops(raw, &names, &mut out)?;
    if give_up() {
        return Ok(None);
    }
    addresses::routes(raw, &names, &mut out)?;
    out.links = links;
    Ok((!give_up()).then_some(out))
}

/// What the host says apart from anything of ours.
pub(crate) fn host(kernel: &mut Kernel) -> Result<HostFacts, Refused> {
    let links = all_links(&mut kernel.raw)?;
    addresses::host(&mut kernel.rtnl, &names(&links))
}

fn names(links: &BTreeMap<String, Link>) -> BTreeMap<u32, &str> {
    links.iter().map(|(name, link)| (link.index, name.as_str())).collect()
}

/// All links by name, also while others come and go. None is left out that stays.
pub(crate) fn all_links(route: &mut Requests) -> Result<BTreeMap<String, Link>, Refused> {
    joined(|found| links(route, found), BTreeMap::extend)
}

/// The link of this name, if there is one.
pub fn link_named(route: &mut Requests, name: &str) -> Result<Option<Link>, Refused> {
    let ask = |w: &mut Writer| {
        w.raw(&[0; 16]);
        w.attr_str(IFLA_IFNAME, name);
        w.attr_u32(IFLA_EXT_MASK, RTEXT_FILTER_SKIP_STATS);
    };
    let mut found = None;
    match route.ask(RTM_GETLINK, ask, |_, payload| found = parse_link(payload)) {
        Err(error) if error.errno != nix::libc::ENODEV => Err(error),
        _ => Ok(found.map(|(_, link)| link)),
    }
}

/// All links in one reading.
fn links(route: &mut Requests, found: &mut BTreeMap<String, Link>) -> Result<(), Refused> {
    let ask = |w: &mut Writer| {
        w.raw(&[0; 16]);
        w.attr_u32(IFLA_EXT_MASK, RTEXT_FILTER_SKIP_STATS);
    };
    route.dump(RTM_GETLINK, ask, |_, payload| found.extend(parse_link(payload)))
}

pub fn parse_link(payload: &[u8]) -> Option<(String, Link)> {
    let index = u32_at(payload, 4)?;
    let flags = u32_at(payload, 8)?;
    let mut name = None;
    let mut link = Link {
        index,
        kind: Kind::Other(String::new()),
        mac: [0; 6],
        mtu: 0,
        up: flags & IFF_UP != 0,
        carrier: flags & IFF_LOWER_UP != 0,
        alias: None,
        has_master: false,
        group: 0,
        conf: Conf::default(),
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
                    "bridge" => Kind::Bridge,
                    "vxlan" => vxlan(data),
                    other => Kind::Other(other.to_owned()),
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

/// One that has tunnels of another network gets no port: it is none of ours.
fn vxlan(data: &[u8]) -> Kind {
    let external = attr(data, 25) == Some(&[1]);
    let ours = external || attr(data, 1).and_then(|id| u32_at(id, 0)) == Some(VNI);
    let port = attr(data, 15).and_then(be16).filter(|_| ours);
    Kind::Vxlan { port: port.unwrap_or_default(), external }
}

fn neighbours(
    route: &mut Requests,
    names: &BTreeMap<u32, &str>,
    out: &mut Observed,
) -> Result<(), Refused> {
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

/// Which tunnel leads to which MAC, where nexthops do not say it.
fn forwarding(
    route: &mut Requests,
    links: &BTreeMap<String, Link>,
    out: &mut Observed,
) -> Result<(), Refused> {
    for name in TUNNELS {
        let plain = |link: &&Link| matches!(link.kind, Kind::Vxlan { external: false, .. });
        let Some(link) = links.get(name).filter(plain) else { continue };
        // Of this device only, since the header is that of a link.
        let ask = |w: &mut Writer| {
            w.raw(&[AF_BRIDGE, 0, 0, 0]);
            w.raw(&link.index.to_ne_bytes());
            w.raw(&[0; 8]);
        };
        let names = BTreeMap::from([(link.index, name)]);
        route.dump(RTM_GETNEIGH, ask, |_, payload| {
            if let Some((dev, _, end, mac)) = parse_neigh(payload, &names) {
                out.forwarding.insert((dev.to_owned(), mac), end);
            }
        })?;
    }
    Ok(())
}

fn nexthops(
    route: &mut Requests,
    names: &BTreeMap<u32, &str>,
    out: &mut Observed,
) -> Result<(), Refused> {
    let read = |found: &mut Vec<(u32, Option<Nexthop>)>| {
        route.dump(
            RTM_GETNEXTHOP,
            |w| w.raw(&[0; 8]),
            |_, payload| {
                let body = payload.get(8..).unwrap_or_default();
                let Some(id) = attr(body, 1).and_then(|v| u32_at(v, 0)) else { return };
                let ours = payload.get(2) == Some(&RT_PROTOCOL);
                // Ours by its number, but not as we write it: to be replaced.
                let via = || Via::Tunnel { dst: Ipv4Addr::UNSPECIFIED.into() };
                let other = || Nexthop { family: Family::V4, via: via() };
                let nexthop = ours.then(|| parse_nexthop(payload, names).unwrap_or_else(other));
                found.push((id, nexthop));
            },
        )
    };
    for (id, nexthop) in joined(read, Vec::extend)? {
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
            // Earlier versions sent without checksums over IPv6, too.
            let flags = attr(encap, 6).and_then(be16).unwrap_or_default();
            if dst.is_ipv6() && flags & CHECKSUMS == 0 {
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
