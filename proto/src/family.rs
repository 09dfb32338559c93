//! IP address families.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// IPv4 or IPv6. Frozen formats use a boolean `ipv6` instead; see [`Self::from_flag`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Family {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl Family {
    /// Both families.
    pub const ALL: [Self; 2] = [Self::V4, Self::V6];

    /// Returns the family of an address.
    pub const fn of(address: IpAddr) -> Self {
        Self::from_flag(address.is_ipv6())
    }

    /// Returns the family of a network.
    pub const fn of_net(net: &IpNet) -> Self {
        match net {
            IpNet::V4(_) => Self::V4,
            IpNet::V6(_) => Self::V6,
        }
    }

    /// Converts an `ipv6` flag to a family.
    pub const fn from_flag(ipv6: bool) -> Self {
        if ipv6 { Self::V6 } else { Self::V4 }
    }

    /// Returns true for IPv6.
    pub const fn is_ipv6(self) -> bool {
        matches!(self, Self::V6)
    }

    /// Returns `AF_INET` or `AF_INET6`, which equal netfilter's `NFPROTO_IPV4` and `NFPROTO_IPV6`.
    pub const fn af_number(self) -> u8 {
        match self {
            Self::V4 => 2,
            Self::V6 => 10,
        }
    }

    /// Returns the IP version, 4 or 6.
    pub const fn version(self) -> u8 {
        match self {
            Self::V4 => 4,
            Self::V6 => 6,
        }
    }

    /// Returns the length of an address in bits.
    pub const fn bits(self) -> u8 {
        match self {
            Self::V4 => 32,
            Self::V6 => 128,
        }
    }

    /// Returns the length of an address in bytes.
    pub const fn address_len(self) -> usize {
        self.bits() as usize / 8
    }

    /// Returns the CIDR that contains all addresses, `0.0.0.0/0` or `::/0`.
    pub const fn default_route(self) -> IpNet {
        IpNet::new_assert(self.unspecified(), 0)
    }

    /// Returns the unspecified address, `0.0.0.0` or `::`.
    pub const fn unspecified(self) -> IpAddr {
        match self {
            Self::V4 => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            Self::V6 => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        }
    }
}

impl fmt::Display for Family {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "IPv{}", self.version())
    }
}
