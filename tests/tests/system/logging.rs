//! The debug log explains decisions, and `agent log-level` turns it on for a while.

use anyhow::ensure;
use serde_json::json;
use weft_tests::apiserver::objects;
use weft_tests::policy_lab::PolicyLab;
use weft_tests::services::service;
use weft_tests::{Cluster, Result, WAIT_TIMEOUT};

use crate::diagnose::wait_for_output;
use crate::leftovers::ALL_FEATURES;

#[test]
fn the_debug_log_names_each_change_and_its_cause() -> Result {
    let mut lab = PolicyLab::start(|builder| {
        ALL_FEATURES
            .iter()
            .fold(builder.nodes(1), |builder, (name, value)| builder.env(name, value))
    })?;
    lab.api.put(&objects::namespace("shop", &[]))?;
    let pod = lab.add("shop", "web", 1, &[])?;
    let node = lab.cluster.node(1);
    wait_for_output(node, "log-level debug", 0, &["n1: log level debug for 600 s"])?;

    let spec = json!({"type": "LoadBalancer", "clusterIP": "10.96.0.9", "ports": [{"port": 80}],
        "loadBalancerIP": "192.0.2.9"});
    lab.api.put(&service("web", &spec))?;
    node.wait_log(&["Service updated", "default/web", "API update", "ready=0"], WAIT_TIMEOUT)?;
    node.wait_log(&["allocation failed", "default/web", "192.0.2.9"], WAIT_TIMEOUT)?;

    let spec = json!({"podSelector": {}, "policyTypes": ["Ingress"]});
    lab.api.put(&objects::network_policy("shop", "closed", spec))?;
    node.wait_log(&["shop/web", "ingress_isolated=true", "shop/closed"], WAIT_TIMEOUT)?;

    let address = pod.address.to_string();
    node.exec(&["ip", "route", "del", &address])?;
    node.wait_log(&["applied a kernel change", &address], WAIT_TIMEOUT).map(drop)
}

#[test]
fn a_raised_level_expires_and_a_bad_request_changes_nothing() -> Result {
    let cluster = Cluster::builder().nodes(1).env("RUST_LOG", "info").start()?;
    let node = cluster.node(1);
    wait_for_output(node, "log-level trace --for 1h", 0, &[])?;
    wait_for_output(node, "log-level debug --for 1s", 0, &[])?;
    node.wait_log(&["returns to its configured level"], WAIT_TIMEOUT)?;
    for (arguments, code, error) in [
        ("loud", 64, "possible values"),
        ("debug --for soon", 1, "--for needs a duration"),
        ("debug --for 25h", 1, "24 hours"),
    ] {
        wait_for_output(node, &format!("log-level {arguments}"), code, &[error])?;
    }
    let start = node.log().len();
    node.exec(&["nft", "delete table inet weft"])?;
    node.wait_log(&["repaired"], WAIT_TIMEOUT)?;
    let log = node.log();
    ensure!(!log[start..].contains("DEBUG"), "{}", &log[start..]);
    Ok(())
}
