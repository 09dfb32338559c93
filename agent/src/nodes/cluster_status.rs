//! How all nodes are: asks each of them, and answers when others ask.

use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use weft_proto::api::{ClusterStatus, Condition, Health, NodeSummary, Reason, Status};
use weft_proto::frame::{Frame, Message};
use weft_proto::id::NodeId;
use weft_proto::wire::v1::{Failure, Summary, SummaryAsk};

use super::ask::{Asked, NoAnswer, ask, others, read_json};
use crate::conditions::removal;
use futures_util::future::BoxFuture;
use weft_host::lock;
use weft_mesh::MeshHandle;
use weft_mesh::net::{CallError, Service};

/// For one node's answer. Who needs longer is in trouble, and named as such.
const PATIENCE: Duration = Duration::from_millis(1200);
/// An answer is given again for so long: many may look at a cluster in trouble.
const FRESH: Duration = Duration::from_secs(1);

/// Asks every node how it is. Members that are known to be silent are not waited for.
pub(crate) async fn cluster_status(here: &dyn Asked) -> ClusterStatus {
    let mut nodes = Vec::new();
    if let Some(mesh) = here.mesh() {
        let kubernetes = here.kube().is_some();
        let heard = ask(mesh, others(here), &SummaryAsk, PATIENCE).await;
        nodes.extend(heard.into_iter().map(|heard| match heard.answer {
            Some(answer) => read(heard.name, answer, kubernetes),
            None => silent(heard.name, "it does not answer", kubernetes),
        }));
    }
    let own = here.status();
    apply_kernel_checks(&mut nodes, &own);
    nodes.push(own.into());
    ClusterStatus::new(nodes)
}

/// Says of each silent node whether only its agent is down, according to this node's `status`.
pub(crate) fn apply_kernel_checks(nodes: &mut [NodeSummary], status: &Status) {
    let peers = &status.mesh.members;
    // In a minority, or without a working tunnel, this node may be the one that is cut off.
    let is_connected =
        status.consensus.quorum && peers.iter().any(|peer| peer.overlay_ok == Some(true));
    for node in nodes.iter_mut().filter(|node| !node.answers) {
        let mut named = peers.iter().filter(|peer| peer.name == node.name);
        let Some(kernel_answers) = named.find_map(|peer| peer.kernel_answers) else { continue };
        let (health, message, hint) = if kernel_answers {
            (
                Health::Degraded,
                "only its agent is silent: its kernel answers, so its pods keep their network",
                "check that its agent runs, and that the mesh port is open to it".to_owned(),
            )
        } else if is_connected {
            let removal = removal(&node.name, status.kubernetes.is_some());
            (
                Health::Broken,
                "the machine is off or cut off: neither its agent nor its kernel answers",
                format!("check its power and its uplink. If it is gone for good: {removal}"),
            )
        } else {
            (
                Health::Degraded,
                "neither its agent nor its kernel answers, but the asking node may be cut off itself",
                "run `agent status --all` on another node".to_owned(),
            )
        };
        (node.health, node.kernel_answers) = (health, Some(kernel_answers));
        node.conditions = vec![Condition::new(health, Reason::AgentSilent, message, hint)];
    }
}

/// What a node has answered, or why there is no answer.
fn read(name: String, answer: Result<Frame, CallError>, kubernetes: bool) -> NodeSummary {
    match read_json(answer, |summary: Summary| summary.json) {
        // The name by which the cluster knows it counts.
        Ok(summary) => NodeSummary { name, answers: true, ..summary },
        Err(why) => unanswered(name, why, kubernetes),
    }
}

/// What can be said of a node whose answer is of no use.
pub(crate) fn unanswered(name: String, why: NoAnswer, kubernetes: bool) -> NodeSummary {
    match why {
        NoAnswer::OlderVersion => {
            let older = Condition::new(
                Health::Degraded,
                Reason::OlderVersion,
                "it runs a version of weft that cannot be asked from here",
                "finish the upgrade, or run `agent status` on that node",
            );
            NodeSummary {
                name,
                health: older.health,
                answers: true,
                conditions: vec![older],
                ..NodeSummary::default()
            }
        }
        NoAnswer::Failed(why) => silent(name, &why, kubernetes),
    }
}

fn silent(name: String, why: &str, kubernetes: bool) -> NodeSummary {
    let condition = Condition::new(
        Health::Degraded,
        Reason::AgentSilent,
        why,
        format!(
            "check that its agent runs; its pods may be well. If it is gone for good: {}",
            removal(&name, kubernetes)
        ),
    );
    NodeSummary {
        name,
        health: condition.health,
        conditions: vec![condition],
        ..NodeSummary::default()
    }
}

/// Answers [`SummaryAsk`] from now on.
pub(crate) fn serve(mesh: &MeshHandle, here: Weak<dyn Asked>) {
    let service: Arc<dyn Service> = Arc::new(Summaries { here, last: Mutex::new(None) });
    mesh.register(&[SummaryAsk::KIND], &service);
}

struct Summaries {
    /// Weak: the mesh, which keeps this, is a part of it.
    here: Weak<dyn Asked>,
    last: Mutex<Option<(Instant, Frame)>>,
}

impl Summaries {
    fn answer(&self) -> Result<Frame, Failure> {
        let mut last = lock(&self.last);
        if let Some((_, frame)) = last.as_ref().filter(|(at, _)| at.elapsed() < FRESH) {
            return Ok(frame.clone());
        }
        let failed = |why: String| Failure { code: Failure::INTERNAL, message: why };
        let here = self.here.upgrade().ok_or_else(|| failed("the agent is ending".to_owned()))?;
        let json = serde_json::to_vec(&NodeSummary::from(here.status()))
            .map_err(|error| failed(error.to_string()))?;
        let frame = Frame::new(&Summary { json })?;
        *last = Some((Instant::now(), frame.clone()));
        Ok(frame)
    }
}

impl Service for Summaries {
    fn handle(&self, _: NodeId, _: Frame) -> BoxFuture<'_, Result<Option<Frame>, Failure>> {
        Box::pin(std::future::ready(self.answer().map(Some)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(code: u16) -> Result<Frame, CallError> {
        Err(CallError::Refused(Failure { code, message: "no".into() }))
    }

    #[test]
    fn a_machine_is_called_broken_only_by_a_node_that_is_connected_itself() {
        let judge = |kernel_answers, quorum| {
            let mut status = crate::status::sample::status();
            status.consensus.quorum = quorum;
            let dead = status.mesh.members.iter_mut().find(|peer| peer.is_dead()).unwrap();
            dead.kernel_answers = kernel_answers;
            let mut nodes = [silent(dead.name.clone(), "it does not answer", false)];
            apply_kernel_checks(&mut nodes, &status);
            assert_eq!(nodes[0].kernel_answers, kernel_answers);
            (nodes[0].health, nodes[0].conditions[0].hint.contains("gone for good"))
        };
        assert_eq!(judge(None, true), (Health::Degraded, true));
        assert_eq!(judge(Some(true), true), (Health::Degraded, false));
        assert_eq!(judge(Some(false), true), (Health::Broken, true));
        assert_eq!(judge(Some(false), false), (Health::Degraded, false));
    }

    #[test]
    fn a_node_that_says_nothing_usable_is_not_called_well() {
        let told = |json: &[u8]| {
            read(
                "n2".into(),
                Frame::new(&Summary { json: json.to_vec() }).map_err(CallError::Frame),
                false,
            )
        };
        let well = told(br#"{"name": "other", "health": "ok", "pods": 3}"#);
        assert_eq!((well.name.as_str(), well.health, well.pods), ("n2", Health::Ok, 3));
        assert!(well.answers);
        for bad in [told(b"{"), told(b"[]"), read("n2".into(), refused(Failure::BUSY), true)] {
            assert_eq!(bad.health, Health::Degraded);
            assert!(!bad.answers && bad.conditions[0].reason == Reason::AgentSilent);
        }
        let older = read("n2".into(), refused(Failure::UNKNOWN_KIND), false);
        assert!(older.answers && older.conditions[0].reason == Reason::OlderVersion);
    }
}
