//! Value parsers, and the types that are specific to configuration. Each parser's error is a reason
//! that reads well after "is invalid: ".
//!
//! Keywords arrive here in their canonical spelling from the variable table, however they were
//! typed: see [`super::words`].

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use ipnet::{IpNet, Ipv4Net};
use jiff::{Span, SpanRelativeTo};

use super::words::{list_items, list_keyword, split_list};
use weft_proto::cidr::parse_cidr;
use weft_proto::settings::EncryptionMode;

/// A parse result. The error is the reason, and is empty if the expected format is explanation
/// enough.
pub(super) type Parsed<T> = Result<T, String>;

/// How a new cluster is bootstrapped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IpallocInit {
    /// A majority of the initial peers must agree. Holds their number, if specified.
    Consensus(Option<usize>),
    /// These peers own the range from the start.
    Seed(Vec<String>),
    /// Never bootstraps a cluster, only joins one.
    Observer,
}

/// Which callers may use Weave Net's mutating API routes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ApiCallers {
    /// Only callers that present the API token.
    #[default]
    Token,
    /// Any process that can reach the listener, even without the token.
    Any,
}

/// Log output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// Machine-readable JSON.
    Json,
}

pub(super) fn ranges(text: &str) -> Parsed<Vec<IpNet>> {
    let nets = split_list(text).map(parse_range).collect::<Parsed<Vec<_>>>()?;
    if nets.is_empty() {
        return Err("it contains no CIDR".to_owned());
    }
    for v4 in [true, false] {
        if nets.iter().filter(|n| n.addr().is_ipv4() == v4).count() > 1 {
            let family = if v4 { "IPv4" } else { "IPv6" };
            return Err(format!(
                "more than one {family} range; use `agent grow` to add further ranges"
            ));
        }
    }
    Ok(nets)
}

/// Parses one pod CIDR. It must have no host bits set, have a size that the ledger accepts, and not
/// overlap a reserved range.
pub fn parse_range(text: &str) -> Result<IpNet, String> {
    let net = parse_cidr(text).ok().or_else(|| parse_with_netmask(text));
    let net: IpNet = net.ok_or_else(|| format!("`{}` is not a CIDR", escape_excerpt(text)))?;
    if net.addr() != net.network() {
        return Err(format!("host bits are set; the network is {}", net.trunc()));
    }
    weft_ipam::ledger::check_range(&net)?;
    for (other, what) in RESERVED_RANGES {
        if let Ok(other) = other.parse::<IpNet>()
            && (other.contains(&net) || net.contains(&other))
        {
            return Err(format!("{net} overlaps {other} ({what})"));
        }
    }
    Ok(net)
}

/// Parses a list of CIDRs of both families.
pub(super) fn destination_cidrs(text: &str) -> Parsed<Vec<IpNet>> {
    list_items(text).into_iter().map(destination_cidr).collect()
}

/// Parses a CIDR of either family. A single address stands for its /32 or /128.
pub(super) fn destination_cidr(item: &str) -> Parsed<IpNet> {
    let host = || item.parse::<IpAddr>().ok().map(IpNet::from);
    let cidr = parse_cidr(item).ok().or_else(|| parse_with_netmask(item)).or_else(host);
    let cidr = cidr.ok_or_else(|| format!("`{}` is not a CIDR", escape_excerpt(item)))?;
    if cidr.addr() != cidr.network() {
        return Err(format!("{cidr} has host bits set; the network is {}", cidr.trunc()));
    }
    Ok(cidr)
}

/// Parses a list of Calico's policies, named as in the obstacles to a migration.
pub(super) fn calico_policies(text: &str) -> Parsed<Vec<String>> {
    let parse = |name: &str| {
        let is_keyword = list_keyword(name, true).is_some();
        if !is_keyword && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c)) {
            Ok(name.to_owned())
        } else {
            Err(format!("`{}` is not a policy name", escape_excerpt(name)))
        }
    };
    list_items(text).into_iter().map(parse).collect()
}

/// Parses the `type` of a CNI plugin, which is the name of its binary.
pub(super) fn cni_plugin_type(text: &str) -> Parsed<Option<String>> {
    let is_type = |name: &str| {
        list_keyword(name, true).is_none()
            && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
    };
    match list_items(text)[..] {
        [] => Ok(None),
        [name] if is_type(name) => Ok(Some(name.to_owned())),
        _ => Err(format!("`{}` is not the type of a CNI plugin", escape_excerpt(text))),
    }
}

/// Parses a list of Kubernetes namespace names.
pub(super) fn namespaces(text: &str) -> Parsed<Vec<String>> {
    list_items(text).into_iter().map(listed_namespace).collect()
}

/// Like [`namespace`], with an error that names the item.
pub(super) fn listed_namespace(name: &str) -> Parsed<String> {
    namespace(name).map_err(|_| format!("`{}` is not a namespace name", escape_excerpt(name)))
}

/// Parses an IPv4 network in netmask notation, such as `10.32.0.0/255.240.0.0`.
fn parse_with_netmask(text: &str) -> Option<IpNet> {
    let (address, mask) = text.split_once('/')?;
    let net = Ipv4Net::with_netmask(address.parse().ok()?, mask.parse().ok()?);
    net.ok().map(IpNet::V4)
}

const RESERVED_RANGES: &[(&str, &str)] = &[
    ("0.0.0.0/8", "this network"),
    ("127.0.0.0/8", "loopback"),
    ("169.254.0.0/16", "link-local"),
    ("224.0.0.0/3", "multicast and reserved"),
    ("::/8", "loopback and reserved"),
    ("fe80::/10", "link-local"),
    ("ff00::/8", "multicast"),
];

/// Ranges that are not routed on the Internet.
const PRIVATE_RANGES: &[&str] = &[
    "10.0.0.0/8",
    "172.16.0.0/12",
    "192.168.0.0/16",
    "100.64.0.0/10",
    "198.18.0.0/15",
    "fc00::/7",
];

/// Returns true if `net` is in a private range, which is not routed on the Internet.
pub fn is_private(net: &IpNet) -> bool {
    PRIVATE_RANGES.iter().any(|p| p.parse::<IpNet>().is_ok_and(|p| p.contains(net)))
}

pub(super) fn init(text: &str) -> Parsed<IpallocInit> {
    let (word, rest) = text.split_once('=').map_or((text, None), |(word, rest)| (word, Some(rest)));
    let rest = rest.map(str::trim);
    match (word.trim().to_ascii_lowercase().as_str(), rest) {
        ("consensus", None | Some("")) => Ok(IpallocInit::Consensus(None)),
        ("consensus", Some(n)) => match n.parse() {
            // Weave Net's launch script passes the number of other nodes, which is 0 on the first
            // node.
            Ok(0) => Ok(IpallocInit::Consensus(None)),
            Ok(n @ 1..=10_000) => Ok(IpallocInit::Consensus(Some(n))),
            _ => Err(String::new()),
        },
        ("seed", Some(list)) => {
            let names: Vec<String> = split_list(list).map(str::to_owned).collect();
            if names.is_empty() || names.iter().any(|n| node_name(n).is_err() && !is_target(n)) {
                return Err("the list is empty or contains a malformed name".to_owned());
            }
            let mut sorted = names.clone();
            sorted.sort();
            sorted.dedup();
            if sorted.len() != names.len() {
                return Err("a name is listed twice".to_owned());
            }
            Ok(IpallocInit::Seed(names))
        }
        ("observer", None) => Ok(IpallocInit::Observer),
        _ => Err(String::new()),
    }
}

pub(super) fn mtu(text: &str) -> Parsed<Option<u32>> {
    match text {
        "auto" => Ok(None),
        _ => integer_in_range(text, u64::from(weft_proto::names::MIN_MTU4), 65_535)
            .map(|n| u32::try_from(n).ok()),
    }
}

pub(super) fn integer_in_range(text: &str, low: u64, high: u64) -> Parsed<u64> {
    let digits = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    match text.parse::<u64>() {
        Ok(n) if digits && (low..=high).contains(&n) => Ok(n),
        Ok(n) if digits => Err(format!("{n} is out of range")),
        _ => Err("not a number".to_owned()),
    }
}

pub(super) fn port(text: &str) -> Parsed<u16> {
    if text.contains("://") {
        return Err("it looks like a variable that Kubernetes sets for a Service; \
                    set `enableServiceLinks: false` on the pod"
            .to_owned());
    }
    integer_in_range(text, 1, 65_535).and_then(|n| u16::try_from(n).map_err(|_| String::new()))
}

pub(super) fn peers(text: &str) -> Parsed<Vec<String>> {
    let mut peers: Vec<String> = Vec::new();
    if text == "auto" {
        return Ok(peers);
    }
    for word in list_items(text) {
        // A range of IPv4 addresses is also a valid host name, and only causes a warning.
        if !(is_target(word) || is_address_range(word) && is_host_name(word)) {
            return Err(format!("`{}` {}", escape_excerpt(word), invalid_target_reason(word)));
        }
        if !peers.iter().any(|p| p == word) {
            peers.push(word.to_owned());
        }
    }
    Ok(peers)
}

/// Explains why `word` is not a valid peer address.
fn invalid_target_reason(word: &str) -> String {
    if is_address_range(word) {
        return "looks like a range: list each address".to_owned();
    }
    if parse_cidr(word).is_ok() {
        return "is a network: list the address of each node".to_owned();
    }
    match word.rsplit_once(':') {
        Some((host, port)) if host.parse::<Ipv6Addr>().is_ok() => {
            format!("is missing brackets: write [{host}]:{port}")
        }
        _ => "is not a host or host:port".to_owned(),
    }
}

/// Returns a warning if `target` is an IPv6 address that ends in the mesh port. `fd00::1:6783` is a
/// valid address, but the operator may have meant `[fd00::1]:6783`.
pub(super) fn ambiguous_port_warning(target: &str, port: u16) -> Option<String> {
    let host = target.strip_suffix(&format!(":{port}"))?;
    let both = [host, target].iter().all(|text| text.parse::<Ipv6Addr>().is_ok());
    both.then(|| {
        format!(
            "`{target}` is parsed as an IPv6 address without a port: for port {port} of {host} \
             write [{host}]:{port}; write [{target}] to silence this warning"
        )
    })
}

/// Returns true if `text` is a peer address: `HOST`, `HOST:PORT`, `ADDRESS`, `ADDRESS:PORT`, `[V6]`
/// or `[V6]:PORT`.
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
    // A host that has only digits and dots is a malformed IP address, not a name.
    let digits = host.bytes().all(|b| b.is_ascii_digit() || b == b'.');
    !digits && !is_address_range(host) && is_host_name(host) && rest.is_none_or(|p| port(p).is_ok())
}

/// Returns true for an address range such as `192.0.2.1-3` or `192.0.2.1-192.0.2.3`.
pub(super) fn is_address_range(text: &str) -> bool {
    text.split_once('-').is_some_and(|(first, last)| {
        first.parse::<IpAddr>().is_ok()
            && (last.parse::<IpAddr>().is_ok() || last.bytes().all(|b| b.is_ascii_digit()))
    })
}

fn is_host_name(text: &str) -> bool {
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

pub(super) fn expose_ip(text: &str, ranges: &[IpNet]) -> Parsed<Option<IpNet>> {
    let net = if let Ok(address) = text.parse::<IpAddr>() {
        let Some(range) = ranges.iter().find(|r| r.contains(&address)) else {
            return Err("an address outside IPALLOC_RANGE needs a prefix length".to_owned());
        };
        IpNet::new(address, range.prefix_len()).map_err(|_| String::new())?
    } else {
        parse_cidr(text).map_err(|_| String::new())?
    };
    require_unicast(net.addr())?;
    Ok(Some(net))
}

pub(super) fn node_ip(text: &str) -> Parsed<Option<IpAddr>> {
    let address = text.parse().map_err(|_| String::new())?;
    require_unicast(address)?;
    Ok(Some(address))
}

fn require_unicast(address: IpAddr) -> Parsed<()> {
    let broadcast = matches!(address, IpAddr::V4(v4) if v4.is_broadcast());
    if address.is_unspecified() || address.is_multicast() || broadcast {
        return Err(format!("{address} is not a unicast address"));
    }
    Ok(())
}

pub(super) fn listen_addr(text: &str) -> Parsed<Option<SocketAddr>> {
    match text {
        "off" => Ok(None),
        _ => {
            if text.bytes().all(|b| b.is_ascii_digit()) {
                return Err(format!("the address is missing; `:{text}` means every address"));
            }
            // As in Weave Net, `:6782` listens on all addresses.
            match text.strip_prefix('*').unwrap_or(text).strip_prefix(':') {
                Some(number) => {
                    let any = Ipv6Addr::UNSPECIFIED.into();
                    port(number).map(|port| Some(SocketAddr::new(any, port)))
                }
                None => socket_addr(text).map(Some),
            }
        }
    }
}

pub(super) fn http_addr(text: &str, remote: bool) -> Parsed<SocketAddr> {
    if text.starts_with('/') {
        // Weave Net accepts the path of a Unix socket here.
        return Err(
            "the API is always also served on a Unix socket: `agent.sock` in RUN_DIR".to_owned()
        );
    }
    let address = socket_addr(text)?;
    if !address.ip().is_loopback() && !remote {
        return Err(format!(
            "{} is not a loopback address, and HTTP_ALLOW_REMOTE is not set",
            address.ip()
        ));
    }
    Ok(address)
}

fn socket_addr(text: &str) -> Parsed<SocketAddr> {
    let text = match text.strip_prefix("localhost:") {
        Some(port) => format!("127.0.0.1:{port}"),
        None => text.to_owned(),
    };
    let address: SocketAddr = text.parse().map_err(|_| String::new())?;
    if address.port() == 0 {
        return Err("port 0 would select a different port on every start".to_owned());
    }
    Ok(address)
}

pub(super) fn absolute_path(text: &str) -> Parsed<PathBuf> {
    if !text.starts_with('/') || text.contains('\0') {
        return Err("the path is not absolute".to_owned());
    }
    if text.split('/').any(|part| part == "..") {
        return Err("the path contains `..`".to_owned());
    }
    Ok(PathBuf::from(text))
}

/// Parses a duration of at most one week, such as `500ms`, `30s`, `1h30m` or `1.5 hours`. Multiple
/// parts are added up.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    const MAX_CONFIGURED_DURATION: Duration = Duration::from_secs(168 * 3600);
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
        total = total.saturating_add(parse_duration_part(part)?);
        rest = after.trim_start_matches([' ', ',']);
    }
    if total > MAX_CONFIGURED_DURATION { Err("too long".to_owned()) } else { Ok(total) }
}

/// Parses one number with its unit.
fn parse_duration_part(text: &str) -> Parsed<Duration> {
    let span: Span = text.parse().map_err(|_| String::new())?;
    // Fails for months, which have no fixed length.
    let length = span.to_duration(SpanRelativeTo::days_are_24_hours());
    let length = length.map_err(|_| String::new())?;
    Duration::try_from(length).map_err(|_| "the duration is negative".to_owned())
}

/// Parses the encryption mode. `direct` is true if direct routing is enabled, which conflicts with
/// encryption.
pub(super) fn encryption(text: &str, direct: bool) -> Parsed<EncryptionMode> {
    let mode = match text {
        "off" => return Ok(EncryptionMode::Off),
        "prefer" => EncryptionMode::Prefer,
        "require" => EncryptionMode::Require,
        _ => return Err("the values that enable encryption are `prefer` and `require`".to_owned()),
    };
    if direct {
        return Err(
            "DIRECT_ROUTING is on and would bypass encryption: turn one of them off".to_owned()
        );
    }
    Ok(mode)
}

/// Parses a port that must differ from those in `taken`, which are this node's other UDP ports.
pub(super) fn distinct_port(text: &str, taken: &[(&str, u16)]) -> Parsed<u16> {
    let port = port(text)?;
    match taken.iter().find(|(_, other)| *other == port) {
        Some((what, _)) => Err(format!("it is also {what}")),
        None => Ok(port),
    }
}

/// Parses `https://HOST[:PORT]`. Also accepts `http`, for tests and local proxies.
pub(super) fn api_server(text: &str) -> Parsed<String> {
    let rest = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://"));
    let Some(rest) = rest else { return Err("it must start with https:// or http://".into()) };
    let host = rest.strip_suffix('/').unwrap_or(rest);
    if host.contains(['/', '@', '?', '#']) {
        return Err("the URL may contain only a host and a port".to_owned());
    }
    is_target(host)
        .then(|| text.trim_end_matches('/').to_owned())
        .ok_or_else(|| format!("`{}` is not HOST:PORT", escape_excerpt(host)))
}

pub(super) fn host(text: &str) -> Parsed<String> {
    let named = is_target(text) && (text.parse::<IpAddr>().is_ok() || !text.contains(':'));
    named.then(|| text.to_owned()).ok_or_else(String::new)
}

/// Parses a namespace name, which must be an RFC 1123 label.
pub(super) fn namespace(text: &str) -> Parsed<String> {
    let edge = |c: Option<char>| c.is_some_and(|c| c.is_ascii_lowercase() || c.is_ascii_digit());
    let inner = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    let good = text.len() <= 63
        && text.chars().all(inner)
        && edge(text.chars().next())
        && edge(text.chars().last());
    good.then(|| text.to_owned()).ok_or_else(String::new)
}

pub(super) fn escape_excerpt(text: &str) -> String {
    text.chars().take(60).flat_map(char::escape_debug).collect()
}
