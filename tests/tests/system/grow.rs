//! The range grows while pods talk.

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

/// The bridge's address gets another prefix, and with it every route its source: no packet
/// is lost meanwhile, within a node or between nodes.
#[test]
fn a_range_that_grows_loses_no_packet() -> Result {
    let cluster = Cluster::builder().range("10.32.0.0/22").start()?;
    let pods = cluster.add_pods_on(&[1, 1, 2])?;
    cluster.assert_reachable(&pods)?;
    let pings = [(0, 1), (0, 2), (2, 0)]
        .map(|(from, to)| Pinger::start(&pods[from], pods[to].address(), Duration::from_millis(1)));
    for (node, range) in [(1, "10.32.0.0/21"), (2, "10.32.0.0/20"), (3, "10.32.0.0/19")] {
        let answer = grow(&cluster, node, range)?;
        ensure!(answer.code == 204, "{answer:?}");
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

/// The manifest says what it said, and cannot say both ranges.
#[test]
fn a_new_node_joins_with_the_range_of_the_founding() -> Result {
    let mut cluster = Cluster::builder().nodes(4).peers(3).stopped().start()?;
    for number in 1..=3 {
        cluster.node_mut(number).start()?;
    }
    cluster.wait_ready()?;
    let answer = grow(&cluster, 2, "10.64.0.0/16")?;
    ensure!(answer.code == 204, "{answer:?}");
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

/// Somebody changes the manifest and expects more addresses of it.
#[test]
fn another_range_than_that_of_the_founding_has_no_effect_on_members() -> Result {
    let mut cluster = Cluster::builder().nodes(3).range("10.32.0.0/16").start()?;
    let node = cluster.node_mut(2);
    node.spec_mut().env.push(("IPALLOC_RANGE".to_owned(), "10.32.0.0/15".to_owned()));
    node.restart()?;
    let said = wait_condition(node, &Reason::RangeIgnored)?;
    ensure!(said.hint.contains("IPALLOC_RANGE=10.32.0.0/16"), "{said:?}");
    cluster.wait_ready()?;
    let conditions = cluster.node(2).status()?.conditions;
    let reasons: Vec<_> = conditions.into_iter().map(|c| c.reason).collect();
    ensure!(reasons == [Reason::RangeIgnored], "{reasons:?}");
    let pods = cluster.add_pods_on(&[1, 2])?;
    cluster.assert_reachable(&pods)?;
    // The advice works.
    ensure!(said.hint.contains("agent grow"), "{said:?}");
    let answer = grow(&cluster, 1, "10.32.0.0/15")?;
    ensure!(answer.code == 204, "{answer:?}");
    wait_no_condition(cluster.node(2), &Reason::RangeIgnored)
}

/// Node 1 has no route of its own to any of them.
#[test]
fn a_range_that_others_use_is_refused() -> Result {
    const SERVICE: &str = "10.43.0.1";
    const SERVICES: &str = "10.44.0.0/16";
    const FAR: &str = "192.168.77.2";
    let mut cluster = Cluster::builder()
        .nodes(2)
        .kubernetes()
        .range("10.42.0.0/16")
        .node_env(1, "KUBERNETES_SERVICE_HOST", SERVICE)
        .node_env(2, "NODE_IP", FAR)
        .stopped()
        .start()?;
    cluster.api()?.put(&objects::service_cidr(&[SERVICES]))?;
    cluster.node(2).netns().ip(&format!("addr add {FAR}/32 dev eth0\n"))?;
    for number in 1..=2 {
        cluster.node_mut(number).start()?;
        cluster.wait_ready()?;
    }
    for (range, used) in
        [("10.42.0.0/15", SERVICE), ("10.44.128.0/17", SERVICES), ("192.168.0.0/16", FAR)]
    {
        let answer = grow(&cluster, 1, range)?;
        let said = String::from_utf8_lossy(&answer.body);
        ensure!(answer.code == 409 && said.contains(range) && said.contains(used), "{answer:?}");
    }
    ensure!(cluster.node(1).status()?.ipam.ranges.len() == 1);

    // Node 2 does not know better, as one of an earlier version: then node 1 tells of it.
    let answer = grow(&cluster, 2, "10.42.0.0/15")?;
    ensure!(answer.code == 204, "{answer:?}");
    let said = wait_condition(cluster.node(1), &Reason::ServiceOverlap)?;
    ensure!(said.message.contains("10.42.0.0/15") && said.message.contains(SERVICE), "{said:?}");
    Ok(())
}
