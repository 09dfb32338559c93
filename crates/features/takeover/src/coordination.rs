//! Cluster-wide `agent takeover`: each node reports its progress, and carries out requests that
//! another node forwards. As with every operation that changes state, only root can have a request
//! forwarded.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, join_all};
use tokio::sync::Mutex;
use weft_api::backend::MigrationBackend;
use weft_cluster::consensus::BootstrapMode;
use weft_cluster::leases::BackendError;
use weft_controller::has_static_peers;
use weft_dataplane::takeover::interface_mtus;
use weft_host::machine;
use weft_host::panics::contain_panic;
use weft_mesh::MeshHandle;
use weft_mesh::net::{CallError, PeerNet, Service};
use weft_overlay::bootstrap::bootstrap_role;
use weft_overlay::query::{
    MeshAgent, PeerResponse, QueryError, other_nodes, query_all, read_json, require_key,
};
use weft_proto::api::{Condition, Health, NodeTakeover, OldPod, Reason, Stage};
use weft_proto::attachment::Alias;
use weft_proto::frame::{Frame, Message};
use weft_proto::id::NodeId;
use weft_proto::settings::Takeover;
use weft_proto::wire::v1::{Failure, TakeoverAction, TakeoverQuery, TakeoverReply};

use crate::mode::{self, NodeState, Step, configured_mode, decide, load_request};
use crate::probes::{self, paths, tunnel_port};
use crate::record::read_record;
use crate::report::{NodeSurvey, inspect_with_adopted, name_of};
use crate::{interfaces, old_agent};

/// Timeout for one node's response to a migration request or progress query. That node may have to
/// query the old network's agent, all of its pods, and other nodes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(12);
/// Timeout for probing a pod. The first packet may be lost, and is retransmitted after a second.
const POD_PROBE_TIMEOUT: Duration = Duration::from_millis(2500);
/// How long this node's response to migration progress queries is reused, because several clients
/// may poll at the same time.
const RESPONSE_CACHE_TTL: Duration = Duration::from_millis(500);
/// Maximum number of pods listed in a node's migration progress, to keep the response small.
const MAX_LISTED_PODS: usize = 500;
/// Timeout for listing the Nodes.
const NODE_LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// Serves `agent takeover`, on an agent that is up or in standby mode.
pub struct Coordinator(pub Arc<dyn MeshAgent>);

impl MigrationBackend for Coordinator {
    fn takeover(
        &self,
        node: Option<String>,
    ) -> BoxFuture<'_, Result<Vec<NodeTakeover>, BackendError>> {
        Box::pin(async move { collect_progress(&*self.0, node.as_deref()).await })
    }

    fn request_takeover(
        &self,
        node: String,
        desired: Takeover,
    ) -> BoxFuture<'_, Result<NodeTakeover, BackendError>> {
        Box::pin(async move { request_step(&*self.0, &node, desired).await })
    }
}

/// Returns the migration progress of all nodes, or only of the node `name`.
async fn collect_progress(
    agent: &dyn MeshAgent,
    name: Option<&str>,
) -> Result<Vec<NodeTakeover>, BackendError> {
    let mut nodes = match agent.mesh() {
        Some(mesh) => {
            let query = TakeoverQuery { action: None };
            let response =
                query_all(mesh, nodes_to_query(agent, mesh, name), &query, REQUEST_TIMEOUT).await;
            response.into_iter().map(parse_progress).collect()
        }
        None if name.is_none_or(|name| name == agent.settings().node_name) => {
            vec![own_progress(agent, false).await]
        }
        None => Vec::new(),
    };
    let missing = unresponsive_nodes(agent, &nodes, name).await;
    nodes.extend(missing);
    if let (Some(name), true) = (name, nodes.is_empty()) {
        return Err(BackendError::NotFound(format!("no agent of a node `{name}` is known here")));
    }
    interfaces::flag_duplicate_subnets(&mut nodes);
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(nodes)
}

/// Returns the nodes to query, including this one, which is queried like the others.
fn nodes_to_query(
    agent: &dyn MeshAgent,
    mesh: &MeshHandle,
    name: Option<&str>,
) -> BTreeMap<NodeId, String> {
    let mut all = other_nodes(&agent.ledger(), mesh);
    all.insert(mesh.me(), agent.settings().node_name.clone());
    all.retain(|_, other| name.is_none_or(|name| name == other));
    all
}

/// Returns the Kubernetes Nodes that did not respond. Their pods may still need the old network.
async fn unresponsive_nodes(
    agent: &dyn MeshAgent,
    known: &[NodeTakeover],
    name: Option<&str>,
) -> Vec<NodeTakeover> {
    let Some(kube) = agent.kube() else { return Vec::new() };
    let names = match tokio::time::timeout(NODE_LIST_TIMEOUT, kube.node_names()).await {
        Ok(Ok(names)) => names,
        _ => return Vec::new(),
    };
    let missing = |node: &String| {
        name.is_none_or(|name| name == node) && known.iter().all(|known| known.name != *node)
    };
    names
        .into_iter()
        .filter(missing)
        .map(|name| unresponsive(name, "no agent answers there"))
        .collect()
}

/// Asks a node to migrate, undo or finish. The node has persisted the request by the time it
/// responds.
async fn request_step(
    agent: &dyn MeshAgent,
    name: &str,
    wish: Takeover,
) -> Result<NodeTakeover, BackendError> {
    let Some(query) = to_query(wish) else {
        return Err(BackendError::BadRequest("wish: expected on, undo or finish".to_owned()));
    };
    let Some(mesh) = agent.mesh() else {
        let why = "this agent has not connected to its peers yet; `agent status` shows what it is \
             waiting for";
        return Err(BackendError::NotReady(why.to_owned()));
    };
    let response =
        query_all(mesh, nodes_to_query(agent, mesh, Some(name)), &query, REQUEST_TIMEOUT)
            .await
            .pop();
    let Some(response) = response else {
        return Err(BackendError::NotFound(format!("no agent of a node `{name}` is known here")));
    };
    if let Some(Err(CallError::Rejected(failure))) = &response.result
        && failure.code == Failure::BAD_REQUEST
    {
        return Err(BackendError::Conflict(failure.message.clone()));
    }
    let progress = parse_progress(response);
    match &progress.problem {
        Some(problem) if progress.stage.is_none() => {
            let why = format!("{}; {}", problem.message, problem.hint);
            // Retrying does not help if the agent is too old.
            let permanent = problem.reason == Reason::OlderVersion;
            Err(if permanent { BackendError::Conflict(why) } else { BackendError::NotReady(why) })
        }
        _ => Ok(progress),
    }
}

fn to_query(wish: Takeover) -> Option<TakeoverQuery> {
    let wish = match wish {
        Takeover::On => TakeoverAction::On,
        Takeover::Undo => TakeoverAction::Undo,
        Takeover::Finish => TakeoverAction::Finish,
        Takeover::Off | Takeover::Wait => return None,
    };
    Some(TakeoverQuery { action: Some(wish) })
}

/// Converts a node's response, or the reason why there is none, into its progress.
fn parse_progress(response: PeerResponse) -> NodeTakeover {
    let PeerResponse { name, result } = response;
    let Some(result) = result else { return unresponsive(name, "its agent does not answer") };
    if let Err(CallError::Rejected(failure)) = &result
        && failure.code == Failure::BAD_REQUEST
    {
        // The node has no cluster key, which waiting does not fix.
        let problem = Condition::new(
            Health::Degraded,
            Reason::AgentSilent,
            "its agent rejects the request",
            failure.message.clone(),
        );
        let obstacles = vec![failure.message.clone()];
        return NodeTakeover { name, obstacles, problem: Some(problem), ..NodeTakeover::default() };
    }
    match read_json(result, |progress: TakeoverReply| progress.json) {
        Ok(progress) => NodeTakeover { name, ..progress },
        Err(QueryError::OlderVersion) => {
            let problem = Condition::new(
                Health::Degraded,
                Reason::OlderVersion,
                "its agent is an older version that does not support this request",
                "finish upgrading weft on that node first",
            );
            NodeTakeover { name, problem: Some(problem), ..NodeTakeover::default() }
        }
        Err(QueryError::Failed(why)) => unresponsive(name, &why),
    }
}

fn unresponsive(name: String, why: &str) -> NodeTakeover {
    let problem = Condition::new(
        Health::Degraded,
        Reason::AgentSilent,
        why,
        "check that its agent is running this version, with `TAKEOVER=wait`",
    );
    NodeTakeover { name, problem: Some(problem), ..NodeTakeover::default() }
}

/// Returns this node's progress. With `probe_paths`, also probes connectivity to other nodes.
async fn own_progress(agent: &dyn MeshAgent, probe_paths: bool) -> NodeTakeover {
    let config = agent.settings().clone();
    let name = config.node_name.clone();
    let found = machine::blocking(move || {
        anyhow::Ok((inspect_with_adopted(&config)?, read_record(&config), interface_mtus()?))
    });
    let (found, record, own_addresses) = match found.await {
        Ok(Ok(found)) => found,
        Ok(Err(error)) => return unresponsive(name, &format!("{error:#}")),
        Err(error) => return unresponsive(name, &error.to_string()),
    };
    let pods = join_all(found.pods.iter().take(MAX_LISTED_PODS).map(check_pod));
    let paths = async {
        match agent.mesh().filter(|_| probe_paths) {
            Some(mesh) => paths::probe(agent, mesh, &found).await,
            None => Vec::new(),
        }
    };
    let closed_ports = async {
        match agent.mesh().filter(|_| found.stage == Stage::Before && found.obstacles.is_empty()) {
            Some(mesh) => tunnel_port::check(agent.settings(), mesh).await,
            None => Vec::new(),
        }
    };
    let old_agent = async {
        let record = record.as_ref().filter(|record| !record.undo)?;
        old_agent::detect(agent.settings(), agent.kube(), record).await
    };
    let (pods, paths, closed_ports, old_agent) = tokio::join!(pods, paths, closed_ports, old_agent);
    let NodeSurvey { stage, network, mut obstacles, notes, subnets, .. } = found;
    obstacles.extend(closed_ports);
    let (status, config) = (agent.status(), agent.settings());
    let configured = configured_mode(config);
    let requested = load_request(&config.state_dir).filter(|_| configured == Takeover::Wait);
    // With an election in Kubernetes, the first node that migrates bootstraps the cluster alone.
    let has_election =
        agent.kube().is_some() && !config.kubernetes.is_external && !has_static_peers(config);
    let bootstrapping = status.node.cluster.is_empty()
        && match stage {
            Stage::Before => false,
            Stage::Over => !has_election,
            Stage::None => true,
        };
    // This condition appears once the node has all its blocks and serves the host ports.
    let complete =
        stage != Stage::Over || status.conditions.iter().any(|it| it.reason == Reason::OldNetwork);
    NodeTakeover {
        name,
        stage: Some(stage),
        network,
        pods,
        obstacles,
        notes,
        subnets,
        configured,
        desired: requested.unwrap_or(config.takeover),
        ready: complete && agent.readiness().ready,
        bootstrapping,
        problem: status.conditions.into_iter().find(|it| blocks_rollout(it, stage)),
        paths,
        old_agent,
        bootstrap_quorum: bootstrap_quorum(agent, &own_addresses.into_keys().collect::<Vec<_>>()),
    }
}

async fn check_pod(pod: &Alias) -> OldPod {
    let answers = match pod.addresses.first() {
        Some(address) => paths::is_reachable(*address, POD_PROBE_TIMEOUT).await,
        None => false,
    };
    OldPod { name: name_of(pod), answers, addresses: pod.addresses.clone() }
}

/// Returns how many nodes must run to bootstrap the cluster from a list of peers. Returns 0 if the
/// cluster exists, or if one node can bootstrap it, as on Kubernetes.
fn bootstrap_quorum(agent: &dyn MeshAgent, addresses: &[IpAddr]) -> usize {
    if agent.kube().is_some() || agent.ledger().cluster().is_some() {
        return 0;
    }
    let config = agent.settings();
    // The choice of this node's address does not affect the number of seats.
    let own = config.node_ip.or(addresses.last().copied());
    let (init, name) = (&config.ipalloc_init, &config.node_name);
    match bootstrap_role(init, &config.peers, own, addresses, name, config.mesh_port) {
        BootstrapMode::MemberList { members, .. } => members.len() / 2 + 1,
        _ => 0,
    }
}

/// Returns true if a node's health condition must be fixed before the next node migrates. Always
/// false for a node that has not migrated: only its pre-migration checks count.
fn blocks_rollout(condition: &Condition, stage: Stage) -> bool {
    let takeover_reasons = [Reason::TakeoverUnfinished, Reason::TakeoverClash, Reason::DataPath];
    stage != Stage::Before
        && (condition.health == Health::Broken
            || condition.health != Health::Ok && takeover_reasons.contains(&condition.reason))
}

/// Applies a request to this node, or returns why it is rejected.
async fn apply_request(agent: &dyn MeshAgent, wish: Takeover) -> Result<NodeTakeover, String> {
    let progress = own_progress(agent, false).await;
    let config = agent.settings();
    let Some(stage) = progress.stage else {
        return Err(progress.problem.map_or_default(|it| it.message));
    };
    let situation = NodeState {
        configured: progress.configured,
        current: config.takeover,
        next: load_request(&config.state_dir).unwrap_or(config.takeover),
        stage,
        network: progress.network.as_deref().unwrap_or_default(),
        obstacles: &progress.obstacles,
    };
    let step = decide(wish, &situation)?;
    if step == Step::Nothing {
        return Ok(progress);
    }
    // Once a finish request is stored, the takeover can no longer be undone.
    if let Some(old) =
        progress.old_agent.as_ref().filter(|it| wish == Takeover::Finish && it.running)
    {
        return Err(old.message.clone());
    }
    let dir = config.state_dir.clone();
    let written = machine::blocking(move || mode::store_request(&dir, wish)).await;
    written
        .map_err(|error| error.to_string())
        .and_then(|written| written.map_err(|error| error.to_string()))
        .map_err(|why| format!("STATE_DIR cannot be written: {why}"))?;
    tracing::info!("`agent takeover` requested TAKEOVER={}", mode::mode_name(wish));
    if step == Step::Restart {
        agent.request_restart(format!("applying TAKEOVER={}", mode::mode_name(wish)));
    }
    Ok(NodeTakeover { desired: wish, ..progress })
}

/// Registers the mesh services for [`TakeoverQuery`] and the probes.
pub fn serve(mesh: &MeshHandle, agent: Weak<dyn MeshAgent>) {
    probes::serve(mesh, Weak::clone(&agent));
    let handler = Arc::new(RequestHandler { me: mesh.me(), agent, cached: Mutex::new(None) });
    let service: Arc<dyn Service> = Arc::new(TakeoverService(handler));
    mesh.register(&[TakeoverQuery::KIND], &service);
}

/// The mesh service that handles migration requests. It runs each request to completion, even if
/// the caller has given up. Otherwise, on a slow kernel, retries would use up all blocking threads.
struct TakeoverService(Arc<RequestHandler>);

struct RequestHandler {
    me: NodeId,
    /// Weak, because the agent owns the mesh that owns this handler.
    agent: Weak<dyn MeshAgent>,
    /// The cached response. The lock is held while a request is served, so that two requests cannot
    /// race.
    cached: Mutex<Option<(Instant, Frame)>>,
}

impl RequestHandler {
    async fn respond(&self, from: NodeId, query: TakeoverQuery) -> Result<Frame, Failure> {
        let failed = |code: u16| move |message: String| Failure { code, message };
        let agent = self.agent.upgrade().ok_or_else(|| "the agent is shutting down".to_owned());
        let agent = agent.map_err(failed(Failure::INTERNAL))?;
        if from != self.me {
            let starting = || failed(Failure::BUSY)("the agent is starting".to_owned());
            require_key(agent.mesh().ok_or_else(starting)?)?;
        }
        let busy = |_| failed(Failure::BUSY)("the agent is busy with other requests".to_owned());
        let mut last =
            tokio::time::timeout(REQUEST_TIMEOUT, self.cached.lock()).await.map_err(busy)?;
        let wish = match query.action {
            None => {
                if let Some((_, frame)) =
                    last.as_ref().filter(|(at, _)| at.elapsed() < RESPONSE_CACHE_TTL)
                {
                    return Ok(frame.clone());
                }
                None
            }
            Some(TakeoverAction::On) => Some(Takeover::On),
            Some(TakeoverAction::Undo) => Some(Takeover::Undo),
            Some(TakeoverAction::Finish) => Some(Takeover::Finish),
        };
        let progress = match wish {
            None => own_progress(&*agent, true).await,
            Some(wish) => {
                apply_request(&*agent, wish).await.map_err(failed(Failure::BAD_REQUEST))?
            }
        };
        let json = serde_json::to_vec(&progress).map_err(|error| error.to_string());
        let frame = Frame::new(&TakeoverReply { json: json.map_err(failed(Failure::INTERNAL))? })?;
        // The response to a change request has no path probes, so it is not cached.
        *last = wish.is_none().then(|| (Instant::now(), frame.clone()));
        Ok(frame)
    }
}

impl Service for TakeoverService {
    fn handle(&self, from: NodeId, frame: Frame) -> BoxFuture<'_, Result<Option<Frame>, Failure>> {
        let handler = Arc::clone(&self.0);
        Box::pin(async move {
            let query = frame.decode()?;
            let served =
                machine::spawn(contain_panic(async move { handler.respond(from, query).await }))
                    .await;
            let failed = |error: tokio::task::JoinError| Failure {
                code: Failure::INTERNAL,
                message: error.to_string(),
            };
            served.map_err(failed)?.map(Some)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn progress_from(answer: Option<Result<Frame, CallError>>) -> NodeTakeover {
        parse_progress(PeerResponse { name: "n2".into(), result: answer })
    }

    #[test]
    fn a_node_without_a_usable_response_has_no_stage() {
        let from_json = |json: &[u8]| {
            progress_from(Some(
                Frame::new(&TakeoverReply { json: json.to_vec() }).map_err(CallError::Frame),
            ))
        };
        let over = from_json(br#"{"name": "other", "stage": "over", "news": 1}"#);
        assert_eq!((over.name.as_str(), over.stage), ("n2", Some(Stage::Over)));
        let rejected =
            |code| Some(Err(CallError::Rejected(Failure { code, message: "no".into() })));
        for (bad, reason) in [
            (from_json(b"{"), Reason::AgentSilent),
            (progress_from(None), Reason::AgentSilent),
            (progress_from(rejected(Failure::BUSY)), Reason::AgentSilent),
            (progress_from(rejected(Failure::UNKNOWN_KIND)), Reason::OlderVersion),
        ] {
            assert_eq!(bad.stage, None);
            assert_eq!(bad.problem.map(|it| it.reason), Some(reason));
        }
    }

    #[test]
    fn only_relevant_conditions_block_the_rollout() {
        let found = |health, reason| Condition::new(health, reason, "", "");
        let dead = found(Health::Degraded, Reason::PeerDead);
        let unfinished = found(Health::Degraded, Reason::TakeoverUnfinished);
        let broken = found(Health::Broken, Reason::KernelRefused);
        assert!(!blocks_rollout(&dead, Stage::Over));
        assert!(blocks_rollout(&unfinished, Stage::Over) && blocks_rollout(&broken, Stage::Over));
        assert!(!blocks_rollout(&broken, Stage::Before));
    }
}
