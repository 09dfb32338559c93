// Translates addresses and ports as conntrack's NAT would.
#pragma once

#include "packet.h"

// Returns what replacing an address adds to a checksum (RFC 1624).
static __always_inline __u32 checksum_difference(const __be32 *from, const __be32 *to)
{
    __u64 sum = 0;

#pragma unroll
    for (int i = 0; i < ADDR_WORDS; i++)
        sum += (__u64)~from[i] + to[i];
    sum = (sum & 0xffffffff) + (sum >> 32);
    return sum + (sum >> 32);
}

// The change to the source or to the destination of a packet.
struct translation {
    bool is_source;
    bool is_udp;
    __be16 from_port;
    __be16 to_port;
    const __be32 *from_addr;
    const __be32 *to_addr;
};

// Returns false if the kernel is out of memory. Invalidates all pointers into the packet.
static __always_inline bool translate(struct __sk_buff *skb, struct translation nat)
{
    const size_t addr_len = ADDR_WORDS * sizeof(__be32);

    if (nat.from_port == nat.to_port && equal32(nat.from_addr, nat.to_addr, addr_len))
        return true;
    __u32 addr =
        nat.is_source ? offsetof(struct frame, ip.saddr) : offsetof(struct frame, ip.daddr);
    __u32 port =
        nat.is_source ? offsetof(struct frame, udp.source) : offsetof(struct frame, udp.dest);
    __u32 check =
        nat.is_udp ? offsetof(struct frame, udp.check) : offsetof(struct frame, tcp.check);
    __u64 flags = nat.is_udp ? BPF_F_MARK_MANGLED_0 : 0;
    __u32 difference = checksum_difference(nat.from_addr, nat.to_addr);

    // The first call makes the headers writable, so the others cannot fail.
    if (bpf_l4_csum_replace(skb, check, 0, difference, flags | BPF_F_PSEUDO_HDR))
        return false;
#if !IPV6
    bpf_l3_csum_replace(skb, offsetof(struct frame, ip.check), 0, difference, 0);
#endif
    // See rewrite_headers() for why only IPv6 needs the flag.
    bpf_skb_store_bytes(skb, addr, nat.to_addr, addr_len, IPV6 ? BPF_F_RECOMPUTE_CSUM : 0);
    if (nat.from_port != nat.to_port) {
        __be16 to_port = nat.to_port;

        bpf_l4_csum_replace(skb, check, nat.from_port, to_port, flags | sizeof(to_port));
        bpf_skb_store_bytes(skb, port, &to_port, sizeof(to_port), 0);
    }
    return true;
}

// Gives a packet of a busy flow the addresses and ports with which the flow leaves the slow path.
// Only those of a TCP flow can change. Returns false if the kernel is out of memory.
static __always_inline bool translate_flow(struct __sk_buff *skb, const struct flow *flow)
{
    const struct tuple *from = &flow->key, *to = &flow->egress;
    const struct translation source = {
        .is_source = true,
        .from_port = from->sport,
        .to_port = to->sport,
        .from_addr = from->saddr,
        .to_addr = to->saddr,
    };
    const struct translation destination = {
        .from_port = from->dport,
        .to_port = to->dport,
        .from_addr = from->daddr,
        .to_addr = to->daddr,
    };

    return translate(skb, source) && translate(skb, destination);
}
