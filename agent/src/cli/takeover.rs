//! `agent takeover` for nodes of the cluster: says what would happen, or does it, one node after another.

mod notes;
mod progress;
mod screen;
mod ticker;

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::json;
use weft_host::collections::CollectTree;
use weft_proto::api::{NodeTakeover, Reason, Stage, TakeoverRequest};
use weft_proto::settings::Takeover;

use super::args::Output;
use super::client::{Client, ClientError, encode};
use super::out::{Out, complain};
use progress::{Progress, old_agents, plan, progress};
use screen::{change, command, table};
use ticker::Ticker;

/// For a node to get where it is to go. It starts anew on the way, and so may the agent that is asked.
const PATIENCE: Duration = Duration::from_secs(120);
/// For an agent that is just starting.
const ANSWER: Duration = Duration::from_secs(30);
const AGAIN: Duration = Duration::from_millis(500);
/// Each poll asks all nodes.
const OLD_AGENT_POLL_INTERVAL: Duration = Duration::from_secs(1);
const ASKING: &str = "asking the agents of all nodes";

/// Nodes that an operator has named; none: all of the cluster.
pub(super) type Names = BTreeSet<String>;

/// A node at which it ended.
struct Stop {
    node: String,
    why: String,
    /// What helps; empty if `why` says it.
    help: String,
}

/// `agent takeover --check`. Exit code 1 if something is in the way.
pub(super) fn check(client: &Client, names: &Names, output: Output) -> anyhow::Result<ExitCode> {
    let mut nodes = fetch_progress(client)?;
    refuse_unknown(&nodes, names)?;
    nodes.retain(|node| names.is_empty() || names.contains(&node.name));
    let text = match output {
        Output::Json => format!("{:#}", json!({ "nodes": nodes })),
        Output::Text => table(&nodes),
    };
    Out::default().text(&text)?;
    let free = |node: &NodeTakeover| node.stage.is_some() && node.obstacles.is_empty();
    Ok(if nodes.iter().all(free) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Brings nodes to where they are to go. Exit code 1 if it had to stop.
pub(super) fn go(
    client: &Client,
    names: &Names,
    wish: Takeover,
    output: Output,
) -> anyhow::Result<ExitCode> {
    let nodes = fetch_progress(client)?;
    refuse_unknown(&nodes, names)?;
    let mut say = |text: String| match output {
        Output::Text => Out::default().text(&text),
        Output::Json => Ok(()),
    };
    if nodes.iter().any(|node| !node.notes.is_empty()) {
        say(notes::lines(&nodes))?;
    }
    let order = plan(&nodes, names, wish).map_err(anyhow::Error::msg)?;
    if wish == Takeover::Finish {
        await_old_agents(client, nodes.clone(), names)?;
    }
    let (mut done, mut deferred, mut stopped) = (Vec::new(), Vec::new(), None);
    for node in order {
        match bring(client, &node.name, wish, &mut say) {
            Ok(None) => done.push(node.name.clone()),
            Ok(Some(before)) => deferred.push(before),
            Err(stop) => {
                stopped = Some(stop);
                break;
            }
        }
    }
    for node in deferred {
        if stopped.is_some() {
            break;
        }
        let ticker = Ticker::start(format!("{}: verifying", node.name));
        match settle(client, &node, wish, false, &ticker) {
            Ok(_) => {
                let _ = say(format!("{}  verified", node.name));
                done.push(node.name);
            }
            Err(stop) => stopped = Some(stop),
        }
    }
    let code = if stopped.is_none() { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    if output == Output::Json {
        let stopped = stopped
            .map(|stop| json!({ "node": stop.node, "message": stop.why, "hint": stop.help }));
        Out::default().text(&json!({ "done": done, "stopped": stopped }).to_string())?;
        return Ok(code);
    }
    if let Some(Stop { node, why, help }) = stopped {
        let help = if help.is_empty() { String::new() } else { format!("\n  {help}") };
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        complain(&format!(
            "agent: stopped at {node}: {why}{help}\nthen go on: {}",
            command(&names, wish)
        ));
    } else if let Some(next) = screen::next(&fetch_progress(client)?) {
        say(next)?;
    }
    Ok(code)
}

/// Returns once the old network's agent has stopped on all selected nodes. Fails as soon as one is
/// known to run.
fn await_old_agents(
    client: &Client,
    mut nodes: Vec<NodeTakeover>,
    names: &Names,
) -> anyhow::Result<()> {
    let (start, ticker) = (Instant::now(), Ticker::start(ASKING));
    while let Some(why) = old_agents(&nodes, names).map_err(anyhow::Error::msg)? {
        anyhow::ensure!(start.elapsed() < PATIENCE, "nothing was removed: {why}");
        ticker.update(why);
        sleep(OLD_AGENT_POLL_INTERVAL);
        nodes = patiently(|| client.get_json_with_token("/v1/takeover"))?;
    }
    Ok(())
}

fn refuse_unknown(nodes: &[NodeTakeover], names: &Names) -> anyhow::Result<()> {
    let known: Names = nodes.iter().map(|node| node.name.clone()).collect_tree();
    let unknown: Vec<&str> = names.difference(&known).map(String::as_str).collect();
    anyhow::ensure!(
        unknown.is_empty(),
        "no node is called {}; there are {}",
        unknown.join(", "),
        known.iter().map(String::as_str).collect::<Vec<_>>().join(", ")
    );
    Ok(())
}

/// All nodes, also if the agent that is asked has just started anew.
fn fetch_progress(client: &Client) -> Result<Vec<NodeTakeover>, ClientError> {
    let _ticker = Ticker::start(ASKING);
    patiently(|| client.get_json_with_token("/v1/takeover"))
}

/// One node as it is now; an error if nobody knows.
fn see(client: &Client, name: &str) -> Result<NodeTakeover, ClientError> {
    let nodes: Vec<NodeTakeover> =
        client.get_json_with_token(&format!("/v1/takeover?node={}", encode(name)))?;
    let silent = |code, message| Err(ClientError::Refused { code, message });
    match nodes.into_iter().next() {
        None => silent(404, "its agent does not answer".to_owned()),
        Some(NodeTakeover { stage: None, problem: Some(problem), obstacles, .. }) => {
            // Time does not help against an older version or a missing cluster key.
            let lasts = problem.reason == Reason::OlderVersion || !obstacles.is_empty();
            let code = if lasts { 409 } else { 503 };
            silent(code, format!("{}; {}", problem.message, problem.hint))
        }
        Some(node) => Ok(node),
    }
}

/// Tries again what may only fail because an agent is just starting: that of this machine, or the node's.
fn patiently<T>(ask: impl Fn() -> Result<T, ClientError>) -> Result<T, ClientError> {
    let start = Instant::now();
    loop {
        match ask() {
            Err(
                ClientError::Silent { .. }
                | ClientError::Strange { .. }
                | ClientError::Refused { code: 404 | 503, .. },
            ) if start.elapsed() < ANSWER => sleep(AGAIN),
            other => return other,
        }
    }
}

/// Asks a node to take the step, and waits until it has. If the node can only be verified after the
/// others have followed, returns its state before the step.
fn bring(
    client: &Client,
    node: &str,
    wish: Takeover,
    say: &mut impl FnMut(String) -> std::io::Result<()>,
) -> Result<Option<NodeTakeover>, Stop> {
    let failed = |error: ClientError| {
        // A refusal says itself what to do.
        let refused = matches!(error, ClientError::Refused { code: 400 | 409, .. });
        let help = if refused { String::new() } else { screen::status_of(node) };
        Stop { node: node.to_owned(), why: error.to_string(), help }
    };
    let start = Instant::now();
    let ticker = Ticker::start(format!("{node}: asking its agent"));
    // Pods come and go: which of them answer right before.
    let before = patiently(|| see(client, node)).map_err(failed)?;
    let request = json!(TakeoverRequest { node: node.to_owned(), wish }).to_string();
    patiently(|| client.change("POST", "/v1/takeover", &request)).map_err(failed)?;
    let settled = settle(client, &before, wish, true, &ticker)?;
    drop(ticker);
    let note = if settled { "" } else { "; not verified yet" };
    let _ = say(format!("{node}  {}{note}", change(&before, wish, start.elapsed().as_secs())));
    Ok((!settled).then_some(before))
}

/// Waits until a node that was asked is there. With `alone`, it is enough if only other nodes are missing:
/// then the answer is false.
fn settle(
    client: &Client,
    before: &NodeTakeover,
    wish: Takeover,
    alone: bool,
    ticker: &Ticker,
) -> Result<bool, Stop> {
    let (start, node) = (Instant::now(), before.name.clone());
    loop {
        let (why, help) = match see(client, &node).map(|now| progress(before, &now, wish)) {
            Ok(Progress::There) => return Ok(true),
            Ok(Progress::Founding) if alone => return Ok(false),
            Ok(Progress::Founding) => {
                let why = "it waits for more nodes, to found the cluster with them";
                (why.to_owned(), String::new())
            }
            // An undo is the emergency exit: it does not stop while nodes are left to go back.
            Ok(Progress::CutOff(_)) if alone && wish == Takeover::Undo => return Ok(false),
            Ok(Progress::CutOff(why)) if wish == Takeover::On => {
                let undo = command(&[node.as_str()], Takeover::Undo);
                (why, format!("to restore its connectivity, go back: {undo}"))
            }
            Ok(Progress::CutOff(why)) => (why, String::new()),
            Ok(Progress::Not { why, help }) => (why, help),
            Ok(Progress::Elsewhere(other)) => {
                let why = format!("somebody else has asked it for `{other}` meanwhile");
                return Err(Stop { node, why, help: String::new() });
            }
            // Each step restarts the agent, so the long advice for a dead one would mislead.
            Err(ClientError::Silent { .. } | ClientError::Refused { code: 404 | 503, .. })
                if start.elapsed() < ANSWER =>
            {
                ("its agent is restarting".to_owned(), String::new())
            }
            Err(error) => (error.to_string(), String::new()),
        };
        let advice = if help.is_empty() { String::new() } else { format!("; {help}") };
        ticker.update(format!("{node}: {why}{advice}"));
        if start.elapsed() > PATIENCE {
            let help = if help.is_empty() { screen::status_of(&node) } else { help };
            return Err(Stop { node, why, help });
        }
        sleep(AGAIN);
    }
}

/// Whose the pods are at the end.
fn goal(wish: Takeover) -> Stage {
    match wish {
        Takeover::Finish => Stage::None,
        Takeover::On => Stage::Over,
        Takeover::Off | Takeover::Wait | Takeover::Undo => Stage::Before,
    }
}
