//! Runs nine real agents in a cluster with thousands of members, of which all others are fake.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use serde::{Deserialize, Serialize};
use weft_proto::frame::Frame;
use weft_proto::id::{NodeId, RequestId};
use weft_proto::ledger::{Op, Outcome};
use weft_proto::names::MESH_PORT;
use weft_proto::wire::v1::{
    LedgerHead, MemberState, NodeRecord, Propose, ProposeReply, Rumor, SyncPart,
};
use weft_tests::cluster::KEY;
use weft_tests::rogue_peer::RoguePeer;
use weft_tests::stats::process_cpu_ticks;
use weft_tests::{Cluster, Node, wait_until};

const REAL_AGENTS: usize = 9;
/// Number of fake members that join concurrently.
const CONCURRENT_JOINS: usize = 16;
pub(super) const SESSION: u64 = 1_700_000_000_000;
const MEASUREMENT_WINDOW: Duration = Duration::from_secs(30);

/// Returns the number of routes that the node has to other nodes' blocks.
pub(super) fn remote_routes(node: &Node) -> Result<usize> {
    let others = ["ip", "route", "show", "proto", "117", "type", "unicast"];
    Ok(node.exec(&others)?.lines().count())
}

/// Per-agent results for one cluster size.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AgentsRow {
    pub(crate) members: usize,
    /// RSS in MiB, before and after all members have joined.
    pub(crate) rss_few_mib: f64,
    pub(crate) rss_mib: f64,
    /// The part of the RSS that is not file-backed, that is, allocated memory.
    pub(crate) heap_mib: f64,
    /// Idle CPU usage in percent of one core, averaged over the real agents.
    pub(crate) cpu_percent: f64,
    /// Bytes per second that an idle agent sends on the underlay, from the kernel's counters.
    pub(crate) sent: f64,
    /// Seconds until all members have joined and own a block. They join through one agent, several
    /// at a time.
    pub(crate) ledger_s: f64,
    /// The ledger leader's CPU usage (percent of one core) and bytes sent per second during that
    /// time.
    pub(crate) leader_cpu_percent: Option<f64>,
    pub(crate) leader_sent: Option<f64>,
    /// Number of routes on the first node.
    pub(crate) routes: usize,
}

pub(super) struct Usage {
    pub(super) ticks: u64,
    pub(super) sent: u64,
}

/// Returns a memory field of `/proc/PID/status` in MiB.
pub(crate) fn memory_mib(pid: i32, name: &str) -> Result<f64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|l| l.strip_prefix(name)).context("no such field")?;
    Ok(line.trim_start_matches(':').trim().trim_end_matches(" kB").parse::<f64>()? / 1024.0)
}

/// Parses an interface's TX byte counter from the contents of `/proc/net/dev`.
pub(super) fn tx_bytes(counters: &str, device: &str) -> Result<u64> {
    let line = counters.lines().find(|l| l.trim_start().starts_with(device));
    let number = line.and_then(|line| line.split_whitespace().nth(9));
    Ok(number.with_context(|| format!("no counter of {device}"))?.parse()?)
}

/// Returns the index of the ledger leader among the nodes.
pub(super) fn leader(cluster: &Cluster) -> Option<usize> {
    let nodes = cluster.nodes();
    // Only voters know the leader.
    let name = nodes.iter().find_map(|node| node.status().ok()?.consensus.leader)?;
    nodes.iter().position(|node| node.plan.name == name)
}

impl Usage {
    /// Reads the CPU time of a process, and the TX bytes of an interface from the contents of
    /// `/proc/net/dev`.
    pub(super) fn read(pid: i32, counters: &str, device: &str) -> Result<Self> {
        Ok(Self { ticks: process_cpu_ticks(pid)?, sent: tx_bytes(counters, device)? })
    }
}

pub(super) fn usage(cluster: &Cluster, number: usize) -> Result<Usage> {
    let node = cluster.node(number);
    Usage::read(node.agent()?.pid(), &node.exec(&["cat", "/proc/net/dev"])?, "eth0")
}

/// Adds a fake member, which joins with its own key and acquires a block.
fn add_fake_member(cluster: &Cluster, to: SocketAddr, number: usize) -> Result<NodeRecord> {
    let peer = RoguePeer::new(&cluster.underlay())?;
    let name = format!("absent-{number}.compute.internal");
    let connection = peer.join(to, KEY, &name)?;
    let node = peer.node();
    let ranges = vec!["10.32.0.0/12".parse()?];
    let ops = [
        Op::Join { node, name: name.clone(), ranges, replace: false },
        Op::Acquire { node, ipv6: false, count: 1 },
    ];
    for (seq, op) in (1..).zip(ops) {
        let request = RequestId { node, session: SESSION, seq };
        let reply = peer.request(&connection, &Frame::new(&Propose { request, op, hops: 1 })?)?;
        let reply: ProposeReply = reply.decode().context("the proposal failed")?;
        ensure!(!matches!(reply.outcome, Outcome::Rejected(_)), "rejected: {:?}", reply.outcome);
    }
    peer.leave(&connection)?;
    let host = u32::try_from(number)?;
    Ok(NodeRecord {
        underlay: vec![IpAddr::V4(Ipv4Addr::from(0xc612_0000 + host))],
        ledger_index: 1,
        free4: 60,
        leases: 2,
        software: "absent".to_owned(),
        ..NodeRecord::new(node, name, SESSION)
    })
}

pub(crate) fn measure(members: usize) -> Result<AgentsRow> {
    let cluster = Cluster::builder().nodes(REAL_AGENTS).start()?;
    let pid = cluster.node(1).agent()?.pid();
    let rss_few_mib = memory_mib(pid, "VmRSS")?;
    let to = SocketAddr::from((cluster.node(1).plan.address, MESH_PORT));
    let sample =
        || (1..=REAL_AGENTS).map(|number| usage(&cluster, number)).collect::<Result<Vec<_>>>();
    let (before, start) = (sample()?, Instant::now());
    // Each join waits for two ledger commits, so run many concurrently, as in a growing cluster.
    let records: Vec<NodeRecord> = std::thread::scope(|scope| {
        let cluster = &cluster;
        let add_members = move |first: usize| -> Result<Vec<NodeRecord>> {
            (first..=members - REAL_AGENTS)
                .step_by(CONCURRENT_JOINS)
                .map(|n| add_fake_member(cluster, to, n))
                .collect()
        };
        let threads: Vec<_> =
            (1..=CONCURRENT_JOINS).map(|first| scope.spawn(move || add_members(first))).collect();
        let all = threads.into_iter().map(|t| t.join().map_err(|_| anyhow!("panicked"))?);
        Ok::<_, anyhow::Error>(all.collect::<Result<Vec<_>>>()?.concat())
    })?;
    let ledger_s = start.elapsed().as_secs_f64();
    let (after, leader) = (sample()?, leader(&cluster));
    let of_leader = |of: fn(&Usage) -> u64| {
        leader.map(|at| (of(&after[at]) - of(&before[at])) as f64 / ledger_s)
    };
    // Linux always reports 100 ticks per second, so ticks per second equal percent.
    let (leader_cpu_percent, leader_sent) = (of_leader(|u| u.ticks), of_leader(|u| u.sent));
    let gossiper = RoguePeer::new(&cluster.underlay())?;
    let connection = gossiper.join(to, KEY, "teller")?;
    for chunk in records.chunks(200) {
        gossiper.notify(&connection, &Frame::new(&Rumor { records: chunk.to_vec() })?)?;
    }
    let member_states: Vec<MemberState> = records
        .iter()
        .map(|r| MemberState {
            node: NodeId(r.node.0),
            session: SESSION,
            rejoins: 0,
            incarnation: 0,
            down: false,
        })
        .collect();
    let alive = u32::try_from(members)?;
    wait_until("all agents to have routes to all members", Duration::from_secs(90), || {
        let part = SyncPart {
            leaf_count: 1,
            leaves: vec![0],
            records: Vec::new(),
            member_states: member_states.clone(),
            alive,
            ledger: LedgerHead::default(),
        };
        gossiper.request(&connection, &Frame::new(&part)?)?;
        for node in cluster.nodes() {
            if remote_routes(node)? + 1 < members {
                return Ok(false);
            }
        }
        Ok(true)
    })?;
    connection.close(0_u32.into(), b"done");
    // Sleep instead of polling, because this measures the idle state.
    std::thread::sleep(Duration::from_secs(10));
    let before = sample()?;
    std::thread::sleep(MEASUREMENT_WINDOW);
    let after = sample()?;
    let per = MEASUREMENT_WINDOW.as_secs_f64() * f64::from(u32::try_from(REAL_AGENTS)?);
    let ticks: u64 = after.iter().zip(&before).map(|(a, b)| a.ticks - b.ticks).sum();
    let sent: u64 = after.iter().zip(&before).map(|(a, b)| a.sent - b.sent).sum();
    #[allow(clippy::cast_precision_loss, reason = "small counts")]
    let (ticks, sent) = (ticks as f64, sent as f64);
    Ok(AgentsRow {
        members,
        rss_few_mib,
        rss_mib: memory_mib(pid, "VmRSS")?,
        heap_mib: memory_mib(pid, "RssAnon")?,
        cpu_percent: ticks / per,
        sent: sent / per,
        ledger_s,
        leader_cpu_percent,
        leader_sent,
        routes: remote_routes(cluster.node(1))?,
    })
}
