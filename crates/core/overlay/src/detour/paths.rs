//! Chooses the path to each peer and schedules the probes for that choice. This module does no I/O.
//!
//! Each node chooses the path for its own outbound traffic, based on probe replies. Only paths that
//! carry traffic or are suspect get probes, and the probe rate does not grow with the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use rand::Rng;
use rand::seq::IndexedRandom;
use weft_proto::id::NodeId;

use super::trial::{MAX_PROBE_TIMEOUT, Outcome, Trial, Via};
use crate::probe::round_robin;

/// Interval between probe rounds on paths that carry traffic.
pub(super) const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of regular path probes per [`ROUND_INTERVAL`]. This limit holds however many
/// paths exist or fail. Paths are probed round-robin.
const MAX_PROBES_PER_ROUND: usize = 8;
/// How many of the probes in each [`ROUND_INTERVAL`] may go to direct paths that a detour bypasses.
/// Each such path is probed at most once per [`PATH_RECHECK_INTERVAL`].
const MAX_BYPASSED_PROBES: usize = 3;
const PATH_RECHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of additional, immediate probes per [`ROUND_INTERVAL`] to peers whose path is
/// suspected to be broken.
const MAX_SUSPECT_PROBES: usize = 32;
const MIN_PROBE_TIMEOUT: Duration = Duration::from_millis(250);
/// How long to wait for an overdue probe reply. A late reply that arrives within this time
/// indicates a busy node, not packet loss.
const LATE_REPLY_WINDOW: Duration = Duration::from_secs(5);
/// Maximum number of relays that one [`Trial`] probes.
const MAX_TRIAL_RELAYS: usize = 3;
const MAX_CONCURRENT_TRIALS: usize = 8;
/// Burst limit for path comparisons ([`Trial`]) that end without a path change; after that, one
/// runs per second. A congested link loses probes to all peers, and must not get more probes as a
/// result.
const FUTILE_TRIAL_BURST: u32 = 64;
/// Number of comparisons of the paths to one peer ([`Trial`]) that run back to back, each with
/// different relays, while none finds a better path. After that, the backoff grows up to
/// [`MAX_TRIAL_BACKOFF`].
const MAX_IMMEDIATE_TRIALS: u32 = 3;
const MAX_TRIAL_BACKOFF: Duration = Duration::from_secs(16);
/// Number of consecutive probe replies from a peer that reset the backoff between comparisons of
/// the paths to it.
const BACKOFF_RESET_REPLIES: u32 = 8;
/// How long a bypassed direct path must answer probes before a trial tests whether traffic can fail
/// back to it. The time doubles if the path failed within [`RELAPSE_WINDOW`] of the last failback.
const FAILBACK_HOLD_TIME: Duration = Duration::from_secs(20);
const RELAPSE_WINDOW: Duration = Duration::from_secs(300);
/// A direct path is blocked one way if this many probes in a row are lost while as many of the
/// peer's arrive, the last one within [`ONE_WAY_MAX_AGE`].
const ONE_WAY_PROBES: u32 = 5;
const ONE_WAY_MAX_AGE: Duration = Duration::from_secs(10);

/// Tells the path selection ([`Paths`]) which nodes are alive and which can relay traffic.
pub(super) trait Members {
    /// Returns true if the node's agent is expected to reply.
    fn is_alive(&self, node: NodeId) -> bool;
    /// Returns the nodes that may act as relays.
    fn relays(&self) -> Vec<NodeId>;
}

/// One probe to send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Probe {
    /// The destination peer.
    pub(super) to: NodeId,
    /// The path for both the request and the reply.
    pub(super) via: Via,
    /// The value that the reply echoes.
    pub(super) nonce: u64,
    /// Whether the probe is padded to the overlay MTU.
    pub(super) large: bool,
    /// Whether the probe is part of a trial, so the peer should check its own path to this node.
    pub(super) trial: bool,
    /// Whether that trial has found packet loss on the direct path.
    pub(super) lossy: bool,
}

#[derive(Debug, Clone, Copy)]
struct PendingProbe {
    probe: Probe,
    sent: Duration,
    /// `None` for the probes of a trial, which counts its own replies.
    deadline: Option<Duration>,
    /// Whether the probe has already been counted as lost.
    overdue: bool,
}

#[derive(Debug, Default)]
struct PeerState {
    /// Slowly decaying maximum of the RTT on the path in use.
    rtt: Option<Duration>,
    /// Number of probes of that path. Every second one is large.
    probes: u32,
    probed: Option<Duration>,
    consecutive_replies: u32,
    /// Number of consecutive trials that changed nothing.
    futile_trials: u32,
    next_trial: Duration,
    /// The relay through which the peer's trial probes arrived.
    hint: Via,
    /// State of the direct path while the peer is on a detour.
    direct: BypassedPath,
    last_failback: Option<Duration>,
}

/// The probe history of the direct path to a peer whose traffic goes through a relay node.
#[derive(Debug, Default)]
struct BypassedPath {
    probed: Option<Duration>,
    replying_since: Option<Duration>,
    relapsed: bool,
    /// Probes lost since the last answer.
    lost: u32,
    /// Probes from the peer that arrived directly after the first of those losses.
    received: u32,
    last_received: Duration,
}

/// Path selection state for all peers.
#[derive(Debug, Default)]
pub(super) struct Paths {
    /// The relay of each peer that has one.
    detours: BTreeMap<NodeId, NodeId>,
    /// Contains only the peers that have been probed.
    peers: BTreeMap<NodeId, PeerState>,
    in_flight: BTreeMap<u64, PendingProbe>,
    trials: BTreeMap<NodeId, Trial>,
    /// Peers to probe immediately.
    suspects: BTreeSet<NodeId>,
    suspects_probed: usize,
    /// Peers that have lost a probe and are waiting for a trial.
    failing: BTreeSet<NodeId>,
    /// Peers that lost a probe on the direct path in use, until [`Self::take_losses`].
    losses: BTreeSet<NodeId>,
    /// The last peer probed among those with traffic.
    busy_cursor: Option<NodeId>,
    /// The last peer probed among those on a detour.
    bypassed_cursor: Option<NodeId>,
    /// Leaky bucket for futile trials: the time at which it is empty, draining one per second.
    futile_drained_at: Duration,
    outbox: Vec<Probe>,
}

impl Paths {
    /// Creates the state, resuming the `detours` of a previous agent run.
    pub(super) fn new(detours: BTreeMap<NodeId, NodeId>) -> Self {
        Self { detours, ..Self::default() }
    }

    /// Returns the relay of each peer that is on a detour.
    pub(super) fn detours(&self) -> &BTreeMap<NodeId, NodeId> {
        &self.detours
    }

    /// Returns the path in use to `node`.
    pub(super) fn via(&self, node: NodeId) -> Via {
        self.detours.get(&node).copied()
    }

    /// Removes detours to and through nodes that have left the cluster. A dead agent does not end a
    /// detour, because its kernel keeps forwarding.
    pub(super) fn retain(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.detours.retain(|node, relay| is_member(*node) && is_member(*relay));
    }

    /// Marks the path to a peer as possibly broken, so that it is probed soon. `hint` is a relay
    /// that may reach the peer.
    pub(super) fn suspect(&mut self, node: NodeId, hint: Via) {
        self.suspects.insert(node);
        if hint.is_some() {
            self.peers.entry(node).or_default().hint = hint;
        }
    }

    /// Returns the peers that have lost a probe on the direct path in use since the last call.
    pub(super) fn take_losses(&mut self) -> BTreeSet<NodeId> {
        std::mem::take(&mut self.losses)
    }

    /// Records that a probe from `node` has arrived on the direct path.
    pub(super) fn record_direct_request(&mut self, now: Duration, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node).filter(|peer| peer.direct.lost > 0) {
            peer.direct.received = peer.direct.received.saturating_add(1);
            peer.direct.last_received = now;
        }
    }

    /// Returns the peers on a detour whose direct packets arrive here, while this node's get lost.
    pub(super) fn blocked_outbound(&self, now: Duration) -> Vec<NodeId> {
        let is_one_way = |PeerState { direct, .. }: &PeerState| {
            direct.lost.min(direct.received) >= ONE_WAY_PROBES
                && now < direct.last_received + ONE_WAY_MAX_AGE
        };
        let detoured = self.detours.keys().copied();
        detoured.filter(|node| self.peers.get(node).is_some_and(is_one_way)).collect()
    }

    /// Queues a comparison of the paths to `node` (a [`Trial`]), because that peer has found packet
    /// loss on the direct path. Probes travel both ways, so this node would find the same, but
    /// possibly only seconds later.
    pub(super) fn join_trial(&mut self, now: Duration, node: NodeId) {
        let in_backoff = now < self.peers.entry(node).or_default().next_trial;
        if self.via(node).is_none() && !in_backoff && !self.trials.contains_key(&node) {
            self.failing.insert(node);
        }
    }

    /// Queues the regular probes of the paths to peers. Call it every [`ROUND_INTERVAL`] while some
    /// peers are `busy` (packets were sent to them); otherwise once per second is enough.
    pub(super) fn run_round(
        &mut self,
        now: Duration,
        busy: &BTreeSet<NodeId>,
        members: &dyn Members,
        rng: &mut dyn Rng,
    ) {
        self.peers.retain(|node, _| members.is_alive(*node));
        self.suspects_probed = 0;
        let is_alive = |node: &NodeId| members.is_alive(*node);
        let due = |node: &NodeId| {
            let probed = self.peers.get(node).and_then(|peer| peer.direct.probed);
            probed.is_none_or(|at| now >= at + PATH_RECHECK_INTERVAL - ROUND_INTERVAL / 2)
        };
        let next = round_robin(&self.detours, self.bypassed_cursor).map(|(node, _)| node);
        let bypassed: Vec<_> =
            next.filter(is_alive).filter(due).take(MAX_BYPASSED_PROBES).collect();
        let budget = MAX_PROBES_PER_ROUND - bypassed.len();
        for node in bypassed {
            self.bypassed_cursor = Some(node);
            self.peers.entry(node).or_default().direct.probed = Some(now);
            self.send(now, (node, None), false, Some(MAX_PROBE_TIMEOUT), rng);
        }
        let after = self.busy_cursor.map_or(Bound::Unbounded, Bound::Excluded);
        let next = busy.range((after, Bound::Unbounded)).chain(busy).take(busy.len());
        // Each extra probe is another chance to detect partial packet loss.
        let twice = 2 * busy.len() <= budget;
        for node in next.copied().filter(is_alive).take(budget) {
            self.busy_cursor = Some(node);
            let large = self.peers.entry(node).or_default().probes.is_multiple_of(2);
            let sizes: &[bool] = if twice { &[true, false] } else { &[large] };
            self.probe_path_in_use(now, node, sizes, rng);
        }
    }

    /// Sends one probe on the current path to `node` for each entry of `sizes`, where true means
    /// large.
    fn probe_path_in_use(
        &mut self,
        now: Duration,
        node: NodeId,
        sizes: &[bool],
        rng: &mut dyn Rng,
    ) {
        let peer = self.peers.entry(node).or_default();
        if self.trials.contains_key(&node)
            || peer.probed.is_some_and(|at| now < at + ROUND_INTERVAL / 2)
        {
            return;
        }
        (peer.probes, peer.probed) = (peer.probes.wrapping_add(1), Some(now));
        let timeout =
            (4 * peer.rtt.unwrap_or_default()).clamp(MIN_PROBE_TIMEOUT, MAX_PROBE_TIMEOUT);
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
        rng: &mut dyn Rng,
    ) {
        let lossy = self.trials.get(&to).is_some_and(Trial::is_direct_lossy);
        let probe =
            Probe { to, via, nonce: rng.next_u64(), large, trial: timeout.is_none(), lossy };
        let deadline = timeout.map(|timeout| now + timeout);
        self.in_flight
            .insert(probe.nonce, PendingProbe { probe, sent: now, deadline, overdue: false });
        self.outbox.push(probe);
    }

    /// Records a probe reply. Returns false if no probe with this nonce is pending.
    pub(super) fn record_reply(&mut self, now: Duration, nonce: u64) -> bool {
        let Some(PendingProbe { probe, sent, overdue, .. }) = self.in_flight.remove(&nonce) else {
            return false;
        };
        let (rtt, used) = (now.saturating_sub(sent), self.via(probe.to));
        if probe.trial {
            if let Some(trial) = self.trials.get_mut(&probe.to) {
                trial.record_reply(probe.via, probe.large, rtt);
            }
            return true;
        }
        if overdue && probe.via == used {
            // A trial would add load to busy nodes and delay even more replies.
            self.failing.remove(&probe.to);
            if self.trials.get(&probe.to).is_some_and(|trial| !trial.is_failback()) {
                self.end_trial(probe.to);
            }
        }
        let peer = self.peers.entry(probe.to).or_default();
        if probe.via == used {
            peer.rtt = Some(rtt.max(peer.rtt.unwrap_or_default() * 7 / 8));
            peer.consecutive_replies = peer.consecutive_replies.saturating_add(1);
            if peer.consecutive_replies >= BACKOFF_RESET_REPLIES {
                (peer.futile_trials, peer.next_trial) = (0, Duration::ZERO);
            }
        } else if probe.via.is_none() {
            (peer.direct.lost, peer.direct.received) = (0, 0);
            let hold =
                if peer.direct.relapsed { 2 * FAILBACK_HOLD_TIME } else { FAILBACK_HOLD_TIME };
            let is_stable = now >= *peer.direct.replying_since.get_or_insert(now) + hold;
            if is_stable && self.trials.len() < MAX_CONCURRENT_TRIALS {
                self.trials
                    .entry(probe.to)
                    .or_insert_with(|| Trial::for_failback(now, MIN_PROBE_TIMEOUT.max(2 * rtt)));
            }
        }
        true
    }

    /// Returns when [`Self::step`] must be called next, unless a reply arrives first.
    pub(super) fn next_step(&self) -> Option<Duration> {
        let deadlines = self.in_flight.values().filter_map(|flight| flight.deadline);
        deadlines.chain(self.trials.values().map(|trial| trial.due)).min()
    }

    /// Expires unanswered probes and advances the path comparisons that are due. Returns the probes
    /// to send, including those that [`Self::run_round`] has queued.
    pub(super) fn step(
        &mut self,
        now: Duration,
        members: &dyn Members,
        rng: &mut dyn Rng,
    ) -> Vec<Probe> {
        self.expire(now);
        while self.suspects_probed < MAX_SUSPECT_PROBES
            && let Some(node) = self.suspects.pop_first()
        {
            let in_backoff = self.peers.get(&node).is_some_and(|peer| now < peer.next_trial);
            if members.is_alive(node) && !in_backoff && !self.failing.contains(&node) {
                let before = self.outbox.len();
                self.probe_path_in_use(now, node, &[true], rng);
                self.suspects_probed += self.outbox.len() - before;
            }
        }
        for node in self.trials_due(now) {
            self.evaluate_trial(now, node);
        }
        self.start_trials(now, members, rng);
        for node in self.trials_due(now) {
            let Some(trial) = self.trials.get_mut(&node) else { continue };
            let (paths, large) = trial.next_round(now);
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
        self.in_flight.retain(|_, PendingProbe { probe, sent, deadline, overdue }| {
            if deadline.is_none_or(|deadline| now < deadline) {
                return true;
            }
            if *overdue {
                return false;
            }
            let peer = self.peers.entry(probe.to).or_default();
            if probe.via == self.detours.get(&probe.to).copied() {
                peer.consecutive_replies = 0;
                self.losses.extend(probe.via.is_none().then_some(probe.to));
                if now >= peer.next_trial && !self.trials.contains_key(&probe.to) {
                    self.failing.insert(probe.to);
                }
                (*overdue, *deadline) = (true, Some(*sent + LATE_REPLY_WINDOW));
            } else if probe.via.is_none() {
                peer.direct.replying_since = None;
                peer.direct.lost = peer.direct.lost.saturating_add(1);
            }
            *overdue
        });
    }

    fn start_trials(&mut self, now: Duration, members: &dyn Members, rng: &mut dyn Rng) {
        while self.trials.len() < MAX_CONCURRENT_TRIALS
            && self.futile_drained_at < now + FUTILE_TRIAL_BURST * Duration::from_secs(1)
            && let Some(node) = self.failing.pop_first()
        {
            let others = self.candidates(node, members, rng);
            let Some(peer) = self.peers.get(&node).filter(|_| !others.is_empty()) else { continue };
            // All paths may be slow, so wait longer after repeated futile trials.
            let timeout = MIN_PROBE_TIMEOUT
                * peer.futile_trials.saturating_sub(MAX_IMMEDIATE_TRIALS - 1).clamp(1, 6);
            let trial = Trial::for_failover(now, self.via(node), &others, timeout);
            self.trials.entry(node).or_insert(trial);
        }
    }

    /// Returns the alternative paths to `node` that are to be compared with the one in use.
    fn candidates(&mut self, node: NodeId, members: &dyn Members, rng: &mut dyn Rng) -> Vec<Via> {
        let used = self.via(node);
        let mut relays = members.relays();
        let reached =
            |relay: &NodeId| !self.detours.contains_key(relay) && !self.failing.contains(relay);
        relays.retain(|relay| *relay != node && Some(*relay) != used && reached(relay));
        let hint = self.peers.get_mut(&node).and_then(|peer| peer.hint.take());
        // If few nodes reach all others, random choice alone would take long to find one.
        let proven = self.detours.values().copied().collect::<Vec<_>>().choose(rng).copied();
        let known = hint.into_iter().chain(proven).filter(|relay| relays.contains(relay));
        let mut chosen = Vec::new();
        for relay in known.chain(relays.sample(rng, MAX_TRIAL_RELAYS).copied()) {
            if chosen.len() < MAX_TRIAL_RELAYS && !chosen.contains(&Some(relay)) {
                chosen.push(Some(relay));
            }
        }
        chosen.extend(used.map(|_| None));
        chosen
    }

    fn evaluate_trial(&mut self, now: Duration, node: NodeId) {
        let Some(trial) = self.trials.get_mut(&node).filter(|trial| !trial.is_sending()) else {
            return;
        };
        let load = |relay| self.detours.values().filter(|used| **used == relay).count() as u32;
        let Some(outcome) = trial.evaluate(load) else { return };
        let used = self.detours.get(&node).copied();
        let peer = self.peers.entry(node).or_default();
        match outcome {
            Outcome::Stay if trial.is_failback() => peer.direct.replying_since = None,
            Outcome::Stay => {
                peer.rtt = trial.rtt(used).or(peer.rtt);
                peer.futile_trials = peer.futile_trials.saturating_add(1);
                match peer.futile_trials.checked_sub(MAX_IMMEDIATE_TRIALS) {
                    Some(more) => {
                        let backoff = Duration::from_secs(1 << more.min(8));
                        peer.next_trial = now + backoff.min(MAX_TRIAL_BACKOFF);
                    }
                    None => drop(self.suspects.insert(node)),
                }
                self.futile_drained_at = self.futile_drained_at.max(now) + Duration::from_secs(1);
            }
            Outcome::Switch(via) => {
                (peer.rtt, peer.futile_trials) = (trial.rtt(via), 0);
                if let Some(relay) = via {
                    let relapsed = peer.last_failback.is_some_and(|at| now < at + RELAPSE_WINDOW);
                    peer.direct = BypassedPath { relapsed, ..BypassedPath::default() };
                    self.detours.insert(node, relay);
                } else {
                    peer.last_failback = Some(now);
                    self.detours.remove(&node);
                }
            }
        }
        self.end_trial(node);
    }

    fn end_trial(&mut self, node: NodeId) {
        self.trials.remove(&node);
        self.in_flight.retain(|_, flight| flight.probe.to != node);
    }
}
