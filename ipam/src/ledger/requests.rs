//! Caches the outcomes of executed requests, so that a retry is never executed twice.

use std::collections::BTreeMap;
use std::sync::Arc;

use weft_proto::id::{NodeId, RequestId};
use weft_proto::ledger::{Outcome, Rejection};

/// Size of the per-node window of cached request outcomes. A request whose sequence number is this
/// far behind its node's newest one is stale.
pub(super) const REQUEST_WINDOW_SIZE: u64 = 64;
/// Maximum number of prefixes in one node's cached outcomes. The oldest outcomes are dropped first.
const MAX_CACHED_PREFIXES: usize = 512;
/// Maximum number of non-member nodes for which a window of request outcomes is kept.
pub(super) const MAX_NON_MEMBERS: usize = 4096;

/// The cached outcomes of the ledger requests that one node made in its newest session (agent run).
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct Window {
    pub(super) session: u64,
    /// Every request up to this sequence number has been executed or is too old.
    pub(super) floor: u64,
    /// Position of the last command recorded in this window.
    pub(super) last_position: u64,
    /// Sorted by sequence number. Clones of the ledger share the slice until the node's next
    /// request, because every change is made to a clone and there can be thousands of nodes.
    pub(super) outcomes: Arc<[(u64, Outcome)]>,
}

impl Window {
    /// Drops the cached outcomes. Their requests become stale.
    pub(super) fn drop_outcomes(&mut self) {
        if let Some((newest, _)) = self.outcomes.last() {
            self.floor = self.floor.max(*newest);
        }
        self.outcomes = Arc::default();
    }

    fn record(&mut self, seq: u64, outcome: Outcome) {
        let mut outcomes = self.outcomes.to_vec();
        match outcomes.binary_search_by_key(&seq, |(seq, _)| *seq) {
            Ok(index) => outcomes[index].1 = outcome,
            Err(index) => outcomes.insert(index, (seq, outcome)),
        }
        let newest = outcomes.last().map_or(seq, |(newest, _)| *newest);
        self.floor = self.floor.max(newest.saturating_sub(REQUEST_WINDOW_SIZE));
        outcomes.retain(|(seq, _)| *seq > self.floor);
        let mut kept: usize = outcomes.iter().map(|(_, outcome)| prefix_count(outcome)).sum();
        while kept > MAX_CACHED_PREFIXES && outcomes.len() > 1 {
            let (oldest, outcome) = outcomes.remove(0);
            kept -= prefix_count(&outcome);
            self.floor = self.floor.max(oldest);
        }
        self.outcomes = outcomes.into();
    }
}

/// Returns the number of prefixes in an outcome, which determines its size.
fn prefix_count(outcome: &Outcome) -> usize {
    match outcome {
        Outcome::Granted(blocks) => blocks.len(),
        Outcome::Rejected(Rejection::RangeDiffers { cluster, given }) => {
            cluster.len() + given.len()
        }
        Outcome::Rejected(
            Rejection::Exhausted { ranges } | Rejection::OutOfRange { ranges, .. },
        ) => ranges.len(),
        Outcome::Done | Outcome::Joined { .. } | Outcome::Rejected(_) => 0,
    }
}

/// The cached outcomes of each node's recent ledger requests, so that a retry is never executed
/// twice.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct RequestCache {
    pub(super) windows: BTreeMap<NodeId, Window>,
}

impl RequestCache {
    /// Returns the outcome of a request that must not be executed: the cached outcome, or a
    /// rejection if the request is stale or invalid.
    pub(super) fn lookup(&self, request: &RequestId) -> Option<Outcome> {
        if request.seq == 0 {
            return Some(Outcome::Rejected(Rejection::Bad("requests are numbered from 1".into())));
        }
        let window = self.windows.get(&request.node)?;
        if request.session > window.session {
            return None;
        }
        let stale = Outcome::Rejected(Rejection::Stale(*request));
        if request.session < window.session || request.seq <= window.floor {
            return Some(stale);
        }
        let index = window.outcomes.binary_search_by_key(&request.seq, |(seq, _)| *seq).ok()?;
        window.outcomes.get(index).map(|(_, outcome)| outcome.clone())
    }

    /// Caches the outcome of an executed request.
    pub(super) fn record(&mut self, request: &RequestId, outcome: Outcome, position: u64) {
        let window = self.windows.entry(request.node).or_default();
        if request.session > window.session {
            *window = Window { session: request.session, ..Window::default() };
        }
        window.last_position = position;
        window.record(request.seq, outcome);
    }

    /// Drops an evicted node's cached request outcomes. Retries of those requests are then rejected
    /// as stale, so they cannot re-add the node.
    pub(super) fn invalidate(&mut self, node: NodeId) {
        if let Some(window) = self.windows.get_mut(&node) {
            window.drop_outcomes();
        }
    }

    /// Bounds the number of cached request windows of nodes that are not, or no longer, members, by
    /// dropping the oldest.
    pub(super) fn trim(&mut self, is_member: impl Fn(&NodeId) -> bool, members: usize) {
        if self.windows.len() <= members + MAX_NON_MEMBERS {
            return;
        }
        let oldest = self
            .windows
            .iter()
            .filter(|(node, _)| !is_member(node))
            .min_by_key(|(node, window)| (window.last_position, **node))
            .map(|(node, _)| *node);
        if let Some(node) = oldest {
            self.windows.remove(&node);
        }
    }
}
