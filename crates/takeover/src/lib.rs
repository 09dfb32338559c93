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
pub mod coordination;
mod flannel;
mod host_local;
mod interfaces;
pub mod masquerade;
mod migration;
pub mod mode;
mod networks;
mod old_agent;
mod plan;
mod probes;
pub mod report;
pub mod restore;
mod survey;
pub(crate) mod undo;
mod weave;

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use weft_config::Config;
use weft_dataplane::takeover::{Layout, Predecessor, missing_kernel_option};
use weft_dataplane::wireguard;
use weft_host::{files, machine};
use weft_pods::cni::{self, InstallError};
use weft_pods::range_check::check_overlaps_with_predecessor;
use weft_proto::api::{Condition, Reason};
use weft_proto::settings::{EncryptionMode, Takeover};

use conditions::{blocked, migrated, ready_to_migrate};
use migration::{adopt, claim_blocks, take_host_ports};
use plan::{NetworkKind, Plan, REPLACE_HINT};
use survey::Network;

pub use cni_survey::uses_weave_net;
pub use migration::{Migration, adopt_at_startup};
pub use report::report;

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
pub struct TakeoverRecord {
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
    pub fn predecessor(&self) -> Predecessor {
        self.kind().predecessor(&self.bridge, &self.gateways())
    }

    /// Returns the node's addresses in the pod subnets. Pods that have one as their gateway keep
    /// resolving it.
    pub fn gateways(&self) -> Vec<IpNet> {
        [self.gateway].into_iter().chain(self.gateway6).collect()
    }

    /// Returns true if the old network's agents may hold this port until they are removed.
    pub fn may_use_port(&self, port: u16) -> bool {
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
pub struct Blocked(pub Condition);

/// Reads the record that an earlier run wrote.
pub fn read_record(config: &Config) -> Option<TakeoverRecord> {
    serde_json::from_slice(&fs::read(config.state_dir.join(RECORD_FILE)).ok()?).ok()
}

/// Fails if the pod CIDR overlaps another network on this host, or contains the address of a host
/// that this node needs. A node that has already run in a cluster starts anyway: its cluster has no
/// other range, and the data plane reports the conflict.
pub fn check_overlaps(config: &Config) -> Result<()> {
    let predecessor = start_migration(config)?.map(|record| record.predecessor());
    check_overlaps_with_predecessor(config, predecessor.as_ref())
}

/// Detects another CNI plugin on this node and records what to migrate. Fails if the migration has
/// not been requested or is not possible.
pub fn start_migration(config: &Config) -> Result<Option<TakeoverRecord>> {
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
pub async fn await_predecessor(config: &Config, record: Option<&TakeoverRecord>) {
    let Some(record) = record.filter(|record| record.kind() == NetworkKind::Weave) else { return };
    if config.takeover != Takeover::Finish
        && let Err(error) = weave::await_start(config, record.gateway, &record.parts).await
    {
        tracing::warn!("continuing without Weave Net: {error:#}");
    }
}

/// Drives the migration after startup. Claims only this node's share of the pod CIDR, because
/// unowned blocks may belong to nodes that have not migrated yet. Then keeps adopting new pods of
/// the old network, whose agent may rewrite its CNI configuration whenever it starts.
pub async fn run_migration(migration: Arc<Migration>, record: TakeoverRecord) {
    if migration.config.takeover == Takeover::Undo {
        undo::run(&migration, &record).await;
    }
    claim_blocks(&migration, &record).await;
    take_host_ports(&migration, &record).await;
    if migration.config.takeover == Takeover::Finish {
        undo::finish(&migration, &record).await;
    }
    migration.conditions.set(Reason::OldNetwork, Some(migrated(&record)));
    loop {
        tokio::time::sleep(Duration::from_secs(5)).await;
        let (shared, old) = (Arc::clone(&migration), record.clone());
        let adopted = machine::blocking(move || adopt(&shared, &old)).await;
        match adopted {
            Ok(Ok(true)) => {
                migration.publisher.publish_intent();
                take_host_ports(&migration, &record).await;
            }
            Ok(Ok(false)) => {}
            Ok(Err(error)) => {
                tracing::warn!("cannot take over pods of {}: {error:#}", record.plugin);
            }
            Err(error) => tracing::warn!("cannot take over pods of {}: {error}", record.plugin),
        }
    }
}

/// Carries over the configuration of the previous CNI plugin, and makes the runtime use weft for
/// new pods. `text` is weft's CNI configuration.
pub fn switch_cni_files(
    config: &Config,
    record: &TakeoverRecord,
    text: &str,
) -> Result<(), InstallError> {
    cni_files::carry_over_plugins(config, record, text)?;
    // Install weft's file first, so that the runtime is never without a network.
    cni::install_conflists(config, text)?;
    cni_files::activate_weft(config, record);
    Ok(())
}
