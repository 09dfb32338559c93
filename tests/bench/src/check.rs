//! `make bench-check`: detects regressions against the committed baseline.
//!
//! Compares the ratios written by `bench attach` and `bench datapath`, as well as the instruction
//! counts (from callgrind) and allocation counts of pure hot paths. With `RENEW=1`, the current
//! results become the new baseline.

use std::process::{Command, ExitCode};

use anyhow::{Context, Result, bail};
use serde_json::Value;
use weft_tests::baseline::{self, Better, Figure, Figures};
use weft_tests::ratios;

/// Benchmarks that write ratios.
const RATIO_BENCHMARKS: [&str; 3] = ["attach", "datapath", "paths"];
/// Counts do not depend on load and depend only slightly on the compiler version. They do depend on
/// compiler options, so renew the baseline after changing the release profile.
const COUNT_SLACK: f64 = 0.05;
/// A ratio that is not comparable across machines, because the DEL of `portmap` gains little from a
/// fast CPU. `attach/del_ports_floor` checks the same operation of weft.
const MACHINE_DEPENDENT_RATIO: &str = "attach/del_ports";

/// Hot paths, each with an iteration count at which its cost outweighs run-to-run variation.
const HOT_PATHS: [(&str, u64); 4] = [
    ("ledger-apply", 500),
    ("lease-allocate", 2000),
    ("plan-5000-peers", 2),
    ("frame-decode", 2000),
];

/// Metrics counted for each hot path.
const METRICS: [&str; 2] = ["instructions", "allocations"];

/// Returns the `METRICS` of a whole process that runs a hot path `count` times.
fn counts(name: &str, count: u64) -> Result<[f64; 2]> {
    let output = Command::new("valgrind")
        .args(["--tool=callgrind", "--callgrind-out-file=/dev/null"])
        .arg(std::env::current_exe()?)
        .args(["hot-path", name, &count.to_string()])
        .output()
        .context("cannot run valgrind: install it")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    if !output.status.success() {
        bail!("hot-path {name} {count} under callgrind: {}: {stderr}", output.status);
    }
    let collected = stderr.lines().find_map(|line| line.split_once("Collected : "));
    let (_, number) =
        collected.with_context(|| format!("callgrind reported no instruction count: {stderr}"))?;
    let allocated = String::from_utf8_lossy(&output.stdout);
    let parse = |number: &str| -> Result<f64> {
        number.trim().parse().with_context(|| format!("{name}: invalid count {number:?}"))
    };
    Ok([parse(number)?, parse(&allocated)?])
}

fn load_ratios(bench: &str, out: &mut Figures) -> Result<()> {
    let path = ratios::path(bench);
    let hint = || format!("{}: not found; run make bench-check", path.display());
    let json: Value = serde_json::from_str(&std::fs::read_to_string(&path).with_context(hint)?)?;
    for ratio in json["ratios"].as_array().with_context(hint)? {
        let name = ratio["name"].as_str().context("a ratio has no name")?;
        let better = if ratio["at_least"].is_null() { Better::Lower } else { Better::Higher };
        let value = ratio["median"].as_f64().unwrap_or(f64::NAN);
        let slack = ratio["slack"].as_f64().with_context(hint)?;
        out.insert(format!("{bench}/{name}"), Figure { value, better, slack });
    }
    out.remove(MACHINE_DEPENDENT_RATIO);
    Ok(())
}

fn measure() -> Result<Figures> {
    let mut out = Figures::new();
    for bench in RATIO_BENCHMARKS {
        load_ratios(bench, &mut out)?;
    }
    for (name, count) in HOT_PATHS {
        let (few, many) = (counts(name, count)?, counts(name, 3 * count)?);
        for ((what, few), many) in METRICS.into_iter().zip(few).zip(many) {
            let value = (many - few) / (2 * count) as f64;
            let figure = Figure { value, better: Better::Lower, slack: COUNT_SLACK };
            out.insert(format!("{what}/{name}"), figure);
        }
    }
    Ok(out)
}

pub(crate) fn run() -> Result<ExitCode> {
    let now = measure()?;
    let path = baseline::path();
    if std::env::var("RENEW").is_ok_and(|renew| renew == "1") {
        if let Some(directory) = path.parent() {
            std::fs::create_dir_all(directory)?;
        }
        std::fs::write(&path, baseline::to_json(&now))
            .with_context(|| format!("cannot write {}", path.display()))?;
        println!("updated the baseline {}; commit it with the reason", path.display());
        return Ok(ExitCode::SUCCESS);
    }
    let text = std::fs::read_to_string(&path)
        .with_context(|| format!("{}: create it with make bench-check RENEW=1", path.display()))?;
    let before = baseline::parse(&text).with_context(|| format!("{}", path.display()))?;
    let mut names: Vec<&String> = before.keys().chain(now.keys()).collect();
    names.sort();
    names.dedup();
    let mut all_ok = true;
    for name in names {
        let (line, ok) = baseline::compare(name, before.get(name), now.get(name));
        println!("{line}");
        all_ok &= ok;
    }
    if all_ok {
        println!("no regressions");
        return Ok(ExitCode::SUCCESS);
    }
    println!(
        "\nworse than the baseline. Ratios depend on the CPU, so first check whether the previous \
         commit also fails. If the cost is intended, run make bench-check RENEW=1 on an idle machine, \
         and commit {} with the reason.",
        path.display()
    );
    Ok(ExitCode::FAILURE)
}
