//! Differential test: seeded random connection histories must give applications the same results with
//! `FAST_PATH=off` as with `auto` and `first-packet`.
//!
//! A batch of histories runs concurrently on a fresh cluster of each kind. It alternates between rounds
//! of traffic and events that concern the whole cluster, such as an idle period or a new policy.
//! `WEFT_HISTORIES` sets the number of histories, and `WEFT_SEED` the seed of the first batch.

mod connection;
mod history;
mod plan;
mod testbed;

use anyhow::{Context, anyhow, ensure};
use weft_host::rlimit::raise_file_limit;
use weft_tests::{Result, env};

use self::history::{History, Record};
use self::plan::{Batch, HISTORIES_PER_BATCH, Suite};
use self::testbed::Testbed;

const DEFAULT_SEED: u64 = 1;

/// The results of a batch on one cluster.
struct BatchResult {
    /// The records of each history.
    records: Vec<Vec<Record>>,
    /// Packets on the slow path, for each node and IP family.
    forwarded: Vec<u64>,
    /// The number of connections without a conntrack entry after each renewal.
    untracked: Vec<usize>,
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

fn run_batch(testbed: &mut Testbed, batch: &Batch) -> Result<BatchResult> {
    let histories = batch.histories.iter().map(|plan| History::new(plan, testbed));
    let mut histories = histories.collect::<Result<Vec<_>>>()?;
    let (mut denied, mut untracked) = (None, Vec::new());
    for (round, event) in batch.events.iter().enumerate() {
        if batch.suite == Suite::FirstPacket && round > 0 {
            testbed.resume_after(&batch.events[round - 1])?;
            in_parallel(&mut histories, |history| history.renew(round, denied))?;
            untracked.push(
                histories
                    .iter()
                    .map(|it| it.is_untracked(testbed).map(usize::from))
                    .sum::<Result<_>>()?,
            );
        }
        testbed.apply(event, batch).with_context(|| format!("{event:?}"))?;
        denied = event.denied_ports().or(denied);
        in_parallel(&mut histories, |history| history.run_round(round, denied))?;
    }
    let records = histories.into_iter().map(History::into_records).collect();
    Ok(BatchResult { records, untracked, forwarded: testbed.forwarded()? })
}

/// Runs a batch on both clusters. Prints the histories that differ, and returns their number.
fn count_differences(suite: Suite, seed: u64, size: usize) -> Result<usize> {
    let batch = Batch::generate(suite, seed, size);
    // Start the clusters on this thread, because agents exit with the thread that started them.
    let mode = if suite == Suite::Auto { "auto" } else { "first-packet" };
    let mut testbeds = [Testbed::start(mode, &batch)?, Testbed::start("off", &batch)?];
    let runs = in_parallel(&mut testbeds, |testbed| run_batch(testbed, &batch))?;
    let (auto, off) = (&runs[0], &runs[1]);
    let mut differences = 0;
    for (plan, (auto, off)) in batch.histories.iter().zip(auto.records.iter().zip(&off.records)) {
        let Some(at) = auto.iter().zip(off).position(|(auto, off)| auto != off) else { continue };
        differences += 1;
        println!(
            "{:?}\n  {mode}: {:?}\n  off:  {:?}\n  after: {:?}",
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
         without the fast path; slow path packets: {:?} with {mode}, {:?} with off\n  events: {:?}",
        steps().count(),
        auto.forwarded,
        off.forwarded,
        batch.events
    );
    if differences == 0 && size == HISTORIES_PER_BATCH {
        ensure!(failed * 4 < steps().count(), "too many steps fail for a meaningful comparison");
        println!("  connections in weft's table before each event: {:?}", auto.untracked);
        ensure!(off.untracked.iter().all(|count| *count == 0), "{:?}", off.untracked);
        ensure!(
            auto.untracked.iter().sum::<usize>() * 10 >= auto.untracked.len() * size,
            "less than 10% of the connections were in weft's table"
        );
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
    run_suite(Suite::Auto)
}

#[test]
fn applications_see_the_same_from_the_first_packet() -> Result {
    run_suite(Suite::FirstPacket)
}

fn run_suite(suite: Suite) -> Result {
    raise_file_limit()?;
    let total = env::number("WEFT_HISTORIES").unwrap_or(HISTORIES_PER_BATCH);
    let seeds = env::number("WEFT_SEED").unwrap_or(DEFAULT_SEED)..;
    let mut differences = 0;
    for (done, seed) in (0..total).step_by(HISTORIES_PER_BATCH).zip(seeds) {
        differences += count_differences(suite, seed, HISTORIES_PER_BATCH.min(total - done))?;
    }
    ensure!(differences == 0, "{differences} of {total} histories differ");
    Ok(())
}
