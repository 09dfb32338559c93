//! What the HTTP endpoint asks of the agent. Implemented by the running daemon,
//! and by a fake in tests of the endpoint.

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

use crate::diagnose::{Order, Reply};
use futures_util::future::BoxFuture;
use weft_cluster::leases::BackendError;
use weft_policy::NO_POLICY;
use weft_policy::explain::{Explanation, Question};

/// The agent, as seen from its HTTP endpoint. A dropped future gives up the
/// request: nothing stays queued for a client that hung up.
pub trait Backend: Send + Sync + 'static {
    /// Whole state, for every status page and the metrics.
    fn status(&self) -> Status;
    /// How all nodes of the cluster are; before this one can ask others, it tells of itself.
    fn cluster(&self) -> BoxFuture<'_, ClusterStatus> {
        Box::pin(std::future::ready(ClusterStatus::new(vec![self.status().into()])))
    }
    /// How far the node of this name is, or each of the cluster, on the way from another network to weft.
    fn takeover(
        &self,
        node: Option<String>,
    ) -> BoxFuture<'_, Result<Vec<NodeTakeover>, BackendError>> {
        let _ = node;
        Box::pin(std::future::ready(Ok(Vec::new())))
    }
    /// Asks a node to go on, or back.
    fn steer_takeover(
        &self,
        node: String,
        wish: Takeover,
    ) -> BoxFuture<'_, Result<NodeTakeover, BackendError>> {
        let _ = wish;
        let why = format!("no agent of a node `{node}` is known here");
        Box::pin(std::future::ready(Err(BackendError::NotFound(why))))
    }
    /// What the page asks; `None` while the agent starts.
    fn observer(&self) -> Option<&dyn crate::ui::Observer> {
        None
    }
    /// Passes a step of a diagnostic command on to nodes, and brings their answers.
    fn diagnose(&self, order: Order) -> BoxFuture<'_, Result<Vec<Reply>, BackendError>> {
        let _ = order;
        let why = "the agent is not up yet; `agent status` says what it waits for".to_owned();
        Box::pin(std::future::ready(Err(BackendError::NotReady(why))))
    }
    /// Can ADD be served?
    fn readiness(&self) -> Readiness;
    /// Effective configuration, secrets removed.
    fn config(&self) -> serde_json::Value;

    /// Which policies and rules decide about a connection.
    fn explain(&self, question: Question) -> BoxFuture<'_, Result<Explanation, BackendError>> {
        let _ = question;
        Box::pin(std::future::ready(Err(BackendError::NotFound(NO_POLICY.to_owned()))))
    }

    /// Shim: an attachment's addresses, with everything in the kernel that must
    /// precede its first packet.
    fn attach(&self, request: AttachRequest) -> BoxFuture<'_, Result<Attachment, BackendError>>;
    /// Shim: frees an attachment. `Ok(false)` if there was none.
    fn detach(&self, key: AttachmentKey) -> BoxFuture<'_, Result<bool, BackendError>>;
    /// Shim: is this attachment's lease here?
    fn attachment(&self, key: &AttachmentKey) -> Option<LeaseInfo>;
    /// False as long as those of an earlier life have not been read.
    fn knows_leases(&self) -> bool {
        true
    }
    /// Shim: CNI GC.
    fn gc(&self, request: GcRequest) -> BoxFuture<'_, Result<GcReply, BackendError>>;
    /// All leases of this node.
    fn leases(&self) -> Vec<LeaseInfo>;

    /// Weave: `POST /ip/{id}[/subnet]`. Any id; no interface goes with it.
    fn allocate(
        &self,
        id: String,
        subnet: Option<IpNet>,
        patience: Duration,
    ) -> BoxFuture<'_, Result<IpNet, BackendError>>;
    /// Weave: `GET /ip/{id}[/subnet]`.
    fn lookup(&self, id: &str, subnet: Option<IpNet>) -> Vec<IpNet>;
    /// Weave: `PUT /ip/{id}/{ip}/{len}`.
    fn claim(
        &self,
        id: String,
        address: IpNet,
        patience: Duration,
    ) -> BoxFuture<'_, Result<(), BackendError>>;
    /// Weave: `DELETE /ip/{id}`: 0 if it has no address. Those of pods' interfaces stay.
    fn release(&self, id: &str) -> BoxFuture<'_, Result<usize, BackendError>>;
    /// Weave: `DELETE /ip/{id}/{ip}`.
    fn release_one(&self, id: &str, address: IpAddr) -> BoxFuture<'_, Result<(), BackendError>>;
    /// Weave: `GET /ip`: id -> addresses.
    fn owned(&self) -> BTreeMap<String, Vec<IpNet>>;
    /// The default subnet (first range).
    fn default_subnet(&self) -> Option<IpNet>;
    /// Weave: `GET /ring`: wait until blocks can be had.
    fn prime(&self, patience: Duration) -> BoxFuture<'_, Result<(), BackendError>>;

    /// Weave: `POST /connect`. Errors name the bad targets; good ones are added, and none is
    /// replaced then.
    fn connect(&self, targets: Vec<String>, replace: bool) -> Result<(), BackendError>;
    /// Weave: `POST /forget`.
    fn forget(&self, targets: Vec<String>);
    /// Weave: `POST /expose/{ip}/{len}`: put the address on the bridge.
    fn expose(&self, address: IpNet, skip_nat: bool) -> BoxFuture<'_, Result<(), BackendError>>;
    /// Weave: `DELETE /peer`: leave the cluster, handing all blocks back.
    fn leave(&self) -> BoxFuture<'_, Result<(), BackendError>>;
    /// Weave: `DELETE /peer/{name}`: evict a dead peer; addresses taken back.
    /// Refused for a live peer unless `force`.
    fn remove_peer(&self, name: String, force: bool) -> BoxFuture<'_, Result<u64, BackendError>>;
    /// Founds the cluster's consensus again from this node's ledger, with the
    /// operator's consent; the new ledger position. Refused while there is a quorum; and
    /// unless `force`, while a voter that seems lost answers through the tunnel.
    fn recover(&self, force: bool) -> BoxFuture<'_, Result<u64, BackendError>>;
    /// Add or widen a range.
    fn grow(&self, range: IpNet) -> BoxFuture<'_, Result<(), BackendError>>;
}
