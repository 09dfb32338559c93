//! Stores the engine's inputs on disk, so that an agent can start while the API server is down.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use weft_host::files;
use weft_host::rate_limit::write_cooldown;

use crate::plan::lan::LanView;
use crate::plan::routes::Passwords;
use crate::settings::ValidSpecs;
use crate::store::Objects;

/// The name of the file in `STATE_DIR`.
pub(crate) const FILE: &str = "load-balancer.json";
const FORMAT_VERSION: u32 = 1;
/// The shortest and longest time between two writes. In between, it grows with the file's size.
const MIN_WRITE_INTERVAL: Duration = Duration::from_secs(1);
const MAX_WRITE_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Snapshot {
    pub objects: Objects,
    pub valid_specs: ValidSpecs,
    pub passwords: Passwords,
    pub lan: LanView,
    #[serde(default)]
    pub probed_nodes: BTreeSet<String>,
}

#[derive(Serialize, Deserialize)]
struct Contents {
    version: u32,
    snapshot: Snapshot,
}

pub(crate) struct Cache {
    path: PathBuf,
    /// Whether the inputs have changed since the last write began.
    pub is_outdated: bool,
    /// The error of the latest write, if it failed.
    pub error: Option<String>,
    next_write: Instant,
    /// A slow disk must not delay a failover, so a thread writes the file. It returns the size.
    writer: Option<JoinHandle<std::io::Result<u64>>>,
}

impl Cache {
    pub(crate) fn new(state_dir: &Path) -> Self {
        Self {
            path: state_dir.join(FILE),
            is_outdated: false,
            error: None,
            next_write: Instant::now(),
            writer: None,
        }
    }

    /// Returns `None` if the file is missing, damaged or in another format.
    pub(crate) fn load(&self) -> Option<Snapshot> {
        let contents: Contents = files::read_json_or_none(
            &self.path,
            "load balancers are loaded from the API server instead",
        )?;
        (contents.version == FORMAT_VERSION).then_some(contents.snapshot)
    }

    pub(crate) fn is_write_due(&mut self) -> bool {
        if self.writer.as_ref().is_some_and(JoinHandle::is_finished) {
            self.finish_write();
        }
        self.is_outdated && self.writer.is_none() && Instant::now() >= self.next_write
    }

    pub(crate) fn begin_write(&mut self, snapshot: Snapshot) {
        self.finish_write();
        let (path, contents) = (self.path.clone(), Contents { version: FORMAT_VERSION, snapshot });
        let write =
            move || files::replace_json(&path, &contents).and_then(|()| Ok(path.metadata()?.len()));
        self.writer = std::thread::Builder::new().spawn(write).ok();
        self.is_outdated = self.writer.is_none();
    }

    /// Waits for the write in progress.
    pub(crate) fn finish_write(&mut self) {
        let Some(Ok(result)) = self.writer.take().map(JoinHandle::join) else { return };
        self.error = result
            .as_ref()
            .err()
            .map(|error| format!("cannot write {}: {error}", self.path.display()));
        self.is_outdated |= result.is_err();
        self.next_write = Instant::now()
            + write_cooldown(result.unwrap_or(0) as usize)
                .clamp(MIN_WRITE_INTERVAL, MAX_WRITE_INTERVAL);
    }
}
