//! Parses CIDRs that people have written.

use std::str::FromStr;

use ipnet::{AddrParseError, IpNet};
use serde::de::{Deserialize, Deserializer, Error};

/// A CIDR whose [`FromStr`] and [`Deserialize`] use [`parse_cidr`], for generic parsers.
#[derive(Debug, Clone, Copy)]
pub struct Cidr(pub IpNet);

impl FromStr for Cidr {
    type Err = AddrParseError;

    fn from_str(text: &str) -> Result<Self, AddrParseError> {
        parse_cidr(text).map(Self)
    }
}

impl<'de> Deserialize<'de> for Cidr {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
    }
}

/// Deserializes a list of CIDRs with [`parse_cidr`].
pub(crate) fn deserialize_list<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<IpNet>, D::Error> {
    Ok(Vec::deserialize(deserializer)?.into_iter().map(|Cidr(net)| net).collect())
}

/// Deserializes an optional CIDR with [`parse_cidr`].
pub(crate) fn deserialize_option<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<IpNet>, D::Error> {
    Ok(Option::deserialize(deserializer)?.map(|Cidr(net)| net))
}

/// Parses a CIDR. An IPv4 octet may have leading zeros and is always decimal, as in Kubernetes,
/// whose stored objects can contain such values. `ipnet` itself rejects them.
pub fn parse_cidr(text: &str) -> Result<IpNet, AddrParseError> {
    text.parse().or_else(|error| without_leading_zeros(text).ok_or(error)?.parse())
}

/// Returns the CIDR without the leading zeros of its octets, or `None` if it has no valid octets.
fn without_leading_zeros(text: &str) -> Option<String> {
    let (address, prefix_len) = text.split_once('/')?;
    // An IPv6 address can end in four octets.
    let (groups, octets) = address.split_at(address.rfind(':').map_or(0, |colon| colon + 1));
    let normalize = |octet: &str| {
        let is_decimal = octet.len() <= 3 && octet.bytes().all(|byte| byte.is_ascii_digit());
        octet.parse::<u8>().ok().filter(|_| is_decimal).map(|octet| octet.to_string())
    };
    let octets: Vec<String> = octets.split('.').map(normalize).collect::<Option<_>>()?;
    Some(format!("{groups}{}/{prefix_len}", octets.join(".")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn octets_with_leading_zeros_are_decimal() {
        for (text, expected) in [
            ("10.1.0.0/16", "10.1.0.0/16"),
            ("010.001.000.00/16", "10.1.0.0/16"),
            ("192.168.099.0/24", "192.168.99.0/24"),
            ("64:ff9b::010.1.0.0/112", "64:ff9b::a01:0/112"),
            ("fd00::0010/128", "fd00::10/128"),
        ] {
            assert_eq!(parse_cidr(text).unwrap().to_string(), expected);
            assert_eq!(text.parse::<Cidr>().unwrap().0.to_string(), expected);
        }
    }

    #[test]
    fn malformed_cidrs_are_rejected() {
        for text in [
            "",
            "010.1.0.0",
            "010.1.0/16",
            "010..0.0/16",
            "0010.1.0.0/16",
            "+10.1.0.0/16",
            "010.256.0.0/16",
            "010.1.0.0/33",
        ] {
            assert!(parse_cidr(text).is_err(), "{text}");
            assert!(text.parse::<Cidr>().is_err(), "{text}");
        }
    }
}
