//! What the leader does by itself: found the ledger, keep the voters right.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::ChangeMembers;
use rand::Rng;
use tokio::time::Instant;
use weft_host::collections::CollectTree;
use weft_proto::id::{ClusterId, NodeId, RaftId};
use weft_proto::ledger::{Op, Outcome, Refusal};

use super::core::{Core, Running};
use super::obstacles::Obstacle;
use super::types::{Seat, seat_of_node};
use super::voters::{Change, Joined, Patience, SeatView, Situation, Stay, candidates, next_change};
use weft_host::lock;
use weft_host::merge_join::merge_join;
use weft_host::rate_limit::LogSampler;
use weft_mesh::net::{Liveness, Member};

const TICK: Duration = Duration::from_millis(500);
/// Longest wait for one membership change.
const CHANGE: Duration = Duration::from_secs(10);
/// A leader that a majority has answered within this has one.
const FOLLOWED: Duration = Duration::from_secs(2);
/// A learner this close to the end of the log may become a voter.
const CLOSE: u64 = 64;
/// Founding seats nobody came to are given to others after this.
const VACANT: Duration = Duration::from_secs(5);

/// What a leader remembers of the seats.
#[derive(Debug, Default)]
pub(super) struct Memory {
    /// Seats that do not answer, and since when.
    pub(super) unanswered: BTreeMap<RaftId, Instant>,
    /// See [`Situation::given_up`]; and how often that was.
    pub(super) given_up: BTreeMap<NodeId, (Instant, u32)>,
    /// Since when no change has been due.
    at_rest: Option<Instant>,
}

/// How long a node rests that was given up so many times. After a few it will hardly ever take the
/// log, and each try is written to the disks of all voters.
fn rest(given_up: u32) -> Duration {
    const TRIES: u32 = 3;
    const MOST: u32 = 60;
    let minutes: u32 = given_up.checked_sub(TRIES).map_or(0, |more| 1 << more.min(6));
    Duration::from_secs(60) * minutes.min(MOST)
}

/// Runs until the agent stops.
pub(crate) async fn lead(core: Arc<Core>) {
    let mut memory = Memory::default();
    let mut told = LogSampler::default();
    let mut seat_shown = true;
    loop {
        tokio::select! {
            () = core.stopped() => return,
            () = tokio::time::sleep(TICK) => {}
        }
        let Some(running) = core.running() else { continue };
        core.compare_log(&running).await;
        // Whoever still follows a leader that was replaced would hear of nobody else. One that is
        // just elected, or starts again, must not be silent until the next look.
        let replaced = running.leads() && core.is_superseded(&running);
        running.engine.runtime_config().heartbeat(!replaced);
        let member = core.is_member(&running) || core.following.replica.head().cluster.is_none();
        if member != seat_shown {
            seat_shown = member;
            core.publish_seat(member.then_some(running.seated.raft_id));
        }
        let elects = core.may_elect(&running, member).await;
        running.engine.runtime_config().elect(elects);
        if !core.leads(&running) {
            memory = Memory::default();
            *lock(&core.electorate.situation) = None;
            continue;
        }
        if core.following.replica.head().cluster.is_none() {
            core.found_ledger(&running).await;
            continue;
        }
        // Changes are awaited here, so a joint membership was left half way by
        // a former leader or a timeout: nobody else completes it. It is not turned back: the
        // engine takes no other change before both sets have agreed on this one.
        let metrics = running.metrics();
        if let [_, .., target] =
            metrics.membership_config.membership().get_joint_config().as_slice()
        {
            core.change(&running, Change::SetVoters(target.clone()), &mut told).await;
            continue;
        }
        let Some(situation) = core.situation(&running, &mut memory) else { continue };
        let change = next_change(&situation, core.patience());
        // A learner that answers was not given up: it is not needed any more.
        if let Some(Change::RemoveLearner(id)) = &change
            && let Some(seat) = situation.seats.get(id).filter(|seat| seat.dead_for.is_some())
            && let Some(node) = seat.node
        {
            let times = memory.given_up.get(&node).map_or(0, |(_, times)| *times);
            memory.given_up.insert(node, (Instant::now(), times + 1));
        }
        *lock(&core.electorate.situation) = Some(situation);
        match change {
            None => drop(memory.at_rest.get_or_insert_with(Instant::now)),
            Some(change) => {
                memory.at_rest = None;
                core.change(&running, change, &mut told).await;
            }
        }
    }
}

impl Core {
    fn patience(&self) -> Patience {
        Patience { dead: self.config.voter_dead_after, vacant: VACANT }
    }

    /// Who votes, or could soon, if this node leads: members with a seat, and `next` others.
    pub(crate) fn electorate(&self, next: usize) -> Vec<NodeId> {
        let situation = lock(&self.electorate.situation);
        let Some(situation) = situation.as_ref() else { return Vec::new() };
        let seated = situation.seats.values().filter_map(|seat| seat.node);
        let others = candidates(situation, self.patience()).into_iter().take(next);
        seated.chain(others).collect()
    }

    async fn found_ledger(&self, running: &Running) {
        let op = Op::Found {
            cluster: ClusterId(weft_host::machine::rng().random()),
            ranges: self.config.ranges.clone(),
            quarantine_ms: u64::try_from(self.config.quarantine.as_millis()).unwrap_or(u64::MAX),
        };
        match self.write(running, self.next_request(), op, CHANGE).await {
            // By the leader before this one, as is known now.
            Ok((_, Outcome::Refused(Refusal::AlreadyFounded { .. }))) => {}
            Ok((_, Outcome::Refused(why))) => {
                let why = format!("no cluster can be founded: {why}");
                self.set_founding_waits(Some(Obstacle::new(why, "correct IPALLOC_RANGE")));
            }
            Ok((at, _)) => tracing::info!(position = at, "cluster founded"),
            Err(why) => tracing::debug!("founding entry: {why}"),
        }
    }

    pub(super) fn situation(&self, running: &Running, memory: &mut Memory) -> Option<Situation> {
        let metrics = running.metrics();
        // Without a quorum a change would only hang in the log.
        if !running.is_followed(&metrics, FOLLOWED)
            && metrics.membership_config.voter_ids().count() > 1
        {
            return None;
        }
        let view = self.net.view();
        let ledger = self.following.replica.ledger();
        let membership = metrics.membership_config.membership();
        let voters: BTreeSet<RaftId> = membership.voter_ids().collect_tree();
        let me = running.seated.raft_id;
        let Memory { unanswered, given_up, at_rest } = memory;
        // Who gets a seat again has all the time again, and who votes has taken the log.
        unanswered.retain(|id, _| membership.get_node(id).is_some());
        given_up.retain(|node, _| {
            ledger.member(*node).is_some() && !voters.contains(&seat_of_node(*node))
        });
        let mut seats = BTreeMap::new();
        for (id, seat) in membership.nodes() {
            let node =
                if *id == me { Some(self.net.me()) } else { self.voting.seats.holder(*id, seat) };
            let acked = metrics.replication.as_ref().and_then(|r| r.get(id).copied().flatten());
            // A founder that followed instead is alive, and sits nowhere: what
            // counts is that its seat has answered this leader.
            let answers = *id == me || (acked.is_some() && self.voting.seats.answers(*id));
            let gone_for = node.and_then(|node| self.gone_for(&view, node));
            let dead_for = if answers {
                unanswered.remove(id);
                // Of who was just removed the mesh knows nothing any more; it votes all the same.
                gone_for.filter(|_| node.is_some_and(|node| view.members.contains_key(&node)))
            } else {
                let silent = unanswered.entry(*id).or_insert_with(Instant::now).elapsed();
                Some(gone_for.unwrap_or_default().max(silent))
            };
            let matched = acked.map_or(0, |log| log.index);
            let caught_up = matched > 0 && matched + CLOSE >= metrics.last_log_index.unwrap_or(0);
            seats.insert(*id, SeatView { voter: voters.contains(id), node, dead_for, caught_up });
        }
        // Whoever says that it sits in one of the seats is not asked to take another.
        let sits = |member: &Member| {
            member.record.raft_id.is_some_and(|id| membership.get_node(&id).is_some())
        };
        let (leaving, stays) = (self.leaving(), self.stays());
        let rests = |node: &NodeId| {
            given_up.get(node).is_some_and(|(at, times)| at.elapsed() < rest(*times))
        };
        let told = view.members.iter().map(|(node, member)| (*node, member));
        let joined = merge_join(ledger.members(), told).filter_map(|(node, info, member)| {
            let since = info?.joined_at;
            let could = |member: &Member| member.liveness != Liveness::Dead && !sits(member);
            let free = member.is_some_and(could) && !rests(&node);
            let stay = stays.get(&node).copied().unwrap_or_default();
            let stay = if leaving.contains(&node) { Stay::Leaves } else { stay };
            Some((node, Joined { free, stay, since }))
        });
        let applied = metrics.membership_config.log_id().as_ref() <= metrics.last_applied.as_ref();
        Some(Situation {
            me,
            joined: joined.collect_tree(),
            seats,
            changing: membership.get_joint_config().len() > 1 || !applied,
            given_up: given_up.iter().map(|(node, (at, _))| (*node, *at)).collect_tree(),
            at_rest: at_rest.map_or(Duration::ZERO, |since| since.elapsed()),
        })
    }

    /// `told`: what the log has said of changes. One that has lost its majority half way is tried
    /// twice a second.
    async fn change(&self, running: &Running, change: Change, told: &mut LogSampler) {
        let times = told.add(1, Instant::now().into_std());
        if let Some(times) = times {
            tracing::info!(times, ?change, "voters change");
        }
        let view = self.net.view();
        let work = async {
            match change {
                Change::AddLearner(node) => {
                    let seat = Seat { label: view.name_of(node), node: Some(node) };
                    running.engine.add_learner(seat_of_node(node), seat, false).await
                }
                Change::RemoveLearner(id) => {
                    let remove = ChangeMembers::RemoveNodes(BTreeSet::from([id]));
                    running.engine.change_membership(remove, false).await
                }
                Change::SetVoters(voters) => running.engine.change_membership(voters, false).await,
            }
        };
        // It takes several entries, one after another.
        let patience = CHANGE + 2 * self.db.writes().extra();
        let why = match tokio::time::timeout(patience, work).await {
            Ok(Ok(_)) => return,
            Ok(Err(e)) => e.to_string(),
            Err(_) => format!("not committed within {patience:?}"),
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
    fn who_never_takes_the_log_is_tried_ever_more_rarely() {
        let minutes: Vec<u64> = (0..12).map(|times| rest(times).as_secs() / 60).collect();
        assert_eq!(minutes, [0, 0, 0, 1, 2, 4, 8, 16, 32, 60, 60, 60]);
        assert_eq!(rest(u32::MAX), rest(9));
    }
}
