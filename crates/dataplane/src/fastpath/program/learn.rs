//! The program for packets that leave to a pod or into a tunnel.

use weft_proto::names::VNI;

use super::{
    ARRIVAL_KEY, AT, AT_REST, COARSE_TIME, DEVICE, INCOMING_DEVICE, MARK, Maps, NEXT, PRIORITY,
    Side, TUNNEL_OVER_IPV6, UDP_HEADER, copy, copy_reversed, copy_words, find_frame, find_place,
    hash, look_up, read_tuple, unless_equal, unless_valid,
};
use crate::fastpath::asm::Size::{B4, B8};
use crate::fastpath::asm::{Alu, Asm, If, R0, R1, R2, R3, R4, R6, R7, R8, R9, R10};
use crate::fastpath::layout::{ETHERTYPE, FRESH, IP, Layout, State, Way, nanoseconds};
use crate::firewall::fast_path::LEARN_PRIORITY;

/// The program.
pub(in crate::fastpath) fn learn(maps: Maps, layout: Layout, side: Side) -> Vec<[u8; 8]> {
    let asm = &mut Asm::default();
    let leaving = AT + layout.tuple();
    let signal = LEARN_PRIORITY.cast_signed();
    asm.mov(R6, R1)
        .load(B4, R0, R6, PRIORITY)
        .jump(If::Not, R0, signal, "parse")
        .mov(R1, 0)
        .store(B4, R6, PRIORITY, R1)
        .label("parse");
    find_frame(asm, layout.ports() + UDP_HEADER, "other");
    read_tuple(asm, layout, leaving, (R6, INCOMING_DEVICE));
    asm.jump(If::Not, R9, 0, "state change").jump(If::Not, R0, signal, "ordinary");
    // The fast path would lose a mark that another program has set.
    asm.load(B4, R1, R6, MARK).jump(If::Not, R1, 0, "ordinary");
    read_arrival(asm, maps, layout);
    copy(asm, (R10, leaving + layout.device()), (R6, DEVICE), 4);
    copy(asm, (R10, AT + layout.macs()), (R7, 0), ETHERTYPE);
    asm.mov(R9, 0).store(B8, R10, AT + layout.remote(), R9).store(
        B8,
        R10,
        AT + layout.remote() + 8,
        R9,
    );
    match side {
        Side::Pod => drop(asm.mov(R9, Way::Pod as i32)),
        Side::Tunnel => read_tunnel(asm, layout),
    }
    // Not while something changes: the packet may have been judged before.
    asm.store(B4, R10, AT + layout.way(), R9).call(COARSE_TIME).mov(R9, R0);
    unless_valid(asm, maps);
    asm.store(B8, R10, AT + layout.learned(), R9);
    write_entry(asm, maps, layout);
    asm.go("ordinary").label("state change");
    invalidate_reverse_flow(asm, maps, layout);
    asm.label("other").label("ordinary").exit(NEXT).build()
}

/// Sends the answer to a SYN, FIN or RST through the slow path. Conntrack must see it: without the ACK
/// of a FIN, a half-closed connection stays in `FIN_WAIT` and expires early.
fn invalidate_reverse_flow(asm: &mut Asm, maps: Maps, layout: Layout) {
    copy_reversed(asm, layout, AT, AT + layout.tuple());
    copy(asm, (R10, AT + layout.device()), (R6, DEVICE), 4);
    find_place(asm, maps, layout, AT);
    unless_equal(asm, (R10, AT), (R8, 0), layout.tuple(), "ordinary");
    asm.mov(R1, 0).store(B8, R8, layout.learned(), R1);
}

/// The key is that of the last arrival. If that was another packet, as after a queue, or if a rule has
/// changed more than `take` would, it goes to "ordinary".
fn read_arrival(asm: &mut Asm, maps: Maps, layout: Layout) {
    let leaving = AT + layout.tuple();
    asm.mov(R0, 0);
    look_up(asm, maps.arrival, "ordinary");
    copy_words(asm, (R10, AT), (R8, ARRIVAL_KEY), layout.tuple());
    unless_equal(asm, (R8, 0), (R7, IP), 4, "ordinary");
    unless_equal(asm, (R8, 4), (R7, layout.ports() + 4), 4, "ordinary");
    unless_equal(asm, (R10, AT), (R10, leaving), layout.tuple(), "ordinary");
}

/// `R9` becomes the way into the packet's tunnel, and the entry gets its other end.
fn read_tunnel(asm: &mut Asm, layout: Layout) {
    const GET_TUNNEL_KEY: i32 = 20;
    /// `struct bpf_tunnel_key`, and the other end of a tunnel within.
    const SIZE: i32 = 44;
    const OTHER_END: i16 = 28;
    // For a loader without CAP_PERFMON, some kernels do not see that the call writes there.
    asm.mov(R1, 0);
    (0..48).step_by(8).for_each(|at| _ = asm.store(B8, R10, AT_REST + at, R1));
    // The kernel tells only who asks for the right family.
    for (way, flags) in [(Way::Tunnel4, 0), (Way::Tunnel6, TUNNEL_OVER_IPV6)] {
        asm.mov(R9, way as i32)
            .mov(R1, R6)
            .address(R2, R10, AT_REST)
            .mov(R3, SIZE)
            .mov(R4, flags)
            .call(GET_TUNNEL_KEY)
            .jump(If::Equal, R0, 0, "told");
    }
    // Linux before 5.19 does not tell the other end at all.
    asm.go("routed").label("told");
    copy(asm, (R10, AT + layout.remote()), (R10, AT_REST + OTHER_END), 16);
    // Packets on a detour have another identifier than `take` would give them.
    asm.load(B4, R1, R10, AT_REST)
        .jump(If::Equal, R1, VNI.cast_signed(), "way")
        .label("routed")
        .mov(R9, Way::Routed as i32)
        .label("way");
}

/// Puts the entry, which is learned at the time in `R9`, in the table, unless another flow uses its
/// place.
fn write_entry(asm: &mut Asm, maps: Maps, layout: Layout) {
    find_place(asm, maps, layout, AT);
    unless_equal(asm, (R10, AT), (R8, 0), layout.tuple(), "another");
    asm.go("write")
        .label("another")
        .load(B8, R1, R8, layout.learned())
        .number(R2, 2 * nanoseconds(FRESH))
        .alu(Alu::Add, R1, R2)
        .jump(If::Greater, R1, R9, "ordinary")
        .mov(R1, 0)
        .store(B8, R8, layout.bytes(), R1)
        .label("write");
    hash(asm, AT, layout.check());
    copy_words(asm, (R8, 0), (R10, AT), layout.check());
    asm.store(B8, R8, layout.check(), R0).map_value(R1, maps.state);
    asm.store(B8, R1, State::Learned as i16, R9);
}
