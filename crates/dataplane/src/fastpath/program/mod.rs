//! The programs of the fast path, each for packets of one IP family.
//!
//! [`take`] looks at what comes in from a pod or a tunnel: a packet of a known flow goes straight to
//! where it goes. [`learn`] looks at what leaves by the ordinary way, and enters the flow if a rule of
//! ours has selected the packet. Whatever either does not know goes on as if there were no program.
//!
//! A rule may change a packet on its way, which `take` would not repeat. So `take` keeps the key of the
//! last packet that it let pass on each processor, the *arrival*, and `learn` compares with it.
//!
//! Two more are on the device between the nodes, and let small packets skip the tunnel's device as well:
//! [`encapsulate`] and [`decapsulate`].
//!
//! In all, `R6` is the packet's description, `R7` its first byte, and an entry lies on the stack.

mod decapsulate;
mod encapsulate;
mod learn;
mod take;

use std::time::Duration;

use weft_proto::Family;

pub(super) use self::decapsulate::decapsulate;
pub(super) use self::encapsulate::learn_outer;
pub(super) use self::learn::learn;
pub(super) use self::take::take;
use super::asm::Size::{B1, B2, B4, B8};
use super::asm::{Alu, Asm, If, R0, R1, R2, R3, R6, R7, R8, R9, R10, Reg};
use super::layout::{
    ETHERTYPE, FRAGMENT, IP, Layout, State, TABLE_BITS, UDP_BIT, ethertype, nanoseconds,
};

/// `struct __sk_buff`.
const LENGTH: i16 = 0;
const PACKET_TYPE: i16 = 4;
const MARK: i16 = 8;
const HAS_VLAN: i16 = 20;
const PRIORITY: i16 = 32;
const INCOMING_DEVICE: i16 = 36;
const DEVICE: i16 = 40;
const DATA: i16 = 76;
const DATA_END: i16 = 80;
const SEGMENT: i16 = 176;

const VERSION_4_NO_OPTIONS: i32 = 0x45;
const MORE_OR_OFFSET: u16 = 0x3fff;
const UDP_HEADER: i16 = 8;
const TCP: i32 = 6;
const UDP: i32 = 17;
const FIN: i32 = 1;
const SYN: i32 = 2;
const RST: i32 = 4;

/// Functions of the kernel.
const MAP_LOOKUP: i32 = 1;
const CHANGE_ROOM: i32 = 50;
const COARSE_TIME: i32 = 160;

/// "Not my business": the packet goes on.
const NEXT: i32 = -1;
/// Where [`CHANGE_ROOM`] adds or removes bytes.
const BEHIND_MACS: i32 = 1;
const TUNNEL_OVER_IPV6: i32 = 1;

/// On the stack: the entry, the time, an index for a map, and 72 bytes for headers or the key of a tunnel.
const AT: i16 = -Layout::of(Family::V6).bytes();
const AT_NOW: i16 = AT - 8;
const AT_INDEX: i16 = AT_NOW - 8;
const AT_REST: i16 = AT_INDEX - 72;

/// An arrival: the first four bytes of the IP header, the four after the ports, and the key. The
/// former tell the packet from others, and show whether a rule has changed its traffic class.
const ARRIVAL_KEY: i16 = 8;
/// Behind it lies the processor's *departure*, which [`encapsulate`] explains.
const DEPARTURE: i16 = ARRIVAL_KEY + Layout::of(Family::V6).tuple();
pub(super) const ARRIVAL_SIZE: u32 = DEPARTURE as u32 + 24;

/// The numbers of the maps in their bundle.
#[derive(Debug, Clone, Copy)]
pub(super) struct Maps {
    pub(super) flows: i32,
    pub(super) state: i32,
    pub(super) arrival: i32,
}

/// What the packets leave by where a flow is learned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Side {
    /// The host end of a pod.
    Pod,
    /// The device of the tunnels.
    Tunnel,
}

/// `R7` becomes the packet's first byte and `R8` its end. Jumps if there are not so many between.
fn find_frame(asm: &mut Asm, length: i16, label: &'static str) {
    asm.load(B4, R7, R6, DATA).load(B4, R8, R6, DATA_END);
    asm.address(R1, R7, length).jump(If::Greater, R1, R8, label);
}

/// Writes the tuple of the frame from `R7` to `R8` at `to` on the stack, with the device that is found
/// at `device`. Then `R9` has its FIN, SYN and RST. All but whole packets of TCP and UDP without IP
/// options go to "other".
fn read_tuple(asm: &mut Asm, layout: Layout, to: i16, device: (Reg, i16)) {
    asm.load(B2, R1, R7, ETHERTYPE).jump(
        If::Not,
        R1,
        i32::from(ethertype(layout.family).to_be()),
        "other",
    );
    if layout.family == Family::V4 {
        asm.load(B1, R1, R7, IP)
            .jump(If::Not, R1, VERSION_4_NO_OPTIONS, "other")
            .load(B2, R1, R7, FRAGMENT)
            .jump(If::Any, R1, i32::from(MORE_OR_OFFSET.to_be()), "other");
    }
    copy(asm, (R10, to), (R7, layout.source), layout.device());
    asm.load(B4, R2, device.0, device.1)
        .load(B1, R3, R7, layout.protocol)
        .jump(If::Equal, R3, TCP, "tcp")
        .jump(If::Not, R3, UDP, "other")
        .alu(Alu::Or, R2, UDP_BIT)
        .mov(R9, 0)
        .go("read")
        .label("tcp")
        .address(R1, R7, layout.tcp_flags() + 1)
        .jump(If::Greater, R1, R8, "other")
        .load(B1, R9, R7, layout.tcp_flags())
        .alu(Alu::And, R9, FIN | SYN | RST)
        .label("read")
        .store(B4, R10, to + layout.device(), R2);
}

/// Copies a multiple of four bytes, by `R1`.
fn copy(asm: &mut Asm, to: (Reg, i16), from: (Reg, i16), length: i16) {
    for at in (0..length).step_by(4) {
        asm.load(B4, R1, from.0, from.1 + at).store(B4, to.0, to.1 + at, R1);
    }
}

/// The same for a multiple of eight bytes, aligned.
fn copy_words(asm: &mut Asm, to: (Reg, i16), from: (Reg, i16), length: i16) {
    for at in (0..length).step_by(8) {
        asm.load(B8, R1, from.0, from.1 + at).store(B8, to.0, to.1 + at, R1);
    }
}

/// Copies the addresses and ports of a tuple on the stack, with source and destination swapped. Uses `R1`.
fn copy_reversed(asm: &mut Asm, layout: Layout, to: i16, from: i16) {
    let address = layout.addresses / 2;
    for (end, other) in [(0, 1), (1, 0)] {
        copy(asm, (R10, to + end * address), (R10, from + other * address), address);
        asm.load(B2, R1, R10, from + layout.addresses + 2 * other);
        asm.store(B2, R10, to + layout.addresses + 2 * end, R1);
    }
}

/// Jumps unless a multiple of four bytes is the same in both places. By `R1` and `R2`.
fn unless_equal(asm: &mut Asm, a: (Reg, i16), b: (Reg, i16), length: i16, label: &'static str) {
    for at in (0..length).step_by(4) {
        asm.load(B4, R1, a.0, a.1 + at).load(B4, R2, b.0, b.1 + at).jump(If::Not, R1, R2, label);
    }
}

/// `R0` becomes a hash of these bytes of the stack. By `R1` and `R2`.
fn hash(asm: &mut Asm, from: i16, length: i16) {
    /// 2 to the power of 64, divided by the golden ratio.
    const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;
    asm.number(R2, FACTOR).mov(R0, R2);
    for at in (0..length).step_by(8) {
        // A product carries changes upwards only.
        asm.mov(R1, R0).alu(Alu::Shr, R1, 32).alu(Alu::Xor, R0, R1);
        asm.load(B8, R1, R10, from + at).alu(Alu::Xor, R0, R1).alu(Alu::Mul, R0, R2);
    }
}

/// `R8` becomes the value of the array whose index is in `R0`.
fn look_up(asm: &mut Asm, map: i32, missing: &'static str) {
    asm.store(B4, R10, AT_INDEX, R0)
        .map(R1, map)
        .address(R2, R10, AT_INDEX)
        .call(MAP_LOOKUP)
        .jump(If::Equal, R0, 0, missing)
        .mov(R8, R0);
}

/// `R8` becomes the place in the table for the key at `key` on the stack.
fn find_place(asm: &mut Asm, maps: Maps, layout: Layout, key: i16) {
    hash(asm, key, layout.tuple());
    asm.alu(Alu::Shr, R0, 64 - TABLE_BITS);
    look_up(asm, maps.flows, "ordinary");
}

/// Goes to "ordinary" unless what was learned at the time in `R9` counts.
fn unless_valid(asm: &mut Asm, maps: Maps) {
    asm.map_value(R1, maps.state)
        .load(B8, R2, R1, State::Since as i16)
        .jump(If::AtLeast, R2, R9, "ordinary")
        .load(B8, R2, R1, State::Until as i16)
        .jump(If::Greater, R9, R2, "ordinary");
}

/// Jumps by how the age of the time in `R0` compares with `age`. By `R1` and `R2`.
fn jump_by_age(asm: &mut Asm, when: If, age: Duration, label: &'static str) {
    asm.load(B8, R1, R10, AT_NOW).alu(Alu::Sub, R1, R0).number(R2, nanoseconds(age));
    asm.jump(when, R1, R2, label);
}
