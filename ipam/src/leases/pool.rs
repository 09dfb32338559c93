//! The free addresses in a node's blocks. Never-used addresses are stored as intervals, and
//! previously used ones in the order they were freed. Memory grows with usage, not with block size.

use std::collections::BTreeMap;

use weft_proto::Family;

use crate::net::Span;

/// An address as family and numeric value.
pub(super) type Key = (Family, u128);
/// The time at which an address was freed, and a serial number that breaks ties.
pub(super) type Stamp = (u64, u64);

/// A set of disjoint intervals, stored as a map from first to last address.
#[derive(Debug, Clone, Default)]
struct Intervals {
    by_first: BTreeMap<Key, u128>,
    /// Number of addresses in the set, for IPv4 and IPv6.
    count: [u128; 2],
}

impl Intervals {
    fn insert(&mut self, family: Family, first: u128, last: u128) {
        if first <= last {
            self.by_first.insert((family, first), last);
            let size = (last - first).saturating_add(1);
            self.count[family as usize] = self.count[family as usize].saturating_add(size);
        }
    }

    /// Removes `first..=last` and returns the parts of it that were in the set.
    fn remove_range(&mut self, family: Family, first: u128, last: u128) -> Vec<(u128, u128)> {
        let start = match self.by_first.range(..=(family, first)).next_back() {
            Some((&(below, start), &end)) if below == family && end >= first => start,
            _ => first,
        };
        let hit: Vec<_> = self
            .by_first
            .range((family, start)..=(family, last))
            .map(|(key, end)| (key.1, *end))
            .collect();
        let mut taken = Vec::with_capacity(hit.len());
        for (from, to) in hit {
            self.by_first.remove(&(family, from));
            let size = (to - from).saturating_add(1);
            self.count[family as usize] = self.count[family as usize].saturating_sub(size);
            if from < first {
                self.insert(family, from, first - 1);
            }
            if to > last {
                self.insert(family, last + 1, to);
            }
            taken.push((from.max(first), to.min(last)));
        }
        taken
    }

    /// Returns the lowest address of the set in `first..=last`.
    fn first_within(&self, family: Family, first: u128, last: u128) -> Option<u128> {
        if let Some((key, &end)) = self.by_first.range(..=(family, first)).next_back()
            && key.0 == family
            && end >= first
        {
            return Some(first);
        }
        self.by_first.range((family, first)..=(family, last)).next().map(|(key, _)| key.1)
    }
}

/// The pool of free addresses.
#[derive(Debug, Clone, Default)]
pub(super) struct Pool {
    fresh: Intervals,
    freed: BTreeMap<(Family, Stamp), u128>,
    stamps: BTreeMap<Key, Stamp>,
    /// Number of addresses in `stamps`, for IPv4 and IPv6.
    count: [u128; 2],
}

impl Pool {
    /// Adds never-used addresses.
    pub(super) fn add_fresh(&mut self, family: Family, first: u128, last: u128) {
        self.fresh.insert(family, first, last);
    }

    /// Clamps to `now_ms` the release times of freed addresses that came from a clock that was
    /// ahead. Their order is preserved.
    pub(super) fn clamp_stamps(&mut self, now_ms: u64) {
        self.stamps.values_mut().for_each(|stamp| stamp.0 = stamp.0.min(now_ms));
        let freed =
            self.stamps.iter().map(|((family, number), stamp)| ((*family, *stamp), *number));
        self.freed = freed.collect();
    }

    /// Adds a previously used address, which must not be in the pool yet.
    pub(super) fn add_freed(&mut self, (family, number): Key, stamp: Stamp) {
        self.freed.insert((family, stamp), number);
        self.stamps.insert((family, number), stamp);
        self.count[family as usize] += 1;
    }

    fn take_freed(&mut self, (family, number): Key) -> bool {
        let Some(stamp) = self.stamps.remove(&(family, number)) else { return false };
        self.freed.remove(&(family, stamp));
        self.count[family as usize] -= 1;
        true
    }

    /// Removes one address. Returns false if it was not free.
    pub(super) fn take(&mut self, (family, number): Key) -> bool {
        self.take_freed((family, number))
            || !self.fresh.remove_range(family, number, number).is_empty()
    }

    /// Removes all addresses of a prefix from the pool of free addresses. Returns the previously
    /// used addresses that were in it.
    pub(super) fn take_span(&mut self, span: Span) -> Vec<(Key, Stamp)> {
        self.fresh.remove_range(span.family, span.start, span.last());
        let freed = self.freed_in(span);
        for (key, _) in &freed {
            self.take_freed(*key);
        }
        freed
    }

    /// Returns the address to allocate next within `first..=last`: the lowest never-used one, or
    /// else the least recently freed one.
    pub(super) fn next_address(&self, family: Family, first: u128, last: u128) -> Option<u128> {
        self.fresh.first_within(family, first, last).or_else(|| {
            self.freed
                .range((family, (0, 0))..=(family, (u64::MAX, u64::MAX)))
                .map(|(_, number)| *number)
                .find(|number| (first..=last).contains(number))
        })
    }

    /// Returns the lowest address in `first..=last`, whether or not it was used before.
    pub(super) fn lowest_address(&self, family: Family, first: u128, last: u128) -> Option<u128> {
        let freed = self.stamps.range((family, first)..=(family, last)).next();
        let fresh = self.fresh.first_within(family, first, last);
        fresh.into_iter().chain(freed.map(|(key, _)| key.1)).min()
    }

    /// Returns `preferred` if it is free and `has_cooled`, or else the last such address to be allocated
    /// among the never-used or the freed ones.
    pub(super) fn spare_address(
        &self,
        family: Family,
        preferred: Option<u128>,
        has_cooled: impl Fn(&Stamp) -> bool,
    ) -> Option<u128> {
        let is_spare = |number: &u128| {
            self.fresh.first_within(family, *number, *number).is_some()
                || self.stamps.get(&(family, *number)).is_some_and(&has_cooled)
        };
        let mut fresh = self.fresh.by_first.range((family, 0)..=(family, u128::MAX));
        let mut freed = self.freed.range((family, (0, 0))..=(family, (u64::MAX, u64::MAX)));
        preferred
            .filter(is_spare)
            .or_else(|| fresh.next_back().map(|(_, last)| *last))
            .or_else(|| freed.rfind(|((_, stamp), _)| has_cooled(stamp)).map(|(_, number)| *number))
    }

    /// Returns all previously used addresses, for rebuilding the pool.
    pub(super) fn all_freed(&self) -> impl Iterator<Item = (Key, Stamp)> + '_ {
        self.stamps.iter().map(|(key, stamp)| (*key, *stamp))
    }

    /// Returns the addresses in a prefix that were freed and not reused since.
    pub(super) fn freed_in(&self, span: Span) -> Vec<(Key, Stamp)> {
        self.stamps
            .range((span.family, span.start)..=(span.family, span.last()))
            .map(|(key, stamp)| (*key, *stamp))
            .collect()
    }

    /// Returns true if an address in the prefix was freed at or after `since_ms`.
    pub(super) fn any_freed_in(&self, span: Span, since_ms: u64) -> bool {
        self.stamps
            .range((span.family, span.start)..=(span.family, span.last()))
            .any(|(_, stamp)| stamp.0 >= since_ms)
    }

    pub(super) fn free_count(&self, family: Family) -> u128 {
        self.fresh.count[family as usize].saturating_add(self.count[family as usize])
    }

    /// Returns the number of addresses that were never used or have finished their cooldown at
    /// `now_ms`.
    pub(super) fn cooled_count(&self, family: Family, cooldown_ms: u64, now_ms: u64) -> u128 {
        let cooled = self
            .freed
            .range((family, (0, 0))..=(family, (u64::MAX, u64::MAX)))
            .take_while(|((_, stamp), _)| now_ms.saturating_sub(stamp.0) >= cooldown_ms)
            .count() as u128;
        self.fresh.count[family as usize].saturating_add(cooled)
    }
}
