//! What the diagnostic commands have the agents do.
//!
//! ```text
//! command ──POST /v1/diagnose──► its agent ──mesh──► the other agents
//! ```
//! The command leads through the steps and draws the conclusions; its agent only passes them on. So
//! an agent keeps nothing of a command but what is under way on its own node, and that ends by itself.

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
pub(crate) use connect::{Outcome, millis};
pub(crate) use explain::explain;
pub(crate) use locate::Found;
pub use relay::{Order, Reply, Unanswered};
pub(crate) use relay::{relay, serve};

/// One step, for one node. Fields may be added with a default; a new meaning needs a new variant.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Request {
    /// Answered by [`test::Station`].
    TestBegin(u64),
    /// Answered by [`test::Sent`].
    TestSend(test::Plan),
    /// Answered by [`test::Arrivals`].
    TestEnd(u64),
    /// Answered by [`report::Files`].
    Report { names: bool },
    /// A pod's name, or an address. Answered by a list of [`Found`].
    Locate(String),
    /// Answered by [`destination::Destination`].
    Resolve(destination::Query),
    /// Answered by the address and port of the pod that has this host port, if any.
    HostPort(destination::Query),
    /// Answered by [`trace::Hop`].
    TraceHop(trace::Flow),
    /// For so many seconds. Answered by a list of [`trace::Step`].
    TraceWatch(trace::Flow, u8),
    /// Answered by whether packets are whole.
    CaptureBegin(capture::Wish),
    /// Answered by [`capture::Packets`].
    CaptureFetch { id: u64, last: bool },
}

/// Where the command runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Asker {
    ThisNode,
    Node(NodeId),
}

impl fmt::Display for Asker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ThisNode => f.write_str("this node"),
            Self::Node(node) => write!(f, "node {node}"),
        }
    }
}

/// What is under way on this node.
#[derive(Default)]
pub(crate) struct Sessions {
    tests: test::Runs,
    captures: capture::Captures,
    taps: tap::Taps,
    /// Held while lists of the kernel are read.
    reading: Arc<tokio::sync::Mutex<()>>,
}

/// Blocking work, one piece at a time: the rules of a large cluster take seconds to read, and
/// consensus needs the same few threads.
async fn read_kernel<T: Send + 'static>(
    app: &App,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, String> {
    let turn = Arc::clone(&app.health.diagnoses.reading).lock_owned().await;
    let work = move || {
        let _turn = turn;
        work()
    };
    machine::blocking(work).await.map_err(|error| error.to_string())
}

/// Does a step here. The error is a sentence for the operator.
async fn answer(app: &App, request: Request, asker: Asker) -> Result<Value, String> {
    fn json(answer: &impl Serialize) -> Result<Value, String> {
        serde_json::to_value(answer).map_err(|error| error.to_string())
    }
    let sessions = &app.health.diagnoses;
    match request {
        Request::TestBegin(run) => json(&test::begin(app, run).await?),
        Request::TestSend(plan) => json(&test::send(app, &plan).await?),
        Request::TestEnd(run) => json(&sessions.tests.end(run)?),
        Request::Report { names } => json(&report::gather(app, names).await?),
        Request::Locate(name) => json(&locate::locate(app, &name)),
        Request::Resolve(query) => json(&destination::resolve(app, query).await),
        Request::HostPort(query) => json(&destination::host_port(app, &query)),
        Request::TraceHop(flow) => json(&trace::hop(app, flow).await?),
        Request::TraceWatch(flow, seconds) => json(&trace::watch(app, flow, seconds).await?),
        Request::CaptureBegin(wish) => json(&capture::begin(app, wish, asker).await?),
        Request::CaptureFetch { id, last } => json(&sessions.captures.fetch(id, last, asker)?),
    }
}
