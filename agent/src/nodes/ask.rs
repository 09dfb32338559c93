//! One question to every node of the mesh, whether it is up or still waits beside another network.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::task::JoinSet;
use weft_host::collections::CollectTree;
use weft_host::machine::spawn_in;
use weft_ipam::Ledger;
use weft_proto::frame::{Frame, Message};
use weft_proto::id::NodeId;
use weft_proto::wire::v1::Failure;

use crate::api::backend::Backend;
use crate::daemon::App;
use weft_config::Config;
use weft_kube::Kube;
use weft_mesh::MeshHandle;
use weft_mesh::net::{CallError, PeerNet};

/// Nodes asked at one time: each may need a handshake first.
const AT_ONCE: usize = 64;

/// An agent that others can ask, and that can ask them.
pub(crate) trait Asked: Backend {
    fn settings(&self) -> &Config;
    /// `None` as long as it has not met anybody.
    fn mesh(&self) -> Option<&MeshHandle>;
    /// Empty where it is in no cluster.
    fn ledger(&self) -> Arc<Ledger>;
    fn kube(&self) -> Option<&Kube>;
    /// Starts the agent again, because something changed that counts then.
    fn start_anew(&self, why: String);
    /// Returns true if `peer` has answered small and full-size probes through weft's tunnel.
    fn tunnel_verified(&self, _peer: NodeId) -> bool {
        false
    }
}

impl Asked for App {
    fn settings(&self) -> &Config {
        &self.config
    }

    fn mesh(&self) -> Option<&MeshHandle> {
        Some(&self.mesh)
    }

    fn ledger(&self) -> Arc<Ledger> {
        self.consensus.ledger()
    }

    fn kube(&self) -> Option<&Kube> {
        self.kubernetes.as_ref().map(|wired| &wired.kube)
    }

    fn start_anew(&self, why: String) {
        self.renew(why);
    }

    fn tunnel_verified(&self, peer: NodeId) -> bool {
        self.verify_tunnel(peer)
    }
}

/// What came of a question.
pub(crate) struct Heard {
    /// The name by which the cluster knows the node.
    pub(crate) name: String,
    /// `None`: it is known to be silent, and was not waited for.
    pub(crate) answer: Option<Result<Frame, CallError>>,
}

/// Every node but this one: members of the cluster, and those that are not in it yet.
pub(crate) fn others(here: &dyn Asked) -> BTreeMap<NodeId, String> {
    let ledger = here.ledger();
    let mut others: BTreeMap<NodeId, String> =
        ledger.members().map(|(node, member)| (node, member.name.clone())).collect_tree();
    let Some(mesh) = here.mesh() else { return others };
    let view = mesh.view();
    // They may need help most.
    for (node, member) in &view.members {
        if view.is_alive(*node) {
            others.entry(*node).or_insert_with(|| member.record.name.clone());
        }
    }
    others.remove(&mesh.me());
    others
}

/// Asks all `nodes`; each has so much time.
pub(crate) async fn ask<M: Message>(
    mesh: &MeshHandle,
    nodes: BTreeMap<NodeId, String>,
    question: &M,
    patience: Duration,
) -> Vec<Heard> {
    let view = mesh.view();
    let (mut heard, mut asked) = (Vec::new(), JoinSet::new());
    for (node, name) in nodes {
        if !view.is_alive(node) {
            heard.push(Heard { name, answer: None });
            continue;
        }
        if asked.len() >= AT_ONCE {
            heard.extend(asked.join_next().await.and_then(Result::ok));
        }
        let (mesh, question) = (mesh.clone(), Frame::new(question));
        spawn_in(&mut asked, async move {
            let answer = match question {
                Ok(question) => mesh.call(node, question, patience).await,
                Err(error) => Err(CallError::Frame(error)),
            };
            Heard { name, answer: Some(answer) }
        });
    }
    heard.extend(asked.join_all().await);
    heard
}

/// Refuses what is for members only where anybody can be one: without a key, whoever reaches the
/// mesh's port is.
pub(crate) fn require_key(mesh: &MeshHandle) -> Result<(), Failure> {
    const NO_KEY: &str = "it has no cluster key, and so does this for no other node: set PASSWORD on \
                          all nodes, or run the command there";
    match mesh.key() {
        Some(_) => Ok(()),
        None => Err(Failure { code: Failure::BAD_REQUEST, message: NO_KEY.to_owned() }),
    }
}

/// Why an answer is of no use.
pub(crate) enum NoAnswer {
    /// The agent is of a version that does not know the question.
    OlderVersion,
    Failed(String),
}

/// Reads an answer whose message holds JSON.
pub(crate) fn read_json<M: Message, T: DeserializeOwned>(
    answer: Result<Frame, CallError>,
    json: impl FnOnce(M) -> Vec<u8>,
) -> Result<T, NoAnswer> {
    let frame = answer.map_err(|error| match error {
        CallError::Refused(failure) if failure.code == Failure::UNKNOWN_KIND => {
            NoAnswer::OlderVersion
        }
        error => NoAnswer::Failed(error.to_string()),
    })?;
    let message = frame.decode().map_err(|error| NoAnswer::Failed(error.to_string()))?;
    serde_json::from_slice(&json(message)).map_err(|error| NoAnswer::Failed(error.to_string()))
}
