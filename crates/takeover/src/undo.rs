//! The two ways to end a takeover: undo returns to the old network, and finish removes what is left
//! of it.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use ipnet::IpNet;
use weft_config::Config;
use weft_dataplane::takeover::{cleanup_after_undo, remove_canary, restore_pods};
use weft_host::machine;
use weft_proto::api::Reason;
use weft_proto::attachment::Alias;
use weft_proto::ledger::{Op, Outcome};

use crate::conditions::{hand_back_pending, unfinished};
use crate::migration::Migration;
use crate::plan::NetworkKind;
use crate::{
    Blocked, PROPOSAL_TIMEOUT, RECORD_FILE, RETRY_INTERVAL, TakeoverRecord, cni_files, host_local,
    old_agent, restore,
};

/// Time for other nodes to learn of a change. After an undo, they see that this node owns no blocks
/// and switch to the old network's tunnels.
const PROPAGATION_DELAY: Duration = Duration::from_secs(2);

/// Makes other nodes use the old network's tunnels, then restarts the agent. [`restore_all_pods`]
/// does the rest at startup, while no data plane is running that would revert its changes.
pub(crate) async fn run(migration: &Migration, record: &TakeoverRecord) {
    loop {
        match prepare(migration, record).await {
            Ok(()) => {
                migration
                    .restart
                    .request(format!("returning this node's pods to {}", record.plugin));
                return std::future::pending().await;
            }
            Err(error) => {
                migration.conditions.set(Reason::TakeoverUnfinished, Some(unfinished(&error)))
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn prepare(migration: &Migration, record: &TakeoverRecord) -> Result<()> {
    let (config, old, ipam) =
        (migration.config.clone(), record.clone(), Arc::clone(&migration.ipam));
    let hand_back = move || {
        // The interface of a deleted pod may still exist.
        let result = hand_back_addresses(&config, &old, |pod| ipam.lease(&pod.key).is_some());
        // Weave Net's agent does not start while weft's routes exist. It allocates none of weft's
        // addresses until they are handed back.
        if result.is_err()
            && old.kind() == NetworkKind::Weave
            && !old.kind().is_agent_running(&config)
        {
            return Ok(true);
        }
        result.map(|()| false)
    };
    let hand_back_pending = machine::blocking(hand_back).await??;
    // Switch the CNI configuration first. Otherwise weft would attach new pods, and those would
    // stay on weft.
    cni_files::restore(&migration.config, record)?;
    // Otherwise the lease service would reclaim the blocks of running pods.
    migration.ipam.leave_with_leases();
    let ledger = migration.consensus.ledger();
    let prefixes: Vec<IpNet> = ledger.blocks_of(migration.me).map(|block| block.prefix).collect();
    if !prefixes.is_empty() {
        let op = Op::Release { node: migration.me, prefixes };
        let request = migration.ledger_client.next_request();
        let response = migration.ledger_client.propose(request, op, PROPOSAL_TIMEOUT).await;
        match response.map_err(anyhow::Error::msg)? {
            (_, Outcome::Rejected(why)) => bail!("{why}"),
            _ => tokio::time::sleep(PROPAGATION_DELAY).await,
        }
    }
    TakeoverRecord { undo: true, hand_back_pending, ..record.clone() }.write(&migration.config)
}

/// Restores the pods' original wiring, and removes weft's other kernel state.
pub(crate) fn restore_all_pods(config: &Config, record: &TakeoverRecord) -> Result<()> {
    let mut pods = weft_dataplane::list_attachments()?;
    pods.retain(|alias| alias.origin.is_some());
    if !pods.is_empty() {
        let ports = restore::saved_bridge_ports(config);
        restore_pods(&config.node_name, &pods, &record.predecessor(), &ports)?;
    }
    cleanup_after_undo(&restore::return_host_ports(&running_pods(config, record, |_| true)?)?)?;
    if let Err(error) = remove_canary() {
        tracing::warn!(%error, "cannot restore the comment of flannel's iptables rule");
    }
    restore::remove_saved_bridge_ports(config);
    if record.hand_back_pending {
        hand_back_addresses(config, record, |_| true)
            .map_err(|error| Blocked(hand_back_pending(record, &error)))?;
    }
    fs::remove_file(config.state_dir.join(RECORD_FILE))?;
    tracing::info!(pods = pods.len(), "given back to {}", record.plugin);
    Ok(())
}

/// Tells the old network's IPAM which pod has which address, for its own pods and for those of
/// weft's that are `live`.
fn hand_back_addresses(
    config: &Config,
    record: &TakeoverRecord,
    live: impl Fn(&Alias) -> bool,
) -> Result<()> {
    record.kind().hand_back(config, record, &running_pods(config, record, live)?)
}

/// Lists the old network's pods, and those of weft's that are `live`.
fn running_pods(
    config: &Config,
    record: &TakeoverRecord,
    live: impl Fn(&Alias) -> bool,
) -> Result<Vec<Alias>> {
    let plan = record.survey(config)?;
    let mut pods = weft_dataplane::list_attachments()?;
    pods.retain(live);
    pods.extend(plan.pods.into_iter().map(|pod| pod.alias));
    Ok(pods)
}

/// Removes what is left of the old network, then restarts the agent as an ordinary node. Retries
/// until it succeeds.
pub(crate) async fn finish(migration: &Migration, record: &TakeoverRecord) {
    // Give nodes that still use the old tunnels time to learn the new path.
    tokio::time::sleep(PROPAGATION_DELAY).await;
    loop {
        let (config, old) = (migration.config.clone(), record.clone());
        let removed = match old_agent::detect(&migration.config, migration.kube.as_ref(), record)
            .await
        {
            Some(agent) => Err(anyhow::Error::msg(agent.message)),
            None => {
                let removed = machine::blocking(move || remove_old_network(&config, &old)).await;
                removed.map_err(anyhow::Error::from).flatten()
            }
        };
        match removed {
            Ok(()) => {
                migration.restart.request(format!("{} was removed from this node", record.plugin));
                return std::future::pending().await;
            }
            Err(error) => {
                migration.conditions.set(Reason::TakeoverUnfinished, Some(unfinished(&error)))
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

fn remove_old_network(config: &Config, record: &TakeoverRecord) -> Result<()> {
    let predecessor = record.predecessor();
    if let Some(device) = predecessor.read_layout()?.devices.first() {
        bail!("{} still has pods, such as the one behind {device}", record.plugin);
    }
    predecessor.remove()?;
    predecessor.remove_direct_routes(&config.ranges)?;
    // A running old agent recreates its interfaces immediately.
    std::thread::sleep(PROPAGATION_DELAY);
    if predecessor.is_present()? {
        bail!(
            "{} still runs on this node, and recreates its interfaces: delete its DaemonSet",
            record.plugin
        );
    }
    // With EXPECT_NPC=0, kube-router may be the cluster's NetworkPolicy controller on purpose.
    if config.expect_npc {
        weft_dataplane::takeover::remove_kube_router_chains()?;
    }
    cni_files::remove_old(config, record)?;
    host_local::remove(config, record);
    restore::remove_saved_bridge_ports(config);
    fs::remove_file(config.state_dir.join(RECORD_FILE))?;
    Ok(())
}
