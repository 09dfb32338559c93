//! Storage for the Raft log and vote.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, Mutex};

use openraft::storage::{LogFlushed, LogState, RaftLogStorage};
use openraft::{AnyError, EntryPayload, OptionalSend, RaftLogReader, StorageIOError};
use redb::{ReadableDatabase, ReadableTable};
use weft_proto::id::RaftId;

use super::{COMMITTED, Db, LOG, META, PURGED, VOTE};
use crate::consensus::error::StoreError;
use crate::consensus::types::{Entry, LogId, Seat, StorageError, TypeConfig, Vote};
use weft_host::lock;

/// Implements [`RaftLogStorage`] on the shared redb file.
#[derive(Clone)]
pub(crate) struct LogStore {
    db: Db,
    recent: Arc<Mutex<TailCache>>,
}

impl LogStore {
    /// Creates the log store for `db`. It must be the only writer of the log.
    pub(crate) fn new(db: Db) -> Self {
        Self { db, recent: Arc::default() }
    }
}

/// Cache of the last entries of the on-disk log. The engine reads every entry right after writing
/// it: once to apply it, and once for each voter that it is sent to.
#[derive(Default)]
struct TailCache(VecDeque<Entry>);

impl TailCache {
    /// Maximum number of cached Raft log entries. It matches the maximum size of a replication
    /// batch.
    const MAX_CACHED_ENTRIES: usize = 64;

    fn append(&mut self, entries: Vec<Entry>) {
        let next = self.0.back().map(|last| last.log_id.index + 1);
        if next != entries.first().map(|first| first.log_id.index) {
            self.0.clear();
        }
        self.0.extend(entries);
        self.0.drain(..self.0.len().saturating_sub(Self::MAX_CACHED_ENTRIES));
    }

    /// Returns the Raft log entries in an index range if all of them are cached.
    fn range(&self, from: Bound<u64>, to: Bound<u64>) -> Option<Vec<Entry>> {
        let (Bound::Included(from), Bound::Excluded(to)) = (from, to) else { return None };
        let (first, last) = (self.0.front()?.log_id.index, self.0.back()?.log_id.index);
        let cached = first <= from && from < to && to <= last + 1;
        let in_range = |entry: &&Entry| (from..to).contains(&entry.log_id.index);
        cached.then(|| self.0.iter().filter(in_range).cloned().collect())
    }
}

fn read_error(e: &StoreError) -> StorageError {
    StorageIOError::<RaftId>::read_logs(AnyError::error(e)).into()
}

fn write_error(e: &StoreError) -> StorageError {
    StorageIOError::<RaftId>::write_logs(AnyError::error(e)).into()
}

fn owned(bound: Bound<&u64>) -> Bound<u64> {
    bound.cloned()
}

impl Db {
    /// Returns this node's persisted Raft vote.
    pub(crate) fn vote(&self) -> Result<Option<Vote>, StoreError> {
        self.get_meta(VOTE)
    }

    /// Returns true if this node has neither voted nor stored a log entry under its current Raft
    /// ID, so that no other node relies on it.
    pub(crate) fn is_unused(&self) -> Result<bool, StoreError> {
        Ok(self.vote()?.is_none() && self.log_state()?.last_log_id.is_none())
    }

    /// Writes the initial membership as the first entry, if the log [is unused](Self::is_unused).
    ///
    /// openraft's `initialize` writes the same entry, but refuses once the node has voted. If the first
    /// candidate then died, no other node would know the voters, and none could start an election.
    pub(crate) fn initialize_log(&self, seats: BTreeMap<RaftId, Seat>) -> Result<(), StoreError> {
        if !self.is_unused()? {
            return Ok(());
        }
        let payload = EntryPayload::Membership(seats.into());
        self.log_append(&[Entry { log_id: LogId::default(), payload }])
    }

    /// Returns the log entries in an index range.
    pub(crate) fn log_range(
        &self,
        from: Bound<u64>,
        to: Bound<u64>,
    ) -> Result<Vec<Entry>, StoreError> {
        let step = || -> Result<Vec<Vec<u8>>, redb::Error> {
            let table = self.db.begin_read()?.open_table(LOG)?;
            let mut rows = Vec::new();
            for row in table.range((from, to))? {
                rows.push(row?.1.value().to_vec());
            }
            Ok(rows)
        };
        let rows = step().map_err(|e| self.record_failure("read the log", &e))?;
        rows.iter().map(|bytes| self.decode("log entry", bytes)).collect()
    }

    fn log_state(&self) -> Result<LogState<TypeConfig>, StoreError> {
        let purged: Option<LogId> = self.get_meta(PURGED)?;
        let step = || -> Result<Option<Vec<u8>>, redb::Error> {
            let table = self.db.begin_read()?.open_table(LOG)?;
            let last = table.last()?.map(|(_, bytes)| bytes.value().to_vec());
            Ok(last)
        };
        let last = step().map_err(|e| self.record_failure("read the log", &e))?;
        let last = match last {
            None => purged,
            Some(bytes) => Some(self.decode::<Entry>("log entry", &bytes)?.log_id),
        };
        Ok(LogState { last_purged_log_id: purged, last_log_id: last })
    }

    fn log_append(&self, entries: &[Entry]) -> Result<(), StoreError> {
        let rows = entries
            .iter()
            .map(|e| Ok((e.log_id.index, self.encode("log entry", e)?)))
            .collect::<Result<Vec<_>, StoreError>>()?;
        self.write("append to the log", |txn| {
            let mut table = txn.open_table(LOG)?;
            for (index, bytes) in &rows {
                table.insert(index, bytes.as_slice())?;
            }
            Ok(())
        })
    }

    fn log_purge(&self, upto: LogId) -> Result<(), StoreError> {
        let bytes = self.encode(PURGED, &upto)?;
        self.write("purge the log", |txn| {
            txn.open_table(META)?.insert(PURGED, bytes.as_slice())?;
            txn.open_table(LOG)?.retain_in(..=upto.index, |_, _| false)?;
            Ok(())
        })
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        let (from, to) = (owned(range.start_bound()), owned(range.end_bound()));
        let recent = lock(&self.recent).range(from, to);
        if let Some(entries) = recent {
            return Ok(entries);
        }
        self.db.run(move |db| db.log_range(from, to)).await.map_err(|e| read_error(&e))
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, StorageError> {
        self.db.run(Db::log_state).await.map_err(|e| read_error(&e))
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        let vote = *vote;
        self.db
            .run(move |db| db.put_meta(VOTE, &vote))
            .await
            .map_err(|e| StorageIOError::write_vote(AnyError::error(&e)).into())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        self.db
            .run(Db::vote)
            .await
            .map_err(|e| StorageIOError::read_vote(AnyError::error(&e)).into())
    }

    /// Records the Raft commit index, but defers the write to the next transaction, usually the one
    /// that saves these entries to the replica. Losing the commit index only means that entries are
    /// applied again.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        *self.db.committed() = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        let unwritten = *self.db.committed();
        if unwritten.is_some() {
            return Ok(unwritten);
        }
        let committed: Option<Option<LogId>> =
            self.db.run(|db| db.get_meta(COMMITTED)).await.map_err(|e| read_error(&e))?;
        Ok(committed.flatten())
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: LogFlushed<TypeConfig>,
    ) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        match self.db.run(move |db| db.log_append(&entries).map(|()| entries)).await {
            Ok(entries) => {
                lock(&self.recent).append(entries);
                callback.log_io_completed(Ok(()));
                Ok(())
            }
            Err(e) => {
                callback.log_io_completed(Err(std::io::Error::other(e.to_string())));
                Err(write_error(&e))
            }
        }
    }

    async fn truncate(&mut self, since: LogId) -> Result<(), StorageError> {
        lock(&self.recent).0.retain(|entry| entry.log_id.index < since.index);
        self.db
            .run(move |db| {
                db.write("truncate the log", |txn| {
                    txn.open_table(LOG)?.retain_in(since.index.., |_, _| false)?;
                    Ok(())
                })
            })
            .await
            .map_err(|e| write_error(&e))
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), StorageError> {
        lock(&self.recent).0.retain(|entry| entry.log_id.index > upto.index);
        self.db.run(move |db| db.log_purge(upto)).await.map_err(|e| write_error(&e))
    }
}
