//! Decides which nodes to probe, and what their answers mean. It does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use weft_proto::id::NodeId;

/// Number of consecutive lost probes after which a kernel counts as not answering.
const FAILURE_THRESHOLD: u32 = 4;
/// The same with fast probes, for a kernel that has never answered. Its silence proves little, so it
/// must last longer than a restart of the agent.
const FAST_UNREACHABLE_THRESHOLD: u32 = 20;
/// If a node's agent still responds after this many lost probes, a firewall probably drops them.
const FIREWALL_THRESHOLD: u32 = 30;
/// Number of nodes without a sign of failure that a round of fast probes covers.
const HEALTHY_PROBES_PER_ROUND: usize = 8;
/// Maximum number of nodes with a sign of failure that a round covers.
const SUSPECT_PROBES_PER_ROUND: usize = 64;

/// What is known about another node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum NodeState {
    /// Its agent responds, and nothing says that its kernel does not.
    #[default]
    Up,
    /// Its agent is down, and the probes of its kernel have no result yet.
    Unknown,
    /// Its agent is down, but its kernel answers, so its pods still work.
    AgentDown,
    /// Its kernel has stopped answering. The mesh has not declared its agent dead.
    KernelSilent,
    /// Its agent is down, and its kernel has stopped answering.
    Dead,
    /// Its agent is down, and its kernel has never answered. A firewall may drop the probes.
    Unreachable,
}

impl NodeState {
    /// Returns true if the kernel used to answer, and no longer does.
    pub fn has_kernel_stopped(self) -> bool {
        matches!(self, Self::KernelSilent | Self::Dead)
    }

    /// Returns true if neither the agent nor the kernel responds.
    pub fn is_gone(self) -> bool {
        matches!(self, Self::Dead | Self::Unreachable)
    }
}

/// The state of each node that is not [`NodeState::Up`].
pub type NodeStates = BTreeMap<NodeId, NodeState>;

#[derive(Debug, Default)]
struct Record {
    is_agent_down: bool,
    /// Whether the kernel has ever answered, so that silence means something.
    has_answered: bool,
    /// Whether it has answered since the agent went down.
    has_answered_without_agent: bool,
    /// Number of probes since the last answer that have had a whole round to return.
    lost: u32,
    is_probe_pending: bool,
    is_fast: bool,
    last_round: u64,
}

impl Record {
    fn state(&self) -> NodeState {
        let threshold = if self.is_fast && !self.has_answered {
            FAST_UNREACHABLE_THRESHOLD
        } else {
            FAILURE_THRESHOLD
        };
        match (self.is_agent_down, self.lost >= threshold) {
            (false, false) => NodeState::Up,
            (false, true) => NodeState::KernelSilent,
            (true, false) if self.has_answered_without_agent => NodeState::AgentDown,
            (true, false) => NodeState::Unknown,
            (true, true) if self.has_answered => NodeState::Dead,
            (true, true) => NodeState::Unreachable,
        }
    }

    fn begin_round(&mut self, is_agent_down: bool, is_fast: bool) {
        self.lost = self.lost.saturating_add(self.is_probe_pending.into());
        self.is_probe_pending = false;
        self.is_agent_down = is_agent_down;
        self.is_fast = is_fast;
        if is_agent_down {
            return;
        }
        self.has_answered_without_agent = false;
        if self.lost >= FIREWALL_THRESHOLD {
            self.has_answered = false;
        }
        if !self.has_answered || !is_fast {
            self.lost = 0;
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Detector {
    records: BTreeMap<NodeId, Record>,
    round: u64,
}

impl Detector {
    /// Starts a round, and returns the nodes to probe. `members` says for each other member whether its
    /// agent is down. Those whose agent responds are probed only if `is_fast`.
    pub(super) fn begin_round(
        &mut self,
        members: &BTreeMap<NodeId, bool>,
        is_fast: bool,
    ) -> Vec<NodeId> {
        self.round += 1;
        self.records.retain(|node, _| members.contains_key(node));
        let (mut suspects, mut healthy) = (Vec::new(), Vec::new());
        for (&node, &is_agent_down) in members {
            let was_agent_down = self.records.get(&node).is_some_and(|record| record.is_agent_down);
            let record = self.records.entry(node).or_default();
            if was_agent_down && !is_agent_down {
                // The time without an agent is no evidence of a firewall.
                record.lost = record.lost.min(FAILURE_THRESHOLD);
            }
            record.begin_round(is_agent_down, is_fast);
            if is_agent_down || record.lost > 0 {
                let has_verdict = record.lost >= FAILURE_THRESHOLD
                    || record.state() == NodeState::AgentDown && record.lost == 0;
                suspects.push((has_verdict, record.last_round, node));
            } else if is_fast {
                healthy.push((false, record.last_round, node));
            }
        }
        let mut due = Vec::new();
        for (mut nodes, limit) in
            [(suspects, SUSPECT_PROBES_PER_ROUND), (healthy, HEALTHY_PROBES_PER_ROUND)]
        {
            nodes.sort_unstable();
            due.extend(nodes.into_iter().take(limit).map(|(.., node)| node));
        }
        for node in &due {
            self.records.entry(*node).or_default().last_round = self.round;
        }
        due
    }

    /// Records that a node cannot be probed, because its address or this node's is unknown.
    pub(super) fn record_no_path(&mut self, node: NodeId) {
        let record = self.records.entry(node).or_default();
        record.lost = 0;
        record.has_answered_without_agent = false;
    }

    /// Records that a probe was sent.
    pub(super) fn record_probe(&mut self, node: NodeId) {
        self.records.entry(node).or_default().is_probe_pending = true;
    }

    /// Records the answer to a probe of any round.
    pub(super) fn record_answer(&mut self, node: NodeId) {
        let Some(record) = self.records.get_mut(&node) else { return };
        record.has_answered = true;
        record.has_answered_without_agent = record.is_agent_down;
        record.lost = 0;
        record.is_probe_pending = false;
    }

    /// Records that a node has answered in the agent's previous run.
    pub(super) fn assume_answered(&mut self, node: NodeId) {
        self.records.entry(node).or_default().has_answered = true;
    }

    pub(super) fn answering_nodes(&self) -> BTreeSet<NodeId> {
        self.records
            .iter()
            .filter(|(_, record)| record.has_answered)
            .map(|(node, _)| *node)
            .collect()
    }

    pub(super) fn states(&self) -> NodeStates {
        let all = self.records.iter().map(|(node, record)| (*node, record.state()));
        all.filter(|(_, state)| *state != NodeState::Up).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::NodeState::*;
    use super::*;

    const NODE: NodeId = NodeId([1; 16]);

    /// Runs rounds with one node, and returns its state after the last.
    fn run(
        detector: &mut Detector,
        rounds: u32,
        is_agent_down: bool,
        answers: bool,
        is_fast: bool,
    ) -> NodeState {
        for _ in 0..rounds {
            for node in detector.begin_round(&[(NODE, is_agent_down)].into(), is_fast) {
                detector.record_probe(node);
                if answers {
                    detector.record_answer(node);
                }
            }
        }
        detector.states().get(&NODE).copied().unwrap_or_default()
    }

    #[test]
    fn a_dead_agent_is_told_from_a_dead_machine() {
        let detector = &mut Detector::default();
        assert!(detector.begin_round(&[(NODE, false)].into(), false).is_empty());
        assert_eq!(run(detector, 4, true, false, false), Unknown);
        assert_eq!(run(detector, 1, true, false, false), Unreachable);
        assert_eq!(run(detector, 1, true, true, false), AgentDown);
        assert_eq!(run(detector, 4, true, false, false), AgentDown);
        assert_eq!(run(detector, 1, true, false, false), Dead);
        assert_eq!(run(detector, 1, false, false, false), Up);
        assert_eq!(run(detector, 1, true, false, false), Unknown, "an old answer proves nothing");
    }

    #[test]
    fn fast_probes_find_a_dead_machine_before_the_mesh_does() {
        let detector = &mut Detector::default();
        assert_eq!(run(detector, 1, false, true, true), Up);
        assert_eq!(run(detector, 4, false, false, true), Up);
        assert_eq!(run(detector, 1, false, false, true), KernelSilent);
        assert_eq!(run(detector, 100, true, false, true), Dead);
        assert_eq!(run(detector, 1, false, false, true), KernelSilent);
        assert_eq!(run(detector, 1, false, true, true), Up);
    }

    #[test]
    fn a_firewall_that_drops_the_probes_stops_no_node_for_long() {
        let detector = &mut Detector::default();
        assert_eq!(run(detector, 100, false, false, true), Up);
        assert_eq!(run(detector, FAST_UNREACHABLE_THRESHOLD - 1, true, false, true), Unknown);
        assert_eq!(run(detector, 100, true, false, true), Unreachable);
        assert_eq!(run(detector, 1, false, true, true), Up);
        assert_eq!(run(detector, FIREWALL_THRESHOLD, false, false, true), KernelSilent);
        assert_eq!(run(detector, 1, false, false, true), Up);
        assert!(detector.answering_nodes().is_empty());
    }

    #[test]
    fn a_verdict_ends_when_the_node_can_no_longer_be_probed() {
        let detector = &mut Detector::default();
        assert_eq!(run(detector, 1, true, true, false), AgentDown);
        detector.record_no_path(NODE);
        assert_eq!(detector.states()[&NODE], Unknown);
    }

    #[test]
    fn a_node_that_died_while_the_agent_was_down_is_found() {
        let detector = &mut Detector::default();
        detector.assume_answered(NODE);
        assert_eq!(run(detector, 5, true, false, true), Dead);
    }

    #[test]
    fn rounds_are_limited_and_all_nodes_get_their_turn() {
        for (are_down, limit) in
            [(true, SUSPECT_PROBES_PER_ROUND), (false, HEALTHY_PROBES_PER_ROUND)]
        {
            let members =
                BTreeMap::from_iter((0..192).map(|number| (NodeId([number; 16]), are_down)));
            let (mut detector, mut probed) = (Detector::default(), BTreeSet::new());
            for _ in 0..members.len() / limit {
                let due = detector.begin_round(&members, true);
                assert_eq!(due.len(), limit);
                probed.extend(due);
            }
            assert_eq!(probed.len(), members.len());
        }
    }
}
