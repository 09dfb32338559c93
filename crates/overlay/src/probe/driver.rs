//! Drives the overlay probes: owns the sockets and the timer, and reports the results.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::oneshot;
use tokio::time::MissedTickBehavior;
use weft_cluster::consensus::ConsensusHandle;
use weft_cluster::leases::IpamService;
use weft_dataplane::DataplaneHandle;
use weft_host::collections::CollectTree;
use weft_host::{aligned_timer, lock};
use weft_mesh::MeshHandle;
use weft_mesh::net::{Liveness, MeshView, PeerNet};
use weft_proto::id::NodeId;
use weft_proto::names::PROBE_PORT;

use super::meter::Meter;
use super::{
    Fault, MIN_PROBE_LEN, Packet, Peer, ProbeSocket, Prober, ReplyLimiter, Verdict, udp_payload,
};
use crate::addresses::{OverlayAddresses, same_family_pair};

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
    pub(crate) prober: Prober,
    /// On-demand tunnel checks, by nonce. Each is probed at every tick until it gets a reply.
    checks: BTreeMap<u64, TunnelCheck>,
    /// VXLAN ports of the peers that are unreachable through the tunnel.
    pub(crate) ports: BTreeMap<NodeId, u16>,
    pub(crate) replies_sent: u64,
    pub(crate) rejected: u64,
    pub(crate) unsent: u64,
}

#[derive(Debug)]
struct TunnelCheck {
    address: IpAddr,
    /// Closed once the caller stops waiting.
    answered: oneshot::Sender<()>,
}

/// Owns the probe port on this node's overlay addresses, and the results of the probes.
pub struct ProbeDriver {
    pub(crate) me: NodeId,
    pub(crate) started: Instant,
    pub(crate) mesh: MeshHandle,
    pub(crate) consensus: ConsensusHandle,
    pub(crate) ipam: Arc<IpamService>,
    pub(crate) dataplane: DataplaneHandle,
    pub(crate) addresses: Arc<OverlayAddresses>,
    pub(crate) state: Mutex<ProbeState>,
    pub(crate) meter: Meter,
}

/// Takes the packets on the probe port that belong to another protocol. Returns true if it has
/// taken the packet.
pub(crate) type PacketFilter = dyn Fn(SocketAddr, &[u8]) -> bool + Send + Sync;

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

/// Sends probes and responds to those of other nodes, forever. `filter` sees every packet first.
pub(crate) async fn run(driver: Arc<ProbeDriver>, filter: Box<PacketFilter>) {
    let mut views = driver.mesh.watch();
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
                handle_packet(&driver, &*filter, &mut limiter, &mut v4, &buffer4, received);
            }
            received = receive(v6.as_ref(), &mut buffer6), if budget > 0 => {
                budget -= 1;
                handle_packet(&driver, &*filter, &mut limiter, &mut v6, &buffer6, received);
            }
            probes = driver.meter.next_probes(&driver.mesh, &driver.ipam) => {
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
                        handle_packet(&driver, &*filter, &mut limiter, slot, buffer, received);
                    }
                }
                budget = MAX_PACKETS_PER_TICK;
                let own = driver.ipam.own_addresses();
                sync_socket(&mut v4, own.iter().copied().find(IpAddr::is_ipv4));
                sync_socket(&mut v6, own.iter().copied().find(IpAddr::is_ipv6));
                let bound: Vec<IpAddr> =
                    [&v4, &v6].into_iter().flatten().map(ProbeSocket::address).collect();
                let now = (bound, driver.dataplane.mtu());
                let mut probing = lock(&driver.state);
                let elapsed = driver.started.elapsed();
                if views.has_changed().unwrap_or(false) || now != known {
                    let view = views.borrow_and_update().clone();
                    probing.prober.set_peers(elapsed, probe_targets(&view, driver.me, &now.0, now.1));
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
                driver.log_path_changes(&mut logged);
            }
        }
    }
}

fn handle_packet(
    driver: &ProbeDriver,
    filter: &PacketFilter,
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
    let now = driver.started.elapsed();
    let bytes = &buffer[..length.min(buffer.len())];
    if filter(from, bytes) {
        return;
    }
    let packet = Packet::decode(bytes);
    let mut probing = lock(&driver.state);
    match packet {
        Some(Packet::Request(nonce))
            if limiter.allows(now, from, driver.consensus.ledger().ranges()) =>
        {
            match socket.send(&Packet::Reply(nonce).encode(MIN_PROBE_LEN), from) {
                Ok(()) => probing.replies_sent += 1,
                Err(_) => probing.unsent += 1,
            }
        }
        Some(Packet::Reply(nonce)) if driver.meter.record_reply(from.ip(), nonce) => {}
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

impl ProbeDriver {
    /// Checks whether a node replies through the tunnel, regardless of its state in the mesh.
    /// Returns `None` if the node and its overlay address are unknown.
    pub async fn tunnel_answers(&self, node: NodeId) -> Option<bool> {
        let theirs = self.addresses.overlay_of(node);
        if theirs.is_empty() && !self.mesh.view().members.contains_key(&node) {
            return None;
        }
        let Some((_, address)) = same_family_pair(&self.ipam.own_addresses(), &theirs) else {
            return Some(false);
        };
        let (answered, reply) = oneshot::channel();
        let check = TunnelCheck { address, answered };
        {
            let mut probing = lock(&self.state);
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
    pub fn verify_tunnel(&self, node: NodeId) -> bool {
        let mut probing = lock(&self.state);
        let verified = probing.prober.verdict(node).is_some_and(|it| it.ok == Some(true));
        if !verified {
            probing.prober.probe_soon(node);
        }
        verified
    }

    /// Returns the broken paths: the peer, the kind of fault, and its duration.
    pub(crate) fn path_faults(&self) -> Vec<(NodeId, Fault, Duration)> {
        let probing = lock(&self.state);
        let now = self.started.elapsed();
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
        lock(&self.state).prober.peers_with_loss().collect()
    }

    /// Schedules an early probe of peers whose path has changed or seems to lose packets.
    pub(crate) fn probe_soon(&self, peers: impl Iterator<Item = NodeId>) {
        let mut probing = lock(&self.state);
        peers.for_each(|node| probing.prober.probe_soon(node));
    }

    /// Returns true if any peer does not reply through the tunnel.
    pub(crate) fn has_dead_paths(&self) -> bool {
        self.path_faults().iter().any(|(_, fault, _)| *fault == Fault::All)
    }

    /// Returns true if there are live peers and none of them replies through the tunnel.
    pub(crate) fn has_only_dead_paths(&self) -> bool {
        let probing = lock(&self.state);
        let mut faults = probing.prober.verdicts().map(|(_, verdict)| verdict.fault).peekable();
        faults.peek().is_some() && faults.all(|fault| matches!(fault, Some((Fault::All, _))))
    }

    /// Returns true if no live peer responds to probes.
    pub(crate) fn loses_all_peers(&self, view: &MeshView) -> bool {
        lock(&self.state).prober.loses_all_peers(self.started.elapsed(), |node| view.is_alive(node))
    }

    /// Returns the meter that measures packet loss and RTT for the web UI.
    pub fn meter(&self) -> &Meter {
        &self.meter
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
}
