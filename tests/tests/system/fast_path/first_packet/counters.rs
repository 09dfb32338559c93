//! `agent flows` counts untracked connections, also after they have left the connection table.

use std::io::Read;
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsRawFd;

use anyhow::ensure;
use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, SockaddrStorage, sockopt};
use weft_proto::api::flows::Flow;
use weft_tests::services::echo::ECHO_PORT;

use super::*;
use crate::ui::flows::list_flows;

/// Opens and closes a connection from `from`, in the calling thread's network namespace.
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
    Ok(())
}

fn find_flow(node: &Node, server: SocketAddr) -> Result<Flow> {
    let mut flows = list_flows(node, &[])?.flows.into_iter();
    flows
        .find(|it| it.to.address.zip(it.to.port) == Some((server.ip(), server.port())))
        .context("no flow")
}

#[test]
fn all_of_100_000_short_connections_are_counted() -> Result {
    /// Each tuple is used once, because conntrack keeps only the last connection with a tuple.
    const CLIENT_PORTS: Range<u16> = 10_000..35_000;
    let lab = start_lab("bc")?;
    for node in lab.cluster.nodes() {
        node.exec(&["sysctl", "net.netfilter.nf_conntrack_tcp_timeout_time_wait=3600"])?;
    }
    lab.pod('a').exec(&["sysctl", "net.ipv4.ip_local_port_range=40000 60000"])?;
    open_each_kind(&lab)?;
    let mut servers = Vec::new();
    for (pod, number) in [('b', 1), ('c', 2)] {
        for family in Family::ALL {
            let (from, to) =
                (lab.pod_ip('a', family)?, SocketAddr::new(lab.pod_ip(pod, family)?, 9000));
            let listener = lab.pod(pod).run(|| TcpListener::bind(to))??;
            let connect = |port| connect_and_close((from, port).into(), &listener);
            lab.pod('a').run(|| CLIENT_PORTS.into_iter().try_for_each(connect))??;
            servers.push((number, to));
        }
    }
    // Neither a change to a Service nor the resulting handovers may affect the counts.
    lab.serve("c")?;
    for (number, server) in servers {
        for node in [lab.node(1), lab.node(number)] {
            let flow = find_flow(node, server)?;
            ensure!(flow.connections == CLIENT_PORTS.len() as u64, "{flow:?}");
        }
    }
    let entries = conntrack_count(lab.node(1))?;
    println!("{entries} conntrack entries");
    // It is normally under 1%, but a hash collision can send one whole flow to conntrack.
    ensure!(entries < 30_000);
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
