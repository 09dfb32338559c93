//! Rebuilds the quorum automatically when the machines of most voters are permanently gone. The
//! rules are in [`weft_kube::recovery`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_cluster::consensus::{LOST_LEDGER_JUMP, LostLedger, RECOVERY_JUMP};
use weft_cluster::identity::EXTENDED_VERDICT_TIMEOUT;
use weft_health::{PEER_GRACE_PERIOD, why_recovery_is_unsafe};
use weft_host::{aligned_timer, lock};
use weft_kube::KubeError;
use weft_kube::bootstrap::Record;
use weft_kube::recovery::{QuorumAssessment, RecoveryCandidate, RecoveryStep, Survivor};
use weft_mesh::net::PeerNet;
use weft_proto::api::ConsensusStatus;
use weft_proto::id::NodeId;
use weft_proto::ledger::Op;

use crate::handles::Controller;
use crate::voter_record::VoterRecord;
use crate::{lost_quorum, pod_cidr};

/// Interval between checks of the consensus status.
const QUORUM_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between queries of the API server while there is no quorum.
const QUERY_INTERVAL: Duration = Duration::from_secs(3);
/// The same interval while the queries find unresponsive nodes that are not gone.
const WAITING_QUERY_INTERVAL: Duration = Duration::from_secs(10);
/// How long the quorum must be lost before recovery starts. Usually it is only a leader election.
const NO_QUORUM_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// Delay between the attempts of successive surviving nodes to rebuild a lost quorum. They take
/// turns because the first may run a version that cannot.
const STAGGER_DELAY: Duration = Duration::from_secs(10);

/// The state that is kept between polls while there is no quorum.
struct Outage {
    since: Instant,
    survivor: Survivor,
    /// When the API server was last queried.
    queried_at: Option<Instant>,
    assessment: QuorumAssessment,
}

/// Rebuilds the quorum when the machines of most voters are permanently gone. Runs forever. With a
/// static peer list there is no cluster record, and so no automatic recovery.
pub(crate) async fn run(controller: Arc<Controller>) {
    let ctx = &*controller.context;
    if ctx.static_peers {
        return std::future::pending().await;
    }
    let (mut outage, mut voter_record) = (None, VoterRecord::default());
    loop {
        aligned_timer::wait_at_most(QUORUM_POLL_INTERVAL).await;
        let status = controller.consensus.status();
        let result = if ctx.is_unconfirmed() {
            outage = None;
            Ok(())
        } else if status.quorum {
            outage = None;
            if status.role == "leader" { voter_record.publish(&controller).await } else { Ok(()) }
        } else {
            outage.get_or_insert_with(Outage::new).try_recover(&controller).await
        };
        if let Err(e) = result {
            tracing::debug!("cannot sync the voters in the cluster record: {e}");
        }
        let hint = outage.as_ref().and_then(|outage| outage.hint(&controller, &status));
        controller.consensus.set_quorum_hint(hint);
        *lock(&ctx.awaited_nodes) = match outage.as_ref().map(|outage| &outage.assessment) {
            Some(QuorumAssessment::Unresponsive(nodes)) => nodes.clone(),
            _ => Default::default(),
        };
    }
}

impl Outage {
    fn new() -> Self {
        Self {
            since: Instant::now(),
            survivor: Survivor::default(),
            queried_at: None,
            assessment: QuorumAssessment::Unknown,
        }
    }

    /// Returns advice for the operator. Returns `None` if peers reject this node, because those
    /// peers may be the voters.
    fn hint(&self, controller: &Controller, status: &ConsensusStatus) -> Option<String> {
        if why_recovery_is_unsafe(&controller.mesh.rejections()).is_some() {
            return None;
        }
        let silent_voters = || status.voters.iter().filter(|voter| !voter.alive);
        let view = controller.mesh.view();
        let live_names = view.live_names();
        let mut names: Vec<&str> = match &self.assessment {
            QuorumAssessment::Lost => Vec::new(),
            QuorumAssessment::Unresponsive(nodes) => nodes.keys().map(String::as_str).collect(),
            _ if silent_voters().next().is_none() => return None,
            _ => silent_voters().map(|it| it.name.as_deref().unwrap_or(&it.seat)).collect(),
        };
        // The Node of a replaced machine belongs to its successor.
        names.retain(|name| !live_names.contains_key(name));
        Some(if names.is_empty() {
            lost_quorum::RECOVERING_HINT.to_owned()
        } else {
            lost_quorum::hint(&names)
        })
    }

    /// Returns true if it is this node's turn to query the API server.
    fn is_due(&self, controller: &Controller) -> bool {
        let is_waiting = matches!(self.assessment, QuorumAssessment::Unresponsive(_));
        let interval = if is_waiting { WAITING_QUERY_INTERVAL } else { QUERY_INTERVAL };
        controller.started.elapsed() >= PEER_GRACE_PERIOD
            && self.since.elapsed() >= NO_QUORUM_GRACE_PERIOD + stagger_delay(controller)
            && self.queried_at.is_none_or(|at| at.elapsed() >= interval)
    }

    /// Runs one step of the recovery protocol.
    async fn try_recover(&mut self, controller: &Controller) -> Result<(), KubeError> {
        if !self.is_due(controller) {
            return Ok(());
        }
        self.queried_at = Some(Instant::now());
        readmit_connected_nodes(controller);
        let kube = &controller.context.kube;
        let head = controller.consensus.ledger().head();
        let seen = kube.record().await?.filter(|seen| {
            let is_own = head.cluster.is_none() || head.cluster == seen.record.cluster;
            seen.record.bootstrapped && is_own
        });
        let Some(seen) = seen else { return Ok(()) };
        let votes = &seen.record.votes;
        if let Some(at) = self.survivor.granted_position(votes, Instant::now()) {
            self.recover(controller, &seen.record, at).await;
            return Ok(());
        }
        self.assessment = lost_quorum::assess(controller, &seen.record).await?;
        if self.assessment != QuorumAssessment::Lost {
            self.survivor = Survivor::default();
            return Ok(());
        }
        let position_gap = if head.cluster.is_some() { RECOVERY_JUMP } else { LOST_LEDGER_JUMP };
        let me = RecoveryCandidate { id: controller.me, head: head.index, position_gap };
        let view = controller.mesh.view();
        let next = match self.survivor.next_step(votes, me, |n| view.is_alive(n), Instant::now()) {
            RecoveryStep::Write(next) => next,
            RecoveryStep::Wait => return Ok(()),
            RecoveryStep::Recover(at) => {
                self.recover(controller, &seen.record, at).await;
                return Ok(());
            }
        };
        let renewals = seen.record.renewals.saturating_add(1);
        let mut record = Record { votes: next, renewals, ..seen.record.clone() };
        match &record.votes.claim {
            Some(claim) => tracing::warn!(
                position = claim.at,
                "the machines of most voters are gone: this node is about to recover the cluster"
            ),
            // The objection period is over, and this node is about to request the right to recover.
            None if head.cluster.is_some() && can_commit(controller).await => return Ok(()),
            None => record.leaving.extend(lost_members(controller, &seen.record)),
        }
        // The write has no effect if the record has changed since it was read.
        let now = Instant::now();
        if kube.replace_record(&seen.version, &record).await?.is_some() {
            self.survivor.record_write(&record.votes, me, now);
            if let Some(at) = self.survivor.granted_position(&record.votes, Instant::now()) {
                self.recover(controller, &record, at).await;
            }
        }
        Ok(())
    }

    async fn recover(&mut self, controller: &Controller, record: &Record, at: u64) {
        self.survivor = Survivor::default();
        let added_ranges = pod_cidr::added_ranges_for(record, &controller.config.ranges);
        let lost = record.cluster.map(|cluster| LostLedger { cluster, added_ranges });
        match controller.consensus.recover_at(at, lost).await {
            Ok(at) => {
                tracing::warn!(position = at, "recovered the cluster without the lost voters");
            }
            Err(e) => tracing::warn!("this node cannot recover the cluster: {e}"),
        }
    }
}

/// Keeps a starting node from allocating addresses while its ledger predates the recovery in the
/// cluster `record`. That recovery may never have taken place, so each node waits for it only once.
pub(crate) async fn report_missed(controller: &Controller, record: &Record) {
    let (ctx, head) = (&controller.context, controller.consensus.ledger().head());
    let recovered = record.votes.recovered.map(|mark| mark.at).filter(|at| *at > head.index);
    let abandoned = ctx.store.get().abandoned_recovery;
    let Some(at) = recovered.filter(|at| head.cluster.is_some() && abandoned != Some(*at)) else {
        return;
    };
    if controller.started.elapsed() < EXTENDED_VERDICT_TIMEOUT {
        controller.consensus.report_recovery(at);
    } else if controller.consensus.status().quorum {
        ctx.update_cache(move |cache| cache.abandoned_recovery = Some(at)).await;
    }
}

/// Returns the silent members whose Nodes the next leader may never have seen, so that it would not
/// evict them: the voters, because earlier versions take no [census](weft_kube::departed::NodeCensus), and those that have joined since
/// the last census.
fn lost_members(controller: &Controller, record: &Record) -> Vec<NodeId> {
    let view = controller.mesh.view();
    let (members, counted_up_to) = (controller.members(), record.census.up_to);
    let recent = members.iter().filter(|(node, member)| {
        counted_up_to != 0 && member.joined_at > counted_up_to && !view.is_external(**node)
    });
    let all = record.votes.voters.iter().chain(recent.map(|(node, _)| node));
    all.copied().filter(|node| !view.is_alive(*node)).collect()
}

/// Makes live nodes that this node evicted visible in the mesh again. They are otherwise hidden
/// until they rejoin, which needs a quorum, so recovery would wait for them forever.
fn readmit_connected_nodes(controller: &Controller) {
    for node in controller.mesh.neighbors() {
        controller.mesh.readmit(node);
    }
}

/// Returns how long this node waits before it tries to rebuild the quorum, so that live members
/// that joined earlier can go first. A node that has not joined comes last.
fn stagger_delay(controller: &Controller) -> Duration {
    let (ledger, view) = (controller.consensus.ledger(), controller.mesh.view());
    let own = ledger.member(controller.me).map_or(u64::MAX, |member| member.joined_at);
    let before = ledger.members().filter(|(node, member)| {
        member.joined_at < own && view.is_alive(*node) && !view.is_external(*node)
    });
    STAGGER_DELAY * u32::try_from(before.count()).unwrap_or(u32::MAX).min(1 << 16)
}

/// Returns true if the voters can still commit a no-op, which means that this node was wrong to
/// consider them lost.
async fn can_commit(controller: &Controller) -> bool {
    let no_op = Op::no_op(controller.me);
    controller.consensus.propose(no_op, Duration::from_secs(4)).await.is_ok()
}
