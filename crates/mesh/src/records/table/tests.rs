use proptest::prelude::*;

use super::*;

fn record(node: u8, incarnation: u64, version: u64) -> NodeRecord {
    let id = NodeId([node; 16]);
    NodeRecord { version, ..NodeRecord::new(id, format!("n{node}"), incarnation) }
}

proptest! {
    /// Kept up to date change by change, and made of everything: the same.
    #[test]
    fn sums_follow_what_changes(
        steps in proptest::collection::vec((0..6u8, 1..9u8, 1..4u64, 0..5u64), 0..60),
    ) {
        let mut store = Records::new(record(1, 1, 0));
        for (what, n, i, v) in steps {
            let node = NodeId([n; 16]);
            match what {
                0 => drop(store.told_by_itself(record(n, i, v))),
                1 => store.remove(node, i),
                2 => store.expire(node),
                3 => drop(store.update(|own| own.leases = u32::from(n))),
                4 => store.stand((n..9).map(|n| MemberState {
                    node: NodeId([n; 16]),
                    session: i,
                    rejoins: 0,
                    incarnation: 0,
                    down: v > 2,
                }).collect()),
                _ => drop(store.offer(record(n, i, v))),
            }
            let kept = *store.sums();
            store.sums = None;
            prop_assert_eq!(&kept, store.sums());
        }
    }
}

#[test]
fn nonsense_is_refused() {
    let mut store = Records::new(record(1, 1, 0));
    let broken: [fn(&mut NodeRecord); 6] = [
        |r| r.name.clear(),
        |r| r.name = "x".repeat(254),
        |r| r.name = "a\nb".to_owned(),
        |r| r.underlay = vec!["10.0.0.1".parse().unwrap(); 9],
        |r| r.underlay = vec!["0.0.0.0".parse().unwrap()],
        |r| r.mesh_port = 0,
    ];
    for spoil in broken {
        let mut bad = record(2, 1, 1);
        spoil(&mut bad);
        assert!(matches!(store.offer(bad), Offer::Refused(_)));
        assert!(!store.update(spoil));
    }
    assert_eq!(store.len(), 1);
}

#[test]
fn standings_of_nodes_that_never_were_are_nothing() {
    let store = Records::new(record(1, 1, 0));
    let member_state = |n: u8, incarnation| MemberState {
        node: NodeId([n; 16]),
        session: 1,
        rejoins: 0,
        incarnation,
        down: false,
    };
    let told = vec![member_state(4, 0), member_state(3, 0), member_state(1, 0), member_state(1, 1)];
    let kept = store.of_known(told, &[NodeId([3; 16])]);
    assert_eq!(kept.iter().map(|s| s.node.0[0]).collect::<Vec<_>>(), [1, 3]);
}

#[test]
fn a_removed_node_stays_away_until_a_later_life() {
    let mut store = Records::new(record(1, 1, 0));
    let two = NodeId([2; 16]);
    assert_eq!(store.offer(record(2, 5, 1)), Offer::Fresh);
    store.remove(two, 0);
    assert!(store.removed(two));
    assert_eq!(store.removed_of([NodeId([1; 16]), two, NodeId([3; 16])]), [two]);
    assert!(matches!(store.offer(record(2, 5, 9)), Offer::Refused(_)));
    assert!(store.compare(store.iter(), &[(two, 5, 9)]).1.is_empty());
    assert_eq!(store.offer(record(2, 5 + RETURN_AFTER_MS + 1, 0)), Offer::Fresh);
    store.remove(two, 0);
    store.unremove(two);
    assert_eq!(store.offer(record(2, 5, 1)), Offer::Fresh);
    store.expire(two);
    assert!(matches!(store.offer(record(2, 5, 2)), Offer::Refused(_)));
    assert_eq!(store.offer(record(2, 6, 0)), Offer::Fresh);
    store.remove(NodeId([1; 16]), 0);
    assert!(store.own().is_some());
}

#[test]
fn who_was_forgotten_for_dead_and_speaks_is_back() {
    let mut store = Records::new(record(1, 1, 0));
    let two = NodeId([2; 16]);
    assert_eq!(store.offer(record(2, 5, 1)), Offer::Fresh);
    store.expire(two);
    assert!(matches!(store.offer(record(2, 5, 2)), Offer::Refused(_)), "hearsay");
    assert_eq!(store.told_by_itself(record(2, 5, 2)), Offer::Fresh);
    assert!(!store.removed(two));
    // Forgotten first, removed then: the same as only removed.
    store.expire(two);
    store.remove(two, 10 * RETURN_AFTER_MS);
    assert!(matches!(store.told_by_itself(record(2, 5, 3)), Offer::Refused(_)));
    assert_eq!(store.offer(record(2, 5 + RETURN_AFTER_MS + 1, 0)), Offer::Fresh);
}

/// Nodes have come and gone for months.
#[test]
fn who_went_last_is_not_taken_back() {
    let mut store = Records::new(record(1, 1, 0));
    let node = |n: usize| {
        let mut id = [0; 16];
        // Each comes before all that went earlier.
        id[..8].copy_from_slice(&(usize::MAX - n).to_be_bytes());
        NodeId(id)
    };
    let all = MAX_TOMBSTONES + 50;
    for n in 0..all {
        assert_eq!(store.offer(NodeRecord::new(node(n), "n", 5)), Offer::Fresh);
        store.expire(node(n));
    }
    assert_eq!(store.tombstones.len(), MAX_TOMBSTONES);
    assert!((0..all).all(|n| store.removed(node(n)) == (n >= 50)));
}

#[test]
fn what_a_node_says_itself_stands_against_hearsay() {
    let mut store = Records::new(record(1, 1, 0));
    let two = NodeId([2; 16]);
    // A lie came first, of a stamp that nothing can overtake but itself.
    assert_eq!(store.offer(record(2, NO_STAMP - 1, NO_STAMP - 1)), Offer::Fresh);
    assert_eq!(store.told_by_itself(record(2, 5, 1)), Offer::Fresh);
    assert_eq!(store.get(two).map(stamp), Some((5, 1)));
    assert!(store.is_hearsay(&record(2, 6, 0)) && !store.is_hearsay(&record(2, 5, 0)));
    // On one connection, what comes late does not turn time back.
    assert_eq!(store.told_by_itself(record(2, 5, 3)), Offer::Fresh);
    assert_eq!(store.told_by_itself(record(2, 5, 2)), Offer::Old);
    // A new connection may be of a life whose clock is behind.
    store.connected(two);
    assert_eq!(store.told_by_itself(record(2, 4, 9)), Offer::Fresh);
    // What makes no sense changes nothing, and a removed node stays removed.
    store.connected(two);
    let bad = NodeRecord { mesh_port: 0, ..record(2, 1, 1) };
    assert!(matches!(store.told_by_itself(bad), Offer::Refused(_)));
    assert_eq!(store.get(two).map(stamp), Some((4, 9)));
    store.remove(two, 0);
    assert!(matches!(store.told_by_itself(record(2, 4, 10)), Offer::Refused(_)));
    assert!(matches!(store.told_by_itself(record(1, 9, 9)), Offer::Refused(_)));
}

#[test]
fn stamps_that_nothing_could_overtake_are_refused() {
    let mut store = Records::new(record(1, 10, 3));
    for (i, v) in [(u64::MAX, 0), (0, u64::MAX), (NO_STAMP, 1), (1, NO_STAMP)] {
        assert_eq!(store.offer(record(2, i, v)), Offer::Refused("stamp"));
    }
    let last = NodeRecord { incarnation: NO_STAMP - 1, ..record(1, 1, 1) };
    assert!(matches!(store.offer(last), Offer::Refused(_)));
    assert_eq!(store.own().map(stamp), Some((10, 3)));
    // Whoever believes otherwise is told.
    let me = NodeId([1; 16]);
    let (told, _) = store.compare(store.iter(), &[(me, NO_STAMP - 1, 1)]);
    assert_eq!(told, [Arc::new(record(1, 10, 3))]);
}

#[test]
fn the_own_record_overtakes_a_former_life() {
    let mut store = Records::new(record(1, 10, 3));
    assert_eq!(store.offer(record(1, 10, 2)), Offer::Old);
    assert_eq!(store.offer(record(1, 99, 0)), Offer::Overtaken);
    assert_eq!(store.own().map(|r| r.incarnation), Some(100));
    assert!(store.update(|r| r.leases = 4));
    assert!(!store.update(|r| r.leases = 4));
    assert!(!store.update(|r| r.node = NodeId([9; 16])));
}
