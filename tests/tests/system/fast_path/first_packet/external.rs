//! Busy connections into and out of the cluster.

use anyhow::ensure;
use weft_tests::services::echo::{ECHO_PORT, EchoServer};
use weft_tests::stream::bulk_in;

use super::*;
use crate::fast_path::underlay::assert_no_checksum_errors;
use crate::fast_path::{dial_from, forwarded_packets, install_forward_counters, reset_on_close};
use crate::service_proxy::lab::{OUTSIDE_IP, wait_servers};

const REQUESTS: u64 = 200;

fn start(fast_path: &str, endpoints: &str) -> Result<(Lab, EchoServer)> {
    let lab = Lab::start(&[("FAST_PATH", fast_path)])?;
    lab.serve(endpoints)?;
    install_forward_counters(lab.node(1))?;
    wait_programs(lab.node(1))?;
    let server = EchoServer::start(&lab.outside(), "outside")?;
    Ok((lab, server))
}

/// Opens a connection from a pod to the outside, and one from there to n1's NodePort, in each family.
fn open_both_ways(lab: &Lab) -> Result<Vec<Connection>> {
    let mut all = Vec::new();
    for family in Family::ALL {
        all.push(connect(
            &lab.pod('a'),
            Transport::Tcp,
            (OUTSIDE_IP.ip(family)?, ECHO_PORT).into(),
        )?);
        all.push(connect(&lab.outside(), Transport::Tcp, lab.node_port(1, family)?)?);
    }
    Ok(all)
}

/// Returns how many packets of [`REQUESTS`] requests and their responses take the slow path on n1.
fn count_slow_packets(lab: &Lab, connection: &mut Connection) -> Result<u64> {
    let address = tuple_of(connection)?.source.ip();
    let before = forwarded_packets(lab.node(1), address)?;
    (0..REQUESTS).try_for_each(|_| connection.request().map(drop))?;
    Ok(forwarded_packets(lab.node(1), address)? - before)
}

fn wait_fast(lab: &Lab, connection: &mut Connection) -> Result {
    wait_until(&format!("{connection:?} to skip the forward hook"), WAIT_TIMEOUT, || {
        Ok(count_slow_packets(lab, connection)? < REQUESTS / 4)
    })
    .map(drop)
}

#[test]
fn they_take_the_fast_path_and_survive_a_crash() -> Result {
    let (mut lab, _server) = start("first-packet", "b")?;
    let mut connections = open_both_ways(&lab)?;
    lab.put_endpoints("c")?;
    for family in Family::ALL {
        wait_servers(&lab.outside(), lab.node_port(1, family)?, "c")?;
    }
    connections.extend(open_both_ways(&lab)?);
    connections.iter_mut().try_for_each(|it| wait_fast(&lab, it))?;
    // Without offloads, every checksum is computed and verified.
    for netns in [lab.pod('a'), lab.pod('b'), lab.node(1).netns()] {
        netns.exec(&["ethtool", "-K", "eth0", "tx", "off", "rx", "off"])?;
    }
    connections.iter_mut().try_for_each(|it| wait_fast(&lab, it))?;
    for family in Family::ALL {
        bulk_in(&lab.pod('a'), &lab.outside(), (OUTSIDE_IP.ip(family)?, 0).into(), None, 8 << 20)?;
    }
    [lab.pod('a'), lab.pod('b'), lab.pod('c'), lab.outside()]
        .iter()
        .try_for_each(assert_no_checksum_errors)?;
    lab.cluster.node_mut(1).kill9()?;
    connections.iter_mut().try_for_each(|it| count_slow_packets(&lab, it).map(drop))
}

#[test]
fn by_default_the_hosts_firewall_sees_all_their_packets() -> Result {
    let (lab, _server) = start("auto", "b")?;
    for mut connection in open_both_ways(&lab)? {
        let slow_packets = count_slow_packets(&lab, &mut connection)?;
        ensure!(slow_packets >= 2 * REQUESTS, "{slow_packets} of {connection:?}");
    }
    Ok(())
}

#[test]
fn a_reused_port_reaches_the_new_endpoint() -> Result {
    let (lab, _server) = start("first-packet", "b")?;
    let (own, to) = ((OUTSIDE_IP.ip(Family::V4)?, 20_000).into(), lab.node_port(1, Family::V4)?);
    for (current, next) in [("b", "c"), ("c", "a"), ("a", "b"), ("b", "c")] {
        let stream = dial_from(&lab.outside(), own, to)?;
        reset_on_close(&stream)?;
        let mut connection = Connection::Tcp(stream);
        ensure!(connection.request()?.server == current);
        lab.put_endpoints(next)?;
        wait_servers(&lab.outside(), to, next)?;
        wait_fast(&lab, &mut connection)?;
    }
    Ok(())
}

#[test]
fn they_follow_the_gateway_and_the_firewall() -> Result {
    let (lab, _server) = start("first-packet", "b")?;
    let (node, gateway) = (lab.node(1), OUTSIDE_IP.ip(Family::V4)?);
    let mut connection = connect(&lab.pod('a'), Transport::Tcp, (gateway, ECHO_PORT).into())?;
    wait_fast(&lab, &mut connection)?;
    // As after a failover of the router, which announces its new MAC.
    lab.outside().exec(&["sysctl", "-w", "net.ipv4.conf.br0.arp_notify=1"])?;
    lab.outside().ip("link set br0 address 02:00:00:00:99:99\n")?;
    wait_fast(&lab, &mut connection)?;
    let chain = "type filter hook forward priority 0";
    let rule = format!("ip saddr {gateway} counter drop");
    node.exec(&["nft", &format!("table ip host {{ chain c {{ {chain}; {rule}; }}; }}")])?;
    let Connection::Tcp(stream) = &connection else { anyhow::bail!("not TCP") };
    stream.set_read_timeout(Some(crate::service_proxy::lab::PROBE_TIMEOUT))?;
    wait_until("the firewall to drop the responses", WAIT_TIMEOUT, || {
        let has_failed = connection.request().is_err();
        Ok(has_failed && !node.exec(&["nft", "list table ip host"])?.contains("packets 0 "))
    })
    .map(drop)
}

/// A connection to another node must be in conntrack, because its replies arrive on the uplink.
#[test]
fn with_direct_routing_local_connections_are_untracked_and_busy_ones_are_fast() -> Result {
    let lab = Lab::start(&[("FAST_PATH", "first-packet"), ("DIRECT_ROUTING", "1")])?;
    install_forward_counters(lab.node(1))?;
    lab.serve("bc")?;
    for transport in [Transport::Tcp, Transport::Udp] {
        let mut connection = open_untracked(&lab, transport, CLUSTER_IP.at(Family::V4)?)?;
        ensure!(connection.request()?.server == "b");
    }
    lab.put_endpoints("c")?;
    let to = CLUSTER_IP.at(Family::V4)?;
    wait_servers(&lab.pod('a'), to, "c")?;
    let mut connection = connect(&lab.pod('a'), Transport::Tcp, to)?;
    ensure!(has_conntrack_entry(lab.node(1), tuple_of(&connection)?)?);
    wait_fast(&lab, &mut connection)
}
