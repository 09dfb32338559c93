//! Reading what the kernel says. Only the attributes needed are looked at, so
//! that a newer kernel's cannot confuse us.

use std::net::IpAddr;

use nix::libc::NUD_PERMANENT;
use weft_netlink::codec::{AF_INET6, attr, attrs, ip, text, u16_at, u32_at};
use weft_proto::Family;

/// A link.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LinkView {
    /// Index.
    pub index: u32,
    /// Name.
    pub name: String,
    /// IFF_UP.
    pub up: bool,
    /// `veth`, `bridge`; empty for hardware.
    pub kind: String,
    /// MAC.
    pub mac: [u8; 6],
    /// MTU.
    pub mtu: u32,
    /// Index of the other end, in its own namespace.
    pub peer: Option<u32>,
    /// It belongs to another device, as a port to its bridge.
    pub has_master: bool,
    /// Alias.
    pub alias: String,
}

impl LinkView {
    /// From RTM_NEWLINK.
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
    /// Link.
    pub link: u32,
    /// Address.
    pub address: IpAddr,
    /// Prefix length.
    pub prefix: u8,
}

impl AddressView {
    /// From RTM_NEWADDR.
    pub fn parse(payload: &[u8]) -> Option<Self> {
        let (prefix, link) = (*payload.get(1)?, u32_at(payload, 4)?);
        let mut found = None;
        for (kind, value) in attrs(payload.get(8..)?) {
            // IFA_LOCAL is the address itself; without it IFA_ADDRESS is.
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
    /// Family.
    pub family: Family,
    /// Destination; `None` for the default route.
    pub dst: Option<IpAddr>,
    /// Prefix length.
    pub prefix: u8,
    /// Table.
    pub table: u32,
    /// Next hop.
    pub gateway: Option<IpAddr>,
    /// Link.
    pub link: Option<u32>,
}

impl RouteView {
    /// From RTM_NEWROUTE.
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

/// A neighbour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NeighbourView {
    /// Link.
    pub link: u32,
    /// NUD_PERMANENT.
    pub permanent: bool,
    /// Address.
    pub address: IpAddr,
    /// MAC.
    pub mac: [u8; 6],
}

impl NeighbourView {
    /// From RTM_NEWNEIGH; `None` for forwarding entries of bridges.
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
            let _ = NeighbourView::parse(&bytes);
        }
    }

    #[test]
    fn loopback_is_understood() {
        let mut socket = super::super::Socket::open().unwrap();
        let lo = super::super::link_named(&mut socket, "lo").unwrap().unwrap();
        assert_eq!((lo.index, lo.name.as_str()), (1, "lo"));
    }
}
