// Decapsulates small packets of known flows on the uplink, and redirects them to their pod.
//
// These packets bypass the host's firewall and IPsec. So another packet of the flow must just have
// passed both, and the packet must come from the node to which the flow's replies are sent
// unencrypted.
#pragma once

#include "tunnel.h"

// Time for which a whole flow uses the VXLAN device after a packet that only the device may
// decapsulate. Otherwise small packets would overtake those that are queued there.
#define REORDER_HOLDOFF NSEC_PER_SEC
// Maximum time since a reply of the flow was last seen leaving on the uplink. Beyond that, the
// flow's packets are not decapsulated in eBPF.
#define MAX_REPLY_AGE NSEC_PER_SEC

// These flags are newer (Linux 6.3) than the kernel headers of Debian 12.
#define BPF_F_ADJ_ROOM_DECAP_L3_IPV4 (1ULL << 7)
#define BPF_F_ADJ_ROOM_DECAP_L3_IPV6 (1ULL << 8)

// Returns the outer headers of a packet of weft's tunnel, with `inner_len` more bytes in the linear
// data. Returns NULL for other packets, for most within a few instructions, because this runs for
// everything that the host receives.
static __always_inline const struct outer_headers *pull_tunnel_packet(struct __sk_buff *skb,
                                                                      __u32 inner_len)
{
    const __u32 max_len = OUTER_LEN + inner_len;
    const struct outer_headers *headers = skb_data(skb);
    __u32 len = skb->len;

    if (len < OUTER_LEN + MIN_UDP_LEN)
        return NULL;
    if (is_linear(skb, headers, offsetofend(struct outer_headers, udp.dest)) &&
        !is_to_tunnel_port(headers))
        return NULL;
    // Many drivers put only the first headers in the linear data.
    if (!is_linear(skb, headers, max_len)) {
        bpf_skb_pull_data(skb, len < max_len ? len : max_len);
        headers = skb_data(skb);
    }
    return is_linear(skb, headers, OUTER_LEN) && is_tunnel_packet(headers) ? headers : NULL;
}

// Returns whether the packet has any property that the host's stack or the VXLAN device acts on.
static __always_inline bool needs_device(const struct __sk_buff *skb,
                                         const struct outer_headers *headers)
{
    return skb->pkt_type != PACKET_HOST || skb->mark || skb->vlan_present || skb->gso_size ||
           skb->len > OUTER_LEN + CONFIG(max_bypass_len) || headers->ip.tos & INET_ECN_MASK ||
           is_fragment(headers->ip.frag_off) || headers->udp.check ||
           headers->ip.tot_len != length_from(skb, ETH_HLEN) ||
           headers->udp.len != length_from(skb, offsetof(struct outer_headers, udp));
}

// Returns whether the flow's replies are sent to this packet's outer source, from its outer
// destination.
static __always_inline bool has_symmetric_replies(const struct outer_headers *headers,
                                                  const struct flow_entry *reply, __u64 now)
{
    struct flow_outer learned;

    return reply && now - read_outer(reply, reply->flow.hash, &learned) <= MAX_REPLY_AGE &&
           remote_address(&reply->flow) == OUTER_WORD(headers, ip.saddr) &&
           learned.outer.saddr == OUTER_WORD(headers, ip.daddr);
}

// Returns false, without changing the packet, if the kernel cannot remove the outer headers.
static __always_inline bool remove_outer_headers(struct __sk_buff *skb)
{
    const __u64 flags = IPV6 ? BPF_F_ADJ_ROOM_DECAP_L3_IPV6 : BPF_F_ADJ_ROOM_DECAP_L3_IPV4;

    if (bpf_skb_adjust_room(skb, -(__s32)OUTER_LEN, BPF_ADJ_ROOM_MAC, flags))
        return false;
    // The frame keeps the outer Ethernet header.
    if (IPV6) {
        __be16 h_proto = bpf_htons(ETH_P_IPV6);
        bpf_skb_store_bytes(skb, offsetof(struct frame, h_proto), &h_proto, sizeof(h_proto), 0);
    }
    return true;
}

// Returns the entry for the replies to a flow, or NULL.
static __always_inline const struct flow_entry *find_reply_entry(const struct flow *flow)
{
    return find_reverse_entry(&flow->egress, flow->egress.ifindex | (flow->key.ifindex & UDP_BIT));
}

// Returns whether a packet of this entry's flow may skip the VXLAN device. Starts the holdoff if
// the packet needs the device.
static __always_inline bool may_decapsulate(const struct __sk_buff *skb,
                                            const struct outer_headers *headers,
                                            struct flow_entry *entry, __u64 now)
{
    if (needs_device(skb, headers)) {
        entry->held_at = now;
        return false;
    }
    return now - entry->held_at >= REORDER_HOLDOFF &&
           now - entry->vxlan_seen_at <= TUNNEL_BYPASS_TTL;
}
