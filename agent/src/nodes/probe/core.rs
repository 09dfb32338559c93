//! Whom to probe when, and what to think of the answers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Bound;
use std::time::Duration;

use weft_proto::id::NodeId;

use super::search::Search;

/// In a small cluster everybody is probed this often, in ticks.
const ROUND: usize = 5;
/// So many are probed in a tick, and not more: what a node sends at rest must not grow with
/// the cluster. Who cannot be reached by anybody finds out itself, and soon.
const MOST: usize = 2;
/// Besides, so many that are in doubt: if something breaks the way to many peers at once, a verdict
/// on all of them must not take minutes.
const URGENT: usize = 32;
/// Every so many probes of a peer that is fine are followed by a large one, which costs as much as
/// fifteen small ones: in a small cluster, and in others.
const LARGE: [u32; 2] = [8, 16];
/// No answer within this time counts as a loss.
const TIMEOUT: Duration = Duration::from_millis(1500);
/// So many losses in a row make a verdict: over five seconds with the pauses
/// between, longer than the mesh needs to see that a peer itself is gone.
const LOSSES: u32 = 4;
/// A peer that never answered yet may still be starting.
const GRACE: Duration = Duration::from_secs(10);
/// Without any answer for this long, the peers that await their turn count as lost too.
const TOTAL_LOSS_TIMEOUT: Duration = Duration::from_secs(30);

/// Where a peer's echo is, and what it must be able to receive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// Its own overlay address.
    pub address: IpAddr,
    /// Largest IP packet both sides send.
    pub mtu: u32,
    /// The life of its agent: a new one starts with a clean slate.
    pub life: u64,
    /// The mesh has no doubt about it. A suspect is not asked, and not judged anew.
    pub sure: bool,
}

/// One probe to send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProbeRequest {
    /// To whom.
    pub node: NodeId,
    /// Where.
    pub address: IpAddr,
    /// What it will answer with.
    pub nonce: u64,
    /// Size of the IP packet if it shall be a large one.
    pub large: Option<u32>,
}

/// What dies on the way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Everything.
    All,
    /// Packets of the overlay's full MTU.
    Large,
}

/// What is thought of the path to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Verdict {
    /// Fine, not fine, not known yet.
    pub ok: Option<bool>,
    /// What dies, and since when.
    pub fault: Option<(Fault, Duration)>,
    /// Last round-trip time.
    pub rtt: Option<Duration>,
    /// Where large packets die: the largest size that gets through, once it is found.
    pub fits: Option<u32>,
}

/// What happened since the start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counters {
    /// Probes sent, small and large.
    pub sent: u64,
    /// Answers in time.
    pub answered: u64,
    /// Probes without an answer.
    pub lost: u64,
    /// Answers nobody waits for: late, forged, from elsewhere.
    pub strange: u64,
}

#[derive(Debug, Clone, Copy, Default)]
struct LossStreak {
    losses: u32,
    since: Duration,
    heard: bool,
}

impl LossStreak {
    fn lose(&mut self, asked: Duration) {
        if self.losses == 0 {
            self.since = asked;
        }
        self.losses = self.losses.saturating_add(1);
    }

    fn lost(&self) -> bool {
        self.losses >= LOSSES
    }
}

#[derive(Debug, Clone)]
struct Entry {
    peer: Peer,
    known: Duration,
    small: LossStreak,
    large: LossStreak,
    /// While large ones die.
    search: Option<Search>,
    rtt: Option<Duration>,
    in_flight: u8,
    /// Times it was probed.
    turns: u32,
}

impl Entry {
    /// Whether a large probe goes with the small one, among so many peers.
    fn wants_large(&self, peers: usize) -> bool {
        // While small ones die, large ones would tell nothing more.
        let fine = self.large.heard && self.large.losses == 0;
        let every = LARGE[usize::from(peers > ROUND * MOST)];
        self.small.losses == 0 && (!fine || self.turns.is_multiple_of(every))
    }

    /// Sizes of the probes of a turn, among so many peers; `None` is a small one.
    fn sizes(&mut self, peers: usize) -> Vec<(Size, Option<u32>)> {
        let mtu = self.peer.mtu;
        let mut sizes = vec![(Size::Small, None)];
        if self.wants_large(peers) {
            sizes.push((Size::Full, Some(mtu)));
        }
        if matches!(self.verdict().fault, Some((Fault::Large, _))) {
            let size = self.search.get_or_insert_with(|| Search::new(mtu)).ask();
            sizes.extend([(Size::Tried, Some(size)); 2]);
        }
        sizes
    }

    fn verdict(&self) -> Verdict {
        let fault = if self.small.lost() {
            Some((Fault::All, self.small.since))
        } else if self.small.losses == 0 && self.large.lost() {
            Some((Fault::Large, self.large.since))
        } else {
            None
        };
        let known = self.small.heard && self.large.heard;
        let ok = if fault.is_some() { Some(false) } else { known.then_some(true) };
        let fits = self.search.as_ref().and_then(Search::fits);
        Verdict { ok, fault, rtt: self.rtt, fits }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Size {
    Small,
    /// The overlay's MTU.
    Full,
    /// See [`Search`].
    Tried,
}

#[derive(Debug, Clone, Copy)]
struct Flight {
    node: NodeId,
    address: IpAddr,
    at: Duration,
    size: Size,
}

/// The scheduler and judge. Call [`Prober::tick`] about once a second.
#[derive(Debug, Default)]
pub struct Prober {
    peers: BTreeMap<NodeId, Entry>,
    flights: BTreeMap<u64, Flight>,
    /// Peers to ask at once: a probe was lost, and no verdict is made yet; or their packets go
    /// another way now, or seem to be lost.
    urgent: BTreeSet<NodeId>,
    cursor: Option<NodeId>,
    /// The same among peers with a verdict against them.
    faulty: Option<NodeId>,
    last_answer: Duration,
    counters: Counters,
}

impl Prober {
    /// Peers that live, with their addresses. Who is not named is forgotten.
    pub fn set_peers(&mut self, now: Duration, peers: BTreeMap<NodeId, Peer>) {
        self.peers.retain(|node, _| peers.contains_key(node));
        for (node, peer) in peers {
            match self.peers.get_mut(&node) {
                Some(old) if old.peer.address == peer.address && old.peer.life == peer.life => {
                    old.peer = peer;
                }
                _ => {
                    let (small, large) = (LossStreak::default(), LossStreak::default());
                    let (search, rtt, in_flight, turns) = (None, None, 0, 0);
                    let entry =
                        Entry { peer, known: now, small, large, search, rtt, in_flight, turns };
                    self.peers.insert(node, entry);
                    self.flights.retain(|_, flight| flight.node != node);
                }
            }
        }
        // What is on its way to somebody in doubt says nothing of the path.
        let entries = &mut self.peers;
        self.flights.retain(|_, f| entries.get(&f.node).is_some_and(|e| e.peer.sure));
        for entry in entries.values_mut().filter(|e| !e.peer.sure) {
            entry.in_flight = 0;
            if !entry.small.lost() {
                entry.small.losses = 0;
            }
            if !entry.large.lost() {
                entry.large.losses = 0;
            }
        }
        self.urgent.retain(|node| entries.get(node).is_some_and(|e| e.peer.sure));
    }

    /// Peers asked in turn within a tick: everybody within [`ROUND`] ticks, but never more
    /// than [`MOST`].
    pub fn budget(peers: usize) -> usize {
        peers.div_ceil(ROUND).clamp(1, MOST)
    }

    /// Gives up what took too long, and says what to send now.
    pub fn tick(&mut self, now: Duration, mut nonce: impl FnMut() -> u64) -> Vec<ProbeRequest> {
        self.expire(now);
        let budget = Self::budget(self.peers.len());
        let mut chosen: Vec<NodeId> =
            self.urgent.iter().filter(|n| self.idle(n)).take(URGENT).copied().collect();
        let after = self.cursor.map_or(Bound::Unbounded, Bound::Excluded);
        let turn = self.peers.range((after, Bound::Unbounded)).chain(self.peers.iter());
        let turn: Vec<NodeId> =
            turn.take(budget.min(self.peers.len())).map(|(node, _)| *node).collect();
        self.cursor = turn.last().copied();
        // In their turn the faults of a large cluster would outlast their cause by minutes.
        self.faulty = self.next_faulty();
        for node in turn.into_iter().chain(self.faulty) {
            if !chosen.contains(&node) && self.idle(&node) {
                chosen.push(node);
            }
        }
        let mut asks = Vec::new();
        let peers = self.peers.len();
        for node in chosen {
            let Some(entry) = self.peers.get_mut(&node) else { continue };
            let address = entry.peer.address;
            let sizes = entry.sizes(peers);
            entry.turns = entry.turns.wrapping_add(1);
            for (size, large) in sizes {
                let nonce = nonce();
                let flight = Flight { node, address, at: now, size };
                self.flights.insert(nonce, flight);
                entry.in_flight += 1;
                self.counters.sent += 1;
                asks.push(ProbeRequest { node, address, nonce, large });
            }
        }
        asks
    }

    /// Asks a peer at once: packets to it go another way now, or seem to be lost.
    pub fn hurry(&mut self, node: NodeId) {
        self.urgent.insert(node);
    }

    fn next_faulty(&self) -> Option<NodeId> {
        let after = self.faulty.map_or(Bound::Unbounded, Bound::Excluded);
        let mut all = self.peers.range((after, Bound::Unbounded)).chain(self.peers.iter());
        all.find(|(_, entry)| entry.verdict().fault.is_some()).map(|(node, _)| *node)
    }

    fn idle(&self, node: &NodeId) -> bool {
        self.peers.get(node).is_some_and(|e| e.peer.sure && e.in_flight == 0)
    }

    fn expire(&mut self, now: Duration) {
        let late = |f: &Flight| now.saturating_sub(f.at) >= TIMEOUT;
        let gone: Vec<Flight> = self.flights.values().filter(|f| late(f)).copied().collect();
        self.flights.retain(|_, f| !late(f));
        for flight in gone {
            self.counters.lost += 1;
            let Some(entry) = self.peers.get_mut(&flight.node) else { continue };
            entry.in_flight = entry.in_flight.saturating_sub(1);
            let starting = now.saturating_sub(entry.known) < GRACE;
            let lane = match flight.size {
                Size::Small => &mut entry.small,
                Size::Full => &mut entry.large,
                Size::Tried => {
                    if let Some(search) = &mut entry.search {
                        search.lose(entry.peer.mtu);
                    }
                    continue;
                }
            };
            if starting && !lane.heard {
                continue;
            }
            lane.lose(flight.at);
            if lane.lost() {
                self.urgent.remove(&flight.node);
            } else {
                self.urgent.insert(flight.node);
            }
        }
    }

    /// An answer came in. True if it was waited for.
    pub fn answer(&mut self, now: Duration, from: IpAddr, nonce: u64) -> bool {
        let expected = self.flights.get(&nonce).copied().filter(|f| f.address == from);
        let Some(flight) = expected else {
            self.counters.strange += 1;
            return false;
        };
        self.flights.remove(&nonce);
        self.counters.answered += 1;
        self.last_answer = now;
        let Some(entry) = self.peers.get_mut(&flight.node) else { return true };
        entry.in_flight = entry.in_flight.saturating_sub(1);
        match flight.size {
            Size::Full => {
                entry.large = LossStreak { heard: true, ..LossStreak::default() };
                entry.search = None;
            }
            Size::Tried => {
                if let Some(search) = &mut entry.search {
                    search.answer();
                }
            }
            Size::Small => {
                if entry.small.losses > 0 {
                    // Large ones may have died of the same cause: judged afresh.
                    entry.large.losses = 0;
                }
                entry.small = LossStreak { heard: true, ..LossStreak::default() };
                entry.rtt = Some(now.saturating_sub(flight.at));
            }
        }
        if entry.small.losses == 0 && entry.large.losses == 0 {
            self.urgent.remove(&flight.node);
        }
        true
    }

    /// What is thought of a peer; `None` for one that is not probed.
    pub fn verdict(&self, node: NodeId) -> Option<Verdict> {
        self.peers.get(&node).map(Entry::verdict)
    }

    /// Of all peers.
    pub fn verdicts(&self) -> impl Iterator<Item = (NodeId, Verdict)> + '_ {
        self.peers.iter().map(|(node, entry)| (*node, entry.verdict()))
    }

    /// Returns true if some peers are alive, and no probe to any of them is answered. In a large
    /// cluster it does not wait for a verdict on every peer, which takes minutes.
    pub fn loses_all_peers(&self, now: Duration, is_alive: impl Fn(NodeId) -> bool) -> bool {
        let alive = || self.peers.iter().filter(|(node, _)| is_alive(**node)).map(|(_, it)| it);
        let lost = alive().filter(|entry| entry.small.lost()).count();
        let is_silent = now >= self.last_answer + TOTAL_LOSS_TIMEOUT;
        lost > 0 && lost == alive().count() || lost >= URGENT && is_silent
    }

    /// Peers whose last probe, small or large, was lost.
    pub fn losing(&self) -> impl Iterator<Item = NodeId> + '_ {
        let loses = |entry: &Entry| entry.small.losses > 0 || entry.large.losses > 0;
        self.peers.iter().filter(move |(_, entry)| loses(entry)).map(|(node, _)| *node)
    }

    /// What happened since the start.
    pub fn counters(&self) -> Counters {
        self.counters
    }
}
