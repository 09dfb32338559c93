//! SWIM for a cluster that is too large for a full mesh, where each node is connected to only a few
//! neighbors. No I/O.
//!
//! Plain SWIM contacts random members several times a second, and here each contact would need a
//! new connection. So gossip goes to neighbors, random members are probed rarely, and a neighbor
//! whose connection is lost or silent is suspected immediately ([`Swim::suspect`]). Updates that
//! gossip misses are repaired by comparing whole membership views ([`Swim::merge_view`]).

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use foca::{AccumulatingRuntime, Codec, Foca, Identity, Member, Message, State, Timer};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use rand::seq::{IteratorRandom, SliceRandom};
use weft_proto::id::NodeId;
use weft_proto::wire::v1::MemberState;

use crate::dialling::density::{MAX_FULL_MESH_SIZE, MIN_NEIGHBORS};
use crate::membership::codec::{SwimCodec, SwimId};
use crate::membership::member_index::MemberIndex;
use crate::membership::swim::{MAX_MEMBERS, Swim, config};
use crate::records::member_table::MemberTable;

/// Interval between SWIM probes of a random member in a cluster that is too large for a full mesh.
/// Neighbors detect failures sooner, so these probes are for members without neighbors. Each one
/// costs a connection.
const SPARSE_PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// Time that a SWIM probe in a sparse mesh, which must connect first, may take before other members
/// are asked to probe indirectly.
const SPARSE_INDIRECT_PROBE_DELAY: Duration = Duration::from_secs(2);
/// Time that a SWIM probe in a sparse mesh may take before the member becomes a suspect.
const SPARSE_PROBE_TIMEOUT: Duration = Duration::from_secs(4);
/// Threshold for detecting a network partition: two nodes' membership views differ in at least one
/// out of this many members. Smaller differences are delayed updates.
const PARTITION_DIVISOR: usize = 8;
/// Number of members that are contacted to check whether they are alive, out of those that this
/// node considers dead but a peer does not.
const MAX_DEAD_RECHECKS: usize = 2;

/// The next probe of a random member in a sparse mesh.
pub(crate) struct SparseProbe {
    timeout_at: Instant,
    next: Instant,
    pub(crate) timer: Timer<SwimId>,
}

impl SparseProbe {
    /// Returns when the next SWIM probe is due. That is earlier if the previous probe is still
    /// `unacked`, because foca evaluates a probe only when it starts the next one.
    pub(crate) fn due(&self, unacked: Option<u8>) -> Instant {
        if unacked.is_some() { self.timeout_at } else { self.next }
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
    /// Returns true if the cluster is too large for a full mesh.
    fn is_sparse(&self) -> bool {
        self.live_count() >= MAX_FULL_MESH_SIZE
    }

    /// Lengthens a SWIM timer if the cluster is too large for a full mesh. Returns `None` for the
    /// timer of the next probe in such a cluster, which is stored in `self.probe` instead.
    pub(crate) fn adjust_timer(
        &mut self,
        now: Instant,
        after: Duration,
        timer: Timer<SwimId>,
    ) -> Option<(Duration, Timer<SwimId>)> {
        match timer {
            Timer::ProbeRandomMember(_) if self.is_sparse() => {
                // Delay the first probe randomly, so that nodes do not probe in lockstep.
                let share = f64::from(u32::try_from(self.seed % 1024).unwrap_or(0)) / 1024.0;
                let next = if self.probed {
                    SPARSE_PROBE_INTERVAL
                } else {
                    SPARSE_PROBE_INTERVAL.mul_f64(share)
                };
                self.probed = true;
                self.probe = Some(SparseProbe {
                    timeout_at: now + SPARSE_PROBE_TIMEOUT,
                    next: now + next,
                    timer,
                });
                None
            }
            Timer::ProbeRandomMember(_) => {
                (self.probe, self.probed) = (None, false);
                Some((after, timer))
            }
            Timer::SendIndirectProbe { .. } if self.is_sparse() => {
                Some((SPARSE_INDIRECT_PROBE_DELAY, timer))
            }
            // This timer asks a random member for other members. Comparing views does that better.
            Timer::PeriodicAnnounce(_) if self.is_sparse() => Some((after * 10, timer)),
            _ => Some((after, timer)),
        }
    }

    /// Clears the outstanding probe if `message` acknowledges it.
    pub(crate) fn handle_ack(&mut self, message: &Message<SwimId>) {
        if let Message::Ack(number) | Message::ForwardedAck { probe_number: number, .. } = message
            && self.unacked_probe == Some(*number)
        {
            self.unacked_probe = None;
        }
    }

    /// Returns the destination and content of an outgoing packet. Gossip for an unconnected member
    /// is readdressed to a neighbor.
    pub(crate) fn route_packet(&mut self, to: SwimId, data: &[u8]) -> (NodeId, Vec<u8>) {
        let mut rest = data;
        let Ok(mut header) = SwimCodec.decode_header(&mut rest) else {
            return (to.node, data.to_vec());
        };
        if let Message::Ping(number) = header.message {
            self.unacked_probe = Some(number);
        }
        if !matches!(header.message, Message::Gossip) || self.peers.connected.contains_key(&to.node)
        {
            return (to.node, data.to_vec());
        }
        let mut neighbors: Vec<NodeId> = self.peers.connected.keys().copied().collect();
        neighbors.shuffle(&mut self.next_rng());
        let Some(neighbor) = neighbors.iter().find_map(|node| self.index.live_id(*node)) else {
            return (to.node, data.to_vec());
        };
        header.dst = neighbor;
        let mut packet = Vec::with_capacity(data.len());
        match SwimCodec.encode_header(&header, &mut packet) {
            Ok(()) => {
                packet.extend_from_slice(rest);
                (header.dst.node, packet)
            }
            Err(_) => (to.node, data.to_vec()),
        }
    }

    /// Returns a new generator for one decision, derived from the state machine's seed.
    fn next_rng(&mut self) -> SmallRng {
        let rng = SmallRng::seed_from_u64(self.seed);
        self.seed =
            self.seed.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
        rng
    }

    /// Suspects a neighbor whose connection is lost or silent. In a full mesh, the probes of all
    /// members then decide whether it is dead. In a sparse mesh hardly any node probes it, so the
    /// suspicion timeout is tracked here; see [`Self::expire_suspects`].
    pub(crate) fn suspect(&mut self, now: Instant, node: NodeId) -> Result<(), String> {
        let Some(m) = self.index.member(node).filter(|m| m.state() != State::Down) else {
            return Ok(());
        };
        if self.is_sparse() {
            let size = u32::try_from(self.live_count()).unwrap_or(u32::MAX);
            let until = now + config(size).suspect_to_down_after;
            let entry = self.peers.suspects.entry(*m.id()).or_insert((m.incarnation(), until));
            if entry.0 != m.incarnation() {
                *entry = (m.incarnation(), until);
            }
        }
        if m.state() == State::Suspect {
            return Ok(());
        }
        self.apply_updates(&[Member::new(*m.id(), m.incarnation(), State::Suspect)], true)
    }

    /// Declares dead the suspected members that have not refuted the suspicion in time.
    pub(crate) fn expire_suspects(&mut self, now: Instant) {
        let due: Vec<_> = self
            .peers
            .suspects
            .iter()
            .filter(|(_, (_, until))| *until <= now)
            .map(|(id, a)| (*id, a.0))
            .collect();
        if due.is_empty() {
            return;
        }
        for (id, _) in &due {
            self.peers.suspects.remove(id);
        }
        let unrefuted = due.into_iter().filter(|(id, incarnation)| {
            self.index.member(id.node) == Some(Member::new(*id, *incarnation, State::Suspect))
        });
        let dead: Vec<_> =
            unrefuted.map(|(id, incarnation)| Member::new(id, incarnation, State::Down)).collect();
        let _ = self.apply_updates(&dead, true);
        self.drain_output(now);
    }

    /// Merges the SWIM member states that the peer `from` reported. The peer counts `alive` live
    /// members. These states are not gossiped further, because all nodes compare their views.
    ///
    /// A few differences are missed updates. If one side considers many members dead that the other
    /// considers alive, there are two explanations. The neighbors that still respond to this node
    /// decide between them:
    ///
    /// - The cluster was partitioned. The node that sees fewer members restarts from the other's
    ///   view, so that only the smaller partition has to rejoin.
    /// - Many members have died, and only one of the two nodes knows it yet.
    pub(crate) fn merge_view(
        &mut self,
        from: NodeId,
        alive: u32,
        member_states: &[MemberState],
    ) -> Result<(), String> {
        let me = self.me();
        // Member identities that only this node, or only the peer, considers dead.
        let (mut dead_here, mut dead_there) = (Vec::new(), Vec::new());
        let mut updates = Vec::new();
        for update in member_states.iter().map(member) {
            let known =
                self.index.member(update.id().node).filter(|known| known.id() == update.id());
            match known.map(|known| (known.state(), update.state())) {
                Some((State::Down, State::Alive)) => dead_here.push(*update.id()),
                Some((State::Alive | State::Suspect, State::Down)) => dead_there.push(*update.id()),
                _ => {}
            }
            if self.index.is_new(&update) {
                updates.push(update);
            }
        }
        if self.foca.iter_membership_state().len() + updates.len() > MAX_MEMBERS {
            updates.retain(|update| self.index.contains(&update.id().node));
        }
        let here = self.live_count() + 1;
        let there = usize::try_from(alive).unwrap_or(usize::MAX);
        let threshold = here.max(there).div_ceil(PARTITION_DIVISOR).max(MAX_FULL_MESH_SIZE / 2);
        let peer_is_larger = (there, from) > (here, me.node);
        let neighbors =
            self.peers.connected.keys().filter(|node| !self.peers.silent.contains(node));
        let responsive: BTreeSet<NodeId> = neighbors.copied().chain([from]).collect();
        let any_responsive = |ids: &[SwimId]| ids.iter().any(|id| responsive.contains(&id.node));
        if dead_here.len() >= threshold && peer_is_larger {
            if any_responsive(&dead_here) {
                return self.rejoin_with_view(from, member_states);
            }
            // Members that respond will be among the responsive neighbors at the next comparison.
            for id in dead_here.iter().copied().sample(&mut self.next_rng(), MAX_DEAD_RECHECKS) {
                let _ = self.foca.announce(id, &mut self.out);
            }
        }
        // The smaller partition must not declare the larger one dead. Some of this node's neighbors
        // would belong to the larger one.
        let informed = peer_is_larger || responsive.len() > MIN_NEIGHBORS / 2;
        let trusted = dead_there.len() < threshold || (informed && !any_responsive(&dead_there));
        updates.retain(|update| {
            let is_dead = update.state() == State::Down;
            if update.id().node == me.node {
                return is_dead && there >= here / 2;
            }
            trusted || !is_dead
        });
        if let Some(own) = updates.iter().find(|update| update.id().node == me.node) {
            self.supersede_dead_identity(*own.id())?;
        }
        self.apply_updates(&updates, false)
    }

    /// Rejoins as the successor of `dead`, a SWIM identity of this node, if that identity outranks
    /// the current one. It stems from a clone, or from an earlier run whose clock was ahead. Peers
    /// ignore all lower identities, and foca only refutes the death of the current one.
    ///
    /// Node records do not always reveal the later session, because this node's own record
    /// overrides the other one as soon as this node connects.
    fn supersede_dead_identity(&mut self, dead: SwimId) -> Result<(), String> {
        match dead.rejoins.checked_add(1) {
            Some(rejoins) if dead.win_addr_conflict(&self.me()) => {
                let id = SwimId { rejoins, ..dead };
                self.foca.change_identity(id, &mut self.out).map_err(|e| e.to_string())
            }
            _ => Ok(()),
        }
    }

    /// Replaces the whole state with a peer's view, and rejoins under a new SWIM identity.
    fn rejoin_with_view(
        &mut self,
        from: NodeId,
        member_states: &[MemberState],
    ) -> Result<(), String> {
        let before = self.me();
        let id = SwimId { rejoins: before.rejoins.wrapping_add(1), ..before };
        let size = u32::try_from(member_states.len()).unwrap_or(u32::MAX).max(8);
        self.seed = self.seed.wrapping_add(1);
        self.foca = Foca::new(id, config(size), SmallRng::seed_from_u64(self.seed), SwimCodec);
        self.out = AccumulatingRuntime::new();
        self.index = MemberIndex::new(id);
        self.timers.clear();
        self.peers.suspects.clear();
        (self.gossip, self.probe, self.unacked_probe) = (None, None, None);
        let others: Vec<_> =
            member_states.iter().filter(|s| s.node != id.node).map(member).collect();
        self.apply_updates(&others, false)?;
        // Other members learn the new identity from any packet that carries it.
        let peer = member_states.iter().find(|s| s.node == from).map(|s| *member(s).id());
        let session = self.peers.connected.get(&from).copied().unwrap_or(0);
        let peer = peer.unwrap_or(SwimId { node: from, session, rejoins: 0 });
        self.foca.announce(peer, &mut self.out).map_err(|e| e.to_string())
    }

    /// Returns a checksum that changes whenever a member's identity or state changes.
    pub fn fingerprint(&self) -> u64 {
        self.index.checksum()
    }

    /// Returns the number of other members that are alive or suspect.
    pub fn live_count(&self) -> usize {
        self.foca.num_members()
    }

    /// Returns all nodes that foca knows, including dead members and this node.
    pub fn known_members(&self) -> &MemberIndex {
        &self.index
    }

    /// Returns this node's view of the membership, including itself.
    pub fn member_states(&self) -> MemberTable {
        self.index.member_states().clone()
    }
}

#[cfg(test)]
mod tests {
    use foca::Header;

    use super::*;
    use crate::membership::swim::Input;
    use crate::net::Liveness;

    const CLUSTER_SIZE: u8 = 100;

    fn id(n: u8) -> NodeId {
        NodeId([n; 16])
    }

    fn member_state(n: u8, down: bool) -> MemberState {
        MemberState { node: id(n), session: 5, rejoins: 0, incarnation: 0, down }
    }

    fn member_states(from: NodeId, alive: u8, down: bool) -> Input {
        let member_states = (2..=CLUSTER_SIZE).map(|n| member_state(n, down)).collect();
        Input::MemberTable { from, alive: alive.into(), member_states }
    }

    /// Returns node 1 of a 100-node cluster, connected to nodes 2, 3 and 4.
    fn sparse_node(now: Instant) -> Swim {
        let mut swim = Swim::new(id(1), 5, 9);
        swim.handle(now, member_states(id(2), CLUSTER_SIZE, false)).unwrap();
        swim.announce(now, &[]);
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
    fn gossip_goes_to_neighbors_and_random_probes_are_rare() {
        let start = Instant::now();
        let mut swim = sparse_node(start);
        let (now, quiet) = run(&mut swim, start, SPARSE_PROBE_INTERVAL * 2);
        let pings = |sent: &[(NodeId, Vec<u8>)]| {
            let ping = |data: &Vec<u8>| {
                let header = SwimCodec.decode_header(&data[..]).unwrap();
                matches!(header.message, Message::Ping(_))
            };
            sent.iter().filter(|(_, data)| ping(data)).count()
        };
        // No member responds here, so each probe timeout is followed by the next probe.
        assert!((1..=16).contains(&pings(&quiet)), "{}", pings(&quiet));
        swim.handle(now, Input::Silent(id(3))).unwrap();
        let (_, sent) = run(&mut swim, now, Duration::from_secs(3));
        let mut gossip_count = 0;
        for (to, data) in sent {
            let header = SwimCodec.decode_header(&data[..]).unwrap();
            assert_eq!(header.dst.node, to);
            if matches!(header.message, Message::Gossip) {
                assert!((2..=4).contains(&to.0[0]), "gossip for {to}");
                gossip_count += 1;
            }
        }
        assert!(gossip_count > 5, "{gossip_count}");
    }

    #[test]
    fn silent_neighbor_is_declared_dead_unless_it_refutes() {
        let start = Instant::now();
        for refutes in [false, true] {
            let mut swim = sparse_node(start);
            swim.handle(start, Input::Silent(id(3))).unwrap();
            assert_eq!(swim.liveness()[&id(3)], Liveness::Suspect);
            let (now, _) = run(&mut swim, start, Duration::from_secs(1));
            if refutes {
                let member_states = vec![MemberState { incarnation: 1, ..member_state(3, false) }];
                let input =
                    Input::MemberTable { from: id(2), alive: CLUSTER_SIZE.into(), member_states };
                swim.handle(now, input).unwrap();
            }
            run(&mut swim, now, Duration::from_secs(10));
            let expected = if refutes { Liveness::Alive } else { Liveness::Dead };
            assert_eq!(swim.liveness()[&id(3)], expected);
        }
    }

    #[test]
    fn isolated_node_rejoins_and_its_view_marks_no_member_dead() {
        let now = Instant::now();
        let mut alone = Swim::new(id(1), 5, 9);
        alone.handle(now, member_states(id(2), 1, true)).unwrap();
        assert_eq!(alone.live_count(), 0);
        alone.handle(now, member_states(id(2), CLUSTER_SIZE, false)).unwrap();
        assert_eq!(alone.live_count(), usize::from(CLUSTER_SIZE) - 1);
        assert_eq!(alone.me().rejoins, 1, "the other members consider it dead");
        let mut rest = sparse_node(now);
        rest.handle(now, member_states(id(2), 1, true)).unwrap();
        assert_eq!(rest.live_count(), usize::from(CLUSTER_SIZE) - 1);
        assert_eq!(rest.me().rejoins, 0);
    }

    /// Half of the cluster has died, and the neighbors learn of it one after another.
    #[test]
    fn mass_failure_is_not_undone_by_a_stale_view_and_spreads_to_peers() {
        let now = Instant::now();
        let half = |down| (50..=CLUSTER_SIZE).map(|n| member_state(n, down)).collect::<Vec<_>>();
        let send_view = |swim: &mut Swim, alive, member_states| {
            swim.handle(now, Input::MemberTable { from: id(2), alive, member_states }).unwrap();
            while swim.poll().is_some() {}
        };
        let mut informed = sparse_node(now);
        send_view(&mut informed, 100, vec![member_state(40, false)]);
        informed.apply_updates(&half(true).iter().map(member).collect::<Vec<_>>(), false).unwrap();
        send_view(&mut informed, CLUSTER_SIZE.into(), half(false));
        assert_eq!(
            (informed.live_count(), informed.me().rejoins),
            (48, 0),
            "a stale view is not a partition"
        );
        // It is a partition if one of the supposedly dead members is connected.
        informed.handle(now, Input::Connected(id(60), 5)).unwrap();
        send_view(&mut informed, CLUSTER_SIZE.into(), half(false));
        assert_eq!(informed.me().rejoins, 1);

        let mut late = sparse_node(now);
        send_view(&mut late, 49, half(true));
        assert_eq!(late.live_count(), 99, "three neighbors are too few to decide");
        (5..=8).for_each(|n| late.handle(now, Input::Connected(id(n), 5)).unwrap());
        send_view(&mut late, 49, half(true));
        assert_eq!(late.live_count(), 48);
    }

    #[test]
    fn dead_members_are_rechecked_when_a_peer_reports_them_alive() {
        let now = Instant::now();
        let mut swim = sparse_node(now);
        let half = |down| (50..=CLUSTER_SIZE).map(|n| member_state(n, down)).collect::<Vec<_>>();
        swim.apply_updates(&half(true).iter().map(member).collect::<Vec<_>>(), false).unwrap();
        while swim.poll().is_some() {}
        let input = Input::MemberTable {
            from: id(2),
            alive: CLUSTER_SIZE.into(),
            member_states: half(false),
        };
        swim.handle(now, input).unwrap();
        let contacted: BTreeSet<_> = std::iter::from_fn(|| swim.poll()).map(|(to, _)| to).collect();
        assert_eq!(
            contacted.iter().filter(|to| to.0[0] >= 50).count(),
            MAX_DEAD_RECHECKS,
            "{contacted:?}"
        );
    }

    /// A malicious peer can invent any number of members.
    #[test]
    fn members_above_the_limit_are_ignored() {
        let now = Instant::now();
        let mut swim = sparse_node(now);
        let known = |swim: &Swim| swim.foca.iter_membership_state().len();
        let fake = |n: usize| {
            let mut node = [0xee; 16];
            node[..8].copy_from_slice(&n.to_be_bytes());
            MemberState { node: NodeId(node), ..member_state(0, false) }
        };
        let send_view = |swim: &mut Swim, member_states| {
            let input =
                Input::MemberTable { from: id(2), alive: CLUSTER_SIZE.into(), member_states };
            swim.handle(now, input).unwrap();
        };
        let capacity = MAX_MEMBERS - known(&swim);
        send_view(&mut swim, (0..capacity).map(fake).collect());
        assert_eq!(known(&swim), MAX_MEMBERS);
        send_view(&mut swim, vec![fake(MAX_MEMBERS), member_state(7, true)]);
        let src = *member(&member_state(2, false)).id();
        let header = Header { src, src_incarnation: 0, dst: swim.me(), message: Message::Gossip };
        let mut packet = Vec::new();
        SwimCodec.encode_header(&header, &mut packet).unwrap();
        packet.extend(3_u16.to_be_bytes());
        let suspect = Member::new(swim.me(), 0, State::Suspect);
        for update in [member(&fake(MAX_MEMBERS)), member(&member_state(8, true)), suspect] {
            SwimCodec.encode_member(&update, &mut packet).unwrap();
        }
        swim.handle(now, Input::Packet(id(2), packet)).unwrap();
        assert_eq!(known(&swim), MAX_MEMBERS);
        let refutes = |data: &[u8]| SwimCodec.decode_header(data).unwrap().src_incarnation == 1;
        let mut sent = std::iter::from_fn(|| swim.poll());
        assert!(sent.any(|(_, data)| refutes(&data)), "a suspicion of this node is still refuted");
        let liveness = swim.liveness();
        assert!(
            [7, 8].iter().all(|n| liveness[&id(*n)] == Liveness::Dead),
            "updates about known members still apply"
        );
    }

    #[test]
    fn missed_updates_are_applied_and_a_report_of_own_death_is_refuted() {
        let now = Instant::now();
        let mut swim = sparse_node(now);
        let before = swim.fingerprint();
        let updates = vec![member_state(7, true), member_state(1, true)];
        swim.handle(now, Input::MemberTable { from: id(2), alive: 99, member_states: updates })
            .unwrap();
        assert_eq!(swim.liveness()[&id(7)], Liveness::Dead);
        assert_eq!(swim.me().rejoins, 1);
        assert_ne!(swim.fingerprint(), before);
    }

    /// Other members declare the node's former identity dead and report that to it.
    #[test]
    fn rejoined_node_is_listed_once_with_its_new_identity() {
        let now = Instant::now();
        let mut swim = sparse_node(now);
        for _ in 0..2 {
            let updates = vec![member_state(1, true)];
            swim.handle(now, Input::MemberTable { from: id(2), alive: 99, member_states: updates })
                .unwrap();
        }
        let own: Vec<_> =
            swim.member_states().iter().copied().filter(|s| s.node == id(1)).collect();
        assert_eq!(own, [MemberState { rejoins: 1, ..member_state(1, false) }]);
        assert!(!swim.liveness().contains_key(&id(1)));
    }
}
