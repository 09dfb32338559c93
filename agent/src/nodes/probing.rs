//! Probes through the overlay: the sockets, the clock, and what to say of it.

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
use crate::daemon::status::NAMED;
use crate::nodes::overlay::pair;
use crate::nodes::probe::{
    Echo, Fault, Packet, Peer, ProbeSocket, Prober, SMALLEST, Verdict, udp_payload,
};
use crate::nodes::{detour, kernel_check, peer_diagnostics};
use weft_host::text::first_of;
use weft_host::{aligned_timer, lock};
use weft_mesh::FULL_MESH;
use weft_mesh::net::{Liveness, MeshView, PeerNet};

const TICK: Duration = Duration::from_secs(1);
/// Time for three rounds of probes of a node in doubt.
const DOUBT: Duration = Duration::from_millis(3300);
/// Probes of a round. A network that loses three in ten each way leaves a dozen without an answer
/// once in some thousand times.
const VOLLEY: usize = 4;
/// Packets read in one tick: who floods the port takes no more time than that.
const PACKETS: u32 = 4096;
/// Of these, packets that may wait in a socket when a tick begins.
const WAITING: u32 = 256;
/// Room for a packet of the mesh on a detour. The padding of large probes may be cut off.
const BUFFER: usize = 1536;

/// What probing knows and counts.
#[derive(Debug, Default)]
pub(crate) struct Probing {
    prober: Prober,
    /// Nodes that somebody doubts, by nonce: asked at every tick until they answer.
    doubted: BTreeMap<u64, Doubted>,
    /// Ports that nodes have for the tunnel, of those to which nothing gets through.
    ports: BTreeMap<NodeId, u16>,
    answers_given: u64,
    refused: u64,
    unsent: u64,
}

#[derive(Debug)]
struct Doubted {
    address: IpAddr,
    /// Closed when nobody waits any more.
    answered: oneshot::Sender<()>,
}

fn peers(view: &MeshView, me: NodeId, own: &[IpAddr], mtu: u32) -> BTreeMap<NodeId, Peer> {
    view.members
        .iter()
        .filter(|(node, m)| **node != me && m.liveness != Liveness::Dead)
        .filter_map(|(node, m)| {
            let (_, address) = pair(own, &m.record.overlay)?;
            let sure = m.liveness == Liveness::Alive;
            let life = m.record.incarnation;
            Some((*node, Peer { address, mtu: m.record.common_mtu(mtu), life, sure }))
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

/// Opens, keeps or closes the socket of a family. A failure is tried again at
/// the next tick: the bridge may not have the address yet.
fn renew(slot: &mut Option<ProbeSocket>, address: Option<IpAddr>) {
    if slot.as_ref().map(ProbeSocket::address) != address {
        *slot = address.and_then(|address| match ProbeSocket::bind(address) {
            Ok(socket) => Some(socket),
            Err(e) => {
                tracing::debug!(%address, "probes of the overlay cannot start yet: {e}");
                None
            }
        });
    }
}

/// Probes and answers for ever.
pub(crate) async fn run(app: Arc<App>) {
    ports::serve(&app);
    tokio::join!(probe(Arc::clone(&app)), ports::ask(Arc::clone(&app)), kernel_check::run(app));
}

async fn probe(app: Arc<App>) {
    let mut views = app.mesh.watch();
    let mut echo = Echo::default();
    let (mut v4, mut v6) = (None, None);
    let mut ticks = tokio::time::interval_at(aligned_timer::next(TICK).into(), TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let (mut buffer4, mut buffer6) = ([0; BUFFER], [0; BUFFER]);
    let mut known = (Vec::new(), 0);
    let mut told = BTreeMap::new();
    let mut left = PACKETS;
    loop {
        tokio::select! {
            got = receive(v4.as_ref(), &mut buffer4), if left > 0 => {
                left -= 1;
                handle_packet(&app, &mut echo, &mut v4, &buffer4, got);
            }
            got = receive(v6.as_ref(), &mut buffer6), if left > 0 => {
                left -= 1;
                handle_packet(&app, &mut echo, &mut v6, &buffer6, got);
            }
            probes = app.health.watching.meter.due(&app) => {
                for (address, nonce) in probes {
                    let (bytes, to) = (Packet::Request(nonce).encode(SMALLEST), (address, PROBE_PORT));
                    // Not sent is not answered.
                    let socket = if address.is_ipv4() { &v4 } else { &v6 };
                    let _ = socket.as_ref().map(|socket| socket.send(&bytes, to.into()));
                }
            }
            _ = ticks.tick() => {
                // What waits in a socket must not be counted as lost, if this task was late.
                for (slot, buffer) in [(&mut v4, &mut buffer4), (&mut v6, &mut buffer6)] {
                    for _ in 0..WAITING {
                        let Some(socket) = slot.as_ref() else { break };
                        let got = socket.try_receive(buffer);
                        if got.as_ref().is_err_and(|e| e.kind() == io::ErrorKind::WouldBlock) {
                            break;
                        }
                        handle_packet(&app, &mut echo, slot, buffer, got);
                    }
                }
                left = PACKETS;
                let own = app.own_addresses();
                renew(&mut v4, own.iter().copied().find(IpAddr::is_ipv4));
                renew(&mut v6, own.iter().copied().find(IpAddr::is_ipv6));
                let bound: Vec<IpAddr> =
                    [&v4, &v6].into_iter().flatten().map(ProbeSocket::address).collect();
                let now = (bound, app.dataplane.mtu());
                let mut probing = lock(&app.overlay.probing);
                let elapsed = app.life.started.elapsed();
                if views.has_changed().unwrap_or(false) || now != known {
                    let view = views.borrow_and_update().clone();
                    probing.prober.set_peers(elapsed, peers(&view, app.me, &now.0, now.1));
                    known = now;
                }
                probing.doubted.retain(|_, doubted| !doubted.answered.is_closed());
                let volley = |(nonce, it): (&u64, &Doubted)| [(it.address, *nonce, None); VOLLEY];
                let mut asks: Vec<_> = probing.doubted.iter().flat_map(volley).collect();
                let due = probing.prober.tick(elapsed, rand::random);
                asks.extend(due.into_iter().map(|ask| (ask.address, ask.nonce, ask.large)));
                for (address, nonce, large) in asks {
                    let socket = if address.is_ipv4() { &v4 } else { &v6 };
                    let length = large.map_or(SMALLEST, |mtu| udp_payload(address, mtu));
                    let bytes = Packet::Request(nonce).encode(length);
                    let to = SocketAddr::new(address, PROBE_PORT);
                    // Not sent is not answered: the judge sees it as a loss.
                    if socket.as_ref().is_none_or(|s| s.send(&bytes, to).is_err()) {
                        probing.unsent += 1;
                    }
                }
                drop(probing);
                app.log_path_changes(&mut told);
            }
        }
    }
}

fn handle_packet(
    app: &App,
    echo: &mut Echo,
    slot: &mut Option<ProbeSocket>,
    buffer: &[u8],
    got: io::Result<(usize, SocketAddr)>,
) {
    let (length, from) = match got {
        Ok(got) => got,
        Err(e) => {
            tracing::debug!("the socket of probes broke: {e}; opened again at the next tick");
            *slot = None;
            return;
        }
    };
    let Some(socket) = slot.as_ref() else { return };
    let now = app.life.started.elapsed();
    let bytes = &buffer[..length.min(buffer.len())];
    if detour::Message::decode(bytes).is_some_and(|message| detour::receive(app, from, message)) {
        return;
    }
    let packet = Packet::decode(bytes);
    let mut probing = lock(&app.overlay.probing);
    match packet {
        Some(Packet::Request(nonce)) if echo.allows(now, from, app.consensus.ledger().ranges()) => {
            match socket.send(&Packet::Answer(nonce).encode(SMALLEST), from) {
                Ok(()) => probing.answers_given += 1,
                Err(_) => probing.unsent += 1,
            }
        }
        Some(Packet::Answer(nonce)) if app.health.watching.meter.answer(from.ip(), nonce) => {}
        Some(Packet::Answer(nonce)) if from.port() == PROBE_PORT => {
            if probing.doubted.get(&nonce).is_none_or(|doubted| doubted.address != from.ip()) {
                probing.prober.answer(now, from.ip(), nonce);
            } else if let Some(doubted) = probing.doubted.remove(&nonce) {
                let _ = doubted.answered.send(());
            }
        }
        _ => probing.refused += 1,
    }
}

/// One condition for all peers with one kind of fault. `direct`: to some of them pods' packets go
/// without a tunnel.
fn fault_condition(
    fault: Fault,
    peers: &[(String, Duration)],
    mtu: u32,
    vxlan_port: u16,
    direct: bool,
) -> Option<Condition> {
    let longest = peers.iter().map(|(_, age)| age.as_secs()).max()?;
    let named = peers.iter().map(|(name, age)| format!("{name} (for {}s)", age.as_secs()));
    let mut names = first_of(named, NAMED);
    if peers.len() > NAMED {
        names.push_str(&format!(" (for up to {longest}s)"));
    }
    let (message, hint) = match fault {
        Fault::All => (
            format!("no probe comes back through the overlay from {names}; the mesh is up"),
            if direct {
                format!(
                    "with DIRECT_ROUTING, pods' packets go as they are to nodes of the same network: it \
                     must let them pass (clouds and hypervisors refuse foreign addresses unless told \
                     otherwise), and so must the nodes' firewalls, UDP {PROBE_PORT} included; or unset \
                     DIRECT_ROUTING on all nodes. To nodes elsewhere, UDP {vxlan_port} must be open"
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
                "large packets ({mtu} bytes, the overlay's MTU) die on the way to {names}; small ones pass"
            ),
            "something between the nodes carries less than its MTU says: correct it, or set a \
             smaller MTU on all nodes. The agent is measuring the value, and shows it here within a \
             minute. To get it now: `agent test`"
                .to_owned(),
        ),
    };
    Some(Condition::new(Health::Degraded, Reason::DataPath, message, hint))
}

/// Returns the condition for peers to which some source ports get no answer, given with their number.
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
            first_of(named, NAMED)
        ),
        format!(
            "look for a dead link in a bond, LAG or ECMP group between this node and {first}, or a \
             firewall rule on source ports. This shows the direction: `agent test`"
        ),
    ))
}

/// Both may be one node's: of IPv6 it often has several in the same network, and sends from any.
fn is_beside(address: IpAddr, other: IpAddr) -> bool {
    match (address, other) {
        (IpAddr::V6(a), IpAddr::V6(b)) => u128::from(a) >> 64 == u128::from(b) >> 64,
        _ => address == other,
    }
}

/// A node whose mesh is found elsewhere than where packets to its pods are `sent`: it may not be
/// where it says, or the mesh has gone round what is broken, as one IP family may be.
fn elsewhere(name: &str, says: &[IpAddr], sent: Option<IpAddr>, seen: IpAddr) -> Option<String> {
    if says.iter().any(|own| is_beside(*own, seen)) {
        let sent = sent.filter(|sent| !is_beside(*sent, seen))?;
        return Some(format!(
            "packets to pods of {name} are sent to {sent}, but its agent is reached at {seen}: see \
             that the first works as well"
        ));
    }
    let says = says.first()?;
    Some(format!(
        "{name} says that it is at {says} and is seen at {seen}: if both are its own, set NODE_IP there \
         to the one that others reach (on Kubernetes the kubelet's --node-ip); if UPLINK is set, \
         check with `agent config` which address it selects on both nodes; if there is NAT in \
         between, set ENCRYPTION on all nodes"
    ))
}

/// So few `members` are all connected to each other. One that is `alive` and not connected is heard
/// of only through others.
fn apart(name: &str, alive: bool, members: usize) -> Option<String> {
    (alive && members <= FULL_MESH).then(|| {
        format!(
            "the agent of {name} is reached only through other nodes, so it is not one port: ping between \
             the two nodes both ways, and look for a firewall, a duplicate address, a cable, the switch"
        )
    })
}

impl App {
    /// Whether a node answers through the tunnel, whatever the mesh thinks of it; `None` if nobody
    /// knows where to ask it.
    pub(crate) async fn tunnel_answers(&self, node: NodeId) -> Option<bool> {
        let theirs = self.overlay_of(node);
        if theirs.is_empty() && !self.mesh.view().members.contains_key(&node) {
            return None;
        }
        let Some((_, address)) = pair(&self.own_addresses(), &theirs) else { return Some(false) };
        let (answered, answer) = oneshot::channel();
        let doubted = Doubted { address, answered };
        {
            let mut probing = lock(&self.overlay.probing);
            probing.doubted.insert(rand::random(), doubted);
        }
        Some(tokio::time::timeout(DOUBT, answer).await.is_ok_and(|answer| answer.is_ok()))
    }

    /// Returns true if `node` has answered small and full-size probes. Otherwise the node is probed
    /// at the next tick.
    pub(crate) fn verify_tunnel(&self, node: NodeId) -> bool {
        let mut probing = lock(&self.overlay.probing);
        let verified = probing.prober.verdict(node).is_some_and(|it| it.ok == Some(true));
        if !verified {
            probing.prober.hurry(node);
        }
        verified
    }

    /// Broken paths: to whom, what dies, for how long.
    fn faults(&self) -> Vec<(NodeId, Fault, Duration)> {
        let probing = lock(&self.overlay.probing);
        let now = self.life.started.elapsed();
        let fault = |(node, verdict): (NodeId, Verdict)| {
            let (fault, since) = verdict.fault?;
            Some((node, fault, now.saturating_sub(since)))
        };
        probing.prober.verdicts().filter_map(fault).collect()
    }

    /// Peers that live, and for how long nothing has come back from them through the overlay.
    pub(crate) fn lost_peers(&self, view: &MeshView) -> BTreeMap<NodeId, Duration> {
        let faults = self.faults().into_iter();
        let lost = faults.filter(|(node, fault, _)| *fault == Fault::All && view.is_alive(*node));
        lost.map(|(node, _, age)| (node, age)).collect_tree()
    }

    /// Peers whose last probe was lost.
    pub(crate) fn losing_peers(&self) -> Vec<NodeId> {
        lock(&self.overlay.probing).prober.losing().collect()
    }

    /// Packets to these peers go another way now, or seem to be lost.
    pub(crate) fn probe_soon(&self, peers: impl Iterator<Item = NodeId>) {
        let mut probing = lock(&self.overlay.probing);
        peers.for_each(|node| probing.prober.hurry(node));
    }

    /// Nothing comes back through the tunnel from somebody.
    pub(crate) fn has_dead_paths(&self) -> bool {
        self.faults().iter().any(|(_, fault, _)| *fault == Fault::All)
    }

    /// Others are alive, and nothing comes back through the tunnel from any of them.
    pub(crate) fn has_only_dead_paths(&self) -> bool {
        let probing = lock(&self.overlay.probing);
        let mut faults = probing.prober.verdicts().map(|(_, verdict)| verdict.fault).peekable();
        faults.peek().is_some() && faults.all(|fault| matches!(fault, Some((Fault::All, _))))
    }

    /// Returns true if other agents are alive, but this node's pods reach none of their nodes.
    pub(crate) fn reaches_no_live_peer(&self, view: &MeshView) -> bool {
        let is_alive = |node| view.is_alive(node);
        let now = self.life.started.elapsed();
        let all_lost = lock(&self.overlay.probing).prober.loses_all_peers(now, is_alive);
        all_lost && self.overlay.detouring.dead_ports().is_empty()
    }

    /// Logs changes of the set of broken paths.
    fn log_path_changes(&self, told: &mut BTreeMap<NodeId, Fault>) {
        let now: BTreeMap<NodeId, Fault> =
            self.faults().into_iter().map(|(node, fault, _)| (node, fault)).collect_tree();
        if *told == now {
            return;
        }
        let view = self.mesh.view();
        for (node, fault) in now.iter().filter(|(node, fault)| told.get(node) != Some(fault)) {
            let what = if *fault == Fault::All { "packets" } else { "large packets" };
            tracing::warn!(
                peer = %view.name_of(*node),
                "{what} through the overlay do not come back; `agent status` says what to check"
            );
        }
        for node in told.keys().filter(|node| !now.contains_key(node)) {
            tracing::info!(peer = %view.name_of(*node), "its path through the overlay is not broken any more");
        }
        *told = now;
    }

    fn elsewhere(&self, view: &MeshView, node: NodeId) -> Option<String> {
        let record = &view.members.get(&node)?.record;
        if record.is_behind_nat() || self.virtual_address().is_some() {
            return Some(format!(
                "there is NAT between this node and {}: both must reach a third one at UDP {} \
                 (ENCRYPTION_PORT), which a router before that one has to forward",
                record.name, self.config.encryption_port
            ));
        }
        let says = &record.underlay;
        let Some(seen) = self.mesh.seen_at(node) else {
            return apart(&view.name_of(node), view.is_alive(node), view.members.len());
        };
        let sent = lock(&self.overlay.routes).peers.get(&node).map(|peer| peer.underlay);
        elsewhere(&view.name_of(node), says, sent, seen)
    }

    /// Nodes to which nothing gets through the tunnel because their port for it is another one; and
    /// with how many the tunnel is well.
    fn other_ports(&self, view: &MeshView) -> (BTreeMap<NodeId, u16>, usize) {
        let probing = lock(&self.overlay.probing);
        let well = probing.prober.verdicts().filter(|(_, verdict)| verdict.ok == Some(true));
        let well = well.count();
        let own = self.config.vxlan_port;
        let other = |(node, port): &(&NodeId, &u16)| **port != own && view.is_alive(**node);
        let differing = probing.ports.iter().filter(other);
        (differing.map(|(node, port)| (*node, *port)).collect_tree(), well)
    }

    /// The largest packets that get through to nodes that miss those of the overlay's MTU.
    fn narrow(&self, view: &MeshView) -> Vec<(String, u32)> {
        let probing = lock(&self.overlay.probing);
        let large = |verdict: &Verdict| matches!(verdict.fault, Some((Fault::Large, _)));
        let found =
            probing.prober.verdicts().filter(|(node, it)| large(it) && view.is_alive(*node));
        found.filter_map(|(node, it)| Some((view.name_of(node), it.fits?))).collect()
    }

    /// `DataPath`, for every kind of fault, and what explains it.
    pub(crate) fn path_conditions(&self, view: &MeshView) -> Vec<Condition> {
        let mut faults = self.faults();
        let (differing, well) = self.other_ports(view);
        faults.retain(|(node, fault, _)| *fault != Fault::All || !differing.contains_key(node));
        // The standing probes have one source port, and may happen to take the dead link.
        let dead_ports = self.overlay.detouring.dead_ports();
        faults.retain(|(node, fault, _)| *fault != Fault::All || !dead_ports.contains_key(node));
        let narrow = self.narrow(view);
        let mtu = self.dataplane.mtu();
        let of = |wanted: Fault| {
            let mut peers: Vec<(String, Duration)> = faults
                .iter()
                .filter(|(node, fault, _)| *fault == wanted && view.is_alive(*node))
                .map(|(node, _, age)| (view.name_of(*node), *age))
                .collect();
            peers.sort();
            let (port, direct) = (self.config.vxlan_port, self.config.direct_routing);
            let mut condition = fault_condition(wanted, &peers, mtu, port, direct)?;
            if wanted == Fault::Large
                && let Some(fits) = narrow.iter().map(|(_, size)| size).min()
            {
                condition.hint = format!("set MTU={fits} on all nodes; `MtuTooLarge` says how");
            }
            if wanted == Fault::All {
                condition.hint = self.with_firewall(self.with_encryption(condition.hint));
            }
            let mut lost = faults.iter().filter(|(_, fault, _)| *fault == wanted);
            if wanted == Fault::All
                && let Some(why) = lost.find_map(|(node, ..)| self.elsewhere(view, *node))
            {
                condition.hint = format!("{why}; else {}", condition.hint);
            }
            Some(condition)
        };
        let mut all: Vec<_> = [Fault::All, Fault::Large].into_iter().filter_map(of).collect();
        let mut differing: Vec<_> =
            differing.into_iter().map(|(node, port)| (view.name_of(node), port)).collect();
        differing.sort();
        all.extend(ports::condition(&differing, self.config.vxlan_port, well));
        all.extend(peer_diagnostics::too_large(narrow, (mtu, self.config.encryption)));
        let dead_ports = dead_ports.into_iter().map(|(node, dead)| (view.name_of(node), dead));
        all.extend(dead_link_condition(dead_ports.collect()));
        let mut detours = lock(&self.overlay.routes).detours.clone();
        // A detour that loses packets too is covered by `DataPath`, and is no reason for calm.
        self.faults().iter().for_each(|(node, ..)| detours.remove(*node));
        let one_way = self.overlay.detouring.blocked_outbound(self.life.started.elapsed());
        all.extend(detours.condition(view, self.me, &one_way, || {
            if view.is_behind_nat(self.me)
                && detours.relays().all(|(node, _)| view.is_behind_nat(node))
            {
                let port = self.config.encryption_port;
                return format!(
                    "let one of the two nodes' routers forward UDP {port} (ENCRYPTION_PORT) to it"
                );
            }
            let port = self.config.vxlan_port;
            self.with_encryption(format!(
                "check that UDP {port} (VXLAN_PORT) gets from each of the two nodes to the other, \
                 without loss and also in packets of full size"
            ))
        }));
        all
    }

    /// Puts what probes found into the status of members.
    pub(crate) fn overlay_status(&self, members: &mut [MemberStatus]) -> OverlayStatus {
        let (view, detours) = (self.mesh.view(), lock(&self.overlay.routes).detours.clone());
        let path_probes = self.overlay.detouring.sent();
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
            ("strange", counters.strange),
            ("answers_given", probing.answers_given),
            ("refused", probing.refused),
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
    fn two_nodes_that_only_others_connect_are_told_apart_from_a_closed_port() {
        assert!(apart("n3", true, 3).is_some_and(|why| why.contains("agent of n3")));
        assert_eq!(apart("n3", false, 3), None, "it is about to be missed");
        assert_eq!(apart("n3", true, FULL_MESH + 1), None, "few are connected");
    }

    #[test]
    fn who_is_not_where_it_says_is_named() {
        let [inside, outside, other] =
            ["192.168.1.10", "203.0.113.5", "192.0.2.1"].map(|ip| ip.parse::<IpAddr>().unwrap());
        let told = elsewhere("n3", &[inside], Some(inside), outside).unwrap();
        assert!(["n3", "at 192.168.1.10", "at 203.0.113.5"].iter().all(|t| told.contains(t)));
        assert_eq!(elsewhere("n3", &[inside], Some(inside), inside), None);
        assert_eq!(elsewhere("n3", &[], None, outside), None);
        let [own, temporary] =
            ["2001:db8::1", "2001:db8::abcd"].map(|ip| ip.parse::<IpAddr>().unwrap());
        assert_eq!(elsewhere("n3", &[own], Some(own), temporary), None);
        // One of two families is broken between the nodes.
        let told = elsewhere("n3", &[other, inside], Some(other), inside).unwrap();
        assert!(told.contains("sent to 192.0.2.1") && told.contains("at 192.168.1.10"), "{told}");
    }
}
