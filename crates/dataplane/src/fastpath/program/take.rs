//! The program for packets that come in from a pod or from a tunnel.

use weft_host::linux;
use weft_proto::Family;
use weft_proto::names::VNI;

use super::{
    ARRIVAL_KEY, AT, AT_NOW, AT_REST, COARSE_TIME, DATA_END, DEVICE, LENGTH, Maps, NEXT, SEGMENT,
    SYN, TUNNEL_OVER_IPV6, UDP, UDP_HEADER, copy, copy_words, encapsulate, find_frame, find_place,
    hash, jump_by_age, look_up, read_tuple, unless_equal, unless_valid,
};
use crate::apply::HOP_LIMIT;
use crate::fastpath::asm::Size::{B1, B2, B4, B8};
use crate::fastpath::asm::{Alu, Asm, If, R0, R1, R2, R3, R4, R5, R6, R7, R8, R9, R10};
use crate::fastpath::layout::{CHECKSUM, ETHERTYPE, FRAGMENT, FRESH, IP, Layout, State, Way};

/// Functions of the kernel.
const STORE_BYTES: i32 = 9;
const SET_TUNNEL_KEY: i32 = 21;
pub(super) const REDIRECT: i32 = 23;
const CHANGE_TYPE: i32 = 32;
const REDIRECT_BY_ROUTE: i32 = 152;
const REDIRECT_PEER: i32 = 155;

/// A network card may have summed up all that follows the frame's header. With IPv4 the header's own
/// checksum keeps that sum right; with IPv6 it needs this flag.
const RECOMPUTE_CHECKSUM: i32 = 1;

/// The program.
pub(in crate::fastpath) fn take(maps: Maps, layout: Layout, vxlan_port: u16) -> Vec<[u8; 8]> {
    let asm = &mut Asm::default();
    asm.mov(R6, R1);
    find_frame(asm, layout.ports() + UDP_HEADER, "other");
    read_tuple(asm, layout, AT, (R6, DEVICE));
    find_place(asm, maps, layout, AT);
    unless_equal(asm, (R10, AT), (R8, 0), layout.tuple(), "ordinary");
    asm.jump(If::Not, R9, 0, "turn");
    read_entry(asm, maps, layout);
    asm.load(B1, R9, R7, layout.hop_limit).jump(If::Less, R9, 2, "ordinary");
    unless_fitting(asm, maps, layout);
    asm.label("fits");
    forward(asm, layout);
    send(asm, maps, layout, vxlan_port);
    // A connection begins or ends. The next one with these ports may lead elsewhere, or be forbidden.
    asm.label("turn")
        .mov(R1, 0)
        .store(B8, R8, layout.learned(), R1)
        .alu(Alu::And, R9, SYN)
        .jump(If::Equal, R9, 0, "ordinary")
        .store(B8, R8, layout.bytes(), R1);
    asm.label("ordinary").mov(R0, 0);
    look_up(asm, maps.arrival, "next");
    copy(asm, (R8, 0), (R7, IP), 4);
    copy(asm, (R8, 4), (R7, layout.ports() + 4), 4);
    copy_words(asm, (R8, ARRIVAL_KEY), (R10, AT), layout.tuple());
    asm.go("next");
    // Put together from fragments, it must not be taken for the packet before.
    asm.label("other").mov(R0, 0);
    look_up(asm, maps.arrival, "next");
    asm.mov(R1, 0).store(B4, R8, ARRIVAL_KEY + layout.device(), R1);
    asm.label("next").exit(NEXT).build()
}

/// Completes the entry on the stack from `R8`, and notes the time. One that does not count goes to
/// "ordinary".
pub(super) fn read_entry(asm: &mut Asm, maps: Maps, layout: Layout) {
    let rest = layout.tuple();
    copy_words(asm, (R10, AT + rest), (R8, rest), layout.outer() - rest);
    hash(asm, AT, layout.check());
    asm.load(B8, R1, R10, AT + layout.check()).jump(If::Not, R0, R1, "ordinary");
    asm.load(B8, R9, R10, AT + layout.learned());
    unless_valid(asm, maps);
    asm.call(COARSE_TIME).store(B8, R10, AT_NOW, R0).mov(R0, R9);
    jump_by_age(asm, If::Greater, FRESH, "ordinary");
}

/// Counts the packet for the entry in `R8`, and changes it as the ordinary way would. `R9`: its hop limit.
pub(super) fn forward(asm: &mut Asm, layout: Layout) {
    asm.load(B4, R1, R6, LENGTH).alu(Alu::Sub, R1, i32::from(IP));
    asm.atomic_add(R8, layout.bytes(), R1);
    rewrite(asm, layout);
}

/// Packets above the MTU of the tunnel, or of the pods, take the slow path, which fragments them or
/// answers with ICMP "too big".
/// (The kernel's own function for this is for programs under the GPL only.)
fn unless_fitting(asm: &mut Asm, maps: Maps, layout: Layout) {
    asm.map_value(R2, maps.state)
        .load(B8, R5, R2, State::PodMtu as i16)
        .load(B4, R1, R10, AT + layout.way())
        .jump(If::Equal, R1, Way::Pod as i32, "mtu")
        .load(B8, R5, R2, State::Mtu as i16)
        .label("mtu")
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

/// Writes bytes from the stack into the frame. By a call, since that copies no packet whose data
/// another holds too, as TCP does with all.
pub(super) fn store(asm: &mut Asm, to: i16, from: i16, length: i16, flags: i32) {
    asm.mov(R1, R6)
        .mov(R2, i32::from(to))
        .address(R3, R10, from)
        .mov(R4, i32::from(length))
        .mov(R5, flags)
        .call(STORE_BYTES);
}

/// The header as a router leaves it: the MACs of the entry, and one hop less than `R9`.
fn rewrite(asm: &mut Asm, layout: Layout) {
    asm.alu(Alu::Sub, R9, 1)
        .store(B1, R10, AT_REST + layout.hop_limit, R9)
        .load(B1, R1, R7, layout.protocol)
        .store(B1, R10, AT_REST + layout.protocol, R1);
    if layout.family == Family::V6 {
        store(asm, 0, AT + layout.macs(), ETHERTYPE, 0);
        return store(asm, layout.protocol, AT_REST + layout.protocol, 2, RECOMPUTE_CHECKSUM);
    }
    copy(asm, (R10, AT_REST), (R10, AT + layout.macs()), ETHERTYPE);
    copy(asm, (R10, AT_REST + ETHERTYPE), (R7, ETHERTYPE), 8);
    asm.load(B2, R1, R7, FRAGMENT).store(B2, R10, AT_REST + FRAGMENT, R1);
    // RFC 1141: the sum grows by what the time to live lost.
    asm.load(B2, R1, R7, CHECKSUM)
        .alu(Alu::Add, R1, i32::from(0x0100_u16.to_be()))
        .jump(If::Less, R1, 0xffff, "summed")
        .alu(Alu::Add, R1, 1)
        .label("summed")
        .store(B2, R10, AT_REST + CHECKSUM, R1);
    store(asm, 0, AT_REST, layout.source, 0);
}

/// Ends the program: the packet goes the way of the entry.
fn send(asm: &mut Asm, maps: Maps, layout: Layout, vxlan_port: u16) {
    asm.load(B4, R9, R10, AT + layout.way())
        .jump(If::Equal, R9, Way::Pod as i32, "pod")
        .jump(If::Equal, R9, Way::Routed as i32, "routed")
        .jump(If::Equal, R9, Way::Tunnel6 as i32, "device");
    encapsulate::send(asm, maps, layout, vxlan_port);
    asm.label("device");
    set_tunnel_key(asm, layout);
    redirect(asm, layout, REDIRECT);
    asm.label("routed");
    redirect(asm, layout, REDIRECT_BY_ROUTE);
    asm.label("pod").load(B8, R1, R10, AT_NOW).store(B8, R8, layout.passed(), R1);
    deliver(asm, layout);
}

/// Ends the program: the packet goes to the pod of the entry.
pub(super) fn deliver(asm: &mut Asm, layout: Layout) {
    const TO_THIS_HOST: i32 = 0;
    asm.mov(R1, R6).mov(R2, TO_THIS_HOST).call(CHANGE_TYPE);
    // Before Linux 6.7 a pod's interface does not count what it gets so, and the kubelet's metrics
    // would show no traffic.
    redirect(asm, layout, if linux::version() >= [6, 7, 0] { REDIRECT_PEER } else { REDIRECT });
}

fn redirect(asm: &mut Asm, layout: Layout, function: i32) {
    asm.load(B4, R1, R10, AT + layout.tuple() + layout.device());
    asm.mov(R2, 0).mov(R3, 0).mov(R4, 0).call(function).end();
}

/// The tunnel of the entry, whose way is in `R9`, as the routes have it.
fn set_tunnel_key(asm: &mut Asm, layout: Layout) {
    /// `struct bpf_tunnel_key` up to the label.
    const SIZE: i32 = 28;
    const NO_UDP_CHECKSUM: i32 = 2;
    copy(asm, (R10, AT_REST + 4), (R10, AT + layout.remote()), 16);
    asm.mov(R1, VNI.cast_signed()).store(B4, R10, AT_REST, R1);
    asm.mov(R1, 0).store(B4, R10, AT_REST + 20, R1).store(B4, R10, AT_REST + 24, R1);
    asm.mov(R1, i32::from(HOP_LIMIT))
        .store(B1, R10, AT_REST + 21, R1)
        .mov(R4, NO_UDP_CHECKSUM)
        .jump(If::Equal, R9, Way::Tunnel4 as i32, "keyed")
        // There UDP needs its checksum.
        .mov(R4, TUNNEL_OVER_IPV6)
        .label("keyed")
        .mov(R1, R6)
        .address(R2, R10, AT_REST)
        .mov(R3, SIZE)
        .call(SET_TUNNEL_KEY);
}
