//! Demotes and evicts members whose Nodes have been deleted or are about to be. All voters watch
//! the Nodes, but only the leader acts.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use weft_cluster::leases::BackendError;
use weft_host::rate_limit::LogSampler;
use weft_host::{aligned_timer, lock};
use weft_kube::departed::Nodes;
use weft_proto::api::{Condition, Reason};
use weft_proto::id::NodeId;

use crate::context::KubeContext;
use crate::handles::Controller;
use crate::{conditions, node_lifetimes, recovery};

/// Interval between checks for departed members.
pub const DEPARTURE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of concurrent evictions.
const MAX_CONCURRENT_EVICTIONS: usize = 64;
/// Delay before a rejected eviction is retried.
const EVICTION_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Members whose eviction was rejected, with the time of the rejection and the condition to report.
#[derive(Default)]
struct RejectedEvictions(BTreeMap<NodeId, (Instant, Condition)>);

impl RejectedEvictions {
    /// Returns the next members to evict among those whose Nodes were deleted (`gone`). Skips
    /// members whose eviction was rejected within [`EVICTION_RETRY_DELAY`].
    fn due(&mut self, gone: &[NodeId], now: Instant) -> Vec<NodeId> {
        self.0.retain(|node, _| gone.contains(node));
        let in_cooldown = |node: &NodeId| {
            self.0
                .get(node)
                .is_some_and(|(at, _)| now.saturating_duration_since(*at) < EVICTION_RETRY_DELAY)
        };
        gone.iter()
            .filter(|node| !in_cooldown(node))
            .take(MAX_CONCURRENT_EVICTIONS)
            .copied()
            .collect()
    }
}

/// Evicts the members whose Nodes were deleted, and runs automatic quorum recovery. Runs forever.
/// Does nothing without Kubernetes.
pub(crate) async fn run(controller: Arc<Controller>) {
    let ctx = &*controller.context;
    tokio::join!(watch_while_voter(&controller, ctx), recovery::run(&controller, ctx));
}

/// Watches the Nodes whenever this node is a voter.
async fn watch_while_voter(controller: &Arc<Controller>, ctx: &KubeContext) {
    loop {
        while !controller.is_voter() || ctx.is_unconfirmed() {
            aligned_timer::wait_at_most(DEPARTURE_CHECK_INTERVAL).await;
        }
        let nodes = Mutex::new(Nodes::default());
        // The watch ends when this node stops being a voter.
        tokio::select! {
            () = ctx.kube.watch_nodes(&nodes) => {}
            () = evict_departed(controller, ctx, &nodes) => {}
            () = node_lifetimes::watch(controller, ctx, &nodes) => {}
        }
        ctx.departures().reset_timers();
        controller.conditions.set(Reason::NodeGone, None);
        tokio::time::sleep(DEPARTURE_CHECK_INTERVAL).await;
    }
}

/// Checks for members whose Nodes were deleted, and evicts them if this node is the leader. Runs
/// until this node stops being a voter, or the Nodes turn out to belong to another cluster.
async fn evict_departed(controller: &Arc<Controller>, ctx: &KubeContext, nodes: &Mutex<Nodes>) {
    let (mut rejected, log_sampler) = (RejectedEvictions::default(), Mutex::default());
    while controller.is_voter() && !ctx.is_unconfirmed() {
        let nodes = lock(nodes).snapshot();
        let (verdict, changed) = {
            let mut tracker = ctx.departures();
            let (name, members) = (ctx.kube.node_name(), controller.members());
            let verdict = tracker.evaluate(&nodes, name, &members, Instant::now());
            let changed = *tracker.had_node() != ctx.store.get().had_node;
            (verdict, changed.then(|| tracker.had_node().clone()))
        };
        if let Some(had_node) = changed {
            ctx.update_cache(move |cache| cache.had_node.clone_from(&had_node)).await;
        }
        if controller.consensus.is_leader() {
            let due = rejected.due(&verdict.evict, Instant::now());
            let blocked = rejected.0.values().next().map(|(_, condition)| condition.clone());
            controller
                .conditions
                .set(Reason::NodeGone, conditions::node_gone(&verdict.alive).or(blocked));
            // Evict concurrently: each eviction takes seconds, during which no other departure is
            // noticed.
            let evicted =
                join_all(due.into_iter().map(|n| evict(controller, ctx, n, &log_sampler))).await;
            rejected.0.extend(evicted.into_iter().flatten());
        } else {
            controller.conditions.set(Reason::NodeGone, None);
        }
        aligned_timer::wait_at_most(DEPARTURE_CHECK_INTERVAL).await;
    }
}

/// Evicts a member, or returns why it must stay. `log_sampler` rate-limits the warnings about
/// failed attempts.
async fn evict(
    controller: &Controller,
    ctx: &KubeContext,
    node: NodeId,
    log_sampler: &Mutex<LogSampler>,
) -> Option<(NodeId, (Instant, Condition))> {
    let name = controller.consensus.ledger().member(node).map(|m| m.name.clone())?;
    // The watch may be stale, so confirm with the API server.
    match ctx.kube.node_exists(&name).await {
        Ok(false) => {}
        Ok(true) => return None,
        Err(e) => {
            tracing::debug!(name, "not evicting the member: cannot query its Node: {e}");
            return None;
        }
    }
    match controller.membership.evict_member(node, &name, false).await {
        Ok(_) => tracing::info!(%node, name, "evicted: its Node was deleted and it is not alive"),
        Err(BackendError::Conflict(why)) => {
            return Some((node, (Instant::now(), conditions::eviction_blocked(&name, &why))));
        }
        Err(e) => {
            let times = lock(log_sampler).add(1, Instant::now());
            if let Some(times) = times {
                tracing::warn!(times, %node, name, "not evicted yet: {e}");
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_evictions_are_retried_later_and_do_not_block_others() {
        let start = Instant::now();
        let gone: Vec<_> = (0..100).map(|n| NodeId([n; 16])).collect();
        let mut rejected = RejectedEvictions::default();
        let first = rejected.due(&gone, start);
        assert_eq!(first, gone[..MAX_CONCURRENT_EVICTIONS]);
        let blocked = |node| (node, (start, conditions::eviction_blocked("n3", "it may live")));
        rejected.0.extend(first.into_iter().map(blocked));
        assert_eq!(rejected.due(&gone, start), gone[MAX_CONCURRENT_EVICTIONS..]);
        assert_eq!(
            rejected.due(&gone, start + EVICTION_RETRY_DELAY),
            gone[..MAX_CONCURRENT_EVICTIONS]
        );
        assert!(rejected.due(&[], start).is_empty() && rejected.0.is_empty());
    }
}
