//! The leader's background task: bootstraps the ledger and reconciles the set of voters.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::ChangeMembers;
use rand::RngExt;
use tokio::time::Instant;
use weft_proto::id::{ClusterId, NodeId, RaftId};
use weft_proto::ledger::{Op, Outcome, Rejection};

use super::core::{Core, RunningEngine};
use super::types::{Seat, seat_of_node};
use super::voters::{
    LossTimeouts, MemberView, MembershipChange, MembershipView, NodeLifetime, SeatView, candidates,
    next_change,
};
use super::wait_reasons::WaitReason;
use weft_host::merge_join::merge_join;
use weft_host::rate_limit::LogSampler;
use weft_host::{aligned_timer, lock};
use weft_mesh::net::{Liveness, Member};

const RECONCILE_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for one membership change.
const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// A leader has a quorum if a majority has acknowledged it within this time.
const QUORUM_ACK_TIMEOUT: Duration = Duration::from_secs(2);
/// A learner that is at most this many entries behind may be promoted to voter.
const MAX_LEARNER_LAG: u64 = 64;
/// Time after which the leader reassigns a bootstrap seat (an initial voter slot) that no node has
/// claimed.
const VACANT_SEAT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time that the first leader waits for the other initial voters before it creates the
/// ledger.
const INITIAL_VOTERS_TIMEOUT: Duration = Duration::from_secs(5);

/// State that the Raft leader keeps about voters and learners between reconcile passes.
#[derive(Debug, Default)]
pub(super) struct LeaderState {
    /// Seats that do not respond, and since when.
    pub(super) unresponsive: BTreeMap<RaftId, Instant>,
    /// See [`MembershipView::failed_learners`]. Also counts the failures of each node.
    pub(super) failed_learners: BTreeMap<NodeId, (Instant, u32)>,
    /// Since when no membership change has been needed.
    stable_since: Option<Instant>,
    /// Since when this node has been the leader of a cluster without a ledger.
    bootstrapping_since: Option<Instant>,
}

/// Returns the backoff before retrying a node that has failed as a learner `failures` times. After
/// a few failures it is unlikely ever to catch up, and every attempt is written to the disks of all
/// voters.
fn learner_backoff(failures: u32) -> Duration {
    const IMMEDIATE_ATTEMPTS: u32 = 3;
    const MAX_BACKOFF_MINUTES: u32 = 60;
    let minutes: u32 = failures.checked_sub(IMMEDIATE_ATTEMPTS).map_or(0, |more| 1 << more.min(6));
    Duration::from_secs(60) * minutes.min(MAX_BACKOFF_MINUTES)
}

/// Runs the leader's reconcile loop until the agent stops.
pub(crate) async fn run_leader_loop(core: Arc<Core>) {
    let mut state = LeaderState::default();
    let mut log_sampler = LogSampler::default();
    let mut seat_published = true;
    loop {
        tokio::select! {
            () = core.stopped() => return,
            () = aligned_timer::wait_at_most(RECONCILE_INTERVAL) => {}
        }
        let Some(running) = core.running() else { continue };
        core.check_log_divergence(&running).await;
        // A replaced leader must stop its heartbeats, or its remaining followers would never learn
        // of the new one. Heartbeats stay enabled in all other cases, so that a newly elected or
        // restarted leader sends them without waiting for the next pass.
        let replaced = running.is_leader() && core.is_superseded(&running);
        running.engine.runtime_config().heartbeat(!replaced);
        let active = core.is_active(&running) || core.replication.replica.head().cluster.is_none();
        if active != seat_published {
            seat_published = active;
            core.publish_seat(active.then_some(running.seated.raft_id));
        }
        let may_elect = core.may_elect(&running, active).await;
        running.engine.runtime_config().elect(may_elect);
        if !core.is_leader(&running) {
            state = LeaderState::default();
            *lock(&core.selection.last_view) = None;
            continue;
        }
        if core.replication.replica.head().cluster.is_none() {
            let waited = state.bootstrapping_since.get_or_insert_with(Instant::now).elapsed();
            if waited >= INITIAL_VOTERS_TIMEOUT || !core.is_initial_voter_pending(&running) {
                core.bootstrap_ledger(&running).await;
            }
            continue;
        }
        // This loop awaits its changes, so a joint membership here was left incomplete by a former
        // leader or by a timeout, and nothing else will complete it. It cannot be rolled back: the
        // engine accepts no other change until both voter sets have committed this one.
        let metrics = running.metrics();
        if let [_, .., target] =
            metrics.membership_config.membership().get_joint_config().as_slice()
        {
            core.apply_change(
                &running,
                MembershipChange::SetVoters(target.clone()),
                &mut log_sampler,
            )
            .await;
            continue;
        }
        let Some(view) = core.membership_view(&running, &mut state) else { continue };
        let change = next_change(&view, core.loss_timeouts());
        // Removing a learner that responds is not a failure: it is just no longer needed.
        if let Some(MembershipChange::RemoveLearner(id)) = &change
            && let Some(seat) = view.seats.get(id).filter(|seat| seat.dead_for.is_some())
            && let Some(node) = seat.node
        {
            let times = state.failed_learners.get(&node).map_or(0, |(_, times)| *times);
            state.failed_learners.insert(node, (Instant::now(), times + 1));
        }
        *lock(&core.selection.last_view) = Some(view);
        match change {
            None => drop(state.stable_since.get_or_insert_with(Instant::now)),
            Some(change) => {
                state.stable_since = None;
                core.apply_change(&running, change, &mut log_sampler).await;
            }
        }
    }
}

impl Core {
    fn loss_timeouts(&self) -> LossTimeouts {
        LossTimeouts { dead: self.config.voter_dead_after, vacant: VACANT_SEAT_TIMEOUT }
    }

    /// Returns the Raft voters and learners, followed by the `next` best candidates for becoming a
    /// voter. Empty unless this node is the leader.
    pub(crate) fn voters_and_candidates(&self, next: usize) -> Vec<NodeId> {
        let view = lock(&self.selection.last_view);
        let Some(view) = view.as_ref() else { return Vec::new() };
        let seated = view.seats.values().filter_map(|seat| seat.node);
        let others = candidates(view, self.loss_timeouts()).into_iter().take(next);
        seated.chain(others).collect()
    }

    /// Returns true if a node that answered this node's bootstrap query does not respond as a voter
    /// yet. Once the ledger exists, that node would no longer take its seat, and the cluster would
    /// tolerate one failure fewer until the leader replaces the seat.
    fn is_initial_voter_pending(&self, running: &RunningEngine) -> bool {
        let seats = &self.voting.seats;
        let mut others =
            self.bootstrap.plan.seats.keys().filter(|id| **id != running.seated.raft_id);
        others.any(|id| seats.get(*id).is_some() && !seats.is_responsive(*id))
    }

    /// Returns the command that bootstraps `cluster` with this node's settings.
    pub(super) fn bootstrap_op(&self, cluster: ClusterId) -> Op {
        Op::Bootstrap {
            cluster,
            ranges: self.config.ranges.clone(),
            quarantine_ms: u64::try_from(self.config.quarantine.as_millis()).unwrap_or(u64::MAX),
        }
    }

    async fn bootstrap_ledger(&self, running: &RunningEngine) {
        let op = self.bootstrap_op(ClusterId::generate(weft_host::machine::rng().random()));
        match self.write(running, self.next_request(), op, MEMBERSHIP_CHANGE_TIMEOUT).await {
            // The previous leader had already bootstrapped the ledger.
            Ok((_, Outcome::Rejected(Rejection::AlreadyBootstrapped { .. }))) => {}
            Ok((_, Outcome::Rejected(why))) => {
                let why = format!("cannot bootstrap the cluster: {why}");
                self.set_bootstrap_wait(Some(WaitReason::new(why, "correct IPALLOC_RANGE")));
            }
            Ok((at, _)) => tracing::info!(position = at, "cluster bootstrapped"),
            Err(why) => tracing::debug!("bootstrap entry not committed: {why}"),
        }
    }

    pub(super) fn membership_view(
        &self,
        running: &RunningEngine,
        state: &mut LeaderState,
    ) -> Option<MembershipView> {
        let metrics = running.metrics();
        // Without a quorum, a change would only sit uncommitted in the log.
        if !running.has_quorum_ack(&metrics, QUORUM_ACK_TIMEOUT)
            && metrics.membership_config.voter_ids().count() > 1
        {
            return None;
        }
        let view = self.net.view();
        let ledger = self.replication.replica.ledger();
        let membership = metrics.membership_config.membership();
        let voters: BTreeSet<RaftId> = membership.voter_ids().collect();
        let me = running.seated.raft_id;
        let LeaderState { unresponsive, failed_learners, stable_since, .. } = state;
        // A seat that is added again gets a fresh timeout. A node that is now a voter has caught
        // up, so its failures are cleared.
        unresponsive.retain(|id, _| membership.get_node(id).is_some());
        failed_learners.retain(|node, _| {
            ledger.member(*node).is_some() && !voters.contains(&seat_of_node(*node))
        });
        let mut seats = BTreeMap::new();
        for (id, seat) in membership.nodes() {
            let node =
                if *id == me { Some(self.net.me()) } else { self.voting.seats.holder(*id, seat) };
            let acked = metrics.replication.as_ref().and_then(|r| r.get(id).copied().flatten());
            // A bootstrap node that became a follower instead is alive but holds no seat, so what
            // matters is whether the seat has responded to this leader.
            let responds = *id == me || (acked.is_some() && self.voting.seats.is_responsive(*id));
            let down_for = node.and_then(|node| self.down_for(&view, node));
            let dead_for = if responds {
                unresponsive.remove(id);
                // The mesh view no longer has a node that was just evicted, but it still votes.
                down_for.filter(|_| node.is_some_and(|node| view.members.contains_key(&node)))
            } else {
                let unresponsive_for =
                    unresponsive.entry(*id).or_insert_with(Instant::now).elapsed();
                Some(down_for.unwrap_or_default().max(unresponsive_for))
            };
            let matched = acked.map_or(0, |log| log.index);
            let caught_up =
                matched > 0 && matched + MAX_LEARNER_LAG >= metrics.last_log_index.unwrap_or(0);
            seats.insert(*id, SeatView { voter: voters.contains(id), node, dead_for, caught_up });
        }
        // A node that advertises one of the current seats is not offered another.
        let has_seat = |member: &Member| {
            member.record.raft_id.is_some_and(|id| membership.get_node(&id).is_some())
        };
        let (leaving, lifetimes) = (self.leaving(), self.lifetimes());
        let in_backoff = |node: &NodeId| {
            failed_learners
                .get(node)
                .is_some_and(|(at, times)| at.elapsed() < learner_backoff(*times))
        };
        let mesh_members = view.members.iter().map(|(node, member)| (*node, member));
        let joined =
            merge_join(ledger.members(), mesh_members).filter_map(|(node, info, member)| {
                if member.is_some_and(|member| member.record.is_external()) {
                    return None;
                }
                let since = info?.joined_at;
                let eligible =
                    |member: &Member| member.liveness != Liveness::Dead && !has_seat(member);
                let free = member.is_some_and(eligible) && !in_backoff(&node);
                let lifetime = lifetimes.get(&node).copied().unwrap_or_default();
                let lifetime =
                    if leaving.contains(&node) { NodeLifetime::Leaving } else { lifetime };
                Some((node, MemberView { available: free, lifetime, since }))
            });
        let applied = metrics.membership_config.log_id().as_ref() <= metrics.last_applied.as_ref();
        Some(MembershipView {
            me,
            members: joined.collect(),
            seats,
            changing: membership.get_joint_config().len() > 1 || !applied,
            failed_learners: failed_learners.iter().map(|(node, (at, _))| (*node, *at)).collect(),
            stable_for: stable_since.map_or(Duration::ZERO, |since| since.elapsed()),
        })
    }

    /// Applies one membership change. `log_sampler` rate-limits the log lines, because a change
    /// that lost its majority halfway is retried twice a second.
    async fn apply_change(
        &self,
        running: &RunningEngine,
        change: MembershipChange,
        log_sampler: &mut LogSampler,
    ) {
        let times = log_sampler.add(1, Instant::now().into_std());
        if let Some(times) = times {
            tracing::info!(times, ?change, "changing Raft membership");
        }
        let view = self.net.view();
        let work = async {
            match change {
                MembershipChange::AddLearner(node) => {
                    let seat = Seat { label: view.name_of(node), node: Some(node) };
                    running.engine.add_learner(seat_of_node(node), seat, false).await
                }
                MembershipChange::RemoveLearner(id) => {
                    let remove = ChangeMembers::RemoveNodes(BTreeSet::from([id]));
                    running.engine.change_membership(remove, false).await
                }
                MembershipChange::SetVoters(voters) => {
                    running.engine.change_membership(voters, false).await
                }
            }
        };
        // A change takes several consecutive log entries.
        let timeout = MEMBERSHIP_CHANGE_TIMEOUT + 2 * self.db.writes().extra_timeout();
        let why = match tokio::time::timeout(timeout, work).await {
            Ok(Ok(_)) => return,
            Ok(Err(e)) => e.to_string(),
            Err(_) => format!("not committed within {timeout:?}"),
        };
        if times.is_some() {
            tracing::warn!("voter change failed; retrying: {why}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_learner_is_retried_with_exponential_backoff() {
        let minutes: Vec<u64> =
            (0..12).map(|times| learner_backoff(times).as_secs() / 60).collect();
        assert_eq!(minutes, [0, 0, 0, 1, 2, 4, 8, 16, 32, 60, 60, 60]);
        assert_eq!(learner_backoff(u32::MAX), learner_backoff(9));
    }
}
