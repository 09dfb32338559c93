//! Selects the connections that may take the fast path: busy ones between pods, without NAT on this
//! node, that no other program has marked.
//!
//! The rules set neither packet marks nor connection marks, because hosts route by those, copy them
//! and overwrite them. They signal to the eBPF programs with the tc priority, and to the agent with
//! conntrack labels.
//!
//! Connections with NAT stay on the slow path. Conntrack does not accept a RST after packets that it
//! has not seen, so the next connection from the same port would inherit the old service endpoint.

use weft_netlink::socket::NetlinkSocket;
use weft_netlink::uapi::{NFPROTO_INET, NFT_JUMP, NFT_RETURN};
use weft_nftables::expr::Rule;
use weft_nftables::fib;
use weft_nftables::layout::signals::{
    LABEL_BYPASSED, LABEL_CLIENT_RESET, LABEL_REVIVED, LABEL_SERVER_RESET, LEARN_PRIORITY,
};
use weft_proto::names::BRIDGE;

use super::spec::AddRule;

/// Name of the chain that holds the rules that select connections for the fast path.
pub(super) const CHAIN: &str = "busy";

/// Number of packets after which a connection counts as busy and may take the fast path. Short
/// connections gain nothing and are numerous: they would crowd the flow table, and conntrack would
/// keep those that end with a RST for minutes.
const BUSY_PACKET_THRESHOLD: u64 = 32;

pub(crate) const LABELS_RESET: u128 = LABEL_CLIENT_RESET | LABEL_SERVER_RESET;

/// Adds the rules that select connections for the fast path.
pub(super) fn add_rules(add: &mut AddRule<'_>) {
    let busy = Rule::default().min_ct_packets(BUSY_PACKET_THRESHOLD).plain_connection();
    add("forward", busy.iif_prefix(BRIDGE).oif_prefix(BRIDGE).verdict(NFT_JUMP, Some(CHAIN)));
    for (reply, reset) in [(false, LABEL_CLIENT_RESET), (true, LABEL_SERVER_RESET)] {
        let sent = || Rule::default().in_direction(reply);
        add(CHAIN, sent().tcp_reset().add_label(reset).verdict(NFT_RETURN, None));
        add(CHAIN, sent().has_label(reset).add_label(LABEL_REVIVED));
    }
    for reset in [LABEL_CLIENT_RESET, LABEL_SERVER_RESET] {
        add(CHAIN, Rule::default().has_label(reset).verdict(NFT_RETURN, None));
    }
    add(CHAIN, learn_rule());
}

/// Builds the rule that marks a packet so that the fast path learns its flow. It skips connections
/// that cannot be labeled, because the agent could not find their entries.
fn learn_rule() -> Rule {
    let eligible = Rule::default().unmarked_connection();
    let labeled = eligible.default_priority().add_label(LABEL_BYPASSED);
    labeled.has_label(LABEL_BYPASSED).set_priority(LEARN_PRIORITY)
}

/// Returns true if the kernel accepts the rules that select connections for the fast path. Some
/// kernels are built without conntrack marks or labels.
pub(crate) fn is_supported(nft: &mut NetlinkSocket) -> bool {
    fib::supports_rule(nft, NFPROTO_INET, learn_rule())
}
