//! Gives the node firewall what only the diagnostics know: whether new connections work, and which ports
//! are translated.

use std::sync::Arc;
use std::time::Duration;

use rand::seq::IteratorRandom;
use weft_firewall::{Command, Listener, Response};
use weft_host::machine;
use weft_kube::Kube;
use weft_kube::services::search::ExternalPort;
use weft_mesh::net::PeerNet;
use weft_overlay::connect::{CONNECT_TIMEOUT, Outcome, try_tcp};
use weft_proto::api::canary::{CheckState, PodPath};
use weft_proto::api::firewall::FirewallMode;
use weft_proto::wire::v1::NodeRecord;

use crate::{Diagnostics, Requester};

/// Also precedes the first attempt, so that a running `firewall apply` can take over the probation.
const MIN_RETRY_INTERVAL: Duration = Duration::from_secs(1);
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(10);
const PEERS_PER_ATTEMPT: usize = 8;

/// Executes this node's part of an `agent firewall` command.
pub(crate) async fn execute(
    diagnostics: &Diagnostics,
    command: Command,
    requester: Requester,
) -> Result<Response, String> {
    let kube = diagnostics.kube.as_ref().filter(|_| requester == Requester::ThisNode);
    let (translated, warning) = match command {
        Command::Review(_) | Command::ReportUsage => list_translated_ports(diagnostics, kube).await,
        _ => (Vec::new(), None),
    };
    let is_status = matches!(command, Command::Status);
    let result = diagnostics.firewall.execute(command, translated).await;
    let mut response = result.map_err(|error| format!("{error:#}"))?;
    match (&mut response, kube) {
        (Response::Usage(report), _) => {
            report.is_requester = requester == Requester::ThisNode;
            report.warning = warning;
        }
        (Response::Review(review), _) => review.warnings.extend(warning),
        (Response::Status(Some(status)), Some(kube))
            if is_status && status.mode == FirewallMode::Enforce =>
        {
            status.unjoined_nodes = list_unjoined_nodes(diagnostics, kube).await;
        }
        _ => {}
    }
    Ok(response)
}

/// Returns the host ports and the ports of Services, and a warning if the latter are missing. Services are the
/// same on all nodes, so only the requester passes `kube`.
async fn list_translated_ports(
    diagnostics: &Diagnostics,
    kube: Option<&Kube>,
) -> (Vec<Listener>, Option<String>) {
    let mut found = list_host_ports(diagnostics);
    let Some(kube) = kube else { return (found, None) };
    match kube.list_external_ports().await {
        Ok(ports) => {
            found.extend(ports.into_iter().filter_map(describe_service_port));
            (found, None)
        }
        Err(error) => {
            (found, Some(format!("idle NodePorts and LoadBalancer IPs are missing: {error}")))
        }
    }
}

fn list_host_ports(diagnostics: &Diagnostics) -> Vec<Listener> {
    let leases = diagnostics.ipam.leases();
    let mappings = leases.iter().flat_map(|lease| &lease.port_mappings);
    let reachable = mappings.filter(|it| it.host_ip.is_none_or(|ip| !ip.is_loopback()));
    reachable
        .filter_map(|it| Listener::new(&it.protocol, it.host_port, None, "a host port".to_owned()))
        .collect()
}

fn describe_service_port(
    ExternalPort { address, port, protocol, service }: ExternalPort,
) -> Option<Listener> {
    let kind = if address.is_some() { "external IP" } else { "NodePort" };
    Listener::new(&protocol, port, address, format!("the {kind} of {service}"))
}

/// Returns the Nodes that should run an agent, but are not members. Other conditions report an API outage.
async fn list_unjoined_nodes(diagnostics: &Diagnostics, kube: &Kube) -> Vec<String> {
    let mut nodes = kube.expected_nodes().await.unwrap_or_default();
    for (_, member) in diagnostics.consensus.ledger().members() {
        nodes.remove(&member.name);
    }
    Vec::from_iter(nodes)
}

/// Confirms each automatic probation during which new connections work. Runs forever.
pub async fn confirm_changes(diagnostics: Arc<Diagnostics>) {
    let mut probations = diagnostics.firewall.watch_automatic_probation();
    loop {
        let probation = probations.borrow_and_update().clone();
        tokio::select! {
            _ = probations.changed() => {}
            () = keep_checking(&diagnostics, probation) => {}
        }
    }
}

async fn keep_checking(diagnostics: &Diagnostics, probation: Option<String>) {
    let Some(probation) = probation else { return std::future::pending().await };
    let mut interval = MIN_RETRY_INTERVAL;
    loop {
        tokio::time::sleep(interval).await;
        let can_connect = reaches_api_server(diagnostics).await && reaches_peers(diagnostics).await;
        tracing::debug!(probation, can_connect, "checked a change of the node firewall");
        if can_connect
            && let Err(error) =
                diagnostics.firewall.confirm_automatic_probation(probation.clone()).await
        {
            tracing::warn!("cannot confirm the node firewall: {error:#}");
        }
        interval = MAX_RETRY_INTERVAL.min(interval * 2);
    }
}

fn sample_peers(diagnostics: &Diagnostics) -> Vec<NodeRecord> {
    let (view, me) = (diagnostics.mesh.view(), diagnostics.mesh.me());
    let alive = view.members.iter().filter(|(node, _)| **node != me && view.is_alive(**node));
    let sample = alive.sample(&mut machine::rng(), PEERS_PER_ATTEMPT);
    sample.into_iter().map(|(_, member)| NodeRecord::clone(&member.record)).collect()
}

async fn reaches_api_server(diagnostics: &Diagnostics) -> bool {
    let Some(kube) = &diagnostics.kube else { return true };
    for address in [kube.configured_addresses(), kube.fallback_endpoints()].concat() {
        if matches!(try_tcp(&[], address, CONNECT_TIMEOUT).await, Outcome::Open(_)) {
            return true;
        }
    }
    false
}

/// Returns false if the canary has tried connections to or from other nodes, and none has worked.
async fn reaches_peers(diagnostics: &Diagnostics) -> bool {
    let peers =
        Vec::from_iter(sample_peers(diagnostics).into_iter().flat_map(|record| record.overlay));
    let results = diagnostics.canary.test(&peers).await.results;
    [PodPath::ToNode, PodPath::FromNode].into_iter().all(|path| {
        let states = results.iter().filter(|result| result.check.path == path);
        states.map(|result| result.state).min().is_none_or(|best| best == CheckState::Verified)
    })
}
