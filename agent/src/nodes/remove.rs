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

const PATIENCE: Duration = Duration::from_secs(10);
/// Time that a starting agent needs to contact the voters.
const VOTER_CONTACT_PERIOD: Duration = Duration::from_secs(5);
/// File in STATE_DIR: this node has asked to hand its blocks back. Without a majority the answer
/// may come when nobody expects it, under the pods of a later life.
const ASKED: &str = "handing-back";

/// An earlier life has asked to hand everything back.
pub(crate) fn was_asked(state_dir: &Path) -> bool {
    state_dir.join(ASKED).exists()
}

impl App {
    /// A member by name, id, or an unmistakable beginning of its id.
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
            (Some(_), Some(_)) => Err(BackendError::Bad(format!(
                "`{name}` is the beginning of several node ids; give more digits"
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

    /// Evicts a node by name or id; the number of addresses it owned.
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
        if status.quorum || has_majority || self.life.started.elapsed() < VOTER_CONTACT_PERIOD {
            return Ok(());
        }
        Err(BackendError::NotReady(format!(
            "no quorum: {} of {} voters do not answer ({}). Nothing was changed. Bring them back; if \
             they are lost for good, `agent recover` says what can be done",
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
                "the agent of {name} is down, but its kernel answers through the tunnel: pods there \
                 would be cut off. Start its agent; or end its pods and run `agent cleanup` there; or \
                 turn the machine off; or use --force"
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
            return Err(BackendError::Bad(format!(
                "{name} is this node; run rmpeer on another one"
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
        match self.decide(Op::Evict { node }).await? {
            Outcome::Refused(refusal) => Err(BackendError::Conflict(refusal.to_string())),
            _ => {
                self.mesh.remove(node);
                tracing::info!(%node, name, owned, "node removed; its blocks rest in quarantine");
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
                "{name} is silent, and nobody here knows where to ask it through the tunnel: if it lives, \
                 its pods would lose their addresses. Make sure that it is off, then use --force"
            )));
        }
        if answers == Some(true) {
            return Err(BackendError::Conflict(format!(
                "{name} is alive: it answers through the tunnel, only the mesh does not reach it. \
                 Check that UDP {} (MESH_PORT) is open to it, and from it; or turn it off, or use --force",
                self.config.mesh_port
            )));
        }
        Ok(())
    }

    /// Why no voter may be given up: one that the mesh takes for dead answers through the tunnel, and
    /// beside it there would be two histories.
    pub(crate) async fn why_no_voter_is_lost(&self) -> Option<String> {
        let (ledger, view) = (self.consensus.ledger(), self.mesh.view());
        let voters = self.consensus.status().voters.into_iter();
        let silent: Vec<NodeId> = voters
            .filter(|voter| !voter.alive)
            .filter_map(|voter| self.find_member(&voter.name.unwrap_or(voter.seat)).ok())
            .filter(|node| !is_succeeded(&ledger, &view, *node))
            .collect();
        let answers = join_all(silent.iter().map(|node| self.tunnel_answers(*node))).await;
        let mut asked = silent.iter().zip(answers);
        let (voter, _) = asked.find(|(_, answer)| *answer == Some(true))?;
        Some(format!(
            "voter {} lives: it answers through the tunnel, only the mesh does not reach it. Check \
             that UDP {} (MESH_PORT) is open to it, and from it; or, if it is not to count any more, \
             stop its agent first, or use --force",
            ledger.name_of(*voter),
            self.config.mesh_port
        ))
    }

    /// Hands everything back; refused while pods need it.
    pub(crate) async fn hand_back(&self) -> Result<(), BackendError> {
        let before = self.ipam.leaving();
        if before == Leaving::Unsettled {
            let why = Leaving::Unsettled.why().unwrap_or_default();
            return Err(BackendError::NotReady(why.to_owned()));
        }
        // Seen and stopped at once: no lease comes in between.
        self.ipam.stop_allocating(&Self::own_key()).map_err(|pods| {
            BackendError::Conflict(format!(
                "{pods} leases are still in use on this node; delete its pods first"
            ))
        })?;
        let prefixes = self.prepare().inspect_err(|_| {
            // Nothing was asked for, so it stays; unless an earlier request did.
            if before == Leaving::No {
                self.ipam.wait_to_stay();
                self.ipam.stay();
            }
        })?;
        if !prefixes.is_empty() {
            match self.propose(Op::Release { node: self.me, prefixes }).await {
                Ok(Outcome::Refused(refusal)) => {
                    return Err(BackendError::Conflict(refusal.to_string()));
                }
                Ok(_) => self.ipam.follow(&self.consensus.ledger()),
                Err(e) => {
                    return Err(BackendError::NotReady(format!(
                        "leaving is not finished, and may yet come to pass: {e}. Repeat DELETE \
                         /peer when there is a majority; or, to stay, restart the agent"
                    )));
                }
            }
        }
        all_back(&self.consensus.ledger(), self.me)
    }

    /// Gives up the own address, and notes that all idle blocks, which it returns, are about to
    /// be handed back.
    fn prepare(&self) -> Result<Vec<IpNet>, BackendError> {
        self.ipam.release(&Self::own_key())?;
        self.publish();
        let prefixes = self.ipam.idle_blocks();
        if !prefixes.is_empty() {
            let asked = self.config.state_dir.join(ASKED);
            files::replace(&asked, b"", files::PRIVATE).map_err(|e| {
                BackendError::Internal(format!("cannot write {}: {e}", asked.display()))
            })?;
        }
        Ok(prefixes)
    }

    /// What an earlier life asked for is void once the ledger has heard of this one: any command
    /// will do. Only then it is known which blocks this node has.
    pub(crate) async fn settle_leaving(&self) {
        let mut told = LogSampler::default();
        while self.ipam.leaving() == Leaving::Unsettled {
            let nothing = Op::Release { node: self.me, prefixes: Vec::new() };
            if let Err(e) = self.propose(nothing).await {
                if let Some(times) = told.add(1, Instant::now()) {
                    tracing::warn!(times, "what came of DELETE /peer is not known yet: {e}");
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
                continue;
            }
            self.ipam.follow(&self.consensus.ledger());
            // Where that fails, the next life asks once more.
            let _ = files::remove(&self.config.state_dir.join(ASKED));
            self.ipam.stay();
        }
    }

    /// Proposes what an operator asks for.
    pub(crate) async fn decide(&self, op: Op) -> Result<Outcome, BackendError> {
        self.propose(op).await.map_err(|why| undecided(&why))
    }

    pub(crate) async fn propose(&self, op: Op) -> Result<Outcome, BackendError> {
        let request = self.registry.next_request();
        let answer = self.registry.propose(request, op, PATIENCE).await;
        answer.map(|(_, outcome)| outcome).map_err(BackendError::NotReady)
    }
}

/// True if another node lives under the name of this one: its machine, with an empty STATE_DIR. It
/// still has the overlay address of before, where it answers for itself alone.
fn is_succeeded(ledger: &Ledger, view: &MeshView, node: NodeId) -> bool {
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

/// Whether a node has handed everything back. A block of which a part is promised to another node
/// stays until that is settled, and one that was asked for before may come late.
fn all_back(ledger: &Ledger, node: NodeId) -> Result<(), BackendError> {
    let Some(block) = ledger.blocks_of(node).next() else { return Ok(()) };
    Err(BackendError::NotReady(format!(
        "leaving is not finished: {} is just changing hands. Repeat DELETE /peer in a few seconds; \
         or, to stay, restart the agent",
        block.prefix
    )))
}

/// No answer is no refusal: a leader that has lost its majority keeps the command in its log, and
/// it is carried out once the majority is back.
fn undecided(why: &BackendError) -> BackendError {
    BackendError::NotReady(format!(
        "{why}. It may still be carried out, as soon as there is a majority: look at `agent status` \
         then, before you ask for something else"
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

    /// A block of which a part is promised to another node is not idle, and is left out of what is
    /// handed back.
    #[test]
    fn who_still_has_a_block_has_not_left() {
        let node = NodeId([1; 16]);
        let ranges: Vec<IpNet> = vec!["10.32.0.0/16".parse().unwrap()];
        let cluster = ClusterId([7; 16]);
        let name = "n1".to_owned();
        let mut ops = vec![
            Op::Found { cluster, ranges: ranges.clone(), quarantine_ms: 500 },
            Op::Join { node, name, ranges, replace: false },
            Op::Acquire { node, ipv6: false, count: 2 },
        ];
        let left = |ops: &[Op]| all_back(&ledger_of(ops.to_vec()), node);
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
    fn a_machine_with_an_empty_state_directory_does_not_answer_for_its_former_self() {
        let [lost, other, new] = [1, 2, 3].map(|n| NodeId([n; 16]));
        let ranges: Vec<IpNet> = vec!["10.32.0.0/16".parse().unwrap()];
        let members = [join(lost, "n1", &ranges), join(other, "n2", &ranges)];
        let found = Op::Found { cluster: ClusterId([7; 16]), ranges, quarantine_ms: 500 };
        let ledger = ledger_of([found].into_iter().chain(members));
        let member = |node, name: &str, liveness| {
            let record = NodeRecord::new(node, name, 1).into();
            (node, Member { record, liveness })
        };
        let mut view = MeshView::default();
        let before = [member(lost, "n1", Liveness::Dead), member(other, "n2", Liveness::Alive)];
        view.members.extend(before);
        assert!(!is_succeeded(&ledger, &view, lost));
        view.members.extend([member(new, "n1", Liveness::Dead)]);
        assert!(!is_succeeded(&ledger, &view, lost));
        view.members.extend([member(new, "n1", Liveness::Alive)]);
        assert!(is_succeeded(&ledger, &view, lost) && !is_succeeded(&ledger, &view, other));
    }

    #[test]
    fn what_was_not_answered_is_not_called_off() {
        let told = undecided(&BackendError::NotReady("no quorum: n2, n3".into()));
        assert!(matches!(&told, BackendError::NotReady(_)), "{told}");
        let told = told.to_string();
        assert!(told.starts_with("no quorum: n2, n3. ") && told.contains("may still be"), "{told}");
    }
}
