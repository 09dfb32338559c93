//! Text to values, and the types that only configuration has. Every parser
//! answers with a reason that reads well after "is not usable: ".
//!
//! What can be said by a word comes here as that of the table of variables, however it was typed:
//! see [`super::words`].

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use ipnet::{IpNet, Ipv4Net};
use jiff::{Span, SpanRelativeTo};

use super::words::items;
use weft_proto::settings::EncryptionMode;

/// `Err` is why not; empty where the expected form says it all.
pub(super) type Parsed<T> = Result<T, String>;

/// How a new cluster is founded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Init {
    /// A majority of the first peers must agree; with their number, if given.
    Consensus(Option<usize>),
    /// These peers own the range from the start.
    Seed(Vec<String>),
    /// Never founds, only joins.
    Observer,
}

/// Who may use Weave's changing routes without the token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Callers {
    /// Nobody.
    #[default]
    Token,
    /// Any process that reaches the listener.
    Any,
}

/// Form of the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LogFormat {
    /// For people.
    #[default]
    Text,
    /// For machines.
    Json,
}

pub(super) fn ranges(text: &str) -> Parsed<Vec<IpNet>> {
    let nets = items(text).map(range).collect::<Parsed<Vec<_>>>()?;
    if nets.is_empty() {
        return Err("there is no network in it".to_owned());
    }
    for v4 in [true, false] {
        if nets.iter().filter(|n| n.addr().is_ipv4() == v4).count() > 1 {
            let family = if v4 { "IPv4" } else { "IPv6" };
            return Err(format!(
                "more than one {family} range; `agent grow` adds others, not this"
            ));
        }
    }
    Ok(nets)
}

/// One range, as a network: aligned, of a size that the ledger takes, usable for pods.
pub fn range(text: &str) -> Result<IpNet, String> {
    let net = text.parse().ok().or_else(|| masked(text));
    let net: IpNet = net.ok_or_else(|| format!("`{}` is not a network", short(text)))?;
    if net.addr() != net.network() {
        return Err(format!("host bits are set; the network is {}", net.trunc()));
    }
    weft_ipam::ledger::check_range(&net)?;
    for (other, what) in UNUSABLE {
        if let Ok(other) = other.parse::<IpNet>()
            && (other.contains(&net) || net.contains(&other))
        {
            return Err(format!("{net} overlaps {other} ({what})"));
        }
    }
    Ok(net)
}

/// Parses a list of CIDRs of both families. A single address stands for its /32 or /128.
pub(super) fn destination_cidrs(text: &str) -> Parsed<Vec<IpNet>> {
    let parse = |item: &str| {
        let host = || item.parse::<IpAddr>().ok().map(IpNet::from);
        let cidr: Option<IpNet> = item.parse().ok().or_else(|| masked(item)).or_else(host);
        let cidr = cidr.ok_or_else(|| format!("`{}` is not a CIDR", short(item)))?;
        if cidr.addr() != cidr.network() {
            return Err(format!("{cidr} has host bits set; the network is {}", cidr.trunc()));
        }
        Ok(cidr)
    };
    items(text).map(parse).collect()
}

/// `10.32.0.0/255.240.0.0`.
fn masked(text: &str) -> Option<IpNet> {
    let (address, mask) = text.split_once('/')?;
    let net = Ipv4Net::with_netmask(address.parse().ok()?, mask.parse().ok()?);
    net.ok().map(IpNet::V4)
}

const UNUSABLE: &[(&str, &str)] = &[
    ("0.0.0.0/8", "this network"),
    ("127.0.0.0/8", "loopback"),
    ("169.254.0.0/16", "link-local"),
    ("224.0.0.0/3", "multicast and reserved"),
    ("::/8", "loopback and reserved"),
    ("fe80::/10", "link-local"),
    ("ff00::/8", "multicast"),
];

/// Ranges that nobody on the Internet uses.
const PRIVATE: &[&str] = &[
    "10.0.0.0/8",
    "172.16.0.0/12",
    "192.168.0.0/16",
    "100.64.0.0/10",
    "198.18.0.0/15",
    "fc00::/7",
];

/// True if pods in this range hide no host of the Internet.
pub(super) fn is_private(net: &IpNet) -> bool {
    PRIVATE.iter().any(|p| p.parse::<IpNet>().is_ok_and(|p| p.contains(net)))
}

pub(super) fn init(text: &str) -> Parsed<Init> {
    let (word, rest) = text.split_once('=').map_or((text, None), |(word, rest)| (word, Some(rest)));
    let rest = rest.map(str::trim);
    match (word.trim().to_ascii_lowercase().as_str(), rest) {
        ("consensus", None | Some("")) => Ok(Init::Consensus(None)),
        ("consensus", Some(n)) => match n.parse() {
            // Weave's launcher passes the number of other nodes, which is 0 on the first.
            Ok(0) => Ok(Init::Consensus(None)),
            Ok(n @ 1..=10_000) => Ok(Init::Consensus(Some(n))),
            _ => Err(String::new()),
        },
        ("seed", Some(list)) => {
            let names: Vec<String> = items(list).map(str::to_owned).collect();
            if names.is_empty() || names.iter().any(|n| node_name(n).is_err() && !is_target(n)) {
                return Err("the list is empty, or a name in it malformed".to_owned());
            }
            let mut sorted = names.clone();
            sorted.sort();
            sorted.dedup();
            if sorted.len() != names.len() {
                return Err("a name is listed twice".to_owned());
            }
            Ok(Init::Seed(names))
        }
        ("observer", None) => Ok(Init::Observer),
        _ => Err(String::new()),
    }
}

pub(super) fn mtu(text: &str) -> Parsed<Option<u32>> {
    match text {
        "auto" => Ok(None),
        _ => bounded(text, u64::from(weft_proto::names::MIN_MTU4), 65_535)
            .map(|n| u32::try_from(n).ok()),
    }
}

pub(super) fn bounded(text: &str, low: u64, high: u64) -> Parsed<u64> {
    let digits = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    match text.parse::<u64>() {
        Ok(n) if digits && (low..=high).contains(&n) => Ok(n),
        Ok(n) if digits => Err(format!("{n} is out of bounds")),
        _ => Err("not a number".to_owned()),
    }
}

pub(super) fn port(text: &str) -> Parsed<u16> {
    if text.contains("://") {
        return Err("it looks like a variable that Kubernetes sets for a Service; \
                    set `enableServiceLinks: false` on the pod"
            .to_owned());
    }
    bounded(text, 1, 65_535).and_then(|n| u16::try_from(n).map_err(|_| String::new()))
}

pub(super) fn peers(text: &str) -> Parsed<Vec<String>> {
    let mut peers: Vec<String> = Vec::new();
    for word in items(text) {
        if !is_target(word) {
            return Err(format!("`{}` {}", short(word), no_target(word)));
        }
        if !peers.iter().any(|p| p == word) {
            peers.push(word.to_owned());
        }
    }
    Ok(peers)
}

/// What else it is.
fn no_target(word: &str) -> String {
    if is_range(word) {
        return "looks like a range: list each address".to_owned();
    }
    if word.parse::<IpNet>().is_ok() {
        return "is a network: list the address of each node".to_owned();
    }
    match word.rsplit_once(':') {
        Some((host, port)) if host.parse::<Ipv6Addr>().is_ok() => {
            format!("lacks brackets: write [{host}]:{port}")
        }
        _ => "is not a host or host:port".to_owned(),
    }
}

/// `fd00::1:6783` is an address. Whoever ends one with the port of the mesh may mean something else.
pub(super) fn hidden_port(target: &str, port: u16) -> Option<String> {
    let host = target.strip_suffix(&format!(":{port}"))?;
    let both = [host, target].iter().all(|text| text.parse::<Ipv6Addr>().is_ok());
    both.then(|| {
        format!(
            "`{target}` is taken for an address: for port {port} of {host} write [{host}]:{port}; \
             [{target}] ends this warning"
        )
    })
}

/// `HOST`, `HOST:PORT`, `ADDRESS`, `ADDRESS:PORT`, `[V6]`, `[V6]:PORT`.
pub fn is_target(text: &str) -> bool {
    let bracketed = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    let is_v6 = |text: &str| text.parse::<Ipv6Addr>().is_ok();
    if text.parse::<IpAddr>().is_ok() || bracketed.is_some_and(is_v6) {
        return true;
    }
    if let Ok(address) = text.parse::<SocketAddr>() {
        return address.port() != 0;
    }
    let (host, rest) = text.rsplit_once(':').map_or((text, None), |(h, p)| (h, Some(p)));
    // Only digits and dots is an address, and it did not parse as one.
    let digits = host.bytes().all(|b| b.is_ascii_digit() || b == b'.');
    !digits && !is_range(host) && host_name(host) && rest.is_none_or(|p| port(p).is_ok())
}

/// `192.0.2.1-3`, `192.0.2.1-192.0.2.3`.
fn is_range(text: &str) -> bool {
    text.split_once('-').is_some_and(|(first, last)| {
        first.parse::<IpAddr>().is_ok()
            && (last.parse::<IpAddr>().is_ok() || last.bytes().all(|b| b.is_ascii_digit()))
    })
}

fn host_name(text: &str) -> bool {
    text.len() <= 253
        && text.split('.').all(|label| {
            !label.is_empty()
                && label.len() <= 63
                && label.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_'))
        })
}

pub(super) fn node_name(text: &str) -> Parsed<String> {
    let good = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_');
    if text.is_empty() || text.len() > 253 || !text.bytes().all(good) {
        return Err(String::new());
    }
    Ok(text.to_owned())
}

pub(super) fn expose(text: &str, ranges: &[IpNet]) -> Parsed<Option<IpNet>> {
    let net = if let Ok(address) = text.parse::<IpAddr>() {
        let Some(range) = ranges.iter().find(|r| r.contains(&address)) else {
            return Err("outside IPALLOC_RANGE it needs a prefix length".to_owned());
        };
        IpNet::new(address, range.prefix_len()).map_err(|_| String::new())?
    } else {
        text.parse::<IpNet>().map_err(|_| String::new())?
    };
    unicast(net.addr())?;
    Ok(Some(net))
}

pub(super) fn node_ip(text: &str) -> Parsed<Option<IpAddr>> {
    let address = text.parse().map_err(|_| String::new())?;
    unicast(address)?;
    Ok(Some(address))
}

fn unicast(address: IpAddr) -> Parsed<()> {
    let broadcast = matches!(address, IpAddr::V4(v4) if v4.is_broadcast());
    if address.is_unspecified() || address.is_multicast() || broadcast {
        return Err(format!("{address} is not the address of a host"));
    }
    Ok(())
}

pub(super) fn listen(text: &str) -> Parsed<Option<SocketAddr>> {
    match text {
        "off" => Ok(None),
        _ => {
            if text.bytes().all(|b| b.is_ascii_digit()) {
                return Err(format!("no address; `:{text}` means every address"));
            }
            // Weave takes `:6782` for "every address".
            match text.strip_prefix('*').unwrap_or(text).strip_prefix(':') {
                Some(number) => {
                    let any = Ipv6Addr::UNSPECIFIED.into();
                    port(number).map(|port| Some(SocketAddr::new(any, port)))
                }
                None => socket(text).map(Some),
            }
        }
    }
}

pub(super) fn http_addr(text: &str, remote: bool) -> Parsed<SocketAddr> {
    if text.starts_with('/') {
        // Weave takes a path for a socket file.
        return Err("the API has a socket file in any case: `agent.sock` in RUN_DIR".to_owned());
    }
    let address = socket(text)?;
    if !address.ip().is_loopback() && !remote {
        return Err(format!(
            "{} is not a loopback address, and HTTP_ALLOW_REMOTE is not set",
            address.ip()
        ));
    }
    Ok(address)
}

fn socket(text: &str) -> Parsed<SocketAddr> {
    let text = match text.strip_prefix("localhost:") {
        Some(port) => format!("127.0.0.1:{port}"),
        None => text.to_owned(),
    };
    let address: SocketAddr = text.parse().map_err(|_| String::new())?;
    if address.port() == 0 {
        return Err("with port 0 it would be another port each time".to_owned());
    }
    Ok(address)
}

pub(super) fn directory(text: &str) -> Parsed<PathBuf> {
    if !text.starts_with('/') || text.contains('\0') {
        return Err("the path is not absolute".to_owned());
    }
    if text.split('/').any(|part| part == "..") {
        return Err("the path contains `..`".to_owned());
    }
    Ok(PathBuf::from(text))
}

/// `500ms`, `30s`, `1h30m`, `1.5 hours`: the sum of its parts, at most a week.
pub fn duration(text: &str) -> Result<Duration, String> {
    const MOST: Duration = Duration::from_secs(168 * 3600);
    match text.parse::<u64>() {
        Ok(0) => return Ok(Duration::ZERO),
        Ok(_) => return Err("no unit".to_owned()),
        Err(_) if text.is_empty() => return Err(String::new()),
        Err(_) => {}
    }
    let lower = text.to_ascii_lowercase();
    let (mut total, mut rest) = (Duration::ZERO, lower.as_str());
    while !rest.is_empty() {
        let unit = rest.find(|c: char| c.is_ascii_alphabetic()).ok_or("no unit")?;
        let end = rest[unit..].find(|c: char| !c.is_ascii_alphabetic());
        let (part, after) = rest.split_at(end.map_or(rest.len(), |end| unit + end));
        total = total.saturating_add(amount(part)?);
        rest = after.trim_start_matches([' ', ',']);
    }
    if total > MOST { Err("too long".to_owned()) } else { Ok(total) }
}

/// One number with its unit.
fn amount(text: &str) -> Parsed<Duration> {
    let span: Span = text.parse().map_err(|_| String::new())?;
    // Months have no length of their own.
    let length = span.to_duration(SpanRelativeTo::days_are_24_hours());
    let length = length.map_err(|_| String::new())?;
    Duration::try_from(length).map_err(|_| "it is less than nothing".to_owned())
}

/// `direct`: plain routes are wanted as well.
pub(super) fn encryption(text: &str, direct: bool) -> Parsed<EncryptionMode> {
    let mode = match text {
        "off" => return Ok(EncryptionMode::Off),
        "prefer" => EncryptionMode::Prefer,
        "require" => EncryptionMode::Require,
        _ => return Err("`prefer` and `require` are the ways of turning it on".to_owned()),
    };
    if direct {
        return Err("DIRECT_ROUTING is on, and goes past the encryption: one of them must be off"
            .to_owned());
    }
    Ok(mode)
}

/// None of `taken`: these are other UDP sockets of this node.
pub(super) fn free_port(text: &str, taken: &[(&str, u16)]) -> Parsed<u16> {
    let port = port(text)?;
    match taken.iter().find(|(_, other)| *other == port) {
        Some((what, _)) => Err(format!("it is also {what}")),
        None => Ok(port),
    }
}

/// `https://HOST[:PORT]`; `http` too, for tests and proxies on this machine.
pub(super) fn api_server(text: &str) -> Parsed<String> {
    let rest = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://"));
    let Some(rest) = rest else { return Err("it begins with neither https:// nor http://".into()) };
    let host = rest.strip_suffix('/').unwrap_or(rest);
    if host.contains(['/', '@', '?', '#']) {
        return Err("there is more in it than a host and a port".to_owned());
    }
    is_target(host)
        .then(|| text.trim_end_matches('/').to_owned())
        .ok_or_else(|| format!("`{}` is not HOST:PORT", short(host)))
}

pub(super) fn host(text: &str) -> Parsed<String> {
    let named = is_target(text) && (text.parse::<IpAddr>().is_ok() || !text.contains(':'));
    named.then(|| text.to_owned()).ok_or_else(String::new)
}

/// RFC 1123 label, as namespaces are named.
pub(super) fn namespace(text: &str) -> Parsed<String> {
    let edge = |c: Option<char>| c.is_some_and(|c| c.is_ascii_lowercase() || c.is_ascii_digit());
    let inner = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    let good = text.len() <= 63
        && text.chars().all(inner)
        && edge(text.chars().next())
        && edge(text.chars().last());
    good.then(|| text.to_owned()).ok_or_else(String::new)
}

pub(super) fn short(text: &str) -> String {
    text.chars().take(60).flat_map(char::escape_debug).collect()
}
