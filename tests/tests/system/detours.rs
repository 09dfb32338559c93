//! When the tunnel between two nodes fails, packets take a detour through a third node.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use weft_proto::api::{Health, Reason};
use weft_proto::names::{RELAY_VNI, VXLAN};
use weft_tests::conditions::find_condition;
use weft_tests::fault_log::{human_duration, record_fault};
use weft_tests::pinger::Pinger;
use weft_tests::{Cluster, Node, Pod, Result, WAIT_TIMEOUT, stream, wait_until};

use crate::datapath::wait_paths_healthy;

const PING_INTERVAL: Duration = Duration::from_millis(10);
/// Documented limit for returning to the direct path after the tunnel has recovered.
const FAILBACK_TIMEOUT: Duration = Duration::from_secs(60);

/// Drops packets on the underlay bridge. Each cut is a source node, a destination node and an nft
/// match. Replaces all earlier cuts.
pub(crate) fn drop_between(cluster: &Cluster, cuts: &[(usize, usize, &str)]) -> Result {
    let rule = |(from, to, matches): &(usize, usize, &str)| {
        format!("iifname n{from} oifname n{to} {matches} drop;")
    };
    let rules: String = cuts.iter().map(rule).collect();
    let table = format!(
        "table bridge cuts; delete table bridge cuts; \
         table bridge cuts {{ chain between {{ type filter hook forward priority 0; {rules} }}; }}"
    );
    cluster.underlay().exec(&["nft", &table]).map(drop)
}

/// Returns the number of the node that relays from `from` to `to`, if there is a detour.
fn current_relay(cluster: &Cluster, from: usize, to: usize) -> Result<Option<usize>> {
    let members = cluster.node(from).status()?.mesh.members;
    let member = members.into_iter().find(|m| m.name == format!("n{to}")).context("no member")?;
    member.via.map(|name| Ok(name[1..].parse()?)).transpose()
}

pub(crate) fn wait_detour(cluster: &Cluster, from: usize, to: usize) -> Result<usize> {
    let mut relay = None;
    wait_until(&format!("a detour from n{from} to n{to}"), WAIT_TIMEOUT, || {
        relay = current_relay(cluster, from, to)?;
        Ok(relay.is_some())
    })?;
    relay.context("no relay")
}

fn start_pingers(pods: &[Pod], pairs: &[(usize, usize)]) -> Result<Vec<Pinger>> {
    let start = |(from, to): &(usize, usize)| {
        Pinger::start(&pods[from - 1], pods[to - 1].address(), PING_INTERVAL)
    };
    pairs.iter().map(start).collect()
}

fn assert_nothing_lost(pingers: Vec<Pinger>) -> Result {
    for pinger in pingers {
        let stats = pinger.stop()?;
        ensure!(stats.lost.is_empty(), "{stats:?}");
    }
    Ok(())
}

fn wait_full_size_ping(from: &Pod, to: IpAddr) -> Result<Duration> {
    let mtu = from.mtu()?;
    wait_until("a reply to an MTU-sized ping", WAIT_TIMEOUT, || Ok(from.ping_df(to, mtu)??))
}

#[test]
fn five_nodes_detour_around_blocked_low_mtu_and_lossy_tunnels_and_fail_back() -> Result {
    let cluster = Cluster::builder().nodes(5).start()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    wait_paths_healthy(&cluster, &[1, 2, 3, 4, 5], false)?;
    let pairs = [(1, 2), (3, 4), (1, 5)];
    let during = start_pingers(&pods, &pairs)?;
    let start = Instant::now();
    drop_between(
        &cluster,
        &[
            (1, 2, "udp dport 6784"),
            (3, 4, "meta length > 1300"),
            (5, 1, "udp dport 6784 numgen random mod 10 < 3"),
        ],
    )?;
    wait_detour(&cluster, 3, 4)?;
    let low_mtu = start.elapsed();
    for (from, to) in [(1, 2), (2, 1), (5, 1), (1, 5)] {
        wait_detour(&cluster, from, to)?;
    }
    let lossy = start.elapsed();
    wait_full_size_ping(&pods[2], pods[3].address())?;
    let mut gaps = Vec::new();
    for pinger in during {
        gaps.push(PING_INTERVAL * pinger.stop()?.longest_gap() as u32);
    }

    let stable = start_pingers(&pods, &pairs)?;
    stream::bulk(&pods[0], &pods[1], 8 << 20)?;
    stream::bulk(&pods[2], &pods[3], 8 << 20)?;
    wait_until("a Detour condition with health Ok", WAIT_TIMEOUT, || {
        let status = cluster.node(2).status()?;
        let condition = find_condition(&status, &Reason::Detour).context("no Detour condition")?;
        ensure!(
            condition.message.contains("n2 → n1 via n") && condition.hint.contains("UDP 6784"),
            "{condition:?}"
        );
        Ok(status.health == Health::Ok)
    })?;
    let metrics = cluster.node(2).request("GET", "/metrics", b"")?.text().clone();
    ensure!(metrics.contains("\nweft_overlay_detours 1\n"), "{metrics}");

    drop_between(&cluster, &[])?;
    let failback = wait_until("all nodes to return to the direct path", FAILBACK_TIMEOUT, || {
        let detours = cluster.nodes().iter().map(|node| Ok(node.status()?.overlay.peers_detoured));
        Ok(detours.sum::<Result<usize>>()? == 0)
    })?;
    assert_nothing_lost(stable)?;
    record_fault(
        "three tunnels among five nodes: port blocked, MTU too small, 30% packet loss",
        &format!(
            "detours: blocked port, outage of {}; small MTU, after {}; packet loss, after {}",
            human_duration(gaps[0]),
            human_duration(low_mtu),
            human_duration(lossy)
        ),
        &format!("direct path again after {}, no packet lost", human_duration(failback)),
    );
    Ok(())
}

#[test]
fn agents_without_a_direct_path_communicate_over_the_detour() -> Result {
    let cluster = Cluster::builder().start()?;
    wait_paths_healthy(&cluster, &[1, 2, 3], false)?;
    // There is no pod traffic, so the periodic probes of all tunnels must detect the fault.
    drop_between(&cluster, &[(1, 2, ""), (2, 1, "")])?;
    ensure!((wait_detour(&cluster, 1, 2)?, wait_detour(&cluster, 2, 1)?) == (3, 3));
    for number in [1, 2] {
        wait_until("all nodes to respond to a status query", WAIT_TIMEOUT, || {
            let response = cluster.node(number).request("GET", "/v1/cluster", b"")?;
            let all: weft_proto::api::ClusterStatus = serde_json::from_str(&response.text())?;
            ensure!(
                all.nodes.iter().all(|node| node.answers && node.health == Health::Ok),
                "{all:?}"
            );
            Ok(all.nodes.len() == 3)
        })?;
    }
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods).map(drop)
}

#[test]
fn a_detour_survives_restarts_and_the_loss_of_its_relay() -> Result {
    let mut cluster = Cluster::builder().nodes(4).env("FAST_PATH", "auto").start()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    wait_paths_healthy(&cluster, &[1, 2, 3, 4], false)?;
    drop_between(&cluster, &[(1, 2, ""), (2, 1, "")])?;
    pods[0].wait_ping(pods[1].address(), WAIT_TIMEOUT)?;
    stream::bulk(&pods[0], &pods[1], 8 << 20)?;
    let relay = wait_detour(&cluster, 1, 2)?;
    let file = cluster.node(1).spec().state_dir().join("detours.json");
    wait_until("the detour to be saved to disk", WAIT_TIMEOUT, || Ok(file.exists()))?;

    let pings = start_pingers(&pods, &[(1, 2)])?;
    cluster.node_mut(1).restart()?;
    cluster.node_mut(relay).restart()?;
    wait_paths_healthy(&cluster, &[1], true)?;
    assert_nothing_lost(pings)?;

    let relay = wait_detour(&cluster, 1, 2)?;
    let pings = start_pingers(&pods, &[(1, 2)])?;
    cluster.node(relay).cut()?;
    wait_until("the other relay", WAIT_TIMEOUT, || {
        Ok(current_relay(&cluster, 1, 2)? == Some(7 - relay))
    })?;
    pods[0].wait_ping(pods[1].address(), WAIT_TIMEOUT)?;
    println!(
        "outage after the loss of the relay: {:?}",
        pings
            .into_iter()
            .map(|p| p.stop().map(|s| PING_INTERVAL * s.longest_gap() as u32))
            .collect::<Result<Vec<_>>>()?
    );
    Ok(())
}

#[test]
fn detours_carry_both_families_over_ipv6() -> Result {
    let cluster =
        Cluster::builder().underlay("fd00:5e::/64").range("fd00:10::/48,10.32.0.0/12").start()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    drop_between(&cluster, &[(1, 2, "udp dport 6784")])?;
    cluster.assert_reachable(&pods)?;
    ensure!(current_relay(&cluster, 1, 2)? == Some(3));
    for address in pods[1].result.addresses() {
        wait_full_size_ping(&pods[0], address.addr())?;
    }
    Ok(())
}

/// Freezes the agents and installs routes that no agent would create.
#[test]
fn no_packet_is_relayed_twice_or_to_a_pod_of_the_relay() -> Result {
    let cluster = Cluster::builder().nodes(4).node_env(4, "DETOURS", "0").start()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    cluster.nodes().iter().try_for_each(Node::freeze)?;
    let route = |at: usize, to: &Pod, relay: usize| {
        let relay = cluster.node(relay).plan.address;
        cluster.node(at).netns().ip(&format!(
            "route replace {} encap ip id {RELAY_VNI} dst {relay} via {relay} dev {VXLAN} onlink\n",
            to.address()
        ))
    };
    let reaches = |to: &Pod| pods[0].ping(to.address()).map(|rtt| rtt.is_some());

    route(1, &pods[1], 3)?;
    let before = cluster.node(3).vxlan_packets()?[0];
    pods[0].wait_ping(pods[1].address(), WAIT_TIMEOUT)?;
    ensure!(cluster.node(3).vxlan_packets()?[0] > before, "n3 has not relayed it");
    // n1 and n3 now use each other as the relay.
    route(3, &pods[1], 1)?;
    let before = cluster.node(1).vxlan_packets()?[0];
    ensure!(!reaches(&pods[1])?);
    let sent = cluster.node(1).vxlan_packets()?[0] - before;
    ensure!(sent < 5, "the packet looped: {sent} packets sent");
    // Relayed packets bypass conntrack, so one delivered to a local pod would bypass the pod's
    // network policies.
    route(1, &pods[2], 3)?;
    ensure!(!reaches(&pods[2])?);
    route(1, &pods[1], 4)?;
    ensure!(!reaches(&pods[1])?, "n4 must not relay with DETOURS=0");
    Ok(())
}
