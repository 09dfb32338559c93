//! When the memory of an earlier life is needed, and when this life's is written.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use weft_proto::api::{Condition, Health, Reason};

use super::core::{Source, SourceState};
use super::{Feed, Shared, State, memory};
use weft_host::machine::{self, now_ms};
use weft_host::rate_limit::TokenBucket;
use weft_host::{files, lock};

/// File below `STATE_DIR`, readable by its owner alone.
pub const FILE: &str = "policy.json";

/// A server that is just busy, or restarts, has this time to tell.
const SOON: Duration = Duration::from_secs(2);
/// One that answers slowly has this.
const PATIENCE: Duration = Duration::from_secs(30);
/// Between two writes.
const PACE: Duration = Duration::from_secs(10);
/// What a write costs, and for each 100 KiB [`PACE`]: where something always changes, the disk is
/// not to be worn out by this. Some may be owed, so that a change now and then is soon written.
const PRICE: Duration = Duration::from_secs(60);
const BURST: u32 = 5;
/// What did not change, or does not matter much, is written again after this: it says when it was
/// true.
const REFRESH: Duration = Duration::from_secs(600);
/// After a write that failed.
const AGAIN: Duration = Duration::from_secs(30);

/// Is the memory needed? Pure.
///
/// A server that answers is waited for, with new pods closed: what it tells may
/// forbid more than what is remembered. One that fails, or says nothing at all,
/// is not.
pub(super) fn needed(sources: &[SourceState], since: Duration) -> bool {
    let waiting = || sources.iter().filter(|source| !source.complete);
    let failing = waiting().any(|source| source.trouble.is_some());
    let silent = sources.iter().all(|source| source.heard.is_none());
    since >= PATIENCE || since >= SOON && (failing || silent)
}

/// What is on the disk.
#[derive(Debug, Default)]
pub(super) struct Kept {
    /// Changes of the memory that are in the file, and when it was written.
    written: Option<(u64, Instant)>,
    /// The price of a write of its size, and what was spent.
    price: Duration,
    budget: TokenBucket,
    /// When writing failed last, and why.
    trouble: Option<(Instant, String)>,
}

impl Kept {
    /// The file should be written now, with the changes up to this one at least. Pure.
    fn due(&self, changes: u64, now: Instant) -> bool {
        let since = |then: Instant| now.saturating_duration_since(then);
        if self.trouble.as_ref().is_some_and(|(then, _)| since(*then) < AGAIN) {
            return false;
        }
        let paid = self.budget.wait(self.price, BURST, now).is_zero();
        self.written.is_none_or(|(had, then)| {
            paid && since(then) >= if had >= changes { REFRESH } else { PACE }
        })
    }

    fn outcome(&mut self, changes: u64, now: Instant, path: &Path, result: io::Result<usize>) {
        match result {
            Ok(bytes) => {
                (self.written, self.trouble) = (Some((changes, now)), None);
                self.price = PACE.mul_f64(bytes as f64 / 102_400.0).max(PRICE);
                self.budget.spend(self.price, now);
            }
            Err(error) => {
                let why = format!("{}: {error}", path.display());
                if self.trouble.is_none() {
                    tracing::warn!("what is known of policy cannot be kept in {why}");
                }
                self.trouble = Some((now, why));
            }
        }
    }

    pub(super) fn condition(&self) -> Option<Condition> {
        let (_, why) = self.trouble.as_ref()?;
        Some(Condition::new(
            Health::Degraded,
            Reason::PolicyNotKept,
            format!(
                "what is known of policy cannot be written to {why}; it is enforced all the same"
            ),
            "make room, or the directory writable: else an agent that starts while the API \
             server is away isolates new pods",
        ))
    }
}

impl Feed {
    /// Writes what is known to `path`, at a bounded pace, for ever. `cluster` tells
    /// of which cluster it is, once that is known.
    pub async fn keep(self, path: Arc<Path>, cluster: impl Fn() -> Option<String>) {
        loop {
            tokio::time::sleep(PACE / 10).await;
            if let Some(cluster) = cluster()
                && self.shared.state().is_due(false)
            {
                let (shared, path) = (Arc::clone(&self.shared), Arc::clone(&path));
                let write = move || {
                    let Shared { state, writing, .. } = &*shared;
                    write(state, writing, false, &path, &cluster);
                };
                // One that panics would be tried again, and has said why.
                let _ = machine::blocking(write).await;
            }
        }
    }

    /// Writes what is not written yet, before the agent ends.
    pub fn keep_now(&self, path: &Path, cluster: &str) {
        write(&self.shared.state, &self.shared.writing, true, path, cluster);
    }
}

impl State {
    /// The memory should be written now; `last`: whatever is not written.
    fn is_due(&self, last: bool) -> bool {
        let due = if last {
            self.kept.written.is_none_or(|(had, _)| had != self.memory.changes)
        } else {
            self.kept.due(self.memory.urgent, Instant::now())
        };
        // Only what is whole: parts would pass for all.
        due && self.core.synced()
    }

    fn job(&self, last: bool) -> Option<Job> {
        self.is_due(last).then(|| Job {
            changes: self.memory.changes,
            at_ms: now_ms(),
            objects: self.memory.snapshot(),
        })
    }
}

/// A snapshot.
pub(crate) struct Job {
    changes: u64,
    at_ms: u64,
    objects: Vec<(Source, Arc<str>)>,
}

/// Writes what is known, if that is due. When the agent ends there are two who write, with one
/// temporary file: they take turns, and what is known is looked at in one's turn, so that the
/// newest is written last.
fn write(state: &Mutex<State>, writing: &Mutex<()>, last: bool, path: &Path, cluster: &str) {
    let _turn = lock(writing);
    let Some(job) = lock(state).job(last) else { return };
    let content = memory::encode(&job.objects, cluster, job.at_ms);
    let result = files::replace(path, &content, files::PRIVATE).map(|()| content.len());
    if result.is_err() {
        // An older one would be believed, however long this lasts.
        let _ = std::fs::remove_file(path);
    }
    tracing::debug!(objects = job.objects.len(), bytes = content.len(), "policy kept");
    lock(state).kept.outcome(job.changes, Instant::now(), path, result);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::core::Op;
    use super::super::{Core, Known};
    use super::*;
    use weft_kube::watch::{Failure, Update};
    use weft_testkit::TempDir;

    fn source(complete: bool, failing: bool, heard: bool) -> SourceState {
        let now = Instant::now();
        SourceState {
            source: Source::Policies,
            complete,
            objects: 0,
            version: 0,
            trouble: failing.then(|| (now, Failure::Unavailable("refused".into()))),
            lost: false,
            heard: heard.then_some(now),
        }
    }

    #[test]
    fn a_server_that_answers_is_waited_for() {
        let needed = |sources: &[SourceState], s| needed(sources, Duration::from_secs(s));
        let (done, busy) = (source(true, false, true), source(false, false, true));
        let failing = source(false, true, false);
        assert!(!needed(&[done.clone(), busy.clone()], 29));
        assert!(needed(&[done.clone(), busy], 30));
        // One that restarts at the same moment is not given up at once.
        assert!(!needed(std::slice::from_ref(&failing), 1));
        assert!(needed(std::slice::from_ref(&failing), 2));
        assert!(needed(&[done.clone(), failing], 2));
        // Not even an error: the way to it swallows everything.
        assert!(needed(&[source(false, false, false)], 2));
        // What is complete may fail without harm to the rest.
        assert!(!needed(&[source(true, true, true), source(false, false, true)], 2));
    }

    #[test]
    fn writes_are_paced_and_a_full_disk_is_told_once() {
        let now = Instant::now();
        let after = |s| now + Duration::from_secs(s);
        let mut kept = Kept::default();
        assert!(kept.due(0, now));
        let path = Path::new("/x/policy.json");
        kept.outcome(1, now, path, Ok(4000));
        assert!(!kept.due(2, after(9)) && kept.due(2, after(10)));
        assert!(!kept.due(1, after(599)) && kept.due(1, after(600)));
        kept.outcome(2, after(10), path, Err(io::Error::from(io::ErrorKind::StorageFull)));
        assert!(!kept.due(2, after(39)) && kept.due(2, after(40)));
        let told = kept.condition().unwrap();
        assert!(
            told.reason == Reason::PolicyNotKept && told.message.contains("policy.json"),
            "{told:?}"
        );
        kept.outcome(2, after(40), path, Ok(4000));
        assert!(kept.condition().is_none());
    }

    #[test]
    fn a_day_of_changes_does_not_wear_out_the_disk() {
        let start = Instant::now();
        for size in [4000, 600 << 10, 8 << 20] {
            let (mut kept, mut written) = (Kept::default(), 0);
            for second in 0..86_400 {
                let now = start + Duration::from_secs(second);
                if kept.due(second, now) {
                    kept.outcome(second, now, Path::new("/x/policy.json"), Ok(size));
                    written += size;
                }
            }
            assert!(written < 1_000_000_000, "{written} bytes in files of {size}");
        }
    }

    #[test]
    fn without_policies_pods_that_come_and_go_are_seldom_written() {
        let start = Instant::now();
        let (mut memory, mut kept) = (memory::Memory::default(), Kept::default());
        let mut writes = |memory: &memory::Memory, seconds: std::ops::Range<u64>| {
            let mut writes = 0;
            for now in seconds.map(|second| start + Duration::from_secs(second)) {
                if kept.due(memory.urgent, now) {
                    kept.outcome(memory.changes, now, Path::new("/x/policy.json"), Ok(4000));
                    writes += 1;
                }
            }
            writes
        };
        let pod = serde_json::from_value(json!({"metadata": {"name": "x"}})).unwrap();
        let pod = Op::Put(Source::LocalPods, "a/x".into(), Known::pod(pod, "{}".into()));
        let mut a_day = 0;
        for second in 0..86_400 {
            memory.take(&pod);
            memory.take(&Op::Remove(Source::LocalPods, "a/x".into()));
            a_day += writes(&memory, second..second + 1);
        }
        assert!(a_day <= 150, "{a_day} writes");
        // A policy is written soon, what changes while it is there, and that it has gone.
        let policy = json!({"metadata": {"name": "p"}, "spec": {"podSelector": {}}});
        let policy = Known::policy(serde_json::from_value(policy).unwrap(), "{}".into());
        let changes = [
            Op::Put(Source::Policies, "a/p".into(), policy),
            pod,
            Op::Remove(Source::Policies, "a/p".into()),
        ];
        for (op, minute) in changes.iter().zip(1440..) {
            memory.take(op);
            assert_eq!(writes(&memory, minute * 60..minute * 60 + 60), 1, "{op:?}");
        }
    }

    #[test]
    fn two_who_write_do_not_lose_the_file() {
        let mut core = Core::new().0;
        for source in [Source::LocalPods, Source::Namespaces, Source::Policies] {
            for heard in [Update::Begin("7".into()), Update::End("7".into())] {
                core.handle_update(source, heard, Instant::now());
            }
        }
        core.handle_update(
            Source::ClusterPolicies,
            Update::Failed(Failure::Absent),
            Instant::now(),
        );
        let (memory, kept) = (memory::Memory::default(), Kept::default());
        let (state, writing) = (
            Mutex::new(State { core, memory, recalled: None, kept, unsupported: None }),
            Mutex::default(),
        );
        let dir = TempDir::new();
        let path = dir.join(FILE);
        std::thread::scope(|threads| {
            for _ in 0..2 {
                threads.spawn(|| {
                    for _ in 0..50 {
                        lock(&state).memory.changes += 1;
                        write(&state, &writing, true, &path, "c");
                        assert!(path.exists());
                    }
                });
            }
        });
        let state = lock(&state);
        assert_eq!(state.kept.written.map(|(changes, _)| changes), Some(100));
        assert!(state.kept.trouble.is_none() && memory::load(&path, "c").is_some());
    }
}
