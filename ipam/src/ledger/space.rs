//! Maps prefixes to their holders. Free space is implicit (everything that is not held), so
//! adjacent free space never needs merging.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use weft_proto::Family;
use weft_proto::id::NodeId;

use crate::net::{Span, block_bits, span_containing, usable_in_span};

/// Log2 of the number of blocks in a neighborhood, an aligned group of blocks. A new block is
/// placed near a node's existing blocks if the neighborhood of one of them still has room.
const NEIGHBORHOOD_BITS: u8 = 4;

/// The state of a prefix that is not free.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Holder {
    /// The owner may allocate from the prefix.
    Owned { owner: NodeId, epoch: u64 },
    /// The owner was evicted, and no other node may use the prefix yet.
    Quarantined { former: NodeId, until_ms: u64 },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Held {
    bits: u8,
    by: Holder,
}

/// The reason why a prefix is not entirely owned by the expected node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Conflict {
    /// Part of the prefix is free or owned by another node.
    Owner(Option<NodeId>),
    /// Part of the prefix is quarantined until this time.
    Quarantined(u64),
}

type Key = (Family, u128);

/// The held (owned or quarantined) prefixes of the cluster, with indexes by owner and by quarantine
/// expiry.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct AddressSpace {
    held: BTreeMap<Key, Held>,
    by_owner: BTreeSet<(NodeId, Key)>,
    by_expiry: BTreeSet<(u64, Key)>,
    /// The subnets of the named networks.
    subnets: BTreeSet<Span>,
}

impl AddressSpace {
    pub(super) fn len(&self) -> usize {
        self.held.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Span, Holder)> + '_ {
        self.held
            .iter()
            .map(|(&(family, start), held)| (Span { family, start, bits: held.bits }, held.by))
    }

    pub(super) fn owned_by(&self, node: NodeId) -> impl Iterator<Item = (Span, u64)> + '_ {
        let all = (node, (Family::V4, 0))..=(node, (Family::V6, u128::MAX));
        self.by_owner.range(all).filter_map(|(_, key)| match self.held.get(key) {
            Some(Held { bits, by: Holder::Owned { epoch, .. } }) => {
                Some((Span { family: key.0, start: key.1, bits: *bits }, *epoch))
            }
            _ => None,
        })
    }

    /// Returns the quarantined prefixes with their former owner and expiry, sorted by prefix. There
    /// are usually none, so this uses the index instead of scanning all prefixes.
    pub(super) fn quarantined(&self) -> impl Iterator<Item = (Span, NodeId, u64)> + '_ {
        let mut keys: Vec<Key> = self.by_expiry.iter().map(|(_, key)| *key).collect();
        keys.sort_unstable();
        keys.into_iter().filter_map(|key| match self.held.get(&key) {
            Some(Held { bits, by: Holder::Quarantined { former, until_ms } }) => {
                Some((Span { family: key.0, start: key.1, bits: *bits }, *former, *until_ms))
            }
            _ => None,
        })
    }

    /// Returns the owned or quarantined prefix that contains an address.
    pub(super) fn lookup(&self, family: Family, number: u128) -> Option<(Span, Holder)> {
        let (&(below, start), held) = self.held.range(..=(family, number)).next_back()?;
        let span = Span { family: below, start, bits: held.bits };
        span.has_address(family, number).then_some((span, held.by))
    }

    /// Returns the owned or quarantined prefixes that overlap `span`.
    pub(super) fn overlapping(&self, span: Span) -> impl Iterator<Item = (Span, Holder)> + '_ {
        let first = self.lookup(span.family, span.start).map_or(span.start, |(held, _)| held.start);
        let held = self.held.range((span.family, first)..=(span.family, span.last()));
        held.map(|(&(family, start), held)| (Span { family, start, bits: held.bits }, held.by))
    }

    pub(super) fn subnets(&self) -> impl Iterator<Item = Span> + '_ {
        self.subnets.iter().copied()
    }

    /// Returns the subnet of a named network that contains all of `span`.
    pub(super) fn subnet_around(&self, span: Span) -> Option<Span> {
        span_containing(&self.subnets, (span.family, span.start))
            .filter(|subnet| subnet.contains(span))
    }

    /// Returns true if `span` is outside all named networks.
    pub(super) fn is_default(&self, span: Span) -> bool {
        !self.subnets().any(|subnet| subnet.overlaps(span))
    }

    pub(super) fn add_subnet(&mut self, subnet: Span) {
        self.subnets.insert(subnet);
    }

    pub(super) fn remove_subnet(&mut self, subnet: Span) {
        self.subnets.remove(&subnet);
    }

    pub(super) fn is_free(&self, span: Span) -> bool {
        self.gaps(span).next() == Some((span.start, span.last()))
    }

    /// Marks an aligned prefix as owned or quarantined. The caller must have checked that it is
    /// free.
    pub(super) fn insert(&mut self, span: Span, by: Holder) {
        let key = (span.family, span.start);
        match by {
            Holder::Owned { owner, .. } => drop(self.by_owner.insert((owner, key))),
            Holder::Quarantined { until_ms, .. } => drop(self.by_expiry.insert((until_ms, key))),
        }
        self.held.insert(key, Held { bits: span.bits, by });
    }

    fn remove(&mut self, key: Key) {
        match self.held.remove(&key).map(|held| held.by) {
            Some(Holder::Owned { owner, .. }) => drop(self.by_owner.remove(&(owner, key))),
            Some(Holder::Quarantined { until_ms, .. }) => {
                self.by_expiry.remove(&(until_ms, key));
            }
            None => {}
        }
    }

    /// Frees a prefix. The remainder of an enclosing block is split into aligned parts that keep
    /// their holder and epoch.
    pub(super) fn carve_out(&mut self, part: Span) {
        let touched: Vec<_> = self.overlapping(part).collect();
        for (whole, holder) in touched {
            self.remove((whole.family, whole.start));
            if whole.bits > part.bits {
                for rest in whole.without(part) {
                    self.insert(rest, holder);
                }
            }
        }
    }

    /// Returns the maximum number of entries that [`Self::carve_out`] adds.
    pub(super) fn split_count(&self, part: Span) -> usize {
        self.lookup(part.family, part.start)
            .map_or(0, |(span, _)| usize::from(span.bits.saturating_sub(part.bits)))
    }

    /// Checks that `node` owns all of a prefix, in one block or several.
    pub(super) fn check_owned(&self, node: NodeId, part: Span) -> Result<(), Conflict> {
        let mut next = part.start;
        loop {
            let block = match self.lookup(part.family, next) {
                Some((block, Holder::Owned { owner, .. })) if owner == node => block,
                Some((_, Holder::Owned { owner, .. })) => {
                    return Err(Conflict::Owner(Some(owner)));
                }
                Some((_, Holder::Quarantined { until_ms, .. })) => {
                    return Err(Conflict::Quarantined(until_ms));
                }
                None => return Err(Conflict::Owner(None)),
            };
            if block.last() >= part.last() {
                return Ok(());
            }
            next = block.last().saturating_add(1);
        }
    }

    /// Quarantines all blocks of a node, or frees them if the quarantine would already be over.
    pub(super) fn evict(&mut self, node: NodeId, clock_ms: u64, until_ms: u64) {
        let blocks: Vec<_> = self.owned_by(node).map(|(span, _)| span).collect();
        for span in blocks {
            self.remove((span.family, span.start));
            if until_ms > clock_ms {
                self.insert(span, Holder::Quarantined { former: node, until_ms });
            }
        }
    }

    /// Frees the prefixes whose quarantine has expired.
    pub(super) fn expire(&mut self, clock_ms: u64) {
        while let Some(&(until_ms, key)) = self.by_expiry.first() {
            if until_ms > clock_ms {
                return;
            }
            self.remove(key);
        }
    }

    /// Returns the free intervals inside a prefix, each as first and last address.
    fn gaps(&self, within: Span) -> impl Iterator<Item = (u128, u128)> + '_ {
        let family = within.family;
        // The first address not yet examined, or `None` at the end.
        let mut next = match self.lookup(family, within.start) {
            Some((span, _)) => span.last().checked_add(1),
            None => Some(within.start),
        };
        let mut held = self.held.range((family, within.start)..=(family, within.last()));
        std::iter::from_fn(move || {
            loop {
                let first = next.filter(|&first| first <= within.last())?;
                let Some((&(_, start), entry)) = held.next() else {
                    next = None;
                    return Some((first, within.last()));
                };
                next = Span { family, start, bits: entry.bits }.last().checked_add(1);
                if start > first {
                    return Some((first, start - 1));
                }
            }
        })
    }

    /// Like [`Self::gaps`], without the named networks, unless `within` is inside one.
    fn allocatable_gaps(&self, within: Span) -> impl Iterator<Item = (u128, u128)> + '_ {
        self.gaps(within).flat_map(move |gap| self.without_subnets(within, gap))
    }

    /// Splits an interval of `within` around the named networks that do not contain `within`.
    fn without_subnets(
        &self,
        within: Span,
        (first, last): (u128, u128),
    ) -> impl Iterator<Item = (u128, u128)> + '_ {
        let mut next = Some(first);
        let mut subnets = self
            .subnets()
            .filter(move |subnet| subnet.family == within.family && !subnet.contains(within))
            .filter(move |subnet| subnet.start <= last && subnet.last() >= first);
        std::iter::from_fn(move || {
            loop {
                let start = next.filter(|start| *start <= last)?;
                let Some(subnet) = subnets.next() else {
                    next = None;
                    return Some((start, last));
                };
                next = subnet.last().checked_add(1);
                if subnet.start > start {
                    return Some((start, subnet.start - 1));
                }
            }
        })
    }

    /// Returns the last free prefix with `bits` host bits that is outside all named networks.
    pub(super) fn last_free(&self, ranges: &[IpNet], family: Family, bits: u8) -> Option<Span> {
        let ranges = ranges.iter().map(Span::of).filter(|range| range.family == family);
        let gaps = ranges.flat_map(|range| self.allocatable_gaps(range));
        let free = gaps.filter_map(|(first, last)| Span::last_in(family, first, last, bits));
        free.filter(|span| self.is_default(*span)).last()
    }

    /// Returns the first address of `within` in `first..=last` that is usable and free at `now_ms`.
    /// Expired quarantines count as free, because the next command frees them.
    pub(super) fn free_address(
        &self,
        ranges: &[IpNet],
        within: Span,
        (first, last): (u128, u128),
        now_ms: u64,
    ) -> Option<u128> {
        let expired = self
            .quarantined()
            .filter(|(span, _, until_ms)| *until_ms <= now_ms && span.family == within.family)
            .flat_map(|(span, ..)| self.without_subnets(within, (span.start, span.last())));
        let mut free = self.allocatable_gaps(within).chain(expired);
        free.find_map(|(start, end)| {
            first_usable(ranges, within.family, (start.max(first), end.min(last)), 0)
        })
        .map(|span| span.start)
    }

    /// Selects the best free block for a node: next to its existing blocks if possible, or else at
    /// the start of the largest free prefix, which leaves room to grow. If no whole block is free,
    /// selects the largest smaller prefix. Never selects a prefix without a usable address.
    pub(super) fn pick(&self, ranges: &[IpNet], node: NodeId, family: Family) -> Option<Span> {
        self.pick_near(ranges, node, family).or_else(|| self.pick_apart(ranges, family))
    }

    fn pick_near(&self, ranges: &[IpNet], node: NodeId, family: Family) -> Option<Span> {
        let own: Vec<_> = self
            .owned_by(node)
            .map(|(span, _)| span)
            .filter(|span| span.family == family && self.subnet_around(*span).is_none())
            .filter_map(|span| Some((span, range_of(ranges, family, span.start)?)))
            .collect();
        for level in 1..=NEIGHBORHOOD_BITS {
            for &(span, range) in &own {
                let bits = block_bits(range);
                let around = Span::containing(family, span.start, (bits + level).min(range.bits));
                let found = self
                    .allocatable_gaps(around)
                    .find_map(|gap| first_usable(ranges, family, gap, bits));
                if found.is_some() {
                    return found;
                }
            }
        }
        None
    }

    fn pick_apart(&self, ranges: &[IpNet], family: Family) -> Option<Span> {
        // (is a whole block, size of the free prefix it comes from, block)
        let mut best: Option<(bool, u8, Span)> = None;
        let ranges_of_family = ranges.iter().map(Span::of).filter(|range| range.family == family);
        for range in ranges_of_family.filter(|range| self.subnet_around(*range).is_none()) {
            let block = block_bits(range);
            for (first, last) in self.allocatable_gaps(range) {
                // Only a larger free prefix can replace a whole block, and few gaps have one.
                if let Some((true, bits, _)) = best
                    && Span::first_in(family, first, last, bits + 1).is_none()
                {
                    continue;
                }
                let Some(largest) = Span::largest_in(family, first, last) else { continue };
                let whole = largest.bits >= block;
                if best.is_some_and(|(w, bits, _)| (w, bits) >= (whole, largest.bits)) {
                    continue;
                }
                let from =
                    if largest.bits == 0 { (first, last) } else { (largest.start, largest.last()) };
                if let Some(span) = first_usable(ranges, family, from, block.min(largest.bits)) {
                    best = Some((whole, largest.bits, span));
                }
            }
        }
        best.map(|(_, _, span)| span)
    }

    /// Returns the block with `max_bits` host bits that contains an address, or the largest free
    /// part of it that contains the address and does not cross the boundary of a named network. The
    /// address itself must be free.
    pub(super) fn free_block_containing(
        &self,
        max_bits: u8,
        family: Family,
        number: u128,
    ) -> Option<Span> {
        let is_uniform =
            |span: &Span| self.subnet_around(*span).is_some() || self.is_default(*span);
        (0..=max_bits)
            .rev()
            .map(|bits| Span::containing(family, number, bits))
            .find(|span| self.is_free(*span) && is_uniform(span))
    }
}

/// Returns the range that contains an address.
pub(super) fn range_of(ranges: &[IpNet], family: Family, number: u128) -> Option<Span> {
    ranges.iter().map(Span::of).find(|range| range.has_address(family, number))
}

/// Returns the first aligned prefix in a gap that has a usable address. Only a single-address
/// prefix can have none, and at most two reserved addresses are consecutive (where two ranges
/// touch), so three attempts are enough.
fn first_usable(ranges: &[IpNet], family: Family, gap: (u128, u128), bits: u8) -> Option<Span> {
    let (mut first, last) = gap;
    for _ in 0..3 {
        let span = Span::first_in(family, first, last, bits)?;
        if usable_in_span(ranges, span) > 0 {
            return Some(span);
        }
        first = span.last().checked_add(1)?;
    }
    None
}
