//! What the containers of a named network can and cannot reach.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::ensure;
use serde_json::json;
use weft_lab::netns::Netns;
use weft_proto::names::LEASES_FILE;
use weft_tests::services::echo::{Connection, ECHO_PORT, EchoServer, Transport};
use weft_tests::source_ports::bind_udp;
use weft_tests::stream::SteadyStream;
use weft_tests::{Cluster, Node, Result, WAIT_TIMEOUT, wait_until};

use super::{Container, create, is_answered, release, wait_reach};
use crate::diagnose::wait_for_output;
use crate::fast_path::first_packet::open_untracked_from;
use crate::fast_path::{install_forward_counters, wait_for_bypass};
use crate::service_proxy::lab::PROBE_TIMEOUT;

const RANGES: &str = "10.32.0.0/12,fd00:77::/48";
const APP: &str = "app --subnet 10.47.1.0/24 --subnet fd00:77:0:f001::/64";
const OTHER: &str = "other --subnet 10.47.2.0/24 --subnet fd00:77:0:f002::/64";
const INTERNAL: &str = "back --subnet 10.47.3.0/24 --subnet fd00:77:0:f003::/64 --internal";

/// A UDP socket that detects packets even if replies are dropped.
struct Receiver(UdpSocket);

impl Receiver {
    fn open(netns: &Netns, address: IpAddr) -> Result<Self> {
        let socket = netns.run(|| UdpSocket::bind((address, 0)))??;
        socket.set_read_timeout(Some(Duration::from_millis(50)))?;
        Ok(Self(socket))
    }

    /// Sends a datagram to this socket. Its payload names the sender.
    fn send_from(&self, netns: &Netns, source: IpAddr) -> Result {
        let socket = netns.run(|| bind_udp(source))??;
        socket.send_to(netns.name().as_bytes(), self.0.local_addr()?)?;
        Ok(())
    }

    /// Sends datagrams from `allowed` until one arrives, and fails if another one arrives first.
    fn expect_only(&self, allowed: &Netns, source: IpAddr) -> Result {
        let mut buffer = [0; 128];
        let mut received = None;
        wait_until("a datagram", WAIT_TIMEOUT, || {
            self.send_from(allowed, source)?;
            received = self.0.recv(&mut buffer).ok();
            Ok(received.is_some())
        })?;
        let sender = String::from_utf8_lossy(&buffer[..received.unwrap_or_default()]);
        ensure!(sender == allowed.name(), "{sender} has reached {:?}", self.0.local_addr());
        Ok(())
    }
}

fn has_isolation_rules(node: &Node) -> Result<bool> {
    Ok(node.exec(&["nft", "list", "table", "inet", "weft"])?.contains("isolation"))
}

/// A container or a pod: its network, its namespace, and an address of each family.
type Member = (&'static str, Netns, Vec<IpAddr>);

/// Starts a pod and a container of each network on the first two nodes.
fn start_members(cluster: &Cluster) -> Result<Vec<Member>> {
    let mut members = Vec::new();
    for node in &cluster.nodes()[..2] {
        for (name, arguments) in [("app", APP), ("other", OTHER), ("back", INTERNAL)] {
            create(node, arguments)?;
            let container = Container::start(node, &json!({"name": name}))?;
            members.push((name, container.netns, container.attachment.addresses));
        }
        let pod = node.add_pod()?;
        let addresses = pod.result.addresses().iter().map(ipnet::IpNet::addr).collect();
        members.push(("pods", pod.netns(), addresses));
    }
    Ok(members)
}

/// Returns the member of the same network on the other node.
fn peer_of(members: &[Member], index: usize) -> &Member {
    &members[(index + members.len() / 2) % members.len()]
}

fn check_isolation(members: &[Member]) -> Result {
    let peer_of = |index| peer_of(members, index);
    for (index, (_, netns, _)) in members.iter().enumerate() {
        peer_of(index).2.iter().try_for_each(|address| wait_reach(netns, *address))?;
    }
    for (index, (network, netns, addresses)) in members.iter().enumerate() {
        for (family, address) in addresses.iter().enumerate() {
            let receiver = Receiver::open(netns, *address)?;
            for (_, sender, sources) in members.iter().filter(|member| member.0 != *network) {
                receiver.send_from(sender, sources[family])?;
            }
            receiver.expect_only(&peer_of(index).1, peer_of(index).2[family])?;
        }
    }
    Ok(())
}

#[test]
fn networks_are_isolated_with_direct_routing() -> Result {
    let cluster = Cluster::builder().nodes(2).range(RANGES).env("DIRECT_ROUTING", "1").start()?;
    let members = start_members(&cluster)?;
    check_isolation(&members)?;
    let address = peer_of(&members, 0).2[0].to_string();
    let route = cluster.node(1).exec(&["ip", "route", "get", &address])?;
    ensure!(route.contains("dev eth0 "), "{route}");
    Ok(())
}

#[test]
fn a_path_for_first_packets_serves_only_its_own_network() -> Result {
    let builder = Cluster::builder().nodes(2).range(RANGES).env("FAST_PATH", "first-packet");
    let cluster = builder.start()?;
    let members = start_members(&cluster)?;
    check_isolation(&members)?;
    let ((_, client, _), (_, server, addresses)) = (&members[0], peer_of(&members, 0));
    let _server = EchoServer::start(server, "server")?;
    for address in addresses {
        for transport in [Transport::Tcp, Transport::Udp] {
            let to = SocketAddr::new(*address, ECHO_PORT);
            open_untracked_from(cluster.node(1), client, transport, to)?;
            for (network, stranger, _) in members.iter().filter(|member| member.0 != "app") {
                let request = || Connection::open(transport, to, PROBE_TIMEOUT)?.request();
                ensure!(
                    stranger.run(request)?.is_err(),
                    "{network} reaches {to} with {transport:?}"
                );
            }
        }
    }
    Ok(())
}

#[test]
fn networks_are_isolated_from_each_other_and_from_pods() -> Result {
    let cluster = Cluster::builder().nodes(3).range(RANGES).start()?;
    let members = start_members(&cluster)?;
    let peer_of = |index| peer_of(&members, index);
    check_isolation(&members)?;

    // Neither a container nor a host on the LAN gets in with an address of the network.
    let ((_, victim, addresses), (_, intruder, _)) = (&members[0], &members[1]);
    let (forged, lan) = (IpAddr::from([10, 47, 1, 200]), cluster.underlay());
    let receiver = Receiver::open(victim, addresses[0])?;
    for netns in [intruder, &lan] {
        netns.ip(&format!("address add {forged} dev lo\n"))?;
    }
    receiver.send_from(intruder, forged)?;
    wait_until("the rules of n3, which uses no network", WAIT_TIMEOUT, || {
        has_isolation_rules(cluster.node(3))
    })?;
    for node in cluster.nodes() {
        lan.ip(&format!("route replace 10.47.1.0/24 via {}\n", node.plan.address))?;
        receiver.send_from(&lan, forged)?;
    }
    receiver.expect_only(&peer_of(0).1, peer_of(0).2[0])?;

    // Docker gives a container a second interface, with its default route.
    let (bridged, node) = (Netns::named(cluster.node(1).sandbox()?.netns), cluster.node(1).netns());
    node.ip(&format!(
        "link add docker_gwbridge up type veth peer name eth1 netns {}\n\
         address add 172.18.0.1/16 dev docker_gwbridge\n",
        bridged.name()
    ))?;
    bridged.ip(
        "address add 172.18.0.2/16 dev eth1\nlink set eth1 up\nroute add default via 172.18.0.1\n",
    )?;
    wait_reach(&bridged, IpAddr::from([172, 18, 0, 1]))?;
    let receiver = Receiver::open(&members[3].1, members[3].2[0])?;
    receiver.send_from(&bridged, IpAddr::from([172, 18, 0, 2]))?;
    receiver.expect_only(&peer_of(3).1, peer_of(3).2[0])?;

    // Only a network that is not internal has access to the outside.
    let outside = cluster.node(2).plan.address;
    wait_reach(victim, outside)?;
    ensure!(!is_answered(&members[2].1, outside)?, "an internal network reaches the outside");
    Ok(())
}

#[test]
fn commands_know_containers_by_name_and_explain_isolation() -> Result {
    let cluster = Cluster::builder().nodes(2).range(RANGES).start()?;
    let (first, second) = (cluster.node(1), cluster.node(2));
    for node in cluster.nodes() {
        create(node, APP)?;
        create(node, INTERNAL)?;
    }
    let start = |node, network: &str, name: &str| {
        Container::start(node, &json!({"name": network, "names": [name]}))
    };
    let (_proxy, _api) = (start(first, "app", "proxy")?, start(first, "app", "api")?);
    let (api, database) = (start(first, "back", "api")?, start(second, "back", "db")?);
    let (pod, address) = (second.add_pod()?, database.attachment.addresses[0]);
    wait_reach(&api.netns, address)?;
    let _stream = SteadyStream::start_in(&api.netns, &database.netns, (address, 5432).into())?;
    let (from_pod, to_outside) = (pod.address(), second.plan.address);
    for (line, code, expected) in [
        ("ps proxy", 0, &["proxy"][..]),
        ("flows", 0, &["api", "db"]),
        ("trace api db 53/udp", 0, &["both are in the network back", "PASSES"]),
        ("trace proxy db 53/udp", 1, &["STOPPED at n1", "isolated network app"]),
        (&format!("trace {from_pod} proxy 53/udp"), 1, &["STOPPED at n1", "isolated network app"]),
        (&format!("trace proxy {to_outside} 53/udp"), 0, &["PASSES"]),
        ("test", 0, &[]),
    ] {
        wait_for_output(first, line, code, expected)?;
    }
    Ok(())
}

#[test]
fn containers_take_the_fast_path_and_outlive_the_lease_journal() -> Result {
    let mut cluster = Cluster::builder().nodes(2).range(RANGES).start()?;
    let mut containers = Vec::new();
    for (node, mac) in cluster.nodes().iter().zip(["02:00:00:00:00:01", "02:00:00:00:00:02"]) {
        create(node, APP)?;
        install_forward_counters(node)?;
        containers.push(Container::start(node, &json!({"name": "app", "mac": mac}))?);
    }
    let (client, server) = (&containers[0], &containers[1]);
    let mut streams = Vec::new();
    for address in server.addresses() {
        wait_reach(&client.netns, address)?;
        let at = SocketAddr::new(address, 0);
        let stream = SteadyStream::start_in(&client.netns, &server.netns, at)?;
        wait_for_bypass(&cluster, &stream, address)?;
        streams.push(stream);
    }

    let node = cluster.node_mut(2);
    node.kill9()?;
    std::fs::remove_file(node.spec().run_dir().join(LEASES_FILE))?;
    node.start()?;
    cluster.wait_ready()?;
    // An ADD completes only after the agent has applied its whole desired state.
    let node = cluster.node(2);
    let pod = node.add_pod()?;
    for address in server.addresses() {
        wait_reach(&client.netns, address)?;
    }
    let receiver = Receiver::open(&server.netns, server.attachment.addresses[0])?;
    receiver.send_from(&pod.netns(), pod.address())?;
    receiver.expect_only(&client.netns, client.attachment.addresses[0])?;
    streams.into_iter().try_for_each(|stream| stream.stop().map(drop))?;

    wait_for_output(node, "network rm app", 1, &["containers on this node still use"])?;
    release(node, &server.attachment.key.container_id)?;
    wait_for_output(node, "network rm app", 0, &["still used on n1"])?;
    release(cluster.node(1), &client.attachment.key.container_id)?;
    wait_for_output(cluster.node(1), "network rm app", 0, &["is deleted"])?;
    for node in cluster.nodes() {
        let are_removed = || Ok(!has_isolation_rules(node)?);
        wait_until("the isolation rules to be removed", WAIT_TIMEOUT, are_removed)?;
    }
    Ok(())
}
