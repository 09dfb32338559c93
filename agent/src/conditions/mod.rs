//! Derives the conditions shown to operators from facts about this node and its cluster. Pure
//! functions.
//!
//! Health is OK only if no operator action is needed. A problem on another machine, or one that
//! resolves itself, is reported as an informational condition, whose health is OK.

mod cluster;
pub(crate) mod condition_log;
pub(crate) mod history;
mod members;
pub(crate) mod readiness;
mod rejections;
pub(crate) mod settings;
mod severity;
mod supply;

use std::cmp::Reverse;

use weft_proto::api::reason::Property;
use weft_proto::api::{Condition, ConsensusStatus, Health, IpamStatus, Reason};
use weft_proto::id::NodeId;

use weft_cluster::leases::LeaseStats;
use weft_mesh::PeerRejection;

pub(crate) use cluster::open_mesh;
pub(crate) use members::{UnresponsiveMembers, unresponsive_members};
pub(crate) use rejections::{REJECTION_TTL, recent_rejection};
pub(crate) use severity::escalate_cut_off;

/// Maximum number of nodes that a condition lists by name. The rest are only counted.
pub(crate) const MAX_LISTED_NODES: usize = 5;

/// Facts about this node and its relation to the cluster.
pub(crate) struct NodeContext<'a> {
    /// Whether this node is a member of the cluster.
    pub(crate) joined: bool,
    /// Number of cluster members, including this node.
    pub(crate) members: usize,
    /// Whether other nodes exist but none of them responds.
    pub(crate) isolated: bool,
    /// Whether at least one other agent responds.
    pub(crate) has_live_peer: bool,
    /// UDP port of the mesh.
    pub(crate) port: u16,
    /// Whether this node has a cluster key.
    pub(crate) has_key: bool,
    /// Fingerprint of the cluster key, once it has been computed.
    pub(crate) fingerprint: Option<String>,
    /// Whether members have Kubernetes Node objects.
    pub(crate) kubernetes: bool,
    /// Looks up the name of a cluster member.
    pub(crate) member_name: &'a dyn Fn(NodeId) -> Option<String>,
}

/// Returns the command that removes a node permanently. On Kubernetes it deletes the Node, because
/// Kubernetes would keep relying on a Node that only weft has removed.
pub(crate) fn removal_command(name: &str, kubernetes: bool) -> String {
    let command = if kubernetes { "kubectl delete node" } else { "agent rmpeer" };
    format!("`{command} {name}`")
}

/// Adds the conditions derived from rejected connections, consensus and leases to those that other
/// parts of the agent have raised (`all`). Returns them sorted by severity, worst first.
pub(crate) fn evaluate(
    mut all: Vec<Condition>,
    context: &NodeContext<'_>,
    rejections: &[PeerRejection],
    consensus: &ConsensusStatus,
    stats: &LeaseStats,
    ipam: &IpamStatus,
) -> Vec<Condition> {
    // `IdentityCopied` already explains the rejection of a cloned node, in more detail.
    let duplicate = all.iter().any(|c| c.reason == Reason::IdentityCopied);
    let has_quorum = consensus.quorum && consensus.waiting.is_none();
    all.extend(rejections::conditions(rejections, context, has_quorum, duplicate));
    all.extend(cluster::quorum_condition(
        consensus,
        context,
        recent_rejection(rejections).is_some(),
    ));
    all.extend(cluster::leaving_condition(stats.leaving));
    let unwritten = supply::lease_write_condition(&mut all, stats);
    all.extend(unwritten);
    all.extend(supply::address_condition(stats, ipam, context.kubernetes));
    // Two components may have reported the same full disk.
    let mut full = false;
    all.retain(|c| c.reason != Reason::StateDirUnwritable || !std::mem::replace(&mut full, true));
    let not_joined = all.iter().any(|c| c.reason.has(Property::Outside));
    // A condition that prevents joining ranks as high as not having joined.
    let weight = |c: &Condition| match c.health {
        Health::Degraded if not_joined && c.reason.has(Property::KeepsOut) => Health::Broken,
        // Its causes are only DEGRADED, but must still be listed before it.
        _ if c.reason == Reason::AddressWanted => Health::Degraded,
        health => health,
    };
    let sort_key = |c: &Condition| (Reverse(weight(c)), c.reason.rank());
    all.sort_by(|a, b| sort_key(a).cmp(&sort_key(b)).then_with(|| a.reason.cmp(&b.reason)));
    all
}

#[cfg(test)]
mod tests;
