//! Runs a cluster of only real agents, each in its own namespace, up to the number that two cores
//! can handle.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};
use weft_tests::{Cluster, wait_until};

use super::agents::{Usage, leader, memory_mib, remote_routes, tx_bytes, usage};
use super::kernel::cpu_time_of;

/// Long, because all agents start at the same time and share the CPUs.
pub(super) const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(180);
/// Number of seed nodes, which the others connect to first and which bootstrap the cluster.
pub(super) const SEED_NODES: usize = 5;
const WARMUP_PERIOD: Duration = Duration::from_secs(15);
/// Additional warmup time per agent, because startup includes the first full-size probe of every
/// path.
const WARMUP_PERIOD_PER_AGENT: Duration = Duration::from_millis(500);
const MEASUREMENT_WINDOW: Duration = Duration::from_secs(20);

/// Results for one cluster size. Times are in seconds, and per-agent values are averages over all
/// agents.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LivingRow {
    pub(crate) nodes: usize,
    /// Time from starting the first agent until the last one can start pods.
    pub(crate) ready_s: f64,
    /// Time until every node has routes to all others.
    pub(crate) routed_s: f64,
    pub(crate) rss_mib: f64,
    /// Idle CPU usage, in percent of one core.
    pub(crate) cpu_percent: f64,
    /// The data plane thread's part of that.
    pub(crate) plane_cpu_percent: Option<f64>,
    /// Bytes per second sent on the underlay while idle (mesh and probes), from the kernel's
    /// counters.
    pub(crate) sent: f64,
    /// The same for the agent that sends the most.
    #[serde(default)]
    pub(crate) most_sent: f64,
    /// CPU usage and bytes per second of the ledger leader.
    pub(crate) leader_cpu_percent: Option<f64>,
    pub(crate) leader_sent: Option<f64>,
    /// After one more agent starts: time until it is ready, and until all nodes have a route to it.
    pub(crate) own_join_s: f64,
    pub(crate) join_s: f64,
    /// After one agent is killed: time until all others consider it dead.
    pub(crate) death_s: f64,
    /// After all agents restart at once: time until each is ready and considers all others alive.
    pub(crate) storm_s: Option<f64>,
    /// Bytes per second sent during that restart: the average and the maximum per agent.
    pub(crate) storm_sent: Option<f64>,
    pub(crate) storm_most_sent: Option<f64>,
}

/// Waits until `check` has returned true for each of the nodes 1 to `count`, in order.
pub(super) fn wait_for_all(
    what: &str,
    count: usize,
    check: impl Fn(usize) -> Result<bool>,
) -> Result<()> {
    let mut done = 0;
    wait_until(what, CONVERGENCE_TIMEOUT, || {
        while done < count && check(done + 1)? {
            done += 1;
        }
        ensure!(done == count, "{done} of {count}");
        Ok(true)
    })?;
    Ok(())
}

fn wait_for_routes(cluster: &Cluster, nodes: usize, others: usize) -> Result<()> {
    wait_for_all("routes to all nodes", nodes, |number| {
        Ok(remote_routes(cluster.node(number))? >= others)
    })
}

fn mean(values: impl Iterator<Item = f64>, count: usize) -> f64 {
    values.sum::<f64>() / f64::from(u32::try_from(count).unwrap_or(u32::MAX))
}

/// Restarts all agents at once, as after a power outage except that the nodes and their routes
/// remain. Returns the recovery time and each agent's bytes sent per second.
fn restart_all(cluster: &mut Cluster, nodes: usize) -> Result<(f64, Vec<f64>)> {
    for number in 1..=nodes {
        cluster.node_mut(number).kill9()?;
    }
    let sample = |cluster: &Cluster| -> Result<Vec<u64>> {
        let counters = |number| cluster.node(number).exec(&["cat", "/proc/net/dev"]);
        (1..=nodes).map(|number| tx_bytes(&counters(number)?, "eth0")).collect()
    };
    let (before, start) = (sample(cluster)?, Instant::now());
    for number in 1..=nodes {
        cluster.node_mut(number).start()?;
    }
    for number in 1..=nodes {
        cluster.node_mut(number).wait_ready(CONVERGENCE_TIMEOUT)?;
    }
    wait_for_all("all agents to consider all members alive", nodes, |number| {
        let members = cluster.node(number).status()?.mesh.members;
        Ok(members.iter().filter(|other| other.state == "alive").count() + 1 >= nodes)
    })?;
    let elapsed = start.elapsed().as_secs_f64();
    let after = sample(cluster)?;
    Ok((elapsed, after.iter().zip(&before).map(|(a, b)| (a - b) as f64 / elapsed).collect()))
}

pub(crate) fn measure(nodes: usize) -> Result<LivingRow> {
    let builder = Cluster::builder().nodes(nodes + 1).peers(SEED_NODES).stopped();
    let all_others = SEED_NODES + 1..=nodes + 1;
    let mut cluster = all_others
        .fold(builder, |builder, n| builder.node_env(n, "IPALLOC_INIT", "observer"))
        .start()?;
    let start = Instant::now();
    for number in 1..=nodes {
        cluster.node_mut(number).start()?;
    }
    for number in 1..=nodes {
        cluster.node_mut(number).wait_ready(CONVERGENCE_TIMEOUT)?;
    }
    let ready_s = start.elapsed().as_secs_f64();
    wait_for_routes(&cluster, nodes, nodes - 1)?;
    let routed_s = start.elapsed().as_secs_f64();
    // Sleep instead of polling, because this measures the idle state.
    std::thread::sleep(WARMUP_PERIOD + WARMUP_PERIOD_PER_AGENT * u32::try_from(nodes)?);
    let sample = || (1..=nodes).map(|number| usage(&cluster, number)).collect::<Result<Vec<_>>>();
    let planes = || -> Result<Duration> {
        let pid = |number| -> Result<i32> { Ok(cluster.node(number).agent()?.pid()) };
        (1..=nodes).map(|number| cpu_time_of(pid(number)?.unsigned_abs(), "dataplane")).sum()
    };
    let (planes_before, before, from) = (planes()?, sample()?, Instant::now());
    std::thread::sleep(MEASUREMENT_WINDOW);
    let (after, window) = (sample()?, from.elapsed().as_secs_f64());
    let planes = (planes()? - planes_before).as_secs_f64() / window;
    let rates = |of: fn(&Usage) -> u64| {
        let of = move |usage| f64::from(u32::try_from(of(usage)).unwrap_or(u32::MAX));
        after.iter().zip(&before).map(move |(a, b)| (of(a) - of(b)) / window)
    };
    // Linux always reports 100 ticks per second, so ticks per second equal percent.
    let cpu_percent = mean(rates(|usage| usage.ticks), nodes);
    let sent = mean(rates(|usage| usage.sent), nodes);
    let most_sent = rates(|usage| usage.sent).fold(0.0, f64::max);
    let leader_index = leader(&cluster);
    let of_leader = |of: fn(&Usage) -> u64| leader_index.and_then(|at| rates(of).nth(at));
    let (leader_cpu_percent, leader_sent) = (of_leader(|u| u.ticks), of_leader(|u| u.sent));
    let rss = (1..=nodes).map(|n| memory_mib(cluster.node(n).agent()?.pid(), "VmRSS"));
    let rss_mib = mean(rss.collect::<Result<Vec<_>>>()?.into_iter(), nodes);

    let start = Instant::now();
    cluster.node_mut(nodes + 1).start()?;
    cluster.node_mut(nodes + 1).wait_ready(CONVERGENCE_TIMEOUT)?;
    let own_join_s = start.elapsed().as_secs_f64();
    wait_for_routes(&cluster, nodes, nodes)?;
    let join_s = start.elapsed().as_secs_f64();

    let name = cluster.node(nodes + 1).plan.name.clone();
    cluster.node_mut(nodes + 1).kill9()?;
    let start = Instant::now();
    wait_for_all("all agents to detect the failure", nodes, |number| {
        let members = cluster.node(number).status()?.mesh.members;
        Ok(members.iter().any(|member| member.name == name && member.state == "dead"))
    })?;
    let death_s = start.elapsed().as_secs_f64();
    let (storm_s, storm_rates) = restart_all(&mut cluster, nodes)?;
    Ok(LivingRow {
        nodes,
        ready_s,
        routed_s,
        rss_mib,
        cpu_percent,
        plane_cpu_percent: Some(planes * 100.0 / nodes as f64),
        sent,
        most_sent,
        leader_cpu_percent,
        leader_sent,
        own_join_s,
        join_s,
        death_s,
        storm_s: Some(storm_s),
        storm_sent: Some(mean(storm_rates.iter().copied(), nodes)),
        storm_most_sent: Some(storm_rates.iter().copied().fold(0.0, f64::max)),
    })
}
