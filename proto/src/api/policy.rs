//! `GET /v1/policy`: the network policy that is enforced on this node.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The state of network policy on this node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PolicyStatus {
    /// The agent has received all relevant objects from the API server.
    pub synced: bool,
    /// The complete policy has been written to the kernel at least once in this run of the agent.
    pub enforced: bool,
    /// Until the initial sync with the API server completes, new pods are evaluated against the
    /// state that a previous run saved. This is the time of that state, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remembered_ms: Option<u64>,
    /// Some received changes are not in the kernel yet.
    pub busy: bool,
    /// The namespaces whose NetworkPolicies deny nothing, because of `POLICY_AUDIT`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub audited_namespaces: Vec<String>,
    /// Pods of this node.
    pub pods: Vec<PolicyPod>,
    /// The nftables table.
    pub table: PolicyTable,
    /// Denied packets to pods of this node since the agent started.
    pub refused_in: u64,
    /// Denied packets from pods of this node.
    pub refused_out: u64,
    /// Denied packets by destination port. The list is bounded.
    pub refused_ports: Vec<PolicyDeniedPort>,
    /// Denied packets that `refused_ports` does not count.
    #[serde(default)]
    pub refused_other: u64,
    /// Established connections that were terminated because a policy change denied them.
    pub established_dropped: u64,
    /// The resources that are watched on the API server.
    pub sources: Vec<PolicySource>,
    /// Parts of policies that are not enforced as written.
    pub problems: Vec<PolicyProblem>,
}

/// The policy state of one local pod.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PolicyPod {
    /// Namespace.
    pub namespace: String,
    /// Name.
    pub name: String,
    /// Addresses.
    pub addresses: Vec<IpAddr>,
    /// What the agent is missing about the pod: `Pod`, `OtherUid` or `Namespace`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missing: Option<String>,
    /// Policy for incoming connections.
    pub ingress: PolicyDirection,
    /// Policy for outgoing connections.
    pub egress: PolicyDirection,
}

/// The policy state of a pod in one direction.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PolicyDirection {
    /// Traffic that no rule allows is denied.
    pub isolated: bool,
    /// The kernel has rules for this pod and direction.
    pub restricted: bool,
    /// The applicable policies in evaluation order, as `NetworkPolicy NAMESPACE/NAME` or
    /// `ClusterNetworkPolicy NAME`.
    pub policies: Vec<String>,
    /// Packets denied since the pod became restricted.
    pub refused: u64,
}

/// The state of the policy's nftables table.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PolicyTable {
    /// The table matches the desired state.
    pub in_sync: bool,
    /// Number of sets.
    pub sets: usize,
    /// Number of elements in all sets.
    pub elements: usize,
    /// Number of chains.
    pub chains: usize,
    /// Number of restricted addresses.
    pub subjects: usize,
    /// Number of transactions since startup.
    pub transactions: u64,
    /// Number of times that the table was found to differ from the desired state.
    pub repairs: u64,
    /// Duration of the last transaction, in microseconds.
    pub last_us: u64,
    /// Duration of the longest transaction, in microseconds.
    pub longest_us: u64,
    /// Why the table is not in sync.
    pub errors: Vec<String>,
}

/// The number of denied packets to one port.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PolicyDeniedPort {
    /// `tcp`, `udp`, `sctp`.
    pub protocol: String,
    /// Destination port, after DNAT.
    pub port: u16,
    /// Number of packets.
    pub packets: u64,
}

/// A collection of objects that is watched on the API server.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PolicySource {
    /// `NetworkPolicies`, `pods of this node`, ….
    pub name: String,
    /// The initial list has completed.
    pub complete: bool,
    /// Number of known objects.
    pub objects: usize,
    /// Resource version up to which the agent is in sync.
    pub version: u64,
    /// Seconds since the last message from the API server about this collection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "heard_s")]
    pub last_contact_s: Option<u64>,
    /// Seconds for which the watch has been failing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failing_s: Option<u64>,
    /// Why the watch is failing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
}

/// A part of a policy that is enforced more strictly than written.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PolicyProblem {
    /// `NetworkPolicy NAMESPACE/NAME` or `ClusterNetworkPolicy NAME`.
    pub policy: String,
    /// Path of the field.
    pub field: String,
    /// What is wrong, and how weft interprets it.
    pub what: String,
    /// What to write instead.
    pub hint: String,
}
