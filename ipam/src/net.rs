//! Prefix arithmetic that is shared by IPv4 and IPv6.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use weft_proto::Family;

/// Maximum number of host bits in a block. Up to this limit, a block has 3/8 of its range's host
/// bits.
const MAX_BLOCK_BITS: u8 = 6;

/// An aligned prefix in numeric form: family, first address and number of host bits.
///
/// Ordered by family, then address, then size, like [`IpNet`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Span {
    pub(crate) family: Family,
    pub(crate) start: u128,
    /// Number of host bits. The span contains `1 << bits` addresses.
    pub(crate) bits: u8,
}

/// Returns a mask with the low `bits` bits set.
fn low_mask(bits: u8) -> u128 {
    match bits {
        0 => 0,
        1..=127 => (1 << bits) - 1,
        _ => u128::MAX,
    }
}

/// Converts an address to its family and numeric value.
pub(crate) fn to_number(address: IpAddr) -> (Family, u128) {
    match address {
        IpAddr::V4(a) => (Family::V4, u128::from(a.to_bits())),
        IpAddr::V6(a) => (Family::V6, a.to_bits()),
    }
}

/// Converts a numeric value to an address. IPv4 values never exceed 32 bits here.
pub(crate) fn from_number(family: Family, number: u128) -> IpAddr {
    match family {
        Family::V4 => IpAddr::V4(Ipv4Addr::from_bits((number & low_mask(32)) as u32)),
        Family::V6 => IpAddr::V6(Ipv6Addr::from_bits(number)),
    }
}

impl Span {
    /// Converts a prefix to a span, clearing the host bits of its address.
    pub(crate) fn of(net: &IpNet) -> Self {
        let (family, start) = to_number(net.network());
        Self { family, start, bits: net.max_prefix_len() - net.prefix_len() }
    }

    /// Returns the aligned span with `bits` host bits that contains an address.
    pub(crate) fn containing(family: Family, number: u128, bits: u8) -> Self {
        Self { family, start: number & !low_mask(bits), bits }
    }

    pub(crate) fn net(self) -> IpNet {
        let width = self.family.bits();
        let length = width - self.bits.min(width);
        let address = from_number(self.family, self.start);
        IpNet::new(address, length).unwrap_or_else(|_| IpNet::from(address))
    }

    pub(crate) fn last(self) -> u128 {
        self.start | low_mask(self.bits)
    }

    /// Returns the number of addresses. Saturates for `::/0`, where the result is one too low.
    pub(crate) fn size(self) -> u128 {
        low_mask(self.bits).saturating_add(1)
    }

    /// Returns the first and last host address when the span is used as a subnet. For IPv4, this
    /// excludes the network and broadcast addresses.
    pub(crate) fn host_range(self) -> (u128, u128) {
        let skip = u128::from(self.family == Family::V4 && self.bits > 1);
        (self.start + skip, self.last() - skip)
    }

    /// Like [`Self::host_range`], for a named network: also excludes the first two addresses, which
    /// container engines treat as the network's and the gateway's. The result may be empty.
    pub(crate) fn container_range(self) -> (u128, u128) {
        (self.start.saturating_add(2), self.host_range().1)
    }

    pub(crate) fn has_address(self, family: Family, number: u128) -> bool {
        self.family == family && self.start <= number && number <= self.last()
    }

    pub(crate) fn contains(self, other: Self) -> bool {
        self.bits >= other.bits && self.has_address(other.family, other.start)
    }

    pub(crate) fn overlaps(self, other: Self) -> bool {
        self.contains(other) || other.contains(self)
    }

    /// Returns the spans that remain after removing `part`, which `self` must contain.
    pub(crate) fn without(self, part: Self) -> Vec<Self> {
        let mut rest = Vec::new();
        let mut current = self;
        while current.bits > part.bits {
            let bits = current.bits - 1;
            let low_half = Self { bits, ..current };
            let high_half = Self { start: current.start | (1 << bits), ..low_half };
            let (inside, outside) =
                if low_half.contains(part) { (low_half, high_half) } else { (high_half, low_half) };
            rest.push(outside);
            current = inside;
        }
        rest
    }

    /// Returns the first aligned span with `bits` host bits inside `first..=last`.
    pub(crate) fn first_in(family: Family, first: u128, last: u128, bits: u8) -> Option<Self> {
        let start = first.checked_add(low_mask(bits))? & !low_mask(bits);
        let span = Self { family, start, bits };
        (start >= first && span.last() <= last).then_some(span)
    }

    /// Returns the last aligned span with `bits` host bits inside `first..=last`.
    pub(crate) fn last_in(family: Family, first: u128, last: u128, bits: u8) -> Option<Self> {
        let start = last.checked_sub(low_mask(bits))? & !low_mask(bits);
        let span = Self { family, start, bits };
        (start >= first && span.last() <= last).then_some(span)
    }

    /// Returns the largest aligned span inside `first..=last`. Ties go to the lowest address.
    pub(crate) fn largest_in(family: Family, first: u128, last: u128) -> Option<Self> {
        let length = last.checked_sub(first)?.saturating_add(1);
        let mut bits = length.ilog2() as u8;
        loop {
            if let Some(span) = Self::first_in(family, first, last, bits) {
                return Some(span);
            }
            bits = bits.checked_sub(1)?;
        }
    }
}

/// Returns the span that contains an address, out of a set of disjoint spans.
pub(crate) fn span_containing(
    spans: &BTreeSet<Span>,
    (family, number): (Family, u128),
) -> Option<Span> {
    let below = spans.range(..=Span { family, start: number, bits: u8::MAX }).next_back();
    below.copied().filter(|span| span.has_address(family, number))
}

/// Returns true if the prefix's address has no host bits set.
pub(crate) fn is_aligned(net: &IpNet) -> bool {
    net.addr() == net.network()
}

/// Returns the prefix length of a range's standard block: /26 in a /16 or wider, /28 in a /20, /29
/// in a /24, /31 in a /28.
pub fn block_prefix_len(range: &IpNet) -> u8 {
    range.max_prefix_len() - block_bits(Span::of(range))
}

/// Returns the number of host bits in a range's standard block.
pub(crate) fn block_bits(range: Span) -> u8 {
    (u16::from(range.bits) * 3 / 8).min(u16::from(MAX_BLOCK_BITS)) as u8
}

/// Returns true if `address` can never be leased. This applies to the network and broadcast
/// addresses of an IPv4 range, and to the first (subnet-router anycast) address of an IPv6 range.
pub fn is_reserved(ranges: &[IpNet], address: IpAddr) -> bool {
    let (family, number) = to_number(address);
    ranges.iter().map(Span::of).any(|range| is_reserved_in(range, family, number))
}

fn is_reserved_in(range: Span, family: Family, number: u128) -> bool {
    range.family == family
        && range.bits > 1
        && (number == range.start || (family == Family::V4 && number == range.last()))
}

/// Returns the number of addresses in a range that can be leased.
pub fn usable_count(range: &IpNet) -> u128 {
    usable_count_in(std::slice::from_ref(range), range)
}

/// Returns the number of addresses in `part` that can be leased in a cluster with these ranges.
pub fn usable_count_in(ranges: &[IpNet], part: &IpNet) -> u128 {
    usable_in_span(ranges, Span::of(part))
}

pub(crate) fn usable_in_span(ranges: &[IpNet], part: Span) -> u128 {
    let mut ends = Vec::new();
    for range in ranges.iter().map(Span::of) {
        for end in [range.start, range.last()] {
            if is_reserved_in(range, range.family, end)
                && part.has_address(range.family, end)
                && !ends.contains(&end)
            {
                ends.push(end);
            }
        }
    }
    part.size().saturating_sub(ends.len() as u128)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn net(text: &str) -> IpNet {
        text.parse().unwrap()
    }

    #[test]
    fn block_sizes() {
        for (range, length) in [
            ("10.32.0.0/12", 26),
            ("10.32.0.0/16", 26),
            ("10.32.0.0/20", 28),
            ("10.32.0.0/24", 29),
            ("10.32.0.0/28", 31),
            ("10.32.0.0/30", 32),
            ("fd00::/48", 122),
            ("fd00::/120", 125),
        ] {
            assert_eq!(block_prefix_len(&net(range)), length, "{range}");
        }
    }

    #[test]
    fn reserved_and_usable() {
        let ranges = [net("10.32.1.0/28"), net("fd00::/120")];
        let reserved = |text: &str| is_reserved(&ranges, text.parse().unwrap());
        assert!(reserved("10.32.1.0") && reserved("10.32.1.15") && reserved("fd00::"));
        assert!(!reserved("10.32.1.1") && !reserved("fd00::ff") && !reserved("10.32.2.0"));
        assert_eq!((usable_count(&ranges[0]), usable_count(&ranges[1])), (14, 255));
        assert_eq!(usable_count_in(&ranges, &net("10.32.1.0/32")), 0);
        assert_eq!(usable_count_in(&ranges, &net("10.32.1.14/31")), 1);
    }

    #[test]
    fn spans() {
        let whole = Span::of(&net("10.0.0.0/29"));
        let part = Span::of(&net("10.0.0.5/32"));
        let rest: Vec<_> = whole.without(part).into_iter().map(Span::net).collect();
        assert_eq!(rest, [net("10.0.0.0/30"), net("10.0.0.6/31"), net("10.0.0.4/32")]);
        assert_eq!(
            Span::largest_in(Family::V4, 3, 14),
            Some(Span { family: Family::V4, start: 4, bits: 2 })
        );
        assert_eq!(Span::largest_in(Family::V6, 0, u128::MAX).map(|s| s.bits), Some(127));
        assert_eq!(Span::first_in(Family::V6, u128::MAX, u128::MAX, 4), None);
        assert_eq!(
            Span::last_in(Family::V4, 0, 14, 3),
            Some(Span { family: Family::V4, start: 0, bits: 3 })
        );
        assert_eq!(Span::of(&net("::/0")).last(), u128::MAX);
        for (subnet, first, last) in
            [("0.0.0.8/30", 9, 10), ("0.0.0.8/31", 8, 9), ("0.0.0.8/32", 8, 8), ("::8/126", 8, 11)]
        {
            assert_eq!(Span::of(&net(subnet)).host_range(), (first, last), "{subnet}");
        }
    }
}
