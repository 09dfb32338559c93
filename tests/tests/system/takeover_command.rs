//! `agent takeover`: one command migrates all nodes from another CNI plugin to weft, and back.

use std::process::Output;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use serde_json::json;
use weft_proto::api::{NodeTakeover, Stage};
use weft_tests::previous_cni::{self, PreviousCni, PreviousCniSetup};
use weft_tests::{Cluster, Node, WAIT_TIMEOUT, wait_until};

use crate::takeover::{start_all_pairs, stop_traffic, unmigrated_pods};

/// Runs `agent takeover` on a node. Returns its exit code, and its stdout followed by its stderr.
pub(crate) fn run_takeover(node: &Node, arguments: &[&str]) -> Result<(Option<i32>, String)> {
    let mut command = node.spec().command();
    command.arg("takeover").args(arguments);
    let Output { status, stdout, stderr } = node.netns().run(|| command.output())??;
    let output = String::from_utf8_lossy(&stdout).into_owned() + &String::from_utf8_lossy(&stderr);
    println!("{}: agent takeover {}: {status}\n{output}", node.plan.name, arguments.join(" "));
    Ok((status.code(), output))
}

pub(crate) fn takeover_succeeds(node: &Node, arguments: &[&str]) -> Result<String> {
    let (code, output) = run_takeover(node, arguments)?;
    ensure!(
        code == Some(0),
        "agent takeover {arguments:?}: {code:?}\n{output}\n{}",
        node.log_tail()
    );
    Ok(output)
}

/// Returns the migration stage of every node, as this node's agent reports it.
fn stages(node: &Node) -> Result<Vec<Option<Stage>>> {
    let nodes: Vec<NodeTakeover> = node.request("GET", "/v1/takeover", b"")?.json()?;
    Ok(nodes.iter().map(|node| node.stage).collect())
}

pub(crate) fn wait_stages(node: &Node, expected: &[Option<Stage>]) -> Result<()> {
    wait_until(&format!("the nodes to be {expected:?}"), WAIT_TIMEOUT, || {
        let now = stages(node)?;
        ensure!(now == expected, "they are {now:?}");
        Ok(true)
    })
    .map(drop)
}

/// Starts three nodes with two pods each, and agents with `TAKEOVER=wait`.
fn start_waiting_cluster(
    network: PreviousCni,
    kubernetes: bool,
) -> Result<(Cluster, PreviousCniSetup)> {
    let builder = Cluster::builder().range(network.range()).env("TAKEOVER", "wait").stopped();
    let builder = if kubernetes { builder.kubernetes() } else { builder };
    let mut cluster = builder.start()?;
    let old = previous_cni::set_up(&mut cluster, network, 2)?;
    for number in 1..=3 {
        cluster.node_mut(number).start()?;
    }
    wait_stages(cluster.node(1), &[Some(Stage::Before); 3])?;
    Ok((cluster, old))
}

fn unmigrated_per_node(cluster: &Cluster, old: &PreviousCniSetup) -> Result<Vec<usize>> {
    (1..=3).map(|number| unmigrated_pods(cluster, old, number)).collect()
}

#[test]
fn one_command_migrates_all_nodes_undoes_it_and_removes_flannel() -> Result<()> {
    migrate_undo_and_finish(PreviousCni::Flannel, true)
}

#[test]
fn one_command_migrates_all_nodes_undoes_it_and_removes_weave_net() -> Result<()> {
    migrate_undo_and_finish(PreviousCni::Weave, true)
}

/// The nodes bootstrap from a static peer list, so the first migrated node has to wait for the
/// others.
#[test]
fn one_command_migrates_nodes_with_a_static_peer_list() -> Result<()> {
    migrate_undo_and_finish(PreviousCni::Flannel, false)
}

fn migrate_undo_and_finish(network: PreviousCni, kubernetes: bool) -> Result<()> {
    let (mut cluster, mut old) = start_waiting_cluster(network, kubernetes)?;
    let output = takeover_succeeds(cluster.node(2), &["--check"])?;
    ensure!(
        output.contains("takeover --all") && output.matches("can migrate").count() == 3,
        "{output}"
    );
    let output = takeover_succeeds(cluster.node(2), &["--all", "--dry-run"])?;
    ensure!(output.matches("would migrate 2 pods").count() == 3, "{output}");
    ensure!(unmigrated_per_node(&cluster, &old)? == [2; 3], "a dry run migrated pods");
    let traffic = start_all_pairs(&old.pods)?;
    takeover_succeeds(cluster.node(2), &["--all"])?;
    ensure!(unmigrated_per_node(&cluster, &old)? == [0; 3], "not all pods were migrated");
    cluster.wait_ready()?;
    let repeated = takeover_succeeds(cluster.node(3), &["--all"])?;
    ensure!(repeated.matches("already").count() == 3, "{repeated}");
    // `TAKEOVER` is still `wait` at this restart, as after an upgrade.
    cluster.node_mut(1).restart()?;
    wait_stages(cluster.node(1), &[Some(Stage::Over); 3])?;
    takeover_succeeds(cluster.node(1), &["--undo", "--all"])?;
    ensure!(unmigrated_per_node(&cluster, &old)? == [2; 3], "not all pods are back");
    // Run the command on two nodes at once.
    let (near, far) = (cluster.node(1).view(), cluster.node(3).view());
    let other = std::thread::spawn(move || takeover_succeeds(&far, &["--all"]));
    takeover_succeeds(&near, &["--all"])?;
    other.join().map_err(|_| anyhow!("the second command's thread panicked"))??;
    let (code, output) = run_takeover(cluster.node(1), &["--finish"])?;
    ensure!(code == Some(64) && output.contains("--all"), "{output}");
    if !old.agents.is_empty() {
        // Weave Net's agent still runs only on the last node. The earlier nodes must stay unchanged
        // too.
        old.agents.drain(..2);
        let (code, output) = run_takeover(cluster.node(1), &["--finish", "--all"])?;
        ensure!(code == Some(1) && output.contains("n3: weave-net still runs"), "{output}");
        cluster.node(1).exec(&["ip", "link", "show", "weave"])?;
        old.agents.clear();
        wait_until("no Weave Net agent to be reported", WAIT_TIMEOUT, || {
            let nodes: Vec<NodeTakeover> =
                cluster.node(1).request("GET", "/v1/takeover", b"")?.json()?;
            Ok(nodes.iter().all(|node| node.old_agent.is_none()))
        })?;
    }
    let output = takeover_succeeds(cluster.node(1), &["--finish", "--all", "--dry-run"])?;
    ensure!(output.matches("would permanently remove").count() == 3, "{output}");
    wait_stages(cluster.node(1), &[Some(Stage::Over); 3])?;
    takeover_succeeds(cluster.node(1), &["--finish", "--all"])?;
    for node in cluster.nodes() {
        let links = node.exec(&["ip", "-br", "link"])?;
        let left =
            ["cni0", "flannel", "weave", "vethwe-"].iter().find(|name| links.contains(**name));
        ensure!(left.is_none(), "{}: {links}", node.plan.name);
    }
    cluster.wait_ready()?;
    std::thread::sleep(Duration::from_secs(1));
    stop_traffic(traffic)
}

/// One node is down, and another is killed right after it accepted the request.
#[test]
fn an_interrupted_takeover_can_be_completed() -> Result<()> {
    let (mut cluster, old) = start_waiting_cluster(PreviousCni::Flannel, true)?;
    let traffic = start_all_pairs(&old.pods)?;
    cluster.node_mut(3).kill9()?;
    wait_stages(cluster.node(1), &[Some(Stage::Before), Some(Stage::Before), None])?;
    let request = json!({ "node": "n2", "wish": "on" }).to_string();
    let response = cluster.node(1).request("POST", "/v1/takeover", request.as_bytes())?;
    ensure!(response.code == 200, "{}", response.text());
    cluster.node_mut(2).kill9()?;
    cluster.node_mut(2).start()?;
    wait_stages(cluster.node(1), &[Some(Stage::Before), Some(Stage::Over), None])?;
    let (code, output) = run_takeover(cluster.node(1), &["--finish", "--all"])?;
    ensure!(code == Some(1) && output.contains("nothing was removed"), "{output}");
    // The command migrates the nodes that it can, and reports the rest.
    let (code, output) = run_takeover(cluster.node(1), &["--all"])?;
    ensure!(code == Some(1) && output.contains("stopped at n3"), "{output}");
    ensure!(unmigrated_per_node(&cluster, &old)? == [0, 0, 2], "n1 was not migrated");
    cluster.node_mut(3).start()?;
    wait_stages(cluster.node(1), &[Some(Stage::Over), Some(Stage::Over), Some(Stage::Before)])?;
    takeover_succeeds(cluster.node(1), &["n3"])?;
    ensure!(unmigrated_per_node(&cluster, &old)? == [0; 3], "n3 was not migrated");
    stop_traffic(traffic)
}

/// Without the API server, no node can complete its first start, but migrated nodes keep working.
#[test]
fn a_takeover_survives_an_api_server_outage() -> Result<()> {
    let (mut cluster, old) = start_waiting_cluster(PreviousCni::Flannel, true)?;
    let traffic = start_all_pairs(&old.pods)?;
    takeover_succeeds(cluster.node(1), &["n1"])?;
    cluster.api()?.stop()?;
    let request = json!({ "node": "n2", "wish": "on" }).to_string();
    let response = cluster.node(1).request("POST", "/v1/takeover", request.as_bytes())?;
    ensure!(response.code == 200, "{}", response.text());
    cluster.node(2).wait_log(&["taking over from flannel"], WAIT_TIMEOUT)?;
    cluster.node_mut(1).restart()?;
    cluster.api_mut()?.resume()?;
    wait_stages(cluster.node(1), &[Some(Stage::Over), Some(Stage::Over), Some(Stage::Before)])?;
    takeover_succeeds(cluster.node(1), &["--all"])?;
    ensure!(unmigrated_per_node(&cluster, &old)? == [0; 3], "not all pods were migrated");
    stop_traffic(traffic)
}

#[test]
fn a_node_reboots_while_others_still_have_flannel() -> Result<()> {
    reboot_during_migration(PreviousCni::Flannel)
}

#[test]
fn a_node_reboots_while_others_still_have_weave_net() -> Result<()> {
    reboot_during_migration(PreviousCni::Weave)
}

fn reboot_during_migration(network: PreviousCni) -> Result<()> {
    let (mut cluster, mut old) = start_waiting_cluster(network, true)?;
    takeover_succeeds(cluster.node(2), &["n1", "n2"])?;
    let lost: Vec<_> = old.pods.drain(..2).map(|pod| pod.netns()).collect();
    let traffic = start_all_pairs(&old.pods)?;
    old.agents.drain(..old.agents.len().min(1));
    cluster.power_cut(1, &lost)?;
    // weft's agent starts before the previous plugin's agent.
    cluster.node_mut(1).start()?;
    std::thread::sleep(Duration::from_secs(2));
    let node = cluster.node(1);
    let (directory, conf_dir) = (&node.spec().directory, node.spec().conf_dir());
    old.agents.extend(network.set_up_node(&cluster.plan, &node.plan, directory, &conf_dir)?);
    cluster.node_mut(1).wait_ready(WAIT_TIMEOUT)?;
    let new = cluster.node(1).add_pod()?;
    for pod in &old.pods {
        new.wait_ping(pod.address, WAIT_TIMEOUT)?;
    }
    takeover_succeeds(cluster.node(2), &["--all"])?;
    ensure!(unmigrated_per_node(&cluster, &old)? == [0; 3], "not all pods were migrated");
    stop_traffic(traffic)
}

#[test]
fn takeover_on_overrides_the_command_and_requests_need_the_token() -> Result<()> {
    let network = PreviousCni::Flannel;
    let cluster = Cluster::builder().nodes(1).range(network.range()).env("TAKEOVER", "on");
    let mut cluster = cluster.stopped().start()?;
    previous_cni::set_up(&mut cluster, network, 1)?;
    cluster.node_mut(1).start()?;
    cluster.wait_ready()?;
    let (code, output) = run_takeover(cluster.node(1), &["--undo", "--all"])?;
    ensure!(code == Some(1) && output.contains("TAKEOVER=on"), "{output}");
    let node = cluster.node(1);
    let body = r#"{"node": "n1", "wish": "undo"}"#;
    let address = node.spec().http();
    let rejection = node.netns().run(|| {
        weft_lab::http::request(address, "POST", "/v1/takeover", None, body.as_bytes())
    })??;
    ensure!(rejection.code == 403, "{}", rejection.text());
    Ok(())
}
