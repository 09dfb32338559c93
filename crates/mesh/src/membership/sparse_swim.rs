//! SWIM in a cluster that is no full mesh: each node is connected to a few neighbours. Pure.
//!
//! Plain SWIM talks to random members several times a second, and here each of them would cost a
//! new connection. So gossip goes to neighbours, random members are probed rarely, and a neighbour
//! whose connection is lost or silent is suspected at once ([`Swim::accuse`]). What gossip misses
//! is found by comparing whole views of the membership ([`Swim::compare`]).

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use foca::{AccumulatingRuntime, Codec, Foca, Member, Message, State, Timer};
use rand10::SeedableRng;
use rand10::rngs::SmallRng;
use rand10::seq::{IteratorRandom, SliceRandom};
use weft_host::collections::CollectTree;
use weft_proto::id::NodeId;
use weft_proto::wire::v1::MemberState;

use super::swim::{MOST, Swim, config};
use crate::dialling::density::{ACTIVE, FULL_MESH};
use crate::membership::codec::{SwimCodec, SwimId};
use crate::membership::member_index::MemberIndex;
use crate::membership::member_table::MemberTable;

/// Time between two probes of a random member. Neighbours notice a death sooner: this is for
/// members without neighbours, and costs a connection each time.
const FAR_PROBE: Duration = Duration::from_secs(30);
/// How long such a probe, which has to make a connection first, may take until other members are
/// asked to probe as well.
const FAR_INDIRECT: Duration = Duration::from_secs(2);
/// How long it may take until the member becomes a suspect.
const FAR_VERDICT: Duration = Duration::from_secs(4);
/// Two views that differ in one of so many members, or in more, come from a cluster that was split.
/// Smaller differences are news that is late.
const APART: usize = 8;
/// How many of the members that are dead only in this node's view are asked whether they live.
const ASKED: usize = 2;

/// A probe that waits for its time.
pub(crate) struct FarProbe {
    verdict: Instant,
    next: Instant,
    pub(crate) timer: Timer<SwimId>,
}

impl FarProbe {
    /// When it is due: soon if the last probe (`asked`) has not been answered, because the library
    /// judges that one when it starts the next.
    pub(crate) fn due(&self, asked: Option<u8>) -> Instant {
        if asked.is_some() { self.verdict } else { self.next }
    }
}

fn member(member_state: &MemberState) -> Member<SwimId> {
    let id = SwimId {
        node: member_state.node,
        session: member_state.session,
        rejoins: member_state.rejoins,
    };
    let state = if member_state.down { State::Down } else { State::Alive };
    Member::new(id, member_state.incarnation, state)
}

impl Swim {
    /// True if the cluster is too large for a full mesh.
    fn is_sparse(&self) -> bool {
        self.living() >= FULL_MESH
    }

    /// Gives a timer of the library more time where the cluster is no full mesh. `None` for the
    /// next probe, which is kept in `self.probe`.
    pub(crate) fn stretched(
        &mut self,
        now: Instant,
        after: Duration,
        timer: Timer<SwimId>,
    ) -> Option<(Duration, Timer<SwimId>)> {
        match timer {
            Timer::ProbeRandomMember(_) if self.is_sparse() => {
                // The first of a life comes at any time: not all probe in step.
                let share = f64::from(u32::try_from(self.seed % 1024).unwrap_or(0)) / 1024.0;
                let next = if self.probed { FAR_PROBE } else { FAR_PROBE.mul_f64(share) };
                self.probed = true;
                self.probe = Some(FarProbe { verdict: now + FAR_VERDICT, next: now + next, timer });
                None
            }
            Timer::ProbeRandomMember(_) => {
                (self.probe, self.probed) = (None, false);
                Some((after, timer))
            }
            Timer::SendIndirectProbe { .. } if self.is_sparse() => Some((FAR_INDIRECT, timer)),
            // It asks a random member for some others: comparing does that better.
            Timer::PeriodicAnnounce(_) if self.is_sparse() => Some((after * 10, timer)),
            _ => Some((after, timer)),
        }
    }

    /// Notes that the last probe was answered, if this message says so.
    pub(crate) fn answered(&mut self, message: &Message<SwimId>) {
        if let Message::Ack(number) | Message::ForwardedAck { probe_number: number, .. } = message
            && self.asked == Some(*number)
        {
            self.asked = None;
        }
    }

    /// Where a packet goes, and the packet: gossip for a member without a connection is readdressed
    /// to a neighbour.
    pub(crate) fn directed(&mut self, to: SwimId, data: &[u8]) -> (NodeId, Vec<u8>) {
        let mut rest = data;
        let Ok(mut header) = SwimCodec.decode_header(&mut rest) else {
            return (to.node, data.to_vec());
        };
        if let Message::Ping(number) = header.message {
            self.asked = Some(number);
        }
        if !matches!(header.message, Message::Gossip) || self.peers.connected.contains_key(&to.node)
        {
            return (to.node, data.to_vec());
        }
        let mut neighbours: Vec<NodeId> = self.peers.connected.keys().copied().collect();
        neighbours.shuffle(&mut self.next_rng());
        let Some(neighbour) = neighbours.iter().find_map(|node| self.index.living(*node)) else {
            return (to.node, data.to_vec());
        };
        header.dst = neighbour;
        let mut packet = Vec::with_capacity(data.len());
        match SwimCodec.encode_header(&header, &mut packet) {
            Ok(()) => {
                packet.extend_from_slice(rest);
                (header.dst.node, packet)
            }
            Err(_) => (to.node, data.to_vec()),
        }
    }

    /// A generator of its own for each decision, by the seed that the state machine was given.
    fn next_rng(&mut self) -> SmallRng {
        let rng = SmallRng::seed_from_u64(self.seed);
        self.seed =
            self.seed.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
        rng
    }

    /// Makes a neighbour a suspect, whose connection was lost or is silent. In a full mesh the
    /// probes of all members decide the rest. Elsewhere hardly anybody probes it, so its time to
    /// refute is measured here: see [`Self::judge_accused`].
    pub(crate) fn accuse(&mut self, now: Instant, node: NodeId) -> Result<(), String> {
        let Some(m) = self.index.member(node).filter(|m| m.state() != State::Down) else {
            return Ok(());
        };
        if self.is_sparse() {
            let size = u32::try_from(self.living()).unwrap_or(u32::MAX);
            let until = now + config(size).suspect_to_down_after;
            let entry = self.peers.accused.entry(*m.id()).or_insert((m.incarnation(), until));
            if entry.0 != m.incarnation() {
                *entry = (m.incarnation(), until);
            }
        }
        if m.state() == State::Suspect {
            return Ok(());
        }
        self.learn(&[Member::new(*m.id(), m.incarnation(), State::Suspect)], true)
    }

    /// Declares suspects dead that have not refuted in time.
    pub(crate) fn judge_accused(&mut self, now: Instant) {
        let due: Vec<_> = self
            .peers
            .accused
            .iter()
            .filter(|(_, (_, until))| *until <= now)
            .map(|(id, a)| (*id, a.0))
            .collect();
        if due.is_empty() {
            return;
        }
        for (id, _) in &due {
            self.peers.accused.remove(id);
        }
        let still = due.into_iter().filter(|(id, incarnation)| {
            self.index.member(id.node) == Some(Member::new(*id, *incarnation, State::Suspect))
        });
        let dead: Vec<_> =
            still.map(|(id, incarnation)| Member::new(id, incarnation, State::Down)).collect();
        let _ = self.learn(&dead, true);
        self.collect(now);
    }

    /// Takes over the view that the peer `from` has of some members; it holds `alive` members for
    /// alive. Nothing of it is passed on as gossip, since all nodes compare their views.
    ///
    /// A few differences are news that was missed. If one side holds many members for dead that the
    /// other holds for alive, there are two explanations, and whoever speaks to this node decides
    /// between them:
    ///
    /// - The cluster was split. The node that sees fewer members begins anew with the other's view,
    ///   so that only the smaller part has to come back.
    /// - Many members have died, and only one of the two knows it yet.
    pub(crate) fn compare(
        &mut self,
        from: NodeId,
        alive: u32,
        member_states: &[MemberState],
    ) -> Result<(), String> {
        let me = self.me();
        // Lives of members that only this node, or only the peer, holds for dead.
        let (mut dead_here, mut dead_there) = (Vec::new(), Vec::new());
        let mut news = Vec::new();
        for told in member_states.iter().map(member) {
            let known = self.index.member(told.id().node).filter(|known| known.id() == told.id());
            match known.map(|known| (known.state(), told.state())) {
                Some((State::Down, State::Alive)) => dead_here.push(*told.id()),
                Some((State::Alive | State::Suspect, State::Down)) => dead_there.push(*told.id()),
                _ => {}
            }
            if self.index.is_news(&told) {
                news.push(told);
            }
        }
        if self.foca.iter_membership_state().len() + news.len() > MOST {
            news.retain(|told| self.index.contains(&told.id().node));
        }
        let here = self.living() + 1;
        let there = usize::try_from(alive).unwrap_or(usize::MAX);
        let many = here.max(there).div_ceil(APART).max(FULL_MESH / 2);
        let larger = (there, from) > (here, me.node);
        let neighbours =
            self.peers.connected.keys().filter(|node| !self.peers.silent.contains(node));
        let speaking: BTreeSet<NodeId> = neighbours.copied().chain([from]).collect_tree();
        let speaks = |ids: &[SwimId]| ids.iter().any(|id| speaking.contains(&id.node));
        if dead_here.len() >= many && larger {
            if speaks(&dead_here) {
                return self.begin_anew(from, member_states);
            }
            // Those that answer will be among the speaking at the next comparison.
            for id in dead_here.iter().copied().sample(&mut self.next_rng(), ASKED) {
                let _ = self.foca.announce(id, &mut self.out);
            }
        }
        // The smaller part of a split must not declare the larger one dead, to which some of this
        // node's neighbours would belong.
        let informed = larger || speaking.len() > ACTIVE / 2;
        let trusted = dead_there.len() < many || (informed && !speaks(&dead_there));
        news.retain(|told| {
            let is_dead = told.state() == State::Down;
            if told.id().node == me.node {
                return is_dead && there >= here / 2;
            }
            trusted || !is_dead
        });
        self.learn(&news, false)
    }

    /// Replaces the whole state by the view of a peer, and joins as a new life of this node.
    fn begin_anew(&mut self, from: NodeId, member_states: &[MemberState]) -> Result<(), String> {
        let before = self.me();
        let id = SwimId { rejoins: before.rejoins.wrapping_add(1), ..before };
        let size = u32::try_from(member_states.len()).unwrap_or(u32::MAX).max(8);
        self.seed = self.seed.wrapping_add(1);
        self.foca = Foca::new(id, config(size), SmallRng::seed_from_u64(self.seed), SwimCodec);
        self.out = AccumulatingRuntime::new();
        self.index = MemberIndex::new(id);
        self.timers.clear();
        self.peers.accused.clear();
        (self.gossip, self.probe, self.asked) = (None, None, None);
        let others: Vec<_> =
            member_states.iter().filter(|s| s.node != id.node).map(member).collect();
        self.learn(&others, false)?;
        // The others hear of this life by any packet of it.
        let peer = member_states.iter().find(|s| s.node == from).map(|s| *member(s).id());
        let session = self.peers.connected.get(&from).copied().unwrap_or(0);
        let peer = peer.unwrap_or(SwimId { node: from, session, rejoins: 0 });
        self.foca.announce(peer, &mut self.out).map_err(|e| e.to_string())
    }

    /// Another number whenever a member, or what is thought of it, is another.
    pub fn fingerprint(&self) -> u64 {
        self.index.sum()
    }

    /// How many other members are alive or suspect.
    pub fn living(&self) -> usize {
        self.foca.num_members()
    }

    /// All nodes that the library knows, dead ones and this node included.
    pub fn known_members(&self) -> &MemberIndex {
        &self.index
    }

    /// This node's view of the membership, itself included.
    pub fn member_states(&self) -> MemberTable {
        self.index.member_states().clone()
    }
}

#[cfg(test)]
mod tests {
    use foca::Header;

    use super::super::swim::Input;
    use super::*;
    use crate::net::Liveness;

    const MANY: u8 = 100;

    fn id(n: u8) -> NodeId {
        NodeId([n; 16])
    }

    fn member_state(n: u8, down: bool) -> MemberState {
        MemberState { node: id(n), session: 5, rejoins: 0, incarnation: 0, down }
    }

    fn member_states(from: NodeId, alive: u8, down: bool) -> Input {
        let member_states = (2..=MANY).map(|n| member_state(n, down)).collect();
        Input::MemberTable { from, alive: alive.into(), member_states }
    }

    /// Node 1 among a hundred, connected to 2, 3 and 4.
    fn among_many(now: Instant) -> Swim {
        let mut swim = Swim::new(id(1), 5, 9);
        swim.handle(now, member_states(id(2), MANY, false)).unwrap();
        swim.greet(now, &[]);
        for n in 2..=4 {
            swim.handle(now, Input::Connected(id(n), 5)).unwrap();
        }
        while swim.poll().is_some() {}
        swim
    }

    fn run(swim: &mut Swim, from: Instant, time: Duration) -> (Instant, Vec<(NodeId, Vec<u8>)>) {
        let mut sent = Vec::new();
        let mut now = from;
        while now < from + time {
            now += Duration::from_millis(50);
            swim.tick(now);
            sent.extend(std::iter::from_fn(|| swim.poll()));
        }
        (now, sent)
    }

    #[test]
    fn news_go_to_neighbours_and_probes_to_anybody_now_and_then() {
        let start = Instant::now();
        let mut swim = among_many(start);
        let (now, quiet) = run(&mut swim, start, FAR_PROBE * 2);
        let pings = |sent: &[(NodeId, Vec<u8>)]| {
            let ping = |data: &Vec<u8>| {
                let header = SwimCodec.decode_header(&data[..]).unwrap();
                matches!(header.message, Message::Ping(_))
            };
            sent.iter().filter(|(_, data)| ping(data)).count()
        };
        // Nobody answers here: a verdict is followed by the next probe.
        assert!((1..=16).contains(&pings(&quiet)), "{}", pings(&quiet));
        swim.handle(now, Input::Silent(id(3))).unwrap();
        let (_, sent) = run(&mut swim, now, Duration::from_secs(3));
        let mut told = 0;
        for (to, data) in sent {
            let header = SwimCodec.decode_header(&data[..]).unwrap();
            assert_eq!(header.dst.node, to);
            if matches!(header.message, Message::Gossip) {
                assert!((2..=4).contains(&to.0[0]), "gossip for {to}");
                told += 1;
            }
        }
        assert!(told > 5, "{told}");
    }

    #[test]
    fn a_silent_neighbour_is_dead_unless_it_refutes() {
        let start = Instant::now();
        for refutes in [false, true] {
            let mut swim = among_many(start);
            swim.handle(start, Input::Silent(id(3))).unwrap();
            assert_eq!(swim.liveness()[&id(3)], Liveness::Suspect);
            let (now, _) = run(&mut swim, start, Duration::from_secs(1));
            if refutes {
                let member_states = vec![MemberState { incarnation: 1, ..member_state(3, false) }];
                let input = Input::MemberTable { from: id(2), alive: MANY.into(), member_states };
                swim.handle(now, input).unwrap();
            }
            run(&mut swim, now, Duration::from_secs(10));
            let expected = if refutes { Liveness::Alive } else { Liveness::Dead };
            assert_eq!(swim.liveness()[&id(3)], expected);
        }
    }

    #[test]
    fn who_was_cut_off_begins_anew_and_buries_nobody() {
        let now = Instant::now();
        let mut alone = Swim::new(id(1), 5, 9);
        alone.handle(now, member_states(id(2), 1, true)).unwrap();
        assert_eq!(alone.living(), 0);
        alone.handle(now, member_states(id(2), MANY, false)).unwrap();
        assert_eq!(alone.living(), usize::from(MANY) - 1);
        assert_eq!(alone.me().rejoins, 1, "the others think it dead");
        let mut rest = among_many(now);
        rest.handle(now, member_states(id(2), 1, true)).unwrap();
        assert_eq!(rest.living(), usize::from(MANY) - 1);
        assert_eq!(rest.me().rejoins, 0);
    }

    /// Half of the cluster has died, and the neighbours hear of it one after the other.
    #[test]
    fn who_knows_of_many_deaths_is_not_talked_out_of_them_and_convinces_the_others() {
        let now = Instant::now();
        let half = |down| (50..=MANY).map(|n| member_state(n, down)).collect::<Vec<_>>();
        let tell = |swim: &mut Swim, alive, member_states| {
            swim.handle(now, Input::MemberTable { from: id(2), alive, member_states }).unwrap();
            while swim.poll().is_some() {}
        };
        let mut knows = among_many(now);
        tell(&mut knows, 100, vec![member_state(40, false)]);
        knows.learn(&half(true).iter().map(member).collect::<Vec<_>>(), false).unwrap();
        tell(&mut knows, MANY.into(), half(false));
        assert_eq!((knows.living(), knows.me().rejoins), (48, 0), "who is late is no other part");
        // Unless one of the dead is there.
        knows.handle(now, Input::Connected(id(60), 5)).unwrap();
        tell(&mut knows, MANY.into(), half(false));
        assert_eq!(knows.me().rejoins, 1);

        let mut late = among_many(now);
        tell(&mut late, 49, half(true));
        assert_eq!(late.living(), 99, "three neighbours are too few to judge by");
        (5..=8).for_each(|n| late.handle(now, Input::Connected(id(n), 5)).unwrap());
        tell(&mut late, 49, half(true));
        assert_eq!(late.living(), 48);
    }

    #[test]
    fn the_dead_are_asked_when_others_take_them_for_alive() {
        let now = Instant::now();
        let mut swim = among_many(now);
        let half = |down| (50..=MANY).map(|n| member_state(n, down)).collect::<Vec<_>>();
        swim.learn(&half(true).iter().map(member).collect::<Vec<_>>(), false).unwrap();
        while swim.poll().is_some() {}
        let input =
            Input::MemberTable { from: id(2), alive: MANY.into(), member_states: half(false) };
        swim.handle(now, input).unwrap();
        let asked: BTreeSet<_> = std::iter::from_fn(|| swim.poll()).map(|(to, _)| to).collect();
        assert_eq!(asked.iter().filter(|to| to.0[0] >= 50).count(), ASKED, "{asked:?}");
    }

    /// A liar can name as many as it likes.
    #[test]
    fn who_would_be_one_too_many_is_not_heard_of() {
        let now = Instant::now();
        let mut swim = among_many(now);
        let known = |swim: &Swim| swim.foca.iter_membership_state().len();
        let ghost = |n: usize| {
            let mut node = [0xee; 16];
            node[..8].copy_from_slice(&n.to_be_bytes());
            MemberState { node: NodeId(node), ..member_state(0, false) }
        };
        let tell = |swim: &mut Swim, member_states| {
            let input = Input::MemberTable { from: id(2), alive: MANY.into(), member_states };
            swim.handle(now, input).unwrap();
        };
        let room = MOST - known(&swim);
        tell(&mut swim, (0..room).map(ghost).collect());
        assert_eq!(known(&swim), MOST);
        tell(&mut swim, vec![ghost(MOST), member_state(7, true)]);
        let src = *member(&member_state(2, false)).id();
        let header = Header { src, src_incarnation: 0, dst: swim.me(), message: Message::Gossip };
        let mut packet = Vec::new();
        SwimCodec.encode_header(&header, &mut packet).unwrap();
        packet.extend(3_u16.to_be_bytes());
        let suspect = Member::new(swim.me(), 0, State::Suspect);
        for told in [member(&ghost(MOST)), member(&member_state(8, true)), suspect] {
            SwimCodec.encode_member(&told, &mut packet).unwrap();
        }
        swim.handle(now, Input::Packet(id(2), packet)).unwrap();
        assert_eq!(known(&swim), MOST);
        let refutes = |data: &[u8]| SwimCodec.decode_header(data).unwrap().src_incarnation == 1;
        let mut sent = std::iter::from_fn(|| swim.poll());
        assert!(sent.any(|(_, data)| refutes(&data)), "it is suspected itself");
        let liveness = swim.liveness();
        assert!([7, 8].iter().all(|n| liveness[&id(*n)] == Liveness::Dead), "news of the others");
    }

    #[test]
    fn what_was_missed_is_learned_and_a_rumor_of_the_own_death_refuted() {
        let now = Instant::now();
        let mut swim = among_many(now);
        let before = swim.fingerprint();
        let news = vec![member_state(7, true), member_state(1, true)];
        swim.handle(now, Input::MemberTable { from: id(2), alive: 99, member_states: news })
            .unwrap();
        assert_eq!(swim.liveness()[&id(7)], Liveness::Dead);
        assert_eq!(swim.me().rejoins, 1);
        assert_ne!(swim.fingerprint(), before);
    }

    /// The others bury its former life, and tell it so.
    #[test]
    fn who_came_back_from_the_dead_stands_once_and_as_the_others_have_it() {
        let now = Instant::now();
        let mut swim = among_many(now);
        for _ in 0..2 {
            let news = vec![member_state(1, true)];
            swim.handle(now, Input::MemberTable { from: id(2), alive: 99, member_states: news })
                .unwrap();
        }
        let own: Vec<_> =
            swim.member_states().iter().copied().filter(|s| s.node == id(1)).collect();
        assert_eq!(own, [MemberState { rejoins: 1, ..member_state(1, false) }]);
        assert!(!swim.liveness().contains_key(&id(1)));
    }
}
