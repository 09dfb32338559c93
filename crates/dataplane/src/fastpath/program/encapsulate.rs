//! Small packets into the tunnel get their outer headers here, and go straight to the device between
//! the nodes.
//!
//! The headers are learned like all else. `take` hands a packet to the tunnel's device and leaves a
//! *departure* on its processor; [`learn_outer`] sees what has become of it. So nothing is learned where
//! the host encrypts, marks, drops or redirects the outer packets.

use weft_proto::Family;
use weft_proto::names::VNI;

use super::take::{REDIRECT, store};
use super::{
    AT, AT_INDEX, AT_NOW, AT_REST, BEHIND_MACS, CHANGE_ROOM, COARSE_TIME, DATA, DATA_END,
    DEPARTURE, DEVICE, LENGTH, MARK, Maps, NEXT, PRIORITY, SEGMENT, UDP, VERSION_4_NO_OPTIONS,
    copy, copy_words, find_frame, hash, jump_by_age, look_up,
};
use crate::apply::HOP_LIMIT;
use crate::fastpath::asm::Size::{self, B1, B2, B4, B8};
use crate::fastpath::asm::{Alu, Asm, If, R0, R1, R2, R3, R4, R6, R7, R8, R9, R10, Reg};
use crate::fastpath::layout::{
    CHECKSUM, ETHERTYPE, FRAGMENT, IP, Layout, OUTER, OUTER_FRESH, SMALL, State, ethertype,
};

/// Bytes of the outer frame.
const V4: Layout = Layout::of(Family::V4);
pub(super) const TOS: i16 = 15;
pub(super) const IP_LENGTH: i16 = 16;
const ID: i16 = 18;
pub(super) const SOURCE: i16 = V4.source;
pub(super) const DESTINATION: i16 = SOURCE + 4;
pub(super) const UDP_AT: i16 = V4.ports();
pub(super) const UDP_LENGTH: i16 = UDP_AT + 4;
pub(super) const UDP_CHECKSUM: i16 = V4.udp_checksum();
const VXLAN_AT: i16 = UDP_AT + 8;
/// The header of VXLAN: its flag, and the network.
const VXLAN_HEADER: [u32; 2] = [8 << 24, VNI << 8];

/// In [`Layout::outer`], after the MACs.
pub(super) const OUTER_SOURCE: i16 = 12;
const OUTER_DEVICE: i16 = 16;
const OUTER_PORT: i16 = 20;

/// A departure: the entry's `check` and index, the frame's length or 0 for none, and place and value of
/// its checksum of TCP or UDP.
const CHECK: i16 = DEPARTURE;
const INDEX: i16 = DEPARTURE + 8;
const FRAME: i16 = DEPARTURE + 12;
const SUM_AT: i16 = DEPARTURE + 16;
const SUM: i16 = DEPARTURE + 20;

/// On the stack, so that the IP header is aligned.
const HEADERS: i16 = AT_REST + 2;

const LOAD_BYTES: i32 = 26;
const RANDOM: i32 = 7;

/// The part of `take` that sends a packet for the entry in `R8`. What it does not send goes to "device".
pub(super) fn send(asm: &mut Asm, maps: Maps, layout: Layout, vxlan_port: u16) {
    /// The outer packet would have to copy these bits.
    const ECN: [i32; 2] = [0x03, 0x30];
    /// As the tunnel's device describes its packets to network cards: IPv4, UDP, and Ethernet of 14 bytes.
    const AS_TUNNEL: u64 = 1 << 1 | 1 << 4 | 1 << 6 | 14 << 56;
    asm.map_value(R1, maps.state).load(B8, R1, R1, State::Tunnel as i16);
    asm.jump(If::Equal, R1, 0, "device")
        .load(B4, R1, R6, SEGMENT)
        .jump(If::Not, R1, 0, "device")
        .load(B4, R1, R6, LENGTH)
        .jump(If::Greater, R1, SMALL, "device")
        .load(B4, R7, R6, DATA)
        .load(B4, R2, R6, DATA_END)
        .address(R1, R7, layout.ports())
        .jump(If::Greater, R1, R2, "device")
        .load(B1, R1, R7, TOS)
        .jump(If::Any, R1, ECN[usize::from(layout.family.is_ipv6())], "device");
    read_outer(asm, layout, AT + layout.check());
    jump_by_age(asm, If::Greater, OUTER_FRESH, "depart");
    // It fails for what is in a tunnel of the pod's already, and changes nothing then.
    asm.mov(R1, R6)
        .mov(R2, i32::from(OUTER))
        .mov(R3, BEHIND_MACS)
        .number(R4, AS_TUNNEL)
        .call(CHANGE_ROOM);
    asm.jump(If::Not, R0, 0, "device");
    write_headers(asm, layout, vxlan_port);
    store(asm, 0, HEADERS, OUTER + IP, 0);
    asm.load(B4, R1, R10, AT + layout.outer() + OUTER_DEVICE).mov(R2, 0).call(REDIRECT).end();
    asm.label("depart");
    note_departure(asm, maps, layout);
}

/// Copies `outer` of the entry in `R8` to the stack, behind its `check`, which is at `check`. `R0`
/// becomes the time when it was learned.
pub(super) fn read_outer(asm: &mut Asm, layout: Layout, check: i16) {
    copy_words(asm, (R10, check + 8), (R8, layout.outer()), layout.passed() - layout.outer());
    hash(asm, check, layout.passed() - layout.check());
    asm.load(B8, R1, R8, layout.passed()).alu(Alu::Xor, R0, R1);
}

/// The outer headers and the inner frame's, on the stack.
fn write_headers(asm: &mut Asm, layout: Layout, vxlan_port: u16) {
    let outer = AT + layout.outer();
    for (frame, macs, family) in
        [(0, outer, Family::V4), (OUTER, AT + layout.macs(), layout.family)]
    {
        for at in (0..ETHERTYPE).step_by(2) {
            asm.load(B2, R1, R10, macs + at).store(B2, R10, HEADERS + frame + at, R1);
        }
        asm.store_number(B2, R10, HEADERS + frame + ETHERTYPE, ethertype(family).to_be().into());
    }
    // A router may have to split it.
    asm.call(RANDOM).store(B2, R10, HEADERS + ID, R0);
    for (at, size, number) in constants(vxlan_port) {
        asm.store_number(size, R10, HEADERS + at, number);
    }
    for (at, before) in [(IP_LENGTH, IP), (UDP_LENGTH, UDP_AT)] {
        length_behind(asm, R1, before);
        asm.store(B2, R10, HEADERS + at, R1);
    }
    copy(asm, (R10, HEADERS + SOURCE), (R10, outer + OUTER_SOURCE), 4);
    // The key of a tunnel has it in the host's order.
    asm.load(B4, R1, R10, AT + layout.remote());
    asm.network_order(R1, 32).store(B4, R10, HEADERS + DESTINATION, R1);
    asm.load(B2, R1, R10, outer + OUTER_PORT).store(B2, R10, HEADERS + UDP_AT, R1);
    asm.store_number(B2, R10, HEADERS + CHECKSUM, 0).mov(R0, 0);
    for at in (IP..UDP_AT).step_by(2) {
        asm.load(B2, R1, R10, HEADERS + at).alu(Alu::Add, R0, R1);
    }
    for _ in 0..2 {
        asm.mov(R1, R0).alu(Alu::Shr, R1, 16).alu(Alu::And, R0, 0xffff).alu(Alu::Add, R0, R1);
    }
    asm.alu(Alu::Xor, R0, 0xffff).store(B2, R10, HEADERS + CHECKSUM, R0);
}

/// A field of a frame, and its value as the processor reads it.
pub(super) type Field = (i16, Size, i32);

/// By these a packet is one of our tunnels.
pub(super) fn marks_of_tunnel(vxlan_port: u16) -> [Field; 6] {
    [
        (V4.protocol, B1, UDP),
        (UDP_AT + 2, B2, vxlan_port.to_be().into()),
        (ETHERTYPE, B2, ethertype(Family::V4).to_be().into()),
        (IP, B1, VERSION_4_NO_OPTIONS),
        (VXLAN_AT, B4, VXLAN_HEADER[0].to_be().cast_signed()),
        (VXLAN_AT + 4, B4, VXLAN_HEADER[1].to_be().cast_signed()),
    ]
}

/// What is the same in all outer headers that are written here.
fn constants(vxlan_port: u16) -> impl Iterator<Item = Field> {
    let hops = (V4.hop_limit, B1, HOP_LIMIT.into());
    let more = [(TOS, B1, 0), (FRAGMENT, B2, 0), hops, (UDP_CHECKSUM, B2, 0)];
    marks_of_tunnel(vxlan_port).into_iter().chain(more)
}

/// Jumps unless the frame in `R7` has these. By `R1` and `R2`.
pub(super) fn unless_fields(
    asm: &mut Asm,
    fields: impl IntoIterator<Item = Field>,
    label: &'static str,
) {
    for (at, size, number) in fields {
        // A number in a comparison would be extended by its sign.
        asm.load(size, R1, R7, at).number(R2, number.cast_unsigned().into());
        asm.jump(If::Not, R1, R2, label);
    }
}

/// The bytes of the packet behind its first ones, as a field of a header.
pub(super) fn length_behind(asm: &mut Asm, to: Reg, first: i16) {
    asm.load(B4, to, R6, LENGTH).alu(Alu::Sub, to, i32::from(first)).network_order(to, 16);
}

/// For the entry that was looked up last.
fn note_departure(asm: &mut Asm, maps: Maps, layout: Layout) {
    asm.load(B1, R2, R7, layout.protocol)
        .mov(R7, i32::from(layout.udp_checksum()))
        .jump(If::Equal, R2, UDP, "sum")
        .mov(R7, i32::from(layout.tcp_checksum()))
        .label("sum");
    load_sum(asm, R7, "device");
    copy(asm, (R10, AT_REST + 4), (R10, AT_INDEX), 4);
    asm.mov(R0, 0);
    look_up(asm, maps.arrival, "device");
    copy_words(asm, (R8, CHECK), (R10, AT + layout.check()), 8);
    copy(asm, (R8, INDEX), (R10, AT_REST + 4), 4);
    copy(asm, (R8, FRAME), (R6, LENGTH), 4);
    asm.store(B4, R8, SUM_AT, R7).load(B2, R1, R10, AT_REST).store(B2, R8, SUM, R1);
}

/// Puts the two bytes of the packet at this place on the stack, at `AT_REST`.
fn load_sum(asm: &mut Asm, place: Reg, missing: &'static str) {
    asm.store_number(B8, R10, AT_REST, 0).mov(R2, place).mov(R1, R6).address(R3, R10, AT_REST);
    asm.mov(R4, 2).call(LOAD_BYTES).jump(If::Not, R0, 0, missing);
}

/// The program for packets that leave by the device between the nodes.
pub(in crate::fastpath) fn learn_outer(
    maps: Maps,
    layout: Layout,
    vxlan_port: u16,
) -> Vec<[u8; 8]> {
    let asm = &mut Asm::default();
    let outer = AT + layout.outer();
    asm.mov(R6, R1).mov(R0, 0);
    look_up(asm, maps.arrival, "next");
    asm.load(B4, R1, R8, FRAME)
        .jump(If::Equal, R1, 0, "next")
        .store_number(B4, R8, FRAME, 0)
        .alu(Alu::Add, R1, i32::from(OUTER))
        .load(B4, R2, R6, LENGTH)
        .jump(If::Not, R1, R2, "next");
    // Where a network card gets the checksum wrong, people have the tunnel's device compute it. Then
    // it has changed, and packets must go on passing that device.
    asm.load(B4, R9, R8, SUM_AT).alu(Alu::Add, R9, i32::from(OUTER));
    load_sum(asm, R9, "next");
    asm.load(B2, R1, R10, AT_REST).load(B2, R2, R8, SUM).jump(If::Not, R1, R2, "next");
    copy_words(asm, (R10, AT + layout.check()), (R8, CHECK), 8);
    asm.load(B4, R9, R8, INDEX);
    for field in [MARK, PRIORITY] {
        asm.load(B4, R1, R6, field).jump(If::Not, R1, 0, "next");
    }
    find_frame(asm, OUTER, "next");
    unless_fields(asm, constants(vxlan_port), "next");
    asm.mov(R0, R9);
    look_up(asm, maps.flows, "next");
    unless_remote(asm, layout, (R7, DESTINATION), "next");
    copy(asm, (R10, outer), (R7, 0), ETHERTYPE);
    copy(asm, (R10, outer + OUTER_SOURCE), (R7, SOURCE), 4);
    copy(asm, (R10, outer + OUTER_DEVICE), (R6, DEVICE), 4);
    asm.load(B2, R1, R7, UDP_AT).store(B2, R10, outer + OUTER_PORT, R1);
    asm.store_number(B2, R10, outer + OUTER_PORT + 2, 0);
    asm.call(COARSE_TIME).store(B8, R10, AT_NOW, R0);
    copy_words(asm, (R8, layout.outer()), (R10, outer), layout.passed() - layout.outer());
    hash(asm, AT + layout.check(), layout.passed() - layout.check());
    asm.load(B8, R1, R10, AT_NOW).alu(Alu::Xor, R0, R1).store(B8, R8, layout.passed(), R0);
    asm.label("next").exit(NEXT).build()
}

/// Jumps unless this address of a header is the other end of the tunnel of the entry in `R8`.
pub(super) fn unless_remote(
    asm: &mut Asm,
    layout: Layout,
    address: (Reg, i16),
    label: &'static str,
) {
    asm.load(B4, R1, R8, layout.remote()).network_order(R1, 32);
    asm.load(B4, R2, address.0, address.1).jump(If::Not, R1, R2, label);
}
