//! The entries of `UPLINK`, which select the interface that carries traffic between nodes.

use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use weft_proto::cidr::parse_cidr;

use super::value::{Parsed, escape_excerpt};
use super::words::{list_items, split_list};

/// Longest interface name that Linux allows (`IFNAMSIZ` - 1).
const MAX_INTERFACE_NAME_LEN: usize = 15;

/// One entry of `UPLINK`, the setting that selects the interface for traffic between nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UplinkSelector {
    /// An interface name, in which `*` matches any text and `?` matches one character.
    Name(String),
    /// A CIDR that contains the node's address.
    Cidr(IpNet),
}

impl UplinkSelector {
    /// Returns true if this entry selects `address` on `interface`.
    pub fn matches(&self, interface: &str, address: IpAddr) -> bool {
        match self {
            Self::Name(pattern) => glob_matches(pattern.as_bytes(), interface.as_bytes()),
            Self::Cidr(cidr) => cidr.contains(&address),
        }
    }
}

impl fmt::Display for UplinkSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(pattern) => f.write_str(pattern),
            Self::Cidr(cidr) => cidr.fmt(f),
        }
    }
}

pub(super) fn parse_selectors(text: &str) -> Parsed<Vec<UplinkSelector>> {
    match text {
        "auto" => Ok(Vec::new()),
        _ if split_list(text).next().is_none() => Err("the list is empty".to_owned()),
        _ => list_items(text).into_iter().map(parse_selector).collect(),
    }
}

fn parse_selector(text: &str) -> Parsed<UplinkSelector> {
    if let Ok(cidr) = parse_cidr(text).or_else(|_| text.parse::<IpAddr>().map(IpNet::from)) {
        return Ok(UplinkSelector::Cidr(IpNet::trunc(&cidr)));
    }
    let shown = escape_excerpt(text);
    let is_numeric = text.contains('.') && text.bytes().all(|b| b"0123456789.*".contains(&b));
    if is_numeric || text.contains(['/', ':']) {
        return Err(format!("`{shown}` is not a CIDR or an interface name"));
    }
    if !text.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.@*?".contains(&b)) {
        return Err(format!("`{shown}` is not an interface name; the wildcards are `*` and `?`"));
    }
    if text.bytes().filter(|b| *b != b'*').count() > MAX_INTERFACE_NAME_LEN {
        return Err(format!(
            "`{shown}` is too long: an interface name has at most {MAX_INTERFACE_NAME_LEN} characters"
        ));
    }
    Ok(UplinkSelector::Name(text.to_owned()))
}

fn glob_matches(pattern: &[u8], name: &[u8]) -> bool {
    // `matched[n]` is true if the pattern so far matches the first `n` bytes of the name.
    let mut matched = vec![false; name.len() + 1];
    matched[0] = true;
    for symbol in pattern {
        if *symbol == b'*' {
            (1..=name.len()).for_each(|n| matched[n] |= matched[n - 1]);
        } else {
            for (n, byte) in name.iter().enumerate().rev() {
                matched[n + 1] = matched[n] && (*symbol == b'?' || symbol == byte);
            }
            matched[0] = false;
        }
    }
    matched[name.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_matches_the_whole_name() {
        for (pattern, name, expected) in [
            ("eth1", "eth1", true),
            ("eth1", "eth10", false),
            ("eth*", "eth", true),
            ("eth*", "veth0", false),
            ("en?3", "ens3", true),
            ("en?3", "en3", false),
            ("*.4000", "enp0s31f6.4000", true),
            ("e*s*1", "enp1s0f1", true),
            ("e*s*1", "enp1s0f0", false),
        ] {
            let found = glob_matches(pattern.as_bytes(), name.as_bytes());
            assert_eq!(found, expected, "{pattern} and {name}");
        }
    }

    #[test]
    fn addresses_and_cidrs_of_both_families_are_read_as_cidrs() {
        let selectors = parse_selectors("eth1, 192.0.2.7/24 192.0.2.7 fd00::1/64").unwrap();
        let shown: Vec<String> = selectors.iter().map(ToString::to_string).collect();
        assert_eq!(shown, ["eth1", "192.0.2.0/24", "192.0.2.7/32", "fd00::/64"]);
    }
}
