//! `/v1/takeover`: how far nodes are on the way from another network to this one.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::Condition;
use crate::settings::Takeover;

/// Whose the pods of a node are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stage {
    /// No other network has pods there, or anything else.
    #[default]
    None,
    /// The other network's.
    Before,
    /// weft's. The bridge and the tunnels of the other network are still there.
    Over,
}

/// A pod that the other network has made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OldPod {
    /// `namespace/name`, or its container.
    pub name: String,
    /// Its addresses.
    pub addresses: Vec<IpAddr>,
    /// Its node reaches it.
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
    /// The probe arrived, and so did its answer.
    pub answers: bool,
}

/// Evidence that the old network's agent has not stopped on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OldAgent {
    /// True if the agent runs. False while it is shutting down or the check is incomplete.
    pub running: bool,
    /// What was found, and what to do about it.
    pub message: String,
}

/// One node on its way.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeTakeover {
    /// Its name.
    pub name: String,
    /// `None`: nobody knows, for the reason in `problem`.
    #[serde(default)]
    pub stage: Option<Stage>,
    /// The other network's plugin.
    #[serde(default)]
    pub network: Option<String>,
    /// Its pods, whoever has them now.
    #[serde(default)]
    pub pods: Vec<OldPod>,
    /// Why they cannot become weft's.
    #[serde(default)]
    pub obstacles: Vec<String>,
    /// What the takeover keeps of this node's setup, and what the operator still has to do.
    #[serde(default)]
    pub notes: Vec<String>,
    /// The pod subnets that flannel has assigned to this node.
    #[serde(default)]
    pub subnets: Vec<IpNet>,
    /// `TAKEOVER` there. With `wait`, commands decide.
    #[serde(default)]
    pub variable: Takeover,
    /// What it is to do, by that or by a command.
    #[serde(default)]
    pub wish: Takeover,
    /// It can start pods, or leaves that to the other network.
    #[serde(default)]
    pub ready: bool,
    /// It waits for other nodes, which are to found the cluster with it.
    #[serde(default)]
    pub founding: bool,
    /// What keeps it from going on.
    #[serde(default)]
    pub problem: Option<Condition>,
    /// Probes between this node and a sample of the others.
    #[serde(default)]
    pub paths: Vec<PathProbe>,
    /// Set on a migrated node until the old network's agent is known to have stopped.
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
    pub wish: Takeover,
}
