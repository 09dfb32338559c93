//! Asks this node's own API server which ledger the node follows.
//!
//! Neither the node's disk nor its peers can answer that. The machine may have moved to another
//! cluster, the cluster may have recovered without it, and a peer may belong to a copy of the cluster
//! that was restored from an etcd backup.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::seq::IteratorRandom;
use weft_host::pending_tasks::PendingTasks;
use weft_kube::bootstrap::Record;
use weft_kube::{KubeError, timing};
use weft_mesh::net::PeerNet;
use weft_proto::wire::v1::LedgerHead;

use crate::handles::Controller;

/// Maximum time after the agent's start for which pods wait for the API server, or for a recovered
/// ledger.
const MAX_HOLD: Duration = Duration::from_secs(60);
/// How long the API server must fail before a node without a quorum follows a recovery on its own.
const OUTAGE_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// Maximum number of peers whose Nodes are read in one attempt to confirm their ledgers.
const MAX_NODE_READS: usize = 4;

const AWAITS_API_SERVER: &str = "waiting for the API server to confirm that this node still \
    belongs to its cluster; if it does not respond, pods wait for at most one minute";
const AWAITS_NEW_CLUSTER: &str =
    "this node must join another cluster first; see ClusterDiffers in `agent status`";
const AWAITS_LEDGER: &str = "the cluster has rebuilt its quorum without this node, which is waiting \
    for the new ledger; if no node has it, pods wait for at most one minute";

impl Controller {
    /// Takes note of what the cluster record (the ConfigMap `weft`) says about the ledger. Must be called
    /// with every version that is read.
    pub(crate) fn observe_cluster_record(&self, record: &Record) {
        let (cluster, index) = (record.cluster, record.votes.recovered.map_or(0, |mark| mark.at));
        self.consensus.confirm_ledger(LedgerHead { cluster, index });
        let ours = self.consensus.ledger().cluster();
        let at = if ours.is_none() || ours == cluster { index } else { 0 };
        self.context
            .answer
            .send_if_modified(|it| std::mem::replace(&mut it.recovered_at, at) != at);
    }

    /// Returns the position of a quorum recovery whose ledger this node has not received. In that
    /// ledger, this node's unrecorded blocks may belong to other nodes.
    pub(crate) fn missed_recovery(&self) -> Option<u64> {
        let (at, head) =
            (self.context.answer.borrow().recovered_at, self.consensus.ledger().head());
        (head.cluster.is_some() && at > head.index).then_some(at)
    }

    /// Returns why a starting node must not give addresses to pods yet.
    fn hold_reason(&self) -> Option<&'static str> {
        // A request that is already waiting must not get an address of the former cluster.
        if self.conditions.cluster_mismatch().is_some() {
            return Some(AWAITS_NEW_CLUSTER);
        }
        // Running pods prove that the machine has not been reset.
        let awaits_response = !self.had_pods && !self.context.answer.borrow().is_received;
        if awaits_response && self.consensus.ledger().cluster().is_some() {
            return Some(AWAITS_API_SERVER);
        }
        self.missed_recovery().map(|_| AWAITS_LEDGER)
    }
}

/// Makes pods wait, from now on and for at most [`MAX_HOLD`], until the API server has confirmed this
/// node's ledger. A kubelet that starts pods has usually reached the API server, so the wait is short.
pub(crate) fn hold_first_pods(controller: &Arc<Controller>, tasks: &mut PendingTasks) {
    controller.ipam.set_hold(controller.hold_reason());
    let controller = Arc::clone(controller);
    tasks.add(async move {
        let mut answers = controller.context.answer.subscribe();
        let mut ledgers = controller.consensus.subscribe();
        let mut polls = controller.context.own_block_record.subscribe();
        let hold = async {
            loop {
                controller.ipam.set_hold(controller.hold_reason());
                tokio::select! {
                    Ok(()) = answers.changed() => {}
                    Ok(()) = ledgers.changed() => {}
                    Ok(()) = polls.changed() => {}
                    else => return,
                }
            }
        };
        let _elapsed = tokio::time::timeout_at((controller.started + MAX_HOLD).into(), hold).await;
        controller.ipam.set_hold(None);
        std::future::pending::<()>().await;
    });
}

/// Confirms the ledgers that peers offer. Runs forever.
pub(crate) async fn run(controller: Arc<Controller>) {
    let controller = &*controller;
    loop {
        controller.consensus.wait_for_offer().await;
        let (mut attempts, mut failing_since) = (0, None);
        while !controller.consensus.refused_offers().is_empty() {
            attempts += 1;
            let began = Instant::now();
            let delay = match ask_api_server(controller).await {
                Ok(()) => {
                    failing_since = None;
                    timing::backoff(attempts, rand::random())
                }
                Err(error) => {
                    tracing::debug!("cannot confirm a peer's ledger: {error}");
                    if failing_since.get_or_insert(began).elapsed() >= OUTAGE_GRACE_PERIOD {
                        follow_member(controller).await;
                    }
                    let members = controller.consensus.ledger().members().count();
                    timing::poll_backoff(attempts, members, rand::random())
                }
            };
            tokio::time::sleep(delay.max(controller.context.kube.retry_after())).await;
        }
    }
}

/// Confirms a ledger if the ConfigMap names it, or if the agent of one of the Nodes follows it. The
/// ConfigMap lacks a manual recovery until a leader has recorded it, which earlier versions do not do.
async fn ask_api_server(controller: &Controller) -> Result<(), KubeError> {
    let kube = &controller.context.kube;
    if let Some(seen) = kube.record().await? {
        controller.observe_cluster_record(&seen.record);
    }
    let view = controller.mesh.view();
    let offers = controller.consensus.refused_offers().into_iter();
    let offers = offers.sample(&mut rand::rng(), MAX_NODE_READS);
    for (node, head) in offers {
        let Some(peer) = view.members.get(&node) else { continue };
        let name = &peer.record.name;
        let agent = kube.node_agent(name).await?.filter(|agent| agent.id == Some(node));
        // The machine may have moved to a copy of the cluster, and left its Node behind. So a working
        // ledger yields only to an earlier version, which keeps no block record.
        let has_quorum = controller.consensus.status().quorum;
        if agent.is_some_and(|agent| !has_quorum || agent.recorded_session.is_none()) {
            tracing::info!(node = name, position = head.index, "following the ledger of a Node");
            controller.consensus.confirm_ledger(head);
            break;
        }
    }
    Ok(())
}

/// Follows the recovery of a member that has had a Node, unless this node's own ledger still works.
/// This lets `agent recover` work during an API server outage.
async fn follow_member(controller: &Controller) {
    let ledger = controller.consensus.ledger();
    let without_node = controller.context.store.get().without_node.clone();
    let mut offers = controller.consensus.refused_offers();
    offers.retain(|node, _| ledger.member(*node).is_some() && !without_node.contains(node));
    let Some((node, head)) = offers.into_iter().max_by_key(|(_, head)| head.index) else { return };
    if !controller.can_commit().await {
        tracing::warn!(
            node = ledger.name_of(node),
            "there is neither a quorum nor an API server: following a member's recovered ledger"
        );
        controller.consensus.confirm_ledger(head);
    }
}
