// Encapsulates small packets and redirects them to the uplink, bypassing the VXLAN device.
//
// The outer headers are learned from the slow path too. forward() passes a packet to the VXLAN
// device and leaves a per-CPU departure record; learn_outer() then sees the encapsulated packet on
// the uplink. So nothing is learned if the host encrypts, marks, drops or redirects the outer
// packets.
#pragma once

#include "tunnel.h"

// Describes the packet to the NIC as the VXLAN device does.
#define ENCAP_FLAGS                                                                                \
    (BPF_F_ADJ_ROOM_ENCAP_L3_IPV4 | BPF_F_ADJ_ROOM_ENCAP_L4_UDP | BPF_F_ADJ_ROOM_ENCAP_L2_ETH |    \
     BPF_F_ADJ_ROOM_ENCAP_L2(ETH_HLEN))

static __always_inline bool may_bypass_device(const struct __sk_buff *skb,
                                              const struct frame *frame)
{
    // ECN bits would have to be copied to the outer header.
    return state.tunnel_ifindex && !skb->gso_size && skb->len <= CONFIG(max_bypass_len) &&
           is_linear(skb, frame, L4_OFFSET) && !has_ecn_bits(frame);
}

static __always_inline __sum16 ip_checksum(const void *header)
{
    __u64 sum = 0;

#pragma unroll
    for (size_t i = 0; i < sizeof(struct iphdr) / 2; i++)
        sum += ((const __u16 *)header)[i];
    sum = (sum & 0xffff) + (sum >> 16);
    return ~(sum + (sum >> 16));
}

// Writes the outer headers and the inner Ethernet header to a packet that has room for them.
static __always_inline void write_outer_headers(struct __sk_buff *skb, const struct flow *flow,
                                                const struct outer *learned)
{
    struct {
        // Aligns the outer IP header and the inner MACs.
        __u16 padding;
        struct outer_headers outer;
        struct macs macs;
        __be16 h_proto;
    } __aligned(8) head;
    struct outer_headers *outer = &head.outer;
    // The packet needs a random ID, because a router may have to fragment it.
    __be16 id = bpf_get_prandom_u32();

    __builtin_memcpy(&outer->macs, __builtin_assume_aligned(&learned->macs, 2), sizeof(head.macs));
    outer->h_proto = bpf_htons(ETH_P_IP);
    *(__u8 *)&outer->ip = IP_VERSION_4_IHL_5;
    outer->ip.tos = 0;
    outer->ip.tot_len = length_from(skb, ETH_HLEN);
    outer->ip.id = id;
    outer->ip.frag_off = 0;
    outer->ip.ttl = CONFIG(tunnel_ttl);
    outer->ip.protocol = IPPROTO_UDP;
    outer->ip.check = 0;
    outer->ip.saddr = learned->saddr;
    outer->ip.daddr = remote_address(flow);
    outer->udp.source = learned->sport;
    outer->udp.dest = bpf_htons(CONFIG(vxlan_port));
    outer->udp.len = length_from(skb, offsetof(struct outer_headers, udp));
    outer->udp.check = 0;
    outer->vx_flags = bpf_htonl(VXLAN_HF_VNI);
    outer->vx_vni = vni_field();
    copy32(&head.macs, &flow->macs, sizeof(head.macs));
    head.h_proto = bpf_htons(ETH_P_FAMILY);
    outer->ip.check = ip_checksum((const void *)outer + ETH_HLEN);
    bpf_skb_store_bytes(skb, 0, outer, OUTER_LEN + ETH_HLEN, 0);
}

// Lets learn_outer() recognize the packet once the VXLAN device has encapsulated it.
static __always_inline void record_departure(struct __sk_buff *skb, const struct frame *frame,
                                             const struct flow *flow, __u32 flow_index)
{
    __u32 csum_offset = l4_protocol(frame) == IPPROTO_UDP ? offsetof(struct frame, udp.check)
                                                          : offsetof(struct frame, tcp.check);
    __sum16 csum = 0;

    if (bpf_skb_load_bytes(skb, csum_offset, &csum, sizeof(csum)))
        return;
    struct cpu_records *records = lookup_records();
    if (!records)
        return;
    records->last_departure.flow_hash = flow->hash;
    records->last_departure.flow_index = flow_index;
    records->last_departure.len = skb->len;
    records->last_departure.csum_offset = csum_offset;
    records->last_departure.csum = csum;
}

// Encapsulates a packet of a flow into an IPv4 tunnel, and returns the uplink's ifindex in
// `uplink`. Returns false if the packet needs the VXLAN device. A nonzero `sport` replaces the
// learned source port.
static __always_inline bool try_encapsulate(struct __sk_buff *skb, const struct flow_entry *entry,
                                            __u32 flow_index, const struct flow *flow, __u64 now,
                                            __be16 sport, __u32 *uplink)
{
    const struct frame *frame = skb_data(skb);
    struct flow_outer learned;

    if (!may_bypass_device(skb, frame))
        return false;
    if (now - read_outer(entry, flow->hash, &learned) > TUNNEL_BYPASS_TTL) {
        record_departure(skb, frame, flow, flow_index);
        return false;
    }
    // This fails, without changing the packet, if the pod has already encapsulated it.
    if (bpf_skb_adjust_room(skb, OUTER_LEN, BPF_ADJ_ROOM_MAC, ENCAP_FLAGS))
        return false;
    if (sport)
        learned.outer.sport = sport;
    write_outer_headers(skb, flow, &learned.outer);
    *uplink = learned.outer.ifindex;
    return true;
}
