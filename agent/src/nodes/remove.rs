//! Removing nodes from the cluster: others (`rmpeer`), this one (`leave`), lost voters (`recover`).

use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use ipnet::IpNet;
use weft_ipam::ledger::Ledger;
use weft_proto::id::NodeId;
use weft_proto::ledger::{Op, Outcome};

use crate::daemon::App;
use weft_cluster::leases::{BackendError, Leaving};
use weft_host::files;
use weft_host::rate_limit::LogSampler;
use weft_mesh::net::{MeshView, PeerNet};

const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that a starting agent needs to contact the voters.
const VOTER_CONTACT_PERIOD: Duration = Duration::from_secs(5);
/// Marker file in `STATE_DIR`: this node has proposed to release its blocks. Without a quorum, the
/// proposal may commit much later, when a later agent run has pods in those blocks.
const LEAVE_MARKER_FILE: &str = "handing-back";

/// Returns true if a previous agent run proposed to release all blocks.
pub(crate) fn has_leave_marker(state_dir: &Path) -> bool {
    state_dir.join(LEAVE_MARKER_FILE).exists()
}

impl App {
    /// Finds a member by name, id, or unique id prefix.
    fn find_member(&self, name: &str) -> Result<NodeId, BackendError> {
        let ledger = self.consensus.ledger();
        if let Some(node) = ledger.node_by_name(name) {
            return Ok(node);
        }
        let lower = name.to_ascii_lowercase();
        let mut hits = ledger
            .members()
            .map(|(node, _)| node)
            .filter(|node| lower.len() >= 8 && node.to_string().starts_with(&lower));
        match (hits.next(), hits.next()) {
            (Some(node), None) => Ok(node),
            (Some(_), Some(_)) => Err(BackendError::BadRequest(format!(
                "`{name}` is a prefix of several node ids; give more digits"
            ))),
            (None, _) => {
                let known: Vec<&str> = ledger.members().map(|(_, m)| m.name.as_str()).collect();
                Err(BackendError::NotFound(format!(
                    "no node `{name}` in this cluster; it has: {}",
                    known.join(", ")
                )))
            }
        }
    }

    /// Evicts a node by name or id. Returns the number of addresses that it owned.
    pub(crate) async fn evict(&self, name: &str, force: bool) -> Result<u64, BackendError> {
        let node = self.find_member(name)?;
        if node != self.me {
            self.require_quorum()?;
        }
        if node == self.me || force {
            return self.evict_member(node, name, force).await;
        }
        let (agent, pods) = tokio::join!(
            self.require_agent_down(node, name),
            self.require_pods_disconnected(node, name)
        );
        agent.and(pods)?;
        self.evict_member(node, name, true).await
    }

    /// Fails at once if most voters are unreachable. A proposal would time out, and might still take
    /// effect much later, when the node is back.
    fn require_quorum(&self) -> Result<(), BackendError> {
        let status = self.consensus.status();
        let silent = status.voters.iter().filter(|voter| !voter.alive);
        let silent: Vec<&str> = silent.map(|it| it.name.as_deref().unwrap_or(&it.seat)).collect();
        let has_majority = silent.is_empty() || 2 * silent.len() < status.voters.len();
        if status.quorum || has_majority || self.lifecycle.started.elapsed() < VOTER_CONTACT_PERIOD
        {
            return Ok(());
        }
        Err(BackendError::NotReady(format!(
            "no quorum: {} of {} voters do not answer ({}). Nothing was changed. Restore them; \
             if they are permanently lost, `agent recover` lists the options",
            silent.len(),
            status.voters.len(),
            silent.join(", ")
        )))
    }

    /// Fails if the node's kernel may still serve pods, which it does without an agent.
    async fn require_pods_disconnected(
        &self,
        node: NodeId,
        name: &str,
    ) -> Result<(), BackendError> {
        let (ledger, view) = (self.consensus.ledger(), self.mesh.view());
        let has_blocks = ledger.blocks_of(node).next().is_some();
        if !has_blocks || view.is_alive(node) || runs_under_new_identity(&view, node) {
            return Ok(());
        }
        let why = match self.kernel_answers(node).await {
            Some(true) => format!(
                "the agent of {name} is down, but its kernel answers through the tunnel: pods \
                 there would be cut off. Start its agent; or stop its pods and run `agent \
                 cleanup` there; or turn the machine off; or use --force"
            ),
            Some(false) if self.reaches_no_live_peer(&view) => format!(
                "the tunnel of this node reaches no other node, so it cannot tell whether pods still \
                 run on {name}. Run rmpeer on another node, or use --force"
            ),
            Some(false) => return Ok(()),
            None => format!(
                "this node has no address at which to check whether pods still run on {name}. Run \
                 rmpeer on another node; or make sure that {name} is off, then use --force"
            ),
        };
        Err(BackendError::Conflict(why))
    }

    /// Evicts a member whose agent is down, or any other member with `force`.
    ///
    /// This does not check for running pods. The automatic eviction calls it after the Node was
    /// deleted, which makes Kubernetes delete the pods too, while the machine may stay up for good.
    pub(crate) async fn evict_member(
        &self,
        node: NodeId,
        name: &str,
        force: bool,
    ) -> Result<u64, BackendError> {
        if node == self.me {
            return Err(BackendError::BadRequest(format!(
                "{name} is this node; run rmpeer on another node"
            )));
        }
        if !force {
            self.require_agent_down(node, name).await?;
        }
        let owned: u64 = self
            .consensus
            .ledger()
            .blocks_of(node)
            .map(|b| 1u64.checked_shl(host_bits(&b.prefix)).unwrap_or(u64::MAX))
            .fold(0, u64::saturating_add);
        match self.propose_for_operator(Op::Evict { node }).await? {
            Outcome::Rejected(refusal) => Err(BackendError::Conflict(refusal.to_string())),
            _ => {
                self.mesh.remove(node);
                tracing::info!(%node, name, owned, "node removed; its blocks are quarantined");
                Ok(owned)
            }
        }
    }

    /// Fails if the node's agent answers in the mesh or through the tunnel, or cannot be probed.
    async fn require_agent_down(&self, node: NodeId, name: &str) -> Result<(), BackendError> {
        if self.mesh.view().is_alive(node) {
            return Err(BackendError::Conflict(format!(
                "{name} is alive: its pods would lose their addresses; turn it off first, or use --force"
            )));
        }
        let answers = self.tunnel_answers(node).await;
        if answers.is_none() && self.consensus.ledger().blocks_of(node).next().is_some() {
            return Err(BackendError::Conflict(format!(
                "{name} does not respond, and this node has no address at which to probe it \
                 through the tunnel: if it is alive, its pods would lose their addresses. Make \
                 sure that it is off, then use --force"
            )));
        }
        if answers == Some(true) {
            return Err(BackendError::Conflict(format!(
                "{name} is alive: it answers through the tunnel, but the mesh cannot reach it. \
                 Check that UDP {} (MESH_PORT) is open in both directions; or turn it off, or \
                 use --force",
                self.config.mesh_port
            )));
        }
        Ok(())
    }

    /// Returns why recovery is unsafe: a voter that the mesh considers dead replies through the
    /// tunnel, so recovering without it would fork the ledger history.
    pub(crate) async fn recovery_blocker(&self) -> Option<String> {
        let (ledger, view) = (self.consensus.ledger(), self.mesh.view());
        let voters = self.consensus.status().voters.into_iter();
        let silent: Vec<NodeId> = voters
            .filter(|voter| !voter.alive)
            .filter_map(|voter| self.find_member(&voter.name.unwrap_or(voter.seat)).ok())
            .filter(|node| !has_successor(&ledger, &view, *node))
            .collect();
        let answers = join_all(silent.iter().map(|node| self.tunnel_answers(*node))).await;
        let mut results = silent.iter().zip(answers);
        let (voter, _) = results.find(|(_, answer)| *answer == Some(true))?;
        Some(format!(
            "voter {} is alive: it answers through the tunnel, but the mesh cannot reach it. \
             Check that UDP {} (MESH_PORT) is open in both directions; or, to drop it as a \
             voter, stop its agent first or use --force",
            ledger.name_of(*voter),
            self.config.mesh_port
        ))
    }

    /// Releases all of this node's blocks. Fails while pods still hold leases.
    pub(crate) async fn release_all_blocks(&self) -> Result<(), BackendError> {
        let before = self.ipam.leaving();
        if before == Leaving::Unsettled {
            let why = Leaving::Unsettled.why().unwrap_or_default();
            return Err(BackendError::NotReady(why.to_owned()));
        }
        // Checks for leases and stops allocation atomically, so no lease can be added in between.
        self.ipam.stop_allocating(&Self::own_key()).map_err(|pods| {
            BackendError::Conflict(format!(
                "{pods} leases are still in use on this node; delete its pods first"
            ))
        })?;
        let prefixes = self.prepare_to_leave().inspect_err(|_| {
            // Nothing was proposed, so resume allocation, unless an earlier request is pending.
            if before == Leaving::No {
                self.ipam.set_leave_unsettled();
                self.ipam.resolve_leave();
            }
        })?;
        if !prefixes.is_empty() {
            match self.propose(Op::Release { node: self.me, prefixes }).await {
                Ok(Outcome::Rejected(refusal)) => {
                    return Err(BackendError::Conflict(refusal.to_string()));
                }
                Ok(_) => self.ipam.sync_with_ledger(&self.consensus.ledger()),
                Err(e) => {
                    return Err(BackendError::NotReady(format!(
                        "leaving is not finished, but may still take effect: {e}. Repeat DELETE \
                         /peer when there is a quorum; or, to stay in the cluster, restart the \
                         agent"
                    )));
                }
            }
        }
        require_no_blocks(&self.consensus.ledger(), self.me)
    }

    /// Releases this node's own address, writes the leave marker, and returns the idle blocks that
    /// are about to be released.
    fn prepare_to_leave(&self) -> Result<Vec<IpNet>, BackendError> {
        self.ipam.release(&Self::own_key())?;
        self.publish_intent();
        let prefixes = self.ipam.idle_blocks();
        if !prefixes.is_empty() {
            let marker = self.config.state_dir.join(LEAVE_MARKER_FILE);
            files::replace(&marker, b"", files::PRIVATE_MODE).map_err(|e| {
                BackendError::Internal(format!("cannot write {}: {e}", marker.display()))
            })?;
        }
        Ok(prefixes)
    }

    /// Resolves a leave request from a previous agent run. Committing any command from this run
    /// voids that run's pending proposals. Only then is it known which blocks this node owns.
    pub(crate) async fn resolve_pending_leave(&self) {
        let mut sampler = LogSampler::default();
        while self.ipam.leaving() == Leaving::Unsettled {
            let noop = Op::Release { node: self.me, prefixes: Vec::new() };
            if let Err(e) = self.propose(noop).await {
                if let Some(times) = sampler.add(1, Instant::now()) {
                    tracing::warn!(times, "the outcome of DELETE /peer is not known yet: {e}");
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
                continue;
            }
            self.ipam.sync_with_ledger(&self.consensus.ledger());
            // If this fails, the next agent run repeats the procedure.
            let _ = files::remove(&self.config.state_dir.join(LEAVE_MARKER_FILE));
            self.ipam.resolve_leave();
        }
    }

    /// Proposes a command on behalf of an operator. Errors warn that it may still take effect.
    pub(crate) async fn propose_for_operator(&self, op: Op) -> Result<Outcome, BackendError> {
        self.propose(op).await.map_err(|why| unknown_outcome_error(&why))
    }

    pub(crate) async fn propose(&self, op: Op) -> Result<Outcome, BackendError> {
        let request = self.ledger_client.next_request();
        let answer = self.ledger_client.propose(request, op, PROPOSAL_TIMEOUT).await;
        answer.map(|(_, outcome)| outcome).map_err(BackendError::NotReady)
    }
}

/// Returns true if another live node has the name of `node`: the same machine with an empty
/// `STATE_DIR`. It keeps the old overlay address, but replies there only for its new identity.
fn has_successor(ledger: &Ledger, view: &MeshView, node: NodeId) -> bool {
    let name = ledger.name_of(node);
    let mut others = view.members.keys().filter(|other| **other != node && view.is_alive(**other));
    others.any(|other| view.name_of(*other) == name)
}

/// Returns true if a live node has the name and underlay address of `node`: the same machine with an
/// empty STATE_DIR. Its kernel then answers for the new identity.
fn runs_under_new_identity(view: &MeshView, node: NodeId) -> bool {
    let Some(old) = view.members.get(&node).map(|member| &member.record) else { return false };
    view.members.iter().any(|(other, member)| {
        let new = &member.record;
        *other != node
            && view.is_alive(*other)
            && new.name == old.name
            && new.underlay.iter().any(|address| old.underlay.contains(address))
    })
}

/// Fails if `node` still owns a block. A block that is partly promised to another node stays until
/// the transfer finishes, and a block that was requested earlier may be granted late.
fn require_no_blocks(ledger: &Ledger, node: NodeId) -> Result<(), BackendError> {
    let Some(block) = ledger.blocks_of(node).next() else { return Ok(()) };
    Err(BackendError::NotReady(format!(
        "leaving is not finished: {} is being transferred. Repeat DELETE /peer in a few seconds; \
         or, to stay in the cluster, restart the agent",
        block.prefix
    )))
}

/// Builds the error for a proposal with an unknown outcome. A timeout is not a rejection: a leader
/// that lost its quorum keeps the command in its log and commits it once the quorum is back.
fn unknown_outcome_error(why: &BackendError) -> BackendError {
    BackendError::NotReady(format!(
        "{why}. The command may still be applied as soon as there is a quorum: check `agent \
         status` then, before you run another command"
    ))
}

pub(crate) fn host_bits(prefix: &IpNet) -> u32 {
    u32::from(prefix.max_prefix_len() - prefix.prefix_len())
}

#[cfg(test)]
mod tests {
    use weft_proto::id::ClusterId;
    use weft_proto::wire::v1::NodeRecord;

    use super::*;
    use weft_mesh::net::{Liveness, Member};
    use weft_testkit::ledger::{join, ledger_of};

    /// A block that is partly promised to another node is not idle, so it is not released.
    #[test]
    fn a_node_that_still_owns_a_block_has_not_left() {
        let node = NodeId([1; 16]);
        let ranges: Vec<IpNet> = vec!["10.32.0.0/16".parse().unwrap()];
        let cluster = ClusterId([7; 16]);
        let name = "n1".to_owned();
        let mut ops = vec![
            Op::Bootstrap { cluster, ranges: ranges.clone(), quarantine_ms: 500 },
            Op::Join { node, name, ranges, replace: false },
            Op::Acquire { node, ipv6: false, count: 2 },
        ];
        let left = |ops: &[Op]| require_no_blocks(&ledger_of(ops.to_vec()), node);
        let blocks = |ops: &[Op]| -> Vec<IpNet> {
            ledger_of(ops.to_vec()).blocks_of(node).map(|block| block.prefix).collect()
        };
        let mut idle = blocks(&ops);
        let promised = idle.pop().unwrap();
        ops.push(Op::Release { node, prefixes: idle });
        let why = left(&ops).unwrap_err();
        assert!(matches!(&why, BackendError::NotReady(_)), "{why}");
        let why = why.to_string();
        assert!(why.contains(&promised.to_string()) && why.contains("Repeat"), "{why}");
        ops.push(Op::Release { node, prefixes: vec![promised] });
        assert_eq!(left(&ops), Ok(()));
    }

    #[test]
    fn a_live_node_with_the_same_name_is_a_successor() {
        let [lost, other, new] = [1, 2, 3].map(|n| NodeId([n; 16]));
        let ranges: Vec<IpNet> = vec!["10.32.0.0/16".parse().unwrap()];
        let members = [join(lost, "n1", &ranges), join(other, "n2", &ranges)];
        let found = Op::Bootstrap { cluster: ClusterId([7; 16]), ranges, quarantine_ms: 500 };
        let ledger = ledger_of([found].into_iter().chain(members));
        let member = |node, name: &str, liveness| {
            let record = NodeRecord::new(node, name, 1).into();
            (node, Member { record, liveness })
        };
        let mut view = MeshView::default();
        let before = [member(lost, "n1", Liveness::Dead), member(other, "n2", Liveness::Alive)];
        view.members.extend(before);
        assert!(!has_successor(&ledger, &view, lost));
        view.members.extend([member(new, "n1", Liveness::Dead)]);
        assert!(!has_successor(&ledger, &view, lost));
        view.members.extend([member(new, "n1", Liveness::Alive)]);
        assert!(has_successor(&ledger, &view, lost) && !has_successor(&ledger, &view, other));
    }

    #[test]
    fn a_timed_out_proposal_may_still_take_effect() {
        let error = unknown_outcome_error(&BackendError::NotReady("no quorum: n2, n3".into()));
        assert!(matches!(&error, BackendError::NotReady(_)), "{error}");
        let error = error.to_string();
        assert!(
            error.starts_with("no quorum: n2, n3. ") && error.contains("may still be"),
            "{error}"
        );
    }
}
