// The ingress program on the uplink. See decapsulate.h.

#include "decapsulate.h"

SEC("classifier")
int PER_FAMILY(decapsulate)(struct __sk_buff *skb)
{
    __u64 tunnel_ifindex = state.tunnel_ifindex;
    struct flow flow;
    __u8 tcp_flags;
    __u64 now;

    if (!tunnel_ifindex)
        return TC_ACT_UNSPEC;
    const struct outer_headers *headers = pull_tunnel_packet(skb, MIN_TCP_LEN);
    if (!headers)
        return TC_ACT_UNSPEC;
    const struct frame *frame = (const void *)headers + OUTER_LEN;
    if (!parse_frame(skb, frame, tunnel_ifindex, &flow.key, &tcp_flags) || tcp_flags)
        return TC_ACT_UNSPEC;
    __u64 key_hash = hash_key(&flow.key);
    struct flow_entry *entry = find_entry(&flow.key, key_hash);
    if (!entry || !read_flow(entry, key_hash, &flow, &now) || flow.next_hop != NEXT_HOP_POD)
        return TC_ACT_UNSPEC;
    if (!may_decapsulate(skb, headers, entry, now) || hop_limit(frame) <= 1 ||
        !has_symmetric_replies(headers, find_reply_entry(&flow), now) || !remove_outer_headers(skb))
        return TC_ACT_UNSPEC;

    frame = skb_data(skb);
    if (!is_linear(skb, frame, L4_OFFSET))
        return TC_ACT_SHOT;
    if (!count_and_rewrite(skb, frame, entry, &flow))
        return TC_ACT_SHOT;
    return deliver_to_pod(skb, &flow);
}
