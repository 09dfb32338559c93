//! Which node sits in which seat.
//!
//! Seats of later voters are their node ids. A founding seat is bound to the
//! first node heard in it, on disk; another node there is refused, because it
//! would have forgotten the votes and entries its predecessor acknowledged.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;
use weft_host::collections::CollectTree;
use weft_proto::id::{NodeId, RaftId};

use super::error::StoreError;
use super::store::Db;
use super::types::{Seat, seat_of_node};
use weft_host::lock;
use weft_mesh::net::MeshView;

/// Four heartbeats: who has answered none of them for so long may be gone.
const MOMENT: Duration = Duration::from_secs(2);

/// See the module.
pub(crate) struct Seats {
    db: Db,
    bound: Mutex<BTreeMap<RaftId, NodeId>>,
    /// Who last said to sit in a seat in which nobody was heard.
    said: Mutex<BTreeMap<RaftId, NodeId>>,
    answered: Mutex<BTreeMap<RaftId, Instant>>,
}

/// Somebody else sits there.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum SeatError {
    /// Two nodes, one seat.
    #[error("seat {} belongs to node {holder}, not to {claims}: a voter that lost its disk joins as a new node", seat.short())]
    Taken {
        /// The seat.
        seat: RaftId,
        /// Who was first heard in it.
        holder: NodeId,
        /// Who claims it.
        claims: NodeId,
    },
    /// The binding could not be saved.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl Seats {
    /// Loads the bindings.
    pub(crate) async fn load(db: Db) -> Result<Self, StoreError> {
        let bound = db.run(Db::bindings).await?.into_iter().collect_tree();
        let (bound, said) = (Mutex::new(bound), Mutex::default());
        Ok(Self { db, bound, said, answered: Mutex::default() })
    }

    /// Forgets all bindings in memory; the store has forgotten them.
    pub(crate) fn forget(&self) {
        lock(&self.bound).clear();
        lock(&self.said).clear();
    }

    /// Who was first heard in a seat.
    pub(crate) fn get(&self, seat: RaftId) -> Option<NodeId> {
        lock(&self.bound).get(&seat).copied()
    }

    /// True if this node was heard in a founding seat.
    pub(crate) fn knows(&self, node: NodeId) -> bool {
        lock(&self.bound).values().any(|bound| *bound == node)
    }

    /// Who sits in a seat of the membership, if it was ever heard.
    pub(crate) fn holder(&self, id: RaftId, seat: &Seat) -> Option<NodeId> {
        seat.node.or_else(|| self.get(id))
    }

    /// Whom to call for a seat: its holder, or who says that it is its own, or last said so. A
    /// voter that lacks the end of the log says nothing while nobody leads it; without its vote
    /// there may never be a leader again.
    pub(crate) fn resolve(&self, id: RaftId, seat: &Seat, view: &MeshView) -> Option<NodeId> {
        self.holder(id, seat).or_else(|| {
            let mut said = lock(&self.said);
            let mut members = view.members.iter();
            if let Some((node, _)) = members.find(|(_, m)| m.record.raft_id == Some(id)) {
                said.insert(id, *node);
            }
            let now = |node: &NodeId| view.members.get(node).and_then(|m| m.record.raft_id);
            said.get(&id).copied().filter(|node| now(node).is_none_or(|seat| seat == id))
        })
    }

    /// True if a seat has answered a moment ago. The mesh takes seconds to notice a death, and
    /// does not notice that a node came back without its disk.
    pub(crate) fn answers(&self, seat: RaftId) -> bool {
        let moment = MOMENT + self.db.writes().extra();
        let answered = lock(&self.answered);
        answered.get(&seat).is_some_and(|at| at.elapsed() < moment)
    }

    /// `node` was heard in `seat`: binds it, or refuses.
    pub(crate) async fn check_binding(&self, seat: RaftId, node: NodeId) -> Result<(), SeatError> {
        if seat != seat_of_node(node) {
            match self.get(seat) {
                Some(holder) if holder == node => {}
                Some(holder) => return Err(SeatError::Taken { seat, holder, claims: node }),
                None => self.bind(vec![(seat, node)]).await?,
            }
        }
        let moment = MOMENT + self.db.writes().extra();
        let mut answered = lock(&self.answered);
        // Seats come and go with the nodes that have them.
        answered.retain(|_, at| at.elapsed() < moment);
        answered.insert(seat, Instant::now());
        Ok(())
    }

    /// Binds on disk, then in memory.
    pub(crate) async fn bind(&self, pairs: Vec<(RaftId, NodeId)>) -> Result<(), StoreError> {
        let saved = pairs.clone();
        self.db.run(move |db| db.bind(&saved)).await?;
        lock(&self.bound).extend(pairs);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use weft_testkit::TempDir;

    #[tokio::test(start_paused = true)]
    async fn a_year_of_voters_leaves_nothing() {
        let dir = TempDir::new();
        let seats = Seats::load(Db::open(&dir, NodeId([255; 16])).unwrap()).await.unwrap();
        for day in 0..365_u128 {
            let node = NodeId(day.to_be_bytes());
            let seat = seat_of_node(node);
            seats.check_binding(seat, node).await.unwrap();
            assert!(seats.answers(seat) && lock(&seats.answered).len() == 1);
            tokio::time::advance(Duration::from_secs(24 * 3600)).await;
        }
        assert!(lock(&seats.bound).is_empty() && lock(&seats.said).is_empty());
    }
}
