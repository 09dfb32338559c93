//! Members whose Nodes were deleted, or are about to be, lose their votes, and are evicted: voters
//! watch, the leader acts.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use weft_host::collections::CollectTree;
use weft_proto::api::{Condition, Reason};
use weft_proto::id::NodeId;

use super::{Wired, judge, recovery, stays};
use crate::daemon::App;
use weft_cluster::leases::BackendError;
use weft_host::lock;
use weft_host::rate_limit::LogSampler;
use weft_kube::departed::{Member, Nodes};
use weft_mesh::net::PeerNet;

/// Between two looks.
pub const LOOK: Duration = Duration::from_secs(2);
/// Evictions at a time.
const AT_ONCE: usize = 64;
/// Before one is tried again that was refused.
const AGAIN: Duration = Duration::from_secs(30);

/// Members that must not be evicted as things are: when that was found, and what is told of it.
#[derive(Default)]
struct Refused(BTreeMap<NodeId, (Instant, Condition)>);

impl Refused {
    /// Of those that are gone, the next to be evicted.
    fn due(&mut self, gone: &[NodeId], now: Instant) -> Vec<NodeId> {
        self.0.retain(|node, _| gone.contains(node));
        let rests = |node: &NodeId| {
            self.0.get(node).is_some_and(|(at, _)| now.saturating_duration_since(*at) < AGAIN)
        };
        gone.iter().filter(|node| !rests(node)).take(AT_ONCE).copied().collect()
    }
}

/// For ever, where there is Kubernetes.
pub(crate) async fn run(app: Arc<App>) {
    let Some(wired) = &app.kubernetes else { return std::future::pending().await };
    tokio::join!(follow(&app, wired), recovery::run(&app, wired));
}

/// While this node has a vote, it watches the Nodes.
async fn follow(app: &Arc<App>, wired: &Wired) {
    loop {
        while !app.has_vote() || wired.is_astray() {
            tokio::time::sleep(LOOK).await;
        }
        let nodes = Mutex::new(Nodes::default());
        // The watch lives as long as the vote.
        tokio::select! {
            () = wired.kube.watch_nodes(&nodes) => {}
            () = watch_nodes(app, wired, &nodes) => {}
            () = stays::watch(app, wired, &nodes) => {}
        }
        wired.departed().pause();
        app.condition(Reason::NodeGone, None);
        tokio::time::sleep(LOOK).await;
    }
}

/// Until the vote is lost, or these are another cluster's Nodes.
async fn watch_nodes(app: &Arc<App>, wired: &Wired, nodes: &Mutex<Nodes>) {
    let (mut refused, told) = (Refused::default(), Mutex::default());
    while app.has_vote() && !wired.is_astray() {
        let nodes = lock(nodes).snapshot();
        let (verdict, news) = {
            let mut departed = wired.departed();
            let (name, members) = (wired.kube.node_name(), app.members());
            let verdict = departed.evaluate(&nodes, name, &members, Instant::now());
            let news = *departed.had_node() != wired.store.get().had_node;
            (verdict, news.then(|| departed.had_node().clone()))
        };
        if let Some(had_node) = news {
            wired.keep(move |cache| cache.had_node.clone_from(&had_node)).await;
        }
        if app.leads() {
            let due = refused.due(&verdict.evict, Instant::now());
            let stays = refused.0.values().next().map(|(_, condition)| condition.clone());
            app.condition(Reason::NodeGone, judge::node_gone(&verdict.alive).or(stays));
            // All at once: each takes seconds, and meanwhile nobody looks who else is leaving.
            let evicted = join_all(due.into_iter().map(|n| evict(app, wired, n, &told))).await;
            refused.0.extend(evicted.into_iter().flatten());
        } else {
            app.condition(Reason::NodeGone, None);
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// Evicts a member, or says why it must stay. `told`: what the log has said of tries that failed.
async fn evict(
    app: &App,
    wired: &Wired,
    node: NodeId,
    told: &Mutex<LogSampler>,
) -> Option<(NodeId, (Instant, Condition))> {
    let name = app.consensus.ledger().member(node).map(|m| m.name.clone())?;
    // The watch may lag behind: the server has the last word.
    match wired.kube.node_exists(&name).await {
        Ok(false) => {}
        Ok(true) => return None,
        Err(e) => {
            tracing::debug!(name, "not evicted, its Node cannot be asked for: {e}");
            return None;
        }
    }
    match app.evict_member(node, &name, false).await {
        Ok(_) => tracing::info!(%node, name, "evicted: its Node was deleted and it is not alive"),
        Err(BackendError::Conflict(why)) => {
            return Some((node, (Instant::now(), judge::stays(&name, &why))));
        }
        Err(e) => {
            let times = lock(told).add(1, Instant::now());
            if let Some(times) = times {
                tracing::warn!(times, %node, name, "not evicted yet: {e}");
            }
        }
    }
    None
}

impl App {
    pub(crate) fn leads(&self) -> bool {
        self.consensus.role() == "leader"
    }

    fn has_vote(&self) -> bool {
        matches!(self.consensus.role(), "leader" | "voter")
    }

    pub(crate) fn members(&self) -> BTreeMap<NodeId, Member> {
        let view = self.mesh.view();
        let ledger = self.consensus.ledger();
        let member =
            |name: &str, node| Member { name: name.to_owned(), alive: view.is_alive(node) };
        ledger.members().map(|(node, m)| (node, member(&m.name, node))).collect_tree()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_must_stay_is_tried_again_later_and_keeps_nobody_waiting() {
        let start = Instant::now();
        let gone: Vec<_> = (0..100).map(|n| NodeId([n; 16])).collect();
        let mut refused = Refused::default();
        let first = refused.due(&gone, start);
        assert_eq!(first, gone[..AT_ONCE]);
        let stays = |node| (node, (start, judge::stays("n3", "it may live")));
        refused.0.extend(first.into_iter().map(stays));
        assert_eq!(refused.due(&gone, start), gone[AT_ONCE..]);
        assert_eq!(refused.due(&gone, start + AGAIN), gone[..AT_ONCE]);
        assert!(refused.due(&[], start).is_empty() && refused.0.is_empty());
    }
}
