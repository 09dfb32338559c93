//! Starts all parts of the daemon, then waits for a signal or a reason to start anew.
//!
//! The order is: directories, overlaps, token, sockets, identity, Kubernetes, data plane, policy,
//! mesh, encryption, consensus, leases, HTTP. So what an operator has to mend stops the start where
//! it is found, and not later, as a failure of another part.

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
use weft_proto::ledger::list;
use weft_proto::names;

use super::listeners::Listeners;
use super::{App, LedgerRegistry, follow, http, key_file, range, slow_disk, status};
use crate::api;
use crate::conditions::condition_log;
use crate::daemon::{archived_state, restart, state_format, state_owner};
use crate::kubernetes::{self, Boot};
use crate::nodes::ask::Asked;
use crate::nodes::peers::PeerBook;
use crate::nodes::{
    cluster_status, detour, duplicate_identity, founding, nat, overlay, own_address, probing,
    publish_record, remove, tunnel_checks, underlay, wireguard,
};
use crate::pods::{installer, policy, policy_feed, remote_pod_lookup, sweep};
use crate::takeover::{self, steering, waiting, wish};
use weft_cluster::consensus::{self, Consensus, ConsensusConfig, ConsensusHandle, Founding};
use weft_cluster::identity::{duplicate, seat, session};
use weft_cluster::leases::journal::{Found, Journal};
use weft_cluster::leases::pending_transfers::PendingTransfers;
use weft_cluster::leases::transfers::Donations;
use weft_cluster::leases::{IpamService, Registry, Supplier};
use weft_config::{Config, accepted};
use weft_dataplane::{Dataplane, DataplaneConfig};
use weft_host::machine::spawn_in;
use weft_host::{files, panics};
use weft_kube::{Kube, cache};
use weft_mesh::net::{PeerNet, Service};
use weft_mesh::{Identity, Mesh, MeshConfig, MeshHandle};

/// Dead voters are replaced after this.
pub const VOTER_DEAD_AFTER: Duration = Duration::from_secs(60);

/// Runs the agent until SIGTERM or SIGINT.
pub fn run(config: Config) -> Result<()> {
    tracing::info!(
        "weft {} starting: node={} ipalloc-range={}",
        env!("CARGO_PKG_VERSION"),
        config.node_name,
        if config.has_explicit_range() { list(&config.ranges) } else { "default".to_owned() },
    );
    panics::end_the_process();
    raise_file_limit();
    // One worker: two would mostly wake each other, and what takes long has
    // threads of its own (consensus log, data plane).
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .max_blocking_threads(8)
        .thread_name("weft")
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    let result = runtime.block_on(serve(config));
    runtime.shutdown_timeout(Duration::from_secs(2));
    match result.map_err(needs_root)? {
        End::Asked => Ok(()),
        End::Renewal => Err(restart::again()).context("the agent cannot start itself again"),
    }
}

/// Whatever it was that somebody without rights was refused.
fn needs_root(error: anyhow::Error) -> anyhow::Error {
    if geteuid().is_root() { error } else { error.context("run it as root") }
}

/// Every plugin that waits has a connection. Programs often start with a limit of 1024 open files,
/// and may raise it.
fn raise_file_limit() {
    let files = Resource::RLIMIT_NOFILE;
    let raised = getrlimit(files).and_then(|(_, most)| setrlimit(files, most, most));
    if let Err(error) = raised {
        tracing::warn!("cannot raise the limit of open files: {error}");
    }
}

/// Why the agent stopped.
enum End {
    Asked,
    Renewal,
}

fn make_dir(path: &Path, variable: &str) -> Result<()> {
    files::private_dir(path).with_context(|| {
        format!("cannot create {} ({variable}); is it mounted and writable?", path.display())
    })
}

/// Somebody has changed `IPALLOC_RANGE` and may wait for it to have an effect.
pub(crate) fn ignored(configured: &[IpNet], ledger: &Ledger) -> Option<Condition> {
    let same = |ranges: &[IpNet]| {
        ranges.len() == configured.len() && configured.iter().all(|net| ranges.contains(net))
    };
    if same(ledger.ranges()) || ledger.former_ranges().iter().any(|ranges| same(ranges)) {
        return None;
    }
    let founding = ledger.former_ranges().first().map_or(ledger.ranges(), Vec::as_slice);
    Some(Condition::new(
        Health::Degraded,
        Reason::RangeIgnored,
        format!(
            "IPALLOC_RANGE is {}, but this cluster was founded with {}; it counts only then",
            list(configured),
            list(founding)
        ),
        format!(
            "set IPALLOC_RANGE={} again, or new nodes cannot join; `agent grow` adds addresses",
            list(founding)
        ),
    ))
}

/// This machine has a ledger: `IPALLOC_RANGE` does not count any more.
pub(crate) fn was_at_work(config: &Config) -> bool {
    config.state_dir.join(seat::LOG).exists()
}

/// Without Kubernetes an agent removes the rules of network policy, and has no cluster key but a
/// configured one. That is not meant if somebody starts it by hand on a node of Kubernetes, or if
/// its pod has lost its service account.
fn check_kubernetes(config: &Config) -> Result<()> {
    let known = config.state_dir.join(cache::FILE);
    if !config.kubernetes.wanted || !known.exists() {
        return Ok(());
    }
    bail!(
        "this node is in Kubernetes, by {}, and there is neither KUBECONFIG nor a pod's service \
         account: without them the agent would end network policy here. Nothing was changed: leave \
         the agent to its DaemonSet, which has to mount the service account \
         (automountServiceAccountToken); or set KUBECONFIG; or, if the node has left Kubernetes, \
         KUBERNETES=off",
        known.display()
    );
}

async fn serve(mut config: Config) -> Result<End> {
    let mut stop = Signals::new()?;
    let kube = Kube::find(&config)?;
    if kube.is_none() {
        check_kubernetes(&config)?;
    }
    open_state(&config)?;
    if !super::autodetect::complete_config(&mut config, kube.as_ref(), stop.wait()).await? {
        return Ok(End::Asked);
    }
    wish::follow(&mut config);
    let waits = waiting::reason(&config, kube.is_some());
    if kube.is_none() && waits.is_none() {
        range::check_overlaps(&config)?;
        range::check_connections(&config)?;
    }

    // Before anything listens: plugins read it, then connect.
    let token = api::Token::load_or_create(&config.run_dir)?;
    let local = Listeners::open(&config).await?;
    let identity = seat::identity(&config.state_dir)?;
    // A start that waits ends on a signal, and begins again if the discovered pod CIDR changes.
    let mut interrupted_by = End::Asked;
    let (discovery_config, discovery_kube) = (config.clone(), kube.clone());
    let interrupt = async {
        tokio::select! {
            () = stop.wait() => {}
            () = kubernetes::pod_cidr::changed(&discovery_config, discovery_kube.as_ref()) => {
                interrupted_by = End::Renewal;
            }
        }
    };
    if let Some(reason) = waits {
        let at = (&local, &token);
        let goes_on = waiting::run(config, identity, kube, reason, at, interrupt).await?;
        return Ok(if goes_on { End::Renewal } else { interrupted_by });
    }
    let me = identity.node();
    let boot = match kube {
        None => {
            drop(interrupt);
            Boot::plain(&config)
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
    let before = takeover::record(&config);
    tokio::select! {
        () = takeover::await_predecessor(&config, before.as_ref()) => {}
        () = stop.wait() => return Ok(End::Asked),
    }
    let dataplane = Dataplane::start(dataplane_config(&config, me, &boot, before.as_ref()))?;
    let mut underlay = dataplane.underlay();
    if underlay.is_empty() {
        // What was configured is this node's, also before the node has it.
        underlay.clone_from(&boot.underlay);
    }
    let hold = underlay::Hold::new(underlay.first(), &underlay::Seen::of(&dataplane));
    let policy = policy::start(&config, boot.wired.is_some(), dataplane.flows())?;
    let feed = policy_feed::feed(policy.as_ref(), boot.wired.as_ref());

    let session = session(&config.state_dir)?;
    let mtu = dataplane.mtu();
    let mesh = Mesh::start(mesh_config(&config, &boot, identity.clone(), session, &underlay, mtu))?;
    let encrypting = wireguard::Encrypting::start(&config, &mesh, identity, session)?;
    let net: Arc<dyn PeerNet> = Arc::new(mesh.clone());

    if boot.claim.is_some_and(|claim| !claim.is_fresh()) {
        // Something took long: another node may have taken over the founding.
        mesh.shutdown().await;
        return Ok(End::Renewal);
    }
    let founding = boot.founding.unwrap_or_else(|| {
        founding::founding(
            &config.ipalloc_init,
            &config.peers,
            underlay.first().copied(),
            &dataplane.addresses(),
            &config.node_name,
            config.mesh_port,
        )
    });
    let consensus = start_consensus(&config, &mesh, session, founding).await?;
    let ledger = consensus.ledger();
    let (ipam, found) = open_leases(&config, me, &ledger).await?;
    let registry: Arc<dyn Registry> = Arc::new(LedgerRegistry(consensus.clone()));
    let promises = PendingTransfers::open(&config.state_dir.join("promises.json"))?;
    let donations = Donations::new(Arc::clone(&ipam), Arc::clone(&registry), promises);

    let app = Arc::new(App {
        health: super::NodeHealth {
            conditions: Mutex::default(),
            said: Mutex::default(),
            findings: crate::conditions::history::Findings::open(&config.run_dir),
            undecided: Mutex::default(),
            watching: crate::ui::Watching::default(),
            diagnoses: crate::diagnose::Sessions::default(),
        },
        overlay: super::Overlay::new(&config, underlay),
        life: super::Life {
            started: Instant::now(),
            recovered: AtomicBool::new(false),
            renewal: tokio::sync::watch::Sender::new(None),
        },
        me,
        mesh: mesh.clone(),
        consensus: consensus.clone(),
        dataplane,
        encrypting,
        policy,
        ipam: Arc::clone(&ipam),
        registry: Arc::clone(&registry),
        feed,
        kubernetes: boot.wired,
        before,
        config,
    });
    app.condition(Reason::CommentAsKey, crate::conditions::settings::comment_as_key(&boot.keys));
    answer_others(&mesh, Arc::downgrade(&app) as Weak<dyn Asked>);
    let guard = identity_guard(&app.config, &mesh, consensus, Arc::clone(&ipam), &ledger, &found);
    guard.close(me);
    takeover::before_all(&app).await?;
    sweep::recover(&app, &found).await?;
    // Before the first ADD, so that it can be told from the pods of an earlier life.
    app.publish_policy();
    // Not before every lease is known: what is given away must be free.
    let donor: Arc<dyn Service> = donations.clone();
    mesh.register(Donations::KINDS, &donor);
    remote_pod_lookup::serve(&app);
    crate::diagnose::serve(&app);

    let mut tasks = JoinSet::new();
    match app.before.clone() {
        None => spawn_in(&mut tasks, Supplier::new(ipam, registry, net).run()),
        Some(before) => spawn_in(&mut tasks, takeover::follow(Arc::clone(&app), before)),
    };
    spawn_in(&mut tasks, donations.run());
    spawn_tasks(&mut tasks, &app, guard, hold, &token);
    http::serve(&mut tasks, &app, local.serve()?, token);
    tracing::info!(node = %me, http = %app.config.http_addr, "agent is up");

    let ended = tokio::select! {
        () = stop.wait() => Ok(End::Asked),
        () = restart::needed(&app) => Ok(End::Renewal),
        // They run for ever. Without one of them the node would only look alive.
        Some(ended) = tasks.join_next() => Err(ended),
    };
    tracing::info!("stopping; the data plane stays as it is");
    tasks.abort_all();
    app.keep_policy();
    shut_down(Some(&app.consensus), Some(&app.mesh)).await;
    match ended {
        Ok(end) => Ok(end),
        Err(Ok(())) => bail!("a task of the agent ended; the log above says which"),
        Err(Err(e)) => bail!("a task of the agent failed: {e}; please report this"),
    }
}

/// Tells other nodes from now on how this one is, and how far on the way from another network.
pub(crate) fn answer_others(mesh: &MeshHandle, here: Weak<dyn Asked>) {
    cluster_status::serve(mesh, Weak::clone(&here));
    steering::serve(mesh, here);
}

/// For another machine that runs as this node.
pub(crate) fn identity_guard(
    config: &Config,
    mesh: &MeshHandle,
    consensus: ConsensusHandle,
    ipam: Arc<IpamService>,
    ledger: &Ledger,
    found: &Found,
) -> duplicate::Guard {
    let rest = Duration::from_millis(ledger.quarantine_ms());
    duplicate::Guard {
        node_name: config.node_name.clone(),
        state_dir: config.state_dir.clone(),
        mesh: Arc::new(mesh.clone()),
        consensus,
        ipam,
        was_off: sweep::was_off(&config.run_dir, rest, found.intact),
    }
}

/// Takes this node's seat, and follows the ledger.
pub(crate) async fn start_consensus(
    config: &Config,
    mesh: &MeshHandle,
    session: u64,
    founding: Founding,
) -> Result<ConsensusHandle> {
    let net: Arc<dyn PeerNet> = Arc::new(mesh.clone());
    let (consensus, service) =
        Consensus::start(consensus_config(config, mesh.me(), session, founding), net).await?;
    seat::take(&config.state_dir)?;
    mesh.register(consensus::KINDS, &service);
    wire_heads(mesh, &consensus);
    // After the cluster, which decides whether ranges matter.
    let ledger = consensus.ledger();
    let founded = ledger.cluster().is_some();
    let ranges = if founded { ledger.ranges().to_vec() } else { config.ranges.clone() };
    mesh.set_ranges(ranges, ledger.former_ranges().to_vec());
    Ok(consensus)
}

/// Makes the two directories, and refuses a `STATE_DIR` that this node or this version must not
/// use. The state of a cluster that this node has left is set aside.
fn open_state(config: &Config) -> Result<()> {
    make_dir(&config.state_dir, "STATE_DIR")?;
    make_dir(&config.run_dir, "RUN_DIR")?;
    state_format::admit(&config.state_dir)?;
    state_owner::admit(&config.state_dir, &config.node_name)?;
    let kept = archived_state::set_aside(&config.state_dir)
        .with_context(|| format!("cannot set aside what is in {}", config.state_dir.display()))?;
    if let Some(kept) = kept {
        tracing::warn!("starting anew; the state of the former cluster is in {}", kept.display());
    }
    Ok(())
}

fn dataplane_config(
    config: &Config,
    me: NodeId,
    boot: &Boot,
    before: Option<&takeover::Record>,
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
        enforces_policy: config.expect_npc && boot.wired.is_some(),
        fast_path: config.fast_path,
        lightweight: true,
        masquerade: config.masquerade,
        no_masquerade_cidrs: config.no_masquerade_cidrs.clone(),
        keeps_ports: config.masquerade_keeps_ports,
        before: before.map(takeover::Record::predecessor),
        run_dir: Some(config.run_dir.clone()),
    }
}

pub(crate) fn mesh_config(
    config: &Config,
    boot: &Boot,
    identity: Identity,
    session: u64,
    underlay: &[IpAddr],
    mtu: u32,
) -> MeshConfig {
    // The ledger of a node that was at work may have grown beyond `IPALLOC_RANGE`. Until it is
    // read, no peer is judged by ranges.
    let ranges = if was_at_work(config) { Vec::new() } else { config.ranges.clone() };
    let underlay = nat::announced(config, identity.node(), underlay);
    MeshConfig {
        bind: SocketAddr::from((Ipv6Addr::UNSPECIFIED, config.mesh_port)),
        identity,
        name: config.node_name.clone(),
        ranges,
        session,
        keys: accepted(&boot.keys),
        member_only_key: weft_config::member_only_key(&boot.keys).map(str::to_owned),
        targets: boot.targets.clone(),
        conn_limit: config.conn_limit,
        underlay,
        software: env!("CARGO_PKG_VERSION").to_owned(),
        mtu,
        quarantine: config.quarantine,
        duplicate: duplicate::recall(&config.state_dir),
        places: PeerBook::open(&config.state_dir).places(),
    }
}

fn consensus_config(
    config: &Config,
    me: NodeId,
    session: u64,
    founding: Founding,
) -> ConsensusConfig {
    ConsensusConfig {
        state_dir: config.state_dir.clone(),
        me,
        name: config.node_name.clone(),
        ranges: config.ranges.clone(),
        session,
        founding,
        quarantine: config.quarantine,
        voter_dead_after: VOTER_DEAD_AFTER,
        ask_first: true,
    }
}

/// The leases of an earlier life, as far as their journal tells them; [`sweep::recover`] adds what
/// only the kernel knows.
pub(crate) async fn open_leases(
    config: &Config,
    me: NodeId,
    ledger: &Ledger,
) -> Result<(Arc<IpamService>, Found)> {
    let (journal, mut found) = Journal::open(&config.run_dir.join(names::LEASES_FILE))?;
    if found.damaged > 0 {
        tracing::error!(
            lines = found.damaged,
            "lease store damaged; leases are rebuilt from the kernel"
        );
    }
    policy::let_rest(config, ledger, &mut found).await;
    let ipam = IpamService::new(me, config.lease_cooldown, journal, &found);
    if remove::was_asked(&config.state_dir) {
        ipam.wait_to_stay();
    }
    for own in own_address::wanted(config, takeover::record(config).as_ref()) {
        ipam.keep_for_node(own);
    }
    Ok((ipam, found))
}

/// Tasks that run as long as the agent, but for those that serve HTTP.
fn spawn_tasks(
    tasks: &mut JoinSet<()>,
    app: &Arc<App>,
    guard: duplicate::Guard,
    hold: underlay::Hold,
    token: &api::Token,
) {
    let mesh = app.mesh.clone();
    spawn_in(tasks, async move { mesh.ended().await });
    spawn_in(tasks, follow::run(Arc::clone(app)));
    let (net, here): (Arc<dyn PeerNet>, _) = (Arc::new(app.mesh.clone()), Arc::clone(app));
    let mtu = move || here.dataplane.mtu();
    spawn_in(tasks, publish_record::run(Arc::clone(&app.ipam), app.consensus.clone(), net, mtu));
    spawn_in(tasks, duplicate_identity::watch(Arc::clone(app), guard));
    spawn_in(tasks, own_address::hold(Arc::clone(app)));
    spawn_in(tasks, key_file::follow(Arc::clone(app)));
    spawn_in(tasks, underlay::watch(Arc::clone(app), hold));
    spawn_in(tasks, sweep::run(Arc::clone(app), token.clone()));
    spawn_in(tasks, wireguard::follow(Arc::clone(app)));
    spawn_in(tasks, wireguard::exchange(Arc::clone(app)));
    spawn_in(tasks, tunnel_checks::run(Arc::clone(app)));
    spawn_in(tasks, probing::run(Arc::clone(app)));
    spawn_in(tasks, detour::run(Arc::clone(app)));
    spawn_in(tasks, nat::run(Arc::clone(app)));
    spawn_in(tasks, installer::run(Arc::clone(app)));
    spawn_in(tasks, kubernetes::rounds(Arc::clone(app)));
    spawn_in(tasks, kubernetes::departures(Arc::clone(app)));
    spawn_in(tasks, kubernetes::missing_agents(Arc::clone(app)));
    spawn_in(tasks, kubernetes::tell(Arc::clone(app)));
    spawn_in(tasks, overlay::follow(Arc::clone(app)));
    spawn_in(tasks, crate::nodes::internal_ips::follow(Arc::clone(app)));
    spawn_in(tasks, status::watch_quorum(Arc::clone(app)));
    spawn_in(tasks, condition_log::run(Arc::clone(app)));
    spawn_in(tasks, slow_disk::watch(Arc::clone(app)));
    spawn_in(tasks, crate::ui::run(Arc::clone(app)));
    spawn_in(tasks, remote_pod_lookup::ask(Arc::clone(app)));
    spawn_in(tasks, policy_feed::run(Arc::clone(app)));
    spawn_in(tasks, policy_feed::keep(Arc::clone(app)));
    spawn_in(tasks, policy_feed::publish_problems(Arc::clone(app)));
}

/// Consensus ends first: while it stops, it still needs the mesh.
pub(crate) async fn shut_down(consensus: Option<&ConsensusHandle>, mesh: Option<&MeshHandle>) {
    const PATIENCE: Duration = Duration::from_secs(2);
    if let Some(consensus) = consensus {
        let _ = tokio::time::timeout(PATIENCE, consensus.shutdown()).await;
    }
    if let Some(mesh) = mesh {
        let _ = tokio::time::timeout(PATIENCE, mesh.shutdown()).await;
    }
}

fn wire_heads(mesh: &MeshHandle, consensus: &ConsensusHandle) {
    let from_mesh = consensus.clone();
    mesh.on_head(Box::new(move |node, head| from_mesh.on_head(node, head)));
    let to_mesh = mesh.clone();
    consensus.on_head_changed(move |head| {
        to_mesh.set_ledger_head(head);
        to_mesh.set_cluster(head.cluster);
    });
}

/// SIGTERM and SIGINT.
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
    fn as_many_files_as_the_host_allows() {
        let (_, most) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        setrlimit(Resource::RLIMIT_NOFILE, most - 1, most).unwrap();
        raise_file_limit();
        assert_eq!(getrlimit(Resource::RLIMIT_NOFILE).unwrap(), (most, most));
    }

    #[test]
    fn a_node_of_kubernetes_does_not_go_on_without_it() {
        let dir = TempDir::new();
        let check = |kubernetes| {
            let env = [("STATE_DIR", dir.to_str().unwrap()), ("KUBERNETES", kubernetes)];
            check_kubernetes(&Config::parse(&MapEnv::new(env), &Flags::new()).unwrap())
        };
        check("auto").unwrap();
        fs::write(dir.join(cache::FILE), "{}").unwrap();
        let said = check("auto").unwrap_err().to_string();
        assert!(said.contains("DaemonSet") && said.contains("KUBERNETES=off"), "{said}");
        check("off").unwrap();
    }
}
