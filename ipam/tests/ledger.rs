//! Tests the effect of each ledger command.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

mod common;

use common::{CLUSTER, Log, granted, ip, net, nets, node};
use weft_ipam::Ledger;
use weft_proto::Family::{V4, V6};
use weft_proto::id::{ClusterId, RequestId};
use weft_proto::ledger::{Command, Op, Outcome, Rejection};

fn expect_rejected(outcome: Outcome) -> Rejection {
    match outcome {
        Outcome::Rejected(rejection) => rejection,
        other => panic!("not rejected: {other:?}"),
    }
}

#[test]
fn positions_must_be_consecutive() {
    let mut ledger = Ledger::new();
    assert_eq!(ledger.apply(1, None), Ok(Outcome::Done));
    let before = ledger.clone();
    let gap = ledger.apply(3, None).unwrap_err();
    assert_eq!((gap.expected, gap.got), (2, 3));
    assert!(ledger.apply(1, None).is_err());
    assert_eq!(ledger, before);
    assert_eq!(ledger.head().index, 1);
}

#[test]
fn cluster_is_bootstrapped_only_once() {
    let mut log = Log::bootstrapped(&["fd00::/120", "10.0.0.0/24"], 0);
    assert_eq!(log.ledger.ranges(), nets(&["10.0.0.0/24", "fd00::/120"]));
    let bootstrap =
        |cluster| Op::Bootstrap { cluster, ranges: nets(&["10.9.0.0/16"]), quarantine_ms: 9 };
    assert_eq!(log.run(bootstrap(CLUSTER)), Outcome::Done);
    let rejection = expect_rejected(log.run(bootstrap(ClusterId([8; 16]))));
    assert_eq!(rejection, Rejection::AlreadyBootstrapped { cluster: CLUSTER });
    assert_eq!((log.ledger.cluster(), log.ledger.quarantine_ms()), (Some(CLUSTER), 0));
}

#[test]
fn bad_ranges_are_rejected() {
    for bad in
        [&["10.0.0.1/24"][..], &[], &["10.0.0.0/31"], &["10.0.0.0/8", "10.1.0.0/16"], &["::/0"]]
    {
        let mut ledger = Ledger::new();
        let op = Op::Bootstrap { cluster: CLUSTER, ranges: nets(bad), quarantine_ms: 0 };
        let request = RequestId { node: node(1), session: 1, seq: 1 };
        assert!(
            matches!(ledger.early_rejection(&request, &op), Some(Rejection::Bad(_))),
            "{bad:?}"
        );
        let outcome = ledger.apply(1, Some(&Command { request, at_ms: 0, op })).unwrap();
        assert!(matches!(outcome, Outcome::Rejected(Rejection::Bad(_))), "{bad:?}: {outcome:?}");
        assert_eq!(ledger.cluster(), None);
    }
}

#[test]
fn exhaustion_is_reported_without_a_log_entry() {
    let mut log = Log::with_nodes(&["10.0.0.0/28"], 500, 2);
    log.acquire(2, 1);
    let request_id = |seq| RequestId { node: node(1), session: 1, seq };
    let op = Op::Acquire { node: node(1), ipv6: false, count: 256 };
    assert_eq!(log.ledger.early_rejection(&request_id(1), &op), None);
    let all = log.apply(Command { request: request_id(1), at_ms: log.now, op: op.clone() });
    assert!(matches!(all, Outcome::Granted(_)), "{all:?}");
    let rejection = Rejection::Exhausted { ranges: nets(&["10.0.0.0/28"]) };
    assert_eq!(log.ledger.early_rejection(&request_id(2), &op), Some(rejection.clone()));
    assert_eq!(
        log.ledger.early_rejection(&request_id(1), &op),
        None,
        "the request has a cached outcome"
    );
    // The early rejection matches the outcome of a log entry.
    let entry = Command { request: request_id(2), at_ms: log.now, op: op.clone() };
    assert_eq!(log.apply(entry), Outcome::Rejected(rejection));
    // Only a log entry advances the ledger's clock.
    log.run(Op::Evict { node: node(2) });
    assert_eq!(log.ledger.early_rejection(&request_id(3), &op), None);
    log.now += 500;
    let after_quarantine = log.apply(Command { request: request_id(3), at_ms: log.now, op });
    assert!(matches!(after_quarantine, Outcome::Granted(_)), "{after_quarantine:?}");
}

/// A node whose `EXPOSE_IP` is owned by another node retries the claim every few seconds for as
/// long as it runs.
#[test]
fn claim_of_another_nodes_address_is_rejected_without_a_log_entry() {
    let mut log = Log::with_nodes(&["10.0.0.0/24"], 0, 2);
    log.claim(2, "10.0.0.1");
    let request_id = |seq| RequestId { node: node(1), session: 1, seq };
    let claim = |address| Op::Claim { node: node(1), address: ip(address) };
    let is_rejected = |log: &Log, seq, address| {
        log.ledger.early_rejection(&request_id(seq), &claim(address)).is_some()
    };
    let rejection = Rejection::NotOwner { prefix: net("10.0.0.1/32"), owner: Some(node(2)) };
    assert_eq!(
        log.ledger.early_rejection(&request_id(1), &claim("10.0.0.1")),
        Some(rejection.clone())
    );
    // The early rejection matches the outcome of a log entry.
    let entry = Command { request: request_id(1), at_ms: log.now, op: claim("10.0.0.1") };
    assert_eq!(log.apply(entry), Outcome::Rejected(rejection));
    assert!(!is_rejected(&log, 1, "10.0.0.1"), "the request has a cached outcome");
    // Claims of unowned, reserved or the node's own addresses need a log entry.
    assert!(!is_rejected(&log, 2, "10.0.0.200") && !is_rejected(&log, 2, "10.0.0.0"));
    log.claim(1, "10.0.0.200");
    assert!(!is_rejected(&log, 2, "10.0.0.200"));
}

#[test]
fn commands_before_bootstrap_are_rejected() {
    let mut ledger = Ledger::new();
    let request = RequestId { node: node(1), session: 1, seq: 1 };
    let op = Op::Acquire { node: node(1), ipv6: false, count: 1 };
    let outcome = ledger.apply(1, Some(&Command { request, at_ms: 5, op }));
    assert_eq!(outcome, Ok(Outcome::Rejected(Rejection::NotBootstrapped)));
}

#[test]
fn joining() {
    let mut log = Log::bootstrapped(&["10.0.0.0/24"], 0);
    let join = |number, name: &str, range: &str, replace| Op::Join {
        node: node(number),
        name: name.into(),
        ranges: nets(&[range]),
        replace,
    };
    let joined = Outcome::Joined { cluster: CLUSTER };
    assert_eq!(log.run(join(1, "a", "10.0.0.0/24", false)), joined);
    assert_eq!(log.ledger.member(node(1)).unwrap().joined_at, 2);
    assert_eq!(log.run(join(1, "a", "10.0.0.0/24", false)), joined);
    assert_eq!(log.ledger.member(node(1)).unwrap().joined_at, 2);

    let rejection = expect_rejected(log.run(join(2, "b", "10.0.0.0/16", false)));
    assert!(matches!(rejection, Rejection::RangeDiffers { .. }), "{rejection}");
    let rejection = expect_rejected(log.run(join(2, "a", "10.0.0.0/24", false)));
    assert_eq!(rejection, Rejection::NameTaken { name: "a".into(), holder: node(1) });
    assert!(matches!(
        expect_rejected(log.run(join(2, "", "10.0.0.0/24", false))),
        Rejection::Bad(_)
    ));

    // The current holder of the name is evicted first and loses its blocks.
    log.acquire(1, 1);
    assert_eq!(log.run(join(2, "a", "10.0.0.0/24", true)), joined);
    assert_eq!(log.ledger.member(node(1)), None);
    assert_eq!(log.ledger.node_by_name("a"), Some(node(2)));
    assert_eq!(log.ledger.blocks().count(), 0);

    // A node may change its name.
    assert_eq!(log.run(join(2, "c", "10.0.0.0/24", false)), joined);
    assert_eq!((log.ledger.node_by_name("a"), log.ledger.members().count()), (None, 1));
}

#[test]
fn nodes_are_spread_out_and_get_adjacent_blocks() {
    let mut log = Log::with_nodes(&["10.32.0.0/12"], 0, 3);
    assert_eq!(granted(&log.acquire(1, 1)), ["10.32.0.0/26"]);
    assert_eq!(granted(&log.acquire(2, 1)), ["10.40.0.0/26"]);
    assert_eq!(granted(&log.acquire(3, 1)), ["10.36.0.0/26"]);
    assert_eq!(granted(&log.acquire(1, 3)), ["10.32.0.64/26", "10.32.0.128/26", "10.32.0.192/26"]);
    let own: Vec<_> = log.ledger.blocks_of(node(1)).map(|b| b.epoch).collect();
    assert_eq!(own, [5, 8, 8, 8]);
    assert_eq!(log.ledger.owner_of(ip("10.40.0.9")).unwrap().owner, node(2));
    assert_eq!(log.ledger.unowned(V4), (1 << 20) - 6 * 64);
}

#[test]
fn acquire_takes_fragments_last_and_skips_reserved_addresses() {
    let mut log = Log::with_nodes(&["10.0.0.0/30"], 0, 2);
    // Blocks are single addresses here, and the first and last are reserved.
    assert_eq!(granted(&log.acquire(1, 9)), ["10.0.0.1/32", "10.0.0.2/32"]);
    assert!(matches!(expect_rejected(log.acquire(2, 1)), Rejection::Exhausted { .. }));

    let mut log = Log::with_nodes(&["10.0.0.0/28"], 0, 2);
    assert!(matches!(expect_rejected(log.acquire(1, 0)), Rejection::Bad(_)));
    assert_eq!(granted(&log.acquire(1, 256)).len(), 8);
    let prefixes = nets(&["10.0.0.5/32", "10.0.0.9/32"]);
    log.run(Op::Release { node: node(1), prefixes });
    assert_eq!(granted(&log.acquire(2, 5)), ["10.0.0.5/32"]);
    assert!(log.ledger.can_acquire(node(2), V4));
    assert_eq!(granted(&log.acquire(2, 5)), ["10.0.0.9/32"]);
    log.run(Op::Release { node: node(1), prefixes: nets(&["10.0.0.0/32"]) });
    assert_eq!((log.ledger.unowned(V4), log.ledger.can_acquire(node(2), V4)), (1, false));
}

#[test]
fn claims() {
    let mut log = Log::with_nodes(&["10.0.0.0/24"], 0, 2);
    assert_eq!(granted(&log.claim(1, "10.0.0.13")), ["10.0.0.8/29"]);
    assert_eq!(granted(&log.claim(1, "10.0.0.12")), ["10.0.0.8/29"]);
    assert_eq!(
        expect_rejected(log.claim(2, "10.0.0.12")),
        Rejection::NotOwner { prefix: net("10.0.0.12/32"), owner: Some(node(1)) }
    );
    let parts = nets(&["10.0.0.12/30", "10.0.0.10/32"]);
    assert_eq!(log.run(Op::Release { node: node(1), prefixes: parts }), Outcome::Done);
    assert_eq!(granted(&log.claim(2, "10.0.0.13")), ["10.0.0.12/30"]);
    assert_eq!(granted(&log.claim(2, "10.0.0.10")), ["10.0.0.10/32"]);
    for outside in ["10.0.0.0", "10.0.0.255", "10.0.1.1", "fd00::1"] {
        assert!(matches!(expect_rejected(log.claim(1, outside)), Rejection::OutOfRange { .. }));
    }
    assert_eq!(
        expect_rejected(log.claim(9, "10.0.0.99")),
        Rejection::UnknownNode { node: node(9) }
    );
}

#[test]
fn finds_an_unowned_address_in_a_subnet() {
    let mut log = Log::with_nodes(&["10.0.0.0/24"], 500, 2);
    let free = |log: &Log, subnet: &str| log.ledger.unowned_in(&net(subnet), 1_499);
    assert_eq!(free(&log, "10.0.0.0/26"), Some(ip("10.0.0.1")));
    // The subnet is wider than the range, whose first and last addresses are reserved.
    assert_eq!(free(&log, "10.0.0.0/16"), Some(ip("10.0.0.1")));
    assert_eq!(free(&log, "10.0.0.64/26"), Some(ip("10.0.0.65")));
    // Blocks are /29 here.
    assert_eq!(granted(&log.claim(1, "10.0.0.65")), ["10.0.0.64/29"]);
    assert_eq!(free(&log, "10.0.0.64/26"), Some(ip("10.0.0.72")));
    assert_eq!(granted(&log.claim(2, "10.0.0.72")), ["10.0.0.72/29"]);
    assert_eq!(free(&log, "10.0.0.64/28"), None);
    for outside in ["10.0.1.0/24", "fd00::/64"] {
        assert_eq!(free(&log, outside), None, "{outside}");
    }
    // An evicted node's addresses count as free once the quarantine expires, even before a command
    // has advanced the ledger's clock.
    log.run(Op::Evict { node: node(2) });
    assert_eq!(free(&log, "10.0.0.64/28"), None);
    let expired = ip("10.0.0.72");
    assert_eq!(log.ledger.unowned_in(&net("10.0.0.64/28"), 1_500), Some(expired));
    assert_eq!(log.ledger.unowned_in(&net("10.0.0.64/29"), 1_500), None);
    log.now = 1_500;
    assert_eq!(granted(&log.claim(1, "10.0.0.72")), ["10.0.0.72/29"]);
}

#[test]
fn transfer_splits_and_keeps_epochs() {
    let mut log = Log::with_nodes(&["10.0.0.0/24"], 0, 2);
    log.claim(1, "10.0.0.13");
    let epoch = log.ledger.head().index;
    let transfer = |from, to, prefix: &str| Op::Transfer {
        from: node(from),
        to: node(to),
        prefix: net(prefix),
    };
    assert_eq!(granted(&log.run(transfer(1, 2, "10.0.0.10/32"))), ["10.0.0.10/32"]);
    let blocks: Vec<_> =
        log.ledger.blocks().map(|b| (b.prefix.to_string(), b.owner, b.epoch)).collect();
    assert_eq!(
        blocks,
        [
            ("10.0.0.8/31".to_owned(), node(1), epoch),
            ("10.0.0.10/32".to_owned(), node(2), epoch + 1),
            ("10.0.0.11/32".to_owned(), node(1), epoch),
            ("10.0.0.12/30".to_owned(), node(1), epoch),
        ]
    );
    assert!(matches!(
        expect_rejected(log.run(transfer(1, 2, "10.0.0.8/29"))),
        Rejection::NotOwner { .. }
    ));
    assert!(matches!(expect_rejected(log.run(transfer(1, 1, "10.0.0.8/31"))), Rejection::Bad(_)));
    assert!(matches!(expect_rejected(log.run(transfer(1, 2, "10.0.0.13/30"))), Rejection::Bad(_)));
    assert_eq!(
        expect_rejected(log.run(transfer(1, 9, "10.0.0.8/31"))),
        Rejection::UnknownNode { node: node(9) }
    );
}

#[test]
fn release_is_all_or_nothing() {
    let mut log = Log::with_nodes(&["10.0.0.0/24"], 0, 1);
    log.acquire(1, 2);
    let before: Vec<_> = log.ledger.blocks().collect();
    let mut release = |list: &[&str]| {
        let outcome = log.run(Op::Release { node: node(1), prefixes: nets(list) });
        (outcome, log.ledger.blocks().collect::<Vec<_>>())
    };
    let (outcome, after) = release(&["10.0.0.0/29", "10.0.0.128/29"]);
    assert!(matches!(expect_rejected(outcome), Rejection::NotOwner { owner: None, .. }));
    assert_eq!(after, before);
    let (outcome, after) = release(&["10.0.0.0/29", "10.0.0.1/32"]);
    assert!(matches!(expect_rejected(outcome), Rejection::Bad(_)));
    assert_eq!(after, before);
    // Two blocks can be released as the single prefix that covers both.
    assert_eq!(release(&["10.0.0.0/28"]), (Outcome::Done, vec![]));
}

#[test]
fn quarantine_ends_with_time_and_only_the_former_owner_may_return() {
    let mut log = Log::with_nodes(&["10.0.0.0/24"], 500, 2);
    log.claim(1, "10.0.0.13");
    assert_eq!(log.run(Op::Evict { node: node(1) }), Outcome::Done);
    assert_eq!(
        expect_rejected(log.run(Op::Evict { node: node(1) })),
        Rejection::UnknownNode { node: node(1) }
    );
    assert_eq!((log.ledger.quarantined(V4), log.ledger.unowned(V4)), (8, 248));
    let quarantined: Vec<_> =
        log.ledger.quarantined_prefixes().map(|r| (r.prefix, r.until_ms)).collect();
    assert_eq!(quarantined, [(net("10.0.0.8/29"), 1_500)]);
    assert_eq!(
        expect_rejected(log.claim(2, "10.0.0.13")),
        Rejection::Quarantined { prefix: net("10.0.0.13/32"), until_ms: 1_500 }
    );
    log.now = 1_499;
    log.join(1);
    assert_eq!(granted(&log.claim(1, "10.0.0.13")), ["10.0.0.8/29"]);
    assert_eq!(log.ledger.quarantined(V4), 0);

    log.run(Op::Evict { node: node(1) });
    log.now = 1_998;
    assert!(matches!(expect_rejected(log.claim(2, "10.0.0.13")), Rejection::Quarantined { .. }));
    assert_eq!(
        (log.ledger.quarantine_expired(V4, 1_998), log.ledger.quarantine_expired(V4, 1_999)),
        (0, 8)
    );
    assert_eq!((log.ledger.quarantine_expired(V6, 1_999), log.ledger.quarantined(V4)), (0, 8));
    log.now = 1_999;
    assert_eq!(granted(&log.claim(2, "10.0.0.13")), ["10.0.0.8/29"]);
}

#[test]
fn growing_the_ranges() {
    let mut log = Log::with_nodes(&["10.0.1.0/24"], 0, 1);
    log.acquire(1, 1);
    let mut grow = |range: &str| log.run(Op::Grow { range: net(range) });
    assert_eq!(grow("10.0.1.0/24"), Outcome::Done);
    for bad in ["10.0.1.0/25", "10.0.3.1/24", "10.0.3.0/31"] {
        assert!(matches!(expect_rejected(grow(bad)), Rejection::OutOfRange { .. }), "{bad}");
    }
    assert_eq!(grow("10.0.0.0/23"), Outcome::Done);
    assert_eq!(grow("fd00::/64"), Outcome::Done);
    assert_eq!(log.ledger.ranges(), nets(&["10.0.0.0/23", "fd00::/64"]));
    assert_eq!(log.ledger.unowned(V4), 512 - 8);
    // A node that is still configured with the old range can rejoin. Any other range is rejected.
    let mut join = |range: &str| {
        log.run(Op::Join {
            node: node(1),
            name: "node1".into(),
            ranges: nets(&[range]),
            replace: false,
        })
    };
    assert_eq!(join("10.0.1.0/24"), Outcome::Joined { cluster: CLUSTER });
    assert!(matches!(expect_rejected(join("10.0.2.0/24")), Rejection::RangeDiffers { .. }));
    let outcome = log.run(Op::Acquire { node: node(1), ipv6: true, count: 1 });
    assert_eq!(granted(&outcome), ["fd00::/122"]);
}

#[test]
fn duplicate_requests_are_not_executed_again() {
    let mut log = Log::with_nodes(&["10.0.0.0/16"], 0, 2);
    let request = |session, seq| RequestId { node: node(1), session, seq };
    let acquire = |session, seq| Command {
        request: request(session, seq),
        at_ms: 0,
        op: Op::Acquire { node: node(1), ipv6: false, count: 1 },
    };
    let first = log.apply(acquire(5, 70));
    let reordered = log.apply(acquire(5, 69));
    assert_ne!(first, reordered);
    assert_eq!(log.apply(acquire(5, 70)), first);
    assert_eq!(log.apply(acquire(5, 69)), reordered);
    assert_eq!(log.apply(acquire(5, 6)), Outcome::Rejected(Rejection::Stale(request(5, 6))));
    assert_eq!(log.apply(acquire(4, 99)), Outcome::Rejected(Rejection::Stale(request(4, 99))));
    assert!(matches!(log.apply(acquire(6, 0)), Outcome::Rejected(Rejection::Bad(_))));
    assert_eq!(log.ledger.blocks().count(), 2);
    granted(&log.apply(acquire(6, 1)));
    assert_eq!(log.apply(acquire(5, 70)), Outcome::Rejected(Rejection::Stale(request(5, 70))));
}

#[test]
fn duplicate_join_does_not_re_add_an_evicted_node() {
    let mut log = Log::bootstrapped(&["10.0.0.0/16"], 0);
    let join = |seq| Command {
        request: RequestId { node: node(1), session: 1, seq },
        at_ms: 0,
        op: Op::Join {
            node: node(1),
            name: "a".into(),
            ranges: nets(&["10.0.0.0/16"]),
            replace: false,
        },
    };
    log.apply(join(1));
    log.run(Op::Evict { node: node(1) });
    assert!(matches!(log.apply(join(1)), Outcome::Rejected(Rejection::Stale(_))));
    assert_eq!(log.ledger.members().count(), 0);
    assert_eq!(log.apply(join(2)), Outcome::Joined { cluster: CLUSTER });
}
