//! Expressions about a packet's tracked connection: its size, its status, its mark.

use super::expr::{BASE_TRANSPORT, GTE, REG, Rule};

pub(super) const CT_STATE: u32 = 0;
pub(super) const CT_STATUS: u32 = 2;
const CT_MARK: u32 = 3;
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

    /// The connection has been answered, and nothing reads along with it or changes its packets: but
    /// for addresses and ports, if it may be `translated`.
    pub fn plain_connection(self, translated: bool) -> Self {
        let mask = SEEN_REPLY | SPECIAL | if translated { 0 } else { TRANSLATED };
        let status = self.connection(CT_STATUS).mask(REG, &mask.to_ne_bytes());
        status.equals(REG, &SEEN_REPLY.to_ne_bytes())
    }

    /// The connection's mark is none of these.
    pub fn lacks_connection_marks(self, marks: &[u32]) -> Self {
        let differs =
            |rule: Self, mark: &u32| rule.connection(CT_MARK).differs(REG, &mark.to_ne_bytes());
        marks.iter().fold(self, differs)
    }

    /// Gives the connection this mark.
    pub fn set_connection_mark(self, mark: u32) -> Self {
        self.load(REG, &mark.to_ne_bytes()).expr("ct", |w| {
            w.attr_be32(2, CT_MARK);
            w.attr_be32(4, REG);
        })
    }

    /// A TCP packet with RST.
    pub fn tcp_reset(self) -> Self {
        const RST: u8 = 0x04;
        self.l4proto(6).payload(BASE_TRANSPORT, 13, 1, REG).mask(REG, &[RST]).differs(REG, &[0])
    }
}
