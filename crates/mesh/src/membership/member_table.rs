//! What membership says of all nodes, in the order of the nodes. Pure.

use std::cell::Cell;
use std::ops::Deref;
use std::sync::Arc;

use weft_proto::id::NodeId;
use weft_proto::wire::v1::MemberState;

/// One state for each node. A clone shares the list until one of the two changes.
#[derive(Debug, Clone, Default)]
pub struct MemberTable {
    all: Arc<Vec<MemberState>>,
    /// The place after the one found last: who asks for all in their order need not search.
    next: Cell<usize>,
}

impl MemberTable {
    /// Where the node is, or else where it would be.
    fn place(&self, node: NodeId) -> Result<usize, usize> {
        let next = self.next.get();
        let place = match self.all.get(next) {
            Some(member_state) if member_state.node == node => Ok(next),
            _ => self.all.binary_search_by_key(&node, |member_state| member_state.node),
        };
        self.next.set(match place {
            Ok(found) => found + 1,
            Err(missing) => missing,
        });
        place
    }

    /// That of one node.
    pub(crate) fn of(&self, node: NodeId) -> Option<&MemberState> {
        self.place(node).ok().and_then(|place| self.all.get(place))
    }

    /// Puts it in the place of what was said of its node before.
    pub(crate) fn set(&mut self, member_state: MemberState) {
        let place = self.place(member_state.node);
        let all = Arc::make_mut(&mut self.all);
        match place {
            Ok(place) => all[place] = member_state,
            Err(place) => all.insert(place, member_state),
        }
    }

    /// Nothing is said of this node any more.
    pub(crate) fn remove(&mut self, node: NodeId) {
        if let Ok(place) = self.place(node) {
            Arc::make_mut(&mut self.all).remove(place);
        }
    }
}

impl Deref for MemberTable {
    type Target = [MemberState];

    fn deref(&self) -> &[MemberState] {
        &self.all
    }
}

impl FromIterator<MemberState> for MemberTable {
    fn from_iter<I: IntoIterator<Item = MemberState>>(member_states: I) -> Self {
        let mut all: Vec<MemberState> = member_states.into_iter().collect();
        all.sort_by_key(|member_state| member_state.node);
        all.dedup_by_key(|member_state| member_state.node);
        Self { all: Arc::new(all), next: Cell::default() }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn member_state(node: u8, session: u64) -> MemberState {
        MemberState { node: NodeId([node; 16]), session, rejoins: 0, incarnation: 0, down: false }
    }

    proptest! {
        #[test]
        fn one_is_found_in_whatever_order_they_are_asked_for(
            first in prop::collection::vec((0..20u8, 0..9u64), 0..20),
            steps in prop::collection::vec((0..4u8, 0..20u8, 0..9u64), 0..60),
        ) {
            let first: BTreeMap<u8, u64> = first.into_iter().collect();
            let mut all: MemberTable =
                first.iter().rev().map(|(node, session)| member_state(*node, *session)).collect();
            let mut expected = first;
            for (what, node, session) in steps {
                let (shared, before) = (all.clone(), all.to_vec());
                match what {
                    0 => {
                        all.set(member_state(node, session));
                        expected.insert(node, session);
                    }
                    1 => {
                        all.remove(NodeId([node; 16]));
                        expected.remove(&node);
                    }
                    _ => {
                        let found = all.of(NodeId([node; 16])).map(|s| s.session);
                        prop_assert_eq!(found, expected.get(&node).copied());
                    }
                }
                prop_assert_eq!(&shared[..], &before[..], "whoever shares it sees no change");
                let listed: Vec<_> = all.iter().map(|s| (s.node.0[0], s.session)).collect();
                prop_assert_eq!(listed, expected.clone().into_iter().collect::<Vec<_>>());
            }
        }
    }
}
