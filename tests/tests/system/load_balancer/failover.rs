//! Connections to a LoadBalancer IP while its owner fails, restarts or is drained.

use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Instant;

use anyhow::{Context, ensure};
use serde_json::json;
use weft_proto::Family;
use weft_tests::services::echo::{ECHO_PORT, Transport};
use weft_tests::services::held::HeldConnections;
use weft_tests::services::load::Load;
use weft_tests::{Result, WAIT_TIMEOUT, wait_until};

use super::lab::{ALL_NODES, Lab, VIP, both_families, nodes_except, servers_on, wait_ping};
use crate::service_proxy::lab::{connect, wait_error};

#[test]
fn connections_survive_a_power_cut_of_the_owner_and_its_return_without_the_api_server() -> Result {
    let mut lab = Lab::with_service()?;
    lab.move_to(VIP, 1)?;
    let cache = lab.node(1).spec().state_dir().join("load-balancer.json");
    wait_until("the cache file", WAIT_TIMEOUT, || {
        Ok(std::fs::read_to_string(&cache)?.contains(VIP.0[1]))
    })?;
    let mut held = HeldConnections::open(&lab.outside(), &both_families(VIP)?, 1500)?;
    let mut lost = Vec::from_iter(held.0.extract_if(.., |it| it.first_reply.server == "a"));
    lab.api()?.stop()?;
    let count = held.0.len();
    held.survive(|| {
        let start = Instant::now();
        lab.power_off(1)?;
        lab.wait_owner(&[2, 3], VIP.ip(Family::V4)?)?;
        let elected = start.elapsed();
        lab.wait_servers(VIP, &[2, 3])?;
        println!(
            "{count} connections; new owner after {elected:.2?}, new connections after {:.2?}",
            start.elapsed()
        );
        Ok(())
    })?;
    held.survive(|| {
        lab.power_on(1)?;
        // The other nodes are cordoned, so the addresses return.
        both_families(VIP)?.iter().try_for_each(|to| lab.wait_owner(&[1], to.ip()).map(drop))
    })?;
    // All nodes are up, and none has this connection, so the client must not be left waiting.
    let orphan = lost.first_mut().context("no connection reached n1")?;
    wait_until("a reset", 3 * WAIT_TIMEOUT, || {
        Ok(orphan.connection.request().is_err_and(|it| it.kind() == ErrorKind::ConnectionReset))
    })?;
    lab.wait_responders(VIP, |nodes| nodes == [1])
}

/// The new owner's hash leads to the wrong node for most of these connections.
#[test]
fn connections_survive_endpoint_changes_followed_by_planned_moves() -> Result {
    let lab = Lab::with_service()?;
    lab.move_to(VIP, 1)?;
    lab.put_endpoints("c")?;
    lab.wait_servers(VIP, &[3])?;
    let mut held = HeldConnections::open(&lab.outside(), &both_families(VIP)?, 200)?;
    let mut udp = connect(&lab.outside(), Transport::Udp, VIP.at(Family::V4)?)?;
    udp.request()?;
    lab.put_endpoints("abC")?;
    lab.wait_servers(VIP, &[1, 2])?;
    ensure!(udp.request()?.server == "c", "a UDP flow left its terminating endpoint");
    for owner in [2, 3, 1] {
        println!(
            "a planned move stalled connections for {:.1?}",
            held.survive(|| lab.move_to(VIP, owner))?
        );
    }
    lab.put_endpoints("b")?;
    lab.wait_servers(VIP, &[2])?;
    wait_until("the UDP flow to move", WAIT_TIMEOUT, || Ok(udp.request()?.server == "b")).map(drop)
}

/// cilium#23761
#[test]
fn connections_survive_a_blue_green_switch_followed_by_a_move_and_restarts() -> Result {
    let mut lab = Lab::with_service()?;
    lab.move_to(VIP, 1)?;
    lab.put_endpoints("c")?;
    lab.wait_servers(VIP, &[3])?;
    let mut held = HeldConnections::open(&lab.outside(), &both_families(VIP)?, 40)?;
    held.survive(|| {
        lab.put_endpoints("")?;
        wait_error(&lab.outside(), VIP.at(Family::V4)?, ErrorKind::ConnectionRefused)
    })?;
    held.survive(|| lab.put_endpoints("a").and_then(|()| lab.wait_servers(VIP, &[1])))?;
    held.survive(|| {
        for number in ALL_NODES {
            lab.cluster.node_mut(number).terminate()?;
            lab.cluster.node_mut(number).start()?;
            wait_until("the new rules", WAIT_TIMEOUT, || Ok(lab.status(number)?.synced))?;
        }
        lab.move_to(VIP, 2)
    })
    .map(drop)
}

#[test]
fn a_server_can_push_to_a_silent_client_after_a_failover() -> Result {
    let mut lab = Lab::with_service()?;
    lab.move_to(VIP, 1)?;
    lab.put_endpoints("c")?;
    lab.wait_servers(VIP, &[3])?;
    let listener = lab.pods[2].netns().run(|| TcpListener::bind(("::", ECHO_PORT + 1)))??;
    let mut client = lab.outside().run(|| TcpStream::connect((VIP.0[0], 81)))??;
    let (mut server, _) = listener.accept()?;
    lab.power_off(1)?;
    client.set_read_timeout(Some(WAIT_TIMEOUT))?;
    server.set_write_timeout(Some(WAIT_TIMEOUT))?;
    std::thread::spawn(move || server.write_all(&vec![7; 1 << 20]));
    Ok(client.read_exact(&mut vec![0; 1 << 20])?)
}

/// After the first move, the requests search the ring. The nodes on their way store a previous hop.
#[test]
fn a_server_can_push_to_a_silent_client_after_a_search_and_another_move() -> Result {
    let lab = Lab::with_service()?;
    let listener = lab.pods[2].netns().run(|| TcpListener::bind(("::", ECHO_PORT + 1)))??;
    // The order of the ring decides which of these sequences could form a loop.
    for owners in [[1, 2, 3], [2, 1, 3], [1, 2, 1], [2, 1, 2]] {
        lab.move_to(VIP, owners[0])?;
        lab.put_endpoints("c")?;
        lab.wait_servers(VIP, &[3])?;
        let mut connections = Vec::new();
        for address in VIP.0.into_iter().cycle().take(20) {
            let client = lab.outside().run(|| TcpStream::connect((address, 81)))??;
            connections.push((client, listener.accept()?.0));
        }
        lab.put_endpoints("abC")?;
        lab.wait_servers(VIP, &[1, 2])?;
        lab.move_to(VIP, owners[1])?;
        connections.iter().try_for_each(|(client, server)| transfer_byte(client, server))?;
        lab.move_to(VIP, owners[2])?;
        for (client, server) in &connections {
            transfer_byte(server, client).with_context(|| format!("owners {owners:?}"))?;
        }
    }
    Ok(())
}

fn transfer_byte(mut from: &TcpStream, mut to: &TcpStream) -> Result {
    from.write_all(b"?")?;
    to.set_read_timeout(Some(WAIT_TIMEOUT))?;
    Ok(to.read_exact(&mut [0])?)
}

#[test]
fn agent_restarts_neither_move_an_address_nor_lose_a_packet() -> Result {
    let mut lab = Lab::with_service()?;
    let address = VIP.ip(Family::V4)?;
    let owner = lab.wait_owner(&ALL_NODES, address)?;
    let load = Load::start(&lab.outside(), &both_families(VIP)?, 40)?;
    lab.cluster.node_mut(owner).kill9()?;
    let other = nodes_except(owner)[0];
    wait_until("the mesh to notice", WAIT_TIMEOUT, || {
        Ok(lab.node(other).status()?.mesh.members.iter().any(|it| it.state == "dead"))
    })?;
    // This node has no neighbor entries for the addresses yet, and no rules for them.
    let newcomer = lab.node(other).sandbox()?.netns;
    lab.outside().ip(&format!(
        "link add new type veth peer name eth0 netns {newcomer}\nlink set new master br0 up\n"
    ))?;
    let newcomer = weft_lab::netns::Netns::named(newcomer);
    newcomer.ip("link set eth0 up\naddr add 172.31.117.99/24 dev eth0\naddr add fd00:99::99/64 dev eth0 nodad\n")?;
    VIP.0.iter().try_for_each(|it| wait_ping(&newcomer, it))?;
    lab.cluster.node_mut(owner).start()?;
    for number in ALL_NODES {
        ensure!(lab.wait_owner(&ALL_NODES, address)? == owner, "the address has moved");
        lab.cluster.node_mut(number).terminate()?;
        lab.cluster.node_mut(number).start()?;
    }
    ensure!(lab.wait_owner(&ALL_NODES, address)? == owner, "the address has moved");
    load.stop().map(drop)
}

#[test]
fn connections_survive_restarts_of_agents_that_have_no_record_of_the_other_nodes() -> Result {
    let mut lab = Lab::with_service()?;
    let load = Load::start(&lab.outside(), &both_families(VIP)?, 40)?;
    for number in ALL_NODES {
        lab.cluster.node_mut(number).kill9()?;
        for file in ["load-balancer.json", "overlay.json"] {
            std::fs::write(lab.node(number).spec().state_dir().join(file), "")?;
        }
    }
    for number in ALL_NODES {
        lab.cluster.node_mut(number).start()?;
        lab.wait_address(&[number], VIP.ip(Family::V4)?, |it| it.owner.is_some())?;
    }
    for number in ALL_NODES {
        wait_until("the new rules", WAIT_TIMEOUT, || Ok(lab.status(number)?.synced))?;
    }
    load.stop()?;
    lab.put_endpoints("b")?;
    lab.wait_servers(VIP, &[2])
}

#[test]
fn a_restarted_agent_avoids_a_node_that_failed_while_it_was_down() -> Result {
    let mut lab = Lab::with_service()?;
    lab.move_to(VIP, 1)?;
    let cache = lab.node(1).spec().state_dir().join("load-balancer.json");
    wait_until("the probed nodes in the cache file", WAIT_TIMEOUT, || {
        let contents: serde_json::Value = serde_json::from_slice(&std::fs::read(&cache)?)?;
        Ok(contents["snapshot"]["probed_nodes"] == json!(["n2", "n3"]))
    })?;
    lab.cluster.node_mut(1).terminate()?;
    lab.power_off(3)?;
    lab.cluster.node_mut(1).start()?;
    lab.wait_servers(VIP, &[1, 2])
}

#[test]
fn the_kernel_of_a_paused_agent_gives_up_its_addresses_when_a_partition_heals() -> Result {
    let lab = Lab::with_service()?;
    lab.move_to(VIP, 1)?;
    lab.node(1).freeze()?;
    lab.outside().ip("link set n1 nomaster\n")?;
    lab.wait_responders(VIP, |nodes| nodes.len() == 2)?;
    lab.outside().ip("link set n1 master br0\n")?;
    lab.wait_responders(VIP, |nodes| matches!(nodes, [2 | 3]))?;
    lab.node(1).thaw()?;
    lab.wait_responders(VIP, |nodes| nodes == [1])?;
    lab.wait_servers(VIP, &ALL_NODES)
}

#[test]
fn an_address_stays_if_its_old_owner_recovers_right_after_the_move() -> Result {
    let lab = Lab::with_service()?;
    lab.set_spec("externalTrafficPolicy", json!("Local"))?;
    for owner in ALL_NODES.repeat(2) {
        lab.put_endpoints(&servers_on(&[owner]))?;
        lab.wait_responders(VIP, |nodes| nodes == [owner])?;
        lab.put_endpoints("abc")?;
        for to in both_families(VIP)? {
            lab.wait_address(&ALL_NODES, to.ip(), |it| it.owner == Some(format!("n{owner}")))?;
        }
        lab.wait_responders(VIP, |nodes| nodes == [owner])?;
    }
    Ok(())
}
