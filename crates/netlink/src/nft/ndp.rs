//! A rule that answers IPv6 neighbor solicitations for every address (proxy NDP, RFC 4861, 7.2.8).
//!
//! The kernel's own proxy needs an entry for each address and device. This rule instead rewrites
//! the solicitation into an advertisement and sends it back. It belongs in a chain of the `netdev`
//! family.

use weft_proto::Family;

use super::expr::{BASE_NETWORK, BASE_TRANSPORT, REG, Rule};

/// `NFT_PAYLOAD_LL_HEADER`.
const BASE_LINK: u32 = 0;
const NFT_META_PROTOCOL: u32 = 1;
const NFT_META_IIF: u32 = 4;
const ETH_P_IPV6: u16 = 0x86dd;
const IPPROTO_ICMPV6: u8 = 58;
const ND_NEIGHBOR_SOLICIT: u8 = 135;
const ND_NEIGHBOR_ADVERT: u8 = 136;
// Flags of an advertisement.
const ND_NA_FLAG_ROUTER: u8 = 1 << 7;
const ND_NA_FLAG_SOLICITED: u8 = 1 << 6;
const ND_NA_FLAG_OVERRIDE: u8 = 1 << 5;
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
            .payload(BASE_LINK, 6, 6, REG)
            .store_payload(BASE_LINK, 0, 6)
            .set_payload(BASE_LINK, 6, &mac)
            .load_address(true, Family::V6, REG)
            .store_payload(BASE_NETWORK, 24, 16)
            .payload(BASE_TRANSPORT, TARGET_OFFSET, 16, REG)
            .store_payload(BASE_NETWORK, 8, 16)
            .set_payload(BASE_TRANSPORT, 0, &[ND_NEIGHBOR_ADVERT, 0])
            .set_payload(BASE_TRANSPORT, FLAGS_OFFSET, &[flags, 0, 0, 0])
            .set_payload(BASE_TRANSPORT, OPTION_OFFSET, &[&TARGET_MAC_OPTION[..], &mac].concat())
            .meta(NFT_META_IIF, REG)
            .expr("fwd", |w| w.attr_be32(1, REG))
    }

    /// Matches a solicitation whose only option is the sender's MAC.
    fn solicitation(self) -> Self {
        // Payload length, next header, hop limit.
        const HEADER: [u8; 4] = [0, 32, IPPROTO_ICMPV6, 255];
        self.meta(NFT_META_PROTOCOL, REG)
            .equals(REG, &ETH_P_IPV6.to_be_bytes())
            .payload(BASE_NETWORK, 4, 4, REG)
            .equals(REG, &HEADER)
            .icmp_type(ND_NEIGHBOR_SOLICIT)
            .payload(BASE_TRANSPORT, OPTION_OFFSET, 2, REG)
            .equals(REG, &SOURCE_MAC_OPTION)
    }

    fn set_payload(self, base: u32, offset: u32, value: &[u8]) -> Self {
        self.load_immediate(REG, value).store_payload(base, offset, value.len() as u32)
    }

    /// Writes the register into the packet, and updates the ICMPv6 checksum.
    fn store_payload(self, base: u32, offset: u32, len: u32) -> Self {
        const NFT_PAYLOAD_CSUM_INET: u32 = 1;
        const NFT_PAYLOAD_L4CSUM_PSEUDOHDR: u32 = 1;
        self.expr("payload", |w| {
            w.attr_be32(2, base);
            w.attr_be32(3, offset);
            w.attr_be32(4, len);
            w.attr_be32(5, REG);
            match base {
                BASE_NETWORK => w.attr_be32(8, NFT_PAYLOAD_L4CSUM_PSEUDOHDR),
                BASE_TRANSPORT => {
                    w.attr_be32(6, NFT_PAYLOAD_CSUM_INET);
                    w.attr_be32(7, 2);
                }
                _ => {}
            }
        })
    }
}
