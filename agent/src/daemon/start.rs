//! Starts all components of the daemon, then waits for a signal or a reason to restart.
//!
//! The order is: directories, overlap checks, token, sockets, identity, Kubernetes, data plane,
//! policy, mesh, encryption, consensus, leases, HTTP. This way, a problem that the operator must
//! fix stops the startup where it is detected, instead of surfacing later as a failure of another
//! component.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use ipnet::IpNet;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::unistd::geteuid;
use tokio::task::JoinSet;
use weft_ipam::Ledger;
use weft_proto::api::{Condition, Health, Reason};
use weft_proto::id::NodeId;
use weft_proto::ledger::format_ranges;
use weft_proto::names;

use super::listeners::Listeners;
use super::{App, ConsensusLedgerClient, follow, http, key_file, range, slow_disk, status};
use crate::api;
use crate::conditions::condition_log;
use crate::daemon::{archived_state, restart, state_format, state_owner};
use crate::kubernetes::{self, BootParams};
use crate::nodes::peers::PeerCache;
use crate::nodes::query::MeshAgent;
use crate::nodes::{
    bootstrap, cluster_status, detour, duplicate_identity, nat, overlay, own_address, probing,
    publish_record, remove, tunnel_checks, underlay, wireguard,
};
use crate::pods::{installer, policy, policy_feed, remote_pod_lookup, sweep};
use crate::takeover::{self, coordination, mode, waiting};
use weft_cluster::consensus::{self, BootstrapMode, Consensus, ConsensusConfig, ConsensusHandle};
use weft_cluster::identity::{duplicate, node_key, session};
use weft_cluster::leases::journal::{Journal, JournalContents};
use weft_cluster::leases::pending_transfers::PendingTransfers;
use weft_cluster::leases::transfers::Donations;
use weft_cluster::leases::{IpamService, LedgerClient, Supplier};
use weft_config::{Config, accepted_keys};
use weft_dataplane::{Dataplane, DataplaneConfig};
use weft_host::machine::spawn_in;
use weft_host::{files, panics};
use weft_kube::{Kube, cache};
use weft_mesh::net::{PeerNet, Service};
use weft_mesh::{Identity, Mesh, MeshConfig, MeshHandle};

/// Time after which a dead voter is replaced.
pub const DEAD_VOTER_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs the agent until SIGTERM or SIGINT.
pub fn run(config: Config) -> Result<()> {
    tracing::info!(
        "weft {} starting: node={} ipalloc-range={}",
        env!("CARGO_PKG_VERSION"),
        config.node_name,
        if config.has_explicit_range() {
            format_ranges(&config.ranges)
        } else {
            "default".to_owned()
        },
    );
    panics::abort_on_panic();
    raise_file_limit();
    // Use one worker thread. Two would mostly wake each other, and slow work (consensus log, data
    // plane) has its own threads.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .max_blocking_threads(8)
        .thread_name("weft")
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    let result = runtime.block_on(serve(config));
    runtime.shutdown_timeout(Duration::from_secs(2));
    match result.map_err(add_root_hint)? {
        StopReason::Signal => Ok(()),
        StopReason::Restart => {
            Err(restart::reexec_self()).context("the agent cannot restart itself")
        }
    }
}

/// Adds a hint to any error if the process is not root, because missing privileges are then the
/// likely cause.
fn add_root_hint(error: anyhow::Error) -> anyhow::Error {
    if geteuid().is_root() { error } else { error.context("run it as root") }
}

/// Raises the soft limit on open files to the hard limit. Every waiting plugin process holds a
/// connection, and processes often start with a soft limit of 1024.
fn raise_file_limit() {
    let files = Resource::RLIMIT_NOFILE;
    let raised =
        getrlimit(files).and_then(|(_, hard_limit)| setrlimit(files, hard_limit, hard_limit));
    if let Err(error) = raised {
        tracing::warn!("cannot raise the open file limit (RLIMIT_NOFILE): {error}");
    }
}

/// Why the agent stopped.
enum StopReason {
    Signal,
    Restart,
}

fn make_dir(path: &Path, variable: &str) -> Result<()> {
    files::create_private_dir(path).with_context(|| {
        format!("cannot create {} ({variable}); is it mounted and writable?", path.display())
    })
}

/// Returns a condition if `IPALLOC_RANGE` differs from the cluster's ranges. The operator has
/// changed it and may be waiting for it to take effect.
pub(crate) fn range_ignored_condition(configured: &[IpNet], ledger: &Ledger) -> Option<Condition> {
    let same = |ranges: &[IpNet]| {
        ranges.len() == configured.len() && configured.iter().all(|net| ranges.contains(net))
    };
    if same(ledger.ranges()) || ledger.former_ranges().iter().any(|ranges| same(ranges)) {
        return None;
    }
    let initial = ledger.former_ranges().first().map_or(ledger.ranges(), Vec::as_slice);
    Some(Condition::new(
        Health::Degraded,
        Reason::RangeIgnored,
        format!(
            "IPALLOC_RANGE is {}, but this cluster was bootstrapped with {}; the variable only \
             applies at bootstrap",
            format_ranges(configured),
            format_ranges(initial)
        ),
        format!(
            "set IPALLOC_RANGE={} again, or new nodes cannot join; use `agent grow` to add \
             addresses",
            format_ranges(initial)
        ),
    ))
}

/// Returns true if this machine has a Raft log, and so a ledger. `IPALLOC_RANGE` no longer applies
/// then.
pub(crate) fn has_raft_log(config: &Config) -> bool {
    config.state_dir.join(node_key::CONSENSUS_LOG_FILE).exists()
}

/// Fails if the node ran in Kubernetes before. Called when there is no access to an API server.
///
/// Without Kubernetes, the agent removes the network policy rules and has no cluster key unless one
/// is configured. That is not intended if the agent was started by hand on a Kubernetes node, or if
/// its pod has lost its service account.
fn check_kubernetes(config: &Config) -> Result<()> {
    let cache_file = config.state_dir.join(cache::FILE);
    if !config.kubernetes.enabled || !cache_file.exists() {
        return Ok(());
    }
    bail!(
        "this node is in Kubernetes, according to {}, but the agent has neither KUBECONFIG nor a \
         pod's service account, so it would stop enforcing network policy here. Nothing was \
         changed. Run the agent from its DaemonSet, which must mount the service account \
         (automountServiceAccountToken); or set KUBECONFIG; or, if the node has left Kubernetes, \
         set KUBERNETES=off",
        cache_file.display()
    );
}

async fn serve(mut config: Config) -> Result<StopReason> {
    let mut stop = Signals::new()?;
    let kube = Kube::from_config(&config)?;
    if kube.is_none() {
        check_kubernetes(&config)?;
    }
    open_state(&config)?;
    if !super::autodetect::complete_config(&mut config, kube.as_ref(), stop.wait()).await? {
        return Ok(StopReason::Signal);
    }
    mode::apply_stored_request(&mut config);
    let wait_reason = waiting::standby_reason(&config, kube.is_some());
    if kube.is_none() && wait_reason.is_none() {
        range::check_overlaps(&config)?;
        range::check_connections(&config)?;
    }

    // Create the token before anything listens, because plugins read it and then connect.
    let token = api::Token::load_or_create(&config.run_dir)?;
    let local = Listeners::open(&config).await?;
    let identity = node_key::load_identity(&config.state_dir)?;
    // While the startup waits, a signal stops the agent, and a change of the discovered pod CIDR
    // restarts it.
    let mut interrupted_by = StopReason::Signal;
    let (discovery_config, discovery_kube) = (config.clone(), kube.clone());
    let interrupt = async {
        tokio::select! {
            () = stop.wait() => {}
            () = kubernetes::pod_cidr::changed(&discovery_config, discovery_kube.as_ref()) => {
                interrupted_by = StopReason::Restart;
            }
        }
    };
    if let Some(reason) = wait_reason {
        let api_access = (&local, &token);
        let should_restart =
            waiting::run(config, identity, kube, reason, api_access, interrupt).await?;
        return Ok(if should_restart { StopReason::Restart } else { interrupted_by });
    }
    let me = identity.node();
    let boot = match kube {
        None => {
            drop(interrupt);
            BootParams::from_config(&config)
        }
        Some(kube) => {
            let known = kubernetes::boot(&config, me, kube, &local, &token, interrupt).await?;
            match known {
                Some(boot) => boot,
                None => return Ok(interrupted_by),
            }
        }
    };

    takeover::masquerade::apply_stored(&mut config);
    let previous_cni = takeover::read_record(&config);
    tokio::select! {
        () = takeover::await_predecessor(&config, previous_cni.as_ref()) => {}
        () = stop.wait() => return Ok(StopReason::Signal),
    }
    let dataplane = Dataplane::start(dataplane_config(&config, me, &boot, previous_cni.as_ref()))?;
    let mut underlay = dataplane.underlay();
    if underlay.is_empty() {
        // The configured addresses count as this node's even before an interface has them.
        underlay.clone_from(&boot.underlay);
    }
    let address_tracker = underlay::AddressTracker::new(
        underlay.first(),
        &underlay::AddressSnapshot::read(&dataplane),
    );
    let policy = policy::start(&config, boot.kubernetes.is_some(), dataplane.flows())?;
    let feed = policy_feed::create_feed(policy.as_ref(), boot.kubernetes.as_ref());

    let session = session(&config.state_dir)?;
    let mtu = dataplane.mtu();
    let mesh = Mesh::start(mesh_config(&config, &boot, identity.clone(), session, &underlay, mtu))?;
    let encryption = wireguard::Encryption::start(&config, &mesh, identity, session)?;
    let net: Arc<dyn PeerNet> = Arc::new(mesh.clone());

    if boot.claim.is_some_and(|claim| !claim.is_fresh()) {
        // The startup was slow, so another node may have taken over the bootstrap.
        mesh.shutdown().await;
        return Ok(StopReason::Restart);
    }
    let bootstrap_role = boot.bootstrap_role.unwrap_or_else(|| {
        bootstrap::bootstrap_role(
            &config.ipalloc_init,
            &config.peers,
            underlay.first().copied(),
            &dataplane.addresses(),
            &config.node_name,
            config.mesh_port,
        )
    });
    let consensus = start_consensus(&config, &mesh, session, bootstrap_role).await?;
    let ledger = consensus.ledger();
    let (ipam, journal_contents) = open_leases(&config, me, &ledger).await?;
    let ledger_client: Arc<dyn LedgerClient> = Arc::new(ConsensusLedgerClient(consensus.clone()));
    let pending_transfers = PendingTransfers::open(&config.state_dir.join("promises.json"))?;
    let donations =
        Donations::new(Arc::clone(&ipam), Arc::clone(&ledger_client), pending_transfers);

    let app = Arc::new(App {
        health: super::NodeHealth {
            conditions: Mutex::default(),
            log_dedup: Mutex::default(),
            tracker: crate::conditions::history::ConditionTracker::open(&config.run_dir),
            stalled_since: Mutex::default(),
            ui: crate::ui::UiState::default(),
            diagnostics: crate::diagnose::Sessions::default(),
        },
        overlay: super::Overlay::new(&config, underlay),
        lifecycle: super::Lifecycle {
            started: Instant::now(),
            recovered: AtomicBool::new(false),
            restart_reason: tokio::sync::watch::Sender::new(None),
        },
        me,
        mesh: mesh.clone(),
        consensus: consensus.clone(),
        dataplane,
        encryption,
        policy,
        ipam: Arc::clone(&ipam),
        ledger_client: Arc::clone(&ledger_client),
        feed,
        kubernetes: boot.kubernetes,
        previous_cni,
        config,
    });
    app.set_condition(
        Reason::CommentAsKey,
        crate::conditions::settings::comment_as_key(&boot.keys),
    );
    serve_peer_queries(&mesh, Arc::downgrade(&app) as Weak<dyn MeshAgent>);
    let guard = identity_guard(
        &app.config,
        &mesh,
        consensus,
        Arc::clone(&ipam),
        &ledger,
        &journal_contents,
    );
    guard.close(me);
    takeover::adopt_at_startup(&app).await?;
    sweep::recover(&app, &journal_contents).await?;
    // Do this before the first ADD, so that new pods can be distinguished from those of the
    // previous run.
    app.publish_policy();
    // Register only after all leases are known, because donated addresses must be free.
    let donor: Arc<dyn Service> = donations.clone();
    mesh.register(Donations::KINDS, &donor);
    remote_pod_lookup::serve(&app);
    crate::diagnose::serve(&app);

    let mut tasks = JoinSet::new();
    match app.previous_cni.clone() {
        None => spawn_in(&mut tasks, Supplier::new(ipam, ledger_client, net).run()),
        Some(previous_cni) => {
            spawn_in(&mut tasks, takeover::run_migration(Arc::clone(&app), previous_cni))
        }
    };
    spawn_in(&mut tasks, donations.run());
    spawn_tasks(&mut tasks, &app, guard, address_tracker, &token);
    http::serve(&mut tasks, &app, local.into_tokio()?, token);
    tracing::info!(node = %me, http = %app.config.http_addr, "agent is up");

    let ended = tokio::select! {
        () = stop.wait() => Ok(StopReason::Signal),
        () = restart::wait_until_needed(&app) => Ok(StopReason::Restart),
        // These tasks run forever. Without one of them, the node would look alive but not work.
        Some(ended) = tasks.join_next() => Err(ended),
    };
    tracing::info!("stopping; the data plane is left in place");
    tasks.abort_all();
    app.flush_policy_cache();
    shut_down(Some(&app.consensus), Some(&app.mesh)).await;
    match ended {
        Ok(end) => Ok(end),
        Err(Ok(())) => bail!("a task of the agent exited unexpectedly; the log above says which"),
        Err(Err(e)) => bail!("a task of the agent failed: {e}; please report this"),
    }
}

/// Starts responding to queries from other nodes about this node's status and migration progress.
pub(crate) fn serve_peer_queries(mesh: &MeshHandle, agent: Weak<dyn MeshAgent>) {
    cluster_status::serve(mesh, Weak::clone(&agent));
    coordination::serve(mesh, agent);
}

/// Builds the guard that detects another machine running with this node's identity.
pub(crate) fn identity_guard(
    config: &Config,
    mesh: &MeshHandle,
    consensus: ConsensusHandle,
    ipam: Arc<IpamService>,
    ledger: &Ledger,
    journal_contents: &JournalContents,
) -> duplicate::IdentityGuard {
    let quarantine = Duration::from_millis(ledger.quarantine_ms());
    duplicate::IdentityGuard {
        node_name: config.node_name.clone(),
        state_dir: config.state_dir.clone(),
        mesh: Arc::new(mesh.clone()),
        consensus,
        ipam,
        was_down: sweep::was_down(&config.run_dir, quarantine, journal_contents.intact),
    }
}

/// Starts this node's Raft instance, registers it with the mesh, and begins to follow the ledger.
pub(crate) async fn start_consensus(
    config: &Config,
    mesh: &MeshHandle,
    session: u64,
    bootstrap_role: BootstrapMode,
) -> Result<ConsensusHandle> {
    let net: Arc<dyn PeerNet> = Arc::new(mesh.clone());
    let (consensus, service) =
        Consensus::start(consensus_config(config, mesh.me(), session, bootstrap_role), net).await?;
    node_key::commit_key(&config.state_dir)?;
    mesh.register(consensus::KINDS, &service);
    connect_ledger_heads(mesh, &consensus);
    // Set the ranges after the cluster ID, which determines whether they matter.
    let ledger = consensus.ledger();
    let bootstrapped = ledger.cluster().is_some();
    let ranges = if bootstrapped { ledger.ranges().to_vec() } else { config.ranges.clone() };
    mesh.set_ranges(ranges, ledger.former_ranges().to_vec());
    Ok(consensus)
}

/// Creates `STATE_DIR` and `RUN_DIR`, and rejects a `STATE_DIR` that this node or this version must
/// not use. Archives the state of a cluster that this node has left.
fn open_state(config: &Config) -> Result<()> {
    make_dir(&config.state_dir, "STATE_DIR")?;
    make_dir(&config.run_dir, "RUN_DIR")?;
    state_format::check_and_update(&config.state_dir)?;
    state_owner::check_and_claim(&config.state_dir, &config.node_name)?;
    let archive = archived_state::archive_if_requested(&config.state_dir).with_context(|| {
        format!("cannot archive the contents of {}", config.state_dir.display())
    })?;
    if let Some(archive) = archive {
        tracing::warn!(
            "starting with empty state; the state of the former cluster is in {}",
            archive.display()
        );
    }
    Ok(())
}

fn dataplane_config(
    config: &Config,
    me: NodeId,
    boot: &BootParams,
    previous_cni: Option<&takeover::TakeoverRecord>,
) -> DataplaneConfig {
    DataplaneConfig {
        node_id: me,
        node_name: config.node_name.clone(),
        underlay: boot.underlay.clone(),
        mtu: config.mtu,
        mesh_port: config.mesh_port,
        vxlan_port: config.vxlan_port,
        direct_routing: config.direct_routing,
        detours: config.detours,
        encryption: config.encryption,
        encryption_port: config.encryption_port,
        forward_accept: config.forward_accept,
        enforces_policy: config.expect_npc && boot.kubernetes.is_some(),
        fast_path: config.fast_path,
        lightweight: true,
        masquerade: config.masquerade,
        no_masquerade_cidrs: config.no_masquerade_cidrs.clone(),
        preserve_ports: config.masquerade_keeps_ports,
        previous_cni: previous_cni.map(takeover::TakeoverRecord::predecessor),
        run_dir: Some(config.run_dir.clone()),
    }
}

pub(crate) fn mesh_config(
    config: &Config,
    boot: &BootParams,
    identity: Identity,
    session: u64,
    underlay: &[IpAddr],
    mtu: u32,
) -> MeshConfig {
    // If the node has a ledger, its ranges may have grown beyond `IPALLOC_RANGE`. Until the ledger
    // is read, peers are not checked against any ranges.
    let ranges = if has_raft_log(config) { Vec::new() } else { config.ranges.clone() };
    let underlay = nat::initial_addresses(config, identity.node(), underlay);
    MeshConfig {
        bind: SocketAddr::from((Ipv6Addr::UNSPECIFIED, config.mesh_port)),
        identity,
        name: config.node_name.clone(),
        ranges,
        session,
        keys: accepted_keys(&boot.keys),
        member_only_key: weft_config::member_only_key(&boot.keys).map(str::to_owned),
        targets: boot.targets.clone(),
        conn_limit: config.conn_limit,
        underlay,
        software: env!("CARGO_PKG_VERSION").to_owned(),
        mtu,
        quarantine: config.quarantine,
        duplicate: duplicate::load_marker(&config.state_dir),
        saved_addresses: PeerCache::open(&config.state_dir).into_addresses(),
    }
}

fn consensus_config(
    config: &Config,
    me: NodeId,
    session: u64,
    bootstrap_role: BootstrapMode,
) -> ConsensusConfig {
    ConsensusConfig {
        state_dir: config.state_dir.clone(),
        me,
        name: config.node_name.clone(),
        ranges: config.ranges.clone(),
        session,
        bootstrap: bootstrap_role,
        quarantine: config.quarantine,
        voter_dead_after: DEAD_VOTER_TIMEOUT,
        start_suspended: true,
    }
}

/// Loads the leases of the previous run from the journal. [`sweep::recover`] later adds those that
/// only the kernel knows.
pub(crate) async fn open_leases(
    config: &Config,
    me: NodeId,
    ledger: &Ledger,
) -> Result<(Arc<IpamService>, JournalContents)> {
    let (journal, mut contents) = Journal::open(&config.run_dir.join(names::LEASES_FILE))?;
    if contents.damaged > 0 {
        tracing::error!(
            lines = contents.damaged,
            "lease store damaged; leases are rebuilt from the kernel"
        );
    }
    policy::cool_down_previous_addresses(config, ledger, &mut contents).await;
    let ipam = IpamService::new(me, config.lease_cooldown, journal, &contents);
    if remove::has_leave_marker(&config.state_dir) {
        ipam.set_leave_unsettled();
    }
    for own in own_address::desired_addresses(config, takeover::read_record(config).as_ref()) {
        ipam.reserve_for_node(own);
    }
    Ok((ipam, contents))
}

/// Spawns the tasks that run for as long as the agent does, except the HTTP servers.
fn spawn_tasks(
    tasks: &mut JoinSet<()>,
    app: &Arc<App>,
    guard: duplicate::IdentityGuard,
    address_tracker: underlay::AddressTracker,
    token: &api::Token,
) {
    let mesh = app.mesh.clone();
    spawn_in(tasks, async move { mesh.closed().await });
    spawn_in(tasks, follow::run(Arc::clone(app)));
    let (net, mtu_app): (Arc<dyn PeerNet>, _) = (Arc::new(app.mesh.clone()), Arc::clone(app));
    let mtu = move || mtu_app.dataplane.mtu();
    spawn_in(tasks, publish_record::run(Arc::clone(&app.ipam), app.consensus.clone(), net, mtu));
    spawn_in(tasks, duplicate_identity::watch(Arc::clone(app), guard));
    spawn_in(tasks, own_address::maintain(Arc::clone(app)));
    spawn_in(tasks, key_file::follow(Arc::clone(app)));
    spawn_in(tasks, underlay::watch(Arc::clone(app), address_tracker));
    spawn_in(tasks, sweep::run(Arc::clone(app), token.clone()));
    spawn_in(tasks, wireguard::follow(Arc::clone(app)));
    spawn_in(tasks, wireguard::run_key_exchange(Arc::clone(app)));
    spawn_in(tasks, tunnel_checks::run(Arc::clone(app)));
    spawn_in(tasks, probing::run(Arc::clone(app)));
    spawn_in(tasks, detour::run(Arc::clone(app)));
    spawn_in(tasks, nat::run(Arc::clone(app)));
    spawn_in(tasks, installer::run(Arc::clone(app)));
    spawn_in(tasks, kubernetes::run_rounds(Arc::clone(app)));
    spawn_in(tasks, kubernetes::departures(Arc::clone(app)));
    spawn_in(tasks, kubernetes::missing_agents(Arc::clone(app)));
    spawn_in(tasks, kubernetes::publish_events(Arc::clone(app)));
    spawn_in(tasks, overlay::follow(Arc::clone(app)));
    spawn_in(tasks, crate::nodes::internal_ips::follow(Arc::clone(app)));
    spawn_in(tasks, status::watch_quorum(Arc::clone(app)));
    spawn_in(tasks, condition_log::run(Arc::clone(app)));
    spawn_in(tasks, slow_disk::watch(Arc::clone(app)));
    spawn_in(tasks, crate::ui::run(Arc::clone(app)));
    spawn_in(tasks, remote_pod_lookup::run(Arc::clone(app)));
    spawn_in(tasks, policy_feed::run(Arc::clone(app)));
    spawn_in(tasks, policy_feed::write_cache(Arc::clone(app)));
    spawn_in(tasks, policy_feed::publish_problems(Arc::clone(app)));
}

/// Shuts down consensus and then the mesh, because consensus needs the mesh while it stops.
pub(crate) async fn shut_down(consensus: Option<&ConsensusHandle>, mesh: Option<&MeshHandle>) {
    const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
    if let Some(consensus) = consensus {
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, consensus.shutdown()).await;
    }
    if let Some(mesh) = mesh {
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, mesh.shutdown()).await;
    }
}

fn connect_ledger_heads(mesh: &MeshHandle, consensus: &ConsensusHandle) {
    let from_mesh = consensus.clone();
    mesh.on_head(Box::new(move |node, head| from_mesh.on_head(node, head)));
    let to_mesh = mesh.clone();
    consensus.on_head_changed(move |head| {
        to_mesh.set_ledger_head(head);
        to_mesh.set_cluster(head.cluster);
    });
}

/// Listens for SIGTERM and SIGINT.
struct Signals {
    term: tokio::signal::unix::Signal,
    int: tokio::signal::unix::Signal,
}

impl Signals {
    fn new() -> Result<Self> {
        use tokio::signal::unix::{SignalKind, signal};
        Ok(Self {
            term: signal(SignalKind::terminate()).context("cannot catch SIGTERM")?,
            int: signal(SignalKind::interrupt()).context("cannot catch SIGINT")?,
        })
    }

    async fn wait(&mut self) {
        tokio::select! {
            _ = self.term.recv() => {}
            _ = self.int.recv() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use weft_config::{Flags, MapEnv};
    use weft_testkit::TempDir;

    #[test]
    fn file_limit_is_raised_to_the_hard_limit() {
        let (_, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        setrlimit(Resource::RLIMIT_NOFILE, hard_limit - 1, hard_limit).unwrap();
        raise_file_limit();
        assert_eq!(getrlimit(Resource::RLIMIT_NOFILE).unwrap(), (hard_limit, hard_limit));
    }

    #[test]
    fn a_kubernetes_node_does_not_start_without_api_access() {
        let dir = TempDir::new();
        let check = |kubernetes| {
            let env = [("STATE_DIR", dir.to_str().unwrap()), ("KUBERNETES", kubernetes)];
            check_kubernetes(&Config::parse(&MapEnv::new(env), &Flags::new()).unwrap())
        };
        check("auto").unwrap();
        fs::write(dir.join(cache::FILE), "{}").unwrap();
        let message = check("auto").unwrap_err().to_string();
        assert!(message.contains("DaemonSet") && message.contains("KUBERNETES=off"), "{message}");
        check("off").unwrap();
    }
}
