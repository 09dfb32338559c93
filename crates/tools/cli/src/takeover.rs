//! `agent takeover` for the nodes of a cluster: shows what a migration would do, or migrates the
//! nodes one at a time.

mod notes;
mod progress;
mod screen;

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::json;
use weft_commands::Ticker;
use weft_proto::api::routes::Route;
use weft_proto::api::{NodeTakeover, Reason, Stage, TakeoverRequest};
use weft_proto::settings::Takeover;

use crate::client::{Client, ClientError, url_encode};
use crate::out::Output;
use crate::out::{Printer, print_stderr};
use progress::{Progress, check_old_agents, evaluate_step, is_cluster_member, plan_order};
use screen::{describe_step, table, takeover_command};

/// Time for a node to complete a migration step. Its agent restarts during the step, and the local
/// agent may too.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);
/// Time to wait for an agent that is still starting.
const AGENT_START_TIMEOUT: Duration = Duration::from_secs(30);
const PROGRESS_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between checks of whether the previous CNI plugin's agents have stopped. It is longer
/// than [`PROGRESS_POLL_INTERVAL`], because each poll queries all nodes.
const OLD_AGENT_POLL_INTERVAL: Duration = Duration::from_secs(1);
const QUERYING_MESSAGE: &str = "querying the agents of all nodes";

/// The nodes that the operator selected. An empty set means all nodes.
pub(crate) type NodeNames = BTreeSet<String>;

/// The node at which the command stopped, and why.
struct StepFailure {
    node: String,
    message: String,
    /// What the operator can do. Empty if `message` already says so.
    hint: String,
}

/// `agent takeover --check`. The exit code is 1 if something blocks the migration.
pub(crate) fn check(
    client: &Client,
    names: &NodeNames,
    output: Output,
) -> anyhow::Result<ExitCode> {
    let mut nodes = fetch_progress(client)?;
    ensure_nodes_exist(&nodes, names)?;
    nodes.retain(|node| names.is_empty() || names.contains(&node.name));
    let text = match output {
        Output::Json => format!("{:#}", json!({ "nodes": nodes })),
        Output::Text => table(&nodes),
    };
    Printer::default().print(&text)?;
    let is_unblocked = |node: &NodeTakeover| node.stage.is_some() && node.obstacles.is_empty();
    Ok(if nodes.iter().all(is_unblocked) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// `agent takeover --dry-run`. Runs the checks that precede a step, and lists its nodes in order.
/// The exit code is 1 if the step would stop early.
pub(crate) fn preview(
    client: &Client,
    names: &NodeNames,
    desired: Takeover,
    output: Output,
) -> anyhow::Result<ExitCode> {
    let nodes = fetch_progress(client)?;
    ensure_nodes_exist(&nodes, names)?;
    let order = plan_order(&nodes, names, desired).map_err(anyhow::Error::msg)?;
    if desired == Takeover::Finish {
        await_old_agents(client, nodes.clone(), names)?;
    }
    let text = match output {
        Output::Json => json!({ "dry_run": true, "nodes": order }).to_string(),
        Output::Text => {
            let steps = order.iter().map(|node| screen::describe_planned_step(node, desired));
            steps.collect::<String>() + "nothing was changed (dry run)"
        }
    };
    Printer::default().print(&text)?;
    Ok(u8::from(order.iter().any(|node| screen::is_blocked(node, desired))).into())
}

/// Runs a migration step on the selected nodes, one at a time. The exit code is 1 if the command
/// had to stop early.
pub(crate) fn run(
    client: &Client,
    names: &NodeNames,
    desired: Takeover,
    output: Output,
) -> anyhow::Result<ExitCode> {
    let nodes = fetch_progress(client)?;
    ensure_nodes_exist(&nodes, names)?;
    let mut print = |text: String| match output {
        Output::Text => Printer::default().print(&text),
        Output::Json => Ok(()),
    };
    if nodes.iter().any(|node| !node.notes.is_empty()) {
        print(notes::lines(&nodes))?;
    }
    let order = plan_order(&nodes, names, desired).map_err(anyhow::Error::msg)?;
    if desired == Takeover::Finish {
        await_old_agents(client, nodes.clone(), names)?;
    }
    let (mut done, mut deferred, mut failure) = (Vec::new(), Vec::new(), None);
    let had_cluster = nodes.iter().any(is_cluster_member);
    for node in order {
        let has_joined = |earlier: &NodeTakeover| {
            fetch_node(client, &earlier.name).is_ok_and(|now| is_cluster_member(&now))
        };
        let has_cluster =
            || had_cluster || !done.is_empty() || deferred.first().is_some_and(has_joined);
        match run_step(client, &node.name, desired, &has_cluster, &mut print) {
            Ok(None) => done.push(node.name.clone()),
            Ok(Some(before)) => deferred.push(before),
            Err(stop) => {
                failure = Some(stop);
                break;
            }
        }
    }
    for node in deferred {
        if failure.is_some() {
            break;
        }
        let ticker = Ticker::start(format!("{}: verifying", node.name));
        match await_step(
            client,
            &node,
            desired,
            false,
            &|| had_cluster || !done.is_empty(),
            &ticker,
        ) {
            Ok(_) => {
                let _ = print(format!("{}  verified", node.name));
                done.push(node.name);
            }
            Err(stop) => failure = Some(stop),
        }
    }
    let code = if failure.is_none() { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    if output == Output::Json {
        let failure = failure
            .map(|stop| json!({ "node": stop.node, "message": stop.message, "hint": stop.hint }));
        Printer::default().print(&json!({ "done": done, "stopped": failure }).to_string())?;
        return Ok(code);
    }
    if let Some(StepFailure { node, message: why, hint }) = failure {
        let hint = if hint.is_empty() { String::new() } else { format!("\n  {hint}") };
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        print_stderr(&format!(
            "agent: stopped at {node}: {why}{hint}\nto continue afterward: {}",
            takeover_command(&names, desired)
        ));
    } else if let Some(next) = screen::next_step_hint(&fetch_progress(client)?) {
        print(next)?;
    }
    Ok(code)
}

/// Waits until the previous CNI plugin's agent has stopped on all selected nodes. Fails as soon as
/// one is known to be running.
fn await_old_agents(
    client: &Client,
    mut nodes: Vec<NodeTakeover>,
    names: &NodeNames,
) -> anyhow::Result<()> {
    let (start, ticker) = (Instant::now(), Ticker::start(QUERYING_MESSAGE));
    while let Some(why) = check_old_agents(&nodes, names).map_err(anyhow::Error::msg)? {
        anyhow::ensure!(start.elapsed() < STEP_TIMEOUT, "nothing was removed: {why}");
        ticker.update(why);
        sleep(OLD_AGENT_POLL_INTERVAL);
        nodes = with_retries(|| client.get_json(Route::Takeover))?;
    }
    Ok(())
}

fn ensure_nodes_exist(nodes: &[NodeTakeover], names: &NodeNames) -> anyhow::Result<()> {
    let known: NodeNames = nodes.iter().map(|node| node.name.clone()).collect();
    let unknown: Vec<&str> = names.difference(&known).map(String::as_str).collect();
    anyhow::ensure!(
        unknown.is_empty(),
        "unknown node {}; the cluster's nodes are {}",
        unknown.join(", "),
        known.iter().map(String::as_str).collect::<Vec<_>>().join(", ")
    );
    Ok(())
}

/// Fetches the migration state of all nodes, retrying if the local agent has just restarted.
fn fetch_progress(client: &Client) -> Result<Vec<NodeTakeover>, ClientError> {
    let _ticker = Ticker::start(QUERYING_MESSAGE);
    with_retries(|| client.get_json(Route::Takeover))
}

/// Fetches the current migration state of one node. Fails if that state is unknown.
fn fetch_node(client: &Client, name: &str) -> Result<NodeTakeover, ClientError> {
    let nodes: Vec<NodeTakeover> =
        client.get_json(Route::Takeover.query(format!("node={}", url_encode(name))))?;
    let error = |code, message| Err(ClientError::Rejected { code, message });
    match nodes.into_iter().next() {
        None => error(404, "its agent does not answer".to_owned()),
        Some(NodeTakeover { stage: None, problem: Some(problem), obstacles, .. }) => {
            // Retrying does not help with an older version or a missing cluster key.
            let is_permanent = problem.reason == Reason::OlderVersion || !obstacles.is_empty();
            let code = if is_permanent { 409 } else { 503 };
            error(code, format!("{}; {}", problem.message, problem.hint))
        }
        Some(node) => Ok(node),
    }
}

/// Retries a request after errors that may only mean that the local agent, or the target node's
/// agent, is still starting.
fn with_retries<T>(request: impl Fn() -> Result<T, ClientError>) -> Result<T, ClientError> {
    let start = Instant::now();
    loop {
        match request() {
            Err(
                ClientError::Unreachable { .. }
                | ClientError::InvalidResponse { .. }
                | ClientError::Rejected { code: 404 | 503, .. },
            ) if start.elapsed() < AGENT_START_TIMEOUT => sleep(PROGRESS_POLL_INTERVAL),
            other => return other,
        }
    }
}

/// Requests a migration step (migrate, undo or finish) from a node and waits until it is complete.
/// If the node can only be verified after the other nodes have followed, returns its state before
/// the step.
fn run_step(
    client: &Client,
    node: &str,
    desired: Takeover,
    has_cluster: &dyn Fn() -> bool,
    print: &mut impl FnMut(String) -> std::io::Result<()>,
) -> Result<Option<NodeTakeover>, StepFailure> {
    let failed = |error: ClientError| {
        // The message of a rejection already says what to do.
        let rejected = matches!(error, ClientError::Rejected { code: 400 | 409, .. });
        let hint = if rejected { String::new() } else { screen::status_hint(node) };
        StepFailure { node: node.to_owned(), message: error.to_string(), hint }
    };
    let start = Instant::now();
    let ticker = Ticker::start(format!("{node}: querying its agent"));
    // Pods come and go, so record which of them respond immediately before the step.
    let before = with_retries(|| fetch_node(client, node)).map_err(failed)?;
    let request = json!(TakeoverRequest { node: node.to_owned(), desired }).to_string();
    with_retries(|| client.call(Route::RequestTakeover, &request)).map_err(failed)?;
    let verified = await_step(client, &before, desired, true, has_cluster, &ticker)?;
    drop(ticker);
    let note = if verified { "" } else { "; not verified yet" };
    let _ = print(format!(
        "{node}  {}{note}",
        describe_step(&before, desired, start.elapsed().as_secs())
    ));
    Ok((!verified).then_some(before))
}

/// Waits until a node has completed the requested step. With `may_defer`, returns false if the node
/// is only waiting for other nodes to follow. A migrating node does not need them once `has_cluster`
/// returns true.
fn await_step(
    client: &Client,
    before: &NodeTakeover,
    desired: Takeover,
    may_defer: bool,
    has_cluster: &dyn Fn() -> bool,
    ticker: &Ticker,
) -> Result<bool, StepFailure> {
    let (start, node) = (Instant::now(), before.name.clone());
    loop {
        let (why, hint) = match fetch_node(client, &node)
            .map(|now| evaluate_step(before, &now, desired))
        {
            Ok(Progress::Done) => return Ok(true),
            // Migrating the next node would not help this one to join.
            Ok(Progress::Bootstrapping) if desired != Takeover::Undo && has_cluster() => {
                ("it has not joined the cluster yet".to_owned(), String::new())
            }
            Ok(Progress::Bootstrapping) if may_defer => return Ok(false),
            Ok(Progress::Bootstrapping) => {
                let why = "waiting for more nodes to bootstrap the cluster";
                (why.to_owned(), String::new())
            }
            // An undo is the emergency exit, so it does not stop while other nodes still have to
            // roll back.
            Ok(Progress::PathsUnverified(_)) if may_defer && desired == Takeover::Undo => {
                return Ok(false);
            }
            Ok(Progress::PathsUnverified(why)) if desired == Takeover::On => {
                let undo = takeover_command(&[node.as_str()], Takeover::Undo);
                (why, format!("to restore its connectivity, roll back: {undo}"))
            }
            Ok(Progress::PathsUnverified(why)) => (why, String::new()),
            Ok(Progress::Pending { message: why, hint }) => (why, hint),
            Ok(Progress::Superseded(other)) => {
                let why = format!("another command has since requested `{other}` for this node");
                return Err(StepFailure { node, message: why, hint: String::new() });
            }
            // Each step restarts the agent, so the long advice for a dead agent would be
            // misleading.
            Err(
                ClientError::Unreachable { .. } | ClientError::Rejected { code: 404 | 503, .. },
            ) if start.elapsed() < AGENT_START_TIMEOUT => {
                ("its agent is restarting".to_owned(), String::new())
            }
            Err(error) => (error.to_string(), String::new()),
        };
        let advice = if hint.is_empty() { String::new() } else { format!("; {hint}") };
        ticker.update(format!("{node}: {why}{advice}"));
        if start.elapsed() > STEP_TIMEOUT {
            let hint = if hint.is_empty() { screen::status_hint(&node) } else { hint };
            return Err(StepFailure { node, message: why, hint });
        }
        sleep(PROGRESS_POLL_INTERVAL);
    }
}

/// Returns the migration stage that a node is in after the `desired` step (migrate, undo or
/// finish).
fn target_stage(desired: Takeover) -> Stage {
    match desired {
        Takeover::Finish => Stage::None,
        Takeover::On => Stage::Over,
        Takeover::Off | Takeover::Wait | Takeover::Undo => Stage::Before,
    }
}
