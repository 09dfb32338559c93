//! Rebuilds the quorum automatically when the machines of most voters are permanently gone. The
//! rules are in [`weft_kube::recovery`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use weft_cluster::consensus::RECOVERY_JUMP;
use weft_health::{PEER_GRACE_PERIOD, why_recovery_is_unsafe};
use weft_host::aligned_timer;
use weft_host::text::join_first;
use weft_kube::KubeError;
use weft_kube::bootstrap::Record;
use weft_kube::departed::Member;
use weft_kube::record::VersionedRecord;
use weft_kube::recovery::{
    self, QuorumAssessment, RecoveryCandidate, RecoveryRecord, RecoveryStep, Survivor,
    assess_quorum, reconcile_as_leader,
};
use weft_mesh::net::PeerNet;
use weft_proto::id::NodeId;
use weft_proto::ledger::Op;

use crate::context::KubeContext;
use crate::handles::Controller;

/// Interval between checks of the consensus status.
const QUORUM_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between reads of the cluster record while there is no quorum, or while an unresponsive
/// member may believe that there is none.
const FAST_QUERY_INTERVAL: Duration = Duration::from_secs(3);
/// Interval between lists of all Nodes while they do not lead to a recovery.
const NODE_LIST_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between reads of the cluster record while the cluster is healthy.
const IDLE_QUERY_INTERVAL: Duration = Duration::from_secs(60);
/// How long the quorum must be lost before recovery starts. Usually it is only a leader election.
const NO_QUORUM_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// Delay between the attempts of successive surviving nodes to rebuild a lost quorum. They take
/// turns because the first may run a version without automatic recovery.
const STAGGER_DELAY: Duration = Duration::from_secs(10);
/// Maximum number of unresponsive members that are probed through the tunnel.
const MAX_TUNNEL_PROBES: usize = 64;
/// Maximum number of members named in a hint.
const MAX_LISTED_MEMBERS: usize = 5;

/// The state of automatic quorum recovery that is kept between polls.
#[derive(Default)]
struct State {
    survivor: Survivor,
    /// When the quorum was lost.
    no_quorum_since: Option<Instant>,
    /// When the API server was last queried.
    queried_at: Option<Instant>,
    /// The voters in the cluster record, as far as this leader knows.
    recorded_voters: BTreeSet<NodeId>,
    /// A more specific hint, based on data from the API server.
    advice: Option<String>,
    /// True if the last list of all Nodes showed an unresponsive node whose Node still exists.
    waiting_for_peers: bool,
}

impl State {
    fn is_due(&self, interval: Duration) -> bool {
        self.queried_at.is_none_or(|at| at.elapsed() >= interval)
    }
}

/// Rebuilds the quorum when the machines of most voters are permanently gone. Runs forever. With a
/// static peer list there is no cluster record, and so no automatic recovery.
pub(crate) async fn run(controller: &Arc<Controller>, ctx: &KubeContext) {
    if ctx.static_peers {
        return std::future::pending().await;
    }
    let mut state = State::default();
    loop {
        aligned_timer::wait_at_most(QUORUM_POLL_INTERVAL).await;
        if ctx.is_unconfirmed() || !controller.consensus.has_joined() {
            controller.consensus.set_quorum_hint(None);
            state = State::default();
            continue;
        }
        let status = controller.consensus.status();
        let result = if status.quorum {
            controller.consensus.set_quorum_hint(None);
            (state.survivor, state.no_quorum_since, state.advice) = Default::default();
            if status.role == "leader" {
                publish_voters(controller, ctx, &mut state).await
            } else {
                Ok(())
            }
        } else {
            let unresponsive = status.voters.into_iter().filter(|voter| !voter.alive);
            let unresponsive: Vec<String> =
                unresponsive.map(|voter| voter.name.unwrap_or(voter.seat)).collect();
            let default_hint = quorum_hint(
                &unresponsive,
                why_recovery_is_unsafe(&controller.mesh.rejections()).is_some(),
            );
            let result = try_recover(controller, ctx, &mut state).await;
            controller.consensus.set_quorum_hint(state.advice.clone().or(default_hint));
            result
        };
        if let Err(e) = result {
            tracing::debug!("cannot sync the voters in the cluster record: {e}");
        }
    }
}

/// Returns advice for the operator on restoring the Raft quorum while these voters are
/// unresponsive. Returns `None` if peers reject this node (`rejected`), because those peers may be
/// the voters.
fn quorum_hint(unresponsive: &[String], rejected: bool) -> Option<String> {
    if unresponsive.is_empty() || rejected {
        return None;
    }
    let all = join_first(unresponsive.iter(), MAX_LISTED_MEMBERS);
    Some(format!(
        "bring {all} back, and allow traffic on the mesh port (MESH_PORT, UDP). If their \
         machines are permanently gone, delete their Nodes: `kubectl delete node {}`. The \
         remaining nodes then rebuild the quorum within a minute; if they do not, `agent \
         recover` shows what to do",
        unresponsive.join(" ")
    ))
}

/// As the leader of a quorum, writes the current voters to the ConfigMap `weft`, and revokes any
/// node's claim there to rebuild the quorum.
async fn publish_voters(
    controller: &Controller,
    ctx: &KubeContext,
    state: &mut State,
) -> Result<(), KubeError> {
    let members = controller.members();
    let voters = voters(controller, ctx);
    let any_unresponsive = members.values().any(|member| !member.alive);
    let interval = if any_unresponsive { FAST_QUERY_INTERVAL } else { IDLE_QUERY_INTERVAL };
    if voters == state.recorded_voters && !state.is_due(interval) {
        return Ok(());
    }
    state.queried_at = Some(Instant::now());
    let Some(seen) = ctx.kube.record().await? else { return Ok(()) };
    if !is_own_cluster(controller, &seen.record) {
        return Ok(());
    }
    if let Some(claim) = seen.record.votes.claim {
        let by = controller.consensus.ledger().name_of(claim.by);
        tracing::warn!(
            by,
            "rejected a node's claim to recover the cluster: the cluster still has a quorum"
        );
    }
    let Some(votes) = reconcile_as_leader(&seen.record.votes, &voters) else {
        state.recorded_voters = voters;
        return Ok(());
    };
    if write(ctx, &seen.version, &seen.record, votes).await? {
        state.recorded_voters = voters;
    }
    Ok(())
}

/// Returns the Raft voters if each of them has or had a Node, and an empty set otherwise.
fn voters(controller: &Controller, ctx: &KubeContext) -> BTreeSet<NodeId> {
    let Some(peers) = controller.consensus.other_voters() else { return BTreeSet::new() };
    let voters: BTreeSet<NodeId> = peers.into_iter().chain([controller.me]).collect();
    let tracker = ctx.departures();
    if voters.is_subset(tracker.had_node()) { voters } else { BTreeSet::new() }
}

fn is_own_cluster(controller: &Controller, record: &Record) -> bool {
    record.bootstrapped
        && record.cluster.is_some()
        && record.cluster == controller.consensus.ledger().cluster()
}

/// Writes the quorum recovery state (`votes`) to the cluster record, the ConfigMap `weft`. Returns
/// false if the record was modified concurrently.
async fn write(
    ctx: &KubeContext,
    version: &str,
    record: &Record,
    votes: RecoveryRecord,
) -> Result<bool, KubeError> {
    let renewals = record.renewals.saturating_add(1);
    let record = Record { votes, renewals, ..record.clone() };
    Ok(ctx.kube.replace_record(version, &record).await?.is_some())
}

/// Runs one step of the recovery protocol while there is no quorum.
async fn try_recover(
    controller: &Arc<Controller>,
    ctx: &KubeContext,
    state: &mut State,
) -> Result<(), KubeError> {
    let since = *state.no_quorum_since.get_or_insert_with(Instant::now);
    let warmed_up = controller.started.elapsed() >= PEER_GRACE_PERIOD;
    let interval = if state.waiting_for_peers { NODE_LIST_INTERVAL } else { FAST_QUERY_INTERVAL };
    if !warmed_up
        || since.elapsed() < NO_QUORUM_GRACE_PERIOD + stagger_delay(controller)
        || !state.is_due(interval)
    {
        return Ok(());
    }
    state.queried_at = Some(Instant::now());
    readmit_connected_nodes(controller);
    let ours = |seen: Option<VersionedRecord>| {
        seen.filter(|seen| is_own_cluster(controller, &seen.record))
    };
    let Some(seen) = ours(ctx.kube.record().await?) else { return Ok(()) };
    if let Some(at) = state.survivor.granted_position(&seen.record.votes, Instant::now()) {
        state.survivor = Survivor::default();
        recover(controller, at).await;
        return Ok(());
    }
    if !is_quorum_lost(controller, ctx, &seen.record.votes, state).await? {
        state.survivor = Survivor::default();
        return Ok(());
    }
    state.advice = Some(
        "wait: according to the API server, most voters are permanently gone; the remaining \
         nodes will rebuild the quorum within a minute"
            .to_owned(),
    );
    let head = controller.consensus.ledger().head().index;
    let me = RecoveryCandidate { id: controller.me, head, position_gap: RECOVERY_JUMP };
    let view = controller.mesh.view();
    let votes = &seen.record.votes;
    let next = match state.survivor.next_step(votes, me, |n| view.is_alive(n), Instant::now()) {
        RecoveryStep::Write(next) => next,
        RecoveryStep::Wait => return Ok(()),
        RecoveryStep::Recover(at) => {
            recover(controller, at).await;
            return Ok(());
        }
    };
    match &next.claim {
        Some(claim) => tracing::warn!(
            position = claim.at,
            "the machines of most voters are gone: this node is about to recover the cluster"
        ),
        // The objection period is over, and this node is about to request the right to recover.
        None if can_commit(controller).await => return Ok(()),
        None => {}
    }
    let mut record = seen.record.clone();
    if next.claim.is_none() {
        // Only voters watch Nodes. The next leader may never have seen the lost voters' Nodes and
        // would never evict them, and non-voters would count them as voters forever.
        record.leaving.extend(votes.voters.iter().filter(|node| !view.is_alive(**node)));
    }
    // The write has no effect if the record has changed since it was read.
    let now = Instant::now();
    if write(ctx, &seen.version, &record, next.clone()).await? {
        state.survivor.record_write(&next, me, now);
        if let Some(at) = state.survivor.granted_position(&next, Instant::now()) {
            state.survivor = Survivor::default();
            recover(controller, at).await;
        }
    }
    Ok(())
}

/// Makes live nodes that this node evicted visible in the mesh again. They are otherwise hidden
/// until they rejoin, which needs a quorum, so recovery would wait for them forever.
fn readmit_connected_nodes(controller: &Controller) {
    for node in controller.mesh.neighbors() {
        controller.mesh.readmit(node);
    }
}

async fn recover(controller: &Controller, at: u64) {
    match controller.consensus.recover_at(at).await {
        Ok(at) => tracing::warn!(position = at, "recovered the cluster without the lost voters"),
        Err(e) => tracing::warn!("this node cannot recover the cluster: {e}"),
    }
}

/// Returns how long this node waits before it tries to rebuild the quorum, so that live members
/// that joined earlier can go first.
fn stagger_delay(controller: &Controller) -> Duration {
    let (ledger, view) = (controller.consensus.ledger(), controller.mesh.view());
    let age = |node| ledger.member(node).map(|member| member.joined_at);
    let own = age(controller.me);
    let before = ledger.members().filter(|(node, member)| {
        Some(member.joined_at) < own && view.is_alive(*node) && !view.is_external(*node)
    });
    STAGGER_DELAY * u32::try_from(before.count()).unwrap_or(u32::MAX).min(1 << 16)
}

/// Returns true if every unresponsive node is permanently gone, and they include most voters.
async fn is_quorum_lost(
    controller: &Controller,
    ctx: &KubeContext,
    votes: &RecoveryRecord,
    state: &mut State,
) -> Result<bool, KubeError> {
    (state.advice, state.waiting_for_peers) = (None, false);
    let has_quorum = controller.consensus.is_majority_reachable();
    if votes.voters.is_empty()
        || has_quorum
        || why_recovery_is_unsafe(&controller.mesh.rejections()).is_some()
    {
        return Ok(false);
    }
    let members = controller.members();
    let unresponsive: BTreeMap<NodeId, &Member> = members
        .iter()
        .filter(|(_, member)| !member.alive)
        .map(|(n, member)| (*n, member))
        .collect();
    // Query a few Nodes first, before listing what may be thousands.
    let voters = unresponsive.iter().filter(|(node, _)| votes.voters.contains(node));
    for (_, voter) in voters {
        if ctx.kube.node_exists(&voter.name).await? {
            return Ok(false);
        }
    }
    let Some(cluster) = controller.consensus.ledger().cluster() else { return Ok(false) };
    let nodes = ctx.kube.node_memberships(cluster).await?;
    let view = controller.mesh.view();
    let alive = view.members.iter().filter(|(node, _)| view.is_alive(**node));
    let seen = recovery::SurvivorView {
        own: ctx.kube.node_name(),
        has_quorum,
        members: &members,
        alive: &alive.map(|(_, member)| member.record.name.as_str()).collect(),
        nodes: &nodes,
    };
    match assess_quorum(votes, seen) {
        QuorumAssessment::Lost => {}
        assessment => {
            if let QuorumAssessment::Unresponsive(names) = assessment {
                state.advice = quorum_hint(&names.into_iter().collect::<Vec<_>>(), false);
                state.waiting_for_peers = true;
            }
            return Ok(false);
        }
    }
    let replies = unresponsive
        .keys()
        .take(MAX_TUNNEL_PROBES)
        .map(|node| controller.probes.tunnel_answers(*node));
    let any_alive = join_all(replies).await.contains(&Some(true));
    if any_alive {
        tracing::debug!("an unresponsive member still responds through the tunnel");
    }
    Ok(!any_alive)
}

/// Returns true if the voters can still commit a no-op, which means that this node was wrong to
/// consider them lost.
async fn can_commit(controller: &Controller) -> bool {
    let no_op = Op::no_op(controller.me);
    controller.consensus.propose(no_op, Duration::from_secs(4)).await.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hint_names_the_missing_voters_and_how_to_delete_them() {
        let names = ["n3", "n4"].map(str::to_owned);
        let hint = quorum_hint(&names, false).unwrap();
        assert!(hint.starts_with("bring n3, n4 back"), "{hint}");
        assert!(hint.contains("`kubectl delete node n3 n4`"), "{hint}");
        // A live peer rejects this node, and may be one of the voters.
        assert_eq!((quorum_hint(&names, true), quorum_hint(&[], false)), (None, None));
    }
}
