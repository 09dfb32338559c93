//! State that the tasks of consensus share.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use ipnet::IpNet;
use openraft::storage::RaftLogStorage;
use openraft::{Config, SnapshotPolicy};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use weft_proto::id::{NodeId, RaftId, RequestId};
use weft_proto::wire::v1::LedgerHead;

use super::error::{ConsensusError, StoreError};
use super::founding::{Founding, Plan};
use super::network::Network;
use super::obstacles::Obstacle;
use super::propose::Unanswered;
use super::replica::Replica;
pub(crate) use super::running::Running;
use super::seats::Seats;
use super::store::{Db, LogStore, Machine, Seated};
use super::types::{Engine, position};
use super::voters::{Situation, Stay};
use crate::consensus::ledger_clock::LedgerClock;
use weft_host::lock;
use weft_host::rate_limit::LogSampler;
use weft_mesh::net::{Liveness, MeshView, PeerNet};

/// What consensus needs to know at start.
#[derive(Debug, Clone)]
pub struct ConsensusConfig {
    /// Where `consensus.redb` lives. It must share its fate with the node's key.
    pub state_dir: std::path::PathBuf,
    /// This node.
    pub me: NodeId,
    /// Node name.
    pub name: String,
    /// `IPALLOC_RANGE`.
    pub ranges: Vec<IpNet>,
    /// This life of the agent: Unix milliseconds at start.
    pub session: u64,
    /// How this node takes part in the founding.
    pub founding: Founding,
    /// How long blocks of an evicted node rest (used by the founder).
    pub quarantine: Duration,
    /// After this a dead voter is replaced, if another node can take over.
    pub voter_dead_after: Duration,
    /// A node that has others in its ledger is silent at first
    /// ([`super::ConsensusHandle::set_silent`]).
    pub ask_first: bool,
}

type HeadHook = Box<dyn Fn(LedgerHead) + Send + Sync>;

/// How this node gets into a cluster.
pub(crate) struct FoundingProgress {
    pub(crate) plan: Plan,
    /// It had a seat when this life began.
    pub(crate) had_seat: bool,
    pub(crate) founded_without_us: AtomicBool,
    pub(crate) founding_waits: Mutex<Option<Obstacle>>,
    pub(crate) join_waits: Mutex<Option<Obstacle>>,
}

/// The engine, and who sits where.
pub(crate) struct Voting {
    pub(crate) seats: Arc<Seats>,
    pub(crate) engine: watch::Sender<Option<Arc<Running>>>,
    pub(crate) starting: tokio::sync::Mutex<()>,
    /// Another machine may sit in this node's seat: see [`super::ConsensusHandle::set_silent`].
    pub(crate) silent: Arc<AtomicBool>,
}

/// Who should vote.
#[derive(Default)]
pub(crate) struct ElectorateView {
    pub(crate) gone_since: Mutex<BTreeMap<NodeId, Instant>>,
    pub(crate) leaving: Mutex<Arc<BTreeSet<NodeId>>>,
    pub(crate) stays: Mutex<Arc<BTreeMap<NodeId, Stay>>>,
    /// What this leader saw when it last looked at the voters.
    pub(crate) situation: Mutex<Option<Situation>>,
    /// What the rest of the agent knows to help where the voters decide nothing.
    pub(crate) advice: Mutex<Option<String>>,
}

/// The replica of the ledger, and how it keeps up.
pub(crate) struct Following {
    pub(crate) replica: Arc<Replica>,
    pub(crate) heads: mpsc::Sender<(NodeId, LedgerHead)>,
    pub(crate) head_hook: Mutex<Option<HeadHook>>,
    /// How far others have said that the ledger is, since this life began or was let in again.
    pub(crate) told: Mutex<Option<u64>>,
    pub(crate) last_answer: Mutex<Option<NodeId>>,
}

/// What this node asks the log for.
pub(crate) struct Proposals {
    pub(crate) next_request: AtomicU64,
    pub(crate) pace: Mutex<LedgerClock>,
    pub(crate) unanswered: Mutex<Unanswered>,
    /// What the log has said of members that propose in the name of others.
    pub(crate) told_strange: Mutex<LogSampler>,
}

/// See the module.
pub(crate) struct Core {
    pub(super) config: ConsensusConfig,
    pub(super) net: Arc<dyn PeerNet>,
    pub(super) db: Db,
    pub(super) stop: watch::Sender<bool>,
    started: Instant,
    pub(crate) founding: FoundingProgress,
    pub(crate) voting: Voting,
    pub(crate) electorate: ElectorateView,
    pub(crate) following: Following,
    pub(crate) proposals: Proposals,
}

/// Opens the store, or makes it.
pub(super) async fn open(state_dir: &Path, me: NodeId) -> Result<Db, ConsensusError> {
    let dir = state_dir.to_owned();
    let opened = weft_host::machine::blocking(move || Db::open(&dir, me)).await;
    Ok(opened.map_err(|e| ConsensusError::Engine(e.to_string()))??)
}

impl Core {
    /// Opens the store and loads what is there.
    pub(crate) async fn load(
        mut config: ConsensusConfig,
        net: Arc<dyn PeerNet>,
        heads: mpsc::Sender<(NodeId, LedgerHead)>,
    ) -> Result<Self, ConsensusError> {
        let plan = config.founding.plan(config.me, &config.name)?;
        let db = open(&config.state_dir, config.me).await?;
        let replica = Arc::new(Replica::load(db.clone()).await?);
        // An earlier life may have had a clock that ran ahead, and its number may be lost: every
        // request of a lower one would be refused as stale.
        let before = replica.ledger().session_of(config.me).unwrap_or(0);
        config.session = config.session.max(before.saturating_add(1));
        let others = replica.ledger().members().any(|(node, _)| node != config.me);
        let silent = Arc::new(AtomicBool::new(config.ask_first && others));
        let seats = Arc::new(Seats::load(db.clone()).await?);
        let had_seat = db.run(Db::seated).await?.is_some();
        Ok(Self {
            config,
            net,
            db,
            stop: watch::Sender::new(false),
            started: Instant::now(),
            founding: FoundingProgress {
                plan,
                had_seat,
                founded_without_us: AtomicBool::new(false),
                founding_waits: Mutex::new(None),
                join_waits: Mutex::new(None),
            },
            voting: Voting {
                seats,
                engine: watch::Sender::new(None),
                starting: tokio::sync::Mutex::new(()),
                silent,
            },
            electorate: ElectorateView::default(),
            following: Following {
                replica,
                heads,
                head_hook: Mutex::new(None),
                told: Mutex::default(),
                last_answer: Mutex::new(None),
            },
            proposals: Proposals {
                next_request: AtomicU64::new(1),
                pace: Mutex::default(),
                unanswered: Mutex::default(),
                told_strange: Mutex::default(),
            },
        })
    }

    /// The engine, where this node has a seat.
    pub(crate) fn running(&self) -> Option<Arc<Running>> {
        self.voting.engine.borrow().clone()
    }

    /// Starts the engine in a seat, once; the seat is on disk before.
    pub(crate) async fn start_engine(
        &self,
        seated: Seated,
    ) -> Result<Arc<Running>, ConsensusError> {
        let _one = self.voting.starting.lock().await;
        if let Some(running) = self.running() {
            return Ok(running);
        }
        if *self.stop.borrow() {
            return Err(ConsensusError::Engine("the agent is shutting down".to_owned()));
        }
        match self.db.run(Db::seated).await? {
            None => self.db.run(move |db| db.take_seat(seated)).await?,
            Some(stored) if stored == seated => {}
            Some(stored) => {
                return Err(ConsensusError::Engine(format!(
                    "this node already has seat {}",
                    stored.raft_id
                )));
            }
        }
        self.launch(seated).await
    }

    /// Takes the engine out, to stop it.
    pub(crate) fn take_running(&self) -> Option<Arc<Running>> {
        self.voting.engine.send_replace(None)
    }

    /// Starts the engine in the seat that is on disk.
    pub(crate) async fn launch(&self, seated: Seated) -> Result<Arc<Running>, ConsensusError> {
        let engine_error = |e: &dyn std::fmt::Display| ConsensusError::Engine(e.to_string());
        let machine = Machine::load(self.db.clone(), self.following.replica.clone()).await?;
        let network = Network {
            net: self.net.clone(),
            seats: self.voting.seats.clone(),
            replica: self.following.replica.clone(),
            seated,
            silent: Arc::clone(&self.voting.silent),
        };
        let mut log = LogStore::new(self.db.clone());
        let found = log.get_log_state().await.map_err(|e| engine_error(&e))?;
        let inherited = found.last_log_id.map(|id| id.index);
        let engine = Engine::new(
            seated.raft_id,
            engine_config().map_err(|e| engine_error(&e))?,
            network,
            log,
            machine,
        )
        .await
        .map_err(|e| engine_error(&e))?;
        let writes = Arc::clone(self.db.writes());
        let running = Arc::new(Running::new(seated, engine, inherited, writes));
        self.voting.engine.send_replace(Some(running.clone()));
        self.publish_seat(Some(seated.raft_id));
        Ok(running)
    }

    /// True if the engine leads, and still counts.
    pub(crate) fn leads(&self, running: &Running) -> bool {
        running.leads() && self.is_member(running)
    }

    /// True if the engine still counts: not if the ledger [has gone on without
    /// it](Self::is_superseded). Nor if a recovery left it behind: then its leader was
    /// left behind with it, and may well talk. Nor while it is silent.
    pub(crate) fn is_member(&self, running: &Running) -> bool {
        running.is_member()
            && !self.is_superseded(running)
            && !self.predates_recovery(running)
            && !self.is_silent()
    }

    /// True if the ledger has an entry that the engine's log lacks, and no leader talks to
    /// the engine. Such a voter was removed while it was away, and nobody tells it so: who
    /// votes now does not know it. It could never win an election.
    pub(crate) fn is_superseded(&self, running: &Running) -> bool {
        let logged = running.metrics().last_log_index.map_or(0, |index| index + 1);
        let lacks = self.following.replica.head().index > logged || running.is_log_diverged();
        lacks && !running.is_led()
    }

    /// Notes whether the engine's log has other entries than the ledger, though it is as long: a
    /// leader that is cut off goes on writing what is never decided.
    pub(crate) async fn compare_log(&self, running: &Running) {
        let metrics = running.metrics();
        let applied = position(metrics.last_applied.as_ref());
        let (head, logged) = (self.following.replica.head().index, metrics.last_log_index);
        let mut log_diverged = false;
        if applied < head && logged.is_some_and(|index| head <= index + 1) && !running.is_led() {
            let (from, to) = (Bound::Included(applied), Bound::Excluded(head));
            let log = self.db.run(move |db| db.log_range(from, to)).await;
            // If the store has failed, the status says so.
            log_diverged = self.following.replica.differs_from(&log.unwrap_or_default()).await;
        }
        running.set_log_diverged(log_diverged);
    }

    /// True if the node of a seat is alive. Of who was just removed the mesh knows nothing any
    /// more; it votes, and leads, all the same as long as it is a voter.
    pub(crate) fn lives(&self, node: NodeId, view: &MeshView) -> bool {
        match view.members.contains_key(&node) {
            true => view.is_alive(node),
            false => self.net.neighbours().contains(&node),
        }
    }

    /// True while this node takes no part in decisions.
    pub(crate) fn is_silent(&self) -> bool {
        self.voting.silent.load(Ordering::Relaxed)
    }

    /// Puts the seat (or that there is none) into this node's record.
    pub(crate) fn publish_seat(&self, seat: Option<RaftId>) {
        self.net.update_record(Box::new(move |record| record.raft_id = seat));
    }

    /// The seat of an earlier life, if it goes on in one. If it ended before it did anything in
    /// it, others may have founded meanwhile: with another founding to take part in, the seat is
    /// given up.
    pub(crate) async fn stored_seat(&self) -> Result<Option<Seated>, StoreError> {
        // Who is invited at this moment has not done anything either.
        let _one = self.voting.starting.lock().await;
        if let Some(running) = self.running() {
            return Ok(Some(running.seated));
        }
        let plan = self.founding.plan.id;
        let seat = move |db: &Db| match db.seated()? {
            Some(seated) if seated.founding != plan && db.is_unused()? => {
                db.leave_seat()?;
                Ok(None)
            }
            seated => Ok(seated),
        };
        self.db.run(seat).await
    }

    /// A fresh request id.
    pub(crate) fn next_request(&self) -> RequestId {
        RequestId {
            node: self.config.me,
            session: self.config.session,
            seq: self.proposals.next_request.fetch_add(1, Ordering::Relaxed),
        }
    }

    /// The founding this node has a seat in was completed by others.
    pub(crate) fn founded_without_us(&self) -> bool {
        self.founding.founded_without_us.load(Ordering::Relaxed)
    }

    /// Notes it.
    pub(crate) fn set_founded_without_us(&self) {
        self.founding.founded_without_us.store(true, Ordering::Relaxed);
    }

    /// What founding waits for.
    pub(crate) fn set_founding_waits(&self, obstacle: Option<Obstacle>) {
        let mut slot = lock(&self.founding.founding_waits);
        if let Some(news) = obstacle.as_ref().filter(|_| *slot != obstacle) {
            tracing::info!("{}", news.why);
        }
        *slot = obstacle;
    }

    /// What joining waits for.
    pub(crate) fn set_join_waits(&self, obstacle: Option<Obstacle>) {
        let mut slot = lock(&self.founding.join_waits);
        if let Some(news) = obstacle.as_ref().filter(|_| *slot != obstacle) {
            tracing::warn!("{}", news.why);
        }
        *slot = obstacle;
    }

    /// Why joining was refused, if it was.
    pub(crate) fn join_waits(&self) -> Option<Obstacle> {
        lock(&self.founding.join_waits).clone()
    }

    /// What founding or joining waits for.
    pub(crate) fn waits(&self) -> Option<Obstacle> {
        self.join_waits().or_else(|| lock(&self.founding.founding_waits).clone())
    }

    /// Notes who went and who came back.
    pub(crate) fn note_view(&self, view: &MeshView) {
        let now = Instant::now();
        let ledger = self.following.replica.ledger();
        let mut gone = lock(&self.electorate.gone_since);
        // Who was removed is forgotten by the mesh, too.
        gone.retain(|node, _| {
            let known = view.members.contains_key(node) || ledger.member(*node).is_some();
            known && !view.is_alive(*node)
        });
        let dead = view.members.iter().filter(|(_, member)| member.liveness == Liveness::Dead);
        for (node, _) in dead {
            gone.entry(*node).or_insert(now);
        }
    }

    /// How long a node has not been alive; `None` while it is. A node never
    /// seen counts from the start of this agent.
    pub(crate) fn gone_for(&self, view: &MeshView, node: NodeId) -> Option<Duration> {
        if view.is_alive(node) {
            return None;
        }
        let since = lock(&self.electorate.gone_since).get(&node).copied().unwrap_or(self.started);
        Some(since.elapsed())
    }

    /// Members that are about to go: see [`super::ConsensusHandle::set_leaving`].
    pub(crate) fn leaving(&self) -> Arc<BTreeSet<NodeId>> {
        lock(&self.electorate.leaving).clone()
    }

    /// Notes them.
    pub(crate) fn set_leaving(&self, nodes: BTreeSet<NodeId>) {
        *lock(&self.electorate.leaving) = Arc::new(nodes);
    }

    /// How long members will be there: see [`super::ConsensusHandle::set_stays`].
    pub(crate) fn stays(&self) -> Arc<BTreeMap<NodeId, Stay>> {
        lock(&self.electorate.stays).clone()
    }

    /// Notes it.
    pub(crate) fn set_stays(&self, stays: BTreeMap<NodeId, Stay>) {
        *lock(&self.electorate.stays) = Arc::new(stays);
    }

    /// See [`super::ConsensusHandle::set_advice`].
    pub(crate) fn advice(&self) -> Option<String> {
        lock(&self.electorate.advice).clone()
    }

    /// Notes it.
    pub(crate) fn set_advice(&self, advice: Option<String>) {
        *lock(&self.electorate.advice) = advice;
    }

    /// Completes when the agent stops.
    pub(crate) async fn stopped(&self) {
        let mut stop = self.stop.subscribe();
        // An error means that the sender is gone, which is a stop as well.
        let _gone = stop.wait_for(|stop| *stop).await;
    }

    /// Tells the hook the present head.
    pub(crate) fn notify_head(&self) {
        let head = self.following.replica.head();
        if let Some(hook) = lock(&self.following.head_hook).as_ref() {
            hook(head);
        }
    }
}

/// The same for every engine. Made once: for its defaults, openraft parses a command line.
fn engine_config() -> Result<Arc<Config>, String> {
    static CONFIG: LazyLock<Result<Arc<Config>, String>> = LazyLock::new(|| {
        let config = Config {
            cluster_name: "weft".to_owned(),
            heartbeat_interval: 500,
            election_timeout_min: 1500,
            election_timeout_max: 3000,
            install_snapshot_timeout: 5000,
            // At most 64 proposals of 64 KiB stay below the limit of a frame.
            max_payload_entries: 64,
            // Each has to arrive within the time above, also over a slow link.
            snapshot_max_chunk_size: 128 << 10,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(1000),
            max_in_snapshot_log_to_keep: 1000,
            ..Config::default()
        };
        config.validate().map(Arc::new).map_err(|e| e.to_string())
    });
    CONFIG.clone()
}

#[cfg(test)]
mod tests {
    use super::engine_config;

    #[test]
    fn a_snapshot_gets_over_a_slow_link() {
        let config = engine_config().unwrap();
        let bits = config.snapshot_max_chunk_size * 8;
        let rate = bits * 1000 / config.install_snapshot_timeout;
        assert!(rate < 250_000, "it needs {rate} bit/s");
    }
}
