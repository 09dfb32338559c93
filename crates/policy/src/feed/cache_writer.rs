//! Decides when to fall back to the policy cache of the previous run, and when to write the cache
//! of this run.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use weft_proto::api::{Condition, Health, Reason};

use super::core::{Source, SourceState};
use super::{Feed, Shared, State, cache};
use weft_host::machine::{self, now_ms};
use weft_host::rate_limit::TokenBucket;
use weft_host::{files, lock};

/// Name of the policy cache file in `STATE_DIR`. Only its owner can read it.
pub const CACHE_FILE: &str = "policy.json";

/// How long to wait for an API server that fails or is silent before using the policy cache. The
/// server may just be busy or restarting.
const UNREACHABLE_SYNC_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for an API server that responds slowly before using the policy cache.
const SLOW_SYNC_TIMEOUT: Duration = Duration::from_secs(30);
const MIN_WRITE_INTERVAL: Duration = Duration::from_secs(10);
/// The minimum that a write of the policy cache takes from the token bucket that limits such
/// writes. A large file costs [`MIN_WRITE_INTERVAL`] per 100 KiB. This limits disk wear in a
/// cluster that changes constantly, while the burst lets occasional changes be written promptly.
const MIN_WRITE_COST: Duration = Duration::from_secs(60);
const WRITE_BURST: u32 = 5;
/// Interval at which the cache is rewritten without urgent changes, because it records when it was
/// current.
const CACHE_REFRESH_INTERVAL: Duration = Duration::from_secs(600);
const WRITE_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Returns true if the feed should fall back to the cache, `elapsed` after its start.
///
/// The feed waits longer for an API server that responds, with new pods isolated, because the live
/// policies may be stricter than the cached ones. It gives up early on a server that fails or is
/// silent.
pub(super) fn should_use_cache(sources: &[SourceState], elapsed: Duration) -> bool {
    let waiting = || sources.iter().filter(|source| !source.complete);
    let failing = waiting().any(|source| source.failure.is_some());
    let silent = sources.iter().all(|source| source.last_response.is_none());
    elapsed >= SLOW_SYNC_TIMEOUT || elapsed >= UNREACHABLE_SYNC_TIMEOUT && (failing || silent)
}

/// Tracks and rate-limits the writes of the cache file.
#[derive(Debug, Default)]
pub(super) struct CacheWriter {
    /// The cache's change count at the last write, and the time of that write.
    written: Option<(u64, Instant)>,
    /// The cost of writing a file of the current size, which is taken from `budget`.
    write_cost: Duration,
    budget: TokenBucket,
    /// The time and error of the last write, if it failed.
    failure: Option<(Instant, String)>,
}

impl CacheWriter {
    /// Returns true if the policy cache file should be written now. `changes` is the change count
    /// that the file should have reached.
    fn is_due(&self, changes: u64, now: Instant) -> bool {
        let since = |then: Instant| now.saturating_duration_since(then);
        if self.failure.as_ref().is_some_and(|(then, _)| since(*then) < WRITE_RETRY_DELAY) {
            return false;
        }
        let within_budget = self.budget.wait_time(self.write_cost, WRITE_BURST, now).is_zero();
        self.written.is_none_or(|(written_changes, then)| {
            within_budget
                && since(then)
                    >= if written_changes >= changes {
                        CACHE_REFRESH_INTERVAL
                    } else {
                        MIN_WRITE_INTERVAL
                    }
        })
    }

    fn record_write(&mut self, changes: u64, now: Instant, path: &Path, result: io::Result<usize>) {
        match result {
            Ok(bytes) => {
                (self.written, self.failure) = (Some((changes, now)), None);
                self.write_cost =
                    MIN_WRITE_INTERVAL.mul_f64(bytes as f64 / 102_400.0).max(MIN_WRITE_COST);
                self.budget.consume(self.write_cost, now);
            }
            Err(error) => {
                let why = format!("{}: {error}", path.display());
                if self.failure.is_none() {
                    tracing::warn!("cannot write the policy cache to {why}");
                }
                self.failure = Some((now, why));
            }
        }
    }

    pub(super) fn condition(&self) -> Option<Condition> {
        let (_, why) = self.failure.as_ref()?;
        Some(Condition::new(
            Health::Degraded,
            Reason::PolicyNotKept,
            format!("cannot write the policy cache to {why}; policy is still enforced"),
            "free disk space or make the directory writable; otherwise an agent that starts \
             while the API server is down isolates new pods",
        ))
    }
}

impl Feed {
    /// Writes the cache to `path` forever, subject to a rate limit. `cluster` returns the cluster's
    /// ID once it is known.
    pub async fn run_cache_writer(self, path: Arc<Path>, cluster: impl Fn() -> Option<String>) {
        loop {
            tokio::time::sleep(MIN_WRITE_INTERVAL / 10).await;
            if let Some(cluster) = cluster()
                && self.shared.state().is_write_due(false)
            {
                let (shared, path) = (Arc::clone(&self.shared), Arc::clone(&path));
                let write = move || {
                    let Shared { state, write_lock, .. } = &*shared;
                    write_cache(state, write_lock, false, &path, &cluster);
                };
                // A write that panics has already logged the cause and will be retried.
                let _ = machine::blocking(write).await;
            }
        }
    }

    /// Writes any unsaved changes. Called before the agent exits.
    pub fn flush_cache(&self, path: &Path, cluster: &str) {
        write_cache(&self.shared.state, &self.shared.write_lock, true, path, cluster);
    }
}

impl State {
    /// Returns true if the cache should be written now. With `at_shutdown`, any unsaved change is
    /// due.
    fn is_write_due(&self, at_shutdown: bool) -> bool {
        let due = if at_shutdown {
            self.cache_writer
                .written
                .is_none_or(|(written_changes, _)| written_changes != self.cache.changes)
        } else {
            self.cache_writer.is_due(self.cache.urgent_changes, Instant::now())
        };
        // Write only a fully synced state, because a partial one would be taken for complete.
        due && self.core.synced()
    }

    fn snapshot_if_due(&self, at_shutdown: bool) -> Option<Snapshot> {
        self.is_write_due(at_shutdown).then(|| Snapshot {
            changes: self.cache.changes,
            at_ms: now_ms(),
            objects: self.cache.snapshot(),
        })
    }
}

/// A copy of the cached API objects, to be written to the policy cache file.
pub(crate) struct Snapshot {
    changes: u64,
    at_ms: u64,
    objects: Vec<(Source, Arc<str>)>,
}

/// Writes the cache if a write is due. At shutdown, two writers may share one temporary file. They
/// are serialized, and each takes its snapshot under the lock, so that the newest state is written
/// last.
fn write_cache(
    state: &Mutex<State>,
    write_lock: &Mutex<()>,
    at_shutdown: bool,
    path: &Path,
    cluster: &str,
) {
    let _guard = lock(write_lock);
    let Some(snapshot) = lock(state).snapshot_if_due(at_shutdown) else { return };
    let content = cache::encode(&snapshot.objects, cluster, snapshot.at_ms);
    let result = files::replace(path, &content, files::PRIVATE_MODE).map(|()| content.len());
    if result.is_err() {
        // Remove the stale file, which would be trusted no matter how long writes keep failing.
        let _ = std::fs::remove_file(path);
    }
    tracing::debug!(
        objects = snapshot.objects.len(),
        bytes = content.len(),
        "policy cache write finished"
    );
    lock(state).cache_writer.record_write(snapshot.changes, Instant::now(), path, result);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::core::Op;
    use super::super::{Core, ParsedObject};
    use super::*;
    use weft_kube::watch::{Failure, Update};
    use weft_testkit::TempDir;

    fn source(complete: bool, failing: bool, responded: bool) -> SourceState {
        let now = Instant::now();
        SourceState {
            source: Source::Policies,
            complete,
            objects: 0,
            version: 0,
            failure: failing.then(|| (now, Failure::Unavailable("refused".into()))),
            lost: false,
            last_response: responded.then_some(now),
        }
    }

    #[test]
    fn cache_is_used_later_if_the_server_responds() {
        let needed = |sources: &[SourceState], s| should_use_cache(sources, Duration::from_secs(s));
        let (done, busy) = (source(true, false, true), source(false, false, true));
        let failing = source(false, true, false);
        assert!(!needed(&[done.clone(), busy.clone()], 29));
        assert!(needed(&[done.clone(), busy], 30));
        // A server that restarts together with the agent gets a short grace period.
        assert!(!needed(std::slice::from_ref(&failing), 1));
        assert!(needed(std::slice::from_ref(&failing), 2));
        assert!(needed(&[done.clone(), failing], 2));
        // Not even an error: the path to the server is a black hole.
        assert!(needed(&[source(false, false, false)], 2));
        // A failure of a source that is already complete does not matter.
        assert!(!needed(&[source(true, true, true), source(false, false, true)], 2));
    }

    #[test]
    fn writes_are_rate_limited_and_a_full_disk_is_reported() {
        let now = Instant::now();
        let after = |s| now + Duration::from_secs(s);
        let mut writer = CacheWriter::default();
        assert!(writer.is_due(0, now));
        let path = Path::new("/x/policy.json");
        writer.record_write(1, now, path, Ok(4000));
        assert!(!writer.is_due(2, after(9)) && writer.is_due(2, after(10)));
        assert!(!writer.is_due(1, after(599)) && writer.is_due(1, after(600)));
        writer.record_write(2, after(10), path, Err(io::Error::from(io::ErrorKind::StorageFull)));
        assert!(!writer.is_due(2, after(39)) && writer.is_due(2, after(40)));
        let condition = writer.condition().unwrap();
        assert!(
            condition.reason == Reason::PolicyNotKept && condition.message.contains("policy.json"),
            "{condition:?}"
        );
        writer.record_write(2, after(40), path, Ok(4000));
        assert!(writer.condition().is_none());
    }

    #[test]
    fn a_day_of_changes_does_not_wear_out_the_disk() {
        let start = Instant::now();
        for size in [4000, 600 << 10, 8 << 20] {
            let (mut writer, mut written) = (CacheWriter::default(), 0);
            for second in 0..86_400 {
                let now = start + Duration::from_secs(second);
                if writer.is_due(second, now) {
                    writer.record_write(second, now, Path::new("/x/policy.json"), Ok(size));
                    written += size;
                }
            }
            assert!(written < 1_000_000_000, "{written} bytes in files of {size}");
        }
    }

    #[test]
    fn pod_churn_without_policies_is_rarely_written() {
        let start = Instant::now();
        let (mut cache, mut writer) = (cache::ObjectCache::default(), CacheWriter::default());
        let mut writes = |cache: &cache::ObjectCache, seconds: std::ops::Range<u64>| {
            let mut writes = 0;
            for now in seconds.map(|second| start + Duration::from_secs(second)) {
                if writer.is_due(cache.urgent_changes, now) {
                    writer.record_write(cache.changes, now, Path::new("/x/policy.json"), Ok(4000));
                    writes += 1;
                }
            }
            writes
        };
        let pod = serde_json::from_value(json!({"metadata": {"name": "x"}})).unwrap();
        let pod = Op::Put(Source::LocalPods, "a/x".into(), ParsedObject::pod(pod, "{}".into()));
        let mut writes_per_day = 0;
        for second in 0..86_400 {
            cache.apply(&pod);
            cache.apply(&Op::Remove(Source::LocalPods, "a/x".into()));
            writes_per_day += writes(&cache, second..second + 1);
        }
        assert!(writes_per_day <= 150, "{writes_per_day} writes");
        // These are written promptly: a new policy, any change while it exists, and its deletion.
        let policy = json!({"metadata": {"name": "p"}, "spec": {"podSelector": {}}});
        let policy = ParsedObject::policy(serde_json::from_value(policy).unwrap(), "{}".into());
        let changes = [
            Op::Put(Source::Policies, "a/p".into(), policy),
            pod,
            Op::Remove(Source::Policies, "a/p".into()),
        ];
        for (op, minute) in changes.iter().zip(1440..) {
            cache.apply(op);
            assert_eq!(writes(&cache, minute * 60..minute * 60 + 60), 1, "{op:?}");
        }
    }

    #[test]
    fn concurrent_writers_do_not_lose_the_file() {
        let mut core = Core::new().0;
        for source in [Source::LocalPods, Source::Namespaces, Source::Policies] {
            for update in [Update::Begin("7".into()), Update::End("7".into())] {
                core.handle_update(source, update, Instant::now());
            }
        }
        core.handle_update(
            Source::ClusterPolicies,
            Update::Failed(Failure::Absent),
            Instant::now(),
        );
        let (cache, cache_writer) = (cache::ObjectCache::default(), CacheWriter::default());
        let (state, write_lock) = (
            Mutex::new(State { core, cache, cached_at_ms: None, cache_writer, unsupported: None }),
            Mutex::default(),
        );
        let dir = TempDir::new();
        let path = dir.join(CACHE_FILE);
        std::thread::scope(|threads| {
            for _ in 0..2 {
                threads.spawn(|| {
                    for _ in 0..50 {
                        lock(&state).cache.changes += 1;
                        write_cache(&state, &write_lock, true, &path, "c");
                        assert!(path.exists());
                    }
                });
            }
        });
        let state = lock(&state);
        assert_eq!(state.cache_writer.written.map(|(changes, _)| changes), Some(100));
        assert!(state.cache_writer.failure.is_none() && cache::load(&path, "c").is_some());
    }
}
