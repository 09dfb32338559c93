//! The two tasks that make this node part of a cluster: bootstrapping and joining.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;
use weft_proto::frame::{Frame, FrameError};
use weft_proto::id::NodeId;
use weft_proto::ledger::{Op, Outcome, Rejection, format_ranges};
use weft_proto::wire::v1::{BootstrapQuery, BootstrapState, LedgerHead};

use super::bootstrap::{PeerResponse, check_seat_claim, truncate_members};
use super::bootstrap_step::{STARTUP_GRACE_PERIOD, Step, next_step};
use super::core::{Core, RunningEngine};
use super::error::ConsensusError;
use super::store::{Db, SeatAssignment};
use super::sync::UNKNOWN_POSITION;
use super::wait_reasons::{QueryRound, WaitReason};
use weft_host::machine;
use weft_mesh::net::MeshView;

/// Interval at which a starting node queries its peers for their bootstrap state.
const QUERY_INTERVAL: Duration = Duration::from_millis(400);
/// Interval between the bootstrap queries of a node that has a seat (a Raft voter slot) but no
/// leader.
const LEADERLESS_QUERY_INTERVAL: Duration = Duration::from_secs(3);
/// Timeout for one bootstrap query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Additional delay for each successive initial voter before it starts a Raft election. Candidates
/// that start together split the vote, which costs a full election timeout.
const ELECTION_STAGGER_DELAY: Duration = Duration::from_millis(700);
/// Maximum number of members that are queried for their bootstrap state at a time. Nodes with a
/// bootstrap seat (an initial voter slot) come first.
const MAX_QUERIED_MEMBERS: usize = 64;
/// Maximum number of members that a node without a bootstrap seat (an initial voter slot) queries
/// for their bootstrap state at a time. Without this lower limit, 100 nodes that start together
/// would all connect to each other, and on slow machines every handshake would time out.
const MAX_QUERIED_MEMBERS_WITHOUT_SEAT: usize = 16;
/// Timeout for this node's `Join` proposal.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before an evicted node rejoins: after the first eviction, the second, and all later ones.
/// This gives an operator who evicts a live node time to stop it. The delay is capped at half of
/// `QUARANTINE`, so that the node is back before its pods' addresses can be reassigned.
const REJOIN_DELAYS: [Duration; 3] =
    [Duration::ZERO, Duration::from_secs(60), Duration::from_secs(300)];
/// Time as a member after which this node's earlier evictions no longer lengthen its delay before
/// rejoining.
const EVICTION_RESET_PERIOD: Duration = Duration::from_secs(3600);

/// Runs the cluster bootstrap until this node has a seat (a slot in the Raft membership) or follows
/// an existing cluster.
pub(crate) async fn run_bootstrap(core: Arc<Core>) {
    match core.stored_seat().await {
        Ok(Some(seated)) => {
            let resumed = async {
                // The last run may have stopped between taking the seat and the first election.
                let is_bootstrap_seat = core.bootstrap.plan.own_seat == Some(seated.raft_id)
                    && core.bootstrap.plan.id == seated.bootstrap_id;
                let running = core.start_engine(seated, is_bootstrap_seat).await?;
                if is_bootstrap_seat {
                    core.start_first_election(&running).await?;
                }
                Ok::<(), ConsensusError>(())
            };
            core.set_bootstrap_wait(
                resumed.await.err().map(|e| WaitReason::without_hint(e.to_string())),
            );
            return wait_for_bootstrap(core).await;
        }
        Ok(None) => {}
        Err(e) => return core.set_bootstrap_wait(Some(WaitReason::without_hint(e.to_string()))),
    }
    let start = Instant::now();
    let mut published = None;
    while core.running().is_none() && core.replication.replica.head().cluster.is_none() {
        let (responses, step) = match core.query_peers().await {
            Ok(responses) => {
                let (seen_member, peers) =
                    (core.net.recent_cluster_member(), core.net.target_results());
                let round = QueryRound {
                    me: core.net.me(),
                    name: &core.config.name,
                    responses: &responses,
                    grace_expired: start.elapsed() >= STARTUP_GRACE_PERIOD,
                    seen_member: seen_member.as_deref(),
                    peers: &peers,
                };
                let step = next_step(&core.bootstrap.plan, &round);
                (responses, step)
            }
            Err(e) => (Vec::new(), Step::Wait(query_failure(&e))),
        };
        // A node that follows an existing cluster claims no bootstrap seat.
        let claim = core.bootstrap.plan.own_seat.filter(|_| step != Step::Follow);
        if published != Some(claim) {
            published = Some(claim);
            core.publish_seat(claim);
        }
        match step {
            Step::Initialize { bind } => match core.initialize(bind).await {
                Ok(()) => core.set_bootstrap_wait(None),
                Err(e) => core.set_bootstrap_wait(Some(WaitReason::without_hint(e.to_string()))),
            },
            Step::Follow => {
                let why = "a cluster exists: fetching its ledger";
                core.set_bootstrap_wait(Some(WaitReason::without_hint(why)));
                for response in responses.iter().filter(|a| a.state.cluster.is_some()) {
                    let head =
                        LedgerHead { cluster: response.state.cluster, index: UNKNOWN_POSITION };
                    // A full queue is harmless: the next round sends the head again.
                    let _full = core.replication.heads.try_send((response.node, head));
                }
            }
            Step::Wait(why) => core.set_bootstrap_wait(Some(why)),
        }
        tokio::select! {
            () = core.stopped() => return,
            () = tokio::time::sleep(QUERY_INTERVAL) => {}
        }
    }
    if core.running().is_none() {
        core.publish_seat(None);
    }
    core.set_bootstrap_wait(None);
    wait_for_bootstrap(core).await;
}

/// Waits until the Raft engine delivers the first ledger entries. A node that was down while the
/// others completed the bootstrap may have been dropped from the Raft membership since, so that no
/// leader will ever contact it. In that case it follows the others.
async fn wait_for_bootstrap(core: Arc<Core>) {
    while let Some(running) =
        core.running().filter(|_| core.replication.replica.head().cluster.is_none())
    {
        tokio::select! {
            () = core.stopped() => return,
            () = tokio::time::sleep(LEADERLESS_QUERY_INTERVAL) => {}
        }
        if running.has_live_leader() {
            continue;
        }
        let responses = core.query_peers().await.unwrap_or_else(|e| {
            core.set_bootstrap_wait(Some(query_failure(&e)));
            Vec::new()
        });
        for response in responses {
            let BootstrapState { cluster, bootstrap_id, .. } = response.state;
            if cluster.is_some() && bootstrap_id == running.seated.bootstrap_id {
                core.set_bootstrapped_by_peers();
                // A full queue is harmless: the next round sends the head again.
                let head = LedgerHead { cluster, index: UNKNOWN_POSITION };
                let _full = core.replication.heads.try_send((response.node, head));
            }
        }
    }
}

fn query_failure(e: &FrameError) -> WaitReason {
    WaitReason::without_hint(format!("cannot query the other members for an existing cluster: {e}"))
}

impl Core {
    async fn initialize(
        &self,
        bind: Vec<(weft_proto::id::RaftId, NodeId)>,
    ) -> Result<(), ConsensusError> {
        let Some(mine) = self.bootstrap.plan.own_seat else { return Ok(()) };
        self.voting.seats.bind(bind).await?;
        let seated = SeatAssignment { raft_id: mine, bootstrap_id: self.bootstrap.plan.id };
        let running = self.start_engine(seated, true).await?;
        self.start_first_election(&running).await
    }

    /// Starts an election when it is this seat's turn, unless this node has voted by then.
    async fn start_first_election(&self, running: &RunningEngine) -> Result<(), ConsensusError> {
        let turn = self
            .bootstrap
            .plan
            .seats
            .keys()
            .position(|seat| Some(*seat) == self.bootstrap.plan.own_seat);
        let turn = u32::try_from(turn.unwrap_or(0)).unwrap_or(0);
        let start = Instant::now();
        while self.db.run(Db::vote).await?.is_none() {
            if start.elapsed() >= ELECTION_STAGGER_DELAY * turn {
                let result = running.engine.trigger().elect().await;
                return result.map_err(|e| ConsensusError::Engine(e.to_string()));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }

    /// Returns the nodes to send bootstrap queries to: those that may know of a cluster or hold a
    /// bootstrap seat (an initial voter slot). Apart from seat holders, a node without a seat
    /// queries only peers that it is already connected to: what one member knows reaches all of
    /// them.
    fn query_targets(&self, view: &MeshView) -> Vec<NodeId> {
        let (me, plan) = (self.net.me(), &self.bootstrap.plan);
        let has_seat = |node: &NodeId| {
            let claims = view.members.get(node).and_then(|member| member.record.raft_id);
            claims.is_some_and(|seat| plan.seats.contains_key(&seat))
        };
        let all = view.members.keys().copied().filter(|node| *node != me && view.is_alive(*node));
        let (mut nodes, others): (Vec<_>, Vec<_>) = all.partition(has_seat);
        if plan.own_seat.is_some() {
            nodes.extend(others);
            nodes.truncate(MAX_QUERIED_MEMBERS);
        } else {
            let neighbors: BTreeSet<NodeId> = self.net.neighbors().into_iter().collect();
            nodes.extend(others.into_iter().filter(|node| neighbors.contains(node)));
            nodes.truncate(MAX_QUERIED_MEMBERS_WITHOUT_SEAT);
        }
        nodes
    }

    async fn query_peers(self: &Arc<Self>) -> Result<Vec<PeerResponse>, FrameError> {
        let view = self.net.view();
        let nodes = self.query_targets(&view);
        let query = BootstrapQuery {
            bootstrap_id: self.bootstrap.plan.id,
            members: truncate_members(&self.bootstrap.plan.members),
        };
        let frame = Frame::new(&query)?;
        let mut calls = JoinSet::new();
        for node in nodes {
            let (core, frame, name) = (self.clone(), frame.clone(), view.name_of(node));
            machine::spawn_in(&mut calls, async move {
                let reply = core.net.call(node, frame, QUERY_TIMEOUT).await.ok()?;
                let state: BootstrapState = reply.decode().ok()?;
                Some(PeerResponse { node, name, state })
            });
        }
        let mut responses: Vec<PeerResponse> =
            calls.join_all().await.into_iter().flatten().collect();
        responses.sort_by_key(|a| a.node);
        Ok(responses)
    }

    /// Returns this node's bootstrap state, as reported to `from`. This node's Raft seat is
    /// withheld if this node knows that `from` must not take the seat that it claims. Then `from`
    /// never gets a response from every seat.
    pub(crate) fn bootstrap_state(&self, from: NodeId) -> BootstrapState {
        let running = self.running();
        let cluster = self.replication.replica.head().cluster;
        let initialized = running.is_some() && !self.voting.seats.is_bound(from);
        let mut raft_id = running.map(|r| r.seated.raft_id).or(self.bootstrap.plan.own_seat);
        if let Some(mine) = raft_id.filter(|_| initialized && cluster.is_none()) {
            let view = self.net.view();
            let claims = view.members.get(&from).and_then(|m| m.record.raft_id);
            if let Err(why) = check_seat_claim(mine, claims, |seat| self.voting.seats.get(seat)) {
                tracing::debug!(node = %view.name_of(from), "excluded from the bootstrap: {why}");
                raft_id = None;
            }
        }
        BootstrapState {
            cluster,
            initialized,
            bootstrap_id: self.bootstrap.plan.id,
            members: truncate_members(&self.bootstrap.plan.members),
            raft_id,
        }
    }
}

/// Explains why the cluster rejected this node's `Join`.
fn explain_rejection(why: &Rejection) -> WaitReason {
    let hint = match why {
        Rejection::RangeDiffers { cluster, .. } => {
            format!(
                "set IPALLOC_RANGE to {} on this node, and restart its agent",
                format_ranges(cluster)
            )
        }
        Rejection::NameTaken { name, .. } => format!(
            "set a different NODE_NAME on one of the two machines named {name}, and restart its \
             agent; if the other machine is gone, wait: this node replaces it automatically"
        ),
        _ => return WaitReason::without_hint(why.to_string()),
    };
    WaitReason::new(why.to_string(), hint)
}

/// Number of times that this node was recently evicted from the cluster, since the agent started.
#[derive(Debug, Default)]
struct Evictions(usize);

impl Evictions {
    /// Counts an eviction after `member_for` as a member, and returns the delay before rejoining.
    fn next_delay(&mut self, member_for: Duration, quarantine: Duration) -> Duration {
        if member_for >= EVICTION_RESET_PERIOD {
            self.0 = 0;
        }
        let delay = REJOIN_DELAYS.get(self.0).or(REJOIN_DELAYS.last()).copied().unwrap_or_default();
        self.0 += 1;
        delay.min(quarantine / 2)
    }
}

/// Joins the ledger once a cluster is known, and rejoins after every eviction.
pub(crate) async fn join(core: Arc<Core>) {
    let me = core.net.me();
    let mut ledger = core.replication.replica.subscribe();
    let mut evictions = Evictions::default();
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
            "this node was removed from the cluster: it has lost its blocks, and pods with \
             addresses from them must restart; joining as a new member"
        );
        let quarantine = Duration::from_millis(core.replication.replica.ledger().quarantine_ms());
        let delay = evictions.next_delay(since.elapsed(), quarantine);
        if !delay.is_zero() {
            core.set_join_wait(Some(WaitReason::new(
                format!(
                    "this node was removed from the cluster again: it rejoins within {} min, or \
                     when its agent is restarted",
                    delay.as_secs().div_ceil(60).max(1)
                ),
                "if the node should leave, stop its agent; otherwise wait, or restart the agent",
            )));
            tokio::select! {
                () = core.stopped() => return,
                () = tokio::time::sleep(delay) => core.set_join_wait(None),
            }
        }
    }
}

/// Retries `Join` until it succeeds. Returns false if the agent stops first.
async fn join_once(core: &Arc<Core>) -> bool {
    let request = core.next_request();
    let mut request = Some(request);
    loop {
        let (ledger, node) = (core.replication.replica.ledger(), core.net.me());
        // The configured ranges matter at bootstrap and may have changed since, so they are not
        // checked for a node that is already a member.
        let ranges = match ledger.member(node) {
            Some(_) => ledger.ranges().to_vec(),
            None => core.config.ranges.clone(),
        };
        let op = Op::Join { node, name: core.config.name.clone(), ranges, replace: false };
        let id = request.unwrap_or_else(|| core.next_request());
        let delay = match core.propose(id, op, JOIN_TIMEOUT).await {
            Ok((_, Outcome::Joined { .. })) => {
                core.set_join_wait(None);
                return true;
            }
            Ok((_, Outcome::Rejected(refusal))) => {
                core.set_join_wait(Some(explain_rejection(&refusal)));
                // A rejection is final for that request ID, but its cause may go away.
                request = None;
                Duration::from_secs(5)
            }
            Ok((_, other)) => {
                let why = format!("unexpected response to Join: {other:?}");
                core.set_join_wait(Some(WaitReason::without_hint(why)));
                request = None;
                Duration::from_secs(5)
            }
            Err(e) => {
                tracing::debug!("join: {e}");
                // Clear an earlier rejection, which would hide a lost quorum in the status.
                core.set_join_wait(None);
                Duration::from_secs(1)
            }
        };
        tokio::select! {
            () = core.stopped() => return false,
            () = tokio::time::sleep(delay) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejoin_delay_grows_with_repeated_evictions() {
        let mut evictions = Evictions::default();
        let short_period = EVICTION_RESET_PERIOD / 2;
        let quarantine = Duration::from_secs(600);
        let all = [
            short_period,
            short_period,
            short_period,
            short_period,
            EVICTION_RESET_PERIOD,
            short_period,
        ];
        let all = all.map(|for_| evictions.next_delay(for_, quarantine).as_secs());
        assert_eq!(all, [0, 60, 300, 300, 0, 60]);
        let delay = evictions.next_delay(short_period, quarantine / 10);
        assert_eq!(delay.as_secs(), 30, "the node must rejoin before its addresses are reassigned");
    }
}
