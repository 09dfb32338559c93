//! From the API server to the engine: watches become changes of the world.
//!
//! ```text
//! list+watch per collection ─► core (order, pure) ─► EngineHandle
//! ADD of an unknown pod ─► one GET ─► core ───────────────┘
//! ```
//! Pods of this node, namespaces and policies are followed from the start. Pods
//! of other nodes are followed once there is a policy that could speak of them,
//! Nodes once there is one that does; no such policy is in force before they are
//! known. What is followed stays so until the agent ends. An API server that does not
//! answer changes nothing: watches resume where they stopped. If it does not when
//! the agent starts, the [`memory`] of an earlier life is used until it does.

mod core;
mod foreign_pods;
mod item;
mod keep;
mod lookup;
mod memory;
mod problems;
mod redefined;
mod scout;
mod trimmed_objects;
mod unsupported;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use ipnet::IpNet;
use serde::de::DeserializeOwned;
use tokio::sync::{Notify, mpsc};
use tokio::task::{AbortHandle, JoinSet};
use weft_host::collections::CollectTree;
use weft_proto::api::Condition;

use self::core::{Core, Object, Op, Source, Speaks};
use self::item::Item;
use self::memory::{Memory, Recalled};
use self::redefined::Readings;
use crate::engine::EngineHandle;
use crate::feed::trimmed_objects::Trim;
use crate::objects::network::Peer;
use crate::objects::{ClusterPolicy, Namespace, NetworkPolicy, Node, Pod, PodRef};
use crate::world::Change;
use weft_host::lock;
use weft_host::machine::spawn_in;
use weft_kube::pace;
use weft_kube::watch::{self, Asked, Collection, Update, Versioned};

pub use keep::FILE;
pub use memory::addresses_on;
pub use problems::FeedStatus;

/// Messages between watches and feed: what is beyond waits in the connection.
const QUEUE: usize = 256;
/// How often it is asked whether the memory is needed.
const TICK: Duration = Duration::from_millis(500);
/// Longest pause between tries while the API server is away, before jitter.
const LONGEST: Duration = Duration::from_secs(15);

/// What policy needs of an object.
#[derive(Debug, Clone)]
enum Body {
    Pod(Box<Pod>),
    Namespace(Namespace),
    Node(Node),
    Policy(Box<NetworkPolicy>),
    ClusterPolicy(Box<ClusterPolicy>),
}

/// An object, and the text from which it can be read again.
#[derive(Debug, Clone)]
struct Known {
    body: Body,
    text: Arc<str>,
}

impl Known {
    fn pod(pod: Pod, text: Arc<str>) -> Self {
        Self { body: Body::Pod(Box::new(pod)), text }
    }

    fn namespace(namespace: Namespace, text: Arc<str>) -> Self {
        Self { body: Body::Namespace(namespace), text }
    }

    fn node(node: Node, text: Arc<str>) -> Self {
        Self { body: Body::Node(node), text }
    }

    fn policy(policy: NetworkPolicy, text: Arc<str>) -> Self {
        Self { body: Body::Policy(Box::new(policy)), text }
    }

    fn cluster_policy(policy: ClusterPolicy, text: Arc<str>) -> Self {
        Self { body: Body::ClusterPolicy(Box::new(policy)), text }
    }
}

impl Speaks for Known {
    fn of_nodes(&self) -> bool {
        let Body::ClusterPolicy(policy) = &self.body else { return false };
        let rules = policy.ingress.iter().chain(&policy.egress);
        let mut peers = rules.flat_map(|rule| rule.peers.iter().flatten());
        peers.any(|peer| matches!(peer, Peer::Nodes(_)))
    }
}

type Message = (Source, Update<Object<Known>>);

/// What feed and lookups share. One lock for deciding and handing over, so that
/// the engine hears changes in the order in which they were decided.
struct Shared {
    state: Mutex<State>,
    /// Held while the memory is written.
    writing: Mutex<()>,
    engine: EngineHandle,
    /// ClusterNetworkPolicies are served, which was not so before.
    served: Notify,
}

struct State {
    core: Core<Known>,
    memory: Memory,
    /// An earlier life's memory is used, true at this time (ms since 1970).
    recalled: Option<u64>,
    kept: keep::Kept,
    /// There are policies of kinds that are not enforced.
    unsupported: Option<Condition>,
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// The server does not have ClusterNetworkPolicies, by its last word.
    fn is_absent(&self) -> bool {
        self.state().core.is_absent(Source::ClusterPolicies)
    }

    /// Takes messages in; sources to be followed from now on.
    fn handle_messages(&self, messages: impl IntoIterator<Item = Message>) -> Vec<Source> {
        let mut state = self.state();
        let (mut ops, mut start) = (Vec::new(), Vec::new());
        let now = Instant::now();
        let before = state.core.synced();
        for (source, heard) in messages {
            let step = state.core.handle_update(source, heard, now);
            ops.extend(step.ops);
            start.extend(step.start);
        }
        self.hand_over(&mut state, ops, EngineHandle::changes);
        let synced = state.core.synced();
        if synced != before {
            self.engine.synced(synced);
        }
        if synced && state.recalled.take().is_some() {
            tracing::info!("the API server has told all that matters for policy again");
        }
        start
    }

    fn hand_over(
        &self,
        state: &mut State,
        ops: Vec<Op<Known>>,
        how: impl FnOnce(&EngineHandle, Vec<Change>),
    ) {
        ops.iter().for_each(|op| state.memory.take(op));
        how(&self.engine, ops.into_iter().map(change).collect());
    }

    /// Now, not yet (`false`), or never more.
    fn needs_memory(&self, since: Duration) -> Option<bool> {
        let state = self.state();
        state.core.awaits_memory().then(|| keep::needed(&state.core.sources(), since))
    }

    /// Goes on with what an earlier life knew, unless all is told by now.
    fn recall(&self, recalled: Recalled) {
        let mut state = self.state();
        if !state.core.awaits_memory() {
            return;
        }
        let ops = state.core.recall(recalled.objects);
        tracing::warn!(
            objects = ops.len(),
            "the API server has not told what policies there are; those known before are used"
        );
        state.recalled = Some(recalled.at_ms);
        self.hand_over(&mut state, ops, EngineHandle::remembered);
    }
}

/// The feed of one agent.
#[derive(Clone)]
pub struct Feed {
    shared: Arc<Shared>,
    api: Asked,
}

impl Feed {
    /// Nothing is asked before [`Self::run`], except for pods that the engine
    /// wants to know.
    pub fn new(api: Asked, engine: &EngineHandle) -> Self {
        let state = State {
            core: Core::new().0,
            memory: Memory::default(),
            recalled: None,
            kept: keep::Kept::default(),
            unsupported: None,
        };
        let shared = Arc::new(Shared {
            state: Mutex::new(state),
            writing: Mutex::default(),
            engine: engine.clone(),
            served: Notify::new(),
        });
        let lookup = lookup::Lookup::new(api.clone(), Arc::clone(&shared));
        engine.set_lookup(Arc::new(lookup));
        Self { shared, api }
    }

    /// How it is doing.
    pub fn status(&self) -> FeedStatus {
        let state = self.shared.state();
        let (synced, sources) = (state.core.synced(), state.core.sources());
        let mut status = problems::status(synced, state.recalled, &sources, Instant::now());
        status.conditions.extend(state.kept.condition());
        status.conditions.extend(state.unsupported.clone());
        status
    }

    /// Waits for policies that came a moment ago, of a kind that was not there before: for whoever
    /// wants to know what policies say. A few seconds at most.
    pub async fn catch_up(&self) {
        scout::catch_up(&self.api, &self.shared).await;
    }

    /// Pods of other nodes are known, too: nobody asks for them where there are no policies.
    pub fn knows_others(&self) -> bool {
        self.shared.state().core.follows(Source::OtherPods)
    }

    /// Pods of this node that are not in the pod network `ranges`. What an earlier life knew does
    /// not tell whose pods they are.
    pub fn foreign_pods(&self, ranges: &[IpNet]) -> Option<Condition> {
        let state = self.shared.state();
        state.memory.places.foreign_pods(ranges).filter(|_| state.recalled.is_none())
    }

    /// Follows the API server for ever. `memory` is the file of an earlier life,
    /// and the cluster it must be of.
    pub async fn run(self, api: Asked, node_name: String, memory: Option<(PathBuf, String)>) {
        let mut memory = match memory {
            Some((path, cluster)) => {
                let load = weft_host::machine::blocking(move || memory::load(&path, &cluster));
                load.await.ok().flatten()
            }
            None => None,
        };
        let readings = Arc::new(Readings::default());
        if let Some(recalled) = &memory {
            let sources = recalled.objects.iter().map(|((source, _), _)| *source).collect_tree();
            self.shared.state().core.expect_memory(sources);
            readings.recall(recalled.objects.iter().map(|(_, known)| known));
        }
        let (tell, mut told) = mpsc::channel(QUEUE);
        let mut watches = JoinSet::new();
        spawn_in(&mut watches, scout::run(api.clone(), Arc::clone(&self.shared)));
        spawn_in(&mut watches, unsupported::run(api.clone(), Arc::clone(&self.shared)));
        let mut followed = BTreeMap::new();
        let mut start = Core::<Known>::new().1;
        let mut messages = Vec::with_capacity(QUEUE);
        let began = Instant::now();
        let mut synced = false;
        loop {
            for source in start {
                let pause = pause(synced, api.crowd(), rand::random());
                let (api, tell, readings) = (api.clone(), tell.clone(), Arc::clone(&readings));
                let watch = follow(&mut watches, source, pause, api, &node_name, tell, readings);
                followed.insert(source, watch);
            }
            // Never empty: this task holds a sender itself.
            tokio::select! {
                _ = told.recv_many(&mut messages, QUEUE) => {}
                () = tokio::time::sleep(TICK), if memory.is_some() => {}
                () = self.shared.served.notified() => {
                    // The one that is there waits for its next try.
                    let source = Source::ClusterPolicies;
                    followed.remove(&source).iter().for_each(AbortHandle::abort);
                    start = vec![source];
                    continue;
                }
            }
            synced = self.shared.state().core.synced();
            start = self.shared.handle_messages(messages.drain(..));
            if memory.is_some() && self.shared.needs_memory(began.elapsed()) != Some(false) {
                let taken = memory.take();
                taken.into_iter().for_each(|recalled| self.shared.recall(recalled));
            }
        }
    }
}

/// How long a source waits that is followed from now on. If all was known until now, it is
/// the first policy that wants it, and every agent of the cluster hears of that at once.
fn pause(synced: bool, agents: usize, random: f64) -> Duration {
    if synced { pace::first_list(agents, random) } else { Duration::ZERO }
}

async fn after(pause: Duration, then: impl Future<Output = ()>) {
    tokio::time::sleep(pause).await;
    then.await;
}

fn follow(
    watches: &mut JoinSet<()>,
    source: Source,
    pause: Duration,
    api: Asked,
    node: &str,
    tell: mpsc::Sender<Message>,
    readings: Arc<Readings>,
) -> AbortHandle {
    let collection = collection(source, node);
    match source {
        Source::LocalPods => spawn_in(
            watches,
            watch::follow(api, collection, tell, move |heard| {
                (source, objects(source, heard, |pod, text| Some(Known::pod(pod, text))))
            }),
        ),
        Source::OtherPods => {
            let watch = watch::follow(api, collection, tell, move |heard| {
                (source, objects(source, heard, placed))
            });
            spawn_in(watches, after(pause, watch))
        }
        Source::Namespaces => spawn_in(
            watches,
            watch::follow(api, collection, tell, move |heard| {
                (source, objects(source, heard, |one, text| Some(Known::namespace(one, text))))
            }),
        ),
        Source::Nodes => {
            let watch = watch::follow(api, collection, tell, move |heard| {
                (source, objects(source, heard, |node, text| Some(Known::node(node, text))))
            });
            spawn_in(watches, after(pause, watch))
        }
        Source::Policies => spawn_in(
            watches,
            watch::follow(api, collection, tell, move |heard| {
                (source, objects(source, heard, |policy, text| Some(Known::policy(policy, text))))
            }),
        ),
        Source::ClusterPolicies => spawn_in(
            watches,
            watch::follow(api, collection, tell, move |heard: Update<Item<_>>| {
                if let Update::Gone(item) = &heard {
                    readings.forget(&item.key);
                }
                (source, objects(source, heard, |policy, text| Some(readings.read(policy, text))))
            }),
        ),
    }
}

/// A pod elsewhere matters once it may have an address, also one that is not told yet.
fn placed(pod: Pod, text: Arc<str>) -> Option<Known> {
    let there = !pod.addresses.is_empty() || pod.node.is_some() && !pod.host_network;
    there.then(|| Known::pod(pod, text))
}

fn collection(source: Source, node: &str) -> Collection {
    let path = source.path();
    let fields = match source {
        Source::LocalPods => Some(format!("spec.nodeName={node}")),
        // Finished pods have given their addresses back.
        Source::OtherPods => {
            Some(format!("spec.nodeName!={node},status.phase!=Succeeded,status.phase!=Failed"))
        }
        _ => None,
    };
    let resource = source.resource();
    Collection {
        path,
        other: source.other(),
        resource,
        fields,
        large: matches!(source, Source::OtherPods | Source::Nodes),
        metadata_only: false,
        longest: LONGEST,
    }
}

impl<T> Versioned for Item<T> {
    fn version(&self) -> &str {
        &self.version
    }
}

/// What was heard of items, as of objects of the core.
fn objects<T: DeserializeOwned + Trim>(
    source: Source,
    heard: Update<Item<T>>,
    known: impl Fn(T, Arc<str>) -> Option<Known>,
) -> Update<Object<Known>> {
    let object = |item: Item<T>| match item.body {
        Ok((read, text)) => {
            Some(Object { key: item.key, version: item.version, body: known(read, text) })
        }
        Err(why) => {
            tracing::error!(
                path = source.path(),
                object = &*item.key,
                "this object cannot be read and is passed over: {why}"
            );
            None
        }
    };
    match heard {
        Update::Begin(version) => Update::Begin(version),
        Update::Items(items) => Update::Items(items.into_iter().filter_map(object).collect()),
        Update::End(version) => Update::End(version),
        Update::Put(item) => object(item).map_or(Update::Alive(None), Update::Put),
        // Who is gone is told by the name alone.
        Update::Gone(item) => {
            Update::Gone(Object { key: item.key, version: item.version, body: None })
        }
        Update::Answer(item) => object(item).map_or(Update::Alive(None), Update::Answer),
        Update::Alive(version) => Update::Alive(version),
        Update::Failed(failure) => Update::Failed(failure),
    }
}

fn change(op: Op<Known>) -> Change {
    match op {
        Op::Put(_, _, known) => match known.body {
            Body::Pod(pod) => Change::Pod(*pod),
            Body::Namespace(namespace) => Change::Namespace(namespace),
            Body::Node(node) => Change::Node(node),
            Body::Policy(policy) => Change::Policy(*policy),
            Body::ClusterPolicy(policy) => Change::ClusterPolicy(*policy),
        },
        Op::Remove(source, key) => {
            let (namespace, name) = key.split_once('/').unwrap_or(("default", &key));
            match source {
                Source::LocalPods | Source::OtherPods => {
                    Change::PodGone(PodRef::new(namespace, name))
                }
                Source::Policies => Change::PolicyGone(namespace.into(), name.into()),
                Source::Namespaces => Change::NamespaceGone(key),
                Source::Nodes => Change::NodeGone(key),
                Source::ClusterPolicies => Change::ClusterPolicyGone(key),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_policy_does_not_make_all_agents_list_at_once() {
        let mut seconds = [0; 60];
        for agent in 0..5000 {
            let pause = pause(true, 5000, f64::from(agent) / 5000.0);
            seconds[usize::try_from(pause.as_secs()).unwrap()] += 1;
        }
        assert!(seconds.iter().all(|lists| *lists <= 260), "{seconds:?}");
        // Few need no order, and an agent that starts is one of its own.
        assert_eq!(pause(true, 50, 1.0), Duration::ZERO);
        assert_eq!(pause(false, 5000, 1.0), Duration::ZERO);
    }
}
