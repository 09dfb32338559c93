//! `GET /v1/cluster`: the health of all nodes, which one node collects by querying the others.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{Condition, Health, Reason, Status};

/// Maximum number of conditions in a node's summary, to keep responses small.
const MAX_CONDITIONS: usize = 20;

/// A short summary of a node's health.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeSummary {
    /// Node name.
    pub name: String,
    /// The worst health of any of the node's conditions.
    #[serde(default)]
    pub health: Health,
    /// False if the node did not respond. `conditions` then describes what the querying node knows.
    #[serde(default)]
    pub answers: bool,
    /// For a node that did not respond: true if only its agent is down, false if the machine is
    /// unreachable too. Absent if the querying node does not know.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kernel_answers: Option<bool>,
    /// Software version.
    #[serde(default)]
    pub version: String,
    /// The commit that the agent was built from, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit: Option<String>,
    /// Seconds since its agent started.
    #[serde(default)]
    pub uptime_s: u64,
    /// Number of pods with an interface on the node.
    #[serde(default)]
    pub pods: usize,
    /// The state of the node's fast path, as `agent status` shows it. Empty if it is unknown.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub fast_path: String,
    /// The node's conditions, worst first, at most 20.
    #[serde(default)]
    pub conditions: Vec<Condition>,
}

/// Reduces a status to the part that is shared with other nodes.
impl From<Status> for NodeSummary {
    fn from(status: Status) -> Self {
        let mut conditions = status.conditions;
        conditions.truncate(MAX_CONDITIONS);
        Self {
            name: status.node.name,
            health: status.health,
            answers: true,
            kernel_answers: None,
            version: status.node.version,
            commit: status.node.commit,
            uptime_s: status.node.uptime_s,
            pods: status.dataplane.pods,
            fast_path: status.dataplane.fast_path,
            conditions,
        }
    }
}

impl NodeSummary {
    /// Returns true if this node's only problem is that it reports some of the `unresponsive` nodes
    /// as dead.
    fn only_reports_dead_peers(&self, unresponsive: &BTreeSet<String>) -> bool {
        self.conditions.iter().filter(|it| it.health != Health::Ok).all(|it| {
            it.reason == Reason::PeerDead && it.about.iter().all(|name| unresponsive.contains(name))
        })
    }
}

/// The health of all nodes in the cluster, worst first.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// The health of the worst node.
    pub health: Health,
    /// Every member, and every node that is about to become one.
    pub nodes: Vec<NodeSummary>,
}

impl ClusterStatus {
    /// Sorts the nodes by health, worst first, then unresponsive before responsive, then by name.
    ///
    /// Each node keeps the health that its own status reports. Nodes that only report an
    /// unresponsive node as dead come after those with a problem of their own.
    pub fn new(mut nodes: Vec<NodeSummary>) -> Self {
        let unresponsive: BTreeSet<String> =
            nodes.iter().filter(|node| !node.answers).map(|node| node.name.clone()).collect();
        nodes.sort_by_cached_key(|node| {
            (
                Reverse(node.health),
                node.answers,
                node.only_reports_dead_peers(&unresponsive),
                node.name.clone(),
            )
        });
        Self { health: nodes.first().map_or_default(|node| node.health), nodes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worst_node_comes_first_and_determines_cluster_health() {
        let node = |name: &str, health, answers| NodeSummary {
            name: name.into(),
            health,
            answers,
            ..NodeSummary::default()
        };
        let cluster = ClusterStatus::new(vec![
            node("b", Health::Ok, true),
            node("a", Health::Ok, true),
            node("d", Health::Degraded, true),
            node("e", Health::Degraded, false),
            node("c", Health::Broken, true),
        ]);
        assert_eq!(cluster.health, Health::Broken);
        let names: Vec<_> = cluster.nodes.iter().map(|node| node.name.as_str()).collect();
        assert_eq!(names, ["c", "e", "d", "a", "b"]);
        assert_eq!(ClusterStatus::new(vec![]).health, Health::Ok);
    }

    #[test]
    fn node_that_only_reports_a_dead_peer_keeps_its_health_and_sorts_last() {
        let node = |name: &str, answers, missed: &[&str]| {
            let condition = |reason| Condition::new(Health::Degraded, reason, "", "");
            let missed = condition(Reason::PeerDead).about(missed.iter().copied());
            NodeSummary {
                name: name.into(),
                health: Health::Degraded,
                answers,
                conditions: vec![if answers { missed } else { condition(Reason::AgentSilent) }],
                ..NodeSummary::default()
            }
        };
        let nodes = vec![
            node("n1", true, &["n3"]),
            // Only n2 reports n1 as dead.
            node("n2", true, &["n1", "n3"]),
            node("n3", false, &[]),
        ];
        let cluster = ClusterStatus::new(nodes);
        let seen: Vec<_> = cluster.nodes.iter().map(|it| (it.name.as_str(), it.health)).collect();
        let expected =
            [("n3", Health::Degraded), ("n2", Health::Degraded), ("n1", Health::Degraded)];
        assert_eq!((cluster.health, seen.as_slice()), (Health::Degraded, expected.as_slice()));
    }

    #[test]
    fn summary_from_another_version_is_accepted() {
        let read: NodeSummary = serde_json::from_str(r#"{"name": "n1", "news": 1}"#).unwrap();
        assert_eq!(read.name, "n1");
    }
}
