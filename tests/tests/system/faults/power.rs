//! Simultaneous failures: of all agents, of a whole node, and of all nodes.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use ipnet::IpNet;
use weft_lab::netns::Netns;
use weft_tests::apiserver::objects;
use weft_tests::fault_log::{human_duration, record_fault};
use weft_tests::pinger::Pinger;
use weft_tests::policy_lab::PolicyLab;
use weft_tests::{Cluster, Node, Pod, Result, WAIT_TIMEOUT, audit};

use crate::faults::common::{audit_all, wait_all_alive, wait_reachable};

#[test]
fn all_agents_killed_at_once() -> Result {
    let mut cluster = Cluster::builder().start()?;
    let mut pods = cluster.add_pods(2)?;
    wait_reachable(&cluster, &pods)?;
    let ping = Pinger::start(&pods[0], pods[5].address(), Duration::from_millis(5))?;
    for number in 1..=3 {
        cluster.node_mut(number).kill9()?;
    }
    // Delete a pod while no agent is running.
    pods.remove(1).detach()?;
    let start = Instant::now();
    for number in 1..=3 {
        cluster.node_mut(number).start()?;
    }
    cluster.wait_ready()?;
    let ready = start.elapsed();
    cluster.wait_one_ledger()?;
    pods.extend(cluster.add_pods(1)?);
    let added = start.elapsed();
    wait_all_alive(&cluster)?;
    audit_all(&cluster, &pods)?;
    wait_reachable(&cluster, &pods)?;
    let tally = ping.stop()?;
    ensure!(tally.lost.is_empty(), "lost {:?} of {}", tally.lost, tally.sent);
    record_fault(
        "all agents killed at once, a pod deleted meanwhile",
        &format!("0 of {} packets lost, leases unchanged, no duplicate address", tally.sent),
        &format!(
            "all ready {} after the start, pods added after {}",
            human_duration(ready),
            human_duration(added)
        ),
    );
    Ok(())
}

/// Simulates a power failure: the kernel's state, `/run` and all pods of the node are lost.
fn power_cut(cluster: &mut Cluster, number: usize, pods: &[Pod]) -> Result {
    let host = cluster.node(number).netns();
    let here = pods.iter().filter(|pod| pod.shim.netns == host);
    cluster.power_cut(number, &here.map(Pod::netns).collect::<Vec<_>>())
}

/// Fails unless `node` still owns all of `blocks`. It may own more.
fn assert_owns_blocks(node: &Node, blocks: &[IpNet]) -> Result {
    let now = node.status()?.ipam.blocks;
    let all = blocks.iter().all(|block| now.contains(block));
    ensure!(all, "{} had {blocks:?}, and has {now:?}", node.plan.name);
    Ok(())
}

/// Other nodes associate the old addresses with the old pods until the API server reports the new
/// ones.
#[test]
fn pods_get_previously_unused_addresses_after_a_reboot() -> Result {
    let mut lab = PolicyLab::start(|b| b)?;
    lab.api.put(&objects::namespace("x", &[]))?;
    let mut before = Vec::new();
    for name in ["a", "b", "c"] {
        let uid = lab.bind("x", name, 1, &[])?;
        let pod = lab.attach("x", name, 1, &uid)?;
        lab.mark_running("x", name, &pod)?;
        before.push(pod);
    }
    lab.converge()?;
    lab.cluster.node_mut(1).terminate()?;
    power_cut(&mut lab.cluster, 1, &[])?;
    before.iter().try_for_each(|pod| Netns::named(&pod.plan.netns).delete())?;
    lab.cluster.node_mut(1).restart()?;
    for name in ["d", "e", "f"] {
        let new = lab.attach("x", name, 1, name)?;
        let known = before.iter().find(|pod| pod.address == new.address);
        ensure!(known.is_none(), "{new:?} has the address of {known:?}");
    }
    Ok(())
}

#[test]
fn rebooted_nodes_keep_their_blocks_and_drop_their_leases() -> Result {
    let mut cluster = Cluster::builder().start()?;
    let mut pods = cluster.add_pods(3)?;
    wait_reachable(&cluster, &pods)?;
    let blocks: Vec<_> =
        cluster.nodes().iter().map(|n| Ok(n.status()?.ipam.blocks)).collect::<Result<_>>()?;
    let netns_of = |cluster: &Cluster, number: usize| cluster.node(number).netns();

    power_cut(&mut cluster, 1, &pods)?;
    let gone: Vec<Pod> =
        pods.extract_if(.., |pod| pod.shim.netns == netns_of(&cluster, 1)).collect();
    let ready = cluster.node_mut(1).restart()?;
    let node = cluster.node(1);
    audit::wait_exactly(node, &[])?;
    assert_owns_blocks(node, &blocks[0])?;
    let new = node.add_pod()?;
    let start = Instant::now();
    for other in &pods {
        other.wait_ping(new.address(), WAIT_TIMEOUT)?;
        new.wait_ping(other.address(), WAIT_TIMEOUT)?;
    }
    let time_to_reach = start.elapsed();
    pods.push(new);
    // The runtime cleans up the sandboxes that it recorded before the reboot.
    for pod in &gone {
        pod.shim.pod("DEL", &pod.plan)?.ok("a late DEL")?;
    }
    audit_all(&cluster, &pods)?;
    record_fault(
        "a node reboots: kernel, /run and pods gone",
        "no old lease remains, the node keeps its blocks, late DELs succeed",
        &format!(
            "ready after {}, new pods reached by all after {}",
            human_duration(ready),
            human_duration(time_to_reach)
        ),
    );

    for number in 1..=3 {
        power_cut(&mut cluster, number, &pods)?;
    }
    pods.clear();
    let start = Instant::now();
    for number in 1..=3 {
        cluster.node_mut(number).start()?;
    }
    cluster.wait_ready()?;
    let ready = start.elapsed();
    cluster.wait_one_ledger()?;
    for (node, blocks) in cluster.nodes().iter().zip(&blocks) {
        assert_owns_blocks(node, blocks)?;
    }
    pods.extend(cluster.add_pods(2)?);
    wait_reachable(&cluster, &pods)?;
    audit_all(&cluster, &pods)?;
    let last = pods.last().context("pods")?;
    ensure!(last.mtu()? > 0, "the pod must have its interface");
    record_fault(
        "all nodes lose power at once",
        "cluster, blocks and identities unchanged, no stale lease, no duplicate address",
        &format!("all ready {} after the start", human_duration(ready)),
    );
    Ok(())
}
