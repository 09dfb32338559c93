//! The interface between the HTTP API and the agent. The daemon implements it, and so does a fake
//! in the API tests.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use weft_proto::api::{
    AttachRequest, Attachment, ClusterStatus, GcReply, GcRequest, LeaseInfo, NodeTakeover,
    Readiness, Status,
};
use weft_proto::attachment::AttachmentKey;
use weft_proto::settings::Takeover;

use crate::diagnose::{NodeReply, RelayRequest};
use futures_util::future::BoxFuture;
use weft_cluster::leases::BackendError;
use weft_policy::NO_POLICY;
use weft_policy::explain::{ExplainQuery, Explanation};

/// The agent operations that the HTTP API calls. Dropping a future cancels the request, so nothing
/// stays queued for a client that has disconnected.
pub trait Backend: Send + Sync + 'static {
    /// Returns the full state of this node, for all status routes and the metrics.
    fn status(&self) -> Status;
    /// Returns the status of all nodes in the cluster. An agent that cannot query its peers yet
    /// reports only itself.
    fn cluster(&self) -> BoxFuture<'_, ClusterStatus> {
        Box::pin(std::future::ready(ClusterStatus::new(vec![self.status().into()])))
    }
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
    /// Returns the data source of the web UI, or `None` while the agent is starting.
    fn observer(&self) -> Option<&dyn crate::ui::Observer> {
        None
    }
    /// Forwards one step of a diagnostic command to the selected nodes and returns their replies.
    fn diagnose(
        &self,
        request: RelayRequest,
    ) -> BoxFuture<'_, Result<Vec<NodeReply>, BackendError>> {
        let _ = request;
        let why =
            "the agent is still starting; `agent status` shows what it is waiting for".to_owned();
        Box::pin(std::future::ready(Err(BackendError::NotReady(why))))
    }
    /// Reports whether a CNI ADD can be served.
    fn readiness(&self) -> Readiness;
    /// Returns the effective configuration, without secrets.
    fn config(&self) -> serde_json::Value;

    /// Explains which policies and rules allow or deny a connection.
    fn explain(&self, query: ExplainQuery) -> BoxFuture<'_, Result<Explanation, BackendError>> {
        let _ = query;
        Box::pin(std::future::ready(Err(BackendError::NotFound(NO_POLICY.to_owned()))))
    }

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

    /// Weave API `POST /connect`: adds connection targets. If some are invalid, the error names
    /// them; the valid ones are still added, but `replace` is ignored.
    fn connect(&self, targets: Vec<String>, replace: bool) -> Result<(), BackendError>;
    /// Weave API `POST /forget`: removes connection targets.
    fn forget(&self, targets: Vec<String>);
    /// Weave API `POST /expose/{ip}/{len}`: assigns the address to weft's bridge on this node.
    fn expose(&self, address: IpNet, skip_nat: bool) -> BoxFuture<'_, Result<(), BackendError>>;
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
    /// Adds a range to the pod network, or widens an existing one.
    fn grow(&self, range: IpNet) -> BoxFuture<'_, Result<(), BackendError>>;
}
