//! Conntrack sees few packets of a busy connection, but its entry must still be correct.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener};

use anyhow::{Context, ensure};
use weft_lab::eintr::retry_on_eintr;
use weft_proto::api::flows::Flows;
use weft_tests::stream::SteadyStream;
use weft_tests::{Cluster, Node, Result, WAIT_TIMEOUT, binaries, wait_until};

use super::{
    CLIENT_PORT, PORT, dial, install_proxy_rules, reset_on_close, slow_packets_per_200_echoes,
    slow_path_packets, wait_programs, wait_streams_fast,
};

/// Returns the remaining timeout of the client's conntrack entry, in seconds.
pub(super) fn conntrack_timeout_secs(node: &Node) -> Result<Option<u32>> {
    let table = node.exec(&["cat", "/proc/net/nf_conntrack"])?;
    let entry = table.lines().find(|line| line.contains(&format!("sport={CLIENT_PORT} ")));
    entry
        .map(|entry| Ok(entry.split_whitespace().nth(4).context("no timeout")?.parse()?))
        .transpose()
}

#[test]
fn an_idle_connection_is_kept_a_reset_one_expires_and_all_bytes_are_counted() -> Result {
    const TRANSFER_MEGABYTES: u64 = 2200;
    let cluster = Cluster::builder().nodes(1).start()?;
    let (node, pods) = (cluster.node(1), cluster.add_pods(2)?);
    // The agent derives its interval from these timeouts, and now corrects entries every three
    // seconds.
    let timeouts = ["unacknowledged", "max_retrans"]
        .map(|name| format!("net.netfilter.nf_conntrack_tcp_timeout_{name}=30"));
    node.exec(&["sysctl", "-w", &timeouts[0], &timeouts[1]])?;
    install_proxy_rules(node, pods[1].address())?;
    wait_programs(node)?;
    let listener = pods[1].netns().run(|| TcpListener::bind((pods[1].address(), PORT)))??;
    let mut client = dial(&pods[0], SocketAddr::new(pods[1].address(), PORT))?;
    let (mut server, _) = listener.accept()?;
    server.set_read_timeout(Some(WAIT_TIMEOUT))?;
    // The transfer covers more than half of the TCP sequence number space.
    let sender = std::thread::spawn(move || {
        let megabyte = vec![0; 1 << 20];
        (0..TRANSFER_MEGABYTES).try_for_each(|_| client.write_all(&megabyte)).map(|()| client)
    });
    let mut megabyte = vec![0; 1 << 20];
    (0..TRANSFER_MEGABYTES).try_for_each(|_| server.read_exact(&mut megabyte))?;
    let client = sender.join().ok().context("the sender panicked")??;
    let packets = slow_path_packets(node)?;
    ensure!(packets < TRANSFER_MEGABYTES * 8, "{packets} packets took the slow path");

    let (agent, run_dir) = (binaries::agent()?, node.spec().run_dir());
    let listed = node.exec(&[
        &agent.to_string_lossy(),
        "flows",
        "--run-dir",
        &run_dir.to_string_lossy(),
        "-o",
        "json",
    ])?;
    let sent: u64 =
        serde_json::from_str::<Flows>(&listed)?.flows.iter().map(|flow| flow.bytes[0]).sum();
    ensure!((TRANSFER_MEGABYTES..TRANSFER_MEGABYTES * 11 / 10).contains(&(sent >> 20)), "{listed}");
    // The kubelet reports these interface counters.
    let devices =
        pods[1].netns().run(|| std::fs::read_to_string("/proc/thread-self/net/dev"))??;
    let counters = devices.split_once("eth0:").and_then(|(_, rest)| rest.split_whitespace().next());
    ensure!(counters.context("no eth0")?.parse::<u64>()? >> 20 >= TRANSFER_MEGABYTES, "{devices}");

    wait_until("the timeout of an established connection", WAIT_TIMEOUT, || {
        Ok(conntrack_timeout_secs(node)? > Some(3600))
    })?;
    reset_on_close(&client)?;
    drop(client);
    let read_result = retry_on_eintr(|| server.read(&mut [0])).map_err(|error| error.kind());
    ensure!(read_result == Err(std::io::ErrorKind::ConnectionReset), "{read_result:?}");
    wait_until("the timeout of a closed connection", WAIT_TIMEOUT / 2, || {
        Ok(conntrack_timeout_secs(node)? <= Some(10))
    })
    .map(drop)
}

/// Without an agent, nothing would correct conntrack entries or detect a capture.
#[test]
fn fast_path_turns_off_without_an_agent() -> Result {
    let mut cluster = Cluster::builder().nodes(1).start()?;
    let pods = cluster.add_pods(2)?;
    install_proxy_rules(cluster.node(1), pods[0].address())?;
    let streams = [SteadyStream::start(&pods[0], &pods[1])?];
    wait_streams_fast(cluster.node(1), &streams, "the start")?;
    cluster.node_mut(1).kill9()?;
    let is_slow_path = || Ok(slow_packets_per_200_echoes(cluster.node(1), &streams)? >= 390);
    wait_until("traffic to take the slow path", 2 * WAIT_TIMEOUT, is_slow_path)?;
    streams.into_iter().try_for_each(|stream| stream.stop().map(drop))
}
