//! Who should vote: pure.
//!
//! The leader compares the present voters with every set that can be made of them and two others,
//! and changes to the best in one step. What counts, in this order:
//!
//! 1. Members that answer and are not about to go are a majority.
//! 2. The number is odd, and as large as the members allow.
//! 3. As few as possible are lost, then as few as possible are about to go.
//! 4. With all voters well, one vote at a time moves to a node that will last longer.
//!
//! A new voter receives the log as a learner first.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;
use weft_host::collections::CollectTree;
use weft_proto::id::{NodeId, RaftId};

use super::types::seat_of_node;

/// A seat of the present membership, as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SeatView {
    /// True for a voter, false for a learner.
    pub voter: bool,
    /// Who sits there, if ever somebody was heard in it.
    pub node: Option<NodeId>,
    /// How long the node has not been alive, or the seat has not answered. `None` while it does.
    pub dead_for: Option<Duration>,
    /// It has (nearly) all of the log.
    pub caught_up: bool,
}

/// How long the machine of a member will be there, as far as anybody says. Votes prefer the
/// greatest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stay {
    /// It is about to go, alive or not: its Node was deleted, or is marked to be removed.
    Leaves,
    /// It may go soon: its Node is cordoned, or a candidate for removal.
    MayLeave,
    /// Nothing is known of it.
    #[default]
    Stays,
    /// It stays when others come and go: a node of the control plane.
    Lasts,
}

/// A member of the ledger, as the leader sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Joined {
    /// It could take a seat now: it is alive, in none, and was not given up too often.
    pub free: bool,
    /// How long it will be there.
    pub stay: Stay,
    /// Position in the ledger of its joining.
    pub since: u64,
}

/// Everything the decision depends on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Situation {
    /// The leader's own seat; it is given up only if the leader is leaving, or was evicted.
    pub me: RaftId,
    /// Members of the ledger.
    pub joined: BTreeMap<NodeId, Joined>,
    /// Present membership.
    pub seats: BTreeMap<RaftId, SeatView>,
    /// A membership change is under way.
    pub changing: bool,
    /// Nodes that did not take the log in time, and when they were given up.
    pub given_up: BTreeMap<NodeId, Instant>,
    /// For how long no change has been due.
    pub at_rest: Duration,
}

/// A learner that is not needed any more stays for so long: it may be wanted again in a moment, and
/// each change is written to the disks of all voters.
const SPARE: Duration = Duration::from_secs(600);
/// All must have been well for so long before a vote goes to a node only because that lasts longer.
const CALM: Duration = Duration::from_secs(30);

/// One change of the membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Change {
    /// Starts to send the log to a node.
    AddLearner(NodeId),
    /// Stops it, before it became a voter.
    RemoveLearner(RaftId),
    /// Replaces the set of voters by any other of voters and learners.
    SetVoters(BTreeSet<RaftId>),
}

/// When a seat counts as lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Patience {
    /// A voter that was there.
    pub dead: Duration,
    /// A founding seat nobody ever came to.
    pub vacant: Duration,
}

/// A seat that a node says to have, in the mesh.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Claim {
    /// Who.
    pub node: NodeId,
    /// Which.
    pub seat: RaftId,
    /// How long the node has been dead; `None` while it is not.
    pub dead_for: Option<Duration>,
}

/// Voters for so many joined nodes, and founding seats for so many members of a list.
pub(crate) fn desired(joined: usize) -> usize {
    match joined {
        0..=2 => 1,
        3..=4 => 3,
        _ => 5,
    }
}

fn lost(seat: &SeatView, patience: Patience) -> bool {
    let limit = if seat.node.is_some() { patience.dead } else { patience.vacant };
    seat.dead_for.is_some_and(|for_| for_ >= limit)
}

/// The claims that a node without a seat believes. Dead nodes may have lost their seats since they
/// made theirs: so it believes none that are no `members` any more, and if there are more claims
/// than voters for so many members, those of the longest dead are dropped. `members` is empty as
/// long as the ledger is not known.
pub(crate) fn believed(mut claims: Vec<Claim>, members: &BTreeSet<NodeId>) -> Vec<Claim> {
    if members.is_empty() {
        return claims;
    }
    claims.retain(|claim| claim.dead_for.is_none() || members.contains(&claim.node));
    claims.sort_by_key(|claim| (claim.dead_for, claim.node));
    while claims.len() > desired(members.len())
        && claims.last().is_some_and(|claim| claim.dead_for.is_some())
    {
        claims.pop();
    }
    claims
}

/// Members that could get a seat, the best first.
pub(crate) fn candidates(s: &Situation, patience: Patience) -> Vec<NodeId> {
    // A node that is alive, but never came to its founding seat, may have a seat of its own.
    let sitting: BTreeSet<NodeId> =
        s.seats.values().filter(|v| !lost(v, patience)).filter_map(|v| v.node).collect_tree();
    let mut free: Vec<_> = s.joined.iter().collect();
    free.retain(|(node, member)| {
        let seated = sitting.contains(*node) || s.seats.contains_key(&seat_of_node(**node));
        member.free && member.stay != Stay::Leaves && !seated
    });
    // Nodes that did not take the log in time come last, the latest at the very end: they may never
    // be able to. Among equals, the oldest member is the most likely to stay.
    free.sort_by_key(|(node, member)| (s.given_up.get(*node), Reverse(member.stay), member.since));
    free.into_iter().map(|(node, _)| *node).collect()
}

/// Some of those who may vote, one bit for each.
type Set = u32;

fn count(set: Set) -> usize {
    set.count_ones() as usize
}

/// True if a majority of `all` is among `some`.
fn most(all: Set, some: Set) -> bool {
    count(all & some) * 2 > count(all)
}

/// Those who may vote, and what is known of them.
#[derive(Default)]
struct Choice {
    /// Their seats, in the order of the bits.
    seats: Vec<RaftId>,
    /// How many members the ledger has, or will have soon.
    joined: usize,
    voters: Set,
    leader: Set,
    /// Who votes, or could at once.
    ready: Set,
    /// Who answers, or must before it is ready.
    there: Set,
    lost: Set,
    leaving: Set,
    /// Who is leaving, was evicted, or has not joined yet: others should vote instead.
    go: Set,
}

impl Choice {
    fn add(&mut self, s: &Situation, patience: Patience, id: RaftId, seat: &SeatView) {
        let at = self.seats.len();
        let bit = |yes: bool| Set::from(yes) << at;
        let (voter, there) = (seat.voter, seat.dead_for.is_none());
        let member = seat.node.map(|node| s.joined.get(&node));
        let outside = member == Some(None);
        let leaving = member.flatten().is_some_and(|member| member.stay == Stay::Leaves);
        self.seats.push(id);
        // It will join, as all do after the founding, or join again.
        self.joined += usize::from(voter && there && outside);
        self.voters |= bit(voter);
        self.leader |= bit(id == s.me);
        self.ready |= bit(voter || (there && seat.caught_up));
        self.there |= bit(there || !voter);
        self.lost |= bit(lost(seat, patience));
        self.leaving |= bit(leaving);
        self.go |= bit(leaving || outside);
    }

    fn seats_of(&self, set: Set) -> impl Iterator<Item = RaftId> {
        let all = self.seats.iter().enumerate();
        all.filter(move |(at, _)| (set >> at) & 1 == 1).map(|(_, id)| *id)
    }

    /// What speaks against a set of voters, the worst first.
    fn flaws(&self, set: Set) -> [usize; 5] {
        [
            // Those who answer and stay are no majority.
            usize::from(!most(set, self.there & !self.leaving)),
            // An even number survives no more deaths than one less.
            usize::from(count(set).is_multiple_of(2)),
            count(set).abs_diff(desired(self.joined)),
            count(set & self.lost),
            count(set & self.go),
        ]
    }

    /// The best set of voters `among` some, if it is better than the present one. `risky`: of the
    /// new ones a majority answers, and no more is asked. That is right only where too few of the
    /// present voters stay, or one votes alone.
    fn best(&self, among: Set, risky: bool) -> Option<Set> {
        let end: Set = 1 << self.seats.len();
        // A change that the new voters cannot agree on never ends, and nothing after it does. So
        // wherever the present ones could go on, the new ones must be able to: one that answered a
        // moment ago may be lost for good, the silent may come back or not, and those who are to go
        // may be gone.
        let goes_on = |there: &Set| {
            let missing = self.there & !there;
            let without = there & self.go == 0 && count(missing & !self.go) <= 1;
            let may_be = there & self.lost == 0 && (count(missing) <= 1 || without);
            may_be && most(self.voters, *there)
        };
        let futures: Vec<Set> = (0..end).filter(goes_on).collect();
        let few = !most(self.voters, !self.leaving & !self.lost) || count(self.voters) == 1;
        let may = |set: Set| match risky {
            false => futures.iter().all(|there| most(set, *there)),
            true => few && most(set, self.there & !self.leaving),
        };
        let (now, keep) = (self.flaws(self.voters), self.leader & !self.go);
        let better = |set: &Set| {
            let could = set & !among == 0 && set & keep == keep && !count(*set).is_multiple_of(2);
            could && self.flaws(*set) < now && may(*set)
        };
        // Among equals the leader stays, few votes move, and they go to those who answer.
        (0..end).filter(better).min_by_key(|set| {
            let moved = count(set ^ self.voters);
            (self.flaws(*set), set & self.leader == 0, moved, count(set & !self.there))
        })
    }
}

/// The next change, if one is due: to the best set that can be made of the present voters and two
/// others. With two at a time, no even number is ever needed.
pub(crate) fn next_change(s: &Situation, patience: Patience) -> Option<Change> {
    if s.changing || !s.seats.contains_key(&s.me) {
        return None;
    }
    let mut choice = Choice { joined: s.joined.len(), ..Choice::default() };
    s.seats.iter().for_each(|(id, seat)| choice.add(s, patience, *id, seat));
    let learners = s.seats.len() - count(choice.voters);
    if let Some(id) = choice.seats_of((choice.lost | choice.go) & !choice.voters).next() {
        return Some(Change::RemoveLearner(id));
    }
    if choice.flaws(choice.voters) == [0; 5] {
        let spare = choice.seats_of(!choice.voters).next();
        let spare = spare.filter(|_| s.at_rest >= SPARE).map(Change::RemoveLearner);
        return prefer_lasting(s, patience).or(spare);
    }
    if !most(choice.voters, choice.there) {
        return None;
    }
    let mut new = candidates(s, patience);
    new.truncate(2_usize.saturating_sub(learners));
    for node in &new {
        let seat = SeatView { voter: false, node: Some(*node), dead_for: None, caught_up: false };
        choice.add(s, patience, seat_of_node(*node), &seat);
    }
    for risky in [false, true] {
        if let Some(set) = choice.best(choice.ready, risky) {
            return Some(Change::SetVoters(choice.seats_of(set).collect_tree()));
        }
        // It needs others, which must have the log first.
        if let Some(set) = choice.best(Set::MAX, risky) {
            let next = (set >> s.seats.len()).trailing_zeros() as usize;
            return new.get(next).copied().map(Change::AddLearner);
        }
    }
    None
}

/// With every voter there, one vote may go to a node that will be there for longer. The leader
/// keeps its own: an election costs more than that is worth.
fn prefer_lasting(s: &Situation, patience: Patience) -> Option<Change> {
    let member = |seat: &SeatView| s.joined.get(&seat.node?);
    let stay = |seat: &SeatView| member(seat).map(|member| member.stay).unwrap_or_default();
    let (voters, learners): (Vec<_>, Vec<_>) = s.seats.iter().partition(|(_, seat)| seat.voter);
    if voters.iter().any(|(_, seat)| seat.dead_for.is_some()) {
        return None;
    }
    // Of those that are no better than others, the youngest.
    let others = voters.iter().filter(|(id, _)| **id != s.me);
    let joined = |seat: &SeatView| member(seat).map(|member| member.since);
    let (last, worst) = others.min_by_key(|(_, seat)| (stay(seat), Reverse(joined(seat))))?;
    let worst = stay(worst);
    let is_due = |by: Stay| by > worst && (worst == Stay::MayLeave || s.at_rest >= CALM);

    let ready = learners.iter().filter(|(_, seat)| seat.dead_for.is_none() && stay(seat) > worst);
    if let Some((id, seat)) = ready.max_by_key(|(_, seat)| stay(seat)) {
        let set = voters.iter().map(|(id, _)| **id).filter(|id| id != *last).chain([**id]);
        return (seat.caught_up && is_due(stay(seat)))
            .then(|| Change::SetVoters(set.collect_tree()));
    }
    let next = candidates(s, patience).into_iter().next().filter(|_| learners.len() < 2)?;
    let by = s.joined.get(&next)?.stay;
    is_due(by).then_some(Change::AddLearner(next))
}

#[cfg(test)]
#[path = "voters_tests.rs"]
mod tests;
