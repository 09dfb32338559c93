//! Small packets between nodes skip the tunnel's device as well, unless somebody needs them to pass it.

use std::net::{IpAddr, SocketAddr, UdpSocket};

use anyhow::{Context, bail, ensure};
use weft_proto::checksum::checksum;
use weft_proto::id::NodeId;
use weft_proto::names::{VNI, VXLAN, VXLAN_PORT, vxlan_mac};
use weft_tests::stream::{Steady, bulk};
use weft_tests::{Cluster, Node, PATIENCE, Pod, Result, wait_until};

use super::others::capture_at;
use crate::detours::{cut, wait_detour};

/// Of a flow in each direction, for one look at the counters.
const PACKETS: u64 = 200;

/// With pods of both families: the kernel has taken the programs for the device between the nodes.
pub(super) fn wait_attached(node: &Node) -> Result {
    wait_until("programs on the device between the nodes", PATIENCE, || {
        let open = std::fs::read_dir(format!("/proc/{}/fd", node.agent()?.pid()))?;
        let targets = open.filter_map(|fd| std::fs::read_link(fd.ok()?.path()).ok());
        let links = targets.filter(|target| target.to_string_lossy().ends_with("link"));
        // Older kernels have no tcx, and so no programs there.
        Ok(links.count() == 4 || weft_host::linux::version() < [6, 6, 0])
    })
    .map(drop)
}

/// A flow of UDP.
pub(super) struct Flow {
    client: UdpSocket,
    server: UdpSocket,
}

impl Flow {
    pub(super) fn new(from: &Pod, to: &Pod, address: IpAddr) -> Result<Self> {
        let any = if address.is_ipv6() { "[::]:0" } else { "0.0.0.0:0" };
        let client = from.netns().run(|| UdpSocket::bind(any))??;
        let server = to.netns().run(|| UdpSocket::bind((address, 0)))??;
        client.connect(server.local_addr()?)?;
        [&client, &server].iter().try_for_each(|end| end.set_read_timeout(Some(PATIENCE)))?;
        Ok(Self { client, server })
    }

    /// Datagrams of these lengths in turn, each there and back unchanged.
    fn exchange(&self, lengths: impl Iterator<Item = usize> + Clone) -> Result {
        let mut got = [0; 1500];
        for length in lengths.cycle().take(PACKETS as usize) {
            let sent: Vec<u8> = (0..length).map(|at| (at * length) as u8).collect();
            self.client.send(&sent)?;
            let (length, from) = self.server.recv_from(&mut got).context("lost on the way")?;
            self.server.send_to(&got[..length], from)?;
            let length = self.client.recv(&mut got).context("lost on the way back")?;
            ensure!(got[..length] == sent, "{:?} instead of {sent:?}", &got[..length]);
        }
        Ok(())
    }

    pub(super) fn small(&self) -> Result {
        self.exchange((0..900).step_by(7))
    }
}

/// What the tunnel's device sends and receives meanwhile.
fn passing(node: &Node, traffic: impl Fn() -> Result) -> Result<[u64; 2]> {
    let before = node.tunnelled()?;
    traffic()?;
    let after = node.tunnelled()?;
    Ok([0, 1].map(|way| after[way] - before[way]))
}

pub(super) fn assert_all_pass(node: &Node, flow: &Flow, looks: usize) -> Result {
    for _ in 0..looks {
        let packets = passing(node, || flow.small())?;
        ensure!(packets.iter().all(|packets| *packets >= PACKETS), "{packets:?}");
    }
    Ok(())
}

pub(super) fn wait_skipped(node: &Node, what: &str, traffic: impl Fn() -> Result) -> Result {
    // An error of the traffic is no reason to try again.
    let mut failed = None;
    wait_until(&format!("{what} to skip the tunnel's device"), PATIENCE, || {
        match passing(node, &traffic) {
            Ok(packets) => Ok(packets.iter().all(|packets| *packets < PACKETS / 4)),
            Err(error) => Ok(failed.replace(error).is_none()),
        }
    })?;
    failed.map_or(Ok(()), Err)
}

pub(super) fn echoes(stream: &Steady) -> Result {
    let echoed = stream.echoed();
    wait_until("echoes", PATIENCE, || Ok(stream.echoed() > echoed + PACKETS)).map(drop)
}

pub(super) fn assert_undamaged(pod: &Pod) -> Result {
    let errors = pod.netns().exec(&["nstat", "-asz", "*CsumErrors", "*InHdrErrors"])?;
    let mut counters = errors.lines().filter_map(|line| line.split_whitespace().nth(1));
    ensure!(errors.contains("TcpInCsumErrors") && counters.all(|count| count == "0"), "{errors}");
    Ok(())
}

/// The third node has no programs: its kernel checks the outer headers.
#[test]
fn small_packets_of_both_families_skip_the_device() -> Result {
    let builder = Cluster::builder().range("10.32.0.0/12,fd00:10::/48");
    let cluster = builder.node_env(3, "FAST_PATH", "off").start()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    let (node, client) = (cluster.node(1), &pods[0]);
    for offloaded in [true, false] {
        for server in &pods[1..] {
            for address in server.result.addresses().iter().map(ipnet::IpNet::addr) {
                let flow = Flow::new(client, server, address)?;
                wait_skipped(node, &format!("UDP to {address}"), || flow.small())?;
                let at = SocketAddr::new(address, 0);
                let stream = Steady::start_in(&client.netns(), &server.netns(), at)?;
                wait_skipped(node, &format!("TCP to {address}"), || echoes(&stream))?;
                stream.stop()?;
            }
            bulk(client, server, 4 << 20)?;
        }
        // From now on every checksum is computed, and verified.
        for node in cluster.nodes().iter().filter(|_| offloaded) {
            node.exec(&["ethtool", "-K", "eth0", "tx", "off", "rx", "off"])?;
        }
        for pod in &pods {
            pod.netns().exec(&["ethtool", "-K", "eth0", "rx", "off"])?;
            assert_undamaged(pod)?;
        }
    }
    Ok(())
}

#[test]
fn whoever_needs_packets_to_pass_the_device_gets_them_all() -> Result {
    let mut cluster = Cluster::builder().nodes(2).start()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    let (node, flow) = (cluster.node(1), Flow::new(&pods[0], &pods[1], pods[1].address())?);
    let all_pass = |who: &str| {
        wait_until(&format!("all packets to pass for {who}"), PATIENCE, || {
            // Until the flow is learned anew, they would pass anyway.
            assert_all_pass(node, &flow, 10)?;
            Ok(true)
        })
    };
    let run = |command: &str| node.exec(&command.split(' ').collect::<Vec<_>>());
    wait_skipped(node, "a flow", || flow.small())?;

    let capture = node.netns().run(|| capture_at(VXLAN))??;
    all_pass("a capture")?;
    drop(capture);
    wait_skipped(node, "a flow after the capture", || flow.small())?;

    let rule = "nft table ip host { chain c { type filter hook output priority 0; udp dport 6784";
    for (who, begin, end) in [
        ("a filter", "tc qdisc add dev eth0 ingress", "tc qdisc del dev eth0 ingress"),
        ("a checksum", "ethtool -K weft-vx tx off", "ethtool -K weft-vx tx on"),
        ("a traffic class", &format!("{rule} ip dscp set cs1; }}; }}"), "nft delete table ip host"),
        ("a mark", &format!("{rule} meta mark set 1; }}; }}"), "nft delete table ip host"),
    ] {
        run(begin)?;
        all_pass(who)?;
        run(end)?;
        wait_skipped(node, &format!("a flow after {who}"), || flow.small())?;
    }

    // Small ones must not overtake large ones.
    let [_, received] = passing(node, || flow.exchange([1300, 10].into_iter()))?;
    ensure!(received >= PACKETS, "{received}");

    // Nothing stays on the host's device.
    wait_skipped(node, "a flow of small packets again", || flow.small())?;
    cluster.node_mut(1).kill9()?;
    let [_, received] = passing(cluster.node(1), || flow.small())?;
    ensure!(received >= PACKETS, "{received}");
    Ok(())
}

/// What follows the outer header of UDP, for a datagram of IPv4 without a checksum.
fn in_tunnel(from: SocketAddr, to: SocketAddr, mac: [u8; 6], content: &[u8]) -> Result<Vec<u8>> {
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
fn the_hosts_firewall_holds_for_a_stranger_who_knows_a_flow() -> Result {
    let cluster = Cluster::builder().nodes(2).start()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    let (node, flow) = (cluster.node(2), Flow::new(&pods[0], &pods[1], pods[1].address())?);
    // As in the packets of nodes.
    let chain = "chain c { type filter hook output priority 0; udp checksum set 0; }";
    cluster.underlay().exec(&["nft", &format!("table ip bare {{ {chain}; }}")])?;
    let stranger = cluster.underlay().run(|| UdpSocket::bind("0.0.0.0:0"))??;
    let mac = vxlan_mac(&node.status()?.node.id.parse::<NodeId>()?.0);
    let packet = in_tunnel(flow.client.local_addr()?, flow.server.local_addr()?, mac, b"forged")?;
    let forge = || stranger.send_to(&packet, (node.plan.address, VXLAN_PORT));

    flow.small()?;
    forge()?;
    let mut got = [0; 8];
    let length = flow.server.recv(&mut got)?;
    ensure!(&got[..length] == b"forged", "without a firewall it arrives");

    let rule = format!("udp dport {VXLAN_PORT} ip saddr != {} drop", cluster.node(1).plan.address);
    let chain = format!("chain c {{ type filter hook input priority 0; {rule}; }}");
    node.exec(&["nft", &format!("table ip host {{ {chain}; }}")])?;
    wait_skipped(node, "a flow that others send to", || {
        flow.exchange([1].into_iter().inspect(|_| drop(forge())))
    })
}

/// The rules that note which tunnels are in use see few of these packets.
#[test]
fn a_tunnel_that_fails_under_them_is_noticed() -> Result {
    let cluster = Cluster::builder().start()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    let stream = Steady::start(&pods[0], &pods[1])?;
    for number in [1, 2] {
        wait_skipped(cluster.node(number), "a stream", || echoes(&stream))?;
    }
    let peer = cluster.node(2).plan.address.to_string();
    wait_until("the tunnel to count as in use", PATIENCE, || {
        Ok(cluster.node(1).exec(&["nft", "list set inet weft sent4"])?.contains(&peer))
    })?;
    cut(&cluster, &[(1, 2, "udp dport 6784")])?;
    wait_detour(&cluster, 1, 2)?;
    echoes(&stream)?;
    stream.stop().map(drop)
}
