//! What the mesh knows of NAT between the nodes.

use std::net::SocketAddr;
use std::time::Duration;

use weft_proto::frame::Frame;
use weft_proto::id::NodeId;
use weft_proto::wire::v1::{DialBack, DialBackReply};

use crate::MeshHandle;
use crate::net::PeerNet;
use crate::state::lock;
use crate::transport::relay::DIAL_BACK;

/// A connection that goes through no other agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Link {
    /// To whom.
    pub node: NodeId,
    /// Where this node sees the other.
    pub remote: SocketAddr,
    /// Where the other sees this node.
    pub observed: SocketAddr,
    /// This node has called.
    pub outbound: bool,
}

impl MeshHandle {
    /// All of these.
    pub fn links(&self) -> Vec<Link> {
        let all = lock(&self.state.transport.pool).all();
        let direct = all.iter().filter(|conn| !conn.is_relayed());
        direct
            .map(|it| Link {
                node: it.node,
                remote: it.remote,
                observed: it.observed,
                outbound: it.outbound,
            })
            .collect()
    }

    /// Whether `node` reaches this one at its own address; `None` if it does not tell.
    pub async fn is_reached_by(&self, node: NodeId) -> Option<bool> {
        let patience = DIAL_BACK + Duration::from_secs(2);
        let answer = self.call(node, Frame::new(&DialBack).ok()?, patience).await.ok()?;
        answer.decode::<DialBackReply>().ok().map(|reply| reply.reached)
    }
}
