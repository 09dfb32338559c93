//! Benchmarks pod-to-pod traffic on two nodes. One run interleaves weft with and without its fast
//! path, the bare underlay, a flannel-style bridge with VXLAN, and Calico-style routed veths with
//! VXLAN. The last two run both with masquerading (and therefore conntrack), as in real clusters,
//! and without it. `ROUNDS` sets the number of rounds, 21 by default. The argument `setups` runs only
//! that comparison, `paths` only that of [`paths`], `bulk` only that of [`bulk`], and `new` only that
//! of [`new_connections`].

mod bulk;
pub(crate) mod clusters;
pub(crate) mod kube_proxy;
pub(crate) mod load;
mod new_connections;
mod paths;
pub(crate) mod setups;
pub(crate) mod stack;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use weft_tests::ratios::{self, Ratio, Threshold};

use self::load::{Load, Server, in_rotation};
use self::setups::{Egress, Path, Setup, UNDERLAY};
use crate::parts::{Part, run_parts};

/// Minimum, median and maximum.
type Spread = [f64; 3];

/// weft with its defaults, and with `FAST_PATH=off`.
const WEFT_SETUPS: [&str; 2] = ["weft", "weft, off"];
/// The alternatives, configured with egress masquerading as in real clusters. weft must be no
/// slower than the best of them.
const RIVAL_SETUPS: [&str; 2] = ["bridge, masq", "routed, masq"];

struct Column {
    name: &'static str,
    figure: Spread,
    /// For each of [`WEFT_SETUPS`], its speedup over this setup in each round. Above 1 means that
    /// weft is better.
    speedups: [Vec<f64>; 2],
}

struct Line {
    path: &'static str,
    load: Load,
    columns: Vec<Column>,
}

/// Returns the value of `ROUNDS`, or `default`.
pub(crate) fn rounds(default: usize) -> Result<usize> {
    let rounds = match std::env::var("ROUNDS") {
        Ok(text) => text.parse().with_context(|| format!("ROUNDS={text}: not a number"))?,
        Err(_) => default,
    };
    ensure!(rounds > 0, "ROUNDS must be at least 1");
    Ok(rounds)
}

pub(crate) fn run(arguments: &[String]) -> Result<()> {
    let parts: [Part; 4] = [
        ("setups", compare_setups),
        ("paths", paths::run),
        ("bulk", bulk::run),
        ("new", new_connections::run),
    ];
    run_parts("datapath", &parts, arguments, rounds(21)?)
}

fn compare_setups(rounds: usize) -> Result<()> {
    // The weft setups must come first, because `measure` compares indices 0 and 1 with all setups.
    let all = [
        setups::weft(WEFT_SETUPS[0], true)?,
        setups::weft(WEFT_SETUPS[1], false)?,
        setups::bridged(RIVAL_SETUPS[0], Egress::Masqueraded)?,
        setups::routed(RIVAL_SETUPS[1], Egress::Masqueraded)?,
        setups::bridged("bridge", Egress::Closed)?,
        setups::routed("routed", Egress::Closed)?,
        setups::underlay()?,
    ];
    let mut lines = Vec::new();
    for (path, select_path) in [
        ("one node", same_node_path as fn(&Setup) -> Option<&Path>),
        ("two nodes", |a: &Setup| Some(&a.cross_node)),
    ] {
        let paths: Vec<_> = all.iter().filter_map(|a| Some((a.name, select_path(a)?))).collect();
        let _servers = paths.iter().map(|(_, p)| Server::start(p)).collect::<Result<Vec<_>>>()?;
        for load in Load::ALL {
            lines.push(measure(path, load, &paths, rounds)?);
        }
    }
    print(&lines, rounds);
    let ratios = compute_ratios(&lines);
    ratios::print(&ratios);
    write(&lines, &ratios, rounds)
}

fn same_node_path(arrangement: &Setup) -> Option<&Path> {
    arrangement.same_node.as_ref()
}

fn measure(
    path: &'static str,
    load: Load,
    paths: &[(&'static str, &Path)],
    rounds: usize,
) -> Result<Line> {
    for (_, path) in paths {
        // Warm up neighbor entries, routes and caches.
        load.run(path)?;
    }
    let figures = in_rotation(paths.len(), rounds, |setup| load.run(paths[setup].1))?;
    let speedup =
        |(own, other): (&f64, &f64)| if load.is_rate() { own / other } else { other / own };
    let columns = paths
        .iter()
        .zip(&figures)
        .map(|(&(name, _), theirs)| Column {
            name,
            figure: spread(theirs),
            speedups: [0, 1]
                .map(|own: usize| figures[own].iter().zip(theirs).map(speedup).collect()),
        })
        .collect();
    Ok(Line { path, load, columns })
}

fn spread(values: &[f64]) -> Spread {
    ratios::quantiles(values.iter().copied(), [0.0, 0.5, 1.0])
}

/// Compares each of [`WEFT_SETUPS`] with the fastest of [`RIVAL_SETUPS`].
fn compute_ratios(lines: &[Line]) -> Vec<Ratio> {
    let mut all = Vec::new();
    for (own, name) in WEFT_SETUPS.into_iter().enumerate() {
        for Line { path, load, columns } in lines {
            let median = |column: &&Column| ratios::median(&column.speedups[own]);
            let others = columns.iter().filter(|column| RIVAL_SETUPS.contains(&column.name));
            let best = others.min_by(|a, b| median(a).total_cmp(&median(b)));
            let Some(best) = best else { continue };
            let what = format!("{path}, {}", load.name().0);
            let (noise, slack) = load.noise();
            all.push(Ratio {
                name: format!("{name} {what}").replace(',', "").replace(' ', "_").to_lowercase(),
                what: format!("{what}: {name} / {}", best.name),
                rounds: best.speedups[own].clone(),
                threshold: Threshold::AtLeast(1.0 - noise),
                slack,
            });
        }
    }
    all.extend(lines.iter().filter_map(underlay_ratio));
    all
}

/// Compares cross-node latency with that of the bare underlay.
fn underlay_ratio(Line { load, columns, .. }: &Line) -> Option<Ratio> {
    let underlay = columns.iter().find(|column| column.name == UNDERLAY)?;
    matches!(load, Load::TcpRr | Load::UdpRr).then(|| Ratio {
        name: format!("weft_over_underlay_{}", load.name().0.to_lowercase()),
        what: format!("two nodes, {}: weft / {UNDERLAY}", load.name().0),
        rounds: underlay.speedups[0].clone(),
        threshold: Threshold::AtLeast(0.65),
        slack: load.noise().1,
    })
}

fn print(lines: &[Line], rounds: usize) {
    println!(
        "{rounds} rounds, median [min, max]; the last two columns show weft's speedup over each \
         setup in the same round (above 1 means weft is better)\n"
    );
    println!(
        "{:<10} {:<10} {:<15} {:>26} {:>20} {:>20}",
        "pods of", "load", "", "figure", WEFT_SETUPS[0], WEFT_SETUPS[1]
    );
    for line in lines {
        let (load, unit) = line.load.name();
        for Column { name, figure: [low, median, high], speedups } in &line.columns {
            let [fast, off] = speedups.each_ref().map(|speedups| {
                let [less, speedup, more] = spread(speedups);
                format!("{speedup:.2} [{less:.2}, {more:.2}]")
            });
            let figure = format!("{median:.1} [{low:.1}, {high:.1}] {unit:<4}");
            println!("{:<10} {load:<10} {name:<15} {figure:>26} {fast:>20} {off:>20}", line.path);
        }
    }
    println!();
}

fn write(lines: &[Line], ratios: &[Ratio], rounds: usize) -> Result<()> {
    let lines: Vec<_> = lines
        .iter()
        .flat_map(|line| {
            let (load, unit) = line.load.name();
            line.columns.iter().map(move |Column { name, figure, speedups }| {
                json!({
                    "path": line.path, "load": load, "unit": unit, "arrangement": name,
                    "min_median_max": figure, "weft_over_it": spread(&speedups[0]),
                    "weft_off_over_it": spread(&speedups[1]),
                })
            })
        })
        .collect();
    ratios::write(&ratios::path("datapath"), ratios, &json!({ "rounds": rounds, "lines": lines }))
}
