//! Moving in where another network is: its pods become weft's while they run.
//!
//! A node takes over all its pods at its start, before it touches anything else. What the other
//! network had is written down first, so that a life that is cut off is followed by one that goes on.
//! The bridge and the tunnels of that network stay: through them, pods reach the nodes that have yet
//! to follow.

mod cache;
mod chained;
pub(crate) mod cni_files;
mod cni_survey;
mod conditions;
mod flannel;
mod host_local;
mod interfaces;
pub(crate) mod masquerade;
mod networks;
mod old_agent;
mod probes;
mod report;
mod restore;
pub(crate) mod steering;
mod survey;
pub(crate) mod undo;
pub(crate) mod waiting;
mod weave;
pub(crate) mod wish;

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
use crate::daemon::range::check_beside;
use conditions::{block_taken, blocked, blocks_missing, clash, half_way, waiting};
use networks::Kind;
use survey::{Network, PAUSE_INSTEAD, Plan};
use weft_cluster::leases::{BackendError, LeaseFacts, http_key};
use weft_config::Config;
use weft_dataplane::takeover::{Layout, Predecessor, missing_kernel_option, suspend_portmap};
use weft_dataplane::wireguard;
use weft_host::files;

/// In `STATE_DIR`: what was there before weft, as long as something of it is left.
const RECORD: &str = "takeover.json";
const UNSUPPORTED: &str = "weft can only take over pods of flannel, Canal and Weave Net, wired in \
     the usual way: docs/install.md, \"Replace another network\"";
/// Between two tries to get this node's part of the pod network.
const AGAIN: Duration = Duration::from_secs(1);
/// How long the voters may take.
const PATIENCE: Duration = Duration::from_secs(10);

/// The network that this node had.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    /// Its first plugin.
    plugin: String,
    /// Name of its configuration file.
    file: String,
    /// Its name in there.
    #[serde(default)]
    name: String,
    /// Empty if its pods are routed.
    bridge: String,
    /// The node's address among its pods, with the length of their subnet.
    gateway: IpNet,
    /// The same for IPv6, where pods have both families.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    gateway6: Option<IpNet>,
    /// This node's part of the pod network, if that length does not say it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    parts: Vec<IpNet>,
    /// The pods go back, and other nodes know it.
    #[serde(default)]
    undo: bool,
    /// That network's agent has yet to hear who has which address.
    #[serde(default)]
    untold: bool,
    /// What the operator has to know until the takeover is finished.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    notes: Vec<String>,
}

impl Record {
    fn write(&self, config: &Config) -> Result<()> {
        let path = config.state_dir.join(RECORD);
        files::replace(&path, &serde_json::to_vec(self)?, files::PRIVATE)
            .with_context(|| format!("cannot write {}", path.display()))
    }

    /// What the data plane must not take for a mistake.
    pub(crate) fn predecessor(&self) -> Predecessor {
        self.kind().predecessor(&self.bridge, &self.gateways())
    }

    /// The node's addresses among its pods: those that have one as their gateway go on asking for it.
    pub(crate) fn gateways(&self) -> Vec<IpNet> {
        [self.gateway].into_iter().chain(self.gateway6).collect()
    }

    /// Its agents may have this port until they are removed.
    pub(crate) fn may_have(&self, port: u16) -> bool {
        self.kind().may_have(port)
    }

    fn kind(&self) -> Kind {
        Kind::of(&self.plugin).unwrap_or(Kind::Flannel)
    }

    /// The pods that it still has. Its bridge and tunnels may be gone.
    fn survey(&self, config: &Config) -> Result<Plan> {
        survey::with_stable_layout(
            || Ok(Layout { gateways: self.gateways(), ..self.predecessor().find()? }),
            |layout| survey_node(config, self.kind(), &self.bridge, layout),
        )
    }

    /// This node's part of the pod network.
    fn parts(&self) -> Vec<IpNet> {
        if self.parts.is_empty() { vec![self.gateway.trunc()] } else { self.parts.clone() }
    }
}

/// Why a start does not go on; the condition says what to do.
#[derive(Debug, thiserror::Error)]
#[error("{}; {}", .0.message, .0.hint)]
pub(crate) struct Blocked(pub(crate) Condition);

/// What an earlier start wrote down.
pub(crate) fn record(config: &Config) -> Option<Record> {
    serde_json::from_slice(&fs::read(config.state_dir.join(RECORD)).ok()?).ok()
}

/// Looks whether this node has another network, and writes down what weft takes over of it. An error
/// if it is not to, or cannot.
pub(crate) fn begin(config: &Config) -> Result<Option<Record>> {
    if let Some(record) = record(config) {
        if !record.undo {
            return Ok(Some(record));
        }
        masquerade::store(config, None)?;
        undo::give_back_all(config, &record)?;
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
        return Err(Blocked(waiting(&network, &plan)).into());
    }
    let Some(gateway) = plan.gateways.first().copied() else { return Ok(None) };
    if let Err(error) = kind.reserve(gateway, &plan.parts) {
        return Err(blocked(&network.plugin, &[format!("{error:#}")]));
    }
    masquerade::store(config, plan.masquerading.as_ref())?;
    plan.notes.iter().for_each(|note| tracing::info!("{note}"));
    let (bridge, gateway6, parts) = (name.to_owned(), plan.gateways.get(1).copied(), plan.parts);
    let Network { file, name, plugin, .. } = network;
    let record = Record {
        plugin,
        file,
        name,
        bridge,
        gateway,
        gateway6,
        parts,
        undo: false,
        untold: false,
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

/// Works out what a takeover would do, and finds all obstacles. `dir` has the network's file.
fn examine(
    config: &Config,
    (dir, network): (&Path, &Network),
    kind: Kind,
    name: &str,
) -> Result<Plan> {
    let mut plan = survey::with_stable_layout(
        || kind.on_node(name),
        |layout| survey_node(config, kind, name, layout),
    )?;
    if kind != Kind::Weave {
        interfaces::examine(config, &kind.predecessor(name, &plan.gateways), &mut plan)?;
    }
    kind.judge(config, &mut plan)?;
    cni_survey::examine(config, dir, network, &mut plan);
    let expects_masquerading = match kind {
        Kind::Weave => true,
        Kind::Canal => false,
        Kind::Flannel => {
            !cni_survey::disables_ip_masq(dir, network)
                && (plan.pods.is_empty() || host_local::flannel_sets_ip_masq(config))
        }
    };
    if !plan.gateways.is_empty() {
        masquerade::examine(config, expects_masquerading, &mut plan)?;
    }
    if let Some(option) = missing_kernel_option(plan.gateways.iter().any(|it| it.addr().is_ipv6()))
    {
        plan.obstacles.push(format!("this kernel has no {option}: {PAUSE_INSTEAD}"));
    }
    if config.encryption == EncryptionMode::Require && !wireguard::is_available() {
        plan.obstacles.push(
            "ENCRYPTION is require, and this kernel has no WireGuard: `modprobe wireguard`"
                .to_owned(),
        );
    }
    if plan.obstacles.is_empty() {
        let beside = check_beside(config, Some(&kind.predecessor(name, &plan.gateways)));
        plan.obstacles.extend(beside.err().map(|why| format!("{why:#}")));
    }
    Ok(plan)
}

fn survey_node(config: &Config, kind: Kind, name: &str, layout: &Layout) -> Result<Plan> {
    let mut cache = Vec::new();
    if !layout.devices.is_empty() {
        cache = cache::read(&config.cni_cache_dir);
        kind.complete(&mut cache, layout)?;
    }
    Ok(survey::plan(name, layout, &cache, &config.ranges))
}

/// Waits for what the other network has to do before weft's data plane starts.
pub(crate) async fn await_predecessor(config: &Config, record: Option<&Record>) {
    let Some(record) = record.filter(|record| record.kind() == Kind::Weave) else { return };
    if config.takeover != Takeover::Finish
        && let Err(error) = weave::await_start(config, record.gateway, &record.parts).await
    {
        tracing::warn!("going on without Weave Net: {error:#}");
    }
}

/// Takes over all pods, before this life touches anything else.
pub(crate) async fn before_all(app: &Arc<App>) -> Result<()> {
    let Some(record) = app.before.clone() else { return Ok(()) };
    // For pods that are taken over, the ends of their subnet are no hosts; the first is also that of a
    // tunnel. The last one of IPv6 is in no block of this node.
    let subnets = record.predecessor().subnets;
    let last = subnets.iter().map(IpNet::broadcast).filter(IpAddr::is_ipv4);
    let ends: Vec<IpAddr> = subnets.iter().map(IpNet::network).chain(last).collect();
    if !ends.is_empty() {
        app.ipam.adopt(&http_key(&record.plugin), &ends, &LeaseFacts::default())?;
    }
    let here = Arc::clone(app);
    let all = move || {
        record.predecessor().answer_for_pods()?;
        crate::pods::sweep::release_stale_after_undo(&here)?;
        divert_old_ipam(&here, &record);
        if adopt(&here, &record)? {
            spare(&here, &record);
        }
        anyhow::Ok(())
    };
    machine::blocking(all).await?
}

/// Keeps the old network's IPAM away from the addresses that weft assigns next.
fn divert_old_ipam(app: &App, record: &Record) {
    if record.kind() != Kind::Weave
        && let Err(error) = host_local::move_cursor(&app.config, record)
    {
        tracing::debug!(%error, "cannot move host-local's allocation cursor");
    }
}

/// Keeps addresses for pods that the other network is attaching. The sweep frees those of which nothing
/// comes.
fn spare(app: &App, record: &Record) {
    for (key, addresses) in record.kind().under_way(&app.config, record) {
        let host_ifname = names::host_ifname(&key.container_id, &key.ifname);
        let facts = LeaseFacts { host_ifname, ..LeaseFacts::default() };
        if app.ipam.lease(&key).is_none()
            && let Err(error) = app.ipam.adopt(&key, &addresses, &facts)
        {
            tracing::debug!(%error, "the pod that had it is gone");
        }
    }
}

/// Takes over all pods that the other network still has: first their leases, which say that their addresses
/// are in use, then their devices. True if there were any.
pub(crate) fn adopt(app: &App, record: &Record) -> Result<bool> {
    let plan = record.survey(&app.config)?;
    let (mut taken, mut clashing) = (Vec::new(), Vec::new());
    for pod in plan.pods {
        let key = &pod.alias.key;
        let facts = LeaseFacts {
            pod: pod.alias.pod.clone(),
            uid: pod.alias.uid.clone(),
            host_ifname: names::host_ifname(&key.container_id, &key.ifname),
            port_mappings: pod.port_mappings,
            network: None,
        };
        match app.ipam.adopt(key, &pod.alias.addresses, &facts) {
            Ok(()) => taken.push(pod.alias),
            Err(BackendError::Conflict(why)) => {
                clashing.push(format!("{} ({why})", facts.pod.unwrap_or_else(|| key.to_string())));
            }
            Err(error) => return Err(error.into()),
        }
    }
    app.condition(Reason::TakeoverClash, clashing.first().map(|pod| clash(pod, clashing.len())));
    if taken.is_empty() {
        return Ok(false);
    }
    restore::save_bridge_ports(&app.config, &taken)?;
    divert_old_ipam(app, record);
    weft_dataplane::takeover::adopt(&app.config.node_name, &taken, &record.predecessor())?;
    tracing::info!(pods = taken.len(), "taken over from {}", record.plugin);
    Ok(true)
}

/// Gets this node's part of the pod network. Nobody else may have any of it: not only pods are there,
/// but other nodes lead to this one all that is for it.
async fn claim(app: &App, record: &Record) {
    loop {
        let ledger = app.consensus.ledger();
        let owned = |block: &IpNet| {
            let first = block.hosts().next().unwrap_or(block.addr());
            ledger.owner_of(first).is_some_and(|found| found.owner == app.me)
        };
        let blocks = record.parts().into_iter().flat_map(|part| {
            let range = ledger.ranges().iter().find(|range| range.contains(&part));
            let length = range.map_or(0, weft_ipam::block_len).max(part.prefix_len());
            part.subnets(length).into_iter().flatten()
        });
        let missing: Vec<IpNet> = blocks.filter(|block| !owned(block)).collect();
        if ledger.member(app.me).is_some() {
            let mut refused = None;
            for block in &missing {
                let Some(address) = block.hosts().nth(1) else { continue };
                match app.claim_block(address, PATIENCE).await {
                    Ok(true) => {}
                    Ok(false) => refused = Some(block_taken(block)),
                    Err(error) => refused = Some(blocks_missing(&error.to_string())),
                }
            }
            let done = missing.is_empty();
            app.condition(Reason::TakeoverUnfinished, refused);
            if done {
                return;
            }
        }
        tokio::time::sleep(AGAIN).await;
    }
}

/// Gets this node's part of the pod network, and no more: what nobody has may be that of a node that
/// has yet to follow. Then takes over the pods that the other network goes on making: its agent may
/// write its configuration again whenever it starts.
pub(crate) async fn follow(app: Arc<App>, record: Record) {
    if app.config.takeover == Takeover::Undo {
        undo::run(&app, &record).await;
    }
    claim(&app, &record).await;
    take_host_ports(&app, &record).await;
    if app.config.takeover == Takeover::Finish {
        undo::finish(&app, &record).await;
    }
    app.condition(Reason::OldNetwork, Some(half_way(&record)));
    loop {
        tokio::time::sleep(Duration::from_secs(5)).await;
        let (here, before) = (Arc::clone(&app), record.clone());
        let adopted = machine::blocking(move || adopt(&here, &before)).await;
        match adopted {
            Ok(Ok(true)) => {
                app.publish();
                take_host_ports(&app, &record).await;
            }
            Ok(Ok(false)) => {}
            Ok(Err(error)) => tracing::warn!("pods of {} not taken over: {error:#}", record.plugin),
            Err(error) => tracing::warn!("pods of {} not taken over: {error}", record.plugin),
        }
    }
}

/// Suspends the old network's host port rules, once weft's own are in the kernel.
async fn take_host_ports(app: &App, record: &Record) {
    while !app.publish() || app.dataplane.settled().await.is_err() {
        tokio::time::sleep(AGAIN).await;
    }
    let containers = app.ipam.leases().into_iter().map(|lease| lease.key.container_id).collect();
    let network = record.name.clone();
    if let Ok(Err(error)) = machine::blocking(move || suspend_portmap(&network, &containers)).await
    {
        tracing::warn!(%error, "host ports of the network before may outlive their pods");
    }
}

/// A node that gives its pods back makes no new ones.
pub(crate) fn makes_pods(app: &App) -> bool {
    app.before.is_none() || app.config.takeover != Takeover::Undo
}
