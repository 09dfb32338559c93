// The outer headers of VXLAN over IPv4, for the packets that bypass the VXLAN device.
#pragma once

#include "flow.h"

// Time for which a flow bypasses the VXLAN device after one of its packets has passed through it.
// It is short so that routes, neighbors and the host firewall apply to the outer packets almost
// immediately, and so that the rules that track which tunnels are in use see enough packets.
#define TUNNEL_BYPASS_TTL (50 * NSEC_PER_MSEC)

// The flag in the VXLAN header that marks the VNI as valid.
#define VXLAN_HF_VNI (1U << 27)

struct outer_headers {
    struct macs macs;
    __be16 h_proto;
    struct iphdr ip;
    struct udphdr udp;
    __be32 vx_flags;
    __be32 vx_vni;
} __packed __aligned(2);

#define OUTER_LEN sizeof(struct outer_headers)

// Reads a 32-bit field of the outer headers with a single load.
#define OUTER_WORD(headers, field)                                                                 \
    load32((const void *)(headers) + offsetof(struct outer_headers, field))

static __always_inline __be32 vni_field(void)
{
    return bpf_htonl(CONFIG(vni) << 8);
}

// Returns the length field of an outer IP or UDP header that starts at this frame offset.
static __always_inline __be16 length_from(const struct __sk_buff *skb, size_t offset)
{
    return bpf_htons(skb->len - offset);
}

// Reads the frame only up to the UDP ports.
static __always_inline bool is_to_tunnel_port(const struct outer_headers *headers)
{
    return headers->ip.protocol == IPPROTO_UDP &&
           headers->udp.dest == bpf_htons(CONFIG(vxlan_port));
}

static __always_inline bool is_tunnel_packet(const struct outer_headers *headers)
{
    return is_to_tunnel_port(headers) && headers->h_proto == bpf_htons(ETH_P_IP) &&
           *(const __u8 *)&headers->ip == IP_VERSION_4_IHL_5 &&
           OUTER_WORD(headers, vx_flags) == bpf_htonl(VXLAN_HF_VNI) &&
           OUTER_WORD(headers, vx_vni) == vni_field();
}

static __always_inline __be32 remote_address(const struct flow *flow)
{
    return bpf_htonl(flow->remote[0]);
}

// The learned outer header fields, with the hash of the flow for which they were learned.
struct flow_outer {
    __u64 flow_hash;
    struct outer outer;
};

static __always_inline __u64 outer_hash(struct flow_outer *learned)
{
    keep_on_stack(learned);
    return hash64(learned, sizeof(*learned));
}

// Copies an entry's outer header fields, and returns the time at which they were learned. The time
// is arbitrary unless they are complete and were learned for the flow with this hash.
static __always_inline __u64 read_outer(const struct flow_entry *entry, __u64 hash,
                                        struct flow_outer *learned)
{
    learned->flow_hash = hash;
    copy64(&learned->outer, &entry->outer, sizeof(learned->outer));
    return outer_hash(learned) ^ entry->vxlan_seen_at;
}
