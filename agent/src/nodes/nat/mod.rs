//! Nodes behind NAT, with `ENCRYPTION`: whether this one is, and where the others are.
//!
//! Such a node adds a virtual address to its record, which takes the place of its own in routes and
//! tunnels. `docs/design/nat.md` has the reasons.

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
use weft_proto::wire::v1::{EndpointAsk, Endpoints, Failure};

use crate::daemon::App;
use search::Search;

/// In STATE_DIR while this node is behind NAT: after a restart its tunnels must stay as they are.
const FILE: &str = "behind-nat";
const TICK: Duration = Duration::from_secs(1);
/// Neighbours that are asked where others are, and how long each may take.
const WITNESSES: usize = 3;
const PATIENCE: Duration = Duration::from_secs(1);

/// Where the encrypted packets of peers behind NAT are to go.
pub(crate) type Guesses = BTreeMap<NodeId, Endpoint>;

/// The addresses for this node's first record.
pub(crate) fn announced(config: &Config, me: NodeId, underlay: &[IpAddr]) -> Vec<IpAddr> {
    let is_behind = can_be_behind(config, underlay) && config.state_dir.join(FILE).exists();
    underlay.iter().copied().chain(is_behind.then(|| virtual_address(&me.0))).collect()
}

fn can_be_behind(config: &Config, underlay: &[IpAddr]) -> bool {
    config.encryption != EncryptionMode::Off && underlay.first().is_some_and(IpAddr::is_ipv4)
}

impl App {
    /// What stands for this node in the tunnels, if it is behind NAT.
    pub(crate) fn virtual_address(&self) -> Option<IpAddr> {
        self.mesh.view().is_behind_nat(self.me).then(|| virtual_address(&self.me.0))
    }
}

/// For ever.
pub(crate) async fn run(app: Arc<App>) {
    if !can_be_behind(&app.config, &app.overlay.underlay) {
        remember(&app.config.state_dir, false).await;
    }
    if app.config.encryption == EncryptionMode::Off {
        return std::future::pending().await;
    }
    let service: Arc<dyn Service> = Arc::new(Witness(Arc::downgrade(&app)));
    app.mesh.register(&[EndpointAsk::KIND], &service);
    tokio::join!(detect(&app), locate(&app));
}

async fn remember(state_dir: &Path, is_behind: bool) {
    let path = state_dir.join(FILE);
    if path.exists() == is_behind {
        return;
    }
    let change =
        move || if is_behind { files::replace(&path, b"", 0o600) } else { files::remove(&path) };
    if let Ok(Err(error)) = machine::blocking(change).await {
        tracing::warn!(
            "cannot write STATE_DIR/{FILE}, so a restart will interrupt tunnels: {error}"
        );
    }
}

/// Ends when this node is known to be behind NAT, or cannot be. A translated address alone does not
/// tell: the node may be reached at its own all the same.
async fn detect(app: &App) {
    let mut reached_by = BTreeSet::new();
    while can_be_behind(&app.config, &app.overlay.underlay) && app.virtual_address().is_none() {
        aligned_timer::wait(TICK).await;
        let own = [app.dataplane.addresses(), app.overlay.underlay.clone()].concat();
        let mut links = app.mesh.links();
        links.shuffle(&mut rand::rng());
        let translated =
            |link: &&Link| link.observed.is_ipv4() && !own.contains(&link.observed.ip());
        let Some(link) = links.iter().filter(translated).find(|it| !reached_by.contains(&it.node))
        else {
            continue;
        };
        match app.mesh.is_reached_by(link.node).await {
            Some(true) => {
                if reached_by.is_empty() {
                    let seen_at = link.observed.ip();
                    tracing::info!(%seen_at, "this node is seen elsewhere, but reached at its own address");
                }
                reached_by.insert(link.node);
            }
            Some(false) => {
                remember(&app.config.state_dir, true).await;
                let address = virtual_address(&app.me.0);
                app.mesh.update_record(Box::new(move |record| record.underlay.push(address)));
                let (seen_at, by) = (link.observed.ip(), app.mesh.view().name_of(link.node));
                tracing::info!(%seen_at, %by, %address, "this node is behind NAT, and takes a virtual address");
                return;
            }
            None => {}
        }
    }
}

/// Looks for the peers behind NAT whose tunnels do not work.
async fn locate(app: &App) {
    let mut search = Search::default();
    loop {
        aligned_timer::wait(TICK).await;
        let Some(told) = app.encrypting.report().filter(|told| !told.roaming.is_empty()) else {
            continue;
        };
        let (view, links) = (app.mesh.view(), app.mesh.links());
        let (lost, detours) = (app.lost_peers(&view), lock(&app.overlay.routes).detours.clone());
        let fails = |node: NodeId| {
            let works = told.live.contains(&node) && detours.via(node).is_none();
            view.is_alive(node) && (!works || lost.contains_key(&node))
        };
        let nodes = search.note(Instant::now(), &told.roaming, fails);
        if !nodes.is_empty() {
            let mut witnesses: Vec<_> =
                links.iter().filter(|it| told.live.contains(&it.node)).collect();
            witnesses.shuffle(&mut rand::rng());
            // Those of this site see what this node sees.
            let (inside, outside): (Vec<&Link>, Vec<_>) = witnesses
                .into_iter()
                .partition(|link| app.overlay.underlay.contains(&link.observed.ip()));
            let asked = outside.iter().chain(&inside).take(WITNESSES);
            let answers = join_all(asked.map(|link| ask(app, link.node, &nodes))).await;
            search.learn(
                Instant::now(),
                &nodes,
                &answers.into_iter().flatten().flatten().collect::<Vec<_>>(),
            );
        }
        let known = |node: NodeId| {
            let (_, port) = app.encrypting.key_of(node)?;
            let record = &view.members.get(&node)?.record;
            // Who has answered a call, or is seen at its own address, is reached there.
            let reached = |it: &&Link| it.outbound || record.underlay.contains(&it.remote.ip());
            let link =
                links.iter().filter(|it| it.node == node && it.remote.is_ipv4()).find(reached);
            let own = SocketAddr::new(record.real_addresses().next()?, port);
            Some((link.map(|link| SocketAddr::new(link.remote.ip(), port)), own))
        };
        app.encrypting.guess(search.guesses(Instant::now(), known));
    }
}

async fn ask(app: &App, witness: NodeId, nodes: &[NodeId]) -> Option<Vec<(NodeId, SocketAddr)>> {
    let question = Frame::new(&EndpointAsk { nodes: nodes.to_vec() }).ok()?;
    let answer = app.mesh.call(witness, question, PATIENCE).await.ok()?;
    answer.decode::<Endpoints>().ok().map(|answer| answer.found)
}

/// Tells others where this node sees those behind NAT. Weak: the mesh, which keeps this, is a part of
/// the agent.
struct Witness(Weak<App>);

impl Service for Witness {
    fn handle(&self, _: NodeId, frame: Frame) -> BoxFuture<'_, Result<Option<Frame>, Failure>> {
        Box::pin(async move {
            let asked: EndpointAsk = frame.decode()?;
            let Some(app) = self.0.upgrade() else { return Ok(None) };
            let told = app.encrypting.report().unwrap_or_default();
            let detours = lock(&app.overlay.routes).detours.clone();
            // Of a tunnel that fails, the endpoint is itself a guess.
            let works = |node: &&NodeId| told.live.contains(node) && detours.via(**node).is_none();
            let nodes = asked.nodes.iter().take(EndpointAsk::MOST).filter(works);
            let found = nodes.filter_map(|node| Some((*node, told.roaming.get(node)?.endpoint?)));
            Ok(Some(Frame::new(&Endpoints { found: found.collect() })?))
        })
    }
}
