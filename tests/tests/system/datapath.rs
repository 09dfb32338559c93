//! The mesh is fine and the tunnel is not: probes through the overlay name it.

use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use weft_proto::api::{Condition, Health, Reason};
use weft_tests::captured_log::{record_fault, took};
use weft_tests::conditions::found;
use weft_tests::{Cluster, Node, Result, wait_until};

use crate::recover::CONSENT;

/// A round of probes, the losses that make a verdict, and a busy machine.
const NOTICED: Duration = Duration::from_secs(40);
/// Ten turns of a peer, and a busy machine.
const SEARCHED: Duration = Duration::from_secs(60);

fn data_path(node: &Node) -> Result<Vec<Condition>> {
    let mut conditions = node.status()?.conditions;
    conditions.retain(|c| c.reason == Reason::DataPath);
    Ok(conditions)
}

/// All overlay paths of these nodes are known to work; unless they were broken
/// before, nobody was blamed meanwhile.
pub(crate) fn wait_well(cluster: &Cluster, nodes: &[usize], healing: bool) -> Result<Duration> {
    wait_until("probes of all peers to come back", NOTICED, || {
        for number in nodes {
            let status = cluster.node(*number).status()?;
            let blamed = status.conditions.iter().find(|c| c.reason == Reason::DataPath);
            assert!(blamed.is_none_or(|_| healing), "blamed while it starts: {blamed:?}");
            for member in status.mesh.members.iter().filter(|m| m.state == "alive") {
                if member.overlay_ok != Some(true) || member.overlay_rtt_us.is_none() {
                    bail!("n{number} thinks of {}: {:?}", member.name, member.overlay_ok);
                }
            }
            ensure!(status.mesh.members.len() == cluster.nodes().len() - 1, "too few members");
        }
        Ok(true)
    })
}

/// Packets that match are dropped on their way into the node.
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
fn without_detours_a_blocked_tunnel_is_named_on_both_sides() -> Result {
    let mut cluster = Cluster::builder().env("DETOURS", "0").start()?;
    let pods = cluster.add_pods(1)?;
    let began = Instant::now();
    wait_well(&cluster, &[1, 2, 3], false)?;
    println!("all paths known to work {:?} after readiness", began.elapsed());

    let two = cluster.node(2).plan.address;
    let start = Instant::now();
    block(cluster.node(1), &format!("ip saddr {two} udp dport 6784"))?;
    for (here, there) in [(1, "n2"), (2, "n1")] {
        let node = cluster.node(here);
        wait_until(&format!("n{here} to name {there}"), NOTICED, || {
            let found = data_path(node)?;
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
        ensure!(node.agent()?.readiness()?.ready, "readiness of n{here} suffered");
    }
    let named = start.elapsed();
    ensure!(data_path(cluster.node(3))?.is_empty(), "n3 sees nothing wrong");
    let metrics = cluster.node(1).request("GET", "/metrics", b"")?.text().clone();
    ensure!(metrics.contains("weft_overlay_probe_peers{state=\"lost\"} 1"), "{metrics}");

    unblock(cluster.node(1))?;
    let start = Instant::now();
    for number in [1, 2] {
        wait_until("the end of the condition", NOTICED, || {
            Ok(data_path(cluster.node(number))?.is_empty())
        })?;
    }
    let well = start.elapsed();
    cluster.assert_reachable(&pods)?;
    record_fault(
        "the port of the tunnel blocked between two nodes, without detours",
        &format!("both say so after {}", took(named)),
        &format!("well {} after the port was open", took(well)),
    );

    // A peer that is gone is a dead peer, not a broken path.
    cluster.node_mut(3).kill9()?;
    wait_until("n1 to miss n3", NOTICED, || {
        let status = cluster.node(1).status()?;
        assert!(
            status.conditions.iter().all(|c| c.reason != Reason::DataPath),
            "blamed instead of dead: {:?}",
            status.conditions
        );
        Ok(status.conditions.iter().any(|c| c.reason == Reason::PeerDead))
    })
    .map(drop)
}

#[test]
fn a_path_that_swallows_large_packets_is_named() -> Result {
    let cluster = Cluster::builder().nodes(2).start()?;
    wait_well(&cluster, &[1, 2], false)?;
    let two = cluster.node(2).plan.address;
    block(cluster.node(1), &format!("ip saddr {two} udp dport 6784 meta length > 1400"))?;
    let node = cluster.node(2);
    let took = wait_until("n2 to name n1", NOTICED, || {
        let found = data_path(node)?;
        Ok(found.iter().any(|c| {
            c.message.contains("large") && c.message.contains("n1") && c.hint.contains("MTU")
        }))
    })?;
    println!("after {took:?}: {}", data_path(node)?[0].message);
    // What is dropped is 50 bytes longer than what the pods have sent.
    let took = wait_until("the size that gets through", SEARCHED, || {
        let said =
            found(&node.status()?, &Reason::MtuTooLarge).context("nothing said of it yet")?;
        ensure!(data_path(node)?.iter().all(|c| c.hint.contains("MTU=1350")));
        Ok(said.message.contains("n1 carries 1350") && said.hint.contains("MTU=1350"))
    })?;
    println!("its size is known {took:?} later");
    // The other way they pass, and answers are small.
    ensure!(data_path(cluster.node(1))?.is_empty(), "{:?}", data_path(cluster.node(1))?);
    unblock(cluster.node(1))?;
    wait_well(&cluster, &[1, 2], true)?;
    ensure!(found(&node.status()?, &Reason::MtuTooLarge).is_none(), "it is over");
    Ok(())
}

/// As after a typing error in one unit file. No firewall is to blame.
#[test]
fn a_node_with_another_port_for_the_tunnel_is_named() -> Result {
    let cluster = Cluster::builder().node_env(3, "VXLAN_PORT", "8472").start()?;
    for (number, part, hint) in [
        (1, "n3 has 8472, this node 6784", "VXLAN_PORT=6784 there"),
        (3, "n1 has 6784, n2 has 6784, this node 8472", "VXLAN_PORT=6784 on this node"),
    ] {
        let node = cluster.node(number);
        wait_until(&format!("n{number} to name the port"), NOTICED, || {
            let found = data_path(node)?;
            ensure!(!found.is_empty(), "nothing said");
            Ok(found.iter().all(|c| c.message.contains(part) && c.hint.contains(hint)))
        })?;
    }
    Ok(())
}

/// The other way round: its pods and its agent live, and must not lose their addresses.
#[test]
fn a_node_that_only_the_mesh_misses_is_not_removed() -> Result {
    let mut cluster = Cluster::builder().start()?;
    wait_well(&cluster, &[1, 2, 3], false)?;
    let start = Instant::now();
    block(cluster.node(3), "udp dport 6783")?;
    for (here, reason) in [(1, Reason::PeerDead), (2, Reason::PeerDead), (3, Reason::NoQuorum)] {
        let named = |c: &Condition| c.reason == reason && c.hint.contains("UDP 6783");
        wait_until(&format!("n{here} to say {reason}, and the port"), NOTICED, || {
            Ok(cluster.node(here).status()?.conditions.iter().any(named))
        })?;
    }
    let noticed = start.elapsed();
    let remove = |cluster: &Cluster| cluster.node(1).request("DELETE", "/v1/peers/n3", b"");
    let answer = remove(&cluster)?;
    ensure!(answer.code == 409, "{} {}", answer.code, answer.text());
    ensure!(answer.text().contains("UDP 6783"), "{}", answer.text());
    // Nor does it give the others up, which go on without it.
    let answer = cluster.node(3).request("POST", CONSENT, b"")?;
    ensure!(answer.code == 409, "{} {}", answer.code, answer.text());
    ensure!(answer.text().contains("answers through the tunnel"), "{}", answer.text());

    // After a start of all others nobody tells of it any more.
    let third = cluster.node(3).status()?.node.id;
    for number in [1, 2] {
        let state = cluster.node(number).spec().state_dir();
        wait_until("its addresses on the disk", NOTICED, || {
            let book = |name: &str| std::fs::read_to_string(state.join(name));
            Ok(book("peers.json")?.contains(&third) && book("overlay.json")?.contains(&third))
        })?;
    }
    for number in [1, 2] {
        cluster.node_mut(number).kill9()?;
    }
    std::fs::remove_file(cluster.node(2).spec().state_dir().join("overlay.json"))?;
    for number in [1, 2] {
        cluster.node_mut(number).start()?;
    }
    let named = |c: &Condition| c.reason == Reason::PeerDead && c.message.contains("node n3 does");
    for number in [1, 2] {
        cluster.node_mut(number).wait_ready(NOTICED)?;
        wait_until("n3 to be missed all the same", NOTICED, || {
            Ok(cluster.node(number).status()?.conditions.iter().any(named))
        })?;
    }
    for (by, why) in [(1, "UDP 6783"), (2, "nobody here knows where")] {
        let answer = cluster.node(by).request("DELETE", "/v1/peers/n3", b"")?;
        ensure!(answer.code == 409, "n{by}: {} {}", answer.code, answer.text());
        ensure!(answer.text().contains(why), "{}", answer.text());
    }

    cluster.node_mut(3).kill9()?;
    cluster.node(3).cut()?;
    // Without a leader it takes more than one try, and the first may have done it.
    wait_until("it to be removed, now that it is gone", NOTICED, || {
        let answer = remove(&cluster)?;
        ensure!([200, 404].contains(&answer.code), "{} {}", answer.code, answer.text());
        Ok(true)
    })?;
    record_fault(
        "the port of the mesh blocked towards one node",
        &format!(
            "all name the port after {}; nobody removes the node while it lives",
            took(noticed)
        ),
        "not repaired",
    );
    Ok(())
}
