//! Determines the cluster key, the bootstrap role and the node's own address before the mesh
//! starts. A node that was already a member starts from its cache. On a first start, the agent
//! waits for the API server and reports why it is waiting.

use std::net::IpAddr;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::Result;
use ipnet::IpNet;
use serde_json::json;
use tokio::sync::watch;
use weft_cluster::consensus::{BootstrapMode, Consensus};
use weft_cluster::identity::node_key::has_raft_log;
use weft_config::{Config, IpallocInit};
use weft_health::startup::{StartupConditions, show_wait};
use weft_host::lock;
use weft_kube::bootstrap::{BootstrapCandidate, BootstrapStep, Record, decide};
use weft_kube::cache::Store;
use weft_kube::departed::DepartureTracker;
use weft_kube::events::Emitter;
use weft_kube::record::VersionedRecord;
use weft_kube::{Kube, KubeError, contacts, node, proxy};
use weft_overlay::peers::PeerCache;
use weft_proto::api::Condition;
use weft_proto::id::NodeId;

use crate::blocker::{Blocker, Retries};
use crate::context::{BootstrapClaim, KubeContext, local_addresses};
use crate::{conditions, external_host};

/// Interval between checks for an address overlap that blocks startup.
const OVERLAP_POLL_INTERVAL: Duration = Duration::from_secs(3);
/// Number of attempts to renew a claim before the agent restarts.
const MAX_CLAIM_RENEWALS: u32 = 3;

/// What the agent must know before it starts the mesh: cluster keys, bootstrap role, first peers
/// and underlay addresses.
pub struct BootParams {
    /// Kubernetes context, if the agent runs under Kubernetes.
    pub kubernetes: Option<Arc<KubeContext>>,
    /// Cluster keys.
    pub keys: Vec<String>,
    /// Bootstrap role, or `None` if it follows from the configured peer list.
    pub bootstrap_role: Option<BootstrapMode>,
    /// Peers to dial first.
    pub targets: Vec<String>,
    /// This node's underlay addresses. Empty if they must be detected.
    pub underlay: Vec<IpAddr>,
    /// The claim to bootstrap the cluster, if this node holds it.
    pub claim: Option<BootstrapClaim>,
}

impl BootParams {
    /// Renews this node's claim to bootstrap the cluster if the startup has outlasted it. Returns why
    /// the node must not bootstrap, if it has lost the claim or cannot tell.
    pub async fn renew_claim(&self, config: &Config, id: NodeId) -> Result<(), String> {
        let (Some(claim), Some(context)) = (self.claim, &self.kubernetes) else { return Ok(()) };
        let me = BootstrapCandidate { name: config.node_name.clone(), id, cluster: None };
        let mut tracker = RecordTracker { claimed_at: Some(claim.0), ..RecordTracker::default() };
        let describe = |error: KubeError| error.to_string();
        for renewals in 0.. {
            if tracker.claimed_at.is_some_and(|at| BootstrapClaim(at).is_fresh()) {
                break;
            }
            if renewals == MAX_CLAIM_RENEWALS {
                return Err("the API server is too slow to renew it".to_owned());
            }
            let (seen, step) = tracker.decide(&context.kube, &me).await.map_err(describe)?;
            let own = seen.filter(|seen| seen.record.bootstrapper_id == Some(id));
            let (Some(own), BootstrapStep::Replace(record)) = (own, step) else {
                return Err("the ConfigMap `weft` no longer has it".to_owned());
            };
            tracker.write(&context.kube, Some(&own), &record).await.map_err(describe)?;
        }
        Ok(())
    }

    /// Builds the startup parameters from the configuration alone, for use without Kubernetes.
    pub fn from_config(config: &Config) -> Self {
        Self {
            kubernetes: None,
            keys: config.password.clone(),
            bootstrap_role: None,
            targets: config.peers.clone(),
            underlay: config.node_ip.into_iter().collect(),
            claim: None,
        }
    }
}

/// Checks of this host that the startup needs from other parts of the agent.
#[derive(Clone, Copy)]
pub struct HostChecks {
    /// Returns a condition if a route or an address of this host overlaps the pod CIDR.
    pub range_overlap: fn(&Config) -> Option<Condition>,
    /// Returns a condition if this host has a connection to an address in the pod CIDR.
    pub connection_overlap: fn(&Config) -> Option<Condition>,
    /// Returns true if this node's pods are on Weave Net.
    pub uses_weave_net: fn(&Config) -> bool,
}

/// A startup that cannot continue yet.
pub struct PendingBoot {
    me: NodeId,
    kube: Kube,
    store: Store,
    is_member: bool,
    checks: HostChecks,
}

impl PendingBoot {
    /// Returns the startup parameters if the cache has them and nothing blocks the startup.
    /// Otherwise, the caller must [wait](Self::wait) for them.
    pub async fn begin(
        config: &Config,
        me: NodeId,
        kube: Kube,
        checks: HostChecks,
    ) -> Result<ControlFlow<BootParams, Self>> {
        let store = Store::open(&config.state_dir);
        kube.set_fallback_endpoints(&store.get().endpoints);
        let is_member = is_member(config, me, &store).await?;
        if service_conflict(config).is_none()
            && (checks.range_overlap)(config).is_none()
            && let Some(known) = from_cache(config, &store, is_member)
        {
            tracing::info!("starting from cached state; querying the API server in the background");
            return Ok(ControlFlow::Break(build_params(config, kube, store, known)));
        }
        Ok(ControlFlow::Continue(Self { me, kube, store, is_member, checks }))
    }

    /// Waits for the startup parameters, and reports in `waits` what it is waiting for.
    pub async fn wait(self, config: &Config, waits: &StartupConditions) -> BootParams {
        let Self { me, kube, store, is_member, checks } = self;
        if let Some(condition) = service_conflict(config) {
            let condition = suggest_cidr(condition).await;
            tracing::error!("{}; {}", condition.message, condition.hint);
            *lock(waits) = vec![condition];
            return std::future::pending().await;
        }
        while let Some(condition) = (checks.range_overlap)(config) {
            show_wait(waits, condition);
            tokio::time::sleep(OVERLAP_POLL_INTERVAL).await;
        }
        let known = match from_cache(config, &store, is_member) {
            Some(known) => known,
            None => fetch_join_info(config, me, &kube, &store, waits, checks).await,
        };
        build_params(config, kube, store, known)
    }
}

/// Returns a condition if, on a first start, the pod CIDR contains the API server's Service
/// address. Services would become unreachable, and waiting cannot fix that.
pub fn service_conflict(config: &Config) -> Option<Condition> {
    let host = config.kubernetes.service_host.as_deref();
    conditions::cluster_ip_overlap(host, &config.ranges)
        .filter(|_| !has_raft_log(&config.state_dir))
}

/// Returns why a cluster with these service CIDRs cannot be bootstrapped with the configured pod
/// CIDR. Needs no API server.
pub async fn bootstrap_conflict(config: &Config, service_cidrs: &[IpNet]) -> Option<Condition> {
    let overlap = conditions::service_cidr_overlap(service_cidrs, &config.ranges);
    match overlap.or_else(|| service_conflict(config)) {
        Some(overlap) => Some(suggest_cidr(overlap).await),
        None => proxy_conflict(config).await,
    }
}

/// Returns a condition if pods could not use Services: they would lack the Services' IP family, or
/// kube-proxy would not recognize them as pods.
async fn proxy_conflict(config: &Config) -> Option<Condition> {
    let service = config.kubernetes.service_address().map(|at| at.ip());
    // kube-proxy's settings do not matter if weft serves Services.
    let uses_kube_proxy = config.service_proxy != weft_config::ServiceProxyMode::On;
    let pods = proxy::fetch_cluster_cidrs().await.filter(|_| uses_kube_proxy).unwrap_or_default();
    conditions::service_family_mismatch(service, &config.ranges)
        .map(|mismatch| conditions::with_cluster_cidr_hint(mismatch, &pods))
        .or_else(|| conditions::initial_cidr_mismatch(&pods, &config.ranges))
}

/// Gathers the startup parameters for a node that must contact its peers without starting fully
/// yet. Never bootstraps a cluster. `show` is called with the condition that blocks progress.
pub async fn boot_as_observer(
    config: &Config,
    me: NodeId,
    kube: Kube,
    show: impl Fn(Option<Condition>),
) -> Result<BootParams> {
    let store = Store::open(&config.state_dir);
    kube.set_fallback_endpoints(&store.get().endpoints);
    let member = is_member(config, me, &store).await?;
    let mut retries = Retries::new(&kube);
    loop {
        match try_as_observer(config, &kube, &store, member).await {
            Ok(known) => {
                show(None);
                return Ok(build_params(config, kube, store, known));
            }
            Err(blocker) => {
                show(Some((*blocker.problem).clone()));
                retries.wait(&blocker).await;
            }
        }
    }
}

async fn try_as_observer(
    config: &Config,
    kube: &Kube,
    store: &Store,
    member: bool,
) -> Result<JoinInfo, Blocker> {
    if let Some(known) = from_cache(config, store, member) {
        return Ok(known);
    }
    let blocked_on = |what: &'static str| move |e: KubeError| Blocker::from_error(kube, what, &e);
    sync_own_node(kube, store, !has_raft_log(&config.state_dir))
        .await
        .map_err(blocked_on("this Node's addresses"))?;
    let keys = cluster_keys(config, kube, store).await.map_err(blocked_on("the cluster key"))?;
    // Publish before listing, so that if two nodes start at once, at least one finds the other.
    publish_address(config, kube, store)
        .await
        .map_err(blocked_on("publishing this node's address"))?;
    let (contacts, _) =
        kube.discover_contacts().await.map_err(blocked_on("the addresses of other nodes"))?;
    Ok(JoinInfo { keys, bootstrap_role: Some(BootstrapMode::Observer), contacts, claim: None })
}

/// Publishes this node's underlay addresses as an annotation on its Node.
async fn publish_address(config: &Config, kube: &Kube, store: &Store) -> Result<(), KubeError> {
    let own: Vec<IpAddr> = match config.node_ip {
        Some(own) => vec![own],
        None => local_addresses(&store.get().addresses),
    };
    if own.is_empty() {
        return Ok(());
    }
    let own: Vec<String> = own.iter().map(|ip| contacts::contact(*ip, config.mesh_port)).collect();
    let annotation = json!({ node::UNDERLAY: own.join(",") });
    kube.patch_own_node(&json!({ "metadata": { "annotations": annotation } })).await
}

/// Adds kube-proxy's `clusterCIDR` to the hint as the range to use, if kube-proxy responds.
async fn suggest_cidr(overlap: Condition) -> Condition {
    conditions::with_cluster_cidr_hint(
        overlap,
        &proxy::fetch_cluster_cidrs().await.unwrap_or_default(),
    )
}

/// What a node needs to join the cluster (keys, bootstrap role and peer addresses), from the cache
/// or from the API server.
struct JoinInfo {
    keys: Vec<String>,
    bootstrap_role: Option<BootstrapMode>,
    contacts: Vec<String>,
    claim: Option<BootstrapClaim>,
}

/// Returns true if the peers and the bootstrap role come from the configuration.
pub fn has_static_peers(config: &Config) -> bool {
    !config.peers.is_empty() || !matches!(config.ipalloc_init, IpallocInit::Consensus(_))
}

/// Returns true if an earlier run joined a cluster, even if it exited before it saw that cluster in
/// the ConfigMap.
///
/// Such a node must not fetch the key again, because the machine may belong to another Kubernetes
/// cluster by now. With that cluster's key, its own peers would reject it, and new nodes could join
/// the old cluster through it.
async fn is_member(config: &Config, me: NodeId, store: &Store) -> Result<bool> {
    if has_static_peers(config) || !has_raft_log(&config.state_dir) {
        return Ok(false);
    }
    let (on_record, has_key) = {
        let cache = store.get();
        (cache.cluster.is_some(), !cache.keys.is_empty())
    };
    Ok(on_record || has_key && Consensus::stored_cluster(&config.state_dir, me).await?.is_some())
}

/// Returns the join parameters that an earlier run cached, if they are sufficient.
fn from_cache(config: &Config, store: &Store, member: bool) -> Option<JoinInfo> {
    let cache = store.get();
    let keys = if config.password.is_empty() { &cache.keys } else { &config.password };
    let enough = !keys.is_empty() && (has_static_peers(config) || member);
    enough.then(|| JoinInfo {
        keys: keys.clone(),
        // A member never bootstraps, and keeps its existing Raft seat.
        bootstrap_role: (config.kubernetes.is_external || !has_static_peers(config))
            .then_some(BootstrapMode::Observer),
        contacts: cache.contacts.clone(),
        claim: None,
    })
}

fn build_params(config: &Config, kube: Kube, store: Store, known: JoinInfo) -> BootParams {
    let from_node = match config.node_ip {
        None => local_addresses(&store.get().addresses),
        Some(_) => Vec::new(),
    };
    let mut targets = config.peers.clone();
    if targets.is_empty() {
        let port = config.mesh_port;
        targets = known.contacts.iter().map(|contact| contacts::target(contact, port)).collect();
        let peer_store = PeerCache::open(&config.state_dir);
        targets.extend(peer_store.random_targets(contacts::TARGET_CONTACT_COUNT, port));
        targets.sort_unstable();
        targets.dedup();
    }
    let departures = DepartureTracker::new(store.get().had_node.clone());
    BootParams {
        keys: known.keys,
        targets,
        underlay: config.node_ip.into_iter().chain(from_node.iter().copied()).collect(),
        claim: known.claim,
        kubernetes: Some(Arc::new(KubeContext {
            events: Emitter::new(kube.clone()),
            kube,
            departures: Mutex::new(departures),
            awaited_nodes: Mutex::default(),
            store: Arc::new(store),
            static_peers: has_static_peers(config),
            bootstrap_role: known.bootstrap_role.clone().unwrap_or(BootstrapMode::Observer),
            addresses: from_node,
            unconfirmed: AtomicBool::new(!has_static_peers(config)),
            answer: watch::Sender::default(),
            own_block_record: watch::Sender::default(),
        })),
        bootstrap_role: known.bootstrap_role,
    }
}

/// Queries the API server, with backoff, until all join parameters are known.
async fn fetch_join_info(
    config: &Config,
    me: NodeId,
    kube: &Kube,
    store: &Store,
    waits: &StartupConditions,
    checks: HostChecks,
) -> JoinInfo {
    let mut tracker = RecordTracker::default();
    let mut retries = Retries::new(kube);
    loop {
        let attempt = if config.kubernetes.is_external {
            try_as_external_host(config, kube, store).await
        } else {
            try_fetch_join_info(config, me, kube, store, &mut tracker, checks).await
        };
        match attempt {
            Ok(known) => return known,
            Err(blocker) => retries.report_and_wait(blocker, waits).await,
        }
    }
}

async fn try_as_external_host(
    config: &Config,
    kube: &Kube,
    store: &Store,
) -> Result<JoinInfo, Blocker> {
    let contacts = external_host::find_contacts(config, kube).await?;
    update_cache(store, |cache| cache.contacts.clone_from(&contacts));
    let mut keys = config.password.clone();
    if keys.is_empty() {
        keys = external_host::read_keys(kube).await?;
        update_cache(store, |cache| cache.keys.clone_from(&keys));
    }
    Ok(JoinInfo { keys, bootstrap_role: Some(BootstrapMode::Observer), contacts, claim: None })
}

async fn try_fetch_join_info(
    config: &Config,
    me: NodeId,
    kube: &Kube,
    store: &Store,
    tracker: &mut RecordTracker,
    checks: HostChecks,
) -> Result<JoinInfo, Blocker> {
    let blocked_on = |what: &'static str| move |e: KubeError| Blocker::from_error(kube, what, &e);
    let fresh = !has_raft_log(&config.state_dir);
    match sync_own_node(kube, store, fresh).await {
        Err(e) if e.is_outage() => return Err(blocked_on("this Node's addresses")(e)),
        // Other errors do not block startup. The reconcile loop reports them.
        _ => {}
    }
    if fresh
        && let Some(services) = kube.service_cidrs().await
        && let Some(overlap) = conditions::service_cidr_overlap(&services, &config.ranges)
    {
        return Err(suggest_cidr(overlap).await.into());
    }
    if fresh
        && let Some(servers) = kube.endpoints().await
        && let Some(overlap) = conditions::api_server_overlap(&servers, &config.ranges)
    {
        return Err(suggest_cidr(overlap).await.into());
    }
    if fresh && !has_static_peers(config) {
        let conflict = proxy_conflict(config).await.or_else(|| (checks.connection_overlap)(config));
        if let Some(conflict) = conflict {
            let seen = kube.record().await.map_err(blocked_on("the bootstrap record"))?;
            // An existing cluster may have added ranges since, and accepts new nodes in any case.
            if !seen.is_some_and(|seen| seen.record.bootstrapped) {
                return Err(conflict.into());
            }
        }
    }
    let keys = cluster_keys(config, kube, store).await.map_err(blocked_on("the cluster key"))?;
    if has_static_peers(config) {
        return Ok(JoinInfo { keys, bootstrap_role: None, contacts: Vec::new(), claim: None });
    }
    let me = BootstrapCandidate { name: config.node_name.clone(), id: me, cluster: None };
    let (role, record) = tracker.elect_bootstrapper(kube, me).await?;
    update_cache(store, |cache| {
        cache.founder = Some(record.bootstrapper.clone());
        cache.contacts.clone_from(&record.contacts);
    });
    let claim = tracker.claimed_at.filter(|_| role == BootstrapMode::Single).map(BootstrapClaim);
    Ok(JoinInfo { keys, bootstrap_role: Some(role), contacts: record.contacts, claim })
}

async fn cluster_keys(
    config: &Config,
    kube: &Kube,
    store: &Store,
) -> Result<Vec<String>, KubeError> {
    if !config.password.is_empty() {
        return Ok(config.password.clone());
    }
    let keys = kube.get_or_create_keys().await?;
    update_cache(store, |cache| cache.keys.clone_from(&keys));
    Ok(keys)
}

fn update_cache(store: &Store, change: impl Fn(&mut weft_kube::cache::Cache)) {
    if let Err(e) = store.update(change) {
        tracing::warn!("cannot cache the API server's data for the next start: {e}");
    }
}

/// Caches the Node's addresses. A node without a ledger (`fresh`) also removes two annotations: the
/// membership that an earlier run published, and the request to join a cluster, which it is now
/// carrying out.
async fn sync_own_node(kube: &Kube, store: &Store, fresh: bool) -> Result<(), KubeError> {
    let Some(own) = kube.own_node().await? else { return Ok(()) };
    update_cache(store, |cache| cache.addresses = own.internal_ips());
    let annotations = own.metadata.annotations.unwrap_or_default();
    if fresh && [node::CLUSTER, node::JOIN].iter().any(|key| annotations.contains_key(*key)) {
        let removed = json!({ node::CLUSTER: null, node::JOIN: null });
        kube.patch_own_node(&json!({ "metadata": { "annotations": removed } })).await?;
    }
    Ok(())
}

/// State kept between two reads of the cluster record (the ConfigMap `weft`).
#[derive(Debug, Default)]
pub(crate) struct RecordTracker {
    /// The last version that was read, and when it was first seen.
    last_seen: Option<(String, Instant)>,
    /// When this node last wrote its claim.
    pub(crate) claimed_at: Option<Instant>,
    /// True once it has been verified that no Node is annotated with a cluster.
    nodes_checked: bool,
}

impl RecordTracker {
    /// Returns how long the cluster record (the ConfigMap `weft`) has been unchanged.
    pub(crate) fn unchanged_for(
        &mut self,
        seen: Option<&VersionedRecord>,
        now: Instant,
    ) -> Duration {
        let Some(seen) = seen else {
            self.last_seen = None;
            return Duration::ZERO;
        };
        match &self.last_seen {
            Some((version, since)) if *version == seen.version => {
                now.saturating_duration_since(*since)
            }
            _ => {
                self.last_seen = Some((seen.version.clone(), now));
                Duration::ZERO
            }
        }
    }

    /// Reads the cluster record (the ConfigMap `weft`) once, and decides on this node's next step
    /// in bootstrapping or joining the cluster.
    pub(crate) async fn decide(
        &mut self,
        kube: &Kube,
        me: &BootstrapCandidate,
    ) -> Result<(Option<VersionedRecord>, BootstrapStep), KubeError> {
        let seen = kube.record().await?;
        let age = self.unchanged_for(seen.as_ref(), Instant::now());
        let fresh = self.claimed_at.is_some_and(|at| BootstrapClaim(at).is_fresh());
        let step = decide(seen.as_ref().map(|s| &s.record), me, age, fresh);
        Ok((seen, step))
    }

    /// Creates or replaces the cluster record (the ConfigMap `weft`), and returns true if the write
    /// took effect. The age of a claim to bootstrap the cluster is measured from before the request
    /// was sent.
    pub(crate) async fn write(
        &mut self,
        kube: &Kube,
        seen: Option<&VersionedRecord>,
        record: &Record,
    ) -> Result<bool, KubeError> {
        let now = Instant::now();
        let written = match seen {
            None => kube.create_record(record).await?,
            Some(seen) => kube.replace_record(&seen.version, record).await?,
        };
        if written.is_some() && !record.bootstrapped {
            self.claimed_at = Some(now);
            tracing::info!(
                turn = record.renewals,
                "this node has claimed the right to bootstrap the cluster"
            );
        }
        Ok(written.is_some())
    }

    /// Loops until it is decided which node bootstraps the cluster.
    async fn elect_bootstrapper(
        &mut self,
        kube: &Kube,
        me: BootstrapCandidate,
    ) -> Result<(BootstrapMode, Record), Blocker> {
        let blocked_on =
            |what: &'static str| move |e: KubeError| Blocker::from_error(kube, what, &e);
        loop {
            let (seen, step) =
                self.decide(kube, &me).await.map_err(blocked_on("the bootstrap record"))?;
            match step {
                BootstrapStep::Create(record) | BootstrapStep::Replace(record) => {
                    self.write(kube, seen.as_ref(), &record)
                        .await
                        .map_err(blocked_on("the bootstrap record"))?;
                }
                // Deleting the record by mistake must not bootstrap a second cluster. Only the
                // winner checks, because that requires listing the Nodes.
                BootstrapStep::Bootstrap if !self.nodes_checked => {
                    let (_, cluster) = kube
                        .discover_contacts()
                        .await
                        .map_err(blocked_on("checking for an existing cluster"))?;
                    if let Some(cluster) = cluster {
                        return Err(conditions::record_missing(kube, cluster).into());
                    }
                    self.nodes_checked = true;
                }
                BootstrapStep::Bootstrap => {
                    return Ok((BootstrapMode::Single, seen.map_or_default(|s| s.record)));
                }
                BootstrapStep::Follow | BootstrapStep::ClusterMismatch(_) => {
                    return Ok((BootstrapMode::Observer, seen.map_or_default(|s| s.record)));
                }
            }
        }
    }
}

/// Returns this process's `mountinfo` if it runs in a pod.
pub(crate) fn mountinfo(config: &Config) -> Option<String> {
    let pod = config.kubernetes.kubeconfig.is_none();
    let path = Path::new("/proc/self/mountinfo");
    pod.then(|| std::fs::read_to_string(path).ok()).flatten()
}

#[cfg(test)]
mod tests {
    use weft_cluster::consensus::inspect::seed_ledger;
    use weft_config::{Flags, MapEnv};
    use weft_proto::id::ClusterId;
    use weft_proto::ledger::Op;
    use weft_testkit::TempDir;
    use weft_testkit::ledger::ledger_of;

    use super::*;

    const ME: NodeId = NodeId([1; 16]);

    /// Returns the keys that the agent starts with, or `None` if it must query the API server.
    async fn cached_keys(config: &Config, store: &Store) -> Option<Vec<String>> {
        let member = is_member(config, ME, store).await.unwrap();
        from_cache(config, store, member).map(|known| known.keys)
    }

    /// The agent fetched the key, joined, and exited before it read the record again. Then the
    /// machine was moved to another Kubernetes cluster.
    #[tokio::test]
    async fn a_member_keeps_its_key_though_it_never_saw_its_cluster_on_record() {
        let dir = TempDir::new();
        let env = [("STATE_DIR", dir.to_str().unwrap())];
        let config = Config::parse(&MapEnv::new(env), &Flags::new()).unwrap();
        let store = Store::open(&dir);
        store.update(|cache| cache.keys = vec!["old".into()]).unwrap();
        assert_eq!(cached_keys(&config, &store).await, None);
        seed_ledger(&dir, ME, &ledger_of([])).unwrap();
        assert_eq!(cached_keys(&config, &store).await, None, "it has not joined");
        let ranges = vec!["10.32.0.0/12".parse().unwrap()];
        let bootstrap = Op::Bootstrap { cluster: ClusterId([7; 16]), ranges, quarantine_ms: 1 };
        seed_ledger(&dir, ME, &ledger_of([bootstrap])).unwrap();
        assert_eq!(store.get().cluster, None);
        assert_eq!(cached_keys(&config, &store).await, Some(vec!["old".to_owned()]));
    }
}
