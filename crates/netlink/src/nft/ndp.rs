//! A rule that answers IPv6 neighbor solicitations for every address (proxy NDP, RFC 4861, 7.2.8).
//!
//! The kernel's own proxy needs an entry for each address and device. This rule instead rewrites
//! the solicitation into an advertisement and sends it back. It belongs in a chain of the `netdev`
//! family.

use weft_proto::Family;

use super::expr::{REG, Rule};
use crate::uapi::*;

// Headers of the link-layer address options: type, and length in units of eight bytes.
const SOURCE_MAC_OPTION: [u8; 2] = [1, 1];
const TARGET_MAC_OPTION: [u8; 2] = [2, 1];
// Offsets in both messages.
const FLAGS_OFFSET: u32 = 4;
const TARGET_OFFSET: u32 = 8;
const OPTION_OFFSET: u32 = 24;

/// The contents of a neighbor advertisement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Advertisement {
    /// The advertised MAC.
    pub mac: [u8; 6],
    /// The override flag, which replaces a cached MAC. Must be false if the owner of the address
    /// may also reply.
    pub overrides: bool,
}

impl Rule {
    /// Replies to an IPv6 neighbor solicitation with an advertisement. Duplicate address detection
    /// carries no MAC, and gets no reply.
    pub fn advertise(self, Advertisement { mac, overrides }: Advertisement) -> Self {
        let flags = ND_NA_FLAG_ROUTER
            | ND_NA_FLAG_SOLICITED
            | if overrides { ND_NA_FLAG_OVERRIDE } else { 0 };
        self.solicitation()
            .payload(NFT_PAYLOAD_LL_HEADER, 6, 6, REG)
            .store_payload(NFT_PAYLOAD_LL_HEADER, 0, 6)
            .set_payload(NFT_PAYLOAD_LL_HEADER, 6, &mac)
            .load_address(true, Family::V6, REG)
            .store_payload(NFT_PAYLOAD_NETWORK_HEADER, 24, 16)
            .load_transport(TARGET_OFFSET, 16)
            .store_payload(NFT_PAYLOAD_NETWORK_HEADER, 8, 16)
            .set_payload(NFT_PAYLOAD_TRANSPORT_HEADER, 0, &[ND_NEIGHBOR_ADVERT, 0])
            .set_payload(NFT_PAYLOAD_TRANSPORT_HEADER, FLAGS_OFFSET, &[flags, 0, 0, 0])
            .set_payload(
                NFT_PAYLOAD_TRANSPORT_HEADER,
                OPTION_OFFSET,
                &[&TARGET_MAC_OPTION[..], &mac].concat(),
            )
            .meta(NFT_META_IIF, REG)
            .expr("fwd", |w| w.attr_be32(1, REG))
    }

    /// Matches a solicitation whose only option is the sender's MAC.
    fn solicitation(self) -> Self {
        // Payload length, next header, hop limit.
        const HEADER: [u8; 4] = [0, 32, IPPROTO_ICMPV6, 255];
        self.meta(NFT_META_PROTOCOL, REG)
            .equals(REG, &ETH_P_IPV6.to_be_bytes())
            .load_network(4, 4)
            .equals(REG, &HEADER)
            .icmp_type(ND_NEIGHBOR_SOLICIT)
            .load_transport(OPTION_OFFSET, 2)
            .equals(REG, &SOURCE_MAC_OPTION)
    }

    fn set_payload(self, base: u32, offset: u32, value: &[u8]) -> Self {
        self.load_immediate(REG, value).store_payload(base, offset, value.len() as u32)
    }

    /// Writes the register into the packet, and updates the ICMPv6 checksum.
    fn store_payload(self, base: u32, offset: u32, len: u32) -> Self {
        self.expr("payload", |w| {
            w.attr_be32(2, base);
            w.attr_be32(3, offset);
            w.attr_be32(4, len);
            w.attr_be32(5, REG);
            match base {
                NFT_PAYLOAD_NETWORK_HEADER => w.attr_be32(8, NFT_PAYLOAD_L4CSUM_PSEUDOHDR),
                NFT_PAYLOAD_TRANSPORT_HEADER => {
                    w.attr_be32(6, NFT_PAYLOAD_CSUM_INET);
                    w.attr_be32(7, 2);
                }
                _ => {}
            }
        })
    }
}
