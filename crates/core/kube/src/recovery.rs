//! Chooses the node that rebuilds the quorum when most voters' machines are gone. Does no I/O.
//!
//! Autoscalers remove machines first and their Nodes later, and other tools reinstall several
//! machines at once. Either may take a majority of the voters. One survivor then restarts consensus
//! from its own ledger, as `agent recover` does. If no member has survived, a new node does so from
//! an empty ledger. Two ledgers must never grant usable blocks at the same time. So all of the
//! following are required:
//!
//! 1. A majority of the voters is unresponsive, both to this node and through the tunnel. Or this
//!    ledger has missed a recovery, and no reachable node has the recovered ledger.
//! 2. **Every unresponsive node [is gone](super::succession)** ([`assess_quorum`]), or Kubernetes
//!    has given it up and its Node records its blocks ([`SurvivorView::can_do_without`]). One that
//!    still has its Node may only be partitioned, and may have a majority on its side, even one that
//!    this node has never heard of. That side cannot record new blocks, and so does not use them.
//! 3. One survivor at a time *claims* the recovery in the `weft` ConfigMap, by compare-and-swap.
//!    The claim stays visible to all nodes for [`OBJECTION_PERIOD`]. A leader that still has a
//!    majority revokes it ([`reconcile_as_leader`]); this happens if the leader's Node was deleted
//!    while it is alive.
//! 4. The survivor then converts its claim into a grant to recover, again by compare-and-swap, and
//!    uses the grant within [`GRANT_TTL`].
//!
//! Each claim names the position at which the ledger will continue, which is beyond that of every
//! earlier claim. So if a survivor disappears halfway and another takes over, the first one's
//! ledger can never be mistaken for a continuation, no matter when its machine returns.
//!
//! None of this can detect a machine that is alive, is cut off from both the API server *and* the
//! survivors, and whose Node was deleted anyway. Deleting a Node is taken as a statement that its
//! machine is gone, just as it is for reclaiming its addresses ([`super::departed`]).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use std::time::{Duration, Instant};

use weft_proto::id::NodeId;

use super::departed::NodeCensus;
use super::succession::{Member, NodeAgent};

/// How long a node's claim to rebuild a lost quorum must be visible in the ConfigMap before it can
/// be converted into a grant (permission) to do so.
pub(crate) const OBJECTION_PERIOD: Duration = Duration::from_secs(15);
/// How long a node's grant (permission) to rebuild a lost quorum stays valid.
pub const GRANT_TTL: Duration = Duration::from_secs(10);
/// How long to wait for another live node that has begun to rebuild a lost quorum but makes no
/// progress.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay before a node claims the rebuilding of the quorum again after its claim was revoked.
const CLAIM_RETRY_DELAY: Duration = Duration::from_secs(60);

/// The surviving node that rebuilds a lost quorum, and the position at which its ledger continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecoveryPoint {
    /// The survivor's node ID.
    pub by: NodeId,
    /// The ledger position.
    pub at: u64,
}

impl fmt::Display for RecoveryPoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.by, self.at)
    }
}

impl FromStr for RecoveryPoint {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (by, at) = text.trim().split_once(' ').ok_or(())?;
        Ok(Self { by: by.parse().map_err(|_| ())?, at: at.trim().parse().map_err(|_| ())? })
    }
}

/// The part of the ConfigMap that lists the voters and coordinates recovery from their loss.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecoveryRecord {
    /// The voters, as their leader last knew them. Empty unless every voter had a Node.
    pub voters: BTreeSet<NodeId>,
    /// The pending claim to recover, if any.
    pub claim: Option<RecoveryPoint>,
    /// The most recent grant to recover.
    pub recovered: Option<RecoveryPoint>,
}

const VOTERS_KEY: &str = "voters";
const CLAIM_KEY: &str = "recovery";
const RECOVERED_KEY: &str = "recovered";

impl RecoveryRecord {
    /// Parses the ConfigMap's data. Malformed entries are treated as absent.
    pub fn read(data: &BTreeMap<String, String>) -> Self {
        let text = |key: &str| data.get(key).map_or_default(String::as_str);
        let voters: Result<_, _> = text(VOTERS_KEY).split_whitespace().map(str::parse).collect();
        Self {
            // If one ID is malformed, the whole list is useless for determining a majority.
            voters: voters.unwrap_or_default(),
            claim: text(CLAIM_KEY).parse().ok(),
            recovered: text(RECOVERED_KEY).parse().ok(),
        }
    }

    /// Serializes this part of the ConfigMap's data.
    pub fn data(&self) -> impl Iterator<Item = (String, String)> {
        let ids: Vec<String> = self.voters.iter().map(ToString::to_string).collect();
        let voters = (!ids.is_empty()).then(|| ids.join(" "));
        let mark = |mark: Option<RecoveryPoint>| mark.map(|mark| mark.to_string());
        let all = [
            (VOTERS_KEY, voters),
            (CLAIM_KEY, mark(self.claim)),
            (RECOVERED_KEY, mark(self.recovered)),
        ];
        all.into_iter().filter_map(|(key, text)| Some((key.to_owned(), text?)))
    }
}

/// Returns the recovery record that a leader with a majority should write: its own `voters`, and no
/// claim to rebuild the quorum. Returns `None` if the record already matches.
pub fn reconcile_as_leader(
    seen: &RecoveryRecord,
    voters: &BTreeSet<NodeId>,
) -> Option<RecoveryRecord> {
    let desired = RecoveryRecord { voters: voters.clone(), claim: None, recovered: seen.recovered };
    (desired != *seen).then_some(desired)
}

/// Whether the cluster may recover without its voters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum QuorumAssessment {
    /// A majority of the voters is gone, and so is every other unresponsive node.
    Lost,
    /// These Nodes belong to unresponsive agents, which may come back or may only be partitioned.
    Unresponsive(BTreeMap<String, NodeAgent>),
    /// Enough voters respond to elect a leader.
    Available,
    /// It is unknown whether all voters had Nodes, or this node has no Node itself.
    Unknown,
}

/// The cluster as seen by a surviving node that decides whether the quorum is lost.
#[derive(Debug, Clone, Copy)]
pub struct SurvivorView<'a> {
    /// Name of the survivor's own Node.
    pub own: &'a str,
    /// Whether enough voters respond to form a quorum, according to the consensus layer. The
    /// ConfigMap cannot decide this, because the last leader may have been unable to reach the API
    /// server.
    pub has_quorum: bool,
    /// Members of the ledger. Empty if the survivor has no ledger.
    pub members: &'a BTreeMap<NodeId, Member>,
    /// All nodes that respond, including the survivor.
    pub alive: &'a BTreeSet<NodeId>,
    /// The agent of every Node in this Kubernetes cluster.
    pub nodes: &'a BTreeMap<String, NodeAgent>,
}

impl SurvivorView<'_> {
    /// Returns the Nodes of the agents that neither respond nor are gone.
    pub fn unresponsive_nodes(&self) -> BTreeMap<String, NodeAgent> {
        let members = self.members.values().filter(|member| !member.alive);
        let members = members.filter(|member| !member.is_gone(self.nodes.get(&member.name)));
        let members = members.filter_map(|member| self.nodes.get_key_value(&member.name));
        // Other nodes may have joined, and even become voters, since the survivor's last ledger
        // update.
        let is_silent = |agent: &NodeAgent| agent.id.is_some_and(|id| !self.alive.contains(&id));
        let others = self.nodes.iter().filter(|(_, agent)| is_silent(agent));
        members.chain(others).map(|(name, agent)| (name.clone(), agent.clone())).collect()
    }

    /// Returns true if a recovery without the `silent` Nodes would forget none of the blocks that
    /// their machines use. `session_of` returns a node's last session according to the ledger.
    pub fn can_do_without(
        &self,
        silent: &BTreeMap<String, NodeAgent>,
        census: &NodeCensus,
        votes: &RecoveryRecord,
        session_of: impl Fn(NodeId) -> Option<u64>,
    ) -> bool {
        // After a rollback, the Node still has the record of an earlier session.
        let keeps_record = |agent: &NodeAgent| match (agent.id, agent.recorded_session) {
            (Some(id), Some(session)) => session_of(id).is_none_or(|last| last <= session),
            _ => false,
        };
        // A Node from an etcd backup may have the ID and the record of an earlier machine.
        let is_described = |(id, member): (&NodeId, &Member)| {
            silent.get(&member.name).is_none_or(|agent| agent.id == Some(*id))
        };
        // An external host uses a new block at once.
        let hosts_respond = census.without_node.is_subset(self.alive);
        // During an API server outage, a node also uses a block that all replicas have. If no replica
        // is at hand, the silent Nodes must not be a working cluster.
        let voters = &votes.voters;
        let silent_voters = silent.values().filter_map(|it| it.id).filter(|id| voters.contains(id));
        let may_be_complete = self.members.is_empty() && 2 * silent_voters.count() > voters.len();
        silent.values().all(keeps_record)
            && self.members.iter().all(is_described)
            && hosts_respond
            && !may_be_complete
    }
}

/// Decides whether the cluster may recover without its voters. The result is `Unknown` unless
/// `votes` (from weft's ConfigMap) lists the voters, which it does only if each has had a Node:
/// the loss of any other voter cannot be proven.
pub fn assess_quorum(votes: &RecoveryRecord, view: SurvivorView<'_>) -> QuorumAssessment {
    // Without a ledger, only annotations identify the members. They prove nothing if agents cannot
    // write them.
    let knows_members = |own: &NodeAgent| !view.members.is_empty() || own.id.is_some();
    if votes.voters.is_empty() || !view.nodes.get(view.own).is_some_and(knows_members) {
        return QuorumAssessment::Unknown;
    }
    if view.has_quorum {
        return QuorumAssessment::Available;
    }
    let silent = view.unresponsive_nodes();
    if silent.is_empty() { QuorumAssessment::Lost } else { QuorumAssessment::Unresponsive(silent) }
}

/// The local node, as one of the nodes that may rebuild a lost quorum.
#[derive(Debug, Clone, Copy)]
pub struct RecoveryCandidate {
    /// Node ID.
    pub id: NodeId,
    /// Position of the node's ledger.
    pub head: u64,
    /// Number of positions to skip, to leave room for entries that the lost voters may have
    /// committed.
    pub position_gap: u64,
}

/// A surviving node's next action to rebuild the quorum, while the assessment is
/// [`QuorumAssessment::Lost`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RecoveryStep {
    /// Do nothing until the next poll.
    Wait,
    /// Replace the record that was read. On a conflict, poll again.
    Write(RecoveryRecord),
    /// Recover now, at this position.
    Recover(u64),
}

/// The state that a surviving node keeps between polls while it tries to rebuild a lost quorum. The
/// caller resets it whenever the [`QuorumAssessment`] changes.
#[derive(Debug, Default)]
pub struct Survivor {
    /// The record that was last read, and since when it has been unchanged.
    last_read: Option<(RecoveryRecord, Instant)>,
    /// This node's claim, and when it was first read.
    claim: Option<(RecoveryPoint, Instant)>,
    /// The grant that this node last requested, and when.
    requested_grant: Option<(RecoveryPoint, Instant)>,
    /// When a live majority last revoked this node's claim.
    revoked_at: Option<Instant>,
}

impl Survivor {
    /// Returns the ledger position at which to rebuild the quorum, if this node currently holds the
    /// grant (permission) to do so. Relies on the record as read, because the response to the write
    /// may have been lost.
    pub fn granted_position(&self, seen: &RecoveryRecord, now: Instant) -> Option<u64> {
        let (mark, at) = self.requested_grant.filter(|(mark, _)| seen.recovered == Some(*mark))?;
        (now.saturating_duration_since(at) < GRANT_TTL).then_some(mark.at)
    }

    /// Records that the ConfigMap write requested by [`Self::next_step`] succeeded.
    pub fn record_write(&mut self, votes: &RecoveryRecord, me: RecoveryCandidate, now: Instant) {
        if let Some(claim) = votes.claim.filter(|claim| claim.by == me.id) {
            self.claim = Some((claim, now));
        }
    }

    /// Returns the next step toward rebuilding the quorum, given the record that was just read.
    /// `is_alive` returns whether a node responds.
    pub fn next_step(
        &mut self,
        seen: &RecoveryRecord,
        me: RecoveryCandidate,
        is_alive: impl Fn(NodeId) -> bool,
        now: Instant,
    ) -> RecoveryStep {
        let age = |since: Instant| now.saturating_duration_since(since);
        if self.last_read.as_ref().is_none_or(|(last, _)| last != seen) {
            self.last_read = Some((seen.clone(), now));
        }
        let grant = self.granted_position(seen, now);
        let used =
            self.requested_grant.take().is_some_and(|(mark, _)| seen.recovered == Some(mark));
        if let Some(at) = grant {
            self.claim = None;
            return RecoveryStep::Recover(at);
        }
        if let Some(claim) = seen.claim.filter(|claim| claim.by == me.id) {
            let known = self.claim.filter(|(known, _)| *known == claim);
            let (_, since) = *self.claim.insert(known.unwrap_or((claim, now)));
            if age(since) < OBJECTION_PERIOD {
                return RecoveryStep::Wait;
            }
            self.requested_grant = Some((claim, now));
            return RecoveryStep::Write(RecoveryRecord {
                claim: None,
                recovered: Some(claim),
                ..seen.clone()
            });
        }
        // The claim was revoked, rather than superseded by another survivor.
        let was_revoked = |(claim, _): (RecoveryPoint, Instant)| {
            seen.claim.is_none() && seen.recovered.is_none_or(|mark| mark.at < claim.at)
        };
        if self.claim.take().filter(|_| !used).is_some_and(was_revoked) {
            self.revoked_at = Some(now);
        }
        if self.revoked_at.is_some_and(|at| age(at) < CLAIM_RETRY_DELAY) {
            return RecoveryStep::Wait;
        }
        // Give another live survivor time to finish. A recovery that this ledger already includes
        // is complete.
        let busy = |mark: Option<RecoveryPoint>| {
            mark.is_some_and(|mark| mark.by != me.id && mark.at > me.head && is_alive(mark.by))
        };
        let unchanged_for =
            self.last_read.as_ref().map_or(Duration::ZERO, |(_, since)| age(*since));
        if unchanged_for < STALL_TIMEOUT && (busy(seen.claim) || busy(seen.recovered)) {
            return RecoveryStep::Wait;
        }
        let before = [seen.claim, seen.recovered].into_iter().flatten().map(|mark| mark.at);
        let from = before.fold(me.head, u64::max);
        let claim = RecoveryPoint { by: me.id, at: from.saturating_add(me.position_gap) };
        RecoveryStep::Write(RecoveryRecord { claim: Some(claim), ..seen.clone() })
    }
}

#[cfg(test)]
#[path = "recovery_tests.rs"]
mod tests;
#[cfg(test)]
#[path = "recovery_world_tests.rs"]
mod world;
