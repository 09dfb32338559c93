//! The members that the SWIM library knows, in the order of their nodes. Pure.
//!
//! The library keeps them in no order, and walks through all of them for each thing it is told. So
//! what it is told is noted here as well, by its own rules. One member is then found at once, old
//! news is known as such before the library sees it, and the sum of all follows each change.

use std::collections::{BTreeMap, BTreeSet};

use foca::{Identity, Member, State};
use weft_proto::id::NodeId;
use weft_proto::wire::v1::MemberState;

use crate::membership::codec::SwimId;
use crate::membership::member_table::MemberTable;
use crate::net::Liveness;
use crate::records::digest;

/// All members, this node included.
pub struct MemberIndex {
    /// This life of this node. The library may also list an earlier one, which was declared dead by
    /// mistake. That entry is left out: other nodes do not have it, so their views would never be
    /// equal to this one.
    me: SwimId,
    member_states: MemberTable,
    /// Members that did not answer, and may still refute.
    suspects: BTreeSet<NodeId>,
    /// Exclusive or of the hashes of all members.
    sum: u64,
}

/// What other nodes are told of a member.
fn member_state(member: &Member<SwimId>) -> MemberState {
    let id = member.id();
    MemberState {
        node: id.node,
        session: id.session,
        rejoins: id.rejoins,
        incarnation: member.incarnation(),
        down: member.state() == State::Down,
    }
}

fn hash(member: &Member<SwimId>) -> u64 {
    let id = member.id();
    let [a, b, c, d, e, f, g, h, ..] = id.node.0;
    let word = u64::from_be_bytes([a, b, c, d, e, f, g, h]);
    let state = match member.state() {
        State::Alive => 1,
        State::Suspect => 2,
        State::Down => 3,
    };
    digest::mix(word ^ id.session.rotate_left(20) ^ u64::from(id.rejoins) << 2 ^ state)
}

fn hash_of_own(me: SwimId) -> u64 {
    digest::of_member_state(&member_state(&Member::alive(me)))
}

impl MemberIndex {
    /// Only this node.
    pub(crate) fn new(me: SwimId) -> Self {
        Self {
            me,
            member_states: MemberTable::from_iter([member_state(&Member::alive(me))]),
            suspects: BTreeSet::new(),
            sum: hash_of_own(me),
        }
    }

    /// This node appears in this life. True if it is another one than before.
    pub(crate) fn live_as(&mut self, me: SwimId) -> bool {
        let is_new = me != self.me;
        if is_new {
            self.sum ^= hash_of_own(self.me) ^ hash_of_own(me);
            self.member_states.set(member_state(&Member::alive(me)));
            self.me = me;
        }
        is_new
    }

    /// Reads the library's list anew.
    pub(crate) fn renew<'a>(&mut self, members: impl Iterator<Item = &'a Member<SwimId>>) {
        let me = self.me;
        let (mut suspects, mut sum) = (BTreeSet::new(), hash_of_own(me));
        let others = members.filter(|member| member.id().node != me.node).map(|member| {
            sum ^= hash(member);
            if member.state() == State::Suspect {
                suspects.insert(member.id().node);
            }
            member_state(member)
        });
        let member_states: MemberTable = others.chain([member_state(&Member::alive(me))]).collect();
        // Who shares the list need not get another one that says the same.
        if member_states[..] != self.member_states[..] {
            self.member_states = member_states;
        }
        (self.suspects, self.sum) = (suspects, sum);
    }

    /// Whether it says the same as the library's list.
    pub(crate) fn is_of<'a>(&self, members: impl Iterator<Item = &'a Member<SwimId>>) -> bool {
        let mut anew = Self::new(self.me);
        anew.renew(members);
        anew.member_states[..] == self.member_states[..]
            && (&anew.suspects, anew.sum) == (&self.suspects, self.sum)
    }

    /// Notes what the library has been told.
    pub(crate) fn note(&mut self, told: &Member<SwimId>) {
        if self.is_news(told) {
            self.put(told.id().node, Some(told));
        }
    }

    /// Notes how the library has another member now: `None` if it has forgotten it.
    pub(crate) fn put(&mut self, node: NodeId, now: Option<&Member<SwimId>>) {
        if node == self.me.node {
            return;
        }
        self.sum ^= self.member(node).as_ref().map_or(0, hash) ^ now.map_or(0, hash);
        self.suspects.remove(&node);
        match now {
            Some(member) => {
                if member.state() == State::Suspect {
                    self.suspects.insert(node);
                }
                self.member_states.set(member_state(member));
            }
            None => self.member_states.remove(node),
        }
    }

    /// Whether the library would change anything if it were told this. What is said of this node
    /// itself is always news: it has to be refuted.
    pub(crate) fn is_news(&self, told: &Member<SwimId>) -> bool {
        let Some(known) = self.member(told.id().node) else { return true };
        if known.id() != told.id() {
            return !known.id().win_addr_conflict(told.id());
        }
        match (known.state(), told.state()) {
            (State::Down, _) => false,
            (_, State::Down) => true,
            (State::Alive, State::Suspect) => told.incarnation() >= known.incarnation(),
            _ => told.incarnation() > known.incarnation(),
        }
    }

    fn state(&self, member_state: &MemberState) -> State {
        if member_state.down {
            State::Down
        } else if self.suspects.contains(&member_state.node) {
            State::Suspect
        } else {
            State::Alive
        }
    }

    /// Another member, as the library has it.
    pub(crate) fn member(&self, node: NodeId) -> Option<Member<SwimId>> {
        let member_state = self.member_states.of(node).filter(|_| node != self.me.node)?;
        let id = SwimId { node, session: member_state.session, rejoins: member_state.rejoins };
        Some(Member::new(id, member_state.incarnation, self.state(member_state)))
    }

    /// Another member, if it is alive or suspect.
    pub fn living(&self, node: NodeId) -> Option<SwimId> {
        let member = self.member(node).filter(|member| member.state() != State::Down)?;
        Some(*member.id())
    }

    /// True for all nodes that the library knows, dead ones and this node included.
    pub fn contains(&self, node: &NodeId) -> bool {
        self.member_states.of(*node).is_some()
    }

    /// All members but this node, and what is thought of them.
    pub(crate) fn liveness(&self) -> BTreeMap<NodeId, Liveness> {
        let others =
            self.member_states.iter().filter(|member_state| member_state.node != self.me.node);
        others
            .map(|member_state| {
                let liveness = match self.state(member_state) {
                    State::Alive => Liveness::Alive,
                    State::Suspect => Liveness::Suspect,
                    State::Down => Liveness::Dead,
                };
                (member_state.node, liveness)
            })
            .collect()
    }

    /// How all members stand.
    pub(crate) fn member_states(&self) -> &MemberTable {
        &self.member_states
    }

    /// Another number whenever a member, or what is thought of it, is another.
    pub(crate) fn sum(&self) -> u64 {
        self.sum
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use foca::{Codec, Header, Message};
    use proptest::prelude::*;

    use super::super::swim::{Input, Swim};
    use super::*;
    use crate::membership::codec::SwimCodec;

    const ME: u8 = 1;

    /// A node, a life of it, and what is said of that.
    type Told = (u8, u64, u32, u16, u8);

    fn told() -> impl Strategy<Value = Told> {
        (1..7u8, 5..7u64, 0..3u32, 0..3u16, 0..3u8)
    }

    fn member(told: &Told) -> Member<SwimId> {
        let (node, session, rejoins, incarnation, state) = *told;
        let state = [State::Alive, State::Suspect, State::Down][usize::from(state)];
        Member::new(SwimId { node: NodeId([node; 16]), session, rejoins }, incarnation, state)
    }

    fn packet(from: &Member<SwimId>, dst: SwimId, kind: u8, all: &[Told]) -> Vec<u8> {
        let src = *from.id();
        let (target, probe_number) = (src, kind);
        let message = match kind {
            0 => Message::Ping(1),
            1 => Message::Ack(1),
            2 => Message::Feed,
            3 => Message::Announce,
            4 => Message::TurnUndead,
            5 => Message::PingReq { target, probe_number },
            _ => Message::Gossip,
        };
        let header = Header { src, src_incarnation: from.incarnation(), dst, message };
        let mut packet = Vec::new();
        SwimCodec.encode_header(&header, &mut packet).unwrap();
        if !matches!(kind, 3 | 4) {
            packet.extend(u16::try_from(all.len()).unwrap().to_be_bytes());
            all.iter().for_each(|t| SwimCodec.encode_member(&member(t), &mut packet).unwrap());
        }
        packet
    }

    proptest! {
        /// Noted change by change, and read anew from the library: the same after whatever a node
        /// hears, in a small cluster and in a large one.
        #[test]
        fn the_roll_is_what_the_library_knows(
            many in any::<bool>(),
            steps in prop::collection::vec(
                (0..14u8, told(), 0..12u8, prop::collection::vec(told(), 0..5)),
                0..60,
            ),
        ) {
            let mut now = Instant::now();
            let mut swim = Swim::new(NodeId([ME; 16]), 5, 1);
            if many {
                let others: Vec<Told> = (2..40).map(|node| (node, 5, 0, 0, 0)).collect();
                let member_states = others.iter().map(|t| member_state(&member(t))).collect();
                let input = Input::MemberTable { from: NodeId([2; 16]), alive: 39, member_states };
                swim.handle(now, input).unwrap();
                prop_assert!(swim.is_noted());
            }
            for (what, one, kind, all) in steps {
                let (from, me) = (member(&one), swim.me());
                let node = from.id().node;
                let input = match what {
                    0 => Input::Connected(node, from.id().session),
                    1 => Input::Lost(node),
                    2 => Input::Silent(node),
                    3 => Input::NewLife(from.id().session),
                    4 | 5 => {
                        let member_states = all.iter().map(|t| member_state(&member(t))).collect();
                        Input::MemberTable { from: node, alive: kind.into(), member_states }
                    }
                    6 => Input::Packet(node, packet(&from, *from.id(), kind, &all)),
                    7 => {
                        // One byte is missing, or one too many.
                        let mut packet = packet(&from, me, kind, &all);
                        packet.resize(packet.len() + 1 - usize::from(kind % 2) * 2, 0);
                        Input::Packet(node, packet)
                    }
                    _ => Input::Packet(node, packet(&from, me, kind, &all)),
                };
                let _ = swim.handle(now, input);
                prop_assert!(swim.is_noted(), "after what it heard");
                let day = Duration::from_secs(24 * 3600);
                now += if kind == 11 { day } else { Duration::from_millis(u64::from(kind) * 400) };
                swim.tick(now);
                prop_assert!(swim.is_noted(), "after its timers");
                swim.greet(now, &[(node, from.id().session)]);
                prop_assert!(swim.is_noted(), "after it has greeted strangers");
                while swim.poll().is_some() {}
            }
        }
    }
}
