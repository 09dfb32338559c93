//! `agent flows --follow`: polls the flows, and prints a line for each one that has changed.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};
use std::{io, thread};

use serde_json::json;
use weft_commands::{FlowsArgs, Output, Verdict};
use weft_host::machine::now_ms;
use weft_host::text::{format_rfc3339, pluralize, sanitize};
use weft_proto::api::flows::{Flow, Flows};

use super::changes::ChangeDetector;
use super::filter::Filter;
use super::query::{fetch, verdict_label, verdict_of};
use crate::client::Client;
use crate::out::{Printer, print_stderr};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between lookups of the filter's pods and endpoints, which change in a rollout.
const FILTER_REFRESH_INTERVAL: Duration = Duration::from_secs(30);
const TRUNCATION_NOTE: &str = "there are too many flows, so some are missing: narrow the filters";

/// Runs until stdout is closed or, with `--until-eof`, stdin. A failed poll ends the command only if
/// it is the first one, so that the command outlasts a daemon that is busy or restarts in place.
pub(super) fn follow(client: &Client, args: &FlowsArgs) -> anyhow::Result<()> {
    let (mut filter, mut resolved_at) = (Filter::resolve(client, args)?, Instant::now());
    let mut found = fetch(client, args, &filter)?;
    let (stop_tx, stop_rx) = mpsc::channel();
    if args.until_eof {
        let stop_tx = stop_tx.clone();
        thread::Builder::new().spawn(move || {
            let _ = io::copy(&mut io::stdin(), &mut io::sink());
            let _ = stop_tx.send(());
        })?;
    }
    if found.flows.is_empty() {
        // The pod may be about to start, so this is not an error.
        if let Err(why) = filter.require_match(client) {
            print_stderr(&sanitize(&format!("warning: nothing matches the filter yet: {why}")));
        }
        print_stderr("Waiting for matching flows. Press Ctrl-C to stop.");
    }
    let (mut out, mut changes) = (Printer::default(), ChangeDetector::default());
    let mut previous_notes = Vec::new();
    loop {
        let Flows { flows, truncated, mut notes } = found;
        notes.extend(truncated.then(|| TRUNCATION_NOTE.to_owned()));
        for note in notes.iter().filter(|note| !previous_notes.contains(*note)) {
            print_stderr(&format!("note: {}", sanitize(note)));
        }
        previous_notes = notes;
        changes.start_poll();
        for flow in &flows {
            if let Some(verdict) = verdict_of(flow).filter(|it| changes.record(flow, *it)) {
                out.print_flows(&format_line(flow, verdict, args.output.output))?;
            }
        }
        if out.is_closed() || stop_rx.recv_timeout(POLL_INTERVAL) != Err(RecvTimeoutError::Timeout)
        {
            return Ok(());
        }
        if resolved_at.elapsed() >= FILTER_REFRESH_INTERVAL {
            match Filter::resolve(client, args) {
                Ok(current) => filter = current,
                Err(why) => filter.notes = vec![format!("the filter may be out of date: {why}")],
            }
            resolved_at = Instant::now();
        }
        found = fetch(client, args, &filter).unwrap_or_else(|error| Flows {
            notes: vec![format!("retrying: {error}")],
            ..Flows::default()
        });
    }
}

fn format_line(flow: &Flow, verdict: Verdict, output: Output) -> String {
    let time = format_rfc3339(flow.latest_ms.unwrap_or_else(now_ms));
    let verdict = verdict_label(verdict);
    if output == Output::Json {
        return json!({ "time": time, "verdict": verdict.to_ascii_lowercase(), "flow": flow })
            .to_string();
    }
    let (from, to, protocol) = (flow.from.label(), flow.to.label(), &flow.protocol);
    let port = flow.to.port.map_or_default(|port| format!("{port}/"));
    let connections = pluralize(flow.connections, "connection");
    let detail = match (&flow.refused, &flow.service) {
        (Some(denial), _) => format!("{}: {}", denial.direction, denial.rule),
        (None, Some(service)) => format!("{connections} via {}", service.label()),
        (None, None) => connections,
    };
    sanitize(&format!("{time}  {verdict:<10}  {from} → {to}  {port}{protocol}  {detail}"))
}
