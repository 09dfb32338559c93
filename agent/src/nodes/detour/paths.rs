//! Which path the packets to each peer take, and which probes that needs. Pure.
//!
//! Each node decides for what it sends, by what comes back. Probes are sent only where there is
//! traffic or a doubt, and never more of them because the cluster is larger.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use rand::RngCore;
use rand::seq::IndexedRandom;
use weft_proto::id::NodeId;

use super::trial::{Outcome, PATIENCE, Trial, Via};

/// Between two rounds of probes on paths that carry packets.
pub const ROUND: Duration = Duration::from_millis(500);
/// Most probes of a round, however many paths there are or fail. Paths take turns.
const BUDGET: usize = 8;
/// So many of them may go to direct paths that are not in use, each at most once in [`RECHECK`].
const UNUSED: usize = 3;
const RECHECK: Duration = Duration::from_secs(2);
/// Suspects that are probed besides, at once.
const SUSPECTS: usize = 32;
/// The least that is waited for an answer.
const TIMEOUT: Duration = Duration::from_millis(250);
/// An answer that comes too late, but within this, shows a busy node and no loss.
const LATEST: Duration = Duration::from_secs(5);
/// Relays that are compared in a trial.
const CANDIDATES: usize = 3;
/// Trials at the same time.
const TRIALS: usize = 8;
/// Trials that change nothing: so many in a row, then one a second. A congested link loses probes to
/// all peers, and must not get more of them for that.
const FUTILE: u32 = 64;
/// Such trials of one peer that follow each other at once, each with other relays; then pauses grow
/// up to [`LONGEST_PAUSE`].
const RETRIES: u32 = 3;
const LONGEST_PAUSE: Duration = Duration::from_secs(16);
/// So many answers in a row end these pauses.
const RECOVERED: u32 = 8;
/// A direct path is tried again when it has answered for so long; for twice as long, if it failed
/// within [`RELAPSE`] after the last return.
const HOLD: Duration = Duration::from_secs(20);
const RELAPSE: Duration = Duration::from_secs(300);
/// A direct path is blocked one way if this many probes in a row are lost while as many of the peer's
/// arrive, the last one within [`ONE_WAY_MAX_AGE`].
const ONE_WAY_PROBES: u32 = 5;
const ONE_WAY_MAX_AGE: Duration = Duration::from_secs(10);

/// What [`Paths`] has to know of the other nodes.
pub trait Members {
    /// Its agent is expected to answer.
    fn is_alive(&self, node: NodeId) -> bool;
    /// Those that may be asked to relay.
    fn relays(&self) -> Vec<NodeId>;
}

/// One probe to send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Probe {
    /// To whom.
    pub to: NodeId,
    /// The path there, and that of the answer.
    pub via: Via,
    /// What the answer will say.
    pub nonce: u64,
    /// As large as the overlay's MTU.
    pub large: bool,
    /// It is part of a trial: the peer should look at its own path to this node.
    pub trial: bool,
    /// That trial has found the direct path to lose packets.
    pub lossy: bool,
}

#[derive(Debug, Clone, Copy)]
struct Flight {
    probe: Probe,
    sent: Duration,
    /// `None` in a trial, which counts its answers itself.
    deadline: Option<Duration>,
    /// It was taken for lost.
    overdue: bool,
}

#[derive(Debug, Default)]
struct Peer {
    /// Of the path in use: near the longest of late.
    rtt: Option<Duration>,
    /// Probes of that path; every second one is large.
    probes: u32,
    probed: Option<Duration>,
    answers_in_a_row: u32,
    /// Trials in a row that changed nothing, and when the next may begin.
    futile: u32,
    next_trial: Duration,
    /// The relay through which the peer has asked.
    hint: Via,
    /// While it is on a detour.
    direct: Unused,
    returned: Option<Duration>,
}

/// A direct path that is not in use.
#[derive(Debug, Default)]
struct Unused {
    probed: Option<Duration>,
    answers_since: Option<Duration>,
    relapsed: bool,
    /// Probes lost since the last answer.
    lost: u32,
    /// Probes from the peer that arrived directly after the first of those losses.
    received: u32,
    last_received: Duration,
}

/// See the module.
#[derive(Debug, Default)]
pub struct Paths {
    /// The relay of each peer that has one.
    detours: BTreeMap<NodeId, NodeId>,
    /// Only those that were probed.
    peers: BTreeMap<NodeId, Peer>,
    flights: BTreeMap<u64, Flight>,
    trials: BTreeMap<NodeId, Trial>,
    /// To be probed at once.
    suspects: BTreeSet<NodeId>,
    suspects_probed: usize,
    /// They have lost a probe, and wait for a trial.
    failing: BTreeSet<NodeId>,
    /// Peers that lost a probe on the direct path in use, until [`Self::take_losses`].
    losses: BTreeSet<NodeId>,
    /// The last peer whose turn it was, of busy ones and of those on a detour.
    turns: [Option<NodeId>; 2],
    /// By then all futile trials are paid for, at one a second.
    paid: Duration,
    outbox: Vec<Probe>,
}

impl Paths {
    /// Goes on with the detours of an earlier life.
    pub fn new(detours: BTreeMap<NodeId, NodeId>) -> Self {
        Self { detours, ..Self::default() }
    }

    /// The relay of each peer that has one.
    pub fn detours(&self) -> &BTreeMap<NodeId, NodeId> {
        &self.detours
    }

    /// The path in use.
    pub fn via(&self, node: NodeId) -> Via {
        self.detours.get(&node).copied()
    }

    /// Ends detours to and through nodes that have left the cluster. That an agent is dead ends none:
    /// its kernel goes on.
    pub fn retain(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.detours.retain(|node, relay| is_member(*node) && is_member(*relay));
    }

    /// Something speaks against the path to a peer. `hint`: a relay that may reach it.
    pub fn suspect(&mut self, node: NodeId, hint: Via) {
        self.suspects.insert(node);
        if hint.is_some() {
            self.peers.entry(node).or_default().hint = hint;
        }
    }

    /// Returns the peers that have lost a probe on the direct path in use since the last call.
    pub fn take_losses(&mut self) -> BTreeSet<NodeId> {
        std::mem::take(&mut self.losses)
    }

    /// Records that a probe from `node` has arrived on the direct path.
    pub fn record_direct_request(&mut self, now: Duration, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node).filter(|peer| peer.direct.lost > 0) {
            peer.direct.received = peer.direct.received.saturating_add(1);
            peer.direct.last_received = now;
        }
    }

    /// Returns the peers on a detour whose direct packets arrive here, while this node's get lost.
    pub fn blocked_outbound(&self, now: Duration) -> Vec<NodeId> {
        let is_one_way = |Peer { direct, .. }: &Peer| {
            direct.lost.min(direct.received) >= ONE_WAY_PROBES
                && now < direct.last_received + ONE_WAY_MAX_AGE
        };
        let detoured = self.detours.keys().copied();
        detoured.filter(|node| self.peers.get(node).is_some_and(is_one_way)).collect()
    }

    /// A peer has found the direct path to lose packets. Probes go both ways, so this node would find
    /// the same, but chance could keep it waiting for seconds.
    pub fn join_trial(&mut self, now: Duration, node: NodeId) {
        let pauses = now < self.peers.entry(node).or_default().next_trial;
        if self.via(node).is_none() && !pauses && !self.trials.contains_key(&node) {
            self.failing.insert(node);
        }
    }

    /// To be called every [`ROUND`] while some peers are `busy`: packets were sent to them. Else once a
    /// second will do.
    pub fn round(
        &mut self,
        now: Duration,
        busy: &BTreeSet<NodeId>,
        members: &dyn Members,
        rng: &mut dyn RngCore,
    ) {
        self.peers.retain(|node, _| members.is_alive(*node));
        self.suspects_probed = 0;
        let living = |node: &NodeId| members.is_alive(*node);
        let after = |turn: Option<NodeId>| {
            (turn.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded)
        };
        let due = |node: &NodeId| {
            let probed = self.peers.get(node).and_then(|peer| peer.direct.probed);
            probed.is_none_or(|at| now >= at + RECHECK - ROUND / 2)
        };
        let next = self.detours.range(after(self.turns[1])).chain(&self.detours);
        let next = next.take(self.detours.len()).map(|(node, _)| *node);
        let unused: Vec<_> = next.filter(living).filter(due).take(UNUSED).collect();
        let budget = BUDGET - unused.len();
        for node in unused {
            self.turns[1] = Some(node);
            self.peers.entry(node).or_default().direct.probed = Some(now);
            self.send(now, (node, None), false, Some(PATIENCE), rng);
        }
        let next = busy.range(after(self.turns[0])).chain(busy).take(busy.len());
        // Each probe is one more chance to notice a path that loses only some packets.
        let twice = 2 * busy.len() <= budget;
        for node in next.copied().filter(living).take(budget) {
            self.turns[0] = Some(node);
            let large = self.peers.entry(node).or_default().probes.is_multiple_of(2);
            let sizes: &[bool] = if twice { &[true, false] } else { &[large] };
            self.probe_path_in_use(now, node, sizes, rng);
        }
    }

    /// `sizes`: of each probe, whether it is large.
    fn probe_path_in_use(
        &mut self,
        now: Duration,
        node: NodeId,
        sizes: &[bool],
        rng: &mut dyn RngCore,
    ) {
        let peer = self.peers.entry(node).or_default();
        if self.trials.contains_key(&node) || peer.probed.is_some_and(|at| now < at + ROUND / 2) {
            return;
        }
        (peer.probes, peer.probed) = (peer.probes.wrapping_add(1), Some(now));
        let timeout = (4 * peer.rtt.unwrap_or_default()).clamp(TIMEOUT, PATIENCE);
        for large in sizes {
            self.send(now, (node, self.via(node)), *large, Some(timeout), rng);
        }
    }

    fn send(
        &mut self,
        now: Duration,
        (to, via): (NodeId, Via),
        large: bool,
        timeout: Option<Duration>,
        rng: &mut dyn RngCore,
    ) {
        let lossy = self.trials.get(&to).is_some_and(Trial::doubts_direct);
        let probe =
            Probe { to, via, nonce: rng.next_u64(), large, trial: timeout.is_none(), lossy };
        let deadline = timeout.map(|timeout| now + timeout);
        self.flights.insert(probe.nonce, Flight { probe, sent: now, deadline, overdue: false });
        self.outbox.push(probe);
    }

    /// An answer has come; false if nobody waits for it.
    pub fn answer(&mut self, now: Duration, nonce: u64) -> bool {
        let Some(Flight { probe, sent, overdue, .. }) = self.flights.remove(&nonce) else {
            return false;
        };
        let (rtt, used) = (now.saturating_sub(sent), self.via(probe.to));
        if probe.trial {
            if let Some(trial) = self.trials.get_mut(&probe.to) {
                trial.answer(probe.via, probe.large, rtt);
            }
            return true;
        }
        if overdue && probe.via == used {
            // A trial would make busy nodes busier, and so more answers late.
            self.failing.remove(&probe.to);
            if self.trials.get(&probe.to).is_some_and(|trial| !trial.is_returning()) {
                self.end_trial(probe.to);
            }
        }
        let peer = self.peers.entry(probe.to).or_default();
        if probe.via == used {
            peer.rtt = Some(rtt.max(peer.rtt.unwrap_or_default() * 7 / 8));
            peer.answers_in_a_row = peer.answers_in_a_row.saturating_add(1);
            if peer.answers_in_a_row >= RECOVERED {
                (peer.futile, peer.next_trial) = (0, Duration::ZERO);
            }
        } else if probe.via.is_none() {
            (peer.direct.lost, peer.direct.received) = (0, 0);
            let hold = if peer.direct.relapsed { 2 * HOLD } else { HOLD };
            let is_well = now >= *peer.direct.answers_since.get_or_insert(now) + hold;
            if is_well && self.trials.len() < TRIALS {
                self.trials
                    .entry(probe.to)
                    .or_insert_with(|| Trial::of_return(now, TIMEOUT.max(2 * rtt)));
            }
        }
        true
    }

    /// When [`Self::step`] is needed next, if no answer comes until then.
    pub fn next_step(&self) -> Option<Duration> {
        let deadlines = self.flights.values().filter_map(|flight| flight.deadline);
        deadlines.chain(self.trials.values().map(|trial| trial.due)).min()
    }

    /// Does what is due, and returns the probes to send, those of a round included.
    pub fn step(
        &mut self,
        now: Duration,
        members: &dyn Members,
        rng: &mut dyn RngCore,
    ) -> Vec<Probe> {
        self.expire(now);
        while self.suspects_probed < SUSPECTS
            && let Some(node) = self.suspects.pop_first()
        {
            let pauses = self.peers.get(&node).is_some_and(|peer| now < peer.next_trial);
            if members.is_alive(node) && !pauses && !self.failing.contains(&node) {
                let before = self.outbox.len();
                self.probe_path_in_use(now, node, &[true], rng);
                self.suspects_probed += self.outbox.len() - before;
            }
        }
        for node in self.trials_due(now) {
            self.judge(now, node);
        }
        self.begin_trials(now, members, rng);
        for node in self.trials_due(now) {
            let Some(trial) = self.trials.get_mut(&node) else { continue };
            let (paths, large) = trial.round(now);
            for via in paths {
                self.send(now, (node, via), large, None, rng);
            }
        }
        std::mem::take(&mut self.outbox)
    }

    fn trials_due(&self, now: Duration) -> Vec<NodeId> {
        self.trials.iter().filter(|(_, trial)| now >= trial.due).map(|(node, _)| *node).collect()
    }

    fn expire(&mut self, now: Duration) {
        self.flights.retain(|_, Flight { probe, sent, deadline, overdue }| {
            if deadline.is_none_or(|deadline| now < deadline) {
                return true;
            }
            if *overdue {
                return false;
            }
            let peer = self.peers.entry(probe.to).or_default();
            if probe.via == self.detours.get(&probe.to).copied() {
                peer.answers_in_a_row = 0;
                self.losses.extend(probe.via.is_none().then_some(probe.to));
                if now >= peer.next_trial && !self.trials.contains_key(&probe.to) {
                    self.failing.insert(probe.to);
                }
                (*overdue, *deadline) = (true, Some(*sent + LATEST));
            } else if probe.via.is_none() {
                peer.direct.answers_since = None;
                peer.direct.lost = peer.direct.lost.saturating_add(1);
            }
            *overdue
        });
    }

    fn begin_trials(&mut self, now: Duration, members: &dyn Members, rng: &mut dyn RngCore) {
        while self.trials.len() < TRIALS
            && self.paid < now + FUTILE * Duration::from_secs(1)
            && let Some(node) = self.failing.pop_first()
        {
            let others = self.candidates(node, members, rng);
            let Some(peer) = self.peers.get(&node).filter(|_| !others.is_empty()) else { continue };
            // Perhaps all paths are slow.
            let patience = TIMEOUT * peer.futile.saturating_sub(RETRIES - 1).clamp(1, 6);
            let trial = Trial::of_others(now, self.via(node), &others, patience);
            self.trials.entry(node).or_insert(trial);
        }
    }

    /// The paths to compare with the one in use.
    fn candidates(
        &mut self,
        node: NodeId,
        members: &dyn Members,
        rng: &mut dyn RngCore,
    ) -> Vec<Via> {
        let used = self.via(node);
        let mut relays = members.relays();
        let reached =
            |relay: &NodeId| !self.detours.contains_key(relay) && !self.failing.contains(relay);
        relays.retain(|relay| *relay != node && Some(*relay) != used && reached(relay));
        let hint = self.peers.get_mut(&node).and_then(|peer| peer.hint.take());
        // Where few nodes reach all others, chance alone would take long to find one.
        let proven = self.detours.values().copied().collect::<Vec<_>>().choose(rng).copied();
        let known = hint.into_iter().chain(proven).filter(|relay| relays.contains(relay));
        let mut chosen = Vec::new();
        for relay in known.chain(relays.choose_multiple(rng, CANDIDATES).copied()) {
            if chosen.len() < CANDIDATES && !chosen.contains(&Some(relay)) {
                chosen.push(Some(relay));
            }
        }
        chosen.extend(used.map(|_| None));
        chosen
    }

    fn judge(&mut self, now: Duration, node: NodeId) {
        let Some(trial) = self.trials.get_mut(&node).filter(|trial| !trial.is_sending()) else {
            return;
        };
        let load = |relay| self.detours.values().filter(|used| **used == relay).count() as u32;
        let Some(outcome) = trial.judge(load) else { return };
        let used = self.detours.get(&node).copied();
        let peer = self.peers.entry(node).or_default();
        match outcome {
            Outcome::Stay if trial.is_returning() => peer.direct.answers_since = None,
            Outcome::Stay => {
                peer.rtt = trial.rtt(used).or(peer.rtt);
                peer.futile = peer.futile.saturating_add(1);
                match peer.futile.checked_sub(RETRIES) {
                    Some(more) => {
                        let pause = Duration::from_secs(1 << more.min(8));
                        peer.next_trial = now + pause.min(LONGEST_PAUSE);
                    }
                    None => drop(self.suspects.insert(node)),
                }
                self.paid = self.paid.max(now) + Duration::from_secs(1);
            }
            Outcome::Take(via) => {
                (peer.rtt, peer.futile) = (trial.rtt(via), 0);
                if let Some(relay) = via {
                    let relapsed = peer.returned.is_some_and(|at| now < at + RELAPSE);
                    peer.direct = Unused { relapsed, ..Unused::default() };
                    self.detours.insert(node, relay);
                } else {
                    peer.returned = Some(now);
                    self.detours.remove(&node);
                }
            }
        }
        self.end_trial(node);
    }

    fn end_trial(&mut self, node: NodeId) {
        self.trials.remove(&node);
        self.flights.retain(|_, flight| flight.probe.to != node);
    }
}
