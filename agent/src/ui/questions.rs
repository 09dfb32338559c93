//! What nodes ask each other for the page and for `agent flows`, and their answers.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use weft_cluster::leases::BackendError;
use weft_mesh::net::{CallError, PeerNet, Service};
use weft_proto::api::network::{NodeReport, PathState};
use weft_proto::frame::{Frame, Message};
use weft_proto::id::NodeId;
use weft_proto::wire::v1::{Failure, ViewAsk, ViewReply};

use super::report::{pods, report};
use super::rounds::SMALL;
use super::{Document, document};
use crate::daemon::App;
use crate::flows::{self, Selection};
use crate::nodes::ask::{NoAnswer, others, require_key};
use crate::nodes::short_name;

/// Paths with a fault that a node of a large cluster lists.
const MOST_FAULTS: usize = 8;
/// Paths in the details of one node.
const MOST_PATHS: usize = 256;

/// All but [`Self::Flows`] are answered with a [`NodeReport`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Question {
    /// Conditions and all paths, which are measured for some seconds from now on.
    Paths,
    /// Conditions and paths with a fault.
    Faults,
    /// As [`Self::Paths`], with pods and their policies.
    Details,
    /// Only names and addresses of pods.
    Pods,
    Flows(Selection),
}

impl Question {
    /// Its answer names pods. The others tell of nodes only, as `agent status --all` does.
    fn is_private(&self) -> bool {
        !matches!(self, Self::Paths | Self::Faults)
    }

    fn json(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }
}

/// This node's answer.
async fn answer(app: &App, question: &Question) -> Document {
    let watching = &app.health.watching;
    if matches!(question, Question::Paths | Question::Details) {
        watching.meter.want();
    }
    let work = Box::pin(async {
        document(&match question {
            Question::Paths => report(app, PathState::Ok, SMALL, false),
            Question::Faults => report(app, PathState::Detour, MOST_FAULTS, false),
            Question::Details => report(app, PathState::Ok, MOST_PATHS, true),
            Question::Pods => NodeReport { pods: pods(app, &[]), ..NodeReport::default() },
            Question::Flows(selection) => {
                return document(&flows::local::list(app, selection).await);
            }
        })
    });
    watching.used.notify_one();
    watching.answers.get(&question.json(), work).await
}

/// Returns the id and full name of the node with this full or short name. It may be this node.
pub(crate) fn find(app: &App, name: &str) -> Result<(NodeId, String), BackendError> {
    let others = others(app);
    let names = others.values().chain([&app.config.node_name]);
    let name = short_name::expand(name, names).map_err(BackendError::NotFound)?;
    let other = others.iter().find(|(_, other)| *other == name && *name != app.config.node_name);
    Ok((other.map_or(app.me, |(node, _)| *node), name.clone()))
}

/// Asks a node, which may be this one. One that is known to be dead is not waited for.
pub(super) async fn call(
    app: &App,
    node: NodeId,
    question: &Question,
    patience: Duration,
) -> Result<Vec<u8>, NoAnswer> {
    if node == app.me {
        let own = answer(app, question).await;
        return own.map(Into::into).map_err(|error| NoAnswer::Failed(error.to_string()));
    }
    let silent = || NoAnswer::Failed("it does not answer".to_owned());
    if !app.mesh.view().is_alive(node) {
        return Err(silent());
    }
    let asked = Frame::new(&ViewAsk { json: question.json().into_bytes() });
    let answer =
        async { app.mesh.call(node, asked?, patience).await?.decode().map_err(Into::into) };
    match tokio::time::timeout(patience * 2, answer).await {
        Ok(Ok(ViewReply { json })) => Ok(json),
        Ok(Err(CallError::Refused(Failure { code: Failure::UNKNOWN_KIND, .. }))) => {
            Err(NoAnswer::OlderVersion)
        }
        Ok(Err(CallError::Timeout { .. })) | Err(_) => Err(silent()),
        Ok(Err(error)) => Err(NoAnswer::Failed(error.to_string())),
    }
}

/// As [`call`], with the answer read, or a sentence on why there is none.
pub(crate) async fn ask_one<T: DeserializeOwned>(
    app: &App,
    node: NodeId,
    question: &Question,
    patience: Duration,
) -> Result<T, String> {
    match call(app, node, question, patience).await {
        Ok(json) => serde_json::from_slice(&json).map_err(|error| format!("bad answer: {error}")),
        Err(NoAnswer::OlderVersion) => {
            Err("its agent is of an older version, or not at work yet".to_owned())
        }
        Err(NoAnswer::Failed(why)) => Err(why),
    }
}

/// Answers other nodes from now on.
pub(super) fn serve(app: &Arc<App>) {
    let service: Arc<dyn Service> = Arc::new(Answers(Arc::downgrade(app)));
    app.mesh.register(&[ViewAsk::KIND], &service);
}

/// Weak: the mesh, which keeps this, is a part of the agent.
struct Answers(Weak<App>);

impl Service for Answers {
    fn handle(&self, _: NodeId, asked: Frame) -> BoxFuture<'_, Result<Option<Frame>, Failure>> {
        Box::pin(async move {
            let failed = |message: String| Failure { code: Failure::INTERNAL, message };
            let app = self.0.upgrade().ok_or_else(|| failed("the agent is ending".to_owned()))?;
            let ViewAsk { json } = asked.decode()?;
            // A later version may know more questions.
            let question: Question = serde_json::from_slice(&json).map_err(|_| Failure {
                code: Failure::UNKNOWN_KIND,
                message: "this question is not known here".to_owned(),
            })?;
            if question.is_private() {
                require_key(&app.mesh)?;
            }
            let json = answer(&app, &question).await.map_err(|error| failed(error.to_string()))?;
            Ok(Some(Frame::new(&ViewReply { json: json.into() })?))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Other versions read these.
    #[test]
    fn questions_keep_their_form() {
        let plain = [Question::Paths, Question::Faults, Question::Details, Question::Pods];
        let words = [r#""paths""#, r#""faults""#, r#""details""#, r#""pods""#];
        assert_eq!(plain.map(|question| question.json()), words);
        let flows = Question::Flows(Selection { limit: 5, ..Selection::default() });
        assert_eq!(flows.json(), r#"{"flows":{"pod":null,"refused":false,"limit":5}}"#);
        let later: Question = serde_json::from_str(r#"{"flows":{"limit":5,"news":1}}"#).unwrap();
        assert_eq!(later, flows);
    }
}
