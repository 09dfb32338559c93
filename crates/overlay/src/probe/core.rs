//! Schedules overlay probes and derives a verdict for each peer from the replies.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Bound;
use std::time::Duration;

use weft_proto::id::NodeId;

use super::search::MtuSearch;

/// In a small cluster, every peer is probed once in this many ticks.
const TICKS_PER_ROUND: usize = 5;
/// Maximum number of peers that are probed round-robin per tick, so that an idle node's traffic
/// does not grow with the cluster. A node that no peer can reach soon detects that itself.
const MAX_PEERS_PER_TICK: usize = 2;
/// Limit on the peers that are probed urgently in each tick, outside the round-robin order. If the
/// paths to many peers break at once, verdicts on all of them must not take minutes.
const MAX_URGENT_PER_TICK: usize = 32;
/// A healthy peer gets one large probe per this many small ones: in a small cluster, and in a
/// larger one. A large probe costs as much as 15 small ones.
const LARGE_PROBE_PERIODS: [u32; 2] = [8, 16];
/// A probe without a reply within this time counts as lost.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1500);
/// Number of consecutive losses that mark a path as faulty. That takes over five seconds, longer
/// than the mesh needs to detect that the peer itself is down.
const LOSS_THRESHOLD: u32 = 4;
/// Losses are ignored for this long for a peer that has never replied, because it may be starting.
const STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Without any answer for this long, the peers that await their turn count as lost too.
const TOTAL_LOSS_TIMEOUT: Duration = Duration::from_secs(30);

/// A peer to probe: its address and the packet size that it must be able to receive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// The peer's overlay address.
    pub address: IpAddr,
    /// Size of the largest IP packet that both sides send.
    pub mtu: u32,
    /// Incarnation of the peer's agent. A new one resets the probe state.
    pub incarnation: u64,
    /// False if the mesh suspects the peer. A suspect is not probed, and its verdict is frozen.
    pub alive: bool,
}

/// One probe to send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProbeRequest {
    /// The destination peer.
    pub node: NodeId,
    /// The destination address.
    pub address: IpAddr,
    /// The value that the reply echoes.
    pub nonce: u64,
    /// Size of the IP packet, for a large probe.
    pub large: Option<u32>,
}

/// Which packets a path drops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// All packets.
    All,
    /// Packets of the overlay's full MTU.
    Large,
}

/// The assessed state of the path to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Verdict {
    /// Whether the path works, or `None` if that is not known yet.
    pub ok: Option<bool>,
    /// Which packets are dropped, and since when.
    pub fault: Option<(Fault, Duration)>,
    /// Last round-trip time.
    pub rtt: Option<Duration>,
    /// If large packets are dropped, the largest size that passes, once it has been measured.
    pub path_mtu: Option<u32>,
}

/// Probe counters since startup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counters {
    /// Probes sent, small and large.
    pub sent: u64,
    /// Replies that arrived in time.
    pub answered: u64,
    /// Probes without a reply.
    pub lost: u64,
    /// Replies that match no pending probe: late, forged, or from the wrong address.
    pub unexpected: u64,
}

#[derive(Debug, Clone, Copy, Default)]
struct LossStreak {
    losses: u32,
    since: Duration,
    has_replied: bool,
}

impl LossStreak {
    fn record_loss(&mut self, sent_at: Duration) {
        if self.losses == 0 {
            self.since = sent_at;
        }
        self.losses = self.losses.saturating_add(1);
    }

    fn is_faulty(&self) -> bool {
        self.losses >= LOSS_THRESHOLD
    }
}

#[derive(Debug, Clone)]
struct PeerState {
    peer: Peer,
    added_at: Duration,
    small: LossStreak,
    large: LossStreak,
    /// The path MTU search, while large probes are being dropped.
    search: Option<MtuSearch>,
    rtt: Option<Duration>,
    in_flight: u8,
    /// Number of times that the peer was probed.
    turns: u32,
}

impl PeerState {
    /// Returns true if a large probe should accompany the small one. `peers` is the number of
    /// peers.
    fn needs_large_probe(&self, peers: usize) -> bool {
        // While small probes are lost, large ones add no information.
        let healthy = self.large.has_replied && self.large.losses == 0;
        let every = LARGE_PROBE_PERIODS[usize::from(peers > TICKS_PER_ROUND * MAX_PEERS_PER_TICK)];
        self.small.losses == 0 && (!healthy || self.turns.is_multiple_of(every))
    }

    /// Returns the sizes of the probes to send to this peer now, where `None` is a small one.
    /// `peers` is the number of peers.
    fn sizes(&mut self, peers: usize) -> Vec<(ProbeKind, Option<u32>)> {
        let mtu = self.peer.mtu;
        let mut sizes = vec![(ProbeKind::Small, None)];
        if self.needs_large_probe(peers) {
            sizes.push((ProbeKind::Full, Some(mtu)));
        }
        if matches!(self.verdict().fault, Some((Fault::Large, _))) {
            let size = self.search.get_or_insert_with(|| MtuSearch::new(mtu)).next_size();
            sizes.extend([(ProbeKind::Search, Some(size)); 2]);
        }
        sizes
    }

    fn verdict(&self) -> Verdict {
        let fault = if self.small.is_faulty() {
            Some((Fault::All, self.small.since))
        } else if self.small.losses == 0 && self.large.is_faulty() {
            Some((Fault::Large, self.large.since))
        } else {
            None
        };
        let known = self.small.has_replied && self.large.has_replied;
        let ok = if fault.is_some() { Some(false) } else { known.then_some(true) };
        let path_mtu = self.search.as_ref().and_then(MtuSearch::path_mtu);
        Verdict { ok, fault, rtt: self.rtt, path_mtu }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProbeKind {
    Small,
    /// The overlay's MTU.
    Full,
    /// A candidate size of the [`MtuSearch`].
    Search,
}

#[derive(Debug, Clone, Copy)]
struct PendingProbe {
    node: NodeId,
    address: IpAddr,
    sent_at: Duration,
    size: ProbeKind,
}

/// Schedules probes and evaluates their replies. Call [`Prober::tick`] about once per second.
#[derive(Debug, Default)]
pub struct Prober {
    peers: BTreeMap<NodeId, PeerState>,
    pending: BTreeMap<u64, PendingProbe>,
    /// Peers to probe immediately: a probe was lost and there is no verdict yet, or their path has
    /// changed or seems to lose packets.
    urgent: BTreeSet<NodeId>,
    cursor: Option<NodeId>,
    /// Round-robin cursor over the peers that have a fault.
    faulty_cursor: Option<NodeId>,
    last_reply: Duration,
    counters: Counters,
}

impl Prober {
    /// Sets the live peers and their addresses. State for all other peers is dropped.
    pub fn set_peers(&mut self, now: Duration, peers: BTreeMap<NodeId, Peer>) {
        self.peers.retain(|node, _| peers.contains_key(node));
        for (node, peer) in peers {
            match self.peers.get_mut(&node) {
                Some(old)
                    if old.peer.address == peer.address
                        && old.peer.incarnation == peer.incarnation =>
                {
                    old.peer = peer;
                }
                _ => {
                    let (small, large) = (LossStreak::default(), LossStreak::default());
                    let (search, rtt, in_flight, turns) = (None, None, 0, 0);
                    let entry = PeerState {
                        peer,
                        added_at: now,
                        small,
                        large,
                        search,
                        rtt,
                        in_flight,
                        turns,
                    };
                    self.peers.insert(node, entry);
                    self.pending.retain(|_, probe| probe.node != node);
                }
            }
        }
        // Pending probes to a suspect peer say nothing about the path.
        let entries = &mut self.peers;
        self.pending.retain(|_, f| entries.get(&f.node).is_some_and(|e| e.peer.alive));
        for entry in entries.values_mut().filter(|e| !e.peer.alive) {
            entry.in_flight = 0;
            if !entry.small.is_faulty() {
                entry.small.losses = 0;
            }
            if !entry.large.is_faulty() {
                entry.large.losses = 0;
            }
        }
        self.urgent.retain(|node| entries.get(node).is_some_and(|e| e.peer.alive));
    }

    /// Returns the number of peers to probe per tick: enough to cover all within
    /// [`TICKS_PER_ROUND`] ticks, but at most [`MAX_PEERS_PER_TICK`].
    pub fn budget(peers: usize) -> usize {
        peers.div_ceil(TICKS_PER_ROUND).clamp(1, MAX_PEERS_PER_TICK)
    }

    /// Expires overdue probes, and returns the probes to send now.
    pub fn tick(&mut self, now: Duration, mut nonce: impl FnMut() -> u64) -> Vec<ProbeRequest> {
        self.expire(now);
        let budget = Self::budget(self.peers.len());
        let mut chosen: Vec<NodeId> = self
            .urgent
            .iter()
            .filter(|n| self.is_ready(n))
            .take(MAX_URGENT_PER_TICK)
            .copied()
            .collect();
        let after = self.cursor.map_or(Bound::Unbounded, Bound::Excluded);
        let turn = self.peers.range((after, Bound::Unbounded)).chain(self.peers.iter());
        let turn: Vec<NodeId> =
            turn.take(budget.min(self.peers.len())).map(|(node, _)| *node).collect();
        self.cursor = turn.last().copied();
        // In a large cluster, round-robin alone would take minutes to clear a fault that is fixed.
        self.faulty_cursor = self.next_faulty();
        for node in turn.into_iter().chain(self.faulty_cursor) {
            if !chosen.contains(&node) && self.is_ready(&node) {
                chosen.push(node);
            }
        }
        let mut requests = Vec::new();
        let peers = self.peers.len();
        for node in chosen {
            let Some(entry) = self.peers.get_mut(&node) else { continue };
            let address = entry.peer.address;
            let sizes = entry.sizes(peers);
            entry.turns = entry.turns.wrapping_add(1);
            for (size, large) in sizes {
                let nonce = nonce();
                let probe = PendingProbe { node, address, sent_at: now, size };
                self.pending.insert(nonce, probe);
                entry.in_flight += 1;
                self.counters.sent += 1;
                requests.push(ProbeRequest { node, address, nonce, large });
            }
        }
        requests
    }

    /// Schedules an immediate probe of a peer whose path has changed or seems to lose packets.
    pub fn probe_soon(&mut self, node: NodeId) {
        self.urgent.insert(node);
    }

    fn next_faulty(&self) -> Option<NodeId> {
        let after = self.faulty_cursor.map_or(Bound::Unbounded, Bound::Excluded);
        let mut all = self.peers.range((after, Bound::Unbounded)).chain(self.peers.iter());
        all.find(|(_, entry)| entry.verdict().fault.is_some()).map(|(node, _)| *node)
    }

    fn is_ready(&self, node: &NodeId) -> bool {
        self.peers.get(node).is_some_and(|e| e.peer.alive && e.in_flight == 0)
    }

    fn expire(&mut self, now: Duration) {
        let late = |f: &PendingProbe| now.saturating_sub(f.sent_at) >= PROBE_TIMEOUT;
        let expired: Vec<PendingProbe> =
            self.pending.values().filter(|f| late(f)).copied().collect();
        self.pending.retain(|_, f| !late(f));
        for probe in expired {
            self.counters.lost += 1;
            let Some(entry) = self.peers.get_mut(&probe.node) else { continue };
            entry.in_flight = entry.in_flight.saturating_sub(1);
            let starting = now.saturating_sub(entry.added_at) < STARTUP_GRACE_PERIOD;
            let streak = match probe.size {
                ProbeKind::Small => &mut entry.small,
                ProbeKind::Full => &mut entry.large,
                ProbeKind::Search => {
                    if let Some(search) = &mut entry.search {
                        search.record_loss(entry.peer.mtu);
                    }
                    continue;
                }
            };
            if starting && !streak.has_replied {
                continue;
            }
            streak.record_loss(probe.sent_at);
            if streak.is_faulty() {
                self.urgent.remove(&probe.node);
            } else {
                self.urgent.insert(probe.node);
            }
        }
    }

    /// Records a reply. Returns true if it matches a pending probe.
    pub fn record_reply(&mut self, now: Duration, from: IpAddr, nonce: u64) -> bool {
        let expected = self.pending.get(&nonce).copied().filter(|f| f.address == from);
        let Some(probe) = expected else {
            self.counters.unexpected += 1;
            return false;
        };
        self.pending.remove(&nonce);
        self.counters.answered += 1;
        self.last_reply = now;
        let Some(entry) = self.peers.get_mut(&probe.node) else { return true };
        entry.in_flight = entry.in_flight.saturating_sub(1);
        match probe.size {
            ProbeKind::Full => {
                entry.large = LossStreak { has_replied: true, ..LossStreak::default() };
                entry.search = None;
            }
            ProbeKind::Search => {
                if let Some(search) = &mut entry.search {
                    search.record_reply();
                }
            }
            ProbeKind::Small => {
                if entry.small.losses > 0 {
                    // Large probes may have been lost for the same reason, so reset their count.
                    entry.large.losses = 0;
                }
                entry.small = LossStreak { has_replied: true, ..LossStreak::default() };
                entry.rtt = Some(now.saturating_sub(probe.sent_at));
            }
        }
        if entry.small.losses == 0 && entry.large.losses == 0 {
            self.urgent.remove(&probe.node);
        }
        true
    }

    /// Returns the verdict on a peer, or `None` if the peer is not probed.
    pub fn verdict(&self, node: NodeId) -> Option<Verdict> {
        self.peers.get(&node).map(PeerState::verdict)
    }

    /// Returns the verdicts on all peers.
    pub fn verdicts(&self) -> impl Iterator<Item = (NodeId, Verdict)> + '_ {
        self.peers.iter().map(|(node, entry)| (*node, entry.verdict()))
    }

    /// Returns true if some peers are alive, and no probe to any of them is answered. In a large
    /// cluster it does not wait for a verdict on every peer, which takes minutes.
    pub fn loses_all_peers(&self, now: Duration, is_alive: impl Fn(NodeId) -> bool) -> bool {
        let alive = || self.peers.iter().filter(|(node, _)| is_alive(**node)).map(|(_, it)| it);
        let lost = alive().filter(|entry| entry.small.is_faulty()).count();
        let is_silent = now >= self.last_reply + TOTAL_LOSS_TIMEOUT;
        lost > 0 && lost == alive().count() || lost >= MAX_URGENT_PER_TICK && is_silent
    }

    /// Returns the peers whose last probe, small or large, was lost.
    pub fn peers_with_loss(&self) -> impl Iterator<Item = NodeId> + '_ {
        let loses = |entry: &PeerState| entry.small.losses > 0 || entry.large.losses > 0;
        self.peers.iter().filter(move |(_, entry)| loses(entry)).map(|(node, _)| *node)
    }

    /// Returns the counters since startup.
    pub fn counters(&self) -> Counters {
        self.counters
    }
}
