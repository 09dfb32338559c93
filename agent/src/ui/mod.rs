//! The web UI, and the cluster-wide data that it shows.
//!
//! ```text
//! page ─► rounds ─► queries over the mesh ─► every node: report, meter
//!            └─► overview: one document for all clients
//! ```
//! This work runs only while a client is watching, and its cost does not depend on the number of
//! clients.

pub(crate) mod cache;
mod demand;
#[doc(hidden)]
pub mod inspect;
pub(crate) mod meter;
mod overview;
pub mod page;
pub(crate) mod queries;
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
use self::queries::{ViewRequest, find_node, query_view};
use crate::daemon::App;
use crate::flows::gather::gather;
use crate::flows::{self, Scope, Selection};

const NODE_QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between checks for expired cache entries.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(10);

/// A JSON document, shared by all clients that request it.
pub type Document = Result<Bytes, BackendError>;

/// The data that the web UI and `agent flows` request from an agent.
pub trait Observer: Send + Sync {
    /// Returns the cluster overview, as soon as the latest round of polling the nodes has a number
    /// other than `after`.
    fn network(&self, after: u64) -> BoxFuture<'_, Document>;
    /// Returns the details of one node, including its pods.
    fn node(&self, name: String) -> BoxFuture<'_, Document>;
    /// Returns the flows of the nodes in `scope` that match the filters in `selection`.
    fn flows(&self, scope: Scope, selection: Selection) -> BoxFuture<'_, Document>;
    /// Returns this node's flows for Prometheus, or `None` if `FLOW_METRICS` is 0 or they cannot be
    /// listed.
    fn flows_for_metrics(&self) -> BoxFuture<'_, Option<Flows>>;
    /// Returns how much of the web UI is exposed on `STATUS_ADDR`.
    fn exposure(&self) -> weft_config::StatusUi;
}

/// State that is kept while a client is watching.
pub(crate) struct UiState {
    pub(crate) meter: meter::Meter,
    pub(crate) flows: flows::State,
    rounds: rounds::Rounds,
    /// This node's responses to view requests.
    responses: Cache<Document>,
    /// Documents gathered for API clients.
    gathered: Cache<Document>,
    used: Notify,
}

impl Default for UiState {
    fn default() -> Self {
        Self {
            meter: meter::Meter::default(),
            flows: flows::State::default(),
            rounds: rounds::Rounds::default(),
            responses: Cache::new(Duration::from_millis(250), 16),
            gathered: Cache::new(Duration::from_millis(900), 16),
            used: Notify::new(),
        }
    }
}

/// Serves the requests of other nodes, and polls them while a client is watching. Never returns.
pub(crate) async fn run(app: Arc<App>) {
    queries::serve(&app);
    tokio::join!(rounds::run(&app), expire_caches(&app.health.ui));
}

/// Frees cached data once no client is watching, then sleeps until the next use.
async fn expire_caches(watching: &UiState) {
    loop {
        watching.used.notified().await;
        loop {
            tokio::time::sleep(EXPIRY_INTERVAL).await;
            let UiState { responses, gathered, flows, meter, .. } = watching;
            let now = Instant::now();
            if responses.expire(now) & gathered.expire(now) & flows.expire(now) & meter.expire(now)
            {
                break;
            }
        }
    }
}

fn to_document<T: Serialize>(value: &T) -> Document {
    let json = serde_json::to_vec(value).map_err(|e| BackendError::Internal(e.to_string()))?;
    Ok(json.into())
}

impl App {
    async fn cached_document(&self, key: &str, work: BoxFuture<'_, Document>) -> Document {
        let watching = &self.health.ui;
        let gathered = watching.gathered.get(key, work).await;
        watching.used.notify_one();
        gathered
    }
}

impl Observer for App {
    fn network(&self, after: u64) -> BoxFuture<'_, Document> {
        Box::pin(self.health.ui.rounds.wait_for_round(after))
    }

    fn node(&self, name: String) -> BoxFuture<'_, Document> {
        Box::pin(async move {
            let fetch = Box::pin(async {
                let query = query_view(
                    self,
                    find_node(self, &name)?.0,
                    &ViewRequest::Details,
                    NODE_QUERY_TIMEOUT,
                );
                let not_ready = |why| BackendError::NotReady(format!("{name}: {why}"));
                to_document::<NodeReport>(&query.await.map_err(not_ready)?)
            });
            self.cached_document(&format!("node {name}"), fetch).await
        })
    }

    fn flows(&self, scope: Scope, selection: Selection) -> BoxFuture<'_, Document> {
        Box::pin(async move {
            let fetch = Box::pin(async { to_document(&gather(self, &scope, &selection).await?) });
            self.cached_document(&format!("flows {scope:?} {selection:?}"), fetch).await
        })
    }

    fn flows_for_metrics(&self) -> BoxFuture<'_, Option<Flows>> {
        Box::pin(async move {
            let limit = Some(self.config.flow_metrics).filter(|limit| *limit > 0)?;
            let flows = self.flows(Scope::Local, Selection { limit, ..Selection::default() });
            serde_json::from_slice(&flows.await.ok()?).ok()
        })
    }

    fn exposure(&self) -> weft_config::StatusUi {
        self.config.status_ui
    }
}
