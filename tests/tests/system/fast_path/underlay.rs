//! Packets between nodes also bypass the VXLAN device, unless other software needs them to
//! pass through it.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};

use anyhow::{Context, bail, ensure};
use weft_lab::netns::Netns;
use weft_proto::checksum::checksum;
use weft_proto::id::NodeId;
use weft_proto::names::{VNI, VXLAN, VXLAN_PORT, vxlan_mac};
use weft_tests::stream::{SteadyStream, bulk, connect_in};
use weft_tests::{Cluster, Node, Pod, Result, WAIT_TIMEOUT, nft_counter, wait_until};

use super::observers::{bind_queue, open_capture_socket};
use crate::detours::{drop_between, wait_detour};

/// Packets per direction of a flow between two readings of the counters.
const PACKETS_PER_SAMPLE: u64 = 200;

/// Waits until the tcx programs are attached to the uplink. Expects a dual-stack pod network.
pub(super) fn wait_uplink_programs(node: &Node) -> Result {
    wait_until("programs on the uplink", WAIT_TIMEOUT, || {
        let open = std::fs::read_dir(format!("/proc/{}/fd", node.agent()?.pid()))?;
        let targets = open.filter_map(|fd| std::fs::read_link(fd.ok()?.path()).ok());
        let links = targets.filter(|target| target.to_string_lossy().ends_with("link"));
        // Kernels before 6.6 have no tcx, and therefore no programs on the uplink.
        Ok(links.count() == 4 || weft_host::linux::version() < [6, 6, 0])
    })
    .map(drop)
}

/// Both sockets of a UDP flow.
pub(super) struct UdpFlow {
    client: UdpSocket,
    server: UdpSocket,
}

impl UdpFlow {
    pub(super) fn new(from: &Pod, to: &Pod, address: IpAddr) -> Result<Self> {
        let any = if address.is_ipv6() { "[::]:0" } else { "0.0.0.0:0" };
        let client = from.netns().run(|| UdpSocket::bind(any))??;
        let server = to.netns().run(|| UdpSocket::bind((address, 0)))??;
        client.connect(server.local_addr()?)?;
        [&client, &server].iter().try_for_each(|end| end.set_read_timeout(Some(WAIT_TIMEOUT)))?;
        Ok(Self { client, server })
    }

    /// Sends datagrams, cycling through `lengths`, and verifies that each is echoed unchanged.
    pub(super) fn exchange(&self, lengths: impl Iterator<Item = usize> + Clone) -> Result {
        let mut got = [0; 2000];
        for length in lengths.cycle().take(PACKETS_PER_SAMPLE as usize) {
            let sent: Vec<u8> = (0..length).map(|at| (at * length) as u8).collect();
            self.client.send(&sent)?;
            let (length, from) = self.server.recv_from(&mut got).context("the request was lost")?;
            self.server.send_to(&got[..length], from)?;
            let length = self.client.recv(&mut got).context("the reply was lost")?;
            ensure!(got[..length] == sent, "{:?} instead of {sent:?}", &got[..length]);
        }
        Ok(())
    }

    pub(super) fn exchange_small(&self) -> Result {
        self.exchange((0..900).step_by(7))
    }
}

/// Both sockets of a TCP connection.
pub(super) struct TcpFlow {
    client: TcpStream,
    server: TcpStream,
}

impl TcpFlow {
    pub(super) fn new(from: &Pod, to: &Pod, address: IpAddr) -> Result<Self> {
        Self::connect(from, to, (address, 0).into(), None)
    }

    /// Connects to `at`, through the address `via` if there is one.
    pub(super) fn connect(
        from: &Pod,
        to: &Pod,
        at: SocketAddr,
        via: Option<SocketAddr>,
    ) -> Result<Self> {
        let (client, server) = connect_in(&from.netns(), &to.netns(), at, via)?;
        [&client, &server].iter().try_for_each(|end| end.set_nodelay(true))?;
        Ok(Self { client, server })
    }

    /// Sends small segments, and verifies that each is echoed unchanged.
    ///
    /// One thread drives both ends without sleeping. A packet passes through the VXLAN device every
    /// 50 ms, so the share of such packets would grow with each wait for a busy CPU.
    pub(super) fn exchange_small(&self) -> Result {
        let (mut client, mut server, mut got) = (&self.client, &self.server, [0; 8]);
        for sent in (0..PACKETS_PER_SAMPLE).map(u64::to_be_bytes) {
            client.write_all(&sent)?;
            server.read_exact(&mut got).context("the request was lost")?;
            server.write_all(&got)?;
            client.read_exact(&mut got).context("the reply was lost")?;
            ensure!(got == sent, "{got:?} instead of {sent:?}");
        }
        Ok(())
    }
}

/// Returns the number of packets that the VXLAN device sends and receives while `traffic` runs.
fn count_vxlan_packets(node: &Node, traffic: impl Fn() -> Result) -> Result<[u64; 2]> {
    let before = node.vxlan_packets()?;
    traffic()?;
    let after = node.vxlan_packets()?;
    Ok([0, 1].map(|direction| after[direction] - before[direction]))
}

pub(super) fn assert_no_bypass(node: &Node, flow: &UdpFlow, samples: usize) -> Result {
    for _ in 0..samples {
        let packets = count_vxlan_packets(node, || flow.exchange_small())?;
        ensure!(packets.iter().all(|packets| *packets >= PACKETS_PER_SAMPLE), "{packets:?}");
    }
    Ok(())
}

pub(super) fn wait_vxlan_bypass(node: &Node, what: &str, traffic: impl Fn() -> Result) -> Result {
    // A traffic error ends the wait and fails it, instead of being retried.
    let mut failed = None;
    wait_until(&format!("{what} to bypass the VXLAN device"), WAIT_TIMEOUT, || {
        match count_vxlan_packets(node, &traffic) {
            Ok(packets) => Ok(packets.iter().all(|packets| *packets < PACKETS_PER_SAMPLE / 4)),
            Err(error) => Ok(failed.replace(error).is_none()),
        }
    })?;
    failed.map_or(Ok(()), Err)
}

pub(super) fn wait_for_echoes(stream: &SteadyStream) -> Result {
    let echoed = stream.echoed();
    wait_until("echoes", WAIT_TIMEOUT, || Ok(stream.echoed() > echoed + PACKETS_PER_SAMPLE))
        .map(drop)
}

pub(super) fn assert_no_checksum_errors(netns: &Netns) -> Result {
    let errors = netns.exec(&["nstat", "-asz", "*CsumErrors", "*InHdrErrors"])?;
    let mut counters = errors.lines().filter_map(|line| line.split_whitespace().nth(1));
    ensure!(errors.contains("TcpInCsumErrors") && counters.all(|count| count == "0"), "{errors}");
    Ok(())
}

/// The fast path is off on the third node, so its kernel validates the outer headers.
#[test]
fn small_packets_of_both_families_bypass_the_vxlan_device() -> Result {
    let builder = Cluster::builder().range("10.32.0.0/12,fd00:10::/48");
    let cluster = builder.node_env(3, "FAST_PATH", "off").start()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    let (node, client) = (cluster.node(1), &pods[0]);
    for offloaded in [true, false] {
        for server in &pods[1..] {
            for address in server.result.addresses().iter().map(ipnet::IpNet::addr) {
                let flow = UdpFlow::new(client, server, address)?;
                wait_vxlan_bypass(node, &format!("UDP to {address}"), || flow.exchange_small())?;
                let flow = TcpFlow::new(client, server, address)?;
                wait_vxlan_bypass(node, &format!("TCP to {address}"), || flow.exchange_small())?;
            }
            bulk(client, server, 4 << 20)?;
        }
        // Disable offloads, so that every checksum is computed and verified from now on.
        for node in cluster.nodes().iter().filter(|_| offloaded) {
            node.exec(&["ethtool", "-K", "eth0", "tx", "off", "rx", "off"])?;
        }
        for pod in &pods {
            pod.netns().exec(&["ethtool", "-K", "eth0", "rx", "off"])?;
            assert_no_checksum_errors(&pod.netns())?;
        }
    }
    Ok(())
}

/// Counts the packets that match `rule` on a node's netfilter hook, while `traffic` runs.
fn count_at_hook(node: &Node, hook: &str, rule: &str, traffic: impl Fn() -> Result) -> Result<u64> {
    let chain = format!("chain c {{ type filter hook {hook} priority 0; {rule} counter; }}");
    node.exec(&["nft", &format!("table inet count {{ {chain}; }}")])?;
    traffic()?;
    let counter = nft_counter::read(&node.netns(), "table inet count")?;
    node.exec(&["nft", "delete table inet count"])?;
    Ok(counter.packets)
}

/// Sends each of [`PACKETS_PER_SAMPLE`] queries on a new flow, and verifies its response.
fn query_on_new_flows(client: &Pod, server: &UdpSocket) -> Result {
    let to = server.local_addr()?;
    client.netns().run(|| {
        let mut got = [0; 8];
        for number in 0..PACKETS_PER_SAMPLE {
            let socket = UdpSocket::bind(if to.is_ipv6() { "[::]:0" } else { "0.0.0.0:0" })?;
            socket.set_read_timeout(Some(WAIT_TIMEOUT))?;
            socket.send_to(&number.to_be_bytes(), to)?;
            let (_, from) = server.recv_from(&mut got).context("the query was lost")?;
            server.send_to(&got, from)?;
            socket.recv(&mut got).context("the response was lost")?;
            ensure!(got == number.to_be_bytes());
        }
        Ok(())
    })?
}

#[test]
fn new_flows_bypass_the_vxlan_device_but_pass_netfilter() -> Result {
    let cluster = Cluster::builder().nodes(2).range("10.32.0.0/12,fd00:10::/48").start()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    for address in pods[1].result.addresses().iter().map(ipnet::IpNet::addr) {
        let server = pods[1].netns().run(|| UdpSocket::bind((address, 5300)))??;
        server.set_read_timeout(Some(WAIT_TIMEOUT))?;
        for (node, direction) in cluster.nodes().iter().zip(["oifname", "iifname"]) {
            let samples = Cell::new(0);
            let rule = format!("{direction} {VXLAN} udp dport 5300");
            let forwarded = count_at_hook(node, "forward", &rule, || {
                wait_vxlan_bypass(node, "new flows", || {
                    samples.set(samples.get() + 1);
                    query_on_new_flows(&pods[0], &server)
                })
            })?;
            ensure!(forwarded == samples.get() * PACKETS_PER_SAMPLE, "{forwarded}, {samples:?}");
        }
    }
    Ok(())
}

/// Routers and NICs choose a link or a queue by the outer source port, so a change would reorder the flow.
#[test]
fn small_and_large_packets_of_a_flow_have_the_same_outer_source_port() -> Result {
    const FLOWS: usize = 20;
    let cluster = Cluster::builder().nodes(2).node_env(2, "FAST_PATH", "off").start()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    let receiver = cluster.node(2);
    let mut distinct_ports = BTreeSet::new();
    for _ in 0..FLOWS {
        let flow = UdpFlow::new(&pods[0], &pods[1], pods[1].address())?;
        // The inner ports are 50 bytes after the start of the outer UDP header.
        let [from, to] = [flow.client.local_addr()?.port(), flow.server.local_addr()?.port()];
        let rule = format!("@th,400,16 {from} @th,416,16 {to} add @ports {{ udp sport }}");
        let chain = format!("chain c {{ type filter hook input priority 0; {rule}; }}");
        let set = "set ports { type inet_service; flags dynamic; }";
        receiver.exec(&["nft", &format!("table ip seen {{ {set}; {chain}; }}")])?;
        wait_vxlan_bypass(cluster.node(1), "a flow", || flow.exchange_small())?;
        flow.exchange([1300, 10].into_iter())?;
        let ports = receiver.exec(&["nft", "list set ip seen ports"])?;
        let (_, elements) = ports.split_once("elements").context("no packet was seen")?;
        ensure!(!elements.contains(','), "{ports}");
        receiver.exec(&["nft", "delete table ip seen"])?;
        distinct_ports.insert(elements.to_owned());
    }
    ensure!(distinct_ports.len() > FLOWS / 2, "the flows share their ports: {distinct_ports:?}");
    Ok(())
}

#[test]
fn vxlan_bypass_is_off_when_packets_must_pass_the_device() -> Result {
    let mut cluster = Cluster::builder().nodes(2).start()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    let (node, flow) = (cluster.node(1), UdpFlow::new(&pods[0], &pods[1], pods[1].address())?);
    let wait_no_bypass = |cause: &str| {
        wait_until(
            &format!("all packets to pass the VXLAN device because of {cause}"),
            WAIT_TIMEOUT,
            || {
                // Take several samples: until the flow is relearned, its packets pass the device
                // anyway.
                assert_no_bypass(node, &flow, 10)?;
                Ok(true)
            },
        )
    };
    let run = |command: &str| node.exec(&command.split(' ').collect::<Vec<_>>());
    wait_vxlan_bypass(node, "a flow", || flow.exchange_small())?;

    let capture = node.netns().run(|| open_capture_socket(VXLAN))??;
    wait_no_bypass("a capture")?;
    drop(capture);
    wait_vxlan_bypass(node, "a flow after the capture", || flow.exchange_small())?;

    let reader = node.netns().run(bind_queue)??;
    wait_no_bypass("an NFQUEUE reader")?;
    drop(reader);
    wait_vxlan_bypass(node, "a flow after the reader", || flow.exchange_small())?;

    let rule = "nft table ip host { chain c { type filter hook output priority 0; udp dport 6784";
    let hash_policy = "sysctl net.ipv4.fib_multipath_hash_policy";
    for (cause, setup, teardown) in [
        ("a filter", "tc qdisc add dev eth0 ingress", "tc qdisc del dev eth0 ingress"),
        ("a checksum", "ethtool -K weft-vx tx off", "ethtool -K weft-vx tx on"),
        ("per-flow ECMP", &format!("{hash_policy}=1"), &format!("{hash_policy}=0")),
        ("a traffic class", &format!("{rule} ip dscp set cs1; }}; }}"), "nft delete table ip host"),
        ("a mark", &format!("{rule} meta mark set 1; }}; }}"), "nft delete table ip host"),
    ] {
        run(setup)?;
        wait_no_bypass(cause)?;
        run(teardown)?;
        wait_vxlan_bypass(node, &format!("a flow after {cause}"), || flow.exchange_small())?;
    }

    // No program remains on the uplink when the agent exits.
    cluster.node_mut(1).kill9()?;
    let [_, received] = count_vxlan_packets(cluster.node(1), || flow.exchange_small())?;
    ensure!(received >= PACKETS_PER_SAMPLE, "{received}");
    Ok(())
}

/// Builds the payload of the outer UDP datagram: a VXLAN frame that carries an IPv4 UDP datagram
/// without a checksum.
fn vxlan_payload(
    from: SocketAddr,
    to: SocketAddr,
    mac: [u8; 6],
    content: &[u8],
) -> Result<Vec<u8>> {
    let (SocketAddr::V4(from), SocketAddr::V4(to)) = (from, to) else { bail!("no IPv4") };
    let length = u8::try_from(content.len())?;
    let mut ip = vec![0x45, 0, 0, 28 + length, 0, 0, 0, 0, 64, 17, 0, 0];
    ip.extend([from.ip().octets(), to.ip().octets()].concat());
    let sum = checksum(&[&ip]);
    ip[10..12].copy_from_slice(&sum.to_be_bytes());
    let udp =
        [from.port().to_be_bytes(), to.port().to_be_bytes(), [0, 8 + length], [0, 0]].concat();
    let vxlan = [[8, 0, 0, 0], (VNI << 8).to_be_bytes()].concat();
    Ok([&vxlan[..], &mac, &[2; 6], &[8, 0], &ip, &udp, content].concat())
}

#[test]
fn host_firewall_blocks_forged_packets_of_a_known_flow() -> Result {
    let cluster = Cluster::builder().nodes(2).start()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    let (node, flow) = (cluster.node(2), UdpFlow::new(&pods[0], &pods[1], pods[1].address())?);
    // Clear the UDP checksum, as in the nodes' own VXLAN packets.
    let chain = "chain c { type filter hook output priority 0; udp checksum set 0; }";
    cluster.underlay().exec(&["nft", &format!("table ip bare {{ {chain}; }}")])?;
    let forger = cluster.underlay().run(|| UdpSocket::bind("0.0.0.0:0"))??;
    let mac = vxlan_mac(&node.status()?.node.id.parse::<NodeId>()?.0);
    let packet =
        vxlan_payload(flow.client.local_addr()?, flow.server.local_addr()?, mac, b"forged")?;
    let forge = || forger.send_to(&packet, (node.plan.address, VXLAN_PORT));

    flow.exchange_small()?;
    forge()?;
    let mut got = [0; 8];
    let length = flow.server.recv(&mut got)?;
    ensure!(&got[..length] == b"forged", "without a firewall, the forged packet must arrive");

    let rule = format!("udp dport {VXLAN_PORT} ip saddr != {} drop", cluster.node(1).plan.address);
    let chain = format!("chain c {{ type filter hook input priority 0; {rule}; }}");
    node.exec(&["nft", &format!("table ip host {{ {chain}; }}")])?;
    wait_vxlan_bypass(node, "a flow that also receives forged packets", || {
        flow.exchange([1].into_iter().inspect(|_| drop(forge())))
    })
}

/// The nftables rules that record which tunnels are in use see few of the bypassing packets.
#[test]
fn a_tunnel_failure_is_detected_while_packets_bypass_the_device() -> Result {
    let cluster = Cluster::builder().start()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    let stream = SteadyStream::start(&pods[0], &pods[1])?;
    let flow = TcpFlow::new(&pods[0], &pods[1], pods[1].address())?;
    for number in [1, 2] {
        wait_vxlan_bypass(cluster.node(number), "TCP", || flow.exchange_small())?;
    }
    let peer = cluster.node(2).plan.address.to_string();
    wait_until("the tunnel to count as in use", WAIT_TIMEOUT, || {
        Ok(cluster.node(1).exec(&["nft", "list set inet weft sent4"])?.contains(&peer))
    })?;
    drop_between(&cluster, &[(1, 2, "udp dport 6784")])?;
    wait_detour(&cluster, 1, 2)?;
    wait_for_echoes(&stream)?;
    stream.stop().map(drop)
}
