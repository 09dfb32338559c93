//! Connection tracking sees few packets of a busy connection, and is right about it all the same.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener};

use anyhow::{Context, ensure};
use weft_proto::api::flows::Flows;
use weft_tests::stream::Steady;
use weft_tests::{Cluster, Node, PATIENCE, Result, binaries, wait_until};

use super::{
    CLIENT_PORT, PORT, abort, dial, forwarded_of_200, rules, seen, wait_fast, wait_programs,
};

/// The seconds for which the client's connection is still tracked.
pub(super) fn seconds_left(node: &Node) -> Result<Option<u32>> {
    let table = node.exec(&["cat", "/proc/net/nf_conntrack"])?;
    let entry = table.lines().find(|line| line.contains(&format!("sport={CLIENT_PORT} ")));
    entry
        .map(|entry| Ok(entry.split_whitespace().nth(4).context("no time-out")?.parse()?))
        .transpose()
}

#[test]
fn an_idle_connection_is_kept_a_reset_one_goes_and_all_bytes_are_counted() -> Result {
    const MEGABYTES: u64 = 2200;
    let cluster = Cluster::builder().nodes(1).start()?;
    let (node, pods) = (cluster.node(1), cluster.add_pods(2)?);
    // The agent goes by these: it corrects every three seconds.
    let short = ["unacknowledged", "max_retrans"]
        .map(|name| format!("net.netfilter.nf_conntrack_tcp_timeout_{name}=30"));
    node.exec(&["sysctl", "-w", &short[0], &short[1]])?;
    rules(node, pods[1].address())?;
    wait_programs(node)?;
    let listener = pods[1].netns().run(|| TcpListener::bind((pods[1].address(), PORT)))??;
    let mut client = dial(&pods[0], SocketAddr::new(pods[1].address(), PORT))?;
    let (mut server, _) = listener.accept()?;
    server.set_read_timeout(Some(PATIENCE))?;
    // More than half of all sequence numbers.
    let sender = std::thread::spawn(move || {
        let megabyte = vec![0; 1 << 20];
        (0..MEGABYTES).try_for_each(|_| client.write_all(&megabyte)).map(|()| client)
    });
    let mut megabyte = vec![0; 1 << 20];
    (0..MEGABYTES).try_for_each(|_| server.read_exact(&mut megabyte))?;
    let client = sender.join().ok().context("the sender panicked")??;
    let packets = seen(node)?;
    ensure!(packets < MEGABYTES * 8, "{packets} took the ordinary way");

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
    ensure!((MEGABYTES..MEGABYTES * 11 / 10).contains(&(sent >> 20)), "{listed}");
    // What the kubelet reports.
    let devices =
        pods[1].netns().run(|| std::fs::read_to_string("/proc/thread-self/net/dev"))??;
    let counters = devices.split_once("eth0:").and_then(|(_, rest)| rest.split_whitespace().next());
    ensure!(counters.context("no eth0")?.parse::<u64>()? >> 20 >= MEGABYTES, "{devices}");

    wait_until("the time-out of an established connection", PATIENCE, || {
        Ok(seconds_left(node)? > Some(3600))
    })?;
    abort(&client)?;
    drop(client);
    let told = server.read(&mut [0]).map_err(|error| error.kind());
    ensure!(told == Err(std::io::ErrorKind::ConnectionReset), "{told:?}");
    wait_until("that of a closed one", PATIENCE / 2, || Ok(seconds_left(node)? <= Some(10)))
        .map(drop)
}

/// Nobody would keep tracking right, or notice a capture.
#[test]
fn without_an_agent_the_programs_stand_back() -> Result {
    let mut cluster = Cluster::builder().nodes(1).start()?;
    let pods = cluster.add_pods(2)?;
    rules(cluster.node(1), pods[0].address())?;
    let streams = [Steady::start(&pods[0], &pods[1])?];
    wait_fast(cluster.node(1), &streams, "the start")?;
    cluster.node_mut(1).kill9()?;
    let ordinary = || Ok(forwarded_of_200(cluster.node(1), &streams)? >= 390);
    wait_until("the ordinary way", 2 * PATIENCE, ordinary)?;
    streams.into_iter().try_for_each(|stream| stream.stop().map(drop))
}
