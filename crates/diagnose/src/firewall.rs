//! Gathers the evidence with which a node confirms a change of its firewall by itself.

use std::sync::Arc;
use std::time::Duration;

use rand::seq::IteratorRandom;
use serde_json::json;
use weft_api::messages::RelayRequest;
use weft_firewall::{Command, Evidence};
use weft_host::machine;
use weft_mesh::net::PeerNet;
use weft_overlay::connect::{CONNECT_TIMEOUT, Outcome, try_tcp};
use weft_proto::api::canary::{CheckState, PodPath};
use weft_proto::wire::v1::NodeRecord;

use crate::relay::relay;
use crate::{Diagnostics, Request};

/// Also precedes the first attempt, so that a running `firewall apply` can take over the probation.
const MIN_RETRY_INTERVAL: Duration = Duration::from_secs(1);
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(10);
const PEERS_PER_ATTEMPT: usize = 8;
const PEER_TIMEOUT_MS: u64 = 3000;

/// Provides the evidence that the firewall needs. Runs forever.
pub async fn confirm_changes(diagnostics: Arc<Diagnostics>) {
    let mut needs = diagnostics.firewall.watch_needed_evidence();
    loop {
        let needed = needs.borrow_and_update().clone();
        tokio::select! {
            _ = needs.changed() => {}
            () = keep_gathering(&diagnostics, needed) => {}
        }
    }
}

async fn keep_gathering(diagnostics: &Diagnostics, needed: Option<Evidence>) {
    let Some(evidence) = needed else { return std::future::pending().await };
    let mut interval = MIN_RETRY_INTERVAL;
    loop {
        tokio::time::sleep(interval).await;
        let is_found = match &evidence {
            Evidence::PeerConfirmed(digest) => has_peer_confirmed(diagnostics, digest).await,
            Evidence::ConnectionsWork(_) => {
                reaches_api_server(diagnostics).await && reaches_peers(diagnostics).await
            }
        };
        tracing::debug!(?evidence, is_found, "checked a change of the node firewall");
        if is_found && let Err(error) = diagnostics.firewall.provide(evidence.clone()).await {
            tracing::warn!("cannot confirm the node firewall: {error:#}");
        }
        interval = MAX_RETRY_INTERVAL.min(interval * 2);
    }
}

fn sample_peers(diagnostics: &Diagnostics) -> Vec<NodeRecord> {
    let (view, me) = (diagnostics.mesh.view(), diagnostics.mesh.me());
    let alive = view.members.iter().filter(|(node, _)| **node != me && view.is_alive(**node));
    let sample = alive.choose_multiple(&mut machine::rng(), PEERS_PER_ATTEMPT);
    sample.into_iter().map(|(_, member)| NodeRecord::clone(&member.record)).collect()
}

async fn has_peer_confirmed(diagnostics: &Diagnostics, digest: &str) -> bool {
    let order = RelayRequest {
        nodes: sample_peers(diagnostics).into_iter().map(|record| record.name).collect(),
        request: json!(Request::Firewall(Command::Status)),
        timeout_ms: PEER_TIMEOUT_MS,
    };
    let replies = relay(diagnostics, order).await.unwrap_or_default();
    replies
        .iter()
        .flat_map(|reply| &reply.answer)
        .any(|status| status["confirmed_digest"] == digest)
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
