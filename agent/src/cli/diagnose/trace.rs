//! `agent trace`.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::{Args, value_parser};
use serde_json::json;
use weft_host::text::clean;

use super::ends::{End, find};
use super::test::perform;
use super::{order, read, verdict};
use crate::cli::args::{Output, OutputArg};
use crate::cli::client::Client;
use crate::cli::out::{Out, complain};
use crate::diagnose::Request;
use crate::diagnose::test::judge::{Check, Mark, Test};
use crate::diagnose::trace::{Flow, Hop, LONGEST, Step};

const PATIENCE: Duration = Duration::from_secs(5);
/// Sender, relay and receiver.
const HOPS: usize = 3;
const PROTOCOLS: [(&str, u8); 3] = [("tcp", 6), ("udp", 17), ("sctp", 132)];

#[derive(Debug, Args)]
pub(in crate::cli) struct TraceArgs {
    /// Who opens the connection: a pod (NAMESPACE/NAME, NAME or its address), or a node's address
    from: String,
    /// To whom: the same, or any other address
    to: String,
    /// PORT or PORT/PROTOCOL: 80, 53/udp
    #[arg(value_parser = port)]
    port: (u16, usize),
    /// Also wait so long for a real packet, and follow it through the firewalls of the nodes
    #[arg(long, value_name = "SECONDS", value_parser = value_parser!(u8).range(1..=i64::from(LONGEST)))]
    watch: Option<u8>,
    #[command(flatten)]
    output: OutputArg,
}

/// The number, and the place of its protocol in [`PROTOCOLS`].
fn port(text: &str) -> Result<(u16, usize), &'static str> {
    let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = PROTOCOLS.iter().position(|(name, _)| name.eq_ignore_ascii_case(protocol));
    let port = number.parse().ok().filter(|port| *port > 0).zip(protocol);
    port.ok_or("a port from 1 to 65535 is expected, as 80, 53/udp or 9/sctp")
}

/// A node on the way, or the path between two, with what happens there.
type Stage = (String, Vec<Step>);

/// `agent trace`.
pub(in crate::cli) fn trace(client: &Client, args: &TraceArgs) -> ExitCode {
    verdict(run(client, args))
}

fn run(client: &Client, args: &TraceArgs) -> anyhow::Result<bool> {
    let (mut from, mut to) = (find(client, &args.from)?, find(client, &args.to)?);
    let pairs =
        from.addresses.iter().flat_map(|from| to.addresses.iter().map(move |to| (*from, *to)));
    let pair = pairs.into_iter().find(|(from, to)| from.is_ipv4() == to.is_ipv4());
    let pair =
        pair.with_context(|| format!("{from} and {to} have no addresses of the same family"))?;
    (from.addresses, to.addresses) = (vec![pair.0], vec![pair.1]);
    let ((protocol, number), port) = (PROTOCOLS[args.port.1], args.port.0);
    let flow = Flow { from: pair.0, to: pair.1, protocol: number, port };

    let (mut stages, mut leaves) = walk(client, &from, flow)?;
    let mut watched = false;
    if let Some(seconds) = args.watch {
        complain(&format!("Waiting up to {seconds} s for a packet: have the client connect now."));
        watched = watch(client, flow, seconds, &mut stages)?;
    }
    // It was for a service: the way that counts is that to the endpoint.
    if let Some(endpoint) = stages[0].1.iter().find_map(|step| step.becomes) {
        let mut seen = std::mem::take(&mut stages[0].1);
        seen.retain(|step| step.step == "seen");
        (stages, leaves) =
            walk(client, &from, Flow { to: endpoint.ip(), port: endpoint.port(), ..flow })?;
        stages[0].1.splice(..0, seen);
        watched = stages.len() == 1;
    }
    let nodes: Vec<String> = stages.iter().map(|(node, _)| node.clone()).collect();
    if let [first, .., last] = &nodes[..] {
        stages.insert(1, (format!("{first} ↔ {last}"), measure(client, first, last)?));
    }

    let mut steps = stages.iter().flat_map(|(at, steps)| steps.iter().map(move |step| (at, step)));
    let stop = steps.find(|(_, step)| !step.passes);
    let summary = match stop {
        Some((at, step)) => format!("STOPPED at {at}: {}.", step.message),
        None => {
            let what = if watched { "nothing" } else { "no route or policy" };
            let until = if leaves { " to the edge of the pod network" } else { "" };
            let more = if args.watch.is_some() {
                ""
            } else {
                " --watch also shows firewalls and services."
            };
            format!("PASSES: {what} is in its way{until}.{more}")
        }
    };
    let head = format!("{from} → {to}, {} {port}", protocol.to_uppercase());
    let text = match args.output.output {
        Output::Json => {
            let hops: Vec<_> =
                stages.iter().map(|(at, steps)| json!({ "at": at, "steps": steps })).collect();
            format!(
                "{:#}",
                json!({ "passes": stop.is_none(), "summary": summary, "connection": head, "hops": hops })
            )
        }
        Output::Text => render(&head, &stages, &summary),
    };
    Out::default().text(&text)?;
    Ok(stop.is_none())
}

/// Asks each node where it sends the packet, and then that one. True if it leaves the pod network.
fn walk(client: &Client, from: &End, flow: Flow) -> anyhow::Result<(Vec<Stage>, bool)> {
    let mut node =
        from.node.clone().with_context(|| format!("{from} is no pod or node that answers"))?;
    let mut stages = Vec::new();
    loop {
        let replies =
            order(client, std::slice::from_ref(&node), &Request::TraceHop(flow), PATIENCE)?;
        let mut hop: Hop = match read(replies.first().context("there is no reply")?) {
            Ok(hop) => hop,
            Err(why) => {
                bail!("the way leads to {node}, which cannot be asked: {why}; try `agent test`")
            }
        };
        let next = hop.next.take();
        if let Some(next) = next.as_ref().filter(|_| stages.len() + 1 == HOPS) {
            hop.steps.push(Step::new(
                "route",
                false,
                format!("it leads on to {next}, but no packet is relayed twice"),
            ));
        }
        stages.push((node, hop.steps));
        match next.filter(|_| stages.len() < HOPS) {
            Some(next) => node = next,
            None => return Ok((stages, hop.leaves)),
        }
    }
}

/// Probes between the first node and the last, on the way that their routes take.
fn measure(client: &Client, first: &str, last: &str) -> anyhow::Result<Vec<Step>> {
    let test = perform(
        client,
        &[first.to_owned(), last.to_owned()],
        Test { paths_only: true, ..Test::default() },
    )?;
    let checks = test.judge().into_iter().filter(|check| match check.result {
        Mark::Ok => ["small", "large"].contains(&check.check),
        Mark::Failed => ["nodes", "small", "large"].contains(&check.check),
        Mark::Skipped | Mark::Note => false,
    });
    let step = |check: Check| {
        let hint = if check.hint.is_empty() { String::new() } else { format!("; {}", check.hint) };
        Step::new("path", check.result == Mark::Ok, check.message + &hint)
    };
    Ok(checks.map(step).collect())
}

/// Adds what each node sees of a real packet. True if the last one has seen it.
fn watch(client: &Client, flow: Flow, seconds: u8, stages: &mut [Stage]) -> anyhow::Result<bool> {
    let nodes: Vec<String> = stages.iter().map(|(node, _)| node.clone()).collect();
    let patience = PATIENCE + Duration::from_secs(seconds.into());
    let replies = order(client, &nodes, &Request::TraceWatch(flow, seconds), patience)?;
    let (mut sent, mut came) = (false, false);
    for (node, steps) in stages {
        let reply =
            replies.iter().find(|reply| reply.node == *node).context("a reply is missing")?;
        let seen: Vec<Step> = read(reply).with_context(|| format!("{node} cannot watch"))?;
        if seen.is_empty() {
            // That the client has sent nothing is no fault of the network.
            steps.push(Step::new("seen", !sent, format!("no such packet came within {seconds} s")));
        }
        // Once it is translated, the next node does not know it for the same.
        sent = matches!(&seen[..], [only] if only.passes);
        came = !seen.is_empty();
        steps.extend(seen);
    }
    Ok(came)
}

fn render(head: &str, stages: &[Stage], summary: &str) -> String {
    let mut lines = vec![head.to_owned()];
    for (at, steps) in stages {
        lines.extend([String::new(), at.clone()]);
        for Step { step, passes, message, .. } in steps {
            lines.push(format!("  {:<6}{step:<8}{message}", if *passes { "ok" } else { "STOP" }));
        }
    }
    lines.extend([String::new(), summary.to_owned()]);
    lines.iter().map(|line| clean(line) + "\n").collect()
}
