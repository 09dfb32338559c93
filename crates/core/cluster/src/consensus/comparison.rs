//! Compares this replica with those of other nodes.
//!
//! A voter that is reverted to a snapshot of its disk writes new entries at positions that other
//! replicas have already filled. Two ledgers then run under one cluster ID, and replication alone
//! would never notice.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use rand::seq::IteratorRandom;
use tokio::time::Instant;
use weft_host::{aligned_timer, lock};
use weft_mesh::net::CallError;
use weft_proto::frame::Frame;
use weft_proto::id::NodeId;
use weft_proto::wire::v1::{
    Failure, LedgerDelta, LedgerDigest, LedgerHead, LedgerPull, LedgerSnapshot, LedgerVerdict,
};

use super::core::Core;
use super::types::skips_positions;

/// Interval between comparisons. An idle cluster makes none.
const COMPARISON_INTERVAL: Duration = Duration::from_secs(5);
/// Number of neighbors that are compared in one round, in addition to one that is known to differ.
const PEERS_PER_ROUND: usize = 2;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a difference must last to count. A leader that was just replaced is behind for seconds, and
/// the confirmation of a recovered ledger may take as long.
const DIFFERENCE_GRACE_PERIOD: Duration = Duration::from_secs(20);
/// How long a difference is remembered without a new comparison.
const DIFFERENCE_TTL: Duration = Duration::from_secs(40);
/// Maximum number of members that are queried for their position concurrently.
const MAX_CONCURRENT_QUERIES: usize = 64;

/// Compares the ledger with each neighbor's after every change of it, until the agent stops.
pub(crate) async fn run(core: Arc<Core>) {
    // The session of each neighbor that needs no further comparison, and this ledger's position then.
    let mut compared: BTreeMap<NodeId, (u64, u64)> = BTreeMap::new();
    loop {
        tokio::select! {
            () = core.stopped() => return,
            () = aligned_timer::wait_at_most(COMPARISON_INTERVAL) => {}
        }
        let (view, head) = (core.net.view(), core.replication.replica.head());
        let state_of =
            |node: &NodeId| Some((view.members.get(node)?.record.incarnation, head.index));
        compared.retain(|node, state| state_of(node) == Some(*state));
        let peers = {
            let rng = &mut weft_host::machine::rng();
            let due = core.net.neighbors().into_iter().filter(|node| !compared.contains_key(node));
            let mut peers = due.sample(rng, PEERS_PER_ROUND);
            let known = lock(&core.replication.differences).keys().copied().choose(rng);
            peers.extend(known.filter(|node| !peers.contains(node)));
            peers
        };
        for node in peers.into_iter().filter(|_| head.cluster.is_some()) {
            if core.compare_with(node).await {
                compared.extend(state_of(&node).map(|state| (node, state)));
            }
        }
    }
}

impl Core {
    /// Returns true if the peer has the same ledger, or runs a version that cannot compare it.
    async fn compare_with(&self, node: NodeId) -> bool {
        let ledger = self.replication.replica.ledger();
        let request = LedgerDigest { head: ledger.head(), digest: ledger.digest() };
        let Ok(request) = Frame::new(&request) else { return false };
        let verdict = match self.net.call(node, request, REQUEST_TIMEOUT).await {
            Ok(response) => response.decode().unwrap_or(LedgerVerdict::Unknown),
            Err(CallError::Rejected(failure)) => return failure.code == Failure::UNKNOWN_KIND,
            Err(_) => LedgerVerdict::Unknown,
        };
        self.record_verdict(node, verdict);
        verdict == LedgerVerdict::Same
    }

    /// Compares this ledger with that of the peer `from`.
    pub(crate) fn on_digest(&self, from: NodeId, theirs: LedgerDigest) -> LedgerVerdict {
        let ledger = self.replication.replica.ledger();
        let ours = ledger.head();
        if ours.cluster.is_none() || ours.cluster != theirs.head.cluster {
            return LedgerVerdict::Unknown;
        }
        // This node reports a refused ledger separately, because it needs no repair.
        if !self.authority.check_offer(from, ours, theirs.head) {
            return LedgerVerdict::Differs;
        }
        let verdict = if ours == theirs.head && ledger.digest() == theirs.digest {
            LedgerVerdict::Same
        } else if ours == theirs.head || self.is_beyond_own_log(theirs.head.index) {
            LedgerVerdict::Differs
        } else {
            LedgerVerdict::Unknown
        };
        self.record_verdict(from, verdict);
        verdict
    }

    /// Returns true if this node is the leader, and has not written the entry at `position`.
    fn is_beyond_own_log(&self, position: u64) -> bool {
        let leader = self.running().filter(|it| self.is_leader(it) && it.has_live_leader());
        leader.is_some_and(|leader| {
            let logged = leader.last_log_index().map_or(0, |index| index + 1);
            position > logged && !skips_positions(logged, position)
        })
    }

    fn record_verdict(&self, node: NodeId, verdict: LedgerVerdict) {
        let (mut differences, now) = (lock(&self.replication.differences), Instant::now());
        differences.retain(|_, (_, last)| last.elapsed() < DIFFERENCE_TTL);
        match verdict {
            LedgerVerdict::Differs => differences.entry(node).or_insert((now, now)).1 = now,
            LedgerVerdict::Same => drop(differences.remove(&node)),
            LedgerVerdict::Unknown => {}
        }
    }

    /// Returns the live peers whose ledgers have another history than this one.
    pub(crate) fn diverged_peers(&self) -> Vec<NodeId> {
        let (view, differences) = (self.net.view(), lock(&self.replication.differences));
        let lasting = differences.iter().filter(|(node, (first, last))| {
            *last - *first >= DIFFERENCE_GRACE_PERIOD
                && last.elapsed() < DIFFERENCE_TTL
                && view.is_alive(**node)
        });
        lasting.map(|(node, _)| *node).collect()
    }

    /// Returns true if every member except the external hosts has confirmed that its replica has the
    /// entry at `position`.
    pub(crate) async fn is_fully_replicated(&self, position: u64) -> bool {
        let (ledger, view) = (self.replication.replica.ledger(), self.net.view());
        let others = ledger.members().map(|(node, _)| node);
        let others: Vec<NodeId> =
            others.filter(|node| *node != self.net.me() && !view.is_external(*node)).collect();
        if !others.iter().all(|node| view.is_alive(*node)) {
            return false;
        }
        let after = LedgerHead { cluster: ledger.cluster(), index: position.saturating_sub(1) };
        for batch in others.chunks(MAX_CONCURRENT_QUERIES) {
            let results = join_all(batch.iter().map(|node| self.has_entry_after(*node, after)));
            if !results.await.into_iter().all(|has_entry| has_entry == Some(true)) {
                return false;
            }
        }
        true
    }

    /// Uses a pull, which every version answers.
    async fn has_entry_after(&self, node: NodeId, after: LedgerHead) -> Option<bool> {
        let request = Frame::new(&LedgerPull { after }).ok()?;
        let response = self.net.call(node, request, REQUEST_TIMEOUT).await.ok()?;
        if let Ok(snapshot) = response.decode::<LedgerSnapshot>() {
            let ours = self.replication.replica.head();
            return Some(!skips_positions(ours.index, snapshot.head.index));
        }
        Some(!response.decode::<LedgerDelta>().ok()?.entries.is_empty())
    }
}
