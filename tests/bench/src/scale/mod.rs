//! Scalability benchmarks for up to thousands of nodes:
//!
//! - `mesh`: a simulated mesh that runs the real state machines.
//! - `kernel`: the real data plane against a real kernel.
//! - `agents`: real agents in a cluster with thousands of mostly fake members.
//! - `living`: as many real agents as this machine can run.
//! - `quic`: as many real meshes as one process can run.
//!
//! Run with `bench scale [mesh|kernel|agents|living|quic|plots]... [--nodes N,N] [--out DIR]`. By
//! default, all parts run. `plots` measures nothing and redraws earlier results. `--scenes
//! rest,join,death,heal,cold` selects the scenarios of `mesh`. Results are printed and written as
//! JSON and SVG, but not checked against thresholds.

pub(crate) mod agents;
mod kernel;
mod living;
mod plots;
pub(crate) mod quic;

use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result, bail};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use weft_netlink::thread::cpu_time;
use weft_sim::scale::{self, ScenarioResult};
use weft_tests::plot::format_compact;

/// The benchmarks, plus `plots`.
const PARTS: [&str; 6] = ["mesh", "kernel", "agents", "living", "quic", "plots"];
/// Maximum number of real agents to start on one machine.
const MAX_REAL_AGENTS: usize = 200;
/// Minimum cluster size for `agents`, in which most members are fake.
const MIN_AGENTS_MEMBERS: usize = 100;
/// File with all results, in the same directory as the plots.
const RESULTS_FILE: &str = "scale.json";
/// Scenarios of the simulated mesh, in the order in which they run.
const SCENES: [&str; 5] = ["rest", "join", "death", "heal", "cold"];

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct MeshRow {
    nodes: usize,
    rest: Option<ScenarioResult>,
    /// CPU time to simulate one idle node, in percent of one core.
    rest_cpu_percent: Option<f64>,
    join: Option<ScenarioResult>,
    death: Option<ScenarioResult>,
    heal: Option<ScenarioResult>,
    cold: Option<ScenarioResult>,
}

struct Options {
    parts: Vec<String>,
    nodes: Vec<usize>,
    /// Node counts for `quic`, in which all meshes share the CPUs. Two cores can run 200.
    quic: Vec<usize>,
    /// Maximum node count for the slow scenarios (partition and cold start).
    slow: usize,
    scenes: Vec<String>,
    out: PathBuf,
}

fn parse_options(arguments: &[String]) -> Result<Options> {
    let mut options = Options {
        parts: Vec::new(),
        nodes: vec![10, 100, 1000, 5000],
        quic: vec![100, 200],
        slow: 1000,
        scenes: SCENES.map(str::to_owned).to_vec(),
        out: PathBuf::from("docs/reference/scale"),
    };
    let mut args = arguments.iter().cloned();
    while let Some(arg) = args.next() {
        let mut value = || args.next().with_context(|| format!("{arg} requires a value"));
        match arg.as_str() {
            part if PARTS.contains(&part) => options.parts.push(arg),
            "--nodes" => {
                options.nodes = value()?
                    .split(',')
                    .map(str::parse)
                    .collect::<Result<_, _>>()
                    .context("--nodes")?;
                options.quic.clone_from(&options.nodes);
            }
            "--scenes" => {
                options.scenes = value()?.split(',').map(str::to_owned).collect();
                if let Some(other) = options.scenes.iter().find(|s| !SCENES.contains(&s.as_str())) {
                    bail!("unknown scene `{other}`; expected one of {}", SCENES.join(", "));
                }
            }
            "--slow" => options.slow = value()?.parse()?,
            "--out" => options.out = value()?.into(),
            other => bail!("`{other}` is neither an option nor one of {}", PARTS.join(", ")),
        }
    }
    if options.parts.is_empty() {
        options.parts = PARTS.map(str::to_owned).to_vec();
    }
    Ok(options)
}

fn format_seconds(value: Option<f64>) -> String {
    value.map_or_else(|| "-".to_owned(), |s| format!("{s:.2}"))
}

fn format_figure(value: Option<f64>) -> String {
    value.map_or_else(|| "-".to_owned(), format_compact)
}

/// Inserts `row`, replacing any earlier result for the same node count.
fn upsert_row<T>(rows: &mut Vec<T>, row: T, nodes: fn(&T) -> usize) {
    rows.retain(|other| nodes(other) != nodes(&row));
    rows.push(row);
    rows.sort_by_key(nodes);
}

fn run_mesh(
    options: &Options,
    mut rows: Vec<MeshRow>,
    mut save_rows: impl FnMut(&[MeshRow]) -> Result<()>,
) -> Result<()> {
    println!(
        "\n  NODES  REST B/s   MOST  CPU %  CONNS  JOIN s  OWN s  JOIN kB  DEATH s  DEATH kB  APART s  HEAL s  HEAL kB  COLD s  COLD kB  CONTACT MB"
    );
    for nodes in &options.nodes {
        let start = Instant::now();
        let known = rows.iter().find(|row| row.nodes == *nodes).cloned();
        let mut row = known.unwrap_or_else(|| MeshRow { nodes: *nodes, ..MeshRow::default() });
        let mut world = None;
        for scene in SCENES.iter().filter(|scene| options.scenes.iter().any(|s| s == *scene)) {
            if matches!(*scene, "heal" | "cold") && *nodes > options.slow {
                continue;
            }
            if *scene == "cold" {
                world = None;
                row.cold = Some(scale::measure_cold_start(*nodes));
            } else {
                let world = world.get_or_insert_with(|| scale::converged_cluster(*nodes));
                match *scene {
                    "rest" => {
                        let before = cpu_time();
                        let rest = scale::measure_idle(world);
                        let cpu_seconds = (cpu_time() - before).as_secs_f64();
                        let each = cpu_seconds / *nodes as f64 * 100.0;
                        row.rest_cpu_percent = rest.seconds.map(|seconds| each / seconds);
                        row.rest = Some(rest);
                    }
                    "join" => row.join = Some(scale::measure_join(world)),
                    "death" => row.death = Some(scale::measure_crash(world)),
                    _ => row.heal = Some(scale::measure_heal(world)),
                }
            }
            eprintln!(
                "{nodes} nodes, {scene}: {:.0} s since the start",
                start.elapsed().as_secs_f64()
            );
            // Save after each scenario, because the slowest ones come last and may be interrupted.
            upsert_row(&mut rows, row.clone(), |r| r.nodes);
            save_rows(&rows)?;
        }
        let MeshRow { rest, join, death, heal, cold, .. } = &row;
        let some = |f: &Option<ScenarioResult>, show: &dyn Fn(&ScenarioResult) -> String| {
            f.as_ref().map_or_else(|| "-".to_owned(), show)
        };
        let kb = |f: &Option<ScenarioResult>| some(f, &|f| format_compact(f.bytes / 1e3));
        println!(
            "{nodes:>7} {:>9} {:>6} {:>6} {:>6} {:>7} {:>6} {:>8} {:>8} {:>9} {:>8} {:>7} {:>8} {:>7} {:>8} {:>11}",
            some(rest, &|f| format_compact(f.bytes)),
            some(rest, &|f| format_compact(f.most_bytes)),
            format_figure(row.rest_cpu_percent),
            some(rest, &|f| format_compact(f.connections)),
            some(join, &|f| format_seconds(f.seconds)),
            some(join, &|f| format_seconds(f.own_seconds)),
            kb(join),
            some(death, &|f| format_seconds(f.seconds)),
            kb(death),
            some(heal, &|f| format_seconds(f.own_seconds)),
            some(heal, &|f| format_seconds(f.seconds)),
            kb(heal),
            some(cold, &|f| format_seconds(f.seconds)),
            kb(cold),
            some(cold, &|f| format_compact(f.most_bytes / 1e6)),
        );
    }
    print_growth(&rows);
    Ok(())
}

/// Prints how much each per-node figure grows from the smallest to the largest cluster, next to the
/// ratio of the logarithms of their sizes.
fn print_growth(rows: &[MeshRow]) {
    type Pick = fn(&MeshRow) -> Option<f64>;
    let figures: [(&str, Pick); 9] = [
        ("at rest, bytes", |row| Some(row.rest.as_ref()?.bytes)),
        ("a node joins, seconds", |row| row.join.as_ref()?.seconds),
        ("a node joins, bytes", |row| Some(row.join.as_ref()?.bytes)),
        ("a node dies, seconds", |row| row.death.as_ref()?.seconds),
        ("a node dies, bytes", |row| Some(row.death.as_ref()?.bytes)),
        ("halves heal, seconds", |row| row.heal.as_ref()?.seconds),
        ("halves heal, bytes", |row| Some(row.heal.as_ref()?.bytes)),
        ("all start, seconds", |row| row.cold.as_ref()?.seconds),
        ("all start, bytes", |row| Some(row.cold.as_ref()?.bytes)),
    ];
    println!("\n  GROWTH of one node's    FROM    TO  TIMES  LOGARITHM");
    for (what, figure) in figures {
        let known = rows.iter().filter_map(|row| Some((row.nodes, figure(row)?)));
        if let [(few, first), .., (many, last)] = known.collect::<Vec<_>>()[..] {
            let logarithm = (many as f64).log10() / (few as f64).log10();
            println!("  {what:<21} {few:>6} {many:>5} {:>6.1} {logarithm:>10.1}", last / first);
        }
    }
}

pub(crate) fn run(arguments: &[String]) -> Result<()> {
    let options = parse_options(arguments)?;
    std::fs::create_dir_all(&options.out)?;
    let out = &options.out;
    // Keep the earlier results of the parts that are not measured in this run.
    let mut all: Value = std::fs::read_to_string(out.join(RESULTS_FILE))
        .ok()
        .and_then(|text| serde_json::from_str(&text).ok())
        .unwrap_or_else(|| json!({}));
    for part in &options.parts {
        match part.as_str() {
            "mesh" => run_mesh(&options, saved_rows(&all["mesh"]), |rows| {
                all["mesh"] = serde_json::to_value(rows)?;
                save(out, &all)
            })?,
            "kernel" => {
                println!(
                    "\n  PEERS  COLD ms  CPU ms  MOVE ms  LEAVE  JOIN  WORST  OF THAT PLAN  (ANEW)  RESTART ms  LOOK ms CPU  ALLOCATIONS  REST CPU %"
                );
                let mut rows: Vec<kernel::KernelRow> = saved_rows(&all["kernel"]);
                for peers in options.nodes.iter().filter(|n| **n >= 100) {
                    let k = kernel::measure(*peers)?;
                    println!(
                        "{:>7} {:>8.0} {:>7.0} {:>8.2} {:>6.2} {:>5.2} {:>6.2} {:>13.2} {:>7.2} {:>11.0} {:>12.1} {:>12} {:>11}",
                        k.peers,
                        k.cold_ms,
                        k.cold_cpu_ms,
                        k.change_ms,
                        k.leave_ms,
                        k.join_ms,
                        k.change_worst_ms,
                        k.few_ms,
                        k.anew_ms,
                        k.warm_ms,
                        k.look_cpu_ms,
                        format_figure(k.look_allocations),
                        format_figure(k.rest_cpu_percent),
                    );
                    upsert_row(&mut rows, k, |row| row.peers);
                    all["kernel"] = serde_json::to_value(&rows)?;
                    save(out, &all)?;
                }
            }
            "living" => {
                println!(
                    "\n  AGENTS  READY s  ROUTED s  RSS MiB  CPU %  DATA PLANE  SENT B/s   MOST  LEADER CPU %  SENT B/s  JOIN s  (ITSELF)  DEATH s  STORM s  SENT B/s    MOST"
                );
                let mut rows: Vec<living::LivingRow> = saved_rows(&all["living"]);
                for nodes in options.nodes.iter().filter(|n| **n <= MAX_REAL_AGENTS) {
                    let l = living::measure(*nodes)?;
                    println!(
                        "{:>8} {:>8.1} {:>9.1} {:>8.1} {:>6.2} {:>11} {:>9.0} {:>6.0} {:>13} {:>9} {:>7.1} {:>9.1} {:>8.1} {:>8} {:>9} {:>7}",
                        l.nodes,
                        l.ready_s,
                        l.routed_s,
                        l.rss_mib,
                        l.cpu_percent,
                        format_figure(l.plane_cpu_percent),
                        l.sent,
                        l.most_sent,
                        format_figure(l.leader_cpu_percent),
                        format_figure(l.leader_sent),
                        l.join_s,
                        l.own_join_s,
                        l.death_s,
                        format_figure(l.storm_s),
                        format_figure(l.storm_sent),
                        format_figure(l.storm_most_sent),
                    );
                    upsert_row(&mut rows, l, |row| row.nodes);
                    all["living"] = serde_json::to_value(&rows)?;
                    save(out, &all)?;
                }
            }
            "quic" => {
                println!(
                    "\n  MESHES  KNOWN s  RSS MiB  CPU %  SENT B/s  JOIN s  (ITSELF)  DEATH s"
                );
                let mut rows: Vec<quic::QuicRow> = saved_rows(&all["quic"]);
                for nodes in &options.quic {
                    let q = quic::measure(*nodes)?;
                    println!(
                        "{:>8} {:>8} {:>8} {:>6} {:>9} {:>7} {:>9} {:>8}",
                        q.nodes,
                        format_seconds(q.known_s),
                        format_figure(q.rss_mib),
                        format_figure(q.cpu_percent),
                        format_figure(q.sent),
                        format_seconds(q.join_s),
                        format_seconds(q.own_join_s),
                        format_seconds(q.death_s),
                    );
                    if let Some(why) = &q.gave_out {
                        println!("         the machine could not finish: {why}");
                    }
                    upsert_row(&mut rows, q, |row| row.nodes);
                    all["quic"] = serde_json::to_value(&rows)?;
                    save(out, &all)?;
                }
            }
            "agents" => {
                println!(
                    "\n  MEMBERS  RSS MiB  (OF 9: )  HEAP MiB  CPU %  SENT B/s  ALL OWN A BLOCK s  LEADER CPU %  SENT B/s  ROUTES"
                );
                let mut rows: Vec<agents::AgentsRow> = saved_rows(&all["agents"]);
                for members in options.nodes.iter().filter(|n| **n >= MIN_AGENTS_MEMBERS) {
                    let a = agents::measure(*members)?;
                    println!(
                        "{:>9} {:>8.1} {:>9.1} {:>9.1} {:>6.2} {:>9.0} {:>18.1} {:>13} {:>9} {:>7}",
                        a.members,
                        a.rss_mib,
                        a.rss_few_mib,
                        a.heap_mib,
                        a.cpu_percent,
                        a.sent,
                        a.ledger_s,
                        format_figure(a.leader_cpu_percent),
                        format_figure(a.leader_sent),
                        a.routes,
                    );
                    upsert_row(&mut rows, a, |row| row.members);
                    all["agents"] = serde_json::to_value(&rows)?;
                    save(out, &all)?;
                }
            }
            _ => {}
        }
        save(out, &all)?;
    }
    Ok(())
}

/// Parses the rows that an earlier run saved. Returns no rows if their format differs.
fn saved_rows<T: DeserializeOwned>(rows: &Value) -> Vec<T> {
    serde_json::from_value(rows.clone()).unwrap_or_default()
}

/// Saves the results and draws the plots.
fn save(out: &Path, all: &Value) -> Result<()> {
    let file = out.join(RESULTS_FILE);
    std::fs::write(&file, serde_json::to_string_pretty(all)? + "\n")
        .with_context(|| format!("cannot write {}", file.display()))?;
    plots::draw(out, all)
}
