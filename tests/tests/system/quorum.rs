//! Voters die, nodes are cut off: what still works, and that it all comes back.

use std::time::Duration;

use anyhow::{bail, ensure};
use weft_proto::api::Reason;
use weft_tests::captured_log::{record_fault, took};
use weft_tests::conditions::{wait_condition, wait_no_condition};
use weft_tests::{Cluster, PATIENCE, Result, wait_until};

use crate::faults::common::{TOO_MANY, until_new_block};

#[test]
fn a_minority_of_voters_grants_no_block_and_says_so() -> Result {
    // A small range has small blocks: they run out quickly.
    let mut cluster = Cluster::builder().range("10.32.0.0/23").start()?;
    let mut pods = cluster.add_pods(1)?;
    cluster.wait_one_ledger()?;

    cluster.node_mut(3).kill9()?;
    pods.extend(until_new_block(cluster.node(1))?);
    println!("one of three voters dead: a new block after {} pods", pods.len());

    cluster.node_mut(2).kill9()?;
    wait_until("node 1 to see that it has no quorum", Duration::from_secs(30), || {
        Ok(!cluster.node(1).status()?.consensus.quorum)
    })?;
    let mut owned = 0;
    let refusal = loop {
        ensure!(owned < TOO_MANY, "{owned} pods without quorum, and still no end");
        match cluster.node(1).add_pod() {
            Ok(pod) => {
                pods.push(pod);
                owned += 1;
            }
            Err(error) => break error.to_string(),
        }
    };
    println!("two of three voters dead: {owned} more pods from owned blocks, then: {refusal}");
    ensure!(owned > 0, "pods still start from owned blocks");
    ensure!(refusal.contains("code 11"), "a runtime must try again: {refusal}");
    let reason = refusal.to_lowercase();
    ensure!(
        ["quorum", "majority", "voter"].iter().any(|word| reason.contains(word)),
        "the refusal says what it waits for: {refusal}"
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
    let ends = [pods[0].clone(), pods[1].clone(), pods[2].clone(), pods[pods.len() - 1].clone()];
    cluster.assert_reachable(&ends).map(drop)
}

#[test]
fn a_node_that_was_cut_off_has_one_ledger_with_the_others_again() -> Result {
    let mut cluster = Cluster::builder().start()?;
    let mut pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    cluster.node(3).cut()?;
    wait_until("node 1 to miss node 3", Duration::from_secs(30), || {
        let status = cluster.node(1).status()?;
        Ok(status.mesh.members.iter().any(|m| m.name == "n3" && m.state != "alive"))
    })?;
    let cause = wait_condition(cluster.node(3), &Reason::NoUnderlay)?;
    ensure!(cause.message.starts_with("eth0 has no carrier"), "{}", cause.message);
    ensure!(cause.health == weft_proto::api::Health::Broken, "{cause:?}");
    ensure!(cluster.node(3).request("GET", "/status", b"")?.code == 200, "its pod stays ready");
    // The others decide something, which node 3 has to learn afterwards.
    let answer = cluster.node(1).request("POST", "/v1/ranges", br#"{"range":"10.64.0.0/16"}"#)?;
    ensure!(answer.code == 204, "{answer:?}");
    // Both sides go on, from what they own.
    for node in [1, 3, 2, 3, 1, 3] {
        pods.push(cluster.node(node).add_pod()?);
    }
    cluster.assert_unique(&pods)?;
    pods[0].wait_ping(pods[3].address(), PATIENCE)?;

    cluster.node(3).heal()?;
    let ledger = cluster.wait_one_ledger()?;
    let reached = cluster.assert_reachable(&pods)?;
    wait_no_condition(cluster.node(3), &Reason::NoUnderlay)?;
    record_fault(
        "a node cut off, then connected again",
        "pods start on both sides, from blocks owned there",
        &format!(
            "one ledger {} after the repair, all pods reached {}",
            took(ledger),
            took(reached)
        ),
    );
    wait_until("all members alive for all", Duration::from_secs(60), || {
        for node in cluster.nodes() {
            let status = node.status()?;
            if let Some(member) = status.mesh.members.iter().find(|m| m.state != "alive") {
                bail!("{} thinks {} is {}", status.node.name, member.name, member.state);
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
    // Its data path needs no agent; new pods elsewhere do not need it either.
    pods[0].wait_ping(pods[1].address(), PATIENCE)?;
    let more = cluster.node(1).add_pod()?;
    more.wait_ping(pods[2].address(), PATIENCE)?;
    cluster.node(2).thaw()?;
    let late = cluster.node(2).add_pod()?;
    late.wait_ping(more.address(), PATIENCE).map(drop)
}

#[test]
fn a_node_that_could_not_leave_keeps_its_pods_addresses() -> Result {
    let mut cluster = Cluster::builder().start()?;
    cluster.wait_one_ledger()?;
    for other in [2, 3] {
        cluster.node_mut(other).kill9()?;
    }
    let answer = cluster.node(1).request("DELETE", "/peer", b"")?;
    let text = answer.text();
    ensure!(answer.code == 503 && text.contains("not finished"), "{} {text}", answer.code);
    // The command may be in its log, and be decided once there is a majority.
    cluster.node_mut(1).start()?;
    wait_until("node 1 to say why it waits", Duration::from_secs(30), || {
        let reasons = cluster.node(1).agent()?.readiness()?.reasons;
        ensure!(reasons.iter().any(|reason| reason.contains("DELETE /peer")), "{reasons:?}");
        Ok(true)
    })?;
    let refusal = cluster.node(1).add_pod().map(drop);
    ensure!(refusal.is_err(), "a pod has an address that may be gone");
    for other in [2, 3] {
        cluster.node_mut(other).start()?;
    }
    let ready = cluster.wait_ready()?;
    record_fault(
        "`DELETE /peer` without a majority, then a restart",
        "no pod gets an address of blocks that may be gone",
        &format!("ready {} after the other voters had started", took(ready)),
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
