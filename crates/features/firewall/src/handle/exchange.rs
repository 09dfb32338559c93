//! Spreads the history and the members' reports over the mesh.
//!
//! A node sends its summary to a few peers whenever it changes, and gets what differs in return. A peer that
//! finds a difference asks back.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use rand::seq::IteratorRandom;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use weft_host::aligned_timer;
use weft_host::machine::{self, spawn_in};
use weft_mesh::net::{BoxFuture, PeerNet, Service};
use weft_overlay::query::{QueryError, read_json, require_key};
use weft_proto::frame::Frame;
use weft_proto::id::NodeId;
use weft_proto::wire::firewall::{FirewallQuery, FirewallReply};
use weft_proto::wire::v1::Failure;

use super::Firewall;
use crate::engine::Engine;
use crate::replica::{Difference, Summary};

pub(super) const FANOUT: usize = 4;
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval of the exchanges with a random member, which repair lost ones.
const ANTI_ENTROPY_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after each round, in which further changes accumulate.
const ROUND_PAUSE: Duration = Duration::from_millis(200);
/// After this time without an answer, a node acts on what it knows.
pub(super) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct Query {
    summary: Summary,
    /// The receiver does not ask back, so that a lasting difference causes no endless exchange.
    is_follow_up: bool,
}

impl Firewall {
    /// Runs forever, but is idle while the cluster has no firewall.
    pub(super) async fn keep_exchanging(self: &Arc<Self>, mut follow_ups: mpsc::Receiver<NodeId>) {
        let mut views = self.view.subscribe();
        let mut announced = views.borrow().summary.clone();
        loop {
            let view = views.borrow_and_update().clone();
            if view.must_catch_up {
                self.catch_up().await;
            } else if view.summary != announced {
                announced = view.summary;
                self.exchange_with_neighbors().await;
            } else {
                let (peer, is_follow_up) = tokio::select! {
                    _ = views.changed() => continue,
                    peer = follow_ups.recv() => (peer, true),
                    () = aligned_timer::wait(ANTI_ENTROPY_INTERVAL), if view.is_in_use => (self.choose_peer(), false),
                };
                self.exchange(Vec::from_iter(peer), Query { summary: view.summary, is_follow_up })
                    .await;
            }
            tokio::time::sleep(ROUND_PAUSE).await;
        }
    }

    /// Asks until a node that has caught up answers, all members do, or a full sample knows no firewall.
    async fn catch_up(self: &Arc<Self>) {
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        while self.observer.mesh.key().is_some() && Instant::now() < deadline {
            let answers = self.exchange_with_neighbors().await;
            if !self.view.borrow().must_catch_up {
                return;
            }
            let is_unused = answers == FANOUT && !self.view.borrow().is_in_use;
            if is_unused || answers + 1 >= self.observer.list_members().len() {
                break;
            }
            tokio::time::sleep(ROUND_PAUSE).await;
        }
        tracing::debug!("no other node knows more about the node firewall");
        self.change(|engine| engine.replica.has_caught_up = true).await;
    }

    fn choose_peer(&self) -> Option<NodeId> {
        let (view, me) = (self.observer.mesh.view(), self.observer.mesh.me());
        let running = view.members.keys().filter(|node| **node != me && view.is_alive(**node));
        running.copied().choose(&mut machine::rng())
    }

    /// Returns the number of nodes that have answered.
    pub(super) async fn exchange_with_neighbors(self: &Arc<Self>) -> usize {
        let view = self.observer.mesh.view();
        let running =
            self.observer.mesh.neighbors().into_iter().filter(|node| view.is_alive(*node));
        let peers = running.sample(&mut machine::rng(), FANOUT);
        let summary = self.view.borrow().summary.clone();
        self.exchange(peers, Query { summary, is_follow_up: false }).await
    }

    async fn exchange(self: &Arc<Self>, peers: Vec<NodeId>, query: Query) -> usize {
        let json = serde_json::to_vec(&query).unwrap_or_default();
        let (Ok(frame), Some(_)) = (Frame::new(&FirewallQuery { json }), self.observer.mesh.key())
        else {
            return 0;
        };
        let (mut calls, mut answers) = (JoinSet::new(), 0);
        for peer in peers {
            let (mesh, frame) = (self.observer.mesh.clone(), frame.clone());
            spawn_in(&mut calls, async move { mesh.call(peer, frame, CALL_TIMEOUT).await });
        }
        while let Some(Ok(response)) = calls.join_next().await {
            match read_json::<_, Difference>(response, |reply: FirewallReply| reply.json) {
                Ok(difference) => {
                    let has_news = difference.history.is_some() || !difference.reports.is_empty();
                    if has_news || self.view.borrow().must_catch_up {
                        self.change(|engine| engine.merge(difference)).await;
                    }
                    answers += 1;
                }
                Err(QueryError::OlderVersion) => answers += 1,
                Err(QueryError::Failed(why)) => {
                    tracing::debug!(why, "cannot exchange the node firewall's state");
                }
            }
        }
        answers
    }
}

/// Answers the queries of other nodes.
pub(super) struct ExchangeService {
    /// Weak to avoid a reference cycle through the mesh.
    pub firewall: Weak<Firewall>,
    pub follow_ups: mpsc::Sender<NodeId>,
}

impl ExchangeService {
    async fn answer(&self, from: NodeId, frame: Frame) -> Result<Option<Frame>, Failure> {
        let stopping = || Failure {
            code: Failure::INTERNAL,
            message: "its agent is shutting down".to_owned(),
        };
        let firewall = self.firewall.upgrade().ok_or_else(stopping)?;
        require_key(&firewall.observer.mesh)?;
        let FirewallQuery { json } = frame.decode()?;
        let Query { summary, is_follow_up } = serde_json::from_slice(&json)
            .map_err(|error| Failure { code: Failure::BAD_REQUEST, message: error.to_string() })?;
        let reports_differ = firewall.view.borrow().summary.reports != summary.reports;
        if reports_differ && !firewall.view.borrow().is_in_use {
            firewall.change(Engine::request_report).await;
        }
        let difference = firewall.engine.lock().await.replica.compare(&summary);
        if !is_follow_up && (reports_differ || difference.history.is_some()) {
            // If the queue is full, the nodes in it will provide the same news.
            let _ = self.follow_ups.try_send(from);
        }
        let json = serde_json::to_vec(&difference).unwrap_or_default();
        Ok(Some(Frame::new(&FirewallReply { json })?))
    }
}

impl Service for ExchangeService {
    fn handle(&self, from: NodeId, frame: Frame) -> BoxFuture<'_, Result<Option<Frame>, Failure>> {
        Box::pin(self.answer(from, frame))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_json_between_nodes_is_frozen() {
        weft_testkit::JsonSamples::read("firewall")
            .check::<Query>("query")
            .check::<Difference>("difference")
            .finish();
    }
}
