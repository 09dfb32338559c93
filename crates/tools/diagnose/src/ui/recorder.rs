//! The task that adds this node's connections to its flow history.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::future::select_all;
use futures_util::{StreamExt, stream};
use weft_host::readable::ReadableSocket;
use weft_host::{lock, machine};
use weft_mesh::net::PeerNet;
use weft_multicast::Multicast;
use weft_proto::api::{Condition, Health, Reason};
use weft_workloads::directory::Directory;
use weft_workloads::kernel::{FlowTables, KernelFlows};
use weft_workloads::observation::{Observation, Resolver};

use super::WebUi;
use super::queries::{ViewRequest, query_view};
use crate::flows::history::LocalHistory;

const UPDATE_INTERVAL: Duration = Duration::from_secs(30);
/// Minimum pause between two updates, however many clients ask for one.
const UPDATE_COOLDOWN: Duration = Duration::from_millis(500);
/// The time between two writes of the file if there are no new flows.
const MAX_SAVE_INTERVAL: Duration = Duration::from_secs(3600);
/// Older denials are in the history already, and their pods may have left the directories.
const MAX_DENIAL_AGE_S: u64 = 120;
const DIRECTORY_QUERY_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_CONCURRENT_QUERIES: usize = 16;

/// Records flows. Never returns.
pub(super) async fn run(ui: &WebUi, local: &Arc<LocalHistory>) {
    // The pod CIDRs are unknown until this node has joined the cluster.
    while ui.consensus.ledger().ranges().is_empty() {
        tokio::time::sleep(UPDATE_COOLDOWN).await;
    }
    let (tables, mut saved_at) = (Arc::default(), Instant::now());
    loop {
        let start = Instant::now();
        let error = update(ui, local, &tables).await.err();
        if error.is_some() {
            lock(&local.recorded).history.stale_reason.clone_from(&error);
        }
        local.updated_at.send_replace(Some(start));

        let has_new_flows = std::mem::take(&mut lock(&local.recorded).history.has_new_flows);
        if has_new_flows || saved_at.elapsed() >= MAX_SAVE_INTERVAL {
            local.mark_dirty();
            saved_at = Instant::now();
        }
        let condition = error.or_else(|| local.save_error()).map(|why| {
            Condition::new(
                Health::Degraded,
                Reason::FlowHistoryFailed,
                why,
                "see `agent explain FlowHistoryFailed`",
            )
        });
        ui.conditions.set(Reason::FlowHistoryFailed, condition);
        tokio::time::sleep(UPDATE_COOLDOWN).await;
        tokio::select! {
            () = tokio::time::sleep(UPDATE_INTERVAL) => {}
            () = local.update_requested.notified() => {}
            Ok(()) = wait_for_damage(&tables) => {}
        }
    }
}

/// Waits until another program has changed a table. A changed chain policy can drop all traffic.
async fn wait_for_damage(tables: &Mutex<FlowTables>) -> std::io::Result<()> {
    let sockets = lock(tables).fds().map(ReadableSocket::new).collect::<Result<Vec<_>, _>>()?;
    if sockets.is_empty() {
        return Err(std::io::ErrorKind::NotFound.into());
    }
    while !lock(tables).detect_damage() {
        let (result, ..) = select_all(sockets.iter().map(|socket| Box::pin(socket.wait()))).await;
        result?;
    }
    Ok(())
}

async fn update(
    ui: &WebUi,
    local: &LocalHistory,
    tables: &Arc<Mutex<FlowTables>>,
) -> Result<(), String> {
    let (tables, pod_cidrs) = (tables.clone(), ui.consensus.ledger().ranges().to_vec());
    let read = machine::blocking(move || lock(&tables).read(&pod_cidrs, machine::now_ms));
    let KernelFlows { mut observations, dialed, loss } =
        read.await
            .map_err(|it| it.to_string())?
            .map_err(|it| format!("cannot record flows in nftables: {it}"))?;
    if let Some(why) = loss {
        tracing::debug!(cause = why, "the flow history has missed connections");
        lock(&local.recorded).history.report_loss(why, machine::now_ms());
    }
    if let Err(why) = local.require_synced() {
        lock(&local.recorded).history.stale_reason = Some(why.to_string());
        return Ok(());
    }
    mark_expired_answers(local, &mut observations).await;
    observations.extend(dialed);
    ui.flows
        .for_each_tracked(|flow, at_ms| observations.extend(Observation::from_flow(flow, at_ms)))
        .await?;
    let mut denials = local.policy.recent_denials().await.map_err(|it| it.to_string())?;
    denials.retain(|flow| flow.refused.as_ref().is_some_and(|it| it.ago_s <= MAX_DENIAL_AGE_S));
    observations
        .extend(denials.iter().filter_map(|it| Observation::from_flow(it, machine::now_ms())));

    let multicast = ui.flows.multicast.as_ref();
    let datagrams = multicast.map_or_default(Multicast::flows);
    observations.extend(
        datagrams.iter().filter_map(|flow| Observation::from_multicast(flow, machine::now_ms())),
    );

    let names =
        local.policy.dns_names(observations.iter().map(Observation::addresses).collect()).await;
    observations.iter_mut().for_each(|it| it.set_dns_name(names.get(&it.addresses()).cloned()));
    let resolver = build_resolver(ui, local, &observations).await;
    let members = multicast.map(Multicast::local_members);
    let history = &mut lock(&local.recorded).history;
    history.update(&observations, &resolver, machine::now_ms());
    if history.has_new_flows {
        tracing::debug!(
            observations = observations.len(),
            denials = denials.len(),
            "the flow history has new flows"
        );
    }
    history.set_group_members(members.as_deref(), &resolver.local);
    Ok(())
}

/// Marks the new connections that began after the DNS answer with their server's address had expired.
async fn mark_expired_answers(local: &LocalHistory, new_connections: &mut [Observation]) {
    let pairs = Vec::from_iter(new_connections.iter().map(Observation::addresses));
    let expiries = local.policy.with_world(move |world| {
        Vec::from_iter(
            pairs.into_iter().map(|[client, server]| world.dns_name_expiry(client, server)),
        )
    });
    let expiries = expiries.await.unwrap_or_default();
    let (now, now_ms) = (Instant::now(), machine::now_ms());
    for (connection, expiry) in new_connections.iter_mut().zip(expiries) {
        if let Some(overdue) = expiry.and_then(|at| now.checked_duration_since(at)) {
            connection.mark_if_later_than_answer(now_ms.saturating_sub(overdue.as_millis() as u64));
        }
    }
}

/// Asks the nodes that own the observed addresses for their pods.
async fn build_resolver(
    ui: &WebUi,
    local: &LocalHistory,
    observations: &[Observation],
) -> Resolver {
    local.update_directory().await;
    let (view, ledger) = (ui.mesh.view(), ui.consensus.ledger());
    let node_addresses =
        view.members.values().flat_map(|it| it.record.overlay.iter().chain(&it.record.underlay));
    let mut resolver = Resolver {
        pod_cidrs: ledger.ranges().to_vec(),
        own_addresses: ui
            .ipam
            .own_addresses()
            .into_iter()
            .chain(ui.flows.dataplane.addresses().iter().copied())
            .collect(),
        node_addresses: node_addresses.copied().collect(),
        local: lock(&local.recorded).directory.clone(),
        ..Resolver::default()
    };
    let mut owners = BTreeMap::new();
    for address in observations.iter().flat_map(Observation::addresses) {
        if !resolver.node_addresses.contains(&address)
            && !resolver.owners.contains_key(&address)
            && let Some(owner) =
                ledger.owner_of(address).map(|it| it.owner).filter(|it| *it != ui.me)
        {
            resolver.owners.insert(
                address,
                owners.entry(owner).or_insert_with(|| view.name_of(owner)).clone(),
            );
        }
    }
    let queries = stream::iter(owners).map(|(node, name)| async move {
        let directory =
            query_view::<Directory>(ui, node, &ViewRequest::Directory, DIRECTORY_QUERY_TIMEOUT);
        Some((name, directory.await.ok()?.received_at(machine::now_ms())))
    });
    resolver.remote = queries
        .buffer_unordered(MAX_CONCURRENT_QUERIES)
        .filter_map(std::future::ready)
        .collect()
        .await;
    resolver
}
