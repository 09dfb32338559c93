//! `agent takeover`: one command moves all nodes from another network to weft, and back.

use std::process::Output;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use serde_json::json;
use weft_proto::api::{NodeTakeover, Stage};
use weft_tests::old_network::{self, Old, OldNetwork};
use weft_tests::{Cluster, Node, PATIENCE, wait_until};

use crate::takeover::{everywhere, pods_left, stop};

/// Runs `agent takeover` on a node; its exit code, and all that it said.
pub(crate) fn takeover(node: &Node, arguments: &[&str]) -> Result<(Option<i32>, String)> {
    let mut command = node.spec().command();
    command.arg("takeover").args(arguments);
    let Output { status, stdout, stderr } = node.netns().run(|| command.output())??;
    let said = String::from_utf8_lossy(&stdout).into_owned() + &String::from_utf8_lossy(&stderr);
    println!("{}: agent takeover {}: {status}\n{said}", node.plan.name, arguments.join(" "));
    Ok((status.code(), said))
}

pub(crate) fn succeeds(node: &Node, arguments: &[&str]) -> Result<String> {
    let (code, said) = takeover(node, arguments)?;
    ensure!(code == Some(0), "agent takeover {arguments:?}: {code:?}\n{said}\n{}", node.log_tail());
    Ok(said)
}

/// What an agent says of all nodes.
fn stages(node: &Node) -> Result<Vec<Option<Stage>>> {
    let nodes: Vec<NodeTakeover> = node.request("GET", "/v1/takeover", b"")?.json()?;
    Ok(nodes.iter().map(|node| node.stage).collect())
}

pub(crate) fn wait_stages(node: &Node, wanted: &[Option<Stage>]) -> Result<()> {
    wait_until(&format!("the nodes to be {wanted:?}"), PATIENCE, || {
        let now = stages(node)?;
        ensure!(now == wanted, "they are {now:?}");
        Ok(true)
    })
    .map(drop)
}

/// Three nodes with two pods each, whose agents wait.
fn waiting(network: OldNetwork, kubernetes: bool) -> Result<(Cluster, Old)> {
    let builder = Cluster::builder().range(network.range()).env("TAKEOVER", "wait").stopped();
    let builder = if kubernetes { builder.kubernetes() } else { builder };
    let mut cluster = builder.start()?;
    let old = old_network::wire(&mut cluster, network, 2)?;
    for number in 1..=3 {
        cluster.node_mut(number).start()?;
    }
    wait_stages(cluster.node(1), &[Some(Stage::Before); 3])?;
    Ok((cluster, old))
}

fn all_pods_left(cluster: &Cluster, old: &Old) -> Result<Vec<usize>> {
    (1..=3).map(|number| pods_left(cluster, old, number)).collect()
}

#[test]
fn one_command_changes_all_nodes_over_and_back_and_removes_flannel() -> Result<()> {
    there_and_back(OldNetwork::Flannel, true)
}

#[test]
fn one_command_changes_all_nodes_over_and_back_and_removes_weave_net() -> Result<()> {
    there_and_back(OldNetwork::Weave, true)
}

/// The nodes found their cluster by a list, for which the first one has to wait.
#[test]
fn one_command_changes_nodes_over_that_know_each_other_by_a_list() -> Result<()> {
    there_and_back(OldNetwork::Flannel, false)
}

fn there_and_back(network: OldNetwork, kubernetes: bool) -> Result<()> {
    let (mut cluster, mut old) = waiting(network, kubernetes)?;
    let said = succeeds(cluster.node(2), &["--check"])?;
    ensure!(
        said.contains("takeover --all") && said.matches("can change over").count() == 3,
        "{said}"
    );
    ensure!(all_pods_left(&cluster, &old)? == [2; 3], "something has changed");
    let traffic = everywhere(&old.pods)?;
    succeeds(cluster.node(2), &["--all"])?;
    ensure!(all_pods_left(&cluster, &old)? == [0; 3], "not all pods are weft's");
    cluster.wait_ready()?;
    let again = succeeds(cluster.node(3), &["--all"])?;
    ensure!(again.matches("already").count() == 3, "{again}");
    // The variable still says `wait`, as after an upgrade.
    cluster.node_mut(1).restart()?;
    wait_stages(cluster.node(1), &[Some(Stage::Over); 3])?;
    succeeds(cluster.node(1), &["--undo", "--all"])?;
    ensure!(all_pods_left(&cluster, &old)? == [2; 3], "not all pods are back");
    // From two nodes at once.
    let (near, far) = (cluster.node(1).view(), cluster.node(3).view());
    let other = std::thread::spawn(move || succeeds(&far, &["--all"]));
    succeeds(&near, &["--all"])?;
    other.join().map_err(|_| anyhow!("it panicked"))??;
    let (code, said) = takeover(cluster.node(1), &["--finish"])?;
    ensure!(code == Some(64) && said.contains("--all"), "{said}");
    if !old.agents.is_empty() {
        // Only the last node still has its agent, and the first ones must stay as they are.
        old.agents.drain(..2);
        let (code, said) = takeover(cluster.node(1), &["--finish", "--all"])?;
        ensure!(code == Some(1) && said.contains("n3: weave-net still runs"), "{said}");
        cluster.node(1).exec(&["ip", "link", "show", "weave"])?;
        old.agents.clear();
        wait_until("no agent of Weave Net to be reported", PATIENCE, || {
            let nodes: Vec<NodeTakeover> =
                cluster.node(1).request("GET", "/v1/takeover", b"")?.json()?;
            Ok(nodes.iter().all(|node| node.old_agent.is_none()))
        })?;
    }
    succeeds(cluster.node(1), &["--finish", "--all"])?;
    for node in cluster.nodes() {
        let links = node.exec(&["ip", "-br", "link"])?;
        let left =
            ["cni0", "flannel", "weave", "vethwe-"].iter().find(|name| links.contains(**name));
        ensure!(left.is_none(), "{}: {links}", node.plan.name);
    }
    cluster.wait_ready()?;
    std::thread::sleep(Duration::from_secs(1));
    stop(traffic)
}

/// One node is away, and one is killed right after it was asked.
#[test]
fn a_takeover_that_is_cut_off_ends_well() -> Result<()> {
    let (mut cluster, old) = waiting(OldNetwork::Flannel, true)?;
    let traffic = everywhere(&old.pods)?;
    cluster.node_mut(3).kill9()?;
    wait_stages(cluster.node(1), &[Some(Stage::Before), Some(Stage::Before), None])?;
    let wish = json!({ "node": "n2", "wish": "on" }).to_string();
    let answer = cluster.node(1).request("POST", "/v1/takeover", wish.as_bytes())?;
    ensure!(answer.code == 200, "{}", answer.text());
    cluster.node_mut(2).kill9()?;
    cluster.node_mut(2).start()?;
    wait_stages(cluster.node(1), &[Some(Stage::Before), Some(Stage::Over), None])?;
    let (code, said) = takeover(cluster.node(1), &["--finish", "--all"])?;
    ensure!(code == Some(1) && said.contains("nothing was removed"), "{said}");
    // What can be done is done, and the command says what is left.
    let (code, said) = takeover(cluster.node(1), &["--all"])?;
    ensure!(code == Some(1) && said.contains("stopped at n3"), "{said}");
    ensure!(all_pods_left(&cluster, &old)? == [0, 0, 2], "n1 has not changed over");
    cluster.node_mut(3).start()?;
    wait_stages(cluster.node(1), &[Some(Stage::Over), Some(Stage::Over), Some(Stage::Before)])?;
    succeeds(cluster.node(1), &["n3"])?;
    ensure!(all_pods_left(&cluster, &old)? == [0; 3], "n3 has not changed over");
    stop(traffic)
}

/// Without the API server no node can start for the first time, but those that have changed go on.
#[test]
fn a_takeover_outlasts_the_api_server() -> Result<()> {
    let (mut cluster, old) = waiting(OldNetwork::Flannel, true)?;
    let traffic = everywhere(&old.pods)?;
    succeeds(cluster.node(1), &["n1"])?;
    cluster.api()?.stop()?;
    let wish = json!({ "node": "n2", "wish": "on" }).to_string();
    let answer = cluster.node(1).request("POST", "/v1/takeover", wish.as_bytes())?;
    ensure!(answer.code == 200, "{}", answer.text());
    cluster.node(2).wait_log(&["taking over from flannel"], PATIENCE)?;
    cluster.node_mut(1).restart()?;
    cluster.api_mut()?.resume()?;
    wait_stages(cluster.node(1), &[Some(Stage::Over), Some(Stage::Over), Some(Stage::Before)])?;
    succeeds(cluster.node(1), &["--all"])?;
    ensure!(all_pods_left(&cluster, &old)? == [0; 3], "not all pods are weft's");
    stop(traffic)
}

#[test]
fn a_node_reboots_while_others_still_have_flannel() -> Result<()> {
    reboot(OldNetwork::Flannel)
}

#[test]
fn a_node_reboots_while_others_still_have_weave_net() -> Result<()> {
    reboot(OldNetwork::Weave)
}

fn reboot(network: OldNetwork) -> Result<()> {
    let (mut cluster, mut old) = waiting(network, true)?;
    succeeds(cluster.node(2), &["n1", "n2"])?;
    let lost: Vec<_> = old.pods.drain(..2).map(|pod| pod.netns()).collect();
    let traffic = everywhere(&old.pods)?;
    old.agents.drain(..old.agents.len().min(1));
    cluster.power_cut(1, &lost)?;
    // weft's agent is the quicker one.
    cluster.node_mut(1).start()?;
    std::thread::sleep(Duration::from_secs(2));
    let node = cluster.node(1);
    let (directory, conf_dir) = (&node.spec().directory, node.spec().conf_dir());
    old.agents.extend(network.wire(&cluster.plan, &node.plan, directory, &conf_dir)?);
    cluster.node_mut(1).wait_ready(PATIENCE)?;
    let new = cluster.node(1).add_pod()?;
    for pod in &old.pods {
        new.wait_ping(pod.address, PATIENCE)?;
    }
    succeeds(cluster.node(2), &["--all"])?;
    ensure!(all_pods_left(&cluster, &old)? == [0; 3], "not all pods are weft's");
    stop(traffic)
}

#[test]
fn a_definite_variable_wins_and_only_root_can_ask() -> Result<()> {
    let network = OldNetwork::Flannel;
    let cluster = Cluster::builder().nodes(1).range(network.range()).env("TAKEOVER", "on");
    let mut cluster = cluster.stopped().start()?;
    old_network::wire(&mut cluster, network, 1)?;
    cluster.node_mut(1).start()?;
    cluster.wait_ready()?;
    let (code, said) = takeover(cluster.node(1), &["--undo", "--all"])?;
    ensure!(code == Some(1) && said.contains("TAKEOVER=on"), "{said}");
    let node = cluster.node(1);
    let body = r#"{"node": "n1", "wish": "undo"}"#;
    let address = node.spec().http();
    let refused = node.netns().run(|| {
        weft_lab::http::request(address, "POST", "/v1/takeover", None, body.as_bytes())
    })??;
    ensure!(refused.code == 403, "{}", refused.text());
    Ok(())
}
