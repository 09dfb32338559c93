//! The address families of a cluster and its addresses in each family.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// An IP address family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Family {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl Family {
    /// Returns the family of an address.
    pub fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    /// Returns the control plane's underlay address, which the nodes see as an external host.
    pub fn control_plane(self) -> IpAddr {
        self.underlay_address(1, 1)
    }

    /// Returns the underlay address of node `number`.
    pub(crate) fn node(self, number: u8) -> IpAddr {
        self.underlay_address(10 + number, 0x10 + number)
    }

    fn underlay_address(self, v4: u8, v6: u8) -> IpAddr {
        match self {
            Self::V4 => Ipv4Addr::new(172, 30, 0, v4).into(),
            Self::V6 => Ipv6Addr::new(0xfd00, 0x30, 0, 0, 0, 0, 0, v6.into()).into(),
        }
    }

    /// Returns the `ip -batch` line that adds an underlay address to an interface.
    pub(crate) fn addr_add_line(self, address: IpAddr, device: &str) -> String {
        match self {
            Self::V4 => format!("addr add {address}/24 dev {device}\n"),
            // Skip duplicate address detection: the address is unique and needed immediately.
            Self::V6 => format!("addr add {address}/64 dev {device} nodad\n"),
        }
    }

    /// Returns the CIDR that matches all addresses.
    pub fn default_cidr(self) -> &'static str {
        match self {
            Self::V4 => "0.0.0.0/0",
            Self::V6 => "::/0",
        }
    }

    /// Returns the wildcard address to listen on.
    pub fn unspecified(self) -> IpAddr {
        match self {
            Self::V4 => Ipv4Addr::UNSPECIFIED.into(),
            Self::V6 => Ipv6Addr::UNSPECIFIED.into(),
        }
    }

    /// Returns the Service CIDR.
    pub fn service_cidr(self) -> &'static str {
        match self {
            Self::V4 => "10.96.0.0/16",
            Self::V6 => "fd00:96::/112",
        }
    }

    /// Returns the API server's ClusterIP, which is the first address of the Service CIDR.
    pub fn api_service(self) -> IpAddr {
        self.service(1)
    }

    /// Returns the cluster DNS address that pods use. Nothing listens there.
    pub(crate) fn dns_service(self) -> IpAddr {
        self.service(10)
    }

    fn service(self, number: u8) -> IpAddr {
        match self {
            Self::V4 => Ipv4Addr::new(10, 96, 0, number).into(),
            Self::V6 => Ipv6Addr::new(0xfd00, 0x96, 0, 0, 0, 0, 0, number.into()).into(),
        }
    }

    /// Returns the pod CIDR. For IPv4, it is weft's default.
    pub fn pod_cidr(self) -> &'static str {
        match self {
            Self::V4 => "10.32.0.0/12",
            Self::V6 => "fd00:32::/48",
        }
    }
}

impl fmt::Display for Family {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::V4 => "IPv4",
            Self::V6 => "IPv6",
        })
    }
}

/// Joins one value per family with commas, the format that Kubernetes and weft accept.
pub fn join_families<T: fmt::Display>(families: &[Family], value: impl Fn(Family) -> T) -> String {
    let all: Vec<_> = families.iter().map(|family| value(*family).to_string()).collect();
    all.join(",")
}
