//! Queries other nodes for the pod that has an address, and serves such queries.
//!
//! The API server reports a pod's address only after all its containers have started, including
//! image pulls and hooks. Without this lookup, the policies on other nodes would not recognize the
//! pod until then.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use ipnet::IpNet;
use rand::seq::SliceRandom;
use tokio::task::JoinSet;
use weft_cluster::consensus::ConsensusHandle;
use weft_cluster::leases::IpamService;
use weft_dataplane::DataplaneHandle;
use weft_host::machine::spawn_in;
use weft_mesh::MeshHandle;
use weft_mesh::net::{PeerNet, Service};
use weft_policy::engine::EngineHandle;
use weft_policy::lookup_limiter::{LookupKind, LookupLimiter, Occasion};
use weft_policy::objects::PodRef;
use weft_policy::world::{Change, Holder, PodAddressReport};
use weft_proto::frame::{Frame, FrameError, Message};
use weft_proto::id::NodeId;
use weft_proto::wire::v1::{AddressUnused, Failure, HolderPod, HolderQuery, HolderReply};

use crate::policy::leased_pod;

/// Timeout for asking another node which of its pods has an address.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Knows what holds the addresses in this node's blocks.
#[derive(Clone)]
pub struct LocalHolders {
    /// The leases.
    pub ipam: Arc<IpamService>,
    /// The source of the host's addresses. During a migration, some of them are in the pod CIDR.
    pub dataplane: DataplaneHandle,
}

impl LocalHolders {
    /// Registers the mesh service that tells other nodes which local pod has an address. Call this
    /// only after all leases of earlier runs have been recovered.
    pub fn serve(self, mesh: &MeshHandle) {
        let service: Arc<dyn Service> = Arc::new(self);
        mesh.register(&[HolderQuery::KIND], &service);
    }

    fn find(&self, address: IpAddr) -> Holder {
        match self.ipam.holder(address).and_then(|key| self.ipam.lease(&key)) {
            Some(lease) => leased_pod(&lease)
                .map_or(Holder::Other, |pod| Holder::Pod(pod, lease.uid.map(Into::into))),
            None if self.dataplane.addresses().contains(&address) => Holder::Other,
            None => Holder::Unused,
        }
    }

    /// Returns true if another network's interface on this host still has an address in the pod CIDR.
    fn is_migrating(&self, pod_cidrs: &[IpNet]) -> bool {
        let is_in_pod_cidr = |address: &IpAddr| pod_cidrs.iter().any(|cidr| cidr.contains(address));
        self.dataplane.addresses().iter().any(is_in_pod_cidr)
    }

    fn respond(&self, request: &Frame) -> Result<Frame, FrameError> {
        let HolderQuery { address } = request.decode()?;
        let pod = match self.find(address) {
            Holder::Pod(PodRef { namespace, name }, uid) => Some(HolderPod {
                namespace: namespace.to_string(),
                name: name.to_string(),
                uid: uid.map(|uid| uid.to_string()),
            }),
            Holder::Other => None,
            Holder::Unused | Holder::Unchanged => return Frame::new(&AddressUnused),
        };
        Frame::new(&HolderReply { pod })
    }
}

impl Service for LocalHolders {
    fn handle(&self, _: NodeId, request: Frame) -> BoxFuture<'_, Result<Option<Frame>, Failure>> {
        let response = self.respond(&request).map(Some).map_err(Failure::from);
        Box::pin(std::future::ready(response))
    }
}

/// Looks up the addresses of one kind that the policy engine requests. Never returns.
pub(crate) async fn run(
    kind: LookupKind,
    engine: EngineHandle,
    mesh: MeshHandle,
    consensus: ConsensusHandle,
    local: LocalHolders,
) {
    // Block owners and reachable peers are unknown until this node is admitted. The engine requests
    // each address only once, so its initial requests must stay queued until then.
    local.ipam.wait_admitted().await;
    let mut limiter = LookupLimiter::new(kind);
    let mut lookups = JoinSet::new();
    // Addresses that still need a lookup. There may be many at once, because every address that
    // another node has reported is looked up again periodically.
    let mut pending = Vec::<(IpAddr, Occasion)>::new();
    loop {
        while limiter.has_capacity()
            && let Some((address, occasion)) = pending.pop()
        {
            let ledger = consensus.ledger();
            let owner = ledger.owner_of(address).map(|block| block.owner);
            let remote = owner.filter(|node| *node != mesh.me());
            let is_down = remote.is_some_and(|node| !mesh.view().is_alive(node));
            let needs_dial = !is_down && remote.is_some_and(|node| !mesh.is_connected(node));
            if !limiter.try_start(address, occasion, !needs_dial, Instant::now()) {
                continue;
            }
            let (mesh, local) = (mesh.clone(), local.clone());
            spawn_in(&mut lookups, async move {
                let holder = match (owner, remote) {
                    (_, Some(_)) if is_down => Some(Holder::Unchanged),
                    (_, Some(node)) => query_holder(&mesh, node, address).await,
                    (Some(_), None) => Some(local.find(address)),
                    // The other network's nodes own no blocks until they migrate.
                    (None, _) if local.is_migrating(ledger.ranges()) => Some(Holder::Other),
                    (None, _) => Some(Holder::Unused),
                };
                let node = owner.map_or_default(|node| ledger.name_of(node)).into();
                (address, holder.map(|holder| PodAddressReport { address, node, holder }))
            });
        }
        tokio::select! {
            more = engine.addresses_to_look_up(kind), if pending.is_empty() => {
                pending.extend(more);
                // Shuffle, so that all addresses get a turn if lookups are rate limited.
                pending.shuffle(&mut rand::rng());
                pending.sort_by_key(|(_, occasion)| *occasion);
            }
            Some(response) = lookups.join_next() => {
                // A panic in a lookup task terminates the process.
                let Ok((address, report)) = response else { continue };
                let is_found = report.as_ref().is_some_and(|it| matches!(it.holder, Holder::Pod(..) | Holder::Other));
                limiter.finish(address, is_found, Instant::now());
                engine.submit(report.map(Change::PodAddressReport).into_iter().collect());
            }
        }
    }
}

/// Asks a node what holds `address`. Returns `None` if the node does not respond.
async fn query_holder(mesh: &MeshHandle, node: NodeId, address: IpAddr) -> Option<Holder> {
    let request = Frame::new(&HolderQuery { address }).ok()?;
    let response = mesh.call(node, request, LOOKUP_TIMEOUT).await.ok()?;
    if response.kind == AddressUnused::KIND {
        return Some(Holder::Unused);
    }
    Some(response.decode::<HolderReply>().ok()?.pod.map_or(Holder::Other, |pod| {
        Holder::Pod(PodRef::new(&pod.namespace, &pod.name), pod.uid.map(Into::into))
    }))
}
