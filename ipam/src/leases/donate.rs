//! Selects addresses that this node can give to another node or return to the ledger.

use std::net::IpAddr;

use ipnet::IpNet;
use weft_proto::Family;

use super::{InUse, LeaseTable};
use crate::net::{Span, block_bits, from_number, is_reserved, to_number, usable_in_span};

impl LeaseTable {
    /// Selects the part of this node's blocks to donate to a node that has run out of addresses.
    ///
    /// Without `requested`, this is the largest aligned prefix that has no lease and contains at
    /// most half of the free addresses, but at least one. Ties go to a never-used prefix, then to
    /// the highest, because allocation starts from the bottom. With `requested`, it is that address
    /// if it is free.
    pub fn pick_donation(&self, family: Family, requested: Option<IpAddr>) -> Option<IpNet> {
        if let Some(requested) = requested {
            let at = to_number(requested);
            let free = at.0 == family
                && self.block_of(at).is_some()
                && !self.holders.contains_key(&at)
                && self.withheld_span_of(at).is_none()
                && !is_reserved(&self.ranges, requested);
            return free.then(|| IpNet::from(requested));
        }
        let limit = (self.pool.free_count(family) / 2).max(1);
        let gaps: Vec<_> = self.default_blocks(family).flat_map(|block| self.gaps(block)).collect();
        // Start one size above the limit, because reserved addresses in a prefix do not count
        // toward it.
        let max_bits = limit.saturating_add(2).ilog2() as u8;
        (0..=max_bits)
            .rev()
            .find_map(|bits| self.best_part(family, &gaps, bits, limit))
            .map(Span::net)
    }

    fn best_part(
        &self,
        family: Family,
        gaps: &[(u128, u128)],
        bits: u8,
        limit: u128,
    ) -> Option<Span> {
        let candidates = gaps.iter().flat_map(|&(first, last)| {
            let ends = [
                (first, last),
                (first.saturating_add(1), last),
                (first, last - u128::from(last > 0)),
            ];
            ends.into_iter().flat_map(move |(first, last)| {
                [
                    Span::first_in(family, first, last, bits),
                    Span::last_in(family, first, last, bits),
                ]
            })
        });
        candidates
            .flatten()
            .filter(|span| (1..=limit).contains(&usable_in_span(&self.ranges, *span)))
            .max_by_key(|span| (!self.pool.any_freed_in(*span, 0), span.start))
    }

    /// Returns the intervals of a block that are neither leased nor withheld.
    pub(super) fn gaps(&self, block: Span) -> Vec<(u128, u128)> {
        let family = block.family;
        let leased = self
            .holders
            .range((family, block.start)..=(family, block.last()))
            .map(|(key, _)| (key.1, key.1));
        let withheld = self.withheld.keys().filter(|span| span.overlaps(block));
        let mut taken: Vec<_> =
            leased.chain(withheld.map(|span| (span.start, span.last()))).collect();
        taken.sort_unstable();
        let mut gaps = Vec::new();
        let mut next = Some(block.start);
        for (first, last) in taken {
            let Some(start) = next else { break };
            if start < first {
                gaps.push((start, first - 1));
            }
            if last >= start {
                next = last.checked_add(1);
            }
        }
        if let Some(start) = next
            && start <= block.last()
        {
            gaps.push((start, block.last()));
        }
        gaps
    }

    /// Excludes a prefix from allocation while it is being transferred. Fails if the prefix
    /// contains a lease or overlaps another withheld prefix.
    pub fn withhold(&mut self, prefix: IpNet) -> Result<(), InUse> {
        let span = Span::of(&prefix);
        if self.withheld.contains_key(&span) {
            return Ok(());
        }
        let leased = self.holders.range((span.family, span.start)..=(span.family, span.last()));
        if leased.count() > 0 || self.withheld.keys().any(|other| other.overlaps(span)) {
            return Err(InUse { prefix });
        }
        let freed = self.pool.take_span(span);
        self.withheld.insert(span, freed);
        Ok(())
    }

    /// Reverts [`Self::withhold`]: the addresses that this node still owns become free again. Does
    /// nothing if the prefix is not withheld.
    pub fn unwithhold(&mut self, prefix: IpNet) {
        let span = Span::of(&prefix);
        let Some(freed) = self.withheld.remove(&span) else { return };
        let parts: Vec<_> = self
            .blocks
            .iter()
            .filter(|block| block.overlaps(span))
            .map(|block| if block.contains(span) { span } else { *block })
            .collect();
        for part in parts {
            self.fill_pool(part, &freed);
        }
        for (at, stamp) in freed {
            if is_reserved(&self.ranges, from_number(at.0, at.1)) || self.holders.contains_key(&at)
            {
                continue;
            }
            if self.block_of(at).is_some() {
                self.pool.add_freed(at, stamp);
            } else {
                self.track_unpooled(at, stamp);
            }
        }
    }

    /// Returns the prefixes that are excluded from allocation while they are being transferred,
    /// sorted.
    pub fn withheld(&self) -> impl Iterator<Item = IpNet> + '_ {
        self.withheld.keys().map(|span| span.net())
    }

    /// Returns this node's blocks that have no leased or withheld address. They may still contain
    /// addresses in cooldown; see [`Self::is_cooling_down`].
    pub fn idle_blocks(&self) -> Vec<IpNet> {
        let idle = |block: &&Span| self.gaps(**block) == [(block.start, block.last())];
        self.blocks.iter().filter(idle).map(|block| block.net()).collect()
    }

    /// Returns true if an address in the prefix is still in its cooldown.
    pub fn is_cooling_down(&self, prefix: IpNet, now_ms: u64) -> bool {
        let now_ms = now_ms.max(self.clock_ms);
        let since = now_ms.saturating_sub(self.cooldown_ms).saturating_add(1);
        self.pool.any_freed_in(Span::of(&prefix), since)
    }

    /// Selects a fragment to return to the ledger, where it merges with the adjacent free space. A
    /// fragment qualifies if it is smaller than a standard block, idle and cooled down. The
    /// smallest is chosen first, and ties go to the highest.
    ///
    /// The node keeps one standard block's worth of cooled-down free addresses, so that no pod has
    /// to take a just-freed address. It only requests more once half of them are used, so addresses
    /// do not bounce between node and ledger. Blocks of named networks stay, so that containers can
    /// restart without a quorum.
    pub fn pick_surplus(&mut self, family: Family, now_ms: u64) -> Option<IpNet> {
        self.advance_clock(now_ms);
        let ranges: Vec<Span> =
            self.ranges.iter().map(Span::of).filter(|range| range.family == family).collect();
        let reserve = 1_u128 << ranges.iter().map(|range| block_bits(*range)).max()?;
        let cooled = u128::from(self.cooled_count(family, now_ms));
        let can_return = |block: &IpNet| {
            let part = Span::of(block);
            ranges.iter().any(|range| range.contains(part) && part.bits < block_bits(*range))
                && !self.pool.is_named(part)
                && cooled >= reserve + part.size()
                && !self.is_cooling_down(*block, now_ms)
        };
        self.idle_blocks().into_iter().filter(can_return).max_by_key(IpNet::prefix_len)
    }
}
