//! The message with which nodes share their multicast groups.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::id::NodeId;

/// Replaces the sender's earlier announcement. The response is an `Ack`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MulticastUpdate {
    /// A random number that identifies the run of the sender's agent.
    pub session: u64,
    /// Orders the updates of one session.
    pub sequence: u64,
    /// `None` only tests whether the receiver has multicast turned on.
    pub announcement: Option<MulticastAnnouncement>,
}

/// One node's senders and groups.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MulticastAnnouncement {
    /// The node's overlay addresses, toward which other nodes route their copies.
    pub overlay: Vec<IpAddr>,
    /// The namespaces with multicast. Containers outside Kubernetes have the empty name.
    pub namespaces: BTreeMap<String, MulticastNamespace>,
    /// Maps each node that the sender reaches by a detour to its relay.
    pub detours: BTreeMap<NodeId, NodeId>,
    /// The node's value of `MULTICAST`.
    pub setting: String,
}

/// The pods of one namespace on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MulticastNamespace {
    /// The addresses of all of them, because a sender need not join a group.
    pub pods: BTreeSet<IpAddr>,
    /// The groups that any of them has joined.
    pub groups: BTreeSet<IpAddr>,
}
