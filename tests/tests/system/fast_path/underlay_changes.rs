//! The VXLAN bypass follows the kernel's choice of MAC addresses, and leaves fragments intact.

use std::net::UdpSocket;

use weft_tests::{Cluster, Pod, Result, WAIT_TIMEOUT, wait_until};

use super::underlay::{UdpFlow, wait_vxlan_bypass};

fn start() -> Result<(Cluster, Vec<Pod>)> {
    let cluster = Cluster::builder().nodes(2).range("10.32.0.0/12,fd00:10::/48").start()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    Ok((cluster, pods))
}

#[test]
fn fragmented_and_small_datagrams_of_one_flow_all_arrive() -> Result {
    let (cluster, pods) = start()?;
    for address in pods[1].result.addresses() {
        let flow = UdpFlow::new(&pods[0], &pods[1], address.addr())?;
        wait_vxlan_bypass(cluster.node(1), "a flow", || flow.exchange_small())?;
        flow.exchange([10, 1600].into_iter())?;
    }
    Ok(())
}

/// With HSRP and VRRP, a router's packets do not come from the MAC address that it routes for.
#[test]
fn packets_go_to_the_next_hop_and_not_to_the_source_of_the_requests() -> Result {
    let (cluster, pods) = start()?;
    let hook = "type filter hook egress device eth0 priority 0";
    let rule = "udp dport 6784 ether saddr set 02:00:00:00:00:99";
    cluster
        .node(2)
        .exec(&["nft", &format!("table netdev host {{ chain c {{ {hook}; {rule}; }}; }}")])?;
    let flow = UdpFlow::new(&pods[0], &pods[1], pods[1].address())?;
    wait_vxlan_bypass(cluster.node(1), "a flow", || flow.exchange_small())
}

#[test]
fn a_stale_neighbor_entry_is_resolved_again() -> Result {
    let (cluster, pods) = start()?;
    let node = cluster.node(1);
    let flow = UdpFlow::new(&pods[0], &pods[1], pods[1].address())?;
    wait_vxlan_bypass(node, "a flow", || flow.exchange_small())?;
    let peer = cluster.node(2).plan.address.to_string();
    node.netns()
        .ip(&format!("neigh replace {peer} dev eth0 lladdr 02:00:00:00:00:99 nud stale\n"))?;
    let socket = pods[0].netns().run(|| UdpSocket::bind("0.0.0.0:0"))??;
    socket.set_nonblocking(true)?;
    let server = pods[1].netns().run(|| UdpSocket::bind((pods[1].address(), 0)))??;
    server.set_nonblocking(true)?;
    wait_until("a datagram to arrive with the new entry", WAIT_TIMEOUT, || {
        let is_stale = node.exec(&["ip", "neigh", "show", &peer])?.contains("02:00:00:00:00:99");
        socket.send_to(&[u8::from(is_stale)], server.local_addr()?)?;
        let mut was_stale = [1];
        while server.recv(&mut was_stale).is_ok() {}
        Ok(was_stale == [0])
    })?;
    wait_vxlan_bypass(node, "the flow", || flow.exchange_small())
}
