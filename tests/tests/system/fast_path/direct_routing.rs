//! With `DIRECT_ROUTING`, busy connections between pods take the fast path, and others do not.

use std::net::{IpAddr, SocketAddr};

use anyhow::ensure;
use weft_tests::stream::SteadyStream;
use weft_tests::{Cluster, Pod, Result, WAIT_TIMEOUT, wait_until};

use super::bulk::{Transfer, addresses, send_batches, set_offloads};
use super::underlay::{TcpFlow, assert_no_checksum_errors, wait_for_echoes};
use super::{PORT, SERVICE_IP, forwarded_packets, install_forward_counters, wait_programs};

fn start() -> Result<(Cluster, Vec<Pod>)> {
    let builder = Cluster::builder().nodes(2).range("10.32.0.0/12,fd00:10::/48");
    let cluster = builder.env("DIRECT_ROUTING", "1").start()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    cluster.nodes().iter().try_for_each(wait_programs)?;
    cluster.nodes().iter().try_for_each(install_forward_counters)?;
    let route = cluster.node(1).exec(&["ip", "route", "get", &pods[1].address().to_string()])?;
    ensure!(route.contains("dev eth0"), "{route}");
    Ok((cluster, pods))
}

/// Repeats `transfer` until each node forwards fewer than `limit` of its packets on the slow path.
fn wait_fast<T>(
    cluster: &Cluster,
    address: IpAddr,
    limit: u64,
    transfer: impl Fn() -> Result<T>,
) -> Result {
    for node in cluster.nodes() {
        let mut result = Ok(());
        wait_until(&format!("data for {address} to skip the forward hook"), WAIT_TIMEOUT, || {
            let before = forwarded_packets(node, address)?;
            result = transfer().map(drop);
            Ok(result.is_err() || forwarded_packets(node, address)? < before + limit)
        })?;
        result?;
    }
    Ok(())
}

#[test]
fn streams_and_batched_datagrams_take_the_fast_path_and_survive_a_crash() -> Result {
    let (mut cluster, pods) = start()?;
    let mut transfers = Vec::new();
    for offloads in ["tso on", "tx off rx off"] {
        for node in cluster.nodes() {
            set_offloads(&node.netns(), "eth0", offloads)?;
        }
        for address in addresses(&pods[1]) {
            let transfer = Transfer::open(&pods[0], &pods[1], address)?;
            wait_fast(&cluster, address, 30, || transfer.send())?;
            wait_fast(&cluster, address, 100, || send_batches(&pods[0], &pods[1], address))?;
            transfers.push(transfer);
        }
    }
    cluster.node_mut(2).kill9()?;
    transfers.iter().try_for_each(|transfer| transfer.send().map(drop))?;
    pods.iter().try_for_each(|pod| assert_no_checksum_errors(&pod.netns()))
}

#[test]
fn a_connection_through_a_service_takes_the_fast_path() -> Result {
    let (cluster, pods) = start()?;
    let (at, via) = (SocketAddr::new(pods[1].address(), PORT), (SERVICE_IP.parse::<IpAddr>()?, 80));
    let rule = format!("ip daddr {SERVICE_IP} tcp dport 80 dnat to {at}");
    let chain = format!("chain c {{ type nat hook prerouting priority dstnat; {rule}; }}");
    cluster.node(1).exec(&["nft", &format!("table ip nat {{ {chain}; }}")])?;
    let flow = TcpFlow::connect(&pods[0], &pods[1], at, Some(via.into()))?;
    wait_fast(&cluster, at.ip(), 20, || flow.exchange_small())
}

#[test]
fn the_hosts_firewall_sees_all_packets_to_other_hosts() -> Result {
    let (cluster, pods) = start()?;
    let (node, host) = (cluster.node(1), cluster.node(2));
    let at = SocketAddr::new(host.plan.address, 0);
    let stream = SteadyStream::start_in(&pods[0].netns(), &host.netns(), at)?;
    wait_for_echoes(&stream)?;
    let (before, first) = (forwarded_packets(node, at.ip())?, stream.echoed());
    wait_for_echoes(&stream)?;
    let echoes = stream.echoed() - first;
    let packets = forwarded_packets(node, at.ip())? - before;
    ensure!(packets + 2 >= 2 * echoes, "{packets} packets for {echoes} echoes");
    stream.stop().map(drop)
}

#[test]
fn a_transfer_follows_a_smaller_mtu_of_the_uplink() -> Result {
    let (cluster, pods) = start()?;
    let (node, address) = (cluster.node(1), pods[1].address());
    // Without segmentation offload, the veth drops what exceeds its MTU.
    set_offloads(&node.netns(), "eth0", "tx off")?;
    let transfer = Transfer::open(&pods[0], &pods[1], address)?;
    wait_fast(&cluster, address, 30, || transfer.send())?;
    transfer.send_with(|| node.netns().ip("link set eth0 mtu 1400\n"))?;
    wait_fast(&cluster, address, 30, || transfer.send())
}
