//! Creating and removing named networks, and leasing their addresses.

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use weft_tests::conditions::CONDITION_TIMEOUT;
use weft_tests::{Cluster, Node, Result, WAIT_TIMEOUT, wait_until};

use super::{create, lease, release, request_lease};
use crate::diagnose::wait_for_output;

fn expect_error(node: &Node, network: &Value, code: u16, expected: &str) -> Result {
    let response = request_lease(node, "refused", network)?;
    let text = response.text();
    ensure!(response.code == code && text.contains(expected), "{}: {text}", response.code);
    let leases = node.request("GET", "/v1/attachments", b"")?.text();
    ensure!(!leases.contains("refused"), "a failed request has left a lease: {leases}");
    Ok(())
}

#[test]
fn a_network_is_the_same_on_every_node_until_the_last_one_leaves() -> Result {
    let cluster = Cluster::builder().nodes(2).start()?;
    let (first, second) = (cluster.node(1), cluster.node(2));
    let format_of = |node: &Node| std::fs::read_to_string(node.spec().state_dir().join("form"));
    wait_for_output(first, "network create app", 1, &["needs a subnet; 10.47.255.0/24 is free"])?;
    wait_for_output(first, "network create app --subnet 10.32.0.0/16", 1, &["a block of node"])?;
    ensure!(format_of(first)?.contains("\"form\": 1"), "a rejection must allow a downgrade");
    create(first, "app --subnet 10.47.255.0/24")?;
    for (line, code, expected) in [
        ("ls", 0, "app   10.47.255.0/24  isolated  n1"),
        ("create app --subnet 10.47.1.0/24", 1, "already exists with 10.47.255.0/24"),
        ("create app --subnet 010.047.1.0/24", 1, "already exists with 10.47.255.0/24"),
        ("create app --internal", 1, "this request is for an internal network"),
        ("create web --subnet 10.47.255.0/25", 1, "of the network `app`; 10.47.254.0/24 is free"),
        ("create web --subnet 192.168.7.0/24", 1, "not inside the pod CIDR 10.32.0.0/12"),
        ("create web --subnet nonsense", 1, "is not a CIDR"),
        ("rm web", 1, "there is no network `web`"),
    ] {
        wait_for_output(second, &format!("network {line}"), code, &[expected])?;
    }
    expect_error(second, &json!({"name": "app"}), 404, "agent network create app")?;
    create(second, "app")?;
    for (method, path) in [("POST", "/ip/c/10.47.255.0/24"), ("PUT", "/ip/c/10.47.255.9/24")] {
        let text = second.request(method, path, b"")?.text();
        ensure!(text.contains("reserved for the named network `app`"), "{text}");
    }
    lease(second, "web", &json!({"name": "app"}))?;
    release(second, "web")?;
    wait_for_output(first, "network rm app", 0, &["still used on n2"])?;
    wait_for_output(second, "network rm app", 0, &["is deleted"])?;
    create(first, "web --subnet 10.47.255.0/25")?;
    wait_until("the new state format", WAIT_TIMEOUT, || {
        Ok(format_of(second)?.contains("\"form\": 2"))
    })
    .map(drop)
}

#[test]
fn every_address_is_leased_once_and_moves_when_it_is_free() -> Result {
    const USABLE_ADDRESSES: usize = 29;
    let cluster = Cluster::builder().nodes(2).start()?;
    cluster.nodes().iter().try_for_each(|node| create(node, "app --subnet 10.47.1.0/27"))?;
    let (first, second, any) = (cluster.node(1), cluster.node(2), json!({"name": "app"}));
    let lease_many = |node: &Node, count: usize| -> Result<Vec<IpAddr>> {
        let lease_one = |number| Ok(lease(node, &format!("c{number}"), &any)?.addresses[0]);
        (0..count).map(lease_one).collect()
    };
    let (on_first, on_second) = std::thread::scope(|scope| {
        let on_first = scope.spawn(|| lease_many(first, 15));
        let on_second = lease_many(second, USABLE_ADDRESSES - 15);
        (on_first.join().ok().context("the thread panicked"), on_second)
    });
    let (on_first, on_second) = (on_first??, on_second?);
    let distinct: BTreeSet<_> = on_first.iter().chain(&on_second).copied().collect();
    let expected: BTreeSet<_> = (2..31).map(|host| IpAddr::from([10, 47, 1, host])).collect();
    ensure!(distinct == expected, "{distinct:?}");
    expect_error(second, &any, 503, "no free address of 10.47.1.0/27")?;

    let specific = json!({"name": "app", "addresses": [on_first[3]]});
    expect_error(first, &specific, 409, "is already in use")?;
    expect_error(second, &specific, 409, "is already in use")?;
    release(first, "c3")?;
    ensure!(lease(second, "moved", &specific)?.addresses == [on_first[3]]);
    expect_error(first, &specific, 409, "is already in use")?;
    release(first, "c7")?;
    ensure!(lease(second, "last", &any)?.addresses == [on_first[7]]);
    Ok(())
}

#[test]
fn without_a_quorum_a_node_leases_from_its_blocks_unless_it_is_leaving() -> Result {
    let mut cluster = Cluster::builder().nodes(3).start()?;
    let (kept, left) = (json!({"name": "kept"}), json!({"name": "left"}));
    let node = cluster.node(1);
    create(node, "kept --subnet 10.47.1.0/24")?;
    create(node, "left --subnet 10.47.2.0/24")?;
    let user = "/v1/networks/kept/users/other";
    ensure!(node.request("PUT", user, br#"{"isolation": "isolated"}"#)?.is_success());
    for network in [&kept, &left] {
        lease(node, "first", network)?;
        release(node, "first")?;
    }
    wait_until("three voters", WAIT_TIMEOUT, || Ok(node.status()?.consensus.voters.len() == 3))?;
    cluster.node_mut(2).kill9()?;
    cluster.node_mut(3).kill9()?;

    let node = cluster.node(1);
    create(node, "kept --subnet 10.47.1.0/24")?;
    ensure!(node.request("DELETE", user, b"")?.code == 503);
    lease(node, "second", &kept)?;
    let pending_file = node.spec().state_dir().join("leaving-networks.json");
    let response = node.request("DELETE", "/v1/networks/left", b"")?;
    ensure!(response.code == 503 && !pending_file.exists(), "{}", response.text());
    create(node, "left --subnet 10.47.2.0/24")?;
    lease(node, "again", &left)?;
    release(node, "again")?;

    // An agent that loses its quorum just after it has proposed to leave has written this file.
    cluster.node_mut(1).kill9()?;
    std::fs::write(&pending_file, r#"["left"]"#)?;
    cluster.node_mut(1).start()?;
    wait_until("the agent to refuse the network", CONDITION_TIMEOUT, || {
        let response = request_lease(cluster.node(1), "refused", &left)?;
        assert!(!response.is_success(), "{}", response.text());
        Ok(response.text().contains("still leaving the network"))
    })?;
    for number in 2..=3 {
        cluster.node_mut(number).start()?;
    }
    cluster.wait_ready()?;
    wait_for_output(cluster.node(1), "network create left --subnet 10.47.2.0/24", 0, &[])?;
    lease(cluster.node(1), "third", &left)?;
    lease(cluster.node(1), "fourth", &kept)?;
    ensure!(!pending_file.exists());
    Ok(())
}

#[test]
fn a_static_address_takes_nothing_else_and_dynamic_ones_start_at_the_bottom() -> Result {
    let mut cluster = Cluster::builder().nodes(3).start()?;
    cluster.nodes().iter().try_for_each(|node| create(node, "app --subnet 10.47.1.0/24"))?;
    let last_byte = |node: &Node, id: &str, mut request: Value| -> Result<String> {
        request["name"] = "app".into();
        Ok(lease(node, id, &request)?.addresses[0].to_string().replace("10.47.1", ""))
    };
    let node = cluster.node(1);
    ensure!(last_byte(node, "dns", json!({"addresses": ["10.47.1.254"]}))? == ".254");
    release(node, "dns")?;
    ensure!(last_byte(node, "a", json!({}))? == ".2" && last_byte(node, "b", json!({}))? == ".3");
    release(node, "a")?;
    ensure!(last_byte(node, "restarted", json!({}))? == ".2");
    let ranged = json!({"range": "10.47.1.128/31", "excluded": ["10.47.1.128"]});
    ensure!(last_byte(node, "ranged", ranged)? == ".129");
    let full = json!({"name": "app", "range": "10.47.1.128/31", "excluded": ["10.47.1.128"]});
    expect_error(node, &full, 503, "no free address of 10.47.1.128/31")?;
    expect_error(
        node,
        &json!({"name": "app", "range": "10.47.2.0/25"}),
        400,
        "is not in the network",
    )?;

    wait_until("n1 to own only its static address of that block", WAIT_TIMEOUT, || {
        let routes = cluster.node(2).exec(&["ip", "route"])?;
        let status = cluster.node(2).status()?;
        let in_block = |last| routes.contains(&format!("10.47.1.{last}"));
        Ok(in_block(254)
            && !(248..254).chain([255]).any(in_block)
            && status.consensus.voters.len() == 3)
    })?;
    cluster.node_mut(1).kill9()?;
    let neighbor = json!({"name": "app", "addresses": ["10.47.1.248"]});
    wait_until("a neighboring address", CONDITION_TIMEOUT, || {
        lease(cluster.node(2), "web", &neighbor).map(|_| true)
    })
    .map(drop)
}
