//! Distinguishes a dead agent from a dead machine.
//!
//! Pods depend only on the kernel, so they keep running when their agent is down. A TCP connection
//! attempt to the node's overlay address shows whether that kernel still serves the tunnel: it
//! answers with a reset, and needs no agent for that.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use weft_cluster::consensus::ConsensusHandle;
use weft_cluster::leases::IpamService;
use weft_host::{aligned_timer, lock};
use weft_mesh::MeshHandle;
use weft_mesh::net::PeerNet;
use weft_proto::api::MemberStatus;
use weft_proto::id::NodeId;

use crate::addresses::{OverlayAddresses, same_family_pair};
use crate::connect::{self, CLOSED_PORT};

/// Timeout for a TCP connection attempt to a node's kernel. It is long enough for three SYNs.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(3300);
/// Number of parallel TCP connection attempts to a node's kernel. Their source ports differ, so one
/// dead link of a bundle does not drop all.
const CONNECT_ATTEMPTS: usize = 3;
const DEAD_PEER_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum time between two background checks of whether a node's kernel responds.
const KERNEL_RECHECK_INTERVAL: Duration = Duration::from_secs(5);
const MAX_PARALLEL_CHECKS: usize = 16;

/// The time and result of the latest check of each member whose agent is silent.
pub(crate) type KernelChecks = BTreeMap<NodeId, (Instant, Option<bool>)>;

/// Checks whether the kernels of unresponsive members still respond.
pub(crate) struct KernelChecker {
    pub(crate) me: NodeId,
    pub(crate) mesh: MeshHandle,
    pub(crate) consensus: ConsensusHandle,
    pub(crate) ipam: Arc<IpamService>,
    pub(crate) addresses: Arc<OverlayAddresses>,
    pub(crate) checks: Mutex<KernelChecks>,
}

impl KernelChecker {
    /// Checks whether the kernel of `node` answers through the tunnel. Returns `None` if this node
    /// has no address to try.
    pub(crate) async fn kernel_answers(&self, node: NodeId) -> Option<bool> {
        let own = self.ipam.own_addresses();
        let mut theirs = self.addresses.overlay_of(node);
        // An address that the node has given back may belong to another node's pod by now.
        let ledger = self.consensus.ledger();
        theirs.retain(|ip| ledger.blocks_of(node).any(|block| block.prefix.contains(ip)));
        let (_, address) = same_family_pair(&own, &theirs)?;
        let attempt = |_| connect::try_tcp(&own, (address, CLOSED_PORT).into(), CONNECT_TIMEOUT);
        Some(
            join_all((0..CONNECT_ATTEMPTS).map(attempt))
                .await
                .iter()
                .any(connect::Outcome::is_reachable),
        )
    }

    /// Records in the status of each unresponsive member whether its kernel answered the last
    /// background check.
    pub(crate) fn add_kernel_checks(&self, members: &mut [MemberStatus]) {
        let checks = lock(&self.checks);
        for member in members.iter_mut().filter(|member| !member.is_alive()) {
            let check = member.id.parse().ok().and_then(|node: NodeId| checks.get(&node));
            member.kernel_answers = check.and_then(|(_, answers)| *answers);
        }
    }
}

/// Keeps checking whether the kernels of members with unresponsive agents still answer. Sends
/// nothing while all agents respond.
pub(crate) async fn run(checker: Arc<KernelChecker>) {
    loop {
        aligned_timer::wait(DEAD_PEER_POLL_INTERVAL).await;
        let (ledger, view) = (checker.consensus.ledger(), checker.mesh.view());
        let members = ledger.members().map(|(node, _)| node);
        let silent: Vec<NodeId> =
            members.filter(|node| *node != checker.me && !view.is_alive(*node)).collect();
        let due = select_due(&mut lock(&checker.checks), silent, Instant::now());
        let results = join_all(due.iter().map(|node| checker.kernel_answers(*node))).await;
        let now = Instant::now();
        let results = due.into_iter().zip(results).map(|(node, answers)| (node, (now, answers)));
        lock(&checker.checks).extend(results);
    }
}

/// Forgets nodes that are no longer `silent`, and returns those to check now, oldest result first.
fn select_due(checks: &mut KernelChecks, mut silent: Vec<NodeId>, now: Instant) -> Vec<NodeId> {
    checks.retain(|node, _| silent.contains(node));
    let checked_at = |node: &NodeId| checks.get(node).map(|(at, _)| *at);
    silent.retain(|node| checked_at(node).is_none_or(|at| now >= at + KERNEL_RECHECK_INTERVAL));
    silent.sort_by_key(checked_at);
    silent.truncate(MAX_PARALLEL_CHECKS);
    silent
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_nodes_take_turns_and_are_forgotten_when_they_answer() {
        let silent: Vec<NodeId> = (0..20).map(|n| NodeId([n; 16])).collect();
        let (mut checks, start) = (KernelChecks::new(), Instant::now());
        let first = select_due(&mut checks, silent.clone(), start);
        assert_eq!(first, silent[..MAX_PARALLEL_CHECKS]);
        checks.extend(first.into_iter().map(|node| (node, (start, Some(true)))));
        assert_eq!(select_due(&mut checks, silent.clone(), start), silent[MAX_PARALLEL_CHECKS..]);
        let later = select_due(&mut checks, silent.clone(), start + KERNEL_RECHECK_INTERVAL);
        assert!(later.len() == MAX_PARALLEL_CHECKS && later.starts_with(&silent[16..]));
        assert!(select_due(&mut checks, Vec::new(), start).is_empty() && checks.is_empty());
    }
}
