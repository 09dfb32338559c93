//! `GET /v1/network` and `GET /v1/nodes/NAME`: the data for the web UI.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::load_balancer::LoadBalancerStatus;
use super::{Condition, Health, NodeSummary, PolicyDirection, Reason};

/// All nodes and the paths between them, as collected by one node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Network {
    /// Changes with every polling round. `?after=` waits for the next round.
    pub round: u64,
    /// The node that collected the data.
    pub seen_from: String,
    /// The health of the worst node.
    pub health: Health,
    /// True if every node is queried in every round and lists all its paths. In larger clusters,
    /// nodes are queried in turn and list only paths with a problem.
    pub complete: bool,
    /// The nodes, worst first.
    pub nodes: Vec<NetworkNode>,
    /// The conditions of all nodes, worst first.
    pub findings: Vec<Finding>,
    /// Address usage of the pod CIDRs.
    pub addresses: AddressUse,
    /// The load balancer as the collecting node sees it. Absent if it is off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub load_balancer: Option<LoadBalancerOverview>,
}

/// The load balancer's status with a bounded list of addresses, because it is sent in every round.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadBalancerOverview {
    /// The status. Unannounced addresses come first, then those that the service proxy forwards.
    #[serde(flatten)]
    pub status: LoadBalancerStatus,
    /// Number of addresses that are not listed.
    pub omitted_addresses: usize,
}

impl LoadBalancerOverview {
    const MAX_ADDRESSES: usize = 1000;

    /// Sorts and truncates the addresses of `status`.
    pub fn new(mut status: LoadBalancerStatus) -> Self {
        let omitted_addresses = status.addresses.len().saturating_sub(Self::MAX_ADDRESSES);
        status
            .addresses
            .sort_by_key(|it| (it.owner.is_some() || it.bgp, it.proxy_reason.is_none()));
        status.addresses.truncate(Self::MAX_ADDRESSES);
        Self { status, omitted_addresses }
    }
}

/// One node's health and address blocks in the cluster-wide [`Network`] overview.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkNode {
    /// Node name.
    pub name: String,
    /// The worst health of any of the node's conditions. Absent until the node has been queried.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<Health>,
    /// True if the node's agent does not respond.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub silent: bool,
    /// For an unresponsive node: true if only its agent is down, false if the machine is
    /// unreachable too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kernel_answers: Option<bool>,
    /// The node's blocks, at most 16.
    pub blocks: Vec<IpNet>,
    /// Number of addresses in all its blocks, in the family that [`AddressUse`] counts.
    pub addresses: u64,
    /// Number of addresses in use.
    pub leases: u64,
    /// Reasons of its conditions.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub reasons: Vec<Reason>,
    /// Paths from this node to other nodes, worst first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<Path>,
}

/// The state of the pod traffic path between two nodes, ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PathState {
    /// Probes get replies.
    Ok,
    /// Not probed yet.
    #[default]
    Unknown,
    /// Packets go through a third node.
    Detour,
    /// Some probes are lost.
    Lossy,
    /// All probes are lost, or all large ones.
    Failing,
}

/// The round-trip path of pod traffic between two nodes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Path {
    /// Name of the other node.
    pub to: String,
    /// State of the path.
    pub state: PathState,
    /// Round-trip time of the last successful probe, in microseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rtt_us: Option<u64>,
    /// Loss over the last 20 probes. Absent if loss is not measured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub loss_percent: Option<u64>,
    /// The relay node, if the path uses a detour.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub via: Option<String>,
    /// Whether the path is encrypted. Absent if encryption is off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encrypted: Option<bool>,
}

/// A condition, aggregated over all nodes that have it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// Severity.
    pub health: Health,
    /// Machine-readable reason.
    pub reason: Reason,
    /// Number of occurrences.
    pub count: usize,
    /// The first five nodes, each with its name and its condition.
    pub examples: Vec<(String, Condition)>,
}

/// Address usage of the pod CIDRs. If there is an IPv4 range, the counts cover only IPv4.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AddressUse {
    /// The cluster's ranges.
    pub ranges: Vec<IpNet>,
    /// Number of addresses that can be leased.
    pub usable: u64,
    /// Number of addresses in use.
    pub leases: u64,
    /// Number of addresses that no node owns.
    pub unowned: u64,
    /// Number of addresses in quarantine after an eviction.
    pub quarantined: u64,
}

/// A node's own report of its health, addresses, pods and paths to other nodes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeReport {
    /// Health and conditions.
    pub summary: NodeSummary,
    /// The node's underlay addresses.
    pub underlay: Vec<IpAddr>,
    /// Number of addresses in use.
    pub leases: u64,
    /// Paths to other nodes, worst first.
    pub paths: Vec<Path>,
    /// The node's pods. Empty unless requested.
    pub pods: Vec<Pod>,
    /// What the node's canary has measured. Absent unless the pods are requested.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        with = "super::canary::between_nodes"
    )]
    pub canary: Option<super::canary::CanaryStatus>,
}

/// A pod, or another container that has addresses in the pod network.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Pod {
    /// `namespace/name`, or the start of the container ID.
    pub name: String,
    /// The pod's addresses.
    pub addresses: Vec<IpAddr>,
    /// Ingress policy. Absent if policy is not enforced.
    pub ingress: Option<PolicyDirection>,
    /// Egress policy. Absent if policy is not enforced.
    pub egress: Option<PolicyDirection>,
    /// When the pod got its addresses, in Unix milliseconds, or 0 if unknown.
    pub since_ms: u64,
}
