//! Real meshes with real QUIC: as many in one process as the machine carries, each at an address
//! of its own on loopback. Consensus, ledger and data plane are not in it.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde::{Deserialize, Serialize};
use tokio::runtime::{Builder, Handle, Runtime};
use weft_mesh::net::{Liveness, PeerNet};
use weft_mesh::{Identity, Mesh, MeshConfig, MeshHandle};
use weft_proto::names::MESH_PORT;
use weft_tests::wait_until;

use super::agents::{SESSION, Usage, field};
use super::kernel::Namespace;
use super::living::{CONTACTS, all};

/// So many start at the same moment.
const AT_ONCE: usize = 100;
/// And then more at a time: so many beside a hundred, half of that beside two hundred. Every piece
/// of news costs each mesh time. Too many at once would keep the processors busy for longer than a
/// mesh waits for a neighbour that is silent; and whom it then suspects is news again.
const MORE: usize = 25;
/// Spreads the contacts of newcomers over all that are there: a prime that is larger than their
/// number.
const STRIDE: usize = 7919;
/// How long the processors may take to make up for what is late, before the next ones start.
const CATCH_UP: Duration = Duration::from_secs(10);
/// As before the rest of the simulated mesh: connections that nobody needs are closed.
const SETTLE: Duration = Duration::from_secs(45);
const WINDOW: Duration = Duration::from_secs(20);
/// Beyond this share of all processors, times say how long they take.
const BUSY: f64 = 0.9;

/// Times in seconds; what is of a mesh is the average over all. Nothing, where the machine did
/// not get so far.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Quic {
    pub(crate) nodes: usize,
    /// From the first start until each takes all for alive; beyond a hundred they start by and by.
    pub(crate) known_s: Option<f64>,
    /// Bytes per second at rest, with the headers of IP and UDP.
    pub(crate) sent: Option<f64>,
    /// Share of one processor at rest, percent.
    pub(crate) cpu_percent: Option<f64>,
    pub(crate) rss_mib: Option<f64>,
    /// One more starts: until it knows all, and until all know it.
    pub(crate) own_join_s: Option<f64>,
    pub(crate) join_s: Option<f64>,
    /// It falls silent: until all take it for dead.
    pub(crate) death_s: Option<f64>,
    /// Why the machine did not get further.
    pub(crate) gave_out: Option<String>,
}

/// In a process of its own, whose memory is that of the meshes, and in its own network.
pub(crate) fn measure(nodes: usize) -> Result<Quic> {
    let space = Namespace::new()?;
    let program = std::env::current_exe()?;
    let program = program.to_str().context("this program has an odd path")?;
    match space.0.exec(&[program, "meshes", &nodes.to_string()]) {
        Ok(row) => Ok(serde_json::from_str(&row)?),
        Err(why) => Ok(Quic { nodes, gave_out: Some(format!("{why:#}")), ..Quic::default() }),
    }
}

/// `bench meshes COUNT`: that process.
pub(crate) fn inside(arguments: &[String]) -> Result<()> {
    let [nodes] = arguments else { bail!("usage: bench meshes COUNT") };
    let mut row = Quic { nodes: nodes.parse()?, ..Quic::default() };
    ensure!(row.nodes > 0, "no mesh is nothing to measure");
    if let Err(why) = fill(&mut row) {
        row.gave_out = Some(format!("{why:#}"));
    }
    println!("{}", serde_json::to_string(&row)?);
    Ok(())
}

fn address(number: usize) -> Result<Ipv4Addr> {
    Ok(Ipv4Addr::from(0x7f01_0000 + u32::try_from(number)?))
}

fn start(runtime: &Handle, number: usize, contacts: &[usize]) -> Result<MeshHandle> {
    let _inside = runtime.enter();
    let target = |number: &usize| -> Result<String> { Ok(address(*number)?.to_string()) };
    Ok(Mesh::start(MeshConfig {
        bind: (address(number)?, MESH_PORT).into(),
        identity: Identity::generate()?,
        name: format!("n{number}"),
        ranges: vec!["10.32.0.0/12".parse()?],
        session: SESSION,
        keys: vec!["a key for benchmarks only".to_owned()],
        member_only_key: None,
        targets: contacts.iter().map(target).collect::<Result<_>>()?,
        conn_limit: 0,
        underlay: Vec::new(),
        software: "bench".to_owned(),
        mtu: 1450,
        quarantine: Duration::from_secs(600),
        duplicate: None,
        places: BTreeMap::new(),
    })?)
}

/// How many a mesh takes for alive, itself among them.
fn alive(mesh: &MeshHandle) -> usize {
    let view = mesh.view();
    view.members.values().filter(|member| member.liveness != Liveness::Dead).count()
}

/// One thread for each processor: meshes share nothing but the network, so none of their tasks has
/// to move, and nobody is woken on another processor. They end with the process.
fn runtimes() -> Result<Vec<Handle>> {
    let one = |_| -> Result<Handle> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        std::thread::spawn(move || runtime.block_on(std::future::pending::<()>()));
        Ok(handle)
    };
    (0..std::thread::available_parallelism()?.get()).map(one).collect()
}

/// What this process does in a second: processors that it keeps busy, and bytes that it sends.
fn load(time: Duration) -> Result<(f64, f64)> {
    let look = || -> Result<Usage> {
        let counters = std::fs::read_to_string("/proc/self/net/dev")?;
        Usage::of(std::process::id().cast_signed(), &counters, "lo")
    };
    let (before, from) = (look()?, Instant::now());
    std::thread::sleep(time);
    let (after, window) = (look()?, from.elapsed().as_secs_f64());
    // 100 ticks a second, on every Linux there is.
    let busy = (after.ticks - before.ticks) as f64 / window / 100.0;
    Ok((busy, (after.sent - before.sent) as f64 / window))
}

/// What is wrong where not all know all. If no processor has time to spare, it says nothing of a
/// cluster.
fn lack(meshes: &[MeshHandle], processors: usize) -> Result<String> {
    let (busy, _) = load(Duration::from_secs(1))?;
    let (mut unknown, mut dead) = (0, 0);
    let mut counters: BTreeMap<String, u64> = BTreeMap::new();
    for mesh in meshes {
        let known = mesh.view().members.len();
        unknown += meshes.len().saturating_sub(known);
        dead += known.saturating_sub(alive(mesh));
        for (name, count) in mesh.status().counters {
            *counters.entry(name).or_default() += count;
        }
    }
    Ok(format!(
        "{busy:.1} of {processors} processors busy; in all views together {unknown} without a \
         record and {dead} not alive; counted by all since they started: {counters:?}"
    ))
}

/// Starts them, never more at a time than the machine can bear.
fn grow(runtimes: &[Handle], nodes: usize) -> Result<Vec<MeshHandle>> {
    let mut meshes: Vec<MeshHandle> = Vec::new();
    while meshes.len() < nodes {
        let there = meshes.len();
        let more = (MORE * AT_ONCE).checked_div(there).map_or(AT_ONCE, |more| more.max(1));
        let now = nodes.min(there + more);
        for number in there + 1..=now {
            // The first know the same few; who comes later knows others each time, as the load of
            // a newcomer is that of its contacts.
            let other = |n: usize| (number * CONTACTS + n) * STRIDE % there + 1;
            let contact = |n: usize| if there == 0 { n + 1 } else { other(n) };
            let contacts: Vec<usize> = (0..CONTACTS.min(nodes)).map(contact).collect();
            meshes.push(start(&runtimes[number % runtimes.len()], number, &contacts)?);
        }
        let known = |number: usize| Ok(alive(&meshes[number - 1]) == now);
        if let Err(why) = all("meshes that know all", now, known) {
            return Err(why.context(format!("{now} meshes, {}", lack(&meshes, runtimes.len())?)));
        }
        if now < nodes {
            // If they do not catch up, the next ones show how far it goes.
            let _ = wait_until("time to spare", CATCH_UP, || {
                Ok(load(Duration::from_millis(500))?.0 < BUSY * runtimes.len() as f64)
            });
        }
    }
    Ok(meshes)
}

fn fill(row: &mut Quic) -> Result<()> {
    let nodes = row.nodes;
    // A socket for each.
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, most, most)?;
    // Where memory runs out, it is this process that has to go.
    std::fs::write("/proc/self/oom_score_adj", "1000")?;
    let memory = || field(std::process::id().cast_signed(), "VmRSS");
    let empty = memory()?;

    let runtimes = runtimes()?;
    let begun = Instant::now();
    let meshes = grow(&runtimes, nodes)?;
    row.known_s = Some(begun.elapsed().as_secs_f64());

    // Nothing to wait for: what is measured is what goes on while nothing happens.
    std::thread::sleep(SETTLE);
    let (busy, sent) = load(WINDOW)?;
    row.sent = Some(sent / nodes as f64);
    row.cpu_percent = Some(busy * 100.0 / nodes as f64);
    row.rss_mib = Some((memory()? - empty) / nodes as f64);
    let processors = runtimes.len();
    ensure!(
        busy < BUSY * processors as f64,
        "{busy:.1} of {processors} processors are busy at rest: further times would be theirs"
    );

    // With a runtime of its own it can end without a farewell.
    let mortal = Runtime::new()?;
    let begun = Instant::now();
    let contacts: Vec<usize> = (1..=CONTACTS.min(nodes)).collect();
    let last = start(mortal.handle(), nodes + 1, &contacts)?;
    all("a new one that knows all", 1, |_| Ok(alive(&last) > nodes))?;
    row.own_join_s = Some(begun.elapsed().as_secs_f64());
    let knows = |number: usize| meshes[number - 1].view().is_alive(last.me());
    all("meshes that know the new one", nodes, |number| Ok(knows(number)))?;
    row.join_s = Some(begun.elapsed().as_secs_f64());

    mortal.shutdown_background();
    let begun = Instant::now();
    all("meshes that miss the dead one", nodes, |number| Ok(!knows(number)))?;
    row.death_s = Some(begun.elapsed().as_secs_f64());
    Ok(())
}
