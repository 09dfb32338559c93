//! Passes steps on to other nodes, and takes theirs.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::Semaphore;
use weft_cluster::leases::BackendError;
use weft_host::collections::CollectTree;
use weft_mesh::net::{CallError, Service};
use weft_proto::frame::{Frame, Message};
use weft_proto::id::NodeId;
use weft_proto::wire::v1::{DiagnoseAsk, DiagnoseReply, Failure};

use super::Asker;
use crate::daemon::App;
use crate::nodes::ask::{NoAnswer, ask, others, read_json, require_key};
use crate::nodes::short_name;

/// Longest time that one node gets for a step.
const LONGEST: Duration = Duration::from_secs(35);
/// Steps of other nodes that are done at one time.
const AT_ONCE: usize = 8;

/// Body of `POST /v1/diagnose`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Order {
    /// Names of the nodes that are to do it; none: all.
    pub nodes: Vec<String>,
    /// The step.
    pub request: Value,
    /// How long each may take, in milliseconds; at most 35 s.
    pub patience_ms: u64,
}

/// What came of an [`Order`] on one node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Reply {
    /// Its name.
    pub node: String,
    /// Its own addresses in the pod network, as last heard.
    pub overlay: Vec<IpAddr>,
    /// Its answer.
    pub answer: Result<Value, Unanswered>,
}

/// Why a node has not done a step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum Unanswered {
    /// No answer came.
    #[error("its agent does not answer")]
    Silent,
    /// It does not know the question.
    #[error("its agent is of an older version, or not up yet")]
    Unknown,
    /// It says why not.
    #[error("{0}")]
    Refused(String),
}

/// Has the nodes of an order do its step, this one included; their replies, by name.
pub(crate) async fn relay(app: &App, order: Order) -> Result<Vec<Reply>, BackendError> {
    let Order { nodes: named, request, patience_ms } = order;
    let (own, mut nodes) = (&app.config.node_name, others(app));
    let expand = |name: &String| short_name::expand(name, nodes.values().chain([own])).cloned();
    let named: Result<Vec<String>, String> = named.iter().map(expand).collect();
    let named = named.map_err(BackendError::NotFound)?;
    let wanted = |name: &String| named.is_empty() || named.contains(name);
    nodes.retain(|_, name| wanted(name));
    let ids: BTreeMap<String, NodeId> =
        nodes.iter().map(|(id, name)| (name.clone(), *id)).collect_tree();

    let question = DiagnoseAsk { json: request.to_string().into_bytes() };
    let step = serde_json::from_slice(&question.json)
        .map_err(|error| BackendError::Bad(format!("request: {error}")))?;
    Frame::new(&question).map_err(|error| BackendError::Bad(format!("request: {error}")))?;
    let here = async {
        if !wanted(own) {
            return None;
        }
        let answer = super::answer(app, step, Asker::ThisNode).await.map_err(Unanswered::Refused);
        Some(Reply { node: own.clone(), overlay: app.own_addresses(), answer })
    };
    let patience = Duration::from_millis(patience_ms).min(LONGEST);
    let (here, heard) = tokio::join!(here, ask(&app.mesh, nodes, &question, patience));

    let replies = heard.into_iter().map(|heard| Reply {
        overlay: ids.get(&heard.name).map(|id| app.overlay_of(*id)).unwrap_or_default(),
        answer: heard.answer.map_or(Err(Unanswered::Silent), read),
        node: heard.name,
    });
    // A node that has lost its disk is a member twice for a while: the one that answers counts.
    let mut by_name = BTreeMap::<String, Reply>::new();
    for reply in replies.chain(here) {
        if by_name.get(&reply.node).is_none_or(|other| other.answer.is_err()) {
            by_name.insert(reply.node.clone(), reply);
        }
    }
    Ok(by_name.into_values().collect())
}

fn read(answer: Result<Frame, CallError>) -> Result<Value, Unanswered> {
    if let Err(CallError::Unreachable { .. } | CallError::Timeout { .. }) = answer {
        return Err(Unanswered::Silent);
    }
    read_json(answer, |reply: DiagnoseReply| reply.json).map_err(|why| match why {
        NoAnswer::OlderVersion => Unanswered::Unknown,
        NoAnswer::Failed(why) => Unanswered::Refused(why),
    })
}

/// Does the steps of other nodes from now on.
pub(crate) fn serve(app: &Arc<App>) {
    let steps = Steps { app: Arc::downgrade(app), room: Semaphore::new(AT_ONCE) };
    app.mesh.register(&[DiagnoseAsk::KIND], &(Arc::new(steps) as Arc<dyn Service>));
}

struct Steps {
    /// Weak: the mesh, which keeps this, is a part of it.
    app: Weak<App>,
    room: Semaphore,
}

impl Steps {
    async fn answer(&self, from: NodeId, asked: Frame) -> Result<Option<Frame>, Failure> {
        let failure = |code, why: &str| Failure { code, message: why.to_owned() };
        let app = self.app.upgrade().ok_or_else(|| failure(Failure::INTERNAL, "it is ending"))?;
        require_key(&app.mesh)?;
        let _room = self.room.try_acquire().map_err(|_| {
            failure(Failure::BUSY, "it is busy with other diagnostic commands: try again")
        })?;
        let DiagnoseAsk { json } = asked.decode()?;
        let step = serde_json::from_slice(&json)
            .map_err(|_| failure(Failure::UNKNOWN_KIND, "this step is not known here"))?;
        let answer = super::answer(&app, step, Asker::Node(from)).await;
        let answer = answer.map_err(|why| failure(Failure::BAD_REQUEST, &why))?;
        Ok(Some(Frame::new(&DiagnoseReply { json: answer.to_string().into_bytes() })?))
    }
}

impl Service for Steps {
    fn handle(&self, from: NodeId, asked: Frame) -> BoxFuture<'_, Result<Option<Frame>, Failure>> {
        Box::pin(self.answer(from, asked))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_does_not_know_the_question_is_not_called_silent() {
        let refused = |code| read(Err(CallError::Refused(Failure { code, message: "no".into() })));
        assert_eq!(refused(Failure::UNKNOWN_KIND), Err(Unanswered::Unknown));
        assert_eq!(refused(Failure::BUSY), Err(Unanswered::Refused("no".into())));
        let late = CallError::Timeout { node: NodeId([1; 16]), after: LONGEST };
        assert_eq!(read(Err(late)), Err(Unanswered::Silent));
        assert_eq!(DiagnoseAsk::LIMIT, weft_proto::wire::limit_of(u16::MAX));
    }
}
