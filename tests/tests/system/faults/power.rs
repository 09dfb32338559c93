//! Everything at once: all agents, a whole node, all nodes.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use ipnet::IpNet;
use weft_lab::netns::Netns;
use weft_tests::apiserver::objects;
use weft_tests::captured_log::{record_fault, took};
use weft_tests::pinger::Pinger;
use weft_tests::policy_lab::PolicyLab;
use weft_tests::{Cluster, Node, PATIENCE, Pod, Result, audit};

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
    // A pod goes while nobody is there to hear of it.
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
        &format!("0 of {} packets lost, leases as before, no address twice", tally.sent),
        &format!("all ready {} after the start, pods added after {}", took(ready), took(added)),
    );
    Ok(())
}

/// A power cut and what follows: the kernel's state, `/run` and all pods are gone.
fn power_cut(cluster: &mut Cluster, number: usize, pods: &[Pod]) -> Result {
    let host = cluster.node(number).netns();
    let here = pods.iter().filter(|pod| pod.shim.netns == host);
    cluster.power_cut(number, &here.map(Pod::netns).collect::<Vec<_>>())
}

/// What it owned it still owns; there may be more by now.
fn kept(node: &Node, blocks: &[IpNet]) -> Result {
    let now = node.status()?.ipam.blocks;
    let all = blocks.iter().all(|block| now.contains(block));
    ensure!(all, "{} had {blocks:?}, and has {now:?}", node.plan.name);
    Ok(())
}

/// Other nodes know the pods of before by their addresses, until the API server tells of new ones.
#[test]
fn after_a_reboot_pods_get_addresses_that_nobody_had() -> Result {
    let mut lab = PolicyLab::start(|b| b)?;
    lab.api.put(&objects::namespace("x", &[]))?;
    let mut before = Vec::new();
    for name in ["a", "b", "c"] {
        let uid = lab.bind("x", name, 1, &[])?;
        let pod = lab.attach("x", name, 1, &uid)?;
        lab.running("x", name, &pod)?;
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
fn nodes_that_reboot() -> Result {
    let mut cluster = Cluster::builder().start()?;
    let mut pods = cluster.add_pods(3)?;
    wait_reachable(&cluster, &pods)?;
    let blocks: Vec<_> =
        cluster.nodes().iter().map(|n| Ok(n.status()?.ipam.blocks)).collect::<Result<_>>()?;
    let of = |cluster: &Cluster, number: usize| cluster.node(number).netns();

    power_cut(&mut cluster, 1, &pods)?;
    let gone: Vec<Pod> = pods.extract_if(.., |pod| pod.shim.netns == of(&cluster, 1)).collect();
    let ready = cluster.node_mut(1).restart()?;
    let node = cluster.node(1);
    audit::wait_exactly(node, &[])?;
    kept(node, &blocks[0])?;
    let new = node.add_pod()?;
    let start = Instant::now();
    for other in &pods {
        other.wait_ping(new.address(), PATIENCE)?;
        new.wait_ping(other.address(), PATIENCE)?;
    }
    let back = start.elapsed();
    pods.push(new);
    // The runtime tidies up what it remembers from before.
    for pod in &gone {
        pod.shim.pod("DEL", &pod.plan)?.ok("a late DEL")?;
    }
    audit_all(&cluster, &pods)?;
    record_fault(
        "a node reboots: kernel, /run and pods gone",
        "no lease of before is left, its blocks are, late DELs succeed",
        &format!("ready after {}, new pods reached by all after {}", took(ready), took(back)),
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
        kept(node, blocks)?;
    }
    pods.extend(cluster.add_pods(2)?);
    wait_reachable(&cluster, &pods)?;
    audit_all(&cluster, &pods)?;
    let last = pods.last().context("pods")?;
    ensure!(last.mtu()? > 0, "a whole pod");
    record_fault(
        "all nodes lose power at once",
        "cluster, blocks and identities as before, no stale lease, no address twice",
        &format!("all ready {} after the start", took(ready)),
    );
    Ok(())
}
