//! The conntrack entries and the rules of a node that relays connections.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};

use anyhow::ensure;
use weft_proto::Family;
use weft_tests::services::echo::{Connection, ECHO_PORT, EchoServer, Transport};
use weft_tests::services::held::HeldConnections;
use weft_tests::services::{endpoint, slice};
use weft_tests::{Node, Result, WAIT_TIMEOUT, wait_until};

use super::egress::{self, EGRESS_IP};
use super::environment::add_rule;
use super::lab::{ALL_NODES, Lab, VIP, both_families, ports};
use crate::fast_path::{dial_from, forwarded_packets, install_forward_counters, wait_programs};
use crate::service_proxy::lab::{OUTSIDE_IP, connect, wait_servers};

/// Starts a cluster in which n1 relays all connections to the pod on n3.
fn start_relaying() -> Result<Lab> {
    let lab = Lab::start(&[])?;
    lab.create_service_for("c")?;
    lab.wait_direct_to(VIP, &[3])?;
    lab.move_to(VIP, 1)?;
    Ok(lab)
}

fn count_relay_entries(node: &Node) -> Result<usize> {
    let entries = node.exec(&["sh", "-c", "conntrack -L; conntrack -L -f ipv6"])?;
    Ok(entries.lines().filter(|it| it.contains("src=252.") || it.contains("src=100::")).count())
}

#[test]
fn filter_chains_and_relay_entries_exist_only_while_a_service_needs_them() -> Result {
    let lab = start_relaying()?;
    let count_filter_chains = |number| -> Result<usize> {
        let tables = lab.node(number).exec(&[
            "sh",
            "-ec",
            "nft list table ip weft-lb; nft list table ip6 weft-lb",
        ])?;
        Ok(tables.matches("type filter hook").count() + tables.matches("type route hook").count())
    };
    let _held = HeldConnections::open(&lab.outside(), &both_families(VIP)?, 10)?;
    ensure!(count_filter_chains(1)? > 0 && count_relay_entries(lab.node(1))? >= 10);
    lab.set_forwarding("web", "Proxy")?;
    for number in ALL_NODES {
        wait_until("the chains and the entries to go", WAIT_TIMEOUT, || {
            Ok(count_filter_chains(number)? + count_relay_entries(lab.node(number))? == 0)
        })?;
    }
    lab.wait_servers(VIP, &[3])?;
    lab.set_forwarding("web", "Symmetric")?;
    lab.wait_direct_to(VIP, &[3])
}

#[test]
fn turning_the_load_balancer_off_deletes_its_relay_entries() -> Result {
    let mut lab = start_relaying()?;
    let _held = HeldConnections::open(&lab.outside(), &both_families(VIP)?, 10)?;
    let node = lab.cluster.node_mut(1);
    ensure!(count_relay_entries(node)? >= 10);
    node.terminate()?;
    node.spec_mut().env.push(("LOAD_BALANCER".to_owned(), "off".to_owned()));
    node.start()?;
    wait_until("the entries and the tables to go", WAIT_TIMEOUT, || {
        Ok(count_relay_entries(node)? == 0
            && !node.exec(&["nft", "list tables"])?.contains("weft-lb"))
    })
    .map(drop)
}

/// Conntrack cannot pick up these connections, and each node drops the packets that it calls invalid.
#[test]
fn connections_survive_a_move_if_a_fin_comes_first_or_conntrack_is_strict() -> Result {
    let lab = start_relaying()?;
    for node in lab.cluster.nodes() {
        add_rule(
            &node.netns(),
            "prerouting priority mangle",
            "meta l4proto tcp ct state invalid drop",
        )?;
    }
    let listener = lab.pods[2].netns().run(|| TcpListener::bind(("::", ECHO_PORT + 1)))??;
    let mut pairs = Vec::new();
    for address in VIP.0.repeat(2) {
        let client = lab.outside().run(|| TcpStream::connect((address, 81)))??;
        pairs.push([client, listener.accept()?.0]);
    }
    // On half of the connections, the server closes first.
    pairs.iter_mut().skip(2).for_each(|pair| pair.reverse());
    lab.move_to(VIP, 2)?;
    for [first, second] in &mut pairs {
        [&first, &second].iter().try_for_each(|end| end.set_read_timeout(Some(WAIT_TIMEOUT)))?;
        first.shutdown(Shutdown::Write)?;
        ensure!(second.read(&mut [0])? == 0, "no end of stream");
        second.write_all(b"!")?;
        first.read_exact(&mut [0])?;
    }

    let mut held = HeldConnections::open(&lab.outside(), &both_families(VIP)?, 40)?;
    lab.node(1).exec(&["sysctl", "-w", "net.netfilter.nf_conntrack_tcp_loose=0"])?;
    held.survive(|| lab.move_to(VIP, 1)).map(drop)
}

/// kubernetes#113250
#[test]
fn a_former_owners_entry_does_not_block_a_new_connection_to_its_own_pod() -> Result {
    let lab = start_relaying()?;
    let (from, to) = (SocketAddr::new(OUTSIDE_IP.ip(Family::V4)?, 20_000), VIP.at(Family::V4)?);
    let mut first = Connection::Tcp(dial_from(&lab.outside(), from, to)?);
    first.request()?;
    // n1 does not see the end of this connection.
    lab.move_to(VIP, 2)?;
    drop(first);
    lab.outside().exec(&["sysctl", "-w", "net.ipv4.tcp_tw_reuse=1"])?;
    lab.put_endpoints("a")?;
    lab.wait_servers(VIP, &[1])?;
    let stale = lab.node(1).exec(&["conntrack", "-L", "-p", "tcp", "--sport", "20000"])?;
    ensure!(stale.contains("ESTABLISHED"), "{stale}");
    let reply = Connection::Tcp(dial_from(&lab.outside(), from, to)?).request()?;
    ensure!(reply.server == "a", "{reply:?}");
    Ok(())
}

/// kubernetes#101607
#[test]
fn an_entry_from_the_time_without_rules_does_not_block_a_flow() -> Result {
    let mut lab = start_relaying()?;
    let (client, address) = (OUTSIDE_IP.0[0], VIP.0[0]);
    let insert =
        format!("conntrack -I -p udp -s {client} -d {address} --sport 20000 --dport 80 -t 600");
    lab.node(1).exec(&["sh", "-c", &insert])?;
    lab.cluster.node_mut(1).restart()?;
    let to = VIP.at(Family::V4)?;
    let mut flow = lab.outside().run(|| Connection::open_udp(20_000, to, WAIT_TIMEOUT / 25))??;
    wait_until("a reply", WAIT_TIMEOUT, || Ok(flow.request()?.server == "c")).map(drop)
}

#[test]
fn busy_connections_take_the_fast_path_on_the_pods_node_and_survive_a_move() -> Result {
    const REQUESTS: u64 = 100;
    let lab = start_relaying()?;
    install_forward_counters(lab.node(3))?;
    wait_programs(lab.node(3))?;
    for to in both_families(VIP)? {
        let mut connection = connect(&lab.outside(), Transport::Tcp, to)?;
        for owner in [2, 1] {
            wait_until("both directions to skip the forward hook", WAIT_TIMEOUT, || {
                let before = forwarded_packets(lab.node(3), to.ip())?;
                (0..REQUESTS).try_for_each(|_| connection.request().map(drop))?;
                Ok(forwarded_packets(lab.node(3), to.ip())? < before + REQUESTS / 5)
            })?;
            lab.move_to(VIP, owner)?;
            connection.request()?;
        }
    }
    Ok(())
}

#[test]
fn connections_to_several_pods_of_one_node_survive_a_power_cut() -> Result {
    let mut lab = start_relaying()?;
    let second = lab.node(3).add_pod()?;
    let _server = EchoServer::start(&second.netns(), "d")?;
    for (position, family) in Family::ALL.into_iter().enumerate() {
        let endpoints = [(&lab.pods[1], "n2"), (&lab.pods[2], "n3"), (&second, "n3")]
            .map(|(pod, node)| endpoint(pod.result.addresses()[position].addr(), node));
        lab.api()?.put(&slice("web", &family.to_string(), &ports(ECHO_PORT), &endpoints))?;
        wait_servers(&lab.outside(), VIP.at(family)?, "bcd")?;
    }
    let mut held = HeldConnections::open(&lab.outside(), &both_families(VIP)?, 60)?;
    held.survive(|| {
        lab.power_off(1)?;
        wait_servers(&lab.outside(), VIP.at(Family::V4)?, "bcd")
    })
    .map(drop)
}

#[test]
#[ignore = "needs a kernel without dup: make test-without-dup"]
fn a_kernel_without_dup_keeps_client_ips_connections_and_egress_ips() -> Result {
    let mut lab = start_relaying()?;
    for rule in ["ip t { chain c { dup to 192.0.2.1; }; }", "ip6 t { chain c { dup to ::2; }; }"] {
        ensure!(
            lab.node(1).exec(&["nft", "--check", "table", rule]).is_err(),
            "the kernel has dup"
        );
    }
    let _server = egress::configure(&lab, EGRESS_IP)?;
    lab.move_to(EGRESS_IP, 1)?;
    let mut held = HeldConnections::open(&lab.outside(), &both_families(VIP)?, 10)?;
    for reply in held.0.iter().map(|it| &it.first_reply) {
        ensure!(reply.client == OUTSIDE_IP.ip(Family::of(reply.client))?, "{reply:?}");
    }
    held.0.extend(HeldConnections::open(&lab.pods[2].netns(), &egress::outside_servers()?, 10)?.0);
    held.survive(|| {
        lab.power_off(1)?;
        lab.wait_servers(VIP, &[3])?;
        lab.pods[1..].iter().try_for_each(|pod| egress::wait_source(&pod.netns(), EGRESS_IP))
    })
    .map(drop)
}
