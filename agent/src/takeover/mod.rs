//! Live migration from another CNI plugin: weft adopts that plugin's pods while they keep running.
//!
//! A node adopts all of its pods at startup, before it changes anything else. The old network's
//! layout is recorded first, so that the next run can resume an interrupted migration. The old
//! bridge and tunnels stay, because pods use them to reach nodes that have not migrated yet.

mod cache;
mod chained;
pub(crate) mod cni_files;
mod cni_survey;
mod conditions;
pub(crate) mod coordination;
mod flannel;
mod host_local;
mod interfaces;
pub(crate) mod masquerade;
pub(crate) mod mode;
mod networks;
mod old_agent;
mod probes;
mod report;
mod restore;
mod survey;
pub(crate) mod undo;
pub(crate) mod waiting;
mod weave;

use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
pub(crate) use cni_survey::uses_weave_net;
use ipnet::IpNet;
pub(crate) use report::report;
use serde::{Deserialize, Serialize};
use weft_host::machine;
use weft_proto::api::{Condition, Reason};
use weft_proto::names;
use weft_proto::settings::{EncryptionMode, Takeover};

use crate::daemon::App;
use crate::daemon::range::check_overlaps_with_predecessor;
use conditions::{
    address_conflict, block_taken, blocked, blocks_missing, migrated, ready_to_migrate,
};
use networks::NetworkKind;
use survey::{Network, Plan, REPLACE_HINT};
use weft_cluster::leases::{BackendError, LeaseMetadata, http_key};
use weft_config::Config;
use weft_dataplane::takeover::{Layout, Predecessor, missing_kernel_option, suspend_portmap};
use weft_dataplane::wireguard;
use weft_host::files;

/// File in `STATE_DIR` that describes the previous CNI plugin. It exists until the migration is
/// finished or undone.
const RECORD_FILE: &str = "takeover.json";
const UNSUPPORTED: &str = "weft can only take over pods of flannel, Canal and Weave Net in their standard setup: \
     docs/install.md, \"Replace another CNI plugin\"";
/// Delay before a migration step is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long the voters may take to commit a proposal.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(10);

/// The persisted description of this node's previous CNI plugin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TakeoverRecord {
    /// Type of the first plugin in its configuration.
    plugin: String,
    /// Name of its configuration file.
    file: String,
    /// Network name in that file.
    #[serde(default)]
    name: String,
    /// Name of its bridge. Empty if its pods are routed.
    bridge: String,
    /// The node's address in the pod subnet, with the subnet's prefix length.
    gateway: IpNet,
    /// The IPv6 gateway, in a dual-stack cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    gateway6: Option<IpNet>,
    /// This node's share of the pod CIDR. Empty if that is just the gateway's subnet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    parts: Vec<IpNet>,
    /// True if the pods are being returned to the old network, and other nodes already know it.
    #[serde(default)]
    undo: bool,
    /// True if the old network's agent has not been told yet which pod has which address.
    #[serde(default)]
    #[serde(rename = "untold")]
    hand_back_pending: bool,
    /// Notes that the operator needs until the takeover is finished.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    notes: Vec<String>,
}

impl TakeoverRecord {
    fn write(&self, config: &Config) -> Result<()> {
        let path = config.state_dir.join(RECORD_FILE);
        files::replace(&path, &serde_json::to_vec(self)?, files::PRIVATE_MODE)
            .with_context(|| format!("cannot write {}", path.display()))
    }

    /// Describes the old network's devices and routes, which the data plane must not treat as
    /// drift.
    pub(crate) fn predecessor(&self) -> Predecessor {
        self.kind().predecessor(&self.bridge, &self.gateways())
    }

    /// Returns the node's addresses in the pod subnets. Pods that have one as their gateway keep
    /// resolving it.
    pub(crate) fn gateways(&self) -> Vec<IpNet> {
        [self.gateway].into_iter().chain(self.gateway6).collect()
    }

    /// Returns true if the old network's agents may hold this port until they are removed.
    pub(crate) fn may_use_port(&self, port: u16) -> bool {
        self.kind().may_use_port(port)
    }

    fn kind(&self) -> NetworkKind {
        NetworkKind::from_plugin(&self.plugin).unwrap_or(NetworkKind::Flannel)
    }

    /// Surveys the pods that are still on the old network. Its bridge and tunnels may be gone.
    fn survey(&self, config: &Config) -> Result<Plan> {
        survey::with_stable_layout(
            || Ok(Layout { gateways: self.gateways(), ..self.predecessor().read_layout()? }),
            |layout| survey_node(config, self.kind(), &self.bridge, layout),
        )
    }

    /// Returns this node's share of the pod CIDR.
    fn parts(&self) -> Vec<IpNet> {
        if self.parts.is_empty() { vec![self.gateway.trunc()] } else { self.parts.clone() }
    }
}

/// An error that blocks startup. The condition tells the operator what to do.
#[derive(Debug, thiserror::Error)]
#[error("{}; {}", .0.message, .0.hint)]
pub(crate) struct Blocked(pub(crate) Condition);

/// Reads the record that an earlier run wrote.
pub(crate) fn read_record(config: &Config) -> Option<TakeoverRecord> {
    serde_json::from_slice(&fs::read(config.state_dir.join(RECORD_FILE)).ok()?).ok()
}

/// Detects another CNI plugin on this node and records what to migrate. Fails if the migration has
/// not been requested or is not possible.
pub(crate) fn start_migration(config: &Config) -> Result<Option<TakeoverRecord>> {
    if let Some(record) = read_record(config) {
        if !record.undo {
            return Ok(Some(record));
        }
        masquerade::store(config, None)?;
        undo::restore_all_pods(config, &record)?;
    }
    if config.takeover == Takeover::Off {
        return Ok(None);
    }
    let Some((dir, network)) = cni_survey::find_network(config) else {
        let unconfigured = cni_survey::find_unconfigured_network(config)?;
        return unconfigured.map_or(Ok(None), |(plugin, why)| Err(blocked(plugin, &[why])));
    };
    let Some((kind, name)) = network.supported() else {
        return Err(blocked(&network.plugin, &[UNSUPPORTED.to_owned()]));
    };
    let plan = examine(config, (dir, &network), kind, name)?;
    if !plan.obstacles.is_empty() {
        return Err(blocked(&network.plugin, &plan.obstacles));
    }
    if config.takeover != Takeover::On {
        return Err(Blocked(ready_to_migrate(&network, &plan)).into());
    }
    let Some(gateway) = plan.gateways.first().copied() else { return Ok(None) };
    if let Err(error) = kind.reserve(gateway, &plan.parts) {
        return Err(blocked(&network.plugin, &[format!("{error:#}")]));
    }
    masquerade::store(config, plan.masquerading.as_ref())?;
    plan.notes.iter().for_each(|note| tracing::info!("{note}"));
    let (bridge, gateway6, parts) = (name.to_owned(), plan.gateways.get(1).copied(), plan.parts);
    let Network { file, name, plugin, .. } = network;
    let record = TakeoverRecord {
        plugin,
        file,
        name,
        bridge,
        gateway,
        gateway6,
        parts,
        undo: false,
        hand_back_pending: false,
        notes: plan.notes,
    };
    record.write(config)?;
    tracing::info!(
        pods = plan.pods.len(),
        "taking over from {}; its pods keep running",
        record.plugin
    );
    Ok(Some(record))
}

/// Plans the takeover and collects all obstacles. `dir` contains the network's configuration file.
fn examine(
    config: &Config,
    (dir, network): (&Path, &Network),
    kind: NetworkKind,
    name: &str,
) -> Result<Plan> {
    let mut plan = survey::with_stable_layout(
        || kind.read_layout(name),
        |layout| survey_node(config, kind, name, layout),
    )?;
    if kind != NetworkKind::Weave {
        interfaces::examine(config, &kind.predecessor(name, &plan.gateways), &mut plan)?;
    }
    kind.examine(config, &mut plan)?;
    cni_survey::examine(config, dir, network, &mut plan);
    let expects_masquerading = match kind {
        NetworkKind::Weave => true,
        NetworkKind::Canal => false,
        NetworkKind::Flannel => {
            !cni_survey::disables_ip_masq(dir, network)
                && (plan.pods.is_empty() || host_local::flannel_sets_ip_masq(config))
        }
    };
    if !plan.gateways.is_empty() {
        masquerade::examine(config, expects_masquerading, &mut plan)?;
    }
    if let Some(option) = missing_kernel_option(plan.gateways.iter().any(|it| it.addr().is_ipv6()))
    {
        plan.obstacles.push(format!("this kernel has no {option}: {REPLACE_HINT}"));
    }
    if config.encryption == EncryptionMode::Require && !wireguard::is_available() {
        plan.obstacles.push(
            "ENCRYPTION is require, and this kernel has no WireGuard: `modprobe wireguard`"
                .to_owned(),
        );
    }
    if plan.obstacles.is_empty() {
        let coexistence =
            check_overlaps_with_predecessor(config, Some(&kind.predecessor(name, &plan.gateways)));
        plan.obstacles.extend(coexistence.err().map(|why| format!("{why:#}")));
    }
    Ok(plan)
}

fn survey_node(config: &Config, kind: NetworkKind, name: &str, layout: &Layout) -> Result<Plan> {
    let mut cache = Vec::new();
    if !layout.devices.is_empty() {
        cache = cache::read(&config.cni_cache_dir);
        kind.resolve_interfaces(&mut cache, layout)?;
    }
    Ok(survey::plan(name, layout, &cache, &config.ranges))
}

/// Waits until Weave Net's agent has started, which must happen before weft's data plane starts.
pub(crate) async fn await_predecessor(config: &Config, record: Option<&TakeoverRecord>) {
    let Some(record) = record.filter(|record| record.kind() == NetworkKind::Weave) else { return };
    if config.takeover != Takeover::Finish
        && let Err(error) = weave::await_start(config, record.gateway, &record.parts).await
    {
        tracing::warn!("continuing without Weave Net: {error:#}");
    }
}

/// Adopts all pods of the old network. Must run before the agent changes anything else.
pub(crate) async fn adopt_at_startup(app: &Arc<App>) -> Result<()> {
    let Some(record) = app.previous_cni.clone() else { return Ok(()) };
    // Reserve the network and broadcast addresses of each subnet: adopted pods do not treat them as
    // hosts, and the first is also a tunnel's address. The last IPv6 address is not in any block of
    // this node.
    let subnets = record.predecessor().subnets;
    let last = subnets.iter().map(IpNet::broadcast).filter(IpAddr::is_ipv4);
    let reserved: Vec<IpAddr> = subnets.iter().map(IpNet::network).chain(last).collect();
    if !reserved.is_empty() {
        app.ipam.adopt(&http_key(&record.plugin), &reserved, &LeaseMetadata::default())?;
    }
    let shared = Arc::clone(app);
    let adopt_all = move || {
        record.predecessor().proxy_arp_for_pods()?;
        crate::pods::sweep::release_stale_after_undo(&shared)?;
        divert_old_ipam(&shared, &record);
        if adopt(&shared, &record)? {
            reserve_pending(&shared, &record);
        }
        anyhow::Ok(())
    };
    machine::blocking(adopt_all).await?
}

/// Keeps the old network's IPAM away from the addresses that weft assigns next.
fn divert_old_ipam(app: &App, record: &TakeoverRecord) {
    if record.kind() != NetworkKind::Weave
        && let Err(error) = host_local::move_cursor(&app.config, record)
    {
        tracing::debug!(%error, "cannot move host-local's allocation cursor");
    }
}

/// Reserves the addresses of pods that the old network is still attaching. The sweep frees those
/// that are never used.
fn reserve_pending(app: &App, record: &TakeoverRecord) {
    for (key, addresses) in record.kind().pending_attachments(&app.config, record) {
        let host_ifname = names::host_ifname(&key.container_id, &key.ifname);
        let facts = LeaseMetadata { host_ifname, ..LeaseMetadata::default() };
        if app.ipam.lease(&key).is_none()
            && let Err(error) = app.ipam.adopt(&key, &addresses, &facts)
        {
            tracing::debug!(%error, "cannot reserve a pending address: its pod is gone");
        }
    }
}

/// Adopts all pods that are still on the old network: first their leases, which mark the addresses
/// as in use, then their interfaces. Returns true if any pod was adopted.
pub(crate) fn adopt(app: &App, record: &TakeoverRecord) -> Result<bool> {
    let plan = record.survey(&app.config)?;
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
        match app.ipam.adopt(key, &pod.alias.addresses, &facts) {
            Ok(()) => adopted.push(pod.alias),
            Err(BackendError::Conflict(why)) => {
                clashing.push(format!("{} ({why})", facts.pod.unwrap_or_else(|| key.to_string())));
            }
            Err(error) => return Err(error.into()),
        }
    }
    app.set_condition(
        Reason::TakeoverClash,
        clashing.first().map(|pod| address_conflict(pod, clashing.len())),
    );
    if adopted.is_empty() {
        return Ok(false);
    }
    restore::save_bridge_ports(&app.config, &adopted)?;
    divert_old_ipam(app, record);
    weft_dataplane::takeover::adopt(&app.config.node_name, &adopted, &record.predecessor())?;
    tracing::info!(pods = adopted.len(), "taken over from {}", record.plugin);
    Ok(true)
}

/// Claims this node's share of the pod CIDR, retrying until it owns every block. No other node may
/// own any of it: this node has pods there, and other nodes route all of its traffic here.
async fn claim_blocks(app: &App, record: &TakeoverRecord) {
    loop {
        let ledger = app.consensus.ledger();
        let owned = |block: &IpNet| {
            let first = block.hosts().next().unwrap_or(block.addr());
            ledger.owner_of(first).is_some_and(|found| found.owner == app.me)
        };
        let blocks = record.parts().into_iter().flat_map(|part| {
            let range = ledger.ranges().iter().find(|range| range.contains(&part));
            let length = range.map_or(0, weft_ipam::block_prefix_len).max(part.prefix_len());
            part.subnets(length).into_iter().flatten()
        });
        let missing: Vec<IpNet> = blocks.filter(|block| !owned(block)).collect();
        if ledger.member(app.me).is_some() {
            let mut problem = None;
            for block in &missing {
                let Some(address) = block.hosts().nth(1) else { continue };
                match app.claim_block(address, PROPOSAL_TIMEOUT).await {
                    Ok(true) => {}
                    Ok(false) => problem = Some(block_taken(block)),
                    Err(error) => problem = Some(blocks_missing(&error.to_string())),
                }
            }
            let done = missing.is_empty();
            app.set_condition(Reason::TakeoverUnfinished, problem);
            if done {
                return;
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Drives the migration after startup. Claims only this node's share of the pod CIDR, because
/// unowned blocks may belong to nodes that have not migrated yet. Then keeps adopting new pods of
/// the old network, whose agent may rewrite its CNI configuration whenever it starts.
pub(crate) async fn run_migration(app: Arc<App>, record: TakeoverRecord) {
    if app.config.takeover == Takeover::Undo {
        undo::run(&app, &record).await;
    }
    claim_blocks(&app, &record).await;
    take_host_ports(&app, &record).await;
    if app.config.takeover == Takeover::Finish {
        undo::finish(&app, &record).await;
    }
    app.set_condition(Reason::OldNetwork, Some(migrated(&record)));
    loop {
        tokio::time::sleep(Duration::from_secs(5)).await;
        let (shared, old) = (Arc::clone(&app), record.clone());
        let adopted = machine::blocking(move || adopt(&shared, &old)).await;
        match adopted {
            Ok(Ok(true)) => {
                app.publish_intent();
                take_host_ports(&app, &record).await;
            }
            Ok(Ok(false)) => {}
            Ok(Err(error)) => {
                tracing::warn!("cannot take over pods of {}: {error:#}", record.plugin);
            }
            Err(error) => tracing::warn!("cannot take over pods of {}: {error}", record.plugin),
        }
    }
}

/// Suspends the old network's host port rules, once weft's own are in the kernel.
async fn take_host_ports(app: &App, record: &TakeoverRecord) {
    while !app.publish_intent() || app.dataplane.wait_applied().await.is_err() {
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    let containers = app.ipam.leases().into_iter().map(|lease| lease.key.container_id).collect();
    let network = record.name.clone();
    if let Ok(Err(error)) = machine::blocking(move || suspend_portmap(&network, &containers)).await
    {
        tracing::warn!(%error, "cannot suspend the old network's host port rules, which may outlive their pods");
    }
}

/// Returns false while the node is returning its pods to the old network.
pub(crate) fn accepts_new_pods(app: &App) -> bool {
    app.previous_cni.is_none() || app.config.takeover != Takeover::Undo
}
