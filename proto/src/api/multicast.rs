//! The multicast section of a node's status.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// Maximum length of [`MulticastStatus::groups`].
pub const MAX_LISTED_GROUPS: usize = 256;

/// The multicast groups that a node knows.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MulticastStatus {
    /// The value of `MULTICAST`.
    pub namespaces: String,
    /// The number of groups with a member on any node.
    pub group_count: usize,
    /// The number of pairs of a group and a member on this node.
    pub local_memberships: usize,
    /// The number of pods on this node that exceed a limit.
    pub limited_pods: usize,
    /// The groups, ordered by address.
    pub groups: Vec<GroupStatus>,
}

/// One group and its members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupStatus {
    /// The group's address.
    pub address: IpAddr,
    /// The namespaces that share the group, as written in `MULTICAST`.
    pub namespaces: String,
    /// The addresses of the members on this node.
    pub local_members: Vec<IpAddr>,
    /// The other nodes that have members.
    pub other_nodes: Vec<String>,
}
