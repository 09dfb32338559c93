//! Messages for nodes behind NAT.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::id::NodeId;

/// A QUIC packet between two nodes that cannot dial each other. A node that is connected to both
/// forwards it unchanged, and cannot decrypt it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Relayed {
    /// The originating node.
    pub from: NodeId,
    /// The destination node.
    pub to: NodeId,
    /// The packet.
    #[serde(with = "super::whole")]
    pub packet: Vec<u8>,
}

/// Asks a peer to check whether it can reach the sender at the address in the sender's record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DialBack;

/// Response to [`DialBack`]: whether the peer reached the requester at its advertised address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DialBackReply {
    /// True if the requester responded at that address.
    pub reached: bool,
}

/// Asks a peer from which addresses it receives the given nodes' encrypted packets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointQuery {
    /// At most [`EndpointQuery::MAX_NODES`].
    pub nodes: Vec<NodeId>,
}

impl EndpointQuery {
    /// Maximum number of nodes in one [`EndpointQuery`].
    pub const MAX_NODES: usize = 256;
}

/// Response to [`EndpointQuery`]: the public (post-NAT) address and port of each queried node to
/// which the responder has a working encrypted tunnel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoints {
    /// Each node's address and port after NAT.
    pub found: Vec<(NodeId, SocketAddr)>,
}
