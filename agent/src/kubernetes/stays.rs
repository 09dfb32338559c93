//! How long the machines of voters will be there: the leader looks at their Nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use weft_host::collections::CollectTree;
use weft_proto::id::NodeId;

use super::Wired;
use crate::daemon::App;
use weft_cluster::consensus::Stay;
use weft_host::lock;
use weft_kube::departed::Nodes;
use weft_kube::nodes::Fate;

/// Between two looks whether any Node has changed: an autoscaler gives its machines five seconds.
const GLANCE: Duration = Duration::from_millis(500);
/// Who votes, and who could next, is found out so often: a leader goes through all members for it.
const ELECTORATE: Duration = Duration::from_secs(5);
/// Members without a vote whose Nodes are looked at, too.
const NEXT: usize = 3;
/// A Node that was a candidate for removal may soon be one again: until then, no vote returns to it.
const DOUBT: Duration = Duration::from_secs(300);

/// What the Nodes of some members have said.
#[derive(Debug, Default)]
struct Fates(BTreeMap<NodeId, (Fate, Option<Instant>)>);

impl Fates {
    /// A Node was looked at; `None` if there is none.
    fn note(&mut self, node: NodeId, fate: Option<Fate>, now: Instant) {
        let fate = fate.unwrap_or(Fate::MayGo);
        let before = self.0.get(&node).and_then(|(_, doubted)| *doubted);
        self.0.insert(node, (fate, if fate == Fate::Stays { before } else { Some(now) }));
    }

    /// How long each member will be there; of whom nothing is known stays. `lasting` are those of
    /// the control plane.
    fn stays(&self, lasting: &BTreeSet<NodeId>, now: Instant) -> BTreeMap<NodeId, Stay> {
        let mut stays: BTreeMap<_, _> =
            lasting.iter().map(|node| (*node, Stay::Lasts)).collect_tree();
        for (node, (fate, doubted)) in &self.0 {
            let doubted = doubted.is_some_and(|at| now.saturating_duration_since(at) < DOUBT);
            match fate {
                Fate::Goes => drop(stays.insert(*node, Stay::Leaves)),
                Fate::MayGo => drop(stays.insert(*node, Stay::MayLeave)),
                Fate::Stays if doubted => drop(stays.insert(*node, Stay::MayLeave)),
                Fate::Stays => {}
            }
        }
        stays
    }
}

/// For as long as this node has a vote.
pub(crate) async fn watch(app: &Arc<App>, wired: &Wired, nodes: &Mutex<Nodes>) {
    let mut told = Fates::default();
    let (mut electorate, mut found_at) = (Vec::new(), None::<Instant>);
    loop {
        tokio::time::sleep(GLANCE).await;
        if !app.leads() || !lock(nodes).complete {
            (told, found_at) = (Fates::default(), None);
            continue;
        }
        let now = Instant::now();
        if found_at.is_none_or(|at| now.saturating_duration_since(at) >= ELECTORATE) {
            (electorate, found_at) = (app.consensus.electorate(NEXT), Some(now));
            told.0.retain(|node, _| electorate.contains(node));
        }
        let ledger = app.consensus.ledger();
        let members =
            electorate.iter().filter_map(|node| Some((*node, &ledger.member(*node)?.name)));
        let (due, lasting) = {
            let mut nodes = lock(nodes);
            let due = members
                .filter(|(node, name)| nodes.changed.contains(*name) || !told.0.contains_key(node));
            let due: Vec<(NodeId, String)> = due.map(|(node, name)| (node, name.clone())).collect();
            nodes.changed.clear();
            let lasting = nodes.lasting.iter().filter_map(|name| ledger.node_by_name(name));
            (due, lasting.collect_tree())
        };
        let looked = join_all(due.into_iter().map(|(node, name)| async move {
            let fate = wired.kube.node_fate(&name).await;
            (node, name, fate)
        }));
        for (node, name, fate) in looked.await {
            match fate {
                Ok(fate) => told.note(node, fate, Instant::now()),
                Err(e) => {
                    tracing::debug!(name, "its Node cannot be looked at: {e}");
                    lock(nodes).changed.insert(name);
                }
            }
        }
        app.consensus.set_stays(told.stays(&lasting, Instant::now()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_doubt_is_remembered_for_a_while() {
        let start = Instant::now();
        let [server, worker] = [1, 2].map(|n| NodeId([n; 16]));
        let lasting = BTreeSet::from([server]);
        let mut told = Fates::default();
        let mut stays = |fate, at| {
            told.note(server, fate, at);
            told.note(worker, fate, at);
            let stays = told.stays(&lasting, at);
            [server, worker].map(|node| stays.get(&node).copied().unwrap_or_default())
        };
        assert_eq!(stays(Some(Fate::Stays), start), [Stay::Lasts, Stay::Stays]);
        assert_eq!(stays(Some(Fate::Goes), start), [Stay::Leaves; 2]);
        assert_eq!(stays(None, start), [Stay::MayLeave; 2], "no Node is no good sign");
        // The autoscaler has changed its mind, as it does all the time.
        assert_eq!(stays(Some(Fate::Stays), start), [Stay::MayLeave; 2]);
        assert_eq!(stays(Some(Fate::Stays), start + DOUBT), [Stay::Lasts, Stay::Stays]);
    }
}
