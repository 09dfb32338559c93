//! Since when something lasts: pure.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::collections::CollectTree;

/// Keys for which a condition holds, with the time it began.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ActiveSince<K>(BTreeMap<K, Instant>);

impl<K> Default for ActiveSince<K> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Copy + Ord> ActiveSince<K> {
    /// It is true of all of these now, and of nobody else.
    pub fn note(&mut self, all: impl IntoIterator<Item = K>, now: Instant) {
        let before = std::mem::take(&mut self.0);
        let since = |key: K| (key, before.get(&key).copied().unwrap_or(now));
        self.0 = all.into_iter().map(since).collect_tree();
    }

    /// It is true of nobody.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// It has been true of this one for so long.
    pub fn lasts(&self, key: K, age: Duration, now: Instant) -> bool {
        self.0.get(&key).is_some_and(|since| now.saturating_duration_since(*since) >= age)
    }

    /// Those of whom it has been true for so long.
    pub fn lasting(&self, age: Duration, now: Instant) -> impl Iterator<Item = K> {
        self.0.keys().copied().filter(move |key| self.lasts(*key, age, now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_over_begins_anew() {
        const LONG: Duration = Duration::from_secs(15);
        let (mut since, start) = (ActiveSince::default(), Instant::now());
        since.note([1, 2], start);
        assert!(since.lasting(LONG, start).next().is_none() && !since.is_empty());
        since.note([2, 3], start + LONG);
        assert_eq!(since.lasting(LONG, start + LONG).collect::<Vec<_>>(), [2]);
        since.note([1, 2], start + LONG);
        assert!(since.lasts(2, LONG, start + LONG) && !since.lasts(1, LONG, start + LONG));
        assert!(!since.lasts(3, Duration::ZERO, start + LONG), "it is over");
    }
}
