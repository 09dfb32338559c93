//! Founding and joining: the two tasks that make this node part of a cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;
use weft_host::collections::CollectTree;
use weft_proto::frame::{Frame, FrameError};
use weft_proto::id::NodeId;
use weft_proto::ledger::{Op, Outcome, Refusal, list};
use weft_proto::wire::v1::{FoundingAsk, FoundingState, LedgerHead};

use super::core::{Core, Running};
use super::error::ConsensusError;
use super::founding::{Answer, SETTLE, Step, abridged, decide, receive};
use super::obstacles::{Obstacle, Round};
use super::store::Seated;
use super::sync::UNKNOWN;
use weft_host::machine;
use weft_mesh::net::MeshView;

/// Pause between two rounds of questions.
const ROUND: Duration = Duration::from_millis(400);
/// Pause between two questions of a founder that no leader talks to.
const LATE: Duration = Duration::from_secs(3);
/// Patience for one question.
const ASK: Duration = Duration::from_secs(1);
/// How much later each further founding seat calls for a vote of its own:
/// candidates that start together split the votes, and a split costs a whole
/// election timeout.
const STAGGER: Duration = Duration::from_millis(700);
/// Members asked in one round, founding seats first.
const ASKED: usize = 64;
/// The same for a node that founds nothing. A hundred nodes that start at once would else all connect to
/// each other, and on slow machines none of the handshakes would end in time.
const ASKED_WITHOUT_SEAT: usize = 16;
/// Patience for the own `Join`.
const JOIN: Duration = Duration::from_secs(10);
/// How long a node that was removed stays away: the first time, the second, and from then on.
/// Whoever removes one that lives, and should go, has time to stop it. But never longer than half
/// of `QUARANTINE`: its pods' addresses are not to be given to others before it is back.
const AWAY: [Duration; 3] = [Duration::ZERO, Duration::from_secs(60), Duration::from_secs(300)];
/// After so long as a member, earlier removals do not count.
const SETTLED: Duration = Duration::from_secs(3600);

/// Runs until this node has a seat, or follows a cluster.
pub(crate) async fn found(core: Arc<Core>) {
    match core.stored_seat().await {
        Ok(Some(seated)) => {
            let resumed = async {
                let running = core.start_engine(seated).await?;
                // Stopped between taking the seat and initialising it.
                if core.founding.plan.mine == Some(seated.raft_id)
                    && core.founding.plan.id == seated.founding
                {
                    core.initialise_log(&running).await?;
                }
                Ok::<(), ConsensusError>(())
            };
            core.set_founding_waits(resumed.await.err().map(|e| Obstacle::only(e.to_string())));
            return completed(core).await;
        }
        Ok(None) => {}
        Err(e) => return core.set_founding_waits(Some(Obstacle::only(e.to_string()))),
    }
    let start = Instant::now();
    let mut published = None;
    while core.running().is_none() && core.following.replica.head().cluster.is_none() {
        let (answers, step) = match core.ask_all().await {
            Ok(answers) => {
                let (met, peers) = (core.net.member_met(), core.net.peers_found());
                let round = Round {
                    me: core.net.me(),
                    name: &core.config.name,
                    answers: &answers,
                    settled: start.elapsed() >= SETTLE,
                    met: met.as_deref(),
                    peers: &peers,
                };
                let step = decide(&core.founding.plan, &round);
                (answers, step)
            }
            Err(e) => (Vec::new(), Step::Wait(cannot_ask(&e))),
        };
        // A node that follows claims no founding seat.
        let claim = core.founding.plan.mine.filter(|_| step != Step::Follow);
        if published != Some(claim) {
            published = Some(claim);
            core.publish_seat(claim);
        }
        match step {
            Step::Initialise { bind } => match core.initialise(bind).await {
                Ok(()) => core.set_founding_waits(None),
                Err(e) => core.set_founding_waits(Some(Obstacle::only(e.to_string()))),
            },
            Step::Follow => {
                let why = "a cluster exists: fetching its ledger";
                core.set_founding_waits(Some(Obstacle::only(why)));
                for answer in answers.iter().filter(|a| a.state.cluster.is_some()) {
                    let head = LedgerHead { cluster: answer.state.cluster, index: UNKNOWN };
                    // A full queue is fine: the next round offers it again.
                    let _full = core.following.heads.try_send((answer.node, head));
                }
            }
            Step::Wait(why) => core.set_founding_waits(Some(why)),
        }
        tokio::select! {
            () = core.stopped() => return,
            () = tokio::time::sleep(ROUND) => {}
        }
    }
    if core.running().is_none() {
        core.publish_seat(None);
    }
    core.set_founding_waits(None);
    completed(core).await;
}

/// Until the engine has brought the first entries: whoever was away while the
/// others completed the founding may have lost its seat to another since, and
/// no leader will ever talk to it. It follows them then.
async fn completed(core: Arc<Core>) {
    while let Some(running) =
        core.running().filter(|_| core.following.replica.head().cluster.is_none())
    {
        tokio::select! {
            () = core.stopped() => return,
            () = tokio::time::sleep(LATE) => {}
        }
        if running.is_led() {
            continue;
        }
        let answers = core.ask_all().await.unwrap_or_else(|e| {
            core.set_founding_waits(Some(cannot_ask(&e)));
            Vec::new()
        });
        for answer in answers {
            let FoundingState { cluster, founding, .. } = answer.state;
            if cluster.is_some() && founding == running.seated.founding {
                core.set_founded_without_us();
                // A full queue is fine: the next round offers it again.
                let head = LedgerHead { cluster, index: UNKNOWN };
                let _full = core.following.heads.try_send((answer.node, head));
            }
        }
    }
}

fn cannot_ask(e: &FrameError) -> Obstacle {
    Obstacle::only(format!("the other members cannot be asked whether there is a cluster: {e}"))
}

impl Core {
    async fn initialise(
        &self,
        bind: Vec<(weft_proto::id::RaftId, NodeId)>,
    ) -> Result<(), ConsensusError> {
        let Some(mine) = self.founding.plan.mine else { return Ok(()) };
        self.voting.seats.bind(bind).await?;
        let seated = Seated { raft_id: mine, founding: self.founding.plan.id };
        let running = self.start_engine(seated).await?;
        self.initialise_log(&running).await
    }

    async fn initialise_log(&self, running: &Running) -> Result<(), ConsensusError> {
        let engine = |e: &dyn std::fmt::Display| ConsensusError::Engine(e.to_string());
        let turn =
            self.founding.plan.seats.keys().position(|seat| Some(*seat) == self.founding.plan.mine);
        let turn = u32::try_from(turn.unwrap_or(0)).unwrap_or(0);
        let start = Instant::now();
        // An earlier seat that was elected meanwhile has brought the first entries.
        while start.elapsed() < STAGGER * turn
            && !running.engine.is_initialized().await.map_err(|e| engine(&e))?
        {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        if !running.engine.is_initialized().await.map_err(|e| engine(&e))? {
            running
                .engine
                .initialize(self.founding.plan.seats.clone())
                .await
                .map_err(|e| engine(&e))?;
        }
        Ok(())
    }

    /// Who may know of a cluster, or sit in a founding seat. A node without a seat of its own makes no
    /// connection to ask further: what members know comes to all of them.
    fn whom_to_ask(&self, view: &MeshView) -> Vec<NodeId> {
        let (me, plan) = (self.net.me(), &self.founding.plan);
        let has_seat = |node: &NodeId| {
            let claims = view.members.get(node).and_then(|member| member.record.raft_id);
            claims.is_some_and(|seat| plan.seats.contains_key(&seat))
        };
        let all = view.members.keys().copied().filter(|node| *node != me && view.is_alive(*node));
        let (mut nodes, others): (Vec<_>, Vec<_>) = all.partition(has_seat);
        if plan.mine.is_some() {
            nodes.extend(others);
            nodes.truncate(ASKED);
        } else {
            let neighbours: BTreeSet<NodeId> = self.net.neighbours().into_iter().collect_tree();
            nodes.extend(others.into_iter().filter(|node| neighbours.contains(node)));
            nodes.truncate(ASKED_WITHOUT_SEAT);
        }
        nodes
    }

    async fn ask_all(self: &Arc<Self>) -> Result<Vec<Answer>, FrameError> {
        let view = self.net.view();
        let nodes = self.whom_to_ask(&view);
        let ask = FoundingAsk {
            founding: self.founding.plan.id,
            members: abridged(&self.founding.plan.members),
        };
        let frame = Frame::new(&ask)?;
        let mut calls = JoinSet::new();
        for node in nodes {
            let (core, frame, name) = (self.clone(), frame.clone(), view.name_of(node));
            machine::spawn_in(&mut calls, async move {
                let reply = core.net.call(node, frame, ASK).await.ok()?;
                let state: FoundingState = reply.decode().ok()?;
                Some(Answer { node, name, state })
            });
        }
        let mut answers: Vec<Answer> = calls.join_all().await.into_iter().flatten().collect();
        answers.sort_by_key(|a| a.node);
        Ok(answers)
    }

    /// What this node says of the founding to `from`. Who must not sit down because of
    /// this node is not told its seat: without it, it never hears all of them.
    pub(crate) fn founding_state(&self, from: NodeId) -> FoundingState {
        let running = self.running();
        let cluster = self.following.replica.head().cluster;
        let initialised = running.is_some() && !self.voting.seats.knows(from);
        let mut raft_id = running.map(|r| r.seated.raft_id).or(self.founding.plan.mine);
        if let Some(mine) = raft_id.filter(|_| initialised && cluster.is_none()) {
            let view = self.net.view();
            let claims = view.members.get(&from).and_then(|m| m.record.raft_id);
            if let Err(why) = receive(mine, claims, |seat| self.voting.seats.get(seat)) {
                tracing::debug!(node = %view.name_of(from), "left out of the founding: {why}");
                raft_id = None;
            }
        }
        FoundingState {
            cluster,
            initialised,
            founding: self.founding.plan.id,
            members: abridged(&self.founding.plan.members),
            raft_id,
        }
    }
}

/// Why the cluster does not take this node in.
fn refused(why: &Refusal) -> Obstacle {
    let hint = match why {
        Refusal::RangeDiffers { cluster, .. } => {
            format!("set IPALLOC_RANGE to {} on this node, and restart its agent", list(cluster))
        }
        Refusal::NameTaken { name, .. } => format!(
            "set another NODE_NAME on one of the two machines that are called {name}, and restart \
             its agent; if the other one is gone, wait: this node takes its place by itself"
        ),
        _ => return Obstacle::only(why.to_string()),
    };
    Obstacle::new(why.to_string(), hint)
}

/// How often this life of the agent was removed from the cluster, lately.
#[derive(Debug, Default)]
struct Removals(usize);

impl Removals {
    /// Counts another one, after `member_for`; how long to stay away while its blocks `rest`.
    fn next(&mut self, member_for: Duration, rest: Duration) -> Duration {
        if member_for >= SETTLED {
            self.0 = 0;
        }
        let away = AWAY.get(self.0).or(AWAY.last()).copied().unwrap_or_default();
        self.0 += 1;
        away.min(rest / 2)
    }
}

/// Joins the ledger once a cluster is known, and again whenever it was removed.
pub(crate) async fn join(core: Arc<Core>) {
    let me = core.net.me();
    let mut ledger = core.following.replica.subscribe();
    let mut removals = Removals::default();
    loop {
        tokio::select! {
            () = core.stopped() => return,
            known = ledger.wait_for(|ledger| ledger.cluster().is_some()) => {
                if known.is_err() { return }
            }
        }
        if !join_once(&core).await {
            return;
        }
        let since = Instant::now();
        tokio::select! {
            () = core.stopped() => return,
            gone = ledger.wait_for(|ledger| ledger.member(me).is_none()) => {
                if gone.is_err() { return }
            }
        }
        tracing::warn!(
            "this node was removed from the cluster: its blocks are gone, pods with addresses of them must restart; joining as a new member"
        );
        let rest = Duration::from_millis(core.following.replica.ledger().quarantine_ms());
        let away = removals.next(since.elapsed(), rest);
        if !away.is_zero() {
            core.set_join_waits(Some(Obstacle::new(
                format!(
                    "this node was removed from the cluster again: it joins within {} min, or when its agent is restarted",
                    away.as_secs().div_ceil(60).max(1)
                ),
                "if the node is to go, stop its agent; if not, wait, or restart the agent",
            )));
            tokio::select! {
                () = core.stopped() => return,
                () = tokio::time::sleep(away) => core.set_join_waits(None),
            }
        }
    }
}

/// Tries until it is in; false when the agent stops.
async fn join_once(core: &Arc<Core>) -> bool {
    let request = core.next_request();
    let mut request = Some(request);
    loop {
        let (ledger, node) = (core.following.replica.ledger(), core.net.me());
        // What is configured counts when the cluster is founded, and may be another value since:
        // of a member it is not asked.
        let ranges = match ledger.member(node) {
            Some(_) => ledger.ranges().to_vec(),
            None => core.config.ranges.clone(),
        };
        let op = Op::Join { node, name: core.config.name.clone(), ranges, replace: false };
        let id = request.unwrap_or_else(|| core.next_request());
        let pause = match core.propose(id, op, JOIN).await {
            Ok((_, Outcome::Joined { .. })) => {
                core.set_join_waits(None);
                return true;
            }
            Ok((_, Outcome::Refused(refusal))) => {
                core.set_join_waits(Some(refused(&refusal)));
                // A refusal is final for that request; conditions may change.
                request = None;
                Duration::from_secs(5)
            }
            Ok((_, other)) => {
                let why = format!("unexpected answer to Join: {other:?}");
                core.set_join_waits(Some(Obstacle::only(why)));
                request = None;
                Duration::from_secs(5)
            }
            Err(e) => {
                tracing::debug!("join: {e}");
                Duration::from_secs(1)
            }
        };
        tokio::select! {
            () = core.stopped() => return false,
            () = tokio::time::sleep(pause) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_is_removed_again_and_again_stays_away_longer() {
        let mut removals = Removals::default();
        let soon = SETTLED / 2;
        let rest = Duration::from_secs(600);
        let all = [soon, soon, soon, soon, SETTLED, soon];
        let all = all.map(|for_| removals.next(for_, rest).as_secs());
        assert_eq!(all, [0, 60, 300, 300, 0, 60]);
        let away = removals.next(soon, rest / 10);
        assert_eq!(away.as_secs(), 30, "it is back before others get its addresses");
    }
}
