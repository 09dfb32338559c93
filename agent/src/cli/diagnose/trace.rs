//! `agent trace`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::{Args, value_parser};
use serde_json::json;
use weft_host::text::{clean, first_of};
use weft_kube::service_backends::Frontend;

use super::ends::find;
use super::test::perform;
use super::{order, read, verdict};
use crate::cli::args::{Output, OutputArg};
use crate::cli::client::Client;
use crate::cli::out::{Out, complain};
use crate::diagnose::Request;
use crate::diagnose::destination::{Destination, Query};
use crate::diagnose::test::judge::{Check, Mark, Test};
use crate::diagnose::trace::{Flow, Hop, LONGEST, Step};

const PATIENCE: Duration = Duration::from_secs(5);
/// Covers several requests to the API server and one to another node.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of a service's endpoints that are traced.
const MAX_ENDPOINTS: usize = 32;
const SNAT_CAVEAT: &str = "SNAT may replace the client's address on the way, so the rest cannot be \
                           predicted. Trace to an endpoint, or connect and run `agent flows --all`";
/// Sender, relay and receiver.
const HOPS: usize = 3;
const PROTOCOLS: [(&str, u8); 3] = [("tcp", 6), ("udp", 17), ("sctp", 132)];

#[derive(Debug, Args)]
pub(in crate::cli) struct TraceArgs {
    /// Who opens the connection: a pod (NAMESPACE/NAME, NAME or its address), or a node's address
    from: String,
    /// To whom: the same, or any other address, such as that of a service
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

/// What a trace has found.
#[derive(Default)]
struct Route {
    stages: Vec<Stage>,
    /// The packet leaves the pod network.
    leaves: bool,
    /// The last node has seen a real packet.
    watched: bool,
    /// Why the stages do not prove that the connection passes.
    unknown: Option<String>,
}

impl Route {
    /// Returns the first step that stops the packet, and where it does.
    fn stop(&self) -> Option<(&String, &Step)> {
        let mut steps = self.stages.iter().flat_map(|(at, all)| all.iter().map(move |it| (at, it)));
        steps.find(|(_, step)| !step.passes)
    }

    fn prepend(&mut self, steps: impl IntoIterator<Item = Step>) {
        if let Some((_, first)) = self.stages.first_mut() {
            first.splice(..0, steps);
        }
    }
}

/// `agent trace`.
pub(in crate::cli) fn trace(client: &Client, args: &TraceArgs) -> ExitCode {
    run(client, args).unwrap_or_else(|error| verdict(Err(error)))
}

fn run(client: &Client, args: &TraceArgs) -> anyhow::Result<ExitCode> {
    let (mut from, mut to) = (find(client, &args.from)?, find(client, &args.to)?);
    let pairs =
        from.addresses.iter().flat_map(|from| to.addresses.iter().map(move |to| (*from, *to)));
    let pair = pairs.into_iter().find(|(from, to)| from.is_ipv4() == to.is_ipv4());
    let pair =
        pair.with_context(|| format!("{from} and {to} have no addresses of the same family"))?;
    (from.addresses, to.addresses) = (vec![pair.0], vec![pair.1]);
    let ((protocol, number), port) = (PROTOCOLS[args.port.1], args.port.0);
    let flow = Flow { from: pair.0, to: pair.1, protocol: number, port };
    let protocol = protocol.to_uppercase();
    let node =
        from.node.clone().with_context(|| format!("{from} is no pod or node that answers"))?;

    let destination = match to.pod {
        Some(_) => Destination::Direct,
        None => resolve(client, &node, (flow.to, port).into(), &protocol)?,
    };
    let mut tracer = Tracer { client, node, flow, paths: BTreeMap::new() };
    let route = match args.watch {
        Some(seconds) => tracer.observe(&destination, seconds)?,
        None => tracer.predict(&destination)?,
    };

    let (code, summary) = match (route.stop(), &route.unknown) {
        (Some((at, step)), _) => (1, format!("STOPPED at {at}: {}.", step.message)),
        (None, Some(why)) => (2, format!("UNKNOWN: {why}.")),
        (None, None) => {
            let what = if route.watched { "nothing" } else { "no route or policy" };
            let until = if route.leaves { " to the edge of the pod network" } else { "" };
            let more = if args.watch.is_some() {
                ""
            } else {
                " --watch also shows firewalls and kube-proxy's rules."
            };
            (0, format!("PASSES: {what} is in its way{until}.{more}"))
        }
    };
    let head = format!("{from} → {to}, {protocol} {port}");
    let text = match args.output.output {
        Output::Json => {
            let hop = |(at, steps): &Stage| json!({ "at": at, "steps": steps });
            let hops: Vec<_> = route.stages.iter().map(hop).collect();
            let document = json!({
                "passes": code == 0, "unknown": code == 2, "summary": summary,
                "connection": head, "hops": hops,
            });
            format!("{document:#}")
        }
        Output::Text => render(&head, &route.stages, &summary),
    };
    Out::default().text(&text)?;
    Ok(ExitCode::from(code))
}

/// Asks the client's node whether the destination is a service or a host port.
fn resolve(
    client: &Client,
    node: &str,
    to: SocketAddr,
    protocol: &str,
) -> anyhow::Result<Destination> {
    let query = Query { to, protocol: protocol.to_owned(), client_node: Some(node.to_owned()) };
    let replies = order(client, &[node.to_owned()], &Request::Resolve(query), RESOLVE_TIMEOUT)?;
    Ok(read(replies.first().context("there is no reply")?).unwrap_or_else(|why| {
        Destination::Unknown(format!("{node} cannot tell whether {to} is a service: {why}"))
    }))
}

/// Traces one flow from the client's node.
struct Tracer<'a> {
    client: &'a Client,
    node: String,
    flow: Flow,
    /// The measured paths, by their last node.
    paths: BTreeMap<String, Vec<Step>>,
}

impl Tracer<'_> {
    /// Traces the flow without a real packet.
    fn predict(&mut self, destination: &Destination) -> anyhow::Result<Route> {
        let to = SocketAddr::new(self.flow.to, self.flow.port);
        let (name, frontend, backends) = match destination {
            Destination::Direct => return self.trace_to(to),
            Destination::Unknown(why) => {
                return Ok(Route { unknown: Some(why.clone()), ..Route::default() });
            }
            Destination::Translated { name, frontend, backends } => (name, frontend, backends),
        };
        let addresses = first_of(backends.iter().map(|backend| backend.address), 4);
        let mut message = format!("{to} is {name}, which leads to {addresses}");
        let mut route = Route { stages: vec![(self.node.clone(), Vec::new())], ..Route::default() };
        if backends.is_empty() {
            message =
                format!("{to} is {name}, which has no ready endpoint for this client and port");
        } else if *frontend == Frontend::ClusterIp {
            let traced = backends.iter().take(MAX_ENDPOINTS);
            let routes = traced.map(|backend| Ok((self.trace_to(backend.address)?, backend)));
            let routes: Vec<_> = routes.collect::<anyhow::Result<_>>()?;
            let stopped = routes.iter().filter(|(route, _)| route.stop().is_some()).count();
            let total = routes.len();
            if let Some((worst, backend)) =
                routes.into_iter().min_by_key(|it| it.0.stop().is_none())
            {
                let (passing, shown) = (total - stopped, backend.address);
                message = format!("{message}; {passing} of {total} pass; shown: {shown}");
                route = worst;
            }
            route.unknown = (backends.len() > total)
                .then(|| format!("only {total} of {} endpoints were traced", backends.len()));
        } else {
            route.unknown = Some(format!("{message}; {SNAT_CAVEAT}"));
        }
        route.prepend([Step::new("service", !backends.is_empty(), message)]);
        Ok(route)
    }

    /// Waits for a real packet, and traces the flow to the endpoint that DNAT chooses for it.
    fn observe(&mut self, destination: &Destination, seconds: u8) -> anyhow::Result<Route> {
        let mut route = walk(self.client, self.node.clone(), self.flow)?;
        complain(&format!("Waiting up to {seconds} s for a packet: have the client connect now."));
        route.watched = watch(self.client, self.flow, seconds, &mut route.stages)?;
        let steps = route.stages.first().map(|(_, steps)| steps.as_slice()).unwrap_or_default();
        let seen: Vec<Step> = steps.iter().filter(|step| step.step == "seen").cloned().collect();
        match (seen.iter().find_map(|step| step.becomes), destination) {
            (None, Destination::Direct) => {
                self.add_path(&mut route)?;
                return Ok(route);
            }
            (None, Destination::Translated { name, frontend: Frontend::ClusterIp, .. })
                if route.watched =>
            {
                route = self.predict(destination)?;
                route.unknown = Some(format!(
                    "no DNAT was seen for the packet to {name}: unless kube-proxy is in IPVS mode, \
                     check that it runs on {}",
                    self.node
                ));
            }
            (None, _) => route = self.predict(destination)?,
            (Some(endpoint), _) => {
                route = self.trace_to(endpoint)?;
                route.watched = route.stages.len() == 1;
                // SNAT happens after the first node's policy, so only later nodes are in doubt.
                if let Destination::Translated { name, frontend, .. } = destination
                    && *frontend != Frontend::ClusterIp
                    && !route.watched
                {
                    route.stages.truncate(1);
                    route.unknown = Some(format!("{name} leads to {endpoint}; {SNAT_CAVEAT}"));
                }
            }
        }
        if route.stages.is_empty() {
            route.stages.push((self.node.clone(), Vec::new()));
        }
        route.prepend(seen);
        Ok(route)
    }

    fn trace_to(&mut self, to: SocketAddr) -> anyhow::Result<Route> {
        let flow = Flow { to: to.ip(), port: to.port(), ..self.flow };
        let mut route = walk(self.client, self.node.clone(), flow)?;
        self.add_path(&mut route)?;
        Ok(route)
    }

    /// Inserts the measured path between the first node and the last.
    fn add_path(&mut self, route: &mut Route) -> anyhow::Result<()> {
        let [(first, _), .., (last, _)] = &route.stages[..] else { return Ok(()) };
        let steps = match self.paths.get(last) {
            Some(steps) => steps.clone(),
            None => measure(self.client, first, last)?,
        };
        self.paths.insert(last.clone(), steps.clone());
        let stage = (format!("{first} ↔ {last}"), steps);
        route.stages.insert(1, stage);
        Ok(())
    }
}

/// Asks each node where it sends the packet, and then that one.
fn walk(client: &Client, mut node: String, flow: Flow) -> anyhow::Result<Route> {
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
            None => return Ok(Route { stages, leaves: hop.leaves, ..Route::default() }),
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
