//! What looking costs an agent: `make bench-ui`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::ensure;
use weft_proto::api::network::Network;
use weft_tests::stats::ticks;
use weft_tests::{Cluster, PATIENCE, Result, wait_until};

use super::{Ui, flows};

const WINDOW: Duration = Duration::from_secs(30);
const SECOND: Duration = Duration::from_secs(1);

/// Prints the processor time of each agent while the `viewers` ask again and again.
fn measure(what: &str, cluster: &Cluster, viewers: &[&(dyn Fn() -> Result + Sync)]) -> Result {
    let all =
        || cluster.nodes().iter().map(|n| ticks(n.agent()?.pid())).collect::<Result<Vec<_>>>();
    // Who begins to look costs more once.
    viewers.iter().take(3).try_for_each(|look| look())?;
    let (before, start, done) = (all()?, Instant::now(), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let repeat = |look: &dyn Fn() -> Result| -> Result {
            while !done.load(Ordering::Relaxed) {
                look()?;
            }
            Ok(())
        };
        let threads: Vec<_> =
            viewers.iter().map(|look| scope.spawn(move || repeat(look))).collect();
        // A measurement over time, not a wait for a condition.
        std::thread::sleep(WINDOW);
        done.store(true, Ordering::Relaxed);
        threads.into_iter().try_for_each(|it| it.join().unwrap_or_else(|_| anyhow::bail!("panic")))
    })?;
    let seconds = start.elapsed().as_secs_f64();
    let used = all()?.into_iter().zip(before).map(|(now, before)| (now - before) as f64 / seconds);
    let used: Vec<f64> = used.collect();
    let most = used[1..].iter().copied().reduce(f64::max);
    let others =
        most.map(|most| format!(", at most {most:.2} % on the others")).unwrap_or_default();
    println!("{what}: {:.2} % of a processor on n1{others}", used[0]);
    Ok(())
}

/// The requests of the page, at its pace.
fn look_at_map(ui: &Ui) -> Result {
    let next =
        |round, _| Ok(ui.get(&format!("/v1/network?after={round}"))?.json::<Network>()?.round);
    (0..5).try_fold(0, next).map(drop)
}

#[test]
#[ignore = "a measurement: make bench-ui"]
fn of_the_page_where_nodes_take_turns() -> Result {
    let mut cluster = Cluster::builder().nodes(34).start()?;
    cluster.wait_one_ledger()?;
    measure("34 nodes, nobody looks", &cluster, &[])?;
    let ui = Ui::start(cluster.node(1))?;
    measure("34 nodes, somebody looks on n1", &cluster, &[&|| look_at_map(&ui)])?;
    let network: Network = ui.get("/v1/network")?.json()?;
    let heard = network.nodes.iter().filter(|node| node.health.is_some() && !node.silent).count();
    ensure!(!network.complete && heard == 34, "{network:?}");
    cluster.node_mut(34).kill9()?;
    let took = wait_until("n34 to be silent", PATIENCE, || {
        let nodes = ui.get("/v1/network")?.json::<Network>()?.nodes;
        Ok(nodes.iter().any(|node| node.silent && node.name == "n34"))
    })?;
    println!("one of 34 nodes dies: {took:.1?}");
    Ok(())
}

#[test]
#[ignore = "a measurement: make bench-ui"]
fn of_the_page() -> Result {
    let mut cluster = Cluster::builder().nodes(5).start()?;
    cluster.wait_one_ledger()?;
    cluster.assert_reachable(&cluster.add_pods(2)?)?;
    let ui = Ui::start(cluster.node(1))?;
    let map = || look_at_map(&ui);
    let poll = |path: &str| {
        ensure!(ui.get(path)?.code == 200, "{path}");
        std::thread::sleep(SECOND);
        Ok(())
    };
    let flows = || poll("/v1/flows?all=true");
    measure("nobody looks", &cluster, &[])?;
    let mut viewers: Vec<&(dyn Fn() -> Result + Sync)> = vec![&map; 10];
    measure("ten look at the map on n1", &cluster, &viewers)?;
    viewers.extend([&flows as &(dyn Fn() -> Result + Sync); 10]);
    measure("ten look at the flows of all nodes on n1", &cluster, &viewers)?;
    measure("they have left", &cluster, &[])?;
    measure("nobody looks again", &cluster, &[])
}

#[test]
#[ignore = "a measurement: make bench-ui"]
fn of_rates_for_fifty_thousand_connections() -> Result {
    let (cluster, _pods) = flows::crowded()?;
    let ask = || {
        ensure!(cluster.node(1).request("GET", "/v1/flows", b"")?.code == 200);
        std::thread::sleep(SECOND);
        Ok(())
    };
    measure("nobody asks", &cluster, &[])?;
    // Several windows: readings are many seconds apart.
    (0..3).try_for_each(|_| measure("somebody asks every second", &cluster, &[&ask]))
}
