//! Ledger replication by gossip: receives heads, pulls missing entries and announces new heads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rand::seq::IteratorRandom;
use tokio::sync::mpsc;
use weft_proto::frame::{Frame, Message};
use weft_proto::id::NodeId;
use weft_proto::wire::v1::{Failure, LedgerDelta, LedgerHead, LedgerPull, LedgerSnapshot};

use super::core::Core;
use super::error::{failure, internal};
use super::replica::PullResponse;
use super::types::is_recovery_jump;
use weft_host::{aligned_timer, lock};

/// Timeout for one request that pulls ledger entries from a peer.
const PULL_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between pulls of ledger entries from a random peer, so that a node catches up even if
/// no peer announces a newer position.
const IDLE_PULL_INTERVAL: Duration = Duration::from_secs(5);
/// Number of neighbors that get a new ledger head (cluster ID and position) directly. Anti-entropy
/// reaches the rest.
const HEAD_FANOUT: usize = 8;
/// Placeholder ledger position for a peer that may or may not be ahead.
pub(crate) const UNKNOWN_POSITION: u64 = u64::MAX;
/// Capacity of the queue of ledger heads (cluster ID and position) that peers have announced.
pub(crate) const HEAD_QUEUE_CAPACITY: usize = 256;

/// Pulls ledger entries from peers that are ahead, until the agent stops.
pub(crate) async fn follow_ledger(
    core: Arc<Core>,
    mut heads: mpsc::Receiver<(NodeId, LedgerHead)>,
) {
    let mut idle = tokio::time::interval(IDLE_PULL_INTERVAL);
    loop {
        let next = tokio::select! {
            () = core.stopped() => return,
            next = heads.recv() => next,
            _ = idle.tick() => {
                idle.reset_at(aligned_timer::next_within(IDLE_PULL_INTERVAL).into());
                let cluster = core.replication.replica.head().cluster;
                core.random_peer().map(|node| (node, LedgerHead { cluster, index: UNKNOWN_POSITION }))
            }
        };
        if let Some((from, head)) = next {
            core.pull_towards(from, head).await;
        }
    }
}

/// Announces every new ledger head (cluster ID and position) to the local callback and to a few
/// neighbors, until the agent stops.
pub(crate) async fn announce_heads(core: Arc<Core>) {
    let mut ledger = core.replication.replica.subscribe();
    loop {
        let head = ledger.borrow_and_update().head();
        core.notify_head();
        if head.cluster.is_some()
            && let Ok(frame) = Frame::new(&head)
        {
            for node in core.random_peers(HEAD_FANOUT) {
                core.net.notify(node, frame.clone());
            }
        }
        tokio::select! {
            () = core.stopped() => return,
            changed = ledger.changed() => if changed.is_err() { return },
        }
    }
}

impl Core {
    /// Returns up to `count` random neighbors, or other live members if there are no neighbors.
    /// Contacting any other member requires a handshake, which is 40 times the size of the message,
    /// and in a large cluster almost no member is a neighbor.
    fn random_peers(&self, count: usize) -> Vec<NodeId> {
        let rng = &mut weft_host::machine::rng();
        let neighbors = self.net.neighbors();
        if !neighbors.is_empty() {
            return neighbors.into_iter().sample(rng, count);
        }
        let view = self.net.view();
        let me = self.net.me();
        let others = view.members.keys().filter(|node| **node != me && view.is_alive(**node));
        others.copied().sample(rng, count)
    }

    fn random_peer(&self) -> Option<NodeId> {
        self.random_peers(1).pop()
    }

    /// Returns true if the local Raft engine will deliver the ledger entries up to `position`, so
    /// that they need not be pulled from a peer.
    fn is_fed_by_engine(&self, position: u64) -> bool {
        self.running().is_some_and(|running| {
            // A node with a seat pulls nothing until it has the first entries of its own cluster,
            // because it could not tell which cluster the pulled entries belong to.
            (self.replication.replica.head().cluster.is_none() && !self.is_bootstrapped_by_peers())
                || (self.is_active(&running)
                    && running.has_live_leader()
                    && (position == UNKNOWN_POSITION
                        || !is_recovery_jump(running.metrics().last_log_index, position)))
        })
    }

    /// Pulls ledger entries from the peer `from` until this replica has reached the position in
    /// `head` or the peer has no more entries.
    async fn pull_towards(&self, from: NodeId, head: LedgerHead) {
        loop {
            let ours = self.replication.replica.head();
            let other =
                ours.cluster.is_some() && head.cluster.is_some() && ours.cluster != head.cluster;
            if head.index <= ours.index || other || self.is_fed_by_engine(head.index) {
                return;
            }
            // The response would be the whole ledger again.
            if self.refused_offers().contains_key(&from) {
                return;
            }
            match self.pull(from, ours).await {
                Ok(now) if now.index > ours.index => {}
                Ok(_) => return,
                Err(why) => {
                    tracing::debug!(from = %from.short(), "ledger pull: {why}");
                    return;
                }
            }
        }
    }

    pub(crate) async fn pull(&self, from: NodeId, after: LedgerHead) -> Result<LedgerHead, String> {
        let text = |e: &dyn std::fmt::Display| e.to_string();
        let request = Frame::new(&LedgerPull { after }).map_err(|e| text(&e))?;
        let response = self.net.call(from, request, PULL_TIMEOUT).await.map_err(|e| text(&e))?;
        if response.kind == LedgerSnapshot::KIND {
            let snapshot: LedgerSnapshot = response.decode().map_err(|e| text(&e))?;
            self.require_confirmed(from, snapshot.head)?;
            return self
                .replication
                .replica
                .apply_peer_snapshot(snapshot)
                .await
                .map_err(|e| text(&e));
        }
        let delta: LedgerDelta = response.decode().map_err(|e| text(&e))?;
        if !delta.entries.is_empty() && delta.first != after.index + 1 {
            return Err(format!("requested position {}, got {}", after.index + 1, delta.first));
        }
        if !delta.entries.is_empty() {
            self.require_confirmed(
                from,
                LedgerHead { cluster: delta.cluster, index: delta.first },
            )?;
        }
        self.replication.replica.apply_delta(delta).await.map_err(|e| text(&e))
    }

    /// Fails if this node must not follow the ledger that the peer `from` has at `theirs`.
    fn require_confirmed(&self, from: NodeId, theirs: LedgerHead) -> Result<(), String> {
        let is_confirmed =
            self.authority.check_offer(from, self.replication.replica.head(), theirs);
        is_confirmed.then_some(()).ok_or_else(|| "the API server has not confirmed it".to_owned())
    }

    /// See [`super::ConsensusHandle::refused_offers`].
    pub(crate) fn refused_offers(&self) -> BTreeMap<NodeId, LedgerHead> {
        self.authority.refused_offers(self.replication.replica.head())
    }

    /// Responds to a peer's request for the ledger entries that it lacks.
    pub(crate) async fn on_pull(&self, pull: LedgerPull) -> Result<Frame, Failure> {
        match self.replication.replica.serve(pull).await {
            PullResponse::Delta(mut delta) => loop {
                match Frame::new(&delta) {
                    Ok(frame) => return Ok(frame),
                    // The entries are too large for one frame, so send fewer.
                    Err(_) if delta.entries.len() > 1 => {
                        delta.entries.truncate(delta.entries.len() / 2);
                    }
                    Err(e) => return Err(internal(e)),
                }
            },
            PullResponse::Snapshot(snapshot) => Frame::new(&snapshot).map_err(internal),
            PullResponse::OtherCluster => {
                let ours = self.replication.replica.head().cluster;
                Err(failure(
                    Failure::CLUSTER,
                    format!(
                        "this node belongs to cluster {}: two clusters share one mesh; give them different passwords or member lists",
                        ours.map_or_else(String::new, |id| id.to_string())
                    ),
                ))
            }
        }
    }

    /// Handles a ledger head (cluster ID and position) announced by a peer.
    pub(crate) fn on_head(&self, from: NodeId, head: LedgerHead) {
        let ours = self.replication.replica.head();
        if head.cluster.is_none() {
            return;
        }
        if ours.cluster.is_some() && ours.cluster != head.cluster {
            self.replication.replica.reject_foreign_head(from, head);
            return;
        }
        if !self.authority.check_offer(from, ours, head) {
            return;
        }
        {
            let mut reported = lock(&self.replication.peer_position);
            *reported = (*reported).max(Some(head.index));
        }
        if head.index > ours.index {
            // A full queue drops the head. The next anti-entropy round repeats it.
            let _full = self.replication.heads.try_send((from, head));
        }
    }
}
