//! Each problem gets a condition and an Event, and disturbs nothing that works.

use anyhow::ensure;
use serde_json::json;
use weft_proto::api::Reason;
use weft_tests::conditions::{CONDITION_TIMEOUT, wait_condition, wait_healthy};
use weft_tests::services::echo::{ECHO_PORT, EchoServer};
use weft_tests::services::load::Load;
use weft_tests::services::service;
use weft_tests::{Result, wait_until};

use super::lab::{ALL_NODES, Lab, VIP, both_families, mac_of, resource};
use crate::service_proxy::lab::request;

#[test]
fn bad_pools_exhaustion_and_address_conflicts_are_reported() -> Result {
    let lab = Lab::with_service()?;
    let (api, load) = (lab.api()?, Load::start(&lab.outside(), &both_families(VIP)?, 20)?);
    let on_lan = |verb| {
        lab.outside().ip(&format!("addr {verb} 172.31.117.201/32 dev br0\naddr {verb} fd00:99::201/128 dev br0 nodad preferred_lft 0\n"))
    };
    on_lan("add")?;
    let _other_host = EchoServer::start(&lab.outside(), "other-host")?;
    api.put(&resource("AddressPool", "overlap", &json!({"addresses": ["172.31.117.192/27"]})))?;
    api.put(&resource(
        "AddressPool",
        "far",
        &json!({"addresses": ["192.0.2.1"], "autoAssign": false}),
    ))?;
    for (name, cluster_ip, requested) in [
        ("conflict4", "10.96.1.1", "172.31.117.201"),
        ("conflict6", "fd00:96::1:1", "fd00:99::201"),
        ("far", "10.96.1.2", "192.0.2.1"),
        ("last", "10.96.1.3", "172.31.117.202"),
        ("pending", "10.96.1.4", ""),
    ] {
        api.put(&service(name, &json!({"type": "LoadBalancer", "clusterIP": cluster_ip, "loadBalancerIP": requested, "ports": [{"port": 80}]})))?;
    }
    let mac = mac_of(&lab.outside(), "br0")?;
    for (reason, object, text) in [
        (Reason::LoadBalancerConfigInvalid, "overlap", "overlaps the pool LOAD_BALANCER_RANGE"),
        (Reason::LoadBalancerPending, "pending", "no IPv4 address is free"),
        (Reason::VirtualIpConflict, "conflict4", &mac),
        (Reason::VirtualIpConflict, "conflict6", &mac),
        (Reason::VirtualIpUnannounced, "far", "no interface"),
    ] {
        wait_until(&format!("{reason} for {object}"), CONDITION_TIMEOUT, || {
            let (message, events) = (wait_condition(lab.node(2), &reason)?.message, api.events()?);
            ensure!(message.contains(text), "{message}");
            ensure!(
                events.iter().any(|it| it.reason == reason.as_str() && it.regarding.1 == object),
                "{events:?}"
            );
            Ok(true)
        })?;
    }
    let conflicting = ["172.31.117.201".parse()?, "fd00:99::201".parse()?];
    for address in conflicting {
        ensure!(request(&lab.pods[0].netns(), (address, ECHO_PORT).into())?.server == "other-host");
    }
    let metrics = lab.node(1).request("GET", "/metrics", b"")?.text();
    ensure!(
        metrics.contains("weft_address_pool_used{pool=\"LOAD_BALANCER_RANGE\",family=\"IPv4\"} 3"),
        "{metrics}"
    );

    on_lan("del")?;
    conflicting.into_iter().try_for_each(|it| lab.wait_owner(&ALL_NODES, it).map(drop))?;
    api.delete("addresspools", "", "overlap")?;
    api.delete("services", "default", "far")?;
    api.edit("services", "default", "last", |it| it["spec"]["type"] = json!("ClusterIP"))?;
    lab.wait_address(&ALL_NODES, "172.31.117.202".parse()?, |it| {
        it.used_by == ["Service default/pending"]
    })?;
    wait_healthy(lab.cluster.nodes())?;
    load.stop().map(drop)
}

#[test]
fn the_rate_limit_of_events_does_not_hold_up_allocation() -> Result {
    let cluster = weft_tests::Cluster::builder()
        .nodes(1)
        .kubernetes()
        .env("LOAD_BALANCER_RANGE", "172.31.117.128/25")
        .start()?;
    for number in 1..=60 {
        let spec = json!({"type": "LoadBalancer", "clusterIP": format!("10.96.1.{number}")});
        cluster.api()?.put(&service(&format!("s{number}"), &spec))?;
    }
    wait_until("60 addresses", CONDITION_TIMEOUT, || {
        Ok(cluster.node(1).status()?.load_balancer.is_some_and(|it| it.addresses.len() == 60))
    })
    .map(drop)
}
