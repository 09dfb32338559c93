//! The agent side of the diagnostic commands.
//!
//! ```text
//! command ──POST /v1/diagnose──► its agent ──mesh──► the other agents
//! ```
//! The command drives the steps and evaluates the results; its agent only relays the requests. An
//! agent therefore holds state only for work in progress on its own node, and that state expires on
//! its own.

pub(crate) mod capture;
pub(crate) mod connect;
pub(crate) mod destination;
mod explain;
#[doc(hidden)]
pub mod inspect;
mod kernel;
mod locate;
mod relay;
pub(crate) mod report;
mod tap;
pub(crate) mod test;
pub(crate) mod trace;

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use weft_host::machine;
use weft_proto::id::NodeId;

use crate::daemon::App;
pub(crate) use connect::{Outcome, format_millis};
pub(crate) use explain::explain;
pub(crate) use locate::LocateResult;
pub use relay::{NodeReply, RelayRequest, StepError};
pub(crate) use relay::{relay, serve};

/// One step of a diagnostic command, executed on one node. New fields need a default value; a
/// change of meaning needs a new variant.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Request {
    /// The response is a [`test::Participant`].
    TestBegin(u64),
    /// The response is a [`test::SendResults`].
    TestSend(test::Plan),
    /// The response is a [`test::Arrivals`].
    TestEnd(u64),
    /// The response is a [`report::Files`].
    Report { names: bool },
    /// Looks up a pod name or an address. The response is a list of [`LocateResult`].
    Locate(String),
    /// The response is a [`destination::Destination`].
    Resolve(destination::Query),
    /// The response is the address and port of the pod that has this host port, if any.
    HostPort(destination::Query),
    /// The response is a [`trace::Hop`].
    TraceHop(trace::Flow),
    /// Watches the flow for the given number of seconds. The response is a list of [`trace::Step`].
    TraceWatch(trace::Flow, u8),
    /// The response is true if the capture includes payloads, false if it has only headers.
    CaptureBegin(capture::CaptureSpec),
    /// The response is a [`capture::Packets`].
    CaptureFetch { id: u64, last: bool },
}

/// The node on which the operator runs the diagnostic command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Requester {
    ThisNode,
    Node(NodeId),
}

impl fmt::Display for Requester {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ThisNode => f.write_str("this node"),
            Self::Node(node) => write!(f, "node {node}"),
        }
    }
}

/// The diagnostic work in progress on this node.
#[derive(Default)]
pub(crate) struct Sessions {
    tests: test::Runs,
    captures: capture::Captures,
    taps: tap::Taps,
    /// Held while kernel state is being dumped.
    kernel_read_lock: Arc<tokio::sync::Mutex<()>>,
}

/// Runs blocking kernel reads one at a time. Dumping the rules of a large cluster takes seconds,
/// and consensus needs the same small thread pool.
async fn read_kernel<T: Send + 'static>(
    app: &App,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, String> {
    let guard = Arc::clone(&app.health.diagnostics.kernel_read_lock).lock_owned().await;
    let work = move || {
        let _guard = guard;
        work()
    };
    machine::blocking(work).await.map_err(|error| error.to_string())
}

/// Executes a step on this node. The error is a message for the operator.
async fn execute(app: &App, request: Request, requester: Requester) -> Result<Value, String> {
    fn json(answer: &impl Serialize) -> Result<Value, String> {
        serde_json::to_value(answer).map_err(|error| error.to_string())
    }
    let sessions = &app.health.diagnostics;
    match request {
        Request::TestBegin(run) => json(&test::begin(app, run).await?),
        Request::TestSend(plan) => json(&test::send(app, &plan).await?),
        Request::TestEnd(run) => json(&sessions.tests.end(run)?),
        Request::Report { names } => json(&report::gather(app, names).await?),
        Request::Locate(name) => json(&locate::locate(app, &name)),
        Request::Resolve(query) => json(&destination::resolve(app, query).await),
        Request::HostPort(query) => json(&destination::host_port(app, &query)),
        Request::TraceHop(flow) => json(&trace::trace_hop(app, flow).await?),
        Request::TraceWatch(flow, seconds) => json(&trace::watch(app, flow, seconds).await?),
        Request::CaptureBegin(spec) => json(&capture::begin(app, spec, requester).await?),
        Request::CaptureFetch { id, last } => json(&sessions.captures.fetch(id, last, requester)?),
    }
}
