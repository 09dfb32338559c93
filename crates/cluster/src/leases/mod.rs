//! Addresses of this node: leases from own blocks, blocks from the ledger.
//!
//! [`IpamService`] answers from memory; [`Supplier`] runs beside it and keeps
//! the stock filled. A request that finds the stock empty waits, says so in
//! status, and is forgotten the moment its caller goes away.

mod error;
#[doc(hidden)]
pub(crate) mod inspect;
pub mod journal;
pub mod pending_transfers;
mod ports;
mod requests;
pub(crate) mod supplier;
pub(crate) mod supply;
pub mod transfers;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use ipnet::IpNet;
use tokio::sync::Notify;
use tokio::time::Instant;
use weft_ipam::leases::LeaseTable;
use weft_ipam::ledger::Ledger;
use weft_proto::Family;
use weft_proto::api::LeaseInfo;
use weft_proto::attachment::AttachmentKey;
use weft_proto::id::{NodeId, RequestId};
use weft_proto::ledger::{Op, Outcome};

pub use error::BackendError;
use futures_util::future::BoxFuture;
use journal::{Found, Journal, JournalError};
use weft_host::lock;
use weft_host::rate_limit::TokenBucket;

pub use requests::ClaimFailed;
pub use supplier::Supplier;
pub use weft_host::machine::now_ms;

/// For how long a verdict says something about requests still to come: what
/// other nodes have to spare changes without this one hearing of it.
const VERDICT_LASTS: Duration = Duration::from_secs(30);

/// Longer than an ADD takes here, if nothing holds it up.
const ANSWERED: Duration = Duration::from_millis(10);

/// The ledger as the IPAM service needs it.
pub trait Registry: Send + Sync + 'static {
    /// Newest applied state.
    fn ledger(&self) -> Arc<Ledger>;
    /// Puts a command into the log; returns once this node's replica has applied it.
    /// The error text says why it could not be committed, and what to do.
    fn propose(
        &self,
        request: RequestId,
        op: Op,
        patience: Duration,
    ) -> BoxFuture<'_, Result<(u64, Outcome), String>>;
    /// A fresh request id. The same id again is the same request again.
    fn next_request(&self) -> RequestId;
}

/// Waits until the own replica has applied position `index`.
pub async fn catch_up(registry: &dyn Registry, index: u64) -> Result<(), String> {
    for _ in 0..100 {
        if registry.ledger().head().index >= index {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(30)).await;
    }
    Err(format!("the ledger of this node has not reached position {index} within 3 s"))
}

/// What is known of who holds a lease.
#[derive(Debug, Clone, Default)]
pub struct LeaseFacts {
    /// `namespace/name`.
    pub pod: Option<String>,
    /// Uid of the pod.
    pub uid: Option<String>,
    /// Host end of the veth, if there is to be one.
    pub host_ifname: String,
    /// Host ports.
    pub port_mappings: Vec<weft_proto::api::PortMapping>,
    /// Name of the CNI network, if a plugin told it.
    pub network: Option<String>,
}

/// Key of a lease made over Weave's HTTP routes: an id without an interface.
pub fn http_key(id: &str) -> AttachmentKey {
    AttachmentKey { container_id: id.to_owned(), ifname: String::new() }
}

/// Why requests of a family cannot be served right now.
#[derive(Debug, Clone)]
struct Verdict {
    /// Number of the round of asking that found it out.
    round: u64,
    at: Instant,
    error: BackendError,
}

#[derive(Debug)]
struct Waiting {
    /// Rounds of asking that had begun before it.
    since: u64,
    /// Who, for status.
    who: String,
}

#[derive(Debug, Default)]
struct FamilyState {
    waiting: BTreeMap<u64, Waiting>,
    rounds: u64,
    verdict: Option<Verdict>,
    /// Why the last try did not get further, while somebody still waits.
    blocked: Option<String>,
    /// What the log has said of verdicts: a pod that cannot start is tried again and again.
    told: TokenBucket,
}

impl FamilyState {
    /// Requests that wait and are not about to be told a verdict.
    fn unanswered(&self) -> usize {
        let round = self.verdict.as_ref().map_or(0, |v| v.round);
        self.waiting.values().filter(|w| w.since >= round).count()
    }
}

/// Why requests wait at [`Gate::Asking`].
pub const ASKING: &str = "the other nodes are being asked whether this node still owns its \
     addresses, and whether another machine runs as this one; if none answers, pods wait for a \
     minute at most";

/// Whether addresses may be given out at all. Not if another machine runs as this node: it would
/// give out the same ones.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Gate {
    /// They may.
    #[default]
    Open,
    /// The other nodes are being asked; requests wait.
    Asking,
    /// They may not: why, and what to do. Requests are refused.
    Closed(String),
}

/// Whether this node hands back what it owns (`DELETE /peer`). Until it stays, nothing is leased.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Leaving {
    /// It stays.
    #[default]
    No,
    /// It does.
    Yes,
    /// It did in an earlier life, and what it asked for may take effect at any moment.
    Unsettled,
}

impl Leaving {
    /// Why nothing is leased.
    pub fn why(self) -> Option<&'static str> {
        match self {
            Self::No => None,
            // Asked for by DELETE /peer, or on the way to another cluster.
            Self::Yes => Some(
                "this node has left its cluster, and gives out no addresses; `agent status` says \
                 how it joins again",
            ),
            Self::Unsettled => Some(
                "this node was leaving the cluster (DELETE /peer) when its agent restarted: \
                 addresses wait until a majority of the voters has decided whether its blocks \
                 are gone; `agent status` names voters that do not answer",
            ),
        }
    }
}

struct State {
    table: LeaseTable,
    leases: BTreeMap<AttachmentKey, LeaseInfo>,
    journal: Journal,
    busy: BTreeSet<AttachmentKey>,
    /// When an attachment was last asked for in this life of the agent.
    asked: BTreeMap<AttachmentKey, Instant>,
    /// Position of the ledger the table follows; it never goes back.
    followed: u64,
    families: [FamilyState; 2],
    next_waiter: u64,
    leaving: Leaving,
    gate: Gate,
    /// Kept for the node itself, by family; no pod gets them.
    own: [Option<IpAddr>; 2],
    /// Counts changes of leases: observers compare it to see whether to look.
    generation: u64,
    /// Leases that came, went or changed since somebody last took the changes.
    changed: BTreeSet<AttachmentKey>,
    /// Why the last change could not be written down.
    unwritten: Option<String>,
}

impl State {
    /// Before every write: a store that was removed is written anew, so that
    /// no lease goes into a file nobody will read.
    fn secure(&mut self) -> Result<&mut Journal, JournalError> {
        if self.journal.is_lost() {
            self.journal.compact(self.leases.values(), &self.table.freed())?;
        }
        Ok(&mut self.journal)
    }

    /// Writes a change down before it is made, and keeps for status why it could not be.
    fn write(
        &mut self,
        change: impl FnOnce(&mut Journal) -> Result<(), JournalError>,
    ) -> Result<(), BackendError> {
        let written = self.secure().and_then(change).map_err(|e| e.to_string());
        self.unwritten = written.as_ref().err().cloned();
        written.map_err(BackendError::Internal)
    }

    /// What kept requests waiting is over for families with free addresses.
    fn clear_verdicts(&mut self) {
        for (family, queue) in Family::ALL.into_iter().zip(&mut self.families) {
            if self.table.free(family) > 0 {
                queue.verdict = None;
                queue.blocked = None;
            }
        }
    }
}

/// See the module.
pub struct IpamService {
    me: NodeId,
    started: Instant,
    state: Mutex<State>,
    /// An address became free, a block arrived, or a verdict fell.
    changed: Notify,
    /// Somebody waits, or the stock runs low, by family.
    need: [Notify; 2],
    /// Leases changed (a watch, so that nobody misses the last change).
    leases_changed: tokio::sync::watch::Sender<u64>,
}

impl std::fmt::Debug for IpamService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("IpamService").field("me", &self.me).finish_non_exhaustive()
    }
}

/// What status shows of the leases and the stock.
#[derive(Debug, Clone, Default)]
pub struct LeaseStats {
    /// Leases.
    pub leases: usize,
    /// Usable addresses in own blocks, IPv4.
    pub owned4: u64,
    /// Usable addresses in own blocks, IPv6.
    pub owned6: u64,
    /// Free addresses, IPv4.
    pub free4: u64,
    /// Free addresses, IPv6.
    pub free6: u64,
    /// Requests that wait.
    pub waiting: Vec<String>,
    /// Why they wait.
    pub blocked: Option<String>,
    /// The last request of a family failed because its range is used up, and
    /// nothing of it has become free since. A pod needs an address of each.
    pub exhausted: Option<String>,
    /// Leases outside own blocks.
    pub foreign: Vec<(AttachmentKey, IpAddr)>,
    /// Why leases cannot be written down: then none begins or ends.
    pub unwritten: Option<String>,
    /// Whether this node hands everything back.
    pub leaving: Leaving,
}

impl IpamService {
    /// Takes over the journal and what it said.
    pub fn new(me: NodeId, cooldown: Duration, journal: Journal, found: &Found) -> Arc<Self> {
        let mut table = LeaseTable::new(u64::try_from(cooldown.as_millis()).unwrap_or(u64::MAX));
        for (address, at_ms) in &found.freed {
            table.remember_freed(*address, *at_ms);
        }
        let mut leases = found.leases.clone();
        leases.retain(|key, lease| {
            lease.addresses.retain(|address| match table.adopt(key, *address) {
                Ok(()) => true,
                Err(held) => {
                    tracing::error!(lease = %key, %address, by = %held.by,
                        "lease store names two holders of one address; the first keeps it");
                    false
                }
            });
            !lease.addresses.is_empty()
        });
        Arc::new(Self {
            me,
            started: Instant::now(),
            state: Mutex::new(State {
                table,
                leases,
                journal,
                busy: BTreeSet::new(),
                asked: BTreeMap::new(),
                followed: 0,
                families: Default::default(),
                next_waiter: 0,
                leaving: Leaving::No,
                gate: Gate::Open,
                own: [None; 2],
                generation: 0,
                changed: BTreeSet::new(),
                unwritten: None,
            }),
            changed: Notify::new(),
            need: Default::default(),
            leases_changed: tokio::sync::watch::Sender::new(0),
        })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Told whenever a lease comes or goes.
    pub fn watch(&self) -> tokio::sync::watch::Receiver<u64> {
        self.leases_changed.subscribe()
    }

    fn leases_changed(&self, state: &mut State, key: &AttachmentKey) {
        state.generation += 1;
        if !state.changed.contains(key) {
            state.changed.insert(key.clone());
        }
        self.leases_changed.send_replace(state.generation);
    }

    /// Counts changes of leases.
    pub fn generation(&self) -> u64 {
        self.lock().generation
    }

    /// The generation, and every lease that changed since the last call, as it now
    /// is; `None` if it has ended.
    pub fn take_changes(&self) -> (u64, Vec<(AttachmentKey, Option<LeaseInfo>)>) {
        let mut state = self.lock();
        let changed = std::mem::take(&mut state.changed);
        let now = |key: AttachmentKey| {
            let lease = state.leases.get(&key).cloned();
            (key, lease)
        };
        (state.generation, changed.into_iter().map(now).collect())
    }

    /// Brings the lease table up to the ledger. An older state than one already
    /// followed changes nothing: it would bring back what was given away since.
    pub fn follow(&self, ledger: &Ledger) {
        {
            let mut state = self.lock();
            let index = ledger.head().index;
            if index < state.followed {
                return;
            }
            state.followed = index;
            let blocks: Vec<IpNet> = ledger.blocks_of(self.me).map(|b| b.prefix).collect();
            let same = state.table.ranges() == ledger.ranges()
                && state.table.blocks().eq(blocks.iter().copied());
            if !same {
                state.table.set_blocks(ledger.ranges(), &blocks);
            }
            state.clear_verdicts();
        }
        self.woken();
    }

    /// Position of the ledger it follows.
    pub fn followed(&self) -> u64 {
        self.lock().followed
    }

    /// Something may be free now; or the supplier may get further.
    fn woken(&self) {
        self.changed.notify_waiters();
        self.need.iter().for_each(Notify::notify_one);
    }

    /// Ends the withholding of a prefix: what of it is still own is free.
    fn unwithhold(&self, prefix: IpNet) {
        {
            let mut state = self.lock();
            state.table.unwithhold(prefix);
            state.clear_verdicts();
        }
        self.woken();
    }

    /// Writes the lease store anew if somebody has removed it.
    pub fn keep_store(&self) -> Result<(), JournalError> {
        self.lock().secure().map(drop)
    }

    /// Every lease of an earlier life is known again.
    pub fn rebuilt(&self) -> Result<(), JournalError> {
        let mut state = self.lock();
        let State { journal, leases, table, .. } = &mut *state;
        journal.rebuilt(leases.values(), &table.freed())
    }

    /// Tries again to write, if that has failed: a node that is not ready gets no pods, and
    /// would never find out. One of the leases is written once more: that takes as much room
    /// as a new one, and all of them together may find none for long.
    pub fn retry_writing(&self) {
        let mut state = self.lock();
        if state.unwritten.is_none() {
            return;
        }
        let lease = state.leases.values().next().cloned();
        let written = match lease {
            Some(lease) => state.secure().and_then(|journal| journal.put(&lease)),
            None => {
                let State { journal, leases, table, .. } = &mut *state;
                journal.compact(leases.values(), &table.freed())
            }
        };
        state.unwritten = written.err().map(|e| e.to_string());
    }

    /// This node hands everything back: from now on nothing is allocated.
    /// Refused, with their number, while leases other than `own` are there.
    pub fn stop_allocating(&self, own: &AttachmentKey) -> Result<(), usize> {
        {
            let mut state = self.lock();
            let others = state.leases.keys().filter(|key| *key != own).count();
            if others > 0 {
                return Err(others);
            }
            state.leaving = Leaving::Yes;
        }
        self.changed.notify_waiters();
        Ok(())
    }

    /// The same for a node whose pods another network takes back: their addresses stay in use.
    pub fn leave_pods(&self) {
        self.lock().leaving = Leaving::Yes;
        self.changed.notify_waiters();
    }

    /// An earlier life was handing everything back: nothing is allocated before
    /// [`IpamService::stay`].
    pub fn wait_to_stay(&self) {
        self.lock().leaving = Leaving::Unsettled;
    }

    /// What an earlier life asked for cannot take effect any more.
    pub fn stay(&self) {
        {
            let mut state = self.lock();
            if state.leaving == Leaving::Unsettled {
                state.leaving = Leaving::No;
            }
        }
        self.woken();
    }

    /// Whether it hands everything back.
    pub fn leaving(&self) -> Leaving {
        self.lock().leaving
    }

    /// True unless it stays.
    pub fn is_leaving(&self) -> bool {
        self.leaving() != Leaving::No
    }

    /// From now on new addresses are given out, or are not. Leases stay as they are, and
    /// can be asked for again and given back.
    pub(crate) fn set_gate(&self, gate: Gate) {
        self.lock().gate = gate;
        self.woken();
    }

    /// The node itself is to have this address, and no pod.
    pub fn keep_for_node(&self, address: IpAddr) {
        self.lock().own[Family::of(address) as usize] = Some(address);
    }

    /// Whether new addresses are given out.
    pub fn gate(&self) -> Gate {
        self.lock().gate.clone()
    }

    /// All leases.
    pub fn leases(&self) -> Vec<LeaseInfo> {
        self.lock().leases.values().cloned().collect()
    }

    /// Looks at all leases without copying them; must not call back.
    pub fn with_leases<T>(&self, look: impl FnOnce(&BTreeMap<AttachmentKey, LeaseInfo>) -> T) -> T {
        look(&self.lock().leases)
    }

    /// One lease.
    pub fn lease(&self, key: &AttachmentKey) -> Option<LeaseInfo> {
        self.lock().leases.get(key).cloned()
    }

    /// Addresses of a lease.
    pub fn addresses(&self, key: &AttachmentKey) -> Vec<IpAddr> {
        self.lock().table.addresses(key).to_vec()
    }

    /// Who has an address.
    pub fn holder(&self, address: IpAddr) -> Option<AttachmentKey> {
        self.lock().table.holder(address).cloned()
    }

    /// Own blocks no lease lies in.
    pub fn idle_blocks(&self) -> Vec<IpNet> {
        self.lock().table.idle_blocks()
    }

    /// For status and readiness.
    pub fn stats(&self) -> LeaseStats {
        let state = self.lock();
        let families = Family::ALL.into_iter().zip(&state.families);
        let mut used_up = families.filter(|(family, _)| state.table.free(*family) == 0);
        let exhausted = used_up.find_map(|(_, queue)| match &queue.verdict {
            Some(Verdict { error: BackendError::Exhausted(why), at, .. })
                if at.elapsed() < VERDICT_LASTS =>
            {
                Some(why.clone())
            }
            _ => None,
        });
        LeaseStats {
            leases: state.leases.len(),
            owned4: state.table.owned(Family::V4),
            owned6: state.table.owned(Family::V6),
            free4: state.table.free(Family::V4),
            free6: state.table.free(Family::V6),
            waiting: state
                .families
                .iter()
                .flat_map(|f| f.waiting.values().map(|w| w.who.clone()))
                .collect(),
            blocked: state.families.iter().find_map(|f| f.blocked.clone()),
            exhausted,
            foreign: state.table.foreign(),
            unwritten: state.unwritten.clone(),
            leaving: state.leaving,
        }
    }
}

/// Waits for a change of leases, and a moment more: who made it mostly has to answer an ADD, in
/// the thread that this wakes. Who waits for something else as well looks at the leases then, too.
pub async fn next_change(
    leases: &mut tokio::sync::watch::Receiver<u64>,
) -> Result<(), tokio::sync::watch::error::RecvError> {
    leases.changed().await?;
    tokio::time::sleep(ANSWERED).await;
    Ok(())
}

#[cfg(test)]
mod tests;
