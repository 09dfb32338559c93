//! Differential test: seeded random connection histories must give applications the same results with
//! `FAST_PATH=auto` and `FAST_PATH=off`.
//!
//! A batch of histories runs concurrently on a fresh cluster of each kind. It alternates between rounds
//! of traffic and events that concern the whole cluster, such as an idle period or a new policy.
//! `WEFT_HISTORIES` sets the number of histories, and `WEFT_SEED` the seed of the first batch.

mod connection;
mod history;
mod plan;
mod testbed;

use anyhow::{Context, anyhow, ensure};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use weft_tests::{Result, env};

use self::history::{History, Record};
use self::plan::{Batch, HISTORIES_PER_BATCH};
use self::testbed::Testbed;

const DEFAULT_SEED: u64 = 1;

/// The results of a batch on one cluster.
struct BatchResult {
    /// The records of each history.
    records: Vec<Vec<Record>>,
    /// Packets on the slow path, for each node and IP family.
    forwarded: Vec<u64>,
}

/// Calls `work` for all items concurrently, each on its own thread.
fn in_parallel<T: Send, R: Send>(
    items: impl IntoIterator<Item = T>,
    work: impl Fn(T) -> Result<R> + Sync,
) -> Result<Vec<R>> {
    std::thread::scope(|scope| {
        let work = &work;
        let threads: Vec<_> =
            items.into_iter().map(|item| scope.spawn(move || work(item))).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().map_err(|_| anyhow!("a thread panicked"))?)
            .collect()
    })
}

fn run_batch(testbed: &Testbed, batch: &Batch) -> Result<BatchResult> {
    let histories = batch.histories.iter().map(|plan| History::new(plan, testbed));
    let mut histories = histories.collect::<Result<Vec<_>>>()?;
    let mut denied = None;
    for (round, event) in batch.events.iter().enumerate() {
        testbed.apply(event, batch).with_context(|| format!("{event:?}"))?;
        denied = event.denied_ports().or(denied);
        in_parallel(&mut histories, |history| history.run_round(round, denied))?;
    }
    let records = histories.into_iter().map(History::into_records).collect();
    Ok(BatchResult { records, forwarded: testbed.forwarded()? })
}

/// Runs a batch on both clusters. Prints the histories that differ, and returns their number.
fn count_differences(seed: u64, size: usize) -> Result<usize> {
    let batch = Batch::generate(seed, size);
    // Start the clusters on this thread, because agents exit with the thread that started them.
    let testbeds = [Testbed::start("auto")?, Testbed::start("off")?];
    let runs = in_parallel(&testbeds, |testbed| run_batch(testbed, &batch))?;
    let (auto, off) = (&runs[0], &runs[1]);
    let mut differences = 0;
    for (plan, (auto, off)) in batch.histories.iter().zip(auto.records.iter().zip(&off.records)) {
        let Some(at) = auto.iter().zip(off).position(|(auto, off)| auto != off) else { continue };
        differences += 1;
        println!(
            "{:?}\n  auto: {:?}\n  off:  {:?}\n  after: {:?}",
            plan.setup,
            auto[at],
            off[at],
            &off[..at]
        );
    }
    let steps = || off.records.iter().flatten();
    let failed = steps().filter(|record| record.outcome.is_err()).count();
    println!(
        "WEFT_SEED={seed}: {differences} of {size} histories differ; {} steps, of which {failed} fail \
         without the fast path; slow path packets: {:?} with auto, {:?} with off\n  events: {:?}",
        steps().count(),
        auto.forwarded,
        off.forwarded,
        batch.events
    );
    if differences == 0 && size == HISTORIES_PER_BATCH {
        ensure!(failed * 4 < steps().count(), "too many steps fail for a meaningful comparison");
        let mut counts = auto.forwarded.iter().zip(&off.forwarded);
        ensure!(
            counts.all(|(auto, off)| auto * 10 < off * 9),
            "the fast path carried less than 10% of the packets of a node and IP family"
        );
    }
    Ok(differences)
}

#[test]
fn applications_see_the_same_with_and_without_the_fast_path() -> Result {
    let (_, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit)?;
    let total = env::number("WEFT_HISTORIES").unwrap_or(HISTORIES_PER_BATCH);
    let seeds = env::number("WEFT_SEED").unwrap_or(DEFAULT_SEED)..;
    let mut differences = 0;
    for (done, seed) in (0..total).step_by(HISTORIES_PER_BATCH).zip(seeds) {
        differences += count_differences(seed, HISTORIES_PER_BATCH.min(total - done))?;
    }
    ensure!(differences == 0, "{differences} of {total} histories differ");
    Ok(())
}
