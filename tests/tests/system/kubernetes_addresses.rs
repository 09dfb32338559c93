//! Nodes whose addresses change, or are the same.

use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context, bail, ensure};
use weft_proto::api::Reason;
use weft_tests::apiserver::objects;
use weft_tests::conditions::{SOON, wait_condition};
use weft_tests::{Cluster, Pod, Result, wait_until};

/// A cluster whose pods reach each other; the address of node 2, and one that it can have next.
fn about_to_move() -> Result<(Cluster, Vec<Pod>, [Ipv4Addr; 2])> {
    let cluster = Cluster::builder().kubernetes().start()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    let IpAddr::V4(old) = cluster.node(2).plan.address else { bail!("no IPv4 underlay") };
    Ok((cluster, pods, [old, Ipv4Addr::from(u32::from(old) + 100)]))
}

#[test]
fn a_nodes_new_address_is_followed() -> Result {
    let (cluster, pods, [old, new]) = about_to_move()?;
    let node = cluster.node(2);
    let length = cluster.plan.base.prefix_len();
    node.exec(&["sysctl", "-qw", "net.ipv4.conf.eth0.promote_secondaries=1"])?;
    node.netns().ip(&format!("addr add {new}/{length} dev eth0\n"))?;
    cluster.api()?.edit("nodes", "", "n2", |node| objects::set_addresses(node, &[new.into()]))?;
    wait_until("n2 to live at its new address", SOON, || {
        Ok(node.status()?.node.underlay.first() == Some(&new.into()))
    })
    .with_context(|| node.log_tail())?;
    node.netns().ip(&format!("addr del {old}/{length} dev eth0\n"))?;
    wait_moved(&cluster, &pods, new.into())
}

/// Waits until the others know node 2 at this address, and its pod is reached.
fn wait_moved(cluster: &Cluster, pods: &[Pod], new: IpAddr) -> Result {
    for other in [1, 3] {
        wait_until("the others to know it", SOON, || {
            let members = cluster.node(other).status()?.mesh.members;
            Ok(members.iter().any(|m| m.name == "n2" && m.underlay.first() == Some(&new)))
        })?;
    }
    for (from, to) in [(0, 1), (1, 2), (2, 1)] {
        pods[from].wait_ping(pods[to].address(), SOON)?;
    }
    Ok(())
}

/// As DHCP gives it to a node of k3s, whose kubelet keeps to the address that it was started with.
#[test]
fn a_new_address_is_used_though_the_node_never_tells_it() -> Result {
    let (cluster, pods, [old, new]) = about_to_move()?;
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

/// As machines of Vagrant, whose first interface has the same address everywhere.
#[test]
fn nodes_with_the_same_address_are_told_so() -> Result {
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
    let told = wait_condition(cluster.node(2), &Reason::PeerIsSelf)?;
    ensure!(told.message.contains("n1") && told.hint.contains("--node-ip"), "{told:?}");
    Ok(())
}
