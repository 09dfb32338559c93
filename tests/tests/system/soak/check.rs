//! Compares packets, the nodes' status and the diagnostic commands with the model.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{anyhow, ensure};
use weft_lab::netns::Netns;
use weft_proto::api::Health;
use weft_tests::conditions::CONDITION_TIMEOUT;
use weft_tests::services::echo::{Connection, ECHO_PORT, Reply, Transport};
use weft_tests::{Result, wait_until};

use super::model::{Feature, Model, Policy, Workload};
use super::objects::{self, EGRESS_IP, service_ips};
use super::testbed::{OUTSIDE, Testbed, container_name, pod_name};
use crate::diagnose::run_agent;
use crate::firewall::lab::{has_table, wait_filtered};
use crate::service_proxy::lab::PROBE_TIMEOUT;

/// Below the ephemeral ports, which other sockets may hold.
const UDP_SOURCE_PORTS: Range<u16> = 10_000..32_000;

/// A connection, and the results that the model allows for it.
struct Probe {
    /// The number of the client pod, or `None` for a container or a host outside the cluster.
    client: Option<usize>,
    /// That container or host, if it is not the router.
    host: Option<Netns>,
    to: IpAddr,
    servers: BTreeSet<String>,
    may_fail: bool,
    /// The source address that the server must see.
    source: Option<IpAddr>,
}

impl Probe {
    /// `is_allowed` tells whether the client may reach a pod. Any of the `endpoints` can be chosen.
    fn to_pods(
        client: Option<usize>,
        to: IpAddr,
        endpoints: &[usize],
        is_allowed: impl Fn(usize) -> bool,
    ) -> Self {
        let allowed = endpoints.iter().copied().filter(|pod| is_allowed(*pod));
        let servers: BTreeSet<_> = allowed.map(pod_name).collect();
        let may_fail = servers.is_empty() || servers.len() < endpoints.len();
        Self { client, host: None, to, servers, may_fail, source: None }
    }

    fn accepts(&self, result: Option<&Reply>) -> bool {
        result.map_or(self.may_fail, |reply| {
            self.servers.contains(&reply.server)
                && self.source.is_none_or(|source| source == reply.client)
        })
    }
}

fn plan_probes(testbed: &Testbed, model: &Model) -> Vec<Probe> {
    let (cluster, mut probes) = (&testbed.lab.cluster, Vec::new());
    for (&from, pod) in &model.pods {
        let is_allowed = |to| model.allows(from, to);
        for (&to, server) in testbed.pods.iter().filter(|(to, _)| **to != from) {
            let probe = Probe::to_pods(Some(from), server.attachment.address, &[to], is_allowed);
            probes.push(Probe { source: Some(testbed.pods[&from].attachment.address), ..probe });
        }
        for workload in Workload::all().filter(|_| model.has(Feature::ServiceProxy)) {
            let [cluster_ip, _] = service_ips(workload);
            probes.push(Probe::to_pods(
                Some(from),
                cluster_ip,
                &model.endpoints(workload),
                is_allowed,
            ));
        }
        let source = if model.has_egress_ip(from) {
            EGRESS_IP.into()
        } else {
            cluster.node(pod.node).plan.address
        };
        probes.push(Probe {
            client: Some(from),
            host: None,
            to: cluster.plan.gateway,
            servers: [OUTSIDE.to_owned()].into(),
            may_fail: false,
            source: Some(source),
        });
    }
    if model.has(Feature::ServiceProxy) && model.has(Feature::LoadBalancer) {
        for workload in Workload::all() {
            let ([_, balancer_ip], is_open) =
                (service_ips(workload), model.only_client(workload).is_none());
            let probe =
                || Probe::to_pods(None, balancer_ip, &model.endpoints(workload), |_| is_open);
            let surroundings = &testbed.surroundings;
            let container = surroundings.container(cluster.node(model.running_nodes()[0]));
            let hosts =
                [None, Some(&surroundings.distant_host)].into_iter().chain(container.map(Some));
            probes.extend(hosts.map(|host| Probe { host: host.cloned(), ..probe() }));
        }
    }
    probes.extend(plan_container_probes(testbed));
    probes
}

/// The containers reach each other. No connection works between a container and a pod.
fn plan_container_probes(testbed: &Testbed) -> Vec<Probe> {
    let denied = |client, to| Probe::to_pods(client, to, &[], |_| false);
    let mut probes = Vec::new();
    for (node, container) in &testbed.containers {
        let host = || Some(container.netns.clone());
        for (other, server) in testbed.containers.iter().filter(|(other, _)| *other != node) {
            probes.push(Probe {
                client: None,
                host: host(),
                to: server.address,
                servers: [container_name(*other)].into(),
                may_fail: false,
                source: Some(container.address),
            });
        }
        if let Some((&number, pod)) = testbed.pods.last_key_value() {
            probes.push(denied(Some(number), container.address));
            probes.push(Probe { host: host(), ..denied(None, pod.attachment.address) });
        }
    }
    probes
}

/// Returns the source port for a UDP probe. A random port could match the conntrack entry of an
/// earlier probe, and so get the NAT of that time.
fn next_udp_port() -> u16 {
    static PROBES: AtomicUsize = AtomicUsize::new(0);
    let index = PROBES.fetch_add(1, Ordering::Relaxed) % UDP_SOURCE_PORTS.len();
    UDP_SOURCE_PORTS.start + index as u16
}

fn send(from: &Netns, transport: Transport, to: IpAddr) -> Result<Option<Reply>> {
    let to = SocketAddr::new(to, ECHO_PORT);
    let open = || match transport {
        Transport::Tcp => Connection::open(transport, to, PROBE_TIMEOUT),
        Transport::Udp => Connection::open_udp(next_udp_port(), to, PROBE_TIMEOUT),
    };
    Ok(from.run(|| open()?.request())?.ok())
}

/// A connection whose result the model does not allow.
#[derive(Debug)]
struct Mismatch {
    description: String,
    /// The client pod, if it has reached the outside with another address than its egress IP.
    leaking_pod: Option<usize>,
}

/// Sends all probes at once, over TCP and UDP.
fn find_mismatches(testbed: &Testbed, model: &Model) -> Result<Vec<Mismatch>> {
    let probes = plan_probes(testbed, model);
    let run = |probe: &Probe, transport| -> Result<Option<Mismatch>> {
        let pod = probe.client.map(|pod| testbed.pods[&pod].netns());
        let from = pod.or(probe.host.clone()).unwrap_or_else(|| testbed.lab.cluster.underlay());
        let result = send(&from, transport, probe.to)?;
        let is_leak = probe.source == Some(EGRESS_IP.into()) && result.is_some();
        let client = probe.client.map_or(from.name().to_owned(), pod_name);
        Ok((!probe.accepts(result.as_ref())).then(|| Mismatch {
            description: format!(
                "{transport:?} from {client} to {} got {result:?}, not a reply of {:?} to {:?}",
                probe.to, probe.servers, probe.source
            ),
            leaking_pod: probe.client.filter(|_| is_leak),
        }))
    };
    std::thread::scope(|scope| {
        let spawn = |probe| {
            [Transport::Tcp, Transport::Udp]
                .map(|transport| scope.spawn(move || run(probe, transport)))
        };
        let threads = Vec::from_iter(probes.iter().flat_map(spawn));
        let results = threads
            .into_iter()
            .map(|thread| thread.join().map_err(|_| anyhow!("a probe panicked"))?);
        results.filter_map(Result::transpose).collect()
    })
}

/// Returns the conditions that make any running node not OK.
fn find_causes(testbed: &Testbed, model: &Model) -> Result<Vec<String>> {
    let mut causes = Vec::new();
    for node in model.running_nodes() {
        let conditions = testbed.lab.cluster.node(node).status()?.conditions;
        let problems = conditions.iter().filter(|condition| condition.health != Health::Ok);
        causes.extend(
            problems
                .map(|condition| format!("n{node}: {}: {}", condition.reason, condition.message)),
        );
    }
    Ok(causes)
}

/// Waits until the traffic is as the model says and all nodes are OK. During a lasting fault, it is
/// enough that a node names a cause. Returns true if the traffic is right.
pub(super) fn wait_for_traffic(testbed: &Testbed, before: &Model, model: &Model) -> Result<bool> {
    // A change may take a moment, but an egress IP that was in effect holds at every moment.
    let must_not_leak = |pod: &usize| {
        let was_in_effect = before.egress_app == model.egress_app
            && [before, model].iter().all(|state| state.has(Feature::LoadBalancer));
        was_in_effect && (before.has_egress_ip(*pod) || !before.pods.contains_key(pod))
    };
    let (mut leak, mut is_right) = (None, false);
    wait_until("the traffic and the status to match the model", 2 * CONDITION_TIMEOUT, || {
        let mismatches = find_mismatches(testbed, model)?;
        let leaking = mismatches
            .iter()
            .find(|mismatch| mismatch.leaking_pod.as_ref().is_some_and(must_not_leak));
        leak = leaking.map(|mismatch| mismatch.description.clone());
        if leak.is_some() {
            return Ok(true);
        }
        // A new egress IP must take effect even during a fault. The next step relies on that.
        let pending = mismatches.iter().find(|mismatch| mismatch.leaking_pod.is_some());
        ensure!(pending.is_none() || !model.has(Feature::LoadBalancer), "{pending:?}");
        let causes = find_causes(testbed, model)?;
        is_right = mismatches.is_empty();
        let wrong = Vec::from_iter(mismatches.iter().take(8).map(|mismatch| &mismatch.description));
        ensure!(is_right || !causes.is_empty(), "all nodes are OK, but {wrong:#?}");
        ensure!(
            causes.is_empty() || model.has_lasting_fault(),
            "without a fault: {causes:#?} {wrong:#?}"
        );
        Ok(true)
    })?;
    ensure!(leak.is_none(), "a pod has left without its egress IP: {leak:?}");
    Ok(is_right)
}

/// Waits until a distant host gets no answer from any node, or else until no node has a firewall.
pub(super) fn wait_for_firewall(testbed: &Testbed, model: &Model) -> Result {
    for number in model.running_nodes() {
        let node = testbed.lab.cluster.node(number);
        let is_on = model.has(Feature::Firewall);
        wait_until("the firewall's table", CONDITION_TIMEOUT, || {
            Ok(has_table(&node.netns())? == is_on)
        })?;
        if is_on {
            wait_filtered(
                &testbed.surroundings.distant_host,
                (node.plan.address, ECHO_PORT).into(),
            )?;
        }
    }
    Ok(())
}

/// Waits until `agent trace` agrees with the packets, for the newest pod in both directions.
pub(super) fn wait_for_trace(testbed: &Testbed, model: &Model) -> Result {
    let (Some((&oldest, _)), Some((&newest, pod))) =
        (model.pods.first_key_value(), model.pods.last_key_value())
    else {
        return Ok(());
    };
    let name = |number| format!("{}/{}", testbed.pods[&number].namespace, pod_name(number));
    for (from, to) in
        [(oldest, newest), (newest, oldest)].into_iter().filter(|(from, to)| from != to)
    {
        let line = format!("trace {} {} {ECHO_PORT}", name(from), name(to));
        let expected = if model.allows(from, to) { 0 } else { 1 };
        wait_until(&format!("`agent {line}` to exit with {expected}"), CONDITION_TIMEOUT, || {
            let output = run_agent(testbed.lab.cluster.node(pod.node), &line)?;
            ensure!(output.code == Some(expected), "{}", output.text);
            Ok(true)
        })?;
    }
    Ok(())
}

/// Waits until `agent policy check` withholds its OK, if `policy` would deny a connection that
/// works `before` it is applied.
pub(super) fn wait_for_policy_check(
    testbed: &Testbed,
    policy: Policy,
    before: &Model,
    after: &Model,
) -> Result {
    let mut pairs = before.pods.keys().flat_map(|from| before.pods.keys().map(|to| (*from, *to)));
    let breaks_traffic = pairs.any(|(from, to)| before.allows(from, to) && !after.allows(from, to));
    if !breaks_traffic || !before.has(Feature::FlowHistory) {
        return Ok(());
    }
    let file = testbed.lab.cluster.directory().join("policy.json");
    std::fs::write(&file, objects::network_policy(policy).to_string())?;
    let node = testbed.lab.cluster.node(before.running_nodes()[0]);
    let waited = wait_until("`agent policy check` to object", CONDITION_TIMEOUT, || {
        let output = run_agent(node, &format!("policy check -f {}", file.display()))?;
        // It exits with 2 if a node's history is missing.
        let is_incomplete = output.code == Some(2) && before.dead_node.is_some();
        ensure!(output.code == Some(1) || is_incomplete, "{}", output.text);
        Ok(true)
    });
    waited.map(drop)
}
