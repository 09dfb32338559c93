//! Messages for nodes behind NAT.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::id::NodeId;

/// A packet of QUIC between two nodes that cannot call each other. A node that is connected to both
/// passes it on unchanged, and cannot read it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Relayed {
    /// Who has made it.
    pub from: NodeId,
    /// For whom.
    pub to: NodeId,
    /// The packet.
    #[serde(with = "super::whole")]
    pub packet: Vec<u8>,
}

/// "Do you reach me at the address in my record?"
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DialBack;

/// Answer to [`DialBack`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DialBackReply {
    /// The asker has answered there.
    pub reached: bool,
}

/// "From where do the encrypted packets of these come?"
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointAsk {
    /// At most [`EndpointAsk::MOST`].
    pub nodes: Vec<NodeId>,
}

impl EndpointAsk {
    /// Most nodes in a question.
    pub const MOST: usize = 256;
}

/// Answer to [`EndpointAsk`], of those whose tunnels work.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoints {
    /// Address and port, as their routers have translated them.
    pub found: Vec<(NodeId, SocketAddr)>,
}
