//! Agents that are away for long: one was stopped by an operator, and another waits for an image
//! that its node cannot get. Their nodes keep their pods, and get no new ones.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use weft_proto::api::Reason;
use weft_tests::conditions::found;
use weft_tests::kubernetes::kubectl::{list, text};
use weft_tests::kubernetes::weft::{self, AgentOf, NAMESPACE};
use weft_tests::kubernetes::{KubeCluster, cluster, pods};
use weft_tests::{Result, wait_until};

use crate::e2e::churn;
use crate::e2e::traffic::Traffic;

/// A Node that is not ready for five minutes loses its pods.
const AWAY: Duration = Duration::from_secs(480);
/// The same in seconds, as somebody wants it.
const LONGER: &str = "WEFT_E2E_AWAY";
const PATIENCE: Duration = Duration::from_secs(300);
/// What the condition of the Node becomes.
const TAINT: &str = "node.kubernetes.io/network-unavailable";
const NEW_PODS: usize = 6;

pub(crate) fn for_long(cluster: &KubeCluster) -> Result<String> {
    let away = std::env::var(LONGER).ok().and_then(|text| text.parse().ok());
    let away = away.map_or(AWAY, Duration::from_secs);
    let kubectl = cluster.kubectl();
    let set = kubectl.get(&["daemonset", "weft", "-n", NAMESPACE])?;
    let image = text(&set, "/spec/template/spec/containers/0/image").to_owned();
    let set_image = |image: &str| {
        let image = format!("weft={image}");
        kubectl.run(&["set", "image", "daemonset/weft", &image, "-n", NAMESPACE])
    };
    let traffic = Traffic::start_for(cluster, &[], away + PATIENCE)?;
    let start = Instant::now();
    kubectl.run(&["label", "node", "n3", "weft.io/agent=off"])?;
    set_image("localhost/weft:not-there")?;
    let meanwhile = without_agents(cluster, start, away);
    // Whatever comes of it, the steps after this one need all agents.
    set_image(&image)?;
    kubectl.run(&["label", "node", "n3", "weft.io/agent-"])?;
    let kept_away = meanwhile?;
    weft::wait_ready(cluster, PATIENCE)?;
    let start = Instant::now();
    kubectl.wait("nodes that take pods again", PATIENCE, || Ok(tainted(cluster)?.is_empty()))?;
    let back = start.elapsed();
    let measured = traffic.stop()?;
    churn::scale(cluster, "many", 0)?;
    pods::wait_gone(cluster, "app=many", PATIENCE)?;
    weft::wait_counted(cluster, PATIENCE)?;
    Ok(format!(
        "2 of 3 agents away for {} s: all pods stay, new ones elsewhere after {:.0} s, and again \
         there {:.0} s after the agents; {measured}",
        away.as_secs(),
        kept_away.as_secs_f64(),
        back.as_secs_f64()
    ))
}

/// When new pods were kept away from both nodes.
fn without_agents(cluster: &KubeCluster, start: Instant, away: Duration) -> Result<Duration> {
    let kubectl = cluster.kubectl();
    let before = running(cluster)?;
    kubectl.wait("two nodes that take no pods", PATIENCE, || Ok(tainted(cluster)?.len() == 2))?;
    let kept_away = start.elapsed();
    let closed = tainted(cluster)?;
    churn::scale(cluster, "many", NEW_PODS)?;
    let new = pods::wait_running(cluster, "app=many", NEW_PODS, PATIENCE)?;
    let astray: Vec<_> = new.iter().filter(|pod| closed.contains(&pod.node)).collect();
    ensure!(astray.is_empty(), "new pods on {closed:?}: {}", astray.len());
    let left = cluster.nodes().iter().find(|node| !closed.iter().any(|name| name == node.name()));
    let status = AgentOf(left.context("no node is left")?).status()?;
    let silent =
        found(&status, &Reason::PeerDead).context("no agent says that it misses others")?;
    for node in &closed {
        ensure!(silent.message.contains(node), "{node} is missing in: {}", silent.message);
        let field = format!("--field-selector=involvedObject.name={node},reason=WeftIsDown");
        let told = kubectl.items(&["events", "-n", "default", &field])?;
        ensure!(!told.is_empty(), "no Event says why {node} takes no pods");
    }
    wait_until("the end of the absence", away, || Ok(start.elapsed() >= away))?;
    let now = running(cluster)?;
    for (uid, pod) in &before {
        ensure!(now.contains_key(uid), "{pod} is gone");
    }
    let ready = cluster.ready()?.len();
    ensure!(ready == cluster.nodes().len(), "only {ready} Nodes are ready");
    Ok(kept_away)
}

/// Nodes that Kubernetes keeps new pods away from.
fn tainted(cluster: &KubeCluster) -> Result<Vec<String>> {
    let mut nodes = cluster.kubectl().items(&["nodes"])?;
    nodes.retain(|node| list(node, "/spec/taints").iter().any(|one| text(one, "/key") == TAINT));
    Ok(nodes.iter().map(|node| text(node, "/metadata/name").to_owned()).collect())
}

/// Pods that are ready and are not being deleted, by uid.
fn running(cluster: &KubeCluster) -> Result<BTreeMap<String, String>> {
    let mut all = cluster.kubectl().items(&["pods", "-n", "default"])?;
    all.retain(|pod| {
        cluster::condition(pod, "Ready") == "True"
            && pod.pointer("/metadata/deletionTimestamp").is_none()
    });
    let named = |pod: &serde_json::Value| {
        let name = format!("{} of {}", text(pod, "/metadata/name"), text(pod, "/spec/nodeName"));
        (text(pod, "/metadata/uid").to_owned(), name)
    };
    let all: BTreeMap<_, _> = all.iter().map(named).collect();
    all.first_key_value().context("no pod is ready")?;
    Ok(all)
}
