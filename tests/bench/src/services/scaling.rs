//! Measures how weft's costs grow with the number of Services and endpoints. The API server is the
//! in-memory one, because a real one would need hours to accept the objects.

use std::time::{Duration, Instant};

use anyhow::Result;
use weft_tests::Cluster;
use weft_tests::cpu_pin::pin_to_cpu;
use weft_tests::ratios::median;
use weft_tests::services::echo::{Connection, Transport};
use weft_tests::stats::{ms, percentile, process_cpu_ticks};

use super::testbed::{PROBE_ADDRESS, Testbed, filler_objects};

/// Numbers of Services, and of endpoints per Service.
const SIZES: [(u32, u32); 3] = [(5000, 10), (5000, 100), (44_000, 1)];
const REFERENCE_SIZE: (u32, u32) = (10, 10);
const ENDPOINT_CHANGES: usize = 200;
const CHANGE_INTERVAL: Duration = Duration::from_millis(20);
const CONNECTION_ROUNDS: usize = 101;
const CONNECTIONS_PER_ROUND: usize = 40;
const ADD_COUNT: u32 = 50;

pub(super) fn run() -> Result<()> {
    let reference = measure(REFERENCE_SIZE)?;
    for size in SIZES {
        let testbed = measure(size)?;
        let ratio =
            |_| Ok(time_connections(&testbed)?.div_duration_f64(time_connections(&reference)?));
        let ratios = (0..CONNECTION_ROUNDS).map(ratio).collect::<Result<Vec<f64>>>()?;
        println!(
            "  new connection / the same with {} Services: {:.3}",
            REFERENCE_SIZE.0,
            median(&ratios)
        );
    }
    Ok(())
}

fn measure((services, endpoints): (u32, u32)) -> Result<Testbed> {
    println!("{services} Services with {endpoints} endpoints each");
    let mut testbed = Testbed::new(Cluster::builder().nodes(1).kubernetes().start()?)?;
    let fillers = (0..services).flat_map(|index| filler_objects(index, endpoints));
    for object in fillers.chain(testbed.probe_objects(0)) {
        testbed.cluster.api()?.put(&object)?;
    }
    let idle_mib = testbed.agent_mib()?;
    testbed.restart_agent("on")?;
    let (ready, node) = (testbed.time_until_served_by(0)?, testbed.cluster.node(1));
    let cpu_ms = process_cpu_ticks(node.agent()?.pid())? * 10;
    println!("  ready after {:.0} ms, with {cpu_ms} ms of the agent's CPU time", ms(ready));

    let put = |slice: &_| testbed.cluster.api()?.put(slice).map(drop);
    let changes = testbed.time_changes(ENDPOINT_CHANGES, CHANGE_INTERVAL, put)?;
    let [p50, p99] = [50, 99].map(|rank| ms(percentile(&changes, rank)));
    println!("  endpoint change: p50 {p50:.1} ms, p99 {p99:.1} ms");
    println!("  added resident memory: {:.1} MiB", testbed.agent_mib()? - idle_mib);

    let start = Instant::now();
    node.exec(&["nft", "flush ruleset"])?;
    testbed.time_until_served_by(0)?;
    let rebuild = start.elapsed();
    println!("  back after `nft flush ruleset`: {:.0} ms", ms(rebuild));

    for (when, command) in
        [("while idle", "list tables"), ("during a rebuild", "add chain inet weft-services damage")]
    {
        let sandboxes = (0..ADD_COUNT).map(|_| node.sandbox()).collect::<Result<Vec<_>>>()?;
        node.exec(&["nft", command])?;
        let time_add = |sandbox| {
            // Spread the calls over the whole rebuild.
            std::thread::sleep(rebuild / ADD_COUNT);
            Ok(node.shim().attach(sandbox)?.1)
        };
        let times = sandboxes.iter().map(time_add).collect::<Result<Vec<_>>>()?;
        let [p50, max] = [50, 100].map(|rank| ms(percentile(&times, rank)));
        println!("  ADD {when}: p50 {p50:.1} ms, max {max:.1} ms");
    }
    // These changes are queued behind the rebuild, so it has finished when they have.
    testbed.time_changes(2, CHANGE_INTERVAL, put)?;
    Ok(testbed)
}

/// Returns the median time of a TCP handshake through the Service `probe`.
fn time_connections(testbed: &Testbed) -> Result<Duration> {
    let time_one = |_| {
        let start = Instant::now();
        let mut connection =
            Connection::open(Transport::Tcp, PROBE_ADDRESS, Duration::from_secs(5))?;
        let elapsed = start.elapsed();
        connection.request()?;
        Ok(elapsed)
    };
    testbed.client().netns().run(|| {
        pin_to_cpu()?;
        Ok(percentile(&(0..CONNECTIONS_PER_ROUND).map(time_one).collect::<Result<Vec<_>>>()?, 50))
    })?
}
