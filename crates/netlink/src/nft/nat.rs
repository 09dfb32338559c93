//! Translating addresses and ports.

use std::net::Ipv4Addr;

use weft_proto::Family;

use super::connection::CT_STATUS;
use super::expr::{REG, Rule};

const RANDOM_FULLY: u32 = 1 << 4;

/// Source ports after masquerading.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ports {
    /// Another one for each connection.
    Random,
    /// The sender's own where it is free.
    Kept,
}

impl Rule {
    /// The connection's destination was rewritten.
    pub fn was_dnat(self) -> Self {
        const DST_NAT: u32 = 1 << 5;
        self.connection(CT_STATUS).mask(REG, &DST_NAT.to_ne_bytes()).differs(REG, &[0; 4])
    }

    /// The destination becomes the address and port in these registers.
    pub fn dnat(self, family: Family, address: u32, port: u32) -> Self {
        self.expr("nat", |w| {
            w.attr_be32(1, 1);
            w.attr_be32(2, family.number().into());
            w.attr_be32(3, address);
            w.attr_be32(5, port);
        })
    }

    /// The source becomes this address. Needs the family checked.
    pub fn snat(self, address: Ipv4Addr) -> Self {
        self.load(REG, &address.octets()).expr("nat", |w| {
            w.attr_be32(1, 0);
            w.attr_be32(2, Family::V4.number().into());
            w.attr_be32(3, REG);
            w.attr_be32(7, RANDOM_FULLY);
        })
    }

    /// The source becomes an address of the device that the packet leaves by.
    pub fn masquerade(self, ports: Ports) -> Self {
        self.expr("masq", |w| {
            if ports == Ports::Random {
                w.attr_be32(1, RANDOM_FULLY);
            }
        })
    }

    /// The same with a port of these, ends included.
    pub fn masquerade_to(self, first: u16, last: u16, ports: Ports) -> Self {
        const PORTS: u32 = 1 << 1;
        let random = if ports == Ports::Random { RANDOM_FULLY } else { 0 };
        self.load(REG, &first.to_be_bytes()).load(REG + 1, &last.to_be_bytes()).expr("masq", |w| {
            w.attr_be32(1, random | PORTS);
            w.attr_be32(2, REG);
            w.attr_be32(3, REG + 1);
        })
    }
}
