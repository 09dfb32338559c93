//! The election on a LAN that has a second cluster, or that filters heartbeats.

use anyhow::{Context, ensure};
use serde_json::json;
use weft_proto::api::Reason;
use weft_tests::conditions::{CONDITION_TIMEOUT, find_condition, wait_condition, wait_healthy};
use weft_tests::services::service;
use weft_tests::{Cluster, Node, Result, wait_until};

use super::lab::{VIP, mac_of, resource};
use crate::service_proxy::lab::CLUSTER_IP;

fn start(nodes: usize, underlay: &str) -> Result<Cluster> {
    let builder = Cluster::builder().nodes(nodes).underlay(underlay).kubernetes();
    let cluster = builder.range("10.32.0.0/12,fd00:77::/48").env("LOAD_BALANCER", "on").start()?;
    let pool = json!({"addresses": VIP.0, "interfaces": ["eth0"]});
    cluster.api()?.put(&resource("AddressPool", "lan", &pool))?;
    Ok(cluster)
}

fn create_service(cluster: &Cluster) -> Result {
    let spec = json!({"type": "LoadBalancer", "clusterIP": CLUSTER_IP.0[0], "clusterIPs": CLUSTER_IP.0, "ports": [{"port": 80}]});
    cluster.api()?.put(&service("web", &spec)).map(drop)
}

/// Waits until the node reports this owner for both addresses.
fn wait_owner(node: &Node, owner: &str) -> Result {
    wait_until(&format!("the owner {owner}"), CONDITION_TIMEOUT, || {
        let all = node.status()?.load_balancer.context("the load balancer is off")?.addresses;
        let owned = all.iter().filter(|status| status.owner.as_deref() == Some(owner));
        ensure!(owned.count() == 2, "{all:?}");
        Ok(true)
    })
    .map(drop)
}

/// metallb#772
#[test]
fn a_second_cluster_leaves_the_addresses_of_the_first_alone_even_while_its_agent_is_down() -> Result
{
    let (mut first, second) = (start(1, "172.31.117.0/24")?, start(1, "172.31.118.0/24")?);
    let peer = second.underlay();
    first.underlay().ip(&format!(
        "link add trunk type veth peer name trunk netns {}\nlink set trunk master br0 up\n",
        peer.name()
    ))?;
    peer.ip("link set trunk master br0 up\n")?;
    // The link-local address may still be tentative.
    second.node(1).netns().ip("addr add fd00:99::21/64 dev eth0 nodad\n")?;
    create_service(&first)?;
    wait_owner(first.node(1), "n1")?;
    first.node_mut(1).kill9()?;

    create_service(&second)?;
    let other_host = format!("{} (another host)", mac_of(&first.node(1).netns(), "eth0")?);
    wait_owner(second.node(1), &other_host)?;
    first.node_mut(1).start()?;
    wait_condition(second.node(1), &Reason::VirtualIpConflict)?;
    ensure!(!second.node(1).log().contains("now owns"), "{}", second.node(1).log_tail());
    wait_owner(first.node(1), "n1")?;
    wait_healthy(first.nodes())
}

#[test]
fn filtered_heartbeats_are_reported_until_they_pass() -> Result {
    let cluster = start(2, "172.31.117.0/24")?;
    for port in ["n1", "n2"] {
        let filter = format!(
            "table netdev switch {{ chain {port} {{ type filter hook ingress device {port} priority 0; \
             ether type 0x88b5 drop; }}; }}"
        );
        cluster.underlay().exec(&["nft", &filter])?;
    }
    create_service(&cluster)?;
    wait_until("a node to report the other", CONDITION_TIMEOUT, || {
        for (node, other) in [(1, 2), (2, 1)] {
            let condition =
                find_condition(&cluster.node(node).status()?, &Reason::HeartbeatsFiltered);
            let mac = mac_of(&cluster.node(other).netns(), "eth0")?;
            if condition.is_some_and(|condition| condition.message.contains(&mac)) {
                return Ok(true);
            }
        }
        Ok(false)
    })?;
    cluster.underlay().exec(&["nft", "delete table netdev switch"])?;
    wait_healthy(cluster.nodes())
}

/// The agent is down, so that no announcement can take the place of the answer.
#[test]
fn duplicate_address_detection_finds_an_ipv6_address_in_use() -> Result {
    let mut cluster = start(1, "172.31.117.0/24")?;
    create_service(&cluster)?;
    wait_owner(cluster.node(1), "n1")?;
    cluster.node_mut(1).kill9()?;
    let host = cluster.underlay();
    host.exec(&["sysctl", "-w", "net.ipv6.conf.br0.accept_dad=1"])?;
    host.ip(&format!("addr add {}/64 dev br0\n", VIP.0[1]))?;
    wait_until("the address to be refused", CONDITION_TIMEOUT, || {
        Ok(host.exec(&["ip", "-6", "addr", "show", "dadfailed"])?.contains(VIP.0[1]))
    })
    .map(drop)
}
