//! The daemon: its components, and how they are connected.
//!
//! ```text
//! ledger ──► lease table ──► leases ─┐
//! mesh view ──► peer cache ──────────┼──► Intent ──► data plane
//! HTTP (plugin, CLI, Weave clients) ─┘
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
use weft_cluster::leases::{IpamService, LedgerClient};
use weft_config::Config;
use weft_dataplane::DataplaneHandle;
use weft_dataplane::intent::PeerIntent;
use weft_host::active_since::ActiveSince;
use weft_host::lock;
use weft_host::rate_limit::LogDedup;
use weft_mesh::MeshHandle;
use weft_policy::engine::EngineHandle;
use weft_policy::feed::Feed;

use crate::nodes::detour::{DetourDriver, Detours};

pub use cleanup::cleanup;
pub use start::run;

/// Maximum duration of the *settling* period after a start. Until the address of every peer is
/// known again, kernel objects are added but never removed.
pub const MAX_SETTLING_PERIOD: Duration = Duration::from_secs(60);

/// Grace period before a condition reports that a node is unresponsive or unknown, or that
/// consensus is stalled. These states are normal for a while when agents start, when nodes join,
/// and during a leader election.
pub const PEER_GRACE_PERIOD: Duration = Duration::from_secs(15);

/// The state from which this node's health conditions are built.
pub(crate) struct NodeHealth {
    /// Conditions that the daemon's own loops have raised, keyed by the reason that they check and
    /// by their source. See [`App::set_condition`] and [`App::set_condition_for`].
    pub(crate) conditions: Mutex<BTreeMap<(Reason, &'static str), Condition>>,
    /// Suppresses repeated log lines about these conditions.
    pub(crate) log_dedup: Mutex<LogDedup>,
    /// Tracks when each condition started.
    pub(crate) tracker: crate::conditions::history::ConditionTracker,
    /// When consensus stopped committing entries, if it is stalled.
    pub(crate) stalled_since: Mutex<Option<Instant>>,
    /// State that is kept while a client views the web UI or flows.
    pub(crate) ui: crate::ui::UiState,
    /// Tests and captures in progress.
    pub(crate) diagnostics: crate::diagnose::Sessions,
}

/// The addresses of other nodes, and whether packets reach them.
pub(crate) struct Overlay {
    pub(crate) underlay: Vec<IpAddr>,
    /// The slowly changing inputs of every intent.
    pub(crate) routes: Mutex<Routes>,
    /// State of the probes through the overlay.
    pub(crate) probing: Mutex<crate::nodes::probing::ProbeState>,
    /// Whether the kernels of unresponsive members still respond.
    pub(crate) kernel_checks: Mutex<crate::nodes::kernel_check::KernelChecks>,
    /// Finds detours around failing tunnels.
    pub(crate) detour_driver: Arc<DetourDriver>,
    /// The last known addresses of other nodes.
    pub(crate) table: Mutex<crate::nodes::overlay::OverlayTable>,
}

/// When the agent started, whether it has recovered its leases, and whether it must restart.
pub(crate) struct Lifecycle {
    pub(crate) started: Instant,
    /// False until the leases of the previous run have been recovered.
    pub(crate) recovered: std::sync::atomic::AtomicBool,
    /// The reason why a restart was requested, if one was.
    pub(crate) restart_reason: tokio::sync::watch::Sender<Option<String>>,
}

/// The shared state of the daemon.
pub(crate) struct App {
    pub config: Config,
    pub me: NodeId,
    pub mesh: MeshHandle,
    pub consensus: ConsensusHandle,
    pub dataplane: DataplaneHandle,
    pub encryption: crate::nodes::wireguard::Encryption,
    /// The network policy engine, if this node enforces policy.
    pub policy: Option<EngineHandle>,
    pub ipam: Arc<IpamService>,
    pub ledger_client: Arc<dyn LedgerClient>,
    /// Feeds objects from the API server to the policy engine.
    pub feed: Option<Feed>,
    /// The connection to the Kubernetes API server, if there is one.
    pub kubernetes: Option<crate::kubernetes::KubeContext>,
    /// The CNI plugin that this node used before, while anything of it remains.
    pub previous_cni: Option<crate::takeover::TakeoverRecord>,
    pub(crate) health: NodeHealth,
    pub(crate) overlay: Overlay,
    pub(crate) lifecycle: Lifecycle,
}

#[derive(Debug, Default)]
pub(crate) struct Routes {
    pub ledger: Option<Arc<Ledger>>,
    pub peers: Arc<BTreeMap<NodeId, PeerIntent>>,
    pub detours: Detours,
    /// Block owners whose underlay address is not known yet, so no route to them can be installed.
    pub unknown: ActiveSince<NodeId>,
    /// Generation of the leases that were last published to the data plane.
    published: Option<u64>,
}

impl Overlay {
    fn new(config: &Config, underlay: Vec<IpAddr>) -> Self {
        let detours =
            if config.detours { Detours::open(&config.state_dir) } else { Detours::default() };
        Self {
            underlay,
            detour_driver: DetourDriver::new(&detours, config.vxlan_port),
            routes: Mutex::new(Routes { detours, ..Routes::default() }),
            probing: Mutex::default(),
            kernel_checks: Mutex::default(),
            table: Mutex::default(),
        }
    }
}

impl App {
    /// Returns the attachment key of the node's own overlay address.
    pub(crate) fn own_key() -> weft_proto::attachment::AttachmentKey {
        weft_cluster::leases::http_key(weft_proto::names::EXPOSE_ID)
    }

    /// Returns this node's own overlay addresses.
    pub(crate) fn own_addresses(&self) -> Vec<IpAddr> {
        self.ipam.addresses(&Self::own_key())
    }

    /// Computes the full desired kernel state (the intent) and publishes it to the data plane.
    ///
    /// Does nothing and returns false until the ledger is known and the leases of the previous run
    /// are recovered. The existing kernel state keeps forwarding packets until then.
    pub(crate) fn publish_intent(&self) -> bool {
        use std::sync::atomic::Ordering;
        if !self.lifecycle.recovered.load(Ordering::Acquire) {
            return false;
        }
        let mut routes = lock(&self.overlay.routes);
        let Some(ledger) = routes.ledger.clone() else { return false };
        let settling =
            !routes.unknown.is_empty() && self.lifecycle.started.elapsed() < MAX_SETTLING_PERIOD;
        // The leases are read and published under this lock, so of two concurrent callers, the one
        // that saw the newer leases also publishes last. The generation is read first, so at worst
        // a change is published twice.
        routes.published = Some(self.ipam.take_changes().0);
        let (own, peers) = (self.own_addresses(), Arc::clone(&routes.peers));
        let intent = self.ipam.with_leases(|leases| {
            intent::intent(&ledger, self.me, peers, own, leases.values(), settling)
        });
        self.dataplane.set_intent(intent);
        self.publish_policy();
        true
    }

    /// Publishes to the data plane only the leases that changed, unless another caller already has.
    /// This keeps the cost of a CNI ADD independent of the number of pods and peers.
    fn publish_leases(&self) -> bool {
        let mut routes = lock(&self.overlay.routes);
        let Some(published) = routes.published else {
            drop(routes);
            return self.publish_intent();
        };
        if published == self.ipam.generation() {
            return true;
        }
        let (generation, changed) = self.ipam.take_changes();
        routes.published = Some(generation);
        if changed.iter().any(|(key, _)| *key == Self::own_key()) {
            // The node's own address affects more of the intent than just the pods.
            drop(routes);
            return self.publish_intent();
        }
        let pods =
            changed.into_iter().map(|(key, lease)| (key, lease.as_ref().and_then(intent::pod)));
        self.dataplane.change_pods(pods.collect());
        self.publish_policy();
        true
    }

    /// Requests a restart of the agent, because something that is only read at startup has changed.
    pub(crate) fn schedule_restart(&self, why: String) {
        self.lifecycle.restart_reason.send_replace(Some(why));
    }

    /// Raises the condition that one of the daemon's loops found, or clears it if `condition` is
    /// `None`. `checked` is the reason that the loop checked for.
    pub(crate) fn set_condition(&self, checked: Reason, condition: Option<Condition>) {
        self.set_condition_for("", checked, condition);
    }

    /// Like [`Self::set_condition`], for a reason that several loops check. Each loop passes its
    /// own `source`.
    pub(crate) fn set_condition_for(
        &self,
        source: &'static str,
        checked: Reason,
        condition: Option<Condition>,
    ) {
        let mut all = lock(&self.health.conditions);
        let topic = if source.is_empty() { checked.as_str() } else { source };
        match condition {
            Some(condition) => {
                let text = format!("{}; {}", condition.message, condition.hint);
                let mut log_dedup = lock(&self.health.log_dedup);
                if log_dedup.should_log(topic, &text, Instant::now()) {
                    tracing::warn!(reason = condition.reason.as_str(), "{text}");
                }
                all.insert((checked, source), condition);
            }
            None => {
                let resolved = all.remove(&(checked.clone(), source));
                if let Some(resolved) =
                    resolved.filter(|_| lock(&self.health.log_dedup).resolve(topic))
                {
                    tracing::info!(reason = resolved.reason.as_str(), "resolved");
                }
            }
        }
    }
}

/// Reads and changes the ledger through consensus.
pub struct ConsensusLedgerClient(pub ConsensusHandle);

impl LedgerClient for ConsensusLedgerClient {
    fn ledger(&self) -> Arc<Ledger> {
        self.0.ledger()
    }

    fn propose(
        &self,
        request: RequestId,
        op: Op,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<(u64, Outcome), String>> {
        Box::pin(
            async move { self.0.propose_as(request, op, timeout).await.map_err(|e| e.to_string()) },
        )
    }

    fn next_request(&self) -> RequestId {
        self.0.next_request()
    }
}
