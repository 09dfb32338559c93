// Forwards the busy flows between the uplink and a pod or the tunnel. They stay in conntrack,
// because the programs on the uplink are detached when the agent exits.
#pragma once

#include "../decapsulate.h"
#include "plan.h"

// Every path carries an IP packet of this length (RFC 791).
#define MIN_PATH_MTU 576

// The agent does not watch the routes and neighbors behind the uplink. So a flow that leaves by it
// is learned again as often as the outer headers of the tunnel are, and whenever a packet is larger
// than the last one that has passed the route's MTU check.
static __always_inline bool is_route_current(const struct __sk_buff *skb, const struct frame *frame,
                                             const struct plan *plan)
{
    if (plan->flow.next_hop != NEXT_HOP_UPLINK)
        return true;
    __u64 len = segment_len(skb, frame);
    return state.tunnel_ifindex && plan->now - plan->flow.learned_at <= TUNNEL_BYPASS_TTL &&
           (len <= MIN_PATH_MTU || len <= plan->entry->max_segment_len);
}

// Returns whether the flow's replies have recently left by this device, unencrypted. Otherwise its
// packets may need the host's IPsec policy check.
static __always_inline bool has_cleartext_replies(const struct flow *flow, __u64 now)
{
    const struct flow_entry *reply =
        find_reverse_entry(&flow->egress, flow->egress.ifindex | (flow->key.ifindex & UDP_BIT));

    return reply && reply->flow.next_hop == NEXT_HOP_UPLINK &&
           reply->flow.egress.ifindex == (flow->key.ifindex & ~UDP_BIT) &&
           now - reply->flow.learned_at <= CONFIG(flow_ttl_ns);
}

// Handles a packet that arrives on the uplink, and is not one of the tunnel.
static __always_inline int forward_external(struct __sk_buff *skb, struct flow *flow)
{
    __u8 tcp_flags;
    __u64 now;

    if (skb->protocol != bpf_htons(ETH_P_FAMILY))
        return TC_ACT_UNSPEC;
    const struct frame *frame = pull_headers(skb);
    if (skb->pkt_type != PACKET_HOST || skb->mark || skb->vlan_present ||
        !parse_frame(skb, frame, skb->ifindex, &flow->key, &tcp_flags))
        return pass_without_arrival();
    if (tcp_flags && end_flow(skb, frame, &flow->key, tcp_flags))
        return pass_without_arrival();
    struct flow_entry *entry = tcp_flags ? NULL : find_valid_flow(skb, frame, flow, &now);
    if (!entry || flow->next_hop == NEXT_HOP_UPLINK || !may_forward_busy(skb, frame, entry, flow) ||
        !has_cleartext_replies(flow, now))
        return pass_with_arrival(skb, frame, &flow->key);
    if (!count_and_rewrite(skb, frame, entry, flow))
        return TC_ACT_SHOT;
    // Leave the bypass to the program on the VXLAN device, which checks for CHECKSUM_COMPLETE.
    return flow->next_hop == NEXT_HOP_POD ? deliver_to_pod(skb, flow)
                                          : send_to_vxlan_device(skb, flow);
}
