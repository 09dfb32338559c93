//! Drives [`Paths`]: connects it to the clock, the kernel's traffic records, sockets and routes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, watch};
use weft_dataplane::{Traffic, TrafficReader};
use weft_host::collections::CollectTree;
use weft_host::{aligned_timer, lock, machine};
use weft_mesh::net::PeerNet;
use weft_proto::id::NodeId;
use weft_proto::names::PROBE_PORT;

use super::directory::Directory;
use super::paths::{Members, Paths, Probe, ROUND_INTERVAL};
use super::routes::Detours;
use super::socket::{TunnelSocket, port_index};
use super::sweep::PortSweeps;
use super::trial::Via;
use super::wire::Message;
use crate::daemon::App;
use crate::nodes::probe::{ReplyLimiter, udp_payload};

/// Rate limit on probe replies to one node: a trial (a comparison of paths) needs up to 142 per
/// second, and a port sweep 64.
const MAX_REPLIES_PER_SECOND: u32 = 256;

/// State that the detour task shares with the probe socket and the mesh.
pub(crate) struct DetourDriver {
    state: Mutex<State>,
    /// Signals a new suspect, or a new time for the next step.
    changed: Notify,
}

struct State {
    paths: Paths,
    sweeps: PortSweeps,
    directory: Directory,
    socket: TunnelSocket,
    vxlan_port: u16,
    reply_limiter: ReplyLimiter,
    /// Mesh addresses of the peers that are on a detour.
    mesh: BTreeMap<SocketAddr, NodeId>,
    sent: u64,
}

impl State {
    /// Sends `message` to a peer on the path `via`. A send error is treated like packet loss.
    fn send(&mut self, to: NodeId, via: Via, message: Message<'_>, large: bool) {
        let Some((envelope, next)) = self.directory.envelope(to, via) else { return };
        let mut content = message.encode();
        if large {
            let full = udp_payload(envelope.addresses.1, self.directory.mtu(to));
            content.resize(full.max(content.len()), 0);
        }
        let port = match message {
            Message::Request { nonce, .. } | Message::Reply(nonce) => port_index(nonce),
            Message::Mesh { .. } => 0,
        };
        if let Some(bytes) = envelope.wrap(&content) {
            let _ = self.socket.send(&bytes, SocketAddr::new(next, self.vxlan_port), port);
        }
    }

    /// Sends the probes that look for dead source ports. `losing` peers have lost a periodic probe.
    fn sweep_ports(&mut self, now: Duration, losing: &[NodeId]) {
        let Self { paths, sweeps, directory, .. } = self;
        paths.take_losses().iter().chain(losing).for_each(|node| sweeps.suspect(*node));
        let is_direct = |node| directory.is_alive(node) && paths.via(node).is_none();
        let next_peer = |last| directory.next_peer(last, is_direct);
        let probes = sweeps.tick(now, is_direct, next_peer, &mut rand::rng());
        let from = directory.me;
        for (to, nonce) in probes {
            self.sent += 1;
            let request = Message::Request { from, via: None, nonce, trial: false, lossy: false };
            self.send(to, None, request, false);
        }
    }

    fn update_mesh_addresses(&mut self) {
        let addresses = |node: &NodeId| {
            let node = *node;
            self.directory.mesh_addresses(node).map(move |address| (address, node))
        };
        self.mesh = self.paths.detours().keys().flat_map(addresses).collect_tree();
    }
}

impl DetourDriver {
    pub(crate) fn new(detours: &Detours, vxlan_port: u16) -> Arc<Self> {
        let state = State {
            paths: Paths::new(detours.relays().collect_tree()),
            sweeps: PortSweeps::default(),
            directory: Directory::default(),
            socket: TunnelSocket::default(),
            vxlan_port,
            reply_limiter: ReplyLimiter::new(MAX_REPLIES_PER_SECOND),
            mesh: BTreeMap::new(),
            sent: 0,
        };
        Arc::new(Self { state: Mutex::new(state), changed: Notify::new() })
    }

    /// Returns the number of probes sent since startup.
    pub(crate) fn sent(&self) -> u64 {
        lock(&self.state).sent
    }

    /// Returns the peers to which some source ports get no answer, with the number of those ports.
    pub(crate) fn dead_ports(&self) -> BTreeMap<NodeId, usize> {
        lock(&self.state).sweeps.dead_ports().clone()
    }

    /// Returns the peers whose direct path drops packets only in the direction from this node. See
    /// [`Paths::blocked_outbound`].
    pub(crate) fn blocked_outbound(&self, now: Duration) -> Vec<NodeId> {
        lock(&self.state).paths.blocked_outbound(now)
    }

    /// Sends a copy of a mesh packet over the detour to its destination, if there is one.
    fn copy_mesh_packet(&self, to: SocketAddr, packet: &[u8]) {
        let mut state = lock(&self.state);
        if let Some(node) = state.mesh.get(&to).copied() {
            let (from, via) = (state.directory.me, state.paths.via(node));
            state.send(node, via, Message::Mesh { from, ipv6: to.is_ipv6(), packet }, false);
        }
    }
}

/// Handles a message that arrived on the probe socket. Returns false if it is rejected.
pub(crate) fn receive(app: &App, source: SocketAddr, message: Message<'_>) -> bool {
    let (shared, now) = (&app.overlay.detour_driver, app.lifecycle.started.elapsed());
    let ledger = app.consensus.ledger();
    let mut state = lock(&shared.state);
    let is_from = |node| {
        source.port() == PROBE_PORT && state.directory.has_overlay_address(node, source.ip())
    };
    match message {
        // Do not reply, so that no peer takes a detour to a node that cannot take one back.
        Message::Request { via: Some(_), .. } if !app.detours_enabled() => false,
        Message::Request { from, via, nonce, trial, lossy } => {
            if !is_from(from) || !state.reply_limiter.allows(now, source, ledger.ranges()) {
                return false;
            }
            state.send(from, via, Message::Reply(nonce), false);
            if via.is_none() {
                state.paths.record_direct_request(now, from);
            }
            if trial && via.is_some() {
                state.paths.suspect(from, via);
                if lossy {
                    state.paths.join_trial(now, from);
                }
                shared.changed.notify_one();
            }
            true
        }
        Message::Reply(nonce) => {
            if state.sweeps.record_answer(nonce) {
                return true;
            }
            // Otherwise the task would still wake up at this probe's deadline.
            shared.changed.notify_one();
            state.paths.record_reply(now, nonce)
        }
        Message::Mesh { from, ipv6, packet } => {
            let address = state.directory.mesh_addresses(from).find(|it| it.is_ipv6() == ipv6);
            let Some(address) = address.filter(|_| is_from(from)) else { return false };
            drop(state);
            app.mesh.side_path().deliver(address, packet);
            true
        }
    }
}

/// Maintains a working path to every peer. Never returns.
pub(crate) async fn run(app: Arc<App>) {
    let shared = Arc::clone(&app.overlay.detour_driver);
    app.mesh.side_path().attach(Box::new(move |to, packet| shared.copy_mesh_packet(to, packet)));
    let (to_disk, changes) = watch::channel(Detours::default());
    tokio::join!(select_paths(&app, &to_disk), store(&app, changes));
}

async fn select_paths(app: &App, to_disk: &watch::Sender<Detours>) {
    let shared = &app.overlay.detour_driver;
    let (mut reader, mut next_round) = (None, Instant::now());
    loop {
        if Instant::now() >= next_round {
            let busy = run_round(app, &mut reader);
            next_round =
                aligned_timer::next(if busy { ROUND_INTERVAL } else { 2 * ROUND_INTERVAL });
        }
        let (next_step, relays) = step(app);
        if let Some(detours) = app.apply_relays(&relays) {
            lock(&shared.state).update_mesh_addresses();
            to_disk.send_replace(detours);
        }
        let wake = next_step.map_or(next_round, |at| next_round.min(app.lifecycle.started + at));
        let _ = tokio::time::timeout_at(wake.into(), shared.changed.notified()).await;
    }
}

/// Refreshes the peers and their traffic, and runs a probe round. Returns true if there is traffic.
fn run_round(app: &App, reader: &mut Option<TrafficReader>) -> bool {
    let (directory, enabled) = (Directory::snapshot(app), app.detours_enabled());
    let traffic = if enabled { read_traffic(reader, app) } else { Traffic::default() };
    let losing = app.peers_with_probe_loss();
    let ledger = app.consensus.ledger();
    let mut state = lock(&app.overlay.detour_driver.state);
    state.directory = directory;
    let State { paths, directory, .. } = &mut *state;
    // A ledger that has not been loaded yet has no members.
    let is_member = |node| ledger.cluster().is_none() || ledger.member(node).is_some();
    paths.retain(|node| enabled && is_member(node));
    let (busy, silent) = directory.active_peers(&traffic, paths);
    paths.run_round(app.lifecycle.started.elapsed(), &busy, directory, &mut rand::rng());
    if enabled {
        silent.iter().chain(&losing).for_each(|node| paths.suspect(*node, None));
    }
    state.sweep_ports(app.lifecycle.started.elapsed(), &losing);
    state.update_mesh_addresses();
    !busy.is_empty()
}

/// Reads which peers have traffic. If that fails, the periodic probes still detect a broken path,
/// only later.
fn read_traffic(reader: &mut Option<TrafficReader>, app: &App) -> Traffic {
    if reader.is_none() {
        *reader = TrafficReader::open().ok();
    }
    let traffic = reader.as_mut().map(|reader| reader.read(&app.overlay.underlay));
    traffic.and_then(Result::ok).unwrap_or_default()
}

/// Sends the probes that are due. Returns the time of the next step, and each detoured peer's
/// relay.
fn step(app: &App) -> (Option<Duration>, BTreeMap<NodeId, NodeId>) {
    let mut state = lock(&app.overlay.detour_driver.state);
    let State { paths, directory, .. } = &mut *state;
    let probes = paths.step(app.lifecycle.started.elapsed(), directory, &mut rand::rng());
    for Probe { to, via, nonce, large, trial, lossy } in probes {
        state.sent += 1;
        state.send(to, via, Message::Request { from: app.me, via, nonce, trial, lossy }, large);
    }
    (state.paths.next_step(), state.paths.detours().clone())
}

/// Persists the detours (the relay of each peer) in a separate task, so that a slow disk does not
/// delay probes.
async fn store(app: &App, mut changes: watch::Receiver<Detours>) {
    while changes.changed().await.is_ok() {
        let (detours, dir) = (changes.borrow_and_update().clone(), app.config.state_dir.clone());
        if let Ok(Err(error)) = machine::blocking(move || detours.store(&dir)).await {
            tracing::warn!("cannot save detours, so a restart would interrupt them: {error}");
        }
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
}

impl App {
    fn detours_enabled(&self) -> bool {
        self.config.detours && self.dataplane.supports_detours()
    }

    /// Passes `relays` to the data plane. Returns the detours if they have changed.
    fn apply_relays(&self, relays: &BTreeMap<NodeId, NodeId>) -> Option<Detours> {
        let mut routes = lock(&self.overlay.routes);
        if routes.detours.relays().eq(relays.iter().map(|(node, via)| (*node, *via))) {
            return None;
        }
        let changed = routes.detours.update(relays, machine::now_ms());
        let detours = routes.detours.clone();
        detours.apply(Arc::make_mut(&mut routes.peers));
        drop(routes);
        self.publish_intent();
        let view = self.mesh.view();
        for node in &changed {
            let peer = view.name_of(*node);
            match detours.via(*node).map(|relay| view.name_of(relay)) {
                Some(via) => {
                    tracing::warn!(%peer, %via, "the direct tunnel to this peer loses packets; taking a detour");
                }
                None => tracing::info!(%peer, "traffic to this peer uses the direct tunnel again"),
            }
        }
        self.probe_soon(changed.into_iter());
        Some(detours)
    }
}
