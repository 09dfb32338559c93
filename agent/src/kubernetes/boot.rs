//! Before the mesh: cluster key, founding, own address. An earlier life that was
//! a member starts from what it kept; a first one waits for the API server, and
//! says so.

use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::json;
use weft_proto::api::Condition;
use weft_proto::id::NodeId;

use super::{Claim, Wired, judge, own_addresses};
use crate::api::Token;
use crate::daemon::listeners::Listeners;
use crate::daemon::range::{check_connections, check_overlaps};
use crate::daemon::start::was_at_work;
use crate::daemon::starting_backend::{StartingBackend, StartingServer, Waits};
use crate::kubernetes::apiserver_fallback;
use weft_cluster::consensus::{Consensus, Founding};
use weft_config::{Config, Init};
use weft_host::lock;
use weft_kube::cache::Store;
use weft_kube::departed::Departed;
use weft_kube::events::Emitter;
use weft_kube::founding::{Me, Record, Step, decide};
use weft_kube::record::Seen;
use weft_kube::{Kube, KubeError, contacts, node, pace, proxy};

/// Between two looks at what is in the way of a start.
const AGAIN: Duration = Duration::from_secs(3);

/// What the start goes on with.
pub(crate) struct Boot {
    /// Kubernetes, if this is it.
    pub(crate) wired: Option<Wired>,
    /// Cluster keys.
    pub(crate) keys: Vec<String>,
    /// Founding, unless the list of peers says it.
    pub(crate) founding: Option<Founding>,
    /// Whom to call first.
    pub(crate) targets: Vec<String>,
    /// Own underlay addresses, if they are not to be found out.
    pub(crate) underlay: Vec<IpAddr>,
    /// The right to found, if this node has it.
    pub(crate) claim: Option<Claim>,
}

impl Boot {
    /// Without Kubernetes: what the configuration says.
    pub(crate) fn plain(config: &Config) -> Self {
        Self {
            wired: None,
            keys: config.password.clone(),
            founding: None,
            targets: config.peers.clone(),
            underlay: config.node_ip.into_iter().collect(),
            claim: None,
        }
    }
}

/// Finds out what is needed; `None` if it was asked to stop meanwhile. While it
/// waits, it answers HTTP.
pub(crate) async fn boot(
    config: &Config,
    me: NodeId,
    kube: Kube,
    local: &Listeners,
    token: &Token,
    stop: impl Future<Output = ()>,
) -> Result<Option<Boot>> {
    let store = Store::open(&config.state_dir);
    kube.remember(&store.get().endpoints);
    let member = is_member(config, me, &store).await?;
    let waits = Waits::default();
    let forbidden = forbidden(config);
    if forbidden.is_none()
        && overlap(config).is_none()
        && let Some(known) = from_memory(config, &store, member)
    {
        tracing::info!("starting from what is known; the API server is asked meanwhile");
        return Ok(Some(finish(config, kube, store, known)));
    }
    let server = StartingBackend::new(config, me, Some(kube.clone()), Arc::clone(&waits));
    let server = StartingServer::open(server, local, token)?;
    let work = async {
        match forbidden {
            Some(condition) => {
                let condition = advised(condition).await;
                tracing::error!("{}; {}", condition.message, condition.hint);
                *lock(&waits) = vec![condition];
                std::future::pending().await
            }
            None => {
                while let Some(condition) = overlap(config) {
                    show_wait(&waits, condition);
                    tokio::time::sleep(AGAIN).await;
                }
                match from_memory(config, &store, member) {
                    Some(known) => known,
                    None => ask(config, me, &kube, &store, &waits).await,
                }
            }
        }
    };
    let known = tokio::select! {
        known = work => Some(known),
        () = stop => None,
    };
    server.close().await;
    Ok(known.map(|known| finish(config, kube, store, known)))
}

/// Services would not be reached any more: nothing that this node could wait for changes that.
pub(crate) fn forbidden(config: &Config) -> Option<Condition> {
    let host = config.kubernetes.service_host.as_deref();
    judge::service_overlap(host, &config.ranges).filter(|_| !was_at_work(config))
}

/// For a node that is not to start yet, but to be in touch with others. Nothing is founded. `show` is
/// told what is in the way.
pub(crate) async fn outside(
    config: &Config,
    me: NodeId,
    kube: Kube,
    show: impl Fn(Option<Condition>),
) -> Result<Boot> {
    let store = Store::open(&config.state_dir);
    kube.remember(&store.get().endpoints);
    let member = is_member(config, me, &store).await?;
    let mut pace = pace::FirstStart::default();
    loop {
        match meet(config, &kube, &store, member).await {
            Ok(known) => {
                show(None);
                return Ok(finish(config, kube, store, known));
            }
            Err(Wait { problem, asked_for, unconnected }) => {
                show(Some(problem));
                let pause = pace.after(asked_for, unconnected, rand::random());
                tokio::time::sleep(pause.max(kube.rest())).await;
            }
        }
    }
}

async fn meet(config: &Config, kube: &Kube, store: &Store, member: bool) -> Result<Known, Wait> {
    if let Some(known) = from_memory(config, store, member) {
        return Ok(known);
    }
    let waits = |what: &'static str| move |e: KubeError| Wait::of(kube, what, &e);
    look_at_own_node(kube, store, !was_at_work(config))
        .await
        .map_err(waits("this Node's addresses"))?;
    let keys = cluster_keys(config, kube, store).await.map_err(waits("the cluster key"))?;
    // In this order: of two that start at a time, one finds the other.
    be_found(config, kube, store).await.map_err(waits("where this node is"))?;
    let (contacts, _) = kube.ask_nodes().await.map_err(waits("where other nodes are"))?;
    Ok(Known { keys, founding: Some(Founding::Observer), contacts, claim: None })
}

/// Notes on the own Node where this one is.
async fn be_found(config: &Config, kube: &Kube, store: &Store) -> Result<(), KubeError> {
    let own: Vec<IpAddr> = match config.node_ip {
        Some(own) => vec![own],
        None => own_addresses(&store.get().addresses),
    };
    if own.is_empty() {
        return Ok(());
    }
    let own: Vec<String> = own.iter().map(|ip| contacts::contact(*ip, config.mesh_port)).collect();
    let note = json!({ node::UNDERLAY: own.join(",") });
    kube.patch_own_node(&json!({ "metadata": { "annotations": note } })).await
}

/// With the range to take instead, if kube-proxy is there to tell.
async fn advised(overlap: Condition) -> Condition {
    judge::advised(overlap, &proxy::pods().await.unwrap_or_default())
}

/// What of this host is where pods are to be.
fn overlap(config: &Config) -> Option<Condition> {
    check_overlaps(config).err().as_ref().map(judge::range_overlap)
}

/// Shows why the start waits; what is new goes to the log, too.
pub(crate) fn show_wait(waits: &Waits, problem: Condition) {
    let mut waits = lock(waits);
    if waits.first().map(|c| &c.message) != Some(&problem.message) {
        tracing::warn!("{}; {}", problem.message, problem.hint);
    }
    *waits = vec![problem];
}

/// What was found, from memory or by asking.
struct Known {
    keys: Vec<String>,
    founding: Option<Founding>,
    contacts: Vec<String>,
    claim: Option<Claim>,
}

/// Founding and peers are given by configuration.
pub(super) fn by_list(config: &Config) -> bool {
    !config.peers.is_empty() || !matches!(config.ipalloc_init, Init::Consensus(_))
}

/// An earlier life was in a cluster, though it may have ended before it saw that on record.
///
/// Such a node must not ask for the key again: the machine may be in another Kubernetes by now.
/// With the key of that one it would be refused by its own cluster, and new nodes could join the
/// old cluster through it.
async fn is_member(config: &Config, me: NodeId, store: &Store) -> Result<bool> {
    if by_list(config) || !was_at_work(config) {
        return Ok(false);
    }
    let (on_record, has_key) = {
        let cache = store.get();
        (cache.cluster.is_some(), !cache.keys.is_empty())
    };
    Ok(on_record || has_key && Consensus::cluster_of(&config.state_dir, me).await?.is_some())
}

/// Everything an earlier life has left, if it is enough.
fn from_memory(config: &Config, store: &Store, member: bool) -> Option<Known> {
    let cache = store.get();
    let keys = if config.password.is_empty() { &cache.keys } else { &config.password };
    let enough = !keys.is_empty() && (by_list(config) || member);
    enough.then(|| Known {
        keys: keys.clone(),
        // A member founds nothing, and goes on in the seat it has.
        founding: (!by_list(config)).then_some(Founding::Observer),
        contacts: cache.contacts.clone(),
        claim: None,
    })
}

fn finish(config: &Config, kube: Kube, store: Store, known: Known) -> Boot {
    let from_node = match config.node_ip {
        None => own_addresses(&store.get().addresses),
        Some(_) => Vec::new(),
    };
    let mut targets = config.peers.clone();
    if targets.is_empty() {
        let port = config.mesh_port;
        targets = known.contacts.iter().map(|contact| contacts::target(contact, port)).collect();
        let book = crate::nodes::peers::PeerBook::open(&config.state_dir);
        targets.extend(book.some(contacts::ENOUGH, port));
        targets.sort_unstable();
        targets.dedup();
    }
    let departed = Departed::new(store.get().had_node.clone());
    Boot {
        keys: known.keys,
        targets,
        underlay: config.node_ip.into_iter().chain(from_node.iter().copied()).collect(),
        claim: known.claim,
        wired: Some(Wired {
            events: Emitter::new(kube.clone()),
            kube,
            departed: Mutex::new(departed),
            store: Arc::new(store),
            by_list: by_list(config),
            founding: known.founding.clone().unwrap_or(Founding::Observer),
            addresses: from_node,
            astray: AtomicBool::new(!by_list(config)),
        }),
        founding: known.founding,
    }
}

/// Asks until everything is known.
async fn ask(config: &Config, me: NodeId, kube: &Kube, store: &Store, waits: &Waits) -> Known {
    let mut memory = Memory::default();
    let mut pace = pace::FirstStart::default();
    loop {
        let Wait { problem, asked_for, unconnected } =
            match attempt(config, me, kube, store, &mut memory).await {
                Ok(known) => return known,
                Err(wait) => wait,
            };
        show_wait(waits, problem);
        let pause = pace.after(asked_for, unconnected, rand::random());
        tokio::time::sleep(pause.max(kube.rest())).await;
    }
}

/// Why a first start waits.
struct Wait {
    problem: Condition,
    /// What the API server did not say.
    asked_for: &'static str,
    /// Nobody listens where the API server should be.
    unconnected: bool,
}

impl Wait {
    fn of(kube: &Kube, what: &'static str, error: &KubeError) -> Self {
        let unconnected = matches!(error, KubeError::Unconnected(_));
        Self { problem: judge::waiting(kube, what, error), asked_for: what, unconnected }
    }
}

impl From<Condition> for Wait {
    fn from(problem: Condition) -> Self {
        Self { problem, asked_for: "", unconnected: false }
    }
}

async fn attempt(
    config: &Config,
    me: NodeId,
    kube: &Kube,
    store: &Store,
    memory: &mut Memory,
) -> Result<Known, Wait> {
    let waits = |what: &'static str| move |e: KubeError| Wait::of(kube, what, &e);
    let fresh = !was_at_work(config);
    let service = apiserver_fallback::service_address(&config.kubernetes).map(|at| at.ip());
    match look_at_own_node(kube, store, fresh).await {
        Err(e) if e.is_away() => return Err(waits("this Node's addresses")(e)),
        // The rounds tell what is wrong there; it is no reason not to start.
        _ => {}
    }
    if fresh
        && let Some(services) = kube.services().await
        && let Some(overlap) = judge::services_overlap(&services, &config.ranges)
    {
        return Err(advised(overlap).await.into());
    }
    if fresh
        && let Some(servers) = kube.endpoints().await
        && let Some(overlap) = judge::server_inside(&servers, &config.ranges)
    {
        return Err(advised(overlap).await.into());
    }
    if fresh && !by_list(config) {
        let pods = proxy::pods().await.unwrap_or_default();
        let unfit = judge::service_family(service, &config.ranges)
            .map(|lacking| judge::advised(lacking, &pods))
            .or_else(|| judge::strangers_to_be(&pods, &config.ranges))
            .or_else(|| check_connections(config).err().as_ref().map(judge::range_overlap));
        if let Some(unfit) = unfit {
            let seen = kube.record().await.map_err(waits("who founds the cluster"))?;
            // A cluster that is there may have grown since, and takes new nodes in any case.
            if !seen.is_some_and(|seen| seen.record.founded) {
                return Err(unfit.into());
            }
        }
    }
    let keys = cluster_keys(config, kube, store).await.map_err(waits("the cluster key"))?;
    if by_list(config) {
        return Ok(Known { keys, founding: None, contacts: Vec::new(), claim: None });
    }
    let me = Me { name: config.node_name.clone(), id: me, cluster: None };
    let (founding, record) = memory.settle(kube, me).await?;
    keep(store, |cache| {
        cache.founder = Some(record.founder.clone());
        cache.contacts.clone_from(&record.contacts);
    });
    let claim = memory.wrote.filter(|_| founding == Founding::Single).map(Claim);
    Ok(Known { keys, founding: Some(founding), contacts: record.contacts, claim })
}

async fn cluster_keys(
    config: &Config,
    kube: &Kube,
    store: &Store,
) -> Result<Vec<String>, KubeError> {
    if !config.password.is_empty() {
        return Ok(config.password.clone());
    }
    let keys = kube.keys_or_new().await?;
    keep(store, |cache| cache.keys.clone_from(&keys));
    Ok(keys)
}

fn keep(store: &Store, change: impl Fn(&mut weft_kube::cache::Cache)) {
    if let Err(e) = store.change(change) {
        tracing::warn!("what the API server said cannot be kept for the next start: {e}");
    }
}

/// Takes the Node's addresses, and a node without a ledger takes back what an
/// earlier life said of its membership, and what it was told to join: it does.
async fn look_at_own_node(kube: &Kube, store: &Store, fresh: bool) -> Result<(), KubeError> {
    let Some(own) = kube.own_node().await? else { return Ok(()) };
    keep(store, |cache| cache.addresses = own.internal());
    let notes = own.metadata.annotations.unwrap_or_default();
    if fresh && [node::CLUSTER, node::JOIN].iter().any(|note| notes.contains_key(*note)) {
        let gone = json!({ node::CLUSTER: null, node::JOIN: null });
        kube.patch_own_node(&json!({ "metadata": { "annotations": gone } })).await?;
    }
    Ok(())
}

/// What a node remembers of the record between two looks.
#[derive(Debug, Default)]
pub(crate) struct Memory {
    /// Version last seen, and since when.
    heard: Option<(String, Instant)>,
    /// When its own claim was last written.
    pub(crate) wrote: Option<Instant>,
    /// No Node names a cluster.
    checked: bool,
}

impl Memory {
    /// How long the record has not changed.
    pub(crate) fn unheard(&mut self, seen: Option<&Seen>, now: Instant) -> Duration {
        let Some(seen) = seen else {
            self.heard = None;
            return Duration::ZERO;
        };
        match &self.heard {
            Some((version, since)) if *version == seen.version => {
                now.saturating_duration_since(*since)
            }
            _ => {
                self.heard = Some((seen.version.clone(), now));
                Duration::ZERO
            }
        }
    }

    /// Looks once and decides.
    pub(crate) async fn decide(
        &mut self,
        kube: &Kube,
        me: &Me,
    ) -> Result<(Option<Seen>, Step), KubeError> {
        let seen = kube.record().await?;
        let unheard = self.unheard(seen.as_ref(), Instant::now());
        let fresh = self.wrote.is_some_and(|at| Claim(at).is_fresh());
        let step = decide(seen.as_ref().map(|s| &s.record), me, unheard, fresh);
        Ok((seen, step))
    }

    /// Writes a step; true if it was written. The clock of a claim runs from
    /// before the request.
    pub(crate) async fn write(
        &mut self,
        kube: &Kube,
        seen: Option<&Seen>,
        record: &Record,
    ) -> Result<bool, KubeError> {
        let now = Instant::now();
        let written = match seen {
            None => kube.create_record(record).await?,
            Some(seen) => kube.replace_record(&seen.version, record).await?,
        };
        if written.is_some() && !record.founded {
            self.wrote = Some(now);
            tracing::info!(turn = record.turn, "this node claims the founding of the cluster");
        }
        Ok(written.is_some())
    }

    /// Until it is settled who founds.
    async fn settle(&mut self, kube: &Kube, me: Me) -> Result<(Founding, Record), Wait> {
        let waits = |what: &'static str| move |e: KubeError| Wait::of(kube, what, &e);
        loop {
            let (seen, step) =
                self.decide(kube, &me).await.map_err(waits("who founds the cluster"))?;
            match step {
                Step::Create(record) | Step::Replace(record) => {
                    self.write(kube, seen.as_ref(), &record)
                        .await
                        .map_err(waits("who founds the cluster"))?;
                }
                // A record that was deleted by mistake must not found a second
                // cluster. Only the winner asks: it takes a list of Nodes.
                Step::Found if !self.checked => {
                    let (_, cluster) =
                        kube.ask_nodes().await.map_err(waits("whether there is a cluster"))?;
                    if let Some(cluster) = cluster {
                        return Err(judge::unrecorded(kube, cluster).into());
                    }
                    self.checked = true;
                }
                Step::Found => {
                    return Ok((Founding::Single, seen.map(|s| s.record).unwrap_or_default()));
                }
                Step::Follow | Step::Differs(_) => {
                    return Ok((Founding::Observer, seen.map(|s| s.record).unwrap_or_default()));
                }
            }
        }
    }
}

/// The mounts of this process, where it runs in a pod.
pub(crate) fn mountinfo(config: &Config) -> Option<String> {
    let pod = config.kubernetes.kubeconfig.is_none();
    let path = Path::new("/proc/self/mountinfo");
    pod.then(|| std::fs::read_to_string(path).ok()).flatten()
}

#[cfg(test)]
mod tests {
    use weft_proto::id::ClusterId;
    use weft_proto::ledger::Op;

    use super::*;
    use weft_cluster::consensus::inspect::leave_ledger;
    use weft_config::{Flags, MapEnv};
    use weft_testkit::TempDir;
    use weft_testkit::ledger::ledger_of;

    const ME: NodeId = NodeId([1; 16]);

    /// The keys it starts with, unless it has to ask.
    async fn kept_keys(config: &Config, store: &Store) -> Option<Vec<String>> {
        let member = is_member(config, ME, store).await.unwrap();
        from_memory(config, store, member).map(|known| known.keys)
    }

    /// It took the key, joined, and ended before it looked at the record again. Then the machine
    /// was moved to another Kubernetes.
    #[tokio::test]
    async fn a_member_keeps_its_key_though_it_never_saw_its_cluster_on_record() {
        let dir = TempDir::new();
        let env = [("STATE_DIR", dir.to_str().unwrap())];
        let config = Config::parse(&MapEnv::new(env), &Flags::new()).unwrap();
        let store = Store::open(&dir);
        store.change(|cache| cache.keys = vec!["old".into()]).unwrap();
        assert_eq!(kept_keys(&config, &store).await, None);
        leave_ledger(&dir, ME, &ledger_of([])).unwrap();
        assert_eq!(kept_keys(&config, &store).await, None, "it has not joined");
        let ranges = vec!["10.32.0.0/12".parse().unwrap()];
        let found = Op::Found { cluster: ClusterId([7; 16]), ranges, quarantine_ms: 1 };
        leave_ledger(&dir, ME, &ledger_of([found])).unwrap();
        assert_eq!(store.get().cluster, None);
        assert_eq!(kept_keys(&config, &store).await, Some(vec!["old".to_owned()]));
    }
}
