//! Growing the pod CIDR while pods exchange traffic.

use std::time::Duration;

use anyhow::{Context, ensure};
use weft_lab::http::Response;
use weft_proto::api::Reason;
use weft_tests::apiserver::objects;
use weft_tests::conditions::{wait_condition, wait_no_condition};
use weft_tests::pinger::Pinger;
use weft_tests::{Cluster, Result, wait_until};

fn grow(cluster: &Cluster, by: usize, range: &str) -> Result<Response> {
    let body = format!("{{\"range\":\"{range}\"}}");
    cluster.node(by).request("POST", "/v1/ranges", body.as_bytes())
}

/// The address on the `weft` bridge gets a new prefix length, which affects every route that uses
/// it as the source. No packet may be lost meanwhile, within a node or between nodes.
#[test]
fn a_range_that_grows_loses_no_packet() -> Result {
    let cluster = Cluster::builder().range("10.32.0.0/22").start()?;
    let pods = cluster.add_pods_on(&[1, 1, 2])?;
    cluster.assert_reachable(&pods)?;
    let pings = [(0, 1), (0, 2), (2, 0)]
        .map(|(from, to)| Pinger::start(&pods[from], pods[to].address(), Duration::from_millis(1)));
    for (node, range) in [(1, "10.32.0.0/21"), (2, "10.32.0.0/20"), (3, "10.32.0.0/19")] {
        let response = grow(&cluster, node, range)?;
        ensure!(response.code == 204, "{response:?}");
        let (_, length) = range.split_once('/').context("a prefix length")?;
        wait_until(&format!("{range} in all kernels"), Duration::from_secs(30), || {
            for node in cluster.nodes() {
                let text = node.exec(&["ip", "-o", "-4", "addr", "show", "dev", "weft"])?;
                ensure!(text.contains(&format!("/{length} ")), "{}: {text}", node.plan.name);
                ensure!(text.lines().count() == 1, "{}: {text}", node.plan.name);
            }
            Ok(true)
        })?;
    }
    for ping in pings {
        let tally = ping?.stop()?;
        println!("{} echoes, {} lost", tally.sent, tally.lost.len());
        ensure!(tally.lost.is_empty(), "lost: {:?}", tally.lost);
    }
    cluster.assert_reachable(&pods).map(drop)
}

/// The manifest still has the original `IPALLOC_RANGE`, and cannot list both ranges.
#[test]
fn a_new_node_joins_with_the_bootstrap_range() -> Result {
    let mut cluster = Cluster::builder().nodes(4).peers(3).stopped().start()?;
    for number in 1..=3 {
        cluster.node_mut(number).start()?;
    }
    cluster.wait_ready()?;
    let response = grow(&cluster, 2, "10.64.0.0/16")?;
    ensure!(response.code == 204, "{response:?}");
    wait_until("both ranges on all nodes", Duration::from_secs(30), || {
        let both = |node: &weft_tests::Node| Ok(node.status()?.ipam.ranges.len() == 2);
        cluster.nodes()[..3]
            .iter()
            .map(both)
            .try_fold(true, |all, one: Result<bool>| Ok(all && one?))
    })?;
    cluster.node_mut(4).start()?;
    cluster.wait_ready()?;
    let pods = cluster.add_pods_on(&[1, 4])?;
    cluster.assert_reachable(&pods).map(drop)
}

/// An operator widens the range in the manifest and expects more addresses.
#[test]
fn changing_ipalloc_range_has_no_effect_on_members() -> Result {
    let mut cluster = Cluster::builder().nodes(3).range("10.32.0.0/16").start()?;
    let node = cluster.node_mut(2);
    node.spec_mut().env.push(("IPALLOC_RANGE".to_owned(), "10.32.0.0/15".to_owned()));
    node.restart()?;
    let condition = wait_condition(node, &Reason::RangeIgnored)?;
    ensure!(condition.hint.contains("IPALLOC_RANGE=10.32.0.0/16"), "{condition:?}");
    cluster.wait_ready()?;
    let conditions = cluster.node(2).status()?.conditions;
    let reasons: Vec<_> = conditions.into_iter().map(|c| c.reason).collect();
    ensure!(reasons == [Reason::RangeIgnored], "{reasons:?}");
    let pods = cluster.add_pods_on(&[1, 2])?;
    cluster.assert_reachable(&pods)?;
    // Following the hint clears the condition.
    ensure!(condition.hint.contains("agent grow"), "{condition:?}");
    let response = grow(&cluster, 1, "10.32.0.0/15")?;
    ensure!(response.code == 204, "{response:?}");
    wait_no_condition(cluster.node(2), &Reason::RangeIgnored)
}

/// Node 1 has no route to any of the conflicting addresses.
#[test]
fn a_range_that_overlaps_services_or_nodes_is_rejected() -> Result {
    const API_SERVICE_IP: &str = "10.43.0.1";
    const SERVICE_CIDR: &str = "10.44.0.0/16";
    const REMOTE_NODE_IP: &str = "192.168.77.2";
    let mut cluster = Cluster::builder()
        .nodes(2)
        .kubernetes()
        .range("10.42.0.0/16")
        .node_env(1, "KUBERNETES_SERVICE_HOST", API_SERVICE_IP)
        .node_env(2, "NODE_IP", REMOTE_NODE_IP)
        .stopped()
        .start()?;
    cluster.api()?.put(&objects::service_cidr(&[SERVICE_CIDR]))?;
    cluster.node(2).netns().ip(&format!("addr add {REMOTE_NODE_IP}/32 dev eth0\n"))?;
    for number in 1..=2 {
        cluster.node_mut(number).start()?;
        cluster.wait_ready()?;
    }
    for (range, used) in [
        ("10.42.0.0/15", API_SERVICE_IP),
        ("10.44.128.0/17", SERVICE_CIDR),
        ("192.168.0.0/16", REMOTE_NODE_IP),
    ] {
        let response = grow(&cluster, 1, range)?;
        let report = String::from_utf8_lossy(&response.body);
        ensure!(
            response.code == 409 && report.contains(range) && report.contains(used),
            "{response:?}"
        );
    }
    ensure!(cluster.node(1).status()?.ipam.ranges.len() == 1);

    // Node 2 is unaware of the conflict and accepts the range, as an older release would. Node 1
    // then reports the overlap.
    let response = grow(&cluster, 2, "10.42.0.0/15")?;
    ensure!(response.code == 204, "{response:?}");
    let report = wait_condition(cluster.node(1), &Reason::ServiceOverlap)?;
    ensure!(
        report.message.contains("10.42.0.0/15") && report.message.contains(API_SERVICE_IP),
        "{report:?}"
    );
    Ok(())
}
