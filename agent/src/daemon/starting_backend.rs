//! The waiting room: answers HTTP while the agent is not up yet, so that nobody
//! takes a first start that waits for one that hangs.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use anyhow::Result;
use ipnet::IpNet;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use weft_ipam::Ledger;
use weft_proto::api::{
    AttachRequest, Attachment, ClusterStatus, Condition, ConsensusStatus, DataplaneStatus, GcReply,
    GcRequest, Health, IpamStatus, LeaseInfo, MeshStatus, NodeStatus, NodeTakeover, OverlayStatus,
    Readiness, Reason, Status,
};
use weft_proto::attachment::AttachmentKey;
use weft_proto::id::NodeId;
use weft_proto::settings::Takeover;

use super::listeners::Listeners;
use crate::api::backend::Backend;
use crate::api::{self, Token};
use crate::daemon::status::explain_unready;
use crate::kubernetes::{denied, publish_events};
use crate::nodes::ask::Asked;
use crate::nodes::cluster_status::cluster_status;
use crate::takeover::steering;
use futures_util::future::BoxFuture;
use weft_cluster::consensus::ConsensusHandle;
use weft_cluster::leases::BackendError;
use weft_config::Config;
use weft_host::lock;
use weft_host::machine::spawn;
use weft_kube::Kube;
use weft_kube::event_queue::HOLD;
use weft_kube::events::Emitter;
use weft_mesh::MeshHandle;
use weft_policy::explain::{Explanation, Question};

/// Conditions while the agent is not up yet.
pub(crate) type Waits = Arc<Mutex<Vec<Condition>>>;

/// The daemon before there is one.
pub(crate) struct StartingBackend {
    id: NodeId,
    config: Config,
    pub(crate) started: Instant,
    kube: Option<Kube>,
    pub(crate) waits: Waits,
    /// Who waits for long is in touch with the others.
    pub(crate) mesh: OnceLock<MeshHandle>,
    /// And goes on voting, if it was in the cluster before.
    pub(crate) consensus: OnceLock<ConsensusHandle>,
    /// Why a new life of the agent is wanted.
    pub(crate) renewal: watch::Sender<Option<String>>,
}

/// The same, at work.
pub(crate) struct StartingServer {
    pub(crate) backend: Arc<StartingBackend>,
    close: oneshot::Sender<()>,
    serving: JoinHandle<()>,
    telling: Option<JoinHandle<()>>,
}

impl StartingServer {
    /// Answers on the daemon's own listeners, and tells Kubernetes why the agent is not up.
    pub(crate) fn open(backend: StartingBackend, local: &Listeners, token: &Token) -> Result<Self> {
        let (port, socket) = local.lend()?;
        let options = api::ApiOptions {
            token: token.clone(),
            callers: backend.config.api_callers,
            limits: api::Limits::default(),
            stats: Arc::default(),
            pending: Arc::default(),
        };
        let backend = Arc::new(backend);
        let (close, closed) = oneshot::channel();
        let closed = async {
            let _ = closed.await;
        };
        let here: Arc<dyn Backend> = Arc::clone(&backend) as Arc<dyn Backend>;
        let serving = spawn(api::serve(port, socket, here, options, closed));
        let telling = backend.kube.clone().map(|kube| {
            let here = Arc::clone(&backend);
            let told = move || (here.conditions(), HOLD);
            spawn(publish_events::publish(Emitter::new(kube), told))
        });
        Ok(Self { backend, close, serving, telling })
    }

    /// Connections get a moment to end.
    pub(crate) async fn close(self) {
        if let Some(telling) = self.telling {
            telling.abort();
        }
        let _ = self.close.send(());
        // An error means that it was cancelled, which is an end too.
        let _ended = self.serving.await;
    }
}

impl StartingBackend {
    pub(crate) fn new(config: &Config, id: NodeId, kube: Option<Kube>, waits: Waits) -> Self {
        Self {
            id,
            config: config.clone(),
            started: Instant::now(),
            kube,
            waits,
            mesh: OnceLock::new(),
            consensus: OnceLock::new(),
            renewal: watch::Sender::new(None),
        }
    }

    /// Why the agent is not up.
    pub(crate) fn conditions(&self) -> Vec<Condition> {
        let mut all = lock(&self.waits).clone();
        let denied = self.kube.as_ref().and_then(denied);
        all.extend(denied.filter(|d| all.iter().all(|known| known.reason != d.reason)));
        all
    }

    fn why(&self) -> String {
        let first = self.conditions().into_iter().next();
        first.map_or_else(|| "the agent is starting".to_owned(), |c| c.message)
    }

    fn not_yet<T: Send + 'static>(&self) -> BoxFuture<'_, Result<T, BackendError>> {
        let error = BackendError::NotReady(self.why());
        Box::pin(async move { Err(error) })
    }
}

impl Asked for StartingBackend {
    fn settings(&self) -> &Config {
        &self.config
    }

    fn mesh(&self) -> Option<&MeshHandle> {
        self.mesh.get()
    }

    fn ledger(&self) -> Arc<Ledger> {
        self.consensus.get().map(ConsensusHandle::ledger).unwrap_or_default()
    }

    fn kube(&self) -> Option<&Kube> {
        self.kube.as_ref()
    }

    fn start_anew(&self, why: String) {
        self.renewal.send_replace(Some(why));
    }
}

impl Backend for StartingBackend {
    fn status(&self) -> Status {
        let mut conditions = self.conditions();
        explain_unready(&mut conditions, &self.readiness());
        conditions.extend(crate::conditions::settings::unknown_variables(&self.config));
        Status {
            health: conditions.iter().map(|c| c.health).max().unwrap_or_default(),
            node: NodeStatus {
                id: self.id.to_string(),
                name: self.config.node_name.clone(),
                version: env!("CARGO_PKG_VERSION").to_owned(),
                cluster: self.ledger().cluster().map(|it| it.to_string()).unwrap_or_default(),
                uptime_s: self.started.elapsed().as_secs(),
                underlay: Vec::new(),
                overlay: Vec::new(),
            },
            mesh: self.mesh.get().map_or_else(MeshStatus::default, MeshHandle::status),
            consensus: ConsensusStatus {
                role: "founding".to_owned(),
                waiting: Some(self.why()),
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
            kubernetes: self.kube.as_ref().map(|kube| kube.status(None)),
            policy: None,
            conditions,
        }
    }

    /// Where pods have another network, and weft is only to say what it would do, nobody waits for it.
    fn readiness(&self) -> Readiness {
        let ready = self
            .conditions()
            .iter()
            .any(|it| it.reason == Reason::OldNetwork && it.health == Health::Degraded);
        Readiness { ready, connectivity: false, passing: true, reasons: vec![self.why()] }
    }

    fn config(&self) -> serde_json::Value {
        self.config.report(None)
    }

    fn cluster(&self) -> BoxFuture<'_, ClusterStatus> {
        Box::pin(cluster_status(self))
    }

    fn takeover(
        &self,
        node: Option<String>,
    ) -> BoxFuture<'_, Result<Vec<NodeTakeover>, BackendError>> {
        Box::pin(async move { steering::collect_progress(self, node.as_deref()).await })
    }

    fn steer_takeover(
        &self,
        node: String,
        wish: Takeover,
    ) -> BoxFuture<'_, Result<NodeTakeover, BackendError>> {
        Box::pin(async move { steering::steer(self, &node, wish).await })
    }

    fn attach(&self, _: AttachRequest) -> BoxFuture<'_, Result<Attachment, BackendError>> {
        self.not_yet()
    }

    fn detach(&self, _: AttachmentKey) -> BoxFuture<'_, Result<bool, BackendError>> {
        self.not_yet()
    }

    fn attachment(&self, _: &AttachmentKey) -> Option<LeaseInfo> {
        None
    }

    fn knows_leases(&self) -> bool {
        false
    }

    fn gc(&self, _: GcRequest) -> BoxFuture<'_, Result<GcReply, BackendError>> {
        self.not_yet()
    }

    fn leases(&self) -> Vec<LeaseInfo> {
        Vec::new()
    }

    fn allocate(
        &self,
        _: String,
        _: Option<IpNet>,
        _: Duration,
    ) -> BoxFuture<'_, Result<IpNet, BackendError>> {
        self.not_yet()
    }

    fn lookup(&self, _: &str, _: Option<IpNet>) -> Vec<IpNet> {
        Vec::new()
    }

    fn claim(&self, _: String, _: IpNet, _: Duration) -> BoxFuture<'_, Result<(), BackendError>> {
        self.not_yet()
    }

    fn release(&self, _: &str) -> BoxFuture<'_, Result<usize, BackendError>> {
        self.not_yet()
    }

    fn release_one(&self, _: &str, _: IpAddr) -> BoxFuture<'_, Result<(), BackendError>> {
        self.not_yet()
    }

    fn owned(&self) -> BTreeMap<String, Vec<IpNet>> {
        BTreeMap::new()
    }

    fn default_subnet(&self) -> Option<IpNet> {
        self.config.ranges.first().copied()
    }

    fn prime(&self, _: Duration) -> BoxFuture<'_, Result<(), BackendError>> {
        self.not_yet()
    }

    fn connect(&self, _: Vec<String>, _: bool) -> Result<(), BackendError> {
        Err(BackendError::NotReady(self.why()))
    }

    fn forget(&self, _: Vec<String>) {}

    fn expose(&self, _: IpNet, _: bool) -> BoxFuture<'_, Result<(), BackendError>> {
        self.not_yet()
    }

    fn leave(&self) -> BoxFuture<'_, Result<(), BackendError>> {
        self.not_yet()
    }

    fn remove_peer(&self, _: String, _: bool) -> BoxFuture<'_, Result<u64, BackendError>> {
        self.not_yet()
    }

    fn recover(&self, _: bool) -> BoxFuture<'_, Result<u64, BackendError>> {
        self.not_yet()
    }

    fn explain(&self, _: Question) -> BoxFuture<'_, Result<Explanation, BackendError>> {
        self.not_yet()
    }

    fn grow(&self, _: IpNet) -> BoxFuture<'_, Result<(), BackendError>> {
        self.not_yet()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use weft_config::{Flags, MapEnv};
    use weft_testkit::TempDir;
    use weft_testkit::plain_kubeconfig;

    #[tokio::test]
    async fn a_start_that_nothing_has_gone_wrong_in_yet_is_not_called_well() {
        let dir = TempDir::new();
        let path = dir.join("kubeconfig");
        plain_kubeconfig(&path).unwrap();
        let env = MapEnv::new([("KUBECONFIG", path.to_str().unwrap())]);
        let config = Config::parse(&env, &Flags::new()).unwrap();
        let kube = Kube::find(&config).unwrap().unwrap();
        let server = StartingBackend::new(&config, NodeId([1; 16]), Some(kube), Waits::default());
        let status = server.status();
        assert_eq!((status.health, status.conditions.len()), (Health::Broken, 1));
        assert_eq!(status.conditions[0].message, "the agent is starting");
    }
}
