//! Nodes whose addresses change, and nodes that share an address.

use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context, bail, ensure};
use weft_proto::api::Reason;
use weft_tests::apiserver::objects;
use weft_tests::conditions::{CONDITION_TIMEOUT, wait_condition};
use weft_tests::{Cluster, Pod, Result, wait_until};

/// Starts a cluster with connected pods. Also returns node 2's current address and an unused one.
fn start_cluster() -> Result<(Cluster, Vec<Pod>, [Ipv4Addr; 2])> {
    let cluster = Cluster::builder().kubernetes().start()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    let IpAddr::V4(old) = cluster.node(2).plan.address else { bail!("no IPv4 underlay") };
    Ok((cluster, pods, [old, Ipv4Addr::from(u32::from(old) + 100)]))
}

#[test]
fn a_nodes_new_address_is_followed() -> Result {
    let (cluster, pods, [old, new]) = start_cluster()?;
    let node = cluster.node(2);
    let length = cluster.plan.base.prefix_len();
    node.exec(&["sysctl", "-qw", "net.ipv4.conf.eth0.promote_secondaries=1"])?;
    node.netns().ip(&format!("addr add {new}/{length} dev eth0\n"))?;
    cluster.api()?.edit("nodes", "", "n2", |node| objects::set_addresses(node, &[new.into()]))?;
    wait_until("n2 to use its new address", CONDITION_TIMEOUT, || {
        Ok(node.status()?.node.underlay.first() == Some(&new.into()))
    })
    .with_context(|| node.log_tail())?;
    node.netns().ip(&format!("addr del {old}/{length} dev eth0\n"))?;
    wait_moved(&cluster, &pods, new.into())
}

/// Waits until the peers know node 2 at address `new` and its pod is reachable.
fn wait_moved(cluster: &Cluster, pods: &[Pod], new: IpAddr) -> Result {
    for other in [1, 3] {
        wait_until("the peers to learn the new address", CONDITION_TIMEOUT, || {
            let members = cluster.node(other).status()?.mesh.members;
            Ok(members.iter().any(|m| m.name == "n2" && m.underlay.first() == Some(&new)))
        })?;
    }
    for (from, to) in [(0, 1), (1, 2), (2, 1)] {
        pods[from].wait_ping(pods[to].address(), CONDITION_TIMEOUT)?;
    }
    Ok(())
}

/// Simulates a DHCP address change on a k3s node, whose kubelet keeps reporting the address that it
/// started with.
#[test]
fn a_new_address_is_used_although_the_node_object_is_stale() -> Result {
    let (cluster, pods, [old, new]) = start_cluster()?;
    let node = cluster.node(2);
    let (gateway, length) = (cluster.plan.gateway, cluster.plan.base.prefix_len());
    node.netns().ip(&format!(
        "addr del {old}/{length} dev eth0\naddr add {new}/{length} dev eth0\n\
         route replace default via {gateway}\n"
    ))?;
    wait_moved(&cluster, &pods, new.into()).with_context(|| node.log_tail())?;
    wait_condition(node, &Reason::NodeAddress)?;
    Ok(())
}

/// Simulates Vagrant machines, whose first interface has the same address on every machine.
#[test]
fn nodes_with_the_same_address_are_reported() -> Result {
    let shared = Ipv4Addr::new(10, 0, 2, 15);
    let mut cluster = Cluster::builder().nodes(2).kubernetes().stopped().start()?;
    for node in cluster.nodes() {
        node.netns().ip(&format!("addr add {shared}/24 dev eth0\n"))?;
        let name = &node.plan.name;
        cluster.api()?.edit("nodes", "", name, |n| objects::set_addresses(n, &[shared.into()]))?;
    }
    cluster.node_mut(1).start()?;
    cluster.wait_ready()?;
    cluster.node_mut(2).start()?;
    let condition = wait_condition(cluster.node(2), &Reason::PeerIsSelf)?;
    ensure!(
        condition.message.contains("n1") && condition.hint.contains("--node-ip"),
        "{condition:?}"
    );
    Ok(())
}
