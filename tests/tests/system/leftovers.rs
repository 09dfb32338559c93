//! What remains on a node after features are turned off, after a rollback, and after `agent cleanup`.

use anyhow::{Context, ensure};
use serde_json::json;
use weft_proto::api::Reason;
use weft_tests::apiserver::objects;
use weft_tests::cluster::Builder;
use weft_tests::conditions::{wait_condition, wait_healthy};
use weft_tests::services::service;
use weft_tests::{Cluster, Node, Result, WAIT_TIMEOUT, manifest, wait_until};

use crate::kubernetes::run_cleanup;
use crate::load_balancer::lab::resource;

pub(crate) const ALL_FEATURES: [(&str, &str); 5] = [
    ("SERVICE_PROXY", "on"),
    ("LOAD_BALANCER_RANGE", "172.31.117.200-172.31.117.202"),
    ("MULTICAST", "all"),
    ("FLOW_HISTORY", "on"),
    ("FAST_PATH", "first-packet"),
];

/// Returns the names of the node's `weft*` tables, other than those that every version knows.
fn feature_tables(node: &Node) -> Result<Vec<String>> {
    let tables = node.exec(&["nft", "list tables"])?;
    let names = tables.split_whitespace().filter(|word| word.starts_with("weft"));
    Ok(names.filter(|name| !["weft", "weft-policy"].contains(name)).map(str::to_owned).collect())
}

pub(crate) fn cluster_with_all_features() -> Builder {
    let builder = Cluster::builder().nodes(1).kubernetes();
    ALL_FEATURES.iter().fold(builder, |builder, (name, value)| builder.env(name, value))
}

/// Starts a node with a pod, a LoadBalancer Service, an EgressIP, and the tables of all features.
fn start_with_all_features() -> Result<Cluster> {
    let cluster = cluster_with_all_features().start()?;
    let api = cluster.api()?;
    api.put(&objects::namespace("lab", &[]))?;
    api.put(&service("web", &json!({"type": "LoadBalancer", "clusterIP": "10.96.0.9"})))?;
    let spec = json!({"addresses": ["172.31.117.202"], "namespaceSelector": {}});
    api.put(&resource("EgressIP", "all", &spec))?;
    cluster.add_pods(1)?;
    wait_until("the tables of all features", WAIT_TIMEOUT, || {
        let tables = feature_tables(cluster.node(1))?;
        let count = |name| tables.iter().filter(|table| *table == name).count();
        let has_others = ["weft-services", "weft-multicast", "weft-flows"].map(count);
        ensure!(count("weft-lb") == 2 && !has_others.contains(&0), "{tables:?}");
        Ok(true)
    })?;
    wait_healthy(cluster.nodes())?;
    Ok(cluster)
}

#[test]
fn features_that_are_turned_off_leave_no_table_or_file() -> Result {
    let mut cluster = start_with_all_features()?;
    let node = cluster.node_mut(1);
    node.terminate()?;
    node.spec_mut().env.retain(|(name, _)| ALL_FEATURES.iter().all(|(feature, _)| feature != name));
    node.spec_mut().env.push(("SERVICE_PROXY".to_owned(), "force-off".to_owned()));
    node.restart()?;
    let (state, run) = (node.spec().state_dir(), node.spec().run_dir());
    let files =
        ["services.json", "load-balancer.json", "flow-history.json"].map(|name| state.join(name));
    let files = [&files[..], &[run.join("multicast.json")]].concat();
    wait_until("the features to be removed", WAIT_TIMEOUT, || {
        let tables = feature_tables(node)?;
        let left: Vec<_> = files.iter().filter(|file| file.exists()).collect();
        ensure!(tables.is_empty() && left.is_empty(), "{tables:?} {left:?}");
        Ok(true)
    })?;
    let text = run_cleanup(node)?;
    ensure!(text.contains("left: the EXTERNAL-IP"), "{text}");
    Ok(())
}

#[test]
fn the_documented_command_recovers_a_node_after_a_rollback() -> Result {
    let page = manifest::read("docs/rollback.md")?;
    let command = page.lines().map(str::trim).find(|line| line.starts_with("nft list tables |"));
    let command = command.context("docs/rollback.md has no recovery command")?;
    let mut cluster = start_with_all_features()?;
    let node = cluster.node_mut(1);
    node.terminate()?;
    node.exec(&["nft", "add table inet weft-dns; add table ip weft-api-vip4"])?;
    // The second run has nothing to remove.
    for _ in 0..2 {
        node.exec(&["sh", "-c", command])?;
        ensure!(feature_tables(node)? == ["weft-api-vip4"], "{:?}", feature_tables(node)?);
        node.exec(&["nft", "list table inet weft"])?;
    }
    Ok(())
}

#[test]
fn tables_of_another_version_are_reported_and_cleaned_up() -> Result {
    let mut cluster = Cluster::builder().nodes(1).start()?;
    let node = cluster.node_mut(1);
    let add_tables = "add table ip6 weft-future; add table netdev weft-future";
    node.exec(&["nft", "add table ip weft-api-vip4; add table ip other"])?;
    node.exec(&["nft", add_tables])?;
    let mut hint = String::new();
    wait_until("both tables to be reported", WAIT_TIMEOUT, || {
        let condition = wait_condition(node, &Reason::UnknownTable)?;
        hint = condition.hint;
        Ok(condition.message.ends_with(": ip6 weft-future, netdev weft-future"))
    })?;
    node.exec(&["sh", "-c", hint.split('`').nth(1).context("the hint has no command")?])?;
    wait_healthy([&*node])?;

    node.exec(&["nft", add_tables])?;
    let text = run_cleanup(node)?;
    ensure!(text.contains("left: nftables table ip weft-api-vip4"), "{text}");
    let tables = node.exec(&["nft", "list tables"])?;
    ensure!(tables == "table ip weft-api-vip4\ntable ip other\n", "{tables}");
    Ok(())
}
