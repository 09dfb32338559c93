//! Gathers the evidence on whether a quorum is lost for good, and says what is missing.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use weft_health::{removal_advice, why_recovery_is_unsafe};
use weft_host::text::join_first;
use weft_kube::KubeError;
use weft_kube::bootstrap::Record;
use weft_kube::recovery::{QuorumAssessment, SurvivorView, assess_quorum};
use weft_mesh::net::PeerNet;

use crate::handles::Controller;

/// Maximum number of unresponsive members that are probed through the tunnel.
const MAX_TUNNEL_PROBES: usize = 64;
/// Maximum number of nodes named in a hint.
const MAX_LISTED_NODES: usize = 5;

/// The hint while the cluster recovers by itself.
pub(crate) const RECOVERING_HINT: &str = "wait: most voters are gone or were replaced, and the \
    remaining nodes rebuild the quorum within a minute. If they do not, `agent recover` shows what \
    to do";

/// Returns whether the cluster that `record` describes may recover without its voters.
pub(crate) async fn assess(
    controller: &Controller,
    record: &Record,
) -> Result<QuorumAssessment, KubeError> {
    let kube = &controller.context.kube;
    let (members, view) = (controller.members(), controller.mesh.view());
    let alive: BTreeSet<_> = view.members.keys().copied().filter(|n| view.is_alive(*n)).collect();
    let has_ledger = controller.consensus.ledger().cluster().is_some();
    let peer_has_ledger =
        || view.members.iter().any(|(node, m)| alive.contains(node) && m.record.ledger_index > 0);
    if controller.consensus.is_majority_reachable() || !has_ledger && peer_has_ledger() {
        return Ok(QuorumAssessment::Available);
    }
    let is_rejected = why_recovery_is_unsafe(&controller.mesh.rejections()).is_some();
    if record.votes.voters.is_empty() || is_rejected {
        return Ok(QuorumAssessment::Unknown);
    }
    // Query the Nodes of the voters first, before listing what may be thousands. Without a ledger,
    // only the bootstrap node's name is known.
    let voters = record.votes.voters.iter().filter_map(|voter| members.get(voter));
    let names = voters.filter(|voter| !voter.alive).map(|voter| &voter.name);
    let mut nodes = BTreeMap::new();
    for name in names.chain((!has_ledger).then_some(&record.bootstrapper)) {
        nodes.extend(kube.node_agent(name).await?.map(|agent| (name.clone(), agent)));
    }
    let seen = SurvivorView {
        own: kube.node_name(),
        has_quorum: false,
        members: &members,
        alive: &alive,
        nodes: &nodes,
    };
    let unresponsive = seen.unresponsive_nodes();
    if !unresponsive.is_empty() {
        return Ok(QuorumAssessment::Unresponsive(unresponsive));
    }
    let nodes = kube.node_agents().await?;
    let assessment = assess_quorum(&record.votes, SurvivorView { nodes: &nodes, ..seen });
    if assessment != QuorumAssessment::Lost {
        return Ok(assessment);
    }
    // A machine that has only lost its STATE_DIR keeps its overlay address, and replies there.
    let silent = members.iter().filter(|(_, member)| !member.alive && member.successor.is_none());
    let probes = silent.take(MAX_TUNNEL_PROBES).map(|(n, _)| controller.probes.tunnel_answers(*n));
    if join_all(probes).await.contains(&Some(true)) {
        tracing::debug!("an unresponsive member still responds through the tunnel");
        return Ok(QuorumAssessment::Unknown);
    }
    Ok(QuorumAssessment::Lost)
}

/// Returns advice on restoring the quorum while the agents of these Nodes are unresponsive.
pub(crate) fn hint(unresponsive: &[&str]) -> String {
    format!(
        "bring {} back, and allow traffic on the mesh port (MESH_PORT, UDP). weft cannot tell a \
         dead machine from one that is cut off, so it waits; {}. The remaining nodes then rebuild \
         the quorum within a minute. If they do not, `agent recover` shows what to do",
        join_first(unresponsive.iter(), MAX_LISTED_NODES),
        removal_advice(unresponsive, true),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hint_names_the_missing_nodes_and_asks_for_proof_before_a_deletion() {
        let hint = hint(&["n3", "n4"]);
        assert!(hint.starts_with("bring n3, n4 back"), "{hint}");
        assert!(hint.contains("NotReady") && hint.contains("`kubectl delete node NAME`"), "{hint}");
    }
}
