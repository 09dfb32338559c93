//! Building B-trees from iterators without the code that `collect` brings.

/// `collect` into a `BTreeMap` or `BTreeSet` sorts first, and the compiler makes a copy of that sort
/// for each type of iterator: some 7 KB at each call, and a fifteenth of the agent in all.
pub trait CollectTree: Iterator + Sized {
    /// The same result as `collect`, by inserting one item after the other. For many thousands of
    /// items that are sorted already, `collect` is faster and leaves a smaller tree.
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
    fn the_last_value_of_a_key_counts_as_with_collect() {
        let pairs = [(2, 'a'), (1, 'b'), (2, 'c')];
        assert_eq!(pairs.into_iter().collect_tree::<BTreeMap<_, _>>(), BTreeMap::from(pairs));
    }
}
