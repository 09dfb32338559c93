//! Real agents: nine that know thousands of members, of whom only nine exist.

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
use weft_tests::stats::ticks;
use weft_tests::stranger::Stranger;
use weft_tests::{Cluster, Node, wait_until};

const REAL: usize = 9;
/// Members that enter at the same time.
const AT_ONCE: usize = 16;
pub(super) const SESSION: u64 = 1_700_000_000_000;
const WINDOW: Duration = Duration::from_secs(30);

/// How many blocks of other nodes this one has routes to.
pub(super) fn routed(node: &Node) -> Result<usize> {
    let others = ["ip", "route", "show", "proto", "117", "type", "unicast"];
    Ok(node.exec(&others)?.lines().count())
}

/// Of one agent.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Agents {
    pub(crate) members: usize,
    /// Memory before and with all members: resident, MiB.
    pub(crate) rss_few_mib: f64,
    pub(crate) rss_mib: f64,
    /// Of which not files: what it has allocated.
    pub(crate) heap_mib: f64,
    /// Share of one processor at rest, percent, averaged over all real agents.
    pub(crate) cpu_percent: f64,
    /// Bytes per second that one sends on the underlay at rest, counted by the kernel.
    pub(crate) sent: f64,
    /// Seconds until all have joined and own a block, some at once, through one agent.
    pub(crate) ledger_s: f64,
    /// Of the ledger's leader meanwhile: share of one processor in percent, bytes per second.
    pub(crate) leader_cpu_percent: Option<f64>,
    pub(crate) leader_sent: Option<f64>,
    /// Routes of the first agent.
    pub(crate) routes: usize,
}

pub(super) struct Usage {
    pub(super) ticks: u64,
    pub(super) sent: u64,
}

pub(super) fn field(pid: i32, name: &str) -> Result<f64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|l| l.strip_prefix(name)).context("no such field")?;
    Ok(line.trim_start_matches(':').trim().trim_end_matches(" kB").parse::<f64>()? / 1024.0)
}

/// Bytes that a device has sent, as `/proc/net/dev` has it.
pub(super) fn sent(counters: &str, device: &str) -> Result<u64> {
    let line = counters.lines().find(|l| l.trim_start().starts_with(device));
    let number = line.and_then(|line| line.split_whitespace().nth(9));
    Ok(number.with_context(|| format!("no counter of {device}"))?.parse()?)
}

/// Where in the list of nodes the ledger's leader is.
pub(super) fn leader(cluster: &Cluster) -> Option<usize> {
    let nodes = cluster.nodes();
    // Who does not vote does not know.
    let name = nodes.iter().find_map(|node| node.status().ok()?.consensus.leader)?;
    nodes.iter().position(|node| node.plan.name == name)
}

impl Usage {
    /// Of a process, and of a device as `/proc/net/dev` has it.
    pub(super) fn of(pid: i32, counters: &str, device: &str) -> Result<Self> {
        Ok(Self { ticks: ticks(pid)?, sent: sent(counters, device)? })
    }
}

pub(super) fn usage(cluster: &Cluster, number: usize) -> Result<Usage> {
    let node = cluster.node(number);
    Usage::of(node.agent()?.pid(), &node.exec(&["cat", "/proc/net/dev"])?, "eth0")
}

/// One member that does not exist: it joins and takes a block, with a key of its own.
fn enter(cluster: &Cluster, to: SocketAddr, number: usize) -> Result<NodeRecord> {
    let stranger = Stranger::new(&cluster.underlay())?;
    let name = format!("absent-{number}.compute.internal");
    let connection = stranger.join(to, KEY, &name)?;
    let node = stranger.node();
    let ranges = vec!["10.32.0.0/12".parse()?];
    let ops = [
        Op::Join { node, name: name.clone(), ranges, replace: false },
        Op::Acquire { node, ipv6: false, count: 1 },
    ];
    for (seq, op) in (1..).zip(ops) {
        let request = RequestId { node, session: SESSION, seq };
        let reply = stranger.ask(&connection, &Frame::new(&Propose { request, op, hops: 1 })?)?;
        let reply: ProposeReply = reply.decode().context("the proposal failed")?;
        ensure!(!matches!(reply.outcome, Outcome::Refused(_)), "refused: {:?}", reply.outcome);
    }
    stranger.leave(&connection)?;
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

pub(crate) fn measure(members: usize) -> Result<Agents> {
    let cluster = Cluster::builder().nodes(REAL).start()?;
    let pid = cluster.node(1).agent()?.pid();
    let rss_few_mib = field(pid, "VmRSS")?;
    let to = SocketAddr::from((cluster.node(1).plan.address, MESH_PORT));
    let look = || (1..=REAL).map(|number| usage(&cluster, number)).collect::<Result<Vec<_>>>();
    let (before, begun) = (look()?, Instant::now());
    // Each waits for the ledger twice: many at once, as when a cluster grows.
    let records: Vec<NodeRecord> = std::thread::scope(|scope| {
        let cluster = &cluster;
        let some = move |first: usize| -> Result<Vec<NodeRecord>> {
            (first..=members - REAL).step_by(AT_ONCE).map(|n| enter(cluster, to, n)).collect()
        };
        let threads: Vec<_> = (1..=AT_ONCE).map(|first| scope.spawn(move || some(first))).collect();
        let all = threads.into_iter().map(|t| t.join().map_err(|_| anyhow!("panicked"))?);
        Ok::<_, anyhow::Error>(all.collect::<Result<Vec<_>>>()?.concat())
    })?;
    let ledger_s = begun.elapsed().as_secs_f64();
    let (after, leader) = (look()?, leader(&cluster));
    let of_leader = |of: fn(&Usage) -> u64| {
        leader.map(|at| (of(&after[at]) - of(&before[at])) as f64 / ledger_s)
    };
    // 100 ticks a second, on every Linux there is.
    let (leader_cpu_percent, leader_sent) = (of_leader(|u| u.ticks), of_leader(|u| u.sent));
    let teller = Stranger::new(&cluster.underlay())?;
    let connection = teller.join(to, KEY, "teller")?;
    for chunk in records.chunks(200) {
        teller.tell(&connection, &Frame::new(&Rumor { records: chunk.to_vec() })?)?;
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
    wait_until("everybody is routed to by all", Duration::from_secs(90), || {
        let part = SyncPart {
            of: 1,
            leaves: vec![0],
            records: Vec::new(),
            member_states: member_states.clone(),
            alive,
            ledger: LedgerHead::default(),
        };
        teller.ask(&connection, &Frame::new(&part)?)?;
        for node in cluster.nodes() {
            if routed(node)? + 1 < members {
                return Ok(false);
            }
        }
        Ok(true)
    })?;
    connection.close(0_u32.into(), b"done");
    // Nothing to wait for: what is measured is what goes on while nothing happens.
    std::thread::sleep(Duration::from_secs(10));
    let before = look()?;
    std::thread::sleep(WINDOW);
    let after = look()?;
    let per = WINDOW.as_secs_f64() * f64::from(u32::try_from(REAL)?);
    let ticks: u64 = after.iter().zip(&before).map(|(a, b)| a.ticks - b.ticks).sum();
    let sent: u64 = after.iter().zip(&before).map(|(a, b)| a.sent - b.sent).sum();
    #[allow(clippy::cast_precision_loss, reason = "small counts")]
    let (ticks, sent) = (ticks as f64, sent as f64);
    Ok(Agents {
        members,
        rss_few_mib,
        rss_mib: field(pid, "VmRSS")?,
        heap_mib: field(pid, "RssAnon")?,
        cpu_percent: ticks / per,
        sent: sent / per,
        ledger_s,
        leader_cpu_percent,
        leader_sent,
        routes: routed(cluster.node(1))?,
    })
}
