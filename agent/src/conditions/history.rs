//! What is remembered of conditions beside what holds now: since when each does, and the fingerprint
//! of the cluster key for those who have to compare it.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use weft_proto::api::Condition;

use crate::status::{History, Kept};
use weft_host::machine::now_ms;
use weft_host::{files, lock};

/// File in RUN_DIR, which is gone after a reboot, as are most conditions.
const FILE: &str = "conditions.json";

/// See above.
pub(crate) struct Findings {
    history: Mutex<History>,
    file: PathBuf,
    /// The file has something of matters that held.
    kept: AtomicBool,
    prints: Arc<Mutex<Print>>,
}

/// Fingerprint of a key. It is slow to compute, on purpose.
#[derive(Default)]
struct Print {
    key: String,
    print: Option<String>,
}

impl Findings {
    /// With what an earlier life has left in `run_dir`.
    pub(crate) fn open(run_dir: &Path) -> Self {
        let file = run_dir.join(FILE);
        let kept: Option<Kept> = files::read_json_or_none(&file, "conditions begin anew");
        let known = kept.zip(boot());
        let history =
            known.map(|(kept, (boot, up))| History::recall(kept, Instant::now(), &boot, up));
        Self {
            history: Mutex::new(history.unwrap_or_default()),
            kept: AtomicBool::new(file.exists()),
            file,
            prints: Arc::default(),
        }
    }

    /// Writes into each condition when it began.
    pub(crate) fn date(&self, conditions: &mut [Condition]) {
        lock(&self.history).date(conditions, Instant::now(), now_ms());
    }

    /// Leaves for the next life what holds now. Without it, conditions only look younger.
    pub(crate) fn keep(&self) {
        let Some((boot, up)) = boot() else { return };
        let now = lock(&self.history).keep(Instant::now(), &boot, up);
        if !now.is_empty() || self.kept.load(Ordering::Relaxed) {
            self.kept.store(!now.is_empty(), Ordering::Relaxed);
            let _ = files::replace_json(&self.file, &now);
        }
    }

    /// That of this key, once it is computed.
    pub(crate) fn fingerprint(&self, key: &str) -> Option<String> {
        let mut known = lock(&self.prints);
        if known.key != key {
            *known = Print { key: key.to_owned(), print: None };
            let (key, prints) = (key.to_owned(), Arc::clone(&self.prints));
            tokio::task::spawn_blocking(move || {
                let print = weft_config::fingerprint(&key);
                let mut known = lock(&prints);
                if known.key == key {
                    known.print = Some(print);
                }
            });
        }
        known.print.clone()
    }
}

/// Which boot of the machine this is, and how long ago it was.
fn boot() -> Option<(String, Duration)> {
    let id = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let up = fs::read_to_string("/proc/uptime").ok()?;
    let seconds: f64 = up.split_whitespace().next()?.parse().ok()?;
    Some((id.trim().to_owned(), Duration::try_from_secs_f64(seconds).ok()?))
}

#[cfg(test)]
mod tests {
    use weft_proto::api::{Health, Reason};

    use super::*;
    use weft_testkit::TempDir;

    #[test]
    fn the_next_life_knows_when_a_condition_began() {
        let dir = TempDir::new();
        let dead = || [Condition::new(Health::Degraded, Reason::PeerDead, "n3", "").about(["n3"])];
        let first = Findings::open(&dir);
        first.keep();
        assert!(!dir.join(FILE).exists(), "a node that is well writes nothing");
        let begun = Instant::now() - Duration::from_secs(40);
        lock(&first.history).date(&mut dead(), begun, now_ms());
        first.keep();
        let since = |all: &Findings| {
            let mut found = dead();
            all.date(&mut found);
            found[0].since_s.unwrap()
        };
        // Kept in whole seconds.
        let age = since(&Findings::open(&dir));
        assert!((40..=60).contains(&age), "{age} s");
        fs::write(dir.join(FILE), "{").unwrap();
        assert_eq!(since(&Findings::open(&dir)), 0);
    }

    #[tokio::test]
    async fn a_fingerprint_is_computed_once() {
        let findings = Findings::open(&TempDir::new());
        assert_eq!(findings.fingerprint("a key"), None, "that takes a moment");
        let print = loop {
            match findings.fingerprint("a key") {
                Some(print) => break print,
                None => tokio::time::sleep(Duration::from_millis(5)).await,
            }
        };
        assert_eq!(print, weft_config::fingerprint("a key"));
        assert_eq!(findings.fingerprint("another"), None);
    }
}
