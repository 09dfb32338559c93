//! Services keep working through restarts, outages and interference.

use std::collections::BTreeSet;

use anyhow::ensure;
use serde_json::json;
use weft_proto::Family;
use weft_proto::api::Reason;
use weft_tests::apiserver::Verb;
use weft_tests::conditions::{wait_condition, wait_healthy};
use weft_tests::services::load::Load;
use weft_tests::services::{proxy_status, wait_synced};
use weft_tests::{Cluster, Result, WAIT_TIMEOUT, wait_until};

use super::lab::*;

#[test]
fn no_request_fails_when_the_agent_is_killed() -> Result {
    let mut lab = Lab::start(&[])?;
    lab.serve("abc")?;
    let frontends = lab.frontends()?;
    let loads = lab.clients().map(|client| Load::start(&client, &frontends, 32));
    for _ in 0..3 {
        lab.cluster.node_mut(1).kill9()?;
        lab.cluster.node_mut(1).start()?;
        wait_synced(lab.node(1))?;
    }
    // With only one of the two lists and no cache file, the agent must leave the rules alone.
    let denial = lab.api()?.deny(Verb::List, "endpointslices.discovery.k8s.io");
    lab.cluster.node_mut(1).kill9()?;
    std::fs::remove_file(lab.node(1).spec().state_dir().join("services.json"))?;
    lab.cluster.node_mut(1).start()?;
    wait_until("a hint about RBAC", WAIT_TIMEOUT, || {
        Ok(wait_condition(lab.node(1), &Reason::ServicesStale)?.hint.contains("RBAC"))
    })?;
    for load in loads {
        load?.stop()?;
    }
    lab.api()?.remove_rule(denial);
    wait_synced(lab.node(1))
}

#[test]
fn damaged_rules_are_repaired() -> Result {
    let lab = Lab::start(&[])?;
    lab.serve("bc")?;
    let node = lab.node(1);
    // Generation numbers and the order of chains and map elements differ between rebuilds.
    let list_table = || -> Result<BTreeSet<String>> {
        let text = node.exec(&["nft", "list table inet weft-services"])?;
        let text = text.replace(|c: char| c.is_ascii_digit(), "");
        Ok(text.lines().filter(|line| !line.contains(" : ")).map(str::to_owned).collect())
    };
    let intact = list_table()?;
    for damage in [
        "flush map inet weft-services endpoints4-1",
        "insert rule inet weft-services dispatch counter drop",
        "add chain inet weft-services wall { type filter hook forward priority 0; policy drop; }",
        "add chain inet weft-services prerouting { policy drop; }",
        "add table inet weft-services { flags dormant; }",
        "flush table inet weft-services",
        "flush ruleset",
    ] {
        node.exec(&["nft", damage])?;
        wait_until(damage, WAIT_TIMEOUT, || Ok(list_table()? == intact))?;
        wait_servers(&lab.pod('a'), CLUSTER_IP.at(Family::V4)?, "bc")?;
    }
    ensure!(proxy_status(node)?.repairs >= 7);
    Ok(())
}

#[test]
fn a_node_reboots_while_the_api_server_is_down() -> Result {
    let mut lab = Lab::start(&[])?;
    lab.serve("c")?;
    let (file, endpoint) =
        (lab.node(1).spec().state_dir().join("services.json"), lab.pod_ip('c', Family::V4)?);
    wait_until("the cache file", WAIT_TIMEOUT, || {
        Ok(std::fs::read_to_string(&file)?.contains(&endpoint.to_string()))
    })?;
    lab.api()?.stop()?;
    let pods = [lab.pod('a'), lab.pod('b')];
    lab.cluster.power_cut(1, &pods)?;
    lab.cluster.node_mut(1).start()?;
    wait_servers(&lab.node(1).netns(), CLUSTER_IP.at(Family::V4)?, "c")?;
    let stale = wait_condition(lab.node(1), &Reason::ServicesStale)?;
    ensure!(stale.message.contains("last known endpoints"), "{stale:?}");

    lab.api()?.delete("services", "default", "web")?;
    lab.cluster.api_mut()?.resume()?;
    wait_synced(lab.node(1))?;
    let rules = lab.node(1).exec(&["nft", "list table inet weft-services"])?;
    ensure!(!rules.contains(CLUSTER_IP.0[0]), "{rules}");
    Ok(())
}

#[test]
fn turning_the_proxy_off_without_kube_proxy_keeps_services() -> Result {
    let mut lab = Lab::start(&[])?;
    lab.serve("b")?;
    lab.restart_with("SERVICE_PROXY", "off")?;
    wait_condition(lab.node(1), &Reason::ServiceHandover)?;
    lab.node(1).exec(&["iptables-nft", "-P", "FORWARD", "DROP"])?;
    wait_until("the accept rules for Services", WAIT_TIMEOUT, || {
        Ok(lab.node(1).exec(&["iptables-nft", "-S"])?.contains("--ctstate SNAT"))
    })?;
    lab.serve("c")?;
    for mode in ["force-off", "off"] {
        lab.restart_with("SERVICE_PROXY", mode)?;
        let node = lab.node(1);
        wait_healthy([node])?;
        ensure!(node.status()?.services.is_none());
        ensure!(!node.exec(&["nft", "list tables"])?.contains("weft-services"));
        ensure!(node.exec(&["sysctl", "-n", "net.ipv4.conf.all.route_localnet"])?.trim() == "0");
    }
    Ok(())
}

#[test]
fn an_unwritable_cache_file_is_reported_until_it_is_written() -> Result {
    let lab = Lab::start(&[])?;
    let file = lab.node(1).spec().state_dir().join("services.json");
    wait_until("a directory in place of the file", WAIT_TIMEOUT, || {
        std::fs::remove_file(&file)?;
        Ok(std::fs::create_dir(&file).is_ok())
    })?;
    lab.serve("c")?;
    wait_condition(lab.node(1), &Reason::ServiceCacheUnwritable)?;
    std::fs::remove_dir(&file)?;
    wait_healthy([lab.node(1)])?;
    ensure!(std::fs::read_to_string(&file)?.contains(&lab.pod_ip('c', Family::V4)?.to_string()));
    Ok(())
}

#[test]
fn the_proxy_is_off_by_default() -> Result {
    let cluster = Cluster::builder().nodes(1).kubernetes().start()?;
    cluster
        .api()?
        .put(&weft_tests::services::service("web", &json!({"clusterIP": "10.96.0.9"})))?;
    wait_healthy(cluster.nodes())?;
    ensure!(cluster.api()?.counts().of(Verb::List, "services").requests == 0);
    ensure!(!cluster.node(1).exec(&["nft", "list tables"])?.contains("weft-services"));
    ensure!(!cluster.node(1).exec(&["ss", "-tln"])?.contains(":10256"));
    crate::diagnose::wait_for_output(cluster.node(1), "services", 1, &["SERVICE_PROXY=on"])
}

#[test]
fn the_hint_removes_leftovers_from_iptables_legacy() -> Result {
    let cluster = Cluster::builder().nodes(1).kubernetes().env("SERVICE_PROXY", "on").start()?;
    let shell = |script: &str| cluster.node(1).exec(&["sh", "-ec", script]);
    for arguments in
        ["-N KUBE-NODEPORTS", "-N KUBE-SERVICES", "-A OUTPUT -j KUBE-SERVICES", "-N DOCKER"]
    {
        shell(&format!("iptables-legacy -t nat {arguments}"))?;
    }
    shell(wait_condition(cluster.node(1), &Reason::KubeProxyLeftovers)?.hint.trim_matches('`'))?;
    wait_healthy(cluster.nodes())?;
    let rules = shell("iptables-legacy-save")?;
    ensure!(rules.contains("DOCKER") && !rules.contains("KUBE"), "{rules}");
    Ok(())
}

#[test]
fn health_checks_fail_without_rules_and_a_taken_port_is_reported() -> Result {
    let mut lab = Lab::start(&[])?;
    lab.cluster.node_mut(1).terminate()?;
    lab.api()?.stop()?;
    std::fs::remove_file(lab.node(1).spec().state_dir().join("services.json"))?;
    let address = std::net::SocketAddr::new(lab.node(1).plan.address, 10256);
    let other_program = lab.node(1).netns().run(|| std::net::TcpListener::bind(address))??;
    lab.cluster.node_mut(1).start()?;
    wait_condition(lab.node(1), &Reason::HealthCheckPortTaken)?;
    drop(other_program);
    wait_http(&lab.outside(), address, "/healthz", 200)?;
    lab.node(1).exec(&["nft", "flush ruleset"])?;
    wait_http(&lab.outside(), address, "/healthz", 503).map(drop)
}

#[test]
fn cleanup_removes_the_rules() -> Result {
    let mut lab = Lab::start(&[])?;
    lab.cluster.node_mut(1).terminate()?;
    let node = lab.node(1);
    let output = node.netns().run(|| node.spec().command().arg("cleanup").output())??;
    ensure!(!node.exec(&["nft", "list tables"])?.contains("weft"), "{output:?}");
    ensure!(node.exec(&["sysctl", "-n", "net.ipv4.conf.all.route_localnet"])?.trim() == "0");
    Ok(())
}
