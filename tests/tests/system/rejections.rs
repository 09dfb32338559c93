//! A node with conflicting settings is rejected, and the error shows both conflicting values.

use std::fmt::Write;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use weft_proto::api::Reason;
use weft_tests::conditions::wait_condition;
use weft_tests::{Cluster, Node, Result, WAIT_TIMEOUT, wait_until};

/// Returns everything that a node reports about itself: log, readiness and conditions.
fn diagnostics(node: &Node) -> String {
    let mut text = node.log();
    if let Ok(agent) = node.agent() {
        if let Ok(readiness) = agent.readiness() {
            let _ = write!(text, "\nready: {}; {}", readiness.ready, readiness.reasons.join("; "));
        }
        if let Ok(status) = agent.status() {
            for condition in status.conditions {
                let _ = write!(text, "\n{}: {}", condition.reason, condition.message);
            }
        }
    }
    text
}

/// Starts node 3 of a running cluster. It must not join, and must report all `parts` in one line.
fn assert_node_3_rejected(cluster: &mut Cluster, parts: &[&str]) -> Result {
    cluster.node_mut(3).start()?;
    let node = cluster.node(3);
    let mut line = None;
    wait_until(&format!("a rejection that contains {parts:?}"), Duration::from_secs(30), || {
        if node.agent()?.readiness().is_ok_and(|readiness| readiness.ready) {
            bail!("the node is ready");
        }
        let text = diagnostics(node);
        line = text.lines().find(|l| parts.iter().all(|p| l.contains(p))).map(str::to_owned);
        Ok(line.is_some())
    })
    .with_context(|| diagnostics(node))?;
    println!("{}", line.unwrap_or_default());
    for number in [1, 2] {
        let status = cluster.node(number).status()?;
        ensure!(status.ipam.owners.len() <= 2, "the rejected node owns blocks: {:?}", status.ipam);
    }
    cluster.add_pods_on(&[1, 2]).map(drop)
}

/// Starts nodes 1 and 2, and configures the stopped node 3 with the variables `node_3`.
fn start_two_of_three(node_3: &[(&str, &str)]) -> Result<Cluster> {
    let mut builder = Cluster::builder().peers(2).stopped();
    for (name, value) in node_3 {
        builder = builder.node_env(3, name, value);
    }
    let mut cluster = builder.start()?;
    cluster.node_mut(1).start()?;
    cluster.node_mut(2).start()?;
    cluster.wait_ready()?;
    Ok(cluster)
}

#[test]
fn a_second_node_with_the_same_name_is_rejected() -> Result {
    let mut cluster = start_two_of_three(&[("NODE_NAME", "n1")])?;
    assert_node_3_rejected(&mut cluster, &["`n1`", "NODE_NAME"])
}

#[test]
fn the_state_directory_of_another_node_is_rejected() -> Result {
    let mut cluster = start_two_of_three(&[])?;
    cluster.node(3).copy_state(cluster.node(2))?;
    assert_node_3_rejected(&mut cluster, &["`n2`", "`n3`", "NODE_NAME=n2", "move it away"])?;
    // Following the hint fixes the problem.
    std::fs::remove_dir_all(cluster.node(3).spec().state_dir())?;
    cluster.node_mut(3).start()?;
    cluster.wait_ready().map(drop)
}

#[test]
fn a_different_range_is_rejected() -> Result {
    let mut cluster = start_two_of_three(&[("IPALLOC_RANGE", "10.64.0.0/12")])?;
    assert_node_3_rejected(&mut cluster, &["10.32.0.0/12", "10.64.0.0/12"])?;
    // Until a node has joined, it does not know the cluster's ranges.
    let response = cluster.node(3).request("PUT", "/ip/vm/10.64.0.9/12?wait=100ms", b"")?;
    ensure!(response.code == 503, "expected 503 (try again later): {response:?}");
    Ok(())
}

#[test]
fn a_range_that_overlaps_a_host_route_is_rejected() -> Result {
    let mut cluster = start_two_of_three(&[])?;
    let gateway = cluster.plan.gateway;
    cluster.node(3).netns().ip(&format!("route add 10.40.0.0/16 via {gateway}\n"))?;
    assert_node_3_rejected(&mut cluster, &["10.32.0.0/12", "10.40.0.0/16"])?;
    // A less specific route that contains the range, such as a VPN's, is harmless.
    let routes = format!("route del 10.40.0.0/16\nroute add 10.0.0.0/8 via {gateway}\n");
    cluster.node(3).netns().ip(&routes)?;
    cluster.node_mut(3).restart()?;
    ensure!(
        !cluster.node(3).log().contains("new identity"),
        "the node had no previous identity to replace"
    );
    // A member cannot switch to another range, so it starts and only raises a condition.
    cluster.node(3).netns().ip(&format!("route add 10.40.0.0/16 via {gateway}\n"))?;
    cluster.node_mut(3).restart()?;
    let condition = wait_condition(cluster.node(3), &Reason::RouteOverlap)?;
    ensure!(condition.message.contains("10.40.0.0/16"), "{condition:?}");
    Ok(())
}

#[test]
fn a_range_that_overlaps_the_underlay_is_rejected() -> Result {
    let mut cluster = Cluster::builder().nodes(1).range("172.31.0.0/16").no_wait().start()?;
    let node = cluster.node_mut(1);
    wait_until("a rejection", WAIT_TIMEOUT, || {
        let text = diagnostics(node);
        let reported =
            text.lines().any(|l| l.contains("172.31.0.0/16") && l.contains("172.31.117."));
        Ok(reported)
    })
    .with_context(|| diagnostics(cluster.node(1)))
    .map(drop)
}

/// The node reaches the host through its default route, so no route reveals the overlap. The route
/// to the pod CIDR would make the host unreachable.
#[test]
fn a_default_range_that_contains_a_host_in_use_is_rejected() -> Result {
    let server = SocketAddr::from(([10, 40, 0, 9], 3128));
    let mut cluster =
        start_two_of_three(&[("IPALLOC_RANGE", ""), ("HTTPS_PROXY", "10.40.0.9:3128")])?;
    assert_node_3_rejected(
        &mut cluster,
        &["10.32.0.0/12", "10.40.0.9/32 (proxy, HTTPS_PROXY)", "IPALLOC_RANGE=10.244.0.0/16"],
    )?;
    // An open connection, such as an administrator's session, counts too.
    cluster.underlay().ip("addr add 10.40.0.9/32 dev lo\n")?;
    let listener = cluster.underlay().run(|| TcpListener::bind(server))??;
    let session = cluster.node(3).netns().run(|| TcpStream::connect(server))??;
    cluster.node_mut(3).spec_mut().env.retain(|(name, _)| name != "HTTPS_PROXY");
    assert_node_3_rejected(
        &mut cluster,
        &["10.40.0.9/32 (connected to port", "set IPALLOC_RANGE to it explicitly"],
    )?;
    cluster.node_mut(3).spec_mut().env.push(("IPALLOC_RANGE".into(), "10.32.0.0/12".into()));
    cluster.node_mut(3).start()?;
    cluster.wait_ready()?;
    drop((session, listener));
    Ok(())
}

/// Simulates a Service named `mesh` in the namespace of a pod without `enableServiceLinks: false`.
#[test]
fn variables_that_kubernetes_sets_for_services_are_ignored() -> Result {
    let cluster = Cluster::builder().nodes(1).env("MESH_PORT", "tcp://10.96.7.7:80").start()?;
    ensure!(cluster.node(1).log().contains("MESH_PORT is ignored"), "{}", cluster.node(1).log());
    Ok(())
}

/// Sets each variable to an invalid value in turn. The agent must exit and log the name and the
/// value.
#[test]
fn every_bad_variable_is_named() -> Result {
    const INVALID_SETTINGS: [(&str, &str); 14] = [
        ("IPALLOC_RANGE", "10.32.0.0/33"),
        ("IPALLOC_RANGE", "ten.dot.something"),
        ("IPALLOC_RANGE", "10.32.0.0/12,10.40.0.0/16"),
        ("IPALLOC_INIT", "consensus=many"),
        ("MTU", "12"),
        ("MTU", "big"),
        ("KUBE_PEERS", "172.31.117.11 not_an_address!"),
        ("CONN_LIMIT", "-1"),
        ("HTTP_ADDR", "localhost"),
        ("METRICS_ADDR", "0.0.0.0:99999"),
        ("NODE_IP", "172.31.117.999"),
        ("NODE_NAME", "no spaces, please"),
        ("EXPECT_NPC", "perhaps"),
        ("VXLAN_PORT", "0x1a80"),
    ];
    let mut cluster = Cluster::builder().nodes(1).stopped().start()?;
    let mut failures = Vec::new();
    for (name, value) in INVALID_SETTINGS {
        let node = cluster.node_mut(1);
        node.spec_mut().env = vec![(name.to_owned(), value.to_owned())];
        let _ = std::fs::remove_file(&node.spec().log);
        node.start()?;
        let exit = match node.wait_exit(WAIT_TIMEOUT) {
            Ok(exit) => exit,
            Err(_) => {
                failures.push(format!("{name}={value}: the agent started anyway"));
                node.kill9()?;
                continue;
            }
        };
        let log = node.log();
        println!("{name}={value}: exit {exit:?}: {}", log.trim());
        if exit == Some(0) || exit.is_none() {
            failures.push(format!("{name}={value}: exit {exit:?}"));
        }
        if !log.contains(name) || !log.contains(value) {
            failures
                .push(format!("{name}={value}: the message lacks the name or the value: {log}"));
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}
