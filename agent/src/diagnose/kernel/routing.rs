//! Dumps links, addresses, routes, rules, nexthops and neighbors in the syntax of `ip`. Attribute
//! numbers are from `linux/rtnetlink.h`, `if_link.h`, `fib_rules.h`, `nexthop.h` and `lwtunnel.h`.

use std::collections::BTreeMap;
use std::fmt::{self, Write};
use std::net::IpAddr;

use nix::libc::{
    IFF_LOWER_UP, IFF_UP, NETLINK_ROUTE, RTM_GETADDR, RTM_GETLINK, RTM_GETNEIGH, RTM_GETROUTE,
    RTM_GETRULE,
};
use weft_netlink::codec::{AF_INET, AF_INET6, Writer, attr, be32, be64, ip, text, u16_at, u32_at};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_proto::names::format_mac;

use super::Lines;

const RTM_GETNEXTHOP: u16 = 106;
const RTN_LOCAL: u8 = 2;

/// A network interface.
#[derive(Debug, Clone, Default)]
pub(crate) struct Link {
    pub(crate) name: String,
    pub(crate) is_up: bool,
    kind: String,
    mtu: u32,
    alias: String,
    /// RX and TX counters for packets, bytes, errors and drops, in that order.
    counters: [u64; 8],
}

impl Link {
    /// Returns a placeholder for an interface that should exist but does not.
    pub(crate) fn missing(name: &str) -> Self {
        Self { name: name.to_owned(), kind: "is missing: ".to_owned(), ..Self::default() }
    }
}

impl fmt::Display for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, kind, mtu, .. } = self;
        let state = if self.is_up { "up" } else { "down" };
        let [rx, tx, _, _, rx_errors, tx_errors, rx_dropped, tx_dropped] = self.counters;
        write!(
            f,
            "{name} {kind}{state} mtu {mtu}, rx {rx} errors {rx_errors} dropped {rx_dropped}, "
        )?;
        write!(f, "tx {tx} errors {tx_errors} dropped {tx_dropped}")
    }
}

pub(crate) fn parse_link(payload: &[u8]) -> Option<(u32, Link)> {
    let (body, up) = (payload.get(16..)?, (IFF_UP | IFF_LOWER_UP).cast_unsigned());
    let stats = attr(body, 23).unwrap_or_default();
    let counter = |n: usize| stats.get(8 * n..)?.first_chunk().copied().map(u64::from_ne_bytes);
    let kind = attr(body, 18).and_then(|info| attr(info, 1));
    let link = Link {
        name: text(attr(body, 3)?),
        is_up: u32_at(payload, 8)? & up == up,
        kind: kind.map(|kind| text(kind) + " ").unwrap_or_default(),
        mtu: u32_attr(body, 4)?,
        alias: attr(body, 20).map(text).unwrap_or_default(),
        counters: std::array::from_fn(|n| counter(n).unwrap_or(0)),
    };
    Some((u32_at(payload, 4)?, link))
}

fn u32_attr(body: &[u8], kind: u16) -> Option<u32> {
    u32_at(attr(body, kind)?, 0)
}

/// Appends ` word value`, if there is a value.
fn append_field(line: &mut String, word: &str, value: Option<impl fmt::Display>) {
    if let Some(value) = value {
        let _ = write!(line, " {word} {value}");
    }
}

/// Parses the VNI and remote endpoint of an IPv4 or IPv6 tunnel encapsulation.
fn parse_tunnel(encap: &[u8]) -> Option<(u64, IpAddr)> {
    Some((be64(attr(encap, 1)?)?, ip(attr(encap, 2)?)?))
}

/// The result of a route lookup: where the kernel would send a packet.
#[derive(Debug, Clone)]
pub(crate) struct RouteLookup {
    /// The matching route.
    pub(crate) route: String,
    /// True if the packet is delivered locally.
    pub(crate) is_local: bool,
    pub(crate) device: String,
    /// The remote tunnel endpoint, or else the gateway.
    pub(crate) next_hop: Option<IpAddr>,
}

/// An rtnetlink socket, and a snapshot of the links taken when it was opened.
pub(crate) struct Routing {
    socket: NetlinkSocket,
    links: BTreeMap<u32, Link>,
}

/// Formats a netlink message as one line.
type LineFormatter = fn(&BTreeMap<u32, Link>, &[u8]) -> Option<String>;

/// The rtnetlink dumps of a diagnostic report, each with its name, request type, request header
/// length and formatter.
pub(crate) const DUMPS: [(&str, u16, usize, LineFormatter); 5] = [
    ("addresses", RTM_GETADDR, 8, format_address),
    ("routes", RTM_GETROUTE, 12, format_route),
    ("rules", RTM_GETRULE, 12, format_rule),
    ("nexthops", RTM_GETNEXTHOP, 8, format_nexthop),
    ("neighbours", RTM_GETNEIGH, 12, format_neighbor),
];

impl Routing {
    pub(crate) fn open() -> Result<Self, NetlinkError> {
        let mut socket = NetlinkSocket::open(NETLINK_ROUTE as isize)?;
        let links = socket.retry_or_accept(|socket| {
            let mut links = BTreeMap::new();
            socket.dump(
                RTM_GETLINK,
                |w| w.raw(&[0; 16]),
                |_, payload| links.extend(parse_link(payload)),
            )?;
            Ok(links)
        })?;
        Ok(Self { socket, links })
    }

    pub(crate) fn link(&self, name: &str) -> Option<(u32, &Link)> {
        self.links.iter().find(|(_, link)| link.name == name).map(|(index, link)| (*index, link))
    }

    /// Returns all dumps by name, each at most `limit` bytes long. Interface aliases contain pod
    /// names, so they are included only if `aliases` is true.
    pub(crate) fn dump(&mut self, limit: usize, aliases: bool) -> Vec<(&'static str, String)> {
        let mut links = Lines::new(limit);
        for (index, link) in &self.links {
            let mut line = format!("{index}: {link}");
            append_field(
                &mut line,
                "alias",
                Some(&link.alias).filter(|alias| aliases && !alias.is_empty()),
            );
            links.add(format_args!("{line}"));
        }
        let mut all = vec![("links", links.finish(Ok(())))];
        for (name, kind, header, formatter) in DUMPS {
            let mut lines = Lines::new(limit);
            let read = self.socket.dump(
                kind,
                |w| w.raw(&[0; 12][..header]),
                |_, payload| {
                    if let Some(line) = formatter(&self.links, payload) {
                        lines.add(format_args!("{line}"));
                    }
                },
            );
            all.push((name, lines.finish(read)));
        }
        all
    }

    /// Looks up the route for a packet that arrives on interface `iif`, or that is locally
    /// generated if `iif` is `None`.
    pub(crate) fn lookup(
        &mut self,
        from: IpAddr,
        iif: Option<u32>,
        to: IpAddr,
    ) -> Result<RouteLookup, NetlinkError> {
        const RTM_F_LOOKUP_TABLE: u32 = 0x1000;
        const RTM_F_FIB_MATCH: u32 = 0x2000;
        let (family, length) = if to.is_ipv4() { (AF_INET, 32) } else { (AF_INET6, 128) };
        let mut query = |flags: u32| {
            let request = |w: &mut Writer| {
                w.raw(&[family, length, length, 0, 0, 0, 0, 0]);
                w.raw(&flags.to_ne_bytes());
                w.attr_ip(1, to);
                w.attr_ip(2, from);
                iif.into_iter().for_each(|device| w.attr_u32(3, device));
            };
            let mut response = Vec::new();
            self.socket.request(RTM_GETROUTE, request, |_, payload| response = payload.to_vec())?;
            Ok::<_, NetlinkError>(response)
        };
        // The first response has the forwarding decision; the second has the matching FIB entry.
        let (result, matched) = (query(0)?, query(RTM_F_LOOKUP_TABLE | RTM_F_FIB_MATCH)?);
        let body = result.get(12..).unwrap_or_default();
        Ok(RouteLookup {
            route: format_route(&self.links, &matched).unwrap_or_default(),
            is_local: result.get(7) == Some(&RTN_LOCAL),
            device: link_name(&self.links, u32_attr(body, 4)).unwrap_or_default().to_owned(),
            next_hop: attr(body, 22)
                .and_then(parse_tunnel)
                .map(|(_, end)| end)
                .or_else(|| gateway(body)),
        })
    }
}

fn link_name(links: &BTreeMap<u32, Link>, index: Option<u32>) -> Option<&str> {
    links.get(&index?).map(|link| link.name.as_str())
}

/// Returns a route's gateway from `RTA_GATEWAY` or from `RTA_VIA`, which starts with the address
/// family.
fn gateway(body: &[u8]) -> Option<IpAddr> {
    ip(attr(body, 5).or_else(|| attr(body, 18)?.get(2..))?)
}

fn format_prefix(address: Option<&[u8]>, length: u8) -> Option<String> {
    Some(format!("{}/{length}", ip(address?)?))
}

fn append_encap(line: &mut String, encap: Option<&[u8]>) {
    append_field(
        line,
        "encap",
        encap.and_then(parse_tunnel).map(|(id, end)| format!("id {id} dst {end}")),
    );
}

fn format_address(links: &BTreeMap<u32, Link>, payload: &[u8]) -> Option<String> {
    let body = payload.get(8..)?;
    let mut line = format_prefix(attr(body, 2).or_else(|| attr(body, 1)), payload[1])?;
    append_field(&mut line, "dev", link_name(links, u32_at(payload, 4)));
    Some(line)
}

fn format_route(links: &BTreeMap<u32, Link>, payload: &[u8]) -> Option<String> {
    const KINDS: [&str; 10] = [
        "",
        "",
        "local ",
        "broadcast ",
        "anycast ",
        "multicast ",
        "blackhole ",
        "unreachable ",
        "prohibit ",
        "throw ",
    ];
    let body = payload.get(12..).filter(|_| [AF_INET, AF_INET6].contains(&payload[0]))?;
    let mut line = (*KINDS.get(usize::from(payload[7])).unwrap_or(&"")).to_owned();
    line.push_str(
        &format_prefix(attr(body, 1), payload[1]).unwrap_or_else(|| "default".to_owned()),
    );
    append_field(&mut line, "nhid", u32_attr(body, 30));
    append_encap(&mut line, attr(body, 22));
    append_field(&mut line, "via", gateway(body));
    append_field(&mut line, "dev", link_name(links, u32_attr(body, 4)));
    append_field(&mut line, "with", attr(body, 9).map(|_| "several nexthops"));
    append_field(&mut line, "table", u32_attr(body, 15).filter(|table| *table != 254));
    append_field(&mut line, "proto", Some(payload[5]));
    append_field(&mut line, "src", attr(body, 7).and_then(ip));
    append_field(&mut line, "metric", u32_attr(body, 6));
    append_field(&mut line, "mtu", attr(body, 8).and_then(|metrics| u32_attr(metrics, 2)));
    Some(line)
}

fn format_rule(_: &BTreeMap<u32, Link>, payload: &[u8]) -> Option<String> {
    let body = payload.get(12..).filter(|_| [AF_INET, AF_INET6].contains(&payload[0]))?;
    let family = if payload[0] == AF_INET { "ipv4" } else { "ipv6" };
    let not = if u32_at(payload, 8)? & 2 == 0 { "" } else { " not" };
    let mut line = format!("{family} {}:{not}", u32_attr(body, 6).unwrap_or(0));
    append_field(&mut line, "from", format_prefix(attr(body, 2), payload[2]));
    append_field(&mut line, "to", format_prefix(attr(body, 1), payload[1]));
    append_field(&mut line, "iif", attr(body, 3).map(text));
    append_field(&mut line, "oif", attr(body, 17).map(text));
    let mask = u32_attr(body, 16).unwrap_or(u32::MAX);
    append_field(
        &mut line,
        "fwmark",
        u32_attr(body, 10).map(|mark| format!("{mark:#x}/{mask:#x}")),
    );
    append_field(&mut line, "ipproto", attr(body, 22).and_then(<[u8]>::first));
    append_field(&mut line, "dport", attr(body, 24).and_then(|range| u16_at(range, 0)));
    append_field(
        &mut line,
        "suppress_prefixlength",
        u32_attr(body, 14).filter(|length| *length != u32::MAX),
    );
    append_field(&mut line, "lookup", u32_attr(body, 15).filter(|_| payload[7] == 1));
    append_field(&mut line, "action", Some(payload[7]).filter(|action| *action != 1));
    Some(line)
}

fn format_nexthop(links: &BTreeMap<u32, Link>, payload: &[u8]) -> Option<String> {
    let body = payload.get(8..)?;
    let mut line = format!("id {}", u32_attr(body, 1)?);
    append_encap(&mut line, attr(body, 8));
    append_field(&mut line, "via", attr(body, 6).and_then(ip));
    append_field(&mut line, "dev", link_name(links, u32_attr(body, 5)));
    append_field(&mut line, "proto", Some(payload[2]));
    Some(line)
}

fn format_neighbor(links: &BTreeMap<u32, Link>, payload: &[u8]) -> Option<String> {
    const STATES: [&str; 8] =
        ["INCOMPLETE", "REACHABLE", "STALE", "DELAY", "PROBE", "FAILED", "NOARP", "PERMANENT"];
    let body = payload.get(12..)?;
    let mut line = ip(attr(body, 1)?)?.to_string();
    append_field(&mut line, "dev", link_name(links, u32_at(payload, 4)));
    append_field(
        &mut line,
        "lladdr",
        attr(body, 2).and_then(|mac| mac.try_into().ok()).map(format_mac),
    );
    append_field(&mut line, "nud", STATES.get(u16_at(payload, 8)?.trailing_zeros() as usize));
    Some(line)
}

/// Returns the interface name for an index from a netfilter message, which is big-endian.
pub(crate) fn netfilter_link_name(routing: &Routing, index: Option<&[u8]>) -> Option<String> {
    link_name(&routing.links, index.and_then(be32)).map(str::to_owned)
}
