//! Packets between pods: weft with its fast path and without, the bare network, and what
//! others make of the same two nodes, in turn and in one run: a bridge with VXLAN as flannel,
//! routed veths with VXLAN as Calico, each with the masquerading (and so the connection
//! tracking) that clusters have, and without it. `ROUNDS` rounds, 21 unless told otherwise.

mod arrangements;
mod load;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use weft_tests::ratios::{self, Ratio, Wanted};

use self::arrangements::{Arrangement, Outside, Path, UNDERLAY};
use self::load::{Load, Server};

/// Least, median, greatest.
type Spread = [f64; 3];

/// weft as it is installed, and with `FAST_PATH=off`.
const OWN: [&str; 2] = ["weft", "weft, off"];
/// As others are in clusters whose pods reach the outside: weft is to be no slower than the best.
const OTHERS: [&str; 2] = ["bridge, masq", "routed, masq"];

struct Column {
    name: &'static str,
    figure: Spread,
    /// Of each of [`OWN`], its share of this in the same round, above 1 where weft is better.
    shares: [Vec<f64>; 2],
}

struct Line {
    path: &'static str,
    load: Load,
    columns: Vec<Column>,
}

pub(crate) fn run() -> Result<()> {
    let rounds = match std::env::var("ROUNDS") {
        Ok(text) => text.parse().with_context(|| format!("ROUNDS={text}: not a number"))?,
        Err(_) => 21,
    };
    ensure!(rounds > 0, "ROUNDS=0 measures nothing");
    // weft first: its shares are counted against each of the others.
    let all = [
        arrangements::weft(OWN[0], true)?,
        arrangements::weft(OWN[1], false)?,
        arrangements::bridged(OTHERS[0], Outside::Masqueraded)?,
        arrangements::routed(OTHERS[1], Outside::Masqueraded)?,
        arrangements::bridged("bridge", Outside::Closed)?,
        arrangements::routed("routed", Outside::Closed)?,
        arrangements::underlay()?,
    ];
    let mut lines = Vec::new();
    for (path, of) in [
        ("one node", near as fn(&Arrangement) -> Option<&Path>),
        ("two nodes", |a: &Arrangement| Some(&a.far)),
    ] {
        let paths: Vec<_> = all.iter().filter_map(|a| Some((a.name, of(a)?))).collect();
        let _servers = paths.iter().map(|(_, p)| Server::start(p)).collect::<Result<Vec<_>>>()?;
        for load in Load::ALL {
            lines.push(measure(path, load, &paths, rounds)?);
        }
    }
    print(&lines, rounds);
    let ratios = judge(&lines);
    ratios::print(&ratios);
    write(&lines, &ratios, rounds)
}

fn near(arrangement: &Arrangement) -> Option<&Path> {
    arrangement.near.as_ref()
}

fn measure(
    path: &'static str,
    load: Load,
    paths: &[(&'static str, &Path)],
    rounds: usize,
) -> Result<Line> {
    let mut figures = vec![Vec::new(); paths.len()];
    for (_, path) in paths {
        // Neighbours, routes and caches are warm from here on.
        load.run(path)?;
    }
    for round in 0..rounds {
        for turn in 0..paths.len() {
            // Whoever is first in a round is another each time.
            let which = (turn + round) % paths.len();
            figures[which].push(load.run(paths[which].1)?);
        }
    }
    let share = |(own, other): (&f64, &f64)| if load.is_rate() { own / other } else { other / own };
    let columns = paths
        .iter()
        .zip(&figures)
        .map(|(&(name, _), theirs)| Column {
            name,
            figure: spread(theirs),
            shares: [0, 1].map(|own: usize| figures[own].iter().zip(theirs).map(share).collect()),
        })
        .collect();
    Ok(Line { path, load, columns })
}

fn spread(values: &[f64]) -> Spread {
    ratios::quantiles(values.iter().copied(), [0.0, 0.5, 1.0])
}

/// Each of [`OWN`] over the fastest of [`OTHERS`].
fn judge(lines: &[Line]) -> Vec<Ratio> {
    let mut all = Vec::new();
    for (own, name) in OWN.into_iter().enumerate() {
        for Line { path, load, columns } in lines {
            let median = |column: &&Column| ratios::median(&column.shares[own]);
            let others = columns.iter().filter(|column| OTHERS.contains(&column.name));
            let best = others.min_by(|a, b| median(a).total_cmp(&median(b)));
            let Some(best) = best else { continue };
            let what = format!("{path}, {}", load.name().0);
            let (noise, slack) = load.noise();
            all.push(Ratio {
                name: format!("{name} {what}").replace(',', "").replace(' ', "_").to_lowercase(),
                what: format!("{what}: {name} / {}", best.name),
                rounds: best.shares[own].clone(),
                wanted: Wanted::AtLeast(1.0 - noise),
                slack,
            });
        }
    }
    all.extend(lines.iter().filter_map(of_underlay));
    all
}

/// Round trips between nodes over those without a pod network.
fn of_underlay(Line { load, columns, .. }: &Line) -> Option<Ratio> {
    let underlay = columns.iter().find(|column| column.name == UNDERLAY)?;
    matches!(load, Load::TcpRr | Load::UdpRr).then(|| Ratio {
        name: format!("weft_over_underlay_{}", load.name().0.to_lowercase()),
        what: format!("two nodes, {}: weft / {UNDERLAY}", load.name().0),
        rounds: underlay.shares[0].clone(),
        wanted: Wanted::AtLeast(0.65),
        slack: load.noise().1,
    })
}

fn print(lines: &[Line], rounds: usize) {
    println!(
        "{rounds} rounds, median [min, max]; the last two columns are weft's figure over theirs in \
         the same round, above 1 where weft is better\n"
    );
    println!(
        "{:<10} {:<10} {:<15} {:>26} {:>20} {:>20}",
        "pods of", "load", "", "figure", OWN[0], OWN[1]
    );
    for line in lines {
        let (load, unit) = line.load.name();
        for Column { name, figure: [low, median, high], shares } in &line.columns {
            let [fast, off] = shares.each_ref().map(|shares| {
                let [less, share, more] = spread(shares);
                format!("{share:.2} [{less:.2}, {more:.2}]")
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
            line.columns.iter().map(move |Column { name, figure, shares }| {
                json!({
                    "path": line.path, "load": load, "unit": unit, "arrangement": name,
                    "min_median_max": figure, "weft_over_it": spread(&shares[0]),
                    "weft_off_over_it": spread(&shares[1]),
                })
            })
        })
        .collect();
    ratios::write(&ratios::path("datapath"), ratios, &json!({ "rounds": rounds, "lines": lines }))
}
