//! The engine, and what this node makes of what it says.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;
use weft_proto::id::RaftId;

use super::store::{Seated, WriteTimes};
use super::types::{Engine, Metrics, position};
use weft_host::lock;

/// A leader that no majority has answered for so long leads nobody; one that has not been
/// heard for so long does not lead us.
const LONELY: Duration = Duration::from_secs(3);
/// Entries that may wait for a majority. While there is none, whoever has no answer asks again every
/// few seconds, and nobody may come by for days: the disk would fill.
pub(super) const WAITING: u64 = 256;
/// Between two looks whether there is room for one more.
const LOOK: Duration = Duration::from_millis(150);

/// The engine and the seat it runs in.
pub(crate) struct Running {
    /// Seat and founding.
    pub seated: Seated,
    /// The engine.
    pub engine: Engine,
    /// When its leader was last heard.
    heard: Mutex<Instant>,
    /// Last entry of the log it was started with.
    inherited: Option<u64>,
    /// Its log has other entries than the ledger: see [`super::core::Core::compare_log`].
    log_diverged: AtomicBool,
    writes: Arc<WriteTimes>,
}

impl Running {
    /// An engine that was just started on a log with this last entry.
    pub(super) fn new(
        seated: Seated,
        engine: Engine,
        inherited: Option<u64>,
        writes: Arc<WriteTimes>,
    ) -> Self {
        let heard = Mutex::new(Instant::now());
        Self { seated, engine, heard, inherited, log_diverged: AtomicBool::new(false), writes }
    }

    /// See [`super::core::Core::compare_log`].
    pub(super) fn is_log_diverged(&self) -> bool {
        self.log_diverged.load(Ordering::Relaxed)
    }

    /// Notes it.
    pub(super) fn set_log_diverged(&self, log_diverged: bool) {
        self.log_diverged.store(log_diverged, Ordering::Relaxed);
    }

    /// A majority has answered this leader within `usual`, or what slow disks add to that.
    pub(super) fn is_followed(&self, metrics: &Metrics, usual: Duration) -> bool {
        let acked = metrics.millis_since_quorum_ack.map(Duration::from_millis);
        acked.is_some_and(|ago| ago < usual + self.writes.extra())
    }

    /// What the engine says of itself.
    pub(crate) fn metrics(&self) -> Metrics {
        self.engine.metrics().borrow().clone()
    }

    /// True if it takes itself for the leader.
    pub(crate) fn leads(&self) -> bool {
        let metrics = self.engine.metrics();
        let metrics = metrics.borrow();
        metrics.running_state.is_ok() && metrics.current_leader == Some(self.seated.raft_id)
    }

    /// True if its seat is among the voters, as far as is known here.
    pub(crate) fn has_vote(&self) -> bool {
        let metrics = self.engine.metrics();
        let metrics = metrics.borrow();
        metrics.membership_config.voter_ids().any(|id| id == self.seated.raft_id)
    }

    /// Notes that seat `from` was heard.
    pub(crate) fn note_heard(&self, from: RaftId) {
        if self.engine.metrics().borrow().current_leader == Some(from) {
            *lock(&self.heard) = Instant::now();
        }
    }

    /// True if a leader is known that can lead. The engine takes a leader for
    /// one until it hears of another, itself included: alone among lost voters,
    /// or a learner of a founding that is no more, it would go on for ever, and
    /// hear of nothing.
    pub(crate) fn is_led(&self) -> bool {
        let metrics = self.engine.metrics();
        let metrics = metrics.borrow();
        match metrics.current_leader {
            None => false,
            // While it writes, a leader says nothing.
            Some(leader) if leader != self.seated.raft_id => {
                lock(&self.heard).elapsed() < LONELY + self.writes.extra()
            }
            Some(_) => {
                metrics.membership_config.voter_ids().count() < 2
                    || self.is_followed(&metrics, LONELY)
            }
        }
    }

    /// False as long as its engine has not said what is in the log it was started with.
    pub(crate) fn knows_its_log(&self, metrics: &Metrics) -> bool {
        metrics.last_log_index >= self.inherited
    }

    /// True if this seat would vote for another leader now.
    pub(crate) fn wants_leader(&self) -> bool {
        self.metrics().running_state.is_ok() && !self.is_led()
    }

    /// Completes once this leader has applied all it found in its log: what was there at
    /// its start (a leader that is started again goes on in its term), and an entry of its
    /// own term, before which all others are.
    pub(crate) async fn is_up_to_date(&self, patience: Duration) -> bool {
        let inherited = self.inherited;
        let applied = move |metrics: &Metrics| {
            let last = metrics.last_applied.map(|id| (id.leader_id.term, Some(id.index)));
            last.is_some_and(|(term, index)| term == metrics.current_term && index >= inherited)
        };
        self.engine.wait(Some(patience)).metrics(applied, "an entry of this term").await.is_ok()
    }

    /// Completes once one more entry may be written: see [`WAITING`]. False if that takes too long.
    pub(crate) async fn has_room(&self, deadline: Instant) -> bool {
        loop {
            let metrics = self.metrics();
            let logged = metrics.last_log_index.map_or(0, |index| index + 1);
            let waiting = logged.saturating_sub(position(metrics.last_applied.as_ref()));
            if waiting < WAITING || self.is_led() {
                return true;
            }
            if Instant::now() >= deadline {
                return false;
            }
            tokio::time::sleep(LOOK).await;
        }
    }

    /// True if the membership, as known here, has this seat.
    pub(crate) fn is_member(&self) -> bool {
        let metrics = self.engine.metrics();
        let metrics = metrics.borrow();
        metrics.membership_config.membership().get_node(&self.seated.raft_id).is_some()
    }
}
