//! Named networks in the ledger and in the lease table.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

mod common;

use common::{Log, addresses, granted, ip, net, nets, node};
use proptest::collection::vec;
use proptest::prelude::*;
use weft_ipam::leases::AllocError;
use weft_ipam::ledger::MAX_NETWORKS;
use weft_ipam::{LeaseTable, Ledger};
use weft_proto::Family;
use weft_proto::attachment::AttachmentKey;
use weft_proto::frame::Frame;
use weft_proto::ledger::{Isolation, Op, Outcome};

fn join_as(number: u8, user: &str, name: &str, subnets: &[&str], isolation: Isolation) -> Op {
    let (user, name) = (user.to_owned(), name.to_owned());
    Op::JoinNetwork { node: node(number), user, name, subnets: nets(subnets), isolation }
}

fn join(number: u8, name: &str, subnets: &[&str]) -> Op {
    join_as(number, "docker", name, subnets, Isolation::Isolated)
}

fn leave(number: u8, name: &str, user: Option<&str>) -> Op {
    Op::LeaveNetwork { node: node(number), user: user.map(str::to_owned), name: name.to_owned() }
}

/// Returns the message of a rejection, after checking that the command changed nothing.
fn rejection(log: &mut Log, op: Op) -> String {
    let state = |ledger: &Ledger| {
        let networks = ledger.networks().map(|(name, network)| (name.to_owned(), network.clone()));
        let subnets: Vec<_> = ledger.network_subnets().collect();
        (networks.collect::<Vec<_>>(), subnets, ledger.blocks().collect::<Vec<_>>())
    };
    let before = state(&log.ledger);
    let Outcome::Rejected(why) = log.run(op) else { panic!("not rejected") };
    assert_eq!(state(&log.ledger), before);
    why.to_string()
}

#[test]
fn conflicting_networks_are_rejected() {
    let mut log = Log::with_nodes(&["10.32.0.0/16", "fd00::/48"], 0, 2);
    assert_eq!(granted(&log.acquire(1, 1)), ["10.32.0.0/26"]);
    assert_eq!(log.run(join(1, "app", &["10.32.9.0/24"])), Outcome::Done);
    let internal = join_as(2, "docker", "app", &["10.32.9.0/24"], Isolation::Internal);
    for (op, expected) in [
        (join(2, "app", &["10.32.8.0/24"]), "already exists with 10.32.9.0/24"),
        (join(2, "app", &["10.32.9.0/24", "fd00:0:0:9::/64"]), "already exists with"),
        (internal, "but this request is for an internal network"),
        (join(2, "other", &["10.32.8.0/23"]), "overlaps 10.32.9.0/24 of the network `app`"),
        (join(2, "other", &["fd00::/64", "10.32.9.128/25"]), "of the network `app`"),
        (join(2, "other", &["10.32.0.0/24"]), "a block of node node1"),
        (join(2, "other", &["10.32.0.32/28"]), "a block of node node1"),
        (join(2, "other", &["172.28.0.0/16"]), "not inside the pod CIDR"),
        (join(2, "other", &["10.32.8.1/24"]), "did you mean 10.32.8.0/24"),
        (join(2, "other", &["10.32.8.0/30"]), "too small"),
        (join(2, "other", &["10.32.7.0/24", "10.32.8.0/24"]), "one IPv4 subnet"),
        (join(2, "other", &[]), "one IPv4 subnet"),
        (join(2, "a/b", &["10.32.8.0/24"]), "a network name has"),
        (join(9, "other", &["10.32.8.0/24"]), "not a member"),
    ] {
        let message = rejection(&mut log, op);
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn the_number_of_networks_is_limited_and_suggested_subnets_are_free() {
    let mut log = Log::with_nodes(&["10.32.0.0/12"], 0, 1);
    let next = |log: &Log, number: usize| {
        let subnet = log.ledger.free_subnet(Family::V4, 8).unwrap().to_string();
        join(1, &format!("net{number}"), &[&subnet])
    };
    for number in 0..MAX_NETWORKS {
        assert_eq!(log.run(next(&log, number)), Outcome::Done);
    }
    let one_more = next(&log, MAX_NETWORKS);
    assert!(rejection(&mut log, one_more).contains("256 networks"));
}

#[test]
fn a_network_lasts_until_its_last_user_leaves() {
    let mut log = Log::with_nodes(&["10.32.0.0/16"], 0, 2);
    let empty = log.ledger.unowned(Family::V4);
    let podman = join_as(1, "podman", "app", &["10.32.9.0/24"], Isolation::Isolated);
    for op in [join(1, "app", &["10.32.9.0/24"]), podman, join(2, "app", &["10.32.9.0/24"])] {
        assert_eq!(log.run(op), Outcome::Done);
    }
    assert_eq!(granted(&log.claim(1, "10.32.9.9")), ["10.32.9.8/29"]);
    assert_eq!(log.ledger.unowned(Family::V4), empty - 256);
    log.run(leave(1, "app", Some("docker")));
    assert_eq!(log.ledger.blocks().count(), 1, "podman still uses the block");
    log.run(leave(1, "app", Some("podman")));
    assert!(log.ledger.blocks().count() == 0 && log.ledger.network("app").is_some());
    assert_eq!(Frame::from_bytes(&log.ledger.encode()).unwrap().version, 2);
    log.run(leave(2, "app", None));
    assert_eq!((log.ledger.network("app"), log.ledger.unowned(Family::V4)), (None, empty));
    assert_eq!(Frame::from_bytes(&log.ledger.encode()).unwrap().version, 1);
}

#[test]
fn only_a_user_gets_addresses_of_an_isolated_network() {
    let mut log = Log::with_nodes(&["10.32.0.0/16"], 50, 2);
    log.run(join(1, "app", &["10.32.9.0/24"]));
    log.claim(1, "10.32.9.9");
    let claim = Op::Claim { node: node(2), address: ip("10.32.9.99") };
    let transfer = Op::Transfer { from: node(1), to: node(2), prefix: net("10.32.9.9/32") };
    for op in [claim, transfer] {
        assert!(rejection(&mut log, op).contains("which node node2 does not use"));
    }
    log.run(Op::Evict { node: node(1) });
    log.join(1);
    assert_eq!(granted(&log.claim(1, "10.32.9.9")), ["10.32.9.8/29"], "its own, in quarantine");
}

#[test]
fn a_network_stays_while_a_removed_node_may_run_containers_in_it() {
    let mut log = Log::with_nodes(&["10.32.0.0/16"], 50, 2);
    log.run(join(1, "app", &["10.32.9.0/24"]));
    log.claim(1, "10.32.9.9");
    log.run(Op::Evict { node: node(1) });
    log.run(leave(2, "app", None));
    assert!(log.ledger.network("app").unwrap().users.is_empty());
    log.now += 50;
    log.run(leave(2, "app", None));
    assert_eq!(log.ledger.network("app"), None);
}

#[test]
fn only_a_fixed_address_is_reassigned_and_only_from_its_expected_owner() {
    let mut log = Log::with_nodes(&["10.32.0.0/16"], 50, 3);
    log.run(join_as(1, "kubernetes", "fixed", &["10.32.8.0/24"], Isolation::None));
    log.run(join(1, "app", &["10.32.9.0/24"]));
    log.claim(1, "10.32.9.9");
    assert_eq!(granted(&log.claim(1, "10.32.8.9")), ["10.32.8.9/32"]);
    let as_of = log.ledger.head().index;
    let reassign = |to, address, from, as_of| Op::Reassign {
        node: node(to),
        address: ip(address),
        from: node(from),
        as_of,
    };
    assert!(rejection(&mut log, reassign(2, "10.32.9.9", 1, as_of)).contains("not a fixed"));
    rejection(&mut log, reassign(2, "10.32.8.9", 3, as_of));
    rejection(&mut log, reassign(2, "10.32.8.9", 1, as_of - 1));
    assert_eq!(granted(&log.run(reassign(2, "10.32.8.9", 1, as_of))), ["10.32.8.9/32"]);
    rejection(&mut log, reassign(3, "10.32.8.9", 1, as_of));
    log.run(Op::Evict { node: node(2) });
    assert_eq!(granted(&log.run(reassign(3, "10.32.8.9", 2, as_of))), ["10.32.8.9/32"]);
}

#[test]
fn a_node_leases_from_a_network_only_on_request() {
    let key =
        |number: u8| AttachmentKey { container_id: number.to_string(), ifname: "eth0".into() };
    let (range, subnet) = (net("10.32.0.0/24"), net("10.32.0.8/29"));
    let mut table = LeaseTable::new(0);
    table.set_blocks_and_subnets(&[range], &[subnet, net("10.32.0.64/31")], &[subnet]);
    assert_eq!((table.free_count(Family::V4), table.owned_count(Family::V4)), (2, 10));
    let mut allocate = |number, within| table.allocate(&key(number), Family::V4, within, 0);
    assert_eq!(allocate(1, None), Ok(ip("10.32.0.64")));
    assert_eq!(allocate(2, Some(range)), Ok(ip("10.32.0.65")));
    assert_eq!(allocate(3, None), Err(AllocError::Full));
    let leased: Vec<_> =
        (10..20).filter_map(|number| allocate(number, Some(subnet)).ok()).collect();
    assert_eq!(leased, addresses(&subnet)[2..7]);
    (10..20).for_each(|number| drop(table.release(&key(number), 0)));
    assert_eq!(table.allocate(&key(3), Family::V4, None, 0), Err(AllocError::Full));
    assert_eq!(table.pick_donation(Family::V4, None), None);
    assert_eq!(table.allocate(&key(3), Family::V4, Some(subnet), 0), Ok(leased[0]));
}

fn any_op() -> impl Strategy<Value = Op> {
    let (number, offset) = (1..=3u8, 0..=255u8);
    (0..8u8, number, offset, 25..=32u8).prop_map(|(kind, number, offset, length)| {
        let prefix = net(&format!("10.0.0.{offset}/{length}")).trunc();
        let name = format!("net{}", offset % 4);
        let isolation = if length > 29 { Isolation::None } else { Isolation::Isolated };
        match kind {
            0 | 1 => join_as(number, "user", &name, &[&prefix.to_string()], isolation),
            2 => leave(number, &name, None),
            3 => Op::Acquire { node: node(number), ipv6: false, count: u32::from(length - 24) },
            4 | 5 => Op::Claim { node: node(number), address: ip(&format!("10.0.0.{offset}")) },
            6 => Op::Transfer { from: node(number), to: node(number % 3 + 1), prefix },
            _ => Op::Evict { node: node(number) },
        }
    })
}

proptest! {
    #[test]
    fn ordinary_allocations_avoid_networks(ops in vec(any_op(), 1..60)) {
        let range = net("10.0.0.0/24");
        let mut log = Log::with_nodes(&["10.0.0.0/24"], 20, 3);
        for op in ops {
            log.now += 5;
            let outcome = log.run(op.clone());
            if let Op::Evict { node } = op {
                log.join(node.0[0]);
            }
            let ledger = &log.ledger;
            let is_named = |address| ledger.network_of(address).is_some();
            if let (Op::Acquire { .. }, Outcome::Granted(blocks)) = (&op, &outcome) {
                prop_assert!(!blocks.iter().flat_map(|block| addresses(&block.prefix)).any(is_named));
            }
            prop_assert!(!ledger.unowned_in(&range, log.now + 20).is_some_and(is_named));
            let is_free = |address: &_| {
                !is_named(*address)
                    && ledger.owner_of(*address).is_none()
                    && !ledger.quarantined_prefixes().any(|held| held.prefix.contains(address))
            };
            let free = addresses(&range).into_iter().filter(is_free).count();
            prop_assert_eq!(ledger.unowned(Family::V4), free as u128);
            // Decoding also checks that no block crosses the boundary of a network.
            prop_assert_eq!(Ledger::decode(&ledger.encode()), Ok(ledger.clone()));
        }
    }
}
