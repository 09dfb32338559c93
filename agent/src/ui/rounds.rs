//! Asks the nodes again and again, while somebody looks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio::sync::watch;
use weft_cluster::leases::BackendError;
use weft_host::collections::CollectTree;
use weft_host::machine::now_ms;
use weft_mesh::net::PeerNet;
use weft_proto::api::Health;
use weft_proto::api::network::NodeReport;
use weft_proto::frame::Frame;
use weft_proto::id::NodeId;
use weft_proto::wire::v1::{Summary, SummaryAsk};

use super::demand::Demand;
use super::overview::{Reports, overview};
use super::questions::{Question, call};
use super::{Document, document};
use crate::daemon::App;
use crate::nodes::ask::{NoAnswer, others, read_json};
use crate::nodes::cluster_status::unanswered;

/// Up to so many nodes, all are asked in every round, for all their paths.
pub(super) const SMALL: usize = 32;
/// In larger clusters so many are asked each second. Each may take a connection for 20 s, and of the
/// usual `CONN_LIMIT` enough must be left for flows and for the agent's own work.
const PER_SECOND: usize = 4;
/// A round takes one more second for so many nodes, because its document grows with them.
const NODES_PER_SECOND: usize = 1000;
const PATIENCE: Duration = Duration::from_secs(1);
/// Rounds go on for so long after a request.
const LINGER: Duration = Duration::from_secs(10);

/// The last round, with its number.
#[derive(Default)]
pub(super) struct Rounds {
    demand: Demand,
    latest: watch::Sender<Option<(u64, Document)>>,
}

impl Rounds {
    /// The latest round, as soon as it is another than `after`.
    pub(super) async fn next(&self, after: u64) -> Document {
        let mut latest = self.latest.subscribe();
        loop {
            self.demand.raise(LINGER);
            if let Some((round, document)) = &*latest.borrow_and_update()
                && *round != after
            {
                return document.clone();
            }
            latest.changed().await.map_err(|error| BackendError::Internal(error.to_string()))?;
        }
    }
}

/// For ever.
pub(super) async fn run(app: &App) {
    let rounds = &app.health.watching.rounds;
    loop {
        rounds.demand.wait().await;
        let (mut reports, mut turns) = (Reports::new(), Turns::default());
        while rounds.demand.holds() {
            let began = Instant::now();
            let mut nodes = others(app);
            nodes.insert(app.me, app.config.node_name.clone());
            let seconds = nodes.len().div_ceil(NODES_PER_SECOND);
            let budget = if reports.is_empty() { SMALL } else { seconds * PER_SECOND };
            ask(app, &nodes, &mut reports, &mut turns, budget).await;
            let mut network =
                overview(&app.build_status(), &app.consensus.ledger(), &nodes, &reports);
            // By the clock, so that it is another one after a restart, too.
            (network.round, network.complete) = (now_ms(), nodes.len() <= SMALL);
            rounds.latest.send_replace(Some((network.round, document(&network))));
            tokio::time::sleep_until((began + Duration::from_secs(seconds as u64)).into()).await;
        }
        rounds.latest.send_replace(None);
    }
}

async fn ask(
    app: &App,
    nodes: &BTreeMap<NodeId, String>,
    reports: &mut Reports,
    turns: &mut Turns,
    budget: usize,
) {
    let view = app.mesh.view();
    let (living, dead): (Vec<_>, Vec<_>) = nodes.keys().partition(|node| view.is_alive(**node));
    reports.retain(|node, _| nodes.contains_key(node));
    let (question, chosen) = if nodes.len() <= SMALL {
        (Question::Paths, living.iter().copied().collect_tree())
    } else {
        let troubled = |node: &&NodeId| {
            reports
                .get(node)
                .is_some_and(|it| it.summary.health != Health::Ok || !it.paths.is_empty())
        };
        let troubled: Vec<NodeId> = living.iter().filter(troubled).copied().collect();
        (Question::Faults, turns.choose(&living, &troubled, budget))
    };
    // This node costs no call, nor does a dead one.
    let mut asked: BTreeSet<NodeId> = chosen;
    asked.extend(dead.into_iter().chain([app.me]));
    let answers = join_all(asked.iter().map(|node| report_of(app, *node, &question))).await;
    for (node, answer) in asked.into_iter().zip(answers) {
        let name = nodes[&node].clone();
        let report = match answer {
            Ok(NodeReport { mut summary, leases, paths, .. }) => {
                // The name by which the cluster knows it counts.
                (summary.name, summary.answers) = (name, true);
                // Between two turns, gossip has the newer number.
                let leases = if question == Question::Paths { leases } else { 0 };
                NodeReport { summary, leases, paths, ..NodeReport::default() }
            }
            Err(why) => {
                let summary = unanswered(name, why, app.kubernetes.is_some());
                NodeReport { summary, ..NodeReport::default() }
            }
        };
        reports.insert(node, report);
    }
}

async fn report_of(app: &App, node: NodeId, question: &Question) -> Result<NodeReport, NoAnswer> {
    let failed = |error: &dyn std::error::Error| NoAnswer::Failed(error.to_string());
    match call(app, node, question, PATIENCE).await {
        // The version before, and an agent that waits for a takeover, still tell their conditions.
        Err(NoAnswer::OlderVersion) => {
            let asked = Frame::new(&SummaryAsk).map_err(|error| failed(&error))?;
            let answer = app.mesh.call(node, asked, PATIENCE).await;
            let summary = read_json(answer, |summary: Summary| summary.json)?;
            Ok(NodeReport { summary, ..NodeReport::default() })
        }
        answer => serde_json::from_slice(&answer?).map_err(|error| failed(&error)),
    }
}

/// Whose turn it is in a large cluster. Pure.
#[derive(Debug, Default)]
struct Turns {
    /// The last that was asked, of the troubled nodes and of all.
    last: [Option<NodeId>; 2],
}

impl Turns {
    /// At most `budget` nodes of the sorted lists, up to half of them `troubled`.
    fn choose(&mut self, all: &[NodeId], troubled: &[NodeId], budget: usize) -> BTreeSet<NodeId> {
        let mut chosen = BTreeSet::new();
        for (last, (nodes, until)) in
            self.last.iter_mut().zip([(troubled, budget / 2), (all, budget)])
        {
            let (before, after) =
                nodes.split_at(nodes.partition_point(|node| Some(*node) <= *last));
            for node in after.iter().chain(before) {
                if chosen.len() >= until {
                    break;
                }
                chosen.insert(*node);
                *last = Some(*node);
            }
        }
        chosen
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn troubled_nodes_are_asked_often_and_all_in_turn() {
        let all: Vec<NodeId> = (0..100).map(|n| NodeId(std::array::from_fn(|_| n))).collect();
        for troubled in [&all[..0], &all[40..43], &all[10..90]] {
            let (mut turns, mut asked) = (Turns::default(), BTreeSet::new());
            for _ in 0..13 {
                let chosen = turns.choose(&all, troubled, 16);
                assert_eq!(chosen.len(), 16);
                let of_them = troubled.iter().filter(|node| chosen.contains(node)).count();
                assert!(of_them >= troubled.len().min(8));
                asked.extend(chosen);
            }
            assert_eq!(asked.len(), all.len());
        }
    }
}
