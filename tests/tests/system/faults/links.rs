//! Faulty links: random packet loss, loss in one direction, and loss of large packets.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use weft_proto::api::Reason;
use weft_tests::conditions::find_condition;
use weft_tests::fault_log::{human_duration, record_fault};
use weft_tests::pinger::Pinger;
use weft_tests::{Cluster, Node, Pod, Result, env, stream, wait_until};

use crate::faults::common::{
    FAULT_WAIT_TIMEOUT, SMALL_POD_RANGE, add_pods_until_new_block, audit_all, wait_all_alive,
    wait_condition, wait_conditions_cleared, wait_reachable,
};

/// Replaces the nftables rules on the underlay bridge between the nodes.
fn set_underlay_rules(cluster: &Cluster, rules: &[String]) -> Result {
    let mut script = "add table bridge faults\nflush table bridge faults\n\
                      add chain bridge faults f { type filter hook forward priority 0; }\n"
        .to_owned();
    for rule in rules {
        script += &format!("add rule bridge faults f {rule}\n");
    }
    let file = cluster.directory().join("faults.nft");
    std::fs::write(&file, script)?;
    let file = file.to_str().context("a path")?;
    cluster.underlay().exec(&["nft", "-f", file]).map(drop)
}

/// Returns how often any node has declared another one dead.
fn death_count(cluster: &Cluster) -> Result<u64> {
    let count_on = |node: &Node| -> Result<u64> {
        Ok(node.status()?.mesh.counters.get("member_dead").copied().unwrap_or(0))
    };
    cluster.nodes().iter().map(count_on).sum()
}

fn run_with_loss(cluster: &mut Cluster, pods: &mut Vec<Pod>, percent: u32) -> Result {
    let before = death_count(cluster)?;
    set_underlay_rules(cluster, &[format!("numgen random mod 100 < {percent} counter drop")])?;
    let ping = Pinger::start(&pods[0], pods[1].address(), Duration::from_millis(10))?;
    let start = Instant::now();
    // Every node must be able to get a consensus decision.
    for node in cluster.nodes() {
        pods.extend(add_pods_until_new_block(node)?);
    }
    let allocation_time = start.elapsed();
    // This is a measurement over a fixed window, not a wait: it counts the nodes that are declared
    // dead meanwhile.
    let window = Duration::from_secs(env::number("WEFT_LOSS").unwrap_or(20));
    while start.elapsed() < window {
        for node in cluster.nodes() {
            node.add_pod()?.detach()?;
        }
    }
    let ledger = cluster.wait_one_ledger()?;
    let tally = ping.stop()?;
    let dead = death_count(cluster)? - before;
    let reasons: Vec<_> = cluster
        .nodes()
        .iter()
        .flat_map(|node| node.status().map_or_default(|s| s.conditions))
        .map(|condition| condition.reason.to_string())
        .collect();
    set_underlay_rules(cluster, &[])?;
    let alive = wait_all_alive(cluster)?;
    cluster.wait_one_ledger()?;
    wait_reachable(cluster, pods)?;
    audit_all(cluster, pods)?;
    ensure!(percent > 10 || dead == 0, "{dead} false deaths at {percent}% loss");
    record_fault(
        &format!("{percent}% random packet loss between nodes"),
        &format!(
            "3 new blocks in {} ({} of {} pings lost), {dead} false deaths in {}, no duplicate \
             address; status at the end: {reasons:?}",
            human_duration(allocation_time),
            tally.lost.len(),
            tally.sent,
            human_duration(window)
        ),
        &format!(
            "ledger equal after {}, all alive {} after the end",
            human_duration(ledger),
            human_duration(alive)
        ),
    );
    Ok(())
}

#[test]
fn random_packet_loss_is_tolerated() -> Result {
    let mut cluster = Cluster::builder().range(SMALL_POD_RANGE).start()?;
    let mut pods = cluster.add_pods(1)?;
    wait_reachable(&cluster, &pods)?;
    run_with_loss(&mut cluster, &mut pods, 10)?;
    run_with_loss(&mut cluster, &mut pods, 30)
}

#[test]
fn an_asymmetric_partition_is_reported_and_tolerated() -> Result {
    let mut cluster = Cluster::builder().range(SMALL_POD_RANGE).start()?;
    let mut pods = cluster.add_pods(1)?;
    wait_reachable(&cluster, &pods)?;
    // Drop everything from node 1 to node 2, and nothing else.
    set_underlay_rules(&cluster, &["iifname n1 oifname n2 counter drop".to_owned()])?;
    let start = Instant::now();
    wait_until("node 1 or 2 to report the partition", FAULT_WAIT_TIMEOUT, || {
        for (node, other) in [(1, "n2"), (2, "n1")] {
            for reason in [&Reason::Detour, &Reason::DataPath, &Reason::PeerDead] {
                let condition_found = find_condition(&cluster.node(node).status()?, reason);
                if condition_found.is_some_and(|c| c.message.contains(other)) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    })?;
    let time_to_report = start.elapsed();
    wait_reachable(&cluster, &pods)?;
    // All three still get new blocks.
    for number in 1..=3 {
        pods.extend(add_pods_until_new_block(cluster.node(number))?);
    }
    let last = pods.last().context("pods")?;
    for from in [&pods[0], &pods[1]] {
        from.wait_ping(last.address(), FAULT_WAIT_TIMEOUT)?;
    }
    set_underlay_rules(&cluster, &[])?;
    let start = Instant::now();
    wait_reachable(&cluster, &pods)?;
    let reached = start.elapsed();
    wait_all_alive(&cluster)?;
    wait_conditions_cleared(cluster.node(1), &[Reason::DataPath, Reason::PeerDead])?;
    wait_conditions_cleared(cluster.node(2), &[Reason::DataPath, Reason::PeerDead])?;
    let time_to_healthy = start.elapsed();
    cluster.wait_one_ledger()?;
    audit_all(&cluster, &pods)?;
    record_fault(
        "asymmetric partition: no packet from node 1 reaches node 2",
        &format!(
            "status reports it after {}; all nodes got new blocks, no duplicate address",
            human_duration(time_to_report)
        ),
        &format!(
            "pods reached {} after the repair, status clean {}",
            human_duration(reached),
            human_duration(time_to_healthy)
        ),
    );
    Ok(())
}

#[test]
fn a_lower_underlay_mtu_is_detected() -> Result {
    const FULL_PACKET_LEN: usize = 1450;
    let cluster = Cluster::builder().nodes(2).start()?;
    let mut pods = cluster.add_pods(1)?;
    wait_reachable(&cluster, &pods)?;
    let passes_unfragmented = |pods: &[Pod]| -> Result<bool> {
        Ok(matches!(pods[0].ping_df(pods[1].address(), FULL_PACKET_LEN)?, Ok(true)))
    };
    ensure!(
        passes_unfragmented(&pods)?,
        "a packet of {FULL_PACKET_LEN} bytes must pass at the start"
    );

    // Lower the MTU of the nodes' uplinks.
    for number in [1, 2] {
        cluster.node(number).exec(&["ip", "link", "set", "eth0", "mtu", "1400"])?;
    }
    let time_to_adapt = wait_until("the status to report the new MTU", FAULT_WAIT_TIMEOUT, || {
        let data = cluster.node(1).status()?.dataplane;
        Ok(data.mtu == 1350 && data.mtu_source.contains("1400"))
    })?;
    pods[0].wait_ping(pods[1].address(), FAULT_WAIT_TIMEOUT)?;
    // Existing pods adapt through path MTU discovery.
    let bits = stream::bulk(&pods[0], &pods[1], 2 << 20)?;
    pods.push(cluster.node(1).add_pod()?);
    ensure!(pods[2].mtu()? == 1350, "a new pod has MTU {}", pods[2].mtu()?);
    record_fault(
        "MTU of the uplinks lowered to 1400 at runtime",
        &format!(
            "status reports 1350 and its source after {}; new pods get it; running pods' TCP \
             adapts ({:.0} Mbit/s)",
            human_duration(time_to_adapt),
            bits / 1e6
        ),
        "nothing to repair",
    );
    for number in [1, 2] {
        cluster.node(number).exec(&["ip", "link", "set", "eth0", "mtu", "1500"])?;
    }
    wait_until("the old MTU again", FAULT_WAIT_TIMEOUT, || {
        // The kernel caches a discovered path MTU for ten minutes.
        for netns in [pods[0].netns(), cluster.node(1).netns()] {
            netns.exec(&["ip", "route", "flush", "cache"])?;
        }
        ensure!(
            passes_unfragmented(&pods)?,
            "{:?}",
            pods[0].ping_df(pods[1].address(), FULL_PACKET_LEN)?
        );
        Ok(cluster.node(1).status()?.dataplane.mtu == FULL_PACKET_LEN as u32)
    })?;

    // Lower the MTU inside the underlay, where no node can see it.
    for port in ["n1", "n2"] {
        cluster.underlay().ip(&format!("link set {port} mtu 1400\n"))?;
    }
    let start = Instant::now();
    wait_condition(cluster.node(1), &Reason::DataPath, &["n2"])?;
    let time_to_report = start.elapsed();
    pods[0].wait_ping(pods[1].address(), FAULT_WAIT_TIMEOUT)?;
    for port in ["n1", "n2"] {
        cluster.underlay().ip(&format!("link set {port} mtu 1500\n"))?;
    }
    let recovery_time = wait_conditions_cleared(cluster.node(1), &[Reason::DataPath])?;
    ensure!(
        passes_unfragmented(&pods)?,
        "a packet of {FULL_PACKET_LEN} bytes must pass at the end"
    );
    record_fault(
        "MTU lowered inside the underlay, where no node sees it",
        &format!(
            "small packets pass; `DataPath` reports the large ones after {}",
            human_duration(time_to_report)
        ),
        &format!("clean {} after the repair", human_duration(recovery_time)),
    );
    audit_all(&cluster, &pods)
}
