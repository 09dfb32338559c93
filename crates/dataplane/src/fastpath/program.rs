//! The two programs of the fast path, each for packets of one IP family.
//!
//! [`take`] looks at what comes in from a pod or a tunnel: a packet of a flow that
//! is known goes straight to where it goes. [`learn`] looks at what leaves by the
//! ordinary way, and notes the flow if a rule of ours has marked the packet.
//! Whatever either does not know goes on as if there were no program.
//!
//! The first three packets of a TCP connection go the ordinary way, and have to. From the third,
//! the client's first ACK, connection tracking knows the connection as established. Before, it
//! forgets it after a minute of silence, and then what the server sends is a new connection to
//! network policy. So a SYN is not noted, even if tracking knows its ports from an earlier
//! connection, and takes it for a part of that.

use std::time::Duration;

use weft_proto::Family;
use weft_proto::names::VNI;

use super::asm::Size::{B1, B2, B4, B8};
use super::asm::{Alu, Asm, If, R0, R1, R2, R3, R4, R5, R6, R7, R8, R9, R10, Reg, Size};
use crate::apply::HOP_LIMIT;

/// So long after it was noted, a flow takes the ordinary way once: connection
/// tracking must not forget it, and rules that others made are heard.
const FRESH: Duration = Duration::from_secs(10);

/// Bytes of a flow's key: addresses, ports, device by which it comes in and protocol.
pub(crate) const fn key_size(family: Family) -> u32 {
    2 * Layout::of(family).address as u32 + 8
}
/// Bytes of its value, see `VALUE_*`.
pub(crate) const VALUE: u32 = 48;
/// Device it leaves by.
const VALUE_DEVICE: i16 = 0;
/// IP version of the tunnel; 0 for a pod of this node.
const VALUE_TUNNEL: i16 = 4;
/// Destination and source MAC.
const VALUE_MACS: i16 = 8;
/// When it was noted.
const VALUE_NOTED: i16 = 24;
/// Other end of the tunnel, as in `struct bpf_tunnel_key`.
const VALUE_REMOTE: i16 = 32;

/// `struct __sk_buff`.
const LENGTH: i16 = 0;
const MARK: i16 = 8;
const DEVICE: i16 = 40;
const TC_INDEX: i16 = 44;
const DATA: i16 = 76;
const DATA_END: i16 = 80;
const SEGMENT: i16 = 176;

/// Bytes of a frame that is looked at, without VLAN tag and IP options.
const ETHERTYPE: i16 = 12;
const IP: i16 = 14;
/// Of IPv4.
const FRAGMENT: i16 = 20;
const CHECKSUM: i16 = 24;

/// Where the fields of one family are in such a frame.
#[derive(Debug, Clone, Copy)]
struct Layout {
    hop_limit: i16,
    protocol: i16,
    /// The destination follows it, and then the ports.
    source: i16,
    /// Bytes of an address.
    address: i16,
}

impl Layout {
    const fn of(family: Family) -> Self {
        match family {
            Family::V4 => Self { hop_limit: 22, protocol: 23, source: 26, address: 4 },
            Family::V6 => Self { hop_limit: 21, protocol: 20, source: 22, address: 16 },
        }
    }

    const fn ports(self) -> i16 {
        self.source + 2 * self.address
    }

    const fn tcp_flags(self) -> i16 {
        self.ports() + 13
    }
}

/// The type of frames with packets of a family.
pub(crate) const fn ethertype(family: Family) -> u16 {
    match family {
        Family::V4 => 0x0800,
        Family::V6 => 0x86dd,
    }
}

const UDP_HEADER: i16 = 8;
const VERSION_4_NO_OPTIONS: i32 = 0x45;
const MORE_OR_OFFSET: u16 = 0x3fff;
const TCP: i32 = 6;
const UDP: i32 = 17;
const FIN: i32 = 1;
const SYN: i32 = 2;
const RST: i32 = 4;
const ACK: i32 = 16;

/// Functions of the kernel.
const MAP_LOOKUP: i32 = 1;
const MAP_UPDATE: i32 = 2;
const MAP_DELETE: i32 = 3;
const STORE_BYTES: i32 = 9;
const GET_TUNNEL_KEY: i32 = 20;
const SET_TUNNEL_KEY: i32 = 21;
const REDIRECT: i32 = 23;
const CHANGE_TYPE: i32 = 32;
const REDIRECT_PEER: i32 = 155;
const COARSE_TIME: i32 = 160;

/// "Not my business": the packet goes on.
const NEXT: i32 = -1;
const TO_THIS_HOST: i32 = 0;
const TUNNEL_OVER_IPV6: i32 = 1;
const NO_UDP_CHECKSUM: i32 = 2;
const RECOMPUTE_CHECKSUM: i32 = 1;

/// Where the key lies on the stack, in both programs.
const AT_KEY: i16 = -40;
/// And below it 48 bytes: a value, a header or the key of a tunnel.
const AT_REST: i16 = -88;

/// The descriptors of the maps.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Maps {
    /// Flows that may take the short way.
    pub(crate) flows: i32,
    /// See `STATE_*`.
    pub(crate) state: i32,
}

/// What was noted up to then does not count.
const STATE_SINCE: i16 = 0;
/// The largest packet, without the frame's header, for the tunnel.
const STATE_MTU: i16 = 8;
/// 1 once the kernel has told where a tunnel leads, and why it did not last (`-errno`).
const STATE_TOLD: i16 = 16;
const STATE_UNTOLD: i16 = 24;

/// What the packets leave by where a flow is noted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Side {
    /// The host end of a pod.
    Pod,
    /// The device of the tunnels.
    Tunnel,
}

/// Writes the key from the packet at `R7`, whose device (half its index) is in `R9`;
/// fragments, and IPv4 with options, go to "ordinary". Then the protocol is in `R3`: of IPv6 with
/// further headers, that of the first.
fn key(asm: &mut Asm, family: Family) {
    let layout = Layout::of(family);
    asm.load(B4, R7, R6, DATA)
        .load(B4, R8, R6, DATA_END)
        .address(R1, R7, layout.ports() + UDP_HEADER)
        .jump(If::Greater, R1, R8, "ordinary")
        .load(B2, R1, R7, ETHERTYPE)
        .jump(If::Not, R1, i32::from(ethertype(family).to_be()), "ordinary");
    if family == Family::V4 {
        asm.load(B1, R1, R7, IP)
            .jump(If::Not, R1, VERSION_4_NO_OPTIONS, "ordinary")
            .load(B2, R1, R7, FRAGMENT)
            .jump(If::Any, R1, i32::from(MORE_OR_OFFSET.to_be()), "ordinary");
    }
    let length = 2 * layout.address + 4;
    copy(asm, (R10, AT_KEY), (R7, layout.source), length);
    asm.load(B1, R3, R7, layout.protocol).alu(Alu::Shl, R9, 16).alu(Alu::Or, R9, R3);
    asm.store(B4, R10, AT_KEY + length, R9);
}

/// Copies a multiple of four bytes, by `R1`.
fn copy(asm: &mut Asm, to: (Reg, i16), from: (Reg, i16), length: i16) {
    for at in (0..length).step_by(4) {
        asm.load(B4, R1, from.0, from.1 + at).store(B4, to.0, to.1 + at, R1);
    }
}

/// Jumps to `label` for a TCP packet with one of these flags, and to "plain" for
/// the others and for UDP; other protocols go to "ordinary". So does a SYN that is no
/// answer, unless SYN is among these flags.
fn flags(asm: &mut Asm, layout: Layout, flags: i32, label: &'static str) {
    asm.jump(If::Equal, R3, UDP, "plain")
        .jump(If::Not, R3, TCP, "ordinary")
        .address(R1, R7, layout.tcp_flags() + 1)
        .jump(If::Greater, R1, R8, "ordinary")
        .load(B1, R1, R7, layout.tcp_flags())
        .jump(If::Any, R1, flags, label)
        .alu(Alu::And, R1, SYN | ACK)
        .jump(If::Equal, R1, SYN, "ordinary")
        .label("plain");
}

/// Looks at packets that come in from a pod or from a tunnel.
pub(crate) fn take(maps: Maps, family: Family) -> Vec<[u8; 8]> {
    let layout = Layout::of(family);
    let mut asm = Asm::default();
    let asm = &mut asm;
    // `learn` must know by which of our devices a packet came in, if by any.
    asm.mov(R6, R1).load(B4, R9, R6, DEVICE).alu(Alu::And, R9, 0xffff).store(B4, R6, TC_INDEX, R9);
    key(asm, family);
    flags(asm, layout, FIN | SYN | RST, "turn");
    asm.map(R1, maps.flows)
        .address(R2, R10, AT_KEY)
        .call(MAP_LOOKUP)
        .jump(If::Equal, R0, 0, "ordinary")
        .mov(R8, R0);
    // Noted since the last change, and not too long ago.
    asm.load(B8, R9, R8, VALUE_NOTED)
        .map_value(R1, maps.state)
        .load(B8, R1, R1, STATE_SINCE)
        .jump(If::AtLeast, R1, R9, "ordinary")
        .call(COARSE_TIME)
        .alu(Alu::Sub, R0, R9)
        .number(R1, u64::try_from(FRESH.as_nanos()).unwrap_or(0))
        .jump(If::Greater, R0, R1, "ordinary")
        .load(B1, R9, R7, layout.hop_limit)
        .jump(If::Less, R9, 2, "ordinary")
        .load(B4, R1, R8, VALUE_TUNNEL)
        .jump(If::Equal, R1, 0, "fits");
    fits(asm, maps, layout);
    asm.label("fits");
    rewrite(asm, family);
    asm.load(B4, R1, R8, VALUE_TUNNEL).jump(If::Not, R1, 0, "remote");
    asm.mov(R1, R6)
        .mov(R2, TO_THIS_HOST)
        .call(CHANGE_TYPE)
        .load(B4, R1, R8, VALUE_DEVICE)
        .mov(R2, 0)
        .call(REDIRECT_PEER)
        .end();
    asm.label("remote");
    tunnel_key(asm);
    asm.load(B4, R1, R8, VALUE_DEVICE).mov(R2, 0).call(REDIRECT).end();
    // A connection begins or ends. The next one with these ports may be one that is
    // translated: what was noted must not outlive this.
    asm.label("turn").map(R1, maps.flows).address(R2, R10, AT_KEY).call(MAP_DELETE);
    asm.label("ordinary").exit(NEXT).build()
}

/// The header as a router leaves it: the MACs of the value at `R8`, and one hop less than `R9`.
/// Written by a call, since it copies no packet whose data another holds too, as TCP does with all.
fn rewrite(asm: &mut Asm, family: Family) {
    const AT: i16 = AT_REST;
    let layout = Layout::of(family);
    let store = |asm: &mut Asm, from: i16, to: i16, flags: i32| {
        asm.mov(R1, R6)
            .mov(R2, i32::from(from))
            .address(R3, R10, AT + from)
            .mov(R4, i32::from(to - from))
            .mov(R5, flags)
            .call(STORE_BYTES);
    };
    asm.load(B8, R1, R8, VALUE_MACS)
        .store(B8, R10, AT, R1)
        .load(B4, R1, R8, VALUE_MACS + 8)
        .store(B4, R10, AT + 8, R1)
        .alu(Alu::Sub, R9, 1)
        .store(B1, R10, AT + layout.hop_limit, R9)
        .load(B1, R1, R7, layout.protocol)
        .store(B1, R10, AT + layout.protocol, R1);
    if family == Family::V6 {
        store(asm, 0, ETHERTYPE, 0);
        // A network card may have summed up all that follows the frame's header. With IPv4 the
        // header's own checksum keeps that sum right.
        return store(asm, layout.protocol, layout.source, RECOMPUTE_CHECKSUM);
    }
    let rest: [(Size, i16); 3] = [(B4, ETHERTYPE), (B4, ETHERTYPE + 4), (B2, FRAGMENT)];
    for (size, at) in rest {
        asm.load(size, R1, R7, at).store(size, R10, AT + at, R1);
    }
    // RFC 1141: the sum grows by what the time to live lost.
    asm.load(B2, R1, R7, CHECKSUM)
        .alu(Alu::Add, R1, i32::from(0x0100_u16.to_be()))
        .jump(If::Less, R1, 0xffff, "summed")
        .alu(Alu::Add, R1, 1)
        .label("summed")
        .store(B2, R10, AT + CHECKSUM, R1);
    store(asm, 0, layout.source, 0);
}

/// Who sends more than the tunnel takes must hear of it: such packets go to "ordinary".
/// (The kernel's own function for this is for programs under the GPL only.)
fn fits(asm: &mut Asm, maps: Maps, layout: Layout) {
    asm.map_value(R5, maps.state)
        .load(B8, R5, R5, STATE_MTU)
        .load(B4, R1, R6, SEGMENT)
        .jump(If::Not, R1, 0, "segments")
        .load(B4, R1, R6, LENGTH)
        .alu(Alu::Sub, R1, i32::from(IP))
        .jump(If::Greater, R1, R5, "ordinary")
        .go("fits");
    // Many packets in one, with this much data each.
    asm.label("segments")
        .alu(Alu::Add, R1, i32::from(layout.ports() - IP + UDP_HEADER))
        .load(B1, R2, R7, layout.protocol)
        .jump(If::Equal, R2, UDP, "segment")
        .load(B4, R3, R6, DATA_END)
        .address(R2, R7, layout.tcp_flags() + 1)
        .jump(If::Greater, R2, R3, "ordinary")
        .load(B1, R2, R7, layout.tcp_flags() - 1)
        .alu(Alu::Shr, R2, 2)
        .alu(Alu::And, R2, 0x3c)
        .alu(Alu::Add, R1, R2)
        .alu(Alu::Sub, R1, i32::from(UDP_HEADER))
        .label("segment")
        .jump(If::Greater, R1, R5, "ordinary");
}

/// The tunnel of the value at `R8`, as the routes have it.
fn tunnel_key(asm: &mut Asm) {
    /// `struct bpf_tunnel_key` up to the label.
    const SIZE: i16 = 28;
    const AT: i16 = AT_REST;
    copy(asm, (R10, AT + 4), (R8, VALUE_REMOTE), 16);
    asm.mov(R1, VNI.cast_signed()).store(B4, R10, AT, R1);
    asm.mov(R1, 0).store(B4, R10, AT + 20, R1).store(B4, R10, AT + 24, R1);
    asm.mov(R1, i32::from(HOP_LIMIT))
        .store(B1, R10, AT + 21, R1)
        .mov(R4, NO_UDP_CHECKSUM)
        .load(B4, R1, R8, VALUE_TUNNEL)
        .jump(If::Equal, R1, 4, "keyed")
        // There UDP needs its checksum.
        .mov(R4, TUNNEL_OVER_IPV6)
        .label("keyed")
        .mov(R1, R6)
        .address(R2, R10, AT)
        .mov(R3, i32::from(SIZE))
        .call(SET_TUNNEL_KEY);
}

/// Looks at packets that leave to a pod or into a tunnel.
pub(crate) fn learn(maps: Maps, side: Side, family: Family, mark: u32) -> Vec<[u8; 8]> {
    const AT_VALUE: i16 = AT_REST;
    /// `struct bpf_tunnel_key`, and the other end of a tunnel within.
    const AT_TUNNEL: i16 = AT_REST - 48;
    /// Linux before 5.19 does not have the other end there, and refuses this size.
    const TUNNEL: i32 = 44;
    const TUNNEL_TO: i16 = 28;
    let mut asm = Asm::default();
    let asm = &mut asm;
    asm.mov(R6, R1)
        .load(B4, R1, R6, MARK)
        .jump(If::Not, R1, mark.cast_signed(), "ordinary")
        .mov(R1, 0)
        .store(B4, R6, MARK, R1)
        .load(B4, R9, R6, TC_INDEX)
        .jump(If::Equal, R9, 0, "ordinary");
    key(asm, family);
    flags(asm, Layout::of(family), FIN | RST, "ordinary");
    copy(asm, (R10, AT_VALUE + VALUE_MACS), (R7, 0), 12);
    asm.mov(R1, 0)
        .store(B4, R10, AT_VALUE + VALUE_MACS + 12, R1)
        .store(B4, R10, AT_VALUE + VALUE_TUNNEL, R1)
        .store(B8, R10, AT_VALUE + VALUE_REMOTE, R1)
        .store(B8, R10, AT_VALUE + VALUE_REMOTE + 8, R1)
        .load(B4, R1, R6, DEVICE)
        .store(B4, R10, AT_VALUE + VALUE_DEVICE, R1)
        // Not while something changes: the packet may have been judged before.
        .call(COARSE_TIME)
        .map_value(R1, maps.state)
        .load(B8, R1, R1, STATE_SINCE)
        .jump(If::AtLeast, R1, R0, "ordinary")
        .store(B8, R10, AT_VALUE + VALUE_NOTED, R0);
    if side == Side::Tunnel {
        // The kernel tells only who asks for the right family.
        for (version, flags) in [(4, 0), (6, TUNNEL_OVER_IPV6)] {
            asm.mov(R9, version)
                .mov(R1, R6)
                .address(R2, R10, AT_TUNNEL)
                .mov(R3, TUNNEL)
                .mov(R4, flags)
                .call(GET_TUNNEL_KEY)
                .jump(If::Equal, R0, 0, "told");
        }
        asm.go("untold")
            .label("told")
            // Packets on a detour have another identifier than `take` would give them.
            .load(B4, R1, R10, AT_TUNNEL)
            .jump(If::Not, R1, VNI.cast_signed(), "ordinary")
            .store(B4, R10, AT_VALUE + VALUE_TUNNEL, R9);
        copy(asm, (R10, AT_VALUE + VALUE_REMOTE), (R10, AT_TUNNEL + TUNNEL_TO), 16);
        asm.map_value(R1, maps.state).mov(R2, 1).store(B8, R1, STATE_TOLD, R2);
    }
    asm.map(R1, maps.flows)
        .address(R2, R10, AT_KEY)
        .address(R3, R10, AT_VALUE)
        .mov(R4, 0)
        .call(MAP_UPDATE);
    if side == Side::Tunnel {
        asm.go("ordinary").label("untold").map_value(R1, maps.state).store(
            B8,
            R1,
            STATE_UNTOLD,
            R0,
        );
    }
    asm.label("ordinary").exit(NEXT).build()
}
