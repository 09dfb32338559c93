//! Which connections may take the fast path: the busy ones between pods that nobody else has marked.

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

/// Marks of a packet whose flow may be learned, from the rule to the program. No bit of them is one
/// of kube-proxy's.
pub(crate) const PLAIN: u32 = 6784;
pub(crate) const TRANSLATED: u32 = 6786;
/// Marks of a connection of which tracking sees few packets; and of such a one whose last was a reset.
pub(crate) const BUSY: u32 = 6784;
pub(crate) const RESET: u32 = 6785;

/// Adds the rules.
pub(super) fn rules(add: &mut Add<'_>) {
    let busy = Rule::default().connection_packets(PACKETS).iif_prefix(BRIDGE).oif_prefix(BRIDGE);
    add("forward", busy.verdict(JUMP, Some(CHAIN)));
    add(CHAIN, Rule::default().lacks_connection_marks(&[0, BUSY, RESET]).verdict(RETURN, None));
    add(CHAIN, Rule::default().tcp_reset().set_connection_mark(RESET).verdict(RETURN, None));
    add(CHAIN, Rule::default().plain_connection(false).mark(PLAIN).set_connection_mark(BUSY));
    // Not UDP: kube-proxy moves such a flow to another endpoint by ending its tracked connection,
    // which the fast path would not notice. One of TCP stays where it is.
    let translated = Rule::default().l4proto(6).plain_connection(true);
    add(CHAIN, translated.mark(TRANSLATED).set_connection_mark(BUSY));
}

/// The kernel takes these rules: some are built without marks of connections.
pub(crate) fn is_supported(nft: &mut Requests) -> bool {
    fib::knows(nft, INET, Rule::default().set_connection_mark(BUSY))
}
