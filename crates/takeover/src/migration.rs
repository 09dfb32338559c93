//! Adopts the pods of the previous CNI plugin and their addresses, on a node that is migrating.

use std::net::IpAddr;
use std::sync::Arc;

use anyhow::Result;
use ipnet::IpNet;
use weft_cluster::consensus::ConsensusHandle;
use weft_cluster::leases::{BackendError, IpamService, LeaseMetadata, LedgerClient, http_key};
use weft_config::Config;
use weft_dataplane::DataplaneHandle;
use weft_dataplane::takeover::suspend_portmap;
use weft_health::Conditions;
use weft_health::restart::RestartRequests;
use weft_host::machine;
use weft_kube::Kube;
use weft_pods::claims::AddressClaims;
use weft_pods::publisher::IntentPublisher;
use weft_proto::api::Reason;
use weft_proto::id::NodeId;
use weft_proto::names;

use crate::conditions::{address_conflict, block_taken, blocks_missing};
use crate::plan::NetworkKind;
use crate::{PROPOSAL_TIMEOUT, RETRY_INTERVAL, TakeoverRecord, host_local, restore};

/// The migration of this node, from its start until the old network is removed or restored.
pub struct Migration {
    /// The agent's configuration.
    pub config: Arc<Config>,
    /// This node's ID.
    pub me: NodeId,
    /// This node's replica of the ledger.
    pub consensus: ConsensusHandle,
    /// This node's leases.
    pub ipam: Arc<IpamService>,
    /// Proposes changes to the ledger.
    pub ledger_client: Arc<dyn LedgerClient>,
    /// Programs and reads this node's kernel.
    pub dataplane: DataplaneHandle,
    /// The client for the API server, if this node is in Kubernetes.
    pub kube: Option<Kube>,
    /// Receives the conditions that this part of the agent raises.
    pub conditions: Arc<Conditions>,
    /// Requests a restart of the agent.
    pub restart: RestartRequests,
    /// Acquires specific addresses and blocks.
    pub claims: Arc<AddressClaims>,
    /// Passes leases and routes to the data plane.
    pub publisher: Arc<IntentPublisher>,
}

/// Adopts all pods of the old network. Must run before the agent changes anything else.
pub async fn adopt_at_startup(migration: &Arc<Migration>, record: TakeoverRecord) -> Result<()> {
    // Reserve the network and broadcast addresses of each subnet: adopted pods do not treat them as
    // hosts, and the first is also a tunnel's address. The last IPv6 address is not in any block of
    // this node.
    let subnets = record.predecessor().subnets;
    let last = subnets.iter().map(IpNet::broadcast).filter(IpAddr::is_ipv4);
    let reserved: Vec<IpAddr> = subnets.iter().map(IpNet::network).chain(last).collect();
    if !reserved.is_empty() {
        migration.ipam.adopt(&http_key(&record.plugin), &reserved, &LeaseMetadata::default())?;
    }
    let shared = Arc::clone(migration);
    let adopt_all = move || {
        record.predecessor().proxy_arp_for_pods()?;
        release_stale_after_undo(&shared)?;
        divert_old_ipam(&shared, &record);
        if adopt(&shared, &record)? {
            reserve_pending(&shared, &record);
        }
        anyhow::Ok(())
    };
    machine::blocking(adopt_all).await?
}

/// Keeps the old network's IPAM away from the addresses that weft assigns next.
fn divert_old_ipam(migration: &Migration, record: &TakeoverRecord) {
    if record.kind() != NetworkKind::Weave
        && let Err(error) = host_local::move_cursor(&migration.config, record)
    {
        tracing::debug!(%error, "cannot move host-local's allocation cursor");
    }
}

/// Reserves the addresses of pods that the old network is still attaching. The sweep frees those
/// that are never used.
fn reserve_pending(migration: &Migration, record: &TakeoverRecord) {
    for (key, addresses) in record.kind().pending_attachments(&migration.config, record) {
        let host_ifname = names::host_ifname(&key.container_id, &key.ifname);
        let facts = LeaseMetadata { host_ifname, ..LeaseMetadata::default() };
        if migration.ipam.lease(&key).is_none()
            && let Err(error) = migration.ipam.adopt(&key, &addresses, &facts)
        {
            tracing::debug!(%error, "cannot reserve a pending address: its pod is gone");
        }
    }
}

/// Adopts all pods that are still on the old network: first their leases, which mark the addresses
/// as in use, then their interfaces. Returns true if any pod was adopted.
pub(crate) fn adopt(migration: &Migration, record: &TakeoverRecord) -> Result<bool> {
    let plan = record.survey(&migration.config)?;
    let (mut adopted, mut clashing) = (Vec::new(), Vec::new());
    for pod in plan.pods {
        let key = &pod.alias.key;
        let facts = LeaseMetadata {
            pod: pod.alias.pod.clone(),
            uid: pod.alias.uid.clone(),
            host_ifname: names::host_ifname(&key.container_id, &key.ifname),
            port_mappings: pod.port_mappings,
            network: None,
        };
        match migration.ipam.adopt(key, &pod.alias.addresses, &facts) {
            Ok(()) => adopted.push(pod.alias),
            Err(BackendError::Conflict(why)) => {
                clashing.push(format!("{} ({why})", facts.pod.unwrap_or_else(|| key.to_string())));
            }
            Err(error) => return Err(error.into()),
        }
    }
    migration.conditions.set(
        Reason::TakeoverClash,
        clashing.first().map(|pod| address_conflict(pod, clashing.len())),
    );
    if adopted.is_empty() {
        return Ok(false);
    }
    restore::save_bridge_ports(&migration.config, &adopted)?;
    divert_old_ipam(migration, record);
    weft_dataplane::takeover::adopt(&migration.config.node_name, &adopted, &record.predecessor())?;
    tracing::info!(pods = adopted.len(), "taken over from {}", record.plugin);
    Ok(true)
}

/// Claims this node's share of the pod CIDR, retrying until it owns every block. No other node may
/// own any of it: this node has pods there, and other nodes route all of its traffic here.
pub(crate) async fn claim_blocks(migration: &Migration, record: &TakeoverRecord) {
    loop {
        let ledger = migration.consensus.ledger();
        let owned = |block: &IpNet| {
            let first = block.hosts().next().unwrap_or(block.addr());
            ledger.owner_of(first).is_some_and(|found| found.owner == migration.me)
        };
        let blocks = record.parts().into_iter().flat_map(|part| {
            let range = ledger.ranges().iter().find(|range| range.contains(&part));
            let length = range.map_or(0, weft_ipam::block_prefix_len).max(part.prefix_len());
            part.subnets(length).into_iter().flatten()
        });
        let missing: Vec<IpNet> = blocks.filter(|block| !owned(block)).collect();
        if ledger.member(migration.me).is_some() {
            let mut problem = None;
            for block in &missing {
                let Some(address) = block.hosts().nth(1) else { continue };
                match migration.claims.claim_block(address, PROPOSAL_TIMEOUT).await {
                    Ok(true) => {}
                    Ok(false) => problem = Some(block_taken(block)),
                    Err(error) => problem = Some(blocks_missing(&error.to_string())),
                }
            }
            let done = missing.is_empty();
            migration.conditions.set(Reason::TakeoverUnfinished, problem);
            if done {
                return;
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Suspends the old network's host port rules, once weft's own are in the kernel.
pub(crate) async fn take_host_ports(migration: &Migration, record: &TakeoverRecord) {
    while !migration.publisher.publish_intent() || migration.dataplane.wait_applied().await.is_err()
    {
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    let containers =
        migration.ipam.leases().into_iter().map(|lease| lease.key.container_id).collect();
    let network = record.name.clone();
    if let Ok(Err(error)) = machine::blocking(move || suspend_portmap(&network, &containers)).await
    {
        tracing::warn!(%error, "cannot suspend the old network's host port rules, which may outlive their pods");
    }
}

/// Frees the leases of pods that weft no longer has a veth for, when a node migrates again after an
/// undo. The previous CNI plugin may have deleted these pods and reused their addresses and host
/// ports; the ones that still run are adopted again. A node without blocks has no ADD in progress,
/// so no grace period is needed.
fn release_stale_after_undo(migration: &Migration) -> Result<()> {
    if migration.consensus.ledger().blocks_of(migration.me).next().is_some() {
        return Ok(());
    }
    let attached = weft_dataplane::list_attachments()?;
    for lease in migration.ipam.leases().iter().filter(|lease| !lease.host_ifname.is_empty()) {
        if !attached.iter().any(|pod| pod.key == lease.key) {
            migration.ipam.release(&lease.key)?;
        }
    }
    Ok(())
}
