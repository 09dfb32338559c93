//! When one link of a bond or ECMP group is dead, tunnel packets are dropped only for some source
//! ports.

use std::time::Duration;

use anyhow::{Context, ensure};
use weft_proto::api::{Health, Reason};
use weft_tests::conditions::{find_condition, wait_no_condition};
use weft_tests::pinger::Pinger;
use weft_tests::{Cluster, Node, Result, wait_until};

use crate::datapath::wait_paths_healthy;
use crate::detours::drop_between;

/// Idle nodes find a dead link by sampling, which usually takes about 10 s.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns an nft match for the tunnel packets that hash to one of `links` links.
fn dead_link_match(links: u32) -> String {
    format!("udp dport 6784 udp sport & {} == 1", links - 1)
}

fn wait_dead_link(node: &Node, peer: &str) -> Result {
    wait_until("the dead link to be reported", DETECTION_TIMEOUT, || {
        let status = node.status()?;
        let fault = find_condition(&status, &Reason::DataPath).context("no DataPath")?;
        ensure!(
            fault.message.contains("source ports") && fault.message.contains(peer),
            "{fault:?}"
        );
        Ok(status.health == Health::Degraded)
    })
    .map(drop)
}

#[test]
fn idle_nodes_without_a_relay_report_a_dead_link_and_agent_test_fails() -> Result {
    let cluster = Cluster::builder().nodes(2).env("DETOURS", "0").start()?;
    wait_paths_healthy(&cluster, &[1, 2], false)?;
    drop_between(&cluster, &[(1, 2, &dead_link_match(2))])?;
    let node = cluster.node(1);
    let output = node.netns().run(|| node.spec().command().arg("test").output())??;
    let text = String::from_utf8_lossy(&output.stdout);
    ensure!(text.contains("FAILED: packet loss of up to") && text.contains("on n1 → n2"), "{text}");
    // For n2, only the replies cross the dead link.
    wait_dead_link(node, "n2")?;
    wait_dead_link(cluster.node(2), "n1")?;
    drop_between(&cluster, &[])?;
    wait_no_condition(node, &Reason::DataPath)
}

#[test]
fn a_dead_link_in_an_uplink_is_reported_although_it_affects_the_relay_too() -> Result {
    let cluster = Cluster::builder().underlay("fd00:5e::/64").start()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    let link = dead_link_match(4);
    drop_between(&cluster, &[(1, 2, &link), (1, 3, &link)])?;
    let traffic = Pinger::start(&pods[0], pods[1].address(), Duration::from_millis(100))?;
    wait_dead_link(cluster.node(1), "this node and n")?;
    traffic.stop().map(drop)
}
