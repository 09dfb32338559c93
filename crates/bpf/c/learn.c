// The egress programs on pods' veths and on the VXLAN device, which learn flows from the slow path.

#include "learn.h"

SEC("classifier")
int PER_FAMILY(learn_pod)(struct __sk_buff *skb)
{
    learn_flow(skb, SIDE_POD);
    return TC_ACT_UNSPEC;
}

SEC("classifier")
int PER_FAMILY(learn_tunnel)(struct __sk_buff *skb)
{
    learn_flow(skb, SIDE_TUNNEL);
    return TC_ACT_UNSPEC;
}
