//! `GET /v1/network` and `GET /v1/nodes/NAME`: what the page shows.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::{Condition, Health, NodeSummary, PolicyDirection, Reason};

/// All nodes and the paths between them, as one node finds them.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Network {
    /// Changes with every round of questions: `?after=` waits for the next one.
    pub round: u64,
    /// The node that has asked.
    pub seen_from: String,
    /// That of the node that is worst off.
    pub health: Health,
    /// True if every node is asked in every round and lists all its paths. In larger clusters nodes
    /// take turns, and list only paths with a fault.
    pub complete: bool,
    /// The worst first.
    pub nodes: Vec<NetworkNode>,
    /// Conditions of all nodes, the worst first.
    pub findings: Vec<Finding>,
    /// The pod network.
    pub addresses: AddressUse,
}

/// One node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkNode {
    /// Its name.
    pub name: String,
    /// Worst of its conditions; absent until it has been asked.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<Health>,
    /// Its agent does not answer.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub silent: bool,
    /// Of a silent node: true if only its agent is down, false if the machine is unreachable too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kernel_answers: Option<bool>,
    /// Its blocks, at most 16.
    pub blocks: Vec<IpNet>,
    /// Addresses in all its blocks, of the family that [`AddressUse`] counts.
    pub addresses: u64,
    /// Addresses in use.
    pub leases: u64,
    /// Reasons of its conditions.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub reasons: Vec<Reason>,
    /// From it to other nodes, the worst first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<Path>,
}

/// How a path is, from the best to the worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PathState {
    /// Probes are answered.
    Ok,
    /// Not probed yet.
    #[default]
    Unknown,
    /// Packets go through a third node.
    Detour,
    /// Some probes are lost.
    Lossy,
    /// No probe is answered, or no large one.
    Failing,
}

/// The way of pods' packets from one node to another, and back.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Path {
    /// Name of the other node.
    pub to: String,
    /// How it is.
    pub state: PathState,
    /// Round trip of the last probe that was answered, microseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rtt_us: Option<u64>,
    /// Of the last 20 probes; absent where loss is not measured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub loss_percent: Option<u64>,
    /// The relay of a detour.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub via: Option<String>,
    /// Absent where encryption is off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encrypted: Option<bool>,
}

/// A condition, and all nodes that have it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// How bad.
    pub health: Health,
    /// Why, in one word.
    pub reason: Reason,
    /// How often it holds.
    pub count: usize,
    /// Names of the first five nodes, with what each says.
    pub examples: Vec<(String, Condition)>,
}

/// How full the pod network is. Numbers are of IPv4 where there is a range of it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AddressUse {
    /// The ranges.
    pub ranges: Vec<IpNet>,
    /// Addresses that can be handed out.
    pub usable: u64,
    /// In use.
    pub leases: u64,
    /// In no node's blocks.
    pub unowned: u64,
    /// Resting after an eviction.
    pub quarantined: u64,
}

/// What a node says of itself.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeReport {
    /// Health and conditions.
    pub summary: NodeSummary,
    /// Its addresses on the underlay.
    pub underlay: Vec<IpAddr>,
    /// Addresses in use.
    pub leases: u64,
    /// The worst first.
    pub paths: Vec<Path>,
    /// Empty unless they were asked for.
    pub pods: Vec<Pod>,
}

/// A pod, or another holder of addresses.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Pod {
    /// `namespace/name`, or how the id of the container begins.
    pub name: String,
    /// Its addresses.
    pub addresses: Vec<IpAddr>,
    /// Policy for connections to it; absent where none is enforced.
    pub ingress: Option<PolicyDirection>,
    /// The same for connections from it.
    pub egress: Option<PolicyDirection>,
    /// When it got its addresses, in Unix milliseconds; 0 if unknown.
    pub since_ms: u64,
}
