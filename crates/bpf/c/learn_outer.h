// Learns the outer headers from the packets that leave the uplink. See encapsulate.h.
#pragma once

#include "tunnel.h"

// Returns whether this is the packet of the departure record, and consumes the record.
static __always_inline bool take_departure(struct __sk_buff *skb, struct departure *departure)
{
    __u64 len = departure->len;

    if (!len)
        return false;
    departure->len = 0;
    if (len + OUTER_LEN != skb->len)
        return false;
    // If a NIC computes checksums incorrectly, operators disable checksum offload on the VXLAN
    // device. The checksum has then changed by this point, and packets must keep using that device.
    __sum16 csum = 0;
    return !bpf_skb_load_bytes(skb, OUTER_LEN + departure->csum_offset, &csum, sizeof(csum)) &&
           csum == departure->csum;
}

// Returns whether write_outer_headers() would produce the same packet.
static __always_inline bool is_reproducible(const struct __sk_buff *skb,
                                            const struct outer_headers *headers)
{
    return !skb->mark && !skb->priority && is_linear(skb, headers, OUTER_LEN) &&
           is_tunnel_packet(headers) && !headers->ip.tos && !headers->ip.frag_off &&
           headers->ip.ttl == CONFIG(tunnel_ttl) && !headers->udp.check;
}

static __always_inline void learn_outer_headers(struct __sk_buff *skb)
{
    struct cpu_records *records = lookup_records();
    struct flow_outer learned;

    if (!records || !take_departure(skb, &records->last_departure))
        return;
    const struct outer_headers *headers = skb_data(skb);
    if (!is_reproducible(skb, headers))
        return;
    struct flow_entry *entry = lookup_entry(records->last_departure.flow_index);
    if (!entry || remote_address(&entry->flow) != OUTER_WORD(headers, ip.daddr))
        return;

    learned.flow_hash = records->last_departure.flow_hash;
    copy32(&learned.outer.macs, &headers->macs, sizeof(headers->macs));
    learned.outer.saddr = OUTER_WORD(headers, ip.saddr);
    learned.outer.ifindex = skb->ifindex;
    learned.outer.sport = headers->udp.source;
    learned.outer.padding = 0;
    __u64 seen_at = bpf_ktime_get_coarse_ns() ^ outer_hash(&learned);
    copy64(&entry->outer, &learned.outer, sizeof(entry->outer));
    entry->vxlan_seen_at = seen_at;
}
