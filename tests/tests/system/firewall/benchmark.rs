//! The cost of a large firewall for external traffic, and of a port scan for the agent.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};

use anyhow::{Context, ensure};
use serde_json::json;
use weft_netlink::thread::cpu_time;
use weft_tests::apiserver::objects;
use weft_tests::cpu_pin::pin_to_cpu;
use weft_tests::services::echo::ECHO_PORT;
use weft_tests::{Node, Result};

use super::lab::*;

const NODES: u32 = 5000;
const RULES: u16 = 1000;
const HOST_PORT: u16 = 8080;
const ROUNDS: usize = 101;
/// The name of each workload, its connections, the exchanges on each, and the bytes in each direction.
const WORKLOADS: [(&str, usize, usize, usize); 3] = [
    ("new connections", 500, 1, 100),
    ("small requests", 1, 3000, 100),
    ("bulk data", 1, 1000, 32_000),
];

fn describe_footprint(node: &Node) -> Result<String> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.agent()?.pid()))?;
    let memory =
        status.lines().find_map(|line| line.strip_prefix("RssAnon:")).context("no RssAnon")?;
    Ok(format!("{} of memory, {} bytes of log", memory.trim(), node.log().len()))
}

/// One thread is the client and the server, and the kernel forwards within its system calls.
fn measure(
    listener: &TcpListener,
    to: SocketAddr,
    [connections, exchanges, bytes]: [usize; 3],
) -> Result<f64> {
    pin_to_cpu()?;
    let (start, mut buffer) = (cpu_time(), vec![0; bytes]);
    for _ in 0..connections {
        let client = TcpStream::connect(to)?;
        let (server, _) = listener.accept()?;
        [&client, &server].iter().try_for_each(|end| end.set_nodelay(true))?;
        for _ in 0..exchanges {
            for (mut sender, mut receiver) in [(&client, &server), (&server, &client)] {
                sender.write_all(&buffer)?;
                receiver.read_exact(&mut buffer)?;
            }
        }
    }
    Ok((cpu_time() - start).as_secs_f64())
}

#[test]
#[ignore = "a benchmark: make bench-firewall"]
fn five_thousand_nodes_and_a_thousand_rules() -> Result {
    let mut lab = Lab::start(1)?;
    let (server, pod, _) = start_with_host_port(lab.node(1), HOST_PORT)?;
    drop(server);
    lab.node(1).netns().ip("route add blackhole 198.18.0.0/16\n")?;
    for number in 0..NODES {
        let address = Ipv4Addr::from_bits(Ipv4Addr::new(198, 18, 0, 1).to_bits() + number);
        lab.cluster.api()?.put(&objects::node(&format!("m{number}"), address.into()))?;
    }
    let sources = ["192.0.2.7", "198.51.100.0/24", "198.19.0.0/16"].into_iter().cycle();
    let mut rules = Vec::from_iter(
        (1..RULES).zip(sources).map(|(port, from)| json!({"ports": [port], "from": [from]})),
    );
    rules.push(json!({"ports": [HOST_PORT], "from": ["172.31.0.0/16"]}));
    lab.enforce(json!({"allow": rules}))?;
    let table = lab.node(1).exec(&["nft", "list table", TABLE])?;
    ensure!(table.matches("198.18.").count() == NODES as usize);

    for scans in [0, 5, 5, 5] {
        (0..scans).try_for_each(|_| scan_tcp(&lab.stranger, lab.addresses(1)[0]).map(drop))?;
        println!("after {scans} more scans of all ports: {}", describe_footprint(lab.node(1))?);
    }
    // The agent would repair a dormant table.
    lab.cluster.node_mut(1).terminate()?;
    let listener = pod.run(|| TcpListener::bind(("::", ECHO_PORT)))??;
    let to = lab.port(HOST_PORT);
    for (name, connections, exchanges, bytes) in WORKLOADS {
        let measure_with = |flags: &str| {
            lab.node(1).exec(&["nft", "add table", TABLE, flags])?;
            lab.stranger.run(|| measure(&listener, to, [connections, exchanges, bytes]))?
        };
        let round = |_| Ok(measure_with("{ flags dormant; }")?.recip() * measure_with("")?);
        let mut ratios = (0..ROUNDS).map(round).collect::<Result<Vec<f64>>>()?;
        ensure_filtered(&lab.stranger, lab.port(80))?;
        ratios.sort_by(f64::total_cmp);
        let [low, median, high] = [1, 2, 3].map(|quartile| ratios[quartile * ROUNDS / 4]);
        println!("{name}: {median:.3} times the CPU time (quartiles {low:.3} and {high:.3})");
    }
    Ok(())
}
