//! Serves the HTTP API while the agent is still starting, so that a first start that is waiting for
//! something is not mistaken for a hang.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::future::BoxFuture;
use ipnet::IpNet;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use weft_api::backend::{
    AddressBackend, AttachmentBackend, Backends, ClusterBackend, DiagnosticsBackend, StatusBackend,
};
use weft_api::{ApiOptions, Limits, Token};
use weft_cluster::consensus::ConsensusHandle;
use weft_cluster::leases::BackendError;
use weft_config::Config;
use weft_controller::{access_denied, publish_events};
use weft_health::restart::RestartRequests;
use weft_health::startup::StartupConditions;
use weft_host::lock;
use weft_host::machine::spawn;
use weft_ipam::Ledger;
use weft_kube::Kube;
use weft_kube::event_queue::EVENT_DEBOUNCE_DELAY;
use weft_kube::events::Emitter;
use weft_mesh::MeshHandle;
use weft_overlay::cluster_status::cluster_status;
use weft_overlay::query::MeshAgent;
use weft_policy::explain::{ExplainQuery, Explanation};
use weft_proto::api::{
    AttachRequest, Attachment, ClusterStatus, Condition, ConsensusRole, ConsensusStatus,
    DataplaneStatus, GcReply, GcRequest, Health, IpamStatus, LeaseInfo, MeshStatus, NodeStatus,
    OverlayStatus, Readiness, Reason, Status,
};
use weft_proto::attachment::AttachmentKey;
use weft_proto::id::NodeId;

use crate::listeners::Listeners;
use crate::migration;
use crate::status::explain_unready;

/// The API backend that stands in for the features until the agent is up.
pub(crate) struct StartingBackend {
    id: NodeId,
    config: Config,
    pub(crate) started: Instant,
    kube: Option<Kube>,
    pub(crate) waits: StartupConditions,
    /// Set if the agent joins the mesh during a long wait.
    pub(crate) mesh: OnceLock<MeshHandle>,
    /// Set if the agent keeps voting during that wait, because it was already in the cluster.
    pub(crate) consensus: OnceLock<ConsensusHandle>,
    pub(crate) restart: RestartRequests,
}

/// A running HTTP server for a [`StartingBackend`].
pub(crate) struct StartingServer {
    pub(crate) backend: Arc<StartingBackend>,
    close: oneshot::Sender<()>,
    server_task: JoinHandle<()>,
    events_task: Option<JoinHandle<()>>,
}

impl StartingServer {
    /// Serves on the daemon's own listeners, and publishes Kubernetes Events that say why the agent
    /// is not up.
    pub(crate) fn open(backend: StartingBackend, local: &Listeners, token: &Token) -> Result<Self> {
        let (port, socket) = local.duplicate()?;
        let options = ApiOptions {
            token: token.clone(),
            callers: backend.config.api_callers,
            limits: Limits::default(),
            stats: Arc::default(),
            pending: Arc::default(),
        };
        let backend = Arc::new(backend);
        let (close, closed) = oneshot::channel();
        let closed = async {
            let _ = closed.await;
        };
        let shared = Backends::required(&backend, migration::backend(backend.clone()));
        let server_task = spawn(weft_api::serve(port, socket, shared, options, closed));
        let events_task = backend.kube.clone().map(|kube| {
            let shared = Arc::clone(&backend);
            let conditions = move || (shared.conditions(), EVENT_DEBOUNCE_DELAY);
            spawn(publish_events::publish(Emitter::new(kube), conditions))
        });
        Ok(Self { backend, close, server_task, events_task })
    }

    /// Stops the server. Open connections get a short grace period.
    pub(crate) async fn close(self) {
        if let Some(events_task) = self.events_task {
            events_task.abort();
        }
        let _ = self.close.send(());
        // An error means that the task was canceled, so it has stopped too.
        let _ended = self.server_task.await;
    }
}

impl StartingBackend {
    pub(crate) fn new(
        config: &Config,
        id: NodeId,
        kube: Option<Kube>,
        waits: StartupConditions,
    ) -> Self {
        Self {
            id,
            config: config.clone(),
            started: Instant::now(),
            kube,
            waits,
            mesh: OnceLock::new(),
            consensus: OnceLock::new(),
            restart: RestartRequests::default(),
        }
    }

    /// Returns the conditions that say why the agent is not up.
    pub(crate) fn conditions(&self) -> Vec<Condition> {
        let mut all = lock(&self.waits).clone();
        // A denial that blocks the startup is among the waits. Any other denial must not come
        // first, because the first condition is reported as the reason why the agent is not up.
        if all.is_empty() {
            return all;
        }
        let denied = self.kube.as_ref().and_then(access_denied);
        all.extend(denied.filter(|d| all.iter().all(|known| known.reason != d.reason)));
        all
    }

    fn wait_reason(&self) -> String {
        let first = self.conditions().into_iter().next();
        first.map_or_else(|| "the agent is starting".to_owned(), |c| c.message)
    }

    fn not_ready<T: Send + 'static>(&self) -> BoxFuture<'_, Result<T, BackendError>> {
        let error = BackendError::NotReady(self.wait_reason());
        Box::pin(async move { Err(error) })
    }
}

impl MeshAgent for StartingBackend {
    fn settings(&self) -> &Config {
        &self.config
    }

    fn mesh(&self) -> Option<&MeshHandle> {
        self.mesh.get()
    }

    fn ledger(&self) -> Arc<Ledger> {
        self.consensus.get().map_or_default(ConsensusHandle::ledger)
    }

    fn kube(&self) -> Option<&Kube> {
        self.kube.as_ref()
    }

    fn request_restart(&self, why: String) {
        self.restart.request(why);
    }
}

impl StatusBackend for StartingBackend {
    fn status(&self) -> Status {
        let mut conditions = self.conditions();
        explain_unready(&mut conditions, &self.readiness());
        conditions.extend(weft_health::settings::unknown_variables(&self.config));
        Status {
            health: conditions.iter().map(|c| c.health).max().unwrap_or_default(),
            node: NodeStatus {
                id: self.id.to_string(),
                name: self.config.node_name.clone(),
                version: env!("CARGO_PKG_VERSION").to_owned(),
                commit: weft_host::build::commit().map(str::to_owned),
                cluster: self.ledger().cluster().map_or_default(|it| it.to_string()),
                uptime_s: self.started.elapsed().as_secs(),
                underlay: Vec::new(),
                overlay: Vec::new(),
            },
            mesh: self.mesh.get().map_or_else(MeshStatus::default, MeshHandle::status),
            consensus: ConsensusStatus {
                role: ConsensusRole::Founding,
                waiting: Some(self.wait_reason()),
                ..ConsensusStatus::default()
            },
            ipam: IpamStatus {
                state: "idle".to_owned(),
                ranges: self.config.ranges.clone(),
                ..IpamStatus::default()
            },
            dataplane: DataplaneStatus::default(),
            overlay: OverlayStatus::default(),
            encryption: None,
            services: None,
            load_balancer: None,
            multicast: None,
            firewall: None,
            canary: None,
            awaited_checks: Vec::new(),
            table_repairs: [].into(),
            kubernetes: self.kube.as_ref().map(|kube| kube.status(None)),
            policy: None,
            conditions,
        }
    }

    fn cluster(&self) -> BoxFuture<'_, ClusterStatus> {
        Box::pin(cluster_status(self))
    }

    /// Reports ready if the pods still use the previous CNI plugin and weft only reports what a
    /// migration would do. Nothing depends on this agent then.
    fn readiness(&self) -> Readiness {
        let ready = self
            .conditions()
            .iter()
            .any(|it| it.reason == Reason::OldNetwork && it.health == Health::Degraded);
        Readiness { ready, connectivity: false, transient: true, reasons: vec![self.wait_reason()] }
    }

    fn config(&self) -> serde_json::Value {
        self.config.report(None)
    }
}

impl AttachmentBackend for StartingBackend {
    fn attach(&self, _: AttachRequest) -> BoxFuture<'_, Result<Attachment, BackendError>> {
        self.not_ready()
    }

    fn detach(&self, _: AttachmentKey) -> BoxFuture<'_, Result<bool, BackendError>> {
        self.not_ready()
    }

    fn attachment(&self, _: &AttachmentKey) -> Option<LeaseInfo> {
        None
    }

    fn has_loaded_leases(&self) -> bool {
        false
    }

    fn gc(&self, _: GcRequest) -> BoxFuture<'_, Result<GcReply, BackendError>> {
        self.not_ready()
    }

    fn leases(&self) -> Vec<LeaseInfo> {
        Vec::new()
    }
}

impl AddressBackend for StartingBackend {
    fn allocate(
        &self,
        _: String,
        _: Option<IpNet>,
        _: Duration,
    ) -> BoxFuture<'_, Result<IpNet, BackendError>> {
        self.not_ready()
    }

    fn lookup(&self, _: &str, _: Option<IpNet>) -> Vec<IpNet> {
        Vec::new()
    }

    fn claim(&self, _: String, _: IpNet, _: Duration) -> BoxFuture<'_, Result<(), BackendError>> {
        self.not_ready()
    }

    fn release(&self, _: &str) -> BoxFuture<'_, Result<usize, BackendError>> {
        self.not_ready()
    }

    fn release_one(&self, _: &str, _: IpAddr) -> BoxFuture<'_, Result<(), BackendError>> {
        self.not_ready()
    }

    fn addresses_by_id(&self) -> BTreeMap<String, Vec<IpNet>> {
        BTreeMap::new()
    }

    fn default_subnet(&self) -> Option<IpNet> {
        self.config.ranges.first().copied()
    }

    fn wait_until_joined(&self, _: Duration) -> BoxFuture<'_, Result<(), BackendError>> {
        self.not_ready()
    }

    fn expose(&self, _: IpNet, _: bool) -> BoxFuture<'_, Result<(), BackendError>> {
        self.not_ready()
    }
}

impl ClusterBackend for StartingBackend {
    fn connect(&self, _: Vec<String>, _: bool) -> Result<(), BackendError> {
        Err(BackendError::NotReady(self.wait_reason()))
    }

    fn forget(&self, _: Vec<String>) {}

    fn leave(&self) -> BoxFuture<'_, Result<(), BackendError>> {
        self.not_ready()
    }

    fn remove_peer(&self, _: String, _: bool) -> BoxFuture<'_, Result<u64, BackendError>> {
        self.not_ready()
    }

    fn recover(&self, _: bool) -> BoxFuture<'_, Result<u64, BackendError>> {
        self.not_ready()
    }

    fn check_peer_removal(&self, _: String, _: bool) -> BoxFuture<'_, Result<u64, BackendError>> {
        self.not_ready()
    }

    fn check_range(&self, _: IpNet) -> BoxFuture<'_, Result<(), BackendError>> {
        self.not_ready()
    }

    fn grow(&self, _: IpNet) -> BoxFuture<'_, Result<(), BackendError>> {
        self.not_ready()
    }
}

impl DiagnosticsBackend for StartingBackend {
    fn explain(&self, _: ExplainQuery) -> BoxFuture<'_, Result<Explanation, BackendError>> {
        self.not_ready()
    }
}

#[cfg(test)]
mod tests {
    use weft_config::{Flags, MapEnv};
    use weft_testkit::TempDir;
    use weft_testkit::write_plain_kubeconfig;

    use super::*;

    #[tokio::test]
    async fn a_starting_agent_without_problems_is_not_reported_as_healthy() {
        let dir = TempDir::new();
        let path = dir.join("kubeconfig");
        write_plain_kubeconfig(&path).unwrap();
        let env = MapEnv::new([("KUBECONFIG", path.to_str().unwrap())]);
        let config = Config::parse(&env, &Flags::new()).unwrap();
        let kube = Kube::from_config(&config).unwrap().unwrap();
        let server = StartingBackend::new(
            &config,
            NodeId([1; 16]),
            Some(kube),
            StartupConditions::default(),
        );
        let status = server.status();
        assert_eq!((status.health, status.conditions.len()), (Health::Broken, 1));
        assert_eq!(status.conditions[0].message, "the agent is starting");
    }
}
