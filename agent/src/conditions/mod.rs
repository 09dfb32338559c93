//! What an operator should know, from facts about this node and its cluster: pure.
//!
//! "OK" is only where nobody is needed. What is wrong somewhere else, or mends itself, is a note:
//! a condition whose health is OK.

mod cluster;
pub(crate) mod condition_log;
pub(crate) mod history;
mod members;
pub(crate) mod readiness;
mod refusals;
pub(crate) mod settings;
mod severity;
mod supply;

use std::cmp::Reverse;

use weft_proto::api::reason::Property;
use weft_proto::api::{Condition, ConsensusStatus, Health, IpamStatus, Reason};
use weft_proto::id::NodeId;

use weft_cluster::leases::LeaseStats;
use weft_mesh::Refusal;

pub(crate) use cluster::open_mesh;
pub(crate) use members::{Silent, silent};
pub(crate) use refusals::{HEARD, refused};
pub(crate) use severity::escalate_cut_off;

/// Nodes named in a condition; the rest is a number.
pub(crate) const NAMED: usize = 5;

/// This node, as far as others matter.
pub(crate) struct Here<'a> {
    /// It is a member of the cluster.
    pub(crate) joined: bool,
    /// Members of the cluster, this node included.
    pub(crate) members: usize,
    /// There are other nodes, and none of them answers.
    pub(crate) alone: bool,
    /// Another agent answers.
    pub(crate) met: bool,
    /// Port of the mesh.
    pub(crate) port: u16,
    /// It has a cluster key; and its fingerprint, if that is known by now.
    pub(crate) keyed: bool,
    pub(crate) fingerprint: Option<String>,
    /// Members have Nodes in Kubernetes.
    pub(crate) kubernetes: bool,
    /// The name of a member of the cluster.
    pub(crate) member: &'a dyn Fn(NodeId) -> Option<String>,
}

/// The command that removes a node for good. Kubernetes would go on counting on a Node that only weft
/// has removed.
pub(crate) fn removal(name: &str, kubernetes: bool) -> String {
    let command = if kubernetes { "kubectl delete node" } else { "agent rmpeer" };
    format!("`{command} {name}`")
}

/// Adds to the conditions of the parts what follows from refusals, consensus and leases; worst
/// first.
pub(crate) fn judge(
    mut all: Vec<Condition>,
    here: &Here<'_>,
    refusals: &[Refusal],
    consensus: &ConsensusStatus,
    stats: &LeaseStats,
    ipam: &IpamStatus,
) -> Vec<Condition> {
    // `IdentityCopied` says the same as the refusal of a copy, and better.
    let duplicate = all.iter().any(|c| c.reason == Reason::IdentityCopied);
    let decides = consensus.quorum && consensus.waiting.is_none();
    all.extend(refusals::conditions(refusals, here, decides, duplicate));
    all.extend(cluster::quorum(consensus, here, refused(refusals).is_some()));
    all.extend(cluster::leaving(stats.leaving));
    let unwritten = supply::unwritten(&mut all, stats);
    all.extend(unwritten);
    all.extend(supply::addresses(stats, ipam, here.kubernetes));
    // Two parts may have noticed the same full disk.
    let mut full = false;
    all.retain(|c| c.reason != Reason::StateDirUnwritable || !std::mem::replace(&mut full, true));
    let outside = all.iter().any(|c| c.reason.has(Property::Outside));
    // What keeps a node outside is as bad as that.
    let weight = |c: &Condition| match c.health {
        Health::Degraded if outside && c.reason.has(Property::KeepsOut) => Health::Broken,
        // Its causes are only DEGRADED, and must still come first.
        _ if c.reason == Reason::AddressWanted => Health::Degraded,
        health => health,
    };
    let place = |c: &Condition| (Reverse(weight(c)), c.reason.rank());
    all.sort_by(|a, b| place(a).cmp(&place(b)).then_with(|| a.reason.cmp(&b.reason)));
    all
}

#[cfg(test)]
mod tests;
