//! NAT traversal, with `ENCRYPTION`: detects whether this node is behind NAT, and locates peers
//! that are.
//!
//! A node behind NAT adds a virtual address to its record, which replaces its real one in routes
//! and tunnels. `docs/design/nat.md` explains the design.

mod search;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use rand::seq::SliceRandom;
use weft_config::Config;
use weft_dataplane::wireguard::Endpoint;
use weft_host::{aligned_timer, files, lock, machine};
use weft_mesh::nat::Link;
use weft_mesh::net::{BoxFuture, PeerNet, Service};
use weft_proto::frame::{Frame, Message};
use weft_proto::id::NodeId;
use weft_proto::names::virtual_address;
use weft_proto::settings::EncryptionMode;
use weft_proto::wire::v1::{EndpointQuery, Endpoints, Failure};

use crate::daemon::App;
use search::EndpointSearch;

/// Exists in `STATE_DIR` while this node is behind NAT, so that its tunnels survive a restart.
const NAT_MARKER_FILE: &str = "behind-nat";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of neighbors (witnesses) that are queried for the endpoints of peers.
const MAX_WITNESSES: usize = 3;
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// The WireGuard endpoints to try for peers behind NAT.
pub(crate) type EndpointGuesses = BTreeMap<NodeId, Endpoint>;

/// Returns the addresses for this node's first gossip record.
pub(crate) fn initial_addresses(config: &Config, me: NodeId, underlay: &[IpAddr]) -> Vec<IpAddr> {
    let is_behind =
        supports_nat_traversal(config, underlay) && config.state_dir.join(NAT_MARKER_FILE).exists();
    underlay.iter().copied().chain(is_behind.then(|| virtual_address(&me.0))).collect()
}

fn supports_nat_traversal(config: &Config, underlay: &[IpAddr]) -> bool {
    config.encryption != EncryptionMode::Off && underlay.first().is_some_and(IpAddr::is_ipv4)
}

impl App {
    /// Returns the address that represents this node in the tunnels, if it is behind NAT.
    pub(crate) fn virtual_address(&self) -> Option<IpAddr> {
        self.mesh.view().is_behind_nat(self.me).then(|| virtual_address(&self.me.0))
    }
}

/// Runs NAT detection and endpoint discovery. Never returns.
pub(crate) async fn run(app: Arc<App>) {
    if !supports_nat_traversal(&app.config, &app.overlay.underlay) {
        set_nat_marker(&app.config.state_dir, false).await;
    }
    if app.config.encryption == EncryptionMode::Off {
        return std::future::pending().await;
    }
    let service: Arc<dyn Service> = Arc::new(WitnessService(Arc::downgrade(&app)));
    app.mesh.register(&[EndpointQuery::KIND], &service);
    tokio::join!(detect(&app), locate(&app));
}

async fn set_nat_marker(state_dir: &Path, is_behind: bool) {
    let path = state_dir.join(NAT_MARKER_FILE);
    if path.exists() == is_behind {
        return;
    }
    let change =
        move || if is_behind { files::replace(&path, b"", 0o600) } else { files::remove(&path) };
    if let Ok(Err(error)) = machine::blocking(change).await {
        tracing::warn!(
            "cannot write STATE_DIR/{NAT_MARKER_FILE}, so a restart will interrupt tunnels: {error}"
        );
    }
}

/// Returns once this node is known to be behind NAT, or cannot be. A translated address alone is
/// not proof: the node may still be reachable at its own address.
async fn detect(app: &App) {
    let mut reached_by = BTreeSet::new();
    while supports_nat_traversal(&app.config, &app.overlay.underlay)
        && app.virtual_address().is_none()
    {
        aligned_timer::wait(POLL_INTERVAL).await;
        let own = [app.dataplane.addresses(), app.overlay.underlay.clone()].concat();
        let mut links = app.mesh.direct_links();
        links.shuffle(&mut rand::rng());
        let translated =
            |link: &&Link| link.observed.is_ipv4() && !own.contains(&link.observed.ip());
        let Some(link) = links.iter().filter(translated).find(|it| !reached_by.contains(&it.node))
        else {
            continue;
        };
        match app.mesh.is_reachable_from(link.node).await {
            Some(true) => {
                if reached_by.is_empty() {
                    let seen_at = link.observed.ip();
                    tracing::info!(%seen_at, "peers see this node at a translated address, but can reach it at its \
                         own address");
                }
                reached_by.insert(link.node);
            }
            Some(false) => {
                set_nat_marker(&app.config.state_dir, true).await;
                let address = virtual_address(&app.me.0);
                app.mesh.update_record(Box::new(move |record| record.underlay.push(address)));
                let (seen_at, by) = (link.observed.ip(), app.mesh.view().name_of(link.node));
                tracing::info!(%seen_at, %by, %address, "this node is behind NAT; using a virtual address");
                return;
            }
            None => {}
        }
    }
}

/// Searches for the endpoints of peers behind NAT whose tunnels do not work.
async fn locate(app: &App) {
    let mut search = EndpointSearch::default();
    loop {
        aligned_timer::wait(POLL_INTERVAL).await;
        let Some(report) = app.encryption.report().filter(|report| !report.roaming.is_empty())
        else {
            continue;
        };
        let (view, links) = (app.mesh.view(), app.mesh.direct_links());
        let (lost, detours) = (app.lost_peers(&view), lock(&app.overlay.routes).detours.clone());
        let fails = |node: NodeId| {
            let works = report.live.contains(&node) && detours.via(node).is_none();
            view.is_alive(node) && (!works || lost.contains_key(&node))
        };
        let nodes = search.update(Instant::now(), &report.roaming, fails);
        if !nodes.is_empty() {
            let mut witnesses: Vec<_> =
                links.iter().filter(|it| report.live.contains(&it.node)).collect();
            witnesses.shuffle(&mut rand::rng());
            // Witnesses at this site see the same endpoints as this node, so they come last.
            let (inside, outside): (Vec<&Link>, Vec<_>) = witnesses
                .into_iter()
                .partition(|link| app.overlay.underlay.contains(&link.observed.ip()));
            let queried = outside.iter().chain(&inside).take(MAX_WITNESSES);
            let responses =
                join_all(queried.map(|link| query_endpoints(app, link.node, &nodes))).await;
            search.record_responses(
                Instant::now(),
                &nodes,
                &responses.into_iter().flatten().flatten().collect::<Vec<_>>(),
            );
        }
        let known = |node: NodeId| {
            let (_, port) = app.encryption.key_of(node)?;
            let record = &view.members.get(&node)?.record;
            // A peer is reachable at an address that this node dialed, or that is its own.
            let reached = |it: &&Link| it.outbound || record.underlay.contains(&it.remote.ip());
            let link =
                links.iter().filter(|it| it.node == node && it.remote.is_ipv4()).find(reached);
            let own = SocketAddr::new(record.real_addresses().next()?, port);
            Some((link.map(|link| SocketAddr::new(link.remote.ip(), port)), own))
        };
        app.encryption.set_endpoint_guesses(search.guesses(Instant::now(), known));
    }
}

async fn query_endpoints(
    app: &App,
    witness: NodeId,
    nodes: &[NodeId],
) -> Option<Vec<(NodeId, SocketAddr)>> {
    let request = Frame::new(&EndpointQuery { nodes: nodes.to_vec() }).ok()?;
    let response = app.mesh.call(witness, request, QUERY_TIMEOUT).await.ok()?;
    response.decode::<Endpoints>().ok().map(|response| response.found)
}

/// Reports to peers the endpoints at which this node sees nodes behind NAT. The reference is weak
/// because the agent owns the mesh, which owns this service.
struct WitnessService(Weak<App>);

impl Service for WitnessService {
    fn handle(&self, _: NodeId, frame: Frame) -> BoxFuture<'_, Result<Option<Frame>, Failure>> {
        Box::pin(async move {
            let request: EndpointQuery = frame.decode()?;
            let Some(app) = self.0.upgrade() else { return Ok(None) };
            let report = app.encryption.report().unwrap_or_default();
            let detours = lock(&app.overlay.routes).detours.clone();
            // The endpoint of a failing tunnel is itself only a guess.
            let works =
                |node: &&NodeId| report.live.contains(node) && detours.via(**node).is_none();
            let nodes = request.nodes.iter().take(EndpointQuery::MAX_NODES).filter(works);
            let found = nodes.filter_map(|node| Some((*node, report.roaming.get(node)?.endpoint?)));
            Ok(Some(Frame::new(&Endpoints { found: found.collect() })?))
        })
    }
}
