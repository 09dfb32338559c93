//! The lease table of one node, which maps attachments to addresses.
//!
//! Every usable address in the node's blocks is in exactly one state: leased, withheld or free.
//! Allocation takes the lowest never-used address, then the least recently freed one, so a freed
//! address is reused as late as possible. If nothing else is left, it is reused even before its
//! cooldown ends. [`LeaseTable::cooled_count`] returns how many addresses are available without
//! cutting a cooldown short. Named networks have their own order: see [`LeaseTable::lowest_free`].
//!
//! A lease can lie outside the node's blocks, if it was adopted from the lease store or the kernel
//! after the blocks were lost. It stays until it is released, and this node does not allocate its
//! address again.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use weft_proto::Family;
use weft_proto::attachment::AttachmentKey;

mod donate;
mod named;
mod pool;
mod pools;

use crate::net::{Span, from_number, is_reserved, span_containing, to_number, usable_in_span};
use pool::{Key, Stamp};
use pools::Pools;

/// The reason why no address could be allocated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AllocError {
    /// Every usable address in this node's blocks (or in the requested subnet) is leased or about
    /// to be transferred to another node.
    #[error("no free address in the blocks of this node")]
    Full,
    /// The requested subnet does not overlap the cluster's ranges.
    #[error("{within} is outside the cluster's ranges")]
    OutOfRange {
        /// The requested subnet.
        within: IpNet,
    },
}

/// The reason why a specific address cannot be leased.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClaimError {
    /// Another attachment holds the address.
    #[error("the address is in use by {by}")]
    Held {
        /// The attachment that holds the address.
        by: AttachmentKey,
    },
    /// The address is in a range, but not in one of this node's blocks.
    #[error("the address is not in any block of this node")]
    NotOwned,
    /// The address is the first or last of a range.
    #[error("the first and last addresses of a range are reserved")]
    Reserved,
    /// The address is not in any range.
    #[error("the address is outside the cluster's ranges")]
    OutOfRange,
    /// The address is about to be transferred to another node.
    #[error("the address is being transferred to another node: try again")]
    Withheld,
}

/// Error returned when another attachment holds the address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the address is in use by {by}")]
pub struct Held {
    /// The attachment that holds the address.
    pub by: AttachmentKey,
}

/// Error returned when a prefix cannot be withheld, because part of it is leased or already
/// withheld.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{prefix} is in use")]
pub struct InUse {
    /// The prefix.
    pub prefix: IpNet,
}

/// The lease table of a node.
#[derive(Debug, Clone, Default)]
pub struct LeaseTable {
    cooldown_ms: u64,
    /// The latest time seen; see [`Self::advance_clock`].
    clock_ms: u64,
    ranges: Vec<IpNet>,
    blocks: BTreeSet<Span>,
    pool: Pools,
    leases: BTreeMap<AttachmentKey, Vec<IpAddr>>,
    holders: BTreeMap<Key, AttachmentKey>,
    /// Withheld prefixes, each with the previously freed addresses in it.
    withheld: BTreeMap<Span, Vec<(Key, Stamp)>>,
    /// Whether the node's blocks have been known at some point.
    blocks_known: bool,
    /// Freed addresses that are not in the pool: those freed before the blocks were known, and
    /// recently freed ones outside the node's blocks, which the node may (re)gain before their
    /// cooldown ends.
    unpooled_freed: Vec<(Key, Stamp)>,
}

impl LeaseTable {
    /// Creates a table without blocks.
    pub fn new(cooldown_ms: u64) -> Self {
        Self { cooldown_ms, ..Self::default() }
    }

    /// Replaces the ranges and this node's blocks. Returns the leases that are now outside these
    /// blocks; they stay until released.
    pub fn set_blocks(
        &mut self,
        ranges: &[IpNet],
        blocks: &[IpNet],
    ) -> Vec<(AttachmentKey, IpAddr)> {
        self.set_blocks_and_subnets(ranges, blocks, &[])
    }

    /// Like [`Self::set_blocks`], with the subnets of the named networks. Their addresses are
    /// leased only on request, and do not count as free.
    pub fn set_blocks_and_subnets(
        &mut self,
        ranges: &[IpNet],
        blocks: &[IpNet],
        subnets: &[IpNet],
    ) -> Vec<(AttachmentKey, IpAddr)> {
        self.ranges = ranges.to_vec();
        self.blocks = remove_nested(blocks.iter().map(Span::of).collect());
        let freed = self.pool.reset(subnets.iter().map(Span::of).collect());
        for span in self.blocks.clone() {
            self.fill_pool(span, &[]);
        }
        let withheld: Vec<_> = self.withheld.keys().copied().collect();
        for span in withheld {
            self.pool.take_span(span);
        }
        self.blocks_known |= !self.blocks.is_empty();
        let unpooled = std::mem::take(&mut self.unpooled_freed);
        for (key, stamp) in freed.into_iter().chain(unpooled) {
            if self.blocks_known && self.pool.take(key) {
                self.pool.add_freed(key, stamp);
            } else {
                self.track_unpooled(key, stamp);
            }
        }
        self.foreign_leases()
    }

    /// Records an address that was freed before this table was created, so that it is not treated
    /// as never used. Call this in the order in which the addresses were freed.
    pub fn restore_freed(&mut self, freed: IpAddr, at_ms: u64) {
        self.clock_ms = self.clock_ms.max(at_ms);
        let stamp = self.pool.next_stamp(at_ms);
        self.unpooled_freed.push((to_number(freed), stamp));
    }

    /// Remembers the release time of an address that is not in the pool of free addresses. The time
    /// is kept until the node's blocks are known and the address's reuse cooldown has ended.
    fn track_unpooled(&mut self, at: Key, stamp: Stamp) {
        if let Some(span) = self.withheld_span_of(at)
            && let Some(freed) = self.withheld.get_mut(&span)
        {
            if freed.iter().all(|(known, _)| *known != at) && !self.holders.contains_key(&at) {
                freed.push((at, stamp));
            }
            return;
        }
        let (blocks_known, now, cooldown) = (self.blocks_known, self.clock_ms, self.cooldown_ms);
        let should_keep = |stamp: &Stamp| !blocks_known || now.saturating_sub(stamp.0) < cooldown;
        self.unpooled_freed.retain(|(known, stamp)| *known != at && should_keep(stamp));
        if should_keep(&stamp) && !self.holders.contains_key(&at) {
            self.unpooled_freed.push((at, stamp));
        }
    }

    /// Returns the free addresses that were used before, with the times they were freed, oldest
    /// first.
    pub fn freed(&self) -> Vec<(IpAddr, u64)> {
        let withheld = self.withheld.values().flatten().copied();
        let unpooled =
            self.unpooled_freed.iter().filter(|(key, _)| !self.holders.contains_key(key)).copied();
        let mut freed: Vec<_> = self.pool.all_freed().chain(withheld).chain(unpooled).collect();
        freed.sort_unstable_by_key(|(_, stamp)| *stamp);
        freed
            .into_iter()
            .map(|((family, number), (at, _))| (from_number(family, number), at))
            .collect()
    }

    /// Returns the leases that are outside this node's blocks.
    pub fn foreign_leases(&self) -> Vec<(AttachmentKey, IpAddr)> {
        self.holders
            .iter()
            .filter(|(key, _)| self.block_of(**key).is_none())
            .map(|((family, number), holder)| (holder.clone(), from_number(*family, *number)))
            .collect()
    }

    /// Returns the attachment's existing address in `family` (and in `within`, if given), or
    /// allocates one. The network and broadcast addresses of an IPv4 `within` are skipped.
    pub fn allocate(
        &mut self,
        key: &AttachmentKey,
        family: Family,
        within: Option<IpNet>,
        now_ms: u64,
    ) -> Result<IpAddr, AllocError> {
        self.advance_clock(now_ms);
        let fits =
            |a: &&IpAddr| Family::of(**a) == family && within.is_none_or(|net| net.contains(*a));
        if let Some(existing) = self.addresses(key).iter().find(fits) {
            return Ok(*existing);
        }
        if let Some(within) = within {
            let span = Span::of(&within);
            let fits = self.ranges.iter().any(|range| Span::of(range).overlaps(span));
            if span.family != family || !fits {
                return Err(AllocError::OutOfRange { within });
            }
        }
        let within = within.as_ref().map(Span::of);
        let number = self.pool.next_address(family, within).ok_or(AllocError::Full)?;
        self.pool.take((family, number));
        self.record_lease(key, (family, number));
        Ok(from_number(family, number))
    }

    /// Leases a specific address from one of this node's blocks.
    pub fn claim(
        &mut self,
        key: &AttachmentKey,
        requested: IpAddr,
        now_ms: u64,
    ) -> Result<(), ClaimError> {
        self.advance_clock(now_ms);
        match self.holder(requested) {
            Some(by) if by == key => return Ok(()),
            Some(by) => return Err(ClaimError::Held { by: by.clone() }),
            None => {}
        }
        let at = to_number(requested);
        if !self.ranges.iter().any(|range| range.contains(&requested)) {
            return Err(ClaimError::OutOfRange);
        }
        if is_reserved(&self.ranges, requested) {
            return Err(ClaimError::Reserved);
        }
        if self.withheld_span_of(at).is_some() {
            return Err(ClaimError::Withheld);
        }
        if !self.pool.take(at) {
            return Err(ClaimError::NotOwned);
        }
        self.record_lease(key, at);
        Ok(())
    }

    /// Adopts an existing lease, even if its address is outside this node's blocks.
    pub fn adopt(&mut self, key: &AttachmentKey, existing: IpAddr) -> Result<(), Held> {
        match self.holder(existing) {
            Some(by) if by == key => return Ok(()),
            Some(by) => return Err(Held { by: by.clone() }),
            None => {}
        }
        let at = to_number(existing);
        self.pool.take(at);
        if let Some(span) = self.withheld_span_of(at)
            && let Some(freed) = self.withheld.get_mut(&span)
        {
            freed.retain(|(key, _)| *key != at);
        }
        self.record_lease(key, at);
        Ok(())
    }

    /// Releases all leases of an attachment and returns their addresses.
    pub fn release(&mut self, key: &AttachmentKey, now_ms: u64) -> Vec<IpAddr> {
        self.advance_clock(now_ms);
        let addresses = self.leases.remove(key).unwrap_or_default();
        for address in &addresses {
            self.free_one(to_number(*address));
        }
        addresses
    }

    /// Releases one lease of an attachment. Returns false if the attachment did not hold that
    /// address.
    pub fn release_one(&mut self, key: &AttachmentKey, address: IpAddr, now_ms: u64) -> bool {
        self.advance_clock(now_ms);
        let Some(addresses) = self.leases.get_mut(key) else { return false };
        let Some(index) = addresses.iter().position(|a| *a == address) else { return false };
        addresses.remove(index);
        if addresses.is_empty() {
            self.leases.remove(key);
        }
        self.free_one(to_number(address));
        true
    }

    /// Returns the addresses of an attachment, in the order they were leased.
    pub fn addresses(&self, key: &AttachmentKey) -> &[IpAddr] {
        self.leases.get(key).map_or(&[], Vec::as_slice)
    }

    /// Returns the attachment that holds an address.
    pub fn holder(&self, address: IpAddr) -> Option<&AttachmentKey> {
        self.holders.get(&to_number(address))
    }

    /// Iterates over all attachments and their addresses, sorted by attachment.
    pub fn iter(&self) -> impl Iterator<Item = (&AttachmentKey, &[IpAddr])> + '_ {
        self.leases.iter().map(|(key, addresses)| (key, addresses.as_slice()))
    }

    /// Returns the number of attachments that hold an address.
    pub fn len(&self) -> usize {
        self.leases.len()
    }

    /// Returns true if there are no leases.
    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    /// Returns the number of addresses that could be allocated now.
    pub fn free_count(&self, family: Family) -> u64 {
        saturating_u64(self.pool.free_count(family))
    }

    /// Returns the number of free addresses that were never used or have finished their cooldown.
    pub fn cooled_count(&self, family: Family, now_ms: u64) -> u64 {
        saturating_u64(self.pool.cooled_count(family, self.cooldown_ms, now_ms.max(self.clock_ms)))
    }

    /// Returns an address of each family that is free and not in its cooldown, without leasing it. It
    /// prefers those in `current`, and otherwise one that is allocated late.
    pub fn spare_addresses(&self, current: &[IpAddr], now_ms: u64) -> Vec<IpAddr> {
        let has_cooled = |stamp: &Stamp| now_ms.saturating_sub(stamp.0) >= self.cooldown_ms;
        let spare = |family| {
            let preferred = current.iter().map(|it| to_number(*it)).find(|it| it.0 == family);
            let number = self.pool.default_pool().spare_address(
                family,
                preferred.map(|it| it.1),
                has_cooled,
            )?;
            Some(from_number(family, number))
        };
        Family::ALL.into_iter().filter_map(spare).collect()
    }

    /// Returns the number of usable addresses in this node's blocks, whether free, leased or
    /// withheld.
    pub fn owned_count(&self, family: Family) -> u64 {
        let own = self.blocks.iter().filter(|span| span.family == family);
        saturating_u64(own.map(|span| usable_in_span(&self.ranges, *span)).sum())
    }

    /// Returns this node's blocks of a family that are outside all named networks.
    fn default_blocks(&self, family: Family) -> impl Iterator<Item = Span> + '_ {
        let blocks = self.blocks.iter().copied();
        blocks.filter(move |block| block.family == family && !self.pool.is_named(*block))
    }

    /// Returns the subnets of the named networks, sorted.
    pub fn subnets(&self) -> impl Iterator<Item = IpNet> + '_ {
        self.pool.subnets().map(Span::net)
    }

    /// Returns the cluster's ranges.
    pub fn ranges(&self) -> &[IpNet] {
        &self.ranges
    }

    /// Returns this node's blocks, sorted.
    pub fn blocks(&self) -> impl Iterator<Item = IpNet> + '_ {
        self.blocks.iter().map(|span| span.net())
    }

    /// Updates the table's clock. If the system clock steps back slightly, the table's clock stands
    /// still, so freed addresses keep their order and cool down for longer.
    ///
    /// A step back by more than the cooldown means that the clock was ahead, possibly by years, and
    /// no cooldown would end for that long. The real times at which addresses were freed are
    /// unknown, so their cooldowns restart.
    fn advance_clock(&mut self, now_ms: u64) {
        if self.clock_ms.saturating_sub(now_ms) <= self.cooldown_ms {
            self.clock_ms = self.clock_ms.max(now_ms);
            return;
        }
        self.clock_ms = now_ms;
        self.pool.clamp_stamps(now_ms);
        let others = self.withheld.values_mut().flatten().chain(&mut self.unpooled_freed);
        others.for_each(|(_, stamp)| stamp.0 = stamp.0.min(now_ms));
    }

    fn record_lease(&mut self, key: &AttachmentKey, at: Key) {
        self.holders.insert(at, key.clone());
        self.leases.entry(key.clone()).or_default().push(from_number(at.0, at.1));
    }

    /// Removes the holder of an address. The address becomes free if this node still owns it.
    fn free_one(&mut self, at: Key) {
        self.holders.remove(&at);
        if self.blocks_known && is_reserved(&self.ranges, from_number(at.0, at.1)) {
            return;
        }
        let stamp = self.pool.next_stamp(self.clock_ms);
        if !self.blocks_known || self.block_of(at).is_none() {
            self.track_unpooled(at, stamp);
            return;
        }
        let around = self.withheld_span_of(at);
        match around.and_then(|span| self.withheld.get_mut(&span)) {
            Some(freed) => freed.push((at, stamp)),
            None => self.pool.add_freed(at, stamp),
        }
    }

    fn block_of(&self, address: Key) -> Option<Span> {
        span_containing(&self.blocks, address)
    }

    fn withheld_span_of(&self, (family, number): Key) -> Option<Span> {
        let below =
            self.withheld.range(..=Span { family, start: number, bits: u8::MAX }).next_back();
        below.map(|(span, _)| *span).filter(|span| span.has_address(family, number))
    }

    /// Adds the usable, unleased addresses in `part` of an owned block to the pool as never used,
    /// except those in `freed`.
    fn fill_pool(&mut self, part: Span, freed: &[(Key, Stamp)]) {
        let family = part.family;
        let mut next = Some(part.start);
        let ends = [part.start, part.last()]
            .into_iter()
            .filter(|end| is_reserved(&self.ranges, from_number(family, *end)));
        let mut taken: BTreeSet<u128> = ends.collect();
        taken.extend(
            self.holders.range((family, part.start)..=(family, part.last())).map(|(k, _)| k.1),
        );
        taken.extend(freed.iter().map(|(key, _)| key.1).filter(|n| part.has_address(family, *n)));
        for number in taken {
            if let Some(first) = next
                && first < number
            {
                self.pool.add_fresh(family, first, number - 1);
            }
            next = number.checked_add(1);
        }
        if let Some(first) = next {
            self.pool.add_fresh(family, first, part.last());
        }
    }
}

/// Removes every span that is contained in another one.
fn remove_nested(mut spans: Vec<Span>) -> BTreeSet<Span> {
    // Among spans with the same start, the larger must come first.
    spans.sort_by_key(|span| (span.family, span.start, u8::MAX - span.bits));
    let mut kept: BTreeSet<Span> = BTreeSet::new();
    let mut last: Option<Span> = None;
    for span in spans {
        if last.is_none_or(|last| !last.contains(span)) {
            kept.insert(span);
            last = Some(span);
        }
    }
    kept
}

fn saturating_u64(count: u128) -> u64 {
    u64::try_from(count).unwrap_or(u64::MAX)
}
