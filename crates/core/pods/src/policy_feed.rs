//! Feeds the policy engine from the API server, and reports its status, problems and explanations.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use k8s_openapi::api::core::v1::ObjectReference;
use weft_cluster::consensus::ConsensusHandle;
use weft_cluster::leases::BackendError;
use weft_config::Config;
use weft_dataplane::DataplaneHandle;
use weft_kube::Kube;
use weft_kube::events::Emitter;
use weft_kube::problem_events::publish_problems;
use weft_mesh::MeshHandle;
use weft_mesh::net::{Member, PeerNet};
use weft_policy::NO_POLICY;
use weft_policy::engine::EngineHandle;
use weft_policy::explain::{ExplainError, ExplainQuery, Explanation};
use weft_policy::feed::{CACHE_FILE, Feed, FeedStatus};
use weft_policy::objects::{PolicyKind, PolicyRef, Problem};
use weft_proto::api::{Condition, Health, PolicyStatus, Reason};
use weft_proto::id::NodeId;

/// Network policy on this node: the engine, and the feed of API objects to it.
pub struct NetworkPolicy {
    pub(crate) config: Arc<Config>,
    pub(crate) me: NodeId,
    pub(crate) mesh: MeshHandle,
    pub(crate) consensus: ConsensusHandle,
    pub(crate) dataplane: DataplaneHandle,
    pub(crate) policy: Option<EngineHandle>,
    /// `None` if this node enforces no policy.
    pub(crate) feed: Option<Feed>,
}

impl NetworkPolicy {
    fn policy_file(&self) -> Option<PathBuf> {
        self.feed.as_ref().map(|_| self.config.state_dir.join(CACHE_FILE))
    }

    fn policy_cluster_id(&self) -> Option<String> {
        self.consensus.ledger().cluster().map(|cluster| cluster.to_string())
    }

    /// Writes pending changes to the policy cache before the agent exits.
    pub fn flush_policy_cache(&self) {
        if let (Some(feed), Some(path), Some(cluster)) =
            (&self.feed, self.policy_file(), self.policy_cluster_id())
        {
            feed.flush_cache(&path, &cluster);
        }
    }

    fn feed_status(&self) -> FeedStatus {
        self.feed.as_ref().map_or_default(Feed::status)
    }

    /// Returns the status of the policy engine and of its API server watches, or `None` if this
    /// node enforces no policy.
    pub fn policy_status(&self) -> Option<PolicyStatus> {
        let feed = self.feed_status();
        // Query the engine after the feed, so that `busy` covers everything that the feed has
        // submitted so far.
        let engine = self.policy.as_ref()?;
        Some(PolicyStatus {
            remembered_ms: feed.cached_at_ms,
            busy: engine.is_busy(),
            audited_namespaces: self.config.policy_audit.clone(),
            sources: feed.sources,
            ..engine.report().status
        })
    }

    /// Returns the health conditions about the Kubernetes objects that are watched for network
    /// policy.
    pub fn feed_conditions(&self) -> Vec<Condition> {
        let foreign_pods = |feed: &Feed| feed.foreign_pods(self.consensus.ledger().ranges());
        let foreign_pods = self.feed.as_ref().and_then(foreign_pods);
        self.feed_status().conditions.into_iter().chain(foreign_pods).collect()
    }

    /// Returns true if this node enforces network policy.
    pub fn is_enforced(&self) -> bool {
        self.policy.is_some()
    }

    /// Waits until the engine knows the policies that the API server has now.
    pub async fn catch_up(&self) {
        if let Some(feed) = &self.feed {
            feed.catch_up().await;
        }
    }

    /// Returns the health conditions that the network policy engine reports.
    pub fn engine_conditions(&self) -> Vec<Condition> {
        self.policy.iter().flat_map(EngineHandle::conditions).collect()
    }

    /// Explains a connection as policies see it, after DNAT.
    pub async fn explain_policy(
        &self,
        mut question: ExplainQuery,
    ) -> Result<Explanation, BackendError> {
        let Some(engine) = &self.policy else {
            return Err(BackendError::NotFound(NO_POLICY.to_owned()));
        };
        let knows_remote_pods = self.feed.as_ref().is_none_or(Feed::watches_remote_pods);
        let mut explanation = query_engine(engine, &question, knows_remote_pods).await?;
        // The addresses of the two ends are known only from the first explanation.
        question.pod_and_own_node =
            explanation.pods().any(|(pod, other)| self.is_host_address(pod, other));
        if question.pod_and_own_node {
            explanation = query_engine(engine, &question, knows_remote_pods).await?;
        }
        Ok(explanation)
    }

    /// Returns true if `address` belongs to the node that hosts the pod with the address `pod`.
    fn is_host_address(&self, pod: IpAddr, address: IpAddr) -> bool {
        let Some(block) = self.consensus.ledger().owner_of(pod) else { return false };
        let view = self.mesh.view();
        view.members.get(&block.owner).is_some_and(|member| has_address(member, address))
            || block.owner == self.me && self.dataplane.addresses().contains(&address)
    }

    /// Watches the Kubernetes objects that network policy depends on, if policy is enforced. Never
    /// returns.
    pub(crate) async fn run(self: Arc<Self>, kube: Kube) {
        match &self.feed {
            Some(feed) => {
                let cache = self.policy_file().zip(self.policy_cluster_id());
                let node = kube.node_name().to_owned();
                let members = Arc::clone(&self);
                let api = kube
                    .watch_client()
                    .with_agent_count(move || members.consensus.ledger().members().count());
                let dns_pods = async {
                    if let Some(engine) = self.policy.as_ref().filter(|_| self.config.flow_history)
                    {
                        weft_policy::feed::watch_dns_pods(api.clone(), engine).await;
                    }
                };
                tokio::join!(feed.clone().run(api.clone(), node, cache), dns_pods);
            }
            _ => std::future::pending().await,
        }
    }

    /// Caches the watched objects on disk, so that the agent can start without the API server.
    /// Never returns.
    pub(crate) async fn write_cache(self: Arc<Self>) {
        match (&self.feed, self.policy_file()) {
            (Some(feed), Some(path)) => {
                let feed = feed.clone();
                feed.run_cache_writer(&path, move || self.policy_cluster_id()).await;
            }
            _ => std::future::pending().await,
        }
    }

    /// Publishes policy problems as Events on the policies. Only the Raft leader publishes those
    /// that all nodes see.
    pub(crate) async fn publish_problems(self: Arc<Self>, events: Emitter) {
        let Some(engine) = &self.policy else {
            return std::future::pending().await;
        };
        let problems = || {
            let mut report = self.consensus.is_leader().then(|| engine.report())?;
            report.problems.retain(|problem| report.local_problems.binary_search(problem).is_err());
            Some(group_by_policy(report.problems))
        };
        let local_problems = || Some(group_by_policy(engine.report().local_problems));
        tokio::join!(
            publish_problems(&events, problems, object_reference),
            publish_problems(&events, local_problems, object_reference),
        );
    }
}

/// Creates the feed of API objects to the policy engine, if there are both an API server and a
/// policy engine.
pub fn create_feed(engine: Option<&EngineHandle>, kube: Option<&Kube>) -> Option<Feed> {
    Some(Feed::new(kube?.watch_client(), engine?))
}

fn group_by_policy(problems: Vec<Problem>) -> BTreeMap<PolicyRef, Vec<Condition>> {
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

fn object_reference(policy: &PolicyRef) -> ObjectReference {
    let (version, kind) = match policy.kind {
        PolicyKind::NetworkPolicy => ("networking.k8s.io/v1", "NetworkPolicy"),
        PolicyKind::ClusterNetworkPolicy => {
            ("policy.networking.k8s.io/v1alpha2", "ClusterNetworkPolicy")
        }
    };
    let non_empty = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    ObjectReference {
        api_version: Some(version.to_owned()),
        kind: Some(kind.to_owned()),
        namespace: non_empty(&policy.namespace),
        name: non_empty(&policy.name),
        uid: non_empty(&policy.uid),
        ..ObjectReference::default()
    }
}

/// Asks the policy engine why a connection is allowed or denied. `knows_remote_pods` is true if
/// this node watches the pods of other nodes.
async fn query_engine(
    engine: &EngineHandle,
    question: &ExplainQuery,
    knows_remote_pods: bool,
) -> Result<Explanation, BackendError> {
    let result = engine.explain(question.clone()).await;
    let result = result.map_err(|e| BackendError::Internal(e.to_string()))?;
    result.map_err(|error| {
        BackendError::NotFound(match error {
            ExplainError::NoPod(pod) if !knows_remote_pods => format!(
                "this cluster has no policies, so nothing is denied; pod {pod} is not on this \
                 node, which watches pods of other nodes only when there are policies"
            ),
            error => error.to_string(),
        })
    })
}

fn has_address(member: &Member, address: IpAddr) -> bool {
    member.record.underlay.contains(&address) || member.record.overlay.contains(&address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problems_are_reported_on_their_policy() {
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
        let all = group_by_policy(vec![problem("spec.ingress[0]"), problem("spec.ingress[1]")]);
        assert_eq!(all[&policy].len(), 2);
        assert_eq!(all[&policy][0].message, "spec.ingress[0]: no such port");
        let about = object_reference(&policy);
        assert_eq!(about.kind.as_deref(), Some("NetworkPolicy"));
        assert_eq!((about.namespace.as_deref(), about.uid.as_deref()), (Some("shop"), Some("u1")));
        let cluster =
            PolicyRef { kind: PolicyKind::ClusterNetworkPolicy, namespace: "".into(), ..policy };
        assert_eq!(object_reference(&cluster).namespace, None);
    }
}
