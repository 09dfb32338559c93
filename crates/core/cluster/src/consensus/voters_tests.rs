//! Tests for the `voters` module.

use super::*;

const LOSS_TIMEOUTS: LossTimeouts =
    LossTimeouts { dead: Duration::from_secs(60), vacant: Duration::from_secs(5) };
const SHORT_OUTAGE: Duration = Duration::from_secs(1);
const LONG_OUTAGE: Duration = Duration::from_secs(3600);

fn node(n: u8) -> NodeId {
    NodeId([n; 16])
}

fn seat(n: u8) -> (RaftId, SeatView) {
    let view = SeatView { voter: true, node: Some(node(n)), dead_for: None, caught_up: true };
    (seat_of_node(node(n)), view)
}

fn member_view(available: bool) -> MemberView {
    MemberView { available, lifetime: NodeLifetime::default(), since: 0 }
}

/// Builds a membership view in which the first voter is the leader.
fn membership(members: &[u8], voters: &[u8]) -> MembershipView {
    MembershipView {
        me: seat_of_node(node(voters[0])),
        members: members.iter().map(|n| (node(*n), member_view(true))).collect(),
        seats: voters.iter().map(|n| seat(*n)).collect(),
        changing: false,
        failed_learners: BTreeMap::new(),
        stable_for: Duration::ZERO,
    }
}

/// Builds a membership view in which `nodes` are leaving because their Kubernetes Nodes were
/// deleted.
fn deleted(members: &[u8], voters: &[u8], nodes: &[u8]) -> MembershipView {
    let mut s = membership(members, voters);
    nodes
        .iter()
        .for_each(|n| s.members.get_mut(&node(*n)).unwrap().lifetime = NodeLifetime::Leaving);
    s
}

fn view(s: &mut MembershipView, n: u8) -> &mut SeatView {
    s.seats.get_mut(&seat_of_node(node(n))).unwrap()
}

fn set_unresponsive(s: &mut MembershipView, n: u8, for_: Duration) {
    view(s, n).dead_for = Some(for_);
    s.members.entry(node(n)).and_modify(|member| member.available = false);
}

fn voters(all: &[u8]) -> Option<MembershipChange> {
    Some(MembershipChange::SetVoters(all.iter().map(|n| seat_of_node(node(*n))).collect()))
}

/// Applies Raft membership changes until none is needed. Calls `check` with each new voter set
/// before applying it.
fn converge(s: &mut MembershipView, check: impl Fn(&MembershipView, &BTreeSet<RaftId>)) {
    for _ in 0..60 {
        match next_change(s, LOSS_TIMEOUTS) {
            None => return,
            Some(MembershipChange::AddLearner(n)) => {
                let (id, view) = seat(n.0[0]);
                assert!(s.seats.insert(id, SeatView { voter: false, ..view }).is_none());
            }
            Some(MembershipChange::RemoveLearner(id)) => drop(s.seats.remove(&id)),
            Some(MembershipChange::SetVoters(next)) => {
                check(s, &next);
                s.seats.retain(|id, v| next.contains(id) || !v.voter);
                next.iter().for_each(|id| s.seats.get_mut(id).unwrap().voter = true);
                // A leader that gave up its own seat steps down.
                if !next.contains(&s.me) {
                    let alive = next.iter().find(|id| s.seats[*id].dead_for.is_none());
                    s.me = *alive.unwrap();
                }
            }
        }
    }
    panic!("does not converge: {s:?}");
}

/// Returns the voters once no further membership change is needed.
fn final_voters(mut s: MembershipView) -> Vec<u8> {
    converge(&mut s, |_, _| {});
    s.seats.iter().filter(|(_, v)| v.voter).map(|(id, _)| id.0[0]).collect()
}

#[test]
fn grows_by_adding_two_learners_first() {
    let mut s = membership(&[1, 2, 3], &[1]);
    for n in [2, 3] {
        assert_eq!(next_change(&s, LOSS_TIMEOUTS), Some(MembershipChange::AddLearner(node(n))));
        let (id, view) = seat(n);
        s.seats.insert(id, SeatView { voter: false, caught_up: false, ..view });
    }
    for n in [2, 3] {
        assert_eq!(next_change(&s, LOSS_TIMEOUTS), None);
        view(&mut s, n).caught_up = true;
    }
    assert_eq!(next_change(&s, LOSS_TIMEOUTS), voters(&[1, 2, 3]));
    s.changing = true;
    assert_eq!(next_change(&s, LOSS_TIMEOUTS), None);
}

#[test]
fn dead_voter_alone_never_shrinks_the_set() {
    let mut s = membership(&[1, 2, 3], &[1, 2, 3]);
    set_unresponsive(&mut s, 3, LONG_OUTAGE);
    assert_eq!(next_change(&s, LOSS_TIMEOUTS), None);
    s.members.insert(node(4), member_view(true));
    assert_eq!(final_voters(s), [1, 2, 4]);
}

#[test]
fn spare_learner_is_removed_after_its_ttl() {
    let mut s = membership(&[1, 2, 3, 4], &[1, 2, 3]);
    let (id, learner) = seat(4);
    s.seats.insert(id, SeatView { voter: false, ..learner });
    s.stable_for = SPARE_LEARNER_TTL - SHORT_OUTAGE;
    assert_eq!(next_change(&s, LOSS_TIMEOUTS), None);
    s.stable_for = SPARE_LEARNER_TTL;
    assert_eq!(next_change(&s, LOSS_TIMEOUTS), Some(MembershipChange::RemoveLearner(id)));
    // The learner is promoted instead if a voter needs replacing.
    set_unresponsive(&mut s, 3, LONG_OUTAGE);
    assert_eq!(next_change(&s, LOSS_TIMEOUTS), voters(&[1, 2, 4]));
}

#[test]
fn nothing_changes_in_a_healthy_cluster_nor_while_one_restarts() {
    for count in 1..=8 {
        let all: Vec<u8> = (1..=count).collect();
        let voters = &all[..desired_voters(all.len())];
        let healthy = membership(&all, voters);
        assert_eq!(next_change(&healthy, LOSS_TIMEOUTS), None);
        for restarts in &voters[1..] {
            let mut s = healthy.clone();
            set_unresponsive(&mut s, *restarts, LOSS_TIMEOUTS.dead - SHORT_OUTAGE);
            assert_eq!(next_change(&s, LOSS_TIMEOUTS), None, "{restarts} of {voters:?}");
        }
    }
}

#[test]
fn oldest_member_is_tried_first_and_failed_learners_last() {
    let mut s = membership(&[1, 2, 3, 4], &[1]);
    for (n, since) in [(2, 9), (3, 5), (4, 7)] {
        s.members.get_mut(&node(n)).unwrap().since = since;
    }
    let start = Instant::now();
    for (after, next) in (0..).zip([3, 4, 2, 3, 4]) {
        assert_eq!(next_change(&s, LOSS_TIMEOUTS), Some(MembershipChange::AddLearner(node(next))));
        s.failed_learners.insert(node(next), start + Duration::from_secs(after));
    }
}

#[test]
fn votes_move_away_from_leaving_nodes() {
    // The leader and two others of five voters are leaving.
    assert_eq!(final_voters(deleted(&[1, 2, 3, 4, 5, 6], &[1, 2, 3, 4, 5], &[1, 2, 3])), [4, 5, 6]);
    // All voters are leaving.
    assert_eq!(final_voters(deleted(&[1, 2, 3, 4], &[1, 2, 3], &[1, 2, 3])), [4]);
    assert_eq!(final_voters(deleted(&[1, 2], &[1], &[1])), [2]);
    // There is no replacement, and a majority would be gone at once.
    assert_eq!(final_voters(deleted(&[1, 2, 3, 4, 5], &[1, 2, 3, 4, 5], &[3, 4, 5])), [1, 2, 3]);
    assert_eq!(final_voters(deleted(&[1, 2, 3], &[1, 2, 3], &[1, 2])), [3]);
    // No change if the quorum survives the loss of one of three, or if no node would stay.
    assert_eq!(final_voters(deleted(&[1, 2, 3], &[1, 2, 3], &[1])), [1, 2, 3]);
    assert_eq!(final_voters(deleted(&[1, 2, 3], &[1, 2, 3], &[1, 2, 3])), [1, 2, 3]);
}

/// A leader that was evicted and cannot rejoin gives up its vote if another member can replace it.
#[test]
fn an_evicted_leader_hands_its_vote_over() {
    assert_eq!(final_voters(membership(&[2], &[1])), [2]);
    assert_eq!(final_voters(membership(&[2, 3, 4], &[1, 2, 3])), [2, 3, 4]);
    // There is no replacement, and one of the other voters may die.
    assert_eq!(final_voters(membership(&[2, 3], &[1, 2, 3])), [1, 2, 3]);
}

#[test]
fn evicted_voter_is_removed_once_replaced_or_lost() {
    assert_eq!(final_voters(membership(&[1, 2, 4], &[1, 2, 3])), [1, 2, 4]);
    assert_eq!(final_voters(membership(&[1, 2, 3, 6], &[1, 2, 3, 4, 5])), [1, 2, 3, 4, 6]);
    let mut s = membership(&[1, 2], &[1, 2, 3]);
    // Three voters tolerate one failure, and a single voter tolerates none.
    assert_eq!(next_change(&s, LOSS_TIMEOUTS), None);
    set_unresponsive(&mut s, 3, SHORT_OUTAGE);
    assert_eq!(next_change(&s, LOSS_TIMEOUTS), None);
    set_unresponsive(&mut s, 3, LONG_OUTAGE);
    assert_eq!(next_change(&s, LOSS_TIMEOUTS), voters(&[1]));
}

/// Sets the expected lifetimes of some members.
fn with_lifetimes(mut s: MembershipView, known: &[(u8, NodeLifetime)]) -> MembershipView {
    known
        .iter()
        .for_each(|(n, lifetime)| s.members.get_mut(&node(*n)).unwrap().lifetime = *lifetime);
    s
}

#[test]
fn votes_move_to_long_lived_nodes_once_stable() {
    use NodeLifetime::{LongLived, MayLeave};
    let all = [1, 2, 3, 4, 5, 6, 7, 8];
    let known = [(6, LongLived), (7, LongLived), (8, LongLived), (2, MayLeave), (5, MayLeave)];
    // The preference also applies when the voter set first grows.
    let mut s = with_lifetimes(membership(&all[..7], &[1]), &known[..2]);
    assert_eq!(next_change(&s, LOSS_TIMEOUTS), Some(MembershipChange::AddLearner(node(6))));

    s = with_lifetimes(membership(&all, &all[..5]), &known[..3]);
    all.iter().for_each(|n| s.members.get_mut(&node(*n)).unwrap().since = u64::from(*n));
    assert_eq!(next_change(&s, LOSS_TIMEOUTS), None, "each change is written to five disks");
    s.stable_for = REBALANCE_DELAY;
    assert_eq!(next_change(&s, LOSS_TIMEOUTS), Some(MembershipChange::AddLearner(node(6))));
    // The leader and the oldest of the other voters keep their votes.
    assert_eq!(final_voters(s.clone()), [1, 2, 6, 7, 8]);
    // No vote moves while a voter is down.
    set_unresponsive(&mut s, 4, SHORT_OUTAGE);
    assert_eq!(next_change(&s, LOSS_TIMEOUTS), None);

    // A node that is being drained may leave at any moment.
    s = with_lifetimes(membership(&all, &all[..5]), &known[3..]);
    assert_eq!(final_voters(s.clone()), [1, 3, 4, 6, 7]);
    // If all nodes are being drained, moving a vote gains nothing.
    let all_drained = all.map(|n| (n, MayLeave));
    s.stable_for = REBALANCE_DELAY;
    assert_eq!(next_change(&with_lifetimes(s, &all_drained), LOSS_TIMEOUTS), None);
}

#[test]
fn bootstrap_nodes_keep_their_votes_before_they_join() {
    assert_eq!(final_voters(membership(&[1], &[1, 2, 3, 4, 5])), [1, 2, 3, 4, 5]);
}

#[test]
fn briefly_unresponsive_voter_still_counts() {
    // Node 4 is lost, node 5 will return, and node 3, which was evicted, is lost next.
    let all = [1, 2, 3, 4, 5];
    let mut s = membership(&[1, 2, 4, 5], &all);
    set_unresponsive(&mut s, 4, SHORT_OUTAGE);
    set_unresponsive(&mut s, 5, SHORT_OUTAGE);
    assert_eq!(next_change(&s, LOSS_TIMEOUTS), None);
    view(&mut s, 5).dead_for = None;
    set_unresponsive(&mut s, 3, SHORT_OUTAGE);
    assert_eq!(next_change(&s, LOSS_TIMEOUTS), voters(&[1, 2, 5]));

    // Node 3 is leaving. If node 1 also dies, the currently unresponsive voters are needed.
    let mut s = deleted(&all, &all, &[3]);
    for (outage, next) in [(SHORT_OUTAGE, None), (LONG_OUTAGE, voters(&[1, 2, 3]))] {
        set_unresponsive(&mut s, 4, outage);
        set_unresponsive(&mut s, 5, outage);
        assert_eq!(next_change(&s, LOSS_TIMEOUTS), next);
    }
}

#[test]
fn vacant_bootstrap_seats_are_soon_dropped_or_replaced() {
    let mut s = membership(&[1, 2, 5], &[1, 2, 3, 4, 5]);
    for n in [3, 4] {
        let vacant = view(&mut s, n);
        (vacant.node, vacant.dead_for) = (None, Some(LOSS_TIMEOUTS.vacant));
    }
    assert_eq!(next_change(&s, LOSS_TIMEOUTS), voters(&[1, 2, 5]));
    s.members.extend([(node(6), member_view(true)), (node(7), member_view(true))]);
    assert_eq!(final_voters(s), [1, 2, 5, 6, 7]);
}

/// Returns whether the node in a Raft seat is staying in the cluster, or `None` if it is not a
/// member.
fn is_staying(s: &MembershipView, seat: &SeatView) -> Option<bool> {
    s.members.get(&seat.node?).map(|member| member.lifetime != NodeLifetime::Leaving)
}

/// Calls `check` for every combination of up to five voters, up to two available members, and dead
/// members. Each voter is a member, leaving or evicted, and is responsive, unresponsive or lost.
/// The leader is always responsive.
fn for_each_membership(mut check: impl FnMut(MembershipView)) {
    let outages = [None, Some(SHORT_OUTAGE), Some(LONG_OUTAGE)];
    for count in 1..=5_u8 {
        let all: Vec<u8> = (1..=count).collect();
        for case in 0..3 * 9_usize.pow(u32::from(count) - 1) {
            let state = |n: u8| case / 3 / 9_usize.pow(u32::from(n)) % 9;
            let followers: Vec<usize> = (0..count - 1).map(state).collect();
            // The order of the followers does not matter.
            if !followers.is_sorted() {
                continue;
            }
            for (free, dead) in [(0, 0), (1, 0), (2, 0), (0, 3), (1, 3), (2, 3)] {
                let mut s = membership(&[6, 7][..free], &all);
                s.members.extend((11..).take(dead).map(|n| (node(n), member_view(false))));
                for (n, state) in (1..).zip([case % 3].iter().chain(&followers)) {
                    let (fate, dead_for) = (state % 3, outages[state / 3]);
                    view(&mut s, n).dead_for = dead_for;
                    let lifetime =
                        if fate == 1 { NodeLifetime::Leaving } else { NodeLifetime::default() };
                    let member = MemberView { lifetime, ..member_view(dead_for.is_none()) };
                    s.members.extend((fate < 2).then_some((node(n), member)));
                }
                check(s);
            }
        }
    }
}

/// Asserts that the `next` voters have a quorum whenever the current ones do: even if any one
/// responsive voter is lost permanently right now, whether or not unresponsive voters return, and
/// with or without the voters to be replaced.
fn assert_can_commit(s: &MembershipView, next: &BTreeSet<RaftId>) {
    let select = |is: &dyn Fn(&SeatView) -> bool| -> BTreeSet<RaftId> {
        s.seats.iter().filter(|(_, v)| is(v)).map(|(id, _)| *id).collect()
    };
    let leaving = |v: &SeatView| is_staying(s, v) == Some(false);
    let has_quorum = |set: &BTreeSet<RaftId>, responsive: &BTreeSet<RaftId>| {
        set.intersection(responsive).count() * 2 > set.len()
    };
    let (now, responsive) = (select(&|v| v.voter), select(&|v| v.dead_for.is_none()));
    assert!(has_quorum(next, &responsive), "{next:?} of {s:?}");
    // With a single voter, or too few that stay, there is no safer way to hand over.
    if now.len() == 1 || !has_quorum(&now, &select(&|v| !leaving(v) && !is_lost(v, LOSS_TIMEOUTS)))
    {
        return;
    }
    let to_replace = select(&|v| is_staying(s, v) != Some(true));
    let unresponsive = select(&|v| v.dead_for.is_some() && !is_lost(v, LOSS_TIMEOUTS));
    for dies in responsive.iter().map(Some).chain([None]) {
        for case in 0..1_u32 << unresponsive.len() {
            let back = unresponsive.iter().enumerate().filter(|(n, _)| (case >> n) & 1 == 1);
            let left = responsive.iter().filter(|id| Some(*id) != dies);
            let left: BTreeSet<RaftId> = left.chain(back.map(|(_, id)| id)).copied().collect();
            for left in [&left - &to_replace, left] {
                assert!(has_quorum(next, &left) || !has_quorum(&now, &left), "{next:?} of {s:?}");
            }
        }
    }
}

#[test]
fn every_change_can_commit_and_changes_converge() {
    for_each_membership(|mut s| {
        converge(&mut s, assert_can_commit);
        let voters: Vec<&SeatView> = s.seats.values().filter(|v| v.voter).collect();
        let responsive: Vec<_> = voters.iter().filter(|v| v.dead_for.is_none()).collect();
        if responsive.len() * 2 <= voters.len() {
            return;
        }
        assert!(voters.len() % 2 == 1, "{s:?}");
        let good = s
            .members
            .values()
            .filter(|member| member.available && member.lifetime != NodeLifetime::Leaving)
            .count();
        let evicted = responsive.iter().filter(|v| is_staying(&s, v).is_none()).count();
        let expected = desired_voters(s.members.len() + evicted);
        if expected > 1 && good >= expected {
            let good =
                |v: &&SeatView| is_staying(&s, v) == Some(true) && !is_lost(v, LOSS_TIMEOUTS);
            assert!(voters.len() == expected && voters.iter().all(good), "{s:?}");
        }
    });
}

fn claims(alive: &[u8], dead: &[(u8, u64)]) -> Vec<SeatClaim> {
    let claim =
        |n: u8, dead_for| SeatClaim { node: node(n), seat: seat(n).0, position: None, dead_for };
    let alive = alive.iter().map(|n| claim(*n, None));
    let dead = dead.iter().map(|(n, s)| claim(*n, Some(Duration::from_secs(*s))));
    dead.chain(alive).collect()
}

fn nodes(all: impl IntoIterator<Item = u8>) -> BTreeSet<NodeId> {
    all.into_iter().map(node).collect()
}

#[test]
fn stale_claims_of_dead_nodes_are_dropped() {
    // After an eviction, one of three voters remains.
    assert_eq!(plausible_claims(claims(&[1], &[(3, 20)]), &nodes([1, 2]), 0), claims(&[1], &[]));
    // A node was replaced while it was dead, by nodes that have died since.
    let found =
        plausible_claims(claims(&[1, 2], &[(3, 10), (9, 900), (4, 12), (5, 5)]), &nodes(1..=9), 0);
    assert_eq!(found.len(), 5);
    assert!(!found.iter().any(|claim| claim.node == node(9)), "{found:?}");
    // These dead nodes are still voters, and count as missing.
    assert_eq!(plausible_claims(claims(&[1], &[(2, 70), (3, 90)]), &nodes(1..=4), 0).len(), 3);
    // Claims of live nodes are always kept, and so are all claims while the ledger is unknown.
    assert_eq!(plausible_claims(claims(&[1, 2, 3], &[]), &nodes([1]), 0).len(), 3);
    assert_eq!(plausible_claims(claims(&[1], &[(2, 5)]), &nodes([]), 0).len(), 2);
}

#[test]
fn a_dead_nodes_claim_is_dropped_only_if_it_is_known_to_predate_a_recovery() {
    let head = 2 * RECOVERY_JUMP + 7;
    let count_voters = |software: &str, ledger_index| {
        let software = software.to_owned();
        let record = NodeRecord { software, ledger_index, ..NodeRecord::default() };
        let mut all = claims(&[1], &[(2, 5), (3, 5)]);
        for claim in &mut all {
            claim.position = advertised_position(&record);
        }
        plausible_claims(all, &nodes(1..=5), head).len()
    };
    for software in ["0.5.0+networks.canary", "0.10.1", "1.0.0-rc.1"] {
        assert_eq!(count_voters(software, 7), 1, "{software}");
    }
    // These may be current voters: idle ones, those in standby, and those with an earlier version.
    assert_eq!(count_voters("0.5.0", head - RECOVERY_JUMP + 1), 3);
    assert_eq!(count_voters("0.5.0", 0), 3);
    assert_eq!(count_voters("0.4.0+networks.canary", 7), 3);
}
