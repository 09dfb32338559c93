//! Keeps the free addresses of named networks apart from those of the default pod network.

use std::collections::BTreeSet;

use weft_proto::Family;

use super::pool::{Key, Pool, Stamp};
use crate::net::{Span, span_containing};

/// The free addresses in a node's blocks. Counts cover only the default pod network.
#[derive(Debug, Clone, Default)]
pub(super) struct Pools {
    default: Pool,
    named: Pool,
    /// The subnets of all named networks.
    subnets: BTreeSet<Span>,
    serial: u64,
}

impl Pools {
    /// Removes all addresses and replaces the subnets. Returns the previously used addresses.
    pub(super) fn reset(&mut self, subnets: BTreeSet<Span>) -> Vec<(Key, Stamp)> {
        let freed = self.all_freed().collect();
        *self = Self { subnets, serial: self.serial, ..Self::default() };
        freed
    }

    pub(super) fn subnets(&self) -> impl Iterator<Item = Span> + '_ {
        self.subnets.iter().copied()
    }

    /// Returns true if the prefix is inside a named network.
    pub(super) fn is_named(&self, span: Span) -> bool {
        span_containing(&self.subnets, (span.family, span.start))
            .is_some_and(|subnet| subnet.contains(span))
    }

    fn pool_of(&mut self, address: Key) -> &mut Pool {
        match span_containing(&self.subnets, address) {
            Some(_) => &mut self.named,
            None => &mut self.default,
        }
    }

    /// Adds never-used addresses, which must be in one block.
    pub(super) fn add_fresh(&mut self, family: Family, first: u128, last: u128) {
        self.pool_of((family, first)).add_fresh(family, first, last);
    }

    /// Adds a previously used address, which must not be free yet.
    pub(super) fn add_freed(&mut self, address: Key, stamp: Stamp) {
        self.pool_of(address).add_freed(address, stamp);
    }

    /// Returns the stamp (time and serial number) for an address that is freed at `now_ms`. It
    /// sorts after all earlier stamps with the same time.
    pub(super) fn next_stamp(&mut self, now_ms: u64) -> Stamp {
        self.serial += 1;
        (now_ms, self.serial)
    }

    /// See [`Pool::clamp_stamps`].
    pub(super) fn clamp_stamps(&mut self, now_ms: u64) {
        self.default.clamp_stamps(now_ms);
        self.named.clamp_stamps(now_ms);
    }

    /// Removes one address. Returns false if it was not free.
    pub(super) fn take(&mut self, address: Key) -> bool {
        self.pool_of(address).take(address)
    }

    /// See [`Pool::take_span`].
    pub(super) fn take_span(&mut self, span: Span) -> Vec<(Key, Stamp)> {
        [self.default.take_span(span), self.named.take_span(span)].concat()
    }

    /// Returns the address to allocate next. It is in a named network only if `within` is.
    pub(super) fn next_address(&self, family: Family, within: Option<Span>) -> Option<u128> {
        let (pool, (first, last)) = match within {
            Some(subnet) if self.is_named(subnet) => (&self.named, subnet.container_range()),
            Some(subnet) => (&self.default, subnet.host_range()),
            None => (&self.default, (0, u128::MAX)),
        };
        (first <= last).then(|| pool.next_address(family, first, last))?
    }

    /// Iterates over the free addresses in a part of a named network, lowest first.
    pub(super) fn named_addresses(&self, part: Span) -> impl Iterator<Item = u128> + '_ {
        let subnet = span_containing(&self.subnets, (part.family, part.start));
        let (first, last) = subnet.map_or((1, 0), Span::container_range);
        let last = last.min(part.last());
        let from = move |first: u128| {
            (first <= last).then(|| self.named.lowest_address(part.family, first, last))?
        };
        std::iter::successors(from(first.max(part.start)), move |at| from(at.checked_add(1)?))
    }

    /// Returns the free addresses of the default pod network.
    pub(super) fn default_pool(&self) -> &Pool {
        &self.default
    }

    /// Returns all previously used addresses.
    pub(super) fn all_freed(&self) -> impl Iterator<Item = (Key, Stamp)> + '_ {
        self.default.all_freed().chain(self.named.all_freed())
    }

    /// See [`Pool::any_freed_in`].
    pub(super) fn any_freed_in(&self, span: Span, since_ms: u64) -> bool {
        self.default.any_freed_in(span, since_ms) || self.named.any_freed_in(span, since_ms)
    }

    pub(super) fn free_count(&self, family: Family) -> u128 {
        self.default.free_count(family)
    }

    /// See [`Pool::cooled_count`].
    pub(super) fn cooled_count(&self, family: Family, cooldown_ms: u64, now_ms: u64) -> u128 {
        self.default.cooled_count(family, cooldown_ms, now_ms)
    }
}
