//! NAT expressions.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use weft_proto::Family;

use super::{REG, Rule};
use weft_netlink::codec::octets;
use weft_netlink::conntrack::uapi::IPS_DST_NAT;
use weft_netlink::uapi::{NF_NAT_RANGE_PROTO_RANDOM_FULLY, NF_NAT_RANGE_PROTO_SPECIFIED};

/// How masquerading chooses the source port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortSelection {
    /// A random port for each connection.
    Random,
    /// The sender's own port, if it is free.
    Preserve,
}

impl Rule {
    /// Matches a connection that has been DNATed.
    pub fn was_dnat(self) -> Self {
        self.has_ct_status(IPS_DST_NAT)
    }

    /// Applies DNAT to the address and port in the given registers.
    pub fn dnat(self, family: Family, address: u32, port: u32) -> Self {
        self.expr("nat", |w| {
            w.attr_be32(1, 1);
            w.attr_be32(2, family.af_number().into());
            w.attr_be32(3, address);
            w.attr_be32(5, port);
        })
    }

    /// Applies SNAT to this address, with a random port. The rule must also match the family.
    pub fn snat(self, address: Ipv4Addr) -> Self {
        self.load_immediate(REG, &address.octets()).expr("nat", |w| {
            w.attr_be32(1, 0);
            w.attr_be32(2, Family::V4.af_number().into());
            w.attr_be32(3, REG);
            w.attr_be32(7, NF_NAT_RANGE_PROTO_RANDOM_FULLY);
        })
    }

    /// Applies DNAT to this address, and keeps the port.
    pub fn dnat_to(self, address: IpAddr) -> Self {
        self.load_immediate(REG, &octets(address)).expr("nat", |w| {
            w.attr_be32(1, 1);
            w.attr_be32(2, Family::of(address).af_number().into());
            w.attr_be32(3, REG);
        })
    }

    /// Applies DNAT to this address and port. The rule must also match the family and the protocol.
    pub fn dnat_to_endpoint(self, endpoint: SocketAddr) -> Self {
        self.load_immediate(REG, &octets(endpoint.ip()))
            .load_immediate(REG + 4, &endpoint.port().to_be_bytes())
            .dnat(Family::of(endpoint.ip()), REG, REG + 4)
    }

    /// Applies SNAT to this address, with a random port or ICMP identifier in `first..=last`.
    pub fn snat_to_ports(self, address: IpAddr, first: u16, last: u16) -> Self {
        self.load_immediate(REG, &octets(address))
            .load_immediate(REG + 4, &first.to_be_bytes())
            .load_immediate(REG + 8, &last.to_be_bytes())
            .expr("nat", |w| {
                w.attr_be32(1, 0);
                w.attr_be32(2, Family::of(address).af_number().into());
                w.attr_be32(3, REG);
                w.attr_be32(5, REG + 4);
                w.attr_be32(6, REG + 8);
                w.attr_be32(7, NF_NAT_RANGE_PROTO_RANDOM_FULLY | NF_NAT_RANGE_PROTO_SPECIFIED);
            })
    }

    /// Masquerades: the source becomes an address of the output interface.
    pub fn masquerade(self, ports: PortSelection) -> Self {
        self.expr("masq", |w| {
            if ports == PortSelection::Random {
                w.attr_be32(1, NF_NAT_RANGE_PROTO_RANDOM_FULLY);
            }
        })
    }

    /// Like [`Self::masquerade`], with a source port in `first..=last`.
    pub fn masquerade_to(self, first: u16, last: u16, ports: PortSelection) -> Self {
        let random =
            if ports == PortSelection::Random { NF_NAT_RANGE_PROTO_RANDOM_FULLY } else { 0 };
        self.load_immediate(REG, &first.to_be_bytes())
            .load_immediate(REG + 1, &last.to_be_bytes())
            .expr("masq", |w| {
                w.attr_be32(1, random | NF_NAT_RANGE_PROTO_SPECIFIED);
                w.attr_be32(2, REG);
                w.attr_be32(3, REG + 1);
            })
    }
}
