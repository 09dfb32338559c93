//! `agent status --all`: one node reports the status of all nodes, including unresponsive ones.

use anyhow::ensure;
use serde_json::json;
use weft_proto::api::{ClusterStatus, Health, Reason};
use weft_tests::apiserver::{Verb, objects};
use weft_tests::{Cluster, Node, Result, WAIT_TIMEOUT, wait_until};

fn cluster_status(node: &Node) -> Result<ClusterStatus> {
    let response = node.request("GET", "/v1/cluster", b"")?;
    Ok(serde_json::from_slice(&response.body)?)
}

#[test]
fn one_node_reports_on_all_nodes_while_some_are_down() -> Result {
    let mut cluster = Cluster::builder().nodes(4).start()?;
    let _pods = cluster.add_pods(1)?;
    wait_until("all nodes to be healthy", WAIT_TIMEOUT, || {
        let status = cluster_status(cluster.node(1))?;
        let healthy = status.nodes.iter().all(|node| node.answers && node.pods == 1);
        Ok(status.health == Health::Ok && status.nodes.len() == 4 && healthy)
    })?;

    // One agent has exited. The other keeps its connections open but does not respond.
    cluster.node_mut(4).kill9()?;
    cluster.node(3).freeze()?;
    let status = cluster_status(cluster.node(1))?;
    let silent: Vec<_> =
        status.nodes.iter().filter(|node| !node.answers).map(|node| node.name.as_str()).collect();
    ensure!(silent == ["n3", "n4"], "{status:?}");
    ensure!(status.health == Health::Degraded && status.nodes.len() == 4, "{status:?}");
    let node = cluster.node(1);
    let output =
        node.netns().run(|| node.spec().command().args(["status", "--all"]).output())??;
    let screen = String::from_utf8_lossy(&output.stdout);
    ensure!(output.status.code() == Some(1), "{}: {screen}", output.status);
    ensure!(screen.starts_with("DEGRADED  2 of 4 nodes: 2 silent"), "{screen}");
    cluster.node(3).thaw()
}

#[test]
fn a_node_whose_agent_has_never_joined_is_listed() -> Result {
    let mut cluster = Cluster::builder().nodes(2).kubernetes().start()?;
    cluster.wait_one_ledger()?;
    let api = cluster.api()?;
    for name in ["new", "excluded", "windows"] {
        api.put(&objects::node(name, cluster.node(1).spec().address))?;
    }
    for name in ["n1", "n2", "new", "excluded", "windows"] {
        let labels = match name {
            "excluded" => json!({"kubernetes.io/os": "linux", "weft.io/agent": "off"}),
            "windows" => json!({"kubernetes.io/os": "windows"}),
            _ => json!({"kubernetes.io/os": "linux"}),
        };
        api.edit("nodes", "", name, |node| node["metadata"]["labels"] = labels)?;
    }
    let names_with = |status: &ClusterStatus, reason: Reason| -> Vec<String> {
        let nodes = status.nodes.iter();
        let found = nodes.filter(|node| node.conditions.iter().any(|it| it.reason == reason));
        found.map(|node| node.name.clone()).collect()
    };
    let status = cluster_status(cluster.node(1))?;
    ensure!(names_with(&status, Reason::NotJoined) == ["new"], "{status:?}");
    ensure!(status.nodes.len() == 3 && status.health != Health::Ok, "{status:?}");

    api.deny(Verb::List, "nodes");
    let status = cluster_status(cluster.node(2))?;
    ensure!(names_with(&status, Reason::NodesUnlisted) == ["n2"], "{status:?}");
    Ok(())
}
