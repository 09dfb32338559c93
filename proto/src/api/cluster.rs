//! `GET /v1/cluster`: how all nodes are, as one of them finds by asking.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{Condition, Health, Reason, Status};

/// Most conditions that a node tells of itself, so that an answer stays small.
const MAX_CONDITIONS: usize = 20;

/// How a node is, in a few lines.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeSummary {
    /// Its name.
    pub name: String,
    /// Worst of its conditions.
    #[serde(default)]
    pub health: Health,
    /// False if it did not answer; its conditions then say what the asking node knows.
    #[serde(default)]
    pub answers: bool,
    /// Of a node that did not answer: true if only its agent is down, false if the machine is
    /// unreachable too. Absent if the asking node does not know.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kernel_answers: Option<bool>,
    /// Software version.
    #[serde(default)]
    pub version: String,
    /// Seconds since its agent started.
    #[serde(default)]
    pub uptime_s: u64,
    /// Pods with an interface there.
    #[serde(default)]
    pub pods: usize,
    /// What is not as it should be, worst first; at most 20.
    #[serde(default)]
    pub conditions: Vec<Condition>,
}

/// What others may know of a node.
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
            uptime_s: status.node.uptime_s,
            pods: status.dataplane.pods,
            conditions,
        }
    }
}

impl NodeSummary {
    /// Returns true if this node's only fault is that it misses some of the `silent` nodes.
    fn only_misses(&self, silent: &BTreeSet<String>) -> bool {
        self.conditions.iter().filter(|it| it.health != Health::Ok).all(|it| {
            it.reason == Reason::PeerDead && it.about.iter().all(|name| silent.contains(name))
        })
    }
}

/// All nodes of the cluster, the worst first.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// That of the node that is worst off.
    pub health: Health,
    /// Every member, and every node that is about to become one.
    pub nodes: Vec<NodeSummary>,
}

impl ClusterStatus {
    /// Sorts the nodes: the worst first, silent ones before others that are as bad, then by name.
    ///
    /// Each node keeps the health that its own status reports. Nodes that merely miss a silent node
    /// come after those with a fault of their own.
    pub fn new(mut nodes: Vec<NodeSummary>) -> Self {
        let silent: BTreeSet<String> =
            nodes.iter().filter(|node| !node.answers).map(|node| node.name.clone()).collect();
        nodes.sort_by_cached_key(|node| {
            (Reverse(node.health), node.answers, node.only_misses(&silent), node.name.clone())
        });
        Self { health: nodes.first().map(|node| node.health).unwrap_or_default(), nodes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worst_node_comes_first_and_speaks_for_the_cluster() {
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
    fn a_node_that_misses_a_silent_node_keeps_its_health_and_comes_last() {
        let node = |name: &str, answers, missed: &[&str]| {
            let found = |reason| Condition::new(Health::Degraded, reason, "", "");
            let missed = found(Reason::PeerDead).about(missed.iter().copied());
            NodeSummary {
                name: name.into(),
                health: Health::Degraded,
                answers,
                conditions: vec![if answers { missed } else { found(Reason::AgentSilent) }],
                ..NodeSummary::default()
            }
        };
        let nodes = vec![
            node("n1", true, &["n3"]),
            // Nobody else says that of n1.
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
    fn a_summary_of_another_version_is_read() {
        let read: NodeSummary = serde_json::from_str(r#"{"name": "n1", "news": 1}"#).unwrap();
        assert_eq!(read.name, "n1");
    }
}
