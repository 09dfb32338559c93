//! The interfaces between the HTTP API and the agent, one for each group of routes.
//!
//! Dropping a future cancels the request, so nothing stays queued for a client that has
//! disconnected.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use ipnet::IpNet;
use weft_cluster::leases::BackendError;
use weft_policy::NO_POLICY;
use weft_policy::explain::{ExplainQuery, Explanation};
use weft_proto::api::dns::{FollowNames, NameChanges, NameRecord};
use weft_proto::api::flows::Flows;
use weft_proto::api::services::ServiceList;
use weft_proto::api::{
    AttachRequest, Attachment, ClusterStatus, Condition, GcReply, GcRequest, JoinNetwork,
    LeaseInfo, NetworkInfo, NodeTakeover, Readiness, Status,
};
use weft_proto::attachment::AttachmentKey;
use weft_proto::settings::Takeover;

use crate::messages::{Document, NodeReply, RelayRequest, Scope, Selection, WorkloadQuery};

/// The error message of routes that need a fully started agent.
pub(crate) const STILL_STARTING: &str =
    "the agent is still starting; `agent status` shows what it is waiting for";

/// The implementations of all route groups.
#[derive(Clone)]
pub struct Backends {
    /// The state of this node and of the cluster, for the status routes and the metrics.
    pub status: Arc<dyn StatusBackend>,
    /// The operations of the CNI plugin.
    pub attachments: Arc<dyn AttachmentBackend>,
    /// Weave Net's IPAM API, which allocates addresses without creating interfaces.
    pub addresses: Arc<dyn AddressBackend>,
    /// Changes to the cluster's connections, members and pod CIDRs.
    pub cluster: Arc<dyn ClusterBackend>,
    /// The migration from another CNI plugin (`agent takeover`).
    pub migration: Arc<dyn MigrationBackend>,
    /// The diagnostic commands.
    pub diagnostics: Arc<dyn DiagnosticsBackend>,
    /// Named networks. `None` while the agent is starting.
    pub networks: Option<Arc<dyn NetworkBackend>>,
    /// The service proxy, or `None` if it is not running.
    pub services: Option<Arc<dyn ServiceBackend>>,
    /// The names of containers, or `None` while the agent is starting.
    pub names: Option<Arc<dyn NameBackend>>,
    /// The data source of the web UI, or `None` while the agent is starting.
    pub observer: Option<Arc<dyn Observer>>,
}

impl Backends {
    /// Serves the migration's routes from `migration`, and the other required routes from `backend`.
    pub fn required<T>(backend: &Arc<T>, migration: Arc<dyn MigrationBackend>) -> Self
    where
        T: StatusBackend + AttachmentBackend + AddressBackend + ClusterBackend + DiagnosticsBackend,
    {
        Self {
            status: backend.clone(),
            attachments: backend.clone(),
            addresses: backend.clone(),
            cluster: backend.clone(),
            migration,
            diagnostics: backend.clone(),
            networks: None,
            services: None,
            names: None,
            observer: None,
        }
    }
}

/// The state of this node and of the cluster, for the status routes and the metrics.
pub trait StatusBackend: Send + Sync + 'static {
    /// Returns the full state of this node, for all status routes and the metrics.
    fn status(&self) -> Status;

    /// Returns the conditions of [`Self::status`]. An implementation can omit the work for the rest.
    fn conditions(&self) -> Vec<Condition> {
        self.status().conditions
    }

    /// Returns the status of all nodes in the cluster. An agent that cannot query its peers yet
    /// reports only itself.
    fn cluster(&self) -> BoxFuture<'_, ClusterStatus> {
        Box::pin(std::future::ready(ClusterStatus::new(vec![self.status().into()])))
    }

    /// Reports whether a CNI ADD can be served.
    fn readiness(&self) -> Readiness;

    /// Returns the effective configuration, without secrets.
    fn config(&self) -> serde_json::Value;
}

/// The operations of the CNI plugin.
pub trait AttachmentBackend: Send + Sync + 'static {
    /// CNI ADD: allocates an attachment's addresses, and programs all kernel state that must exist
    /// before its first packet.
    fn attach(&self, request: AttachRequest) -> BoxFuture<'_, Result<Attachment, BackendError>>;

    /// CNI DEL: releases an attachment. Returns `Ok(false)` if it did not exist.
    fn detach(&self, key: AttachmentKey) -> BoxFuture<'_, Result<bool, BackendError>>;

    /// Returns the lease of an attachment, if this node has one. The plugin uses this.
    fn attachment(&self, key: &AttachmentKey) -> Option<LeaseInfo>;

    /// Returns false until the address leases of the agent's previous run have been loaded.
    fn has_loaded_leases(&self) -> bool {
        true
    }

    /// CNI GC: releases stale attachments.
    fn gc(&self, request: GcRequest) -> BoxFuture<'_, Result<GcReply, BackendError>>;

    /// Returns all leases of this node.
    fn leases(&self) -> Vec<LeaseInfo>;
}

/// Manages this node's users of named networks.
pub trait NetworkBackend: Send + Sync + 'static {
    /// Returns all networks of the cluster, sorted by name.
    fn list(&self) -> Result<Vec<NetworkInfo>, BackendError>;

    /// Registers a user, and creates the network if it does not exist.
    fn join(
        &self,
        name: String,
        user: String,
        request: JoinNetwork,
    ) -> BoxFuture<'_, Result<NetworkInfo, BackendError>>;

    /// Unregisters one user, or all users on this node.
    fn leave(&self, name: String, user: Option<String>) -> BoxFuture<'_, Result<(), BackendError>>;
}

/// Weave Net's IPAM API, which allocates addresses without creating interfaces.
pub trait AddressBackend: Send + Sync + 'static {
    /// Weave API `POST /ip/{id}[/subnet]`: allocates an address for an arbitrary ID. No interface
    /// is created.
    fn allocate(
        &self,
        id: String,
        subnet: Option<IpNet>,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<IpNet, BackendError>>;

    /// Weave API `GET /ip/{id}[/subnet]`: returns the addresses of an ID.
    fn lookup(&self, id: &str, subnet: Option<IpNet>) -> Vec<IpNet>;

    /// Weave API `PUT /ip/{id}/{ip}/{len}`: claims a specific address for an ID.
    fn claim(
        &self,
        id: String,
        address: IpNet,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<(), BackendError>>;

    /// Weave API `DELETE /ip/{id}`: releases the addresses of an ID, except those of pod
    /// interfaces. Returns 0 if the ID has no address.
    fn release(&self, id: &str) -> BoxFuture<'_, Result<usize, BackendError>>;

    /// Weave API `DELETE /ip/{id}/{ip}`: releases one address of an ID.
    fn release_one(&self, id: &str, address: IpAddr) -> BoxFuture<'_, Result<(), BackendError>>;

    /// Weave API `GET /ip`: returns the addresses of every ID.
    fn addresses_by_id(&self) -> BTreeMap<String, Vec<IpNet>>;

    /// Returns the default subnet, which is the cluster's first pod CIDR.
    fn default_subnet(&self) -> Option<IpNet>;

    /// Weave API `GET /ring`: waits until this node has joined the cluster and can acquire blocks.
    fn wait_until_joined(&self, timeout: Duration) -> BoxFuture<'_, Result<(), BackendError>>;

    /// Weave API `POST /expose/{ip}/{len}`: assigns the address to weft's bridge on this node.
    fn expose(&self, address: IpNet, skip_nat: bool) -> BoxFuture<'_, Result<(), BackendError>>;
}

/// Changes to the cluster's connections, members and pod CIDRs.
pub trait ClusterBackend: Send + Sync + 'static {
    /// Weave API `POST /connect`: adds connection targets. If some are invalid, the error names
    /// them; the valid ones are still added, but `replace` is ignored.
    fn connect(&self, targets: Vec<String>, replace: bool) -> Result<(), BackendError>;

    /// Weave API `POST /forget`: removes connection targets.
    fn forget(&self, targets: Vec<String>);

    /// Weave API `DELETE /peer`: leaves the cluster and releases all blocks.
    fn leave(&self) -> BoxFuture<'_, Result<(), BackendError>>;

    /// Weave API `DELETE /peer/{name}`: evicts a dead peer and returns the number of reclaimed
    /// addresses. Fails for a live peer unless `force` is set.
    fn remove_peer(&self, name: String, force: bool) -> BoxFuture<'_, Result<u64, BackendError>>;

    /// Rebuilds the quorum from this node's ledger and returns the new ledger position. The caller
    /// must have the operator's confirmation.
    ///
    /// Fails while there is a quorum. Unless `force` is set, it also fails while an apparently lost
    /// voter responds through the tunnel.
    fn recover(&self, force: bool) -> BoxFuture<'_, Result<u64, BackendError>>;

    /// Returns what [`Self::remove_peer`] would return, without evicting the peer.
    fn check_peer_removal(
        &self,
        name: String,
        force: bool,
    ) -> BoxFuture<'_, Result<u64, BackendError>>;

    /// Runs the checks of [`Self::grow`], without adding the range.
    fn check_range(&self, range: IpNet) -> BoxFuture<'_, Result<(), BackendError>>;

    /// Adds a range to the pod network, or widens an existing one.
    fn grow(&self, range: IpNet) -> BoxFuture<'_, Result<(), BackendError>>;
}

/// The migration from another CNI plugin (`agent takeover`).
pub trait MigrationBackend: Send + Sync + 'static {
    /// Returns the progress of the migration from the previous CNI plugin, for the named node or
    /// for all nodes.
    fn takeover(
        &self,
        node: Option<String>,
    ) -> BoxFuture<'_, Result<Vec<NodeTakeover>, BackendError>> {
        let _ = node;
        Box::pin(std::future::ready(Ok(Vec::new())))
    }

    /// Requests a migration step (migrate, undo or finish) from a node.
    fn request_takeover(
        &self,
        node: String,
        desired: Takeover,
    ) -> BoxFuture<'_, Result<NodeTakeover, BackendError>> {
        let _ = desired;
        let why = format!("this agent knows no node named `{node}`");
        Box::pin(std::future::ready(Err(BackendError::NotFound(why))))
    }
}

/// The diagnostic commands.
pub trait DiagnosticsBackend: Send + Sync + 'static {
    /// Forwards one step of a diagnostic command to the selected nodes and returns their replies.
    fn diagnose(
        &self,
        request: RelayRequest,
    ) -> BoxFuture<'_, Result<Vec<NodeReply>, BackendError>> {
        let _ = request;
        let why = STILL_STARTING.to_owned();
        Box::pin(std::future::ready(Err(BackendError::NotReady(why))))
    }

    /// Explains which policies and rules allow or deny a connection.
    fn explain(&self, query: ExplainQuery) -> BoxFuture<'_, Result<Explanation, BackendError>> {
        let _ = query;
        Box::pin(std::future::ready(Err(BackendError::NotFound(NO_POLICY.to_owned()))))
    }
}

/// The service proxy (`agent services`).
pub trait ServiceBackend: Send + Sync + 'static {
    /// Lists the Services that have the address `filter`, or whose name starts with it.
    fn list(&self, filter: String) -> BoxFuture<'_, Result<ServiceList, BackendError>>;
}

/// The DNS names of the containers in the networks that this node uses.
pub trait NameBackend: Send + Sync + 'static {
    /// Returns all records, sorted by address.
    fn list(&self) -> Vec<NameRecord>;

    /// Returns the changes that the resolver lacks. If there are none, waits for one for a while.
    fn follow(&self, request: FollowNames) -> BoxFuture<'_, NameChanges>;
}

/// The data that the web UI and `agent flows` request from an agent.
pub trait Observer: Send + Sync {
    /// Returns the cluster overview, as soon as the latest round of polling the nodes has a number
    /// other than `after`.
    fn network(&self, after: u64) -> BoxFuture<'_, Document>;
    /// Returns the details of one node, including its pods. With `fallback`, a node that does not
    /// respond is described from other sources.
    fn node(&self, name: String, fallback: bool) -> BoxFuture<'_, Document>;
    /// Returns the flows of the nodes in `scope` that match the filters in `selection`.
    fn flows(&self, scope: Scope, selection: Selection) -> BoxFuture<'_, Document>;
    /// Answers a request from the flow history.
    fn workloads(&self, query: WorkloadQuery) -> BoxFuture<'_, Document>;
    /// Returns this node's flows for Prometheus, or `None` if `FLOW_METRICS` is 0 or they cannot be
    /// listed.
    fn flows_for_metrics(&self) -> BoxFuture<'_, Option<Flows>>;
    /// Returns how much of the web UI is exposed on `STATUS_ADDR`.
    fn exposure(&self) -> weft_config::StatusUi;
}
