//! Tests tunnels of encryption in which packets seem to be lost, and agrees with the nodes at their
//! other ends not to use them for a while.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use rand::seq::SliceRandom;
use tokio::task::JoinSet;
use weft_host::machine::spawn_in;
use weft_proto::frame::Frame;
use weft_proto::id::NodeId;
use weft_proto::wire::v1::Echo;

use crate::daemon::App;
use weft_mesh::net::PeerNet;
use weft_proto::settings::EncryptionMode;

/// Between two looks.
const LOOK: Duration = Duration::from_secs(1);
/// An agent that is there answers within this time.
const PATIENCE: Duration = Duration::from_secs(2);
/// Peers that are dealt with at the same time. A connection of the mesh is needed to each.
const AT_ONCE: usize = 16;

/// For ever, where packets may go in the clear.
pub(crate) async fn run(app: Arc<App>) {
    if app.config.encryption != EncryptionMode::Prefer {
        return std::future::pending().await;
    }
    let (mut errands, mut busy) = (JoinSet::<NodeId>::new(), BTreeSet::<NodeId>::new());
    loop {
        tokio::time::sleep(LOOK).await;
        // An errand that panics ends the process.
        while let Some(Ok(node)) = errands.try_join_next() {
            busy.remove(&node);
        }
        let Some(told) = app.encrypting.report() else { continue };
        let lost = app.lost_peers(&app.mesh.view());
        let due = app.encrypting.pauses().due_peers(&told.live, &lost);
        let mut due: Vec<NodeId> = due.into_iter().collect();
        // If there are too many, they take turns.
        due.shuffle(&mut rand::rng());
        for node in due {
            if busy.len() < AT_ONCE && busy.insert(node) {
                spawn_in(&mut errands, settle(Arc::clone(&app), node));
            }
        }
    }
}

/// Leaves a tunnel in which packets are lost. If it was left before, the agent at the other end is a
/// new one, which does not know.
async fn settle(app: Arc<App>, node: NodeId) -> NodeId {
    let pauses = app.encrypting.pauses();
    if pauses.peers().contains(&node) || app.loses_packets(node).await {
        pauses.agree(node).await;
    }
    node
}

impl App {
    /// Tests the tunnel to a peer. An agent that is stopped, cut off or has just been replaced answers
    /// no probes either: so it must answer in the mesh before and after, in one life.
    async fn loses_packets(&self, node: NodeId) -> bool {
        let life = self.answering(node).await;
        life.is_some()
            && self.tunnel_answers(node).await == Some(false)
            && self.answering(node).await == life
    }

    /// The life of a node's agent, if that answers now.
    async fn answering(&self, node: NodeId) -> Option<u64> {
        let question = Frame::new(&Echo(Vec::new())).ok()?;
        self.mesh.call(node, question, PATIENCE).await.ok()?;
        Some(self.mesh.view().members.get(&node)?.record.incarnation)
    }
}
