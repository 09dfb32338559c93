//! The ends of a takeover: back to the network before, or on without what is left of it.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use ipnet::IpNet;
use weft_host::machine;
use weft_proto::api::Reason;
use weft_proto::ledger::{Op, Outcome};

use super::conditions::{unfinished, untold};
use super::networks::Kind;
use super::{AGAIN, Blocked, PATIENCE, RECORD, Record, cni_files, host_local, old_agent, restore};
use crate::daemon::App;
use crate::nodes::ask::Asked;
use weft_config::Config;
use weft_dataplane::takeover::{give_back, leave, remove_canary};
use weft_proto::attachment::Alias;

/// Other nodes hear that this one has no part of the pod network any more, and go by the tunnels of
/// the network before.
const HEARD: Duration = Duration::from_secs(2);

/// Makes others go by the tunnels of the network before, and starts the agent anew: while it has no
/// data plane that would repair what it finds, [`give_back_all`] does the rest.
pub(super) async fn run(app: &App, record: &Record) {
    loop {
        match prepare(app, record).await {
            Ok(()) => {
                app.renew(format!("its pods go back to {}", record.plugin));
                return std::future::pending().await;
            }
            Err(error) => app.condition(Reason::TakeoverUnfinished, Some(unfinished(&error))),
        }
        tokio::time::sleep(AGAIN).await;
    }
}

async fn prepare(app: &App, record: &Record) -> Result<()> {
    let (config, before, ipam) = (app.config.clone(), record.clone(), Arc::clone(&app.ipam));
    let hand_back = move || {
        // The device of a pod that is gone may still be there.
        let told = hand_back_addresses(&config, &before, |pod| ipam.lease(&pod.key).is_some());
        // Weave Net's agent does not start beside weft's routes. It gives none of weft's addresses to
        // others before it is told.
        if told.is_err() && before.kind() == Kind::Weave && !before.kind().answers(&config) {
            return Ok(true);
        }
        told.map(|()| false)
    };
    let untold = machine::blocking(hand_back).await??;
    // New pods first: they would be weft's, and stay.
    cni_files::restore(&app.config, record)?;
    // Else it would claim back the blocks of living pods.
    app.ipam.leave_pods();
    let ledger = app.consensus.ledger();
    let prefixes: Vec<IpNet> = ledger.blocks_of(app.me).map(|block| block.prefix).collect();
    if !prefixes.is_empty() {
        let op = Op::Release { node: app.me, prefixes };
        let request = app.registry.next_request();
        let answer = app.registry.propose(request, op, PATIENCE).await;
        match answer.map_err(anyhow::Error::msg)? {
            (_, Outcome::Refused(why)) => bail!("{why}"),
            _ => tokio::time::sleep(HEARD).await,
        }
    }
    Record { undo: true, untold, ..record.clone() }.write(&app.config)
}

/// Wires the pods as they were, and removes what else weft has in the kernel.
pub(super) fn give_back_all(config: &Config, record: &Record) -> Result<()> {
    let mut pods = weft_dataplane::attached()?;
    pods.retain(|alias| alias.origin.is_some());
    if !pods.is_empty() {
        let ports = restore::saved_bridge_ports(config);
        give_back(&config.node_name, &pods, &record.predecessor(), &ports)?;
    }
    leave(&restore::return_host_ports(&running_pods(config, record, |_| true)?)?)?;
    if let Err(error) = remove_canary() {
        tracing::warn!(%error, "a rule of flannel keeps a changed comment");
    }
    restore::remove_saved_bridge_ports(config);
    if record.untold {
        hand_back_addresses(config, record, |_| true)
            .map_err(|error| Blocked(untold(record, &error)))?;
    }
    fs::remove_file(config.state_dir.join(RECORD))?;
    tracing::info!(pods = pods.len(), "given back to {}", record.plugin);
    Ok(())
}

/// Tells the network before who has which address: its own pods, and those of weft's that `live`.
fn hand_back_addresses(
    config: &Config,
    record: &Record,
    live: impl Fn(&Alias) -> bool,
) -> Result<()> {
    record.kind().hand_back(config, record, &running_pods(config, record, live)?)
}

/// Lists the old network's pods, and those of weft's that are `live`.
fn running_pods(
    config: &Config,
    record: &Record,
    live: impl Fn(&Alias) -> bool,
) -> Result<Vec<Alias>> {
    let plan = record.survey(config)?;
    let mut pods = weft_dataplane::attached()?;
    pods.retain(live);
    pods.extend(plan.pods.into_iter().map(|pod| pod.alias));
    Ok(pods)
}

/// Removes what is left of the network before, and starts the agent anew, as one of many that never had
/// another. Tries until it is done.
pub(super) async fn finish(app: &App, record: &Record) {
    // Nodes that still send by the old tunnels hear first that there is another way.
    tokio::time::sleep(HEARD).await;
    loop {
        let (config, before) = (app.config.clone(), record.clone());
        let removed = match old_agent::detect(&app.config, app.kube(), record).await {
            Some(agent) => Err(anyhow::Error::msg(agent.message)),
            None => {
                let removed = machine::blocking(move || remove(&config, &before)).await;
                removed.map_err(anyhow::Error::from).flatten()
            }
        };
        match removed {
            Ok(()) => {
                app.renew(format!("{} is removed from this node", record.plugin));
                return std::future::pending().await;
            }
            Err(error) => app.condition(Reason::TakeoverUnfinished, Some(unfinished(&error))),
        }
        tokio::time::sleep(AGAIN).await;
    }
}

fn remove(config: &Config, record: &Record) -> Result<()> {
    let before = record.predecessor();
    if let Some(device) = before.find()?.devices.first() {
        bail!("{} still has pods, as that behind {device}", record.plugin);
    }
    before.remove()?;
    before.remove_direct_routes(&config.ranges)?;
    // Its agent notices that at once.
    std::thread::sleep(HEARD);
    if before.is_there()? {
        bail!(
            "{} still runs on this node, and makes its devices again: delete its DaemonSet",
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
    fs::remove_file(config.state_dir.join(RECORD))?;
    Ok(())
}
