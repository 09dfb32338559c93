//! Configures and starts the components below the features: the data plane, the mesh, consensus and
//! the leases. Both the normal startup and standby mode use them.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Result;
use weft_cluster::consensus::{
    self, BootstrapMode, Consensus, ConsensusConfig, ConsensusHandle, DEAD_VOTER_TIMEOUT,
};
use weft_cluster::identity::duplicate;
use weft_cluster::identity::node_key::{self, has_raft_log};
use weft_cluster::leases::IpamService;
use weft_cluster::leases::journal::{Journal, JournalContents};
use weft_config::{Config, accepted_keys};
use weft_controller::BootParams;
use weft_dataplane::DataplaneConfig;
use weft_ipam::Ledger;
use weft_mesh::net::PeerNet;
use weft_mesh::{Identity, MeshConfig, MeshHandle};
use weft_overlay::peers::PeerCache;
use weft_overlay::query::MeshAgent;
use weft_overlay::{cluster_status, nat};
use weft_pods::leave::has_leave_marker;
use weft_pods::{own_address, policy, sweep};
use weft_proto::id::NodeId;
use weft_proto::names;
use weft_proto::wire::v1::{EXTERNAL_CAPABILITY, VERSION_CAPABILITIES};

use crate::features;
use crate::migration::{self, PreviousCni};

pub(crate) fn dataplane_config(
    config: &Config,
    me: NodeId,
    boot: &BootParams,
    previous_cni: &PreviousCni,
) -> DataplaneConfig {
    DataplaneConfig {
        node_id: me,
        node_name: config.node_name.clone(),
        underlay: boot.underlay.clone(),
        mtu: config.mtu,
        mesh_port: config.mesh_port,
        vxlan_port: config.vxlan_port,
        direct_routing: config.direct_routing,
        detours: config.detours,
        canary: !config.canary_skip.is_all(),
        is_monitored: config.service_failover
            && config.service_proxy == weft_config::ServiceProxyMode::On,
        encryption: config.encryption,
        encryption_port: config.encryption_port,
        forward_accept: config.forward_accept,
        enforces_policy: config.expect_npc && boot.kubernetes.is_some(),
        serves_services: features::serves_services(config),
        expects_egress_guard: config.load_balancer.is_enabled && boot.kubernetes.is_some(),
        fast_path: config.fast_path,
        first_packet: config.first_packet,
        fast_path_scope: weft_dataplane::FastPathScope::default(),
        lightweight: true,
        masquerade: config.masquerade,
        no_masquerade_cidrs: config.no_masquerade_cidrs.clone(),
        preserve_ports: config.masquerade_keeps_ports,
        previous_cni: previous_cni.for_dataplane(),
        run_dir: Some(config.run_dir.clone()),
    }
}

pub(crate) fn mesh_config(
    config: &Config,
    boot: &BootParams,
    identity: Identity,
    session: u64,
    underlay: &[IpAddr],
    mtu: u32,
) -> MeshConfig {
    let underlay = nat::initial_addresses(config, identity.node(), underlay);
    let mut capabilities = VERSION_CAPABILITIES.to_vec();
    capabilities.extend(config.kubernetes.is_external.then_some(EXTERNAL_CAPABILITY));
    MeshConfig {
        bind: SocketAddr::from((Ipv6Addr::UNSPECIFIED, config.mesh_port)),
        identity,
        name: config.node_name.clone(),
        ranges: config.ranges.clone(),
        has_stored_ledger: has_raft_log(&config.state_dir),
        session,
        keys: accepted_keys(&boot.keys),
        member_only_key: weft_config::member_only_key(&boot.keys).map(str::to_owned),
        targets: boot.targets.clone(),
        conn_limit: config.conn_limit,
        underlay,
        software: format!("{}+{}", env!("CARGO_PKG_VERSION"), capabilities.join(".")),
        mtu,
        quarantine: config.quarantine,
        duplicate: duplicate::load_marker(&config.state_dir),
        saved_addresses: PeerCache::open(&config.state_dir).into_addresses(),
    }
}

fn consensus_config(
    config: &Config,
    me: NodeId,
    session: u64,
    bootstrap_role: BootstrapMode,
    has_authority: bool,
) -> ConsensusConfig {
    ConsensusConfig {
        state_dir: config.state_dir.clone(),
        me,
        name: config.node_name.clone(),
        ranges: config.ranges.clone(),
        session,
        bootstrap: bootstrap_role,
        quarantine: config.quarantine,
        voter_dead_after: DEAD_VOTER_TIMEOUT,
        start_suspended: true,
        has_authority,
    }
}

/// Starts this node's Raft instance, registers it with the mesh, and begins to follow the ledger.
/// For `has_authority`, see [`ConsensusConfig`].
pub(crate) async fn start_consensus(
    config: &Config,
    mesh: &MeshHandle,
    session: u64,
    bootstrap_role: BootstrapMode,
    has_authority: bool,
) -> Result<ConsensusHandle> {
    let net: Arc<dyn PeerNet> = Arc::new(mesh.clone());
    let (consensus, service) = Consensus::start(
        consensus_config(config, mesh.me(), session, bootstrap_role, has_authority),
        net,
    )
    .await?;
    node_key::commit_key(&config.state_dir)?;
    mesh.register(consensus::KINDS, &service);
    connect_ledger_heads(mesh, &consensus);
    let ledger = consensus.ledger();
    let bootstrapped = ledger.cluster().is_some();
    let ranges = if bootstrapped { ledger.ranges().to_vec() } else { config.ranges.clone() };
    mesh.set_ranges(ranges, ledger.former_ranges().to_vec());
    mesh.start_handshakes();
    Ok(consensus)
}

fn connect_ledger_heads(mesh: &MeshHandle, consensus: &ConsensusHandle) {
    let from_mesh = consensus.clone();
    mesh.on_head(Box::new(move |node, head| from_mesh.on_head(node, head)));
    let to_mesh = mesh.clone();
    consensus.on_head_changed(move |head| {
        to_mesh.set_ledger_head(head);
        to_mesh.set_cluster(head.cluster);
    });
}

/// Loads the leases of the previous run from the journal. [`sweep::recover`] later adds those that
/// only the kernel knows.
pub(crate) async fn open_leases(
    config: &Config,
    me: NodeId,
    ledger: &Ledger,
    previous_cni: &PreviousCni,
) -> Result<(Arc<IpamService>, JournalContents)> {
    let (journal, mut contents) = Journal::open(&config.run_dir.join(names::LEASES_FILE))?;
    if contents.damaged > 0 {
        tracing::error!(
            lines = contents.damaged,
            "lease store damaged; leases are rebuilt from the kernel"
        );
    }
    policy::cool_down_previous_addresses(config, ledger, &mut contents).await;
    let ipam = IpamService::new(me, config.lease_cooldown, journal, &contents);
    if has_leave_marker(&config.state_dir) {
        ipam.set_leave_unsettled();
    }
    for own in desired_addresses(config, previous_cni) {
        ipam.reserve_for_node(own);
    }
    Ok((ipam, contents))
}

/// Returns the overlay addresses that this node should have, if it must not get arbitrary ones.
pub(crate) fn desired_addresses(config: &Config, previous_cni: &PreviousCni) -> Vec<IpAddr> {
    own_address::desired_addresses(config, &previous_cni.gateways())
}

/// Builds the guard that detects another machine running with this node's identity.
pub(crate) fn identity_guard(
    config: &Config,
    mesh: &MeshHandle,
    consensus: ConsensusHandle,
    ipam: Arc<IpamService>,
    ledger: &Ledger,
    journal_contents: &JournalContents,
) -> duplicate::IdentityGuard {
    let quarantine = Duration::from_millis(ledger.quarantine_ms());
    duplicate::IdentityGuard {
        node_name: config.node_name.clone(),
        state_dir: config.state_dir.clone(),
        mesh: Arc::new(mesh.clone()),
        consensus,
        ipam,
        was_down: sweep::was_down(&config.run_dir, quarantine, journal_contents.intact),
    }
}

/// Starts responding to queries from other nodes about this node's status and migration progress.
pub(crate) fn serve_peer_queries(mesh: &MeshHandle, agent: Weak<dyn MeshAgent>) {
    cluster_status::serve(mesh, Weak::clone(&agent));
    migration::serve_peers(mesh, agent);
}

/// Shuts down consensus and then the mesh, because consensus needs the mesh while it stops.
pub(crate) async fn shut_down(consensus: Option<&ConsensusHandle>, mesh: Option<&MeshHandle>) {
    const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
    if let Some(consensus) = consensus {
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, consensus.shutdown()).await;
    }
    if let Some(mesh) = mesh {
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, mesh.shutdown()).await;
    }
}
