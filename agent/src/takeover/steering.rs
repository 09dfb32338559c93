//! `agent takeover` for the whole cluster: each node says how far it is, and follows a wish that another
//! one passes on. Only root can have it passed on, as for all that changes something.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, join_all};
use tokio::sync::Mutex;
use weft_proto::api::{Condition, Health, NodeTakeover, OldPod, Reason, Stage};
use weft_proto::attachment::Alias;
use weft_proto::frame::{Frame, Message};
use weft_proto::id::NodeId;
use weft_proto::settings::Takeover;
use weft_proto::wire::v1::{Failure, TakeoverAsk, TakeoverReply, TakeoverWish};

use super::probes::{self, paths, tunnel_port};
use super::report::{Found, find_with_adopted, name_of};
use super::wish::{self, Situation, Step, judge, kept, variable};
use super::{old_agent, record};
use crate::nodes::ask::{Asked, Heard, NoAnswer, ask, others, read_json, require_key};
use crate::nodes::founding::founding;
use weft_cluster::consensus::Founding;
use weft_cluster::leases::BackendError;
use weft_dataplane::takeover::interface_mtus;
use weft_host::machine;
use weft_host::panics::contained;
use weft_mesh::MeshHandle;
use weft_mesh::net::{CallError, PeerNet, Service};

/// For one node's answer: it may have to ask the agent of the other network, all pods, and
/// other nodes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(12);
/// For a pod's answer. The first packet may get lost, and is sent again after a second.
const POD: Duration = Duration::from_millis(2500);
/// An answer is given again for so long: several may look at the same time.
const FRESH: Duration = Duration::from_millis(500);
/// Most pods that are named, so that an answer stays small.
const MOST_PODS: usize = 500;
/// For a list of the Nodes.
const NODES: Duration = Duration::from_secs(3);

/// How far all nodes are, or the one of this name.
pub(crate) async fn collect_progress(
    here: &dyn Asked,
    name: Option<&str>,
) -> Result<Vec<NodeTakeover>, BackendError> {
    let mut nodes = match here.mesh() {
        Some(mesh) => {
            let question = TakeoverAsk { wish: None };
            let heard = ask(mesh, everybody(here, mesh, name), &question, REQUEST_TIMEOUT).await;
            heard.into_iter().map(read).collect()
        }
        None if name.is_none_or(|name| name == here.settings().node_name) => {
            vec![own_progress(here, false).await]
        }
        None => Vec::new(),
    };
    let unheard = silent_nodes(here, &nodes, name).await;
    nodes.extend(unheard);
    if let (Some(name), true) = (name, nodes.is_empty()) {
        return Err(BackendError::NotFound(format!("no agent of a node `{name}` is known here")));
    }
    super::interfaces::flag_duplicate_subnets(&mut nodes);
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(nodes)
}

/// This node among them: it is asked like the others.
fn everybody(here: &dyn Asked, mesh: &MeshHandle, name: Option<&str>) -> BTreeMap<NodeId, String> {
    let mut all = others(here);
    all.insert(mesh.me(), here.settings().node_name.clone());
    all.retain(|_, other| name.is_none_or(|name| name == other));
    all
}

/// Nodes of Kubernetes from which nothing was heard: their pods may still need the other network.
async fn silent_nodes(
    here: &dyn Asked,
    known: &[NodeTakeover],
    name: Option<&str>,
) -> Vec<NodeTakeover> {
    let Some(kube) = here.kube() else { return Vec::new() };
    let names = match tokio::time::timeout(NODES, kube.node_names()).await {
        Ok(Ok(names)) => names,
        _ => return Vec::new(),
    };
    let unheard = |node: &String| {
        name.is_none_or(|name| name == node) && known.iter().all(|known| known.name != *node)
    };
    names.into_iter().filter(unheard).map(|name| silent(name, "no agent answers there")).collect()
}

/// Asks a node to go on, or back. When it answers, the wish is on its disk.
pub(crate) async fn steer(
    here: &dyn Asked,
    name: &str,
    wish: Takeover,
) -> Result<NodeTakeover, BackendError> {
    let Some(question) = question(wish) else {
        return Err(BackendError::Bad("wish: on, undo or finish is expected".to_owned()));
    };
    let Some(mesh) = here.mesh() else {
        let why = "this agent has not met the others yet; `agent status` says what it waits for";
        return Err(BackendError::NotReady(why.to_owned()));
    };
    let heard =
        ask(mesh, everybody(here, mesh, Some(name)), &question, REQUEST_TIMEOUT).await.pop();
    let Some(heard) = heard else {
        return Err(BackendError::NotFound(format!("no agent of a node `{name}` is known here")));
    };
    if let Some(Err(CallError::Refused(failure))) = &heard.answer
        && failure.code == Failure::BAD_REQUEST
    {
        return Err(BackendError::Conflict(failure.message.clone()));
    }
    let told = read(heard);
    match &told.problem {
        Some(problem) if told.stage.is_none() => {
            let why = format!("{}; {}", problem.message, problem.hint);
            // Time does not help against an older version.
            let lasts = problem.reason == Reason::OlderVersion;
            Err(if lasts { BackendError::Conflict(why) } else { BackendError::NotReady(why) })
        }
        _ => Ok(told),
    }
}

fn question(wish: Takeover) -> Option<TakeoverAsk> {
    let wish = match wish {
        Takeover::On => TakeoverWish::On,
        Takeover::Undo => TakeoverWish::Undo,
        Takeover::Finish => TakeoverWish::Finish,
        Takeover::Off | Takeover::Wait => return None,
    };
    Some(TakeoverAsk { wish: Some(wish) })
}

/// What a node has answered, or why there is no answer.
fn read(heard: Heard) -> NodeTakeover {
    let Heard { name, answer } = heard;
    let Some(answer) = answer else { return silent(name, "its agent does not answer") };
    if let Err(CallError::Refused(failure)) = &answer
        && failure.code == Failure::BAD_REQUEST
    {
        // The node has no cluster key. Waiting does not help against that.
        let problem = Condition::new(
            Health::Degraded,
            Reason::AgentSilent,
            "its agent refuses the request",
            failure.message.clone(),
        );
        let obstacles = vec![failure.message.clone()];
        return NodeTakeover { name, obstacles, problem: Some(problem), ..NodeTakeover::default() };
    }
    match read_json(answer, |told: TakeoverReply| told.json) {
        Ok(told) => NodeTakeover { name, ..told },
        Err(NoAnswer::OlderVersion) => {
            let problem = Condition::new(
                Health::Degraded,
                Reason::OlderVersion,
                "its agent is of an older version, which cannot be asked that",
                "finish the upgrade of weft there first",
            );
            NodeTakeover { name, problem: Some(problem), ..NodeTakeover::default() }
        }
        Err(NoAnswer::Failed(why)) => silent(name, &why),
    }
}

fn silent(name: String, why: &str) -> NodeTakeover {
    let problem = Condition::new(
        Health::Degraded,
        Reason::AgentSilent,
        why,
        "see that its agent runs, with `TAKEOVER=wait` and in this version",
    );
    NodeTakeover { name, problem: Some(problem), ..NodeTakeover::default() }
}

/// Reports how far this node is, and with `probe_paths` whether it exchanges packets with others.
async fn own_progress(here: &dyn Asked, probe_paths: bool) -> NodeTakeover {
    let config = here.settings().clone();
    let name = config.node_name.clone();
    let found = machine::blocking(move || {
        anyhow::Ok((find_with_adopted(&config)?, record(&config), interface_mtus()?))
    });
    let (found, record, own_addresses) = match found.await {
        Ok(Ok(found)) => found,
        Ok(Err(error)) => return silent(name, &format!("{error:#}")),
        Err(error) => return silent(name, &error.to_string()),
    };
    let pods = join_all(found.pods.iter().take(MOST_PODS).map(check_pod));
    let paths = async {
        match here.mesh().filter(|_| probe_paths) {
            Some(mesh) => paths::probe(here, mesh, &found).await,
            None => Vec::new(),
        }
    };
    let closed_ports = async {
        match here.mesh().filter(|_| found.stage == Stage::Before && found.obstacles.is_empty()) {
            Some(mesh) => tunnel_port::check(here.settings(), mesh).await,
            None => Vec::new(),
        }
    };
    let old_agent = async {
        let record = record.as_ref().filter(|record| !record.undo)?;
        old_agent::detect(here.settings(), here.kube(), record).await
    };
    let (pods, paths, closed_ports, old_agent) = tokio::join!(pods, paths, closed_ports, old_agent);
    let Found { stage, network, mut obstacles, notes, subnets, .. } = found;
    obstacles.extend(closed_ports);
    let (status, config) = (here.status(), here.settings());
    let variable = variable(config);
    let asked = kept(&config.state_dir).filter(|_| variable == Takeover::Wait);
    let founding = status.node.cluster.is_empty() && stage != Stage::Before;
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
        variable,
        wish: asked.unwrap_or(config.takeover),
        ready: complete && here.readiness().ready,
        founding,
        problem: status.conditions.into_iter().find(|it| keeps_back(it, stage)),
        paths,
        old_agent,
        bootstrap_quorum: bootstrap_quorum(here, &own_addresses.into_keys().collect::<Vec<_>>()),
    }
}

async fn check_pod(pod: &Alias) -> OldPod {
    let answers = match pod.addresses.first() {
        Some(address) => paths::answers(*address, POD).await,
        None => false,
    };
    OldPod { name: name_of(pod), answers, addresses: pod.addresses.clone() }
}

/// Returns how many nodes must run to bootstrap the cluster from a list of peers. Returns 0 if the
/// cluster exists, or if one node can bootstrap it, as on Kubernetes.
fn bootstrap_quorum(here: &dyn Asked, addresses: &[IpAddr]) -> usize {
    if here.kube().is_some() || here.ledger().cluster().is_some() {
        return 0;
    }
    let config = here.settings();
    // Which address stands for this node does not change the number of seats.
    let own = config.node_ip.or(addresses.last().copied());
    let (init, name) = (&config.ipalloc_init, &config.node_name);
    match founding(init, &config.peers, own, addresses, name, config.mesh_port) {
        Founding::Seats { members, .. } => members.len() / 2 + 1,
        _ => 0,
    }
}

/// What has to be mended before the next node follows. Who waits has no other problem than obstacles.
fn keeps_back(condition: &Condition, stage: Stage) -> bool {
    let of_takeover = [Reason::TakeoverUnfinished, Reason::TakeoverClash, Reason::DataPath];
    stage != Stage::Before
        && (condition.health == Health::Broken
            || condition.health != Health::Ok && of_takeover.contains(&condition.reason))
}

/// Follows a wish, or says why not.
async fn follow(here: &dyn Asked, wish: Takeover) -> Result<NodeTakeover, String> {
    let told = own_progress(here, false).await;
    let config = here.settings();
    let Some(stage) = told.stage else {
        return Err(told.problem.map(|it| it.message).unwrap_or_default());
    };
    let situation = Situation {
        variable: told.variable,
        now: config.takeover,
        next: kept(&config.state_dir).unwrap_or(config.takeover),
        stage,
        network: told.network.as_deref().unwrap_or_default(),
        obstacles: &told.obstacles,
    };
    let step = judge(wish, &situation)?;
    if step == Step::Nothing {
        return Ok(told);
    }
    // Once the wish is stored, the node can no longer be undone.
    if let Some(agent) = told.old_agent.as_ref().filter(|it| wish == Takeover::Finish && it.running)
    {
        return Err(agent.message.clone());
    }
    let dir = config.state_dir.clone();
    let written = machine::blocking(move || wish::keep(&dir, wish)).await;
    written
        .map_err(|error| error.to_string())
        .and_then(|written| written.map_err(|error| error.to_string()))
        .map_err(|why| format!("STATE_DIR cannot be written: {why}"))?;
    tracing::info!("`agent takeover` asks for TAKEOVER={}", wish::word(wish));
    if step == Step::Restart {
        here.start_anew(format!("it is to follow TAKEOVER={}", wish::word(wish)));
    }
    Ok(NodeTakeover { wish, ..told })
}

/// Answers [`TakeoverAsk`] from now on.
pub(crate) fn serve(mesh: &MeshHandle, here: Weak<dyn Asked>) {
    probes::serve(mesh, Weak::clone(&here));
    let desk = Arc::new(Desk { me: mesh.me(), here, last: Mutex::new(None) });
    let service: Arc<dyn Service> = Arc::new(Door(desk));
    mesh.register(&[TakeoverAsk::KIND], &service);
}

/// Serves each question to its end, also if nobody waits any more. Where the kernel is slow, those that ask
/// again would else take all threads for blocking work.
struct Door(Arc<Desk>);

struct Desk {
    me: NodeId,
    /// Weak: the mesh, which keeps this, is a part of it.
    here: Weak<dyn Asked>,
    /// Held while a question is served: two wishes at a time would not know of each other.
    last: Mutex<Option<(Instant, Frame)>>,
}

impl Desk {
    async fn answer(&self, from: NodeId, ask: TakeoverAsk) -> Result<Frame, Failure> {
        let failed = |code: u16| move |message: String| Failure { code, message };
        let here = self.here.upgrade().ok_or_else(|| "the agent is ending".to_owned());
        let here = here.map_err(failed(Failure::INTERNAL))?;
        if from != self.me {
            let starting = || failed(Failure::BUSY)("the agent is starting".to_owned());
            require_key(here.mesh().ok_or_else(starting)?)?;
        }
        let busy = |_| failed(Failure::BUSY)("it is still answering others".to_owned());
        let mut last =
            tokio::time::timeout(REQUEST_TIMEOUT, self.last.lock()).await.map_err(busy)?;
        let wish = match ask.wish {
            None => {
                if let Some((_, frame)) = last.as_ref().filter(|(at, _)| at.elapsed() < FRESH) {
                    return Ok(frame.clone());
                }
                None
            }
            Some(TakeoverWish::On) => Some(Takeover::On),
            Some(TakeoverWish::Undo) => Some(Takeover::Undo),
            Some(TakeoverWish::Finish) => Some(Takeover::Finish),
        };
        let told = match wish {
            None => own_progress(&*here, true).await,
            Some(wish) => follow(&*here, wish).await.map_err(failed(Failure::BAD_REQUEST))?,
        };
        let json = serde_json::to_vec(&told).map_err(|error| error.to_string());
        let frame = Frame::new(&TakeoverReply { json: json.map_err(failed(Failure::INTERNAL))? })?;
        // The answer to a wish has no path probes, so it is not reused.
        *last = wish.is_none().then(|| (Instant::now(), frame.clone()));
        Ok(frame)
    }
}

impl Service for Door {
    fn handle(&self, from: NodeId, frame: Frame) -> BoxFuture<'_, Result<Option<Frame>, Failure>> {
        let desk = Arc::clone(&self.0);
        Box::pin(async move {
            let ask = frame.decode()?;
            let served =
                machine::spawn(contained(async move { desk.answer(from, ask).await })).await;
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

    fn heard(answer: Option<Result<Frame, CallError>>) -> NodeTakeover {
        read(Heard { name: "n2".into(), answer })
    }

    #[test]
    fn a_node_that_says_nothing_usable_has_no_stage() {
        let told = |json: &[u8]| {
            heard(Some(
                Frame::new(&TakeoverReply { json: json.to_vec() }).map_err(CallError::Frame),
            ))
        };
        let over = told(br#"{"name": "other", "stage": "over", "news": 1}"#);
        assert_eq!((over.name.as_str(), over.stage), ("n2", Some(Stage::Over)));
        let refused = |code| Some(Err(CallError::Refused(Failure { code, message: "no".into() })));
        for (bad, reason) in [
            (told(b"{"), Reason::AgentSilent),
            (heard(None), Reason::AgentSilent),
            (heard(refused(Failure::BUSY)), Reason::AgentSilent),
            (heard(refused(Failure::UNKNOWN_KIND)), Reason::OlderVersion),
        ] {
            assert_eq!(bad.stage, None);
            assert_eq!(bad.problem.map(|it| it.reason), Some(reason));
        }
    }

    #[test]
    fn only_what_concerns_the_change_keeps_the_next_node_back() {
        let found = |health, reason| Condition::new(health, reason, "", "");
        let dead = found(Health::Degraded, Reason::PeerDead);
        let unfinished = found(Health::Degraded, Reason::TakeoverUnfinished);
        let broken = found(Health::Broken, Reason::KernelRefused);
        assert!(!keeps_back(&dead, Stage::Over));
        assert!(keeps_back(&unfinished, Stage::Over) && keeps_back(&broken, Stage::Over));
        assert!(!keeps_back(&broken, Stage::Before));
    }
}
