//! The settings of the load balancer.

use std::net::{AddrParseError, IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use ipnet::IpNet;
use weft_proto::Family;
use weft_proto::cidr::parse_cidr;

use crate::reader::Reader;
use crate::shown::Shown;
use crate::value::escape_excerpt;
use crate::words::{list_items, split_list};

/// Unspecified, loopback, link-local, IPv4-mapped, multicast and broadcast addresses.
const UNUSABLE_CIDRS: [&str; 7] =
    ["0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/3", "::/16", "fe80::/10", "ff00::/8"];

/// Stands for the Services without a `loadBalancerClass`.
const NO_CLASS: &str = "default";

/// The values of the `LOAD_BALANCER*` variables.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LoadBalancerConfig {
    /// Whether the load balancer runs.
    pub is_enabled: bool,
    /// The addresses of the pool that needs no custom resource.
    pub ranges: Vec<AddressRange>,
    /// Whether a Service that no pool serves gets the nodes' own addresses.
    pub uses_node_addresses: bool,
    classes: Vec<String>,
}

impl LoadBalancerConfig {
    pub(crate) fn read(r: &mut Reader<'_>) -> Self {
        let mode =
            r.keyword("LOAD_BALANCER", [("auto", None), ("on", Some(true)), ("off", Some(false))]);
        let ranges = r.get("LOAD_BALANCER_RANGE", Some(Vec::new()), |text| {
            (text != "nodes").then(|| parse_ranges(text)).transpose()
        });
        let classes = r.get("LOAD_BALANCER_CLASSES", Vec::new(), parse_classes);
        Self {
            is_enabled: mode.unwrap_or(ranges.as_ref().is_none_or(|it| !it.is_empty())),
            uses_node_addresses: ranges.is_none(),
            ranges: ranges.unwrap_or_default(),
            classes,
        }
    }

    /// Returns true if weft serves Services with this `loadBalancerClass`.
    pub fn serves_class(&self, class: Option<&str>) -> bool {
        self.classes.iter().any(|it| it == class.unwrap_or(NO_CLASS))
    }
}

fn parse_ranges(text: &str) -> Result<Vec<AddressRange>, String> {
    // Spaces separate the items of a list, but not the two ends of a range.
    let text = text.split('-').map(str::trim).collect::<Vec<_>>().join("-");
    list_items(&text)
        .into_iter()
        .map(|it| it.parse().map_err(|why| format!("`{}`: {why}", escape_excerpt(it))))
        .collect()
}

fn parse_classes(text: &str) -> Result<Vec<String>, String> {
    if split_list(text).next().is_none() {
        return Err("the list is empty".to_owned());
    }
    let parse = |class: &str| {
        if class.eq_ignore_ascii_case(NO_CLASS) {
            return Ok(NO_CLASS.to_owned());
        }
        let is_valid = class.chars().all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c));
        is_valid.then(|| class.to_owned()).ok_or_else(String::new)
    };
    list_items(text).into_iter().map(parse).collect()
}

/// Parses the end of a range, which may be only the last part of an address: `192.0.2.240-250`.
fn parse_range_end(first: &str, last: &str) -> Result<IpAddr, AddrParseError> {
    match first.rfind(['.', ':']).filter(|_| !last.is_empty() && !last.contains(['.', ':'])) {
        Some(separator) => format!("{}{last}", &first[..=separator]).parse(),
        None => last.parse(),
    }
}

/// Consecutive addresses of one IP family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddressRange {
    /// The lowest address.
    pub first: IpAddr,
    /// The highest address.
    pub last: IpAddr,
}

impl AddressRange {
    /// Returns the IP family.
    pub fn family(self) -> Family {
        Family::of(self.first)
    }

    /// Returns true if the address is in the range.
    pub fn contains(self, address: IpAddr) -> bool {
        (self.first..=self.last).contains(&address)
    }

    /// Returns true if the ranges have an address in common.
    pub fn overlaps(self, other: Self) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    /// Returns the number of addresses, or `u32::MAX` if there are more.
    pub fn size(self) -> u32 {
        u32::try_from(to_bits(self.last) - to_bits(self.first))
            .unwrap_or(u32::MAX)
            .saturating_add(1)
    }

    /// Returns the address at `index`, counted from zero.
    pub fn nth(self, index: u128) -> Option<IpAddr> {
        let bits = to_bits(self.first).checked_add(index).filter(|it| *it <= to_bits(self.last))?;
        Some(if self.first.is_ipv6() {
            Ipv6Addr::from(bits).into()
        } else {
            Ipv4Addr::from(bits as u32).into()
        })
    }
}

fn to_bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(it) => it.to_bits().into(),
        IpAddr::V6(it) => it.to_bits(),
    }
}

impl From<IpNet> for AddressRange {
    fn from(cidr: IpNet) -> Self {
        Self { first: cidr.network(), last: cidr.broadcast() }
    }
}

impl FromStr for AddressRange {
    type Err = String;

    /// Parses `FIRST-LAST`, a CIDR, or one address.
    fn from_str(text: &str) -> Result<Self, String> {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let (first, last) = (first.trim(), last.trim());
        let range = match (parse_cidr(text), first.parse(), parse_range_end(first, last)) {
            (Ok(cidr), ..) if cidr != cidr.trunc() => {
                // The whole subnet would include the router and the nodes.
                return Err(format!(
                    "it has host bits set; write FIRST-LAST instead, with only addresses that no \
                     router, node or DHCP server uses, such as {}-LAST",
                    cidr.addr()
                ));
            }
            (Ok(cidr), ..) => cidr.into(),
            (_, Ok(first), Ok(last)) if first <= last && Family::of(first) == Family::of(last) => {
                Self { first, last }
            }
            (_, Ok(_), Ok(_)) => {
                return Err(
                    "both ends must be of one IP family, and the lower one first".to_owned()
                );
            }
            _ => {
                return Err("expected FIRST-LAST, a CIDR, or one address".to_owned());
            }
        };
        match UNUSABLE_CIDRS
            .iter()
            .flat_map(|it| it.parse::<IpNet>())
            .find(|it| range.overlaps((*it).into()))
        {
            Some(cidr) => Err(format!("it overlaps the reserved addresses {cidr}")),
            None => Ok(range),
        }
    }
}

impl std::fmt::Display for AddressRange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.first == self.last {
            self.first.fmt(f)
        } else {
            write!(f, "{}-{}", self.first, self.last)
        }
    }
}

impl Shown for AddressRange {
    fn shown(&self, _: &str) -> String {
        self.to_string()
    }
}
