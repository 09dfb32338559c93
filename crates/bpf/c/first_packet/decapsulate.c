// The ingress program on the uplink. See ../decapsulate.h and external.h.

#include "apply.h"
#include "external.h"

// Returns whether the packet may skip the VXLAN device. `back` is the entry of its replies.
static __always_inline bool may_deliver(const struct __sk_buff *skb,
                                        const struct outer_headers *headers,
                                        const struct plan *plan, const struct flow_entry *back)
{
    return plan->flow.next_hop == NEXT_HOP_POD &&
           may_decapsulate(skb, headers, plan->entry, plan->now) &&
           has_symmetric_replies(headers, back, plan->now);
}

// Records a packet that does not belong to a busy flow. Returns false if it needs the VXLAN device.
static __always_inline bool track_packet(struct __sk_buff *skb, const struct outer_headers *headers,
                                         __u32 tunnel_ifindex, struct plan *plan)
{
    const struct frame *frame = (const void *)headers + OUTER_LEN;
    struct control *control = lookup_control();

    if (!control)
        return false;
    init_plan(skb, frame, OUTER_LEN, plan);
    enum action action = make_plan(control, tunnel_ifindex, plan);
    return (action == ACTION_FORWARD || action == ACTION_ADD) &&
           may_deliver(skb, headers, plan, find_return_path(plan)) &&
           record_packet(control, plan, action, skb->len - OUTER_LEN - ETH_HLEN) == ACTION_FORWARD;
}

SEC("classifier")
int PER_FAMILY(decapsulate)(struct __sk_buff *skb)
{
    __u64 tunnel_ifindex = state.tunnel_ifindex;
    struct plan plan;
    __u8 tcp_flags;

    if (!tunnel_ifindex)
        return TC_ACT_UNSPEC;
    const struct outer_headers *headers = pull_tunnel_packet(skb, TCP_HEADERS_LEN);
    if (!headers)
        return forward_external(skb, &plan.flow);
    const struct frame *frame = (const void *)headers + OUTER_LEN;
    if (!parse_frame(skb, frame, tunnel_ifindex, &plan.flow.key, &tcp_flags) ||
        hop_limit(frame) <= 1)
        return TC_ACT_UNSPEC;
    plan.entry = find_valid_flow(&plan.flow, hash_key(&plan.flow.key), tcp_flags, &plan.now);
    struct flow_entry *busy = plan.entry;
    if (!(busy ? may_deliver(skb, headers, &plan, find_reply_entry(&plan.flow))
               : track_packet(skb, headers, tunnel_ifindex, &plan)) ||
        !remove_outer_headers(skb))
        return TC_ACT_UNSPEC;

    frame = skb_data(skb);
    if (!is_linear(skb, frame, L4_OFFSET))
        return TC_ACT_SHOT;
    if (busy) {
        if (!count_and_rewrite(skb, frame, busy, &plan.flow))
            return TC_ACT_SHOT;
    } else {
        const struct control *control = lookup_control();

        rewrite_headers(skb, frame, &plan.flow.macs);
        if (control)
            copy_for_agent(skb, control, &plan);
        if (!apply_nat(skb, &plan))
            return TC_ACT_SHOT;
    }
    return deliver_to_pod(skb, &plan.flow);
}
