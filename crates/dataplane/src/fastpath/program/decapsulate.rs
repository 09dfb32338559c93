//! The program for packets that come in by the device between the nodes: small ones of a known flow lose
//! their outer headers here, and go straight to their pod.
//!
//! They pass neither the host's firewall nor its IPsec. So a packet of the flow must just have come
//! through both, and this one must come from where the flow's answers go in the clear.

use std::time::Duration;

use weft_proto::Family;

use super::encapsulate::{
    DESTINATION, IP_LENGTH, OUTER_SOURCE, SOURCE, TOS, UDP_AT, UDP_CHECKSUM, UDP_LENGTH,
    length_behind, marks_of_tunnel, read_outer, unless_fields, unless_remote,
};
use super::take::{deliver, forward, read_entry, store};
use super::{
    AT, AT_NOW, AT_REST, BEHIND_MACS, CHANGE_ROOM, HAS_VLAN, LENGTH, MARK, MORE_OR_OFFSET, Maps,
    NEXT, PACKET_TYPE, SEGMENT, UDP_HEADER, copy, copy_reversed, copy_words, find_frame,
    find_place, jump_by_age, read_tuple, unless_equal,
};
use crate::fastpath::asm::Size::{B1, B2, B4, B8};
use crate::fastpath::asm::{Alu, Asm, If, R0, R1, R2, R3, R4, R6, R7, R8, R9, R10};
use crate::fastpath::layout::{
    ETHERTYPE, FRAGMENT, IP, Layout, OUTER, OUTER_FRESH, SMALL, State, UDP_BIT, Way, ethertype,
};

/// After a packet that needs the tunnel's device, all of its flow pass that for so long: they would
/// overtake those that wait there.
const HOLD: Duration = Duration::from_secs(1);
/// The flow's answers have been seen to leave within this time.
const ANSWERED: Duration = Duration::from_secs(1);

/// On the stack: the outer source and destination; not 0 if the packet needs the tunnel's device; that
/// device; where the flow's entry is; and the key of its answers.
const AT_ENDS: i16 = AT_REST - 8;
const AT_NEEDS_DEVICE: i16 = AT_ENDS - 8;
const AT_TUNNEL: i16 = AT_NEEDS_DEVICE - 8;
const AT_PLACE: i16 = AT_TUNNEL - 8;
const AT_ANSWERS: i16 = AT_PLACE - Layout::of(Family::V6).tuple();

const PULL: i32 = 39;
const DROP: i32 = 2;

/// The program.
pub(in crate::fastpath) fn decapsulate(
    maps: Maps,
    layout: Layout,
    vxlan_port: u16,
) -> Vec<[u8; 8]> {
    let asm = &mut Asm::default();
    asm.mov(R6, R1).map_value(R1, maps.state).load(B8, R1, R1, State::Tunnel as i16);
    asm.jump(If::Equal, R1, 0, "ordinary").store(B4, R10, AT_TUNNEL, R1);
    find_headers(asm, layout, vxlan_port);
    judge_outer(asm);
    asm.alu(Alu::Add, R7, i32::from(OUTER));
    read_tuple(asm, layout, AT, (R10, AT_TUNNEL));
    asm.jump(If::Not, R9, 0, "ordinary");
    find_place(asm, maps, layout, AT);
    unless_equal(asm, (R10, AT), (R8, 0), layout.tuple(), "ordinary");
    read_entry(asm, maps, layout);
    asm.load(B4, R1, R10, AT + layout.way()).jump(If::Not, R1, Way::Pod as i32, "ordinary");
    asm.load(B8, R1, R10, AT_NEEDS_DEVICE).jump(If::Not, R1, 0, "hold");
    asm.load(B8, R0, R8, layout.outer());
    jump_by_age(asm, If::Less, HOLD, "ordinary");
    asm.load(B8, R0, R8, layout.passed());
    jump_by_age(asm, If::Greater, OUTER_FRESH, "ordinary");
    asm.load(B1, R9, R7, layout.hop_limit).jump(If::Less, R9, 2, "ordinary");
    asm.store(B8, R10, AT_PLACE, R8);
    unless_answered_there(asm, maps, layout);
    remove_outer(asm, layout);
    asm.load(B8, R8, R10, AT_PLACE);
    forward(asm, layout);
    deliver(asm, layout);
    asm.label("hold").load(B8, R1, R10, AT_NOW).store(B8, R8, layout.outer(), R1);
    asm.label("other").label("ordinary").exit(NEXT);
    asm.label("broken").exit(DROP).build()
}

/// `R7` and `R8` become the bounds of a packet of our tunnels, with the inner headers between them.
/// All others go to "ordinary", and most after a few instructions: these are all that the host gets.
fn find_headers(asm: &mut Asm, layout: Layout, vxlan_port: u16) {
    let inner = (OUTER + ETHERTYPE, B2, ethertype(layout.family).to_be().into());
    let ours = || marks_of_tunnel(vxlan_port).into_iter().chain([inner]);
    let [least, most] = [layout.ports() + UDP_HEADER, layout.tcp_flags() + 1].map(|at| OUTER + at);
    asm.load(B4, R9, R6, LENGTH).jump(If::Less, R9, i32::from(least), "ordinary");
    find_frame(asm, UDP_LENGTH, "pull");
    unless_fields(asm, ours().take(2), "ordinary");
    asm.address(R1, R7, most).jump(If::Greater, R1, R8, "pull").go("pulled");
    // Many drivers leave all but the first headers where programs cannot read.
    asm.label("pull").jump(If::Less, R9, i32::from(most), "all").mov(R9, i32::from(most));
    asm.label("all").mov(R1, R6).mov(R2, R9).call(PULL).label("pulled");
    find_frame(asm, least, "ordinary");
    unless_fields(asm, ours(), "ordinary");
}

/// Notes the outer addresses, and whether there is anything to the packet that the host's stack or the
/// tunnel's device would act upon.
fn judge_outer(asm: &mut Asm) {
    const ECN: i32 = 3;
    copy(asm, (R10, AT_ENDS), (R7, SOURCE), 8);
    asm.load(B2, R0, R7, UDP_CHECKSUM);
    for field in [PACKET_TYPE, MARK, HAS_VLAN, SEGMENT] {
        asm.load(B4, R1, R6, field).alu(Alu::Or, R0, R1);
    }
    for (at, size, bits) in [(TOS, B1, ECN), (FRAGMENT, B2, MORE_OR_OFFSET.to_be().into())] {
        asm.load(size, R1, R7, at).alu(Alu::And, R1, bits).alu(Alu::Or, R0, R1);
    }
    for (at, before) in [(IP_LENGTH, IP), (UDP_LENGTH, UDP_AT)] {
        length_behind(asm, R1, before);
        asm.load(B2, R2, R7, at).alu(Alu::Xor, R1, R2).alu(Alu::Or, R0, R1);
    }
    asm.load(B4, R1, R6, LENGTH).jump(If::Less, R1, SMALL + i32::from(OUTER) + 1, "small");
    asm.mov(R0, 1).label("small").store(B8, R10, AT_NEEDS_DEVICE, R0);
}

/// Goes to "ordinary" unless the flow's answers go to the outer source, from the outer destination.
fn unless_answered_there(asm: &mut Asm, maps: Maps, layout: Layout) {
    let leaving = AT + layout.tuple();
    copy_reversed(asm, layout, AT_ANSWERS, leaving);
    asm.load(B4, R1, R10, AT + layout.device()).alu(Alu::And, R1, UDP_BIT);
    asm.load(B4, R2, R10, leaving + layout.device()).alu(Alu::Or, R1, R2);
    asm.store(B4, R10, AT_ANSWERS + layout.device(), R1);
    find_place(asm, maps, layout, AT_ANSWERS);
    unless_equal(asm, (R10, AT_ANSWERS), (R8, 0), layout.tuple(), "ordinary");
    copy_words(asm, (R10, AT_REST), (R8, layout.check()), 8);
    read_outer(asm, layout, AT_REST);
    jump_by_age(asm, If::Greater, ANSWERED, "ordinary");
    unless_remote(asm, layout, (R10, AT_ENDS), "ordinary");
    let own = (R10, AT_REST + 8 + OUTER_SOURCE);
    unless_equal(asm, own, (R10, AT_ENDS + DESTINATION - SOURCE), 4, "ordinary");
}

/// `R7` becomes the first byte of what is left.
fn remove_outer(asm: &mut Asm, layout: Layout) {
    let inner = if layout.family == Family::V4 { 1 << 7 } else { 1 << 8 };
    asm.mov(R1, R6).mov(R2, -i32::from(OUTER)).mov(R3, BEHIND_MACS).mov(R4, inner);
    asm.call(CHANGE_ROOM).jump(If::Not, R0, 0, "ordinary");
    if layout.family == Family::V6 {
        asm.store_number(B2, R10, AT_REST, ethertype(layout.family).to_be().into());
        store(asm, ETHERTYPE, AT_REST, 2, 0);
    }
    find_frame(asm, layout.ports(), "broken");
}
