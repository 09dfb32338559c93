//! Queries other nodes for the pod that has an address, and serves such queries.
//!
//! The API server reports a pod's address only after all its containers have started, including
//! image pulls and hooks. Without this lookup, the policies on other nodes would not recognize the
//! pod until then.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use rand::seq::SliceRandom;
use tokio::task::JoinSet;
use weft_cluster::consensus::ConsensusHandle;
use weft_cluster::leases::IpamService;
use weft_host::machine::spawn_in;
use weft_mesh::MeshHandle;
use weft_mesh::net::{PeerNet, Service};
use weft_policy::engine::EngineHandle;
use weft_policy::lookup_limiter::LookupLimiter;
use weft_policy::objects::PodRef;
use weft_policy::world::{Change, PodAddressReport};
use weft_proto::frame::{Frame, FrameError, Message};
use weft_proto::id::NodeId;
use weft_proto::wire::v1::{Failure, HolderPod, HolderQuery, HolderReply};

use crate::policy::local_pod;

/// Timeout for asking another node which of its pods has an address. A client whose packet was
/// denied retransmits it after one second.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Looks up the addresses that the policy engine requests. Never returns.
pub(crate) async fn run(
    engine: EngineHandle,
    mesh: MeshHandle,
    consensus: ConsensusHandle,
    ipam: Arc<IpamService>,
) {
    // Block owners and reachable peers are unknown until this node is admitted. The engine requests
    // each address only once, so its initial requests must stay queued until then.
    ipam.wait_admitted().await;
    let mut limiter = LookupLimiter::default();
    let mut lookups = JoinSet::new();
    // Addresses that still need a lookup. There may be many at once, because every address that
    // another node has reported is looked up again periodically.
    let mut pending = Vec::<IpAddr>::new();
    loop {
        while limiter.has_capacity()
            && let Some(address) = pending.pop()
        {
            let (ledger, view) = (consensus.ledger(), mesh.view());
            let owner = ledger.owner_of(address).map(|block| block.owner);
            let owner = owner.filter(|node| *node != mesh.me() && view.is_alive(*node));
            if let Some(node) = owner
                && let Some(member) = ledger.member(node)
                && limiter.try_start(address, mesh.is_connected(node), Instant::now())
            {
                let (mesh, name) = (mesh.clone(), member.name.clone());
                spawn_in(&mut lookups, query_holder(mesh, node, name, address));
            }
        }
        tokio::select! {
            more = engine.addresses_to_look_up(), if pending.is_empty() => {
                pending.extend(more);
                // Shuffle, so that all addresses get a turn if lookups are rate limited.
                pending.shuffle(&mut rand::rng());
            }
            Some(response) = lookups.join_next() => {
                // A panic in a lookup task terminates the process.
                let Ok((address, report)) = response else { continue };
                let known = report.as_ref().is_some_and(|report| report.holder.is_some());
                limiter.finish(address, known, Instant::now());
                engine.submit(report.map(Change::PodAddressReport).into_iter().collect());
            }
        }
    }
}

/// Queries a node for the pod that has `address`. The report is `None` if the node does not
/// respond.
async fn query_holder(
    mesh: MeshHandle,
    node: NodeId,
    name: String,
    address: IpAddr,
) -> (IpAddr, Option<PodAddressReport>) {
    let response = async {
        let request = Frame::new(&HolderQuery { address }).ok()?;
        let response = mesh.call(node, request, LOOKUP_TIMEOUT).await.ok()?;
        response.decode::<HolderReply>().ok()
    };
    let report = |HolderReply { pod }| PodAddressReport {
        address,
        node: name.into(),
        holder: pod.map(|pod| (PodRef::new(&pod.namespace, &pod.name), pod.uid.map(Into::into))),
    };
    (address, response.await.map(report))
}

/// Registers the mesh service that tells other nodes which local pod has an address. Call this only
/// after all leases of earlier runs have been recovered.
pub fn serve(mesh: &MeshHandle, ipam: &Arc<IpamService>) {
    let service: Arc<dyn Service> = Arc::new(LookupService(Arc::clone(ipam)));
    mesh.register(&[HolderQuery::KIND], &service);
}

struct LookupService(Arc<IpamService>);

impl LookupService {
    fn respond(&self, request: &Frame) -> Result<Frame, FrameError> {
        let HolderQuery { address } = request.decode()?;
        let lease = self.0.holder(address).and_then(|key| self.0.lease(&key));
        let pod = lease.as_ref().and_then(local_pod).and_then(|lease| {
            let PodRef { namespace, name } = lease.pod?;
            let uid = lease.uid.map(|uid| uid.to_string());
            Some(HolderPod { namespace: namespace.to_string(), name: name.to_string(), uid })
        });
        Frame::new(&HolderReply { pod })
    }
}

impl Service for LookupService {
    fn handle(&self, _: NodeId, request: Frame) -> BoxFuture<'_, Result<Option<Frame>, Failure>> {
        let response = self.respond(&request).map(Some).map_err(Failure::from);
        Box::pin(std::future::ready(response))
    }
}
