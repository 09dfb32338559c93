//! A rule that answers neighbour solicitations of IPv6 for every address (RFC 4861, 7.2.8).
//!
//! The kernel's own proxy needs an entry for each address and device. This rule turns the
//! solicitation into its advertisement, and sends that back. It belongs in a chain of the family
//! `netdev`.

use weft_proto::Family;

use super::expr::{BASE_NETWORK, BASE_TRANSPORT, REG, Rule};

const BASE_LINK: u32 = 0;
const META_PROTOCOL: u32 = 1;
const META_IIF: u32 = 4;
const ETH_P_IPV6: u16 = 0x86dd;
const ICMPV6: u8 = 58;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
// Flags of an advertisement.
const ROUTER: u8 = 1 << 7;
const SOLICITED: u8 = 1 << 6;
const OVERRIDE: u8 = 1 << 5;
// Options, with their length in units of eight bytes.
const SOURCE_MAC: [u8; 2] = [1, 1];
const TARGET_MAC: [u8; 2] = [2, 1];
// Offsets in both messages.
const FLAGS: u32 = 4;
const TARGET: u32 = 8;
const OPTION: u32 = 24;

/// What an advertisement says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Advertisement {
    /// The MAC to use.
    pub mac: [u8; 6],
    /// It replaces a MAC that is known. Not where the address's owner may answer, too.
    pub overrides: bool,
}

impl Rule {
    /// Answers a solicitation. Duplicate address detection names no MAC, and gets no answer.
    pub fn advertise(self, Advertisement { mac, overrides }: Advertisement) -> Self {
        let flags = ROUTER | SOLICITED | if overrides { OVERRIDE } else { 0 };
        self.solicitation()
            .payload(BASE_LINK, 6, 6, REG)
            .store(BASE_LINK, 0, 6)
            .set(BASE_LINK, 6, &mac)
            .load_address(true, Family::V6, REG)
            .store(BASE_NETWORK, 24, 16)
            .payload(BASE_TRANSPORT, TARGET, 16, REG)
            .store(BASE_NETWORK, 8, 16)
            .set(BASE_TRANSPORT, 0, &[ADVERTISEMENT, 0])
            .set(BASE_TRANSPORT, FLAGS, &[flags, 0, 0, 0])
            .set(BASE_TRANSPORT, OPTION, &[&TARGET_MAC[..], &mac].concat())
            .meta(META_IIF, REG)
            .expr("fwd", |w| w.attr_be32(1, REG))
    }

    /// A solicitation with one option, the sender's MAC.
    fn solicitation(self) -> Self {
        // Payload length, next header, hop limit.
        const HEADER: [u8; 4] = [0, 32, ICMPV6, 255];
        self.meta(META_PROTOCOL, REG)
            .equals(REG, &ETH_P_IPV6.to_be_bytes())
            .payload(BASE_NETWORK, 4, 4, REG)
            .equals(REG, &HEADER)
            .icmp_type(SOLICITATION)
            .payload(BASE_TRANSPORT, OPTION, 2, REG)
            .equals(REG, &SOURCE_MAC)
    }

    fn set(self, base: u32, offset: u32, value: &[u8]) -> Self {
        self.load(REG, value).store(base, offset, value.len() as u32)
    }

    /// Writes the register into the packet, and corrects the checksum of ICMPv6.
    fn store(self, base: u32, offset: u32, len: u32) -> Self {
        const INTERNET_CHECKSUM: u32 = 1;
        const PSEUDO_HEADER: u32 = 1;
        self.expr("payload", |w| {
            w.attr_be32(2, base);
            w.attr_be32(3, offset);
            w.attr_be32(4, len);
            w.attr_be32(5, REG);
            match base {
                BASE_NETWORK => w.attr_be32(8, PSEUDO_HEADER),
                BASE_TRANSPORT => {
                    w.attr_be32(6, INTERNET_CHECKSUM);
                    w.attr_be32(7, 2);
                }
                _ => {}
            }
        })
    }
}
