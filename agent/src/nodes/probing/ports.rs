//! Asks nodes to which nothing gets through the tunnel which port they have for it. Where that is
//! another one than here, no firewall is to blame.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;
use weft_host::machine::spawn_in;
use weft_proto::api::{Condition, Health, Reason};
use weft_proto::frame::{Frame, Message};
use weft_proto::id::NodeId;
use weft_proto::wire::v1::{Failure, TunnelPort};

use crate::daemon::App;
use crate::daemon::status::NAMED;
use futures_util::future::BoxFuture;
use weft_host::lock;
use weft_host::text::first_of;
use weft_mesh::MeshHandle;
use weft_mesh::net::{PeerNet, Service};

/// Between two looks.
const LOOK: Duration = Duration::from_secs(2);
/// An agent that is there answers within this time.
const PATIENCE: Duration = Duration::from_secs(2);
/// Who has answered has its port for as long as its agent runs. The version before does not know the
/// question.
const AGAIN: Duration = Duration::from_secs(60);
/// Nodes that are asked in one look. A connection of the mesh is needed to each.
const AT_ONCE: usize = 8;

/// Answers such questions from now on.
pub(crate) fn serve(app: &App) {
    let service: Arc<dyn Service> = Arc::new(Port(app.config.vxlan_port));
    app.mesh.register(&[TunnelPort::KIND], &service);
}

struct Port(u16);

impl Service for Port {
    fn handle(&self, _: NodeId, asked: Frame) -> BoxFuture<'_, Result<Option<Frame>, Failure>> {
        let answer =
            asked.decode().and_then(|TunnelPort { .. }| Frame::new(&TunnelPort { port: self.0 }));
        Box::pin(std::future::ready(answer.map(Some).map_err(Failure::from)))
    }
}

/// Asks whoever is to be asked, for ever.
pub(crate) async fn ask(app: Arc<App>) {
    // When each was asked last.
    let mut asked = BTreeMap::<NodeId, Instant>::new();
    loop {
        tokio::time::sleep(LOOK).await;
        let lost = app.lost_peers(&app.mesh.view());
        asked.retain(|node, at| lost.contains_key(node) && at.elapsed() < AGAIN);
        lock(&app.overlay.probing).ports.retain(|node, _| lost.contains_key(node));
        let due = lost.keys().filter(|node| !asked.contains_key(*node)).take(AT_ONCE);
        let due: Vec<NodeId> = due.copied().collect();
        let mut answers = JoinSet::new();
        for node in due {
            asked.insert(node, Instant::now());
            spawn_in(&mut answers, question(app.mesh.clone(), node, app.config.vxlan_port));
        }
        // A question that panics ends the process.
        while let Some(Ok((node, port))) = answers.join_next().await {
            lock(&app.overlay.probing).ports.extend(port.map(|port| (node, port)));
        }
    }
}

async fn question(mesh: MeshHandle, node: NodeId, port: u16) -> (NodeId, Option<u16>) {
    let answer = async {
        let answer =
            mesh.call(node, Frame::new(&TunnelPort { port }).ok()?, PATIENCE).await.ok()?;
        answer.decode::<TunnelPort>().ok()
    };
    (node, answer.await.map(|answer| answer.port))
}

/// `peers` have other ports than this node (`own`); with so many the tunnel is `well`.
pub(crate) fn condition(peers: &[(String, u16)], own: u16, well: usize) -> Option<Condition> {
    let (_, port) = peers.first()?;
    let names = first_of(peers.iter().map(|(name, port)| format!("{name} has {port}")), NAMED);
    let hint = if well + 1 > peers.len() {
        format!("set VXLAN_PORT={own} there, too, and restart the agent there")
    } else if peers.len() > 1 && peers.iter().all(|(_, other)| other == port) {
        format!("set VXLAN_PORT={port} on this node, too, and restart its agent")
    } else {
        "set the same VXLAN_PORT on every node, and restart the agents".to_owned()
    };
    Some(Condition::new(
        Health::Degraded,
        Reason::DataPath,
        format!(
            "VXLAN_PORT differs, so no packet gets to other nodes' pods: {names}, this node {own}"
        ),
        format!("{hint}; while it is being changed on all nodes, this ends with the last one"),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_node_that_differs_is_the_one_to_change() {
        let told = |peers: &[(&str, u16)], well| {
            let peers: Vec<_> = peers.iter().map(|(n, port)| ((*n).to_owned(), *port)).collect();
            condition(&peers, 6784, well)
        };
        assert_eq!(told(&[], 2), None);
        let other = told(&[("n3", 8472)], 1).unwrap();
        assert!(other.message.ends_with("n3 has 8472, this node 6784"), "{}", other.message);
        assert!(other.hint.starts_with("set VXLAN_PORT=6784 there"), "{}", other.hint);
        let this = told(&[("n1", 8472), ("n2", 8472)], 0).unwrap();
        assert!(this.hint.starts_with("set VXLAN_PORT=8472 on this node"), "{}", this.hint);
        for unclear in [&[("n2", 8472)][..], &[("n1", 8472), ("n2", 4789)]] {
            assert!(told(unclear, 0).unwrap().hint.starts_with("set the same VXLAN_PORT"));
        }
    }
}
