//! The messages with which nodes share the DNS names of their containers.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The sender's names in the networks that the receiver uses. The response is a [`NameUpdateReply`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameUpdate {
    /// A random number that identifies the run of the sender's agent.
    pub session: u64,
    /// Orders the updates of one session.
    pub sequence: u64,
    /// Whether `records` replaces all earlier records of the sender. Otherwise it has the changes
    /// since the last update that the receiver has acknowledged.
    pub is_snapshot: bool,
    /// The names of each address. An empty list removes the address.
    pub records: Vec<(IpAddr, Vec<String>)>,
}

/// The response to a [`NameUpdate`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameUpdateReply {
    /// Set if the receiver has ignored the changes, because it has no snapshot of that session.
    pub needs_snapshot: bool,
}
