//! Tests the lease table, both directly and against a model based on sets of addresses.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

mod common;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use common::{addresses, ip, net, nets};
use ipnet::IpNet;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;
use weft_ipam::leases::{AllocError, ClaimError, Held};
use weft_ipam::{LeaseTable, is_reserved, usable_count_in};
use weft_proto::Family::{V4, V6};
use weft_proto::attachment::AttachmentKey;

fn key(number: u8) -> AttachmentKey {
    AttachmentKey { container_id: format!("c{number}"), ifname: "eth0".into() }
}

fn table(ranges: &[&str], blocks: &[&str]) -> LeaseTable {
    let mut table = LeaseTable::new(100);
    assert_eq!(table.set_blocks(&nets(ranges), &nets(blocks)), []);
    table
}

#[test]
fn freed_addresses_are_reused_last_and_oldest_first() {
    let mut t = table(&["10.0.0.0/24"], &["10.0.0.0/29"]);
    let first: Vec<_> = (1..=3).map(|n| t.allocate(&key(n), V4, None, 0).unwrap()).collect();
    assert_eq!(first, [ip("10.0.0.1"), ip("10.0.0.2"), ip("10.0.0.3")]);
    t.release(&key(2), 10);
    t.release(&key(1), 20);
    assert_eq!((t.free_count(V4), t.cooled_count(V4, 109), t.cooled_count(V4, 110)), (6, 4, 5));
    let order: Vec<_> = (4..=9).map(|n| t.allocate(&key(n), V4, None, 30).unwrap()).collect();
    let expected = ["10.0.0.4", "10.0.0.5", "10.0.0.6", "10.0.0.7", "10.0.0.2", "10.0.0.1"];
    assert_eq!(order, expected.map(ip));
    assert_eq!(t.allocate(&key(10), V4, None, 30), Err(AllocError::Full));
    // Allocation is idempotent within a family, but another family needs its own address.
    assert_eq!(t.allocate(&key(4), V4, None, 99), Ok(ip("10.0.0.4")));
    assert_eq!(t.allocate(&key(4), V6, None, 99), Err(AllocError::Full));
}

#[test]
fn addresses_freed_in_a_previous_run_are_reused_last() {
    let mut before = table(&["10.0.0.0/24"], &["10.0.0.0/29"]);
    for n in 1..=3 {
        before.allocate(&key(n), V4, None, 0).unwrap();
    }
    before.release(&key(2), 10);
    before.release(&key(1), 20);
    let freed = before.freed();
    assert_eq!(freed, [(ip("10.0.0.2"), 10), (ip("10.0.0.1"), 20)]);

    let mut t = LeaseTable::new(100);
    for (address, at_ms) in &freed {
        t.restore_freed(*address, *at_ms);
    }
    t.adopt(&key(3), ip("10.0.0.3")).unwrap();
    // The node's blocks are not known yet, so nothing is allocated.
    assert_eq!(t.allocate(&key(4), V4, None, 30), Err(AllocError::Full));
    assert_eq!(t.freed(), freed);
    t.set_blocks(&nets(&["10.0.0.0/24"]), &nets(&["10.0.0.0/29"]));
    assert_eq!((t.free_count(V4), t.cooled_count(V4, 109)), (6, 4));
    let order: Vec<_> = (4..=9).map(|n| t.allocate(&key(n), V4, None, 30).unwrap()).collect();
    let expected = ["10.0.0.4", "10.0.0.5", "10.0.0.6", "10.0.0.7", "10.0.0.2", "10.0.0.1"];
    assert_eq!(order, expected.map(ip));
    assert_eq!(t.freed(), []);

    // An address that has since moved to another node is not allocated, but is still tracked
    // because it may come back.
    let mut t = LeaseTable::new(100);
    t.restore_freed(ip("10.0.0.2"), 10);
    t.set_blocks(&nets(&["10.0.0.0/24"]), &nets(&["10.0.0.8/29"]));
    assert_eq!(t.freed(), [(ip("10.0.0.2"), 10)]);
    assert_eq!(t.allocate(&key(1), V4, None, 30), Ok(ip("10.0.0.8")));
}

#[test]
fn cooldown_continues_while_the_block_is_not_owned() {
    let range = nets(&["10.0.0.0/24"]);
    let mut t = table(&["10.0.0.0/24"], &["10.0.0.8/30"]);
    for n in 1..=3 {
        t.allocate(&key(n), V4, None, 0).unwrap();
    }
    t.release(&key(1), 50);
    // The node loses a block that has a pod in it, and regains it shortly afterward.
    t.set_blocks(&range, &[]);
    t.release(&key(2), 60);
    assert_eq!(t.freed(), [(ip("10.0.0.8"), 50), (ip("10.0.0.9"), 60)]);
    t.set_blocks(&range, &nets(&["10.0.0.8/30"]));
    assert_eq!((t.free_count(V4), t.cooled_count(V4, 149)), (3, 1));
    let order: Vec<_> = (4..=6).map(|n| t.allocate(&key(n), V4, None, 70).unwrap()).collect();
    assert_eq!(order, ["10.0.0.11", "10.0.0.8", "10.0.0.9"].map(ip));

    // The ledger rejects a transfer, and the block is lost and regained in the meantime.
    let mut t = table(&["10.0.0.0/24"], &["10.0.0.8/31"]);
    t.allocate(&key(1), V4, None, 0).unwrap();
    t.release(&key(1), 50);
    t.withhold(net("10.0.0.8/31")).unwrap();
    t.set_blocks(&range, &[]);
    t.unwithhold(net("10.0.0.8/31"));
    t.set_blocks(&range, &nets(&["10.0.0.8/31"]));
    assert_eq!(t.allocate(&key(2), V4, None, 60), Ok(ip("10.0.0.9")));

    // Addresses outside the node's blocks are only tracked until their cooldown ends.
    let mut t = table(&["10.0.0.0/24"], &["10.0.0.8/31"]);
    for n in 1..=2 {
        t.allocate(&key(n), V4, None, 0).unwrap();
    }
    t.set_blocks(&range, &[]);
    t.release(&key(1), 50);
    t.release(&key(2), 150);
    assert_eq!(t.freed(), [(ip("10.0.0.9"), 150)]);
}

#[test]
fn a_clock_that_jumps_back_keeps_the_order() {
    let mut t = table(&["10.0.0.0/24"], &["10.0.0.8/31"]);
    for n in [1, 2] {
        t.allocate(&key(n), V4, None, 1_000).unwrap();
    }
    t.release(&key(2), 1_000);
    t.release(&key(1), 5);
    assert_eq!(t.allocate(&key(3), V4, None, 5), Ok(ip("10.0.0.9")));
}

#[test]
fn cooldown_restarts_after_a_clock_that_was_ahead_is_corrected() {
    let year = 365 * 24 * 3_600_000;
    let mut t = table(&["10.0.0.0/24"], &["10.0.0.8/29", "10.0.0.33/32"]);
    let single = Some(net("10.0.0.33/32"));
    for n in 1..=2 {
        t.allocate(&key(n), V4, None, year).unwrap();
    }
    t.claim(&key(3), ip("10.0.0.33"), year).unwrap();
    for n in [3, 2, 1] {
        t.release(&key(n), year);
    }
    // Shortly afterward, the clock is corrected.
    assert_eq!((t.pick_surplus(V4, 1_000), t.cooled_count(V4, 1_000)), (None, 6));
    assert_eq!((t.pick_surplus(V4, 1_099), t.cooled_count(V4, 1_099)), (None, 6));
    assert_eq!((t.pick_surplus(V4, 1_100), t.cooled_count(V4, 1_100)), (single, 9));
    let order = ["10.0.0.33", "10.0.0.9", "10.0.0.8"].map(ip);
    assert_eq!(t.freed(), order.map(|address| (address, 1_000)));

    // The same applies to addresses restored from the journal, and to withheld addresses.
    let mut t = LeaseTable::new(100);
    t.restore_freed(ip("10.0.0.8"), year);
    t.set_blocks(&nets(&["10.0.0.0/24"]), &nets(&["10.0.0.8/31"]));
    t.withhold(net("10.0.0.8/32")).unwrap();
    t.allocate(&key(1), V4, None, 1_000).unwrap();
    t.unwithhold(net("10.0.0.8/32"));
    assert_eq!((t.cooled_count(V4, 1_099), t.cooled_count(V4, 1_100)), (0, 1));
}

#[test]
fn within_a_subnet() {
    let mut t = table(&["10.0.0.0/24"], &["10.0.0.0/28"]);
    let subnet = Some(net("10.0.0.4/30"));
    assert_eq!(t.allocate(&key(1), V4, subnet, 0), Ok(ip("10.0.0.5")));
    assert_eq!(t.allocate(&key(1), V4, subnet, 0), Ok(ip("10.0.0.5")));
    assert_eq!(t.allocate(&key(1), V4, Some(net("10.0.0.8/29")), 0), Ok(ip("10.0.0.9")));
    assert_eq!(t.addresses(&key(1)).len(), 2);
    assert_eq!(t.allocate(&key(2), V4, subnet, 0), Ok(ip("10.0.0.6")));
    assert_eq!(t.allocate(&key(3), V4, subnet, 0), Err(AllocError::Full));
    t.release_one(&key(1), ip("10.0.0.5"), 1);
    assert_eq!(t.allocate(&key(3), V4, subnet, 1), Ok(ip("10.0.0.5")));
    let outside = net("10.9.0.0/24");
    assert_eq!(
        t.allocate(&key(4), V4, Some(outside), 0),
        Err(AllocError::OutOfRange { within: outside })
    );
    assert!(t.allocate(&key(4), V6, subnet, 0).is_err());
}

#[test]
fn claiming_and_adopting() {
    let mut t = table(&["10.0.0.0/24"], &["10.0.0.0/29"]);
    assert_eq!(t.claim(&key(1), ip("10.0.0.3"), 0), Ok(()));
    assert_eq!(t.claim(&key(1), ip("10.0.0.3"), 0), Ok(()));
    let held = ClaimError::Held { by: key(1) };
    assert_eq!(t.claim(&key(2), ip("10.0.0.3"), 0), Err(held));
    assert_eq!(t.claim(&key(2), ip("10.0.0.0"), 0), Err(ClaimError::Reserved));
    assert_eq!(t.claim(&key(2), ip("10.0.0.9"), 0), Err(ClaimError::NotOwned));
    assert_eq!(t.claim(&key(2), ip("10.1.0.9"), 0), Err(ClaimError::OutOfRange));
    t.withhold(net("10.0.0.4/31")).unwrap();
    assert_eq!(t.claim(&key(2), ip("10.0.0.4"), 0), Err(ClaimError::Withheld));

    assert_eq!(t.adopt(&key(3), ip("10.0.0.3")), Err(Held { by: key(1) }));
    assert_eq!(t.adopt(&key(3), ip("10.0.0.77")), Ok(()));
    assert_eq!(t.foreign_leases(), [(key(3), ip("10.0.0.77"))]);
    assert_eq!(t.release(&key(3), 0), [ip("10.0.0.77")]);
    assert_eq!((t.free_count(V4), t.owned_count(V4), t.len()), (4, 7, 1));
}

#[test]
fn leases_survive_the_loss_of_their_block() {
    let mut t = table(&["10.0.0.0/24"], &["10.0.0.0/29", "10.0.0.8/29"]);
    t.claim(&key(1), ip("10.0.0.9"), 0).unwrap();
    t.claim(&key(2), ip("10.0.0.10"), 0).unwrap();
    t.release(&key(2), 5);
    let lost = t.set_blocks(&nets(&["10.0.0.0/24"]), &nets(&["10.0.0.0/29"]));
    assert_eq!(lost, [(key(1), ip("10.0.0.9"))]);
    assert_eq!(t.holder(ip("10.0.0.9")), Some(&key(1)));
    // The block is regained. The address is still leased and is not allocated twice.
    assert_eq!(t.set_blocks(&nets(&["10.0.0.0/24"]), &nets(&["10.0.0.8/29"])), []);
    assert_eq!(t.free_count(V4), 7);
    assert_eq!(t.claim(&key(3), ip("10.0.0.9"), 9), Err(ClaimError::Held { by: key(1) }));
}

#[test]
fn donations() {
    let mut t = table(&["10.0.0.0/24"], &["10.0.0.0/28", "10.0.0.64/26"]);
    // 15 + 64 addresses are free. Half of that is 39, so the donation is the highest /27.
    assert_eq!(t.pick_donation(V4, None), Some(net("10.0.0.96/27")));
    t.withhold(net("10.0.0.96/27")).unwrap();
    assert!(t.withhold(net("10.0.0.96/28")).is_err());
    assert_eq!(t.pick_donation(V4, None), Some(net("10.0.0.80/28")));
    assert_eq!(t.pick_donation(V6, None), None);
    assert_eq!(t.pick_donation(V4, Some(ip("10.0.0.5"))), Some(net("10.0.0.5/32")));
    for unavailable in ["10.0.0.0", "10.0.0.96", "10.0.0.200", "fd00::1"] {
        assert_eq!(t.pick_donation(V4, Some(ip(unavailable))), None, "{unavailable}");
    }
    assert_eq!(t.idle_blocks(), nets(&["10.0.0.0/28"]));
    t.unwithhold(net("10.0.0.96/27"));
    assert_eq!(t.idle_blocks().len(), 2);
    t.allocate(&key(1), V4, None, 0).unwrap();
    assert_eq!(t.idle_blocks(), nets(&["10.0.0.64/26"]));
    assert!(t.withhold(net("10.0.0.0/29")).is_err());
    t.release(&key(1), 50);
    assert!(
        t.is_cooling_down(net("10.0.0.0/28"), 149) && !t.is_cooling_down(net("10.0.0.0/28"), 150)
    );

    // A never-used prefix is preferred over a previously used one.
    let mut t = table(&["10.0.0.0/24"], &["10.0.0.8/30"]);
    t.claim(&key(1), ip("10.0.0.10"), 0).unwrap();
    t.release(&key(1), 0);
    assert_eq!(t.pick_donation(V4, None), Some(net("10.0.0.8/31")));

    // The last usable address can be donated, but a reserved address alone cannot.
    let mut t = table(&["10.0.0.0/24"], &["10.0.0.0/31"]);
    assert_eq!(t.pick_donation(V4, None), Some(net("10.0.0.0/31")));
    t.allocate(&key(1), V4, None, 0).unwrap();
    assert_eq!(t.pick_donation(V4, None), None);
}

#[test]
fn idle_fragments_are_returned_but_one_block_is_kept() {
    // Standard blocks are /29.
    let blocks = ["10.0.0.8/29", "10.0.0.16/29", "10.0.0.24/30", "10.0.0.33/32"];
    let (single, four) = (Some(net("10.0.0.33/32")), Some(net("10.0.0.24/30")));
    let mut t = table(&["10.0.0.0/24"], &blocks);
    assert_eq!((t.pick_surplus(V4, 0), t.pick_surplus(V6, 0)), (single, None));
    // Leased, cooling and withheld fragments are not returned.
    t.claim(&key(1), ip("10.0.0.33"), 0).unwrap();
    assert_eq!(t.pick_surplus(V4, 0), four);
    t.release(&key(1), 50);
    assert_eq!((t.pick_surplus(V4, 149), t.pick_surplus(V4, 150)), (four, single));
    t.withhold(net("10.0.0.33/32")).unwrap();
    assert_eq!(t.pick_surplus(V4, 150), four);
    t.withhold(net("10.0.0.24/30")).unwrap();
    assert_eq!(t.pick_surplus(V4, 150), None, "whole blocks stay");

    let mut t = table(&["10.0.0.0/24"], &["10.0.0.8/29", "10.0.0.33/32"]);
    assert_eq!(t.pick_surplus(V4, 0), single);
    t.allocate(&key(1), V4, None, 0).unwrap();
    assert_eq!(t.pick_surplus(V4, 0), None, "the fragment is one of the eight addresses to keep");
    t.release(&key(1), 50);
    assert_eq!(
        (t.pick_surplus(V4, 149), t.pick_surplus(V4, 150)),
        (None, single),
        "the freed address is in its cooldown"
    );
    // With several ranges, the largest block size determines how many addresses are kept.
    let mut t = table(&["10.0.0.0/24", "10.1.0.0/16"], &["10.0.0.8/29", "10.0.0.33/32"]);
    assert_eq!(t.pick_surplus(V4, 0), None);
}

#[test]
fn huge_blocks_are_handled_efficiently() {
    let mut t = table(&["10.0.0.0/8", "fd00::/48"], &["10.0.0.0/8", "fd00::/48"]);
    assert_eq!(t.allocate(&key(1), V6, None, 0), Ok(ip("fd00::1")));
    assert_eq!(t.allocate(&key(1), V4, None, 0), Ok(ip("10.0.0.1")));
    assert_eq!(t.free_count(V6), u64::MAX);
    assert_eq!(t.free_count(V4), (1 << 24) - 3);
    assert_eq!(t.pick_donation(V4, None), Some(net("10.192.0.0/10")));
    assert_eq!(t.pick_donation(V6, None).map(|p| p.prefix_len()), Some(50));
}

#[derive(Debug, Clone)]
enum Step {
    Allocate(u8, Option<(Index, u8)>),
    Claim(u8, Index),
    Adopt(u8, Index),
    Release(u8),
    ReleaseOne(Index),
    Blocks(Vec<Index>),
    Donate(Option<Index>),
    Unwithhold(Index),
}

fn step() -> impl Strategy<Value = Step> {
    let index = any::<Index>;
    let who = || 0..12u8;
    prop_oneof![
        8 => (who(), prop::option::weighted(0.2, (index(), 1..4u8))).prop_map(|(n, w)| Step::Allocate(n, w)),
        3 => (who(), index()).prop_map(|(n, i)| Step::Claim(n, i)),
        1 => (who(), index()).prop_map(|(n, i)| Step::Adopt(n, i)),
        4 => who().prop_map(Step::Release),
        3 => index().prop_map(Step::ReleaseOne),
        2 => vec(index(), 0..7).prop_map(Step::Blocks),
        3 => prop::option::weighted(0.3, index()).prop_map(Step::Donate),
        3 => index().prop_map(Step::Unwithhold),
    ]
}

const RANGE: &str = "10.0.0.0/27";

/// Reference model that tracks each address individually.
#[derive(Default)]
struct Model {
    blocks: Vec<IpNet>,
    held: BTreeMap<IpAddr, AttachmentKey>,
    withheld: BTreeSet<IpNet>,
    /// Order in which addresses were freed. The test is too short for any cooldown to end.
    freed: BTreeMap<IpAddr, u64>,
}

impl Model {
    fn owns(&self, address: IpAddr) -> bool {
        self.blocks.iter().any(|block| block.contains(&address))
    }

    fn free(&self) -> Vec<IpAddr> {
        let free = |a: &IpAddr| {
            self.owns(*a)
                && !is_reserved(&nets(&[RANGE]), *a)
                && !self.held.contains_key(a)
                && !self.withheld.iter().any(|net| net.contains(a))
        };
        addresses(&net(RANGE)).into_iter().filter(free).collect()
    }

    /// Returns the next address to allocate: never-used ones first, then the least recently freed.
    fn next(&self, within: Option<IpNet>) -> Option<IpAddr> {
        let fits = |a: &IpAddr| match within {
            None => true,
            Some(net) if net.prefix_len() > 30 => net.contains(a),
            Some(net) => net.contains(a) && *a != net.network() && *a != net.broadcast(),
        };
        let order = |a: &IpAddr| (self.freed.get(a).copied().unwrap_or(0), *a);
        self.free().into_iter().filter(fits).min_by_key(order)
    }

    fn release(&mut self, address: IpAddr, serial: u64) {
        self.held.remove(&address);
        self.freed.insert(address, serial);
    }

    fn hold(&mut self, address: IpAddr, key: AttachmentKey) {
        self.freed.remove(&address);
        self.held.insert(address, key);
    }
}

fn check(table: &LeaseTable, model: &Model) {
    let range = nets(&[RANGE]);
    for address in addresses(&range[0]) {
        assert_eq!(table.holder(address), model.held.get(&address));
    }
    let mut listed: Vec<_> =
        table.iter().flat_map(|(k, list)| list.iter().map(|a| (*a, k.clone()))).collect();
    listed.sort();
    assert_eq!(listed, model.held.clone().into_iter().collect::<Vec<_>>());
    let free = model.free();
    assert_eq!(table.free_count(V4), free.len() as u64);
    let owned: u128 = model.blocks.iter().map(|block| usable_count_in(&range, block)).sum();
    assert_eq!(u128::from(table.owned_count(V4)), owned);
    assert_eq!(
        table.withheld().collect::<Vec<_>>(),
        model.withheld.iter().copied().collect::<Vec<_>>()
    );

    let given = table.pick_donation(V4, None);
    assert_eq!(given.is_none(), free.is_empty());
    if let Some(part) = given {
        let count = usable_count_in(&range, &part) as usize;
        assert!(count >= 1 && count <= (free.len() / 2).max(1), "{part} of {free:?}");
        for address in addresses(&part) {
            assert!(is_reserved(&range, address) || free.contains(&address));
        }
    }
    for block in table.idle_blocks() {
        assert!(addresses(&block).iter().all(|a| is_reserved(&range, *a) || free.contains(a)));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn lease_table_matches_the_model(steps in vec(step(), 0..120)) {
        let range = nets(&[RANGE]);
        let all = addresses(&range[0]);
        let quarters: Vec<IpNet> = range[0].subnets(30).unwrap().collect();
        let mut table = LeaseTable::new(1_000);
        table.set_blocks(&range, &nets(&["10.0.0.0/29", "10.0.0.24/29"]));
        let mut model = Model { blocks: nets(&["10.0.0.0/29", "10.0.0.24/29"]), ..Model::default() };
        for (step, serial) in steps.into_iter().zip(1u64..) {
            match step {
                Step::Allocate(n, within) => {
                    let within = within
                        .map(|(i, bits)| IpNet::new(*i.get(&all), 32 - bits).unwrap().trunc());
                    let fits = |a: &IpAddr| within.is_none_or(|net| net.contains(a));
                    let got = table.allocate(&key(n), V4, within, serial);
                    let known = model.held.iter().any(|(a, k)| *k == key(n) && fits(a));
                    if known {
                        let address = got.unwrap();
                        prop_assert_eq!(model.held.get(&address), Some(&key(n)));
                        prop_assert!(fits(&address));
                    } else {
                        prop_assert_eq!(got.ok(), model.next(within));
                        if let Ok(address) = got {
                            model.hold(address, key(n));
                        }
                    }
                }
                Step::Claim(n, index) => {
                    let address = *index.get(&all);
                    let allowed = model.free().contains(&address)
                        || model.held.get(&address) == Some(&key(n));
                    prop_assert_eq!(table.claim(&key(n), address, serial).is_ok(), allowed);
                    if allowed {
                        model.hold(address, key(n));
                    }
                }
                Step::Adopt(n, index) => {
                    let address = *index.get(&all);
                    let allowed = model.held.get(&address).is_none_or(|k| *k == key(n));
                    prop_assert_eq!(table.adopt(&key(n), address).is_ok(), allowed);
                    if allowed {
                        model.hold(address, key(n));
                    }
                }
                Step::Release(n) => {
                    for address in table.release(&key(n), serial) {
                        prop_assert_eq!(model.held.get(&address), Some(&key(n)));
                        // Addresses that are released together keep their order.
                        let place = model.freed.len() as u64;
                        model.release(address, serial * 1_000 + place);
                    }
                }
                Step::ReleaseOne(index) => {
                    let address = *index.get(&all);
                    let holder = model.held.get(&address).cloned();
                    let done = table.release_one(&holder.clone().unwrap_or_else(|| key(0)), address, serial);
                    prop_assert_eq!(done, holder.is_some());
                    if done {
                        model.release(address, serial * 1_000);
                    }
                }
                Step::Blocks(list) => {
                    let blocks: BTreeSet<_> = list.iter().map(|i| *i.get(&quarters)).collect();
                    model.blocks = blocks.into_iter().collect();
                    let lost = table.set_blocks(&range, &model.blocks);
                    let expected: Vec<_> = model
                        .held
                        .iter()
                        .filter(|(a, _)| !model.owns(**a))
                        .map(|(a, k)| (k.clone(), *a))
                        .collect();
                    prop_assert_eq!(lost, expected);
                }
                Step::Donate(address) => {
                    let address = address.map(|i| *i.get(&all));
                    if let Some(prefix) = table.pick_donation(V4, address) {
                        table.withhold(prefix).unwrap();
                        model.withheld.insert(prefix);
                    } else if let Some(address) = address {
                        prop_assert!(!model.free().contains(&address));
                    }
                }
                Step::Unwithhold(index) => {
                    if !model.withheld.is_empty() {
                        let prefix = *index.get(&model.withheld.iter().copied().collect::<Vec<_>>());
                        table.unwithhold(prefix);
                        model.withheld.remove(&prefix);
                    }
                }
            }
            check(&table, &model);
        }
    }
}
