//! Runs every fuzz target on its checked-in corpus, and then on mutations of it.
//!
//! `FUZZ_SECONDS` is the time budget for all targets together. `FUZZ_TARGET` selects
//! one target, and `FUZZ_SEED` repeats a run. A failing input is written to `target/fuzz/failures`.
//! Copy it to `tests/fuzz/corpus/TARGET` to make it a permanent regression test.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests fail by panicking"
)]

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use weft_fuzz::{TARGETS, Target, corpus, mutate};

/// Limit for the peak RSS of this process. The inputs are small, so parsing them must not allocate
/// much.
const MAX_PEAK_RSS_KIB: u64 = 512 << 10;
/// The default of `FUZZ_SECONDS`. A plain `cargo test` gets less than `make test`.
const DEFAULT_SECONDS: u64 = if cfg!(debug_assertions) { 3 } else { 20 };

fn env_var<T: std::str::FromStr>(name: &str) -> Option<T> {
    std::env::var(name)
        .ok()
        .map(|text| text.parse().unwrap_or_else(|_| panic!("cannot parse {name}={text}")))
}

fn failures_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/fuzz/failures")
}

/// Runs one input. If it fails, saves it to a file and panics with the file's path.
fn run(target: &Target, input: &[u8], what: &str) {
    if catch_unwind(AssertUnwindSafe(|| (target.run)(input))).is_ok() {
        return;
    }
    let file = failures_dir().join(format!("{}-{}", target.name, what.replace('/', "-")));
    std::fs::create_dir_all(failures_dir()).unwrap();
    std::fs::write(&file, input).unwrap();
    panic!(
        "target {} fails on {what}: {} bytes, saved to {}",
        target.name,
        input.len(),
        file.display()
    );
}

fn peak_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}

/// Replays the seeds and the corpus of each target, and then mutations of them.
/// `tests/suites` selects this test by name.
#[test]
fn what_is_kept_and_mutations_of_it() {
    let seconds: u64 = env_var("FUZZ_SECONDS").unwrap_or(DEFAULT_SECONDS);
    let seed: u64 = env_var("FUZZ_SEED").unwrap_or_else(|| rand::rng().random());
    let only: Option<String> = env_var("FUZZ_TARGET");
    println!("FUZZ_SEED={seed}");
    let targets: Vec<_> =
        TARGETS.iter().filter(|t| only.as_ref().is_none_or(|name| name == t.name)).collect();
    assert!(!targets.is_empty(), "FUZZ_TARGET={} is not a fuzz target", only.unwrap_or_default());
    let time_per_target = Duration::from_secs(seconds) / u32::try_from(targets.len()).unwrap();
    for (number, target) in (0..).zip(targets) {
        let mut inputs = (target.seeds)();
        for (at, input) in inputs.iter().enumerate() {
            run(target, input, &format!("seed-{at}"));
        }
        for (name, input) in corpus::load(target).unwrap() {
            run(target, &input, &name);
            inputs.push(input);
        }
        assert!(!inputs.is_empty(), "{} has no seed or corpus input", target.name);
        let (start, mut tried) = (Instant::now(), 0_u64);
        let mut rng = StdRng::seed_from_u64(seed.wrapping_add(number));
        while start.elapsed() < time_per_target {
            let input = mutate::mutate(&inputs, target.longest, &mut rng);
            run(target, &input, &format!("{seed}-{tried}"));
            tried += 1;
        }
        println!("{:<16} {:>4} inputs, {tried:>7} mutations", target.name, inputs.len());
    }
    let peak = peak_kib();
    println!("peak memory {} MiB", peak >> 10);
    assert!(peak < MAX_PEAK_RSS_KIB, "{peak} KiB");
}

/// A target that is removed from the table must not leave its corpus behind.
#[test]
fn the_corpus_is_small_and_has_only_existing_targets() {
    let root = corpus::directory(&TARGETS[0]).parent().unwrap().to_owned();
    let mut bytes = 0;
    for entry in std::fs::read_dir(root).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name().to_string_lossy().into_owned();
        let target =
            weft_fuzz::target(&name).unwrap_or_else(|| panic!("{name} is not a fuzz target"));
        bytes += corpus::load(target).unwrap().iter().map(|(_, b)| b.len()).sum::<usize>();
    }
    println!("{} KiB in the corpus", bytes >> 10);
    assert!(bytes < 1 << 20, "the corpus has {bytes} bytes: minimize it");
}
