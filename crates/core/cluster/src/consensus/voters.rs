//! Pure logic that selects the voters.
//!
//! The leader compares the current voters with every set that can be formed from them and two other
//! members, and switches to the best set in one step. The criteria, in order of priority:
//!
//! 1. The members that respond and are not about to leave form a majority.
//! 2. The number of voters is odd, and as large as the number of members allows.
//! 3. As few voters as possible are lost, then as few as possible are about to leave.
//! 4. While all voters are healthy, one vote at a time moves to a longer-lived node.
//!
//! A new voter first receives the log as a learner.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;
use weft_proto::id::{NodeId, RaftId};
use weft_proto::wire::v1::NodeRecord;

use super::types::{RECOVERY_JUMP, seat_of_node};

/// A seat (a voter or learner slot) of the current Raft membership, as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SeatView {
    /// True for a voter, false for a learner.
    pub voter: bool,
    /// The node that holds the seat, if any node has ever used it.
    pub node: Option<NodeId>,
    /// How long the node has been down or the seat unresponsive. `None` while it responds.
    pub dead_for: Option<Duration>,
    /// True if the seat has all or nearly all of the log.
    pub caught_up: bool,
}

/// How long a member's machine is expected to stay in the cluster. Greater values are preferred as
/// voters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeLifetime {
    /// The node is about to leave, whether or not it is alive: its Node was deleted or is marked
    /// for removal.
    Leaving,
    /// The node may leave soon: its Node is cordoned or is a candidate for removal.
    MayLeave,
    /// Nothing is known about the node.
    #[default]
    Normal,
    /// The node outlives ordinary node churn: a control plane node.
    LongLived,
}

/// A member of the ledger, as the leader sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MemberView {
    /// True if the member could take a seat now: it is alive, has no seat, and is not in backoff
    /// after failing as a learner.
    pub available: bool,
    /// Expected lifetime of the member.
    pub lifetime: NodeLifetime,
    /// Ledger position at which the member joined.
    pub since: u64,
}

/// All inputs of the voter selection.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct MembershipView {
    /// The leader's own seat. The leader gives it up only if it is leaving or was evicted.
    pub me: RaftId,
    /// Members of the ledger, except external hosts, which never vote.
    pub members: BTreeMap<NodeId, MemberView>,
    /// The current Raft membership.
    pub seats: BTreeMap<RaftId, SeatView>,
    /// True while a membership change is in progress.
    pub changing: bool,
    /// Nodes that did not catch up as learners in time, and when they were removed.
    pub failed_learners: BTreeMap<NodeId, Instant>,
    /// How long no membership change has been needed.
    pub stable_for: Duration,
}

/// How long a learner is kept after it is no longer needed. It may be needed again soon, and every
/// change is written to the disks of all voters.
const SPARE_LEARNER_TTL: Duration = Duration::from_secs(600);
/// How long the membership must be stable before a vote moves only because another node is
/// longer-lived.
const REBALANCE_DELAY: Duration = Duration::from_secs(30);

/// One change of the Raft membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum MembershipChange {
    /// Starts replicating the log to a node.
    AddLearner(NodeId),
    /// Removes a learner that has not become a voter.
    RemoveLearner(RaftId),
    /// Replaces the voters with any set of current voters and learners.
    SetVoters(BTreeSet<RaftId>),
}

/// Timeouts after which a seat (a Raft voter or learner) counts as lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LossTimeouts {
    /// Timeout for a seat that has had a holder.
    pub dead: Duration,
    /// Timeout for a bootstrap seat that no node has ever claimed.
    pub vacant: Duration,
}

/// A seat (a slot in the Raft membership) that a node advertises as its own in the mesh.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SeatClaim {
    /// The advertising node.
    pub node: NodeId,
    /// The advertised seat.
    pub seat: RaftId,
    /// See [`advertised_position`].
    pub position: Option<u64>,
    /// How long the node has been dead, or `None` if it is alive.
    pub dead_for: Option<Duration>,
}

/// Returns a node's ledger position, to within [`RECOVERY_JUMP`], if its record tells. A node in standby
/// advertises 0. Before version 0.5, a node does not advertise the new position after a recovery.
pub(crate) fn advertised_position(record: &NodeRecord) -> Option<u64> {
    let version = record.software_version().split('.').map_while(|part| part.parse::<u32>().ok());
    (record.ledger_index != 0 && version.ge([0, 5])).then_some(record.ledger_index)
}

/// Returns the number of voters for this many members, which is also the number of initial voters
/// for a bootstrap member list of this length.
pub(crate) fn desired_voters(members: usize) -> usize {
    match members {
        0..=2 => 1,
        3..=4 => 3,
        _ => 5,
    }
}

fn is_lost(seat: &SeatView, timeouts: LossTimeouts) -> bool {
    let limit = if seat.node.is_some() { timeouts.dead } else { timeouts.vacant };
    seat.dead_for.is_some_and(|for_| for_ >= limit)
}

/// Filters the Raft seats that peers advertise, so that a node outside the Raft membership can
/// estimate who the voters are. A dead node may have lost its seat since it advertised it. So a
/// dead node's claim is dropped if the node is no longer a member, or if its position predates the
/// last quorum recovery. If more claims remain than the desired number of voters, those of the
/// longest-dead nodes are dropped too. `head` is this node's position. `members` is empty while the
/// ledger is unknown.
pub(crate) fn plausible_claims(
    mut claims: Vec<SeatClaim>,
    members: &BTreeSet<NodeId>,
    head: u64,
) -> Vec<SeatClaim> {
    if members.is_empty() {
        return claims;
    }
    let predates_recovery = |position| head.saturating_sub(position) >= RECOVERY_JUMP;
    let has_lost_seat = |claim: &SeatClaim| {
        !members.contains(&claim.node) || claim.position.is_some_and(predates_recovery)
    };
    claims.retain(|claim| claim.dead_for.is_none() || !has_lost_seat(claim));
    claims.sort_by_key(|claim| (claim.dead_for, claim.node));
    while claims.len() > desired_voters(members.len())
        && claims.last().is_some_and(|claim| claim.dead_for.is_some())
    {
        claims.pop();
    }
    claims
}

/// Returns the members that could be added to the Raft membership, best first.
pub(crate) fn candidates(s: &MembershipView, timeouts: LossTimeouts) -> Vec<NodeId> {
    // A live node that never took its bootstrap seat may get a seat of its own.
    let holders: BTreeSet<NodeId> =
        s.seats.values().filter(|v| !is_lost(v, timeouts)).filter_map(|v| v.node).collect();
    let mut free: Vec<_> = s.members.iter().collect();
    free.retain(|(node, member)| {
        let seated = holders.contains(*node) || s.seats.contains_key(&seat_of_node(**node));
        member.available && member.lifetime != NodeLifetime::Leaving && !seated
    });
    // Nodes that failed as learners come last, the most recent failure at the very end: they may
    // never be able to catch up. Among equals, the oldest member is the most likely to stay.
    free.sort_by_key(|(node, member)| {
        (s.failed_learners.get(*node), Reverse(member.lifetime), member.since)
    });
    free.into_iter().map(|(node, _)| *node).collect()
}

/// A set of potential voters, as a bit mask.
type SeatMask = u32;

fn count(set: SeatMask) -> usize {
    set.count_ones() as usize
}

/// Returns true if `subset` contains a majority of `all`.
fn has_majority(all: SeatMask, subset: SeatMask) -> bool {
    count(all & subset) * 2 > count(all)
}

/// The potential voters and their state, as bit masks.
#[derive(Default)]
struct VoterPool {
    /// The seats, in bit order.
    seats: Vec<RaftId>,
    /// Number of members that the ledger has or will soon have.
    members: usize,
    voters: SeatMask,
    leader: SeatMask,
    /// Voters, and learners that could be promoted immediately.
    ready: SeatMask,
    /// Voters that respond, and all learners, which must respond before they become ready.
    responsive: SeatMask,
    lost: SeatMask,
    leaving: SeatMask,
    /// Seats whose node is leaving, was evicted or has not joined yet, and should be replaced.
    to_replace: SeatMask,
}

impl VoterPool {
    fn add(&mut self, s: &MembershipView, timeouts: LossTimeouts, id: RaftId, seat: &SeatView) {
        let at = self.seats.len();
        let bit = |yes: bool| SeatMask::from(yes) << at;
        let (voter, responsive) = (seat.voter, seat.dead_for.is_none());
        let member = seat.node.map(|node| s.members.get(&node));
        let outside = member == Some(None);
        let leaving =
            member.flatten().is_some_and(|member| member.lifetime == NodeLifetime::Leaving);
        self.seats.push(id);
        // The node will join, as all do after the bootstrap, or rejoin.
        self.members += usize::from(voter && responsive && outside);
        self.voters |= bit(voter);
        self.leader |= bit(id == s.me);
        self.ready |= bit(voter || (responsive && seat.caught_up));
        self.responsive |= bit(responsive || !voter);
        self.lost |= bit(is_lost(seat, timeouts));
        self.leaving |= bit(leaving);
        self.to_replace |= bit(leaving || outside);
    }

    fn seats_of(&self, set: SeatMask) -> impl Iterator<Item = RaftId> {
        let all = self.seats.iter().enumerate();
        all.filter(move |(at, _)| (set >> at) & 1 == 1).map(|(_, id)| *id)
    }

    /// Returns the penalties by which possible voter sets are ranked, the most severe first.
    fn penalties(&self, set: SeatMask) -> [usize; 5] {
        [
            // The voters that respond and are not leaving are not a majority.
            usize::from(!has_majority(set, self.responsive & !self.leaving)),
            // An even number of voters tolerates no more failures than one voter fewer.
            usize::from(count(set).is_multiple_of(2)),
            count(set).abs_diff(desired_voters(self.members)),
            count(set & self.lost),
            count(set & self.to_replace),
        ]
    }

    /// Returns the best set of Raft voters out of the candidates in `among`, if it is better than
    /// the current set. With `risky`, the only requirement is that a majority of the new set
    /// responds. That is allowed only if too few current voters stay, or if there is a single
    /// voter.
    fn best(&self, among: SeatMask, risky: bool) -> Option<SeatMask> {
        let end: SeatMask = 1 << self.seats.len();
        // A change that the new voters cannot commit never completes, and blocks all later ones. So
        // the new voters must have a quorum in every scenario in which the current ones would: one
        // responsive voter may be lost permanently, unresponsive ones may or may not return, and
        // those to be replaced may be gone.
        let keeps_quorum = |responsive: &SeatMask| {
            let missing = self.responsive & !responsive;
            let without =
                responsive & self.to_replace == 0 && count(missing & !self.to_replace) <= 1;
            let plausible = responsive & self.lost == 0 && (count(missing) <= 1 || without);
            plausible && has_majority(self.voters, *responsive)
        };
        let scenarios: Vec<SeatMask> = (0..end).filter(keeps_quorum).collect();
        let too_few_stay =
            !has_majority(self.voters, !self.leaving & !self.lost) || count(self.voters) == 1;
        let is_safe = |set: SeatMask| match risky {
            false => scenarios.iter().all(|responsive| has_majority(set, *responsive)),
            true => too_few_stay && has_majority(set, self.responsive & !self.leaving),
        };
        let (now, keep) = (self.penalties(self.voters), self.leader & !self.to_replace);
        let better = |set: &SeatMask| {
            let eligible =
                set & !among == 0 && set & keep == keep && !count(*set).is_multiple_of(2);
            eligible && self.penalties(*set) < now && is_safe(*set)
        };
        // On a tie, prefer to keep the leader, then to move few votes, then responsive nodes.
        (0..end).filter(better).min_by_key(|set| {
            let moved = count(set ^ self.voters);
            (self.penalties(*set), set & self.leader == 0, moved, count(set & !self.responsive))
        })
    }
}

/// Returns the next membership change, if one is needed, toward the best set that can be formed
/// from the current voters and two other members. Adding two at a time avoids ever having an even
/// number of voters.
pub(crate) fn next_change(s: &MembershipView, timeouts: LossTimeouts) -> Option<MembershipChange> {
    if s.changing || !s.seats.contains_key(&s.me) {
        return None;
    }
    let mut pool = VoterPool { members: s.members.len(), ..VoterPool::default() };
    s.seats.iter().for_each(|(id, seat)| pool.add(s, timeouts, *id, seat));
    let learners = s.seats.len() - count(pool.voters);
    if let Some(id) = pool.seats_of((pool.lost | pool.to_replace) & !pool.voters).next() {
        return Some(MembershipChange::RemoveLearner(id));
    }
    if pool.penalties(pool.voters) == [0; 5] {
        let spare = pool.seats_of(!pool.voters).next();
        let spare = spare
            .filter(|_| s.stable_for >= SPARE_LEARNER_TTL)
            .map(MembershipChange::RemoveLearner);
        return prefer_long_lived(s, timeouts).or(spare);
    }
    if !has_majority(pool.voters, pool.responsive) {
        return None;
    }
    let mut new = candidates(s, timeouts);
    new.truncate(2_usize.saturating_sub(learners));
    for node in &new {
        let seat = SeatView { voter: false, node: Some(*node), dead_for: None, caught_up: false };
        pool.add(s, timeouts, seat_of_node(*node), &seat);
    }
    for risky in [false, true] {
        if let Some(set) = pool.best(pool.ready, risky) {
            return Some(MembershipChange::SetVoters(pool.seats_of(set).collect()));
        }
        // The best set includes new nodes, which must receive the log first.
        if let Some(set) = pool.best(SeatMask::MAX, risky) {
            let next = (set >> s.seats.len()).trailing_zeros() as usize;
            return new.get(next).copied().map(MembershipChange::AddLearner);
        }
    }
    None
}

/// While all voters respond, moves one vote to a longer-lived node. The leader keeps its own vote,
/// because an election would cost more than the move gains.
fn prefer_long_lived(s: &MembershipView, timeouts: LossTimeouts) -> Option<MembershipChange> {
    let member = |seat: &SeatView| s.members.get(&seat.node?);
    let lifetime = |seat: &SeatView| member(seat).map_or_default(|member| member.lifetime);
    let (voters, learners): (Vec<_>, Vec<_>) = s.seats.iter().partition(|(_, seat)| seat.voter);
    if voters.iter().any(|(_, seat)| seat.dead_for.is_some()) {
        return None;
    }
    // Replace the voter with the shortest lifetime, and among equals the newest member.
    let others = voters.iter().filter(|(id, _)| **id != s.me);
    let joined = |seat: &SeatView| member(seat).map(|member| member.since);
    let (last, worst) = others.min_by_key(|(_, seat)| (lifetime(seat), Reverse(joined(seat))))?;
    let worst = lifetime(worst);
    let is_due = |by: NodeLifetime| {
        by > worst && (worst == NodeLifetime::MayLeave || s.stable_for >= REBALANCE_DELAY)
    };

    let ready =
        learners.iter().filter(|(_, seat)| seat.dead_for.is_none() && lifetime(seat) > worst);
    if let Some((id, seat)) = ready.max_by_key(|(_, seat)| lifetime(seat)) {
        let set = voters.iter().map(|(id, _)| **id).filter(|id| id != *last).chain([**id]);
        return (seat.caught_up && is_due(lifetime(seat)))
            .then(|| MembershipChange::SetVoters(set.collect()));
    }
    let next = candidates(s, timeouts).into_iter().next().filter(|_| learners.len() < 2)?;
    let by = s.members.get(&next)?.lifetime;
    is_due(by).then_some(MembershipChange::AddLearner(next))
}

#[cfg(test)]
#[path = "voters_tests.rs"]
mod tests;
