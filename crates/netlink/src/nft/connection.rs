//! Expressions about a packet's tracked connection: its size, status, mark and labels.

use super::expr::{BASE_TRANSPORT, GTE, REG, Rule};

pub(super) const CT_STATE: u32 = 0;
const CT_DIRECTION: u32 = 1;
pub(super) const CT_STATUS: u32 = 2;
const CT_MARK: u32 = 3;
const CT_LABELS: u32 = 13;
const CT_PACKETS: u32 = 14;

const SEEN_REPLY: u32 = 1 << 1;
/// Source and destination NAT.
const TRANSLATED: u32 = 1 << 4 | 1 << 5;
/// Sequence numbers adjusted, dying, template, clash, helper, offloaded.
const SPECIAL: u32 = 1 << 6 | 1 << 9 | 1 << 11 | 1 << 12 | 1 << 13 | 1 << 14 | 1 << 15;

impl Rule {
    /// Loads this field of the connection.
    pub(super) fn connection(self, key: u32) -> Self {
        self.expr("ct", |w| {
            w.attr_be32(1, REG);
            w.attr_be32(2, key);
        })
    }

    /// The connection has had at least so many packets, in both directions together.
    pub fn connection_packets(self, least: u64) -> Self {
        self.connection(CT_PACKETS).network_order(8).compare(REG, GTE, &least.to_be_bytes())
    }

    /// Matches a connection that has seen a reply and has no NAT, helper or offload.
    pub fn plain_connection(self) -> Self {
        let mask = SEEN_REPLY | SPECIAL | TRANSLATED;
        let status = self.connection(CT_STATUS).mask(REG, &mask.to_ne_bytes());
        status.equals(REG, &SEEN_REPLY.to_ne_bytes())
    }

    /// Matches packets in the reply direction, or in the original direction.
    pub fn in_direction(self, reply: bool) -> Self {
        self.connection(CT_DIRECTION).equals(REG, &[u8::from(reply)])
    }

    /// Matches if the connection has this conntrack label. `nft` can list only one bit in a match.
    pub fn has_label(self, label: u128) -> Self {
        self.connection(CT_LABELS).mask(REG, &label.to_ne_bytes()).differs(REG, &[0; 16])
    }

    /// Adds a conntrack label; a rule cannot remove one. Has no effect on a connection that began
    /// while no rule used labels.
    pub fn add_label(self, label: u128) -> Self {
        self.load(REG, &label.to_ne_bytes()).expr("ct", |w| {
            w.attr_be32(2, CT_LABELS);
            w.attr_be32(4, REG);
        })
    }

    /// Matches if the connection's mark is zero.
    pub fn unmarked_connection(self) -> Self {
        self.connection(CT_MARK).equals(REG, &[0; 4])
    }

    /// Matches a client's SYN that conntrack counts as part of an established connection. That happens
    /// if the entry of an earlier connection between the same ports has outlived its RST.
    pub fn tcp_reopening(self) -> Self {
        const SYN_RST_ACK: u8 = 0x16;
        const SYN: u8 = 0x02;
        const ESTABLISHED: u32 = 1 << 1;
        // Four bytes around the flags, which the kernel compares without a function call.
        let flags = self.payload(BASE_TRANSPORT, 12, 4, REG).mask(REG, &[0, SYN_RST_ACK, 0, 0]);
        let syn = flags.equals(REG, &[0, SYN, 0, 0]).l4proto(6).in_direction(false);
        syn.connection(CT_STATE).mask(REG, &ESTABLISHED.to_ne_bytes()).differs(REG, &[0; 4])
    }

    /// A TCP packet with RST.
    pub fn tcp_reset(self) -> Self {
        const RST: u8 = 0x04;
        self.l4proto(6).payload(BASE_TRANSPORT, 13, 1, REG).mask(REG, &[RST]).differs(REG, &[0])
    }
}
