//! Expressions that match a packet's 5-tuple or rewrite its TCP header.

use weft_proto::Family;

use super::{REG, Rule};
use crate::layout::signals::SOURCE_PORT_TAG;
use weft_netlink::uapi::*;

const PRIORITY_TAG: [u8; 2] = SOURCE_PORT_TAG.to_be_bytes();

/// Returns the `SO_PRIORITY` that makes [`Rule::tcp_source_port_from_priority`] write `port`.
pub fn source_port_priority(port: u16) -> u32 {
    let [high, low] = port.to_be_bytes();
    u32::from_ne_bytes([high, low, PRIORITY_TAG[0], PRIORITY_TAG[1]])
}

impl Rule {
    /// Loads source address, destination address, protocol, source port and destination port,
    /// starting at [`REG`].
    pub fn load_tuple(self, family: Family) -> Self {
        let words = family.address_len() as u32 / 4;
        let protocol = REG + 2 * words;
        self.family(family)
            .load_address(true, family, REG)
            .load_address(false, family, REG + words)
            .load_l4proto(protocol)
            .payload(NFT_PAYLOAD_TRANSPORT_HEADER, 0, 2, protocol + 1)
            .load_dport(protocol + 2)
    }

    /// Loads the packet's addresses and then its ports, starting at [`REG`]. The rule must also match
    /// the family and the protocol.
    pub fn load_endpoints(self, family: Family) -> Self {
        let words = family.address_len() as u32 / 4;
        self.load_address(true, family, REG)
            .load_address(false, family, REG + words)
            .payload(NFT_PAYLOAD_TRANSPORT_HEADER, 0, 2, REG + 2 * words)
            .load_dport(REG + 2 * words + 1)
    }

    /// Restarts the timeout of the set element whose key begins at `reg`.
    pub fn refresh_in_set(self, set: &str, reg: u32) -> Self {
        self.expr("dynset", |w| {
            w.attr_str(NFTA_DYNSET_SET_NAME, set);
            w.attr_be32(NFTA_DYNSET_OP, NFT_DYNSET_OP_UPDATE);
            w.attr_be32(NFTA_DYNSET_SREG_KEY, reg);
        })
    }

    /// Replaces the flags of a TCP packet with RST.
    pub fn set_tcp_rst(self) -> Self {
        const FLAGS: u32 = 13;
        const WINDOW: u32 = 14;
        // The kernel updates the checksum in aligned 16-bit words, but Linux 7.3 rejects a write to
        // the word with the flags, which also holds the data offset. So the rule writes RST into
        // the window, which a reset does not use, and then swaps that byte with the flags. Both
        // bytes are at odd offsets, so the swap does not change the checksum.
        self.l4proto(IPPROTO_TCP)
            .load_immediate(REG, &[0, TCPHDR_RST])
            .write_tcp_word(WINDOW)
            .load_transport(FLAGS, 1)
            .write_byte_without_checksum(WINDOW + 1)
            .load_immediate(REG, &[TCPHDR_RST])
            .write_byte_without_checksum(FLAGS)
    }

    /// Matches TCP packets that have a [`source_port_priority`], and gives them that source port.
    pub fn tcp_source_port_from_priority(self) -> Self {
        self.l4proto(IPPROTO_TCP)
            .meta(NFT_META_PRIORITY, REG)
            .mask(REG, &[0, 0, 0xff, 0xff])
            .equals(REG, &source_port_priority(0).to_ne_bytes())
            .meta(NFT_META_PRIORITY, REG)
            .write_tcp_word(0)
    }

    fn write_byte_without_checksum(self, offset: u32) -> Self {
        self.expr("payload", |w| {
            w.attr_be32(NFTA_PAYLOAD_BASE, NFT_PAYLOAD_TRANSPORT_HEADER);
            w.attr_be32(NFTA_PAYLOAD_OFFSET, offset);
            w.attr_be32(NFTA_PAYLOAD_LEN, 1);
            w.attr_be32(NFTA_PAYLOAD_SREG, REG);
        })
    }
}
