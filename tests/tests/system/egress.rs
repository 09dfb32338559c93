//! `MASQUERADE` and `NO_MASQUERADE_CIDRS`: the source address that a server outside the cluster sees.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Context, ensure};
use weft_proto::api::Reason;
use weft_tests::conditions::{wait_condition, wait_no_condition};
use weft_tests::{Cluster, Pod, Result, WAIT_TIMEOUT, wait_until};

const POD_CIDRS: [&str; 2] = ["10.32.0.0/12", "fd00:77::/48"];
const NODE_IPV6: &str = "fd00:99::11";
/// Two servers per address family.
const SERVERS: [&str; 4] = ["198.51.100.1", "2001:db8:1::1", "203.0.113.1", "2001:db8:2::1"];
const RECEIVE_TIMEOUT: Duration = Duration::from_millis(500);

/// Starts one dual-stack node behind a router that has the servers and routes to the pod CIDRs.
fn start_routed_node(variable: &str, value: &str) -> Result<(Cluster, Pod)> {
    let cluster =
        Cluster::builder().nodes(1).range(&POD_CIDRS.join(",")).env(variable, value).start()?;
    let node = cluster.node(1);
    node.netns()
        .ip(&format!("addr add {NODE_IPV6}/64 dev eth0 nodad\nroute add ::/0 via fd00:99::1\n"))?;
    let servers: String = SERVERS.map(|server| format!("addr add {server} dev lo\n")).concat();
    cluster.underlay().ip(&format!(
        "link set lo up\n{servers}addr add fd00:99::1/64 dev br0 nodad\n\
         route add {} via {}\nroute add {} via {NODE_IPV6}\n",
        POD_CIDRS[0], node.plan.address, POD_CIDRS[1]
    ))?;
    let pod = node.add_pod()?;
    Ok((cluster, pod))
}

/// Exchanges a datagram with each server, and returns for each whether it saw the pod's address.
fn servers_see_pod_address(cluster: &Cluster, pod: &Pod) -> Result<Vec<bool>> {
    let node = [cluster.node(1).plan.address, NODE_IPV6.parse()?];
    let mut seen = Vec::new();
    for server in SERVERS {
        let at = SocketAddr::new(server.parse()?, 0);
        let any = if at.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let mut addresses: Option<(IpAddr, IpAddr)> = None;
        wait_until(&format!("a reply from {server}"), WAIT_TIMEOUT, || {
            let server = cluster.underlay().run(|| UdpSocket::bind(at))??;
            let client = pod.netns().run(|| UdpSocket::bind(any))??;
            server.set_read_timeout(Some(RECEIVE_TIMEOUT))?;
            client.set_read_timeout(Some(RECEIVE_TIMEOUT))?;
            client.connect(server.local_addr()?)?;
            client.send(b"request")?;
            let (_, source) = server.recv_from(&mut [0; 16])?;
            server.send_to(b"reply", source)?;
            client.recv(&mut [0; 16])?;
            addresses = Some((source.ip(), client.local_addr()?.ip()));
            Ok(true)
        })?;
        let (source, own) = addresses.context("no exchange")?;
        ensure!(source == own || node.contains(&source), "{server} saw {source}");
        seen.push(source == own);
    }
    Ok(seen)
}

#[test]
fn masquerading_can_be_turned_off_and_on_again() -> Result {
    let (mut cluster, pod) = start_routed_node("MASQUERADE", "off")?;
    assert_eq!(servers_see_pod_address(&cluster, &pod)?, [true; 4]);
    cluster.node_mut(1).spec_mut().env.retain(|(name, _)| name != "MASQUERADE");
    cluster.node_mut(1).restart()?;
    wait_until("masquerading", WAIT_TIMEOUT, || {
        Ok(servers_see_pod_address(&cluster, &pod)? == [false; 4])
    })?;
    Ok(())
}

#[test]
fn only_listed_destinations_see_pod_addresses() -> Result {
    // The list is longer than one nftables rule could hold.
    let mut cidrs: Vec<String> = (0..100).map(|n| format!("172.20.{}.0/24", 2 * n)).collect();
    cidrs.extend(["198.51.100.0/24", "2001:db8:2::/48"].map(str::to_owned));
    let (cluster, pod) = start_routed_node("NO_MASQUERADE_CIDRS", &cidrs.join(","))?;
    assert_eq!(servers_see_pod_address(&cluster, &pod)?, [true, false, false, true]);
    Ok(())
}

#[test]
fn masquerading_can_be_turned_off_for_one_family() -> Result {
    let (cluster, pod) = start_routed_node("NO_MASQUERADE_CIDRS", "::/0")?;
    assert_eq!(servers_see_pod_address(&cluster, &pod)?, [false, true, false, true]);
    Ok(())
}

#[test]
fn strict_rp_filter_is_reported_and_the_hint_lets_pods_reach_other_nodes() -> Result {
    for (variable, value) in [("MASQUERADE", "off"), ("NO_MASQUERADE_CIDRS", "0.0.0.0/0")] {
        let cluster = Cluster::builder().nodes(2).env(variable, value).start()?;
        let (pod, node) = (cluster.node(1).add_pod()?, cluster.node(2));
        let target = node.plan.address;
        node.exec(&["sysctl", "-w", "net.ipv4.conf.all.rp_filter=0"])?;
        node.exec(&["sysctl", "-w", "net.ipv4.conf.eth0.rp_filter=1"])?;
        let condition = wait_condition(node, &Reason::StrictRpFilter)?;
        ensure!(condition.message.contains(variable), "{condition:?}");
        ensure!(pod.wait_ping(target, RECEIVE_TIMEOUT).is_err(), "the condition is a false alarm");

        let command = condition.hint.split('`').nth(1).context("the hint has no command")?;
        node.exec(&command.split(' ').collect::<Vec<_>>())?;
        pod.wait_ping(target, WAIT_TIMEOUT)?;
        wait_no_condition(node, &Reason::StrictRpFilter)?;
    }
    Ok(())
}
