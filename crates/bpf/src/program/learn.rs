//! The egress program on pods' veths and on the VXLAN device, which learns flows from the slow
//! path.

use weft_proto::names::VNI;

use super::{
    ARRIVAL_KEY, BPF_F_TUNINFO_IPV6, BPF_KTIME_GET_COARSE_NS, Maps, SKB_IFINDEX,
    SKB_INGRESS_IFINDEX, SKB_MARK, SKB_PRIORITY, STACK_ENTRY, STACK_SCRATCH, Side, TC_ACT_UNSPEC,
    UDP_HLEN, copy, copy_reversed, copy_words, hash, load_frame_bounds, lookup_slot, lookup_value,
    read_tuple, require_equal, require_valid,
};
use crate::Config;
use crate::asm::Size::{B4, B8};
use crate::asm::{Alu, Asm, If, R0, R1, R2, R3, R4, R6, R7, R8, R9, R10};
use crate::layout::{
    ETHERTYPE_OFFSET, FLOW_TTL, IP_OFFSET, Layout, NextHop, StateField, nanoseconds,
};

/// Generates the egress program for pods' veths and the VXLAN device, which learns flows from
/// packets on the slow path.
pub(crate) fn learn(maps: Maps, layout: Layout, side: Side, config: Config) -> Vec<[u8; 8]> {
    let asm = &mut Asm::default();
    let egress_tuple = STACK_ENTRY + layout.tuple_len();
    let signal = config.learn_priority.cast_signed();
    asm.mov(R6, R1)
        .load(B4, R0, R6, SKB_PRIORITY)
        .jump(If::NotEqual, R0, signal, "parse")
        .mov(R1, 0)
        .store(B4, R6, SKB_PRIORITY, R1)
        .label("parse");
    load_frame_bounds(asm, layout.ports() + UDP_HLEN, "unsupported");
    read_tuple(asm, layout, egress_tuple, (R6, SKB_INGRESS_IFINDEX));
    asm.jump(If::NotEqual, R9, 0, "state_change").jump(If::NotEqual, R0, signal, "slow_path");
    // The fast path would lose a mark that another program has set.
    asm.load(B4, R1, R6, SKB_MARK).jump(If::NotEqual, R1, 0, "slow_path");
    read_arrival(asm, maps, layout);
    copy(asm, (R10, egress_tuple + layout.ifindex()), (R6, SKB_IFINDEX), 4);
    copy(asm, (R10, STACK_ENTRY + layout.macs()), (R7, 0), ETHERTYPE_OFFSET);
    asm.mov(R9, 0).store(B8, R10, STACK_ENTRY + layout.remote(), R9).store(
        B8,
        R10,
        STACK_ENTRY + layout.remote() + 8,
        R9,
    );
    match side {
        Side::Pod => drop(asm.mov(R9, NextHop::Pod as i32)),
        Side::Tunnel => read_tunnel(asm, layout),
    }
    // Do not learn right after a change, because the packet may have been handled before it.
    asm.store(B4, R10, STACK_ENTRY + layout.next_hop(), R9)
        .call(BPF_KTIME_GET_COARSE_NS)
        .mov(R9, R0);
    require_valid(asm, maps);
    asm.store(B8, R10, STACK_ENTRY + layout.learned_at(), R9);
    write_entry(asm, maps, layout);
    asm.goto("slow_path").label("state_change");
    invalidate_reverse_flow(asm, maps, layout);
    asm.label("unsupported").label("slow_path").exit(TC_ACT_UNSPEC).build()
}

/// Sends the reply to a SYN, FIN or RST through the slow path. Conntrack must see it: without the
/// ACK of a FIN, a half-closed connection stays in `FIN_WAIT` and expires early.
fn invalidate_reverse_flow(asm: &mut Asm, maps: Maps, layout: Layout) {
    copy_reversed(asm, layout, STACK_ENTRY, STACK_ENTRY + layout.tuple_len());
    copy(asm, (R10, STACK_ENTRY + layout.ifindex()), (R6, SKB_IFINDEX), 4);
    lookup_slot(asm, maps, layout, STACK_ENTRY);
    require_equal(asm, (R10, STACK_ENTRY), (R8, 0), layout.tuple_len(), "slow_path");
    asm.mov(R1, 0).store(B8, R8, layout.learned_at(), R1);
}

/// Takes the flow's key from the per-CPU arrival record, which describes the last packet that
/// `forward` passed to the slow path. Jumps to "slow_path" if the record is for another packet, as
/// after a queue, or if a rule has changed more than `forward` would.
fn read_arrival(asm: &mut Asm, maps: Maps, layout: Layout) {
    let egress_tuple = STACK_ENTRY + layout.tuple_len();
    asm.mov(R0, 0);
    lookup_value(asm, maps.arrival, "slow_path");
    copy_words(asm, (R10, STACK_ENTRY), (R8, ARRIVAL_KEY), layout.tuple_len());
    require_equal(asm, (R8, 0), (R7, IP_OFFSET), 4, "slow_path");
    require_equal(asm, (R8, 4), (R7, layout.ports() + 4), 4, "slow_path");
    require_equal(asm, (R10, STACK_ENTRY), (R10, egress_tuple), layout.tuple_len(), "slow_path");
}

/// Sets `R9` to the `NextHop` of a packet that enters the tunnel, and stores the remote endpoint in
/// the entry.
fn read_tunnel(asm: &mut Asm, layout: Layout) {
    const BPF_SKB_GET_TUNNEL_KEY: i32 = 20;
    /// The size of `struct bpf_tunnel_key`, and the offset at which it reports the remote endpoint.
    const KEY_SIZE: i32 = 44;
    const KEY_ENDPOINT_OFFSET: i16 = 28;
    // Zero the buffer first. Without `CAP_PERFMON`, some verifiers do not see that the helper
    // writes it.
    asm.mov(R1, 0);
    (0..48).step_by(8).for_each(|at| _ = asm.store(B8, R10, STACK_SCRATCH + at, R1));
    // The helper only succeeds if the flags match the family of the tunnel, so try both.
    for (next_hop, flags) in [(NextHop::Tunnel4, 0), (NextHop::Tunnel6, BPF_F_TUNINFO_IPV6)] {
        asm.mov(R9, next_hop as i32)
            .mov(R1, R6)
            .address(R2, R10, STACK_SCRATCH)
            .mov(R3, KEY_SIZE)
            .mov(R4, flags)
            .call(BPF_SKB_GET_TUNNEL_KEY)
            .jump(If::Equal, R0, 0, "has_key");
    }
    // Linux before 5.19 does not report the endpoint at all.
    asm.goto("routed").label("has_key");
    copy(asm, (R10, STACK_ENTRY + layout.remote()), (R10, STACK_SCRATCH + KEY_ENDPOINT_OFFSET), 16);
    // Packets on a detour have a different VNI than `forward` would give them.
    asm.load(B4, R1, R10, STACK_SCRATCH)
        .jump(If::Equal, R1, VNI.cast_signed(), "done")
        .label("routed")
        .mov(R9, NextHop::Routed as i32)
        .label("done");
}

/// Stores the entry on the stack, learned at the time in `R9`, in the flow table, unless another
/// flow uses its slot.
fn write_entry(asm: &mut Asm, maps: Maps, layout: Layout) {
    lookup_slot(asm, maps, layout, STACK_ENTRY);
    require_equal(asm, (R10, STACK_ENTRY), (R8, 0), layout.tuple_len(), "collision");
    asm.goto("write")
        .label("collision")
        .load(B8, R1, R8, layout.learned_at())
        .load_imm64(R2, 2 * nanoseconds(FLOW_TTL))
        .alu(Alu::Add, R1, R2)
        .jump(If::Greater, R1, R9, "slow_path")
        .mov(R1, 0)
        .store(B8, R8, layout.bytes(), R1)
        .label("write");
    hash(asm, STACK_ENTRY, layout.entry_hash());
    copy_words(asm, (R8, 0), (R10, STACK_ENTRY), layout.entry_hash());
    asm.store(B8, R8, layout.entry_hash(), R0).map_value(R1, maps.state);
    asm.store(B8, R1, StateField::LastLearned as i16, R9);
}
