//! Pod traffic through WireGuard, checked by capturing packets on the underlay.
//!
//! These tests run on a kernel with WireGuard in a virtual machine. Its CPU is emulated, so all
//! timeouts are long.

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use serde_json::json;
use weft_lab::eintr::retry_on_eintr;
use weft_netlink::uapi::IPPROTO_UDP;
use weft_proto::api::Reason;
use weft_proto::names::{ENCRYPTION_PORT, MESH_PORT, VXLAN_PORT, WIREGUARD};
use weft_tests::cluster::Builder;
use weft_tests::conditions::find_condition;
use weft_tests::pinger::Pinger;
use weft_tests::pod::wait_all_reach;
use weft_tests::previous_cni::{self, PreviousCni};
use weft_tests::stream::{SteadyStream, bulk};
use weft_tests::tap::Tap;
use weft_tests::{Cluster, Node, Pod, Result, wait_until};

use crate::networks::{self, Container};
use crate::takeover;
use crate::takeover_command::takeover_succeeds;

const VM_TIMEOUT: Duration = Duration::from_secs(180);
const PING_INTERVAL: Duration = Duration::from_millis(50);
/// Payload pattern of the echo requests.
const PING_PAYLOAD: [u8; 40] = [0x5a; 40];
/// Prints the rule and routes that steer tunnel packets into WireGuard, and WireGuard's peers.
const SHOW_STATE_SCRIPT: &str = "ip rule show priority 117; ip route show table 6784 | sort; \
                     wg show wg-weft allowed-ips | sort";

/// Starts one node with one pod for each given value of `ENCRYPTION`.
fn start_cluster(modes: &[&str]) -> Result<(Cluster, Vec<Pod>)> {
    start_cluster_with(Cluster::builder(), modes)
}

fn start_cluster_with(builder: Builder, modes: &[&str]) -> Result<(Cluster, Vec<Pod>)> {
    let mut builder = builder.nodes(modes.len()).no_wait();
    for (number, mode) in (1..).zip(modes) {
        builder = builder.node_env(number, "ENCRYPTION", mode);
    }
    let mut cluster = builder.start()?;
    for number in 1..=modes.len() {
        cluster.node_mut(number).wait_ready(VM_TIMEOUT)?;
    }
    let pods = cluster.add_pods(1)?;
    Ok((cluster, pods))
}

/// Restarts an agent with another value of `ENCRYPTION`.
fn restart(node: &mut Node, mode: &str) -> Result {
    node.spec_mut().env.push(("ENCRYPTION".to_owned(), mode.to_owned()));
    node.start()?;
    node.wait_ready(VM_TIMEOUT).map(drop)
}

/// Waits until the node has encrypted tunnels to `expected` of its two peers.
fn wait_encrypted(node: &Node, expected: usize) -> Result {
    let what = format!("{expected} of 2 encrypted tunnels of {}", node.plan.name);
    wait_until(&what, VM_TIMEOUT, || {
        let found = node.status()?.encryption.context("the status has no encryption")?;
        if (found.encrypted, found.peers) != (expected, 2) {
            bail!("{found:?}");
        }
        Ok(true)
    })
    .map(drop)
    .with_context(|| node.log_tail())
}

fn capture_underlay(cluster: &Cluster, mark: &[u8]) -> Result<Tap> {
    Tap::start(&cluster.underlay(), mark)
}

/// Stops a capture, and fails unless it has seen exactly the mesh and WireGuard.
fn expect_only_encrypted(node: &Node, tap: Tap) -> Result {
    // An idle mesh may send nothing during a short capture, so make `node` query its peers.
    node.netns().run(|| node.spec().command().args(["status", "--all"]).output())??;
    let (kinds, marked) = tap.stop()?;
    ensure!(marked == 0, "{marked} frames in the clear");
    ensure!(
        kinds == BTreeSet::from([(IPPROTO_UDP, MESH_PORT), (IPPROTO_UDP, ENCRYPTION_PORT)]),
        "{kinds:?}"
    );
    Ok(())
}

#[test]
#[ignore = "needs WireGuard: make test-encryption"]
fn no_pod_traffic_is_readable_on_the_underlay() -> Result {
    let (cluster, pods) = start_cluster(&["require"; 3])?;
    cluster.nodes().iter().try_for_each(|node| wait_encrypted(node, 2))?;
    let tap = capture_underlay(&cluster, &PING_PAYLOAD)?;
    wait_all_reach(&pods, VM_TIMEOUT)?;
    bulk(&pods[0], &pods[1], 200_000)?;
    let fits = pods[0].ping_df(pods[2].address(), pods[0].mtu()?)?;
    ensure!(fits?, "a packet of the pod MTU must fit");
    expect_only_encrypted(cluster.node(1), tap)
}

#[test]
#[ignore = "needs WireGuard: make test-encryption"]
fn a_named_network_is_encrypted_and_isolated() -> Result {
    let (cluster, pods) = start_cluster(&["require"; 3])?;
    cluster.nodes().iter().try_for_each(|node| wait_encrypted(node, 2))?;
    let tap = capture_underlay(&cluster, &PING_PAYLOAD)?;
    let start = |number| {
        networks::create(cluster.node(number), "app --subnet 10.47.1.0/24")?;
        Container::start(cluster.node(number), &json!({"name": "app"}))
    };
    let (client, server) = (start(1)?, start(2)?);
    let address = server.addresses().next().context("the container has no address")?;
    networks::wait_reach(&client.netns, address)?;
    wait_all_reach(&pods, VM_TIMEOUT)?;
    ensure!(pods[2].ping(address)?.is_none(), "a pod reaches the network");
    expect_only_encrypted(cluster.node(1), tap)
}

#[test]
#[ignore = "needs WireGuard: make test-encryption"]
fn neither_nodes_nor_pods_need_ipv4() -> Result {
    let (cluster, pods) = start_cluster_with(Cluster::builder().without_ipv4(), &["require"; 3])?;
    cluster.nodes().iter().try_for_each(|node| wait_encrypted(node, 2))?;
    let tap = capture_underlay(&cluster, &PING_PAYLOAD)?;
    wait_all_reach(&pods, VM_TIMEOUT)?;
    let fits = pods[0].ping_df(pods[2].address(), pods[0].mtu()?)?;
    ensure!(fits?, "a packet of the pod MTU must fit");
    ensure!(tap.stop()?.1 == 0, "pod traffic was not encrypted");
    Ok(())
}

#[test]
#[ignore = "needs WireGuard: make test-encryption"]
fn deleted_state_is_restored_and_nothing_leaves_in_the_clear_meanwhile() -> Result {
    let (cluster, pods) = start_cluster(&["require"; 3])?;
    cluster.nodes().iter().try_for_each(|node| wait_encrypted(node, 2))?;
    let node = cluster.node(1);
    let state = || node.exec(&["sh", "-c", SHOW_STATE_SCRIPT]);
    let before = state()?;
    ensure!(before.lines().count() == 5, "expected one rule, two routes and two peers: {before}");
    let tap = capture_underlay(&cluster, &PING_PAYLOAD)?;
    let there = Pinger::start(&pods[0], pods[1].address(), PING_INTERVAL)?;
    for damage in [
        "ip rule del priority 117",
        "ip route flush table 6784",
        "wg set wg-weft peer $(wg show wg-weft peers | head -n 1) remove",
        "ip link set wg-weft down",
        "ip link del wg-weft",
    ] {
        node.exec(&["sh", "-c", damage])?;
        let took =
            wait_until(&format!("the state to be restored after `{damage}`"), VM_TIMEOUT, || {
                let found = state()?;
                ensure!(found == before, "the state is {found}");
                let reached = |to: usize| pods[0].ping(pods[to].address());
                Ok(reached(1)?.is_some() && reached(2)?.is_some())
            })
            .with_context(|| node.log_tail())?;
        println!("{damage}: restored after {took:?}");
    }
    there.stop()?;
    let (kinds, marked) = tap.stop()?;
    ensure!(
        marked == 0 && !kinds.contains(&(IPPROTO_UDP, VXLAN_PORT)),
        "{marked} in the clear: {kinds:?}"
    );
    Ok(())
}

#[test]
#[ignore = "needs WireGuard: make test-encryption"]
fn an_agent_that_is_killed_and_started_loses_no_packet() -> Result {
    let (mut cluster, pods) = start_cluster(&["require"; 3])?;
    cluster.nodes().iter().try_for_each(|node| wait_encrypted(node, 2))?;
    wait_all_reach(&pods, VM_TIMEOUT)?;
    let ping = Pinger::start(&pods[0], pods[1].address(), PING_INTERVAL)?;
    let stream = SteadyStream::start(&pods[0], &pods[1])?;
    let wait_progress = || {
        let echoed = stream.echoed();
        wait_until("traffic", VM_TIMEOUT, || Ok(stream.echoed() > echoed + 100))
    };
    cluster.node_mut(1).kill9()?;
    wait_progress()?;
    restart(cluster.node_mut(1), "require")?;
    wait_encrypted(cluster.node(1), 2)?;
    wait_progress()?;
    stream.stop()?;
    let tally = ping.stop()?;
    ensure!(tally.lost.is_empty(), "lost of {}: {:?}", tally.sent, tally.lost);
    Ok(())
}

#[test]
#[ignore = "needs WireGuard: make test-encryption"]
fn encryption_is_turned_on_and_off_node_by_node_without_a_lost_packet() -> Result {
    let (mut cluster, pods) = start_cluster(&["prefer", "prefer", "off"])?;
    wait_encrypted(cluster.node(1), 1)?;
    wait_all_reach(&pods, VM_TIMEOUT)?;
    wait_until("only n3 to be reported", VM_TIMEOUT, || {
        let condition = find_condition(&cluster.node(1).status()?, &Reason::PeerUnencrypted)
            .context("no condition")?;
        Ok(condition.message.contains("n3") && !condition.message.contains("n2"))
    })?;
    let tap = capture_underlay(&cluster, &PING_PAYLOAD)?;
    pods[0].wait_ping(pods[1].address(), VM_TIMEOUT)?;
    ensure!(tap.stop()?.1 == 0, "traffic to n2 must be encrypted");
    let tap = capture_underlay(&cluster, &PING_PAYLOAD)?;
    pods[0].wait_ping(pods[2].address(), VM_TIMEOUT)?;
    ensure!(tap.stop()?.1 > 0, "traffic to n3 must be unencrypted");

    let there = Pinger::start(&pods[0], pods[2].address(), PING_INTERVAL)?;
    let back = Pinger::start(&pods[2], pods[1].address(), PING_INTERVAL)?;
    restart(cluster.node_mut(3), "prefer")?;
    cluster.nodes().iter().try_for_each(|node| wait_encrypted(node, 2))?;
    restart(cluster.node_mut(3), "off")?;
    wait_encrypted(cluster.node(1), 1)?;
    // For a while, n3 keeps accepting encrypted packets from peers that have not seen the change
    // yet.
    wait_until("the WireGuard device to be removed", VM_TIMEOUT, || {
        Ok(cluster.node(3).exec(&["ip", "link", "show", WIREGUARD]).is_err())
    })?;
    wait_all_reach(&pods, VM_TIMEOUT)?;
    for ping in [there, back] {
        let tally = ping.stop()?;
        ensure!(tally.lost.is_empty(), "lost of {}: {:?}", tally.sent, tally.lost);
    }
    Ok(())
}

/// Drops the node's incoming packets that match the nft expression `what`.
fn drop_input(node: &Node, what: &str) -> Result {
    let rules = format!(
        "add table inet host; \
         add chain inet host input {{ type filter hook input priority 0; }}; \
         add rule inet host input {what} drop"
    );
    node.exec(&["nft", &rules]).map(drop)
}

/// The last handshake stays recent for longer than this test waits for packets. Each firewall drops
/// in one direction only, but both nodes must stop using the encrypted tunnel.
#[test]
#[ignore = "needs WireGuard: make test-encryption"]
fn prefer_falls_back_if_a_firewall_drops_encrypted_or_decrypted_packets() -> Result {
    let (cluster, pods) = start_cluster(&["prefer"; 3])?;
    cluster.nodes().iter().try_for_each(|node| wait_encrypted(node, 2))?;
    let wait_remaining = |counts: [usize; 3]| {
        let took = wait_all_reach(&pods, VM_TIMEOUT)?;
        println!("all reach each other after {took:?}");
        cluster.nodes().iter().zip(counts).try_for_each(|(node, count)| wait_encrypted(node, count))
    };
    // Simulates a firewall that accepts tunnel packets only on the uplink.
    drop_input(cluster.node(2), "iifname wg-weft")?;
    wait_remaining([1, 0, 1])?;
    wait_until("the cause to be reported", VM_TIMEOUT, || {
        let condition = find_condition(&cluster.node(1).status()?, &Reason::PeerUnencrypted)
            .context("no condition")?;
        Ok(condition.message.contains("n2")
            && condition.hint.contains("drops the decrypted packets"))
    })?;
    drop_input(cluster.node(3), &format!("udp dport {ENCRYPTION_PORT}"))?;
    wait_remaining([0, 0, 0])
}

/// With `require` there is no plaintext fallback, so the operator must be alerted quickly.
#[test]
#[ignore = "needs WireGuard: make test-encryption"]
fn a_blocked_required_tunnel_is_reported_with_its_port() -> Result {
    let (cluster, _pods) = start_cluster(&["require"; 3])?;
    cluster.nodes().iter().try_for_each(|node| wait_encrypted(node, 2))?;
    drop_input(cluster.node(2), &format!("udp dport {ENCRYPTION_PORT}"))?;
    for (node, other) in [(1, "n2"), (2, "n1")] {
        wait_until("the condition", VM_TIMEOUT, || {
            let condition = find_condition(&cluster.node(node).status()?, &Reason::DataPath)
                .context("no condition")?;
            Ok(condition.message.contains(other)
                && condition.hint.contains(&ENCRYPTION_PORT.to_string()))
        })?;
    }
    Ok(())
}

#[test]
#[ignore = "needs WireGuard: make test-encryption"]
fn packets_that_arrive_in_the_clear_are_dropped() -> Result {
    const CLEAR: &str = "in the clear";
    const ENCRYPTED: &str = "encrypted";
    let (cluster, pods) = start_cluster(&["require", "require", "off"])?;
    wait_encrypted(cluster.node(1), 1)?;
    pods[1].wait_ping(pods[0].address(), VM_TIMEOUT)?;
    let bind = |pod: &Pod| {
        Ok::<_, anyhow::Error>(pod.netns().run(|| UdpSocket::bind((pod.address(), 0)))??)
    };
    let server = bind(&pods[0])?;
    server.set_read_timeout(Some(VM_TIMEOUT))?;
    let to = server.local_addr()?;
    let tap = capture_underlay(&cluster, CLEAR.as_bytes())?;
    let plaintext_sender = bind(&pods[2])?;
    wait_until("the plaintext packet to appear on the underlay", VM_TIMEOUT, || {
        plaintext_sender.send_to(CLEAR.as_bytes(), to)?;
        Ok(tap.marked() > 0)
    })?;
    tap.stop()?;
    bind(&pods[1])?.send_to(ENCRYPTED.as_bytes(), to)?;
    let mut received = [0; 64];
    let length = retry_on_eintr(|| server.recv(&mut received))?;
    ensure!(received[..length] == *ENCRYPTED.as_bytes(), "{}", String::from_utf8_lossy(&received));
    Ok(())
}

/// The fake Weave Net does not encrypt. What matters is that weft never sends plaintext.
#[test]
#[ignore = "needs WireGuard: make test-encryption"]
fn weave_net_with_a_password_is_taken_over() -> Result {
    let network = PreviousCni::Weave;
    let builder = Cluster::builder().range(network.range()).env("ENCRYPTION", "require");
    let mut cluster = builder.env("TAKEOVER", "on").stopped().start()?;
    let mut old = previous_cni::set_up(&mut cluster, network, 1)?;
    for (agent, node) in std::mem::take(&mut old.agents).into_iter().zip(cluster.nodes()) {
        let mut account = agent.stop().context("the fake Weave Net panicked")?;
        account.has_password = true;
        old.agents.push(account.serve(&node.netns())?);
    }
    let traffic = takeover::start_all_pairs(&old.pods)?;
    // Two nodes can bootstrap the cluster. The third stays on the previous CNI plugin for a while.
    for numbers in [1..=2, 3..=3] {
        for number in numbers.clone() {
            cluster.node_mut(number).start()?;
        }
        for number in numbers {
            cluster.node_mut(number).wait_ready(VM_TIMEOUT)?;
        }
        let new = cluster.node(1).add_pod()?;
        for pod in &old.pods {
            new.wait_ping(pod.address, VM_TIMEOUT)?;
        }
    }
    cluster.nodes().iter().try_for_each(|node| wait_encrypted(node, 2))?;
    // The nodes have migrated already, so this only verifies their tunnels.
    takeover_succeeds(cluster.node(1), &["--all"])?;
    takeover::stop_traffic(traffic)
}
