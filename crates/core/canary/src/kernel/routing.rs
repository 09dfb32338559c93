//! Dumps links, addresses, routes, rules, nexthops and neighbors in the syntax of `ip`.

use std::collections::BTreeMap;
use std::fmt::{self, Write};
use std::net::IpAddr;

use weft_netlink::codec::be32;
use weft_netlink::route::{self, Address, Neighbor, Nexthop, Route, Rule, TcObject, Tunnel};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::*;
use weft_proto::names::format_mac;

use super::Lines;

/// A network interface.
#[derive(Debug, Clone, Default)]
pub struct Link {
    /// The name of the interface.
    pub name: String,
    /// True if the interface is up and has a carrier.
    pub is_up: bool,
    /// True for the host-side veth of a Docker container.
    pub no_arp: bool,
    /// True if the interface has a MAC address.
    pub is_ethernet: bool,
    kind: String,
    mtu: u32,
    alias: String,
    /// RX and TX counters for packets, bytes, errors and drops, in that order.
    counters: [u64; 8],
}

impl Link {
    /// Returns a placeholder for an interface that should exist but does not.
    pub fn missing(name: &str) -> Self {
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

/// Parses a link message into the ifindex and the interface.
pub fn parse_link(payload: &[u8]) -> Option<(u32, Link)> {
    let route::Link {
        index, name, up, carrier, no_arp, mac, mut kind, mtu, alias, counters, ..
    } = route::Link::parse(payload)?;
    kind.extend((!kind.is_empty()).then_some(' '));
    let (is_up, is_ethernet) = (up && carrier, mac != [0; 6]);
    Some((index, Link { name, is_up, no_arp, is_ethernet, kind, mtu, alias, counters }))
}

/// Appends ` word value`, if there is a value.
fn append_field(line: &mut String, word: &str, value: Option<impl fmt::Display>) {
    if let Some(value) = value {
        let _ = write!(line, " {word} {value}");
    }
}

/// The result of a route lookup: where the kernel would send a packet.
#[derive(Debug, Clone)]
pub struct RouteLookup {
    /// The matching route.
    pub route: String,
    /// True if the packet is delivered locally.
    pub is_local: bool,
    /// The output interface.
    pub device: String,
    /// The remote tunnel endpoint, or else the gateway.
    pub next_hop: Option<IpAddr>,
}

/// An rtnetlink socket, and a snapshot of the links taken when it was opened.
pub struct Routing {
    pub(super) socket: NetlinkSocket,
    pub(super) links: BTreeMap<u32, Link>,
}

/// Formats a netlink message as one line.
type LineFormatter = fn(&BTreeMap<u32, Link>, &[u8]) -> Option<String>;

/// The rtnetlink dumps of a diagnostic report, each with its name, request type and formatter.
pub const DUMPS: [(&str, u16, LineFormatter); 5] = [
    ("addresses", RTM_GETADDR, format_address),
    ("routes", RTM_GETROUTE, format_route),
    ("rules", RTM_GETRULE, format_rule),
    ("nexthops", RTM_GETNEXTHOP, format_nexthop),
    ("neighbours", RTM_GETNEIGH, format_neighbor),
];

impl Routing {
    /// Opens the socket, and reads the links.
    pub fn open() -> Result<Self, NetlinkError> {
        let mut socket = NetlinkSocket::open(NETLINK_ROUTE)?;
        let all = route::link(RTM_GETLINK, 0).dump();
        let links = socket.retry_or_accept(|socket| socket.query(&all, parse_link))?;
        Ok(Self { socket, links: links.into_iter().collect() })
    }

    /// Returns the ifindex and the state of the interface with this name.
    pub fn link(&self, name: &str) -> Option<(u32, &Link)> {
        self.links.iter().find(|(_, link)| link.name == name).map(|(index, link)| (*index, link))
    }

    /// Returns the drop counter of each qdisc of a link.
    pub fn qdisc_drops(&mut self, link: u32) -> Vec<u32> {
        let parse = |payload: &[u8]| {
            TcObject::parse(payload).filter(|it| it.link == link).map(|it| it.drops)
        };
        self.socket.query(&route::tc(RTM_GETQDISC, 0, 0, 0, 0).dump(), parse).unwrap_or_default()
    }

    /// Returns all dumps by name, each at most `limit` bytes long. Interface aliases contain pod
    /// names, so they are included only if `aliases` is true.
    pub fn dump(&mut self, limit: usize, aliases: bool) -> Vec<(&'static str, String)> {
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
        for (name, kind, formatter) in DUMPS {
            let mut lines = Lines::new(limit);
            let read = self.socket.for_each(&route::dump(kind, None), |payload| {
                if let Some(line) = formatter(&self.links, payload) {
                    lines.add(format_args!("{line}"));
                }
            });
            all.push((name, lines.finish(read)));
        }
        all
    }

    /// Looks up the route for a packet that arrives on interface `iif`, or that is locally
    /// generated if `iif` is `None`.
    pub fn lookup(
        &mut self,
        from: IpAddr,
        iif: Option<u32>,
        to: IpAddr,
    ) -> Result<RouteLookup, NetlinkError> {
        let mut query = |flags: u32| {
            let request = route::get_route(to, Some(from), iif, flags);
            self.socket.query(&request, Route::parse).map(|mut routes| routes.pop())
        };
        // The first response has the forwarding decision; the second has the matching FIB entry.
        let result = query(0)?.unwrap_or_default();
        let matched = query(RTM_F_LOOKUP_TABLE | RTM_F_FIB_MATCH)?;
        Ok(RouteLookup {
            route: matched.map_or_default(|route| describe_route(&self.links, &route)),
            is_local: result.kind == RTN_LOCAL,
            device: link_name(&self.links, result.link).unwrap_or_default().to_owned(),
            next_hop: result.tunnel.map(|tunnel| tunnel.dst).or(result.gateway),
        })
    }
}

fn link_name(links: &BTreeMap<u32, Link>, index: Option<u32>) -> Option<&str> {
    links.get(&index?).map(|link| link.name.as_str())
}

fn append_encap(line: &mut String, tunnel: Option<Tunnel>) {
    append_field(line, "encap", tunnel.map(|Tunnel { id, dst, .. }| format!("id {id} dst {dst}")));
}

fn format_address(links: &BTreeMap<u32, Link>, payload: &[u8]) -> Option<String> {
    let Address { link, address, prefix_len, .. } = Address::parse(payload)?;
    let mut line = format!("{address}/{prefix_len}");
    append_field(&mut line, "dev", link_name(links, Some(link)));
    Some(line)
}

fn format_route(links: &BTreeMap<u32, Link>, payload: &[u8]) -> Option<String> {
    Route::parse(payload).map(|route| describe_route(links, &route))
}

pub(super) fn describe_route(links: &BTreeMap<u32, Link>, route: &Route) -> String {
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
    let kind = KINDS.get(usize::from(route.kind)).unwrap_or(&"");
    let dst =
        if route.dst.prefix_len() == 0 { &"default" as &dyn fmt::Display } else { &route.dst };
    let mut line = format!("{kind}{dst}");
    append_field(&mut line, "nhid", route.nexthop);
    append_encap(&mut line, route.tunnel);
    append_field(&mut line, "via", route.gateway);
    append_field(&mut line, "dev", link_name(links, route.link));
    append_field(&mut line, "with", route.multipath.first().map(|_| "several nexthops"));
    append_field(&mut line, "table", Some(route.table).filter(|table| *table != RT_TABLE_MAIN));
    append_field(&mut line, "proto", Some(route.protocol));
    append_field(&mut line, "src", route.src);
    append_field(&mut line, "metric", route.metric);
    append_field(&mut line, "mtu", route.mtu);
    line
}

fn format_rule(_: &BTreeMap<u32, Link>, payload: &[u8]) -> Option<String> {
    Rule::parse(payload).as_ref().map(describe_rule)
}

pub(super) fn describe_rule(rule: &Rule) -> String {
    let not = if rule.inverted { " not" } else { "" };
    let mut line = format!("ipv{} {}:{not}", rule.family.version(), rule.priority.unwrap_or(0));
    append_field(&mut line, "from", rule.src);
    append_field(&mut line, "to", rule.dst);
    append_field(&mut line, "iif", rule.iif.as_ref());
    append_field(&mut line, "oif", rule.oif.as_ref());
    let mask = rule.fwmask.unwrap_or(u32::MAX);
    append_field(&mut line, "fwmark", rule.fwmark.map(|mark| format!("{mark:#x}/{mask:#x}")));
    append_field(&mut line, "ipproto", rule.ip_proto);
    append_field(&mut line, "dport", rule.dports.map(|(first, _)| first));
    append_field(&mut line, "suppress_prefixlength", rule.suppress_prefix_len);
    match rule.action {
        FR_ACT_TO_TBL => append_field(&mut line, "lookup", Some(rule.table)),
        FR_ACT_BLACKHOLE => line.push_str(" blackhole"),
        FR_ACT_UNREACHABLE => line.push_str(" unreachable"),
        FR_ACT_PROHIBIT => line.push_str(" prohibit"),
        action => append_field(&mut line, "action", Some(action)),
    }
    line
}

fn format_nexthop(links: &BTreeMap<u32, Link>, payload: &[u8]) -> Option<String> {
    let nexthop = Nexthop::parse(payload)?;
    let mut line = format!("id {}", nexthop.id);
    append_encap(&mut line, nexthop.tunnel);
    append_field(&mut line, "via", nexthop.gateway);
    append_field(&mut line, "dev", link_name(links, nexthop.link));
    append_field(&mut line, "proto", Some(nexthop.protocol));
    Some(line)
}

fn format_neighbor(links: &BTreeMap<u32, Link>, payload: &[u8]) -> Option<String> {
    const STATES: [&str; 8] =
        ["INCOMPLETE", "REACHABLE", "STALE", "DELAY", "PROBE", "FAILED", "NOARP", "PERMANENT"];
    let Neighbor { link, state, address, mac } = Neighbor::parse(payload)?;
    let mut line = address.to_string();
    append_field(&mut line, "dev", link_name(links, Some(link)));
    append_field(&mut line, "lladdr", mac.map(format_mac));
    append_field(&mut line, "nud", STATES.get(state.trailing_zeros() as usize));
    Some(line)
}

/// Returns the interface name for an index from a netfilter message, which is big-endian.
pub(crate) fn netfilter_link_name(routing: &Routing, index: Option<&[u8]>) -> Option<String> {
    link_name(&routing.links, index.and_then(be32)).map(str::to_owned)
}
