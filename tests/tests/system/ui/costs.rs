//! Measures how much CPU time the web UI costs the agents: `make bench-ui`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::ensure;
use weft_proto::api::network::Network;
use weft_tests::stats::process_cpu_ticks;
use weft_tests::{Cluster, Result, WAIT_TIMEOUT, wait_until};

use super::{UiProcess, flows};

const MEASUREMENT_WINDOW: Duration = Duration::from_secs(30);
const BROWSER_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Prints the agents' CPU usage while the `viewers` send requests in a loop.
fn measure(what: &str, cluster: &Cluster, viewers: &[&(dyn Fn() -> Result + Sync)]) -> Result {
    let cpu_ticks = || {
        cluster
            .nodes()
            .iter()
            .map(|n| process_cpu_ticks(n.agent()?.pid()))
            .collect::<Result<Vec<_>>>()
    };
    // Warm up, because a viewer's first request costs more.
    viewers.iter().take(3).try_for_each(|viewer| viewer())?;
    let (before, start, done) = (cpu_ticks()?, Instant::now(), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let repeat = |viewer: &dyn Fn() -> Result| -> Result {
            while !done.load(Ordering::Relaxed) {
                viewer()?;
            }
            Ok(())
        };
        let threads: Vec<_> =
            viewers.iter().map(|viewer| scope.spawn(move || repeat(viewer))).collect();
        // A measurement over time, not a wait for a condition.
        std::thread::sleep(MEASUREMENT_WINDOW);
        done.store(true, Ordering::Relaxed);
        threads.into_iter().try_for_each(|it| it.join().unwrap_or_else(|_| anyhow::bail!("panic")))
    })?;
    let seconds = start.elapsed().as_secs_f64();
    let used =
        cpu_ticks()?.into_iter().zip(before).map(|(now, before)| (now - before) as f64 / seconds);
    let used: Vec<f64> = used.collect();
    let most = used[1..].iter().copied().reduce(f64::max);
    let others = most.map_or_default(|most| format!(", at most {most:.2}% on the others"));
    println!("{what}: {:.2}% CPU on n1{others}", used[0]);
    Ok(())
}

/// Sends the map view's requests at the rate of the web UI.
fn poll_map(ui: &UiProcess) -> Result {
    let next =
        |round, _| Ok(ui.get(&format!("/v1/network?after={round}"))?.json::<Network>()?.round);
    (0..5).try_fold(0, next).map(drop)
}

#[test]
#[ignore = "a measurement: make bench-ui"]
fn web_ui_cost_when_nodes_are_polled_in_turns() -> Result {
    let mut cluster = Cluster::builder().nodes(34).start()?;
    cluster.wait_one_ledger()?;
    measure("34 nodes, no viewer", &cluster, &[])?;
    let ui = UiProcess::start(cluster.node(1))?;
    measure("34 nodes, one viewer on n1", &cluster, &[&|| poll_map(&ui)])?;
    let network: Network = ui.get("/v1/network")?.json()?;
    let reporting =
        network.nodes.iter().filter(|node| node.health.is_some() && !node.silent).count();
    ensure!(!network.complete && reporting == 34, "{network:?}");
    cluster.node_mut(34).kill9()?;
    let elapsed = wait_until("n34 to be silent", WAIT_TIMEOUT, || {
        let nodes = ui.get("/v1/network")?.json::<Network>()?.nodes;
        Ok(nodes.iter().any(|node| node.silent && node.name == "n34"))
    })?;
    println!("one of 34 nodes dies: {elapsed:.1?}");
    Ok(())
}

#[test]
#[ignore = "a measurement: make bench-ui"]
fn web_ui_cost() -> Result {
    let mut cluster = Cluster::builder().nodes(5).start()?;
    cluster.wait_one_ledger()?;
    cluster.assert_reachable(&cluster.add_pods(2)?)?;
    let ui = UiProcess::start(cluster.node(1))?;
    let map = || poll_map(&ui);
    let poll = |path: &str| {
        ensure!(ui.get(path)?.code == 200, "{path}");
        std::thread::sleep(BROWSER_POLL_INTERVAL);
        Ok(())
    };
    let flows = || poll("/v1/flows?all=true");
    measure("no viewer", &cluster, &[])?;
    let mut viewers: Vec<&(dyn Fn() -> Result + Sync)> = vec![&map; 10];
    measure("ten viewers of the map on n1", &cluster, &viewers)?;
    viewers.extend([&flows as &(dyn Fn() -> Result + Sync); 10]);
    measure("ten viewers of all nodes' flows on n1", &cluster, &viewers)?;
    measure("just after the viewers left", &cluster, &[])?;
    measure("no viewer again", &cluster, &[])
}

#[test]
#[ignore = "a measurement: make bench-ui"]
fn flow_rate_cost_with_fifty_thousand_connections() -> Result {
    let (cluster, _pods) = flows::start_with_many_connections()?;
    let poll = || {
        ensure!(cluster.node(1).request("GET", "/v1/flows", b"")?.code == 200);
        std::thread::sleep(BROWSER_POLL_INTERVAL);
        Ok(())
    };
    measure("no requests", &cluster, &[])?;
    // Measure several windows, because the agent reads conntrack only at intervals of many seconds.
    (0..3).try_for_each(|_| measure("one request per second", &cluster, &[&poll]))
}
