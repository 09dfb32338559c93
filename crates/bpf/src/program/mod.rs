//! Generates the eBPF programs of the fast path. Each program handles one IP family.
//!
//! `forward` (named `weft_take` in the kernel) runs at ingress from a pod or the tunnel, and
//! redirects the packets of known flows to their destination. `learn` runs at egress on the slow
//! path, and adds the flow to the table if one of weft's nftables rules has selected the packet.
//! Both let any other packet continue as if there were no program.
//!
//! A rule on the slow path may modify a packet in a way that `forward` would not reproduce. So
//! `forward` keeps a per-CPU *arrival record* with the key of the last packet that it passed to the
//! slow path, and `learn` compares the outgoing packet with that record.
//!
//! Two more programs run on the uplink, and let small packets bypass the VXLAN device as well: see
//! the modules `encapsulate` and `decapsulate`.
//!
//! In all programs, `R6` points to the `__sk_buff`, `R7` points to the first byte of the frame, and
//! a flow entry is kept on the stack.

mod decapsulate;
mod encapsulate;
mod forward;
mod learn;

use std::time::Duration;

use weft_proto::Family;

pub(super) use self::decapsulate::decapsulate;
pub(super) use self::encapsulate::learn_outer;
pub(super) use self::forward::forward;
pub(super) use self::learn::learn;
use super::asm::Size::{B1, B2, B4, B8};
use super::asm::{Alu, Asm, If, R0, R1, R2, R3, R6, R7, R8, R9, R10, Reg};
use super::layout::{
    ETHERTYPE_OFFSET, IP_FRAG_OFFSET, IP_OFFSET, Layout, StateField, TABLE_BITS, UDP_BIT,
    ethertype, nanoseconds,
};

/// Field offsets in `struct __sk_buff`.
const SKB_LEN: i16 = 0;
const SKB_PKT_TYPE: i16 = 4;
const SKB_MARK: i16 = 8;
const SKB_VLAN_PRESENT: i16 = 20;
const SKB_PRIORITY: i16 = 32;
const SKB_INGRESS_IFINDEX: i16 = 36;
const SKB_IFINDEX: i16 = 40;
const SKB_DATA: i16 = 76;
const SKB_DATA_END: i16 = 80;
const SKB_GSO_SIZE: i16 = 176;

const VERSION_4_NO_OPTIONS: i32 = 0x45;
const IP_MF_OR_OFFSET: u16 = 0x3fff;
const UDP_HLEN: i16 = 8;
const TCP: i32 = 6;
const UDP: i32 = 17;
const FIN: i32 = 1;
const SYN: i32 = 2;
const RST: i32 = 4;

/// BPF helper numbers.
const BPF_MAP_LOOKUP_ELEM: i32 = 1;
const BPF_SKB_ADJUST_ROOM: i32 = 50;
const BPF_KTIME_GET_COARSE_NS: i32 = 160;

/// The verdict that lets the packet continue to the next filter or the network stack.
const TC_ACT_UNSPEC: i32 = -1;
/// Makes [`BPF_SKB_ADJUST_ROOM`] add or remove bytes after the Ethernet header.
const BPF_ADJ_ROOM_MAC: i32 = 1;
const BPF_F_TUNINFO_IPV6: i32 = 1;

/// Offset of the flow entry from the eBPF frame pointer. Below it on the stack are the current
/// time, a map index, and 72 scratch bytes for headers or a tunnel key.
const STACK_ENTRY: i16 = -Layout::of(Family::V6).bytes();
const STACK_NOW: i16 = STACK_ENTRY - 8;
const STACK_INDEX: i16 = STACK_NOW - 8;
const STACK_SCRATCH: i16 = STACK_INDEX - 72;

/// Offset of the flow key in the per-CPU arrival record, which describes the last packet that
/// `forward` passed to the slow path. The key follows the first four bytes of the IP header and the
/// four bytes after the ports, which distinguish the packet from others of its flow and show
/// whether a rule has changed its traffic class.
const ARRIVAL_KEY: i16 = 8;
/// Offset of the CPU's *departure record*, which describes the last packet that `forward` passed to
/// the VXLAN device. It follows the arrival record. See `encapsulate`.
const DEPARTURE: i16 = ARRIVAL_KEY + Layout::of(Family::V6).tuple_len();
pub(super) const ARRIVAL_SIZE: u32 = DEPARTURE as u32 + 24;

/// The indexes of the eBPF maps in the `Bundle` that is loaded with the programs.
#[derive(Debug, Clone, Copy)]
pub(super) struct Maps {
    pub(super) flows: i32,
    pub(super) state: i32,
    pub(super) arrival: i32,
}

/// The kind of egress device on which a flow is learned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Side {
    /// A pod's host-side veth.
    Pod,
    /// The VXLAN device.
    Tunnel,
}

/// Sets `R7` and `R8` to the start and end of the frame's linear data. Jumps to `label` if that is
/// shorter than `length`.
fn load_frame_bounds(asm: &mut Asm, length: i16, label: &'static str) {
    asm.load(B4, R7, R6, SKB_DATA).load(B4, R8, R6, SKB_DATA_END);
    asm.address(R1, R7, length).jump(If::Greater, R1, R8, label);
}

/// Parses the frame between `R7` and `R8`, and writes its tuple to stack offset `to`, with the
/// ifindex that is stored at `device`. Sets `R9` to the FIN, SYN and RST flags. Jumps to
/// "unsupported" unless the packet is unfragmented TCP or UDP without IP options.
fn read_tuple(asm: &mut Asm, layout: Layout, to: i16, device: (Reg, i16)) {
    asm.load(B2, R1, R7, ETHERTYPE_OFFSET).jump(
        If::NotEqual,
        R1,
        i32::from(ethertype(layout.family).to_be()),
        "unsupported",
    );
    if layout.family == Family::V4 {
        asm.load(B1, R1, R7, IP_OFFSET)
            .jump(If::NotEqual, R1, VERSION_4_NO_OPTIONS, "unsupported")
            .load(B2, R1, R7, IP_FRAG_OFFSET)
            .jump(If::AnyBit, R1, i32::from(IP_MF_OR_OFFSET.to_be()), "unsupported");
    }
    copy(asm, (R10, to), (R7, layout.source), layout.ifindex());
    asm.load(B4, R2, device.0, device.1)
        .load(B1, R3, R7, layout.protocol)
        .jump(If::Equal, R3, TCP, "tcp")
        .jump(If::NotEqual, R3, UDP, "unsupported")
        .alu(Alu::Or, R2, UDP_BIT)
        .mov(R9, 0)
        .goto("read")
        .label("tcp")
        .address(R1, R7, layout.tcp_flags() + 1)
        .jump(If::Greater, R1, R8, "unsupported")
        .load(B1, R9, R7, layout.tcp_flags())
        .alu(Alu::And, R9, FIN | SYN | RST)
        .label("read")
        .store(B4, R10, to + layout.ifindex(), R2);
}

/// Copies a multiple of four bytes. Clobbers `R1`.
fn copy(asm: &mut Asm, to: (Reg, i16), from: (Reg, i16), length: i16) {
    for at in (0..length).step_by(4) {
        asm.load(B4, R1, from.0, from.1 + at).store(B4, to.0, to.1 + at, R1);
    }
}

/// Copies an aligned multiple of eight bytes. Clobbers `R1`.
fn copy_words(asm: &mut Asm, to: (Reg, i16), from: (Reg, i16), length: i16) {
    for at in (0..length).step_by(8) {
        asm.load(B8, R1, from.0, from.1 + at).store(B8, to.0, to.1 + at, R1);
    }
}

/// Copies the addresses and ports of a tuple on the stack, with source and destination swapped.
/// Clobbers `R1`.
fn copy_reversed(asm: &mut Asm, layout: Layout, to: i16, from: i16) {
    let address = layout.addrs_len / 2;
    for (end, other) in [(0, 1), (1, 0)] {
        copy(asm, (R10, to + end * address), (R10, from + other * address), address);
        asm.load(B2, R1, R10, from + layout.addrs_len + 2 * other);
        asm.store(B2, R10, to + layout.addrs_len + 2 * end, R1);
    }
}

/// Jumps unless `a` and `b` are equal over `length`, a multiple of four. Clobbers `R1` and `R2`.
fn require_equal(asm: &mut Asm, a: (Reg, i16), b: (Reg, i16), length: i16, label: &'static str) {
    for at in (0..length).step_by(4) {
        asm.load(B4, R1, a.0, a.1 + at).load(B4, R2, b.0, b.1 + at).jump(
            If::NotEqual,
            R1,
            R2,
            label,
        );
    }
}

/// Sets `R0` to a hash of a range of the stack. Clobbers `R1` and `R2`.
fn hash(asm: &mut Asm, from: i16, length: i16) {
    /// 2^64 divided by the golden ratio.
    const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;
    asm.load_imm64(R2, FACTOR).mov(R0, R2);
    for at in (0..length).step_by(8) {
        // Multiplication only propagates changes to higher bits, so fold the high half down.
        asm.mov(R1, R0).alu(Alu::Shr, R1, 32).alu(Alu::Xor, R0, R1);
        asm.load(B8, R1, R10, from + at).alu(Alu::Xor, R0, R1).alu(Alu::Mul, R0, R2);
    }
}

/// Sets `R8` to the address of the array value whose index is in `R0`.
fn lookup_value(asm: &mut Asm, map: i32, missing: &'static str) {
    asm.store(B4, R10, STACK_INDEX, R0)
        .map(R1, map)
        .address(R2, R10, STACK_INDEX)
        .call(BPF_MAP_LOOKUP_ELEM)
        .jump(If::Equal, R0, 0, missing)
        .mov(R8, R0);
}

/// Sets `R8` to the flow table slot for the key at stack offset `key`.
fn lookup_slot(asm: &mut Asm, maps: Maps, layout: Layout, key: i16) {
    hash(asm, key, layout.tuple_len());
    asm.alu(Alu::Shr, R0, 64 - TABLE_BITS);
    lookup_value(asm, maps.flows, "slow_path");
}

/// Jumps to "slow_path" unless a flow that was learned at the time in `R9` is valid.
fn require_valid(asm: &mut Asm, maps: Maps) {
    asm.map_value(R1, maps.state)
        .load(B8, R2, R1, StateField::ValidFrom as i16)
        .jump(If::AtLeast, R2, R9, "slow_path")
        .load(B8, R2, R1, StateField::ValidUntil as i16)
        .jump(If::Greater, R9, R2, "slow_path");
}

/// Compares the age of the timestamp in `R0` with `age`, and jumps if `when` holds. Clobbers `R1`
/// and `R2`.
fn jump_by_age(asm: &mut Asm, when: If, age: Duration, label: &'static str) {
    asm.load(B8, R1, R10, STACK_NOW).alu(Alu::Sub, R1, R0).load_imm64(R2, nanoseconds(age));
    asm.jump(when, R1, R2, label);
}
