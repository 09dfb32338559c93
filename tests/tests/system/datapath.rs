//! The mesh works but the tunnel does not. Probes through the overlay must detect this.

use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use weft_proto::api::{Condition, Health, Reason};
use weft_tests::conditions::find_condition;
use weft_tests::fault_log::{human_duration, record_fault};
use weft_tests::{Cluster, Node, Result, wait_until};

use crate::recover::CONFIRMED_RECOVER_PATH;

/// Covers a probe round and the losses needed for a verdict, with a margin for a busy machine.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(40);
/// Covers ten probe rounds for one peer, with a margin for a busy machine.
const MTU_SEARCH_TIMEOUT: Duration = Duration::from_secs(60);

fn data_path_conditions(node: &Node) -> Result<Vec<Condition>> {
    let mut conditions = node.status()?.conditions;
    conditions.retain(|c| c.reason == Reason::DataPath);
    Ok(conditions)
}

/// Waits until probes confirm all overlay paths of `nodes`. Unless the paths are `healing` after a
/// fault, no node may raise `DataPath` in the meantime.
pub(crate) fn wait_paths_healthy(
    cluster: &Cluster,
    nodes: &[usize],
    healing: bool,
) -> Result<Duration> {
    wait_until("probe replies from all peers", DETECTION_TIMEOUT, || {
        for number in nodes {
            let status = cluster.node(*number).status()?;
            let condition = status.conditions.iter().find(|c| c.reason == Reason::DataPath);
            assert!(
                condition.is_none_or(|_| healing),
                "DataPath was raised during startup: {condition:?}"
            );
            for member in status.mesh.members.iter().filter(|m| m.state == "alive") {
                if member.overlay_ok != Some(true) || member.overlay_rtt_us.is_none() {
                    bail!(
                        "n{number} reports the overlay path to {} as {:?}",
                        member.name,
                        member.overlay_ok
                    );
                }
            }
            ensure!(status.mesh.members.len() == cluster.nodes().len() - 1, "too few members");
        }
        Ok(true)
    })
}

/// Drops the node's incoming packets that match the nft expression `matches`.
fn block(node: &Node, matches: &str) -> Result {
    node.exec(&["nft", "add", "table", "inet", "fence"])?;
    let chain = "{ type filter hook input priority -10 ; }";
    node.exec(&["nft", "add", "chain", "inet", "fence", "in", chain])?;
    let rule = ["nft", "add", "rule", "inet", "fence", "in"];
    let words: Vec<&str> = rule.into_iter().chain(matches.split(' ')).chain(["drop"]).collect();
    node.exec(&words).map(drop)
}

fn unblock(node: &Node) -> Result {
    node.exec(&["nft", "delete", "table", "inet", "fence"]).map(drop)
}

#[test]
fn without_detours_both_sides_report_a_blocked_tunnel() -> Result {
    let mut cluster = Cluster::builder().env("DETOURS", "0").start()?;
    let pods = cluster.add_pods(1)?;
    let ready_at = Instant::now();
    wait_paths_healthy(&cluster, &[1, 2, 3], false)?;
    println!("all paths known to work {:?} after readiness", ready_at.elapsed());

    let two = cluster.node(2).plan.address;
    let start = Instant::now();
    block(cluster.node(1), &format!("ip saddr {two} udp dport 6784"))?;
    for (here, there) in [(1, "n2"), (2, "n1")] {
        let node = cluster.node(here);
        wait_until(&format!("n{here} to report {there}"), DETECTION_TIMEOUT, || {
            let found = data_path_conditions(node)?;
            Ok(found.iter().any(|c| {
                c.health == Health::Degraded
                    && c.message.contains(there)
                    && !c.message.contains("n3")
                    && c.hint.contains("UDP 6784")
            }))
        })?;
        let status = node.status()?;
        let member = status.mesh.members.iter().find(|m| m.name == there);
        let member = member.ok_or_else(|| anyhow::anyhow!("{there} is no member"))?;
        ensure!(member.state == "alive", "the mesh does not use that port: {member:?}");
        ensure!(member.overlay_ok == Some(false), "{member:?}");
        ensure!(node.agent()?.readiness()?.ready, "n{here} is no longer ready");
    }
    let detection_time = start.elapsed();
    ensure!(data_path_conditions(cluster.node(3))?.is_empty(), "n3 must not raise DataPath");
    let metrics = cluster.node(1).request("GET", "/metrics", b"")?.text().clone();
    ensure!(metrics.contains("weft_overlay_probe_peers{state=\"lost\"} 1"), "{metrics}");

    unblock(cluster.node(1))?;
    let start = Instant::now();
    for number in [1, 2] {
        wait_until("the condition to clear", DETECTION_TIMEOUT, || {
            Ok(data_path_conditions(cluster.node(number))?.is_empty())
        })?;
    }
    let recovery_time = start.elapsed();
    cluster.assert_reachable(&pods)?;
    record_fault(
        "tunnel port blocked between two nodes, without detours",
        &format!("both report it after {}", human_duration(detection_time)),
        &format!("healthy {} after the port was opened", human_duration(recovery_time)),
    );

    // A peer that is down must be reported as a dead peer, not as a broken path.
    cluster.node_mut(3).kill9()?;
    wait_until("n1 to declare n3 dead", DETECTION_TIMEOUT, || {
        let status = cluster.node(1).status()?;
        assert!(
            status.conditions.iter().all(|c| c.reason != Reason::DataPath),
            "DataPath was raised for a dead peer: {:?}",
            status.conditions
        );
        Ok(status.conditions.iter().any(|c| c.reason == Reason::PeerDead))
    })
    .map(drop)
}

#[test]
fn a_path_that_drops_large_packets_is_reported() -> Result {
    let cluster = Cluster::builder().nodes(2).start()?;
    wait_paths_healthy(&cluster, &[1, 2], false)?;
    let two = cluster.node(2).plan.address;
    block(cluster.node(1), &format!("ip saddr {two} udp dport 6784 meta length > 1400"))?;
    let node = cluster.node(2);
    let took = wait_until("n2 to report n1", DETECTION_TIMEOUT, || {
        let found = data_path_conditions(node)?;
        Ok(found.iter().any(|c| {
            c.message.contains("large") && c.message.contains("n1") && c.hint.contains("MTU")
        }))
    })?;
    println!("after {took:?}: {}", data_path_conditions(node)?[0].message);
    // The filter sees encapsulated packets, which are 50 bytes longer than what the pods send.
    let took = wait_until("the path MTU to be found", MTU_SEARCH_TIMEOUT, || {
        let condition = find_condition(&node.status()?, &Reason::MtuTooLarge)
            .context("no MtuTooLarge condition yet")?;
        ensure!(data_path_conditions(node)?.iter().all(|c| c.hint.contains("MTU=1350")));
        Ok(condition.message.contains("n1 carries at most 1350")
            && condition.hint.contains("MTU=1350"))
    })?;
    println!("the path MTU is known {took:?} later");
    // Large packets pass in the other direction, and probe replies are small.
    ensure!(
        data_path_conditions(cluster.node(1))?.is_empty(),
        "{:?}",
        data_path_conditions(cluster.node(1))?
    );
    unblock(cluster.node(1))?;
    wait_paths_healthy(&cluster, &[1, 2], true)?;
    ensure!(
        find_condition(&node.status()?, &Reason::MtuTooLarge).is_none(),
        "MtuTooLarge did not clear"
    );
    Ok(())
}

/// Simulates a typo in one unit file. The hint must not blame a firewall.
#[test]
fn a_vxlan_port_mismatch_is_reported() -> Result {
    let cluster = Cluster::builder().node_env(3, "VXLAN_PORT", "8472").start()?;
    for (number, part, hint) in [
        (1, "n3 has 8472, this node 6784", "VXLAN_PORT=6784 there"),
        (3, "n1 has 6784, n2 has 6784, this node 8472", "VXLAN_PORT=6784 on this node"),
    ] {
        let node = cluster.node(number);
        wait_until(&format!("n{number} to report the port"), DETECTION_TIMEOUT, || {
            let found = data_path_conditions(node)?;
            ensure!(!found.is_empty(), "no DataPath condition yet");
            Ok(found.iter().all(|c| c.message.contains(part) && c.hint.contains(hint)))
        })?;
    }
    Ok(())
}

/// The opposite case: the tunnel works but the mesh does not. The node's agent and pods are alive,
/// so the pods must not lose their addresses.
#[test]
fn a_node_that_is_unreachable_only_in_the_mesh_is_not_removed() -> Result {
    let mut cluster = Cluster::builder().start()?;
    wait_paths_healthy(&cluster, &[1, 2, 3], false)?;
    let start = Instant::now();
    block(cluster.node(3), "udp dport 6783")?;
    for (here, reason) in [(1, Reason::PeerDead), (2, Reason::PeerDead), (3, Reason::NoQuorum)] {
        let is_expected = |c: &Condition| c.reason == reason && c.hint.contains("UDP 6783");
        wait_until(
            &format!("n{here} to raise {reason} and name the port"),
            DETECTION_TIMEOUT,
            || Ok(cluster.node(here).status()?.conditions.iter().any(is_expected)),
        )?;
    }
    let detection_time = start.elapsed();
    let remove = |cluster: &Cluster| cluster.node(1).request("DELETE", "/v1/peers/n3", b"");
    let response = remove(&cluster)?;
    ensure!(response.code == 409, "{} {}", response.code, response.text());
    ensure!(response.text().contains("UDP 6783"), "{}", response.text());
    // n3 in turn refuses to abandon the other nodes, which keep running without it.
    let response = cluster.node(3).request("POST", CONFIRMED_RECOVER_PATH, b"")?;
    ensure!(response.code == 409, "{} {}", response.code, response.text());
    ensure!(response.text().contains("answers through the tunnel"), "{}", response.text());

    // Once all other agents have restarted, no member gossips about n3 any more.
    let third = cluster.node(3).status()?.node.id;
    for number in [1, 2] {
        let state = cluster.node(number).spec().state_dir();
        wait_until("n3's addresses to be saved to disk", DETECTION_TIMEOUT, || {
            let read = |name: &str| std::fs::read_to_string(state.join(name));
            Ok(read("peers.json")?.contains(&third) && read("overlay.json")?.contains(&third))
        })?;
    }
    for number in [1, 2] {
        cluster.node_mut(number).kill9()?;
    }
    std::fs::remove_file(cluster.node(2).spec().state_dir().join("overlay.json"))?;
    for number in [1, 2] {
        cluster.node_mut(number).start()?;
    }
    let is_expected =
        |c: &Condition| c.reason == Reason::PeerDead && c.message.contains("node n3 does");
    for number in [1, 2] {
        cluster.node_mut(number).wait_ready(DETECTION_TIMEOUT)?;
        wait_until("n3 to be reported dead after the restart", DETECTION_TIMEOUT, || {
            Ok(cluster.node(number).status()?.conditions.iter().any(is_expected))
        })?;
    }
    for (by, why) in [(1, "UDP 6783"), (2, "no address at which to probe it")] {
        let response = cluster.node(by).request("DELETE", "/v1/peers/n3", b"")?;
        ensure!(response.code == 409, "n{by}: {} {}", response.code, response.text());
        ensure!(response.text().contains(why), "{}", response.text());
    }

    cluster.node_mut(3).kill9()?;
    cluster.node(3).cut()?;
    // Without a leader this takes several attempts, and an earlier one may have succeeded.
    wait_until("n3 to be removed now that it is down", DETECTION_TIMEOUT, || {
        let response = remove(&cluster)?;
        ensure!([200, 404].contains(&response.code), "{} {}", response.code, response.text());
        Ok(true)
    })?;
    record_fault(
        "mesh port blocked toward one node",
        &format!(
            "all nodes report the port after {}; the node cannot be removed while it is alive",
            human_duration(detection_time)
        ),
        "not repaired",
    );
    Ok(())
}
