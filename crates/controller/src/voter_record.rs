//! The leader's part of automatic quorum recovery: it keeps what the survivors will need in the
//! cluster record (the ConfigMap `weft`), and revokes their claims while it has a quorum.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use weft_kube::KubeError;
use weft_kube::bootstrap::Record;
use weft_kube::recovery::reconcile_as_leader;
use weft_proto::id::NodeId;

use crate::handles::Controller;

/// Interval between reads of the cluster record while another node may claim a recovery. It is well
/// below the objection period.
const OBJECTION_QUERY_INTERVAL: Duration = Duration::from_secs(3);
/// Interval between reads of the cluster record while the cluster is healthy.
const IDLE_QUERY_INTERVAL: Duration = Duration::from_secs(60);

/// The state that the leader keeps between polls.
#[derive(Default)]
pub(crate) struct VoterRecord {
    /// When the cluster record was last read.
    read_at: Option<Instant>,
    /// The voters that were last recorded, and the ledger position that the census then covered.
    recorded: (BTreeSet<NodeId>, u64),
}

impl VoterRecord {
    /// Writes the current voters and the census (which members never had a Node) to the cluster record,
    /// and revokes any node's claim
    /// there to rebuild the quorum.
    pub(crate) async fn publish(&mut self, controller: &Controller) -> Result<(), KubeError> {
        let ctx = &*controller.context;
        let current = (voters(controller), ctx.departures().compared_up_to());
        // A new node that cannot reach the cluster claims a recovery once all its Nodes are deleted.
        let expects_claim = !ctx.departures().has_node(controller.me)
            || controller.members().values().any(|member| !member.alive);
        let interval = if expects_claim { OBJECTION_QUERY_INTERVAL } else { IDLE_QUERY_INTERVAL };
        if current == self.recorded && self.read_at.is_some_and(|at| at.elapsed() < interval) {
            return Ok(());
        }
        self.read_at = Some(Instant::now());
        let Some(seen) = ctx.kube.record().await? else { return Ok(()) };
        if !seen.record.bootstrapped
            || seen.record.cluster != controller.consensus.ledger().cluster()
        {
            return Ok(());
        }
        let mut record = with_voters(controller, &seen.record);
        if let Some(claim) = seen.record.votes.claim {
            let by = controller.consensus.ledger().name_of(claim.by);
            tracing::warn!(
                by,
                "rejected a node's claim to recover the cluster: the cluster still has a quorum"
            );
        }
        if record != seen.record {
            record.renewals = record.renewals.saturating_add(1);
            if ctx.kube.replace_record(&seen.version, &record).await?.is_none() {
                self.read_at = None;
                return Ok(());
            }
        }
        self.recorded = current;
        Ok(())
    }
}

/// Returns the cluster record with this leader's voters and census, and without a claim to rebuild
/// the quorum. It lists no voters if one of them never had a Node.
pub(crate) fn with_voters(controller: &Controller, record: &Record) -> Record {
    let (members, voters) = (controller.members(), voters(controller));
    let mut tracker = controller.context.departures();
    // A census from beyond this ledger describes a recovery that this leader has not followed.
    let head = controller.consensus.ledger().head().index;
    let recorded = Some(record.census.clone()).filter(|census| census.up_to <= head);
    let census = tracker.update_census(&recorded.unwrap_or_default(), &members);
    // This node has cached its own Node's addresses before it starts to watch the Nodes.
    let has_own_node = !controller.context.store.get().addresses.is_empty();
    let had_node = |voter: &NodeId| {
        tracker.had_node().contains(voter) || *voter == controller.me && has_own_node
    };
    let listed = if !voters.is_empty() && voters.iter().all(had_node) {
        voters
    } else if voters.is_disjoint(&census.without_node) {
        // A new voter has not been compared with the Nodes yet. An empty list would rule out a
        // recovery if the voters were lost now.
        record.votes.voters.clone()
    } else {
        BTreeSet::new()
    };
    let votes = reconcile_as_leader(&record.votes, &listed).unwrap_or_else(|| record.votes.clone());
    Record { votes, census, ..record.clone() }
}

/// Returns the Raft voters, or an empty set while they are unknown.
fn voters(controller: &Controller) -> BTreeSet<NodeId> {
    let Some(others) = controller.consensus.other_voters() else { return BTreeSet::new() };
    others.into_iter().chain([controller.me]).collect()
}
