//! nftables expressions as the kernel reads them.
//!
//! Registers: 8 to 23, four bytes each. Numbers are big-endian on the wire;
//! values compared are in the order of the packet or of the host, whichever
//! the kernel loads.
//!
//! What every packet is asked should cost little. The kernel's loop over the rules itself loads
//! one, two or four bytes of the headers of IP and above, applies a mask of four bytes, and
//! compares whether up to sixteen are equal. For all else it calls a function, which takes much
//! longer: for devices, states and sets, for less and more, for other masks, and for verdicts.
#![allow(missing_docs, reason = "what is named as in the kernel's headers needs no more words")]

use std::net::IpAddr;

use ipnet::IpNet;
use weft_proto::Family;

use super::connection::CT_STATE;
use super::fib;
use super::tunnel::META_PRIORITY;
use crate::codec::Writer;

/// First 4-byte register.
pub const REG: u32 = 8;

pub(super) const META_MARK: u32 = 3;
const META_IIFNAME: u32 = 6;
const META_OIFNAME: u32 = 7;
const META_NFPROTO: u32 = 15;
const META_L4PROTO: u32 = 16;
const META_PKTTYPE: u32 = 19;
const META_IIFGROUP: u32 = 21;
const META_OIFGROUP: u32 = 22;

const ESTABLISHED_OR_RELATED: u32 = 2 | 4;
const INVALID: u32 = 1;
const NEW: u32 = 1 << 3;
const UNTRACKED: u32 = 1 << 6;
pub(super) const BASE_NETWORK: u32 = 1;
pub(super) const BASE_TRANSPORT: u32 = 2;
const SOURCE: u32 = 1;
pub(super) const DESTINATION: u32 = 2;
const RTN_LOCAL: u32 = 2;
const EQ: u32 = 0;
const NEQ: u32 = 1;
const LTE: u32 = 3;
pub(super) const GTE: u32 = 5;

pub const DROP: i32 = 0;
pub const ACCEPT: i32 = 1;
pub const JUMP: i32 = -3;
pub const GOTO: i32 = -4;
pub const RETURN: i32 = -5;

/// A rule under construction: its expressions, encoded.
#[derive(Default)]
pub struct Rule {
    w: Writer,
}

impl Rule {
    /// The encoded expressions.
    pub fn build(self) -> Vec<u8> {
        self.w.bytes().to_vec()
    }

    pub(super) fn expr(mut self, name: &str, data: impl FnOnce(&mut Writer)) -> Self {
        self.w.nest(1, |w| {
            w.attr_str(1, name);
            w.nest(2, data);
        });
        self
    }

    pub(super) fn meta(self, key: u32, reg: u32) -> Self {
        self.expr("meta", |w| {
            w.attr_be32(1, reg);
            w.attr_be32(2, key);
        })
    }

    pub(super) fn payload(self, base: u32, offset: u32, len: u32, reg: u32) -> Self {
        self.expr("payload", |w| {
            w.attr_be32(1, reg);
            w.attr_be32(2, base);
            w.attr_be32(3, offset);
            w.attr_be32(4, len);
        })
    }

    pub(super) fn equals(self, reg: u32, value: &[u8]) -> Self {
        self.compare(reg, EQ, value)
    }

    pub(super) fn differs(self, reg: u32, value: &[u8]) -> Self {
        self.compare(reg, NEQ, value)
    }

    pub(super) fn compare(self, reg: u32, how: u32, value: &[u8]) -> Self {
        self.expr("cmp", |w| {
            w.attr_be32(1, reg);
            w.attr_be32(2, how);
            w.nest(3, |w| w.attr(1, value));
        })
    }

    /// Turns the number of so many bytes that was loaded from the host's order into the network's.
    pub(super) fn network_order(self, bytes: u32) -> Self {
        const HOST_TO_NETWORK: u32 = 1;
        self.expr("byteorder", |w| {
            w.attr_be32(1, REG);
            w.attr_be32(2, REG);
            w.attr_be32(3, HOST_TO_NETWORK);
            w.attr_be32(4, bytes);
            w.attr_be32(5, bytes);
        })
    }

    pub(super) fn mask(self, reg: u32, mask: &[u8]) -> Self {
        self.bits(reg, mask, &vec![0; mask.len()])
    }

    /// Keeps the bits that are set in `mask`, and then turns over those of `turned`.
    fn bits(self, reg: u32, mask: &[u8], turned: &[u8]) -> Self {
        let len = u32::try_from(mask.len()).unwrap_or(0);
        self.expr("bitwise", |w| {
            w.attr_be32(1, reg);
            w.attr_be32(2, reg);
            w.attr_be32(3, len);
            w.nest(4, |w| w.attr(1, mask));
            w.nest(5, |w| w.attr(1, turned));
        })
    }

    pub fn family(self, family: Family) -> Self {
        self.meta(META_NFPROTO, REG).equals(REG, &[family.number()])
    }

    /// The same by the packet's first byte, which costs less. But only by [`Self::family`] does
    /// `nft` know what the addresses in a rule are.
    pub fn version(self, family: Family) -> Self {
        let version = match family {
            Family::V4 => 0x40,
            Family::V6 => 0x60,
        };
        self.payload(BASE_NETWORK, 0, 4, REG)
            .mask(REG, &[0xf0, 0, 0, 0])
            .equals(REG, &[version, 0, 0, 0])
    }

    pub fn l4proto(self, proto: u8) -> Self {
        self.meta(META_L4PROTO, REG).equals(REG, &[proto])
    }

    /// Incoming interface is `name`.
    pub fn iif(self, name: &str) -> Self {
        self.meta(META_IIFNAME, REG).equals(REG, &ifname(name))
    }

    /// Incoming interface's name begins with `prefix`.
    pub fn iif_prefix(self, prefix: &str) -> Self {
        self.meta(META_IIFNAME, REG).equals(REG, prefix.as_bytes())
    }

    /// Incoming interface's name does not begin with `prefix`.
    pub fn not_iif_prefix(self, prefix: &str) -> Self {
        self.meta(META_IIFNAME, REG).differs(REG, prefix.as_bytes())
    }

    /// The same, and it is not `name` either.
    pub fn not_iif_prefix_nor(self, prefix: &str, name: &str) -> Self {
        self.not_iif_prefix(prefix).differs(REG, &ifname(name))
    }

    /// Incoming interface is not `name`.
    pub fn not_iif(self, name: &str) -> Self {
        self.meta(META_IIFNAME, REG).differs(REG, &ifname(name))
    }

    /// Incoming interface is of this group.
    pub fn iif_group(self, group: u32) -> Self {
        self.meta(META_IIFGROUP, REG).equals(REG, &group.to_ne_bytes())
    }

    /// Outgoing interface is of this group.
    pub fn oif_group(self, group: u32) -> Self {
        self.meta(META_OIFGROUP, REG).equals(REG, &group.to_ne_bytes())
    }

    /// Outgoing interface's name begins with `prefix`.
    pub fn oif_prefix(self, prefix: &str) -> Self {
        self.meta(META_OIFNAME, REG).equals(REG, prefix.as_bytes())
    }

    /// Outgoing interface's name does not begin with `prefix`.
    pub fn not_oif_prefix(self, prefix: &str) -> Self {
        self.meta(META_OIFNAME, REG).differs(REG, prefix.as_bytes())
    }

    /// Outgoing interface is `name`.
    pub fn oif(self, name: &str) -> Self {
        self.meta(META_OIFNAME, REG).equals(REG, &ifname(name))
    }

    /// Outgoing interface is not `name`.
    pub fn not_oif(self, name: &str) -> Self {
        self.meta(META_OIFNAME, REG).differs(REG, &ifname(name))
    }

    /// Source address is in `net`. Needs the family checked, before or after.
    pub fn source(self, net: IpNet) -> Self {
        self.address(true, EQ, net)
    }

    /// Source address is not in `net`. Needs the family checked, before or after.
    pub fn not_source(self, net: IpNet) -> Self {
        self.address(true, NEQ, net)
    }

    /// Destination address is in `net`. Needs the family checked, before or after.
    pub fn destination(self, net: IpNet) -> Self {
        self.address(false, EQ, net)
    }

    /// Destination address is not in `net`. Needs the family checked, before or after.
    pub fn not_destination(self, net: IpNet) -> Self {
        self.address(false, NEQ, net)
    }

    fn address(self, source: bool, how: u32, net: IpNet) -> Self {
        let rule = self.load_address(source, Family::of_net(&net), REG);
        let (network, mask) = (octets(net.network()), octets(net.netmask()));
        let host = usize::from(net.prefix_len()) == network.len() * 8;
        let rule = if host { rule } else { rule.mask(REG, &mask) };
        rule.compare(REG, how, &network)
    }

    /// Loads the source (or destination) address at `reg`.
    pub fn load_address(self, source: bool, family: Family, reg: u32) -> Self {
        let (offset, len) = match (family, source) {
            (Family::V4, true) => (12, 4),
            (Family::V4, false) => (16, 4),
            (Family::V6, true) => (8, 16),
            (Family::V6, false) => (24, 16),
        };
        self.payload(BASE_NETWORK, offset, len, reg)
    }

    pub fn load_iif(self, reg: u32) -> Self {
        self.meta(META_IIFNAME, reg)
    }

    pub fn load_l4proto(self, reg: u32) -> Self {
        self.meta(META_L4PROTO, reg)
    }

    pub fn load_dport(self, reg: u32) -> Self {
        self.payload(BASE_TRANSPORT, 2, 2, reg)
    }

    /// Destination port lies in a range, ends included. Needs the protocol checked.
    pub fn dport(self, first: u16, last: u16) -> Self {
        let rule = self.load_dport(REG);
        if first == last {
            return rule.equals(REG, &first.to_be_bytes());
        }
        let rule = if first > 0 { rule.compare(REG, GTE, &first.to_be_bytes()) } else { rule };
        rule.compare(REG, LTE, &last.to_be_bytes())
    }

    /// Destination port has the bits that all ports of a range share. Most packets fail here, at
    /// less cost than by [`Self::dport`].
    pub fn dport_like(self, first: u16, last: u16) -> Self {
        let shared = !u16::MAX.checked_shr((first ^ last).leading_zeros()).unwrap_or(0);
        // Source port and destination port.
        let ports = |port: u16| u32::from(port).to_be_bytes();
        self.payload(BASE_TRANSPORT, 0, 4, REG)
            .mask(REG, &ports(shared))
            .equals(REG, &ports(first & shared))
    }

    /// No fragment: of IPv6 what has no header between its own and that of UDP. Needs the family
    /// checked.
    pub fn whole(self, family: Family) -> Self {
        if family == Family::V6 {
            return self.payload(BASE_NETWORK, 6, 1, REG).equals(REG, &[17]);
        }
        const MORE_OR_OFFSET: [u8; 4] = [0, 0, 0x3f, 0xff];
        self.payload(BASE_NETWORK, 4, 4, REG).mask(REG, &MORE_OR_OFFSET).equals(REG, &[0; 4])
    }

    /// Source port is this or a higher one. Needs the protocol checked.
    pub fn sport_from(self, first: u16) -> Self {
        self.payload(BASE_TRANSPORT, 0, 2, REG).compare(REG, GTE, &first.to_be_bytes())
    }

    /// Source port is this or a lower one. Needs the protocol checked.
    pub fn sport_to(self, last: u16) -> Self {
        self.payload(BASE_TRANSPORT, 0, 2, REG).compare(REG, LTE, &last.to_be_bytes())
    }

    /// A datagram that does not begin with this byte. Needs the protocol checked.
    pub fn not_content(self, first: u8) -> Self {
        self.payload(BASE_TRANSPORT, 8, 1, REG).differs(REG, &[first])
    }

    /// First byte after the network header: ICMP type.
    pub fn icmp_type(self, value: u8) -> Self {
        self.payload(BASE_TRANSPORT, 0, 1, REG).equals(REG, &[value])
    }

    /// The key that begins at `reg` is in a set, or found in a map whose value goes to `to`.
    pub fn lookup(self, set: &str, reg: u32, to: Option<u32>) -> Self {
        self.expr("lookup", |w| {
            w.attr_str(1, set);
            w.attr_be32(2, reg);
            if let Some(to) = to {
                w.attr_be32(3, to);
            }
        })
    }

    /// The key that begins at `reg` is not in a set.
    pub fn not_in(self, set: &str, reg: u32) -> Self {
        const INVERTED: u32 = 1;
        self.expr("lookup", |w| {
            w.attr_str(1, set);
            w.attr_be32(2, reg);
            w.attr_be32(5, INVERTED);
        })
    }

    /// Source is one of this node's own addresses.
    pub fn source_local(self) -> Self {
        if fib::is_missing() { self.sent_here() } else { self.fib_source_local() }
    }

    /// The same by the kernel's own routing table.
    pub(super) fn fib_source_local(self) -> Self {
        self.local_address(SOURCE)
    }

    /// A process of this node has sent the packet: a socket belongs to it, and somebody to that.
    pub(super) fn sent_here(self) -> Self {
        const META_SKUID: u32 = 10;
        // Any user. Without a socket the rule ends before it is compared.
        self.meta(META_SKUID, REG).compare(REG, GTE, &[0; 4])
    }

    /// Destination is one of this node's own addresses.
    pub fn destination_local(self) -> Self {
        self.local_address(DESTINATION)
    }

    fn local_address(self, whose: u32) -> Self {
        self.expr("fib", |w| {
            w.attr_be32(1, REG);
            w.attr_be32(2, 3); // address type
            w.attr_be32(3, whose);
        })
        .equals(REG, &RTN_LOCAL.to_ne_bytes())
    }

    pub(super) fn load(self, reg: u32, value: &[u8]) -> Self {
        self.expr("immediate", |w| {
            w.attr_be32(1, reg);
            w.nest(2, |w| w.attr(1, value));
        })
    }

    /// The packet's connection is not tracked.
    pub fn notrack(self) -> Self {
        self.expr("notrack", |_| {})
    }

    /// Counts, as every rule that iptables makes.
    pub fn counter(self) -> Self {
        self.expr("counter", |w| {
            w.attr(1, &[0; 8]);
            w.attr(2, &[0; 8]);
        })
    }

    pub fn verdict(self, code: i32, chain: Option<&str>) -> Self {
        self.expr("immediate", |w| {
            w.attr_be32(1, 0);
            w.nest(2, |w| {
                w.nest(2, |w| {
                    w.attr_be32(1, code.cast_unsigned());
                    if let Some(chain) = chain {
                        w.attr_str(2, chain);
                    }
                });
            });
        })
    }

    /// Answers with a TCP reset, and drops the packet.
    pub fn reset(self) -> Self {
        const TCP_RESET: u32 = 1;
        self.l4proto(6).expr("reject", |w| w.attr_be32(1, TCP_RESET))
    }

    /// The connection is established, or the packet belongs to one that is.
    pub fn established(self) -> Self {
        self.ct_state(ESTABLISHED_OR_RELATED)
    }

    /// The same, or the packet is of no tracked connection.
    pub fn established_or_untracked(self) -> Self {
        self.ct_state(ESTABLISHED_OR_RELATED | UNTRACKED)
    }

    /// The packet is no answer, nor of a connection that has one.
    pub fn unanswered(self) -> Self {
        const RELATED: u32 = 1 << 2;
        self.ct_state(INVALID | RELATED | NEW | UNTRACKED)
    }

    /// The packet is of no connection, and cannot be the first of one.
    pub fn invalid(self) -> Self {
        self.ct_state(INVALID)
    }

    /// The packet passes for the first of a connection.
    pub fn beginning(self) -> Self {
        self.ct_state(NEW)
    }

    /// In one of these states.
    fn ct_state(self, states: u32) -> Self {
        self.connection(CT_STATE).mask(REG, &states.to_ne_bytes()).differs(REG, &[0; 4])
    }

    /// The packet's mark has one of these bits.
    pub fn marked(self, bits: u32) -> Self {
        self.meta(META_MARK, REG).mask(REG, &bits.to_ne_bytes()).differs(REG, &[0; 4])
    }

    /// Matches if the packet's tc priority (`skb->priority`) is zero.
    pub fn default_priority(self) -> Self {
        self.meta(META_PRIORITY, REG).equals(REG, &[0; 4])
    }

    /// Sets the packet's tc priority.
    pub fn set_priority(self, priority: u32) -> Self {
        self.load(REG, &priority.to_ne_bytes()).expr("meta", |w| {
            w.attr_be32(2, META_PRIORITY);
            w.attr_be32(3, REG);
        })
    }

    /// The frame is for this host, whatever MAC it has.
    pub fn for_this_host(self) -> Self {
        const HOST: [u8; 1] = [0];
        self.load(REG, &HOST).expr("meta", |w| {
            w.attr_be32(2, META_PKTTYPE);
            w.attr_be32(3, REG);
        })
    }

    /// A TCP packet that does not open a connection.
    pub fn tcp_not_opening(self) -> Self {
        const FIN_SYN_RST_ACK: u8 = 0x17;
        const SYN: u8 = 0x02;
        self.l4proto(6)
            .payload(BASE_TRANSPORT, 13, 1, REG)
            .mask(REG, &[FIN_SYN_RST_ACK])
            .differs(REG, &[SYN])
    }

    /// Goes on only so many times a second.
    pub fn limit(self, per_second: u64, burst: u32) -> Self {
        self.expr("limit", |w| rate(w, per_second, burst))
    }

    /// The same for each key that begins at `reg`, in a set that grows with it. Who finds that full
    /// does not go on.
    pub fn limit_in(self, set: &str, reg: u32, per_second: u64, burst: u32) -> Self {
        self.each_in(set, reg, "limit", |w| rate(w, per_second, burst))
    }

    /// Sends the first bytes of the packet to the listeners of a group.
    pub fn log(self, prefix: &str, group: u16, bytes: u32) -> Self {
        self.expr("log", |w| {
            w.attr(1, &group.to_be_bytes());
            w.attr_str(2, prefix);
            w.attr_be32(3, bytes);
        })
    }

    /// Counts by the key that begins at `reg`, in a set that grows with it.
    pub fn count_in(self, set: &str, reg: u32) -> Self {
        self.each_in(set, reg, "counter", |_| {})
    }

    /// Each key has an expression of its own in the set.
    fn each_in(self, set: &str, reg: u32, name: &str, data: impl FnOnce(&mut Writer)) -> Self {
        self.expr("dynset", |w| {
            w.attr_str(1, set);
            w.attr_be32(3, 1); // update
            w.attr_be32(4, reg);
            w.nest(7, |w| {
                w.attr_str(1, name);
                w.nest(2, data);
            });
        })
    }

    /// A packet that opens a connection, if its protocol is TCP: that is not checked here.
    pub fn syn(self) -> Self {
        const SYN_RST: u8 = 0x06;
        const SYN: u8 = 0x02;
        // The flags, with the byte before and the window after them.
        self.payload(BASE_TRANSPORT, 12, 4, REG)
            .mask(REG, &[0, SYN_RST, 0, 0])
            .equals(REG, &[0, SYN, 0, 0])
    }

    /// Sets the TCP segment size option to what the route allows. Needs the protocol checked.
    pub fn clamp_mss(self) -> Self {
        self.expr("rt", |w| {
            w.attr_be32(1, REG);
            w.attr_be32(2, 3); // tcpmss
        })
        .network_order(2)
        .expr("exthdr", |w| {
            w.attr_be32(7, REG);
            w.attr_u8(2, 2); // option "maximum segment size"
            w.attr_be32(3, 2);
            w.attr_be32(4, 2);
            w.attr_be32(6, 1); // of TCP
        })
    }
}

/// Data of an expression that limits.
fn rate(w: &mut Writer, per_second: u64, burst: u32) {
    w.attr(1, &per_second.to_be_bytes());
    w.attr(2, &1_u64.to_be_bytes());
    w.attr_be32(3, burst);
}

/// An interface name as it lies in a register.
pub fn ifname(name: &str) -> [u8; 16] {
    let mut out = [0; 16];
    for (to, from) in out.iter_mut().take(15).zip(name.bytes()) {
        *to = from;
    }
    out
}

pub fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(v4) => v4.octets().to_vec(),
        IpAddr::V6(v6) => v6.octets().to_vec(),
    }
}
