//! Stores the compiled Services on disk, so that a node can boot while the API server is down.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use weft_host::rate_limit::write_cooldown;
use weft_host::{files, lock, machine};
use weft_kube::protected::Protected;
use weft_proto::api::{Condition, Health, Reason};

use crate::model::{CompiledService, Frontend, NodeSettings};
use crate::table::Table;

/// The name of the file in `STATE_DIR`.
pub(crate) const FILE: &str = "services.json";
const FORMAT_VERSION: u32 = 1;
/// The shortest and longest time between two writes. In between, it grows with the file's size.
const MIN_WRITE_INTERVAL: Duration = Duration::from_secs(1);
const MAX_WRITE_INTERVAL: Duration = Duration::from_secs(300);
const WRITE_RETRY_DELAY: Duration = Duration::from_secs(10);

#[derive(Serialize, Deserialize)]
struct Contents<Service> {
    version: u32,
    settings: NodeSettings,
    services: Vec<Service>,
    /// The Service that has each contested frontend.
    #[serde(default)]
    holders: Vec<(Frontend, String)>,
    /// The frontends that were left out of the rules, because they are protected.
    #[serde(default)]
    refused: BTreeSet<Frontend>,
}

/// Returns the stored table, and the frontends that the previous run refused. Returns `None` if the
/// file is missing, damaged or in another format.
pub(crate) fn load(
    state_dir: &Path,
    protected: Arc<Protected>,
) -> Option<(Table, BTreeSet<Frontend>)> {
    let consequence = "Services are loaded from the API server instead";
    let contents: Contents<CompiledService> =
        files::read_json_or_none(&state_dir.join(FILE), consequence)?;
    let contents = Some(contents).filter(|it| it.version == FORMAT_VERSION)?;
    let mut table = Table::new(protected);
    table.settings = contents.settings;
    table.restore(contents.services.into_iter().map(Arc::new).collect(), &contents.holders);
    Some((table, contents.refused))
}

/// Writes the table whenever its revision has changed.
pub(crate) struct CacheWriter {
    path: PathBuf,
    table: Arc<Mutex<Table>>,
    revision: watch::Receiver<u64>,
    /// The revision on disk, or `None` after [`Self::close`]. It is locked during a write.
    write_lock: Mutex<Option<u64>>,
    /// The error of the latest write, if it failed.
    error: Mutex<Option<io::Error>>,
}

impl CacheWriter {
    pub(crate) fn new(
        state_dir: &Path,
        table: Arc<Mutex<Table>>,
        revision: watch::Receiver<u64>,
    ) -> Self {
        Self {
            path: state_dir.join(FILE),
            table,
            revision,
            write_lock: Mutex::new(Some(0)),
            error: Mutex::default(),
        }
    }

    pub(crate) async fn run(self: Arc<Self>) {
        let mut revision = self.revision.clone();
        while revision.changed().await.is_ok() {
            let writer = self.clone();
            let pause = match machine::blocking(move || writer.flush()).await {
                Ok(Some(bytes)) => {
                    write_cooldown(bytes).clamp(MIN_WRITE_INTERVAL, MAX_WRITE_INTERVAL)
                }
                _ => {
                    revision.mark_changed();
                    WRITE_RETRY_DELAY
                }
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Writes any pending change. Returns the number of bytes written, or `None` on failure.
    pub(crate) fn flush(&self) -> Option<usize> {
        let mut written = lock(&self.write_lock);
        let revision = *self.revision.borrow();
        if written.is_none_or(|written| written == revision) {
            return Some(0);
        }
        let result = self.write().inspect(|_| *written = Some(revision));
        let bytes = result.as_ref().ok().copied();
        *lock(&self.error) = result.err();
        bytes
    }

    /// Returns a condition while the file is outdated because it cannot be written.
    pub(crate) fn condition(&self) -> Option<Condition> {
        let error = lock(&self.error).as_ref()?.to_string();
        Some(Condition::new(
            Health::Degraded,
            Reason::ServiceCacheUnwritable,
            format!("cannot write {}: {error}; Services still work", self.path.display()),
            "free disk space or make the directory writable; the node needs this file to boot \
             while the API server is down",
        ))
    }

    fn write(&self) -> io::Result<usize> {
        let table = lock(&self.table);
        let (settings, services) = table.snapshot();
        let (holders, refused) = (table.holders(), table.refused_frontends().collect());
        drop(table);
        let services: Vec<&CompiledService> = services.iter().map(Arc::as_ref).collect();
        let contents = Contents { version: FORMAT_VERSION, settings, services, holders, refused };
        files::replace_json(&self.path, &contents)?;
        Ok(std::fs::metadata(&self.path)?.len() as usize)
    }

    /// Waits for a write in progress, and prevents further ones.
    pub(crate) fn close(&self) {
        *lock(&self.write_lock) = None;
    }
}
