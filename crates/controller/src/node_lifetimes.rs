//! Estimates how long the voters' machines will exist. The leader derives this from their Nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use weft_cluster::consensus::NodeLifetime;
use weft_host::collections::CollectTree;
use weft_host::lock;
use weft_kube::departed::Nodes;
use weft_kube::nodes::RemovalStatus;
use weft_proto::id::NodeId;

use crate::context::KubeContext;
use crate::handles::Controller;

/// Interval between checks for changed Nodes. An autoscaler gives a machine only five seconds of
/// notice.
const NODE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between recomputations of the Raft voters and the members that would become voters
/// next. Each one iterates over all members.
const VOTER_REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// Number of potential future voters whose Nodes are checked for a planned removal, in addition to
/// the voters' Nodes.
const CANDIDATE_COUNT: usize = 3;
/// How long a member gets no Raft vote back after its Node was last marked for possible removal,
/// because it may soon be marked again.
const REMOVAL_COOLDOWN: Duration = Duration::from_secs(300);

/// Tracks whether the Nodes of some members are about to be removed, for example by an autoscaler,
/// and when each was last marked for possible removal.
#[derive(Debug, Default)]
struct RemovalTracker(BTreeMap<NodeId, (RemovalStatus, Option<Instant>)>);

impl RemovalTracker {
    /// Records the status of a member's Node, or `None` if it has no Node.
    fn record(&mut self, node: NodeId, status: Option<RemovalStatus>, now: Instant) {
        let status = status.unwrap_or(RemovalStatus::Possible);
        let before = self.0.get(&node).and_then(|(_, flagged)| *flagged);
        self.0.insert(
            node,
            (status, if status == RemovalStatus::NotPlanned { before } else { Some(now) }),
        );
    }

    /// Returns the expected lifetime of each member. Members without an entry are assumed to stay.
    fn lifetimes(
        &self,
        control_plane: &BTreeSet<NodeId>,
        now: Instant,
    ) -> BTreeMap<NodeId, NodeLifetime> {
        let mut lifetimes: BTreeMap<_, _> =
            control_plane.iter().map(|node| (*node, NodeLifetime::LongLived)).collect_tree();
        for (node, (status, flagged)) in &self.0 {
            let flagged =
                flagged.is_some_and(|at| now.saturating_duration_since(at) < REMOVAL_COOLDOWN);
            match status {
                RemovalStatus::Imminent => drop(lifetimes.insert(*node, NodeLifetime::Leaving)),
                RemovalStatus::Possible => drop(lifetimes.insert(*node, NodeLifetime::MayLeave)),
                RemovalStatus::NotPlanned if flagged => {
                    lifetimes.insert(*node, NodeLifetime::MayLeave);
                }
                RemovalStatus::NotPlanned => {}
            }
        }
        lifetimes
    }
}

/// While this node is the leader, estimates from their Nodes how long the voters' machines will
/// exist. Runs for as long as this node is a voter.
pub(crate) async fn watch(controller: &Arc<Controller>, ctx: &KubeContext, nodes: &Mutex<Nodes>) {
    let mut tracker = RemovalTracker::default();
    let (mut electorate, mut found_at) = (Vec::new(), None::<Instant>);
    loop {
        tokio::time::sleep(NODE_POLL_INTERVAL).await;
        if !controller.consensus.is_leader() || !lock(nodes).complete {
            (tracker, found_at) = (RemovalTracker::default(), None);
            continue;
        }
        let now = Instant::now();
        if found_at.is_none_or(|at| now.saturating_duration_since(at) >= VOTER_REFRESH_INTERVAL) {
            (electorate, found_at) =
                (controller.consensus.voters_and_candidates(CANDIDATE_COUNT), Some(now));
            tracker.0.retain(|node, _| electorate.contains(node));
        }
        let ledger = controller.consensus.ledger();
        let members =
            electorate.iter().filter_map(|node| Some((*node, &ledger.member(*node)?.name)));
        let (due, control_plane) = {
            let mut nodes = lock(nodes);
            let due = members.filter(|(node, name)| {
                nodes.changed.contains(*name) || !tracker.0.contains_key(node)
            });
            let due: Vec<(NodeId, String)> = due.map(|(node, name)| (node, name.clone())).collect();
            nodes.changed.clear();
            let control_plane =
                nodes.control_plane.iter().filter_map(|name| ledger.node_by_name(name));
            (due, control_plane.collect_tree())
        };
        let results = join_all(due.into_iter().map(|(node, name)| async move {
            let status = ctx.kube.node_removal_status(&name).await;
            (node, name, status)
        }));
        for (node, name, status) in results.await {
            match status {
                Ok(status) => tracker.record(node, status, Instant::now()),
                Err(e) => {
                    tracing::debug!(name, "cannot query the member's Node: {e}");
                    lock(nodes).changed.insert(name);
                }
            }
        }
        controller.consensus.set_lifetimes(tracker.lifetimes(&control_plane, Instant::now()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removal_candidate_stays_flagged_during_the_cooldown() {
        let start = Instant::now();
        let [server, worker] = [1, 2].map(|n| NodeId([n; 16]));
        let control_plane = BTreeSet::from([server]);
        let mut tracker = RemovalTracker::default();
        let mut lifetimes = |status, at| {
            tracker.record(server, status, at);
            tracker.record(worker, status, at);
            let lifetimes = tracker.lifetimes(&control_plane, at);
            [server, worker].map(|node| lifetimes.get(&node).copied().unwrap_or_default())
        };
        assert_eq!(
            lifetimes(Some(RemovalStatus::NotPlanned), start),
            [NodeLifetime::LongLived, NodeLifetime::Normal]
        );
        assert_eq!(lifetimes(Some(RemovalStatus::Imminent), start), [NodeLifetime::Leaving; 2]);
        assert_eq!(
            lifetimes(None, start),
            [NodeLifetime::MayLeave; 2],
            "a missing Node suggests removal"
        );
        // The autoscaler has withdrawn the mark, which happens often.
        assert_eq!(lifetimes(Some(RemovalStatus::NotPlanned), start), [NodeLifetime::MayLeave; 2]);
        assert_eq!(
            lifetimes(Some(RemovalStatus::NotPlanned), start + REMOVAL_COOLDOWN),
            [NodeLifetime::LongLived, NodeLifetime::Normal]
        );
    }
}
