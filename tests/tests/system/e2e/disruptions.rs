//! Cluster disruptions: rolling updates, API server outages and power failures.

use std::fs;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use weft_lab::probe;
use weft_proto::api::PolicyStatus;
use weft_tests::kubernetes::kubectl::{text, write_json};
use weft_tests::kubernetes::pods::{self, PodNetns};
use weft_tests::kubernetes::weft::{self, NAMESPACE, NodeAgent};
use weft_tests::kubernetes::{KubeCluster, KubeNode, cluster};
use weft_tests::{Result, wait_until};

use crate::e2e::traffic::Traffic;
use crate::e2e::{churn, is_short, reachability, workloads};

/// Maximum time for a rolling update of all nodes, or for a boot.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(240);
const API_OUTAGE_DURATION: Duration = Duration::from_secs(120);
/// Duration of the outage with `WEFT_E2E_SHORT`.
const SHORT_API_OUTAGE_DURATION: Duration = Duration::from_secs(30);
const NEW_POD_COUNT: usize = 6;

/// Restarts the DaemonSet's pods one at a time, under traffic, while other pods are created and
/// deleted.
pub(crate) fn rolling_restart(cluster: &KubeCluster) -> Result<String> {
    let kubectl = cluster.kubectl();
    let traffic = Traffic::start(cluster, &[])?;
    let start = Instant::now();
    kubectl.run(&["rollout", "restart", "daemonset/weft", "-n", NAMESPACE])?;
    let mut started = 0;
    while !is_rolled_out(cluster)? {
        ensure!(
            start.elapsed() < RECOVERY_TIMEOUT,
            "the update takes longer than {RECOVERY_TIMEOUT:?}"
        );
        churn::scale(cluster, "many", NEW_POD_COUNT)?;
        started += pods::wait_running(cluster, "app=many", NEW_POD_COUNT, RECOVERY_TIMEOUT)?.len();
        churn::scale(cluster, "many", 0)?;
        pods::wait_gone(cluster, "app=many", RECOVERY_TIMEOUT)?;
    }
    let elapsed = start.elapsed();
    weft::wait_ready(cluster, RECOVERY_TIMEOUT)?;
    let measured = traffic.stop()?;
    ensure!(started > 0, "no pod was started meanwhile");
    weft::wait_counts_match(cluster, RECOVERY_TIMEOUT)?;
    Ok(format!("{:.0} s; {measured}; {started} pods started meanwhile", elapsed.as_secs_f64()))
}

/// Returns true if every node runs an available pod of the DaemonSet's current generation.
pub(crate) fn is_rolled_out(cluster: &KubeCluster) -> Result<bool> {
    let set = cluster.kubectl().get(&["daemonset", "weft", "-n", NAMESPACE])?;
    let number = |pointer: &str| set.pointer(pointer).and_then(Value::as_u64).unwrap_or(0);
    let nodes = cluster.nodes().len() as u64;
    Ok(number("/status/observedGeneration") == number("/metadata/generation")
        && number("/status/updatedNumberScheduled") == nodes
        && number("/status/numberAvailable") == nodes)
}

/// Stops the API server for a while and kills one agent during the outage. Then starts static pods
/// on the node of the killed agent and on a node whose agent kept running. Both pods must be
/// reachable immediately, because the restarted agent loads the policies from disk.
pub(crate) fn api_outage(cluster: &mut KubeCluster) -> Result<String> {
    let outage = if is_short() { SHORT_API_OUTAGE_DURATION } else { API_OUTAGE_DURATION };
    let traffic = Traffic::start(cluster, &[])?;
    let pods = workloads::wait(cluster)?;
    let remote_pod = pods.iter().find(|pod| pod.node == "n3").context("no pod on n3")?;
    let remote_pod = PodNetns::attach(cluster, remote_pod)?;
    let start = Instant::now();
    cluster.kill_api()?;
    // Defer any error until the server is restarted, because the following steps need it.
    let result = during_outage(cluster, &remote_pod);
    wait_until("the end of the outage", outage, || Ok(start.elapsed() >= outage))?;
    cluster.restart_api()?;
    let downtime = start.elapsed();
    let (restart_time, [reached, restarted]) = result?;
    for number in [1, 2] {
        fs::remove_file(static_pod_path(cluster.node(number)))?;
    }
    let measured = traffic.stop()?;
    cluster.wait_ready(RECOVERY_TIMEOUT)?;
    weft::wait_ready(cluster, RECOVERY_TIMEOUT)?;
    weft::wait_counts_match(cluster, RECOVERY_TIMEOUT)?;
    Ok(format!(
        "{:.0} s outage; {measured}; killed agent ready after {:.1} s; new pod reached after \
         {:.1} s, on the killed agent's node after {:.1} s",
        downtime.as_secs_f64(),
        restart_time.as_secs_f64(),
        reached.as_secs_f64(),
        restarted.as_secs_f64()
    ))
}

fn static_pod_path(node: &KubeNode) -> PathBuf {
    node.file("etc/kubernetes/manifests/static.json")
}

/// Kills an agent and starts the static pods. Returns the agent's downtime and the time until each
/// pod was reachable.
fn during_outage(
    cluster: &KubeCluster,
    remote_pod: &PodNetns,
) -> Result<(Duration, [Duration; 2])> {
    let agent = NodeAgent(cluster.node(2));
    let policy = || -> Result<PolicyStatus> { agent.request("GET", "/v1/policy", b"")?.json() };
    let policy_status = policy()?;
    ensure!(policy_status.enforced && policy_status.remembered_ms.is_none(), "{policy_status:?}");
    let old = agent.pid()?;
    kill(Pid::from_raw(old.cast_signed()), Signal::SIGKILL)?;
    let restart_time = wait_until("a new agent to become ready", API_OUTAGE_DURATION, || {
        ensure!(agent.pid()? != old, "the killed agent is still running");
        agent.ready()
    })?;
    let mut object = pods::pod("static", pods::spec(&pods::server()), None);
    object["spec"]["tolerations"] = json!([{"operator": "Exists"}]);
    let start = Instant::now();
    for number in [1, 2] {
        write_json(&static_pod_path(cluster.node(number)), &object)?;
    }
    let mut reached = [Duration::ZERO; 2];
    for (number, reached) in [1, 2].into_iter().zip(&mut reached) {
        for address in static_pod_addresses(cluster.node(number))? {
            wait_reachable(remote_pod, address, Duration::from_secs(30))?;
        }
        *reached = start.elapsed();
    }
    // The API server is still down, so the new agent's policies must come from its disk cache.
    let policy_status = policy()?;
    ensure!(policy_status.remembered_ms.is_some() && !policy_status.synced, "{policy_status:?}");
    Ok((restart_time, reached))
}

/// Waits for the static pod's lease and returns its addresses.
fn static_pod_addresses(node: &KubeNode) -> Result<Vec<IpAddr>> {
    let mut addresses = Vec::new();
    wait_until(&format!("a lease of the static pod on {}", node.name()), RECOVERY_TIMEOUT, || {
        let lease = NodeAgent(node).leases()?.into_iter().find(|lease| {
            lease.pod.as_deref().is_some_and(|pod| pod.starts_with("default/static"))
        });
        addresses = lease.map_or_default(|lease| lease.addresses);
        Ok(!addresses.is_empty())
    })?;
    Ok(addresses)
}

fn wait_reachable(from: &PodNetns, to: IpAddr, timeout: Duration) -> Result {
    let trip = probe::measure_rtt(from, to, Instant::now() + timeout, &|| false)?;
    ensure!(trip.is_some(), "{to} cannot be reached from {}", from.pod.node);
    Ok(())
}

/// Power-cycles one node. Traffic between the other nodes must not be affected.
pub(crate) fn reboot(cluster: &mut KubeCluster) -> Result<String> {
    let traffic = Traffic::start(cluster, &["n3"])?;
    let old = boot_id(cluster, "n3")?;
    let stale = NodeAgent(cluster.node(3)).leases()?;
    let start = Instant::now();
    let node = cluster.node_mut(3);
    node.reboot()?;
    node.wait_booted()?;
    let node = cluster.node(3);
    let agent = NodeAgent(node);
    // No pod may be attached before the agent is ready, and no lease from before the reboot may
    // remain.
    let mut early = None;
    wait_until("the agent of n3", RECOVERY_TIMEOUT, || {
        // List the veths first, because the agent can become ready between the two reads.
        let attached = agent.attached_veths()?;
        let ready = agent.ready();
        if let Err(why) = &ready
            && !attached.is_empty()
        {
            early = Some(format!("{attached:?} were attached before the agent was ready: {why:#}"));
        }
        ready
    })?;
    if let Some(early) = early {
        bail!("{early}");
    }
    let agent_ready = start.elapsed();
    cluster.kubectl().wait("the new boot ID in the Node's status", RECOVERY_TIMEOUT, || {
        Ok(boot_id(cluster, "n3")? != old)
    })?;
    cluster.wait_ready(RECOVERY_TIMEOUT)?;
    let ready = start.elapsed();
    weft::wait_counts_match(cluster, RECOVERY_TIMEOUT)?;
    wait_pods_match_leases(cluster)?;
    let leftover: Vec<_> = agent
        .leases()?
        .into_iter()
        .filter(|lease| stale.iter().any(|old| old.key == lease.key))
        .collect();
    ensure!(leftover.is_empty(), "leases from before the boot: {leftover:?}");
    let all = start.elapsed();
    let measured = traffic.stop()?;
    let reached = reachability::verify_all(cluster)?;
    Ok(format!(
        "agent ready after {:.1} s, Node Ready {:.1} s, all pods {:.1} s; other nodes: \
         {measured}; reached: {reached}",
        agent_ready.as_secs_f64(),
        ready.as_secs_f64(),
        all.as_secs_f64()
    ))
}

/// Waits until every pod is ready and its addresses in the API match its lease.
pub(crate) fn wait_pods_match_leases(cluster: &KubeCluster) -> Result {
    cluster.kubectl().wait("pod addresses to match their leases", RECOVERY_TIMEOUT, || {
        let pods = cluster.kubectl().items(&["pods", "-n", "default"])?;
        for node in cluster.nodes() {
            let leases = NodeAgent(node).leases()?;
            for pod in pods.iter().filter(|pod| {
                text(pod, "/spec/nodeName") == node.name()
                    && pod.pointer("/spec/hostNetwork") != Some(&Value::Bool(true))
            }) {
                let name = format!("default/{}", text(pod, "/metadata/name"));
                let addresses = pods::addresses(pod)?;
                ensure!(!addresses.is_empty(), "{name} has no address");
                let lease = leases.iter().find(|lease| {
                    lease.pod.as_deref() == Some(&name)
                        && addresses.iter().all(|address| lease.addresses.contains(address))
                });
                ensure!(lease.is_some(), "{name} has {addresses:?}, but no such lease");
                ensure!(cluster::condition(pod, "Ready") == "True", "{name} is not ready");
            }
        }
        Ok(true)
    })?;
    Ok(())
}

fn boot_id(cluster: &KubeCluster, node: &str) -> Result<String> {
    let node = cluster.kubectl().get(&["node", node])?;
    Ok(text(&node, "/status/nodeInfo/bootID").to_owned())
}
