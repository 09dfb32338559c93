//! Builds B-trees from iterators without the code bloat of `collect`.

/// A smaller alternative to `collect` for `BTreeMap` and `BTreeSet`. `collect` sorts first, and the
/// compiler instantiates that sort for each iterator type: about 7 KB per call site, or about 7% of
/// the agent binary in total.
pub trait CollectTree: Iterator + Sized {
    /// Returns the same result as `collect`, but inserts the items one by one. For many thousands
    /// of already sorted items, `collect` is faster and builds a more compact tree.
    fn collect_tree<Tree: Default + Extend<Self::Item> + FromIterator<Self::Item>>(self) -> Tree {
        let mut tree = Tree::default();
        tree.extend(self);
        tree
    }
}

impl<I: Iterator> CollectTree for I {}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn last_value_of_a_key_wins_as_with_collect() {
        let pairs = [(2, 'a'), (1, 'b'), (2, 'c')];
        assert_eq!(pairs.into_iter().collect_tree::<BTreeMap<_, _>>(), BTreeMap::from(pairs));
    }
}
