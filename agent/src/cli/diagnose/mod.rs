//! The diagnostic commands. They lead the agents through the steps of [`crate::diagnose`].

mod capture;
mod denials;
mod ends;
mod report;
mod test;
mod trace;

use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::time::Duration;

use serde::de::DeserializeOwned;
use weft_host::text::clean;

use super::client::Client;
use super::out::complain;
use crate::diagnose::{Order, Reply, Request, Unanswered};
pub(super) use capture::{CaptureArgs, capture};
pub(super) use report::{ReportArgs, report};
pub(super) use test::{TestArgs, test};
pub(super) use trace::{TraceArgs, trace};

/// Their names, but for `report`, which is also a command of one node.
pub(super) const COMMANDS: &[&str] = &["test", "trace", "capture"];

/// Has these nodes do a step; all, if none is named.
fn order(
    client: &Client,
    nodes: &[String],
    request: &Request,
    patience: Duration,
) -> anyhow::Result<Vec<Reply>> {
    let order = Order {
        nodes: nodes.to_vec(),
        request: serde_json::to_value(request)?,
        patience_ms: u64::try_from(patience.as_millis())?,
    };
    let replies = client.change("POST", "/v1/diagnose", &serde_json::to_string(&order)?)?;
    Ok(serde_json::from_str(&replies)?)
}

/// The answer of a node, as the type that goes with its step.
fn read<T: DeserializeOwned>(reply: &Reply) -> Result<T, Unanswered> {
    // Through text, so that the program has one reader of each type and not two.
    let answer = reply.answer.as_ref().map_err(Clone::clone)?.to_string();
    serde_json::from_slice(answer.as_bytes())
        .map_err(|error| Unanswered::Refused(format!("its answer cannot be read: {error}")))
}

/// Exit code 2 if the command could not find out: 1 is one of its results.
fn verdict(result: anyhow::Result<bool>) -> ExitCode {
    match result {
        Ok(good) => ExitCode::from(u8::from(!good)),
        Err(error) => {
            complain(&clean(&format!("agent: {error:#}")));
            ExitCode::from(2)
        }
    }
}

/// Standard output, unless that is a terminal. The agent's container has nowhere to put a file.
fn binary_output(what: &str) -> anyhow::Result<io::StdoutLock<'static>> {
    anyhow::ensure!(!io::stdout().is_terminal(), "this writes {what}");
    Ok(io::stdout().lock())
}
