//! Chooses addresses in named networks as Docker does on a bridge: the lowest free one, without a
//! cooldown. So a container that restarts normally gets its address back.

use std::net::IpAddr;

use ipnet::IpNet;

use super::LeaseTable;
use crate::net::{Span, from_number, to_number};

impl LeaseTable {
    /// Returns the lowest free address in `range`, a part of a named network, that is not `excluded`.
    ///
    /// A block of one address was usually acquired for a container that requests that address, and may be
    /// stopped. Such blocks count only with `use_single_blocks`.
    pub fn lowest_free(
        &self,
        range: IpNet,
        excluded: &[IpAddr],
        use_single_blocks: bool,
    ) -> Option<IpAddr> {
        let range = Span::of(&range);
        let is_single = |address| self.block_of(to_number(address)).is_some_and(|it| it.bits == 0);
        let mut free = self.pool.named_addresses(range).map(|it| from_number(range.family, it));
        free.find(|it| !excluded.contains(it) && (use_single_blocks || !is_single(*it)))
    }

    /// Returns the largest prefixes in the block of `address` that are neither leased nor withheld.
    pub fn idle_parts_around(&self, address: IpAddr) -> Vec<IpNet> {
        let mut remaining = Vec::from_iter(self.block_of(to_number(address)).map(Span::net));
        let mut idle = Vec::new();
        while let Some(part) = remaining.pop() {
            let span = Span::of(&part);
            match self.gaps(span)[..] {
                [] => {}
                [gap] if gap == (span.start, span.last()) => idle.push(part),
                _ => remaining.extend(part.subnets(part.prefix_len() + 1).into_iter().flatten()),
            }
        }
        idle
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::attachment::AttachmentKey;

    use super::*;

    fn net(text: &str) -> IpNet {
        text.parse().unwrap()
    }

    fn host(last: u8) -> IpAddr {
        [10, 47, 1, last].into()
    }

    fn key(id: &str) -> AttachmentKey {
        AttachmentKey { container_id: id.to_owned(), ifname: "eth0".to_owned() }
    }

    fn table_with(blocks: &[&str]) -> LeaseTable {
        let (mut table, blocks) = (LeaseTable::new(60_000), blocks.iter().map(|it| net(it)));
        let blocks = Vec::from_iter(blocks);
        table.set_blocks_and_subnets(&[net("10.32.0.0/12")], &blocks, &[net("10.47.1.0/24")]);
        table
    }

    #[test]
    fn a_freed_address_is_reused_at_once() {
        let (mut table, subnet) = (table_with(&["10.47.1.0/29"]), net("10.47.1.0/24"));
        for (id, expected) in [("a", 2), ("b", 3)] {
            assert_eq!(table.lowest_free(subnet, &[], false), Some(host(expected)));
            table.claim(&key(id), host(expected), 0).unwrap();
        }
        table.release(&key("a"), 0);
        assert_eq!(table.lowest_free(subnet, &[], false), Some(host(2)));
        assert_eq!(table.lowest_free(subnet, &[host(2), host(4)], false), Some(host(5)));
    }

    #[test]
    fn a_range_has_all_its_addresses_and_single_blocks_are_a_last_resort() {
        let table = table_with(&["10.47.1.9/32", "10.47.1.128/29", "10.47.1.255/32"]);
        let lowest =
            |range, use_single_blocks| table.lowest_free(net(range), &[], use_single_blocks);
        assert_eq!(lowest("10.47.1.0/24", false), Some(host(128)));
        assert_eq!(lowest("10.47.1.0/25", false), None);
        assert_eq!(lowest("10.47.1.0/25", true), Some(host(9)));
        assert_eq!(lowest("10.47.1.192/26", true), None, "the broadcast address");
        assert_eq!(lowest("10.47.2.0/24", true), None);
    }

    #[test]
    fn the_idle_parts_of_a_block_cover_all_but_its_leases() {
        let mut table = table_with(&["10.47.1.8/29"]);
        table.claim(&key("a"), host(10), 0).unwrap();
        let mut parts = table.idle_parts_around(host(10));
        parts.sort();
        assert_eq!(parts, ["10.47.1.8/31", "10.47.1.11/32", "10.47.1.12/30"].map(net));
    }
}
