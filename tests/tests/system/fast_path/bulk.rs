//! Large packets bypass the VXLAN device, and every byte arrives, whatever the offloads and the MTUs are.

use std::io::{Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Instant;

use anyhow::{Context, ensure};
use nix::sys::socket::{setsockopt, sockopt};
use weft_lab::netns::Netns;
use weft_proto::names::{VXLAN, VXLAN_PORT};
use weft_tests::stream::bulk_in;
use weft_tests::{Cluster, Node, Pod, Result, WAIT_TIMEOUT, wait_until};

use super::mtu::shrink_mtu;
use super::underlay::assert_no_checksum_errors;
use super::wait_programs;

pub(super) const TRANSFER_BYTES: usize = 4 << 20;
const DATAGRAM_LEN: usize = 1200;
const DATAGRAMS_PER_BATCH: usize = 16;
/// The `ethtool` settings of a NIC that cannot segment tunnel packets.
pub(super) const NO_TUNNEL_SEGMENTATION: &str =
    "tx-udp-segmentation off tx-udp_tnl-segmentation off tx-udp_tnl-csum-segmentation off";

#[derive(Debug, Clone, Copy)]
pub(super) enum Role {
    Sender,
    Receiver,
}

pub(super) fn set_offloads(netns: &Netns, device: &str, settings: &str) -> Result {
    let command = format!("ethtool -K {device} {settings}");
    netns.exec(&Vec::from_iter(command.split(' '))).map(drop)
}

/// Returns whether this kernel's BTF shows the flag with which the receiver decapsulates GSO packets.
pub(super) fn can_decapsulate_gso() -> bool {
    let btf = std::fs::read("/sys/kernel/btf/vmlinux").unwrap_or_default();
    btf.split(|byte| *byte == 0).any(|name| name == b"BPF_F_ADJ_ROOM_DECAP_L4_UDP")
}

/// Returns whether GSO packets for a TCP socket in a pod bypass the receiver's VXLAN device.
fn can_decapsulate_tcp() -> bool {
    weft_host::linux::version() >= [6, 7, 0]
}

/// Returns a device's counter, such as `["rx", "bytes"]`.
pub(super) fn read_counter(
    netns: &Netns,
    device: &str,
    [direction, unit]: [&str; 2],
) -> Result<usize> {
    let links: serde_json::Value =
        serde_json::from_str(&netns.exec(&["ip", "-s", "-j", "link", "show", device])?)?;
    Ok(links[0]["stats64"][direction][unit].as_u64().context("no counter")?.try_into()?)
}

fn vxlan_bytes(node: &Node, role: Role) -> Result<usize> {
    let direction = if matches!(role, Role::Sender) { "tx" } else { "rx" };
    read_counter(&node.netns(), VXLAN, [direction, "bytes"])
}

/// Repeats a transfer, which returns its size, until less than a quarter of it passes the VXLAN device.
pub(super) fn wait_bulk_bypass(
    node: &Node,
    role: Role,
    what: &str,
    mut transfer: impl FnMut() -> Result<usize>,
) -> Result {
    // An error of the transfer fails the test, instead of being retried.
    let mut result = Ok(0);
    wait_until(&format!("{what} to bypass the device of the {role:?}"), WAIT_TIMEOUT, || {
        let before = vxlan_bytes(node, role)?;
        let start = Instant::now();
        result = transfer();
        let elapsed = start.elapsed();
        let Ok(bytes) = result else { return Ok(true) };
        let slow_bytes = vxlan_bytes(node, role)? - before;
        println!(
            "{what}: {slow_bytes} of {bytes} bytes on the {role:?}'s device, in {elapsed:.1?}"
        );
        ensure!(4 * slow_bytes < bytes, "{slow_bytes} of {bytes} bytes");
        Ok(true)
    })?;
    result.map(drop).context(what.to_owned())
}

/// Sends a TCP stream, and verifies its checksum.
pub(super) fn send_stream(from: &Pod, to: &Pod, address: IpAddr) -> Result<usize> {
    bulk_in(&from.netns(), &to.netns(), (address, 0).into(), None, TRANSFER_BYTES)
        .map(|_| TRANSFER_BYTES)
}

/// Sends batches of datagrams with `UDP_SEGMENT`, as QUIC does, and verifies each datagram. Datagrams may
/// overtake only those that take the receiver's slow path, which ends in the veth's backlog queue.
pub(super) fn send_batches(from: &Pod, to: &Pod, address: IpAddr) -> Result<usize> {
    send_batches_in_parts(from, to, address, &[DATAGRAMS_PER_BATCH])
}

/// Like [`send_batches`], but sends the first datagram of each batch separately. Every 50 ms, one packet
/// takes the VXLAN device to renew the bypass. That packet is then rarely a GSO packet, so the share of the
/// bytes on the device stays small, however long the host takes for a round trip.
pub(super) fn send_split_batches(from: &Pod, to: &Pod, address: IpAddr) -> Result<usize> {
    send_batches_in_parts(from, to, address, &[1, DATAGRAMS_PER_BATCH - 1])
}

/// `parts` has the number of datagrams for each `send` of a batch.
fn send_batches_in_parts(from: &Pod, to: &Pod, address: IpAddr, parts: &[usize]) -> Result<usize> {
    const BATCHES: usize = 200;
    let any = if address.is_ipv6() { "[::]:0" } else { "0.0.0.0:0" };
    let client = from.netns().run(|| UdpSocket::bind(any))??;
    let server = to.netns().run(|| UdpSocket::bind((address, 0)))??;
    client.connect(server.local_addr()?)?;
    setsockopt(&client, sockopt::UdpGsoSegment, &DATAGRAM_LEN.try_into()?)?;
    [&client, &server].iter().try_for_each(|end| end.set_read_timeout(Some(WAIT_TIMEOUT)))?;
    let mut got = [0; 2 * DATAGRAM_LEN];
    let count_slow_packets = || read_counter(&to.shim.netns, &to.host_veth(), ["tx", "packets"]);
    let mut slow_packets = count_slow_packets()?;
    for number in 0..BATCHES {
        let length = DATAGRAM_LEN * DATAGRAMS_PER_BATCH;
        let batch = Vec::from_iter((number..number + length).map(|at| (at % 251) as u8));
        let mut sent = 0;
        for datagrams in parts {
            sent += client.send(&batch[sent..][..datagrams * DATAGRAM_LEN])?;
        }
        let mut outstanding = Vec::from_iter(batch.chunks(DATAGRAM_LEN));
        let (mut sender, mut is_reordered) = (None, false);
        while !outstanding.is_empty() {
            let (length, from) = server.recv_from(&mut got).context("a datagram was lost")?;
            let position = outstanding.iter().position(|sent| **sent == got[..length]);
            let position =
                position.with_context(|| format!("batch {number} has a wrong datagram"))?;
            outstanding.remove(position);
            is_reordered |= position > 0;
            sender = Some(from);
        }
        if is_reordered {
            let earlier = std::mem::replace(&mut slow_packets, count_slow_packets()?);
            ensure!(slow_packets > earlier, "the fast path has reordered batch {number}");
        }
        server.send_to(b"!", sender.context("no datagram")?)?;
        client.recv(&mut got).context("the reply was lost")?;
    }
    Ok(BATCHES * DATAGRAM_LEN * DATAGRAMS_PER_BATCH)
}

/// A TCP connection that sends a pattern, which its receiver verifies.
pub(super) struct Transfer {
    ends: [TcpStream; 2],
}

impl Transfer {
    pub(super) fn open(from: &Pod, to: &Pod, address: IpAddr) -> Result<Self> {
        let listener = to.netns().run(|| TcpListener::bind((address, 0)))??;
        let at = listener.local_addr()?;
        let ends = [from.netns().run(|| TcpStream::connect(at))??, listener.accept()?.0];
        ends[0].set_write_timeout(Some(WAIT_TIMEOUT))?;
        ends[1].set_read_timeout(Some(WAIT_TIMEOUT))?;
        Ok(Self { ends })
    }

    /// Sends [`TRANSFER_BYTES`], and calls `midway` while half of them are outstanding.
    pub(super) fn send_with(&self, midway: impl FnOnce() -> Result) -> Result<usize> {
        let sent = Vec::from_iter((0..TRANSFER_BYTES).map(|at| (at % 251) as u8));
        let ([mut client, mut server], mut got) = (self.ends.each_ref(), vec![0; TRANSFER_BYTES]);
        std::thread::scope(|scope| {
            let sender = scope.spawn(|| client.write_all(&sent));
            let (first, second) = got.split_at_mut(TRANSFER_BYTES / 2);
            server.read_exact(first).context("the transfer stalled")?;
            midway()?;
            server.read_exact(second).context("the transfer stalled")?;
            anyhow::Ok(sender.join().ok().context("the sender panicked")??)
        })?;
        ensure!(got == sent, "the data differs");
        Ok(TRANSFER_BYTES)
    }

    pub(super) fn send(&self) -> Result<usize> {
        self.send_with(|| Ok(()))
    }
}

pub(super) fn addresses(pod: &Pod) -> Vec<IpAddr> {
    pod.result.addresses().iter().map(ipnet::IpNet::addr).collect()
}

pub(super) fn start(nodes: usize) -> Result<(Cluster, Vec<Pod>)> {
    let builder = Cluster::builder().nodes(nodes).range("10.32.0.0/12,fd00:10::/48");
    let cluster = builder.node_env(3, "FAST_PATH", "off").start()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    cluster.nodes()[..2].iter().try_for_each(wait_programs)?;
    Ok((cluster, pods))
}

/// The fast path is off on the third node, so its kernel validates and builds the outer headers.
#[test]
fn streams_and_batched_datagrams_bypass_the_vxlan_device_with_any_offloads() -> Result {
    let (cluster, pods) = start(3)?;
    let without_tunnels = |gro| format!("{NO_TUNNEL_SEGMENTATION} gro {gro}");
    for offloads in ["tso on", &without_tunnels("on"), &without_tunnels("off"), "tx off rx off"] {
        for node in cluster.nodes() {
            set_offloads(&node.netns(), "eth0", offloads)?;
        }
        for server in &pods[1..] {
            for address in addresses(server) {
                let (node, to) = (cluster.node(1), server);
                let what = format!("data for {address}, with {offloads},");
                wait_bulk_bypass(node, Role::Sender, &what, || send_stream(&pods[0], to, address))?;
                wait_bulk_bypass(node, Role::Sender, &what, || {
                    send_split_batches(&pods[0], to, address)
                })?;
            }
        }
        for (client, address) in pods[1..].iter().zip(addresses(&pods[0])) {
            let (node, to) = (cluster.node(1), &pods[0]);
            let what = format!("data from a peer for {address}, with {offloads},");
            // A veth with these offloads passes GSO packets on whole.
            let is_whole = offloads == "tso on";
            if is_whole && can_decapsulate_tcp() {
                wait_bulk_bypass(node, Role::Receiver, &what, || send_stream(client, to, address))?;
            }
            if !is_whole || can_decapsulate_gso() {
                wait_bulk_bypass(node, Role::Receiver, &what, || {
                    send_split_batches(client, to, address)
                })?;
            }
            send_stream(client, to, address)?;
        }
    }
    pods.iter().try_for_each(|pod| assert_no_checksum_errors(&pod.netns()))
}

#[test]
fn a_transfer_follows_a_route_with_a_smaller_mtu() -> Result {
    let (cluster, pods) = start(3)?;
    let (node, peer) = (cluster.node(1), cluster.node(3));
    set_offloads(&node.netns(), "eth0", NO_TUNNEL_SEGMENTATION)?;
    for address in addresses(&pods[2]) {
        let transfer = Transfer::open(&pods[0], &pods[2], address)?;
        wait_bulk_bypass(node, Role::Sender, "a stream", || transfer.send())?;
        let route = format!("{} dev eth0 mtu 1400\n", peer.plan.address);
        transfer.send_with(|| node.netns().ip(&format!("route add {route}")))?;
        // Packets that ignore the route would be lost on such a path.
        let hook = "type filter hook ingress device eth0 priority 0";
        let rule = format!("udp dport {VXLAN_PORT} ip length > 1400 counter drop");
        peer.exec(&["nft", &format!("table netdev path {{ chain c {{ {hook}; {rule}; }}; }}")])?;
        wait_until("a transfer without an oversized packet", WAIT_TIMEOUT, || {
            let before = peer.exec(&["nft", "list table netdev path"])?;
            transfer.send()?;
            Ok(peer.exec(&["nft", "list table netdev path"])? == before)
        })?;
        peer.exec(&["nft", "delete table netdev path"])?;
        node.netns().ip(&format!("route del {route}route flush cache\n"))?;
    }
    Ok(())
}

#[test]
fn a_transfer_follows_a_smaller_mtu_of_either_pod_or_of_the_uplink() -> Result {
    let (cluster, pods) = start(2)?;
    let open = |address| Transfer::open(&pods[0], &pods[1], address);
    let transfers = addresses(&pods[1]).into_iter().map(open).collect::<Result<Vec<_>>>()?;
    let shrink_pod =
        |at: usize| shrink_mtu(cluster.node(at + 1), &pods[at].netns(), &pods[at].host_veth());
    let shrink_uplink = || cluster.node(1).netns().ip("link set eth0 mtu 1400\n");
    for transfer in &transfers {
        wait_bulk_bypass(cluster.node(1), Role::Sender, "a stream", || transfer.send())?;
    }
    let changes: [&dyn Fn() -> Result; 3] = [&shrink_uplink, &|| shrink_pod(1), &|| shrink_pod(0)];
    for change in changes {
        transfers[0].send_with(change)?;
        transfers.iter().try_for_each(|transfer| transfer.send().map(drop))?;
    }
    Ok(())
}
