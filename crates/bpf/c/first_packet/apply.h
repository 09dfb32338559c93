// Applies a plan to the connection table and to the packet.
#pragma once

#include "plan.h"
#include "totals.h"

// Fills the plan's slot. Returns false if another CPU or the agent has come first.
static __always_inline bool add_connection(struct control *control, const struct plan *plan,
                                           __u32 bytes)
{
    struct connection *conn = plan->conn;

    if (!claim_slot(control, conn, plan->status))
        return false;
    // The agent invalidates the paths before it empties the table. Either it sees the claim, or
    // this check sees the invalidation.
    if (!is_in_valid_period(plan->flow.learned_at) || may_have_duplicate(&plan->source)) {
        conn->status = 0;
        return false;
    }
    copy64(&conn->client, &plan->source, sizeof(conn->client));
    copy64(&conn->frontend, &plan->destination, sizeof(conn->frontend));
    copy64(&conn->server, &plan->translated, sizeof(conn->server));
    conn->bytes[ORIGINAL] = bytes;
    conn->bytes[REPLY] = 0;
    conn->sent[ORIGINAL] = conn->acked[ORIGINAL] = plan->segment.end;
    __u64 endpoint = plan->flow.key.sport;
    __sync_lock_test_and_set(
        &conn->status, with_timestamp(CONN_USED | endpoint << STATUS_ENDPOINT_SHIFT, plan->now));
    if (!control->has_added)
        control->has_added = 1;
    return true;
}

// Returns false if the packet is unexpected, or if the connection has changed since it was looked
// up.
static __always_inline bool update_connection(const struct plan *plan, enum direction direction,
                                              __u32 bytes)
{
    __u64 status = plan->source.protocol == IPPROTO_UDP
                       ? track_udp(plan->status, direction, plan->now)
                       : track_tcp(plan->conn, plan->status, direction, &plan->segment);

    if (!status || (status != plan->status && !replace_status(plan->conn, plan->status, status)))
        return false;
    plan->conn->bytes[direction] += bytes;
    return true;
}

// Records a packet of `bytes` bytes in the table. Returns ACTION_FORWARD, or what to do instead.
static __always_inline enum action record_packet(struct control *control, struct plan *plan,
                                                 enum action action, __u32 bytes)
{
    if (action == ACTION_ADD) {
        if (add_connection(control, plan, bytes))
            return ACTION_FORWARD;
        plan->conn = NULL;
        return ACTION_PASS_NEW;
    }
    if (action != ACTION_FORWARD)
        return action;
    bool is_recorded = plan->direction == REPLY ? update_connection(plan, REPLY, bytes)
                                                : update_connection(plan, ORIGINAL, bytes);
    return is_recorded ? ACTION_FORWARD : ACTION_HAND_OVER;
}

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

// Applies DNAT to a request, or reverses it for a reply. Returns false if the kernel is out of
// memory.
static __always_inline bool apply_nat(struct __sk_buff *skb, const struct plan *plan)
{
    bool is_reply = plan->direction == REPLY, is_udp = plan->source.protocol == IPPROTO_UDP;
    const struct socket_address *from = is_reply ? &plan->source : &plan->destination;
    const struct socket_address *to = &plan->translated;

    if (is_same_address(from, to))
        return true;
    __u32 addr = is_reply ? offsetof(struct frame, ip.saddr) : offsetof(struct frame, ip.daddr);
    __u32 port = is_reply ? offsetof(struct frame, udp.source) : offsetof(struct frame, udp.dest);
    __u32 check = is_udp ? offsetof(struct frame, udp.check) : offsetof(struct frame, tcp.check);
    __u64 flags = is_udp ? BPF_F_MARK_MANGLED_0 : 0;
    __u32 difference = checksum_difference(from->addr, to->addr);

    // The first call makes the headers writable, so the others cannot fail.
    if (bpf_l4_csum_replace(skb, check, 0, difference, flags | BPF_F_PSEUDO_HDR))
        return false;
#if !IPV6
    bpf_l3_csum_replace(skb, offsetof(struct frame, ip.check), 0, difference, 0);
#endif
    // See rewrite_headers() for why only IPv6 needs the flag.
    bpf_skb_store_bytes(skb, addr, to->addr, sizeof(to->addr), IPV6 ? BPF_F_RECOMPUTE_CSUM : 0);
    if (from->port != to->port) {
        bpf_l4_csum_replace(skb, check, from->port, to->port, flags | sizeof(to->port));
        bpf_skb_store_bytes(skb, port, &to->port, sizeof(to->port), 0);
    }
    return true;
}
