//! What a pod, or a process of a node, makes up itself: none of it is taken for true.

use super::ns::Start as _;
use std::net::{Ipv4Addr, Ipv6Addr, UdpSocket};
use std::time::Duration;

use weft_proto::id::NodeId;
use weft_proto::names::{MESH_PORT, VXLAN_PORT, bridge_mac, vxlan_mac};

use super::fabric::Fabric;
use super::node::{intent, node};
use super::ns::{attach, pod, settle, stop, web_port, wire};
use crate::DataplaneConfig;
use weft_proto::settings::EncryptionMode;
use weft_testkit::{Ns, eventually};

fn checksum(bytes: &[u8]) -> [u8; 2] {
    weft_proto::checksum::checksum(&[bytes]).to_be_bytes()
}

/// A frame with a UDP datagram for port 4000.
fn datagram(mac: [u8; 6], from: Ipv4Addr, to: Ipv4Addr, data: &[u8]) -> Vec<u8> {
    let udp = u16::try_from(8 + data.len()).unwrap();
    let mut ip = vec![0x45, 0];
    ip.extend((20 + udp).to_be_bytes());
    ip.extend([0, 0, 0, 0, 64, 17, 0, 0]);
    ip.extend([from.octets(), to.octets()].concat());
    let sum = checksum(&ip);
    ip[10..12].copy_from_slice(&sum);
    let ports = [4000_u16, 4000, udp, 0].map(u16::to_be_bytes).concat();
    [&mac[..], &[0x0a, 0, 0, 0, 0, 9], &[0x08, 0], &ip, &ports, data].concat()
}

/// A frame of [`datagram`] in two fragments (RFC 791): what follows the first 8 bytes of data is in
/// the second one.
fn fragments(frame: &[u8]) -> [Vec<u8>; 2] {
    const MORE: u16 = 0x2000;
    let (headers, content) = frame.split_at(14 + 20);
    let (first, last) = content.split_at(16);
    [(MORE, first), (2, last)].map(|(place, part)| {
        let mut out = [headers, part].concat();
        out[16..18].copy_from_slice(&u16::try_from(20 + part.len()).unwrap().to_be_bytes());
        out[18..20].copy_from_slice(&[0, 7]);
        out[20..22].copy_from_slice(&place.to_be_bytes());
        out[24..26].copy_from_slice(&[0; 2]);
        let sum = checksum(&out[14..34]);
        out[24..26].copy_from_slice(&sum);
        out
    })
}

/// The same from a pod of the third node, as the tunnel of node `n` gets it.
fn tunnelled(n: u8, to: Ipv4Addr, data: &str) -> Vec<u8> {
    let from = Ipv4Addr::new(10, 32, 3, 9);
    let frame = datagram(vxlan_mac(&[n; 16]), from, to, data.as_bytes());
    [&[8, 0, 0, 0, 0, 0x1a, 0x80, 0], &frame[..]].concat()
}

/// A frame that says to be of a router, for half an hour (RFC 4861, 4.2).
fn advertisement(mac: [u8; 6]) -> Vec<u8> {
    let from: Ipv6Addr = "fe80::bad".parse().unwrap();
    let to: Ipv6Addr = "ff02::1".parse().unwrap();
    let addresses = [from.octets(), to.octets()].concat();
    let mut icmp = vec![134, 0, 0, 0, 64, 0, 7, 8, 0, 0, 0, 0, 0, 0, 0, 0];
    let sum = checksum(&[&addresses[..], &[0, 0, 0, 16, 0, 0, 0, 58], &icmp].concat());
    icmp[2..4].copy_from_slice(&sum);
    let ip = [0x60, 0, 0, 0, 0, 16, 58, 255];
    [&mac[..], &[0x0a, 0, 0, 0, 0, 9], &[0x86, 0xdd], &ip, &addresses, &icmp].concat()
}

/// A frame with a UDP datagram over IPv6 that the kernel takes, but tracks no connection of: in its
/// header the length is 0, or there are bytes behind the length that it has.
fn odd(mac: [u8; 6], source: [u8; 6], port: u16, length: u16) -> Vec<u8> {
    let [from, to] =
        ["fd00:32::2", "fd00:32::1"].map(|ip| ip.parse::<Ipv6Addr>().unwrap().octets());
    let addresses = [from, to].concat();
    let ports = [port, port].map(u16::to_be_bytes).concat();
    let mut udp = [&ports[..], &length.to_be_bytes(), &[0; 2], b"forged"].concat();
    let sum = checksum(&[&addresses[..], &[0, 0, 0, 14, 0, 0, 0, 17], &udp].concat());
    udp[6..8].copy_from_slice(&sum);
    if length > 0 {
        udp.extend(b"more");
    }
    let ip = [0x60, 0, 0, 0, 0, u8::try_from(udp.len()).unwrap(), 17, 64];
    [&mac[..], &source, &[0x86, 0xdd], &ip, &addresses, &udp].concat()
}

/// A frame that asks by ARP who has the address `to` (RFC 826).
fn question(mac: [u8; 6], from: Ipv4Addr, to: Ipv4Addr) -> Vec<u8> {
    let own = [0x0a, 0, 0, 0, 0, 9];
    let kind = [0x08, 0x06, 0, 1, 0x08, 0, 6, 4, 0, 1];
    let (from, to) = (from.octets(), to.octets());
    [&mac[..], &own, &kind, &own, &from, &[0; 6], &to].concat()
}

/// Sends a frame as it is.
fn send_frame(from: &Ns, frame: &[u8]) {
    let hex: String = frame.iter().map(|byte| format!("{byte:02x}")).collect();
    from.sh(&format!(
        "python3 -c \"import socket; s = socket.socket(17, 3); s.bind(('eth0', 0))
s.send(bytes.fromhex('{hex}'))\""
    ));
}

fn hear(ns: &Ns, address: &str) -> UdpSocket {
    let socket = ns.run(|| UdpSocket::bind(address).unwrap());
    socket.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    socket
}

/// What comes first.
fn heard(socket: &UdpSocket) -> String {
    let mut data = [0; 64];
    let length = socket.recv(&mut data).unwrap();
    String::from_utf8_lossy(&data[..length]).into_owned()
}

fn send(from: &Ns, to: &str, data: &[u8]) {
    send_to(from, (to, VXLAN_PORT), data);
}

fn send_to(from: &Ns, to: (&str, u16), data: &[u8]) {
    from.run(|| {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        socket.set_broadcast(true).unwrap();
        // Whether it is refused at once does not matter.
        let _ = socket.send_to(data, to);
    });
}

#[test]
fn nobody_forges_packets_of_the_tunnel() {
    // Also with the short way of packets, which must not lead around the rules.
    for fast_path in [false, true] {
        none_is_forged(&Fabric::new(false, fast_path));
    }
}

fn none_is_forged(fabric: &Fabric) {
    let (pod, node) = (&fabric.pods[0].0, &fabric.nodes[0].ns);
    // Services that lead to the port of a node.
    node.sh("printf '%s\\n' 'table ip t {' 'chain c {' 'type nat hook prerouting priority -100;' \
         'ip daddr 10.96.0.1 udp dport 6784 dnat to 192.0.2.1:6784' \
         'ip daddr 10.96.0.2 udp dport 6784 dnat to 192.0.2.2:6784' '}' '}' | nft -f -");
    for (n, (victim, _, at)) in [(1, &fabric.pods[1]), (2, &fabric.pods[2])] {
        let std::net::IpAddr::V4(to) = at.addresses[0] else { panic!("{at:?}") };
        let socket = hear(victim, "0.0.0.0:4000");
        let tunnelled = |data: &str| tunnelled(n, to, data);
        let (underlay, overlay) = (format!("192.0.2.{n}"), format!("10.32.{n}.1"));
        let service = format!("10.96.0.{n}");
        for to in [&underlay, &overlay, &service, "255.255.255.255"] {
            send(pod, to, &tunnelled(&format!("a pod by {to}")));
        }
        send(node, &overlay, &tunnelled("a process by the overlay"));
        if n == 1 {
            send(node, "127.0.0.1", &tunnelled("a process by loopback"));
            send(node, &underlay, &tunnelled("a process by the underlay"));
        }
        // It is well made: from the underlay it is believed.
        send(&fabric.outside, &underlay, &tunnelled("the underlay"));
        assert_eq!(heard(&socket), "the underlay");
        // Between pods the port is one like any other.
        let socket = hear(victim, "0.0.0.0:6784");
        send(pod, &to.to_string(), b"a pod");
        assert_eq!(heard(&socket), "a pod");
        // Nor does the mesh hear it: it would pass for the node behind whose address it is.
        let mesh = hear(&fabric.nodes[usize::from(n) - 1].ns, &format!("0.0.0.0:{MESH_PORT}"));
        for to in [&underlay, &overlay] {
            send_to(pod, (to, MESH_PORT), b"a pod");
        }
        send_to(&fabric.outside, (&underlay, MESH_PORT), b"the underlay");
        assert_eq!(heard(&mesh), "the underlay");
    }
}

/// Whatever the kernel tracks already.
#[test]
fn what_a_pod_began_to_forge_without_rules_ends_with_them() {
    let ns = node("late");
    let config = || DataplaneConfig::new("n1", NodeId([1; 16]));
    let handle = ns.start(config());
    let mut intent = intent();
    let (key, pod) = pod("c1", "10.32.0.2");
    let pod_ns = attach(&ns, &handle, &mut intent, &key, &pod);
    stop(handle);
    ns.sh("nft flush ruleset && printf '%s\n' 'table ip t {' 'chain c {' \
         'type nat hook postrouting priority 100;' '}' '}' | nft -f -");
    let at = format!("192.0.2.1:{MESH_PORT}");
    let mesh = hear(&ns, &at);
    let forger = hear(&pod_ns, "0.0.0.0:0");
    forger.send_to(b"a pod", &at).unwrap();
    assert_eq!(heard(&mesh), "a pod");
    let handle = ns.start(config());
    settle(&handle, &intent);
    eventually("the end of it", || {
        forger.send_to(b"a pod", &at).unwrap();
        send_to(&ns, ("192.0.2.1", MESH_PORT), b"true");
        let first = heard(&mesh);
        first == "true" || heard(&mesh) != "true"
    });
}

/// A pair of plain devices stands in for WireGuard, which not every kernel has.
#[test]
fn where_encryption_is_required_tunnels_use_nothing_else() {
    let (ns, outside) = (node("clear"), Ns::new("out"));
    ns.sh(&format!(
        "ip link add wg-weft type veth peer name way && ip link set wg-weft up &&
         ip link set way netns {out} && ip link set far netns {out}",
        out = outside.name
    ));
    outside.sh("ip addr add 192.0.2.2/24 dev far && ip link set far up && ip link set way up");
    for ns in [&ns, &outside] {
        // Both ways lead to the same address.
        ns.sh("for file in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 >$file; done");
    }
    let config = DataplaneConfig::new("n1", NodeId([1; 16]));
    let handle = ns.start(DataplaneConfig { encryption: EncryptionMode::Require, ..config });
    let mut intent = intent();
    let (key, pod) = pod("c1", "10.32.0.2");
    let pod_ns = attach(&ns, &handle, &mut intent, &key, &pod);
    // From here on both sides know each other's MAC, and no packet has to wait.
    eventually("the wire", || ns.try_sh("ping -q -c1 -W1 192.0.2.2").0);

    // As if somebody had deleted the routes into WireGuard.
    let peer = hear(&outside, "192.0.2.2:6784");
    send_to(&pod_ns, ("10.32.2.5", 4000), b"in the clear");
    ns.sh("ip route add 192.0.2.2 dev wg-weft src 192.0.2.1");
    // What WireGuard itself sends would be encrypted again and again.
    send(&ns, "192.0.2.2", &[4, 0, 0, 0]);
    send_to(&pod_ns, ("10.32.2.5", 4000), b"encrypted");
    let first = heard(&peer);
    assert!(first.ends_with("encrypted"), "{first}");

    let socket = hear(&pod_ns, "0.0.0.0:4000");
    let frame = |data: &str| tunnelled(1, Ipv4Addr::new(10, 32, 0, 2), data);
    for to in ["192.0.2.1", "192.0.2.255"] {
        send(&outside, to, &frame("in the clear"));
    }
    outside.sh("ip route add 192.0.2.1 dev way");
    send(&outside, "192.0.2.1", &frame("encrypted"));
    assert_eq!(heard(&socket), "encrypted");
    // With the address of a pod, and no tunnel at all.
    outside.sh("ip addr add 10.32.3.9/32 dev far &&
         ip route add 10.32.0.2 via 192.0.2.1 dev far onlink src 10.32.3.9");
    send_to(&outside, ("10.32.0.2", 4000), b"without a tunnel");
    send(&outside, "192.0.2.1", &frame("encrypted"));
    assert_eq!(heard(&socket), "encrypted");
}

/// By chance a client has the tunnels' port, or gets it where its address is translated.
#[test]
fn a_client_with_the_port_of_the_tunnel_is_answered() {
    let fabric = Fabric::new(false, false);
    let (pod, _, at) = &fabric.pods[0];
    fabric.nodes[0].ns.sh("printf '%s\\n' 'table ip t {' 'chain c {' \
         'type nat hook postrouting priority 90;' \
         'udp dport 4001 snat to 192.0.2.1:6784' '}' '}' | nft -f -");
    fabric.outside.sh("ip route add 10.32.1.0/24 via 192.0.2.1");
    for (own, port) in [("192.0.2.254:6784", 4000), ("192.0.2.254:4000", 4001)] {
        let server = hear(pod, &format!("0.0.0.0:{port}"));
        let client = hear(&fabric.outside, own);
        client.send_to(b"question", (at.addresses[0], port)).unwrap();
        let (_, from) = server.recv_from(&mut [0; 64]).unwrap();
        assert_eq!(from.port(), VXLAN_PORT);
        server.send_to(b"answer", from).unwrap();
        assert_eq!(heard(&client), "answer");
    }
    // Nor does masquerading give it to pods: the tunnel would get their answers.
    let server = hear(&fabric.outside, "192.0.2.254:4002");
    for _ in 0..64 {
        let client = hear(pod, "0.0.0.0:0");
        client.send_to(b"question", "192.0.2.254:4002").unwrap();
        let (_, from) = server.recv_from(&mut [0; 64]).unwrap();
        assert!(from.ip() == Ipv4Addr::new(192, 0, 2, 1) && from.port() > VXLAN_PORT, "{from}");
        server.send_to(b"answer", from).unwrap();
        assert_eq!(heard(&client), "answer");
    }
    // A port that only root can have stays one: servers may ask for that.
    hear(pod, "0.0.0.0:700").send_to(b"question", "192.0.2.254:4002").unwrap();
    let (_, from) = server.recv_from(&mut [0; 64]).unwrap();
    assert!(from.port() < 1024, "{from}");
}

/// Among them are frames to an address that is reserved for bridges.
#[test]
fn no_frame_of_a_pod_passes_by_the_rules() {
    const RESERVED: [u8; 6] = [0x01, 0x80, 0xc2, 0, 0, 0x0e];
    let ns = node("macs");
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    let mut intent = intent();
    // With IPv4 alone the host forwards no IPv6, and listens to routers.
    intent.ranges.truncate(1);
    intent.own.truncate(1);
    intent.blocks.truncate(1);
    let (key, pod) = pod("c1", "10.32.0.2");
    let pod_ns = attach(&ns, &handle, &mut intent, &key, &pod);
    let socket = hear(&ns, "192.0.2.1:4000");
    let (from, to) = (Ipv4Addr::new(192, 0, 2, 7), Ipv4Addr::new(192, 0, 2, 1));
    for mac in [RESERVED, bridge_mac("n1")] {
        send_frame(&pod_ns, &advertisement(mac));
        send_frame(&pod_ns, &datagram(mac, from, to, b"forged"));
    }
    send_to(&pod_ns, ("192.0.2.1", 4000), b"true");
    let routes = ns.sh("ip -6 route show default");
    assert_eq!((heard(&socket).as_str(), routes.as_str()), ("true", ""));
}

#[test]
fn an_odd_datagram_gets_past_no_rule() {
    let ns = node("odd");
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    let mut intent = intent();
    let (key, pod) = pod("c1", "fd00:32::2");
    let pod_ns = attach(&ns, &handle, &mut intent, &key, &pod);
    eventually("its address", || !ns.sh("ip addr show dev weft").contains("tentative"));
    let (other, mesh) = (hear(&ns, "[::]:4000"), hear(&ns, &format!("[::]:{MESH_PORT}")));
    for length in [0, 14] {
        for port in [MESH_PORT, 4000] {
            send_frame(&pod_ns, &odd(bridge_mac("n1"), pod.mac, port, length));
        }
    }
    // Linux 6.18 takes both kinds, 7.3 not all of them.
    assert_eq!(heard(&other), "forged", "it is well made");
    ns.run(|| {
        let socket = UdpSocket::bind("[::]:0").unwrap();
        socket.send_to(b"true", ("fd00:32::1", MESH_PORT)).unwrap();
    });
    assert_eq!(heard(&mesh), "true");
}

/// The kernel notes whom it answers. With the table of neighbours full, the node would reach nobody
/// new.
#[test]
fn a_pod_makes_up_no_neighbours_of_its_node() {
    let ns = node("arp");
    let config = || DataplaneConfig::new("n1", NodeId([1; 16]));
    let handle = ns.start(config());
    let mut intent = intent();
    let (key, pod) = pod("c1", "10.32.0.2");
    let pod_ns = attach(&ns, &handle, &mut intent, &key, &pod);
    let ask = |from: u8| {
        let (from, to) = (Ipv4Addr::new(192, 0, 2, from), Ipv4Addr::new(192, 0, 2, 1));
        send_frame(&pod_ns, &question(bridge_mac("n1"), from, to));
    };
    let host = &pod.host_ifname;
    let known = || ns.sh(&format!("ip neigh show dev {host}"));
    stop(handle);
    // As the kernel has it for any device.
    ns.sh(&format!(
        "cd /proc/sys/net/ipv4/conf &&
         for file in */rp_filter all/arp_ignore {host}/arp_ignore; do echo 0 >$file; done"
    ));
    ask(7);
    eventually("a neighbour that nobody is", || known().contains("192.0.2.7 "));
    let handle = ns.start(config());
    settle(&handle, &intent);
    ask(8);
    // What the pod sends next, the node hears later.
    let socket = hear(&ns, "192.0.2.1:4000");
    send_to(&pod_ns, ("192.0.2.1", 4000), b"true");
    assert_eq!(heard(&socket), "true");
    assert!(!known().contains("192.0.2.8 "), "{}", known());
    // The node itself may ask: so it finds a pod whose entry somebody has deleted.
    stop(handle);
    ns.sh(&format!("ip neigh del 10.32.0.2 dev {host} && ping -q -c1 -W9 10.32.0.2"));
}

/// Where a pod has a host port, the kernel takes packets to loopback addresses from it.
#[test]
fn a_pod_sends_from_its_own_address_and_not_to_the_loopback_of_its_node() {
    let ns = node("senders");
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    let mut intent = intent();
    let (key, mut pod) = pod("c1", "10.32.0.2");
    pod.port_mappings.push(web_port());
    let pod_ns = attach(&ns, &handle, &mut intent, &key, &pod);
    ns.sh("for file in /proc/sys/net/ipv4/conf/*/route_localnet; do echo 1 >$file; done");
    let [node, loopback] = ["192.0.2.1:4000", "127.0.0.1:4000"].map(|to| hear(&ns, to));
    let own = Ipv4Addr::new(10, 32, 0, 2);
    let other = Ipv4Addr::new(10, 32, 0, 3);
    for (from, to) in [
        (other, Ipv4Addr::new(192, 0, 2, 1)),
        (other, Ipv4Addr::LOCALHOST),
        (own, Ipv4Addr::LOCALHOST),
    ] {
        let mut frame = datagram(bridge_mac("n1"), from, to, b"forged");
        frame[6..12].copy_from_slice(&pod.mac);
        send_frame(&pod_ns, &frame);
    }
    for (from, to) in [(&pod_ns, "192.0.2.1"), (&ns, "127.0.0.1")] {
        send_to(from, (to, 4000), b"true");
    }
    assert_eq!([node, loopback].map(|socket| heard(&socket)), ["true", "true"]);
}

/// The kernel puts fragments together before it asks most rules, and then the packet comes in by the
/// device of whoever has sent the last one.
#[test]
fn no_pod_adds_its_own_to_the_fragments_of_another() {
    let ns = node("parts");
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    let mut intent = intent();
    let pods = [pod("c1", "10.32.0.2"), pod("c2", "10.32.0.3")];
    intent.pods.extend(pods.iter().cloned());
    settle(&handle, &intent);
    let [forger, other] = pods.each_ref().map(|(key, pod)| {
        let pod_ns = Ns::new("p");
        wire(&ns, &pod_ns, key, pod);
        pod_ns
    });
    let socket = hear(&ns, "192.0.2.1:4000");
    let (from, to) = (Ipv4Addr::new(10, 32, 0, 3), Ipv4Addr::new(192, 0, 2, 1));
    let parts = |data: &[u8]| fragments(&datagram(bridge_mac("n1"), from, to, data));
    let ([begin, end], [_, forged]) = (parts(b"all of it is true"), parts(b"all of it is fake"));
    send_frame(&forger, &forged);
    send_frame(&other, &begin);
    send_frame(&other, &end);
    assert_eq!(heard(&socket), "all of it is true");
}
