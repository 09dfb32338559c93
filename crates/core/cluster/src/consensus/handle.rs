//! The public interface of consensus for the rest of the agent.
//!
//! The large futures are boxed. The body of an `async fn` is compiled into every crate that awaits
//! it, which would put several copies of the Raft code into the agent.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use weft_ipam::ledger::Ledger;
use weft_proto::api::{ConsensusRole, ConsensusStatus, VoterStatus};
use weft_proto::id::{ClusterId, NodeId, RaftId, RequestId};
use weft_proto::ledger::{Op, Outcome};
use weft_proto::wire::v1::LedgerHead;

use super::core::{ConsensusConfig, Core, open};
use super::elections::is_majority;
use super::error::{ConsensusError, ProposeError};
use super::recover::{RecoverError, Recovered, RecoveryInputs};
use super::replica::Replica;
use super::service::ConsensusService;
use super::store::WriteTimes;
use super::voters::{NodeLifetime, SeatClaim, advertised_position, plausible_claims};
use super::wait_reasons::WaitReason;
use super::{bootstrapper, comparison, driver, sync};
use weft_host::{lock, machine};
use weft_mesh::net::{Liveness, PeerNet, Service};

/// Entry point for starting consensus.
pub struct Consensus;

/// A running consensus: its handle, and the service that answers other nodes' requests.
type HandleAndService = (ConsensusHandle, Arc<dyn Service>);

impl Consensus {
    /// Opens the consensus store and starts the consensus tasks. The caller must register the
    /// returned service with the mesh for [`super::KINDS`].
    pub fn start(
        config: ConsensusConfig,
        net: Arc<dyn PeerNet>,
    ) -> BoxFuture<'static, Result<HandleAndService, ConsensusError>> {
        Box::pin(async move {
            let (heads, queue) = mpsc::channel(sync::HEAD_QUEUE_CAPACITY);
            let core = Arc::new(Core::load(config, net, heads).await?);
            let mut tasks = JoinSet::new();
            machine::spawn_in(&mut tasks, watch_view(core.clone()));
            machine::spawn_in(&mut tasks, sync::follow_ledger(core.clone(), queue));
            machine::spawn_in(&mut tasks, sync::announce_heads(core.clone()));
            machine::spawn_in(&mut tasks, comparison::run(core.clone()));
            machine::spawn_in(&mut tasks, bootstrapper::run_bootstrap(core.clone()));
            machine::spawn_in(&mut tasks, bootstrapper::join(core.clone()));
            machine::spawn_in(&mut tasks, driver::run_leader_loop(core.clone()));
            machine::spawn_in(&mut tasks, core.clone().track_quarantines());
            let service: Arc<dyn Service> = Arc::new(ConsensusService(core.clone()));
            Ok((ConsensusHandle { core, tasks: Arc::new(Mutex::new(Some(tasks))) }, service))
        })
    }

    /// Returns the cluster ID of the ledger that an earlier run stored in `state_dir`. Call it only
    /// before [`Self::start`], because the store cannot be open twice.
    pub fn stored_cluster(
        state_dir: &Path,
        me: NodeId,
    ) -> BoxFuture<'_, Result<Option<ClusterId>, ConsensusError>> {
        Box::pin(async move {
            let replica = Replica::load(open(state_dir, me).await?).await?;
            Ok(replica.head().cluster)
        })
    }

    /// Reads the ledger stored in `state_dir`. Like [`Self::stored_cluster`], call it only before
    /// [`Self::start`].
    pub fn stored_ledger(
        state_dir: &Path,
        me: NodeId,
    ) -> BoxFuture<'_, Result<Arc<Ledger>, ConsensusError>> {
        Box::pin(async move { Ok(Replica::load(open(state_dir, me).await?).await?.ledger()) })
    }
}

async fn watch_view(core: Arc<Core>) {
    let mut view = core.net.watch();
    loop {
        let now = view.borrow_and_update().clone();
        core.track_liveness(&now);
        tokio::select! {
            () = core.stopped() => return,
            changed = view.changed() => if changed.is_err() { return },
        }
    }
}

/// Handle to a running consensus; cheap to clone.
#[derive(Clone)]
pub struct ConsensusHandle {
    pub(super) core: Arc<Core>,
    tasks: Arc<Mutex<Option<JoinSet<()>>>>,
}

impl ConsensusHandle {
    /// Commits a command to the ledger, and returns its position and outcome once the local replica
    /// has applied it. Retries with the same request ID until `timeout` expires.
    pub async fn propose(&self, op: Op, timeout: Duration) -> Result<(u64, Outcome), ProposeError> {
        self.propose_as(self.core.next_request(), op, timeout).await
    }

    /// Like [`Self::propose`], but with the given request ID, so that the caller can retry after an
    /// error.
    pub fn propose_as(
        &self,
        request: RequestId,
        op: Op,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<(u64, Outcome), ProposeError>> {
        Box::pin(self.core.propose(request, op, timeout))
    }

    /// Returns a new request ID for [`Self::propose_as`].
    pub fn next_request(&self) -> RequestId {
        self.core.next_request()
    }

    /// Returns the local replica of the ledger.
    pub fn ledger(&self) -> Arc<Ledger> {
        self.core.replication.replica.ledger()
    }

    /// Returns a receiver that is notified of every ledger change.
    pub fn subscribe(&self) -> watch::Receiver<Arc<Ledger>> {
        self.core.replication.replica.subscribe()
    }

    /// Returns true if this node is a member of the ledger and its `Join` was not rejected.
    pub fn has_joined(&self) -> bool {
        self.core.join_wait().is_none()
            && self.core.replication.replica.ledger().member(self.core.net.me()).is_some()
    }

    /// Handles a ledger head (cluster ID and position) announced by a peer. The mesh calls this for
    /// every head that it receives.
    pub fn on_head(&self, from: NodeId, head: LedgerHead) {
        self.core.on_head(from, head);
    }

    /// Returns true once a peer has reported its ledger position and this replica has reached it.
    /// Until then, blocks that this node owned in an earlier run may belong to other nodes.
    pub(crate) fn has_caught_up(&self) -> bool {
        let reported = *lock(&self.core.replication.peer_position);
        reported.is_some_and(|index| self.core.replication.replica.head().index >= index)
    }

    /// Permits this node to follow the ledger that has reached `head`. With
    /// [`ConsensusConfig::has_authority`], it needs that for its first ledger and for a recovered one.
    pub fn confirm_ledger(&self, head: LedgerHead) {
        let offers = self.refused_offers();
        self.core.authority.confirm(head);
        let still_refused = self.refused_offers();
        for (from, head) in offers.into_iter().filter(|(from, _)| !still_refused.contains_key(from))
        {
            self.on_head(from, head);
        }
    }

    /// Sets the agent of each Node that has one, or `None` if the Nodes are unknown. While this node
    /// is the leader, it lets no other agent take the name of such a Node from a member.
    pub fn set_node_agents(&self, agents: Option<BTreeMap<String, NodeId>>) {
        self.core.authority.set_node_agents(agents);
    }

    /// Waits until a peer has offered an unconfirmed ledger since the last call.
    pub async fn wait_for_offer(&self) {
        self.core.authority.wait_for_offer().await;
    }

    /// Returns the ledgers that peers offer, and that this node does not follow until they are
    /// [confirmed](Self::confirm_ledger).
    pub fn refused_offers(&self) -> BTreeMap<NodeId, LedgerHead> {
        self.core.refused_offers()
    }

    /// Returns the live peers that follow another ledger with this cluster's ID.
    pub fn diverged_peers(&self) -> Vec<NodeId> {
        self.core.diverged_peers()
    }

    /// Returns true if every member except the external hosts has confirmed that its replica has the
    /// entry at `position`.
    pub fn is_fully_replicated(&self, position: u64) -> BoxFuture<'_, bool> {
        Box::pin(self.core.is_fully_replicated(position))
    }

    /// Returns the session with which this run of the agent proposes commands.
    pub fn session(&self) -> u64 {
        self.core.config.session
    }

    /// Discards the ledger position that peers have reported, because it is stale after this node
    /// was out of contact with them.
    pub(crate) fn reset_peer_position(&self) {
        *lock(&self.core.replication.peer_position) = None;
    }

    /// Calls `hook` with the current head (cluster ID and position) of the local ledger replica,
    /// and then with every new head.
    pub fn on_head_changed(&self, hook: impl Fn(LedgerHead) + Send + Sync + 'static) {
        *lock(&self.core.replication.head_hook) = Some(Box::new(hook));
        self.core.notify_head();
    }

    /// Returns how often ledger data from peers was rejected as inconsistent or as belonging to
    /// another cluster.
    pub fn rejected_count(&self) -> u64 {
        self.core.replication.replica.rejected_count()
    }

    /// Rebuilds the quorum from this node's ledger after a majority of the voters is permanently
    /// lost. Fails while there is a quorum. The caller must have the operator's confirmation that
    /// the lost voters will stay down or return with an empty state directory, or the grant of
    /// [`weft_kube::recovery`].
    pub fn recover(
        &self,
        inputs: RecoveryInputs,
    ) -> BoxFuture<'_, Result<Recovered, RecoverError>> {
        Box::pin(self.core.recover(inputs))
    }

    /// Suspends or resumes this node's participation in consensus. A suspended node neither votes
    /// nor accepts log entries. This is for a machine that may be one of two with the same state
    /// directory: both hold the same seat, and a seat that votes twice can create two majorities.
    pub(crate) fn set_suspended(&self, suspended: bool) {
        let before = self.core.voting.suspended.swap(suspended, Ordering::Relaxed);
        if before && !suspended {
            tracing::info!("peers have confirmed this node's identity: participating in consensus");
        }
    }

    /// Sets the members that are about to leave the cluster, whether or not they are alive. While
    /// this node is the leader, it ensures that the quorum does not depend on them. A false
    /// positive is harmless.
    pub fn set_leaving(&self, nodes: BTreeSet<NodeId>) {
        self.core.set_leaving(nodes);
    }

    /// Sets how long each member is expected to stay in the cluster, where known. While this node
    /// is the leader, it prefers long-lived members as voters.
    pub fn set_lifetimes(&self, lifetimes: BTreeMap<NodeId, NodeLifetime>) {
        self.core.set_lifetimes(lifetimes);
    }

    /// Returns the Raft voters and learners, followed by the `next` best candidates for becoming a
    /// voter. Empty unless this node is the leader.
    pub fn voters_and_candidates(&self, next: usize) -> Vec<NodeId> {
        self.core.voters_and_candidates(next)
    }

    /// Returns true if a majority of the voters known to this node is reachable.
    pub fn is_majority_reachable(&self) -> bool {
        self.core.is_majority_reachable()
    }

    /// Sets the hint that [`Self::status`] shows while there is no quorum. The rest of the agent
    /// may know more about the voters.
    pub fn set_quorum_hint(&self, hint: Option<String>) {
        self.core.set_quorum_hint(hint);
    }

    /// Returns the latencies of recent writes to the consensus store.
    pub fn write_times(&self) -> &WriteTimes {
        self.core.db.writes()
    }

    /// Returns the other voters according to this node's Raft log, or an empty list if this node is
    /// neither a voter nor a learner. Returns `None` while the log of an earlier run is still
    /// loading.
    pub fn other_voters(&self) -> Option<Vec<NodeId>> {
        let Some(running) = self.core.running() else {
            return (!self.core.bootstrap.had_seat).then(Vec::new);
        };
        let metrics = running.metrics();
        if !running.has_loaded_log(&metrics) {
            return None;
        }
        let membership = metrics.membership_config.membership();
        let others = membership.voter_ids().filter(|id| *id != running.seated.raft_id);
        let holder = |id| self.core.voting.seats.holder(id, membership.get_node(&id)?);
        Some(others.filter_map(holder).collect())
    }

    /// Returns the error if this node's store or engine has failed. The node then takes no part in
    /// consensus and misses all new entries until the agent restarts.
    pub fn fatal_error(&self) -> Option<String> {
        let stored = self.core.db.failed().map(ToString::to_string);
        stored.or_else(|| match self.core.running()?.metrics().running_state {
            // `Stopped` is a deliberate shutdown.
            Ok(()) | Err(openraft::error::Fatal::Stopped) => None,
            Err(fatal) => Some(format!("the consensus engine has stopped: {fatal}")),
        })
    }

    /// Returns only this node's consensus role from [`Self::status`], for frequent callers that do
    /// not need the list of voters.
    pub fn role(&self) -> ConsensusRole {
        self.core.role()
    }

    /// Returns true if this node is the Raft leader.
    pub fn is_leader(&self) -> bool {
        self.role() == ConsensusRole::Leader
    }

    /// Returns the consensus status for `agent status`.
    pub fn status(&self) -> ConsensusStatus {
        self.core.status()
    }

    /// Stops the consensus tasks and the Raft engine. The on-disk state is kept.
    pub async fn shutdown(&self) {
        self.core.stop.send_replace(true);
        if let Some(running) = self.core.running() {
            // An error means that the engine has already stopped.
            let _ended = running.engine.shutdown().await;
        }
        let tasks = lock(&self.tasks).take();
        if let Some(mut tasks) = tasks {
            tasks.abort_all();
            while tasks.join_next().await.is_some() {}
        }
    }
}

impl Core {
    /// Returns the voters known to this node: from the Raft membership if the local engine is
    /// active, otherwise from the seats (Raft IDs) that nodes advertise in the mesh.
    pub(crate) fn voters(&self) -> Vec<VoterStatus> {
        let view = self.net.view();
        let alive =
            |node: NodeId| view.members.get(&node).is_some_and(|m| m.liveness != Liveness::Dead);
        let ledger = self.replication.replica.ledger();
        // The mesh has no record of a voter that has been down since this agent started.
        let name_of =
            |node| ledger.member(node).map_or_else(|| view.name_of(node), |it| it.name.clone());
        if let Some(running) = self.running().filter(|r| self.is_active(r)) {
            let metrics = running.metrics();
            let membership = metrics.membership_config.membership();
            return membership
                .voter_ids()
                .filter_map(|id| membership.get_node(&id).map(|seat| (id, seat)))
                .map(|(id, seat)| {
                    let node = self.voting.seats.resolve(id, seat, &view);
                    VoterStatus {
                        seat: seat.label.clone(),
                        name: node.map(name_of),
                        alive: node.is_some_and(|node| self.is_holder_alive(node, &view)),
                    }
                })
                .collect();
        }
        let claims = view
            .members
            .iter()
            .filter_map(|(node, m)| {
                Some((*node, m.record.raft_id?, advertised_position(&m.record)))
            })
            .map(|(node, seat, position)| {
                let dead_for =
                    (!alive(node)).then(|| self.down_for(&view, node).unwrap_or_default());
                SeatClaim { node, seat, position, dead_for }
            })
            .collect();
        let members = ledger.members().map(|(node, _)| node);
        let members = members.filter(|node| !view.is_external(*node)).collect();
        plausible_claims(claims, &members, ledger.head().index)
            .into_iter()
            .map(|claim| VoterStatus {
                seat: claim.seat.short(),
                name: Some(view.name_of(claim.node)),
                alive: claim.dead_for.is_none(),
            })
            .collect()
    }

    /// Returns true if a majority of the voters is reachable. During joint consensus, this requires
    /// a majority of both the old and the new set.
    pub(super) fn is_majority_reachable(&self) -> bool {
        let Some(running) = self.running().filter(|r| self.is_active(r)) else {
            let voters = self.voters();
            return voters.iter().filter(|v| v.alive).count() * 2 > voters.len();
        };
        let view = self.net.view();
        let metrics = running.metrics();
        let membership = metrics.membership_config.membership();
        let is_alive = |id: &RaftId| {
            let seat = membership.get_node(id);
            let node = seat.and_then(|seat| self.voting.seats.resolve(*id, seat, &view));
            node.is_some_and(|node| self.is_holder_alive(node, &view))
        };
        let alive_ids: BTreeSet<RaftId> = membership.voter_ids().filter(is_alive).collect();
        is_majority(&alive_ids, membership.get_joint_config())
    }

    fn role(&self) -> ConsensusRole {
        if self.replication.replica.head().cluster.is_none() {
            return ConsensusRole::Founding;
        }
        match self.running().filter(|running| self.is_active(running)) {
            Some(running) if running.is_leader() => ConsensusRole::Leader,
            Some(running) if running.is_voter() => ConsensusRole::Voter,
            _ => ConsensusRole::Follower,
        }
    }

    pub(crate) fn status(&self) -> ConsensusStatus {
        let head = self.replication.replica.head();
        let running = self.running();
        let metrics = running.as_ref().map(|r| r.metrics());
        let voters = self.voters();
        // A voter that was removed while it was down knows only a stale leader.
        let active = running.as_ref().filter(|r| self.is_active(r));
        let leader = active.and_then(|r| self.leader_of(r));
        let role = self.role();
        let reachable = voters.iter().filter(|v| v.alive).count();
        let acked = match running.as_ref() {
            Some(r) if role == ConsensusRole::Leader && voters.len() > 1 => r.has_live_leader(),
            Some(r) if role == ConsensusRole::Voter => r.has_live_leader(),
            _ => true,
        };
        let quorum = head.cluster.is_some() && reachable * 2 > voters.len() && acked;
        let no_quorum = || {
            let why = self.no_quorum(None).to_string();
            (head.cluster.is_some() && !quorum)
                .then(|| WaitReason { why, hint: self.quorum_hint() })
        };
        let (waiting, hint) = match self.wait_reason().or_else(no_quorum) {
            Some(WaitReason { why, hint }) => (Some(why), hint),
            None => (None, None),
        };
        ConsensusStatus {
            role,
            waiting,
            hint,
            leader: leader.map(|node| self.net.view().name_of(node)),
            term: metrics.map_or(0, |m| m.current_term),
            voters,
            applied: head.index,
            quorum,
        }
    }
}
