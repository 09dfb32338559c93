//! The choice of the uplink on nodes that have a private link in addition to a public one.

use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::ensure;
use serde_json::json;
use weft_lab::netns::Netns;
use weft_proto::api::{Health, Reason};
use weft_tests::apiserver::objects;
use weft_tests::conditions::{CONDITION_TIMEOUT, find_condition, wait_condition, wait_healthy};
use weft_tests::policy_lab::PolicyLab;
use weft_tests::tap::Tap;
use weft_tests::{Cluster, Node, Pod, Result, WAIT_TIMEOUT, wait_until};

const PRIVATE_MTU: usize = 1400;
const VXLAN_OVERHEAD: usize = 50;
const PORT: u16 = 2222;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const PAYLOAD: &[u8] = b"for the private link only";

/// Connects nodes 1 and 2 directly, through interfaces with different names and without addresses.
fn add_private_link(cluster: &Cluster) -> Result {
    let [first, second] = [1, 2].map(|number| cluster.node(number).netns());
    first.ip(&format!(
        "link add priv1 mtu {PRIVATE_MTU} type veth peer name priv2 mtu {PRIVATE_MTU} netns {}\n\
         link set priv1 up\n",
        second.name()
    ))?;
    second.ip("link set priv2 up\n")
}

fn add_private_address(cluster: &Cluster, number: usize) -> Result {
    let command = format!("addr add 192.168.77.{number}/24 dev priv{number}\n");
    cluster.node(number).netns().ip(&command)
}

fn start_on_private_link(cluster: &mut Cluster) -> Result<Vec<Pod>> {
    add_private_link(cluster)?;
    for number in [1, 2] {
        add_private_address(cluster, number)?;
        cluster.node_mut(number).start()?;
    }
    cluster.wait_ready()?;
    cluster.add_pods(1)
}

fn restart_on_private_link(cluster: &mut Cluster) -> Result {
    for number in [1, 2] {
        add_private_address(cluster, number)?;
        let node = cluster.node_mut(number);
        node.spec_mut().env.push(("UPLINK".to_owned(), "192.168.77.0/24".to_owned()));
        node.restart()?;
        wait_underlay(node, &format!("192.168.77.{number}"))?;
    }
    Ok(())
}

fn wait_underlay(node: &Node, address: &str) -> Result {
    let expected = [address.parse::<IpAddr>()?];
    wait_until(&format!("underlay address {address}"), CONDITION_TIMEOUT, || {
        Ok(node.status()?.node.underlay == expected)
    })?;
    Ok(())
}

/// Sends datagrams both ways between two pods. Returns how many frames crossed the public link.
fn public_frames(cluster: &Cluster, pods: &[Pod]) -> Result<usize> {
    cluster.assert_reachable(pods)?;
    let tap = Tap::start(&cluster.underlay(), PAYLOAD)?;
    let bind = |pod: &Pod| -> Result<UdpSocket> {
        let socket = pod.netns().run(|| UdpSocket::bind((pod.address(), 0)))??;
        socket.set_read_timeout(Some(WAIT_TIMEOUT))?;
        Ok(socket)
    };
    let (first, second) = (bind(&pods[0])?, bind(&pods[1])?);
    // Enough packets for the fast path to take over the flow.
    for (from, to) in [(&first, &second), (&second, &first)].repeat(100) {
        from.send_to(PAYLOAD, to.local_addr()?)?;
        to.recv(&mut [0; 64])?;
    }
    Ok(tap.stop()?.1)
}

#[test]
fn on_kubernetes_pod_traffic_uses_the_uplink() -> Result {
    let builder = Cluster::builder().nodes(2).kubernetes().env("UPLINK", "ens4,priv*,eth0");
    let mut cluster = builder.stopped().start()?;
    let pods = start_on_private_link(&mut cluster)?;
    assert_eq!(public_frames(&cluster, &pods)?, 0);
    assert_eq!(pods[0].mtu()?, PRIVATE_MTU - VXLAN_OVERHEAD);
    wait_healthy(cluster.nodes())
}

/// A node reaches remote pods from its overlay address, which network policy must map to its
/// InternalIP.
#[test]
fn network_policy_still_knows_nodes_by_their_internal_ips() -> Result {
    let mut lab = PolicyLab::start(|builder| builder)?;
    add_private_link(&lab.cluster)?;
    restart_on_private_link(&mut lab.cluster)?;
    lab.api.put(&objects::namespace("shop", &[]))?;
    let pod = lab.add("shop", "web", 1, &[])?;
    let (pod_netns, node) = (Netns::named(&pod.plan.netns), lab.cluster.node(2));
    let _servers = [&pod_netns, &node.netns()]
        .map(|netns| netns.run(|| TcpListener::bind(("0.0.0.0", PORT))))
        .into_iter()
        .map(|bound| Ok(bound??))
        .collect::<Result<Vec<_>>>()?;
    let expect = |from: &Netns, to: IpAddr, connects: bool| {
        let to = SocketAddr::new(to, PORT);
        wait_until(&format!("{to} to accept connections: {connects}"), CONDITION_TIMEOUT, || {
            Ok(from.run(|| TcpStream::connect_timeout(&to, CONNECT_TIMEOUT))?.is_ok() == connects)
        })
    };

    for (cidr, connects) in
        [("203.0.113.0/24".to_owned(), false), (format!("{}/32", node.plan.address), true)]
    {
        let spec = json!({ "podSelector": {}, "ingress": [{ "from": [{ "ipBlock": { "cidr": cidr } }] }] });
        lab.api.put(&objects::network_policy("shop", "ingress", spec))?;
        lab.converge()?;
        expect(&node.netns(), pod.address, connects)?;
    }

    let node_addresses = [node.plan.address, node.status()?.node.overlay[0]];
    for address in node_addresses {
        expect(&pod_netns, address, true)?;
    }
    lab.api.put(&objects::cluster_network_policy(
        "no-nodes",
        json!({ "tier": "Admin", "priority": 1, "subject": { "namespaces": {} },
            "egress": [{ "action": "Deny", "to": [{ "nodes": {} }] }] }),
    ))?;
    lab.converge()?;
    for address in node_addresses {
        expect(&pod_netns, address, false)?;
    }
    Ok(())
}

#[test]
fn a_cidr_wins_over_node_ip_and_the_peers_public_addresses() -> Result {
    let mut cluster = Cluster::builder().nodes(2).start()?;
    let pods = cluster.add_pods(1)?;
    ensure!(public_frames(&cluster, &pods)? > 0, "the tap must see traffic on the public link");
    add_private_link(&cluster)?;
    restart_on_private_link(&mut cluster)?;
    wait_until("traffic to leave the public link", CONDITION_TIMEOUT, || {
        Ok(public_frames(&cluster, &pods)? == 0)
    })?;
    Ok(())
}

#[test]
fn a_new_cluster_bootstraps_from_a_list_of_public_addresses() -> Result {
    let mut cluster = Cluster::builder().nodes(2).env("UPLINK", "priv?").stopped().start()?;
    let pods = start_on_private_link(&mut cluster)?;
    assert_eq!(public_frames(&cluster, &pods)?, 0);
    Ok(())
}

#[test]
fn without_kubernetes_an_uplink_that_matches_nothing_is_an_error() -> Result {
    let mut cluster = Cluster::builder().nodes(1).env("UPLINK", "eth1").no_wait().start()?;
    let node = cluster.node_mut(1);
    assert_eq!(node.wait_exit(WAIT_TIMEOUT)?, Some(1));
    let listed = format!("eth0 {}", node.plan.address);
    node.wait_log(&["UPLINK=eth1 matches no interface", &listed], WAIT_TIMEOUT)?;
    ensure!(!node.exec(&["ip", "link"])?.contains(": weft"), "the agent created devices");
    Ok(())
}

#[test]
fn on_kubernetes_the_agent_waits_for_the_uplink_and_follows_its_address() -> Result {
    let builder = Cluster::builder().nodes(2).kubernetes().env("UPLINK", "priv1");
    let mut cluster = builder.stopped().start()?;
    add_private_link(&cluster)?;
    cluster.node_mut(1).start()?;
    let condition = wait_condition(cluster.node(1), &Reason::NoUnderlay)?;
    ensure!(condition.message.contains("UPLINK=priv1 matches no"), "{condition:?}");
    add_private_address(&cluster, 1)?;
    cluster.wait_ready()?;
    let node = cluster.node(1);
    wait_underlay(node, "192.168.77.1")?;
    node.netns().ip("addr del 192.168.77.1/24 dev priv1\naddr add 192.168.77.9/24 dev priv1\n")?;
    wait_underlay(node, "192.168.77.9")
}

#[test]
fn a_cidr_skips_an_interface_without_carrier_and_a_virtual_ip_on_loopback() -> Result {
    let mut cluster =
        Cluster::builder().nodes(2).env("UPLINK", "192.168.0.0/16").stopped().start()?;
    cluster.node(1).netns().ip("addr add 192.168.77.100/32 dev lo\n\
         link add unplugged type veth peer name unplugged-peer\n\
         addr add 192.168.122.1/24 dev unplugged\nlink set unplugged up\n")?;
    let pods = start_on_private_link(&mut cluster)?;
    wait_underlay(cluster.node(1), "192.168.77.1")?;
    assert_eq!(public_frames(&cluster, &pods)?, 0);
    Ok(())
}

#[test]
fn a_dhcp_lease_replaces_a_link_local_address() -> Result {
    let mut cluster = Cluster::builder().nodes(2).env("UPLINK", "priv?").stopped().start()?;
    add_private_link(&cluster)?;
    cluster.node(1).netns().ip("addr add 169.254.7.7/16 dev priv1 scope global\n")?;
    add_private_address(&cluster, 2)?;
    for number in [1, 2] {
        cluster.node_mut(number).start()?;
    }
    cluster.node(1).wait_log(&["UPLINK selects", "169.254.7.7"], WAIT_TIMEOUT)?;
    add_private_address(&cluster, 1)?;
    wait_underlay(cluster.node(1), "192.168.77.1")
}

#[test]
fn a_pod_that_starts_while_the_uplink_is_missing_gets_the_uplinks_mtu() -> Result {
    let mut cluster = Cluster::builder().nodes(2).env("UPLINK", "priv?").stopped().start()?;
    start_on_private_link(&mut cluster)?;
    let node = cluster.node(1);
    node.netns().ip("link del priv1\n")?;
    wait_condition(node, &Reason::NoUnderlay)?;
    assert_eq!(node.add_pod()?.mtu()?, PRIVATE_MTU - VXLAN_OVERHEAD);
    Ok(())
}

/// Creates two stopped nodes without `NODE_IP`, whose default routes use public addresses.
fn create_public_hosts() -> Result<Cluster> {
    Cluster::builder().nodes(2).underlay("203.0.113.0/24").env("NODE_IP", "").stopped().start()
}

fn list_private_peers(cluster: &mut Cluster) {
    for number in [1, 2] {
        "192.168.77.1 192.168.77.2".clone_into(&mut cluster.node_mut(number).spec_mut().peers);
    }
}

#[test]
fn new_nodes_use_the_network_of_their_peers_and_never_fall_back() -> Result {
    let mut cluster = create_public_hosts()?;
    list_private_peers(&mut cluster);
    let pods = start_on_private_link(&mut cluster)?;
    assert_eq!(public_frames(&cluster, &pods)?, 0);
    wait_healthy(cluster.nodes())?;
    let node = cluster.node_mut(1);
    assert_eq!(find_condition(&node.status()?, &Reason::UplinkDiffers), None);

    // After a boot, the private interface gets its address late, and gets another one.
    node.terminate()?;
    node.netns().ip("addr flush dev priv1\n")?;
    node.start()?;
    assert_eq!(node.wait_exit(WAIT_TIMEOUT)?, Some(1));
    node.wait_log(&["reaches its peers from 192.168.77.1/24"], WAIT_TIMEOUT)?;
    node.netns().ip("addr add 192.168.77.9/24 dev priv1\n")?;
    node.start()?;
    wait_underlay(node, "192.168.77.9")?;
    assert_eq!(public_frames(&cluster, &pods)?, 0);
    Ok(())
}

#[test]
fn existing_nodes_keep_their_public_addresses_and_report_it() -> Result {
    let mut cluster = create_public_hosts()?;
    let pods = start_on_private_link(&mut cluster)?;
    list_private_peers(&mut cluster);
    let node = cluster.node_mut(1);
    node.restart()?;
    let hint = wait_condition(node, &Reason::UplinkDiffers)?.hint;
    ensure!(hint.contains("UPLINK=192.168.77.0/24"), "{hint}");
    assert_eq!(node.status()?.node.underlay, [node.plan.address]);
    assert_eq!(wait_condition(node, &Reason::UnencryptedPublicTunnel)?.health, Health::Degraded);

    node.spec_mut().env.push(("UPLINK".to_owned(), "eth0".to_owned()));
    node.restart()?;
    assert_eq!(wait_condition(node, &Reason::UnencryptedPublicTunnel)?.health, Health::Ok);
    assert_eq!(find_condition(&node.status()?, &Reason::UplinkDiffers), None);
    ensure!(public_frames(&cluster, &pods)? > 0, "the tunnels have moved");
    Ok(())
}

#[test]
fn a_new_node_on_the_private_network_reaches_a_member_on_the_public_one() -> Result {
    let mut cluster = create_public_hosts()?;
    list_private_peers(&mut cluster);
    cluster.node_mut(1).spec_mut().env.push(("UPLINK".to_owned(), "eth0".to_owned()));
    let pods = start_on_private_link(&mut cluster)?;
    cluster.assert_reachable(&pods)?;
    wait_condition(cluster.node(2), &Reason::UnencryptedPublicTunnel).map(drop)
}
