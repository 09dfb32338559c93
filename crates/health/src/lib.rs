//! Conditions: what this node reports to operators about its health.
//!
//! The agent's tasks raise conditions in [`Conditions`]. [`evaluate`] derives further ones from
//! facts about this node and its cluster, and sorts them all.
//!
//! Health is OK only if no operator action is needed. A problem on another machine, or one that
//! resolves itself, is reported as an informational condition, whose health is OK.

mod cluster;
pub mod disk_space;
mod history;
mod members;
mod raised;
mod rejections;
pub mod restart;
pub mod settings;
mod severity;
pub mod slow_disk;
pub mod startup;
mod supply;
pub mod tracker;

use std::cmp::Reverse;
use std::time::Duration;

use weft_cluster::leases::LeaseStats;
use weft_mesh::PeerRejection;
use weft_proto::api::reason::Property;
use weft_proto::api::{Condition, ConsensusStatus, Health, IpamStatus, Reason};
use weft_proto::id::NodeId;

pub use cluster::open_mesh;
pub use members::UnresponsiveMembers;
pub use members::unresponsive_members;
pub use raised::Conditions;
pub(crate) use rejections::recent_rejection;
pub use rejections::why_not_joined;
pub use rejections::why_recovery_is_unsafe;
pub use severity::escalate_cut_off;

/// Maximum duration of the *settling* period after a start. Until the address of every peer is
/// known again, kernel objects are added but never removed.
pub const MAX_SETTLING_PERIOD: Duration = Duration::from_secs(60);

/// Grace period before a condition reports that a node is unresponsive or unknown, or that
/// consensus is stalled. These states are normal for a while when agents start, when nodes join,
/// and during a leader election.
pub const PEER_GRACE_PERIOD: Duration = Duration::from_secs(15);

/// Maximum number of nodes that a condition lists by name. The rest are only counted.
pub const MAX_LISTED_NODES: usize = 5;

/// Facts about this node and its relation to the cluster.
pub struct NodeContext<'a> {
    /// Whether this node is a member of the cluster.
    pub joined: bool,
    /// Number of cluster members, including this node.
    pub members: usize,
    /// Whether other nodes exist but none of them responds.
    pub isolated: bool,
    /// Whether at least one other agent responds.
    pub has_live_peer: bool,
    /// UDP port of the mesh.
    pub port: u16,
    /// Whether this node has a cluster key.
    pub has_key: bool,
    /// Fingerprint of the cluster key, once it has been computed.
    pub fingerprint: Option<String>,
    /// Whether members have Kubernetes Node objects.
    pub kubernetes: bool,
    /// Looks up the name of a cluster member.
    pub member_name: &'a dyn Fn(NodeId) -> Option<String>,
}

/// Returns the command that removes a node permanently. On Kubernetes it deletes the Node, because
/// Kubernetes would keep relying on a Node that only weft has removed.
pub fn removal_command(name: &str, kubernetes: bool) -> String {
    let command = if kubernetes { "kubectl delete node" } else { "agent rmpeer" };
    format!("`{command} {name}`")
}

/// Adds the conditions derived from rejected connections, consensus and leases to those that other
/// parts of the agent have raised (`all`). Returns them sorted by severity, worst first.
pub fn evaluate(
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
