//! Runs the real data plane with thousands of peers in its own namespace. Measures the cost of
//! programming all peers into the kernel, of changing one peer, and of a reconciliation that finds
//! no differences.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};
use weft_dataplane::desired::{DesiredPods, desired};
use weft_dataplane::intent::{Intent, PeerIntent};
use weft_dataplane::model::Observed;
use weft_dataplane::peers::{apply_changes, diff_peers};
use weft_dataplane::plan::plan;
use weft_dataplane::{Dataplane, DataplaneConfig, DataplaneHandle};
use weft_lab::netns::Netns;
use weft_proto::id::NodeId;
use weft_tests::ratios::median;
use weft_tests::stats::{ms, percentile};
use weft_tests::wait_until;

use crate::allocations;
use crate::hot_paths::facts;

const ROUNDS: usize = 20;
/// Idle measurement window, which covers three periodic resyncs.
const IDLE_WINDOW: Duration = Duration::from_secs(90);

/// Results for one peer count. Values are in milliseconds unless the name says otherwise.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct KernelRow {
    pub(crate) peers: usize,
    /// Time from setting the intent until all objects are programmed into an empty kernel.
    pub(crate) cold_ms: f64,
    /// CPU time of the data plane thread during the cold start.
    pub(crate) cold_cpu_ms: f64,
    /// Time until the kernel is updated after one peer changes its address, leaves or rejoins: the
    /// medians, then the overall maximum.
    pub(crate) change_ms: f64,
    pub(crate) leave_ms: f64,
    pub(crate) join_ms: f64,
    pub(crate) change_worst_ms: f64,
    /// The part of that time spent planning: incrementally for the one peer, and from scratch for
    /// all peers.
    pub(crate) few_ms: f64,
    pub(crate) anew_ms: f64,
    /// Startup time when the kernel already matches the intent.
    pub(crate) warm_ms: f64,
    /// CPU time of the thread for a reconciliation that reads the kernel and finds no differences.
    pub(crate) look_cpu_ms: f64,
    /// Allocations during such a reconciliation. A few hundred of them come from the code that
    /// waits for it.
    pub(crate) look_allocations: Option<f64>,
    /// Idle CPU usage, in percent of one core.
    pub(crate) rest_cpu_percent: Option<f64>,
}

/// A network namespace that is deleted on drop.
pub(super) struct Namespace(pub(super) Netns);

impl Namespace {
    pub(super) fn new() -> Result<Self> {
        let netns = Netns::named(format!("wscale-{}", std::process::id()));
        netns.create()?;
        Ok(Self(netns))
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        let _ = self.0.delete();
    }
}

fn peer(number: usize) -> Result<(NodeId, PeerIntent)> {
    let n = u32::try_from(number)?;
    let mut id = [0; 16];
    id[..4].copy_from_slice(&n.wrapping_mul(2_654_435_761).to_be_bytes());
    id[4..8].copy_from_slice(&n.to_be_bytes());
    let block = Ipv4Net::new(Ipv4Addr::from(0x0a20_0040 + n * 64), 26)?;
    let underlay = IpAddr::V4(Ipv4Addr::from(0xac10_0002 + n));
    Ok((
        NodeId(id),
        PeerIntent { underlay, other_underlay: None, blocks: vec![IpNet::V4(block)], relay: None },
    ))
}

fn intent(peers: usize) -> Result<Intent> {
    Ok(Intent {
        ranges: vec!["10.32.0.0/12".parse()?],
        own_addresses: vec!["10.32.0.1".parse()?],
        peers: Arc::new((0..peers).map(peer).collect::<Result<_>>()?),
        ..Intent::default()
    })
}

/// Returns the CPU time of the thread whose `/proc` directory is `thread`.
fn thread_cpu_time(thread: &Path) -> Result<Duration> {
    let stat = std::fs::read_to_string(thread.join("schedstat"))?;
    Ok(Duration::from_nanos(stat.split(' ').next().context("schedstat")?.parse()?))
}

/// Returns the total CPU time of this process's threads named `name`.
fn own_cpu_time(name: &str) -> Result<Duration> {
    cpu_time_of(std::process::id(), name)
}

/// Returns the total CPU time of the threads named `name` in any process.
pub(super) fn cpu_time_of(process: u32, name: &str) -> Result<Duration> {
    let mut sum = Duration::ZERO;
    for task in std::fs::read_dir(format!("/proc/{process}/task"))? {
        let path = task?.path();
        let Ok(comm) = std::fs::read_to_string(path.join("comm")) else { continue };
        if comm.trim() == name {
            sum += thread_cpu_time(&path)?;
        }
    }
    Ok(sum)
}

fn wait_settled(runtime: &tokio::runtime::Runtime, plane: &DataplaneHandle) -> Result<()> {
    let settled =
        async { tokio::time::timeout(Duration::from_secs(60), plane.wait_applied()).await };
    Ok(runtime.block_on(settled)??)
}

/// Measures the planning time for one peer's address change, without a kernel. Returns the medians
/// for incremental and for full planning.
fn measure_planning(intent: &Intent) -> Result<(Duration, Duration)> {
    let facts = facts(NodeId([1; 16]), "172.16.0.1/12".parse()?);
    let no_pods = DesiredPods::default();
    let mut desired_state = desired(intent, &facts);
    let mut observed = Observed::default();
    for op in plan(&desired_state, &no_pods, &observed, false).ops {
        observed.apply(&op);
    }
    let (mut incremental, mut full) = (Vec::new(), Vec::new());
    let mut now = intent.clone();
    for round in 0..ROUNDS {
        let before = Arc::clone(&now.peers);
        let (node, peer) = peer(round * before.len() / ROUNDS)?;
        Arc::make_mut(&mut now.peers).insert(node, peer);
        let started = Instant::now();
        let all = plan(&desired(&now, &facts), &no_pods, &observed, false);
        full.push(started.elapsed());
        let started = Instant::now();
        let changes = diff_peers(&before, &now.peers)
            .context("too many peers differ for an incremental plan")?;
        let plan = apply_changes(&changes, &facts, &mut desired_state, &observed, false)
            .context("the change cannot be planned incrementally")?;
        incremental.push(started.elapsed());
        ensure!(plan == all, "{plan:?} is not {all:?}");
        plan.ops.iter().for_each(|op| observed.apply(op));
    }
    Ok((percentile(&incremental, 50), percentile(&full, 50)))
}

pub(crate) fn measure(peers: usize) -> Result<KernelRow> {
    let namespace = Namespace::new()?;
    let ip = |line: &str| {
        let argv: Vec<&str> = ["ip"].into_iter().chain(line.split(' ')).collect();
        namespace.0.exec(&argv)
    };
    ip("link set lo up")?;
    // Not every kernel has dummy devices, so use a veth whose peer discards everything.
    ip("link add eth0 type veth peer name peer0")?;
    ip("link set peer0 up")?;
    ip("addr add 172.16.0.1/12 dev eth0")?;
    ip("link set eth0 up")?;
    ip("route add default via 172.16.255.254")?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let start = || -> Result<DataplaneHandle> {
        let config = DataplaneConfig::new("n1", NodeId([1; 16]));
        Ok(namespace.0.run(|| Dataplane::start(config))??)
    };
    let mut current_intent = intent(peers)?;
    let plane = start()?;
    let started = (Instant::now(), own_cpu_time("dataplane")?);
    plane.set_intent(current_intent.clone());
    wait_settled(&runtime, &plane)?;
    let (cold, cold_cpu) = (started.0.elapsed(), own_cpu_time("dataplane")? - started.1);
    let routes = ip("route show proto 117")?.lines().count();
    ensure!(routes >= peers, "{routes} routes of {peers} are in the kernel");

    let (mut moves, mut leaves, mut joins) = (Vec::new(), Vec::new(), Vec::new());
    for round in 0..ROUNDS {
        let (node, mut peer) = peer(round * peers / ROUNDS)?;
        peer.underlay = IpAddr::V4(Ipv4Addr::from(0xac1e_0000 + u32::try_from(round)?));
        let steps = [(&mut moves, Some(&peer)), (&mut leaves, None), (&mut joins, Some(&peer))];
        for (times, now) in steps {
            // Not timed: the caller builds a new peer list for every change.
            let peers = Arc::make_mut(&mut current_intent.peers);
            match now {
                Some(peer) => drop(peers.insert(node, peer.clone())),
                None => drop(peers.remove(&node)),
            }
            let started = Instant::now();
            plane.set_intent(current_intent.clone());
            wait_settled(&runtime, &plane)?;
            times.push(started.elapsed());
        }
    }
    let all: Vec<Duration> = [&moves, &leaves, &joins].into_iter().flatten().copied().collect();
    let (incremental, full) = measure_planning(&current_intent)?;

    // An unrelated address change on the uplink triggers a full reconciliation that finds no
    // differences.
    let (mut reconciles, mut allocated) = (Vec::new(), Vec::new());
    for round in 0..ROUNDS / 4 {
        let wait_idle = || -> Result<Duration> {
            let mut last = own_cpu_time("dataplane")?;
            wait_until("the data plane to be idle", Duration::from_secs(30), || {
                std::thread::sleep(Duration::from_millis(700));
                let now = own_cpu_time("dataplane")?;
                Ok(std::mem::replace(&mut last, now) == now)
            })?;
            Ok(last)
        };
        let before = wait_idle()?;
        let (after, count) = allocations::count_during(|| -> Result<Duration> {
            ip(&format!("addr add 192.0.2.{}/32 dev eth0", round + 1))?;
            let has_run = || -> Result<bool> { Ok(own_cpu_time("dataplane")? > before) };
            wait_until("a reconciliation", Duration::from_secs(10), has_run)?;
            wait_idle()
        });
        reconciles.push(after? - before);
        allocated.push(count as f64);
    }
    let (before, from) = (own_cpu_time("dataplane")?, Instant::now());
    std::thread::sleep(IDLE_WINDOW);
    let idle_cpu =
        (own_cpu_time("dataplane")? - before).as_secs_f64() / from.elapsed().as_secs_f64();

    drop(plane);
    wait_until("the data plane thread to exit", Duration::from_secs(10), || {
        Ok(own_cpu_time("dataplane")? == Duration::ZERO)
    })?;
    let started = Instant::now();
    let plane = start()?;
    plane.set_intent(current_intent);
    wait_settled(&runtime, &plane)?;
    let warm = started.elapsed();
    Ok(KernelRow {
        peers,
        cold_ms: ms(cold),
        cold_cpu_ms: ms(cold_cpu),
        change_ms: ms(percentile(&moves, 50)),
        leave_ms: ms(percentile(&leaves, 50)),
        join_ms: ms(percentile(&joins, 50)),
        change_worst_ms: ms(percentile(&all, 100)),
        few_ms: ms(incremental),
        anew_ms: ms(full),
        warm_ms: ms(warm),
        look_cpu_ms: ms(percentile(&reconciles, 50)),
        look_allocations: Some(median(&allocated)),
        rest_cpu_percent: Some(idle_cpu * 100.0),
    })
}
