//! No object can stall a list or a watch.

use anyhow::ensure;
use serde_json::{Value, json};
use weft_proto::Family;
use weft_proto::api::{Health, Reason};
use weft_tests::Result;
use weft_tests::apiserver::objects;
use weft_tests::conditions::{wait_condition, wait_healthy, wait_no_condition};
use weft_tests::policy_lab::PolicyLab;
use weft_tests::prober::Expect;
use weft_tests::services::{service, slice, wait_synced};

use crate::service_proxy::lab::{CLUSTER_IP, Lab, wait_servers};

/// Returns a value that is nested more deeply than `serde_json` accepts.
fn deep_value() -> Value {
    (0..200).fold(json!({}), |inner, _| Value::from_iter([("f:a", inner)]))
}

pub(crate) fn with_deep_fields(mut object: Value) -> Value {
    object["metadata"]["managedFields"] = json!([{"manager": "m", "fieldsV1": deep_value()}]);
    object["extension"] = deep_value();
    object
}

#[test]
fn policy_follows_changes_beside_deep_and_undecodable_objects() -> Result {
    let mut lab = PolicyLab::start(|builder| builder.nodes(1))?;
    lab.api.put(&objects::namespace("shop", &[]))?;
    let rule = json!({"from": [{"podSelector": {"matchLabels": {"app": "web"}}}]});
    let spec = json!({"podSelector": {"matchLabels": {"app": "db"}}, "ingress": [rule]});
    lab.api.put(&objects::network_policy("shop", "db", spec))?;
    for name in ["db", "web"] {
        lab.add("shop", name, 1, &[("app", name)])?;
    }
    let mut undecodable = objects::pod("apps", "odd").node("n1").build();
    undecodable["spec"]["hostNetwork"] = json!("perhaps");
    for object in [
        objects::namespace("apps", &[]),
        objects::pod("apps", "local").node("n1").build(),
        objects::pod("apps", "unscheduled").build(),
        objects::network_policy("apps", "all", json!({"podSelector": {}})),
        undecodable,
    ] {
        lab.api.put(&with_deep_fields(object))?;
    }

    let db = lab.pods["shop/db"].address;
    // The first change arrives through the watches, and the second one through new lists.
    for (label, must_list) in [("revoked", false), ("web", true)] {
        if must_list {
            lab.cluster.node_mut(1).kill9()?;
        }
        lab.api
            .edit("pods", "shop", "web", |pod| pod["metadata"]["labels"]["app"] = json!(label))?;
        if must_list {
            lab.cluster.node_mut(1).start()?;
        }
        let note = wait_condition(lab.cluster.node(1), &Reason::ObjectUndecodable)?;
        ensure!(note.health == Health::Ok && note.message.contains("pods apps/odd"), "{note:?}");
        weft_tests::wait_until(label, weft_tests::WAIT_TIMEOUT, || {
            let (wrong, cells) = lab.compare(|from, to, _, _| {
                let is_denied = to == db && from != db && label != "web";
                if is_denied { Expect::Denied } else { Expect::Allowed }
            })?;
            ensure!(cells > 0 && wrong.is_empty(), "{wrong:?}");
            Ok(true)
        })?;
        wait_healthy(lab.cluster.nodes())?;
    }
    lab.api.delete("pods", "apps", "odd")?;
    wait_no_condition(lab.cluster.node(1), &Reason::ObjectUndecodable)
}

#[test]
fn services_follow_changes_beside_deep_and_undecodable_objects() -> Result {
    let mut lab = Lab::start(&[
        ("LOAD_BALANCER_RANGE", "192.0.2.1-192.0.2.9"),
        ("LOAD_BALANCER_CLASSES", "example.com/weft"),
    ])?;
    for object in [
        service("deep", &json!({"clusterIP": "10.96.0.11", "ports": [{"port": 80}]})),
        service("odd", &json!({"clusterIP": "10.96.0.12", "ports": [{"port": "http"}]})),
        slice("odd", "IPv4", &json!([]), &[json!({"addresses": "10.32.0.1"})]),
    ] {
        lab.api()?.put(&with_deep_fields(object))?;
    }
    lab.serve("b")?;
    lab.cluster.node_mut(1).kill9()?;
    lab.put_endpoints("c")?;
    lab.cluster.node_mut(1).start()?;
    wait_synced(lab.node(1))?;
    wait_servers(&lab.pod('a'), CLUSTER_IP.at(Family::V4)?, "c")?;
    let note = wait_condition(lab.node(1), &Reason::ObjectUndecodable)?;
    ensure!(note.message.contains("default/odd-ipv4, services default/odd"), "{note:?}");
    weft_tests::wait_until("the load balancer to sync", weft_tests::WAIT_TIMEOUT, || {
        Ok(lab.node(1).status()?.load_balancer.is_some_and(|status| status.synced))
    })?;
    wait_healthy(lab.cluster.nodes())
}
