//! What the diagnostic commands have the agents do.
//!
//! ```text
//! command ──POST /v1/diagnose──► its agent ──mesh──► the other agents
//! ```
//! The command leads through the steps and draws the conclusions; its agent only passes them on. So
//! an agent keeps nothing of a command but what is under way on its own node, and that ends by itself.

mod connect;
mod kernel;
mod relay;
pub(crate) mod report;
pub(crate) mod test;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::daemon::App;
pub(crate) use connect::{Outcome, millis};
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
}

/// What is under way on this node.
#[derive(Default)]
pub(crate) struct Sessions {
    tests: test::Runs,
}

/// Does a step here. The error is a sentence for the operator.
async fn answer(app: &App, request: Request) -> Result<Value, String> {
    fn json(answer: &impl Serialize) -> Result<Value, String> {
        serde_json::to_value(answer).map_err(|error| error.to_string())
    }
    let sessions = &app.health.diagnoses;
    match request {
        Request::TestBegin(run) => json(&test::begin(app, run).await?),
        Request::TestSend(plan) => json(&test::send(app, &plan).await?),
        Request::TestEnd(run) => json(&sessions.tests.end(run)?),
        Request::Report { names } => json(&report::gather(app, names).await?),
    }
}
