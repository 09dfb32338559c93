//! Which members' Nodes are gone: pure.
//!
//! A member is evicted when it had a Node, the complete list of Nodes has been
//! without it for [`GRACE`], some living member's Node is in that list (one that
//! lacks them all is of another cluster, or wrong), and the member is not alive in
//! the mesh. One that is alive stays, and is named; so is this node itself. Members
//! that never had a Node are others' business.
//!
//! Before that, members whose Nodes have been gone for [`LEAVING`] are *leaving*: Kubernetes
//! ends their agents in a minute, all at once, so their votes must be elsewhere by then. The
//! leader's record names them to voters that have never seen their Nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weft_host::collections::CollectTree;
use weft_proto::id::NodeId;

/// How long a Node must be gone.
pub const GRACE: Duration = Duration::from_secs(20);
/// How long a Node must be gone for its member to be leaving.
pub const LEAVING: Duration = Duration::from_secs(5);
/// Nodes that are remembered although they are no members any more.
const FORMER: usize = 1000;

/// The Nodes, as the watch knows them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Nodes {
    /// The list was read to its end and is being followed.
    pub complete: bool,
    /// Names.
    pub names: BTreeSet<String>,
    /// Names that went since the last look.
    pub went: BTreeSet<String>,
    /// Nodes of the control plane: they stay when others come and go.
    pub lasting: BTreeSet<String>,
    /// Names of which something has changed since somebody looked closely.
    pub changed: BTreeSet<String>,
}

impl Nodes {
    /// What a look finds. Who went is told once, also if no look has found them there.
    pub fn snapshot(&mut self) -> Self {
        let went = std::mem::take(&mut self.went);
        let Self { complete, names, lasting, .. } = self;
        let (names, lasting) = (names.clone(), lasting.clone());
        Self { complete: *complete, names, went, lasting, changed: BTreeSet::new() }
    }
}

/// A member of the ledger.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Name.
    pub name: String,
    /// Alive in the mesh.
    pub alive: bool,
}

/// What to do.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Verdict {
    /// Gone: to be evicted, after one more question for its Node.
    pub evict: Vec<NodeId>,
    /// Alive without a Node, by name.
    pub alive: Vec<String>,
}

/// Memory between two looks.
#[derive(Debug, Default)]
pub struct Departed {
    /// Members that had a Node, and former ones: a machine that was removed while it slept joins
    /// again when it wakes up, before its kubelet finds no Node and ends the agent for good.
    had_node: BTreeSet<NodeId>,
    /// Those that have none now, and since when.
    absent: BTreeMap<NodeId, Instant>,
    /// Since when absence means something.
    sound: Option<Instant>,
}

impl Departed {
    /// With what an earlier life saw.
    pub fn new(had_node: BTreeSet<NodeId>) -> Self {
        Self { had_node, ..Self::default() }
    }

    /// Takes over whom another voter has found to be leaving. The record names some for a
    /// while after they were evicted: those are no news.
    pub fn learn(
        &mut self,
        leaving: &BTreeSet<NodeId>,
        is_member: impl Fn(NodeId) -> bool,
        now: Instant,
    ) {
        for node in leaving {
            if is_member(*node) && self.had_node.insert(*node) {
                self.absent.insert(*node, now.checked_sub(LEAVING).unwrap_or(now));
            }
        }
        // A node without a vote never looks at Nodes, and hears of every one that goes.
        self.forget(is_member);
    }

    /// Nodes come and go for years: not all of them are remembered.
    fn forget(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.absent.retain(|node, _| is_member(*node));
        if self.had_node.iter().filter(|node| !is_member(**node)).count() > FORMER {
            self.had_node.retain(|node| is_member(*node));
        }
    }

    /// Members that are leaving; `None` where the Nodes have not been known for long enough.
    pub fn leaving(&self, now: Instant) -> Option<BTreeSet<NodeId>> {
        let long = |since: Instant| now.saturating_duration_since(since) >= LEAVING;
        let absent = self.absent.iter().filter(|(_, since)| long(**since));
        self.sound.is_some_and(long).then(|| absent.map(|(node, _)| *node).collect_tree())
    }

    /// Members, and former ones, that had a Node.
    pub fn had_node(&self) -> &BTreeSet<NodeId> {
        &self.had_node
    }

    /// Absence means nothing for now; it must last from when it means something.
    pub fn pause(&mut self) {
        self.absent.clear();
        self.sound = None;
    }

    /// Looks at Nodes and members.
    pub fn evaluate(
        &mut self,
        nodes: &Nodes,
        own: &str,
        members: &BTreeMap<NodeId, Member>,
        now: Instant,
    ) -> Verdict {
        let alive = |member: &Member| member.alive || member.name == own;
        let known = |member: &Member| alive(member) && nodes.names.contains(&member.name);
        if !nodes.complete || !members.values().any(known) {
            self.pause();
            return Verdict::default();
        }
        self.sound.get_or_insert(now);
        self.forget(|node| members.contains_key(&node));
        let mut verdict = Verdict::default();
        for (node, member) in members {
            let is_there = nodes.names.contains(&member.name);
            if is_there || nodes.went.contains(&member.name) {
                self.had_node.insert(*node);
                self.absent.remove(node);
            }
            if is_there || !self.had_node.contains(node) {
                continue;
            }
            let since = *self.absent.entry(*node).or_insert(now);
            if now.saturating_duration_since(since) < GRACE {
                continue;
            }
            if alive(member) {
                verdict.alive.push(member.name.clone());
            } else {
                verdict.evict.push(*node);
            }
        }
        verdict
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn nodes(names: &[&str]) -> Nodes {
        let names = names.iter().map(|n| (*n).to_owned()).collect();
        Nodes { complete: true, names, ..Nodes::default() }
    }

    fn members(list: &[(u8, &str, bool)]) -> BTreeMap<NodeId, Member> {
        list.iter()
            .map(|(id, name, alive)| {
                (NodeId([*id; 16]), Member { name: (*name).to_owned(), alive: *alive })
            })
            .collect()
    }

    #[test]
    fn only_after_grace_and_only_the_dead() {
        let start = Instant::now();
        let mut departed = Departed::default();
        let all = members(&[(1, "n1", true), (2, "n2", false), (3, "n3", true), (4, "s", false)]);
        let look = |d: &mut Departed, names: &[&str], at: Duration| {
            d.evaluate(&nodes(names), "n1", &all, start + at)
        };
        assert_eq!(look(&mut departed, &["n1", "n2", "n3"], Duration::ZERO), Verdict::default());
        assert_eq!(look(&mut departed, &["n1"], Duration::from_secs(1)), Verdict::default());
        let late = GRACE + Duration::from_secs(1);
        let verdict = look(&mut departed, &["n1"], late);
        assert_eq!(verdict, Verdict { evict: vec![NodeId([2; 16])], alive: vec!["n3".into()] });
        // Came back: the time starts anew.
        look(&mut departed, &["n1", "n2", "n3"], late);
        assert_eq!(look(&mut departed, &["n1"], late * 2), Verdict::default());
        assert_eq!(departed.had_node().len(), 3);
    }

    #[test]
    fn what_an_earlier_life_saw_counts() {
        let start = Instant::now();
        let all = members(&[(1, "n1", true), (2, "n2", false)]);
        let mut departed = Departed::new(BTreeSet::from([NodeId([2; 16])]));
        assert_eq!(departed.evaluate(&nodes(&["n1"]), "n1", &all, start), Verdict::default());
        assert_eq!(departed.evaluate(&nodes(&["n1"]), "n1", &all, start + GRACE).evict.len(), 1);
    }

    #[test]
    fn who_was_removed_and_is_back_without_its_node_goes_again() {
        let start = Instant::now();
        let all = members(&[(1, "n1", true), (2, "n2", false)]);
        let left = members(&[(1, "n1", true)]);
        let mut departed = Departed::default();
        departed.evaluate(&nodes(&["n1", "n2"]), "n1", &all, start);
        departed.evaluate(&nodes(&["n1"]), "n1", &left, start + GRACE);
        let back = start + GRACE * 2;
        assert_eq!(departed.evaluate(&nodes(&["n1"]), "n1", &all, back), Verdict::default());
        let verdict = departed.evaluate(&nodes(&["n1"]), "n1", &all, back + GRACE);
        assert_eq!(verdict.evict, [NodeId([2; 16])]);
        // Nodes come and go for months.
        let id = |n: usize| {
            let mut id = [7; 16];
            id[..8].copy_from_slice(&n.to_be_bytes());
            NodeId(id)
        };
        let mut departed = Departed::new((0..FORMER * 2).map(id).collect());
        departed.evaluate(&nodes(&["n1"]), "n1", &left, start);
        assert_eq!(departed.had_node().len(), 1);
        // Of a node that has no vote in all that time, and only reads of those that go.
        for n in 0..FORMER * 10 {
            departed.learn(&BTreeSet::from([id(n)]), |node| node == id(n), start);
            assert!(departed.had_node().len() <= FORMER + 2 && departed.absent.len() == 1);
        }
    }

    #[test]
    fn who_has_no_node_is_leaving_soon_and_alive() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let all = members(&[(1, "n1", true), (2, "n2", true), (3, "s", true)]);
        let leaving = |ids: &[u8]| Some(ids.iter().map(|id| NodeId([*id; 16])).collect());
        let mut departed = Departed::default();
        departed.evaluate(&nodes(&["n1", "n2"]), "n2", &all, start);
        assert_eq!(departed.leaving(at(4)), None, "nothing is known yet");
        departed.evaluate(&nodes(&["n2"]), "n2", &all, at(10));
        assert_eq!(departed.leaving(at(14)), leaving(&[]));
        assert_eq!(departed.leaving(at(15)), leaving(&[1]));
        // A new voter has never seen that Node.
        let mut other = Departed::default();
        other.evaluate(&nodes(&["n2"]), "n2", &all, at(10));
        assert_eq!(other.leaving(at(16)), leaving(&[]));
        other.learn(&leaving(&[1]).unwrap(), |_| false, at(16));
        assert_eq!(other.leaving(at(16)), leaving(&[]), "it was evicted");
        other.learn(&leaving(&[1]).unwrap(), |_| true, at(16));
        assert_eq!(other.leaving(at(16)), leaving(&[1]));
        other.evaluate(&nodes(&["n2"]), "n2", &all, at(17));
        assert_eq!(other.leaving(at(17)), leaving(&[1]));
        // It came back.
        other.evaluate(&nodes(&["n1", "n2"]), "n2", &all, at(18));
        assert_eq!(other.leaving(at(18)), leaving(&[]));
        // A server that has lost all Nodes says nothing of anybody.
        departed.evaluate(&nodes(&[]), "n2", &all, at(20));
        assert_eq!(departed.leaving(at(40)), None);
    }

    #[derive(Debug, Clone)]
    struct Look {
        complete: bool,
        present: [bool; 4],
        alive: [bool; 4],
        pause: u64,
    }

    fn look() -> impl Strategy<Value = Look> {
        (prop::bool::weighted(0.9), any::<[bool; 4]>(), any::<[bool; 4]>(), 0u64..30)
            .prop_map(|(complete, present, alive, pause)| Look { complete, present, alive, pause })
    }

    proptest! {
        /// Against the naive reading of the rule, over the whole history.
        #[test]
        fn nobody_is_evicted_but_by_the_rule(looks in prop::collection::vec(look(), 1..40)) {
            let start = Instant::now();
            let mut now = start;
            let mut departed = Departed::default();
            let mut history: Vec<(Instant, Look)> = Vec::new();
            for look in looks {
                now += Duration::from_secs(look.pause);
                let seen = Nodes {
                    complete: look.complete,
                    names: (0..4).filter(|n| look.present[*n]).map(|n| format!("n{n}")).collect(),
                    ..Nodes::default()
                };
                let all = (0..4u8).map(|n| {
                    let alive = look.alive[usize::from(n)];
                    (NodeId([n; 16]), Member { name: format!("n{n}"), alive })
                }).collect();
                history.push((now, look.clone()));
                let verdict = departed.evaluate(&seen, "n0", &all, now);
                for n in 0..4usize {
                    let id = NodeId([u8::try_from(n).unwrap(); 16]);
                    let lives = |l: &Look, n: usize| n == 0 || l.alive[n];
                    let sound = |l: &Look| l.complete && (0..4).any(|n| lives(l, n) && l.present[n]);
                    let had = history.iter().any(|(_, l)| sound(l) && l.present[n]);
                    let gone = history.iter().rev()
                        .take_while(|(_, l)| sound(l) && !l.present[n])
                        .last().map(|(since, _)| now - *since);
                    let due = had && gone.is_some_and(|gone| gone >= GRACE);
                    let living = lives(&look, n);
                    prop_assert_eq!(verdict.evict.contains(&id), due && !living);
                    prop_assert_eq!(verdict.alive.contains(&format!("n{n}")), due && living);
                }
            }
        }
    }
}
