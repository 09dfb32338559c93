//! The canary takes nothing from pods, and raises no false alarm.

use anyhow::ensure;
use serde_json::json;
use weft_proto::api::Reason;
use weft_proto::api::canary::{CheckState, PodPath, Transport};
use weft_tests::conditions::{CONDITION_TIMEOUT, find_condition};
use weft_tests::policy_lab::PolicyLab;
use weft_tests::services::echo::EchoServer;
use weft_tests::{Cluster, Node, Result, wait_until};

use super::testbed::{canary_status, start_kubelet, wait_verified};
use crate::diagnose::{run_agent, wait_for_output};

/// Waits for `is_done`, and fails if `node` has raised the alarm meanwhile.
fn wait_without_alarm(node: &Node, what: &str, is_done: impl Fn() -> Result<bool>) -> Result {
    let mut alarm = None;
    wait_until(what, CONDITION_TIMEOUT, || {
        alarm = find_condition(&node.status()?, &Reason::PodPathFailing);
        Ok(alarm.is_some() || is_done()?)
    })?;
    ensure!(alarm.is_none(), "while waiting for {what}: {alarm:?}");
    Ok(())
}

#[test]
fn pods_get_every_address_including_those_of_the_canaries() -> Result {
    let cluster =
        Cluster::builder().nodes(2).range("10.32.0.0/28").env("LEASE_COOLDOWN", "1s").start()?;
    let pods = cluster.add_pods_on(&[1, 2])?;
    let mut borrowed = Vec::new();
    for node in cluster.nodes() {
        // The status shows the address of the last round, which a pod may have taken since.
        let mut addresses = Vec::new();
        wait_until("a round from a free address", CONDITION_TIMEOUT, || {
            addresses = wait_verified(node, 12)?.addresses;
            Ok(pods.iter().all(|pod| !addresses.contains(&pod.address())))
        })?;
        borrowed.extend(addresses);
    }
    let more = cluster.add_pods_on(&[1; 10])?;
    for address in borrowed {
        ensure!(more.iter().any(|pod| pod.address() == address), "no pod has {address}");
        pods.iter().try_for_each(|pod| pod.wait_ping(address, CONDITION_TIMEOUT).map(drop))?;
    }
    for node in cluster.nodes() {
        wait_without_alarm(node, "the canary to pause", || {
            Ok(canary_status(node)?.idle_reason.is_some())
        })?;
        ensure!(node.exec(&["ip", "route", "show", "dev", "weft-canary"])?.trim().is_empty());
    }
    more[0].detach()?;
    ensure!(wait_verified(cluster.node(1), 5)?.addresses == [more[0].address()]);
    Ok(())
}

#[test]
fn default_deny_does_not_apply_and_no_flow_is_shown() -> Result {
    let mut lab = PolicyLab::start(|builder| builder.env("FLOW_HISTORY", "on"))?;
    let kubelets = lab.cluster.nodes().iter().map(|node| start_kubelet(&lab.api, node));
    let _kubelets: Vec<_> = kubelets.collect::<Result<_>>()?;
    lab.add_nine_pods()?;
    for namespace in ["x", "y", "z"] {
        let policy = json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
            "metadata": {"namespace": namespace, "name": "deny"},
            "spec": {"podSelector": {}, "policyTypes": ["Ingress", "Egress"]},
        });
        lab.api.put(&policy)?;
    }
    lab.converge()?;
    let node = lab.cluster.node(1);
    let address = wait_verified(node, 16)?.addresses[0].to_string();
    wait_for_output(node, "test", 0, &["48 new connections from a pod's address got an answer\n"])?;
    let flows = run_agent(node, "flows --all -o json")?;
    flows.assert_output(0, &[])?;
    ensure!(node.exec(&["conntrack", "-L"])?.contains(&address));
    ensure!(!flows.text.contains(&address), "{}", flows.text);
    let map: serde_json::Value = node.request("GET", "/v1/map", b"")?.json()?;
    ensure!(map["flows"] == 0, "{map}");
    Ok(())
}

/// Starts a round, and waits until it has verified `count` checks.
fn wait_for_count(node: &Node, what: &str, count: usize) -> Result {
    // Any change to the host starts a round.
    node.exec(&["nft", "table inet other; delete table inet other"])?;
    wait_without_alarm(node, what, || {
        let results = canary_status(node)?.results;
        Ok(results.iter().filter(|it| it.state == CheckState::Verified).count() == count)
    })
}

#[test]
fn a_frozen_peer_and_a_deleted_veth_raise_no_alarm() -> Result {
    let cluster = Cluster::builder().nodes(2).start()?;
    let (node, peer) = (cluster.node(1), cluster.node(2));
    wait_for_count(node, "all checks", 12)?;
    peer.freeze()?;
    wait_for_count(node, "only the local checks", 5)?;
    node.exec(&["ip", "link", "del", "weft-canary"])?;
    peer.exec(&["ip", "route", "flush", "dev", "weft-canary"])?;
    peer.thaw()?;
    wait_for_count(node, "the repairs", 12)
}

/// Returns a cluster of two nodes with an API server, whose agents have not started yet.
fn stopped_kubernetes_cluster() -> Result<Cluster> {
    Cluster::builder().nodes(2).kubernetes().env("EXPECT_NPC", "0").stopped().start()
}

fn start_kubelets(cluster: &Cluster) -> Result<Vec<EchoServer>> {
    cluster.nodes().iter().map(|node| start_kubelet(cluster.api()?, node)).collect()
}

fn start_agents(cluster: &mut Cluster) -> Result {
    [1, 2].into_iter().try_for_each(|number| cluster.node_mut(number).start().map(drop))?;
    cluster.nodes().iter().try_for_each(|node| wait_verified(node, 13).map(drop))
}

/// fail2ban bans a machine after a few packets to a closed port.
#[test]
fn nodes_send_each_other_nothing_but_to_the_required_ports() -> Result {
    let mut cluster = stopped_kubernetes_cluster()?;
    let _kubelets = start_kubelets(&cluster)?;
    for (node, peer) in [(1, 2), (2, 1)] {
        let peer = cluster.node(peer).plan.address;
        let firewall = format!(
            "table inet host {{ chain input {{ type filter hook input priority 0; \
             ct state established,related accept; udp dport {{ 6783, 6784 }} accept; \
             iifname eth0 ip saddr {peer} counter drop; }}; }}"
        );
        cluster.node(node).exec(&["nft", &firewall])?;
    }
    start_agents(&mut cluster)?;
    wait_for_output(cluster.node(1), "test", 0, &["PASSED"])?;
    for node in cluster.nodes() {
        let counter = node.exec(&["nft", "list table inet host"])?;
        ensure!(counter.contains("packets 0 "), "{counter}");
    }
    Ok(())
}

#[test]
fn a_closed_port_raises_no_alarm_and_is_tested_again_once_it_is_open() -> Result {
    let mut cluster = stopped_kubernetes_cluster()?;
    let _kubelets = start_kubelets(&cluster)?;
    start_agents(&mut cluster)?;
    let node = cluster.node(1);
    // The agent keeps its open connections to the API server.
    let firewall = "table inet other { chain input { type filter hook input priority 0; tcp flags syn drop; }; }";
    cluster.underlay().exec(&["nft", firewall])?;
    wait_for_count(node, "the closed port", 12)?;
    let untested =
        canary_status(node)?.results.into_iter().filter(|it| it.state == CheckState::Untested);
    let untested = Vec::from_iter(untested.map(|it| (it.check.path, it.check.protocol)));
    ensure!(untested == [(PodPath::Egress, Transport::Tcp)], "{untested:?}");
    wait_for_output(node, "test", 0, &["2 could not be tested"])?;
    cluster.underlay().exec(&["nft", "delete table inet other"])?;
    wait_for_count(node, "the open port", 13)
}

#[test]
fn the_probes_of_the_default_route_do_not_leave_the_host() -> Result {
    let mut cluster = Cluster::builder().nodes(1).stopped().start()?;
    let count_external = "table ip watch { chain c { type filter hook prerouting priority 0; \
                          fib daddr type != { local, broadcast, multicast } counter; }; }";
    cluster.underlay().exec(&["nft", count_external])?;
    // An SNAT rule ends the NAT chains, and hand-written ones often have this priority.
    let masquerade = "table ip other { chain c { type nat hook postrouting priority 0; oif eth0 masquerade; }; }";
    cluster.node(1).exec(&["nft", masquerade])?;
    cluster.node_mut(1).start()?;
    wait_verified(cluster.node(1), 5)?;
    let counter = cluster.underlay().exec(&["nft", "list table ip watch"])?;
    ensure!(counter.contains("packets 0 "), "{counter}");
    Ok(())
}

#[test]
fn a_filter_for_reserved_addresses_raises_no_alarm() -> Result {
    let mut cluster = Cluster::builder().nodes(1).stopped().start()?;
    let bogons = "table ip other { chain c { type filter hook forward priority 0; \
                  ip daddr { 192.0.0.0/24, 192.0.2.0/24, 192.88.99.0/24, 198.18.0.0/15, 240.0.0.0/4 } drop; }; }";
    cluster.node(1).exec(&["nft", bogons])?;
    cluster.node_mut(1).start()?;
    wait_verified(cluster.node(1), 5).map(drop)
}

#[test]
fn a_kubelet_that_restarts_raises_no_alarm() -> Result {
    let mut cluster = stopped_kubernetes_cluster()?;
    let kubelets = start_kubelets(&cluster)?;
    start_agents(&mut cluster)?;
    drop(kubelets);
    wait_for_count(cluster.node(1), "the stopped kubelet", 12)?;
    let _kubelets = start_kubelets(&cluster)?;
    wait_for_count(cluster.node(1), "the new kubelet", 13)
}
