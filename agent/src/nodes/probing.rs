//! Drives the overlay probes: owns the sockets and the timer, and reports the results.

mod ports;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::MissedTickBehavior;
use weft_host::collections::CollectTree;
use weft_proto::api::{Condition, Health, MemberStatus, OverlayStatus, Reason};
use weft_proto::id::NodeId;
use weft_proto::names::PROBE_PORT;

use crate::daemon::App;
use crate::daemon::status::MAX_LISTED_NODES;
use crate::nodes::overlay::same_family_pair;
use crate::nodes::probe::{
    Fault, MIN_PROBE_LEN, Packet, Peer, ProbeSocket, Prober, ReplyLimiter, Verdict, udp_payload,
};
use crate::nodes::{detour, kernel_check, peer_diagnostics};
use weft_host::text::join_first;
use weft_host::{aligned_timer, lock};
use weft_mesh::MAX_FULL_MESH_SIZE;
use weft_mesh::net::{Liveness, MeshView, PeerNet};

const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of an on-demand tunnel check: enough for three bursts of probes.
const TUNNEL_CHECK_TIMEOUT: Duration = Duration::from_millis(3300);
/// At 30% loss in each direction, all 12 probes of a check are lost once in a few thousand checks.
const PROBES_PER_BURST: usize = 4;
/// Maximum number of received packets that are handled per tick. It bounds the time that a flood on
/// the probe port can consume.
const MAX_PACKETS_PER_TICK: u32 = 4096;
/// Maximum number of queued packets that are drained from each socket at the start of a tick.
const MAX_DRAINED_PACKETS: u32 = 256;
/// Size of a probe socket's receive buffer. It fits a mesh packet that is relayed through a third
/// node. The padding of large probes may be truncated.
const RECV_BUFFER_SIZE: usize = 1536;

/// Probe state and counters.
#[derive(Debug, Default)]
pub(crate) struct ProbeState {
    prober: Prober,
    /// On-demand tunnel checks, by nonce. Each is probed at every tick until it gets a reply.
    checks: BTreeMap<u64, TunnelCheck>,
    /// VXLAN ports of the peers that are unreachable through the tunnel.
    ports: BTreeMap<NodeId, u16>,
    replies_sent: u64,
    rejected: u64,
    unsent: u64,
}

#[derive(Debug)]
struct TunnelCheck {
    address: IpAddr,
    /// Closed once the caller stops waiting.
    answered: oneshot::Sender<()>,
}

fn probe_targets(view: &MeshView, me: NodeId, own: &[IpAddr], mtu: u32) -> BTreeMap<NodeId, Peer> {
    view.members
        .iter()
        .filter(|(node, m)| **node != me && m.liveness != Liveness::Dead)
        .filter_map(|(node, m)| {
            let (_, address) = same_family_pair(own, &m.record.overlay)?;
            let alive = m.liveness == Liveness::Alive;
            let incarnation = m.record.incarnation;
            Some((*node, Peer { address, mtu: m.record.common_mtu(mtu), incarnation, alive }))
        })
        .collect_tree()
}

async fn receive(
    socket: Option<&ProbeSocket>,
    buffer: &mut [u8],
) -> io::Result<(usize, SocketAddr)> {
    match socket {
        Some(socket) => socket.receive(buffer).await,
        None => std::future::pending().await,
    }
}

/// Opens, keeps or closes the socket of one address family. A failed bind is retried at the next
/// tick, because the bridge may not have the address yet.
fn sync_socket(slot: &mut Option<ProbeSocket>, address: Option<IpAddr>) {
    if slot.as_ref().map(ProbeSocket::address) != address {
        *slot = address.and_then(|address| match ProbeSocket::bind(address) {
            Ok(socket) => Some(socket),
            Err(e) => {
                tracing::debug!(%address, "cannot bind the overlay probe socket yet: {e}");
                None
            }
        });
    }
}

/// Sends probes and replies to those of peers. Never returns.
pub(crate) async fn run(app: Arc<App>) {
    ports::serve(&app);
    tokio::join!(
        probe(Arc::clone(&app)),
        ports::poll_peers(Arc::clone(&app)),
        kernel_check::run(app)
    );
}

async fn probe(app: Arc<App>) {
    let mut views = app.mesh.watch();
    let mut limiter = ReplyLimiter::default();
    let (mut v4, mut v6) = (None, None);
    let mut ticks =
        tokio::time::interval_at(aligned_timer::next(TICK_INTERVAL).into(), TICK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let (mut buffer4, mut buffer6) = ([0; RECV_BUFFER_SIZE], [0; RECV_BUFFER_SIZE]);
    let mut known = (Vec::new(), 0);
    let mut logged = BTreeMap::new();
    let mut budget = MAX_PACKETS_PER_TICK;
    loop {
        tokio::select! {
            received = receive(v4.as_ref(), &mut buffer4), if budget > 0 => {
                budget -= 1;
                handle_packet(&app, &mut limiter, &mut v4, &buffer4, received);
            }
            received = receive(v6.as_ref(), &mut buffer6), if budget > 0 => {
                budget -= 1;
                handle_packet(&app, &mut limiter, &mut v6, &buffer6, received);
            }
            probes = app.health.ui.meter.next_probes(&app) => {
                for (address, nonce) in probes {
                    let (bytes, to) = (Packet::Request(nonce).encode(MIN_PROBE_LEN), (address, PROBE_PORT));
                    // A probe that cannot be sent counts as lost.
                    let socket = if address.is_ipv4() { &v4 } else { &v6 };
                    let _ = socket.as_ref().map(|socket| socket.send(&bytes, to.into()));
                }
            }
            _ = ticks.tick() => {
                // Drain the sockets first, so queued replies do not count as lost if this task ran
                // late.
                for (slot, buffer) in [(&mut v4, &mut buffer4), (&mut v6, &mut buffer6)] {
                    for _ in 0..MAX_DRAINED_PACKETS {
                        let Some(socket) = slot.as_ref() else { break };
                        let received = socket.try_receive(buffer);
                        if received.as_ref().is_err_and(|e| e.kind() == io::ErrorKind::WouldBlock) {
                            break;
                        }
                        handle_packet(&app, &mut limiter, slot, buffer, received);
                    }
                }
                budget = MAX_PACKETS_PER_TICK;
                let own = app.own_addresses();
                sync_socket(&mut v4, own.iter().copied().find(IpAddr::is_ipv4));
                sync_socket(&mut v6, own.iter().copied().find(IpAddr::is_ipv6));
                let bound: Vec<IpAddr> =
                    [&v4, &v6].into_iter().flatten().map(ProbeSocket::address).collect();
                let now = (bound, app.dataplane.mtu());
                let mut probing = lock(&app.overlay.probing);
                let elapsed = app.lifecycle.started.elapsed();
                if views.has_changed().unwrap_or(false) || now != known {
                    let view = views.borrow_and_update().clone();
                    probing.prober.set_peers(elapsed, probe_targets(&view, app.me, &now.0, now.1));
                    known = now;
                }
                probing.checks.retain(|_, check| !check.answered.is_closed());
                let burst = |(nonce, it): (&u64, &TunnelCheck)| [(it.address, *nonce, None); PROBES_PER_BURST];
                let mut requests: Vec<_> = probing.checks.iter().flat_map(burst).collect();
                let due = probing.prober.tick(elapsed, rand::random);
                requests.extend(due.into_iter().map(|request| (request.address, request.nonce, request.large)));
                for (address, nonce, large) in requests {
                    let socket = if address.is_ipv4() { &v4 } else { &v6 };
                    let length = large.map_or(MIN_PROBE_LEN, |mtu| udp_payload(address, mtu));
                    let bytes = Packet::Request(nonce).encode(length);
                    let to = SocketAddr::new(address, PROBE_PORT);
                    // The prober counts a probe that cannot be sent as lost.
                    if socket.as_ref().is_none_or(|s| s.send(&bytes, to).is_err()) {
                        probing.unsent += 1;
                    }
                }
                drop(probing);
                app.log_path_changes(&mut logged);
            }
        }
    }
}

fn handle_packet(
    app: &App,
    limiter: &mut ReplyLimiter,
    slot: &mut Option<ProbeSocket>,
    buffer: &[u8],
    received: io::Result<(usize, SocketAddr)>,
) {
    let (length, from) = match received {
        Ok(received) => received,
        Err(e) => {
            tracing::debug!("the probe socket failed: {e}; reopening it at the next tick");
            *slot = None;
            return;
        }
    };
    let Some(socket) = slot.as_ref() else { return };
    let now = app.lifecycle.started.elapsed();
    let bytes = &buffer[..length.min(buffer.len())];
    if detour::Message::decode(bytes).is_some_and(|message| detour::receive(app, from, message)) {
        return;
    }
    let packet = Packet::decode(bytes);
    let mut probing = lock(&app.overlay.probing);
    match packet {
        Some(Packet::Request(nonce))
            if limiter.allows(now, from, app.consensus.ledger().ranges()) =>
        {
            match socket.send(&Packet::Reply(nonce).encode(MIN_PROBE_LEN), from) {
                Ok(()) => probing.replies_sent += 1,
                Err(_) => probing.unsent += 1,
            }
        }
        Some(Packet::Reply(nonce)) if app.health.ui.meter.record_reply(from.ip(), nonce) => {}
        Some(Packet::Reply(nonce)) if from.port() == PROBE_PORT => {
            if probing.checks.get(&nonce).is_none_or(|check| check.address != from.ip()) {
                probing.prober.record_reply(now, from.ip(), nonce);
            } else if let Some(check) = probing.checks.remove(&nonce) {
                let _ = check.answered.send(());
            }
        }
        _ => probing.rejected += 1,
    }
}

/// Returns one condition for all peers with the same kind of fault. `direct` means that pod traffic
/// to some of them is routed without a tunnel.
fn fault_condition(
    fault: Fault,
    peers: &[(String, Duration)],
    mtu: u32,
    vxlan_port: u16,
    direct: bool,
) -> Option<Condition> {
    let longest = peers.iter().map(|(_, age)| age.as_secs()).max()?;
    let named = peers.iter().map(|(name, age)| format!("{name} (for {}s)", age.as_secs()));
    let mut names = join_first(named, MAX_LISTED_NODES);
    if peers.len() > MAX_LISTED_NODES {
        names.push_str(&format!(" (for up to {longest}s)"));
    }
    let (message, hint) = match fault {
        Fault::All => (
            format!("no reply to overlay probes from {names}; the mesh is up"),
            if direct {
                format!(
                    "with DIRECT_ROUTING, pod traffic to nodes on the same network is not \
                     encapsulated: the network must allow it (clouds and hypervisors drop \
                     unknown addresses by default), and so must the nodes' firewalls, including \
                     UDP {PROBE_PORT}; or unset DIRECT_ROUTING on all nodes. For nodes on other \
                     networks, UDP {vxlan_port} must be open"
                )
            } else {
                format!(
                    "check that UDP {vxlan_port} (VXLAN_PORT) is open between the nodes in both \
                     directions, and UDP {PROBE_PORT} on the interface weft-vx"
                )
            },
        ),
        Fault::Large => (
            format!(
                "large packets ({mtu} bytes, the overlay MTU) are dropped on the path to \
                 {names}; small ones pass"
            ),
            "a link between the nodes carries less than its configured MTU: fix it, or set a \
             smaller MTU on all nodes. The agent is measuring the path MTU and will show it here \
             within a minute. To get it now: `agent test`"
                .to_owned(),
        ),
    };
    Some(Condition::new(Health::Degraded, Reason::DataPath, message, hint))
}

/// Returns the condition for peers that some source ports cannot reach, each with the number of
/// ports.
fn dead_link_condition(mut peers: Vec<(String, usize)>) -> Option<Condition> {
    peers.sort();
    let (first, _) = peers.first()?;
    let ports = detour::SOURCE_PORTS;
    let named = peers.iter().map(|(name, dead)| format!("{name} ({dead} of {ports} ports)"));
    Some(Condition::new(
        Health::Degraded,
        Reason::DataPath,
        format!(
            "some connections always fail: the tunnel loses all packets of certain UDP source ports \
             between this node and {}",
            join_first(named, MAX_LISTED_NODES)
        ),
        format!(
            "look for a dead link in a bond, LAG or ECMP group between this node and {first}, or a \
             firewall rule on source ports. This shows the direction: `agent test`"
        ),
    ))
}

/// Returns true if both addresses may belong to one node. A node often has several IPv6 addresses
/// in one /64, and sends from any of them.
fn may_be_same_node(address: IpAddr, other: IpAddr) -> bool {
    match (address, other) {
        (IpAddr::V6(a), IpAddr::V6(b)) => u128::from(a) >> 64 == u128::from(b) >> 64,
        _ => address == other,
    }
}

/// Returns a hint if the mesh sees a node at a different address than pod traffic is `sent` to. The
/// node may advertise the wrong address, or the mesh may have bypassed a broken path, such as one
/// IP family.
fn address_mismatch_hint(
    name: &str,
    advertised: &[IpAddr],
    sent: Option<IpAddr>,
    seen: IpAddr,
) -> Option<String> {
    if advertised.iter().any(|own| may_be_same_node(*own, seen)) {
        let sent = sent.filter(|sent| !may_be_same_node(*sent, seen))?;
        return Some(format!(
            "packets to pods on {name} are sent to {sent}, but its agent is reached at {seen}: \
             check that the first address works too"
        ));
    }
    let advertised = advertised.first()?;
    Some(format!(
        "{name} advertises {advertised} but is seen at {seen}: if it has both addresses, set \
         NODE_IP there to the one that other nodes can reach (on Kubernetes the kubelet's \
         --node-ip); if UPLINK is set, check with `agent config` which address it selects on \
         both nodes; if there is NAT in between, set ENCRYPTION on all nodes"
    ))
}

/// Returns a hint for a peer without a direct connection. A small cluster is a full mesh, so such a
/// peer, if `alive`, is only reachable through other nodes.
fn indirect_peer_hint(name: &str, alive: bool, members: usize) -> Option<String> {
    (alive && members <= MAX_FULL_MESH_SIZE).then(|| {
        format!(
            "the agent of {name} is reached only through other nodes, so more than one port is \
             affected: ping between the two nodes in both directions, and look for a firewall, a \
             duplicate address, or a faulty cable or switch"
        )
    })
}

impl App {
    /// Checks whether a node replies through the tunnel, regardless of its state in the mesh.
    /// Returns `None` if the node and its overlay address are unknown.
    pub(crate) async fn tunnel_answers(&self, node: NodeId) -> Option<bool> {
        let theirs = self.overlay_of(node);
        if theirs.is_empty() && !self.mesh.view().members.contains_key(&node) {
            return None;
        }
        let Some((_, address)) = same_family_pair(&self.own_addresses(), &theirs) else {
            return Some(false);
        };
        let (answered, reply) = oneshot::channel();
        let check = TunnelCheck { address, answered };
        {
            let mut probing = lock(&self.overlay.probing);
            probing.checks.insert(rand::random(), check);
        }
        Some(
            tokio::time::timeout(TUNNEL_CHECK_TIMEOUT, reply)
                .await
                .is_ok_and(|reply| reply.is_ok()),
        )
    }

    /// Returns true if `node` has answered small and full-size probes. Otherwise the node is probed
    /// at the next tick.
    pub(crate) fn verify_tunnel(&self, node: NodeId) -> bool {
        let mut probing = lock(&self.overlay.probing);
        let verified = probing.prober.verdict(node).is_some_and(|it| it.ok == Some(true));
        if !verified {
            probing.prober.probe_soon(node);
        }
        verified
    }

    /// Returns the broken paths: the peer, the kind of fault, and its duration.
    fn path_faults(&self) -> Vec<(NodeId, Fault, Duration)> {
        let probing = lock(&self.overlay.probing);
        let now = self.lifecycle.started.elapsed();
        let fault = |(node, verdict): (NodeId, Verdict)| {
            let (fault, since) = verdict.fault?;
            Some((node, fault, now.saturating_sub(since)))
        };
        probing.prober.verdicts().filter_map(fault).collect()
    }

    /// Returns the live peers that do not reply through the overlay, and for how long.
    pub(crate) fn lost_peers(&self, view: &MeshView) -> BTreeMap<NodeId, Duration> {
        let faults = self.path_faults().into_iter();
        let lost = faults.filter(|(node, fault, _)| *fault == Fault::All && view.is_alive(*node));
        lost.map(|(node, _, age)| (node, age)).collect_tree()
    }

    /// Peers whose last probe was lost.
    pub(crate) fn peers_with_probe_loss(&self) -> Vec<NodeId> {
        lock(&self.overlay.probing).prober.peers_with_loss().collect()
    }

    /// Schedules an early probe of peers whose path has changed or seems to lose packets.
    pub(crate) fn probe_soon(&self, peers: impl Iterator<Item = NodeId>) {
        let mut probing = lock(&self.overlay.probing);
        peers.for_each(|node| probing.prober.probe_soon(node));
    }

    /// Returns true if any peer does not reply through the tunnel.
    pub(crate) fn has_dead_paths(&self) -> bool {
        self.path_faults().iter().any(|(_, fault, _)| *fault == Fault::All)
    }

    /// Returns true if there are live peers and none of them replies through the tunnel.
    pub(crate) fn has_only_dead_paths(&self) -> bool {
        let probing = lock(&self.overlay.probing);
        let mut faults = probing.prober.verdicts().map(|(_, verdict)| verdict.fault).peekable();
        faults.peek().is_some() && faults.all(|fault| matches!(fault, Some((Fault::All, _))))
    }

    /// Returns true if other agents are alive, but this node's pods reach none of their nodes.
    pub(crate) fn reaches_no_live_peer(&self, view: &MeshView) -> bool {
        let is_alive = |node| view.is_alive(node);
        let now = self.lifecycle.started.elapsed();
        let all_lost = lock(&self.overlay.probing).prober.loses_all_peers(now, is_alive);
        all_lost && self.overlay.detour_driver.dead_ports().is_empty()
    }

    /// Logs changes of the set of broken paths.
    fn log_path_changes(&self, logged: &mut BTreeMap<NodeId, Fault>) {
        let now: BTreeMap<NodeId, Fault> =
            self.path_faults().into_iter().map(|(node, fault, _)| (node, fault)).collect_tree();
        if *logged == now {
            return;
        }
        let view = self.mesh.view();
        for (node, fault) in now.iter().filter(|(node, fault)| logged.get(node) != Some(fault)) {
            let what = if *fault == Fault::All { "packets" } else { "large packets" };
            tracing::warn!(
                peer = %view.name_of(*node),
                "{what} through the overlay get no reply; `agent status` says what to check"
            );
        }
        for node in logged.keys().filter(|node| !now.contains_key(node)) {
            tracing::info!(peer = %view.name_of(*node), "the overlay path to this peer is no longer broken");
        }
        *logged = now;
    }

    fn path_hint(&self, view: &MeshView, node: NodeId) -> Option<String> {
        let record = &view.members.get(&node)?.record;
        if record.is_behind_nat() || self.virtual_address().is_some() {
            return Some(format!(
                "there is NAT between this node and {}: both must be able to reach a third node \
                 on UDP {} (ENCRYPTION_PORT); a router in front of that node must forward the \
                 port",
                record.name, self.config.encryption_port
            ));
        }
        let advertised = &record.underlay;
        let Some(seen) = self.mesh.remote_ip(node) else {
            return indirect_peer_hint(
                &view.name_of(node),
                view.is_alive(node),
                view.members.len(),
            );
        };
        let sent = lock(&self.overlay.routes).peers.get(&node).map(|peer| peer.underlay);
        address_mismatch_hint(&view.name_of(node), advertised, sent, seen)
    }

    /// Returns the peers that are unreachable because they use a different VXLAN port, and the
    /// number of peers with a working tunnel.
    fn vxlan_port_mismatches(&self, view: &MeshView) -> (BTreeMap<NodeId, u16>, usize) {
        let probing = lock(&self.overlay.probing);
        let healthy = probing.prober.verdicts().filter(|(_, verdict)| verdict.ok == Some(true));
        let healthy = healthy.count();
        let own = self.config.vxlan_port;
        let other = |(node, port): &(&NodeId, &u16)| **port != own && view.is_alive(**node);
        let differing = probing.ports.iter().filter(other);
        (differing.map(|(node, port)| (*node, *port)).collect_tree(), healthy)
    }

    /// Returns the measured path MTU to each peer that full-size packets do not reach.
    fn low_path_mtus(&self, view: &MeshView) -> Vec<(String, u32)> {
        let probing = lock(&self.overlay.probing);
        let large = |verdict: &Verdict| matches!(verdict.fault, Some((Fault::Large, _)));
        let found =
            probing.prober.verdicts().filter(|(node, it)| large(it) && view.is_alive(*node));
        found.filter_map(|(node, it)| Some((view.name_of(node), it.path_mtu?))).collect()
    }

    /// Returns a `DataPath` condition for each kind of fault, and the conditions that explain them.
    pub(crate) fn path_conditions(&self, view: &MeshView) -> Vec<Condition> {
        let mut faults = self.path_faults();
        let (differing, healthy) = self.vxlan_port_mismatches(view);
        faults.retain(|(node, fault, _)| *fault != Fault::All || !differing.contains_key(node));
        // The periodic probes use one source port, which may happen to hash to the dead link.
        let dead_ports = self.overlay.detour_driver.dead_ports();
        faults.retain(|(node, fault, _)| *fault != Fault::All || !dead_ports.contains_key(node));
        let path_mtus = self.low_path_mtus(view);
        let mtu = self.dataplane.mtu();
        let condition_for = |kind: Fault| {
            let mut peers: Vec<(String, Duration)> = faults
                .iter()
                .filter(|(node, fault, _)| *fault == kind && view.is_alive(*node))
                .map(|(node, _, age)| (view.name_of(*node), *age))
                .collect();
            peers.sort();
            let (port, direct) = (self.config.vxlan_port, self.config.direct_routing);
            let mut condition = fault_condition(kind, &peers, mtu, port, direct)?;
            if kind == Fault::Large
                && let Some(path_mtu) = path_mtus.iter().map(|(_, size)| size).min()
            {
                condition.hint = format!("set MTU={path_mtu} on all nodes; `MtuTooLarge` says how");
            }
            if kind == Fault::All {
                condition.hint = self.with_firewall(self.with_encryption(condition.hint));
            }
            let mut lost = faults.iter().filter(|(_, fault, _)| *fault == kind);
            if kind == Fault::All
                && let Some(why) = lost.find_map(|(node, ..)| self.path_hint(view, *node))
            {
                condition.hint = format!("{why}; otherwise {}", condition.hint);
            }
            Some(condition)
        };
        let mut all: Vec<_> =
            [Fault::All, Fault::Large].into_iter().filter_map(condition_for).collect();
        let mut differing: Vec<_> =
            differing.into_iter().map(|(node, port)| (view.name_of(node), port)).collect();
        differing.sort();
        all.extend(ports::condition(&differing, self.config.vxlan_port, healthy));
        all.extend(peer_diagnostics::mtu_too_large_condition(
            path_mtus,
            (mtu, self.config.encryption),
        ));
        let dead_ports = dead_ports.into_iter().map(|(node, dead)| (view.name_of(node), dead));
        all.extend(dead_link_condition(dead_ports.collect()));
        let mut detours = lock(&self.overlay.routes).detours.clone();
        // A detour that also loses packets is covered by `DataPath`; do not report it as working.
        self.path_faults().iter().for_each(|(node, ..)| detours.remove(*node));
        let one_way = self.overlay.detour_driver.blocked_outbound(self.lifecycle.started.elapsed());
        all.extend(detours.condition(view, self.me, &one_way, || {
            if view.is_behind_nat(self.me)
                && detours.relays().all(|(node, _)| view.is_behind_nat(node))
            {
                let port = self.config.encryption_port;
                return format!(
                    "configure the router of one of the two nodes to forward UDP {port} \
                     (ENCRYPTION_PORT) to it"
                );
            }
            let port = self.config.vxlan_port;
            self.with_encryption(format!(
                "check that UDP {port} (VXLAN_PORT) passes between the two nodes in both \
                 directions, without loss and with full-size packets"
            ))
        }));
        all
    }

    /// Adds the probe results to the status of `members`, and returns the totals.
    pub(crate) fn overlay_status(&self, members: &mut [MemberStatus]) -> OverlayStatus {
        let (view, detours) = (self.mesh.view(), lock(&self.overlay.routes).detours.clone());
        let path_probes = self.overlay.detour_driver.sent();
        let mut status = OverlayStatus::default();
        let probing = lock(&self.overlay.probing);
        for member in members.iter_mut().filter(|m| !m.is_dead()) {
            let Ok(node) = member.id.parse() else { continue };
            let verdict = probing.prober.verdict(node).unwrap_or_default();
            let micros = |rtt: Duration| u64::try_from(rtt.as_micros()).unwrap_or(u64::MAX);
            member.overlay_ok = verdict.ok;
            member.overlay_rtt_us = verdict.rtt.map(micros);
            member.via = detours.via(node).map(|relay| view.name_of(relay));
            status.peers_detoured += usize::from(member.via.is_some());
        }
        for (_, verdict) in probing.prober.verdicts() {
            match verdict.fault {
                Some((Fault::All, _)) => status.peers_lost += 1,
                Some((Fault::Large, _)) => status.peers_large_lost += 1,
                None if verdict.ok == Some(true) => status.peers_ok += 1,
                None => {}
            }
        }
        let counters = probing.prober.counters();
        status.counters = [
            ("sent", counters.sent),
            ("answered", counters.answered),
            ("lost", counters.lost),
            ("strange", counters.unexpected),
            ("answers_given", probing.replies_sent),
            ("refused", probing.rejected),
            ("unsent", probing.unsent),
            ("sent_on_paths", path_probes),
        ]
        .map(|(name, count)| (name.to_owned(), count))
        .into();
        status
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions_name_the_peers_and_what_to_check() {
        assert_eq!(fault_condition(Fault::All, &[], 1450, 7002, false), None);
        let peers: Vec<_> =
            (1..=7).map(|n| (format!("n{n}"), Duration::from_secs(n * 10))).collect();
        let all = fault_condition(Fault::All, &peers, 1450, 7002, false).unwrap();
        assert_eq!((all.health, &all.reason), (Health::Degraded, &Reason::DataPath));
        assert!(all.message.contains("n1 (for 10s), n2 (for 20s)"), "{}", all.message);
        assert!(all.message.contains("2 more (for up to 70s)"), "{}", all.message);
        assert!(all.hint.contains("UDP 7002") && !all.hint.contains("DIRECT_ROUTING"));
        let direct = fault_condition(Fault::All, &peers, 1450, 7002, true).unwrap();
        assert!(direct.hint.contains("unset DIRECT_ROUTING") && direct.hint.contains("UDP 7002"));
        let large = fault_condition(Fault::Large, &peers[..1], 1450, 7002, false).unwrap();
        assert!(large.message.contains("1450") && large.hint.contains("MTU"));
    }

    #[test]
    fn an_indirectly_reached_peer_is_distinguished_from_a_closed_port() {
        assert!(indirect_peer_hint("n3", true, 3).is_some_and(|why| why.contains("agent of n3")));
        assert_eq!(indirect_peer_hint("n3", false, 3), None, "it will soon be reported dead");
        assert_eq!(indirect_peer_hint("n3", true, MAX_FULL_MESH_SIZE + 1), None, "not a full mesh");
    }

    #[test]
    fn a_peer_seen_at_an_unadvertised_address_is_reported() {
        let [inside, outside, other] =
            ["192.168.1.10", "203.0.113.5", "192.0.2.1"].map(|ip| ip.parse::<IpAddr>().unwrap());
        let hint = address_mismatch_hint("n3", &[inside], Some(inside), outside).unwrap();
        assert!(
            ["n3", "advertises 192.168.1.10", "at 203.0.113.5"].iter().all(|t| hint.contains(t))
        );
        assert_eq!(address_mismatch_hint("n3", &[inside], Some(inside), inside), None);
        assert_eq!(address_mismatch_hint("n3", &[], None, outside), None);
        let [own, temporary] =
            ["2001:db8::1", "2001:db8::abcd"].map(|ip| ip.parse::<IpAddr>().unwrap());
        assert_eq!(address_mismatch_hint("n3", &[own], Some(own), temporary), None);
        // One of the two IP families is broken between the nodes.
        let hint = address_mismatch_hint("n3", &[other, inside], Some(other), inside).unwrap();
        assert!(hint.contains("sent to 192.0.2.1") && hint.contains("at 192.168.1.10"), "{hint}");
    }
}
