//! Selects the connections that may take the fast path: busy ones between pods, without NAT on this
//! node, that no other program has marked.
//!
//! The rules set neither packet marks nor connection marks, because hosts route by those, copy them
//! and overwrite them. They signal to the eBPF programs with the tc priority, and to the agent with
//! conntrack labels.
//!
//! Connections with NAT stay on the slow path. Conntrack does not accept a RST after packets that it
//! has not seen, so the next connection from the same port would inherit the old service endpoint.

use weft_netlink::nft::batch::INET;
use weft_netlink::nft::expr::{JUMP, RETURN, Rule};
use weft_netlink::nft::fib;
use weft_netlink::socket::Requests;
use weft_proto::names::BRIDGE;

use super::ruleset::Add;

/// The chain of these rules.
pub(super) const CHAIN: &str = "busy";

/// Packets that make a connection busy. Short ones gain nothing, and are many: they would crowd the
/// table of flows, and connection tracking would keep those that end by a reset for minutes.
const PACKETS: u64 = 32;

/// The tc priority of a packet whose flow may be learned. The `learn` program resets it. On an
/// interface without that program, qdiscs treat this unknown class (`1a80:0`) like priority 0.
pub(crate) const LEARN_PRIORITY: u32 = 6784 << 16;

/// Conntrack label: packets may have bypassed conntrack. The agent clears this label and the
/// following ones when it corrects the entry.
pub(crate) const LABEL_BYPASSED: u128 = 1 << 120;
/// Conntrack labels: the client has sent a RST; the server has.
const LABEL_CLIENT_RESET: u128 = 1 << 121;
const LABEL_SERVER_RESET: u128 = 1 << 122;
pub(crate) const LABELS_RESET: u128 = LABEL_CLIENT_RESET | LABEL_SERVER_RESET;
/// Conntrack label: the sender of the RST has sent something else since. Either the RST was spurious,
/// or a new connection reuses the entry.
pub(crate) const LABEL_REVIVED: u128 = 1 << 123;

/// Adds the rules.
pub(super) fn rules(add: &mut Add<'_>) {
    let busy = Rule::default().connection_packets(PACKETS).plain_connection();
    add("forward", busy.iif_prefix(BRIDGE).oif_prefix(BRIDGE).verdict(JUMP, Some(CHAIN)));
    for (reply, reset) in [(false, LABEL_CLIENT_RESET), (true, LABEL_SERVER_RESET)] {
        let sent = || Rule::default().in_direction(reply);
        add(CHAIN, sent().tcp_reset().add_label(reset).verdict(RETURN, None));
        add(CHAIN, sent().has_label(reset).add_label(LABEL_REVIVED));
    }
    for reset in [LABEL_CLIENT_RESET, LABEL_SERVER_RESET] {
        add(CHAIN, Rule::default().has_label(reset).verdict(RETURN, None));
    }
    add(CHAIN, learn_rule());
}

/// A connection that cannot take the label is not learned: the agent could not find it.
fn learn_rule() -> Rule {
    let eligible = Rule::default().unmarked_connection();
    let labeled = eligible.default_priority().add_label(LABEL_BYPASSED);
    labeled.has_label(LABEL_BYPASSED).set_priority(LEARN_PRIORITY)
}

/// Checks that the kernel takes these rules: some are built without conntrack marks or labels.
pub(crate) fn is_supported(nft: &mut Requests) -> bool {
    fib::knows(nft, INET, learn_rule())
}
