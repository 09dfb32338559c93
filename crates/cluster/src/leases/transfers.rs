//! Handing addresses to a node that has none left, and idle fragments back to the ledger.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ipnet::IpNet;
use tokio::time::Instant;
use weft_proto::Family;
use weft_proto::frame::Frame;
use weft_proto::id::{NodeId, RequestId};
use weft_proto::ledger::{Op, Outcome};
use weft_proto::wire::v1::{Donate, DonateReply, Failure};

use super::{Gate, IpamService, Leaving, Registry, now_ms};
use crate::leases::pending_transfers::{PendingTransfers, Promise};
use futures_util::future::BoxFuture;
use weft_host::lock;
use weft_mesh::net::Service;

const PATIENCE: Duration = Duration::from_secs(4);
/// Pause between two tries to settle what is open.
const AGAIN: Duration = Duration::from_secs(2);
/// Pause between two fragments that go back: every node of the cluster hears of each, and nobody
/// waits for it.
const GIVE_BACK: Duration = Duration::from_secs(300);

/// Why a donor gives nothing that it may have to give in a moment.
pub(super) const WAITING_HERE: &str = "pods wait for addresses here";

/// What is known of the promises beyond the file.
#[derive(Debug, Default)]
struct Desk {
    /// Request ids of open promises: a repeated proposal must be the same
    /// request, so that a late commit of the first can never follow a refusal
    /// of the second. (Ids of an earlier life are refused by the ledger once
    /// this life has asked anything.)
    requests: BTreeMap<IpNet, RequestId>,
    /// Being settled now. Whoever comes second must stay away: by the time it
    /// acts, the promise may be history and the prefix in use.
    active: BTreeSet<IpNet>,
    /// Never proposed, since they may not be on disk. Withheld all the same
    /// until they are certainly not: a next life would propose what it reads.
    void: Vec<Promise>,
    /// Promises of an earlier life that hold leases: never proposed.
    stuck: BTreeSet<IpNet>,
    /// Proposed, and the ledger gave no answer in time.
    unanswered: BTreeSet<IpNet>,
}

/// Serves [`Donate`], and sees every promise through.
pub struct Donations {
    service: Arc<IpamService>,
    registry: Arc<dyn Registry>,
    promises: Arc<PendingTransfers>,
    desk: Arc<Mutex<Desk>>,
}

impl std::fmt::Debug for Donations {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Donations").finish_non_exhaustive()
    }
}

/// The right to settle one promise, for as long as it is held.
struct Turn {
    desk: Arc<Mutex<Desk>>,
    prefix: IpNet,
}

impl Drop for Turn {
    fn drop(&mut self) {
        lock(&self.desk).active.remove(&self.prefix);
    }
}

impl Donations {
    /// Kinds it serves.
    pub const KINDS: &[u16] = &[60];

    /// Withholds what an earlier life has promised.
    pub fn new(
        service: Arc<IpamService>,
        registry: Arc<dyn Registry>,
        promises: PendingTransfers,
    ) -> Arc<Self> {
        let mut desk = Desk::default();
        for promise in promises.open_promises() {
            let withheld = service.lock().table.withhold(promise.prefix);
            if let Err(e) = withheld {
                tracing::error!("{e}: it is promised to node {}; not handed over", promise.to);
                desk.stuck.insert(promise.prefix);
            }
        }
        let promises = Arc::new(promises);
        Arc::new(Self { service, registry, promises, desk: Arc::new(Mutex::new(desk)) })
    }

    /// Settles promises whose outcome an earlier life, or a lost quorum, left open. Gives idle
    /// fragments back, not at the same moment as all others.
    pub async fn run(self: Arc<Self>) {
        let [chance, ..] = self.service.me.0;
        let mut next = Instant::now() + GIVE_BACK + GIVE_BACK * u32::from(chance) / 256;
        loop {
            tokio::time::sleep(AGAIN).await;
            self.settle_open().await;
            if Instant::now() >= next {
                next = Instant::now() + GIVE_BACK;
                self.give_back().await;
            }
        }
    }

    /// Gives an idle fragment of each family back to the ledger, if there is one to spare.
    pub async fn give_back(&self) {
        for family in Family::ALL {
            let Some((promise, turn)) = self.spare(family) else { continue };
            if let Ok(DonateReply::Given { prefix, .. }) = self.see_through(promise, turn).await {
                tracing::info!(%prefix, "idle fragment given back");
            }
        }
    }

    /// Withholds a fragment that can go back to the ledger.
    fn spare(&self, family: Family) -> Option<(Promise, Turn)> {
        // Without a majority, or room on the disk, one after the other would be withheld.
        if !self.promises.open_promises().is_empty() || !lock(&self.desk).void.is_empty() {
            return None;
        }
        let mut state = self.service.lock();
        if state.gate != Gate::Open || state.leaving != Leaving::No {
            return None;
        }
        let prefix = state.table.surplus(family, now_ms())?;
        let turn = self.turn(prefix)?;
        state.table.withhold(prefix).ok()?;
        Some((Promise { prefix, to: self.service.me }, turn))
    }

    /// One try for everything open.
    pub(crate) async fn settle_open(&self) {
        self.strike_void().await;
        for promise in self.promises.open_promises() {
            let Some(turn) = self.turn(promise.prefix) else { continue };
            if let Err(e) = self.settle(promise, turn).await {
                tracing::debug!(prefix = %promise.prefix, "promise still open: {e}");
            }
        }
    }

    fn turn(&self, prefix: IpNet) -> Option<Turn> {
        let mut desk = lock(&self.desk);
        let free = !desk.stuck.contains(&prefix) && desk.active.insert(prefix);
        free.then(|| Turn { desk: Arc::clone(&self.desk), prefix })
    }

    async fn give(&self, to: NodeId, request: Donate) -> Result<DonateReply, String> {
        if self.lags_behind() {
            // Not "nothing": who wants a certain address asks again after an error.
            let why = "what it promised before waits for room on its disk, or for a majority";
            return Err(why.into());
        }
        let (promise, turn) = {
            let mut state = self.service.lock();
            if state.gate != Gate::Open {
                return Err("another machine may run as this node, and use them".into());
            }
            // What has just come may be more than is waited for here.
            let family = Family::from_flag(request.ipv6);
            let waiting = state.families[family as usize].unanswered();
            if waiting > 0 && state.table.free(family) <= waiting as u64 {
                return Ok(DonateReply::Nothing { why: WAITING_HERE.into() });
            }
            let Some(prefix) = state.table.donation(family, request.address) else {
                return Ok(DonateReply::Nothing { why: "none free".into() });
            };
            let turn = self.turn(prefix).ok_or("it is just changing hands: try again")?;
            state.table.withhold(prefix).map_err(|e| e.to_string())?;
            (Promise { prefix, to }, turn)
        };
        self.see_through(promise, turn).await
    }

    /// An earlier promise can be neither kept nor taken back. So it would be with the next ones,
    /// and each withholds half of what is left for the pods here.
    fn lags_behind(&self) -> bool {
        let desk = lock(&self.desk);
        !desk.void.is_empty() || !desk.unanswered.is_empty()
    }

    /// Writes down a promise of what is withheld, and settles it.
    async fn see_through(&self, promise: Promise, turn: Turn) -> Result<DonateReply, String> {
        // The disk may be slow. If the asker hangs up meanwhile, the promise
        // is still either written, and settled later, or taken back.
        let (promises, desk) = (Arc::clone(&self.promises), Arc::clone(&self.desk));
        let written = weft_host::machine::blocking(move || {
            let written = promises.add(promise).map_err(|e| e.to_string());
            if written.is_err() {
                lock(&desk).void.push(promise);
            }
            (written, turn)
        });
        let (written, turn) = written.await.map_err(|e| e.to_string())?;
        if let Err(e) = written {
            drop(turn);
            self.strike_void().await;
            return Err(e);
        }
        self.settle(promise, turn).await
    }

    /// Takes promises back that were never proposed.
    async fn strike_void(&self) {
        // They stay listed until they are struck: another may hold the turn of one, and whoever
        // asked for this may hang up.
        let void = lock(&self.desk).void.clone();
        for promise in void {
            let Some(turn) = self.turn(promise.prefix) else { continue };
            // Struck by another meanwhile: the prefix may be promised anew.
            if !lock(&self.desk).void.contains(&promise) {
                continue;
            }
            if let Err(e) = self.strike(promise, turn).await {
                tracing::warn!("{e}");
            }
        }
    }

    /// Off the disk, then no longer withheld: as one, whoever hangs up meanwhile.
    async fn strike(&self, promise: Promise, turn: Turn) -> Result<(), String> {
        let (promises, service) = (Arc::clone(&self.promises), Arc::clone(&self.service));
        let strike = move || {
            promises.settle(promise).map_err(|e| e.to_string())?;
            {
                let mut desk = lock(&turn.desk);
                desk.requests.remove(&promise.prefix);
                desk.unanswered.remove(&promise.prefix);
                desk.void.retain(|void| *void != promise);
            }
            service.unwithhold(promise.prefix);
            drop(turn);
            Ok(())
        };
        weft_host::machine::blocking(strike).await.map_err(|e| e.to_string())?
    }

    /// Proposes the transfer or release, as often as it takes, and strikes the promise
    /// once the ledger has answered. A repeated one that had gone through is refused
    /// by the ledger, since the prefix is not this node's any more.
    async fn settle(&self, promise: Promise, turn: Turn) -> Result<DonateReply, String> {
        if !self.promises.open_promises().contains(&promise) {
            return Err("already settled".to_owned());
        }
        let (from, prefix) = (self.service.me, promise.prefix);
        let back = promise.to == from;
        let op = if back {
            Op::Release { node: from, prefixes: vec![prefix] }
        } else {
            Op::Transfer { from, to: promise.to, prefix }
        };
        let request = *lock(&self.desk)
            .requests
            .entry(prefix)
            .or_insert_with(|| self.registry.next_request());
        let answer = self.registry.propose(request, op, PATIENCE).await;
        if answer.is_err() {
            lock(&self.desk).unanswered.insert(prefix);
        }
        let (index, outcome) = answer?;
        let ledger = self.registry.ledger();
        self.service.follow(&ledger);
        if ledger.head().index < index {
            return Err("the ledger of this node lags behind".to_owned());
        }
        self.strike(promise, turn).await?;
        let owner = ledger.owner_of(prefix.addr()).map(|b| b.owner);
        match outcome {
            Outcome::Granted(_) | Outcome::Done => Ok(DonateReply::Given { prefix, index }),
            _ if !back && owner == Some(promise.to) => Ok(DonateReply::Given { prefix, index }),
            Outcome::Refused(refusal) => Ok(DonateReply::Nothing { why: refusal.to_string() }),
            other => Err(format!("unexpected answer of the ledger: {other:?}")),
        }
    }

    /// Nobody writes, settles or strikes a promise now.
    #[cfg(test)]
    pub(super) fn is_idle(&self) -> bool {
        lock(&self.desk).active.is_empty()
    }

    /// Prefixes promised and not yet settled.
    pub fn open(&self) -> Vec<IpNet> {
        self.promises.open_promises().iter().map(|p| p.prefix).collect()
    }
}

impl Service for Donations {
    fn handle(&self, from: NodeId, frame: Frame) -> BoxFuture<'_, Result<Option<Frame>, Failure>> {
        Box::pin(async move {
            let internal = |message| Failure { code: Failure::INTERNAL, message };
            let reply = self.give(from, frame.decode()?).await.map_err(internal)?;
            Frame::new(&reply).map(Some).map_err(|e| internal(e.to_string()))
        })
    }
}
