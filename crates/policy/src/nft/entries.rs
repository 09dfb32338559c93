//! The base chains, by which packets come to the rest of the table.
//!
//! ```text
//! forward: established? accept ─► reply of an ended flow? drop ─► judge4 / judge6
//! output:  established or untracked? accept ─► reply of an ended flow? drop ─► TCP that goes on?
//!          lost ─► from the node itself? accept ─► judge4 / judge6
//! input:   established or untracked? accept ─► TCP that goes on? lost
//!          ─► cluster-egress4[source] / cluster-egress6[source]
//! ```
//!
//! In `forward`, a SYN that reuses the conntrack entry of a reset connection does not count as established.
//!
//! `output` is for what kube-proxy's IPVS mode sends on to a pod: that leaves as if the node
//! had made it, with the client's address, and is never forwarded.
//!
//! `input` is for what pods send to their own node. Only ClusterNetworkPolicy has a say there. What
//! is untracked is none of its business: the tunnels' packets, neighbours of IPv6, and a name server
//! on the node whose rules turn tracking off.
//!
//! They are there only while somebody needs them: every packet pays for them. They come and go in
//! the transaction that brings the first restricted pod and takes the last.

use weft_proto::Family;

use super::elements::name;
use super::ended_flows::drop_replies;
use super::layout::{near_name, to_chain};
use super::model::{Body, Desired};
use crate::state::Slot;
use weft_netlink::nft::expr::{ACCEPT, GOTO, JUMP, REG, Rule};
use weft_netlink::nft::types::Hook;

/// Their names.
pub(crate) const ENTRIES: [&str; 3] = ["forward", "output", "input"];

const LOCAL_IN: u32 = 1;
const FORWARD: u32 = 2;
const LOCAL_OUT: u32 = 3;
/// After IPVS (at 98 and 99), which leads packets for a service's address on to a pod. What is for
/// a server of this node has the server's address then.
const AFTER_IPVS: i32 = 100;

/// TCP packets between pods and this node that belong to no connection and open none.
pub(super) const LOST: &str = "lost";

/// Whose packets have to be looked at.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Needs {
    /// Some pod of this node is restricted.
    pub restricted: bool,
    /// Some pod is restricted towards this node, too.
    pub near: bool,
}

impl Needs {
    /// The base chains for that.
    pub(crate) fn entries(self) -> impl Iterator<Item = (String, Body)> {
        let needed = [self.restricted, self.restricted, self.near];
        let all = ENTRIES.into_iter().zip([forward(), output(), input()]).zip(needed);
        all.filter(|(_, needed)| *needed).map(|((name, body), _)| (name.to_owned(), body))
    }
}

/// Puts the base chains in that are needed, and takes out the others.
pub(crate) fn settle(out: &mut Desired) {
    let any = |name: fn(Family) -> String| {
        let filled = |family: Family| {
            out.sets.get(&name(family)).is_some_and(|set| !set.elements.is_empty())
        };
        Family::ALL.into_iter().any(filled)
    };
    let needs = Needs { restricted: any(super::layout::itself), near: any(near_name) };
    ENTRIES.iter().for_each(|name| drop(out.chains.remove(*name)));
    out.chains.extend(needs.entries());
}

fn body(hook: u32, priority: i32, rules: Vec<Rule>) -> Body {
    let hook = Hook { kind: "filter".to_owned(), hook, priority };
    Body { hook: Some(hook), rules: rules.into_iter().map(Rule::build).collect() }
}

fn judged(family: Family) -> Rule {
    Rule::default().family(family).verdict(GOTO, Some(&name("judge", family)))
}

fn forward() -> Body {
    // A new connection must not inherit the verdict of a reset one whose entry it reuses.
    let reopening = Family::ALL.map(|family| {
        Rule::default().tcp_reopening().family(family).verdict(GOTO, Some(&name("judge", family)))
    });
    let established = Rule::default().established().verdict(ACCEPT, None);
    let own = [established, drop_replies(Family::V4), drop_replies(Family::V6)];
    body(FORWARD, 0, reopening.into_iter().chain(own).chain(Family::ALL.map(judged)).collect())
}

fn output() -> Body {
    let own = [
        // The packets of tunnels are untracked, and most of what a node sends.
        Rule::default().established_or_untracked().verdict(ACCEPT, None),
        drop_replies(Family::V4),
        drop_replies(Family::V6),
        Rule::default().tcp_not_opening().verdict(JUMP, Some(LOST)),
        Rule::default().source_local().verdict(ACCEPT, None),
    ];
    body(LOCAL_OUT, 0, own.into_iter().chain(Family::ALL.map(judged)).collect())
}

fn input() -> Body {
    let own = [
        Rule::default().established_or_untracked().verdict(ACCEPT, None),
        Rule::default().tcp_not_opening().verdict(GOTO, Some(LOST)),
    ];
    let by_source = Family::ALL.map(|family| to_chain(Slot::ClusterEgress, family));
    body(LOCAL_IN, AFTER_IPVS, own.into_iter().chain(by_source).collect())
}

/// A connection to this node whose entry was dropped, because a policy forbids it now, must not go
/// on as one that the node has opened: the next packet of either end would make it that.
pub(super) fn lost() -> Vec<Rule> {
    let refuse = |(family, from_pod): (Family, bool)| {
        Rule::default()
            .family(family)
            .load_address(from_pod, family, REG)
            .lookup(&near_name(family), REG, None)
            .verdict(GOTO, Some("refuse-stray"))
    };
    let ends = Family::ALL.into_iter().flat_map(|family| [(family, true), (family, false)]);
    ends.map(refuse).collect()
}
