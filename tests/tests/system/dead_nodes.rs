//! Status and `rmpeer` distinguish a dead agent from a dead machine, and an isolated node from the
//! surviving ones.

use anyhow::{Context, ensure};
use weft_proto::api::network::Network;
use weft_proto::api::{ClusterStatus, Health, Reason};
use weft_tests::conditions::{find_condition, wait_condition};
use weft_tests::{Cluster, Node, Result, WAIT_TIMEOUT, wait_until};

use crate::datapath::wait_paths_healthy;
use crate::detours::drop_between;

fn cluster_status(node: &Node) -> Result<ClusterStatus> {
    Ok(serde_json::from_slice(&node.request("GET", "/v1/cluster", b"")?.body)?)
}

/// Waits until `status --all` and the web UI's data on `node` report whether n3's kernel `answers`,
/// and until `status --all` shows `health` for n3.
fn wait_kernel_check(node: &Node, answers: bool, health: Health) -> Result {
    wait_until("the result of the kernel check", WAIT_TIMEOUT, || {
        let all = cluster_status(node)?;
        let n3 = all.nodes.iter().find(|it| it.name == "n3").context("no n3")?;
        ensure!((n3.kernel_answers, n3.health) == (Some(answers), health), "{n3:?}");
        let ui: Network = serde_json::from_slice(&node.request("GET", "/v1/network", b"")?.body)?;
        Ok(ui.nodes.iter().any(|it| it.name == "n3" && it.kernel_answers == Some(answers)))
    })
    .map(drop)
}

/// Waits until `rmpeer n3` on `node` returns this HTTP status and text.
fn wait_rmpeer(node: &Node, query: &str, code: u16, text: &str) -> Result {
    wait_until(&format!("rmpeer to return {text:?}"), WAIT_TIMEOUT, || {
        let response = node.request("DELETE", &format!("/v1/peers/n3{query}"), b"")?;
        assert!(code == 200 || response.code != 200, "n3 was removed");
        ensure!(response.code == code && response.text().contains(text), "{}", response.text());
        Ok(true)
    })
    .map(drop)
}

#[test]
fn rmpeer_spares_the_pods_of_a_dead_agent_and_removes_a_dead_machine() -> Result {
    let mut cluster = Cluster::builder().start()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    wait_paths_healthy(&cluster, &[1, 2, 3], false)?;
    cluster.node_mut(3).kill9()?;
    let node = cluster.node(1);
    wait_kernel_check(node, true, Health::Degraded)?;
    wait_rmpeer(node, "", 409, "its kernel answers")?;
    pods[0].wait_ping(pods[2].address(), WAIT_TIMEOUT)?;

    let dead = wait_condition(node, &Reason::PeerDead)?;
    ensure!(dead.message.contains("Only the agent") && !dead.hint.contains("rmpeer"), "{dead:?}");
    let all = cluster_status(node)?;
    let n1 = all.nodes.iter().find(|it| it.name == "n1").context("no n1")?;
    ensure!(n1.health == Health::Degraded, "`status --all` differs from `status`: {n1:?}");

    cluster.node(3).cut()?;
    wait_kernel_check(node, false, Health::Broken)?;
    let status = node.status()?;
    let dead = find_condition(&status, &Reason::PeerDead).context("no PeerDead")?;
    ensure!(status.health == Health::Degraded && dead.hint.contains("rmpeer n3"), "{dead:?}");
    wait_rmpeer(node, "", 200, "addresses")
}

#[test]
fn rmpeer_spares_the_pods_of_a_frozen_agent_over_ipv6_unless_forced() -> Result {
    let cluster = Cluster::builder().underlay("fd00:5e::/64").range("fd00:10::/48").start()?;
    cluster.assert_reachable(&cluster.add_pods(1)?)?;
    wait_paths_healthy(&cluster, &[1, 2, 3], false)?;
    cluster.node(3).freeze()?;
    wait_rmpeer(cluster.node(1), "", 409, "its kernel answers")?;
    cluster.wait_leader(&[1, 2])?;
    wait_rmpeer(cluster.node(1), "?force=true", 200, "addresses")?;
    cluster.node(3).thaw()
}

#[test]
fn the_only_survivor_is_not_broken_and_rmpeer_changes_nothing_without_quorum() -> Result {
    let mut cluster = Cluster::builder().start()?;
    wait_paths_healthy(&cluster, &[1, 2, 3], false)?;
    wait_until("three voters", WAIT_TIMEOUT, || {
        Ok(cluster.node(1).status()?.consensus.voters.len() == 3)
    })?;
    for number in [2, 3] {
        cluster.node(number).cut()?;
        cluster.node_mut(number).kill9()?;
    }
    let node = cluster.node(1);
    wait_kernel_check(node, false, Health::Degraded)?;
    wait_condition(node, &Reason::NoQuorum)?;
    ensure!(node.status()?.health == Health::Degraded);
    wait_rmpeer(node, "", 503, "Nothing was changed")
}

#[test]
fn a_node_whose_tunnel_is_blocked_is_broken_but_stays_ready() -> Result {
    let cluster = Cluster::builder().start()?;
    wait_paths_healthy(&cluster, &[1, 2, 3], false)?;
    // The first cut causes a detour, which the second cut breaks.
    let tunnel = "udp dport 6784";
    drop_between(&cluster, &[(1, 3, tunnel)])?;
    wait_until("the blocked direction to be reported", WAIT_TIMEOUT, || {
        let condition =
            find_condition(&cluster.node(1).status()?, &Reason::Detour).context("no detour")?;
        Ok(condition.message.contains("Only the direction from n1 to n3"))
    })?;
    let other_end = find_condition(&cluster.node(3).status()?, &Reason::Detour);
    ensure!(other_end.is_none_or(|condition| !condition.message.contains("Only the direction")));

    drop_between(&cluster, &[(1, 3, tunnel), (2, 3, tunnel)])?;
    wait_until("only n3 to be broken", WAIT_TIMEOUT, || {
        let all = cluster_status(cluster.node(1))?;
        let health: Vec<_> = all.nodes.iter().map(|it| (it.name.as_str(), it.health)).collect();
        let expected = [("n3", Health::Broken), ("n1", Health::Degraded), ("n2", Health::Degraded)];
        ensure!(health == expected, "{all:?}");
        let mut conditions = all.nodes.iter().flat_map(|it| &it.conditions);
        ensure!(conditions.all(|it| it.reason != Reason::Detour), "{all:?}");
        Ok(true)
    })?;
    for path in ["/healthz", "/readyz", "/status"] {
        ensure!(cluster.node(3).request("GET", path, b"")?.code == 200, "{path}");
    }
    Ok(())
}
