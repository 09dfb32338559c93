//! The page, and what it shows of the whole cluster.
//!
//! ```text
//! page ─► rounds ─► questions over the mesh ─► every node: report, meter
//!            └─► overview: one document for all who look
//! ```
//! All of it runs only while somebody looks, and costs the same however many do.

pub(crate) mod cache;
mod demand;
#[doc(hidden)]
pub mod inspect;
pub(crate) mod meter;
mod overview;
pub mod page;
pub(crate) mod questions;
pub(crate) mod report;
mod rounds;

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Bytes;
use futures_util::future::BoxFuture;
use serde::Serialize;
use tokio::sync::Notify;
use weft_cluster::leases::BackendError;
use weft_proto::api::flows::Flows;
use weft_proto::api::network::NodeReport;

use self::cache::Cache;
use self::questions::{Question, ask_one, find};
use crate::daemon::App;
use crate::flows::gather::gather;
use crate::flows::{self, Scope, Selection};

const NODE_PATIENCE: Duration = Duration::from_secs(2);
/// Between two looks for what can be freed.
const TIDY: Duration = Duration::from_secs(10);

/// A JSON document, shared by all who ask for it.
pub type Document = Result<Bytes, BackendError>;

/// What the page and `agent flows` ask of an agent.
pub trait Observer: Send + Sync {
    /// The cluster, as soon as there is another round than `after`.
    fn network(&self, after: u64) -> BoxFuture<'_, Document>;
    /// One node with its pods.
    fn node(&self, name: String) -> BoxFuture<'_, Document>;
    /// Who talks to whom.
    fn flows(&self, scope: Scope, selection: Selection) -> BoxFuture<'_, Document>;
    /// This node's flows for Prometheus, if `FLOW_METRICS` asks for any.
    fn flows_for_metrics(&self) -> BoxFuture<'_, Option<Flows>>;
    /// What `STATUS_ADDR` shows.
    fn exposure(&self) -> weft_config::StatusUi;
}

/// What is kept while somebody looks.
pub(crate) struct Watching {
    pub(crate) meter: meter::Meter,
    pub(crate) flows: flows::State,
    rounds: rounds::Rounds,
    /// This node's answers to questions.
    answers: Cache<Document>,
    /// What it has gathered for callers of the API.
    gathered: Cache<Document>,
    used: Notify,
}

impl Default for Watching {
    fn default() -> Self {
        Self {
            meter: meter::Meter::default(),
            flows: flows::State::default(),
            rounds: rounds::Rounds::default(),
            answers: Cache::new(Duration::from_millis(250), 16),
            gathered: Cache::new(Duration::from_millis(900), 16),
            used: Notify::new(),
        }
    }
}

/// Answers other nodes, and asks them while somebody looks; for ever.
pub(crate) async fn run(app: Arc<App>) {
    questions::serve(&app);
    tokio::join!(rounds::run(&app), tidy(&app.health.watching));
}

/// Gives memory back when nobody looks any more, and then sleeps.
async fn tidy(watching: &Watching) {
    loop {
        watching.used.notified().await;
        loop {
            tokio::time::sleep(TIDY).await;
            let Watching { answers, gathered, flows, meter, .. } = watching;
            let now = Instant::now();
            if answers.expire(now) & gathered.expire(now) & flows.expire(now) & meter.expire(now) {
                break;
            }
        }
    }
}

fn document<T: Serialize>(value: &T) -> Document {
    let json = serde_json::to_vec(value).map_err(|e| BackendError::Internal(e.to_string()))?;
    Ok(json.into())
}

impl App {
    async fn gathered(&self, key: &str, work: BoxFuture<'_, Document>) -> Document {
        let watching = &self.health.watching;
        let gathered = watching.gathered.get(key, work).await;
        watching.used.notify_one();
        gathered
    }
}

impl Observer for App {
    fn network(&self, after: u64) -> BoxFuture<'_, Document> {
        Box::pin(self.health.watching.rounds.next(after))
    }

    fn node(&self, name: String) -> BoxFuture<'_, Document> {
        Box::pin(async move {
            let ask = Box::pin(async {
                let asked = ask_one(self, find(self, &name)?.0, &Question::Details, NODE_PATIENCE);
                let silent = |why| BackendError::NotReady(format!("{name}: {why}"));
                document::<NodeReport>(&asked.await.map_err(silent)?)
            });
            self.gathered(&format!("node {name}"), ask).await
        })
    }

    fn flows(&self, scope: Scope, selection: Selection) -> BoxFuture<'_, Document> {
        Box::pin(async move {
            let ask = Box::pin(async { document(&gather(self, &scope, &selection).await?) });
            self.gathered(&format!("flows {scope:?} {selection:?}"), ask).await
        })
    }

    fn flows_for_metrics(&self) -> BoxFuture<'_, Option<Flows>> {
        Box::pin(async move {
            let limit = Some(self.config.flow_metrics).filter(|limit| *limit > 0)?;
            let flows = self.flows(Scope::Here, Selection { limit, ..Selection::default() });
            serde_json::from_slice(&flows.await.ok()?).ok()
        })
    }

    fn exposure(&self) -> weft_config::StatusUi {
        self.config.status_ui
    }
}
