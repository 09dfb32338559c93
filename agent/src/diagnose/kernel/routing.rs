//! Links, addresses, routes, rules, nexthops and neighbours, in the words of `ip`. The numbers of
//! attributes are those of `linux/rtnetlink.h`, `if_link.h`, `fib_rules.h`, `nexthop.h` and `lwtunnel.h`.

use std::collections::BTreeMap;
use std::fmt::{self, Write};
use std::net::IpAddr;

use nix::libc::{
    IFF_LOWER_UP, IFF_UP, NETLINK_ROUTE, RTM_GETADDR, RTM_GETLINK, RTM_GETNEIGH, RTM_GETROUTE,
    RTM_GETRULE,
};
use weft_netlink::codec::{AF_INET, AF_INET6, Writer, attr, be32, be64, ip, text, u16_at, u32_at};
use weft_netlink::socket::{Refused, Requests};
use weft_proto::names::format_mac;

use super::Lines;

const RTM_GETNEXTHOP: u16 = 106;
const RTN_LOCAL: u8 = 2;

/// A device.
#[derive(Debug, Clone, Default)]
pub(crate) struct Link {
    pub(crate) name: String,
    pub(crate) is_up: bool,
    kind: String,
    mtu: u32,
    alias: String,
    /// Packets, bytes, errors and drops, each received and sent.
    counters: [u64; 8],
}

impl Link {
    /// One that should be there, and is not.
    pub(crate) fn gone(name: &str) -> Self {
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

pub(crate) fn link(payload: &[u8]) -> Option<(u32, Link)> {
    let (body, up) = (payload.get(16..)?, (IFF_UP | IFF_LOWER_UP).cast_unsigned());
    let stats = attr(body, 23).unwrap_or_default();
    let counter = |n: usize| stats.get(8 * n..)?.first_chunk().copied().map(u64::from_ne_bytes);
    let kind = attr(body, 18).and_then(|info| attr(info, 1));
    let link = Link {
        name: text(attr(body, 3)?),
        is_up: u32_at(payload, 8)? & up == up,
        kind: kind.map(|kind| text(kind) + " ").unwrap_or_default(),
        mtu: number(body, 4)?,
        alias: attr(body, 20).map(text).unwrap_or_default(),
        counters: std::array::from_fn(|n| counter(n).unwrap_or(0)),
    };
    Some((u32_at(payload, 4)?, link))
}

fn number(body: &[u8], kind: u16) -> Option<u32> {
    u32_at(attr(body, kind)?, 0)
}

/// Appends ` word value`, if there is a value.
fn word(line: &mut String, word: &str, value: Option<impl fmt::Display>) {
    if let Some(value) = value {
        let _ = write!(line, " {word} {value}");
    }
}

/// The network identifier and the other end, of an encapsulation in IP or IPv6.
fn tunnel(encap: &[u8]) -> Option<(u64, IpAddr)> {
    Some((be64(attr(encap, 1)?)?, ip(attr(encap, 2)?)?))
}

/// Where the kernel would send a packet.
#[derive(Debug, Clone)]
pub(crate) struct Way {
    /// The route that decides.
    pub(crate) route: String,
    /// It is for this machine itself.
    pub(crate) is_local: bool,
    pub(crate) device: String,
    /// The other end of its tunnel, else the gateway.
    pub(crate) next: Option<IpAddr>,
}

/// A socket, and the devices as they were when it was opened.
pub(crate) struct Routing {
    socket: Requests,
    links: BTreeMap<u32, Link>,
}

/// Makes a line of a message.
type Reader = fn(&BTreeMap<u32, Link>, &[u8]) -> Option<String>;

/// Name, request, the length of its header, and reader.
pub(crate) const LISTS: [(&str, u16, usize, Reader); 5] = [
    ("addresses", RTM_GETADDR, 8, address),
    ("routes", RTM_GETROUTE, 12, route),
    ("rules", RTM_GETRULE, 12, rule),
    ("nexthops", RTM_GETNEXTHOP, 8, nexthop),
    ("neighbours", RTM_GETNEIGH, 12, neighbour),
];

impl Routing {
    pub(crate) fn open() -> Result<Self, Refused> {
        let mut socket = Requests::open(NETLINK_ROUTE as isize)?;
        let links = socket.steadily(|socket| {
            let mut links = BTreeMap::new();
            socket.dump(
                RTM_GETLINK,
                |w| w.raw(&[0; 16]),
                |_, payload| links.extend(link(payload)),
            )?;
            Ok(links)
        })?;
        Ok(Self { socket, links })
    }

    pub(crate) fn link(&self, name: &str) -> Option<(u32, &Link)> {
        self.links.iter().find(|(_, link)| link.name == name).map(|(index, link)| (*index, link))
    }

    /// All lists, by name, each of at most `limit` bytes. The aliases of devices name their pods.
    pub(crate) fn lists(&mut self, limit: usize, aliases: bool) -> Vec<(&'static str, String)> {
        let mut links = Lines::new(limit);
        for (index, link) in &self.links {
            let mut line = format!("{index}: {link}");
            word(
                &mut line,
                "alias",
                Some(&link.alias).filter(|alias| aliases && !alias.is_empty()),
            );
            links.add(format_args!("{line}"));
        }
        let mut all = vec![("links", links.finish(Ok(())))];
        for (name, kind, header, reader) in LISTS {
            let mut lines = Lines::new(limit);
            let read = self.socket.dump(
                kind,
                |w| w.raw(&[0; 12][..header]),
                |_, payload| {
                    if let Some(line) = reader(&self.links, payload) {
                        lines.add(format_args!("{line}"));
                    }
                },
            );
            all.push((name, lines.finish(read)));
        }
        all
    }

    /// The way of a packet that comes in by the device `by`, or else from this machine.
    pub(crate) fn way(
        &mut self,
        from: IpAddr,
        by: Option<u32>,
        to: IpAddr,
    ) -> Result<Way, Refused> {
        const LOOKUP_TABLE: u32 = 0x1000;
        const FIB_MATCH: u32 = 0x2000;
        let (family, length) = if to.is_ipv4() { (AF_INET, 32) } else { (AF_INET6, 128) };
        let mut ask = |flags: u32| {
            let question = |w: &mut Writer| {
                w.raw(&[family, length, length, 0, 0, 0, 0, 0]);
                w.raw(&flags.to_ne_bytes());
                w.attr_ip(1, to);
                w.attr_ip(2, from);
                by.into_iter().for_each(|device| w.attr_u32(3, device));
            };
            let mut answer = Vec::new();
            self.socket.ask(RTM_GETROUTE, question, |_, payload| answer = payload.to_vec())?;
            Ok::<_, Refused>(answer)
        };
        // The first has what became of the packet, the second the route as it is listed.
        let (result, matched) = (ask(0)?, ask(LOOKUP_TABLE | FIB_MATCH)?);
        let body = result.get(12..).unwrap_or_default();
        Ok(Way {
            route: route(&self.links, &matched).unwrap_or_default(),
            is_local: result.get(7) == Some(&RTN_LOCAL),
            device: device(&self.links, number(body, 4)).unwrap_or_default().to_owned(),
            next: attr(body, 22).and_then(tunnel).map(|(_, end)| end).or_else(|| gateway(body)),
        })
    }
}

fn device(links: &BTreeMap<u32, Link>, index: Option<u32>) -> Option<&str> {
    links.get(&index?).map(|link| link.name.as_str())
}

/// Of a route; the second kind begins with its family.
fn gateway(body: &[u8]) -> Option<IpAddr> {
    ip(attr(body, 5).or_else(|| attr(body, 18)?.get(2..))?)
}

fn prefix(address: Option<&[u8]>, length: u8) -> Option<String> {
    Some(format!("{}/{length}", ip(address?)?))
}

fn encapsulation(line: &mut String, encap: Option<&[u8]>) {
    word(line, "encap", encap.and_then(tunnel).map(|(id, end)| format!("id {id} dst {end}")));
}

fn address(links: &BTreeMap<u32, Link>, payload: &[u8]) -> Option<String> {
    let body = payload.get(8..)?;
    let mut line = prefix(attr(body, 2).or_else(|| attr(body, 1)), payload[1])?;
    word(&mut line, "dev", device(links, u32_at(payload, 4)));
    Some(line)
}

fn route(links: &BTreeMap<u32, Link>, payload: &[u8]) -> Option<String> {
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
    line.push_str(&prefix(attr(body, 1), payload[1]).unwrap_or_else(|| "default".to_owned()));
    word(&mut line, "nhid", number(body, 30));
    encapsulation(&mut line, attr(body, 22));
    word(&mut line, "via", gateway(body));
    word(&mut line, "dev", device(links, number(body, 4)));
    word(&mut line, "with", attr(body, 9).map(|_| "several nexthops"));
    word(&mut line, "table", number(body, 15).filter(|table| *table != 254));
    word(&mut line, "proto", Some(payload[5]));
    word(&mut line, "src", attr(body, 7).and_then(ip));
    word(&mut line, "metric", number(body, 6));
    word(&mut line, "mtu", attr(body, 8).and_then(|metrics| number(metrics, 2)));
    Some(line)
}

fn rule(_: &BTreeMap<u32, Link>, payload: &[u8]) -> Option<String> {
    let body = payload.get(12..).filter(|_| [AF_INET, AF_INET6].contains(&payload[0]))?;
    let family = if payload[0] == AF_INET { "ipv4" } else { "ipv6" };
    let not = if u32_at(payload, 8)? & 2 == 0 { "" } else { " not" };
    let mut line = format!("{family} {}:{not}", number(body, 6).unwrap_or(0));
    word(&mut line, "from", prefix(attr(body, 2), payload[2]));
    word(&mut line, "to", prefix(attr(body, 1), payload[1]));
    word(&mut line, "iif", attr(body, 3).map(text));
    word(&mut line, "oif", attr(body, 17).map(text));
    let mask = number(body, 16).unwrap_or(u32::MAX);
    word(&mut line, "fwmark", number(body, 10).map(|mark| format!("{mark:#x}/{mask:#x}")));
    word(&mut line, "ipproto", attr(body, 22).and_then(<[u8]>::first));
    word(&mut line, "dport", attr(body, 24).and_then(|range| u16_at(range, 0)));
    word(&mut line, "suppress_prefixlength", number(body, 14).filter(|length| *length != u32::MAX));
    word(&mut line, "lookup", number(body, 15).filter(|_| payload[7] == 1));
    word(&mut line, "action", Some(payload[7]).filter(|action| *action != 1));
    Some(line)
}

fn nexthop(links: &BTreeMap<u32, Link>, payload: &[u8]) -> Option<String> {
    let body = payload.get(8..)?;
    let mut line = format!("id {}", number(body, 1)?);
    encapsulation(&mut line, attr(body, 8));
    word(&mut line, "via", attr(body, 6).and_then(ip));
    word(&mut line, "dev", device(links, number(body, 5)));
    word(&mut line, "proto", Some(payload[2]));
    Some(line)
}

fn neighbour(links: &BTreeMap<u32, Link>, payload: &[u8]) -> Option<String> {
    const STATES: [&str; 8] =
        ["INCOMPLETE", "REACHABLE", "STALE", "DELAY", "PROBE", "FAILED", "NOARP", "PERMANENT"];
    let body = payload.get(12..)?;
    let mut line = ip(attr(body, 1)?)?.to_string();
    word(&mut line, "dev", device(links, u32_at(payload, 4)));
    word(&mut line, "lladdr", attr(body, 2).and_then(|mac| mac.try_into().ok()).map(format_mac));
    word(&mut line, "nud", STATES.get(u16_at(payload, 8)?.trailing_zeros() as usize));
    Some(line)
}

/// The device of a message of netfilter, which writes its numbers big-endian.
pub(crate) fn named(routing: &Routing, index: Option<&[u8]>) -> Option<String> {
    device(&routing.links, index.and_then(be32)).map(str::to_owned)
}
