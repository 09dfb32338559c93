//! The ingress program on the uplink. It decapsulates small packets of known flows and redirects
//! them to their pod.
//!
//! These packets bypass the host's firewall and IPsec. So another packet of the flow must just have
//! passed both, and the packet must come from the node to which the flow's replies are sent
//! unencrypted.

use std::time::Duration;

use weft_proto::Family;

use super::encapsulate::{
    DADDR_OFFSET, IP_LEN_OFFSET, IP_TOS_OFFSET, OUTER_SOURCE, SADDR_OFFSET, UDP_CSUM_OFFSET,
    UDP_LEN_OFFSET, UDP_OFFSET, load_length_from, read_outer, require_fields, require_remote,
    tunnel_fields,
};
use super::forward::{count_and_rewrite, deliver_to_pod, read_entry, store_bytes};
use super::{
    BPF_ADJ_ROOM_MAC, BPF_SKB_ADJUST_ROOM, IP_MF_OR_OFFSET, Maps, SKB_GSO_SIZE, SKB_LEN, SKB_MARK,
    SKB_PKT_TYPE, SKB_VLAN_PRESENT, STACK_ENTRY, STACK_NOW, STACK_SCRATCH, TC_ACT_UNSPEC, UDP_HLEN,
    copy, copy_reversed, copy_words, jump_by_age, load_frame_bounds, lookup_slot, read_tuple,
    require_equal,
};
use crate::Config;
use crate::asm::Size::{B1, B2, B4, B8};
use crate::asm::{Alu, Asm, If, R0, R1, R2, R3, R4, R6, R7, R8, R9, R10};
use crate::layout::{
    ETHERTYPE_OFFSET, IP_FRAG_OFFSET, IP_OFFSET, Layout, MAX_BYPASS_LEN, NextHop, OUTER_LEN,
    StateField, TUNNEL_BYPASS_TTL, UDP_BIT, ethertype,
};

/// Time for which a whole flow uses the VXLAN device after a packet that only the device may
/// decapsulate. Otherwise small packets would overtake those that are queued there.
const REORDER_HOLDOFF: Duration = Duration::from_secs(1);
/// Maximum time since a reply of the flow was last seen leaving on the uplink. Beyond that, the
/// flow's packets are not decapsulated in eBPF.
const MAX_REPLY_AGE: Duration = Duration::from_secs(1);

/// Additional stack slots: the outer source and destination; a value that is nonzero if the packet
/// needs the VXLAN device; that device's ifindex; the address of the flow's entry; and the key of
/// the reply flow.
const STACK_OUTER_ADDRS: i16 = STACK_SCRATCH - 8;
const STACK_NEEDS_DEVICE: i16 = STACK_OUTER_ADDRS - 8;
const STACK_TUNNEL: i16 = STACK_NEEDS_DEVICE - 8;
const STACK_SLOT: i16 = STACK_TUNNEL - 8;
const STACK_REPLY_KEY: i16 = STACK_SLOT - Layout::of(Family::V6).tuple_len();

const BPF_SKB_PULL_DATA: i32 = 39;
const TC_ACT_SHOT: i32 = 2;

/// Generates the ingress program for the uplink, which decapsulates small VXLAN packets of known
/// flows and redirects them to their pod.
pub(crate) fn decapsulate(maps: Maps, layout: Layout, config: Config) -> Vec<[u8; 8]> {
    let asm = &mut Asm::default();
    asm.mov(R6, R1).map_value(R1, maps.state).load(B8, R1, R1, StateField::TunnelIfindex as i16);
    asm.jump(If::Equal, R1, 0, "slow_path").store(B4, R10, STACK_TUNNEL, R1);
    require_tunnel_packet(asm, layout, config);
    inspect_outer(asm);
    asm.alu(Alu::Add, R7, i32::from(OUTER_LEN));
    read_tuple(asm, layout, STACK_ENTRY, (R10, STACK_TUNNEL));
    asm.jump(If::NotEqual, R9, 0, "slow_path");
    lookup_slot(asm, maps, layout, STACK_ENTRY);
    require_equal(asm, (R10, STACK_ENTRY), (R8, 0), layout.tuple_len(), "slow_path");
    read_entry(asm, maps, layout);
    asm.load(B4, R1, R10, STACK_ENTRY + layout.next_hop()).jump(
        If::NotEqual,
        R1,
        NextHop::Pod as i32,
        "slow_path",
    );
    asm.load(B8, R1, R10, STACK_NEEDS_DEVICE).jump(If::NotEqual, R1, 0, "hold");
    asm.load(B8, R0, R8, layout.outer());
    jump_by_age(asm, If::Less, REORDER_HOLDOFF, "slow_path");
    asm.load(B8, R0, R8, layout.vxlan_seen_at());
    jump_by_age(asm, If::Greater, TUNNEL_BYPASS_TTL, "slow_path");
    asm.load(B1, R9, R7, layout.hop_limit).jump(If::Less, R9, 2, "slow_path");
    asm.store(B8, R10, STACK_SLOT, R8);
    require_symmetric_replies(asm, maps, layout);
    remove_outer(asm, layout);
    asm.load(B8, R8, R10, STACK_SLOT);
    count_and_rewrite(asm, layout);
    deliver_to_pod(asm, layout, config);
    asm.label("hold").load(B8, R1, R10, STACK_NOW).store(B8, R8, layout.outer(), R1);
    asm.label("unsupported").label("slow_path").exit(TC_ACT_UNSPEC);
    asm.label("drop").exit(TC_ACT_SHOT).build()
}

/// Sets `R7` and `R8` to the bounds of a packet of weft's tunnel, including its inner headers. All
/// other packets jump to "slow_path", most within a few instructions, because this runs for
/// everything that the host receives.
fn require_tunnel_packet(asm: &mut Asm, layout: Layout, config: Config) {
    let inner = (OUTER_LEN + ETHERTYPE_OFFSET, B2, ethertype(layout.family).to_be().into());
    let fields = || tunnel_fields(config).into_iter().chain([inner]);
    let [min_len, max_len] =
        [layout.ports() + UDP_HLEN, layout.tcp_flags() + 1].map(|at| OUTER_LEN + at);
    asm.load(B4, R9, R6, SKB_LEN).jump(If::Less, R9, i32::from(min_len), "slow_path");
    load_frame_bounds(asm, UDP_LEN_OFFSET, "pull");
    require_fields(asm, fields().take(2), "slow_path");
    asm.address(R1, R7, max_len).jump(If::Greater, R1, R8, "pull").goto("pulled");
    // Many drivers put only the first headers in the linear data, which is all that programs can
    // read.
    asm.label("pull").jump(If::Less, R9, i32::from(max_len), "all").mov(R9, i32::from(max_len));
    asm.label("all").mov(R1, R6).mov(R2, R9).call(BPF_SKB_PULL_DATA).label("pulled");
    load_frame_bounds(asm, min_len, "slow_path");
    require_fields(asm, fields(), "slow_path");
}

/// Saves the outer addresses, and whether the packet has any property that the host's stack or the
/// VXLAN device would act on.
fn inspect_outer(asm: &mut Asm) {
    const ECN_MASK: i32 = 3;
    copy(asm, (R10, STACK_OUTER_ADDRS), (R7, SADDR_OFFSET), 8);
    asm.load(B2, R0, R7, UDP_CSUM_OFFSET);
    for field in [SKB_PKT_TYPE, SKB_MARK, SKB_VLAN_PRESENT, SKB_GSO_SIZE] {
        asm.load(B4, R1, R6, field).alu(Alu::Or, R0, R1);
    }
    for (at, size, bits) in
        [(IP_TOS_OFFSET, B1, ECN_MASK), (IP_FRAG_OFFSET, B2, IP_MF_OR_OFFSET.to_be().into())]
    {
        asm.load(size, R1, R7, at).alu(Alu::And, R1, bits).alu(Alu::Or, R0, R1);
    }
    for (at, before) in [(IP_LEN_OFFSET, IP_OFFSET), (UDP_LEN_OFFSET, UDP_OFFSET)] {
        load_length_from(asm, R1, before);
        asm.load(B2, R2, R7, at).alu(Alu::Xor, R1, R2).alu(Alu::Or, R0, R1);
    }
    asm.load(B4, R1, R6, SKB_LEN).jump(
        If::Less,
        R1,
        MAX_BYPASS_LEN + i32::from(OUTER_LEN) + 1,
        "small",
    );
    asm.mov(R0, 1).label("small").store(B8, R10, STACK_NEEDS_DEVICE, R0);
}

/// Jumps to "slow_path" unless the flow's replies are sent to this packet's outer source, from its
/// outer destination.
fn require_symmetric_replies(asm: &mut Asm, maps: Maps, layout: Layout) {
    let egress_tuple = STACK_ENTRY + layout.tuple_len();
    copy_reversed(asm, layout, STACK_REPLY_KEY, egress_tuple);
    asm.load(B4, R1, R10, STACK_ENTRY + layout.ifindex()).alu(Alu::And, R1, UDP_BIT);
    asm.load(B4, R2, R10, egress_tuple + layout.ifindex()).alu(Alu::Or, R1, R2);
    asm.store(B4, R10, STACK_REPLY_KEY + layout.ifindex(), R1);
    lookup_slot(asm, maps, layout, STACK_REPLY_KEY);
    require_equal(asm, (R10, STACK_REPLY_KEY), (R8, 0), layout.tuple_len(), "slow_path");
    copy_words(asm, (R10, STACK_SCRATCH), (R8, layout.entry_hash()), 8);
    read_outer(asm, layout, STACK_SCRATCH);
    jump_by_age(asm, If::Greater, MAX_REPLY_AGE, "slow_path");
    require_remote(asm, layout, (R10, STACK_OUTER_ADDRS), "slow_path");
    let local_addr = (R10, STACK_SCRATCH + 8 + OUTER_SOURCE);
    require_equal(
        asm,
        local_addr,
        (R10, STACK_OUTER_ADDRS + DADDR_OFFSET - SADDR_OFFSET),
        4,
        "slow_path",
    );
}

/// Strips the outer headers, and sets `R7` to the start of the remaining frame.
fn remove_outer(asm: &mut Asm, layout: Layout) {
    let decap_flags = if layout.family == Family::V4 { 1 << 7 } else { 1 << 8 };
    asm.mov(R1, R6).mov(R2, -i32::from(OUTER_LEN)).mov(R3, BPF_ADJ_ROOM_MAC).mov(R4, decap_flags);
    asm.call(BPF_SKB_ADJUST_ROOM).jump(If::NotEqual, R0, 0, "slow_path");
    if layout.family == Family::V6 {
        asm.store_imm(B2, R10, STACK_SCRATCH, ethertype(layout.family).to_be().into());
        store_bytes(asm, ETHERTYPE_OFFSET, STACK_SCRATCH, 2, 0);
    }
    load_frame_bounds(asm, layout.ports(), "drop");
}
