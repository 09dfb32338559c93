//! Parsers for the kernel's netlink replies. They read only the attributes that are needed, so new
//! attributes from newer kernels are ignored.

use std::net::IpAddr;

use nix::libc::NUD_PERMANENT;
use weft_netlink::codec::{AF_INET6, attr, attrs, ip, text, u16_at, u32_at};
use weft_proto::Family;

/// A network interface.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LinkView {
    /// Interface index.
    pub index: u32,
    /// Interface name.
    pub name: String,
    /// True if `IFF_UP` is set.
    pub up: bool,
    /// Link kind, such as `veth` or `bridge`. Empty for physical devices.
    pub kind: String,
    /// MAC address.
    pub mac: [u8; 6],
    /// MTU.
    pub mtu: u32,
    /// Index of the veth peer, in the peer's own namespace.
    pub peer: Option<u32>,
    /// True if it has a master device, such as a bridge.
    pub has_master: bool,
    /// Interface alias (`IFLA_IFALIAS`).
    pub alias: String,
}

impl LinkView {
    /// Parses the payload of an `RTM_NEWLINK` message.
    pub fn parse(payload: &[u8]) -> Option<Self> {
        const HEADER: usize = 16;
        const IFF_UP: u32 = 1;
        let mut link = Self {
            index: u32_at(payload, 4)?,
            up: u32_at(payload, 8)? & IFF_UP != 0,
            ..Self::default()
        };
        for (kind, value) in attrs(payload.get(HEADER..)?) {
            match kind {
                1 => link.mac = value.try_into().unwrap_or_default(),
                3 => link.name = text(value),
                4 => link.mtu = u32_at(value, 0).unwrap_or(0),
                5 => link.peer = u32_at(value, 0),
                10 => link.has_master = true,
                18 => link.kind = attr(value, 1).map(text).unwrap_or_default(),
                20 => link.alias = text(value),
                _ => {}
            }
        }
        Some(link)
    }
}

/// An address on a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddressView {
    /// Interface index.
    pub link: u32,
    /// IP address.
    pub address: IpAddr,
    /// Prefix length.
    pub prefix: u8,
}

impl AddressView {
    /// Parses the payload of an `RTM_NEWADDR` message.
    pub fn parse(payload: &[u8]) -> Option<Self> {
        let (prefix, link) = (*payload.get(1)?, u32_at(payload, 4)?);
        let mut found = None;
        for (kind, value) in attrs(payload.get(8..)?) {
            // Prefer `IFA_LOCAL`, and fall back to `IFA_ADDRESS`.
            match kind {
                1 if found.is_none() => found = ip(value),
                2 => found = ip(value),
                _ => {}
            }
        }
        Some(Self { link, address: found?, prefix })
    }
}

/// A route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RouteView {
    /// Address family.
    pub family: Family,
    /// Destination; `None` for the default route.
    pub dst: Option<IpAddr>,
    /// Prefix length.
    pub prefix: u8,
    /// Route table ID.
    pub table: u32,
    /// Next hop.
    pub gateway: Option<IpAddr>,
    /// Index of the output interface.
    pub link: Option<u32>,
}

impl RouteView {
    /// Parses the payload of an `RTM_NEWROUTE` message.
    pub fn parse(payload: &[u8]) -> Option<Self> {
        let mut route = Self {
            family: Family::from_flag(*payload.first()? == AF_INET6),
            dst: None,
            prefix: *payload.get(1)?,
            table: u32::from(*payload.get(4)?),
            gateway: None,
            link: None,
        };
        for (kind, value) in attrs(payload.get(12..)?) {
            match kind {
                1 => route.dst = ip(value),
                4 => route.link = u32_at(value, 0),
                5 => route.gateway = ip(value),
                15 => route.table = u32_at(value, 0).unwrap_or(route.table),
                _ => {}
            }
        }
        Some(route)
    }
}

/// A neighbor table entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NeighborView {
    /// Interface index.
    pub link: u32,
    /// True if its state is `NUD_PERMANENT`.
    pub permanent: bool,
    /// IP address.
    pub address: IpAddr,
    /// MAC address.
    pub mac: [u8; 6],
}

impl NeighborView {
    /// Parses the payload of an `RTM_NEWNEIGH` message. Returns `None` for bridge FDB entries.
    pub fn parse(payload: &[u8]) -> Option<Self> {
        let link = u32_at(payload, 4)?;
        let state = u16_at(payload, 8)?;
        let (mut found, mut mac) = (None, [0; 6]);
        for (kind, value) in attrs(payload.get(12..)?) {
            match kind {
                1 => found = ip(value),
                2 => mac = value.try_into().unwrap_or_default(),
                _ => {}
            }
        }
        Some(Self { link, permanent: state & NUD_PERMANENT != 0, address: found?, mac })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn never_panics(bytes in proptest::collection::vec(proptest::num::u8::ANY, 0..120)) {
            let _ = LinkView::parse(&bytes);
            let _ = AddressView::parse(&bytes);
            let _ = RouteView::parse(&bytes);
            let _ = NeighborView::parse(&bytes);
        }
    }

    #[test]
    fn the_loopback_link_is_parsed() {
        let mut socket = super::super::Socket::open().unwrap();
        let lo = super::super::link_named(&mut socket, "lo").unwrap().unwrap();
        assert_eq!((lo.index, lo.name.as_str()), (1, "lo"));
    }
}
