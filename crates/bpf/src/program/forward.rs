//! The ingress program on pods' veths and on the VXLAN device, which forwards known flows.

use weft_proto::Family;
use weft_proto::names::VNI;

use super::{
    ARRIVAL_KEY, BPF_F_TUNINFO_IPV6, BPF_KTIME_GET_COARSE_NS, Maps, SKB_DATA_END, SKB_GSO_SIZE,
    SKB_IFINDEX, SKB_LEN, STACK_ENTRY, STACK_NOW, STACK_SCRATCH, SYN, TC_ACT_UNSPEC, UDP, UDP_HLEN,
    copy, copy_words, encapsulate, hash, jump_by_age, load_frame_bounds, lookup_slot, lookup_value,
    read_tuple, require_equal, require_valid,
};
use crate::Config;
use crate::asm::Size::{B1, B2, B4, B8};
use crate::asm::{Alu, Asm, If, R0, R1, R2, R3, R4, R5, R6, R7, R8, R9, R10};
use crate::layout::{
    ETHERTYPE_OFFSET, FLOW_TTL, IP_CSUM_OFFSET, IP_FRAG_OFFSET, IP_OFFSET, Layout, NextHop,
    StateField,
};

/// BPF helper numbers.
const BPF_SKB_STORE_BYTES: i32 = 9;
const BPF_SKB_SET_TUNNEL_KEY: i32 = 21;
pub(super) const BPF_REDIRECT: i32 = 23;
const BPF_SKB_CHANGE_TYPE: i32 = 32;
const BPF_REDIRECT_NEIGH: i32 = 152;
const BPF_REDIRECT_PEER: i32 = 155;

/// Flag that makes `bpf_skb_store_bytes` update `skb->csum`. The NIC may have computed a checksum
/// over everything after the Ethernet header. With IPv4, updating the header checksum keeps that
/// sum valid. IPv6 needs this flag.
const BPF_F_RECOMPUTE_CSUM: i32 = 1;

/// Generates the ingress program for pods' veths and the VXLAN device, which forwards the packets
/// of known flows.
pub(crate) fn forward(maps: Maps, layout: Layout, config: Config) -> Vec<[u8; 8]> {
    let asm = &mut Asm::default();
    asm.mov(R6, R1);
    load_frame_bounds(asm, layout.ports() + UDP_HLEN, "unsupported");
    read_tuple(asm, layout, STACK_ENTRY, (R6, SKB_IFINDEX));
    lookup_slot(asm, maps, layout, STACK_ENTRY);
    require_equal(asm, (R10, STACK_ENTRY), (R8, 0), layout.tuple_len(), "slow_path");
    asm.jump(If::NotEqual, R9, 0, "state_change");
    read_entry(asm, maps, layout);
    asm.load(B1, R9, R7, layout.hop_limit).jump(If::Less, R9, 2, "slow_path");
    require_within_mtu(asm, maps, layout);
    asm.label("fits");
    count_and_rewrite(asm, layout);
    send_to_next_hop(asm, maps, layout, config);
    // On SYN, FIN or RST, invalidate the entry: the next connection with these ports may have
    // another destination, or be denied.
    asm.label("state_change")
        .mov(R1, 0)
        .store(B8, R8, layout.learned_at(), R1)
        .alu(Alu::And, R9, SYN)
        .jump(If::Equal, R9, 0, "slow_path")
        .store(B8, R8, layout.bytes(), R1);
    asm.label("slow_path").mov(R0, 0);
    lookup_value(asm, maps.arrival, "next");
    copy(asm, (R8, 0), (R7, IP_OFFSET), 4);
    copy(asm, (R8, 4), (R7, layout.ports() + 4), 4);
    copy_words(asm, (R8, ARRIVAL_KEY), (R10, STACK_ENTRY), layout.tuple_len());
    asm.goto("next");
    // Invalidate the arrival record, so that a reassembled packet is not mistaken for the previous
    // one.
    asm.label("unsupported").mov(R0, 0);
    lookup_value(asm, maps.arrival, "next");
    asm.mov(R1, 0).store(B4, R8, ARRIVAL_KEY + layout.ifindex(), R1);
    asm.label("next").exit(TC_ACT_UNSPEC).build()
}

/// Copies the fields after the key of the flow entry in `R8` to the stack, and saves the current
/// time. Jumps to "slow_path" if the entry is invalid or expired.
pub(super) fn read_entry(asm: &mut Asm, maps: Maps, layout: Layout) {
    let rest = layout.tuple_len();
    copy_words(asm, (R10, STACK_ENTRY + rest), (R8, rest), layout.outer() - rest);
    hash(asm, STACK_ENTRY, layout.entry_hash());
    asm.load(B8, R1, R10, STACK_ENTRY + layout.entry_hash()).jump(
        If::NotEqual,
        R0,
        R1,
        "slow_path",
    );
    asm.load(B8, R9, R10, STACK_ENTRY + layout.learned_at());
    require_valid(asm, maps);
    asm.call(BPF_KTIME_GET_COARSE_NS).store(B8, R10, STACK_NOW, R0).mov(R0, R9);
    jump_by_age(asm, If::Greater, FLOW_TTL, "slow_path");
}

/// Adds the packet to the byte count of the entry in `R8`, and rewrites it as the slow path would.
/// `R9` holds its hop limit.
pub(super) fn count_and_rewrite(asm: &mut Asm, layout: Layout) {
    asm.load(B4, R1, R6, SKB_LEN).alu(Alu::Sub, R1, i32::from(IP_OFFSET));
    asm.atomic_add(R8, layout.bytes(), R1);
    rewrite_headers(asm, layout);
}

/// Sends packets above the MTU of the tunnel, or of the pods, to the slow path, which fragments
/// them or replies with ICMP "too big". (The `bpf_check_mtu` helper is only for GPL programs.)
fn require_within_mtu(asm: &mut Asm, maps: Maps, layout: Layout) {
    asm.map_value(R2, maps.state)
        .load(B8, R5, R2, StateField::PodMtu as i16)
        .load(B4, R1, R10, STACK_ENTRY + layout.next_hop())
        .jump(If::Equal, R1, NextHop::Pod as i32, "mtu")
        .load(B8, R5, R2, StateField::TunnelMtu as i16)
        .label("mtu")
        .load(B4, R1, R6, SKB_GSO_SIZE)
        .jump(If::NotEqual, R1, 0, "segments")
        .load(B4, R1, R6, SKB_LEN)
        .alu(Alu::Sub, R1, i32::from(IP_OFFSET))
        .jump(If::Greater, R1, R5, "slow_path")
        .goto("fits");
    // For a GSO packet, `R1` is the payload size of each segment, so add the header lengths.
    asm.label("segments")
        .alu(Alu::Add, R1, i32::from(layout.ports() - IP_OFFSET + UDP_HLEN))
        .load(B1, R2, R7, layout.protocol)
        .jump(If::Equal, R2, UDP, "segment")
        .load(B4, R3, R6, SKB_DATA_END)
        .address(R2, R7, layout.tcp_flags() + 1)
        .jump(If::Greater, R2, R3, "slow_path")
        .load(B1, R2, R7, layout.tcp_flags() - 1)
        .alu(Alu::Shr, R2, 2)
        .alu(Alu::And, R2, 0x3c)
        .alu(Alu::Add, R1, R2)
        .alu(Alu::Sub, R1, i32::from(UDP_HLEN))
        .label("segment")
        .jump(If::Greater, R1, R5, "slow_path");
}

/// Writes bytes from the stack into the frame. Uses the helper instead of direct packet access,
/// which would copy every cloned packet, and TCP clones all of its packets.
pub(super) fn store_bytes(asm: &mut Asm, to: i16, from: i16, length: i16, flags: i32) {
    asm.mov(R1, R6)
        .mov(R2, i32::from(to))
        .address(R3, R10, from)
        .mov(R4, i32::from(length))
        .mov(R5, flags)
        .call(BPF_SKB_STORE_BYTES);
}

/// Rewrites the headers as a router would: sets the entry's MACs, and the hop limit to `R9 - 1`.
fn rewrite_headers(asm: &mut Asm, layout: Layout) {
    asm.alu(Alu::Sub, R9, 1)
        .store(B1, R10, STACK_SCRATCH + layout.hop_limit, R9)
        .load(B1, R1, R7, layout.protocol)
        .store(B1, R10, STACK_SCRATCH + layout.protocol, R1);
    if layout.family == Family::V6 {
        store_bytes(asm, 0, STACK_ENTRY + layout.macs(), ETHERTYPE_OFFSET, 0);
        return store_bytes(
            asm,
            layout.protocol,
            STACK_SCRATCH + layout.protocol,
            2,
            BPF_F_RECOMPUTE_CSUM,
        );
    }
    copy(asm, (R10, STACK_SCRATCH), (R10, STACK_ENTRY + layout.macs()), ETHERTYPE_OFFSET);
    copy(asm, (R10, STACK_SCRATCH + ETHERTYPE_OFFSET), (R7, ETHERTYPE_OFFSET), 8);
    asm.load(B2, R1, R7, IP_FRAG_OFFSET).store(B2, R10, STACK_SCRATCH + IP_FRAG_OFFSET, R1);
    // Incremental update (RFC 1141): the checksum increases by the amount that the TTL decreased.
    asm.load(B2, R1, R7, IP_CSUM_OFFSET)
        .alu(Alu::Add, R1, i32::from(0x0100_u16.to_be()))
        .jump(If::Less, R1, 0xffff, "summed")
        .alu(Alu::Add, R1, 1)
        .label("summed")
        .store(B2, R10, STACK_SCRATCH + IP_CSUM_OFFSET, R1);
    store_bytes(asm, 0, STACK_SCRATCH, layout.source, 0);
}

/// Ends the program by redirecting the packet to the flow entry's next hop.
fn send_to_next_hop(asm: &mut Asm, maps: Maps, layout: Layout, config: Config) {
    asm.load(B4, R9, R10, STACK_ENTRY + layout.next_hop())
        .jump(If::Equal, R9, NextHop::Pod as i32, "pod")
        .jump(If::Equal, R9, NextHop::Routed as i32, "routed")
        .jump(If::Equal, R9, NextHop::Tunnel6 as i32, "device");
    encapsulate::try_send(asm, maps, layout, config);
    asm.label("device");
    set_tunnel_key(asm, layout, config);
    redirect(asm, layout, BPF_REDIRECT);
    asm.label("routed");
    redirect(asm, layout, BPF_REDIRECT_NEIGH);
    asm.label("pod").load(B8, R1, R10, STACK_NOW).store(B8, R8, layout.vxlan_seen_at(), R1);
    deliver_to_pod(asm, layout, config);
}

/// Ends the program by redirecting the packet to the flow entry's pod.
pub(super) fn deliver_to_pod(asm: &mut Asm, layout: Layout, config: Config) {
    const PACKET_HOST: i32 = 0;
    asm.mov(R1, R6).mov(R2, PACKET_HOST).call(BPF_SKB_CHANGE_TYPE);
    // Before Linux 6.7, a pod's interface does not count packets from `bpf_redirect_peer`, so the
    // kubelet's metrics would show no traffic.
    redirect(asm, layout, if config.redirect_peer { BPF_REDIRECT_PEER } else { BPF_REDIRECT });
}

fn redirect(asm: &mut Asm, layout: Layout, helper: i32) {
    asm.load(B4, R1, R10, STACK_ENTRY + layout.tuple_len() + layout.ifindex());
    asm.mov(R2, 0).mov(R3, 0).mov(R4, 0).call(helper).exit_with_r0();
}

/// Sets the tunnel key for the flow entry, whose `NextHop` is in `R9`, the same way as the routes
/// do.
fn set_tunnel_key(asm: &mut Asm, layout: Layout, config: Config) {
    /// The size of `struct bpf_tunnel_key` up to and including `tunnel_label`.
    const KEY_SIZE: i32 = 28;
    const BPF_F_ZERO_CSUM_TX: i32 = 2;
    copy(asm, (R10, STACK_SCRATCH + 4), (R10, STACK_ENTRY + layout.remote()), 16);
    asm.mov(R1, VNI.cast_signed()).store(B4, R10, STACK_SCRATCH, R1);
    asm.mov(R1, 0).store(B4, R10, STACK_SCRATCH + 20, R1).store(B4, R10, STACK_SCRATCH + 24, R1);
    asm.mov(R1, i32::from(config.tunnel_ttl))
        .store(B1, R10, STACK_SCRATCH + 21, R1)
        .mov(R4, BPF_F_ZERO_CSUM_TX)
        .jump(If::Equal, R9, NextHop::Tunnel4 as i32, "keyed")
        // UDP over IPv6 requires a checksum.
        .mov(R4, BPF_F_TUNINFO_IPV6)
        .label("keyed")
        .mov(R1, R6)
        .address(R2, R10, STACK_SCRATCH)
        .mov(R3, KEY_SIZE)
        .call(BPF_SKB_SET_TUNNEL_KEY);
}
