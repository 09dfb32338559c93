// The egress program on the uplink.

#include "learn_outer.h"

SEC("classifier")
int PER_FAMILY(learn_outer)(struct __sk_buff *skb)
{
    learn_outer_headers(skb);
    return TC_ACT_UNSPEC;
}
