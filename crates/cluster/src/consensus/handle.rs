//! The face of consensus to the rest of the agent.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use weft_host::collections::CollectTree;
use weft_ipam::ledger::Ledger;
use weft_proto::api::{ConsensusStatus, VoterStatus};
use weft_proto::id::{ClusterId, NodeId, RaftId, RequestId};
use weft_proto::ledger::{Op, Outcome};
use weft_proto::wire::v1::LedgerHead;

use super::core::{ConsensusConfig, Core, open};
use super::elections::are_most;
use super::error::{ConsensusError, ProposeError};
use super::obstacles::Obstacle;
use super::recover::RecoverError;
use super::replica::Replica;
use super::service::ConsensusService;
use super::voters::{Claim, Stay, believed};
use super::{driver, founder, sync};
use weft_host::{lock, machine};
use weft_mesh::net::{Liveness, PeerNet, Service};

/// Starts consensus.
pub struct Consensus;

impl Consensus {
    /// Opens the store, starts the tasks. The service must be registered with
    /// the mesh for [`super::KINDS`].
    pub async fn start(
        config: ConsensusConfig,
        net: Arc<dyn PeerNet>,
    ) -> Result<(ConsensusHandle, Arc<dyn Service>), ConsensusError> {
        let (heads, queue) = mpsc::channel(sync::QUEUE);
        let core = Arc::new(Core::load(config, net, heads).await?);
        let mut tasks = JoinSet::new();
        machine::spawn_in(&mut tasks, watch_view(core.clone()));
        machine::spawn_in(&mut tasks, sync::follow(core.clone(), queue));
        machine::spawn_in(&mut tasks, sync::spread(core.clone()));
        machine::spawn_in(&mut tasks, founder::found(core.clone()));
        machine::spawn_in(&mut tasks, founder::join(core.clone()));
        machine::spawn_in(&mut tasks, driver::lead(core.clone()));
        machine::spawn_in(&mut tasks, core.clone().note_rests());
        let service: Arc<dyn Service> = Arc::new(ConsensusService(core.clone()));
        Ok((ConsensusHandle { core, tasks: Arc::new(Mutex::new(Some(tasks))) }, service))
    }

    /// The cluster of which an earlier life has left the ledger in `state_dir`. Only before
    /// [`Self::start`]: the store can be open once.
    pub async fn cluster_of(
        state_dir: &Path,
        me: NodeId,
    ) -> Result<Option<ClusterId>, ConsensusError> {
        let replica = Replica::load(open(state_dir, me).await?).await?;
        Ok(replica.head().cluster)
    }

    /// Reads the ledger in `state_dir`. Like [`Self::cluster_of`], only before [`Self::start`].
    pub async fn stored_ledger(
        state_dir: &Path,
        me: NodeId,
    ) -> Result<Arc<Ledger>, ConsensusError> {
        Ok(Replica::load(open(state_dir, me).await?).await?.ledger())
    }
}

async fn watch_view(core: Arc<Core>) {
    let mut view = core.net.watch();
    loop {
        let now = view.borrow_and_update().clone();
        core.note_view(&now);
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
    /// Brings a command into the ledger; returns its position and the answer
    /// once this node's replica has it. Retries with one request id until
    /// `patience` is over.
    pub async fn propose(
        &self,
        op: Op,
        patience: Duration,
    ) -> Result<(u64, Outcome), ProposeError> {
        self.propose_as(self.core.next_request(), op, patience).await
    }

    /// The same with a given request id, to ask again after an error.
    pub async fn propose_as(
        &self,
        request: RequestId,
        op: Op,
        patience: Duration,
    ) -> Result<(u64, Outcome), ProposeError> {
        self.core.propose(request, op, patience).await
    }

    /// A request id for [`Self::propose_as`].
    pub fn next_request(&self) -> RequestId {
        self.core.next_request()
    }

    /// The ledger as known here.
    pub fn ledger(&self) -> Arc<Ledger> {
        self.core.following.replica.ledger()
    }

    /// Told of every change of the ledger.
    pub fn subscribe(&self) -> watch::Receiver<Arc<Ledger>> {
        self.core.following.replica.subscribe()
    }

    /// True if this node is a member of the ledger and was not refused.
    pub fn joined(&self) -> bool {
        self.core.join_waits().is_none()
            && self.core.following.replica.ledger().member(self.core.net.me()).is_some()
    }

    /// A head another node told (the mesh calls this for every one it hears).
    pub fn on_head(&self, from: NodeId, head: LedgerHead) {
        self.core.on_head(from, head);
    }

    /// True once somebody has said how far the ledger is, and this replica is there: what this
    /// node owned in an earlier life may belong to others since.
    pub(crate) fn has_caught_up(&self) -> bool {
        let told = *lock(&self.core.following.told);
        told.is_some_and(|index| self.core.following.replica.head().index >= index)
    }

    /// What was said before counts no more: this node was out of touch since.
    pub(crate) fn forget_told(&self) {
        *lock(&self.core.following.told) = None;
    }

    /// Calls `hook` with every new head of this replica, and once now.
    pub fn on_head_changed(&self, hook: impl Fn(LedgerHead) + Send + Sync + 'static) {
        *lock(&self.core.following.head_hook) = Some(Box::new(hook));
        self.core.notify_head();
    }

    /// How often ledger entries of peers were refused (other cluster, no fit).
    pub fn refused(&self) -> u64 {
        self.core.following.replica.refused()
    }

    /// Founds again from this node's ledger, when the majority of the voters
    /// is lost for good; returns the new position. The caller has the
    /// operator's consent that the lost voters stay away, or come back with
    /// an empty state directory. Refused while there is a quorum.
    pub async fn recover(&self) -> Result<u64, RecoverError> {
        self.core.recover(0).await
    }

    /// The same for a survivor that was chosen by [`weft_kube::recovery`]: its ledger goes on at
    /// `position`, or further.
    pub async fn recover_at(&self, position: u64) -> Result<u64, RecoverError> {
        self.core.recover(position).await
    }

    /// Takes no part in decisions, or does again: neither votes nor keeps others' entries for
    /// them. For a machine that is, or may be, one of two with the same state directory: both
    /// have one seat, and one seat that votes twice makes two majorities.
    pub(crate) fn set_silent(&self, silent: bool) {
        let before = self.core.voting.silent.swap(silent, Ordering::Relaxed);
        if silent && !before {
            tracing::warn!("no part in decisions: another machine runs as this node");
        } else if before && !silent {
            tracing::info!("the others know this node: it takes part in decisions");
        }
    }

    /// Members that are about to go, alive or not: while this node leads, it sees to it that
    /// their votes are not missed. Where that was wrong, nothing is lost.
    pub fn set_leaving(&self, nodes: BTreeSet<NodeId>) {
        self.core.set_leaving(nodes);
    }

    /// How long members will be there, where that is known: votes go to those who stay, while this
    /// node leads.
    pub fn set_stays(&self, stays: BTreeMap<NodeId, Stay>) {
        self.core.set_stays(stays);
    }

    /// Members that vote, and the `next` ones who could; nobody if this node does not lead.
    pub fn electorate(&self, next: usize) -> Vec<NodeId> {
        self.core.electorate(next)
    }

    /// So many voters answer that they could decide, as far as this node knows who they are.
    pub fn could_decide(&self) -> bool {
        self.core.could_decide()
    }

    /// What helps where the voters decide nothing, for [`Self::status`]: the rest of the agent may
    /// know more of them.
    pub fn set_advice(&self, advice: Option<String>) {
        self.core.set_advice(advice);
    }

    /// How long the disk takes to write a change of the ledger.
    pub fn write_time(&self) -> Duration {
        self.core.db.writes().usual()
    }

    /// Who votes beside this node, as far as its log says; nobody if it has no vote itself. `None`
    /// while the log of an earlier life is still being read.
    pub fn fellow_voters(&self) -> Option<Vec<NodeId>> {
        let Some(running) = self.core.running() else {
            return (!self.core.founding.had_seat).then(Vec::new);
        };
        let metrics = running.metrics();
        if !running.knows_its_log(&metrics) {
            return None;
        }
        let membership = metrics.membership_config.membership();
        let others = membership.voter_ids().filter(|id| *id != running.seated.raft_id);
        let holder = |id| self.core.voting.seats.holder(id, membership.get_node(&id)?);
        Some(others.filter_map(holder).collect())
    }

    /// Why this node takes no more part in decisions, if its store or its
    /// engine failed. What is decided elsewhere passes it by until the agent
    /// starts again.
    pub fn failed(&self) -> Option<String> {
        let stored = self.core.db.failed().map(ToString::to_string);
        stored.or_else(|| match self.core.running()?.metrics().running_state {
            // Stopped by us.
            Ok(()) | Err(openraft::error::Fatal::Stopped) => None,
            Err(fatal) => Some(format!("the consensus engine has ended: {fatal}")),
        })
    }

    /// What [`Self::status`] says of this node's role, and nothing else of it: whoever asks all
    /// the time does not want to know of all voters.
    pub fn role(&self) -> &'static str {
        self.core.role()
    }

    /// For `agent status`.
    pub fn status(&self) -> ConsensusStatus {
        self.core.status()
    }

    /// Stops the tasks and the engine; what is on disk stays.
    pub async fn shutdown(&self) {
        self.core.stop.send_replace(true);
        if let Some(running) = self.core.running() {
            // An error means that the engine has already ended.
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
    /// Voters, by what this node can know: its engine's membership, or who
    /// says in the mesh that it has a seat.
    pub(crate) fn voters(&self) -> Vec<VoterStatus> {
        let view = self.net.view();
        let alive =
            |node: NodeId| view.members.get(&node).is_some_and(|m| m.liveness != Liveness::Dead);
        if let Some(running) = self.running().filter(|r| self.is_member(r)) {
            let metrics = running.metrics();
            let membership = metrics.membership_config.membership();
            return membership
                .voter_ids()
                .filter_map(|id| membership.get_node(&id).map(|seat| (id, seat)))
                .map(|(id, seat)| {
                    let node = self.voting.seats.resolve(id, seat, &view);
                    VoterStatus {
                        seat: seat.label.clone(),
                        name: node.map(|node| view.name_of(node)),
                        alive: node.is_some_and(|node| self.lives(node, &view)),
                    }
                })
                .collect();
        }
        let claims = view
            .members
            .iter()
            .filter_map(|(node, m)| m.record.raft_id.map(|seat| (*node, seat)))
            .map(|(node, seat)| {
                let dead_for =
                    (!alive(node)).then(|| self.gone_for(&view, node).unwrap_or_default());
                Claim { node, seat, dead_for }
            })
            .collect();
        let members =
            self.following.replica.ledger().members().map(|(node, _)| node).collect_tree();
        believed(claims, &members)
            .into_iter()
            .map(|claim| VoterStatus {
                seat: claim.seat.short(),
                name: Some(view.name_of(claim.node)),
                alive: claim.dead_for.is_none(),
            })
            .collect()
    }

    /// True if so many voters can be reached that they could decide. While they change, that takes a
    /// majority of those before and one of those after.
    pub(super) fn could_decide(&self) -> bool {
        let Some(running) = self.running().filter(|r| self.is_member(r)) else {
            let voters = self.voters();
            return voters.iter().filter(|v| v.alive).count() * 2 > voters.len();
        };
        let view = self.net.view();
        let metrics = running.metrics();
        let membership = metrics.membership_config.membership();
        let lives = |id: &RaftId| {
            let seat = membership.get_node(id);
            let node = seat.and_then(|seat| self.voting.seats.resolve(*id, seat, &view));
            node.is_some_and(|node| self.lives(node, &view))
        };
        let living: BTreeSet<RaftId> = membership.voter_ids().filter(lives).collect_tree();
        are_most(&living, membership.get_joint_config())
    }

    fn role(&self) -> &'static str {
        if self.following.replica.head().cluster.is_none() {
            return "founding";
        }
        match self.running().filter(|running| self.is_member(running)) {
            Some(running) if running.leads() => "leader",
            Some(running) if running.has_vote() => "voter",
            _ => "follower",
        }
    }

    pub(crate) fn status(&self) -> ConsensusStatus {
        let head = self.following.replica.head();
        let running = self.running();
        let metrics = running.as_ref().map(|r| r.metrics());
        let voters = self.voters();
        // A voter that was removed while it was away knows a leader of old.
        let counts = running.as_ref().filter(|r| self.is_member(r));
        let leader = counts.and_then(|r| self.leader_of(r));
        let role = self.role();
        let reachable = voters.iter().filter(|v| v.alive).count();
        let acked = match running.as_ref() {
            Some(r) if role == "leader" && voters.len() > 1 => r.is_led(),
            Some(r) if role == "voter" => r.is_led(),
            _ => true,
        };
        let quorum = head.cluster.is_some() && reachable * 2 > voters.len() && acked;
        let undecided = || {
            let why = self.no_quorum(None).to_string();
            (head.cluster.is_some() && !quorum).then(|| Obstacle { why, hint: self.advice() })
        };
        let (waiting, hint) = match self.waits().or_else(undecided) {
            Some(Obstacle { why, hint }) => (Some(why), hint),
            None => (None, None),
        };
        ConsensusStatus {
            role: role.to_owned(),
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
