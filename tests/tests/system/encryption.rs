//! Pods' packets through WireGuard, with what can be read between the nodes.
//!
//! A kernel with WireGuard runs these in a virtual machine, whose processor is emulated: all waits
//! are long.

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use weft_proto::api::Reason;
use weft_proto::names::{ENCRYPTION_PORT, MESH_PORT, VXLAN_PORT, WIREGUARD};
use weft_tests::cluster::Builder;
use weft_tests::conditions::found;
use weft_tests::old_network::{self, OldNetwork};
use weft_tests::pinger::Pinger;
use weft_tests::pod::wait_all_reach;
use weft_tests::stream::{Steady, bulk};
use weft_tests::tap::{Tap, UDP};
use weft_tests::{Cluster, Node, Pod, Result, wait_until};

use crate::takeover;

const PATIENCE: Duration = Duration::from_secs(180);
/// Between two echo requests.
const PERIOD: Duration = Duration::from_millis(50);
/// What requests are filled with.
const FILLING: [u8; 40] = [0x5a; 40];
/// What leads the packets of tunnels into WireGuard, and what it knows of the others.
const STATE: &str = "ip rule show priority 117; ip route show table 6784 | sort; \
                     wg show wg-weft allowed-ips | sort";

/// A node with a pod for each value of `ENCRYPTION`.
fn cluster(modes: &[&str]) -> Result<(Cluster, Vec<Pod>)> {
    cluster_of(Cluster::builder(), modes)
}

fn cluster_of(builder: Builder, modes: &[&str]) -> Result<(Cluster, Vec<Pod>)> {
    let mut builder = builder.nodes(modes.len()).no_wait();
    for (number, mode) in (1..).zip(modes) {
        builder = builder.node_env(number, "ENCRYPTION", mode);
    }
    let mut cluster = builder.start()?;
    for number in 1..=modes.len() {
        cluster.node_mut(number).wait_ready(PATIENCE)?;
    }
    let pods = cluster.add_pods(1)?;
    Ok((cluster, pods))
}

/// Starts an agent anew, with another value of `ENCRYPTION`.
fn restart(node: &mut Node, mode: &str) -> Result {
    node.spec_mut().env.push(("ENCRYPTION".to_owned(), mode.to_owned()));
    node.start()?;
    node.wait_ready(PATIENCE).map(drop)
}

/// Waits until the node has encrypted tunnels to so many of its two peers.
fn wait_encrypted(node: &Node, wanted: usize) -> Result {
    let what = format!("{wanted} of 2 encrypted tunnels of {}", node.plan.name);
    wait_until(&what, PATIENCE, || {
        let found = node.status()?.encryption.context("the status has no encryption")?;
        if (found.encrypted, found.peers) != (wanted, 2) {
            bail!("{found:?}");
        }
        Ok(true)
    })
    .map(drop)
    .with_context(|| node.log_tail())
}

fn listen(cluster: &Cluster, mark: &[u8]) -> Result<Tap> {
    Tap::start(&cluster.underlay(), mark)
}

#[test]
#[ignore = "needs WireGuard: make test-encryption"]
fn nothing_of_pods_can_be_read_between_the_nodes() -> Result {
    let (cluster, pods) = cluster(&["require"; 3])?;
    cluster.nodes().iter().try_for_each(|node| wait_encrypted(node, 2))?;
    let tap = listen(&cluster, &FILLING)?;
    wait_all_reach(&pods, PATIENCE)?;
    bulk(&pods[0], &pods[1], 200_000)?;
    let whole = pods[0].ping_whole(pods[2].address(), pods[0].mtu()?)?;
    ensure!(whole?, "a packet of the pods' MTU fits");
    let (kinds, marked) = tap.stop()?;
    ensure!(marked == 0, "{marked} frames in the clear");
    ensure!(kinds == BTreeSet::from([(UDP, MESH_PORT), (UDP, ENCRYPTION_PORT)]), "{kinds:?}");
    Ok(())
}

#[test]
#[ignore = "needs WireGuard: make test-encryption"]
fn neither_nodes_nor_pods_need_ipv4() -> Result {
    let (cluster, pods) = cluster_of(Cluster::builder().without_ipv4(), &["require"; 3])?;
    cluster.nodes().iter().try_for_each(|node| wait_encrypted(node, 2))?;
    let tap = listen(&cluster, &FILLING)?;
    wait_all_reach(&pods, PATIENCE)?;
    let whole = pods[0].ping_whole(pods[2].address(), pods[0].mtu()?)?;
    ensure!(whole?, "a packet of the pods' MTU fits");
    ensure!(tap.stop()?.1 == 0, "it is encrypted");
    Ok(())
}

#[test]
#[ignore = "needs WireGuard: make test-encryption"]
fn what_is_deleted_comes_back_and_nothing_leaves_in_the_clear_meanwhile() -> Result {
    let (cluster, pods) = cluster(&["require"; 3])?;
    cluster.nodes().iter().try_for_each(|node| wait_encrypted(node, 2))?;
    let node = cluster.node(1);
    let state = || node.exec(&["sh", "-c", STATE]);
    let before = state()?;
    ensure!(before.lines().count() == 5, "a rule, two routes, two peers: {before}");
    let tap = listen(&cluster, &FILLING)?;
    let there = Pinger::start(&pods[0], pods[1].address(), PERIOD)?;
    for damage in [
        "ip rule del priority 117",
        "ip route flush table 6784",
        "wg set wg-weft peer $(wg show wg-weft peers | head -n 1) remove",
        "ip link set wg-weft down",
        "ip link del wg-weft",
    ] {
        node.exec(&["sh", "-c", damage])?;
        let took = wait_until(&format!("all to be back after `{damage}`"), PATIENCE, || {
            let found = state()?;
            ensure!(found == before, "there is {found}");
            let reached = |to: usize| pods[0].ping(pods[to].address());
            Ok(reached(1)?.is_some() && reached(2)?.is_some())
        })
        .with_context(|| node.log_tail())?;
        println!("{damage}: back after {took:?}");
    }
    there.stop()?;
    let (kinds, marked) = tap.stop()?;
    ensure!(marked == 0 && !kinds.contains(&(UDP, VXLAN_PORT)), "{marked} in the clear: {kinds:?}");
    Ok(())
}

#[test]
#[ignore = "needs WireGuard: make test-encryption"]
fn an_agent_that_is_killed_and_started_loses_no_packet() -> Result {
    let (mut cluster, pods) = cluster(&["require"; 3])?;
    cluster.nodes().iter().try_for_each(|node| wait_encrypted(node, 2))?;
    wait_all_reach(&pods, PATIENCE)?;
    let ping = Pinger::start(&pods[0], pods[1].address(), PERIOD)?;
    let stream = Steady::start(&pods[0], &pods[1])?;
    let goes_on = || {
        let echoed = stream.echoed();
        wait_until("traffic", PATIENCE, || Ok(stream.echoed() > echoed + 100))
    };
    cluster.node_mut(1).kill9()?;
    goes_on()?;
    restart(cluster.node_mut(1), "require")?;
    wait_encrypted(cluster.node(1), 2)?;
    goes_on()?;
    stream.stop()?;
    let tally = ping.stop()?;
    ensure!(tally.lost.is_empty(), "lost of {}: {:?}", tally.sent, tally.lost);
    Ok(())
}

#[test]
#[ignore = "needs WireGuard: make test-encryption"]
fn encryption_is_turned_on_and_off_node_by_node_without_a_lost_packet() -> Result {
    let (mut cluster, pods) = cluster(&["prefer", "prefer", "off"])?;
    wait_encrypted(cluster.node(1), 1)?;
    wait_all_reach(&pods, PATIENCE)?;
    wait_until("n3 alone to be named", PATIENCE, || {
        let said =
            found(&cluster.node(1).status()?, &Reason::PeerUnencrypted).context("no condition")?;
        Ok(said.message.contains("n3") && !said.message.contains("n2"))
    })?;
    let tap = listen(&cluster, &FILLING)?;
    pods[0].wait_ping(pods[1].address(), PATIENCE)?;
    ensure!(tap.stop()?.1 == 0, "to n2 it is encrypted");
    let tap = listen(&cluster, &FILLING)?;
    pods[0].wait_ping(pods[2].address(), PATIENCE)?;
    ensure!(tap.stop()?.1 > 0, "to n3 it is not");

    let there = Pinger::start(&pods[0], pods[2].address(), PERIOD)?;
    let back = Pinger::start(&pods[2], pods[1].address(), PERIOD)?;
    restart(cluster.node_mut(3), "prefer")?;
    cluster.nodes().iter().try_for_each(|node| wait_encrypted(node, 2))?;
    restart(cluster.node_mut(3), "off")?;
    wait_encrypted(cluster.node(1), 1)?;
    // For a while it still hears those who do not know yet.
    wait_until("the device to go", PATIENCE, || {
        Ok(cluster.node(3).exec(&["ip", "link", "show", WIREGUARD]).is_err())
    })?;
    wait_all_reach(&pods, PATIENCE)?;
    for ping in [there, back] {
        let tally = ping.stop()?;
        ensure!(tally.lost.is_empty(), "lost of {}: {:?}", tally.sent, tally.lost);
    }
    Ok(())
}

/// Drops what comes in at a node.
fn drop_at(node: &Node, what: &str) -> Result {
    let rules = format!(
        "add table inet host; \
         add chain inet host input {{ type filter hook input priority 0; }}; \
         add rule inet host input {what} drop"
    );
    node.exec(&["nft", &rules]).map(drop)
}

/// The last handshake stays recent for longer than this test waits for packets. Each firewall drops
/// in one direction only; both nodes have to leave the tunnel all the same.
#[test]
#[ignore = "needs WireGuard: make test-encryption"]
fn a_firewall_that_drops_what_is_or_was_encrypted_cuts_nobody_off() -> Result {
    let (cluster, pods) = cluster(&["prefer"; 3])?;
    cluster.nodes().iter().try_for_each(|node| wait_encrypted(node, 2))?;
    let wait_left = |counts: [usize; 3]| {
        let took = wait_all_reach(&pods, PATIENCE)?;
        println!("all reach each other after {took:?}");
        cluster.nodes().iter().zip(counts).try_for_each(|(node, count)| wait_encrypted(node, count))
    };
    // As one does that accepts packets of tunnels only by the device between the nodes.
    drop_at(cluster.node(2), "iifname wg-weft")?;
    wait_left([1, 0, 1])?;
    wait_until("the cause to be named", PATIENCE, || {
        let said =
            found(&cluster.node(1).status()?, &Reason::PeerUnencrypted).context("no condition")?;
        Ok(said.message.contains("n2") && said.hint.contains("drops what was decrypted"))
    })?;
    drop_at(cluster.node(3), &format!("udp dport {ENCRYPTION_PORT}"))?;
    wait_left([0, 0, 0])
}

/// Where nothing may go in the clear, the operator has to know soon.
#[test]
#[ignore = "needs WireGuard: make test-encryption"]
fn a_required_tunnel_that_is_blocked_is_named_with_its_port() -> Result {
    let (cluster, _pods) = cluster(&["require"; 3])?;
    cluster.nodes().iter().try_for_each(|node| wait_encrypted(node, 2))?;
    drop_at(cluster.node(2), &format!("udp dport {ENCRYPTION_PORT}"))?;
    for (node, other) in [(1, "n2"), (2, "n1")] {
        wait_until("the condition", PATIENCE, || {
            let said =
                found(&cluster.node(node).status()?, &Reason::DataPath).context("no condition")?;
            Ok(said.message.contains(other) && said.hint.contains(&ENCRYPTION_PORT.to_string()))
        })?;
    }
    Ok(())
}

#[test]
#[ignore = "needs WireGuard: make test-encryption"]
fn what_comes_in_the_clear_arrives_nowhere() -> Result {
    const CLEAR: &str = "in the clear";
    const ENCRYPTED: &str = "encrypted";
    let (cluster, pods) = cluster(&["require", "require", "off"])?;
    wait_encrypted(cluster.node(1), 1)?;
    pods[1].wait_ping(pods[0].address(), PATIENCE)?;
    let bind = |pod: &Pod| {
        Ok::<_, anyhow::Error>(pod.netns().run(|| UdpSocket::bind((pod.address(), 0)))??)
    };
    let server = bind(&pods[0])?;
    server.set_read_timeout(Some(PATIENCE))?;
    let to = server.local_addr()?;
    let tap = listen(&cluster, CLEAR.as_bytes())?;
    let stranger = bind(&pods[2])?;
    wait_until("it to be on the wire", PATIENCE, || {
        stranger.send_to(CLEAR.as_bytes(), to)?;
        Ok(tap.marked() > 0)
    })?;
    tap.stop()?;
    bind(&pods[1])?.send_to(ENCRYPTED.as_bytes(), to)?;
    let mut heard = [0; 64];
    let length = server.recv(&mut heard)?;
    ensure!(heard[..length] == *ENCRYPTED.as_bytes(), "{}", String::from_utf8_lossy(&heard));
    Ok(())
}

/// The stand-in for Weave Net does not encrypt: what counts is that weft never sends in the clear.
#[test]
#[ignore = "needs WireGuard: make test-encryption"]
fn weave_net_with_a_password_is_taken_over() -> Result {
    let network = OldNetwork::Weave;
    let builder = Cluster::builder().range(network.range()).env("ENCRYPTION", "require");
    let mut cluster = builder.env("TAKEOVER", "on").stopped().start()?;
    let mut old = old_network::wire(&mut cluster, network, 1)?;
    for (agent, node) in std::mem::take(&mut old.agents).into_iter().zip(cluster.nodes()) {
        let mut account = agent.stop().context("it panicked")?;
        account.has_password = true;
        old.agents.push(account.serve(&node.netns())?);
    }
    let traffic = takeover::everywhere(&old.pods)?;
    // Two can found the cluster. The third still has its old network for a while.
    for numbers in [1..=2, 3..=3] {
        for number in numbers.clone() {
            cluster.node_mut(number).start()?;
        }
        for number in numbers {
            cluster.node_mut(number).wait_ready(PATIENCE)?;
        }
        let new = cluster.node(1).add_pod()?;
        for pod in &old.pods {
            new.wait_ping(pod.address, PATIENCE)?;
        }
    }
    cluster.nodes().iter().try_for_each(|node| wait_encrypted(node, 2))?;
    takeover::stop(traffic)
}
