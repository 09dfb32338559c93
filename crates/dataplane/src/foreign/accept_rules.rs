//! The accept rules that weft keeps in iptables' FORWARD chain. They are encoded as iptables
//! encodes them, because it refuses to work with a chain that it cannot decode.

use weft_netlink::nft::expr::Rule;
use weft_netlink::uapi::{NF_ACCEPT, XT_CONNTRACK_STATE_DNAT, XT_CONNTRACK_STATE_SNAT};
use weft_proto::names::{BRIDGE, KUBE_MARK_MASQ};

use crate::firewall::spec::RuleSpec;

pub(super) const IPTABLES_CHAIN: &str = "FORWARD";

/// The forwarded traffic that weft's rules accept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Accepted {
    /// weft keeps no rules in the chain.
    Nothing,
    /// Traffic from and to pods.
    Pods,
    /// Also Service traffic between two hosts, such as from a NodePort to a host network pod.
    PodsAndServices,
}

impl Accepted {
    /// Returns the rules in order. Each variant's list starts with that of the previous variant.
    pub(super) fn rules(self) -> Vec<RuleSpec> {
        let mut matches = Vec::new();
        if self != Self::Nothing {
            // `-i weft+` and `-o weft+` cover the pods' veths, the bridge and the tunnel.
            matches
                .extend([Rule::default().iif_prefix(BRIDGE), Rule::default().oif_prefix(BRIDGE)]);
        }
        if self == Self::PodsAndServices {
            // Such connections are always masqueraded. Their first packet has only the mark.
            let translated = || Rule::default().xt_ctstate(XT_CONNTRACK_STATE_DNAT);
            matches.extend([
                translated().has_mark_bits(KUBE_MARK_MASQ),
                translated().xt_ctstate(XT_CONNTRACK_STATE_SNAT),
            ]);
        }
        let accept = |rule: Rule| rule.counter().verdict(NF_ACCEPT, None).build();
        matches
            .into_iter()
            .map(|it| RuleSpec { chain: IPTABLES_CHAIN, expressions: accept(it) })
            .collect()
    }
}
