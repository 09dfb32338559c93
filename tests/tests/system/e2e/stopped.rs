//! Agents that are down for a long time: an operator stopped one, and another waits for an image
//! that its node cannot pull. Their nodes keep their pods and get no new ones.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use weft_proto::api::Reason;
use weft_tests::conditions::find_condition;
use weft_tests::kubernetes::kubectl::{list, text};
use weft_tests::kubernetes::weft::{self, NAMESPACE, NodeAgent};
use weft_tests::kubernetes::{KubeCluster, cluster, pods};
use weft_tests::{Result, wait_until};

use crate::e2e::churn;
use crate::e2e::traffic::Traffic;

/// Longer than the five minutes after which a Node that is not ready loses its pods.
const AGENT_OUTAGE_DURATION: Duration = Duration::from_secs(480);
/// Environment variable that overrides the duration of the outage, in seconds.
const OUTAGE_SECS_VAR: &str = "WEFT_E2E_AWAY";
const STEP_TIMEOUT: Duration = Duration::from_secs(300);
/// The taint that Kubernetes derives from the Node's `NetworkUnavailable` condition.
const TAINT: &str = "node.kubernetes.io/network-unavailable";
const NEW_POD_COUNT: usize = 6;

pub(crate) fn long_outage(cluster: &KubeCluster) -> Result<String> {
    let outage = std::env::var(OUTAGE_SECS_VAR).ok().and_then(|text| text.parse().ok());
    let outage = outage.map_or(AGENT_OUTAGE_DURATION, Duration::from_secs);
    let kubectl = cluster.kubectl();
    let set = kubectl.get(&["daemonset", "weft", "-n", NAMESPACE])?;
    let image = text(&set, "/spec/template/spec/containers/0/image").to_owned();
    let set_image = |image: &str| {
        let image = format!("weft={image}");
        kubectl.run(&["set", "image", "daemonset/weft", &image, "-n", NAMESPACE])
    };
    let traffic = Traffic::start_for(cluster, &[], outage + STEP_TIMEOUT)?;
    let start = Instant::now();
    kubectl.run(&["label", "node", "n3", "weft.io/agent=off"])?;
    set_image("localhost/weft:not-there")?;
    let result = verify_during_outage(cluster, start, outage);
    // Defer any error until the agents are restored, because the following steps need them.
    set_image(&image)?;
    kubectl.run(&["label", "node", "n3", "weft.io/agent-"])?;
    let time_to_taint = result?;
    weft::wait_ready(cluster, STEP_TIMEOUT)?;
    let start = Instant::now();
    kubectl.wait("the taints to be removed", STEP_TIMEOUT, || {
        Ok(tainted_nodes(cluster)?.is_empty())
    })?;
    let time_to_untaint = start.elapsed();
    let measured = traffic.stop()?;
    churn::scale(cluster, "many", 0)?;
    pods::wait_gone(cluster, "app=many", STEP_TIMEOUT)?;
    weft::wait_counts_match(cluster, STEP_TIMEOUT)?;
    Ok(format!(
        "2 of 3 agents down for {} s: no pod evicted, nodes tainted after {:.0} s and untainted \
         {:.0} s after the agents returned; {measured}",
        outage.as_secs(),
        time_to_taint.as_secs_f64(),
        time_to_untaint.as_secs_f64()
    ))
}

/// Verifies the cluster while two agents are down. Returns the time until both nodes were tainted.
fn verify_during_outage(
    cluster: &KubeCluster,
    start: Instant,
    outage: Duration,
) -> Result<Duration> {
    let kubectl = cluster.kubectl();
    let before = running_pods(cluster)?;
    kubectl
        .wait("two nodes to be tainted", STEP_TIMEOUT, || Ok(tainted_nodes(cluster)?.len() == 2))?;
    let time_to_taint = start.elapsed();
    let tainted_names = tainted_nodes(cluster)?;
    churn::scale(cluster, "many", NEW_POD_COUNT)?;
    let new = pods::wait_running(cluster, "app=many", NEW_POD_COUNT, STEP_TIMEOUT)?;
    let misplaced: Vec<_> = new.iter().filter(|pod| tainted_names.contains(&pod.node)).collect();
    ensure!(misplaced.is_empty(), "new pods on {tainted_names:?}: {}", misplaced.len());
    let remaining =
        cluster.nodes().iter().find(|node| !tainted_names.iter().any(|name| name == node.name()));
    let status = NodeAgent(remaining.context("no node is left")?).status()?;
    let peer_dead = find_condition(&status, &Reason::PeerDead)
        .context("the remaining agent does not report PeerDead")?;
    for node in &tainted_names {
        ensure!(peer_dead.message.contains(node), "{node} is missing in: {}", peer_dead.message);
        let field = format!("--field-selector=involvedObject.name={node},reason=WeftIsDown");
        let events = kubectl.items(&["events", "-n", "default", &field])?;
        ensure!(!events.is_empty(), "no Event explains why {node} is tainted");
    }
    wait_until("the end of the outage", outage, || Ok(start.elapsed() >= outage))?;
    let now = running_pods(cluster)?;
    for (uid, pod) in &before {
        ensure!(now.contains_key(uid), "{pod} is gone");
    }
    let ready = cluster.ready()?.len();
    ensure!(ready == cluster.nodes().len(), "only {ready} Nodes are ready");
    Ok(time_to_taint)
}

/// Returns the names of the nodes that have [`TAINT`].
fn tainted_nodes(cluster: &KubeCluster) -> Result<Vec<String>> {
    let mut nodes = cluster.kubectl().items(&["nodes"])?;
    nodes.retain(|node| list(node, "/spec/taints").iter().any(|one| text(one, "/key") == TAINT));
    Ok(nodes.iter().map(|node| text(node, "/metadata/name").to_owned()).collect())
}

/// Returns the pods that are ready and not being deleted, keyed by UID.
fn running_pods(cluster: &KubeCluster) -> Result<BTreeMap<String, String>> {
    let mut all = cluster.kubectl().items(&["pods", "-n", "default"])?;
    all.retain(|pod| {
        cluster::condition(pod, "Ready") == "True"
            && pod.pointer("/metadata/deletionTimestamp").is_none()
    });
    let uid_and_name = |pod: &serde_json::Value| {
        let name = format!("{} of {}", text(pod, "/metadata/name"), text(pod, "/spec/nodeName"));
        (text(pod, "/metadata/uid").to_owned(), name)
    };
    let all: BTreeMap<_, _> = all.iter().map(uid_and_name).collect();
    all.first_key_value().context("no pod is ready")?;
    Ok(all)
}
