//! What does not fit is refused, and the refusal shows both values.

use std::fmt::Write;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use weft_proto::api::Reason;
use weft_tests::conditions::wait_condition;
use weft_tests::{Cluster, Node, PATIENCE, Result, wait_until};

/// All that a node says of itself: log, readiness, conditions.
fn words(node: &Node) -> String {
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

/// Starts node 3 of a running cluster, which must not join, and must say `parts`
/// in one line.
fn refused(cluster: &mut Cluster, parts: &[&str]) -> Result {
    cluster.node_mut(3).start()?;
    let node = cluster.node(3);
    let mut line = None;
    wait_until(&format!("a refusal that says {parts:?}"), Duration::from_secs(30), || {
        if node.agent()?.readiness().is_ok_and(|readiness| readiness.ready) {
            bail!("the node is ready");
        }
        let words = words(node);
        line = words.lines().find(|l| parts.iter().all(|p| l.contains(p))).map(str::to_owned);
        Ok(line.is_some())
    })
    .with_context(|| words(node))?;
    println!("{}", line.unwrap_or_default());
    for number in [1, 2] {
        let status = cluster.node(number).status()?;
        ensure!(status.ipam.owners.len() <= 2, "the refused node owns blocks: {:?}", status.ipam);
    }
    cluster.add_pods_on(&[1, 2]).map(drop)
}

fn two_of_three(node_3: &[(&str, &str)]) -> Result<Cluster> {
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
fn a_second_node_with_the_same_name() -> Result {
    let mut cluster = two_of_three(&[("NODE_NAME", "n1")])?;
    refused(&mut cluster, &["`n1`", "NODE_NAME"])
}

#[test]
fn a_state_directory_of_another_node() -> Result {
    let mut cluster = two_of_three(&[])?;
    cluster.node(3).copy_state(cluster.node(2))?;
    refused(&mut cluster, &["`n2`", "`n3`", "NODE_NAME=n2", "move it away"])?;
    // The advice works.
    std::fs::remove_dir_all(cluster.node(3).spec().state_dir())?;
    cluster.node_mut(3).start()?;
    cluster.wait_ready().map(drop)
}

#[test]
fn another_range() -> Result {
    let mut cluster = two_of_three(&[("IPALLOC_RANGE", "10.64.0.0/12")])?;
    refused(&mut cluster, &["10.32.0.0/12", "10.64.0.0/12"])?;
    // Until a node has joined, it does not know which addresses there are.
    let answer = cluster.node(3).request("PUT", "/ip/vm/10.64.0.9/12?wait=100ms", b"")?;
    ensure!(answer.code == 503, "not for later: {answer:?}");
    Ok(())
}

#[test]
fn a_range_that_overlaps_a_host_route() -> Result {
    let mut cluster = two_of_three(&[])?;
    let gateway = cluster.plan.gateway;
    cluster.node(3).netns().ip(&format!("route add 10.40.0.0/16 via {gateway}\n"))?;
    refused(&mut cluster, &["10.32.0.0/12", "10.40.0.0/16"])?;
    // One that contains the range, as of a VPN, takes nothing from pods.
    let routes = format!("route del 10.40.0.0/16\nroute add 10.0.0.0/8 via {gateway}\n");
    cluster.node(3).netns().ip(&routes)?;
    cluster.node_mut(3).restart()?;
    ensure!(!cluster.node(3).log().contains("new identity"), "it had none before");
    // A member has no other range to go to.
    cluster.node(3).netns().ip(&format!("route add 10.40.0.0/16 via {gateway}\n"))?;
    cluster.node_mut(3).restart()?;
    let said = wait_condition(cluster.node(3), &Reason::RouteOverlap)?;
    ensure!(said.message.contains("10.40.0.0/16"), "{said:?}");
    Ok(())
}

#[test]
fn a_range_that_overlaps_the_underlay() -> Result {
    let mut cluster = Cluster::builder().nodes(1).range("172.31.0.0/16").no_wait().start()?;
    let node = cluster.node_mut(1);
    wait_until("a refusal", PATIENCE, || {
        let words = words(node);
        let said = words.lines().any(|l| l.contains("172.31.0.0/16") && l.contains("172.31.117."));
        Ok(said)
    })
    .with_context(|| words(cluster.node(1)))
    .map(drop)
}

/// By its default route, and so unseen among routes. As part of the pod network it would be out of
/// reach.
#[test]
fn a_range_with_somebody_whom_the_node_needs() -> Result {
    let server = SocketAddr::from(([10, 40, 0, 9], 3128));
    let mut cluster = two_of_three(&[("IPALLOC_RANGE", ""), ("HTTPS_PROXY", "10.40.0.9:3128")])?;
    refused(
        &mut cluster,
        &["10.32.0.0/12", "10.40.0.9/32 (proxy, HTTPS_PROXY)", "IPALLOC_RANGE=10.244.0.0/16"],
    )?;
    // An administrator's session, say.
    cluster.underlay().ip("addr add 10.40.0.9/32 dev lo\n")?;
    let listener = cluster.underlay().run(|| TcpListener::bind(server))??;
    let session = cluster.node(3).netns().run(|| TcpStream::connect(server))??;
    cluster.node_mut(3).spec_mut().env.retain(|(name, _)| name != "HTTPS_PROXY");
    refused(&mut cluster, &["10.40.0.9/32 (connected to port", "who sets IPALLOC_RANGE"])?;
    cluster.node_mut(3).spec_mut().env.push(("IPALLOC_RANGE".into(), "10.32.0.0/12".into()));
    cluster.node_mut(3).start()?;
    cluster.wait_ready()?;
    drop((session, listener));
    Ok(())
}

/// A Service called `mesh` in the namespace of a pod without `enableServiceLinks: false`.
#[test]
fn variables_that_kubernetes_sets_for_services_are_ignored() -> Result {
    let cluster = Cluster::builder().nodes(1).env("MESH_PORT", "tcp://10.96.7.7:80").start()?;
    ensure!(cluster.node(1).log().contains("MESH_PORT is ignored"), "{}", cluster.node(1).log());
    Ok(())
}

/// Each variable wrong in turn: the start ends, and says name and value.
#[test]
fn every_bad_variable_is_named() -> Result {
    const BAD: [(&str, &str); 14] = [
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
    let mut faults = Vec::new();
    for (name, value) in BAD {
        let node = cluster.node_mut(1);
        node.spec_mut().env = vec![(name.to_owned(), value.to_owned())];
        let _ = std::fs::remove_file(&node.spec().log);
        node.start()?;
        let exit = match node.wait_exit(PATIENCE) {
            Ok(exit) => exit,
            Err(_) => {
                faults.push(format!("{name}={value}: started all the same"));
                node.kill9()?;
                continue;
            }
        };
        let log = node.log();
        println!("{name}={value}: exit {exit:?}: {}", log.trim());
        if exit == Some(0) || exit.is_none() {
            faults.push(format!("{name}={value}: exit {exit:?}"));
        }
        if !log.contains(name) || !log.contains(value) {
            faults.push(format!("{name}={value}: the message does not say both: {log}"));
        }
    }
    ensure!(faults.is_empty(), "{}", faults.join("\n"));
    Ok(())
}
