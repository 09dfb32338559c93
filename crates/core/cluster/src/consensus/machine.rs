//! The Raft state machine: a separate copy of the ledger that is exactly at the engine's applied
//! position.
//!
//! Applied entries are passed on to the [`Replica`], which never moves back and may already be
//! ahead, because it also receives entries by gossip. At startup, the state machine is rebuilt from
//! the last snapshot and the committed log.

use std::io::Cursor;
use std::sync::Arc;

use openraft::storage::{RaftStateMachine, Snapshot};
use openraft::{AnyError, EntryPayload, OptionalSend, RaftSnapshotBuilder, StorageIOError};
use weft_ipam::ledger::Ledger;
use weft_proto::id::RaftId;
use weft_proto::ledger::Command;

use crate::consensus::error::StoreError;
use crate::consensus::replica::Replica;
use crate::consensus::store::Db;
use crate::consensus::types::{
    Applied, Entry, LogId, SnapshotMeta, StorageError, StoredMembership, TypeConfig, position,
};

/// Implements [`RaftStateMachine`] for the ledger.
pub(crate) struct Machine {
    db: Db,
    replica: Arc<Replica>,
    ledger: Ledger,
    applied: Option<LogId>,
    membership: StoredMembership,
}

impl Machine {
    /// Creates the Raft state machine from the last saved ledger snapshot, or with an empty ledger.
    pub(crate) async fn load(db: Db, replica: Arc<Replica>) -> Result<Self, StoreError> {
        let saved = db.run(Db::load_snapshot).await?;
        let (meta, ledger) = match saved {
            None => (SnapshotMeta::default(), Ledger::new()),
            Some((meta, data)) => {
                let ledger = Ledger::decode(&data)
                    .map_err(|e| db.damaged(format!("snapshot of the ledger: {e}")))?;
                (meta, ledger)
            }
        };
        if ledger.head().index != position(meta.last_log_id.as_ref()) {
            return Err(db.damaged("the snapshot is not at the position it claims"));
        }
        // The last run stopped between saving a snapshot and publishing it.
        if ledger.head().index > replica.head().index {
            replica
                .apply_snapshot(ledger.clone(), ledger.encode())
                .await
                .map_err(|e| db.damaged(format!("snapshot of the ledger: {e}")))?;
        }
        Ok(Self {
            db,
            replica,
            ledger,
            applied: meta.last_log_id,
            membership: meta.last_membership,
        })
    }
}

fn snapshot_error(e: impl std::fmt::Display) -> StorageError {
    StorageIOError::<RaftId>::write_snapshot(None, AnyError::error(e)).into()
}

/// Writes a snapshot to disk.
#[expect(clippy::result_large_err, reason = "openraft's traits require this error type")]
async fn persist_snapshot(db: &Db, meta: &SnapshotMeta, data: &[u8]) -> Result<(), StorageError> {
    let (meta, data) = (meta.clone(), data.to_vec());
    db.run(move |db| db.save_snapshot(&meta, &data)).await.map_err(snapshot_error)
}

/// Builds a snapshot of the ledger as it was when the builder was created.
pub(crate) struct Builder {
    db: Db,
    ledger: Ledger,
    applied: Option<LogId>,
    membership: StoredMembership,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    async fn build_snapshot(&mut self) -> Result<Snapshot<TypeConfig>, StorageError> {
        let data = self.ledger.encode();
        let at = position(self.applied.as_ref());
        let term = self.applied.as_ref().map_or(0, |id| id.leader_id.term);
        let meta = SnapshotMeta {
            last_log_id: self.applied,
            last_membership: self.membership.clone(),
            snapshot_id: format!("{term}-{at}"),
        };
        persist_snapshot(&self.db, &meta, &data).await?;
        Ok(Snapshot { meta, snapshot: Box::new(Cursor::new(data)) })
    }
}

impl RaftStateMachine<TypeConfig> for Machine {
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Applied>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let first = self.ledger.head().index + 1;
        let mut outcomes = Vec::with_capacity(entries.len());
        let mut commands: Vec<Option<Command>> = Vec::with_capacity(entries.len());
        for entry in entries {
            let fail = |why: String| -> StorageError {
                StorageIOError::<RaftId>::apply(entry.log_id, AnyError::error(why)).into()
            };
            let command = match entry.payload {
                EntryPayload::Blank => None,
                EntryPayload::Normal(proposal) => Some(proposal.0),
                EntryPayload::Membership(membership) => {
                    self.membership = StoredMembership::new(Some(entry.log_id), membership);
                    None
                }
            };
            let outcome = self
                .ledger
                .apply(position(Some(&entry.log_id)), command.as_ref())
                .map_err(|gap| fail(gap.to_string()))?;
            self.applied = Some(entry.log_id);
            outcomes.push(Applied(command.is_some().then_some(outcome)));
            commands.push(command);
        }
        self.replica
            .apply_entries(self.ledger.cluster(), first, commands)
            .await
            .map_err(|e| StorageIOError::<RaftId>::write_state_machine(AnyError::error(e)))?;
        Ok(outcomes)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder {
            db: self.db.clone(),
            ledger: self.ledger.clone(),
            applied: self.applied,
            membership: self.membership.clone(),
        }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Cursor<Vec<u8>>>, StorageError> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> Result<(), StorageError> {
        let data = snapshot.into_inner();
        let ledger = Ledger::decode(&data).map_err(snapshot_error)?;
        if ledger.head().index != position(meta.last_log_id.as_ref()) {
            return Err(snapshot_error("the snapshot is not at the position it claims"));
        }
        persist_snapshot(&self.db, meta, &data).await?;
        self.replica.apply_snapshot(ledger.clone(), data).await.map_err(snapshot_error)?;
        self.ledger = ledger;
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<TypeConfig>>, StorageError> {
        let saved = self
            .db
            .run(Db::load_snapshot)
            .await
            .map_err(|e| StorageIOError::<RaftId>::read_snapshot(None, AnyError::error(e)))?;
        Ok(saved.map(|(meta, data)| Snapshot { meta, snapshot: Box::new(Cursor::new(data)) }))
    }
}
