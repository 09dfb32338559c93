//! Rebuilds the quorum from a survivor when a majority of the voters is permanently lost.
//!
//! The survivor becomes the only voter of a new bootstrap. It keeps the ledger and the cluster ID,
//! but jumps far ahead in position. Entries that the lost voters committed beyond this replica can
//! then never be mistaken for a continuation, and every other node replaces its ledger with the
//! survivor's. Former voters that see the jump give up their old seats and may become voters again.
//!
//! If every replica is lost, a new node does the same with an empty ledger. A member that returns
//! after all then follows it, which it could not do if the cluster had a new ID.
//!
//! On Kubernetes, the ledger also gets the blocks that the Nodes record.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use ipnet::IpNet;
use openraft::{CommittedLeaderId, Membership};
use rand::RngExt;
use weft_ipam::ledger::{Ledger, RecordConflict};
use weft_proto::block_record::BlockRecord;
use weft_proto::id::{BootstrapId, ClusterId, NodeId};
use weft_proto::ledger::{Command, Op, Outcome};

use super::core::{Core, RunningEngine};
use super::error::ConsensusError;
use super::store::{Reset, SeatAssignment};
use super::types::{
    LogId, RECOVERY_JUMP, Seat, SnapshotMeta, StoredMembership, Vote, is_recovery_jump,
    seat_of_node, skips_positions,
};
use weft_mesh::net::MeshView;

/// Timeout for the no-op proposal that tests whether there is a quorum.
const QUORUM_PROBE_TIMEOUT: Duration = Duration::from_secs(6);
/// Maximum number of members from which a quorum recovery pulls ledger entries concurrently.
const MAX_CONCURRENT_PULLS: usize = 64;
/// Upper limit of the random multiple of `RECOVERY_JUMP` by which a quorum recovery advances the
/// ledger position.
const MAX_JUMP_FACTOR: u64 = 1 << 10;
/// Number of additional ledger positions that a recovery without a ledger skips. The position of the
/// lost ledger is unknown, so this leaves room for 64 manual recoveries.
const LOST_LEDGER_JUMP: u64 = 64 * MAX_JUMP_FACTOR * RECOVERY_JUMP;

/// Returns the number of positions for a recovery to skip. It is random, so that the ledgers of two
/// independent recoveries cannot be mistaken for each other.
pub fn random_position_gap(has_ledger: bool) -> u64 {
    let gap = RECOVERY_JUMP * weft_host::machine::rng().random_range(2..=MAX_JUMP_FACTOR);
    if has_ledger { gap } else { gap + LOST_LEDGER_JUMP }
}

/// What Kubernetes contributes to a quorum recovery. The default is a manual recovery without it.
#[derive(Debug, Clone, Default)]
pub struct RecoveryInputs {
    /// The position that an automatic recovery was granted.
    pub position: Option<u64>,
    /// The cluster for which a node without a ledger starts an empty one.
    pub cluster: Option<ClusterId>,
    /// True if an earlier recovery has superseded this node's ledger, whose quorum then does not count.
    pub is_superseded: bool,
    /// The ranges that `agent grow` has added.
    pub added_ranges: Vec<IpNet>,
    /// The recorded blocks of the Nodes and of the external hosts.
    pub records: Vec<BlockRecord>,
}

/// The result of a quorum recovery.
#[derive(Debug, Clone)]
pub struct Recovered {
    /// The position at which the ledger continues.
    pub position: u64,
    /// The recorded blocks that their nodes have lost.
    pub conflicts: Vec<RecordConflict>,
}

/// Why a quorum recovery was not performed. Nothing was changed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum RecoverError {
    /// The cluster has a quorum, so a recovery is unnecessary and would do harm.
    #[error("the cluster still has a quorum (leader {0}): nothing to recover")]
    Healthy(String),
    /// A majority of the voters is reachable and only lacks a leader at the moment.
    #[error(
        "a majority of the voters is reachable ({0}) and will elect a leader within seconds; to \
         recover without them, stop their agents first"
    )]
    Majority(String),
    /// This node is not a voter. Gossip reports enough live voters, but they did not commit its
    /// test proposal.
    #[error(
        "this node is not a voter and relies on mesh gossip, which reports that {voters} are \
         voters and can reach each other. They did not commit a test proposal ({why}). Only they \
         know whether there is a quorum: run `agent recover` on one of them; if their ledgers \
         are lost and you want to recover without them, stop their agents first"
    )]
    QuorumUnknown {
        /// Names of the voters that are believed to be alive.
        voters: String,
        /// The error of the test proposal.
        why: String,
    },
    /// Another machine may be running as this node.
    #[error(
        "another machine runs as this node with a copy of its state directory, or the peers have \
         not been checked yet (that takes three seconds after startup): recover on another \
         survivor, or first decide which of the two machines is this node (`agent status`)"
    )]
    DuplicateIdentity,
    /// This node must not become a voter.
    #[error("an external host does not vote: run `agent recover` on a Kubernetes node")]
    ExternalHost,
    /// This node has no ledger to recover from.
    #[error(
        "this node has no ledger: recover from a node that was a member, or let the cluster \
         bootstrap as usual"
    )]
    NoLedger,
    /// Another survivor recovered the cluster first.
    #[error(
        "the cluster was recovered on another node, which this node now follows; if there is \
         still no quorum after 30 seconds, try again"
    )]
    RecoveredElsewhere,
    /// The store or the engine failed.
    #[error(transparent)]
    Consensus(#[from] ConsensusError),
}

impl Core {
    /// Makes this node the only voter, and continues its ledger at a much higher position.
    pub(crate) async fn recover(&self, inputs: RecoveryInputs) -> Result<Recovered, RecoverError> {
        let _guard = self.voting.start_lock.lock().await;
        if self.net.view().is_external(self.net.me()) {
            return Err(RecoverError::ExternalHost);
        }
        if self.is_suspended() {
            return Err(RecoverError::DuplicateIdentity);
        }
        let head = self.replication.replica.head();
        let cluster = head.cluster.or(inputs.cluster).ok_or(RecoverError::NoLedger)?;
        if !inputs.is_superseded {
            self.ensure_no_quorum().await?;
        }
        self.pull_from_all_members().await;
        let pulled = self.replication.replica.ledger();
        if pulled.cluster() != head.cluster || skips_positions(head.index, pulled.head().index) {
            return Err(RecoverError::RecoveredElsewhere);
        }
        let known = pulled.head().index;
        let mut ledger = self.complete_ranges((*pulled).clone(), cluster, &inputs.added_ranges)?;
        let records = inputs.records.iter().filter(|record| record.cluster == cluster);
        let start = records.map(|record| record.position).fold(ledger.head().index, u64::max);
        // An operator may, against advice, run a recovery on another node too. One of the two then
        // jumps further, and all nodes follow its ledger once they reconnect.
        let end = match inputs.position {
            Some(granted) => granted.max(start + RECOVERY_JUMP),
            None => start + random_position_gap(true),
        };
        ledger.skip_to(end);
        let conflicts = ledger.restore(known, &inputs.records);
        let term = match self.running() {
            Some(running) => running.metrics().current_term + 1,
            None => 1,
        };
        let me = seat_of_node(self.net.me());
        let seat = Seat { label: self.config.name.clone(), node: Some(self.net.me()) };
        let last = LogId::new(CommittedLeaderId::new(term, me), end - 1);
        let membership = Membership::new(vec![[me].into()], BTreeMap::from([(me, seat)]));
        let meta = SnapshotMeta {
            last_log_id: Some(last),
            last_membership: StoredMembership::new(Some(last), membership),
            snapshot_id: format!("recovered-{end}"),
        };
        let seated = SeatAssignment {
            raft_id: me,
            bootstrap_id: BootstrapId(weft_host::machine::rng().random()),
        };
        let data = ledger.encode();
        let reset = Reset {
            seated,
            vote: Some(Vote::new_committed(term, me)),
            snapshot: Some((meta, data.clone())),
        };
        self.reset_engine(reset).await?;
        self.replication
            .replica
            .apply_snapshot(ledger, data)
            .await
            .map_err(|e| ConsensusError::Engine(e.to_string()))?;
        self.launch(seated).await?;
        tracing::warn!(position = end, "recovered the cluster from this node's ledger");
        for RecordConflict { name, message } in &conflicts {
            tracing::warn!(node = name, "the recovery found a conflict: {message}");
        }
        Ok(Recovered { position: end, conflicts })
    }

    /// Fails if a majority of the voters works, or may work.
    async fn ensure_no_quorum(&self) -> Result<(), RecoverError> {
        let status = self.status();
        let is_voter = status.role.votes();
        if status.quorum && is_voter {
            return Err(RecoverError::Healthy(status.leader.unwrap_or_default()));
        }
        if self.is_majority_reachable() {
            let reachable = status.voters.iter().filter(|v| v.alive);
            let names: Vec<_> = reachable.map(|v| v.name.as_deref().unwrap_or(&v.seat)).collect();
            let voters = names.join(", ");
            if is_voter {
                return Err(RecoverError::Majority(voters));
            }
            // Gossip may predate the loss, so test the quorum with a real proposal.
            let noop = Op::no_op(self.net.me());
            return Err(
                match self.propose(self.next_request(), noop, QUORUM_PROBE_TIMEOUT).await {
                    Ok(_) => RecoverError::Healthy(status.leader.unwrap_or(voters)),
                    Err(why) => RecoverError::QuorumUnknown { voters, why: why.to_string() },
                },
            );
        }
        Ok(())
    }

    /// Bootstraps `ledger` if it is empty, and adds the ranges that it lacks.
    fn complete_ranges(
        &self,
        mut ledger: Ledger,
        cluster: ClusterId,
        added_ranges: &[IpNet],
    ) -> Result<Ledger, ConsensusError> {
        let bootstrap = ledger.cluster().is_none().then(|| self.bootstrap_op(cluster));
        let is_missing = |range: &&IpNet| !ledger.ranges().iter().any(|it| it.contains(*range));
        let grow = added_ranges.iter().filter(is_missing).map(|range| Op::Grow { range: *range });
        for op in Vec::from_iter(bootstrap.into_iter().chain(grow)) {
            let at_ms = weft_host::machine::now_ms();
            let command = Command { request: self.next_request(), at_ms, op };
            if let Ok(Outcome::Rejected(why)) =
                ledger.apply(ledger.head().index + 1, Some(&command))
            {
                return Err(ConsensusError::Engine(format!("cannot restore the pod CIDRs: {why}")));
            }
        }
        Ok(ledger)
    }

    /// Pulls all ledger entries that reachable members have beyond this replica.
    async fn pull_from_all_members(&self) {
        let view = self.net.view();
        let others = view.members.keys().filter(|n| **n != self.net.me() && view.is_alive(**n));
        let others: Vec<NodeId> = others.copied().collect();
        // Pull concurrently: most members have nothing new, but there may be thousands and each
        // takes a moment.
        for batch in others.chunks(MAX_CONCURRENT_PULLS) {
            join_all(batch.iter().map(|node| self.pull_all(*node, &view))).await;
        }
    }

    async fn pull_all(&self, node: NodeId, view: &MeshView) {
        loop {
            let before = self.replication.replica.head();
            match self.pull(node, before).await {
                Ok(after) if after.index > before.index => {}
                Ok(_) => return,
                Err(why) => {
                    tracing::warn!(node = %view.name_of(node), "recovery could not pull the ledger: {why}");
                    return;
                }
            }
        }
    }

    /// Stops the Raft engine and resets the consensus store to a new seat (a slot in the Raft
    /// membership).
    async fn reset_engine(&self, reset: Reset) -> Result<(), ConsensusError> {
        if let Some(running) = self.take_running() {
            // An error means that the engine has already stopped.
            let _ended = running.engine.shutdown().await;
        }
        self.db.run(move |db| db.reset(&reset)).await?;
        self.voting.seats.clear();
        Ok(())
    }

    /// Moves this node, a voter from before a quorum recovery, to its seat (its slot in the Raft
    /// membership) in the recovered cluster.
    pub(crate) async fn reseat(
        self: &Arc<Self>,
        old: SeatAssignment,
        new: SeatAssignment,
    ) -> Result<Arc<RunningEngine>, ConsensusError> {
        let core = Arc::clone(self);
        // Use a separate task, because the inviting leader waits only briefly. If this were
        // canceled with the engine stopped and the old seat still stored, the node could never be
        // invited again.
        let task = weft_host::machine::spawn(async move { core.change_seat(old, new).await });
        task.await.map_err(|e| ConsensusError::Engine(e.to_string()))?
    }

    async fn change_seat(
        &self,
        old: SeatAssignment,
        new: SeatAssignment,
    ) -> Result<Arc<RunningEngine>, ConsensusError> {
        let _guard = self.voting.start_lock.lock().await;
        if let Some(running) = self.running()
            && running.seated != old
        {
            return Ok(running);
        }
        self.reset_engine(Reset { seated: new, vote: None, snapshot: None }).await?;
        self.launch(new).await
    }

    /// Returns true if the ledger has jumped beyond this node's Raft log, which means that another
    /// node performed a quorum recovery with the operator's consent.
    pub(crate) fn predates_recovery(&self, running: &RunningEngine) -> bool {
        is_recovery_jump(running.last_log_index(), self.replication.replica.head().index)
    }
}
