//! Failure detection: the SWIM library wrapped as a state machine that takes
//! the time and returns what to send. No socket, no clock.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::num::{NonZeroU8, NonZeroU32, NonZeroUsize};
use std::time::{Duration, Instant};

use foca::{
    AccumulatingRuntime, Codec, Config, Foca, Member, Message, NoCustomBroadcast, State, Timer,
};
use rand10::SeedableRng;
use rand10::rngs::SmallRng;
use weft_host::collections::CollectTree;
use weft_proto::id::NodeId;
use weft_proto::wire::v1::MemberState;

use crate::membership::codec::{COUNT, HEADER, MEMBER, SwimCodec, SwimId};
use crate::membership::member_index::MemberIndex;
use crate::membership::news::sifted;
use crate::membership::sparse_swim::FarProbe;
use crate::membership::timer::TimerEntry;
use crate::net::Liveness;
use crate::records::table::MAX_RECORDS;

/// Fits a QUIC datagram on the smallest MTU QUIC allows, with our header. No byte more than
/// so many members need: for one that is left the library looks through all its news.
const PACKET: usize = HEADER + COUNT + 33 * MEMBER;
/// A rumor is told at least so often.
const TELLINGS: u8 = 12;
/// In a cluster of more than so many, so often.
const MANY: u32 = 128;
const TELLINGS_OF_MANY: u8 = 8;
/// Members beyond so many are not heard of: the library looks through all it has for each. Among
/// them are those that have died today.
pub(crate) const MOST: usize = 2 * MAX_RECORDS;
/// Nodes known by record only that are greeted in one round.
const STRANGERS: usize = 4;
/// If the library is told of more than one in so many of its members, its list is read anew.
const SOME: usize = 8;

/// Something happened.
#[derive(Debug, Clone)]
pub enum Input {
    /// A packet of an authenticated peer.
    Packet(NodeId, Vec<u8>),
    /// A connection to this life of a node is up.
    Connected(NodeId, u64),
    /// The last connection to a node was lost.
    Lost(NodeId),
    /// The last connection to a node was closed on purpose; that says nothing of the node.
    Closed(NodeId),
    /// Nothing has come over a connection for longer than it should.
    Silent(NodeId),
    /// What another node holds of some members.
    MemberTable {
        /// Who says so.
        from: NodeId,
        /// How many live by its count.
        alive: u32,
        /// What it says of each.
        member_states: Vec<MemberState>,
    },
    /// This node must appear in a newer life (its clock ran backwards).
    NewLife(u64),
    /// This node goes away.
    Leave,
}

/// Members who must hear of one another: after a split, both sides take the other for dead.
#[derive(Default)]
struct Greetings {
    /// The fingerprint at which everybody connected was a member.
    greeted: Option<u64>,
    /// Where the next round of greetings starts.
    round: usize,
    /// The dead that the library has forgotten since the last one.
    forgotten: Vec<SwimId>,
}

/// What their connections say of members.
#[derive(Default)]
pub(crate) struct Peers {
    /// Connected peers and the life we talk to.
    pub(crate) connected: BTreeMap<NodeId, u64>,
    /// Those of them from whom nothing comes.
    pub(crate) silent: BTreeSet<NodeId>,
    /// Members whose connection was lost, and until when they may refute what follows of it.
    pub(crate) accused: BTreeMap<SwimId, (u16, Instant)>,
}

/// The state machine.
pub struct Swim {
    pub(crate) foca: Foca<SwimId, SwimCodec, SmallRng, NoCustomBroadcast>,
    pub(crate) out: AccumulatingRuntime<SwimId>,
    /// What is to happen, and when.
    pub timers: BinaryHeap<Reverse<TimerEntry<Instant, Timer<SwimId>>>>,
    /// The timer of gossip: five times a second, and mostly with nothing to say.
    pub(crate) gossip: Option<(Instant, Timer<SwimId>)>,
    /// The next probe, in a cluster that is no full mesh.
    pub(crate) probe: Option<FarProbe>,
    /// There has been one already.
    pub(crate) probed: bool,
    /// Number of the probe that has not been answered.
    pub(crate) asked: Option<u8>,
    pub(crate) seed: u64,
    /// What the library knows.
    pub(crate) index: MemberIndex,
    seq: u64,
    sized_for: u32,
    left: bool,
    greetings: Greetings,
    pub(crate) peers: Peers,
}

pub(crate) fn config(size: u32) -> Config {
    let mut config = Config::new_lan(NonZeroU32::new(size).unwrap_or(NonZeroU32::MIN));
    if let Some(packet) = NonZeroUsize::new(PACKET) {
        config.max_packet_size = packet;
    }
    // The library tells a rumor log10(size) * 4 times: three times in a small cluster, and two
    // lost packets are enough for a suspect never to hear that it is one, or not to be heard.
    let tellings = NonZeroU8::MIN.saturating_add(TELLINGS - 1);
    config.max_transmissions = config.max_transmissions.max(tellings);
    if size > MANY {
        // What is missed is found by comparing; a thousand restarts at once are talked of
        // for long enough.
        config.max_transmissions = NonZeroU8::MIN.saturating_add(TELLINGS_OF_MANY - 1);
    }
    // The library waits 4 s (times log10 of the size) before a suspect is
    // dead; 2.5 s keeps death within about 5 s in a small cluster, and still
    // leaves a busy node a dozen rounds of gossip to refute.
    config.suspect_to_down_after = config.suspect_to_down_after.mul_f64(0.625);
    config
}

impl Swim {
    /// A cluster of one.
    pub fn new(node: NodeId, session: u64, seed: u64) -> Self {
        let id = SwimId { node, session, rejoins: 0 };
        Self {
            greetings: Greetings::default(),
            peers: Peers::default(),
            foca: Foca::new(id, config(8), SmallRng::seed_from_u64(seed), SwimCodec),
            out: AccumulatingRuntime::new(),
            timers: BinaryHeap::new(),
            gossip: None,
            probe: None,
            probed: false,
            asked: None,
            seed,
            index: MemberIndex::new(id),
            seq: 0,
            sized_for: 8,
            left: false,
        }
    }

    pub(crate) fn me(&self) -> SwimId {
        *self.foca.identity()
    }

    /// Takes an input. An error is a bad packet (or one that came too late).
    pub fn handle(&mut self, now: Instant, input: Input) -> Result<(), String> {
        if self.left {
            return Ok(());
        }
        if matches!(input, Input::Connected(..) | Input::Closed(_) | Input::Lost(_)) {
            self.greetings.greeted = None;
        }
        let result = match input {
            Input::Packet(from, data) => {
                self.peers.silent.remove(&from);
                self.packet(from, &data)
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
                self.accuse(now, node)
            }
            Input::Silent(node) => {
                self.peers.silent.insert(node);
                self.accuse(now, node)
            }
            Input::MemberTable { from, alive, member_states } => {
                self.compare(from, alive, &member_states)
            }
            Input::NewLife(session) => {
                let id = SwimId { session, rejoins: 0, ..self.me() };
                self.foca.change_identity(id, &mut self.out).map_err(|e| e.to_string())
            }
            Input::Leave => {
                self.left = true;
                self.foca.leave_cluster(&mut self.out).map_err(|e| e.to_string())
            }
        };
        self.collect(now);
        result
    }

    fn packet(&mut self, from: NodeId, data: &[u8]) -> Result<(), String> {
        // The connection tells who sent it; the packet cannot claim otherwise.
        let mut body = data;
        let header = SwimCodec.decode_header(&mut body).map_err(|e| e.to_string())?;
        if header.src.node != from {
            return Err(format!("packet of {} in the name of {}", from, header.src.node));
        }
        self.answered(&header.message);
        let me = self.me();
        let full = self.foca.iter_membership_state().len() >= MOST;
        let (packet, news) = sifted(data, body, |told| {
            self.index.is_news(told) && (!full || self.index.contains(&told.id().node))
        });
        let sender = Member::new(header.src, header.src_incarnation, State::Alive);
        let lives = |index: &MemberIndex| index.living(header.src.node) == Some(header.src);
        // The library would walk through all members, to change nothing and answer nothing.
        let is_empty = matches!(header.message, Message::Gossip | Message::Feed)
            && packet[data.len() - body.len()..] == [0_u8; COUNT];
        if is_empty && header.dst == me && lives(&self.index) && !self.index.is_news(&sender) {
            return Ok(());
        }
        let result = self.foca.handle_data(&packet, &mut self.out).map_err(|e| e.to_string());
        let is_greeting = header.message == Message::Announce && header.dst.node == me.node;
        if result.is_err() {
            self.read_roll();
        } else if header.dst == me || is_greeting {
            self.index.note(&sender);
            // Of a sender that it takes for dead the library has believed nothing.
            if lives(&self.index) {
                news.iter().for_each(|told| self.index.note(told));
            }
        }
        result
    }

    /// Reads anew what the library knows.
    fn read_roll(&mut self) {
        self.index.renew(self.foca.iter_membership_state());
    }

    /// True if what is noted of the members is what the library knows.
    pub fn is_noted(&self) -> bool {
        self.index.is_of(self.foca.iter_membership_state())
    }

    /// Tells the library of members. `gossip`: it shall tell others.
    pub(crate) fn learn(&mut self, news: &[Member<SwimId>], gossip: bool) -> Result<(), String> {
        let result = self.foca.apply_many(news.iter().cloned(), gossip, &mut self.out);
        if result.is_err() || news.len() > self.index.member_states().len() / SOME {
            self.read_roll();
        } else {
            news.iter().for_each(|told| self.index.note(told));
        }
        result.map_err(|e| e.to_string())
    }

    /// Runs a timer of the library.
    fn run(&mut self, now: Instant, timer: Timer<SwimId>) {
        let of_one = match &timer {
            Timer::ChangeSuspectToDown { member_id: id, .. } | Timer::RemoveDown(id) => {
                Some(id.node)
            }
            _ => None,
        };
        let is_probe = matches!(timer, Timer::ProbeRandomMember(_));
        // An error here is a probe cycle the scheduler was late for;
        // the library recovers by itself.
        let _ = self.foca.handle_timer(timer, &mut self.out);
        if let Some(node) = of_one {
            let member = self.foca.iter_membership_state().find(|m| m.id().node == node);
            self.index.put(node, member);
        }
        if is_probe {
            // Who did not answer the last one is a suspect now.
            self.read_roll();
        }
        self.collect(now);
    }

    /// Runs the timers that are due.
    pub fn tick(&mut self, now: Instant) {
        while let Some(Reverse(due)) = self.timers.peek() {
            if due.at > now {
                break;
            }
            if let Some(Reverse(due)) = self.timers.pop() {
                if let Timer::RemoveDown(dead) = &due.what {
                    self.greetings.forgotten.push(*dead);
                }
                self.run(now, due.what);
            }
        }
        if let Some(probe) = self.probe.take_if(|probe| probe.due(self.asked) <= now) {
            self.asked = None;
            self.run(now, probe.timer);
        }
        self.judge_accused(now);
        if let Some((_, timer)) = self.gossip.take_if(|(at, _)| *at <= now) {
            self.run(now, timer);
        }
    }

    /// Forgets connections that are not there any more. That one has ended may have been lost among
    /// too many packets, and a dead node would count as one that speaks to this one.
    pub fn keep_connected(&mut self, is_there: impl Fn(NodeId) -> bool) {
        self.peers.connected.retain(|node, _| is_there(*node));
    }

    /// Once in a while: whoever is connected but not a member (after a healed
    /// partition, or a lost packet) is greeted again; timeouts follow the size.
    /// So are, a few at a time, nodes that have a record (`known`, with their
    /// life) and of which gossip has told nothing: it is only sent so often.
    pub fn greet(&mut self, now: Instant, known: &[(NodeId, u64)]) {
        if self.left {
            return;
        }
        self.remember_dead(now, known);
        let size = u32::try_from(self.foca.num_members()).unwrap_or(u32::MAX).saturating_add(1);
        if size > self.sized_for.saturating_mul(2) || size < self.sized_for / 4 {
            let size = size.max(8);
            if self.foca.set_config(config(size)).is_ok() {
                self.sized_for = size;
            }
        }
        let print = self.fingerprint();
        if known.is_empty() && self.greetings.greeted == Some(print) {
            return;
        }
        let mut absent = self.peers.connected.clone();
        absent.retain(|node, _| self.index.living(*node).is_none());
        self.greetings.greeted = absent.is_empty().then_some(print);
        let unheard: Vec<_> = known.iter().filter(|(node, _)| !self.index.contains(node)).collect();
        self.greetings.round = self.greetings.round.wrapping_add(STRANGERS);
        let start = self.greetings.round % unheard.len().max(1);
        let strangers = unheard.iter().cycle().skip(start).take(unheard.len().min(STRANGERS));
        let greeted = absent.into_iter().take(16).chain(strangers.map(|n| **n));
        for (node, session) in greeted.collect::<Vec<_>>() {
            let _ = self.foca.announce(SwimId { node, session, rejoins: 0 }, &mut self.out);
        }
        self.collect(now);
    }

    /// The library forgets the dead after a day. Who still has a record of the same life is no
    /// stranger for that, to be greeted every second, but dead for another day.
    fn remember_dead(&mut self, now: Instant, known: &[(NodeId, u64)]) {
        if self.greetings.forgotten.is_empty() {
            return;
        }
        let known: BTreeSet<_> = known.iter().copied().collect_tree();
        let mut dead = std::mem::take(&mut self.greetings.forgotten);
        dead.retain(|id| known.contains(&(id.node, id.session)));
        let dead: Vec<_> = dead.into_iter().map(Member::down).collect();
        let _ = self.learn(&dead, false);
        self.collect(now);
    }

    pub(crate) fn collect(&mut self, now: Instant) {
        let me = self.me();
        if self.index.live_as(me) {
            // With another identity, the library neither probes nor gossips until it is told of
            // members.
            let _ = self.foca.apply_many(std::iter::empty(), false, &mut self.out);
        }
        while let Some((after, timer)) = self.out.to_schedule() {
            if matches!(timer, Timer::PeriodicGossip(_)) {
                // A new one replaces that of a former life, which would do nothing.
                self.gossip = Some((now + after, timer));
                continue;
            }
            let Some((after, timer)) = self.stretched(now, after, timer) else { continue };
            self.seq += 1;
            self.timers.push(Reverse(TimerEntry { at: now + after, seq: self.seq, what: timer }));
        }
        // Liveness is read from the members, not from the notifications.
        while self.out.to_notify().is_some() {}
    }

    /// Next packet to send.
    pub fn poll(&mut self) -> Option<(NodeId, Vec<u8>)> {
        loop {
            let (to, data) = self.out.to_send()?;
            if self.wrongs(to, &data) {
                continue;
            }
            let (to, data) = self.directed(to, &data);
            // A liar names lives of this node that never were, and the library asks them.
            if to != self.me().node {
                return Some((to, data));
            }
        }
    }

    /// When the time of a suspect is up the library tells it that it is dead, also if it has
    /// long refuted that (foca 2.0.0). It would give up its identity, not answer to it any
    /// more, and really be taken for dead until its new one is known.
    fn wrongs(&self, to: SwimId, data: &[u8]) -> bool {
        let dead = |message: Message<SwimId>| matches!(message, Message::TurnUndead);
        SwimCodec.decode_header(data).is_ok_and(|header| dead(header.message))
            && self.index.living(to.node) == Some(to)
    }

    /// When [`Swim::tick`] wants to be called.
    pub fn deadline(&self) -> Option<Instant> {
        let timer = self.timers.peek().map(|Reverse(due)| due.at);
        // Nobody is woken to say nothing; with news, gossip that is late comes at once.
        let news = self.foca.updates_backlog() > 0;
        let gossip = self.gossip.as_ref().filter(|_| news).map(|(at, _)| *at);
        let probe = self.probe.as_ref().map(|probe| probe.due(self.asked));
        let accused = self.peers.accused.values().map(|(_, until)| *until).min();
        timer.into_iter().chain(gossip).chain(probe).chain(accused).min()
    }

    /// What is known of every other member.
    pub fn liveness(&self) -> BTreeMap<NodeId, Liveness> {
        self.index.liveness()
    }
}

/// How often [`Swim::greet`] is due.
pub const GREET: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests;
