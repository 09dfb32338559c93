//! Network policy: what feeds it, and what is told of it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::ObjectReference;
use weft_proto::api::{Condition, Health, PolicyStatus, Reason};

use crate::daemon::App;
use crate::kubernetes::Wired;
use weft_cluster::leases::BackendError;
use weft_kube::KubeError;
use weft_kube::event_queue::{EventQueue, HOLD};
use weft_kube::watch::{Asked, Outcome};
use weft_mesh::net::{Member, PeerNet};
use weft_policy::NO_POLICY;
use weft_policy::engine::EngineHandle;
use weft_policy::explain::{ExplainError, Explanation, Question};
use weft_policy::feed::{FILE, Feed, FeedStatus};
use weft_policy::objects::{PolicyKind, PolicyRef, Problem};

/// Between two looks at the problems of policies.
const LOOK: Duration = Duration::from_secs(2);
/// What is over and could not be told for so long is not told any more.
const FORGET: Duration = Duration::from_secs(600);

/// The feed, where there are both an API server and an engine.
pub(crate) fn feed(engine: Option<&EngineHandle>, wired: Option<&Wired>) -> Option<Feed> {
    Some(Feed::new(asked(wired?), engine?))
}

/// The API server; requests are counted with the others.
fn asked(wired: &Wired) -> Asked {
    let kube = wired.kube.clone();
    let count = move |verb, resource, outcome: Outcome<'_>| {
        kube.count(verb, resource, &outcome.code());
    };
    Asked::new(wired.kube.client(), Arc::new(count)).until(wired.kube.comeback())
}

/// Follows the API server for ever, if there is one.
pub(crate) async fn run(app: Arc<App>) {
    match (&app.feed, &app.kubernetes) {
        (Some(feed), Some(wired)) => {
            let memory = app.policy_file().zip(app.cluster());
            let node = wired.kube.node_name().to_owned();
            let members = Arc::clone(&app);
            let api = asked(wired).among(move || members.consensus.ledger().members().count());
            feed.clone().run(api, node, memory).await;
        }
        _ => std::future::pending().await,
    }
}

/// Keeps what the API server says for a start without it.
pub(crate) async fn keep(app: Arc<App>) {
    match (&app.feed, app.policy_file()) {
        (Some(feed), Some(path)) => {
            let feed = feed.clone();
            feed.keep(path.into(), move || app.cluster()).await;
        }
        _ => std::future::pending().await,
    }
}

/// Tells problems of policies as Events on them. Every node sees the same ones:
/// the leader of the ledger speaks for all.
pub(crate) async fn publish_problems(app: Arc<App>) {
    let (Some(engine), Some(wired)) = (&app.policy, &app.kubernetes) else {
        return std::future::pending().await;
    };
    let mut told: BTreeMap<PolicyRef, (EventQueue, Instant)> = BTreeMap::new();
    loop {
        tokio::time::sleep(LOOK).await;
        if app.consensus.role() != "leader" {
            told.clear();
            continue;
        }
        let problems = by_policy(engine.report().problems);
        let now = Instant::now();
        for policy in problems.keys() {
            let (_, last) =
                told.entry(policy.clone()).or_insert_with(|| (EventQueue::default(), now));
            *last = now;
        }
        told.retain(|_, (_, last)| now.duration_since(*last) < FORGET);
        let mut done = Vec::new();
        for (policy, (queue, _)) in &mut told {
            queue.repeat(wired.events.again());
            let conditions = problems.get(policy).map_or(&[][..], Vec::as_slice);
            for event in queue.due(conditions, HOLD, Instant::now()) {
                match wired.events.emit(&reference(policy), &event).await {
                    // A policy that went with its namespace: nobody can be told any more.
                    Ok(()) | Err(KubeError::NotFound(_)) => {
                        queue.delivered(&event, Instant::now());
                        if !event.warning {
                            done.push(policy.clone());
                        }
                    }
                    Err(error) => tracing::debug!(%policy, "Event not delivered: {error}"),
                }
            }
        }
        told.retain(|policy, _| !done.contains(policy));
    }
}

fn by_policy(problems: Vec<Problem>) -> BTreeMap<PolicyRef, Vec<Condition>> {
    let mut all: BTreeMap<PolicyRef, Vec<Condition>> = BTreeMap::new();
    for problem in problems {
        let condition = Condition::new(
            Health::Degraded,
            Reason::PolicyProblem,
            format!("{}: {}", problem.field, problem.what),
            problem.hint,
        );
        all.entry(problem.policy).or_default().push(condition);
    }
    all
}

fn reference(policy: &PolicyRef) -> ObjectReference {
    let (version, kind) = match policy.kind {
        PolicyKind::NetworkPolicy => ("networking.k8s.io/v1", "NetworkPolicy"),
        PolicyKind::ClusterNetworkPolicy => {
            ("policy.networking.k8s.io/v1alpha2", "ClusterNetworkPolicy")
        }
    };
    let given = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    ObjectReference {
        api_version: Some(version.to_owned()),
        kind: Some(kind.to_owned()),
        namespace: given(&policy.namespace),
        name: given(&policy.name),
        uid: given(&policy.uid),
        ..ObjectReference::default()
    }
}

impl App {
    fn policy_file(&self) -> Option<PathBuf> {
        self.feed.as_ref().map(|_| self.config.state_dir.join(FILE))
    }

    fn cluster(&self) -> Option<String> {
        self.consensus.ledger().cluster().map(|cluster| cluster.to_string())
    }

    /// Before the end: what is not kept yet.
    pub(crate) fn keep_policy(&self) {
        if let (Some(feed), Some(path), Some(cluster)) =
            (&self.feed, self.policy_file(), self.cluster())
        {
            feed.keep_now(&path, &cluster);
        }
    }

    fn feed_status(&self) -> FeedStatus {
        self.feed.as_ref().map(Feed::status).unwrap_or_default()
    }

    pub(crate) fn policy_status(&self) -> Option<PolicyStatus> {
        let feed = self.feed_status();
        // After the feed: what it has handed over by now is waited for.
        let engine = self.policy.as_ref()?;
        Some(PolicyStatus {
            remembered_ms: feed.remembered_ms,
            busy: engine.busy(),
            sources: feed.sources,
            ..engine.report().status
        })
    }

    pub(crate) fn feed_conditions(&self) -> Vec<Condition> {
        let foreign_pods = |feed: &Feed| feed.foreign_pods(self.consensus.ledger().ranges());
        let foreign_pods = self.feed.as_ref().and_then(foreign_pods);
        self.feed_status().conditions.into_iter().chain(foreign_pods).collect()
    }

    /// Explains a connection as policies see it, after DNAT.
    pub(crate) async fn explain_policy(
        &self,
        mut question: Question,
    ) -> Result<Explanation, BackendError> {
        let Some(engine) = &self.policy else {
            return Err(BackendError::NotFound(NO_POLICY.to_owned()));
        };
        let others = self.feed.as_ref().is_none_or(Feed::knows_others);
        let mut answer = explained(engine, &question, others).await?;
        // Which addresses the ends have, only the answer says.
        question.one_node = answer.pods().any(|(pod, other)| self.is_on(pod, other));
        if question.one_node {
            answer = explained(engine, &question, others).await?;
        }
        Ok(answer)
    }

    /// The second address is of the node that the pod with the first is on.
    fn is_on(&self, pod: IpAddr, address: IpAddr) -> bool {
        let Some(block) = self.consensus.ledger().owner_of(pod) else { return false };
        let view = self.mesh.view();
        view.members.get(&block.owner).is_some_and(|member| has(member, address))
            || block.owner == self.me && self.dataplane.addresses().contains(&address)
    }
}

/// `others`: pods of other nodes are known.
async fn explained(
    engine: &EngineHandle,
    question: &Question,
    others: bool,
) -> Result<Explanation, BackendError> {
    let answer = engine.explain(question.clone()).await;
    let answer = answer.map_err(|e| BackendError::Internal(e.to_string()))?;
    answer.map_err(|error| {
        BackendError::NotFound(match error {
            ExplainError::NoPod(pod) if !others => format!(
                "this cluster has no policies, so nothing is refused; pod {pod} is not on this node, \
                 which asks for others only when there are policies"
            ),
            error => error.to_string(),
        })
    })
}

fn has(member: &Member, address: IpAddr) -> bool {
    member.record.underlay.contains(&address) || member.record.overlay.contains(&address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problems_are_told_on_their_policy() {
        let policy = PolicyRef {
            kind: PolicyKind::NetworkPolicy,
            namespace: "shop".into(),
            name: "db".into(),
            uid: "u1".into(),
        };
        let problem = |field: &str| Problem {
            policy: policy.clone(),
            field: field.to_owned(),
            what: "no such port".to_owned(),
            hint: "write a number".to_owned(),
        };
        let all = by_policy(vec![problem("spec.ingress[0]"), problem("spec.ingress[1]")]);
        assert_eq!(all[&policy].len(), 2);
        assert_eq!(all[&policy][0].message, "spec.ingress[0]: no such port");
        let about = reference(&policy);
        assert_eq!(about.kind.as_deref(), Some("NetworkPolicy"));
        assert_eq!((about.namespace.as_deref(), about.uid.as_deref()), (Some("shop"), Some("u1")));
        let cluster =
            PolicyRef { kind: PolicyKind::ClusterNetworkPolicy, namespace: "".into(), ..policy };
        assert_eq!(reference(&cluster).namespace, None);
    }
}
