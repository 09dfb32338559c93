//! Encapsulates small packets in eBPF and redirects them to the uplink, bypassing the VXLAN device.
//!
//! The outer headers are learned from the slow path too. `forward` passes a packet to the VXLAN
//! device and leaves a per-CPU *departure record*; [`learn_outer`] then sees the encapsulated
//! packet on the uplink. So nothing is learned if the host encrypts, marks, drops or redirects the
//! outer packets.

use weft_proto::Family;
use weft_proto::names::VNI;

use super::forward::{BPF_REDIRECT, store_bytes};
use super::{
    BPF_ADJ_ROOM_MAC, BPF_KTIME_GET_COARSE_NS, BPF_SKB_ADJUST_ROOM, DEPARTURE, Maps, SKB_DATA,
    SKB_DATA_END, SKB_GSO_SIZE, SKB_IFINDEX, SKB_LEN, SKB_MARK, SKB_PRIORITY, STACK_ENTRY,
    STACK_INDEX, STACK_NOW, STACK_SCRATCH, TC_ACT_UNSPEC, UDP, VERSION_4_NO_OPTIONS, copy,
    copy_words, hash, jump_by_age, load_frame_bounds, lookup_value,
};
use crate::Config;
use crate::asm::Size::{self, B1, B2, B4, B8};
use crate::asm::{Alu, Asm, If, R0, R1, R2, R3, R4, R6, R7, R8, R9, R10, Reg};
use crate::layout::{
    ETHERTYPE_OFFSET, IP_CSUM_OFFSET, IP_FRAG_OFFSET, IP_OFFSET, Layout, MAX_BYPASS_LEN, OUTER_LEN,
    StateField, TUNNEL_BYPASS_TTL, ethertype,
};

/// The layout of the outer IPv4 frame of a tunnel packet. The constants below are offsets in it.
const V4: Layout = Layout::of(Family::V4);
pub(super) const IP_TOS_OFFSET: i16 = 15;
pub(super) const IP_LEN_OFFSET: i16 = 16;
const IP_ID_OFFSET: i16 = 18;
pub(super) const SADDR_OFFSET: i16 = V4.source;
pub(super) const DADDR_OFFSET: i16 = SADDR_OFFSET + 4;
pub(super) const UDP_OFFSET: i16 = V4.ports();
pub(super) const UDP_LEN_OFFSET: i16 = UDP_OFFSET + 4;
pub(super) const UDP_CSUM_OFFSET: i16 = V4.udp_checksum();
const VXLAN_OFFSET: i16 = UDP_OFFSET + 8;
/// The VXLAN header: the flags word and the VNI word.
const VXLAN_HEADER: [u32; 2] = [8 << 24, VNI << 8];

/// Offsets of the learned outer header fields in a flow table entry, relative to [`Layout::outer`].
/// They follow the MACs.
pub(super) const OUTER_SOURCE: i16 = 12;
const OUTER_IFINDEX: i16 = 16;
const OUTER_PORT: i16 = 20;

/// Field offsets in the per-CPU departure record, which describes the last packet passed to the
/// VXLAN device: the flow entry's hash and index, the frame length (0 if there is no record), and
/// the offset and value of the TCP or UDP checksum.
const DEPARTURE_HASH: i16 = DEPARTURE;
const DEPARTURE_INDEX: i16 = DEPARTURE + 8;
const DEPARTURE_LEN: i16 = DEPARTURE + 12;
const DEPARTURE_CSUM_OFFSET: i16 = DEPARTURE + 16;
const DEPARTURE_CSUM: i16 = DEPARTURE + 20;

/// Stack offset of the tunnel headers that are added to a packet, chosen so that the IP header is
/// aligned.
const STACK_HEADERS: i16 = STACK_SCRATCH + 2;

const BPF_SKB_LOAD_BYTES: i32 = 26;
const BPF_GET_PRANDOM_U32: i32 = 7;

/// Emits the part of the `forward` program that encapsulates and sends a packet of the flow entry
/// in `R8`. Packets that it does not send continue at the label "device".
pub(super) fn try_send(asm: &mut Asm, maps: Maps, layout: Layout, config: Config) {
    /// The ECN bits of IPv4 and IPv6, which would have to be copied to the outer header.
    const ECN_MASKS: [i32; 2] = [0x03, 0x30];
    /// `BPF_F_ADJ_ROOM_ENCAP_*` flags that describe the packet to the NIC as the VXLAN device does:
    /// IPv4, UDP, and an inner Ethernet header of 14 bytes.
    const ENCAP_FLAGS: u64 = 1 << 1 | 1 << 4 | 1 << 6 | 14 << 56;
    asm.map_value(R1, maps.state).load(B8, R1, R1, StateField::TunnelIfindex as i16);
    asm.jump(If::Equal, R1, 0, "device")
        .load(B4, R1, R6, SKB_GSO_SIZE)
        .jump(If::NotEqual, R1, 0, "device")
        .load(B4, R1, R6, SKB_LEN)
        .jump(If::Greater, R1, MAX_BYPASS_LEN, "device")
        .load(B4, R7, R6, SKB_DATA)
        .load(B4, R2, R6, SKB_DATA_END)
        .address(R1, R7, layout.ports())
        .jump(If::Greater, R1, R2, "device")
        .load(B1, R1, R7, IP_TOS_OFFSET)
        .jump(If::AnyBit, R1, ECN_MASKS[usize::from(layout.family.is_ipv6())], "device");
    read_outer(asm, layout, STACK_ENTRY + layout.entry_hash());
    jump_by_age(asm, If::Greater, TUNNEL_BYPASS_TTL, "depart");
    // This fails, without changing the packet, if the pod has already encapsulated it.
    asm.mov(R1, R6)
        .mov(R2, i32::from(OUTER_LEN))
        .mov(R3, BPF_ADJ_ROOM_MAC)
        .load_imm64(R4, ENCAP_FLAGS)
        .call(BPF_SKB_ADJUST_ROOM);
    asm.jump(If::NotEqual, R0, 0, "device");
    write_headers(asm, layout, config);
    store_bytes(asm, 0, STACK_HEADERS, OUTER_LEN + IP_OFFSET, 0);
    asm.load(B4, R1, R10, STACK_ENTRY + layout.outer() + OUTER_IFINDEX)
        .mov(R2, 0)
        .call(BPF_REDIRECT)
        .exit_with_r0();
    asm.label("depart");
    record_departure(asm, maps, layout);
}

/// Copies the tunnel state (`outer`) of the flow entry in `R8` to the stack, directly after the
/// entry's hash at stack offset `hash_offset`. Sets `R0` to the time at which `outer` was learned.
pub(super) fn read_outer(asm: &mut Asm, layout: Layout, hash_offset: i16) {
    copy_words(
        asm,
        (R10, hash_offset + 8),
        (R8, layout.outer()),
        layout.vxlan_seen_at() - layout.outer(),
    );
    hash(asm, hash_offset, layout.vxlan_seen_at() - layout.entry_hash());
    asm.load(B8, R1, R8, layout.vxlan_seen_at()).alu(Alu::Xor, R0, R1);
}

/// Builds the outer headers and the inner Ethernet header on the stack.
fn write_headers(asm: &mut Asm, layout: Layout, config: Config) {
    let outer = STACK_ENTRY + layout.outer();
    for (frame, macs, family) in
        [(0, outer, Family::V4), (OUTER_LEN, STACK_ENTRY + layout.macs(), layout.family)]
    {
        for at in (0..ETHERTYPE_OFFSET).step_by(2) {
            asm.load(B2, R1, R10, macs + at).store(B2, R10, STACK_HEADERS + frame + at, R1);
        }
        asm.store_imm(
            B2,
            R10,
            STACK_HEADERS + frame + ETHERTYPE_OFFSET,
            ethertype(family).to_be().into(),
        );
    }
    // The packet needs a random IP ID, because a router may have to fragment it.
    asm.call(BPF_GET_PRANDOM_U32).store(B2, R10, STACK_HEADERS + IP_ID_OFFSET, R0);
    for (at, size, number) in constant_fields(config) {
        asm.store_imm(size, R10, STACK_HEADERS + at, number);
    }
    for (at, before) in [(IP_LEN_OFFSET, IP_OFFSET), (UDP_LEN_OFFSET, UDP_OFFSET)] {
        load_length_from(asm, R1, before);
        asm.store(B2, R10, STACK_HEADERS + at, R1);
    }
    copy(asm, (R10, STACK_HEADERS + SADDR_OFFSET), (R10, outer + OUTER_SOURCE), 4);
    // The tunnel key stores the address in host byte order.
    asm.load(B4, R1, R10, STACK_ENTRY + layout.remote());
    asm.network_order(R1, 32).store(B4, R10, STACK_HEADERS + DADDR_OFFSET, R1);
    asm.load(B2, R1, R10, outer + OUTER_PORT).store(B2, R10, STACK_HEADERS + UDP_OFFSET, R1);
    asm.store_imm(B2, R10, STACK_HEADERS + IP_CSUM_OFFSET, 0).mov(R0, 0);
    for at in (IP_OFFSET..UDP_OFFSET).step_by(2) {
        asm.load(B2, R1, R10, STACK_HEADERS + at).alu(Alu::Add, R0, R1);
    }
    for _ in 0..2 {
        asm.mov(R1, R0).alu(Alu::Shr, R1, 16).alu(Alu::And, R0, 0xffff).alu(Alu::Add, R0, R1);
    }
    asm.alu(Alu::Xor, R0, 0xffff).store(B2, R10, STACK_HEADERS + IP_CSUM_OFFSET, R0);
}

/// A field of a frame: its offset, its size, and its value as the CPU loads it.
pub(super) type Field = (i16, Size, i32);

/// Returns the fields that identify a packet of weft's tunnel.
pub(super) fn tunnel_fields(config: Config) -> [Field; 6] {
    [
        (V4.protocol, B1, UDP),
        (UDP_OFFSET + 2, B2, config.vxlan_port.to_be().into()),
        (ETHERTYPE_OFFSET, B2, ethertype(Family::V4).to_be().into()),
        (IP_OFFSET, B1, VERSION_4_NO_OPTIONS),
        (VXLAN_OFFSET, B4, VXLAN_HEADER[0].to_be().cast_signed()),
        (VXLAN_OFFSET + 4, B4, VXLAN_HEADER[1].to_be().cast_signed()),
    ]
}

/// Returns the fields that are the same in all outer headers that the program writes.
fn constant_fields(config: Config) -> impl Iterator<Item = Field> {
    let hops = (V4.hop_limit, B1, config.tunnel_ttl.into());
    let more = [(IP_TOS_OFFSET, B1, 0), (IP_FRAG_OFFSET, B2, 0), hops, (UDP_CSUM_OFFSET, B2, 0)];
    tunnel_fields(config).into_iter().chain(more)
}

/// Jumps unless the frame at `R7` has these field values. Clobbers `R1` and `R2`.
pub(super) fn require_fields(
    asm: &mut Asm,
    fields: impl IntoIterator<Item = Field>,
    label: &'static str,
) {
    for (at, size, number) in fields {
        // Compare with a register, because an immediate would be sign-extended.
        asm.load(size, R1, R7, at).load_imm64(R2, number.cast_unsigned().into());
        asm.jump(If::NotEqual, R1, R2, label);
    }
}

/// Sets `to` to the packet length from offset `first` on, as a big-endian 16-bit header field.
pub(super) fn load_length_from(asm: &mut Asm, to: Reg, first: i16) {
    asm.load(B4, to, R6, SKB_LEN).alu(Alu::Sub, to, i32::from(first)).network_order(to, 16);
}

/// Writes the per-CPU departure record for the flow entry that was looked up last, so that
/// `learn_outer` can recognize the packet once the VXLAN device has encapsulated it.
fn record_departure(asm: &mut Asm, maps: Maps, layout: Layout) {
    asm.load(B1, R2, R7, layout.protocol)
        .mov(R7, i32::from(layout.udp_checksum()))
        .jump(If::Equal, R2, UDP, "sum")
        .mov(R7, i32::from(layout.tcp_checksum()))
        .label("sum");
    load_checksum(asm, R7, "device");
    copy(asm, (R10, STACK_SCRATCH + 4), (R10, STACK_INDEX), 4);
    asm.mov(R0, 0);
    lookup_value(asm, maps.arrival, "device");
    copy_words(asm, (R8, DEPARTURE_HASH), (R10, STACK_ENTRY + layout.entry_hash()), 8);
    copy(asm, (R8, DEPARTURE_INDEX), (R10, STACK_SCRATCH + 4), 4);
    copy(asm, (R8, DEPARTURE_LEN), (R6, SKB_LEN), 4);
    asm.store(B4, R8, DEPARTURE_CSUM_OFFSET, R7).load(B2, R1, R10, STACK_SCRATCH).store(
        B2,
        R8,
        DEPARTURE_CSUM,
        R1,
    );
}

/// Copies the two checksum bytes at packet offset `offset` to `STACK_SCRATCH`.
fn load_checksum(asm: &mut Asm, offset: Reg, missing: &'static str) {
    asm.store_imm(B8, R10, STACK_SCRATCH, 0).mov(R2, offset).mov(R1, R6).address(
        R3,
        R10,
        STACK_SCRATCH,
    );
    asm.mov(R4, 2).call(BPF_SKB_LOAD_BYTES).jump(If::NotEqual, R0, 0, missing);
}

/// Generates the egress program for the uplink, which learns the outer headers.
pub(crate) fn learn_outer(maps: Maps, layout: Layout, config: Config) -> Vec<[u8; 8]> {
    let asm = &mut Asm::default();
    let outer = STACK_ENTRY + layout.outer();
    asm.mov(R6, R1).mov(R0, 0);
    lookup_value(asm, maps.arrival, "next");
    asm.load(B4, R1, R8, DEPARTURE_LEN)
        .jump(If::Equal, R1, 0, "next")
        .store_imm(B4, R8, DEPARTURE_LEN, 0)
        .alu(Alu::Add, R1, i32::from(OUTER_LEN))
        .load(B4, R2, R6, SKB_LEN)
        .jump(If::NotEqual, R1, R2, "next");
    // If a NIC computes checksums incorrectly, operators disable checksum offload on the VXLAN
    // device. The checksum has then changed by this point, and packets must keep using that device.
    asm.load(B4, R9, R8, DEPARTURE_CSUM_OFFSET).alu(Alu::Add, R9, i32::from(OUTER_LEN));
    load_checksum(asm, R9, "next");
    asm.load(B2, R1, R10, STACK_SCRATCH).load(B2, R2, R8, DEPARTURE_CSUM).jump(
        If::NotEqual,
        R1,
        R2,
        "next",
    );
    copy_words(asm, (R10, STACK_ENTRY + layout.entry_hash()), (R8, DEPARTURE_HASH), 8);
    asm.load(B4, R9, R8, DEPARTURE_INDEX);
    for field in [SKB_MARK, SKB_PRIORITY] {
        asm.load(B4, R1, R6, field).jump(If::NotEqual, R1, 0, "next");
    }
    load_frame_bounds(asm, OUTER_LEN, "next");
    require_fields(asm, constant_fields(config), "next");
    asm.mov(R0, R9);
    lookup_value(asm, maps.flows, "next");
    require_remote(asm, layout, (R7, DADDR_OFFSET), "next");
    copy(asm, (R10, outer), (R7, 0), ETHERTYPE_OFFSET);
    copy(asm, (R10, outer + OUTER_SOURCE), (R7, SADDR_OFFSET), 4);
    copy(asm, (R10, outer + OUTER_IFINDEX), (R6, SKB_IFINDEX), 4);
    asm.load(B2, R1, R7, UDP_OFFSET).store(B2, R10, outer + OUTER_PORT, R1);
    asm.store_imm(B2, R10, outer + OUTER_PORT + 2, 0);
    asm.call(BPF_KTIME_GET_COARSE_NS).store(B8, R10, STACK_NOW, R0);
    copy_words(asm, (R8, layout.outer()), (R10, outer), layout.vxlan_seen_at() - layout.outer());
    hash(asm, STACK_ENTRY + layout.entry_hash(), layout.vxlan_seen_at() - layout.entry_hash());
    asm.load(B8, R1, R10, STACK_NOW).alu(Alu::Xor, R0, R1).store(
        B8,
        R8,
        layout.vxlan_seen_at(),
        R0,
    );
    asm.label("next").exit(TC_ACT_UNSPEC).build()
}

/// Jumps unless the header field at `address` is the remote tunnel endpoint of the entry in `R8`.
pub(super) fn require_remote(
    asm: &mut Asm,
    layout: Layout,
    address: (Reg, i16),
    label: &'static str,
) {
    asm.load(B4, R1, R8, layout.remote()).network_order(R1, 32);
    asm.load(B4, R2, address.0, address.1).jump(If::NotEqual, R1, R2, label);
}
