//! Tests of egress traffic to external hosts, which have no route to pods.

use super::ns::Start as _;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use weft_proto::id::NodeId;
use weft_proto::names::VXLAN_PORT;

use super::node::{intent, node};
use super::ns::{attach, pod, stop};
use crate::intent::Intent;
use crate::{DataplaneConfig, DataplaneHandle};
use weft_testkit::{Ns, eventually};

const SOCKET_TIMEOUT: Duration = Duration::from_secs(20);

/// A node with two dual-stack pods, and an external server (192.0.2.254).
struct Fixture {
    node: Ns,
    outside: Ns,
    handle: Option<DataplaneHandle>,
    intent: Intent,
    pods: Vec<Ns>,
}

fn config(preserve_ports: bool) -> DataplaneConfig {
    DataplaneConfig { preserve_ports, ..DataplaneConfig::new("n1", NodeId([1; 16])) }
}

impl Fixture {
    fn new(what: &str, preserve_ports: bool) -> Self {
        let (node, outside) = (node(what), Ns::new("out"));
        node.sh(&format!(
            "ip link set far netns {} && ip addr add 2001:db8::1/64 dev eth0 nodad &&
             ip -6 route add default via 2001:db8::254",
            outside.name
        ));
        outside.sh("ip addr add 192.0.2.254/24 dev far && ip addr add 192.0.2.253/24 dev far &&
                    ip addr add 2001:db8::254/64 dev far nodad && ip link set far up");
        let (handle, mut intent) = (node.start(config(preserve_ports)), intent());
        let mut pods = Vec::new();
        for n in [2, 3] {
            let (key, mut pod) = pod(&format!("c{n}"), &format!("10.32.0.{n}"));
            pod.addresses.push(format!("fd00:32::{n}").parse().unwrap());
            pods.push(attach(&node, &handle, &mut intent, &key, &pod));
        }
        for server in ["192.0.2.254", "2001:db8::254"] {
            eventually("underlay connectivity", || {
                pods[0].try_sh(&format!("ping -q -c1 -W1 {server}")).0
            });
        }
        Self { node, outside, handle: Some(handle), intent, pods }
    }

    /// Stops the agent and flushes its rules, as a firewall restart does. The firewall's own rules
    /// keep conntrack active.
    fn stop_and_flush_rules(&mut self) {
        stop(self.handle.take().unwrap());
        self.node.sh("nft flush ruleset && printf '%s\n' 'table inet t {' 'chain c {' \
             'type filter hook forward priority 0;' 'ct state established accept' '}' '}' | nft -f -");
    }

    fn restart_agent(&mut self) {
        let handle = self.node.start(config(false));
        super::ns::apply_intent(&handle, &self.intent);
        self.handle = Some(handle);
    }
}

fn bind_udp(ns: &Ns, at: &str) -> UdpSocket {
    let socket = ns.run(|| UdpSocket::bind(at).unwrap());
    socket.set_read_timeout(Some(SOCKET_TIMEOUT)).unwrap();
    socket
}

/// Sends a datagram and returns the source address that the server sees.
fn source_seen_by(client: &UdpSocket, server: &UdpSocket) -> SocketAddr {
    client.send_to(b"question", server.local_addr().unwrap()).unwrap();
    server.recv_from(&mut [0; 64]).unwrap().1
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn connections_started_without_rules_are_masqueraded_once_rules_return() {
    let mut fixture = Fixture::new("begun", false);
    let servers =
        ["192.0.2.254:4000", "[2001:db8::254]:4000"].map(|at| bind_udp(&fixture.outside, at));
    let listener = fixture.outside.run(|| TcpListener::bind("192.0.2.254:4000").unwrap());
    let clients = ["0.0.0.0:0", "[::]:0"].map(|any| bind_udp(&fixture.pods[0], any));
    fixture.stop_and_flush_rules();
    for (client, server, own) in [(0, 0, "10.32.0.2"), (1, 1, "fd00:32::2")] {
        assert_eq!(
            source_seen_by(&clients[client], &servers[server]).ip(),
            ip(own),
            "no SNAT without rules"
        );
    }
    // A connection that gets replies anyway must keep its source address, because its peer would
    // not recognize another one.
    fixture.outside.sh("ip route add 10.32.0.3 via 192.0.2.1");
    let answered = bind_udp(&fixture.pods[1], "0.0.0.0:0");
    let from = source_seen_by(&answered, &servers[0]);
    servers[0].send_to(b"answer", from).unwrap();
    answered.recv(&mut [0; 64]).unwrap();
    let ping = std::process::Command::new("ip")
        .args([
            "netns",
            "exec",
            &fixture.pods[0].name,
            "ping",
            "-q",
            "-i0.2",
            "-c40",
            "192.0.2.254",
        ])
        .stdout(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    let pod = fixture.pods[0].name.clone();
    let opened = std::thread::spawn(move || {
        let file = std::fs::File::open(format!("/run/netns/{pod}")).unwrap();
        nix::sched::setns(file, nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        TcpStream::connect_timeout(&"192.0.2.254:4000".parse().unwrap(), SOCKET_TIMEOUT).unwrap();
    });
    eventually("all connections to have conntrack entries", || {
        let tracked = fixture.node.sh("conntrack -L -s 10.32.0.2 2>/dev/null");
        tracked.contains("icmp") && tracked.contains("SYN_SENT")
    });
    fixture.restart_agent();
    for (client, server, own) in [(0, 0, "192.0.2.1"), (1, 1, "2001:db8::1")] {
        eventually("SNAT", || source_seen_by(&clients[client], &servers[server]).ip() == ip(own));
    }
    assert_eq!(source_seen_by(&answered, &servers[0]), from);
    assert_eq!(listener.accept().unwrap().1.ip(), ip("192.0.2.1"));
    opened.join().unwrap();
    let output = String::from_utf8(ping.wait_with_output().unwrap().stdout).unwrap();
    assert!(!output.contains(" 0 received"), "{output}");
}

/// There is always a short gap between the flush and the repair.
#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn connections_started_during_a_rule_repair_are_masqueraded() {
    let fixture = Fixture::new("moment", false);
    let server = bind_udp(&fixture.outside, "192.0.2.254:4000");
    let mut clients = Vec::new();
    for _ in 0..5 {
        fixture.node.sh("nft flush ruleset");
        for _ in 0..100 {
            let client = bind_udp(&fixture.pods[0], "0.0.0.0:0");
            source_seen_by(&client, &server);
            clients.push(client);
        }
    }
    let own = ip("192.0.2.1");
    eventually("all to be translated", || {
        clients.iter().filter(|client| source_seen_by(client, &server).ip() != own).count() == 0
    });
}

/// Models connections whose conntrack entries expired after days of idleness. The first two cases
/// are a client's final packets, a RST and a FIN.
#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn invalid_packets_never_leave_with_a_pod_address() {
    let fixture = Fixture::new("astray", false);
    let count = "printf '%s\n' 'table inet t {' 'chain c {' 'type filter hook prerouting priority -400;' \
         'ip saddr 10.32.0.0/12 counter' 'ip6 saddr fd00:32::/64 counter' '}' '}' | nft -f -";
    fixture.outside.sh(count);
    fixture.pods[1].sh(count);
    let zero_counters =
        |ns: &Ns| ns.sh("nft list table inet t").matches("counter packets 0 ").count();
    // One listener serves all cases, because a closed one keeps its port while another test's child
    // process has a copy of the descriptor.
    let listener = fixture.outside.run(|| TcpListener::bind("[::]:4000").unwrap());
    for (server, reads_data) in
        [("192.0.2.254", false), ("192.0.2.254", true), ("2001:db8::254", false)]
    {
        let at = SocketAddr::new(ip(server), 4000);
        let client = fixture.pods[0].run(|| TcpStream::connect(at).unwrap());
        let (mut served, _) = listener.accept().unwrap();
        served.write_all(b"unread").unwrap();
        if reads_data {
            (&client).read_exact(&mut [0; 6]).unwrap();
        } else {
            // Closing a socket with unread data sends a RST.
            eventually("data", || client.peek(&mut [0; 6]).unwrap() == 6);
        }
        fixture.node.sh("conntrack -F 2>/dev/null");
        drop(client);
    }
    // Send an unsolicited SYN-ACK, and an ICMP error that matches no connection.
    let send_invalid = |to: &str| {
        format!(
            "python3 -c \"import socket, struct
def total(b): n = sum(struct.unpack('!%dH' % (len(b) // 2), b)); n = (n >> 16) + (n & 65535); return (65535 - n - (n >> 16)) & 65535
own, to = socket.inet_aton('10.32.0.2'), socket.inet_aton('{to}')
tcp = lambda sum: struct.pack('!HHIIBBHHH', 4000, 4001, 1, 1, 80, 18, 1000, sum, 0)
s = socket.socket(2, 3, 6); s.sendto(tcp(total(own + to + bytes([0, 6, 0, 20]) + tcp(0))), ('{to}', 0))
inner = struct.pack('!BBHHHBBH', 69, 0, 28, 0, 0, 64, 17, 0) + to + own + struct.pack('!HHHH', 9, 9, 8, 0)
icmp = lambda sum: struct.pack('!BBHI', 3, 3, sum, 0) + inner
s = socket.socket(2, 3, 1); s.sendto(icmp(total(icmp(0))), ('{to}', 0))\""
        )
    };
    fixture.pods[0].sh(&send_invalid("192.0.2.254"));
    fixture.pods[0].sh(&send_invalid("10.32.0.3"));
    eventually("the packets to the other pod", || zero_counters(&fixture.pods[1]) == 1);
    let external_counters = fixture.outside.sh("nft list table inet t");
    assert_eq!(zero_counters(&fixture.outside), 2, "{external_counters}");
    // Packets with a valid connection still pass.
    fixture.pods[0].sh("ping -q -c1 -W9 192.0.2.254");
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn source_port_is_preserved_for_all_servers() {
    let fixture = Fixture::new("ports", true);
    let servers = ["192.0.2.254:4000", "192.0.2.253:4000"].map(|at| bind_udp(&fixture.outside, at));
    for port in [700, 5060, 41_641] {
        let client = bind_udp(&fixture.pods[0], &format!("0.0.0.0:{port}"));
        let ports = servers.each_ref().map(|server| source_seen_by(&client, server).port());
        assert_eq!(ports, [port; 2]);
        // Another pod uses the same source port toward the same server.
        let other = bind_udp(&fixture.pods[1], &format!("0.0.0.0:{port}"));
        assert_ne!(source_seen_by(&other, &servers[0]).port(), port);
    }
    // The VXLAN port is not preserved, because the tunnel would receive the reply.
    let client = bind_udp(&fixture.pods[0], &format!("0.0.0.0:{VXLAN_PORT}"));
    assert_ne!(source_seen_by(&client, &servers[0]).port(), VXLAN_PORT);
}

/// Models ConnMan, which adds such a route for each new veth.
#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn a_connection_survives_a_default_route_into_a_pod() {
    let mut fixture = Fixture::new("misrouted", false);
    let at = SocketAddr::new(ip("192.0.2.254"), 4000);
    let listener = fixture.outside.run(|| TcpListener::bind(at).unwrap());
    let mut client = fixture.pods[0].run(|| TcpStream::connect(at).unwrap());
    let (mut served, _) = listener.accept().unwrap();
    stop(fixture.handle.take().unwrap());
    let veth = &fixture.intent.pods.values().next_back().unwrap().host_ifname;
    fixture.node.sh(&format!("ip route add {} dev {veth}", at.ip()));
    client.write_all(b"x").unwrap();
    fixture.node.sh(&format!("ip route del {}", at.ip()));
    served.set_read_timeout(Some(SOCKET_TIMEOUT)).unwrap();
    served.read_exact(&mut [0]).unwrap();
}
