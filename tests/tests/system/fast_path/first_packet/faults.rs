//! Untracked connections survive a missing agent, constant rule changes and a full table.

use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::ensure;
use weft_tests::Pod;
use weft_tests::services::load::Load;

use super::*;

fn request_all(connections: &mut [Connection]) -> Result {
    connections
        .iter_mut()
        .try_for_each(|it| it.request().map(drop).with_context(|| format!("{it:?}")))
}

fn assert_tracked(lab: &Lab, connections: &[Connection]) -> Result {
    for connection in connections {
        ensure!(has_conntrack_entry(lab.node(1), tuple_of(connection)?)?, "{connection:?}");
    }
    Ok(())
}

fn start_load(lab: &Lab, client: char) -> Result<Load> {
    Load::start(&lab.pod(client), &[CLUSTER_IP.at(Family::V4)?, CLUSTER_IP.at(Family::V6)?], 32)
}

#[test]
fn connections_work_after_a_crash_and_the_next_agent_recovers_them() -> Result {
    /// Longer than the lifetime of a path.
    const DOWNTIME: Duration = Duration::from_secs(12);
    let mut lab = start_lab("bc")?;
    let mut connections = open_each_kind(&lab)?;
    let load = start_load(&lab, 'a')?;
    lab.cluster.node_mut(1).kill9()?;
    // A datagram that needs the slow path is lost now, but that must not stall its flow.
    for connection in &connections {
        if let Connection::Udp(socket) = connection {
            socket.send(&[0; 4000])?;
        }
    }
    std::thread::sleep(DOWNTIME);
    request_all(&mut connections)?;
    // The next agent has neither the feature nor the capabilities for eBPF.
    lab.cluster.node_mut(1).spec_mut().env.push(("FAST_PATH".to_owned(), "off".to_owned()));
    crate::fast_path::start_without_capabilities(
        &mut lab.cluster,
        "-bpf,-sys_admin,-perfmon,-net_raw",
    )?;
    lab.node(1).wait_log(&["recovered the previous agent's connections"], WAIT_TIMEOUT)?;
    assert_tracked(&lab, &connections)?;
    request_all(&mut connections)?;
    ensure!(lab.node(1).exec(&["tc", "filter", "show", "dev", "weft", "egress"])?.is_empty());
    load.stop().map(drop)
}

#[test]
fn a_stopping_agent_leaves_all_connections_to_conntrack() -> Result {
    let mut lab = start_lab("bc")?;
    let mut connections = open_each_kind(&lab)?;
    let load = start_load(&lab, 'a')?;
    lab.cluster.node_mut(1).terminate()?;
    assert_tracked(&lab, &connections)?;
    // An earlier release would replace the programs without reading their table.
    for device in crate::fast_path::fast_path_devices(lab.node(1))? {
        lab.node(1).exec(&["tc", "filter", "del", "dev", &device, "ingress"])?;
    }
    request_all(&mut connections)?;
    ensure!(lab.node(1).exec(&["tc", "filter", "show", "dev", "weft", "egress"])?.is_empty());
    load.stop().map(drop)
}

/// Each change hands over the connections that are open at that moment, in whatever state.
#[test]
fn no_packet_is_lost_while_rules_change_constantly() -> Result {
    const DURATION: Duration = Duration::from_secs(8);
    let lab = start_lab("bc")?;
    for node in lab.cluster.nodes() {
        node.exec(&[
            "nft",
            "table inet other { counter invalid_packets {}; set s { type mark; }; chain c { \
            type filter hook forward priority -5; iifname != weft-canary oifname != weft-canary \
            ct state invalid counter name invalid_packets drop; }; }",
        ])?;
    }
    open_each_kind(&lab)?;
    let (client, start) = (lab.pod('a'), Instant::now());
    let exercise = |(family, transport)| -> Result {
        while start.elapsed() < DURATION {
            let mut connection = Connection::open(transport, CLUSTER_IP.at(family)?, WAIT_TIMEOUT)?;
            ensure!(connection.request()? == connection.request()?);
            // Stay below the rate at which the client runs out of ports.
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let (client, exercise) = (&client, &exercise);
        let threads = KINDS.map(|kind| {
            scope.spawn(move || client.run(|| exercise(kind))?.with_context(|| format!("{kind:?}")))
        });
        for (number, node) in lab
            .cluster
            .nodes()
            .iter()
            .cycle()
            .enumerate()
            .take_while(|_| start.elapsed() < DURATION)
        {
            node.exec(&["nft", &format!("add element inet other s {{ {number} }}")])?;
            std::thread::sleep(Duration::from_millis(30));
        }
        threads.into_iter().try_for_each(|it| it.join().ok().context("a client panicked")?)
    })?;
    for node in lab.cluster.nodes() {
        let counter = node.exec(&["nft", "list counter inet other invalid_packets"])?;
        ensure!(counter.contains("packets 0 "), "{counter}");
    }
    Ok(())
}

/// Returns the number of conntrack entries for IPv6 UDP flows from these pods.
fn udp_entries_from(node: &Node, pods: &[Pod]) -> Result<usize> {
    let addresses: Vec<_> =
        pods.iter().flat_map(|it| it.result.addresses()).map(|it| it.addr()).collect();
    let mut count = 0;
    conntrack::dump(
        &mut open_netfilter(node)?,
        conntrack::Filter::Family(Family::V6),
        |Entry { original, .. }| {
            count += usize::from(
                original.protocol == IPPROTO_UDP && addresses.contains(&original.source.ip()),
            );
        },
    )?;
    Ok(count)
}

#[test]
fn ten_times_as_many_flows_as_the_table_holds_all_work() -> Result {
    /// Each of six clients uses these ports. The IPv6 table has 16,384 slots.
    const PORTS: Range<u16> = 32_768..60_768;
    let lab = start_lab("c")?;
    let clients = lab.cluster.add_pods_on(&[1; 6])?;
    for node in lab.cluster.nodes() {
        node.exec(&["sysctl", "net.netfilter.nf_conntrack_udp_timeout=3600"])?;
        wait_programs(node)?;
    }
    let mut connections = open_each_kind(&lab)?;
    let (load, to) = (start_load(&lab, 'b')?, CLUSTER_IP.at(Family::V6)?);
    clients.iter().try_for_each(|pod| request_from_udp_ports(&pod.netns(), PORTS, to))?;
    let untracked = clients.len() * PORTS.len() - udp_entries_from(lab.node(1), &clients)?;
    ensure!((8192..=16_384).contains(&untracked), "{untracked} flows are in the table");
    request_all(&mut connections)?;
    load.stop().map(drop)
}

#[test]
fn a_pod_with_many_unanswered_syns_affects_no_other_pod() -> Result {
    let lab = start_lab("c")?;
    let (load, to) = (start_load(&lab, 'b')?, CLUSTER_IP.at(Family::V4)?);
    open_untracked(&lab, Transport::Tcp, to)?;
    let client = lab.pod_ip('a', Family::V4)?;
    lab.pod('c').exec(&["nft", &format!("table ip t {{ chain c {{ type filter hook input priority 0; ip saddr {client} drop; }}; }}")])?;
    lab.pod('a').run(|| {
        (0..30_000).for_each(|_| drop(TcpStream::connect_timeout(&to, Duration::from_nanos(1))));
    })?;
    lab.pod('c').exec(&["nft", "delete table ip t"])?;
    load.stop()?;
    connect(&lab.pod('a'), Transport::Tcp, to)?.request()?;
    Ok(())
}
