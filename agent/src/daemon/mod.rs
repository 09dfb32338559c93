//! The running daemon: the parts, and how they are wired.
//!
//! ```text
//! ledger ──► lease table ──► leases ─┐
//! mesh view ──► book of peers ───────┼──► Intent ──► data plane
//! HTTP (shim, CLI, Weave's callers) ─┘
//! ```

pub mod archived_state;
mod autodetect;
mod backend;
mod cleanup;
pub mod disk_space;
pub mod follow;
mod http;
pub mod intent;
mod key_file;
pub mod listeners;
pub mod range;
pub mod restart;
pub(crate) mod slow_disk;
pub mod start;
pub(crate) mod starting_backend;
mod state_format;
mod state_owner;
pub mod status;
mod tcp;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use weft_ipam::ledger::Ledger;
use weft_proto::api::{Condition, Reason};
use weft_proto::id::{NodeId, RequestId};
use weft_proto::ledger::{Op, Outcome};

use futures_util::future::BoxFuture;
use weft_cluster::consensus::ConsensusHandle;
use weft_cluster::leases::{IpamService, Registry};
use weft_config::Config;
use weft_dataplane::DataplaneHandle;
use weft_dataplane::intent::PeerIntent;
use weft_host::active_since::ActiveSince;
use weft_host::lock;
use weft_host::rate_limit::LogDedup;
use weft_mesh::MeshHandle;
use weft_policy::engine::EngineHandle;
use weft_policy::feed::Feed;

use crate::nodes::detour::{Detouring, Detours};

pub use cleanup::cleanup;
pub use start::run;

/// How long a start may *settle*: as long as not every peer's address is known again, objects are
/// added to the kernel, but none is removed.
pub const SETTLE_AT_MOST: Duration = Duration::from_secs(60);

/// Grace time before a condition says that a node is silent or unknown, or that the voters decide
/// nothing. That is normal for a while when agents start, when nodes join, and when another leader
/// is elected.
pub const MEETING: Duration = Duration::from_secs(15);

/// What the conditions come from.
pub(crate) struct NodeHealth {
    /// Conditions found by the daemon's own loops, by what they look for: see [`App::condition`] and
    /// [`App::condition_of`].
    pub(crate) conditions: Mutex<BTreeMap<(Reason, &'static str), Condition>>,
    /// What the log has said of them.
    pub(crate) said: Mutex<LogDedup>,
    /// Since when conditions hold.
    pub(crate) findings: crate::conditions::history::Findings,
    /// Since when the voters decide nothing.
    pub(crate) undecided: Mutex<Option<Instant>>,
    /// What is kept while somebody looks at the page, or at flows.
    pub(crate) watching: crate::ui::Watching,
    /// Tests and captures that are under way.
    pub(crate) diagnoses: crate::diagnose::Sessions,
}

/// Where other nodes are, and whether packets reach them.
pub(crate) struct Overlay {
    pub(crate) underlay: Vec<IpAddr>,
    /// What changes slowly and goes into every intent.
    pub(crate) routes: Mutex<Routes>,
    /// Probes through the overlay.
    pub(crate) probing: Mutex<crate::nodes::probing::Probing>,
    /// Whether the kernels of silent members still answer.
    pub(crate) kernel_checks: Mutex<crate::nodes::kernel_check::KernelChecks>,
    /// The search for a way round tunnels that fail.
    pub(crate) detouring: Arc<Detouring>,
    /// Where nodes were when they were last heard of.
    pub(crate) book: Mutex<crate::nodes::overlay::Book>,
}

/// This life of the agent: its start, and what ends it.
pub(crate) struct Life {
    pub(crate) started: Instant,
    /// False until leases of an earlier life are known again.
    pub(crate) recovered: std::sync::atomic::AtomicBool,
    /// Why a new life of the agent is wanted.
    pub(crate) renewal: tokio::sync::watch::Sender<Option<String>>,
}

/// The daemon.
pub(crate) struct App {
    pub config: Config,
    pub me: NodeId,
    pub mesh: MeshHandle,
    pub consensus: ConsensusHandle,
    pub dataplane: DataplaneHandle,
    pub encrypting: crate::nodes::wireguard::Encrypting,
    /// Enforces network policy, where there is one to enforce.
    pub policy: Option<EngineHandle>,
    pub ipam: Arc<IpamService>,
    pub registry: Arc<dyn Registry>,
    /// Tells the engine what the API server knows.
    pub feed: Option<Feed>,
    /// The API server, if there is one.
    pub kubernetes: Option<crate::kubernetes::Wired>,
    /// The network that this node had before, as long as something of it is left.
    pub before: Option<crate::takeover::Record>,
    pub(crate) health: NodeHealth,
    pub(crate) overlay: Overlay,
    pub(crate) life: Life,
}

#[derive(Debug, Default)]
pub(crate) struct Routes {
    pub ledger: Option<Arc<Ledger>>,
    pub peers: Arc<BTreeMap<NodeId, PeerIntent>>,
    pub detours: Detours,
    /// Owners of blocks whose underlay address nobody has told yet: no route can be made for them.
    pub unknown: ActiveSince<NodeId>,
    /// Generation of the leases that were last handed to the data plane.
    published: Option<u64>,
}

impl Overlay {
    fn new(config: &Config, underlay: Vec<IpAddr>) -> Self {
        let detours =
            if config.detours { Detours::open(&config.state_dir) } else { Detours::default() };
        Self {
            underlay,
            detouring: Detouring::new(&detours, config.vxlan_port),
            routes: Mutex::new(Routes { detours, ..Routes::default() }),
            probing: Mutex::default(),
            kernel_checks: Mutex::default(),
            book: Mutex::default(),
        }
    }
}

impl App {
    /// Key of the node's own address.
    pub(crate) fn own_key() -> weft_proto::attachment::AttachmentKey {
        weft_cluster::leases::http_key(weft_proto::names::EXPOSE_ID)
    }

    /// This node's own overlay addresses.
    pub(crate) fn own_addresses(&self) -> Vec<IpAddr> {
        self.ipam.addresses(&Self::own_key())
    }

    /// Computes the intent and hands it to the data plane.
    ///
    /// Nothing is touched before the ledger is known and the leases of an
    /// earlier life are read: what is in the kernel carries packets meanwhile.
    /// False if nothing was handed over for that reason.
    pub(crate) fn publish(&self) -> bool {
        use std::sync::atomic::Ordering;
        if !self.life.recovered.load(Ordering::Acquire) {
            return false;
        }
        let mut routes = lock(&self.overlay.routes);
        let Some(ledger) = routes.ledger.clone() else { return false };
        let settling = !routes.unknown.is_empty() && self.life.started.elapsed() < SETTLE_AT_MOST;
        // The leases are read and handed over under this lock: so of two callers, the one that saw
        // the newer leases also hands them over last. Their generation is taken first: at worst a
        // change is handed over twice.
        routes.published = Some(self.ipam.take_changes().0);
        let (own, peers) = (self.own_addresses(), Arc::clone(&routes.peers));
        let intent = self.ipam.with_leases(|leases| {
            intent::intent(&ledger, self.me, peers, own, leases.values(), settling)
        });
        self.dataplane.set_intent(intent);
        self.publish_policy();
        true
    }

    /// Hands over only the leases that changed, unless somebody has done it. What an
    /// ADD costs must not grow with the pods and peers that are there already.
    fn publish_leases(&self) -> bool {
        let mut routes = lock(&self.overlay.routes);
        let Some(published) = routes.published else {
            drop(routes);
            return self.publish();
        };
        if published == self.ipam.generation() {
            return true;
        }
        let (generation, changed) = self.ipam.take_changes();
        routes.published = Some(generation);
        if changed.iter().any(|(key, _)| *key == Self::own_key()) {
            // It is part of more than the pods.
            drop(routes);
            return self.publish();
        }
        let pods =
            changed.into_iter().map(|(key, lease)| (key, lease.as_ref().and_then(intent::pod)));
        self.dataplane.change_pods(pods.collect());
        self.publish_policy();
        true
    }

    /// Asks for a new life of the agent: something changed that counts at start.
    pub(crate) fn renew(&self, why: String) {
        self.life.renewal.send_replace(Some(why));
    }

    /// What one of the daemon's loops has found when it looked for this, or that it is over.
    pub(crate) fn condition(&self, sought: Reason, condition: Option<Condition>) {
        self.condition_of("", sought, condition);
    }

    /// As [`Self::condition`], where several look for the same: each has a word of its own.
    pub(crate) fn condition_of(
        &self,
        finder: &'static str,
        sought: Reason,
        condition: Option<Condition>,
    ) {
        let mut all = lock(&self.health.conditions);
        let matter = if finder.is_empty() { sought.as_str() } else { finder };
        match condition {
            Some(condition) => {
                let text = format!("{}; {}", condition.message, condition.hint);
                let mut said = lock(&self.health.said);
                if said.is_news(matter, &text, Instant::now()) {
                    tracing::warn!(reason = condition.reason.as_str(), "{text}");
                }
                all.insert((sought, finder), condition);
            }
            None => {
                let over = all.remove(&(sought.clone(), finder));
                if let Some(over) = over.filter(|_| lock(&self.health.said).over(matter)) {
                    tracing::info!(reason = over.reason.as_str(), "resolved");
                }
            }
        }
    }
}

/// The ledger through consensus.
pub struct LedgerRegistry(pub ConsensusHandle);

impl Registry for LedgerRegistry {
    fn ledger(&self) -> Arc<Ledger> {
        self.0.ledger()
    }

    fn propose(
        &self,
        request: RequestId,
        op: Op,
        patience: Duration,
    ) -> BoxFuture<'_, Result<(u64, Outcome), String>> {
        Box::pin(async move {
            self.0.propose_as(request, op, patience).await.map_err(|e| e.to_string())
        })
    }

    fn next_request(&self) -> RequestId {
        self.0.next_request()
    }
}
