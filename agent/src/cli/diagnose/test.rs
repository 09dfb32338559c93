//! `agent test`.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use clap::Args;
use serde_json::json;
use weft_host::text::{clean, count};

use super::{order, read, verdict};
use crate::cli::args::{Output, OutputArg};
use crate::cli::client::Client;
use crate::cli::out::Out;
use crate::diagnose::test::judge::{Check, Mark, Node, Test};
use crate::diagnose::test::{NODES, OUTSIDE, Plan, query};
use crate::diagnose::{Reply, Request, Unanswered};

/// For the first step: a node that needs longer takes no part.
const BEGIN: Duration = Duration::from_millis(1800);
/// And more for each node, since the agent that is asked connects to all.
const BEGIN_EACH: Duration = Duration::from_millis(30);
/// For the others. The second takes two seconds where something is lost.
const STEP: Duration = Duration::from_secs(6);

#[derive(Debug, Args)]
pub(in crate::cli) struct TestArgs {
    /// Only between these nodes; without any: all, if they are at most 256
    nodes: Vec<String>,
    /// Also connect to this TCP server from every node: a service, or one outside the cluster
    #[arg(long, value_name = "HOST:PORT", value_parser = server)]
    to: Vec<(String, SocketAddr)>,
    /// Also ask this DNS server from every node
    #[arg(long, value_name = "ADDRESS[:PORT]", value_parser = name_server)]
    dns: Vec<SocketAddr>,
    /// The name to ask it for
    #[arg(long, default_value = "kubernetes.default.svc.cluster.local", value_parser = name)]
    name: String,
    #[command(flatten)]
    output: OutputArg,
}

fn server(text: &str) -> Result<(String, SocketAddr), String> {
    let mut found =
        text.to_socket_addrs().map_err(|error| format!("{error}; write 192.0.2.1:443"))?;
    let first = found.next().ok_or("this name has no address")?;
    // Few nodes lack IPv4, and many a route for IPv6.
    let address = [first].into_iter().chain(found).find(SocketAddr::is_ipv4).unwrap_or(first);
    Ok((text.to_owned(), address))
}

fn name_server(text: &str) -> Result<SocketAddr, &'static str> {
    let plain = text.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, 53));
    plain.or_else(|_| text.parse()).map_err(|_| "an address is expected, as 10.96.0.10")
}

fn name(text: &str) -> Result<String, String> {
    query(text).map(|_| text.to_owned())
}

/// `agent test`.
pub(in crate::cli) fn test(client: &Client, args: &TestArgs) -> ExitCode {
    verdict(run(client, args))
}

fn run(client: &Client, args: &TestArgs) -> anyhow::Result<bool> {
    ensure!(args.to.len() + args.dns.len() <= OUTSIDE, "--to and --dns: at most {OUTSIDE} in all");
    let start = Instant::now();
    let plan = Plan { dns: args.dns.clone(), name: args.name.clone(), ..Plan::default() };
    let test =
        perform(client, &args.nodes, Test { plan, named: args.to.clone(), ..Test::default() })?;
    let mut checks = test.judge();
    super::denials::name_policies(client, &test, &mut checks);
    let failed = checks.iter().find(|check| check.result == Mark::Failed);
    let untested = failed.is_none() && !sent_packets(&checks);
    let summary = summary(&checks, test.nodes.len(), start.elapsed());
    let text = match args.output.output {
        Output::Json => format!(
            "{:#}",
            json!({ "passed": failed.is_none() && !untested, "summary": summary, "checks": checks })
        ),
        Output::Text => checks.iter().map(line).chain([format!("\n{summary}")]).collect(),
    };
    Out::default().text(&text)?;
    ensure!(!untested, "nothing to test: start a pod or a second node, or name a server with --to");
    Ok(failed.is_none())
}

/// Returns true if a check has passed that sends packets. That agents answer does not count.
fn sent_packets(checks: &[Check]) -> bool {
    checks.iter().any(|check| check.result == Mark::Ok && check.check != "nodes")
}

/// Leads these nodes through the three steps.
pub(super) fn perform(client: &Client, nodes: &[String], mut test: Test) -> anyhow::Result<Test> {
    let size = match nodes.len() {
        0 => {
            let status: serde_json::Value = client.get_json("/v1/status")?;
            status["mesh"]["members"].as_array().map_or(0, Vec::len) + 1
        }
        named => named,
    };
    ensure!(
        size <= NODES,
        "a test has at most {NODES} nodes, not {size}: name them, as in `agent test n1 n2`"
    );
    let run = rand::random();
    test.plan.run = run;
    let begin = BEGIN + BEGIN_EACH * u32::try_from(size)?;
    for reply in order(client, nodes, &Request::TestBegin(run), begin)? {
        let (station, (sent, arrivals)) = (read(&reply), Default::default());
        test.nodes.push(Node { name: reply.node, overlay: reply.overlay, station, sent, arrivals });
    }
    let present: Vec<String> = test.stations().map(|(node, _)| node.name.clone()).collect();
    if present.is_empty() {
        let first = test.nodes.first().context("there are no nodes")?;
        let why = first.station.as_ref().err().map(ToString::to_string).unwrap_or_default();
        bail!("no node takes part; {}: {why}", first.name);
    }
    test.make_plan();
    let sent = order(client, &present, &Request::TestSend(test.plan.clone()), STEP);
    // Also after a failure: nothing is to stay open.
    let ended = order(client, &present, &Request::TestEnd(run), STEP);
    let (sent, ended) = (sent?, ended?);
    for node in test.nodes.iter_mut().filter(|node| node.station.is_ok()) {
        let own = |reply: &&Reply| reply.node == node.name;
        let sent = sent.iter().find(own).map_or(Err(Unanswered::Silent), read);
        let arrivals = ended.iter().find(own).map_or(Err(Unanswered::Silent), read);
        match (sent, arrivals) {
            (Ok(sent), Ok(arrivals)) => (node.sent, node.arrivals) = (sent, arrivals),
            (Err(why), _) | (_, Err(why)) => node.station = Err(why),
        }
    }
    Ok(test)
}

fn line(check: &Check) -> String {
    let mark = match check.result {
        Mark::Ok => "ok",
        Mark::Failed => "FAILED",
        Mark::Skipped => "skipped",
        Mark::Note => "note",
    };
    let line = format!("{mark:<8}{:<10}{}\n", check.check, clean(&check.message));
    if check.hint.is_empty() {
        line
    } else {
        format!("{line}{:<18}do: {}\n", "", clean(&check.hint))
    }
}

/// The sentence at the end: the first failure is the one to mend first.
fn summary(checks: &[Check], nodes: usize, took: Duration) -> String {
    let those = |mark| checks.iter().filter(move |check| check.result == mark);
    let mut failed = those(Mark::Failed);
    if let Some(first) = failed.next() {
        let more = match failed.count() {
            0 => String::new(),
            more => format!(" ({} above)", count(more, "more failure")),
        };
        return format!("FAILED: {}{more}.", clean(&first.message));
    }
    if !sent_packets(checks) {
        return "NOT TESTED: no packet was sent.".to_owned();
    }
    let notes = match those(Mark::Note).count() {
        0 => String::new(),
        notes => format!(" See {} above.", count(notes, "note")),
    };
    let skipped: Vec<&str> = those(Mark::Skipped).map(|check| check.check).collect();
    let but = if skipped.is_empty() {
        String::new()
    } else {
        format!("; not tested: {}", skipped.join(", "))
    };
    let tenths = took.as_millis().div_ceil(100);
    format!(
        "PASSED: the network works on {}, in {}.{} s{but}.{notes}",
        count(nodes, "node"),
        tenths / 10,
        tenths % 10
    )
}
