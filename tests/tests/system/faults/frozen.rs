//! Agents that are frozen for a while: the process exists, but its peers consider it dead.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use weft_tests::fault_log::{human_duration, record_fault};
use weft_tests::pinger::Pinger;
use weft_tests::stream::SteadyStream;
use weft_tests::{Cluster, Pod, Result, env, wait_until};

use crate::faults::common::{
    FAULT_WAIT_TIMEOUT, SMALL_POD_RANGE, add_pods_until_new_block, audit_all, member_state,
    wait_all_alive, wait_reachable,
};

/// Returns the number of the Raft leader, as node 1 sees it.
fn leader_number(cluster: &Cluster) -> Result<usize> {
    let mut found = None;
    wait_until("a leader", FAULT_WAIT_TIMEOUT, || {
        let leader_name =
            cluster.node(1).status()?.consensus.leader.context("there is no leader")?;
        found = cluster.nodes().iter().position(|node| node.plan.name == leader_name);
        Ok(found.is_some())
    })?;
    Ok(found.context("a leader")? + 1)
}

/// Freezes a node's agent until the other nodes have made progress without it, and for at least
/// `WEFT_FREEZE` seconds.
fn freeze_and_thaw(
    cluster: &mut Cluster,
    frozen_node: usize,
    pods: &mut Vec<Pod>,
    what: &str,
) -> Result {
    let at_least = Duration::from_secs(env::number("WEFT_FREEZE").unwrap_or(0));
    let name = cluster.node(frozen_node).plan.name.clone();
    let others: Vec<usize> = (1..=3).filter(|n| *n != frozen_node).collect();
    let here = pods.iter().find(|pod| pod.shim.netns == cluster.node(frozen_node).netns());
    let here = here.context("a pod of the node")?.clone();
    let there = pods.iter().find(|pod| pod.shim.netns == cluster.node(others[0]).netns());
    let there = there.context("a pod of another node")?.clone();
    let ping = Pinger::start(&here, there.address(), Duration::from_millis(5))?;
    let stream = SteadyStream::start(&there, &here)?;

    let start = Instant::now();
    cluster.node(frozen_node).freeze()?;
    let dead = wait_until(
        &format!("the other nodes to consider {name} dead"),
        FAULT_WAIT_TIMEOUT,
        || {
            for other in &others {
                let state = member_state(cluster.node(*other), &name)?;
                ensure!(state == "dead", "node {other} sees {name} as {state}");
            }
            Ok(true)
        },
    )?;
    // The remaining voters can still grant blocks.
    for other in &others {
        pods.extend(add_pods_until_new_block(cluster.node(*other))?);
    }
    // A fixed sleep is intended here: the length of the stall is what is tested.
    std::thread::sleep(at_least.saturating_sub(start.elapsed()));
    let stopped = start.elapsed();
    cluster.node(frozen_node).thaw()?;

    let alive = wait_all_alive(cluster)?;
    let ledger = cluster.wait_one_ledger()?;
    pods.push(cluster.node(frozen_node).add_pod()?);
    wait_reachable(cluster, pods)?;
    audit_all(cluster, pods)?;
    stream.stop().context("TCP through the node of the frozen agent")?;
    let tally = ping.stop()?;
    ensure!(tally.lost.is_empty(), "lost {:?} of {}", tally.lost, tally.sent);
    record_fault(
        &format!("agent of {what} frozen for {}", human_duration(stopped)),
        &format!(
            "0 of {} packets of its pods lost; considered dead after {}; the other nodes got new \
             blocks, no duplicate address",
            tally.sent,
            human_duration(dead)
        ),
        &format!(
            "seen as alive by all {} after it resumed, ledgers equal after {}",
            human_duration(alive),
            human_duration(ledger)
        ),
    );
    Ok(())
}

#[test]
fn a_frozen_agent_is_declared_dead_and_recovers() -> Result {
    let mut cluster = Cluster::builder().range(SMALL_POD_RANGE).start()?;
    let mut pods = cluster.add_pods(1)?;
    wait_reachable(&cluster, &pods)?;
    let leader_node = leader_number(&cluster)?;
    freeze_and_thaw(&mut cluster, leader_node % 3 + 1, &mut pods, "a follower")?;
    let leader_node = leader_number(&cluster)?;
    freeze_and_thaw(&mut cluster, leader_node, &mut pods, "the leader")
}
