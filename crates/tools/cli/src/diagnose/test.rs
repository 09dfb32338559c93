//! `agent test`.

use std::net::{SocketAddr, ToSocketAddrs};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use serde_json::json;
use weft_api::messages::{NodeReply, StepError};
use weft_commands::{EX_USAGE, Output, TestArgs};
use weft_diagnose::Request;
use weft_diagnose::inbound::evaluate::INBOUND_CHECK;
use weft_diagnose::test::evaluate::{Check, CheckResult, Node, Test};
use weft_diagnose::test::{MAX_EXTERNAL_TARGETS, MAX_NODES, Plan, encode_query};
use weft_host::text::{pluralize, sanitize};
use weft_proto::api::routes::Route;

use super::resolver::{Role, resolve};
use super::{exit_code, parse_reply, run_on_nodes};
use crate::client::Client;
use crate::out::{Printer, print_stderr};

/// Base timeout for the first step of `agent test`, in which the nodes open their probe ports. A
/// node that takes longer is excluded from the test.
const BEGIN_TIMEOUT: Duration = Duration::from_millis(1800);
/// Time that is added to [`BEGIN_TIMEOUT`] for each node, because the local agent connects to all
/// of them.
const BEGIN_TIMEOUT_PER_NODE: Duration = Duration::from_millis(30);
/// Timeout for each of the later steps of `agent test`: sending the probes, and collecting the
/// counts. Sending takes 2 s if packets are lost.
const STEP_TIMEOUT: Duration = Duration::from_secs(6);

/// A value of `--to`.
#[derive(Debug, Clone)]
enum Server {
    /// The text as given, and the address that it resolves to.
    Host(String, SocketAddr),
    /// The name of a Service, pod or workload, and a port.
    Object(String, u16),
}

impl Server {
    /// Returns the name for the output, and the address to connect to.
    fn resolve(&self, client: &Client) -> anyhow::Result<(String, SocketAddr)> {
        Ok(match self {
            Self::Host(text, address) => (text.clone(), *address),
            Self::Object(name, port) => {
                let server = resolve(client, name, None, Role::TestTarget)?;
                let address = server.addresses.first().context("the server has no address")?;
                (format!("{name}:{port}"), (*address, *port).into())
            }
        })
    }
}

fn parse_server(text: &str) -> Result<Server, String> {
    if let Some((name, port)) = text.split_once(':').filter(|(name, _)| name.contains('/')) {
        let port =
            port.parse().map_err(|_| "expected NAMESPACE/NAME:PORT, such as shop/db:5432")?;
        return Ok(Server::Object(name.to_owned(), port));
    }
    let mut resolved = text
        .to_socket_addrs()
        .map_err(|error| format!("{error}; expected HOST:PORT, such as 192.0.2.1:443"))?;
    let first = resolved.next().ok_or("the name does not resolve to any address")?;
    // Prefer IPv4: few nodes lack it, but many have no IPv6 route.
    let address = [first].into_iter().chain(resolved).find(SocketAddr::is_ipv4).unwrap_or(first);
    Ok(Server::Host(text.to_owned(), address))
}

/// Validates `--name` and parses `--to`. The shared command-line parser cannot do that, because host
/// names must be resolved on the node.
fn parse_servers(args: &TestArgs) -> Result<Vec<Server>, String> {
    let invalid =
        |flag: &str, value: &str, why| format!("invalid value '{value}' for '{flag}': {why}");
    encode_query(&args.name).map_err(|why| invalid("--name", &args.name, why))?;
    args.to.iter().map(|it| parse_server(it).map_err(|why| invalid("--to", it, why))).collect()
}

/// `agent test`.
pub(crate) fn test(client: &Client, args: &TestArgs) -> ExitCode {
    match parse_servers(args) {
        Ok(servers) => exit_code(run(client, args, &servers)),
        Err(why) => {
            print_stderr(&format!("error: {why}"));
            ExitCode::from(EX_USAGE)
        }
    }
}

fn run(client: &Client, args: &TestArgs, servers: &[Server]) -> anyhow::Result<bool> {
    ensure!(
        args.to.len() + args.dns.len() <= MAX_EXTERNAL_TARGETS,
        "--to and --dns: at most {MAX_EXTERNAL_TARGETS} servers in total"
    );
    let start = Instant::now();
    let targets = servers.iter().map(|it| it.resolve(client)).collect::<Result<_, _>>()?;
    let plan = Plan { dns: args.dns.clone(), name: args.name.clone(), ..Plan::default() };
    let test = run_test_steps(client, &args.nodes, Test { plan, targets, ..Test::default() })?;
    let mut checks = test.evaluate();
    super::denials::add_policy_hints(client, &test, &mut checks);
    let mut incomplete = None;
    for (_, to) in &test.targets {
        let inbound = super::inbound::check(client, &test, *to)?;
        incomplete = incomplete.or(inbound.is_incomplete.then_some(*to));
        checks.extend(inbound.checks);
    }
    let failed = checks.iter().find(|check| check.result == CheckResult::Failed);
    let untested = failed.is_none() && !sent_packets(&checks);
    let incomplete = incomplete.filter(|_| failed.is_none());
    let summary = match incomplete {
        Some(to) => {
            format!("UNKNOWN: {to} works inside the cluster, but may not for outside clients.")
        }
        None => summary(&checks, test.nodes.len(), start.elapsed()),
    };
    let passed = failed.is_none() && !untested && incomplete.is_none();
    let text = match args.output.output {
        Output::Json => {
            format!("{:#}", json!({ "passed": passed, "summary": summary, "checks": checks }))
        }
        Output::Text => checks.iter().map(format_check).chain([format!("\n{summary}")]).collect(),
    };
    Printer::default().print_verdicts(&text)?;
    ensure!(!untested, "nothing to test: start a pod or a second node, or name a server with --to");
    ensure!(incomplete.is_none(), "the inbound check could not be run");
    Ok(passed)
}

/// Returns true if a check that sends packets has passed. The `nodes` check, which only queries the
/// agents, does not count.
fn sent_packets(checks: &[Check]) -> bool {
    checks.iter().any(|check| check.result == CheckResult::Ok && check.check != "nodes")
}

/// Runs `agent test` on the given nodes in three steps: open the probe ports, send the probes, and
/// collect the counts of received probes.
pub(super) fn run_test_steps(
    client: &Client,
    nodes: &[String],
    mut test: Test,
) -> anyhow::Result<Test> {
    let size = match nodes.len() {
        0 => {
            let status: serde_json::Value = client.get_json(Route::Status)?;
            status["mesh"]["members"].as_array().map_or(0, Vec::len) + 1
        }
        named => named,
    };
    ensure!(
        size <= MAX_NODES,
        "a test can include at most {MAX_NODES} nodes, not {size}: name the nodes to test, as in \
         `agent test n1 n2`"
    );
    let run = rand::random();
    test.plan.run = run;
    let begin_timeout = BEGIN_TIMEOUT + BEGIN_TIMEOUT_PER_NODE * u32::try_from(size)?;
    for reply in run_on_nodes(client, nodes, &Request::TestBegin(run), begin_timeout)? {
        let (station, (sent, arrivals)) = (parse_reply(&reply), Default::default());
        test.nodes.push(Node {
            name: reply.node,
            overlay: reply.overlay,
            participant: station,
            sent,
            arrivals,
        });
    }
    let participants: Vec<String> =
        test.participants().map(|(node, _)| node.name.clone()).collect();
    if participants.is_empty() {
        let first = test.nodes.first().context("there are no nodes")?;
        let why = first.participant.as_ref().err().map_or_default(ToString::to_string);
        bail!("no node can take part in the test; {}: {why}", first.name);
    }
    test.make_plan();
    let sent =
        run_on_nodes(client, &participants, &Request::TestSend(test.plan.clone()), STEP_TIMEOUT);
    // End the test even after a failure, so that no sockets stay open.
    let ended = run_on_nodes(client, &participants, &Request::TestEnd(run), STEP_TIMEOUT);
    let (sent, ended) = (sent?, ended?);
    for node in test.nodes.iter_mut().filter(|node| node.participant.is_ok()) {
        let own = |reply: &&NodeReply| reply.node == node.name;
        let sent = sent.iter().find(own).map_or(Err(StepError::NoResponse), parse_reply);
        let arrivals = ended.iter().find(own).map_or(Err(StepError::NoResponse), parse_reply);
        match (sent, arrivals) {
            (Ok(sent), Ok(arrivals)) => (node.sent, node.arrivals) = (sent, arrivals),
            (Err(why), _) | (_, Err(why)) => node.participant = Err(why),
        }
    }
    Ok(test)
}

fn format_check(check: &Check) -> String {
    let mark = match check.result {
        CheckResult::Ok => "ok",
        CheckResult::Failed => "FAILED",
        CheckResult::Skipped => "skipped",
        CheckResult::Note => "note",
    };
    let line = format!("{mark:<8}{:<10}{}\n", check.check, sanitize(&check.message));
    if check.hint.is_empty() {
        line
    } else {
        format!("{line}{:<18}do: {}\n", "", sanitize(&check.hint))
    }
}

/// Returns the final line of the output. It names the first failure, which is the one to fix first.
fn summary(checks: &[Check], nodes: usize, elapsed: Duration) -> String {
    let with_mark = |mark| checks.iter().filter(move |check| check.result == mark);
    let mut failed = with_mark(CheckResult::Failed);
    if let Some(first) = failed.next() {
        let more = match failed.count() {
            0 => String::new(),
            more => format!(" ({} above)", pluralize(more, "more failure")),
        };
        return format!("FAILED: {}{more}.", sanitize(&first.message));
    }
    if !sent_packets(checks) {
        return "NOT TESTED: no packet was sent.".to_owned();
    }
    let notes = match with_mark(CheckResult::Note).count() {
        0 => String::new(),
        notes => format!(" See {} above.", pluralize(notes, "note")),
    };
    let has_inbound_result = with_mark(CheckResult::Ok).any(|check| check.check == INBOUND_CHECK);
    let describe = |check: &Check| match check.check {
        INBOUND_CHECK if has_inbound_result => "some paths of clients outside the cluster",
        INBOUND_CHECK => "the path of clients outside the cluster",
        other => other,
    };
    let mut skipped: Vec<&str> = with_mark(CheckResult::Skipped).map(describe).collect();
    skipped.dedup();
    let not_tested = if skipped.is_empty() {
        String::new()
    } else {
        format!("; not tested: {}", skipped.join(", "))
    };
    let tenths = elapsed.as_millis().div_ceil(100);
    format!(
        "PASSED: the network works on {}, in {}.{} s{not_tested}.{notes}",
        pluralize(nodes, "node"),
        tenths / 10,
        tenths % 10
    )
}
