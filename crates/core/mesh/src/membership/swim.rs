//! Failure detection. Wraps the SWIM library foca as a state machine that takes the current time
//! and returns packets to send. It uses no socket and no clock.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::num::{NonZeroU8, NonZeroU32, NonZeroUsize};
use std::time::{Duration, Instant};

use foca::{
    AccumulatingRuntime, Codec, Config, Foca, Member, Message, NoCustomBroadcast, State, Timer,
};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use weft_proto::id::NodeId;
use weft_proto::wire::v1::MemberState;

use crate::membership::codec::{COUNT_LEN, HEADER_LEN, MEMBER_LEN, SwimCodec, SwimId};
use crate::membership::gossip_filter::strip_known_updates;
use crate::membership::member_index::MemberIndex;
use crate::membership::swim::sparse::SparseProbe;
use crate::membership::timer::TimerEntry;
use crate::net::Liveness;
use crate::records::table::MAX_RECORDS;

/// Maximum size of a SWIM packet. With the frame header, it fits in a QUIC datagram at QUIC's
/// minimum MTU. It holds an exact number of members, because even one spare byte makes foca scan
/// all pending updates.
const MAX_PACKET_LEN: usize = HEADER_LEN + COUNT_LEN + 33 * MEMBER_LEN;
/// Minimum number of times that a membership update is gossiped.
const MIN_TRANSMISSIONS: u8 = 12;
/// Number of members above which a membership update is gossiped [`LARGE_CLUSTER_TRANSMISSIONS`]
/// times.
const LARGE_CLUSTER_SIZE: u32 = 128;
const LARGE_CLUSTER_TRANSMISSIONS: u8 = 8;
/// Maximum number of members, including those that died within the last day. Further members are
/// ignored, because foca scans the whole list for each update.
pub(crate) const MAX_MEMBERS: usize = 2 * MAX_RECORDS;
/// Maximum number of SWIM announcements per [`ANNOUNCE_INTERVAL`] to nodes that are known only from
/// their gossiped node records.
const MAX_UNKNOWN_ANNOUNCES: usize = 4;
/// Threshold for rebuilding the member index instead of updating it: a batch of updates covers more
/// than one out of this many members.
const REBUILD_DIVISOR: usize = 8;
/// How much earlier a probe timer may fire in order to approach a shared tick. It is small, because
/// the probed member has that much less time to respond.
const MAX_PROBE_ADVANCE: Duration = Duration::from_millis(25);

/// An input event of the SWIM state machine.
#[derive(Debug, Clone)]
pub enum Input {
    /// A packet from an authenticated peer.
    Packet(NodeId, Vec<u8>),
    /// A connection to this session of a node was established.
    Connected(NodeId, u64),
    /// The last connection to a node was lost.
    Lost(NodeId),
    /// The last connection to a node was closed deliberately, which implies nothing about its
    /// health.
    Closed(NodeId),
    /// A connection has received nothing for longer than keep-alives allow.
    Silent(NodeId),
    /// A peer's view of some members.
    MemberTable {
        /// The peer.
        from: NodeId,
        /// Number of live members in the peer's view.
        alive: u32,
        /// The state of each member in the peer's view.
        member_states: Vec<MemberState>,
    },
    /// This node must switch to a later session, because its clock went backward.
    NewSession(u64),
    /// This node is leaving the cluster.
    Leave,
}

/// State for announcing this node to peers that are missing from the membership. After a partition,
/// each side considers the other dead.
#[derive(Default)]
struct AnnounceState {
    /// The fingerprint at which every connected peer was a live member.
    complete_at: Option<u64>,
    /// Offset at which the next round of announcements starts.
    offset: usize,
    /// Dead members that foca has removed since the last round.
    removed: Vec<SwimId>,
}

/// The state of the QUIC connections to peers, as an input to SWIM failure detection.
#[derive(Default)]
pub(crate) struct Peers {
    /// Connected peers and their sessions.
    pub(crate) connected: BTreeMap<NodeId, u64>,
    /// Connected peers from which nothing is being received.
    pub(crate) silent: BTreeSet<NodeId>,
    /// Members suspected because of their connection, with the suspected incarnation and the
    /// deadline to refute.
    pub(crate) suspects: BTreeMap<SwimId, (u16, Instant)>,
}

/// The SWIM state machine.
pub struct Swim {
    pub(crate) foca: Foca<SwimId, SwimCodec, SmallRng, NoCustomBroadcast>,
    pub(crate) out: AccumulatingRuntime<SwimId>,
    /// Pending timers, earliest first.
    pub timers: BinaryHeap<Reverse<TimerEntry<Instant, Timer<SwimId>>>>,
    /// The gossip timer. It fires five times a second, usually with nothing to send.
    pub(crate) gossip: Option<(Instant, Timer<SwimId>)>,
    /// The next probe, if the mesh is sparse.
    pub(crate) probe: Option<SparseProbe>,
    /// True once the first sparse probe has been scheduled.
    pub(crate) probed: bool,
    /// Number of the probe that has not been acknowledged yet.
    pub(crate) unacked_probe: Option<u8>,
    pub(crate) seed: u64,
    /// Mirror of foca's member list.
    pub(crate) index: MemberIndex,
    seq: u64,
    sized_for: u32,
    has_left: bool,
    announces: AnnounceState,
    pub(crate) peers: Peers,
    /// Returns how long after a tick of the agent's shared timer a deadline is.
    time_since_tick: fn(Instant) -> Duration,
}

pub(crate) fn config(size: u32) -> Config {
    let mut config = Config::new_lan(NonZeroU32::new(size).unwrap_or(NonZeroU32::MIN));
    if let Some(packet) = NonZeroUsize::new(MAX_PACKET_LEN) {
        config.max_packet_size = packet;
    }
    // By default foca gossips an update log10(size) * 4 times, which is three times in a small
    // cluster. Two lost packets could then keep a suspect from learning of the suspicion, or its
    // refutation from arriving.
    let transmissions = NonZeroU8::MIN.saturating_add(MIN_TRANSMISSIONS - 1);
    config.max_transmissions = config.max_transmissions.max(transmissions);
    if size > LARGE_CLUSTER_SIZE {
        // Anti-entropy repairs missed updates, and even so, gossip about 1,000 simultaneous
        // restarts lasts long enough.
        config.max_transmissions = NonZeroU8::MIN.saturating_add(LARGE_CLUSTER_TRANSMISSIONS - 1);
    }
    // By default foca declares a suspect dead after 4 s times log10(size). With 2.5 s, a small
    // cluster detects a failure within about 5 s, and a busy node still has about 12 gossip rounds
    // to refute.
    config.suspect_to_down_after = config.suspect_to_down_after.mul_f64(0.625);
    config
}

impl Swim {
    /// Creates a cluster that contains only this node.
    pub fn new(node: NodeId, session: u64, seed: u64) -> Self {
        let id = SwimId { node, session, rejoins: 0 };
        Self {
            announces: AnnounceState::default(),
            peers: Peers::default(),
            foca: Foca::new(id, config(8), SmallRng::seed_from_u64(seed), SwimCodec),
            out: AccumulatingRuntime::new(),
            timers: BinaryHeap::new(),
            gossip: None,
            probe: None,
            probed: false,
            unacked_probe: None,
            seed,
            index: MemberIndex::new(id),
            seq: 0,
            sized_for: 8,
            has_left: false,
            time_since_tick: |_| Duration::ZERO,
        }
    }

    /// Makes the probe timers drift toward the ticks of a shared timer, so that they need no wakeups
    /// of their own. A timer never fires later because of this.
    pub(crate) fn with_aligned_probes(self, time_since_tick: fn(Instant) -> Duration) -> Self {
        Self { time_since_tick, ..self }
    }

    pub(crate) fn me(&self) -> SwimId {
        *self.foca.identity()
    }

    /// Processes an input. An error means that a packet was invalid or arrived too late.
    pub fn handle(&mut self, now: Instant, input: Input) -> Result<(), String> {
        if self.has_left {
            return Ok(());
        }
        if matches!(input, Input::Connected(..) | Input::Closed(_) | Input::Lost(_)) {
            self.announces.complete_at = None;
        }
        let result = match input {
            Input::Packet(from, data) => {
                self.peers.silent.remove(&from);
                self.handle_packet(from, &data)
            }
            Input::Connected(node, session) => {
                self.peers.silent.remove(&node);
                self.peers.connected.insert(node, session);
                let peer = SwimId { node, session, rejoins: 0 };
                self.foca.announce(peer, &mut self.out).map_err(|e| e.to_string())
            }
            Input::Closed(node) => {
                self.peers.silent.remove(&node);
                self.peers.connected.remove(&node);
                Ok(())
            }
            Input::Lost(node) => {
                self.peers.silent.remove(&node);
                self.peers.connected.remove(&node);
                self.suspect(now, node)
            }
            Input::Silent(node) => {
                self.peers.silent.insert(node);
                self.suspect(now, node)
            }
            Input::MemberTable { from, alive, member_states } => {
                self.merge_view(from, alive, &member_states)
            }
            // A peer's membership view may already have moved this node to a later session.
            Input::NewSession(session) if session <= self.me().session => Ok(()),
            Input::NewSession(session) => {
                let id = SwimId { session, rejoins: 0, ..self.me() };
                self.foca.change_identity(id, &mut self.out).map_err(|e| e.to_string())
            }
            Input::Leave => {
                self.has_left = true;
                self.foca.leave_cluster(&mut self.out).map_err(|e| e.to_string())
            }
        };
        self.drain_output(now);
        result
    }

    fn handle_packet(&mut self, from: NodeId, data: &[u8]) -> Result<(), String> {
        // The connection authenticates the sender, so the packet must not name a different one.
        let mut body = data;
        let header = SwimCodec.decode_header(&mut body).map_err(|e| e.to_string())?;
        if header.src.node != from {
            return Err(format!("packet from {} claims to be from {}", from, header.src.node));
        }
        self.handle_ack(&header.message);
        let me = self.me();
        let full = self.foca.iter_membership_state().len() >= MAX_MEMBERS;
        let (packet, updates) = strip_known_updates(data, body, |update| {
            self.index.is_new(update) && (!full || self.index.contains(&update.id().node))
        });
        let sender = Member::new(header.src, header.src_incarnation, State::Alive);
        let is_live = |index: &MemberIndex| index.live_id(header.src.node) == Some(header.src);
        // Skip empty gossip: foca would scan all members, but change nothing and send nothing.
        let is_empty = matches!(header.message, Message::Gossip | Message::Feed)
            && packet[data.len() - body.len()..] == [0_u8; COUNT_LEN];
        if is_empty && header.dst == me && is_live(&self.index) && !self.index.is_new(&sender) {
            return Ok(());
        }
        let result = self.foca.handle_data(&packet, &mut self.out).map_err(|e| e.to_string());
        let is_announce = header.message == Message::Announce && header.dst.node == me.node;
        if result.is_err() {
            self.rebuild_index();
        } else if header.dst == me || is_announce {
            self.index.apply(&sender);
            // foca ignores the updates from a sender that it considers dead.
            if is_live(&self.index) {
                updates.iter().for_each(|update| self.index.apply(update));
            }
        }
        result
    }

    /// Rebuilds the index from foca's member list.
    fn rebuild_index(&mut self) {
        self.index.rebuild(self.foca.iter_membership_state());
    }

    /// Returns true if the index matches foca's member list.
    pub fn is_index_consistent(&self) -> bool {
        self.index.matches(self.foca.iter_membership_state())
    }

    /// Applies member updates to foca and the index. If `gossip` is set, foca also spreads them.
    pub(crate) fn apply_updates(
        &mut self,
        updates: &[Member<SwimId>],
        gossip: bool,
    ) -> Result<(), String> {
        let result = self.foca.apply_many(updates.iter().cloned(), gossip, &mut self.out);
        if result.is_err() || updates.len() > self.index.member_states().len() / REBUILD_DIVISOR {
            self.rebuild_index();
        } else {
            updates.iter().for_each(|update| self.index.apply(update));
        }
        result.map_err(|e| e.to_string())
    }

    /// Runs a foca timer.
    fn run_timer(&mut self, now: Instant, timer: Timer<SwimId>) {
        let affected = match &timer {
            Timer::ChangeSuspectToDown { member_id: id, .. } | Timer::RemoveDown(id) => {
                Some(id.node)
            }
            _ => None,
        };
        let is_probe = matches!(timer, Timer::ProbeRandomMember(_));
        // An error here means that a probe cycle was scheduled late. foca recovers by itself.
        let _ = self.foca.handle_timer(timer, &mut self.out);
        if let Some(node) = affected {
            let member = self.foca.iter_membership_state().find(|m| m.id().node == node);
            self.index.put(node, member);
        }
        if is_probe {
            // A member that did not acknowledge the previous probe is now a suspect.
            self.rebuild_index();
        }
        self.drain_output(now);
    }

    /// Runs the timers that are due.
    pub fn tick(&mut self, now: Instant) {
        while let Some(Reverse(due)) = self.timers.peek() {
            if due.at > now {
                break;
            }
            if let Some(Reverse(due)) = self.timers.pop() {
                if let Timer::RemoveDown(dead) = &due.event {
                    self.announces.removed.push(*dead);
                }
                self.run_timer(now, due.event);
            }
        }
        if let Some(probe) = self.probe.take_if(|probe| probe.due(self.unacked_probe) <= now) {
            self.unacked_probe = None;
            self.run_timer(now, probe.timer);
        }
        self.expire_suspects(now);
        if let Some((_, timer)) = self.gossip.take_if(|(at, _)| *at <= now) {
            self.run_timer(now, timer);
        }
    }

    /// Drops the peers that are no longer connected. The disconnect event may have been lost in a
    /// full input queue, and a dead node would then count as a responsive neighbor.
    pub fn retain_connected(&mut self, is_connected: impl Fn(NodeId) -> bool) {
        self.peers.connected.retain(|node, _| is_connected(*node));
    }

    /// Periodic maintenance. Announces this node to peers that are connected but are not members
    /// (after a healed partition or a lost packet), and adapts timeouts to the cluster size.
    ///
    /// Also announces, a few at a time, to nodes that have a record (`known`, with their sessions)
    /// but were never mentioned in gossip, which is only transmitted a limited number of times.
    pub fn announce(&mut self, now: Instant, known: &[(NodeId, u64)]) {
        if self.has_left {
            return;
        }
        self.restore_dead(now, known);
        let size = u32::try_from(self.foca.num_members()).unwrap_or(u32::MAX).saturating_add(1);
        if size > self.sized_for.saturating_mul(2) || size < self.sized_for / 4 {
            let size = size.max(8);
            if self.foca.set_config(config(size)).is_ok() {
                self.sized_for = size;
            }
        }
        let fingerprint = self.fingerprint();
        if known.is_empty() && self.announces.complete_at == Some(fingerprint) {
            return;
        }
        let mut absent = self.peers.connected.clone();
        absent.retain(|node, _| self.index.live_id(*node).is_none());
        self.announces.complete_at = absent.is_empty().then_some(fingerprint);
        let unknown: Vec<_> = known.iter().filter(|(node, _)| !self.index.contains(node)).collect();
        self.announces.offset = self.announces.offset.wrapping_add(MAX_UNKNOWN_ANNOUNCES);
        let start = self.announces.offset % unknown.len().max(1);
        let batch =
            unknown.iter().cycle().skip(start).take(unknown.len().min(MAX_UNKNOWN_ANNOUNCES));
        let recipients = absent.into_iter().take(16).chain(batch.map(|n| **n));
        for (node, session) in recipients.collect::<Vec<_>>() {
            let _ = self.foca.announce(SwimId { node, session, rejoins: 0 }, &mut self.out);
        }
        self.drain_output(now);
    }

    /// Re-adds dead members that foca has removed after a day, if a record of the same or an
    /// earlier session still exists. They stay dead for another day. Otherwise they would count as
    /// unknown and get an announcement every second.
    fn restore_dead(&mut self, now: Instant, known: &[(NodeId, u64)]) {
        if self.announces.removed.is_empty() {
            return;
        }
        let known: BTreeSet<_> = known.iter().copied().collect();
        let mut dead = std::mem::take(&mut self.announces.removed);
        dead.retain(|id| known.range((id.node, 0)..=(id.node, id.session)).next().is_some());
        let dead: Vec<_> = dead.into_iter().map(Member::down).collect();
        let _ = self.apply_updates(&dead, false);
        self.drain_output(now);
    }

    /// Updates the index after an identity change, and schedules the timers that foca has
    /// requested.
    pub(crate) fn drain_output(&mut self, now: Instant) {
        let me = self.me();
        if self.index.set_identity(me) {
            // After an identity change, foca neither probes nor gossips until it gets a member
            // update.
            let _ = self.foca.apply_many(std::iter::empty(), false, &mut self.out);
        }
        while let Some((after, timer)) = self.out.to_schedule() {
            if matches!(timer, Timer::PeriodicGossip(_)) {
                // This replaces the timer of a former identity, which would have no effect.
                self.gossip = Some((now + after, timer));
                continue;
            }
            let Some((mut after, timer)) = self.adjust_timer(now, after, timer) else { continue };
            if matches!(timer, Timer::ProbeRandomMember(_) | Timer::SendIndirectProbe { .. }) {
                let advance = (self.time_since_tick)(now + after).min(MAX_PROBE_ADVANCE);
                after = after.saturating_sub(advance);
            }
            self.seq += 1;
            self.timers.push(Reverse(TimerEntry { at: now + after, seq: self.seq, event: timer }));
        }
        // Liveness is read from the members, not from the notifications.
        while self.out.to_notify().is_some() {}
    }

    /// Returns the next packet to send.
    pub fn poll(&mut self) -> Option<(NodeId, Vec<u8>)> {
        loop {
            let (to, data) = self.out.to_send()?;
            if self.is_false_death_notice(to, &data) {
                continue;
            }
            let probe = self.probe_with_suspicion(to, &data);
            let (to, data) = self.route_packet(to, probe.as_deref().unwrap_or(&data));
            // A malicious peer can invent identities of this node, which foca then tries to
            // contact.
            if to != self.me().node {
                return Some((to, data));
            }
        }
    }

    /// If `data` is a Ping to a suspect, returns a copy whose first update is the suspicion.
    ///
    /// A member refutes only the suspicions that it receives, and gossip can be lost. A suspicion may
    /// also never time out: foca starts no timer for one that it learns by gossip, and drops its timers
    /// when this node changes its identity.
    fn probe_with_suspicion(&self, to: SwimId, data: &[u8]) -> Option<Vec<u8>> {
        let suspicion = self.index.member(to.node).filter(|it| it.state() == State::Suspect)?;
        let mut body = data;
        if !matches!(SwimCodec.decode_header(&mut body).ok()?.message, Message::Ping(_)) {
            return None;
        }
        let header = &data[..data.len() - body.len()];
        let mut updates = Vec::new();
        SwimCodec.encode_member(&suspicion, &mut updates).ok()?;
        updates.extend_from_slice(body.get(COUNT_LEN..)?);
        let count = updates.len().min(MAX_PACKET_LEN - header.len() - COUNT_LEN) / MEMBER_LEN;
        updates.truncate(count * MEMBER_LEN);
        Some([header, &u16::try_from(count).ok()?.to_be_bytes(), &updates].concat())
    }

    /// Returns true if the packet tells a live member that it is dead. foca 2.0.0 sends this when a
    /// suspicion times out, even if the member refuted it long ago. The member would drop its
    /// identity and stop responding under it, and so really be considered dead until its new
    /// identity is known.
    fn is_false_death_notice(&self, to: SwimId, data: &[u8]) -> bool {
        let dead = |message: Message<SwimId>| matches!(message, Message::TurnUndead);
        SwimCodec.decode_header(data).is_ok_and(|header| dead(header.message))
            && self.index.live_id(to.node) == Some(to)
    }

    /// Returns when [`Swim::tick`] must be called next.
    pub fn deadline(&self) -> Option<Instant> {
        let timer = self.timers.peek().map(|Reverse(due)| due.at);
        // Do not wake up for gossip if there is nothing to send. Once there is an update, an
        // overdue gossip timer fires immediately.
        let has_updates = self.foca.updates_backlog() > 0;
        let gossip = self.gossip.as_ref().filter(|_| has_updates).map(|(at, _)| *at);
        let probe = self.probe.as_ref().map(|probe| probe.due(self.unacked_probe));
        let suspicion = self.peers.suspects.values().map(|(_, until)| *until).min();
        timer.into_iter().chain(gossip).chain(probe).chain(suspicion).min()
    }

    /// Returns the liveness of every other member.
    pub fn liveness(&self) -> BTreeMap<NodeId, Liveness> {
        self.index.liveness()
    }
}

/// Interval between calls to [`Swim::announce`].
pub const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);

mod sparse;
#[cfg(test)]
mod tests;
