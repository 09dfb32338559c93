//! The graph of the workloads and of the connections between them in the last hour.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The input of the workload map.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct WorkloadGraph {
    /// For how many seconds all nodes have recorded flows.
    pub observed_s: u64,
    /// The namespaces whose NetworkPolicies are audited instead of enforced.
    pub audited_namespaces: Vec<String>,
    /// What is missing from the graph, and why.
    pub notes: Vec<String>,
    /// The workloads and their peers.
    pub vertices: Vec<Vertex>,
    /// The connections.
    pub edges: Vec<Edge>,
}

/// A workload with all its replicas, or a peer that is not a pod.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Vertex {
    /// `Deployment`, `StatefulSet`, `DaemonSet`, `CronJob`, `Job` or `Pod`. For other peers: `Node`,
    /// `External` (outside the cluster) or `Unknown` (a pod that could not be identified).
    pub kind: String,
    /// Empty unless this is a workload.
    pub namespace: String,
    /// The name of the workload, or the peer's address or description.
    pub name: String,
    /// The labels that all its pods have.
    pub labels: BTreeMap<String, String>,
    /// Number of its pods that are running now.
    pub replicas: u32,
}

/// The connections from one vertex to one port of another.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Edge {
    /// The client, as an index into [`WorkloadGraph::vertices`].
    pub from: usize,
    /// The server, likewise.
    pub to: usize,
    /// `tcp`, `udp`, `sctp`, or a protocol without ports such as `icmp`.
    pub protocol: String,
    /// The server's port after DNAT, or 0.
    pub port: u16,
    /// `namespace/name` of the Service through which the client connected, if known.
    pub service: Option<String>,
    /// The most recent outcome.
    pub verdict: Verdict,
    /// For [`Verdict::Denied`] and [`Verdict::Audited`]: the policy or rule that denies the connection.
    pub rule: Option<String>,
    /// The current rate, as the sum of both directions.
    pub bytes_per_second: f64,
    /// Seconds since the last connection or packet.
    pub idle_s: u64,
}

/// The outcome of connections, from best to worst.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// They work.
    #[default]
    Allowed,
    /// They work only because a namespace is in audit mode.
    Audited,
    /// The server does not accept them.
    Unanswered,
    /// Network policy denies them.
    Denied,
}
