//! Dead voters and partitioned nodes: what keeps working, and that everything recovers.

use std::time::Duration;

use anyhow::{bail, ensure};
use weft_proto::api::Reason;
use weft_tests::conditions::{wait_condition, wait_no_condition};
use weft_tests::fault_log::{human_duration, record_fault};
use weft_tests::{Cluster, Result, WAIT_TIMEOUT, wait_until};

use crate::faults::common::{MAX_FILLER_PODS, add_pods_until_new_block};

#[test]
fn a_minority_of_voters_grants_no_block_and_reports_why() -> Result {
    // A small range has small blocks, which run out quickly.
    let mut cluster = Cluster::builder().range("10.32.0.0/23").start()?;
    let mut pods = cluster.add_pods(1)?;
    cluster.wait_one_ledger()?;

    cluster.node_mut(3).kill9()?;
    pods.extend(add_pods_until_new_block(cluster.node(1))?);
    println!("one of three voters dead: a new block after {} pods", pods.len());

    cluster.node_mut(2).kill9()?;
    wait_until("node 1 to see that it has no quorum", Duration::from_secs(30), || {
        Ok(!cluster.node(1).status()?.consensus.quorum)
    })?;
    let mut owned = 0;
    let rejection = loop {
        ensure!(
            owned < MAX_FILLER_PODS,
            "{owned} pods were added without quorum, and ADD still succeeds"
        );
        match cluster.node(1).add_pod() {
            Ok(pod) => {
                pods.push(pod);
                owned += 1;
            }
            Err(error) => break error.to_string(),
        }
    };
    println!("two of three voters dead: {owned} more pods from owned blocks, then: {rejection}");
    ensure!(owned > 0, "pods must still start from owned blocks");
    ensure!(
        rejection.contains("code 11"),
        "expected code 11, so that the runtime retries: {rejection}"
    );
    let reason = rejection.to_lowercase();
    ensure!(
        ["quorum", "majority", "voter"].iter().any(|word| reason.contains(word)),
        "the error must name the missing quorum: {rejection}"
    );

    cluster.node_mut(2).restart()?;
    let mut added = None;
    wait_until("a new block after the majority is back", Duration::from_secs(30), || {
        added = Some(cluster.node(1).add_pod()?);
        Ok(true)
    })?;
    pods.extend(added);
    cluster.node_mut(3).restart()?;
    cluster.wait_one_ledger()?;
    cluster.assert_unique(&pods)?;
    let sample = [pods[0].clone(), pods[1].clone(), pods[2].clone(), pods[pods.len() - 1].clone()];
    cluster.assert_reachable(&sample).map(drop)
}

#[test]
fn a_partitioned_node_catches_up_with_the_ledger() -> Result {
    let mut cluster = Cluster::builder().start()?;
    let mut pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    cluster.node(3).cut()?;
    wait_until("node 1 to see node 3 as not alive", Duration::from_secs(30), || {
        let status = cluster.node(1).status()?;
        Ok(status.mesh.members.iter().any(|m| m.name == "n3" && m.state != "alive"))
    })?;
    let cause = wait_condition(cluster.node(3), &Reason::NoUnderlay)?;
    ensure!(cause.message.starts_with("eth0 has no carrier"), "{}", cause.message);
    ensure!(cause.health == weft_proto::api::Health::Broken, "{cause:?}");
    ensure!(
        cluster.node(3).request("GET", "/status", b"")?.code == 200,
        "the agent's pod must stay ready"
    );
    cluster.wait_leader(&[1, 2])?;
    // The majority commits an entry that node 3 must replicate later.
    let response = cluster.node(1).request("POST", "/v1/ranges", br#"{"range":"10.64.0.0/16"}"#)?;
    ensure!(response.code == 204, "{response:?}");
    // Both sides keep starting pods from the blocks that they own.
    for node in [1, 3, 2, 3, 1, 3] {
        pods.push(cluster.node(node).add_pod()?);
    }
    cluster.assert_unique(&pods)?;
    pods[0].wait_ping(pods[3].address(), WAIT_TIMEOUT)?;

    cluster.node(3).heal()?;
    let ledger = cluster.wait_one_ledger()?;
    let reached = cluster.assert_reachable(&pods)?;
    wait_no_condition(cluster.node(3), &Reason::NoUnderlay)?;
    record_fault(
        "a node partitioned, then reconnected",
        "pods start on both sides, from blocks owned there",
        &format!(
            "ledgers converged {} after the repair, all pods reachable after {}",
            human_duration(ledger),
            human_duration(reached)
        ),
    );
    wait_until("every node to see all members alive", Duration::from_secs(60), || {
        for node in cluster.nodes() {
            let status = node.status()?;
            if let Some(member) = status.mesh.members.iter().find(|m| m.state != "alive") {
                bail!("{} sees {} as {}", status.node.name, member.name, member.state);
            }
        }
        Ok(true)
    })?;
    cluster.add_pods(1).map(drop)
}

#[test]
fn a_frozen_agent_does_not_stop_the_others() -> Result {
    let cluster = Cluster::builder().start()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    cluster.node(2).freeze()?;
    // The frozen node's data path needs no agent, and neither do new pods on other nodes.
    pods[0].wait_ping(pods[1].address(), WAIT_TIMEOUT)?;
    let more = cluster.node(1).add_pod()?;
    more.wait_ping(pods[2].address(), WAIT_TIMEOUT)?;
    cluster.node(2).thaw()?;
    let late = cluster.node(2).add_pod()?;
    late.wait_ping(more.address(), WAIT_TIMEOUT).map(drop)
}

#[test]
fn a_node_with_an_unfinished_leave_leases_no_address_until_quorum_returns() -> Result {
    let mut cluster = Cluster::builder().start()?;
    cluster.wait_one_ledger()?;
    for other in [2, 3] {
        cluster.node_mut(other).kill9()?;
    }
    let response = cluster.node(1).request("DELETE", "/peer", b"")?;
    let text = response.text();
    ensure!(response.code == 503 && text.contains("not finished"), "{} {text}", response.code);
    // The command may be in the node's Raft log, and may be committed once there is a majority.
    cluster.node_mut(1).start()?;
    wait_until("node 1 to report why it is not ready", Duration::from_secs(30), || {
        let reasons = cluster.node(1).agent()?.readiness()?.reasons;
        ensure!(reasons.iter().any(|reason| reason.contains("DELETE /peer")), "{reasons:?}");
        Ok(true)
    })?;
    let rejection = cluster.node(1).add_pod().map(drop);
    ensure!(rejection.is_err(), "a pod got an address from a block that the node may lose");
    for other in [2, 3] {
        cluster.node_mut(other).start()?;
    }
    let ready = cluster.wait_ready()?;
    record_fault(
        "`DELETE /peer` without a majority, then a restart",
        "no pod gets an address from blocks that the node may lose",
        &format!("ready {} after the other voters had started", human_duration(ready)),
    );
    let pods = cluster.add_pods(2)?;
    cluster.wait_one_ledger()?;
    let blocks = cluster.node(1).status()?.ipam.blocks;
    for pod in pods.iter().filter(|pod| pod.shim.netns == cluster.node(1).netns()) {
        let own = blocks.iter().any(|block| block.contains(&pod.address()));
        ensure!(own, "{} is not in {blocks:?}", pod.address());
    }
    cluster.assert_unique(&pods)?;
    cluster.assert_reachable(&pods).map(drop)
}
