//! `agent trace`.

mod inbound;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use serde_json::json;
use weft_commands::{Output, TCP, TraceArgs};
use weft_diagnose::Request;
use weft_diagnose::destination::{Destination, Query};
use weft_diagnose::inbound::InboundQuery;
use weft_diagnose::inbound::path::InboundPath;
use weft_diagnose::test::evaluate::{Check, CheckResult, Test};
use weft_diagnose::trace::{Flow, Hop, Step};
use weft_host::text::{join_first, sanitize};
use weft_kube::services::backends::Frontend;

use super::endpoints::{Endpoint, look_up};
use super::resolver::{self, Role};
use super::test::run_test_steps;
use super::{exit_code, parse_reply, run_on_nodes};
use crate::client::Client;
use crate::out::{Printer, print_stderr};

const HOP_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for finding out whether the destination is a service or a host port. It covers several
/// requests to the API server and one to another node.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of a service's endpoints that are traced.
const MAX_ENDPOINTS: usize = 32;
/// Maximum number of nodes that are traced for a multicast group, besides the sender's.
const MAX_MEMBER_NODES: usize = 16;
const SNAT_CAVEAT: &str = "SNAT may replace the client's address on the way, so the rest cannot be \
                           predicted. Trace to an endpoint, or connect and run `agent flows --all`";
/// Maximum number of nodes that a traced packet visits: the sender, one relay and the receiver.
const MAX_HOPS: usize = 3;

/// A node that the packet visits, or the path between two nodes, with the steps that happen there.
type Stage = (String, Vec<Step>);

/// The result of a trace.
#[derive(Default)]
struct Route {
    stages: Vec<Stage>,
    /// Whether the packet leaves the pod network.
    leaves: bool,
    /// Whether the last node saw a real packet.
    watched: bool,
    /// Why the stages do not prove that the connection passes.
    unknown: Option<String>,
    /// The nodes to which the last stage copies a multicast datagram.
    copies_to: Vec<String>,
}

impl Route {
    /// Returns the first step that blocks the packet, and the stage where that happens.
    fn first_blocking_step(&self) -> Option<(&String, &Step)> {
        let mut steps = self.stages.iter().flat_map(|(at, all)| all.iter().map(move |it| (at, it)));
        steps.find(|(_, step)| !step.passes)
    }

    /// Returns why the trace does not prove that the connection passes, even if no step blocks it.
    fn unknown_reason(&self) -> Option<&String> {
        let mut steps = self.stages.iter().flat_map(|(_, steps)| steps);
        self.unknown.as_ref().or_else(|| steps.find(|step| step.unknown).map(|step| &step.message))
    }

    /// Returns true if every step was evaluated and none blocks the packet.
    fn passes(&self) -> bool {
        self.first_blocking_step().is_none() && self.unknown_reason().is_none()
    }

    fn prepend(&mut self, steps: impl IntoIterator<Item = Step>) {
        if let Some((_, first)) = self.stages.first_mut() {
            first.splice(..0, steps);
        }
    }
}

/// `agent trace`.
pub(crate) fn trace(client: &Client, args: &TraceArgs) -> ExitCode {
    run(client, args).unwrap_or_else(|error| exit_code(Err(error)))
}

fn run(client: &Client, args: &TraceArgs) -> anyhow::Result<ExitCode> {
    let namespace = args.namespace.as_deref();
    let mut from = resolver::resolve(client, &args.from, namespace, Role::Source)?;
    let role = Role::Destination(from.pod.as_deref());
    let mut to = resolver::resolve(client, &args.to, namespace, role)?;
    let pair = closest_pair(&from.addresses, &to.addresses);
    let pair =
        pair.with_context(|| format!("{from} and {to} have no addresses of the same family"))?;
    (from.addresses, to.addresses) = (vec![pair.0], vec![pair.1]);
    let ((protocol, number), port) = (args.port.protocol.unwrap_or(TCP), args.port.number);
    let flow = Flow { from: pair.0, to: pair.1, protocol: number, port, is_translated: false };
    let protocol = protocol.to_uppercase();
    let route = match from.node.clone() {
        Some(node) => trace_from_node(client, node, &to, flow, &protocol, args.watch)?,
        None => trace_from_outside(client, flow, &protocol, args.watch)?,
    };

    let (code, summary) = match (route.first_blocking_step(), route.unknown_reason()) {
        (Some((at, step)), _) => (1, format!("STOPPED at {at}: {}.", step.message)),
        (None, Some(why)) => (2, format!("UNKNOWN: {why}.")),
        (None, None) => {
            let what = if route.watched { "nothing" } else { "no route or policy" };
            let until = if route.leaves { " up to the edge of the pod network" } else { "" };
            let more = if args.watch.is_some() {
                ""
            } else if from.node.is_none() {
                " Other firewalls and the network outside the nodes were not checked: see `agent test --to`."
            } else {
                " --watch also shows firewalls and kube-proxy's rules."
            };
            (0, format!("PASSES: {what} blocks it{until}.{more}"))
        }
    };
    let title = format!("{from} → {to}, {protocol} {port}");
    let text = match args.output.output {
        Output::Json => {
            let hop = |(at, steps): &Stage| json!({ "at": at, "steps": steps });
            let hops: Vec<_> = route.stages.iter().map(hop).collect();
            let document = json!({
                "passes": code == 0, "unknown": code == 2, "summary": summary,
                "connection": title, "hops": hops,
            });
            format!("{document:#}")
        }
        Output::Text => render(&title, &route.stages, &summary),
    };
    Printer::default().print_verdicts(&text)?;
    Ok(ExitCode::from(code))
}

/// Selects a source and a destination address of the first family that both have. A container in
/// several networks uses the one that it shares with its peer, so the longest common prefix wins.
fn closest_pair(from: &[IpAddr], to: &[IpAddr]) -> Option<(IpAddr, IpAddr)> {
    let pairs = from.iter().flat_map(|from| to.iter().map(move |to| (*from, *to)));
    let pairs = pairs.filter(|(from, to)| from.is_ipv4() == to.is_ipv4());
    let is_ipv4 = pairs.clone().next()?.0.is_ipv4();
    let bits = |address: IpAddr| match address {
        IpAddr::V4(address) => u128::from(address.to_bits()),
        IpAddr::V6(address) => address.to_bits(),
    };
    let of_family = pairs.filter(|(from, _)| from.is_ipv4() == is_ipv4);
    of_family.min_by_key(|(from, to)| (bits(*from) ^ bits(*to)).checked_ilog2())
}

fn trace_from_node(
    client: &Client,
    node: String,
    to: &Endpoint,
    flow: Flow,
    protocol: &str,
    watch: Option<u8>,
) -> anyhow::Result<Route> {
    let destination = match to.pod {
        Some(_) => Destination::Direct,
        None if flow.to.is_multicast() => Destination::Direct,
        None => resolve(client, &node, (flow.to, flow.port).into(), protocol)?,
    };
    let mut tracer = Tracer { client, node, flow, paths: BTreeMap::new() };
    match watch {
        Some(_) if flow.to.is_multicast() => {
            bail!("--watch cannot follow multicast; use `agent flows`")
        }
        None if flow.to.is_multicast() => tracer.trace_to_group(),
        Some(seconds) => tracer.observe(&destination, seconds),
        None => tracer.predict(&destination),
    }
}

fn trace_from_outside(
    client: &Client,
    flow: Flow,
    protocol: &str,
    watch: Option<u8>,
) -> anyhow::Result<Route> {
    let (from, to) = (flow.from, SocketAddr::new(flow.to, flow.port));
    let query = InboundQuery { from: Some(from), to, protocol: protocol.to_owned() };
    let path: Option<InboundPath> = look_up(client, &Request::InboundPath(query))?;
    if path.is_none()
        && watch.is_none()
        && let Some(route) = inbound::predict_to_node(client, flow)?
    {
        return Ok(route);
    }
    let path = path.with_context(|| {
        format!(
            "{from} is not a reachable pod or node; a client outside the cluster can be traced only \
             to a Service's port on a LoadBalancer IP of weft, a NodePort, a host port, or a node with a NodeFirewall"
        )
    })?;
    if watch.is_some() {
        bail!("--watch cannot follow a client outside the cluster; use `agent flows --all`");
    }
    inbound::predict(client, &path, flow)
}

/// Queries the node on which the traced connection starts, to find out whether the destination is a
/// service or a host port.
fn resolve(
    client: &Client,
    node: &str,
    to: SocketAddr,
    protocol: &str,
) -> anyhow::Result<Destination> {
    let query = Query { to, protocol: protocol.to_owned(), client_node: Some(node.to_owned()) };
    let replies =
        run_on_nodes(client, &[node.to_owned()], &Request::Resolve(query), RESOLVE_TIMEOUT)?;
    Ok(parse_reply(replies.first().context("the agent returned no reply")?).unwrap_or_else(|why| {
        Destination::Unknown(format!("{node} cannot tell whether {to} is a service: {why}"))
    }))
}

/// Traces one flow from the client's node.
struct Tracer<'a> {
    client: &'a Client,
    node: String,
    flow: Flow,
    /// The paths that were already measured, keyed by their last node.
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
            Destination::Translated { name, frontend, backends, .. } => (name, frontend, backends),
        };
        let addresses = join_first(backends.iter().map(|backend| backend.address), 4);
        let mut message = format!("{to} is {name}, which leads to {addresses}");
        let mut route = Route { stages: vec![(self.node.clone(), Vec::new())], ..Route::default() };
        if backends.is_empty() {
            message =
                format!("{to} is {name}, which has no ready endpoint for this client and port");
        } else if *frontend == Frontend::ClusterIp {
            let traced = backends.iter().take(MAX_ENDPOINTS);
            let routes = traced.map(|backend| Ok((self.trace_to(backend.address)?, backend)));
            let routes: Vec<_> = routes.collect::<anyhow::Result<_>>()?;
            let passing = routes.iter().filter(|(route, _)| route.passes()).count();
            let total = routes.len();
            if let Some((worst, backend)) = routes
                .into_iter()
                .min_by_key(|(route, _)| (route.first_blocking_step().is_none(), route.passes()))
            {
                let shown = backend.address;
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
        let mut route = trace_hops(self.client, self.node.clone(), self.flow)?;
        print_stderr(&format!(
            "Waiting up to {seconds} s for a packet: have the client connect now."
        ));
        route.watched = watch_packet(self.client, self.flow, seconds, &mut route.stages)?;
        let steps = route.stages.first().map_or_default(|(_, steps)| steps.as_slice());
        let seen: Vec<Step> = steps.iter().filter(|step| step.step == "seen").cloned().collect();
        match (seen.iter().find_map(|step| step.dnat_to), destination) {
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

    /// Traces a multicast datagram to each node with members.
    fn trace_to_group(&self) -> anyhow::Result<Route> {
        let mut route = trace_hops(self.client, self.node.clone(), self.flow)?;
        for node in route.copies_to.iter().take(MAX_MEMBER_NODES) {
            route.stages.push((
                format!("{} ↔ {node}", self.node),
                measure_path(self.client, &self.node, node)?,
            ));
            route.stages.extend(trace_hops(self.client, node.clone(), self.flow)?.stages);
        }
        let total = route.copies_to.len();
        route.unknown = (total > MAX_MEMBER_NODES)
            .then(|| format!("only {MAX_MEMBER_NODES} of {total} nodes with members were traced"));
        Ok(route)
    }

    fn trace_to(&mut self, to: SocketAddr) -> anyhow::Result<Route> {
        let is_translated = to != SocketAddr::new(self.flow.to, self.flow.port);
        let flow = Flow { to: to.ip(), port: to.port(), is_translated, ..self.flow };
        let mut route = trace_hops(self.client, self.node.clone(), flow)?;
        self.add_path(&mut route)?;
        Ok(route)
    }

    /// Inserts into the trace the probe results for the path between its first and last node.
    fn add_path(&mut self, route: &mut Route) -> anyhow::Result<()> {
        let [(first, _), .., (last, _)] = &route.stages[..] else { return Ok(()) };
        let steps = match self.paths.get(last) {
            Some(steps) => steps.clone(),
            None => measure_path(self.client, first, last)?,
        };
        self.paths.insert(last.clone(), steps.clone());
        let stage = (format!("{first} ↔ {last}"), steps);
        route.stages.insert(1, stage);
        Ok(())
    }
}

/// Follows the packet from node to node, querying each one for its next hop.
fn trace_hops(client: &Client, mut node: String, flow: Flow) -> anyhow::Result<Route> {
    let mut stages = Vec::new();
    loop {
        let replies = run_on_nodes(
            client,
            std::slice::from_ref(&node),
            &Request::TraceHop(flow),
            HOP_TIMEOUT,
        )?;
        let mut hop: Hop =
            match parse_reply(replies.first().context("the agent returned no reply")?) {
                Ok(hop) => hop,
                Err(why) => {
                    bail!(
                        "the path leads to {node}, which cannot be queried: {why}; try `agent test`"
                    )
                }
            };
        let next = hop.next.take();
        if let Some(next) = next.as_ref().filter(|_| stages.len() + 1 == MAX_HOPS) {
            hop.steps.push(Step::new(
                "route",
                false,
                format!("the next hop is {next}, but a packet is never relayed twice"),
            ));
        }
        stages.push((node, hop.steps));
        match next.filter(|_| stages.len() < MAX_HOPS) {
            Some(next) => node = next,
            None => {
                return Ok(Route {
                    stages,
                    leaves: hop.leaves_overlay,
                    copies_to: hop.copies_to,
                    ..Route::default()
                });
            }
        }
    }
}

/// Sends probes between the first and the last node of a trace, along the path that their routes
/// select.
fn measure_path(client: &Client, first: &str, last: &str) -> anyhow::Result<Vec<Step>> {
    let test = run_test_steps(
        client,
        &[first.to_owned(), last.to_owned()],
        Test { paths_only: true, ..Test::default() },
    )?;
    let checks = test.evaluate().into_iter().filter(|check| match check.result {
        CheckResult::Ok => ["small", "large"].contains(&check.check),
        CheckResult::Failed => ["nodes", "small", "large"].contains(&check.check),
        CheckResult::Skipped | CheckResult::Note => false,
    });
    let step = |check: Check| {
        let hint = if check.hint.is_empty() { String::new() } else { format!("; {}", check.hint) };
        Step::new("path", check.result == CheckResult::Ok, check.message + &hint)
    };
    Ok(checks.map(step).collect())
}

/// Adds the steps that each node observes for a real packet. Returns true if the last node saw the
/// packet.
fn watch_packet(
    client: &Client,
    flow: Flow,
    seconds: u8,
    stages: &mut [Stage],
) -> anyhow::Result<bool> {
    let nodes: Vec<String> = stages.iter().map(|(node, _)| node.clone()).collect();
    let timeout = HOP_TIMEOUT + Duration::from_secs(seconds.into());
    let replies = run_on_nodes(client, &nodes, &Request::TraceWatch(flow, seconds), timeout)?;
    let (mut sent, mut arrived) = (false, false);
    for (node, steps) in stages {
        let reply =
            replies.iter().find(|reply| reply.node == *node).context("a reply is missing")?;
        let seen: Vec<Step> =
            parse_reply(reply).with_context(|| format!("{node} cannot watch for packets"))?;
        if seen.is_empty() {
            // It is not a network failure if the client sent nothing.
            steps.push(Step::new(
                "seen",
                !sent,
                format!("no matching packet arrived within {seconds} s"),
            ));
        }
        // After NAT, the next node cannot recognize the packet.
        sent = matches!(&seen[..], [only] if only.passes);
        arrived = !seen.is_empty();
        steps.extend(seen);
    }
    Ok(arrived)
}

fn render(title: &str, stages: &[Stage], summary: &str) -> String {
    let mut lines = vec![title.to_owned()];
    for (at, steps) in stages {
        lines.extend([String::new(), at.clone()]);
        for Step { step, passes, unknown, message, .. } in steps {
            let result = match (passes, unknown) {
                (false, _) => "STOP",
                (true, true) => "?",
                (true, false) => "ok",
            };
            lines.push(format!("  {result:<6}{step:<7} {message}"));
        }
    }
    lines.extend([String::new(), summary.to_owned()]);
    lines.iter().map(|line| sanitize(line) + "\n").collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_that_was_not_evaluated_makes_the_result_unknown() {
        let route_step = Step::new("route", true, "via n2".to_owned());
        let stages = vec![("n1".to_owned(), vec![route_step])];
        let mut route = Route { stages, ..Route::default() };
        assert!(route.passes());

        let reason = "ingress could not be evaluated".to_owned();
        let json = serde_json::to_string(&Step::unknown("policy", reason.clone())).unwrap();
        route.stages.push(("n2".to_owned(), vec![serde_json::from_str(&json).unwrap()]));
        assert!(!route.passes());
        assert_eq!(route.unknown_reason(), Some(&reason));
        assert!(render("", &route.stages, "").contains("  ?     policy  ingress"));
    }
}
