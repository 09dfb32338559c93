//! The on-disk state of consensus, in a single redb file.
//!
//! redb calls block, so every access goes through [`Db::run`], which keeps them off the async
//! worker. All commits are durable (fsync).

mod backend;
mod log;
mod snapshot;
#[cfg(test)]
mod tests;
mod write_time;

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use nix::libc;
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction};
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::Instant;
use weft_proto::id::{BootstrapId, NodeId, RaftId};
use weft_proto::ledger::Command;
use weft_proto::wire::v1::LedgerHead;

pub(crate) use log::LogStore;
pub use write_time::WriteTimes;

use weft_host::{fs, lock, panics};

use backend::{create_database, open_database};

use super::error::StoreError;
use super::types::{LogId, SnapshotMeta, Vote, decode, encode};

const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
const TAIL: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("tail");
const SEATS: TableDefinition<'_, &[u8; 16], &[u8; 16]> = TableDefinition::new("seats");

const OWNER: &str = "owner";
const RAFT_ID: &str = "raft-id";
const BOOTSTRAP_ID: &str = "founding";
const VOTE: &str = "vote";
const COMMITTED: &str = "committed";
const PURGED: &str = "purged";
const SNAPSHOT_META: &str = "snapshot-meta";
const SNAPSHOT_DATA: &str = "snapshot-data";
const REPLICA: &str = "replica";

/// Name of the consensus store's file in the state directory.
pub(crate) const FILE: &str = "consensus.redb";

/// Handle to the on-disk consensus store, cheap to clone.
#[derive(Clone)]
pub(crate) struct Db {
    db: Arc<Database>,
    path: Arc<PathBuf>,
    /// The Raft commit index, if it is not persisted yet. The next transaction writes it.
    committed: Arc<Mutex<Option<LogId>>>,
    /// The first failed access. redb rejects all further accesses after it.
    failed: Arc<OnceLock<StoreError>>,
    writes: Arc<WriteTimes>,
}

thread_local! {
    /// True if the access in progress on this thread has written something.
    static WROTE: Cell<bool> = const { Cell::new(false) };
}

/// The replica as it was last saved: a snapshot and the entries after it.
#[derive(Debug, Clone, Default)]
pub(crate) struct SavedReplica {
    /// Snapshot of the ledger, encoded by `weft-ipam`.
    pub snapshot: Option<Vec<u8>>,
    /// Positions and entries, in order. They may start before the snapshot.
    pub tail: Vec<(u64, Option<Command>)>,
}

/// This node's seat (its slot in the Raft membership), and the cluster bootstrap that the seat
/// belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SeatAssignment {
    /// The Raft ID of the seat.
    pub raft_id: RaftId,
    /// ID of the bootstrap.
    pub bootstrap_id: BootstrapId,
}

/// The contents of the consensus store after a quorum recovery.
pub(crate) struct Reset {
    /// The new seat and bootstrap ID.
    pub seated: SeatAssignment,
    /// Vote to start with.
    pub vote: Option<Vote>,
    /// Snapshot to start from.
    pub snapshot: Option<(SnapshotMeta, Vec<u8>)>,
}

impl Db {
    /// Opens the store in `state_dir`, creating it if necessary. Blocks the calling thread.
    pub(crate) fn open(state_dir: &Path, me: NodeId) -> Result<Self, StoreError> {
        let path = state_dir.join(FILE);
        match fs::exists(&path) {
            Ok(true) => {}
            Ok(false) => create(state_dir, &path, me)?,
            // A store may exist, and a new one in its place would lose the vote.
            Err(e) => return Err(StoreError::Io { what: "open", path, why: e.to_string() }),
        }
        // A corrupt file must produce a `StoreError`, even where redb panics on an assertion.
        let opened = panics::catch_panic(|| open_database(&path).map_err(redb::Error::from));
        let db = match opened {
            Some(Ok(db)) => db,
            Some(Err(e)) => return Err(classify_open_error(path, &e)),
            None => {
                return Err(StoreError::Damaged { path, why: "unreadable structure".to_owned() });
            }
        };
        let db = Self {
            db: Arc::new(db),
            path: Arc::new(path),
            committed: Arc::default(),
            failed: Arc::default(),
            writes: Arc::default(),
        };
        let stored: Option<NodeId> = db.get_meta(OWNER)?;
        match stored {
            Some(stored) if stored == me => Ok(db),
            Some(stored) => Err(StoreError::OtherNode {
                path: (*db.path).clone(),
                stored: stored.to_string(),
                me: me.to_string(),
            }),
            None => Err(db.damaged("no owner is recorded")),
        }
    }

    /// Runs the blocking database operation `access` on the blocking thread pool.
    pub(crate) async fn run<T, F>(&self, access: F) -> Result<T, StoreError>
    where
        T: Send + 'static,
        F: FnOnce(&Self) -> Result<T, StoreError> + Send + 'static,
    {
        let (db, start) = (self.clone(), Instant::now());
        let access = move || {
            WROTE.set(false);
            (access(&db), WROTE.take())
        };
        match weft_host::machine::blocking(access).await {
            Ok((result, wrote)) => {
                if wrote {
                    self.writes.record(start.elapsed());
                }
                result
            }
            Err(e) => Err(self.record_failure("access", &e)),
        }
    }

    /// Returns the recent write latencies.
    pub(crate) fn writes(&self) -> &Arc<WriteTimes> {
        &self.writes
    }

    fn io(&self, what: &'static str, why: &dyn std::fmt::Display) -> StoreError {
        StoreError::Io { what, path: (*self.path).clone(), why: why.to_string() }
    }

    /// Returns the error that made the store unusable, if any. The store must then be reopened.
    pub(crate) fn failed(&self) -> Option<&StoreError> {
        self.failed.get()
    }

    /// Records and returns the error of an access that failed in redb.
    fn record_failure(&self, what: &'static str, why: &dyn std::fmt::Display) -> StoreError {
        let error = self.io(what, why);
        // Keep the first error, which has the cause. Later ones only report a previous failure.
        let _known = self.failed.set(error.clone());
        error
    }

    pub(super) fn damaged(&self, why: impl Into<String>) -> StoreError {
        StoreError::Damaged { path: (*self.path).clone(), why: why.into() }
    }

    fn decode<T: DeserializeOwned>(&self, what: &str, bytes: &[u8]) -> Result<T, StoreError> {
        decode(bytes).map_err(|e| self.damaged(format!("{what}: {e}")))
    }

    fn encode<T: Serialize>(&self, what: &'static str, value: &T) -> Result<Vec<u8>, StoreError> {
        encode(value).map_err(|e| self.io(what, &e))
    }

    fn write<T>(
        &self,
        what: &'static str,
        change: impl FnOnce(&WriteTransaction) -> Result<T, redb::Error>,
    ) -> Result<T, StoreError> {
        let step = || -> Result<T, redb::Error> {
            let mut txn = self.db.begin_write()?;
            // With one-phase commits, redb treats a latest commit that fails verification as torn
            // and falls back to the previous one. A corrupt byte could then undo a vote.
            txn.set_two_phase_commit(true);
            // Write the commit index first, so that a change that clears the log also removes it.
            let committed = self.committed().take();
            if let Some(committed) = committed {
                let bytes = encode(&Some(committed)).map_err(std::io::Error::other)?;
                txn.open_table(META)?.insert(COMMITTED, bytes.as_slice())?;
            }
            let out = change(&txn)?;
            txn.commit()?;
            WROTE.set(true);
            Ok(out)
        };
        step().map_err(|e| self.record_failure(what, &e))
    }

    fn committed(&self) -> MutexGuard<'_, Option<LogId>> {
        lock(&self.committed)
    }

    fn get_bytes(&self, key: &'static str) -> Result<Option<Vec<u8>>, StoreError> {
        let step = || -> Result<Option<Vec<u8>>, redb::Error> {
            let table = self.db.begin_read()?.open_table(META)?;
            Ok(table.get(key)?.map(|v| v.value().to_vec()))
        };
        step().map_err(|e| self.record_failure(key, &e))
    }

    fn get_meta<T: DeserializeOwned>(&self, key: &'static str) -> Result<Option<T>, StoreError> {
        self.get_bytes(key)?.map(|bytes| self.decode(key, &bytes)).transpose()
    }

    fn put_meta<T: Serialize>(&self, key: &'static str, value: &T) -> Result<(), StoreError> {
        let bytes = self.encode(key, value)?;
        self.write(key, |txn| {
            txn.open_table(META)?.insert(key, bytes.as_slice())?;
            Ok(())
        })
    }

    /// Returns this node's persisted seat (its slot in the Raft membership), if it has one.
    pub(crate) fn stored_seat(&self) -> Result<Option<SeatAssignment>, StoreError> {
        let raft_id: Option<RaftId> = self.get_meta(RAFT_ID)?;
        let bootstrap_id: Option<BootstrapId> = self.get_meta(BOOTSTRAP_ID)?;
        match (raft_id, bootstrap_id) {
            (Some(raft_id), Some(bootstrap_id)) => {
                Ok(Some(SeatAssignment { raft_id, bootstrap_id }))
            }
            (None, None) => Ok(None),
            _ => Err(self.damaged("a seat is stored without its bootstrap ID")),
        }
    }

    /// Persists this node's seat (its slot in the Raft membership).
    pub(crate) fn take_seat(&self, seated: SeatAssignment) -> Result<(), StoreError> {
        let raft_id = self.encode(RAFT_ID, &seated.raft_id)?;
        let bootstrap_id = self.encode(BOOTSTRAP_ID, &seated.bootstrap_id)?;
        self.write("take a seat", |txn| {
            let mut meta = txn.open_table(META)?;
            meta.insert(RAFT_ID, raft_id.as_slice())?;
            meta.insert(BOOTSTRAP_ID, bootstrap_id.as_slice())?;
            Ok(())
        })
    }

    /// Deletes this node's persisted seat (its slot in the Raft membership). Only allowed if it [is
    /// unused](Self::is_unused).
    pub(crate) fn release_seat(&self) -> Result<(), StoreError> {
        self.write("release a seat", |txn| {
            let mut meta = txn.open_table(META)?;
            meta.remove(RAFT_ID)?;
            meta.remove(BOOTSTRAP_ID)?;
            Ok(())
        })
    }

    /// Resets the consensus store to a new seat (a slot in the Raft membership) with an empty log.
    pub(crate) fn reset(&self, reset: &Reset) -> Result<(), StoreError> {
        let raft_id = self.encode(RAFT_ID, &reset.seated.raft_id)?;
        let bootstrap_id = self.encode(BOOTSTRAP_ID, &reset.seated.bootstrap_id)?;
        let vote = reset.vote.map(|vote| self.encode(VOTE, &vote)).transpose()?;
        let snapshot = match &reset.snapshot {
            None => None,
            Some((meta, data)) => Some((self.encode(SNAPSHOT_META, meta)?, data)),
        };
        self.write("reset after recovery", |txn| {
            txn.open_table(LOG)?.retain(|_, _| false)?;
            txn.open_table(SEATS)?.retain(|_, _| false)?;
            let mut meta = txn.open_table(META)?;
            for key in [VOTE, COMMITTED, PURGED, SNAPSHOT_META, SNAPSHOT_DATA] {
                meta.remove(key)?;
            }
            meta.insert(RAFT_ID, raft_id.as_slice())?;
            meta.insert(BOOTSTRAP_ID, bootstrap_id.as_slice())?;
            if let Some(vote) = &vote {
                meta.insert(VOTE, vote.as_slice())?;
            }
            if let Some((snapshot_meta, data)) = &snapshot {
                meta.insert(SNAPSHOT_META, snapshot_meta.as_slice())?;
                meta.insert(SNAPSHOT_DATA, data.as_slice())?;
            }
            Ok(())
        })
    }

    /// Returns the node that each bootstrap seat (initial Raft voter slot) is bound to.
    pub(crate) fn bindings(&self) -> Result<Vec<(RaftId, NodeId)>, StoreError> {
        let step = || -> Result<Vec<(RaftId, NodeId)>, redb::Error> {
            let table = self.db.begin_read()?.open_table(SEATS)?;
            let mut out = Vec::new();
            for row in table.iter()? {
                let (seat, node) = row?;
                out.push((RaftId(*seat.value()), NodeId(*node.value())));
            }
            Ok(out)
        };
        step().map_err(|e| self.record_failure("read seats", &e))
    }

    /// Persists the bindings of seats (Raft IDs) to nodes.
    pub(crate) fn bind(&self, pairs: &[(RaftId, NodeId)]) -> Result<(), StoreError> {
        self.write("bind a seat", |txn| {
            let mut seats = txn.open_table(SEATS)?;
            for (seat, node) in pairs {
                seats.insert(&seat.0, &node.0)?;
            }
            Ok(())
        })
    }

    /// Saves ledger entries that the replica is about to publish, and drops those up to `prune_to`.
    /// On a voter this is the second write of an entry, after the Raft log. An entry is known to be
    /// committed only once a majority has it, and a node that restarts without a quorum must still
    /// know that for every entry that it has acted on. Writing only the position would need an
    /// fsync too.
    pub(crate) fn save_tail(
        &self,
        first: u64,
        entries: &[Option<Command>],
        prune_to: u64,
        snapshot: Option<&[u8]>,
    ) -> Result<(), StoreError> {
        let rows: Vec<Vec<u8>> =
            entries.iter().map(|e| self.encode("entry", e)).collect::<Result<_, _>>()?;
        self.write("save the ledger", |txn| {
            let mut tail = txn.open_table(TAIL)?;
            for (at, row) in (first..).zip(&rows) {
                tail.insert(at, row.as_slice())?;
            }
            tail.retain_in(..=prune_to, |_, _| false)?;
            if let Some(snapshot) = snapshot {
                txn.open_table(META)?.insert(REPLICA, snapshot)?;
            }
            Ok(())
        })
    }

    /// Replaces the saved replica with a snapshot.
    pub(crate) fn save_replica(&self, snapshot: &[u8]) -> Result<(), StoreError> {
        self.write("save the ledger", |txn| {
            txn.open_table(TAIL)?.retain(|_, _| false)?;
            txn.open_table(META)?.insert(REPLICA, snapshot)?;
            Ok(())
        })
    }

    /// Loads the local ledger replica from disk: a snapshot and the entries after it.
    pub(crate) fn load_replica(&self) -> Result<SavedReplica, StoreError> {
        let snapshot = self.get_bytes(REPLICA)?;
        let step = || -> Result<Vec<(u64, Vec<u8>)>, redb::Error> {
            let table = self.db.begin_read()?.open_table(TAIL)?;
            let mut out = Vec::new();
            for row in table.iter()? {
                let (at, bytes) = row?;
                out.push((at.value(), bytes.value().to_vec()));
            }
            Ok(out)
        };
        let rows = step().map_err(|e| self.record_failure("read the ledger", &e))?;
        let tail = rows
            .into_iter()
            .map(|(at, bytes)| Ok((at, self.decode("ledger entry", &bytes)?)))
            .collect::<Result<_, StoreError>>()?;
        Ok(SavedReplica { snapshot, tail })
    }

    /// Builds the error for a saved ledger that is inconsistent.
    pub(crate) fn corrupt_replica(
        &self,
        head: LedgerHead,
        why: impl std::fmt::Display,
    ) -> StoreError {
        self.damaged(format!("ledger at position {}: {why}", head.index))
    }
}

/// Error codes that indicate a problem with the disk or this process, not a corrupt file.
const ENVIRONMENT_ERRNOS: [i32; 9] = [
    libc::EACCES,
    libc::EDQUOT,
    libc::EIO,
    libc::EMFILE,
    libc::ENFILE,
    libc::ENOMEM,
    libc::ENOSPC,
    libc::EROFS,
    libc::ESTALE,
];

/// Classifies an error from opening the store. A full disk must not count as corruption, because
/// the advice for corruption is to discard the node's state.
fn classify_open_error(path: PathBuf, error: &redb::Error) -> StoreError {
    let why = error.to_string();
    match error {
        redb::Error::DatabaseAlreadyOpen => StoreError::InUse(path),
        redb::Error::Io(e)
            if e.raw_os_error().is_some_and(|errno| ENVIRONMENT_ERRNOS.contains(&errno)) =>
        {
            StoreError::Io { what: "open", path, why }
        }
        _ => StoreError::Damaged { path, why },
    }
}

/// Creates the store under a temporary name and then renames it. A file with the final name was
/// therefore once complete, so an empty one is corrupt.
fn create(state_dir: &Path, path: &Path, me: NodeId) -> Result<(), StoreError> {
    let fail =
        |what: &'static str, why: String| StoreError::Io { what, path: path.to_owned(), why };
    let fresh = state_dir.join(format!("{FILE}.new"));
    match fs::remove_file(&fresh) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
            return Err(fail("create", e.to_string()));
        }
        _ => {}
    }
    let owner = encode(&me).map_err(|e| fail("create", e.to_string()))?;
    let step = || -> Result<(), redb::Error> {
        let db = create_database(&fresh)?;
        weft_host::files::make_private(&fresh)?;
        let mut txn = db.begin_write()?;
        txn.set_two_phase_commit(true);
        txn.open_table(META)?.insert(OWNER, owner.as_slice())?;
        txn.open_table(LOG)?;
        txn.open_table(TAIL)?;
        txn.open_table(SEATS)?;
        txn.commit()?;
        Ok(())
    };
    step().map_err(|e| fail("create", e.to_string()))?;
    fs::rename(&fresh, path).map_err(|e| fail("create", e.to_string()))?;
    fs::File::open(state_dir)
        .and_then(|dir| dir.sync_all())
        .map_err(|e| fail("create", e.to_string()))
}
