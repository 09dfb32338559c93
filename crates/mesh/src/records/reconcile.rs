//! Anti-entropy: two nodes find out what differs in their records and views of the membership, and
//! exchange it. Pure.
//!
//! There are three steps, so that it costs little where nothing differs:
//!
//! 1. The asker sends one sum of everything ([`SyncSummary`]).
//! 2. If the other's sum is different, it answers with the sums of its leaves ([`SyncLeaves`]; see
//!    [`digest`]).
//! 3. The asker sends what it has in the leaves that differ ([`SyncPart`]), and gets what it lacks,
//!    and what the other lacks ([`SyncPartReply`]).
//!
//! Records that another node tells, asked or not, are taken in by [`Records::take`].

use std::collections::BTreeMap;
use std::sync::Arc;

use weft_proto::id::NodeId;
use weft_proto::wire::v1::{
    Failure, LedgerHead, MemberState, NodeRecord, SyncLeaves, SyncPart, SyncPartReply, SyncSummary,
};

use super::digest::{self, LEAVES};
use crate::records::table::{MAX_RECORDS, Offer, Records};
use weft_host::merge_join::merge_join;

/// What has become of records that another node has told.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Taken {
    /// Nodes whose records are to be passed on, and from whom each came (this node's own: from
    /// nobody).
    pub fresh: BTreeMap<NodeId, Option<NodeId>>,
    /// Connected nodes of which the other has newer records than they have sent themselves. They
    /// are to be asked.
    pub doubted: Vec<NodeId>,
    /// This life of the node, if the other knew a later one: see [`Offer::Overtaken`].
    pub overtaken: Option<u64>,
    /// How many make no sense, or are of removed nodes.
    pub(crate) refused: usize,
}

/// What answers a [`SyncPart`].
pub struct Answer {
    /// Newer here.
    pub records: Vec<Arc<NodeRecord>>,
    /// Newer there.
    pub wanted: Vec<NodeId>,
    /// Membership where it differs from the asker's.
    pub member_states: Vec<MemberState>,
}

/// True if both views of a node agree. The incarnation does not count: it only says how many
/// suspicions were refuted.
fn same(a: &MemberState, b: &MemberState) -> bool {
    (a.session, a.rejoins, a.down) == (b.session, b.rejoins, b.down)
}

impl Records {
    /// Step 1: asks whether the other knows the same.
    pub fn summary(&mut self, ledger: LedgerHead) -> SyncSummary {
        SyncSummary { root: digest::root(self.sums()), ledger }
    }

    /// Step 2: answers a summary. There are no leaves in the answer if the sums are equal.
    pub fn leaves(&mut self, asked: &SyncSummary, ledger: LedgerHead) -> SyncLeaves {
        let of = digest::leaves_for(self.len());
        let sums = self.sums();
        let same = digest::root(sums) == asked.root;
        let leaves = if same { Vec::new() } else { digest::fold(sums, of) };
        SyncLeaves { leaves, ledger }
    }

    /// Step 3: what is here in the leaves that differ. `None` if none does, or if `theirs` is
    /// malformed.
    pub fn part(&mut self, theirs: &SyncLeaves, ledger: LedgerHead) -> Option<SyncPart> {
        let of = theirs.leaves.len();
        if !digest::valid(of) {
            return None;
        }
        let mine = digest::fold(self.sums(), of);
        let differ = (0..of).filter(|i| mine[*i] != theirs.leaves[*i]);
        let leaves: Vec<u16> = differ.filter_map(|i| u16::try_from(i).ok()).collect();
        if leaves.is_empty() {
            return None;
        }
        let here = self.within(&leaves, of);
        Some(SyncPart {
            of: u16::try_from(of).ok()?,
            leaves,
            records: here.iter().map(|r| (r.node, r.incarnation, r.version)).collect(),
            member_states: here.iter().filter_map(|r| self.member_state(r.node).copied()).collect(),
            alive: self.alive,
            ledger,
        })
    }

    /// The records in some of so many leaves, in the order of their nodes.
    fn within(&self, leaves: &[u16], of: usize) -> Vec<&Arc<NodeRecord>> {
        let mut chosen = [false; LEAVES];
        for leaf in leaves {
            if let Some(leaf) = chosen.get_mut(usize::from(*leaf)) {
                *leaf = true;
            }
        }
        self.iter().filter(|r| chosen[digest::leaf(r.node, of)]).collect()
    }

    /// Answers step 3. Also returns what `theirs` says of the membership of nodes that are known
    /// here, or wanted.
    pub fn compare_part(
        &self,
        theirs: SyncPart,
        ledger: LedgerHead,
    ) -> Result<(SyncPartReply, Vec<MemberState>), Failure> {
        let answer = self.answer(&theirs).ok_or_else(|| Failure {
            code: Failure::BAD_REQUEST,
            message: format!("{} is no number of leaves", theirs.of),
        })?;
        let Answer { records, wanted, member_states } = answer;
        let told = self.of_known(theirs.member_states, &wanted);
        let records = records.into_iter().map(Arc::unwrap_or_clone).collect();
        Ok((SyncPartReply { records, wanted, member_states, alive: self.alive, ledger }, told))
    }

    /// The answer to step 3, with the records as they are kept here. `None` if `theirs` is
    /// malformed.
    pub fn answer(&self, theirs: &SyncPart) -> Option<Answer> {
        let of = usize::from(theirs.of);
        if !digest::valid(of) {
            return None;
        }
        let here = self.within(&theirs.leaves, of);
        let (records, wanted) = self.compare(here.iter().copied(), &theirs.records);
        let told = theirs.member_states.iter().take(2 * MAX_RECORDS);
        let mut told: Vec<_> = told.map(|s| (s.node, s)).collect();
        told.sort_by_key(|(node, _)| *node);
        let mine = here.iter().filter_map(|r| self.member_state(r.node)).map(|s| (s.node, s));
        let member_states = merge_join(mine, told)
            .filter_map(|(_, mine, other)| {
                mine.filter(|mine| other.is_none_or(|other| !same(mine, other)))
            })
            .copied()
            .collect();
        Some(Answer { records, wanted, member_states })
    }

    /// Takes in what another node tells. What it says of a third one that is known and connected
    /// counts only as a hint to ask that one.
    pub fn take(
        &mut self,
        from: NodeId,
        records: impl IntoIterator<Item = Arc<NodeRecord>>,
        is_connected: impl Fn(NodeId) -> bool,
    ) -> Taken {
        let mut taken = Taken::default();
        for record in records {
            let node = record.node;
            if node != from && is_connected(node) && self.is_hearsay(&record) {
                taken.doubted.push(node);
                continue;
            }
            let offer = match node == from {
                true => self.told_by_itself(record),
                false => self.offer(record),
            };
            match offer {
                Offer::Fresh => drop(taken.fresh.insert(node, Some(from))),
                Offer::Overtaken => {
                    taken.fresh.insert(node, None);
                    taken.overtaken = self.own().map(|own| own.incarnation);
                }
                Offer::Old => {}
                Offer::Refused(_) => taken.refused += 1,
            }
        }
        taken
    }

    /// What the other is to hear after step 3: the records that it wants. If it has told something
    /// newer of this node than this node says (`doubts`), it also hears the truth from the node
    /// itself.
    pub fn owed(&self, wanted: &[NodeId], doubts: bool) -> Vec<NodeRecord> {
        let own = self.own().filter(|_| doubts);
        let wanted = wanted.iter().take(MAX_RECORDS).filter_map(|node| self.get(*node));
        wanted.chain(own).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::records::table::stamp;

    fn record(node: u8, incarnation: u64, version: u64) -> NodeRecord {
        NodeRecord {
            version,
            ..NodeRecord::new(NodeId([node; 16]), format!("n{node}"), incarnation)
        }
    }

    fn member_state(node: u8, session: u64, down: bool) -> MemberState {
        MemberState { node: NodeId([node; 16]), session, rejoins: 0, incarnation: 0, down }
    }

    /// As the tasks do it; false if nothing differed.
    fn exchange(a: &mut Records, b: &mut Records) -> bool {
        let head = LedgerHead::default();
        let leaves = b.leaves(&a.summary(head), head);
        let Some(part) = a.part(&leaves, head) else { return false };
        let (reply, _) = b.compare_part(part, head).unwrap();
        let back = a.owed(&reply.wanted, false);
        for record in reply.records {
            a.offer(record);
        }
        for record in back {
            b.offer(record);
        }
        true
    }

    proptest! {
        /// Whatever order records come in, and however often, the newest of each stands.
        #[test]
        fn one_exchange_makes_two_stores_the_same(
            a in proptest::collection::vec((3..200u8, 1..4u64, 0..5u64), 0..200),
            b in proptest::collection::vec((3..200u8, 1..4u64, 0..5u64), 0..200),
        ) {
            let mut left = Records::new(record(1, 1, 0));
            let mut right = Records::new(record(2, 1, 0));
            let mut newest = BTreeMap::new();
            for (store, list) in [(&mut left, &a), (&mut right, &b)] {
                for (n, i, v) in list {
                    store.offer(record(*n, *i, *v));
                    let best = newest.entry(NodeId([*n; 16])).or_insert((0, 0));
                    *best = (*best).max((*i, *v));
                }
            }
            prop_assert!(exchange(&mut left, &mut right));
            prop_assert!(left.iter().eq(right.iter()));
            for (node, best) in newest {
                prop_assert_eq!(left.get(node).map(stamp), Some(best));
            }
            prop_assert!(!exchange(&mut left, &mut right), "nothing is left to say");
        }
    }

    #[test]
    fn only_what_differs_is_sent() {
        let mut left = Records::new(record(1, 1, 0));
        let mut right = Records::new(record(2, 1, 0));
        for n in 3..=250 {
            left.offer(record(n, 1, 1));
            right.offer(record(n, 1, 1));
        }
        left.offer(record(2, 1, 0));
        right.offer(record(1, 1, 0));
        let head = LedgerHead::default();
        assert!(right.leaves(&left.summary(head), head).leaves.is_empty());
        right.offer(record(99, 1, 2));
        right.stand((3..=250).map(|n| member_state(n, 1, n == 99)).collect());
        left.stand((3..=250).map(|n| member_state(n, 1, false)).collect());
        let leaves = right.leaves(&left.summary(head), head);
        let part = left.part(&leaves, head).unwrap();
        assert_eq!(part.leaves.len(), 1);
        assert!(part.records.len() < 20, "{}", part.records.len());
        assert_eq!(part.alive, 248);
        let (reply, _) = right.compare_part(part, head).unwrap();
        assert_eq!(reply.records.iter().map(stamp).collect::<Vec<_>>(), [(1, 2)]);
        assert_eq!(reply.member_states, [member_state(99, 1, true)]);
        assert!(reply.wanted.is_empty());
        assert_eq!(reply.alive, 247);
    }

    #[test]
    fn nonsense_is_not_answered() {
        let mut store = Records::new(record(1, 1, 0));
        let head = LedgerHead::default();
        for leaves in [vec![], vec![1; 3], vec![1; 512]] {
            assert!(store.part(&SyncLeaves { leaves, ledger: head }, head).is_none());
        }
        let part = SyncPart {
            of: 3,
            leaves: vec![9999],
            records: vec![],
            member_states: vec![],
            alive: 0,
            ledger: head,
        };
        let refused = store.compare_part(part.clone(), head).unwrap_err();
        assert_eq!(refused.code, Failure::BAD_REQUEST);
        let (reply, _) = store.compare_part(SyncPart { of: 1, ..part }, head).unwrap();
        assert!(reply.records.is_empty(), "leaves that do not exist hold nothing");
    }

    #[test]
    fn what_is_told_is_passed_on_doubted_or_refused() {
        let [me, two, three, four] = [1, 2, 3, 4].map(|n| NodeId([n; 16]));
        let mut store = Records::new(record(1, 10, 3));
        store.offer(record(3, 5, 1));
        let mut tell = |records: Vec<NodeRecord>| {
            store.take(two, records.into_iter().map(Arc::new), |node| node == three)
        };
        // The third is connected, the fourth is not.
        let taken = tell(vec![record(2, 7, 0), record(3, 5, 2), record(4, 1, 1)]);
        assert_eq!(taken.doubted, [three]);
        assert_eq!(taken.fresh, BTreeMap::from([(two, Some(two)), (four, Some(two))]));
        let known = tell(vec![record(2, 7, 0), record(3, 5, 1), record(1, 10, 2)]);
        assert_eq!(known, Taken::default());
        let bad = NodeRecord { mesh_port: 0, ..record(4, 9, 9) };
        let taken = tell(vec![record(1, 99, 0), bad]);
        assert_eq!((taken.overtaken, taken.refused), (Some(100), 1));
        assert_eq!(taken.fresh, BTreeMap::from([(me, None)]));
        // Who believed that hears of it, whether it wants to or not.
        let owed = store.owed(&[four, NodeId([9; 16])], true);
        assert_eq!(owed.iter().map(stamp).collect::<Vec<_>>(), [(1, 1), (100, 4)]);
    }
}
