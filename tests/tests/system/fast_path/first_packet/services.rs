//! New connections bypass conntrack, and Services behave as they do in nftables.

use std::collections::BTreeMap;
use std::sync::Barrier;

use anyhow::{bail, ensure};
use serde_json::json;
use weft_tests::services::echo::ECHO_PORT;

use super::*;
use crate::diagnose::wait_for_output;
use crate::service_proxy::lab::PROBE_TIMEOUT;

/// Sends `count` requests from pod `a` on new connections, and counts them by server.
fn count_by_server(
    lab: &Lab,
    transport: Transport,
    to: SocketAddr,
    count: usize,
) -> Result<BTreeMap<String, usize>> {
    lab.pod('a').run(|| {
        let mut counts = BTreeMap::new();
        for _ in 0..count {
            let mut connection = Connection::open(transport, to, WAIT_TIMEOUT)?;
            let reply = connection.request().with_context(|| format!("{connection:?} to {to}"))?;
            *counts.entry(reply.server).or_default() += 1;
        }
        Ok(counts)
    })?
}

#[test]
fn short_connections_bypass_conntrack_with_correct_checksums() -> Result {
    const COUNT: usize = 200;
    let lab = start_lab("bc")?;
    // Each node starts to bypass conntrack at a different time.
    let remote = (lab.pod_ip('c', Family::V4)?, ECHO_PORT).into();
    for node in lab.cluster.nodes() {
        open_untracked_from(node, &lab.pod('a'), Transport::Tcp, remote)?;
    }
    let initial_counts = [conntrack_count(lab.node(1))?, conntrack_count(lab.node(2))?];
    // The pods compute and verify checksums, or else the node completes those of the offloading pod.
    for offload in ["on", "off"] {
        for name in ['a', 'b', 'c'] {
            lab.pod(name).exec(&["ethtool", "-K", "eth0", "tx", offload, "rx", "off"])?;
        }
        for node in lab.cluster.nodes() {
            node.exec(&["ethtool", "-K", "eth0", "tx", "off", "rx", "off"])?;
        }
        for (family, transport) in KINDS {
            let [b, c] =
                ['b', 'c'].map(|name| lab.pod_ip(name, family).map(|ip| (ip, ECHO_PORT).into()));
            for to in [b?, c?, CLUSTER_IP.at(family)?] {
                open_untracked(&lab, transport, to)?;
                count_by_server(&lab, transport, to, COUNT)?;
            }
        }
    }
    let total = 2 * KINDS.len() * 3 * COUNT;
    for (number, initial_count) in (1..).zip(initial_counts) {
        let entries = conntrack_count(lab.node(number))?.saturating_sub(initial_count);
        println!("{entries} new conntrack entries after {total} connections");
        ensure!(entries < total / 16);
    }
    Ok(())
}

#[test]
fn commands_show_untracked_connections() -> Result {
    let lab = start_lab("c")?;
    let (node, endpoint) = (lab.node(1), lab.pod_ip('c', Family::V4)?.to_string());
    open_untracked(&lab, Transport::Udp, CLUSTER_IP.at(Family::V4)?)?;
    let mut netfilter = open_netfilter(node)?;
    let mut keys = Vec::new();
    conntrack::dump(&mut netfilter, conntrack::Filter::All, |entry| keys.push(entry.key()))?;
    ensure!(keys.iter().all(|it| it.original.destination.ip() != std::net::Ipv4Addr::BROADCAST));
    conntrack::delete(&mut netfilter, keys)?;
    wait_for_output(node, "flows default/web", 0, &["default/web"])?;
    let listed: weft_proto::api::services::ServiceList =
        serde_json::from_str(&node.request("GET", "/v1/services", b"")?.text())?;
    let mut endpoints =
        listed.services.iter().flat_map(|it| &it.ports).flat_map(|it| &it.endpoints);
    ensure!(
        endpoints.any(|it| it.address.ip().to_string() == endpoint && it.connections > 0),
        "{listed:?}"
    );
    wait_for_output(node, "status", 0, &["fast path on from the first packet"])?;
    // Other software lists the whole ruleset, so `nft` must be able to print every rule.
    let rules =
        node.exec(&["sh", "-c", "nft --json list ruleset >/dev/null && nft list ruleset 2>&1"])?;
    ensure!(!rules.contains("invalid type") && !rules.contains("Error"), "{rules}");
    Ok(())
}

#[test]
fn an_endpoint_that_needs_the_slow_path_gets_its_share() -> Result {
    // Pod `a` reaches itself only with SNAT.
    let lab = start_lab("abc")?;
    for (family, transport) in KINDS {
        let to = CLUSTER_IP.at(family)?;
        open_untracked(&lab, transport, to)?;
        let counts = count_by_server(&lab, transport, to, 900)?;
        // This is seven standard deviations. Choosing twice would leave 100 for pod `a`.
        ensure!(
            counts.len() == 3 && counts.values().all(|it| it.abs_diff(300) < 100),
            "{counts:?}"
        );
    }
    Ok(())
}

#[test]
fn session_affinity_applies_to_a_service_that_was_on_the_fast_path() -> Result {
    let lab = start_lab("bc")?;
    open_each_kind(&lab)?;
    lab.put_service(json!({"sessionAffinity": "ClientIP"}))?;
    wait_until("the affinity rules", WAIT_TIMEOUT, || {
        Ok(lab.node(1).exec(&["nft", "list chains"])?.contains("record-affinity6"))
    })?;
    for family in Family::ALL {
        let counts = count_by_server(&lab, Transport::Tcp, CLUSTER_IP.at(family)?, 500)?;
        ensure!(counts.len() == 1, "{counts:?}");
    }
    Ok(())
}

#[test]
fn udp_flows_leave_a_removed_endpoint_and_tcp_connections_stay() -> Result {
    let lab = start_lab("b")?;
    let connections = open_each_kind(&lab)?;
    lab.serve("c")?;
    for mut connection in connections {
        if let Connection::Udp(socket) = &connection {
            socket.set_read_timeout(Some(PROBE_TIMEOUT))?;
            wait_until("the flow to move", WAIT_TIMEOUT, || {
                Ok(connection.request()?.server == "c")
            })?;
        } else {
            ensure!(connection.request()?.server == "b");
        }
    }
    Ok(())
}

/// Flows from one port to a Service and to its endpoint clash, so conntrack gives the second a random
/// source port. An untracked flow may already have that port, or may take it later.
#[test]
fn udp_flows_whose_source_port_conntrack_changes_get_their_replies() -> Result {
    let lab = start_lab("c")?;
    for family in Family::ALL {
        let (client, service) = (lab.pod('a'), CLUSTER_IP.at(family)?);
        let endpoint = SocketAddr::new(lab.pod_ip('c', family)?, ECHO_PORT);
        open_untracked(&lab, Transport::Udp, endpoint)?;
        for ports in [40_000..44_000, 44_000..48_000] {
            request_from_udp_ports(&client, ports, endpoint)?;
            request_from_udp_ports(&client, 40_000..40_200, service)?;
        }
    }
    Ok(())
}

/// A resolver sends its queries for A and AAAA records like this.
#[test]
fn concurrent_first_packets_from_one_socket_all_get_replies() -> Result {
    let lab = start_lab("bc")?;
    let to = CLUSTER_IP.at(Family::V4)?;
    // Conntrack has a race of its own, so first let the fast path learn both endpoints.
    open_untracked(&lab, Transport::Udp, to)?;
    count_by_server(&lab, Transport::Udp, to, 50)?;
    for _ in 0..300 {
        let Connection::Udp(socket) = connect(&lab.pod('a'), Transport::Udp, to)? else {
            bail!("not UDP")
        };
        let barrier = Barrier::new(2);
        std::thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    barrier.wait();
                    socket.send(b"?")
                });
            }
        });
        (0..2).try_for_each(|_| socket.recv(&mut [0]).map(drop))?;
    }
    Ok(())
}

#[test]
fn a_udp_flow_stops_and_resumes_with_its_service() -> Result {
    let lab = start_lab("b")?;
    let mut flow = open_untracked(&lab, Transport::Udp, CLUSTER_IP.at(Family::V4)?)?;
    if let Connection::Udp(socket) = &flow {
        socket.set_read_timeout(Some(PROBE_TIMEOUT))?;
    }
    lab.api()?.delete("services", "default", "web")?;
    wait_until("the flow to stop", WAIT_TIMEOUT, || Ok(flow.request().is_err()))?;
    lab.serve("c")?;
    wait_until("the flow to resume", WAIT_TIMEOUT, || Ok(flow.request()?.server == "c")).map(drop)
}
