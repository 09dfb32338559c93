//! `agent flows` counts untracked connections, also after they have left the connection table.

use std::io::Read;
use std::net::{IpAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd;

use anyhow::ensure;
use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, SockaddrStorage, sockopt};
use weft_proto::api::flows::Flow;
use weft_tests::services::echo::ECHO_PORT;

use super::*;
use crate::fast_path::reset_on_close;
use crate::ui::flows::list_flows;

/// Opens and closes a connection from `from`, in the calling thread's network namespace. One in a
/// thousand client ports ends its connection with a RST.
fn connect_and_close(from: SocketAddr, listener: &TcpListener) -> Result {
    let family = if from.is_ipv6() { AddressFamily::Inet6 } else { AddressFamily::Inet };
    let client = socket::socket(family, SockType::Stream, SockFlag::SOCK_CLOEXEC, None)?;
    socket::setsockopt(&client, sockopt::ReuseAddr, &true)?;
    socket::bind(client.as_raw_fd(), &SockaddrStorage::from(from))?;
    socket::connect(client.as_raw_fd(), &SockaddrStorage::from(listener.local_addr()?))?;
    let mut client = TcpStream::from(client);
    client.set_read_timeout(Some(WAIT_TIMEOUT))?;
    drop(listener.accept()?);
    ensure!(client.read(&mut [0])? == 0);
    if from.port().is_multiple_of(1000) {
        reset_on_close(&client)?;
    }
    Ok(())
}

/// Returns the flow to `server` that does not go through the Service.
fn find_flow(node: &Node, server: SocketAddr) -> Result<Flow> {
    let mut flows = list_flows(node, &[])?.flows.into_iter();
    flows
        .find(|flow| {
            flow.service.is_none()
                && flow.to.address.zip(flow.to.port) == Some((server.ip(), server.port()))
        })
        .context("no flow")
}

/// Returns a listener in `pod` to which connections from `from` are untracked on all of `nodes`, and
/// the number of connections that it has had. A hash collision can rule out a port.
fn listen_untracked(
    lab: &Lab,
    from: IpAddr,
    pod: char,
    nodes: [&Node; 2],
) -> Result<(TcpListener, usize)> {
    const PORTS: Range<u16> = 9000..9003;
    let address = lab.pod_ip(pod, Family::of(from))?;
    let listen = |port| Ok((TcpListener::bind((address, port))?, 0));
    let mut listeners = lab.pod(pod).run(|| PORTS.map(listen).collect::<Result<Vec<_>>>())??;
    let (mut client, mut failure) = (SocketAddr::new(from, 2000), None);
    wait_until(&format!("an untracked connection to {address}"), WAIT_TIMEOUT, || {
        listeners.rotate_left(1);
        client.set_port(client.port() + 1);
        let (listener, connections) = &mut listeners[0];
        failure = lab.pod('a').run(|| connect_and_close(client, listener))?.err();
        *connections += 1;
        let tuple = Tuple::new(IPPROTO_TCP, client, listener.local_addr()?);
        let is_tracked =
            has_conntrack_entry(nodes[0], tuple)? || has_conntrack_entry(nodes[1], tuple)?;
        Ok(failure.is_some() || !is_tracked)
    })?;
    failure.map_or_else(|| Ok(listeners.swap_remove(0)), Err)
}

fn count_conntrack_entries(node: &Node, server: SocketAddr) -> Result<usize> {
    let mut count = 0;
    conntrack::dump(&mut open_netfilter(node)?, conntrack::Filter::All, |entry| {
        count += usize::from(entry.original.destination == server);
    })?;
    Ok(count)
}

#[test]
fn all_of_100_000_short_connections_are_counted() -> Result {
    /// Each tuple is used once, because conntrack keeps only the last connection with a tuple.
    const CLIENT_PORTS: Range<u16> = 10_000..35_000;
    /// For each of the four paths. It is normally under 10, but more while a busy agent is stalled.
    const MAX_CONNTRACK_ENTRIES: usize = 12_500;
    let lab = start_lab("bc")?;
    // Any connection may end with a RST, and then expires by the timeout for CLOSE. That happens if
    // the client's FIN overtakes its delayed ACK on another CPU, and the server responds to both.
    for node in lab.cluster.nodes() {
        for state in ["time_wait", "close"] {
            node.exec(&[
                "sysctl",
                &format!("net.netfilter.nf_conntrack_tcp_timeout_{state}=3600"),
            ])?;
        }
    }
    lab.pod('a').exec(&["sysctl", "net.ipv4.ip_local_port_range=40000 60000"])?;
    open_each_kind(&lab)?;
    let mut paths = Vec::new();
    for (pod, number) in [('b', 1), ('c', 2)] {
        for family in Family::ALL {
            let (from, nodes) = (lab.pod_ip('a', family)?, [lab.node(1), lab.node(number)]);
            let (listener, probes) = listen_untracked(&lab, from, pod, nodes)?;
            let connect = |port| connect_and_close((from, port).into(), &listener);
            lab.pod('a').run(|| CLIENT_PORTS.into_iter().try_for_each(connect))??;
            paths.push((nodes, listener.local_addr()?, probes + CLIENT_PORTS.len()));
        }
    }
    // Neither a change to a Service nor the resulting handovers may affect the counts.
    lab.serve("c")?;
    for (nodes, server, connections) in paths {
        for node in nodes {
            let flow = find_flow(node, server)?;
            ensure!(flow.connections == connections as u64, "not {connections}: {flow:?}");
            let entries = count_conntrack_entries(node, server)?;
            let summary = format!("{entries} conntrack entries for {server} on {}", node.plan.name);
            println!("{summary}");
            ensure!(entries < MAX_CONNTRACK_ENTRIES, "{summary}");
        }
    }
    ensure!(conntrack_count(lab.node(1))? < 30_000);
    Ok(())
}

#[test]
fn a_handover_keeps_the_bytes_and_does_not_count_them_as_new() -> Result {
    let lab = start_lab("c")?;
    let (node, to) = (lab.node(1), SocketAddr::new(lab.pod_ip('c', Family::V4)?, ECHO_PORT));
    node.exec(&["sysctl", "net.netfilter.nf_conntrack_udp_timeout=3600"])?;
    let mut connection = open_untracked(&lab, Transport::Udp, to)?;
    (0..20).try_for_each(|_| connection.request().map(drop))?;
    let before = find_flow(node, to)?;
    // Any change of rules causes a handover at the flow's next packet.
    node.exec(&["nft", "add table inet other"])?;
    let mut requests = 0;
    wait_until("the handover", WAIT_TIMEOUT, || {
        requests += 1;
        connection.request()?;
        has_conntrack_entry(node, tuple_of(&connection)?)
    })?;
    let mut after = before.clone();
    wait_until("the next reading", 2 * WAIT_TIMEOUT, || {
        after = find_flow(node, to)?;
        Ok(after.bytes != before.bytes)
    })?;
    // A request has one byte of payload, and readings are at least 4 s apart.
    let sent = requests * 29;
    ensure!(after.bytes[0] == before.bytes[0] + sent, "{before:?}, then {after:?}");
    ensure!(after.connections == before.connections, "{before:?}, then {after:?}");
    ensure!((1.0..=sent.div_ceil(4) as f64).contains(&after.bytes_per_second[0]), "{after:?}");
    Ok(())
}
