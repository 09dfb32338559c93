//! The node firewall's section of a node's status.

use serde::{Deserialize, Serialize};

use super::Condition;

/// What a node does with the packets that no rule allows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum FirewallMode {
    /// It has no rules.
    #[default]
    Off,
    /// It records them, and lets them pass.
    Audit,
    /// It records and drops them.
    Enforce,
}

/// The state of one node's firewall.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FirewallStatus {
    /// The mode of the rules in force.
    pub mode: FirewallMode,
    /// The names of the NodeFirewalls that select the node.
    pub objects: Vec<String>,
    /// Identifies the confirmed rules.
    pub confirmed_digest: Option<String>,
    /// The seconds until the kernel returns to the confirmed rules, while others are on probation.
    pub probation_s: Option<u64>,
    /// Number of members whose addresses are admitted.
    pub members: usize,
    /// Number of packets that no rule has allowed, in either mode.
    pub denied_packets: u64,
    /// The default-deny chains of other firewalls, which can drop what this one allows.
    pub other_firewalls: Vec<String>,
    /// Whether the node does not enforce, although the cluster does.
    pub open: bool,
    /// The Nodes that are open because their agent has not joined. Only `firewall status` lists them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unjoined_nodes: Vec<String>,
    /// Why the requested rules are not in force, or will not stay in force.
    pub problem: Option<Condition>,
}
