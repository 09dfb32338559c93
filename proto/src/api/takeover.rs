//! `/v1/takeover`: the progress of each node's migration from another CNI plugin to weft.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::Condition;
use crate::settings::Takeover;

/// The migration stage of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stage {
    /// The node has no pods or other leftovers of another CNI plugin.
    #[default]
    None,
    /// The pods still belong to the previous CNI plugin.
    Before,
    /// The pods have been migrated to weft. The previous plugin's bridge and tunnels still exist.
    Over,
}

/// A pod that the previous CNI plugin attached.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OldPod {
    /// `namespace/name`, or the container ID.
    pub name: String,
    /// The pod's addresses.
    pub addresses: Vec<IpAddr>,
    /// Whether the pod's node can reach it.
    #[serde(default)]
    pub answers: bool,
}

/// How a path between two nodes was probed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PathKind {
    /// Small and full-size packets through weft's tunnel. Both nodes have migrated.
    Tunnel,
    /// A TCP connection from this node to an address on the peer.
    Outbound,
    /// A TCP connection from the peer to an address on this node.
    Inbound,
}

/// The result of one probe through the pod network between a node and a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathProbe {
    /// The name of the other node.
    pub peer: String,
    /// How the path was probed.
    pub kind: PathKind,
    /// The pod or gateway address that a TCP probe went to.
    #[serde(default)]
    pub address: Option<IpAddr>,
    /// The probe got a reply.
    pub answers: bool,
}

/// Evidence that the previous CNI plugin's agent has not stopped on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OldAgent {
    /// True if the agent runs. False while it is shutting down or the check is incomplete.
    pub running: bool,
    /// What was found, and what to do about it.
    pub message: String,
}

/// The migration status of one node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeTakeover {
    /// Node name.
    pub name: String,
    /// `None` if the stage is unknown, in which case `problem` explains why.
    #[serde(default)]
    pub stage: Option<Stage>,
    /// The previous CNI plugin.
    #[serde(default)]
    pub network: Option<String>,
    /// The pods that the previous plugin attached, whether migrated or not.
    #[serde(default)]
    pub pods: Vec<OldPod>,
    /// Reasons why the pods cannot be migrated.
    #[serde(default)]
    pub obstacles: Vec<String>,
    /// What the migration keeps of this node's setup, and what the operator still has to do.
    #[serde(default)]
    pub notes: Vec<String>,
    /// The pod subnets that flannel has assigned to this node.
    #[serde(default)]
    pub subnets: Vec<IpNet>,
    /// The value of `TAKEOVER` on the node. With `wait`, commands control the migration.
    #[serde(default)]
    #[serde(rename = "variable")]
    pub configured: Takeover,
    /// The desired state, set by `TAKEOVER` or by a command.
    #[serde(default)]
    #[serde(rename = "wish")]
    pub desired: Takeover,
    /// The node can start pods, or leaves that to the previous plugin.
    #[serde(default)]
    pub ready: bool,
    /// The node is waiting for other nodes to bootstrap the cluster with it.
    #[serde(default)]
    #[serde(rename = "founding")]
    pub bootstrapping: bool,
    /// What blocks the node's progress.
    #[serde(default)]
    pub problem: Option<Condition>,
    /// Probes between this node and a sample of the others.
    #[serde(default)]
    pub paths: Vec<PathProbe>,
    /// Set on a migrated node until the previous plugin's agent is known to have stopped.
    #[serde(default)]
    pub old_agent: Option<OldAgent>,
    /// How many nodes must migrate to bootstrap the cluster; 0 if this node needs no others.
    #[serde(default)]
    pub bootstrap_quorum: usize,
}

/// Body of `POST /v1/takeover`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TakeoverRequest {
    /// Name of the node.
    pub node: String,
    /// `on`, `undo` or `finish`.
    #[serde(rename = "wish")]
    pub desired: Takeover,
}
