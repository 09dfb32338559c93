//! A wrong setting fails the readiness probe, so that a rollout stops at the first node.

use anyhow::ensure;
use serde_json::{Value, json};
use weft_host::files::read_json;
use weft_proto::api::Reason;
use weft_tests::conditions::{CONDITION_TIMEOUT, wait_condition, wait_healthy};
use weft_tests::services::service;
use weft_tests::{Cluster, Node, Result, wait_until};

fn passes_readiness_probe(node: &Node) -> Result<bool> {
    Ok(node.request("GET", "/status", b"")?.code == 200)
}

fn wait_for_record(node: &Node, check: &str, is_passing: bool) -> Result {
    wait_until(&format!("{check} to be recorded as {is_passing}"), CONDITION_TIMEOUT, || {
        let record = std::fs::read_to_string(node.spec().state_dir().join("rollout.json"))?;
        Ok(record.contains(&format!("\"{check}\"")) == is_passing)
    })
    .map(drop)
}

/// Restarts the agent with additional settings, and waits until it can start pods.
fn restart_with(node: &mut Node, settings: &[(&str, &str)]) -> Result {
    node.terminate()?;
    start_with(node, settings)
}

fn start_with(node: &mut Node, settings: &[(&str, &str)]) -> Result {
    let original = node.spec().env.clone();
    node.spec_mut()
        .env
        .extend(settings.iter().map(|(name, value)| ((*name).into(), (*value).into())));
    node.start()?;
    node.spec_mut().env = original;
    node.wait_ready(CONDITION_TIMEOUT).map(drop)
}

fn wait_for_probe(node: &Node) -> Result {
    wait_until("the readiness probe to pass", CONDITION_TIMEOUT, || passes_readiness_probe(node))
        .map(drop)
}

/// Checks that `setting` holds the rollout because `check` fails, and that undoing it restores everything.
fn check_wrong_setting(cluster: &mut Cluster, setting: (&str, &str), check: &str) -> Result {
    let node = cluster.node_mut(1);
    wait_for_record(node, check, true)?;
    restart_with(node, &[setting])?;
    let held = wait_condition(node, &Reason::RolloutHeld)?;
    ensure!(held.message.contains(setting.0) && held.message.contains(check), "{held:?}");
    ensure!(!passes_readiness_probe(node)?);
    ensure!(node.request("GET", "/readyz", b"")?.code == 200, "the node must stay schedulable");
    restart_with(node, &[setting])?;
    ensure!(!passes_readiness_probe(node)?, "a restart must not open the gate");
    restart_with(node, &[])?;
    ensure!(node.status()?.awaited_checks.is_empty());
    wait_for_probe(node)?;
    wait_healthy([&*node])
}

#[test]
fn a_wrong_tunnel_port_stops_the_rollout_unless_the_gate_is_off() -> Result {
    let mut cluster = Cluster::builder().nodes(2).start()?;
    check_wrong_setting(&mut cluster, ("VXLAN_PORT", "4789"), "tunnel")?;
    wait_healthy(cluster.nodes())?;
    restart_with(cluster.node_mut(1), &[("VXLAN_PORT", "4789"), ("ROLLOUT_GATE", "off")])?;
    wait_for_probe(cluster.node(1))
}

#[test]
fn a_wrong_cluster_key_or_mtu_stops_the_rollout() -> Result {
    let mut cluster = Cluster::builder().nodes(2).start()?;
    check_wrong_setting(&mut cluster, ("MTU", "9000"), "mtu")?;
    check_wrong_setting(&mut cluster, ("PASSWORD", "the-key-of-another-cluster"), "mesh")
}

#[test]
fn a_wrong_api_server_stops_the_rollout() -> Result {
    let mut cluster = Cluster::builder().nodes(1).kubernetes().start()?;
    let server = format!("http://{}:1", cluster.plan.gateway);
    check_wrong_setting(&mut cluster, ("KUBE_APISERVER", &server), "api-server")
}

#[test]
fn turning_kubernetes_off_stops_the_rollout() -> Result {
    let mut cluster = Cluster::builder().nodes(1).kubernetes().start()?;
    check_wrong_setting(&mut cluster, ("KUBERNETES", "off"), "api-server")
}

#[test]
fn a_setting_that_cuts_off_pods_stops_the_rollout() -> Result {
    let mut cluster = Cluster::builder().nodes(1).start()?;
    cluster.node(1).exec(&["iptables-nft", "-P", "FORWARD", "DROP"])?;
    check_wrong_setting(&mut cluster, ("FORWARD_ACCEPT", "off"), "local/ipv4/tcp")
}

#[test]
fn a_harmless_change_passes_and_an_earlier_outage_holds_nothing() -> Result {
    let mut cluster = Cluster::builder().nodes(2).start()?;
    let (node, check) = (cluster.node_mut(1), "to-node/ipv4/tcp");
    wait_for_record(node, check, true)?;
    restart_with(node, &[("MTU", "1400")])?;
    wait_for_probe(node)?;
    wait_for_record(node, "MTU", true)?;

    node.exec(&[
        "nft",
        "table ip other { chain c { type filter hook forward priority 0; ct state new drop; }; }",
    ])?;
    restart_with(node, &[("MTU", "1400")])?;
    ensure!(node.status()?.awaited_checks.is_empty(), "nothing has changed");
    wait_for_record(node, check, false)?;
    restart_with(node, &[("MTU", "1300")])?;
    wait_for_probe(node)
}

#[test]
fn a_variable_that_vanishes_while_it_is_in_use_stops_the_rollout() -> Result {
    let mut cluster = Cluster::builder().nodes(1).kubernetes().stopped().start()?;
    let range = ("LOAD_BALANCER_RANGE", "172.31.117.200-172.31.117.210");
    let spec = json!({"type": "LoadBalancer", "clusterIP": "10.96.0.20", "ports": [{"port": 80}]});
    start_with(cluster.node_mut(1), &[range])?;
    let record = cluster.node(1).spec().state_dir().join("rollout.json");
    wait_until("the range to be recorded as unused", CONDITION_TIMEOUT, || {
        Ok(read_json::<Value>(&record)?.is_some_and(|it| it["in_use"] == json!([])))
    })?;
    // The agent stops right after the first Service has got its address.
    cluster.api()?.put(&service("web", &spec))?;
    let node = cluster.node_mut(1);
    wait_until("an address", CONDITION_TIMEOUT, || {
        Ok(node.status()?.load_balancer.is_some_and(|it| !it.addresses.is_empty()))
    })?;
    for _ in 0..2 {
        restart_with(node, &[("MTU", "1400")])?;
        let held = wait_condition(node, &Reason::RolloutHeld)?;
        ensure!(held.hint.ends_with("LOAD_BALANCER_RANGE=off"), "{held:?}");
        ensure!(!passes_readiness_probe(node)?);
    }
    for settings in [&[range][..], &[("LOAD_BALANCER", "off")]] {
        restart_with(node, settings)?;
        wait_for_probe(node)?;
    }
    Ok(())
}
