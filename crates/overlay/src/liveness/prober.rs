//! Sends the probes of the failure detector.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::task::JoinSet;
use weft_cluster::consensus::ConsensusHandle;
use weft_cluster::leases::IpamService;
use weft_host::machine::spawn_in;
use weft_host::{aligned_timer, lock};
use weft_mesh::MeshHandle;
use weft_mesh::net::PeerNet;
use weft_proto::id::NodeId;

use super::{Liveness, NodeState};
use crate::addresses::{OverlayAddresses, same_family_pair};
use crate::connect::{self, CLOSED_PORT, CONNECT_TIMEOUT};

/// The interval between rounds with [fast probes](Liveness::set_fast_probes).
const FAST_INTERVAL: Duration = Duration::from_millis(300);
/// The interval between rounds while an agent is down, and while all respond.
const SUSPECT_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout of a check on demand. It is long enough for three SYNs.
const CHECK_TIMEOUT: Duration = Duration::from_millis(3300);
/// Number of parallel attempts of a check on demand. Their source ports differ, so one dead link of a
/// bundle does not drop all.
const CHECK_ATTEMPTS: usize = 3;

pub(crate) struct KernelProber {
    pub(crate) liveness: Liveness,
    pub(crate) mesh: MeshHandle,
    pub(crate) consensus: ConsensusHandle,
    pub(crate) ipam: Arc<IpamService>,
    pub(crate) addresses: Arc<OverlayAddresses>,
}

impl KernelProber {
    /// Checks now whether the kernel of `node` answers through the tunnel. Returns `None` if this node
    /// has no address to try.
    pub(crate) async fn kernel_answers(&self, node: NodeId) -> Option<bool> {
        let path = self.path_to(node)?;
        let outcomes = join_all((0..CHECK_ATTEMPTS).map(|_| probe(path, CHECK_TIMEOUT))).await;
        Some(outcomes.contains(&true))
    }

    /// Returns the source and the destination of a probe.
    fn path_to(&self, node: NodeId) -> Option<(IpAddr, SocketAddr)> {
        let mut theirs = self.addresses.overlay_of(node);
        if theirs.is_empty() {
            let fallback = lock(&self.liveness.0.fallback_addresses);
            theirs.extend(fallback.get(&node).into_iter().flatten());
        }
        // An address that the node has given back may belong to another node's pod by now.
        let ledger = self.consensus.ledger();
        theirs.retain(|ip| ledger.blocks_of(node).any(|block| block.prefix.contains(ip)));
        let (from, to) = same_family_pair(&self.ipam.own_addresses(), &theirs)?;
        Some((from, SocketAddr::new(to, CLOSED_PORT)))
    }

    /// Probes forever. Without fast probes, it sends nothing while all agents respond.
    pub(crate) async fn run(self: Arc<Self>) {
        let shared = &self.liveness.0;
        let mut probes = JoinSet::new();
        loop {
            let is_fast = shared.is_fast.load(Ordering::Relaxed);
            let has_suspects = self.start_round(is_fast, &mut probes);
            let mut next_round = std::pin::pin!(async {
                match (is_fast, has_suspects) {
                    (true, _) => tokio::time::sleep(FAST_INTERVAL).await,
                    (false, true) => tokio::time::sleep(SUSPECT_INTERVAL).await,
                    (false, false) => aligned_timer::wait(IDLE_INTERVAL).await,
                }
            });
            loop {
                tokio::select! {
                    // After a stall, the answers that have arrived must count before the round ends.
                    biased;
                    Some(result) = probes.join_next() => {
                        if let Ok((node, true)) = result {
                            self.record_answer(node);
                        }
                    }
                    () = &mut next_round => break,
                    () = shared.mode_changed.notified() => break,
                }
            }
        }
    }

    /// Returns true if any node is due for a probe.
    fn start_round(&self, is_fast: bool, probes: &mut JoinSet<(NodeId, bool)>) -> bool {
        let (ledger, view, me) = (self.consensus.ledger(), self.mesh.view(), self.mesh.me());
        let others = ledger.members().map(|(node, _)| node).filter(|node| *node != me);
        let members = BTreeMap::from_iter(others.map(|node| (node, !view.is_alive(node))));
        let due = lock(&self.liveness.0.detector).begin_round(&members, is_fast);
        for &node in &due {
            let Some(path) = self.path_to(node) else {
                lock(&self.liveness.0.detector).record_no_path(node);
                continue;
            };
            lock(&self.liveness.0.detector).record_probe(node);
            spawn_in(probes, async move { (node, probe(path, CONNECT_TIMEOUT).await) });
        }
        self.publish();
        !due.is_empty()
    }

    fn record_answer(&self, node: NodeId) {
        lock(&self.liveness.0.detector).record_answer(node);
        let is_up = !self.liveness.0.states.borrow().contains_key(&node);
        if !is_up {
            self.publish();
        }
    }

    fn publish(&self) {
        let states = lock(&self.liveness.0.detector).states();
        let previous = self.liveness.0.states.borrow().clone();
        if states == previous {
            return;
        }
        let has_stopped =
            |state: Option<&NodeState>| state.is_some_and(|state| state.has_kernel_stopped());
        for node in states.keys().chain(previous.keys().filter(|node| !states.contains_key(node))) {
            let name = || self.mesh.view().name_of(*node);
            match (has_stopped(previous.get(node)), has_stopped(states.get(node))) {
                (false, true) => tracing::info!("the kernel of {} has stopped answering", name()),
                (true, false) => {
                    tracing::info!("the kernel of {} no longer counts as stopped", name());
                }
                _ => {}
            }
        }
        self.liveness.0.states.send_replace(states);
    }
}

async fn probe((from, to): (IpAddr, SocketAddr), timeout: Duration) -> bool {
    connect::try_tcp(&[from], to, timeout).await.is_reachable()
}
