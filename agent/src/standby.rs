//! Standby mode, for a node whose pods are on another CNI plugin and on which weft only reports
//! what it would do.
//!
//! The agent starts nothing that affects the pods, but joins the mesh, so that other nodes can
//! query its progress and ask it to migrate. If it was a cluster member before, as after `agent
//! takeover --undo`, it keeps voting. Otherwise the last nodes to undo would have no quorum.

use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::task::JoinSet;
use weft_api::Token;
use weft_cluster::consensus::BootstrapMode;
use weft_cluster::identity::node_key::has_raft_log;
use weft_cluster::identity::session;
use weft_config::Config;
use weft_controller::BootParams;
use weft_health::startup::StartupConditions;
use weft_host::lock;
use weft_host::machine::{self, spawn_in};
use weft_kube::{Kube, contacts};
use weft_mesh::net::PeerNet;
use weft_mesh::{Identity, Mesh, MeshHandle};
use weft_overlay::peers::PeerCache;
use weft_overlay::query::MeshAgent;
use weft_proto::api::{Condition, Health};

use crate::components::{
    identity_guard, mesh_config, open_leases, serve_peer_queries, shut_down, start_consensus,
};
use crate::listeners::Listeners;
use crate::migration::{self, PreviousCni};
use crate::starting_backend::{StartingBackend, StartingServer};

/// Interval at which an agent in standby checks whether the previous CNI plugin still blocks its
/// startup.
const OLD_NETWORK_POLL_INTERVAL: Duration = Duration::from_secs(3);
/// Interval between searches for peers while this node has none.
const PEER_DISCOVERY_INTERVAL: Duration = Duration::from_secs(10);

/// Waits until the node is asked to migrate or the old network is gone, and returns `true` so that
/// the agent restarts. Returns `false` if the agent was asked to stop.
pub(crate) async fn run(
    config: Config,
    identity: Identity,
    kube: Option<Kube>,
    reason: Condition,
    (local, token): (&Listeners, &Token),
    stop: impl Future<Output = ()>,
) -> Result<bool> {
    tracing::warn!("{}; {}", reason.message, reason.hint);
    let waits = StartupConditions::default();
    lock(&waits).push(reason);
    let backend = StartingBackend::new(&config, identity.node(), kube, waits);
    let server = StartingServer::open(backend, local, token)?;
    let agent = Arc::clone(&server.backend);
    let mut tasks = JoinSet::new();
    let for_mesh = Arc::clone(&agent);
    spawn_in(&mut tasks, async move {
        if let Err(error) = join_mesh(&for_mesh, identity).await {
            // An obstacle to the takeover, such as a port in use, may also prevent the mesh from
            // starting.
            tracing::warn!("other nodes cannot query this node's takeover progress: {error:#}");
        }
    });
    let for_watch = Arc::clone(&agent);
    spawn_in(&mut tasks, async move { watch_old_network(&for_watch).await });
    let should_restart = tokio::select! {
        () = stop => false,
        () = agent.restart.wait(agent.started) => true,
    };
    tasks.shutdown().await;
    server.close().await;
    shut_down(agent.consensus.get(), agent.mesh.get()).await;
    Ok(should_restart)
}

/// Polls the old network, and restarts the agent once nothing blocks startup.
async fn watch_old_network(agent: &StartingBackend) {
    loop {
        tokio::time::sleep(OLD_NETWORK_POLL_INTERVAL).await;
        let config = agent.settings().clone();
        let check = move || migration::check_in_standby(&config);
        match machine::blocking(check).await {
            Ok(Some(reason)) => {
                if let Some(first) = lock(&agent.waits).first_mut() {
                    *first = reason;
                }
            }
            Ok(None) => {
                agent.request_restart("nothing blocks startup anymore".to_owned());
                return std::future::pending().await;
            }
            Err(error) => tracing::warn!("cannot check the old network: {error}"),
        }
    }
}

/// Joins the mesh and stays connected.
async fn join_mesh(agent: &Arc<StartingBackend>, identity: Identity) -> Result<()> {
    let (config, me) = (agent.settings(), identity.node());
    // A problem with joining the mesh does not affect the pods, so it only degrades the node.
    let show = |problem: Option<Condition>| {
        let mut waits = lock(&agent.waits);
        waits.truncate(1);
        waits.extend(problem.map(|it| Condition { health: Health::Degraded, ..it }));
    };
    let boot = match agent.kube() {
        None => BootParams::from_config(config),
        Some(kube) => weft_controller::boot_as_observer(config, me, kube.clone(), show).await?,
    };
    let session = session(&config.state_dir)?;
    let mtu = config.mtu.unwrap_or_default();
    let mesh = Mesh::start(mesh_config(config, &boot, identity, session, &boot.underlay, mtu))?;
    serve_peer_queries(&mesh, Arc::downgrade(agent) as Weak<dyn MeshAgent>);
    mesh.finish_registration();
    let _ = agent.mesh.set(mesh.clone());
    let participate = async {
        if has_raft_log(&config.state_dir) {
            run_consensus(agent, session).await
        } else {
            discover_peers(agent).await
        }
    };
    tokio::select! {
        result = participate => result,
        () = persist_peers(config, &mesh) => Ok(()),
        () = mesh.closed() => {
            agent.request_restart("the mesh has stopped".to_owned());
            std::future::pending().await
        }
    }
}

/// Searches the Nodes for peers whenever this node has none.
async fn discover_peers(agent: &StartingBackend) -> Result<()> {
    let (Some(kube), Some(mesh)) = (agent.kube(), agent.mesh()) else {
        return std::future::pending().await;
    };
    loop {
        tokio::time::sleep(PEER_DISCOVERY_INTERVAL).await;
        let view = mesh.view();
        let isolated = !view.members.keys().any(|node| *node != mesh.me() && view.is_alive(*node));
        if isolated && let Ok((found, _)) = kube.discover_contacts().await {
            let port = agent.settings().mesh_port;
            let found: Vec<_> = found.iter().map(|at| contacts::target(at, port)).collect();
            mesh.connect(&found, false).map_err(anyhow::Error::msg)?;
        }
    }
}

/// Persists the peers' addresses so that the next run dials them. Otherwise, peers that are still
/// in standby would consider this node gone.
async fn persist_peers(config: &Config, mesh: &MeshHandle) {
    let (mut views, mut peer_store) = (mesh.watch(), PeerCache::open(&config.state_dir));
    loop {
        let view = Arc::clone(&views.borrow_and_update());
        if peer_store.update(&view, mesh.me()) {
            let peer_store = peer_store.clone();
            if let Ok(Err(error)) = machine::blocking(move || peer_store.store()).await {
                tracing::warn!("STATE_DIR cannot be written: {error}");
            }
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        if views.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

/// Keeps this node taking part in Raft and following the ledger while its agent is in standby.
async fn run_consensus(agent: &StartingBackend, session: u64) -> Result<()> {
    let (config, mesh) = (agent.settings(), agent.mesh().context("there is no mesh")?);
    let me = mesh.me();
    // No controller runs here that could confirm a ledger.
    let consensus = start_consensus(config, mesh, session, BootstrapMode::Observer, false).await?;
    let _ = agent.consensus.set(consensus.clone());
    let ledger = consensus.ledger();
    let (ipam, found) = open_leases(config, me, &ledger, &PreviousCni::read(config)).await?;
    let guard = identity_guard(config, mesh, consensus, ipam, &ledger, &found);
    guard.suspend_until_verified(me);
    guard.run(|_| {}).await;
    Ok(())
}
