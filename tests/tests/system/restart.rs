//! The data path does not need the agent: traffic outlives its death.

use std::time::{Duration, Instant};

use anyhow::{Context, Result as AnyResult, ensure};
use weft_proto::api::{LeaseInfo, Reason};
use weft_tests::captured_log::{record_fault, took};
use weft_tests::conditions::{SOON, wait_condition};
use weft_tests::pinger::Pinger;
use weft_tests::stream::Steady;
use weft_tests::{Cluster, Node, PATIENCE, Pod, Result, wait_until};

fn state(node: &Node) -> AnyResult<(Vec<LeaseInfo>, Vec<ipnet::IpNet>)> {
    let mut leases: Vec<LeaseInfo> = node.request("GET", "/v1/attachments", b"")?.json()?;
    leases.sort_by(|a, b| a.key.cmp(&b.key));
    let mut blocks = node.status()?.ipam.blocks;
    blocks.sort();
    Ok((leases, blocks))
}

#[test]
fn traffic_and_leases_survive_kill_9_and_sigterm() -> Result {
    let mut cluster = Cluster::builder().start()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    cluster.wait_one_ledger()?;
    let before = state(cluster.node(1))?;
    ensure!(!before.0.is_empty() && !before.1.is_empty(), "there is something to keep");

    let ping = Pinger::start(&pods[0], pods[1].address(), Duration::from_millis(1))?;
    let stream = Steady::start(&pods[0], &pods[1])?;
    wait_until("a flowing stream", PATIENCE, || Ok(stream.echoed() > 100))?;

    cluster.node_mut(1).kill9()?;
    let echoed = stream.echoed();
    wait_until("traffic without an agent", PATIENCE, || Ok(stream.echoed() > echoed + 200))?;
    let took = cluster.node_mut(1).restart()?;
    println!("ready {took:?} after the restart");
    ensure!(state(cluster.node(1))? == before, "leases and blocks are the same after kill -9");

    cluster.node_mut(1).terminate()?;
    cluster.node_mut(1).restart()?;
    ensure!(state(cluster.node(1))? == before, "leases and blocks are the same after SIGTERM");
    let echoed = stream.echoed();
    wait_until("traffic after it all", PATIENCE, || Ok(stream.echoed() > echoed + 200))?;

    let words = stream.stop()?;
    let tally = ping.stop()?;
    println!(
        "{} echo requests, {} lost; {words} words echoed by TCP",
        tally.sent,
        tally.lost.len()
    );
    ensure!(tally.lost.is_empty(), "lost of {}: {:?}", tally.sent, tally.lost);
    Ok(())
}

/// Whoever is called at night asks first since when.
#[test]
fn a_restart_makes_no_condition_younger() -> Result {
    let mut cluster = Cluster::builder().start()?;
    cluster.node_mut(3).kill9()?;
    let before = wait_condition(cluster.node(1), &Reason::PeerDead)?.since_s.context("no time")?;
    let seen = Instant::now();
    let kept = cluster.node(1).spec().run_dir().join("conditions.json");
    wait_until("it to be written down", PATIENCE, || {
        Ok(std::fs::read_to_string(&kept)?.contains("PeerDead"))
    })?;
    cluster.node_mut(1).restart()?;
    let after = wait_condition(cluster.node(1), &Reason::PeerDead)?.since_s.context("no time")?;
    let least = before + seen.elapsed().as_secs();
    println!("for {before} s, then, after the restart, for {after} s");
    // Each of the times is cut to whole seconds.
    ensure!(after + 3 >= least, "for {before} s, then for {after} s instead of {least} s");
    Ok(())
}

#[test]
fn a_lost_lease_store_is_rebuilt_from_the_kernel() -> Result {
    let mut cluster = Cluster::builder().nodes(1).start()?;
    let pods = cluster.add_pods(3)?;
    let mut before = state(cluster.node(1))?.0;
    cluster.node_mut(1).kill9()?;
    std::fs::remove_file(cluster.node(1).spec().run_dir().join("leases.json"))?;
    cluster.node_mut(1).restart()?;
    let mut after = state(cluster.node(1))?.0;
    for lease in before.iter_mut().chain(&mut after) {
        // The alias carries neither the time nor the network's name.
        lease.since_ms = 0;
        lease.network = None;
    }
    before.retain(|lease| !lease.host_ifname.is_empty());
    after.retain(|lease| !lease.host_ifname.is_empty());
    ensure!(before == after, "before {before:?}, after {after:?}");
    let more = cluster.add_pods(3)?;
    cluster.assert_unique(&[pods, more].concat())
}

#[test]
fn a_living_node_that_was_removed_comes_back_with_its_pods() -> Result {
    let cluster = Cluster::builder().start()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    let name = cluster.node(1).status()?.node.name;
    let path = format!("/v1/peers/{name}?force=true");
    let start = Instant::now();
    let answer = cluster.node(2).request("DELETE", &path, b"")?;
    ensure!(answer.code == 200, "{answer:?}");
    // Who removed it must hear of it again, and route to what it claimed back.
    cluster.node(2).wait_log(&["joined again"], SOON)?;
    wait_until("the blocks claimed back", SOON, || {
        Ok(cluster.node(1).status()?.ipam.blocks.iter().any(|b| b.contains(&pods[0].address())))
    })?;
    for pod in &pods[1..] {
        pods[0].wait_ping(pod.address(), SOON)?;
        pod.wait_ping(pods[0].address(), SOON)?;
    }
    record_fault(
        "a living node removed with `rmpeer` (forced)",
        "it joins again, and gets its blocks back",
        &format!("its pods reached {} after the removal", took(start.elapsed())),
    );
    Ok(())
}

/// By its own ledger it has blocks that others got meanwhile.
#[test]
fn who_was_removed_while_it_was_off_gives_out_nothing_of_others() -> Result {
    let mut cluster = Cluster::builder().range("10.32.0.0/27").env("QUARANTINE", "1s").start()?;
    cluster.node(3).add_pod()?.detach()?.ok("DEL")?;
    let former = cluster.node(3).status()?.ipam.blocks;
    cluster.node_mut(3).terminate()?;
    let name = cluster.node(3).plan.name.clone();
    let answer = cluster.node(1).request("DELETE", &format!("/v1/peers/{name}?force=true"), b"")?;
    ensure!(answer.code == 200, "{answer:?}");
    let mut pods: Vec<Pod> = Vec::new();
    wait_until("others to get what it had", SOON, || {
        // Refused while the last free addresses rest.
        pods.extend(cluster.node(1 + pods.len() % 2).add_pod());
        Ok(pods.iter().any(|pod| former.iter().any(|block| block.contains(&pod.address()))))
    })?;
    cluster.node_mut(3).start()?;
    // Where no address is left it has none, which is as well.
    match cluster.node(3).add_pod() {
        Ok(pod) => pods.push(pod),
        Err(why) => ensure!(why.to_string().contains("code 11"), "not for later: {why:#}"),
    }
    cluster.assert_unique(&pods)
}

/// In the steps of SECURITY.md; who restarts afterwards knows only the new key.
#[test]
fn the_cluster_key_is_changed_in_its_file_while_agents_run() -> Result {
    let mut cluster = Cluster::builder().stopped().start()?;
    let file = cluster.directory().join("key");
    let (old, new) = ("the key that all had before", "the key that all have now");
    std::fs::write(&file, old)?;
    for number in 1..=3 {
        let node = cluster.node_mut(number);
        let path = file.display().to_string();
        node.spec_mut().env.push(("PASSWORD".to_owned(), String::new()));
        node.spec_mut().env.push(("PASSWORD_FILE".to_owned(), path));
        node.start()?;
    }
    cluster.wait_ready()?;
    let steps = [format!("{old}\n{new}\n"), format!("{new}\n{old}\n"), format!("{new}\n")];
    for (step, keys) in steps.iter().enumerate() {
        // At once, as nobody reads half a file then.
        let next = file.with_extension("next");
        std::fs::write(&next, keys)?;
        std::fs::rename(&next, &file)?;
        for node in cluster.nodes() {
            wait_until(&format!("step {step} on {}", node.plan.name), SOON, || {
                Ok(node.log().matches("the cluster key has changed").count() > step)
            })?;
        }
    }
    cluster.node_mut(3).restart()?;
    wait_until("connections to both others", SOON, || {
        let connections = cluster.node(3).status()?.mesh.connections;
        Ok(connections.iter().filter(|c| c.state == "established").count() == 2)
    })
    .map(drop)
}
