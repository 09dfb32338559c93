//! Measures how fast names spread, and what they cost (`make bench-names`).

use std::time::{Duration, Instant};

use anyhow::Context;
use weft_tests::dns_client::DnsClient;
use weft_tests::{Cluster, Node, Result, WAIT_TIMEOUT, nft_counter, wait_until};

use super::setup::{Driver, attach, records, resolve, wait_name};
use crate::networks::{create, lease, release};

const NAMES_PER_CONTAINER: usize = 5;
const ROUNDS: u32 = 10;
/// The delay before each change, so that the change is not held back by the previous one's cooldown.
const CHANGE_DELAY: Duration = Duration::from_millis(100);

fn anonymous_memory_mib(pid: impl std::fmt::Display) -> Result<f64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
    let kib: f64 =
        line.and_then(|line| line.split_whitespace().next()).context("no RssAnon")?.parse()?;
    Ok(kib / 1024.0)
}

/// Returns the bytes that the node has received from the mesh, including IP headers and all other messages.
fn mesh_bytes(node: &Node) -> Result<u64> {
    Ok(nft_counter::read(&node.netns(), "counter inet bench mesh")?.bytes)
}

/// Returns the time from the request for a lease until its name resolves, and likewise for its removal.
fn measure_change(node: &Node, client: &mut DnsClient) -> Result<[Duration; 2]> {
    let mut time = |change: &dyn Fn() -> Result, exists: bool| -> Result<Duration> {
        std::thread::sleep(CHANGE_DELAY);
        let start = Instant::now();
        change()?;
        while resolve(client, "probe")?.is_empty() == exists {
            anyhow::ensure!(start.elapsed() < WAIT_TIMEOUT, "the change has not arrived");
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(start.elapsed())
    };
    let request = serde_json::json!({ "name": "app", "names": ["probe"] });
    let added = time(&|| lease(node, "probe", &request).map(drop), true)?;
    Ok([added, time(&|| release(node, "probe"), false)?])
}

#[test]
#[ignore = "a measurement: make bench-names"]
fn delays_memory_and_traffic() -> Result {
    let mut cluster = Cluster::builder().nodes(3).range("10.32.0.0/12").start()?;
    cluster.nodes().iter().try_for_each(|node| create(node, "app --subnet 10.47.0.0/20"))?;
    let counter = "add table inet bench; add counter inet bench mesh; \
                   add chain inet bench input { type filter hook input priority 0; }; \
                   add rule inet bench input udp dport 6783 counter name mesh";
    cluster.node(1).exec(&["nft", counter])?;
    let (mut count, mut client_driver) = (0, None);
    println!(
        "names | appears (max) | leaves (max) | per change | all, after a restart | agent | driver"
    );
    for total in [0, 1_000, 5_000, 10_000] {
        for index in count..total / NAMES_PER_CONTAINER {
            let names =
                (0..NAMES_PER_CONTAINER).map(|alias| format!("project-service-{index}-{alias}"));
            let names = Vec::from_iter(names);
            let names = Vec::from_iter(names.iter().map(String::as_str));
            attach(cluster.node(2 + index % 2), &index.to_string(), "app", &names)?;
        }
        count = total / NAMES_PER_CONTAINER;

        drop(client_driver.take());
        cluster.node_mut(1).terminate()?;
        let _ = std::fs::remove_file(cluster.node(1).spec().run_dir().join("names.json"));
        let before = mesh_bytes(cluster.node(1))?;
        cluster.node_mut(1).restart()?;
        let node = cluster.node(1);
        wait_until("all records", WAIT_TIMEOUT, || Ok(records(node)?.len() == count))?;
        let snapshot = mesh_bytes(node)? - before;

        let driver = client_driver.insert(Driver::start(node)?);
        let mut client = driver.add_client(node, "app")?;
        measure_change(cluster.node(2), &mut client)?;
        let (before, mut worst) = (mesh_bytes(node)?, [Duration::ZERO; 2]);
        for _ in 0..ROUNDS {
            let delays = measure_change(cluster.node(2), &mut client)?;
            worst = [worst[0].max(delays[0]), worst[1].max(delays[1])];
        }
        let per_change = (mesh_bytes(node)? - before) / u64::from(2 * ROUNDS);
        println!(
            "{total} | {:.0?} | {:.0?} | {per_change} B | {} kB | {:.1} MiB | {:.1} MiB",
            worst[0],
            worst[1],
            snapshot / 1000,
            anonymous_memory_mib(node.agent()?.pid())?,
            anonymous_memory_mib(driver.pid())?,
        );
    }

    let driver = client_driver.context("no driver")?;
    let mut client = driver.add_client(cluster.node(1), "app")?;
    let addresses = attach(cluster.node(3), "victim", "app", &["victim"])?;
    for _ in 0..5 {
        wait_name(&mut client, "victim", &addresses)?;
        std::thread::sleep(Duration::from_secs(5));
        cluster.node(3).cut()?;
        println!("a dead node's names leave after {:.1?}", wait_name(&mut client, "victim", &[])?);
        cluster.node(3).heal()?;
    }
    Ok(())
}
