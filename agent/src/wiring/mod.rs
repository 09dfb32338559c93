//! Creates the features, gives each the handles that it needs, and starts their tasks.

mod observers;
mod optional;
mod pod_network;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use anyhow::Result;
use tokio::task::JoinSet;
use weft_api::Token;
use weft_api::backend::{Backends, ServiceBackend, StatusBackend};
use weft_cluster::consensus::ConsensusHandle;
use weft_cluster::leases::{IpamService, LedgerClient};
use weft_cluster::ledger_client::ConsensusLedgerClient;
use weft_config::Config;
use weft_controller::KubeContext;
use weft_dataplane::DataplaneHandle;
use weft_dataplane::virtual_ip_probes::VirtualIpProbes;
use weft_health::Conditions;
use weft_health::restart::RestartRequests;
use weft_health::settings::comment_as_key;
use weft_health::tracker::ConditionTracker;
use weft_host::pending_tasks::PendingTasks;
use weft_kube::Kube;
use weft_kube::events::Emitter;
use weft_mesh::MeshHandle;
use weft_mesh::net::PeerNet;
use weft_overlay::liveness::Liveness;
use weft_overlay::underlay::AddressTracker;
use weft_overlay::wireguard::Encryption;
use weft_pods::policy_feed::NetworkPolicy;
use weft_policy::engine::EngineHandle;
use weft_policy::feed::Feed;
use weft_proto::api::Reason;
use weft_proto::id::NodeId;

use crate::components::open_leases;
use crate::features::Features;
use crate::http::HttpServers;
use crate::listeners::Listeners;
use crate::migration::{self, PreviousCni};
use crate::restart::RestartWatcher;
use crate::status::StatusReporter;

/// The running components that the features are built on.
pub(crate) struct Components {
    pub(crate) config: Arc<Config>,
    pub(crate) underlay: Vec<IpAddr>,
    pub(crate) dataplane: DataplaneHandle,
    pub(crate) policy: Option<EngineHandle>,
    pub(crate) mesh: MeshHandle,
    pub(crate) encryption: Arc<Encryption>,
    pub(crate) consensus: ConsensusHandle,
    pub(crate) kubernetes: Option<Arc<KubeContext>>,
    pub(crate) address_tracker: AddressTracker,
    pub(crate) feed: Option<Feed>,
    /// The cluster keys at startup.
    pub(crate) keys: Vec<String>,
    pub(crate) previous_cni: PreviousCni,
}

/// What is needed to supervise and stop the running features.
pub(crate) struct Running {
    pub(crate) policy: Arc<NetworkPolicy>,
    pub(crate) features: Features,
    pub(crate) reporter: Arc<StatusReporter>,
    /// These tasks run forever.
    pub(crate) tasks: JoinSet<()>,
    pub(crate) restart_watcher: Arc<RestartWatcher>,
}

/// All handles while the features are created. Each feature gets clones of only those that it needs.
struct Wiring {
    config: Arc<Config>,
    me: NodeId,
    started: Instant,
    underlay: Vec<IpAddr>,
    dataplane: DataplaneHandle,
    policy: Option<EngineHandle>,
    mesh: MeshHandle,
    encryption: Arc<Encryption>,
    consensus: ConsensusHandle,
    kubernetes: Option<Arc<KubeContext>>,
    previous_cni: PreviousCni,
    ipam: Arc<IpamService>,
    ledger_client: Arc<dyn LedgerClient>,
    conditions: Arc<Conditions>,
    tracker: Arc<ConditionTracker>,
    restart: RestartRequests,
    liveness: Liveness,
    tasks: PendingTasks,
}

impl Wiring {
    fn kube(&self) -> Option<Kube> {
        self.kubernetes.as_ref().map(|context| context.kube.clone())
    }

    fn kube_and_events(&self) -> Option<(Kube, Emitter)> {
        self.kubernetes.as_ref().map(|context| (context.kube.clone(), context.events.clone()))
    }
}

/// Creates all features, recovers the leases of the previous run, and then starts all tasks and the
/// HTTP servers.
pub(crate) async fn wire(
    components: Components,
    listeners: Listeners,
    token: Token,
) -> Result<Running> {
    let Components { config, mesh, consensus, .. } = components;
    let (me, ledger) = (mesh.me(), consensus.ledger());
    let (ipam, journal_contents) =
        open_leases(&config, me, &ledger, &components.previous_cni).await?;
    let mut wiring = Wiring {
        me,
        started: Instant::now(),
        underlay: components.underlay,
        dataplane: components.dataplane,
        policy: components.policy,
        encryption: components.encryption,
        kubernetes: components.kubernetes,
        previous_cni: components.previous_cni,
        ipam,
        ledger_client: Arc::new(ConsensusLedgerClient(consensus.clone())),
        conditions: Arc::default(),
        tracker: Arc::new(ConditionTracker::open(&config.run_dir)),
        restart: RestartRequests::default(),
        liveness: Liveness::default(),
        tasks: PendingTasks::default(),
        config,
        mesh,
        consensus,
    };
    wiring.conditions.set(Reason::CommentAsKey, comment_as_key(&components.keys));

    let donations = wiring.open_donations()?;
    let pods = wiring.start_pods(components.feed, &token, donations.clone());
    let multicast = wiring.start_multicast()?;
    let overlay = wiring.start_overlay(components.address_tracker, &pods, multicast.clone());
    let virtual_ips = VirtualIpProbes::default();
    let optional = wiring.start_service_features(&overlay, multicast, virtual_ips.clone())?;
    let canary = wiring.start_canary(&pods, &overlay, virtual_ips);
    let reporter = wiring.start_status(&pods, &overlay, &optional, &canary);
    let status: Arc<dyn StatusBackend> = reporter.clone();

    wiring.guard_identity(&ledger, &journal_contents);
    wiring.recover_leases(&pods, &journal_contents, donations).await?;
    wiring.start_installer(&status);
    wiring.start_controller(&overlay, &status);
    let diagnostics = wiring.start_diagnostics(&pods, &overlay, &optional, &canary, &status);
    let web_ui = wiring.start_web_ui(&overlay, &optional, &canary, &status);
    wiring.start_housekeeping();

    let mut features = optional.list(&canary);
    features.push(web_ui.clone());
    let backends = Backends {
        status,
        cluster: Arc::new(wiring.cluster_admin(&pods, overlay)),
        attachments: pods.attachments,
        addresses: pods.weave_ipam,
        networks: Some(pods.networks),
        migration: migration::backend(reporter.clone()),
        diagnostics,
        services: optional.services.map(|proxy| proxy as Arc<dyn ServiceBackend>),
        names: Some(optional.names),
        observer: Some(web_ui),
    };
    let (kube, ipam) = (wiring.kube(), wiring.ipam.clone());
    let Wiring { config, started, consensus, conditions, restart, previous_cni, mut tasks, .. } =
        wiring;
    let servers = HttpServers {
        config: config.clone(),
        conditions: conditions.clone(),
        backends,
        previous_cni,
    };
    Arc::new(servers).serve(&mut tasks, listeners.into_tokio()?, token);
    let restart_watcher =
        Arc::new(RestartWatcher { config, started, consensus, ipam, kube, conditions, restart });
    Ok(Running { policy: pods.policy, features, reporter, tasks: tasks.spawn(), restart_watcher })
}
