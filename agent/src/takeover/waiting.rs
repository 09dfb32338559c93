//! A node whose pods have another network, and where weft is only to say what it would do. It starts
//! nothing that touches them, but is in touch with the other nodes: they can ask it how far it is, and
//! to go on. If it was in the cluster before, as after `agent takeover --undo`, it goes on voting: else
//! the last nodes to go back would find no majority.

use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::task::JoinSet;
use weft_proto::api::{Condition, Health};
use weft_proto::settings::Takeover;

use super::{Blocked, begin, restore, wish};
use crate::api::Token;
use crate::daemon::listeners::Listeners;
use crate::daemon::restart;
use crate::daemon::start::{
    answer_others, identity_guard, mesh_config, open_leases, shut_down, start_consensus,
    was_at_work,
};
use crate::daemon::starting_backend::{StartingBackend, StartingServer, Waits};
use crate::kubernetes::{self, Boot};
use crate::nodes::ask::Asked;
use crate::nodes::peers::PeerBook;
use weft_cluster::consensus::Founding;
use weft_cluster::identity::session;
use weft_config::Config;
use weft_host::lock;
use weft_host::machine::{self, spawn_in};
use weft_kube::{Kube, contacts};
use weft_mesh::net::PeerNet;
use weft_mesh::{Identity, Mesh, MeshHandle};

/// Between two looks at the other network.
const LOOK: Duration = Duration::from_secs(3);
/// Between two looks for other nodes, as long as there are none.
const ALONE: Duration = Duration::from_secs(10);

/// Why this node is not to start yet, where it is to wait for that. Without Kubernetes an agent ends
/// instead, unless `TAKEOVER=wait` says that somebody will ask it to go on.
pub(crate) fn reason(config: &Config, kubernetes: bool) -> Option<Condition> {
    if !(kubernetes || wish::variable(config) == Takeover::Wait) {
        return None;
    }
    if kubernetes && kubernetes::forbidden(config).is_some() {
        return None;
    }
    why(config)
}

fn why(config: &Config) -> Option<Condition> {
    begin(config).err()?.downcast().ok().map(|Blocked(condition)| condition)
}

/// Waits until it is asked to go on, or the other network is gone: the agent starts anew then. `false` if
/// it was asked to stop.
pub(crate) async fn run(
    config: Config,
    identity: Identity,
    kube: Option<Kube>,
    reason: Condition,
    (local, token): (&Listeners, &Token),
    stop: impl Future<Output = ()>,
) -> Result<bool> {
    tracing::warn!("{}; {}", reason.message, reason.hint);
    let waits = Waits::default();
    lock(&waits).push(reason);
    let backend = StartingBackend::new(&config, identity.node(), kube, waits);
    let server = StartingServer::open(backend, local, token)?;
    let here = Arc::clone(&server.backend);
    let mut tasks = JoinSet::new();
    let meeting = Arc::clone(&here);
    spawn_in(&mut tasks, async move {
        if let Err(error) = meet(&meeting, identity).await {
            // What is in the way of a takeover may also be in that of the mesh, as a port.
            tracing::warn!("other nodes cannot ask this one how far it is: {error:#}");
        }
    });
    let looking = Arc::clone(&here);
    spawn_in(&mut tasks, async move { watch_old_network(&looking).await });
    let goes_on = tokio::select! {
        () = stop => false,
        () = restart::wanted(&here.renewal, here.started) => true,
    };
    tasks.shutdown().await;
    server.close().await;
    shut_down(here.consensus.get(), here.mesh.get()).await;
    Ok(goes_on)
}

/// Follows what the other network does.
async fn watch_old_network(here: &StartingBackend) {
    loop {
        tokio::time::sleep(LOOK).await;
        let config = here.settings().clone();
        let check = move || {
            if let Err(error) = restore::prune_host_ports(&config) {
                tracing::warn!("cannot remove the host ports of deleted pods: {error:#}");
            }
            why(&config)
        };
        match machine::blocking(check).await {
            Ok(Some(reason)) => {
                if let Some(first) = lock(&here.waits).first_mut() {
                    *first = reason;
                }
            }
            Ok(None) => {
                here.start_anew("nothing is in the way any more".to_owned());
                return std::future::pending().await;
            }
            Err(error) => tracing::warn!("the other network was not looked at: {error}"),
        }
    }
}

/// Gets in touch with the other nodes, and stays so.
async fn meet(here: &Arc<StartingBackend>, identity: Identity) -> Result<()> {
    let (config, me) = (here.settings(), identity.node());
    // One that keeps it from the mesh does not keep pods from their network.
    let show = |problem: Option<Condition>| {
        let mut waits = lock(&here.waits);
        waits.truncate(1);
        waits.extend(problem.map(|it| Condition { health: Health::Degraded, ..it }));
    };
    let boot = match here.kube() {
        None => Boot::plain(config),
        Some(kube) => kubernetes::outside(config, me, kube.clone(), show).await?,
    };
    let session = session(&config.state_dir)?;
    let mtu = config.mtu.unwrap_or_default();
    let mesh = Mesh::start(mesh_config(config, &boot, identity, session, &boot.underlay, mtu))?;
    answer_others(&mesh, Arc::downgrade(here) as Weak<dyn Asked>);
    let _ = here.mesh.set(mesh.clone());
    let stay = async {
        if was_at_work(config) { vote(here, session).await } else { find_others(here).await }
    };
    tokio::select! {
        ended = stay => ended,
        () = remember(config, &mesh) => Ok(()),
        () = mesh.ended() => {
            here.start_anew("nobody is heard any more".to_owned());
            std::future::pending().await
        }
    }
}

/// Looks for other nodes as long as there are none.
async fn find_others(here: &StartingBackend) -> Result<()> {
    let (Some(kube), Some(mesh)) = (here.kube(), here.mesh()) else {
        return std::future::pending().await;
    };
    loop {
        tokio::time::sleep(ALONE).await;
        let view = mesh.view();
        let alone = !view.members.keys().any(|node| *node != mesh.me() && view.is_alive(*node));
        if alone && let Ok((found, _)) = kube.ask_nodes().await {
            let port = here.settings().mesh_port;
            let found: Vec<_> = found.iter().map(|at| contacts::target(at, port)).collect();
            mesh.connect(&found, false).map_err(anyhow::Error::msg)?;
        }
    }
}

/// Notes where the others are. The next life of the agent calls them: those that still wait would take it
/// for gone.
async fn remember(config: &Config, mesh: &MeshHandle) {
    let (mut views, mut book) = (mesh.watch(), PeerBook::open(&config.state_dir));
    loop {
        let view = Arc::clone(&views.borrow_and_update());
        if book.learn(&view, mesh.me()) {
            let book = book.clone();
            if let Ok(Err(error)) = machine::blocking(move || book.store()).await {
                tracing::warn!("STATE_DIR cannot be written: {error}");
            }
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        if views.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

/// Keeps the seat that this node has among the voters, and follows the ledger.
async fn vote(here: &StartingBackend, session: u64) -> Result<()> {
    let (config, mesh) = (here.settings(), here.mesh().context("there is no mesh")?);
    let me = mesh.me();
    let consensus = start_consensus(config, mesh, session, Founding::Observer).await?;
    let _ = here.consensus.set(consensus.clone());
    let ledger = consensus.ledger();
    let (ipam, found) = open_leases(config, me, &ledger).await?;
    let guard = identity_guard(config, mesh, consensus, ipam, &ledger, &found);
    guard.close(me);
    guard.run(|_| {}).await;
    Ok(())
}
