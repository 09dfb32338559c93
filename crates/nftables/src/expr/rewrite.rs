//! Stateless NAT: expressions that rewrite an address and a port without conntrack.

use std::net::SocketAddr;

use weft_netlink::codec::octets;
use weft_netlink::uapi::*;

use super::{REG, Rule};

const IPV4_CHECKSUM_OFFSET: u32 = 10;
const TCP_CHECKSUM_OFFSET: u32 = 16;
const UDP_CHECKSUM_OFFSET: u32 = 6;

impl Rule {
    /// Replaces the source address and port. The rule must also match the family, and `protocol`,
    /// which is TCP or UDP.
    pub fn rewrite_source(self, protocol: u8, source: SocketAddr) -> Self {
        self.rewrite_endpoint(protocol, source, if source.is_ipv4() { 12 } else { 8 }, 0)
    }

    /// Like [`Self::rewrite_source`], for the destination.
    pub fn rewrite_destination(self, protocol: u8, destination: SocketAddr) -> Self {
        self.rewrite_endpoint(protocol, destination, if destination.is_ipv4() { 16 } else { 24 }, 2)
    }

    fn rewrite_endpoint(
        self,
        protocol: u8,
        endpoint: SocketAddr,
        address_offset: u32,
        port_offset: u32,
    ) -> Self {
        let address = octets(endpoint.ip());
        let checksum_offset =
            if protocol == IPPROTO_TCP { TCP_CHECKSUM_OFFSET } else { UDP_CHECKSUM_OFFSET };
        self.load_immediate(REG, &address)
            .expr("payload", |w| {
                w.attr_be32(NFTA_PAYLOAD_BASE, NFT_PAYLOAD_NETWORK_HEADER);
                w.attr_be32(NFTA_PAYLOAD_OFFSET, address_offset);
                w.attr_be32(NFTA_PAYLOAD_LEN, address.len() as u32);
                w.attr_be32(NFTA_PAYLOAD_SREG, REG);
                if endpoint.is_ipv4() {
                    w.attr_be32(NFTA_PAYLOAD_CSUM_TYPE, NFT_PAYLOAD_CSUM_INET);
                    w.attr_be32(NFTA_PAYLOAD_CSUM_OFFSET, IPV4_CHECKSUM_OFFSET);
                }
                w.attr_be32(NFTA_PAYLOAD_CSUM_FLAGS, NFT_PAYLOAD_L4CSUM_PSEUDOHDR);
            })
            .load_immediate(REG, &endpoint.port().to_be_bytes())
            .write_transport_word(port_offset, checksum_offset)
    }

    /// Writes the first two bytes of [`REG`] into the TCP header, and updates the checksum.
    pub(super) fn write_tcp_word(self, offset: u32) -> Self {
        self.write_transport_word(offset, TCP_CHECKSUM_OFFSET)
    }

    fn write_transport_word(self, offset: u32, checksum_offset: u32) -> Self {
        self.expr("payload", |w| {
            w.attr_be32(NFTA_PAYLOAD_BASE, NFT_PAYLOAD_TRANSPORT_HEADER);
            w.attr_be32(NFTA_PAYLOAD_OFFSET, offset);
            w.attr_be32(NFTA_PAYLOAD_LEN, 2);
            w.attr_be32(NFTA_PAYLOAD_SREG, REG);
            w.attr_be32(NFTA_PAYLOAD_CSUM_TYPE, NFT_PAYLOAD_CSUM_INET);
            w.attr_be32(NFTA_PAYLOAD_CSUM_OFFSET, checksum_offset);
        })
    }
}
