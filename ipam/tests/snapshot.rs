//! Tests that the snapshot format is frozen and that decoding validates its input.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

mod common;

use common::{CLUSTER, Log, addresses, net, node};
use proptest::collection::vec;
use proptest::prelude::*;
use weft_ipam::Ledger;
use weft_ipam::ledger::SnapshotV1;
use weft_proto::frame::{Frame, Message};
use weft_proto::id::RequestId;
use weft_proto::ledger::{Command, Isolation, Op};
use weft_proto::wire::limit_of;

/// Returns a ledger in which every field is populated.
fn sample() -> Ledger {
    let mut log = Log::with_nodes(&["10.0.0.0/24", "fd00::/120"], 500, 3);
    log.acquire(1, 2);
    log.claim(2, "10.0.0.77");
    log.claim(3, "fd00::9");
    let transfer = Op::Transfer { from: node(1), to: node(2), prefix: net("10.0.0.4/32") };
    log.run(transfer);
    log.run(Op::Evict { node: node(3) });
    log.run(Op::Grow { range: net("10.0.0.0/23") });
    log.claim(2, "10.9.9.9");
    let request = RequestId { node: node(1), session: 77, seq: 3 };
    log.apply(Command {
        request,
        at_ms: 1_100,
        op: Op::Acquire { node: node(1), ipv6: true, count: 1 },
    });
    log.ledger
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

const GOLDEN: &str = "\
    5746002201000000000002160cfb4c040107070707070707070707070707070707fbf40102000a00\
    00001701fd000000000000000000000000000000780102000a0000001801fd000000000000000000\
    000000000000780201010101010101010101010101010101056e6f64653102020202020202020202\
    02020202020202056e6f6465320307000a0000001e0005000a000004200108000a00000520000500\
    0a0000061f0005000a0000081d0005000a0000481d010601fd000000000000000000000000000080\
    7d000c0101fd0000000000000000000000000000087d03030303030303030303030303030303fbdc\
    0502010101010101010101010101010101014d000c0103020101fd00000000000000000000000000\
    00807d0ceeeeeeeeeeeeeeeeeeeeeeeeeeeeeeee01000b0b01000201070707070707070707070707\
    07070707030107070707070707070707070707070707040107070707070707070707070707070707\
    05030101010101010101010101010101010102000a0000001d05000a0000081d0506030202020202\
    020202020202020202020201000a0000481d060703030303030303030303030303030303030101fd\
    0000000000000000000000000000087d0708030202020202020202020202020202020201000a0000\
    04200809000a000b0408000a0909092002000a0000001701fd000000000000000000000000000000\
    78187468652061646472657373206c696573206f757473696465";

const GOLDEN_V2: &str = "\
    5746002202000000000000c705fbe8030107070707070707070707070707070707fbf40101000a00\
    000018000101010101010101010101010101010101056e6f6465310202000a0000001d0005000a00\
    00801e00040001eeeeeeeeeeeeeeeeeeeeeeeeeeeeeeee0100050501000201070707070707070707\
    07070707070707030004030101010101010101010101010101010101000a0000801e040503010101\
    0101010101010101010101010101000a0000001d0501016e01000a00008019010101010101010101\
    0101010101010101010175";

#[test]
fn the_format_is_frozen() {
    let bytes = sample().encode();
    assert_eq!(
        hex(&bytes),
        GOLDEN,
        "the ledger's encoding or the effect of a command has changed, so members that run the \
         previous version would diverge. For a new layout, add a snapshot version next to this \
         one; for a new rule, add a command (ARCHITECTURE.md, Versions)"
    );
    assert_eq!(Ledger::decode(&bytes), Ok(sample()));
    assert_eq!(Ledger::decode(&Ledger::new().encode()), Ok(Ledger::new()));
}

#[test]
fn version_2_is_frozen() {
    let mut log = Log::with_nodes(&["10.0.0.0/24"], 500, 1);
    let (user, name, subnets) = ("u".into(), "n".into(), vec![net("10.0.0.128/25")]);
    log.run(Op::JoinNetwork { node: node(1), user, name, subnets, isolation: Isolation::Isolated });
    log.claim(1, "10.0.0.130");
    log.acquire(1, 1);
    assert_eq!(hex(&log.ledger.encode()), GOLDEN_V2);
}

#[test]
fn frame_limit_matches_the_snapshot_limit() {
    assert_eq!(limit_of(SnapshotV1::KIND), SnapshotV1::MAX_PAYLOAD_LEN);
}

fn snapshot() -> SnapshotV1 {
    Frame::from_bytes(&sample().encode()).unwrap().decode().unwrap()
}

fn decode_error(change: impl FnOnce(&mut SnapshotV1)) -> String {
    let mut snapshot = snapshot();
    change(&mut snapshot);
    let bytes = Frame::new(&snapshot).unwrap().to_bytes();
    Ledger::decode(&bytes).unwrap_err().to_string()
}

#[test]
fn invalid_snapshots_are_rejected() {
    let cases = [
        ("cluster", decode_error(|s| s.cluster = None)),
        ("held twice", decode_error(|s| s.owned[1].0 = net("10.0.0.0/31"))),
        ("order", decode_error(|s| s.owned.reverse())),
        ("owner", decode_error(|s| s.owned[0].1 = 9)),
        ("position", decode_error(|s| s.owned[0].2 = 99)),
        ("part of a range", decode_error(|s| s.owned[0].0 = net("9.0.0.0/29"))),
        ("part of a range", decode_error(|s| s.owned[0].0 = net("10.0.0.1/31"))),
        ("held twice", decode_error(|s| s.quarantined[0].0 = s.owned[0].0)),
        ("already expired", decode_error(|s| s.quarantined[0].2 = 7)),
        ("overlap", decode_error(|s| s.ranges.insert(0, net("10.0.0.0/16")))),
        ("between", decode_error(|s| s.ranges[0] = net("10.0.0.0/31"))),
        ("two members", decode_error(|s| s.members[1].1 = s.members[0].1.clone())),
        ("order", decode_error(|s| s.members.reverse())),
        ("name", decode_error(|s| s.members[0].1 = String::new())),
        ("order", decode_error(|s| s.windows.reverse())),
        ("order", decode_error(|s| s.windows[1].done.reverse())),
        ("order", decode_error(|s| s.windows[0].done.iter_mut().for_each(|d| d.0 += 500))),
    ];
    for (position, (word, message)) in cases.iter().enumerate() {
        assert!(message.contains(word) || message.contains("order"), "case {position}: {message}");
    }
}

#[test]
fn a_large_cluster_fits() {
    let mut log = Log::bootstrapped(&["10.0.0.0/8"], 0);
    let mut position = log.ledger.head().index;
    for number in 0..5_000u32 {
        let mut id = [0; 16];
        id[..4].copy_from_slice(&number.to_be_bytes());
        let node = weft_proto::id::NodeId(id);
        let ranges = log.ledger.ranges().to_vec();
        let join =
            Op::Join { node, name: format!("node-{number}.example.org"), ranges, replace: false };
        let acquire = Op::Acquire { node, ipv6: false, count: 16 };
        // Finding a block far from all others is slow, so only one node in four acquires blocks.
        let op_count = if number % 4 == 0 { 2 } else { 1 };
        for (op, seq) in [join, acquire].into_iter().take(op_count).zip(1..) {
            position += 1;
            let request = RequestId { node, session: 1, seq };
            log.ledger.apply(position, Some(&Command { request, at_ms: 1, op })).unwrap();
        }
    }
    assert_eq!(log.ledger.blocks().count(), 20_000);
    let bytes = log.ledger.encode();
    assert!(bytes.len() < 2 << 20, "{} bytes", bytes.len());
    assert_eq!(Ledger::decode(&bytes).unwrap(), log.ledger);
}

#[test]
fn cached_outcomes_are_dropped_to_fit_the_size_limit() {
    let mut log = Log::with_nodes(&["10.0.0.0/8"], 0, 1);
    log.acquire(1, 3);
    let ledger = &mut log.ledger;
    let name = "a name with blanks ".repeat(13);
    for requester in 0..600u16 {
        let mut id = [9; 16];
        id[..2].copy_from_slice(&requester.to_be_bytes());
        for seq in 1..=64 {
            let request = RequestId { node: weft_proto::id::NodeId(id), session: 1, seq };
            let op = Op::Join { node: node(1), name: name.clone(), ranges: vec![], replace: false };
            let position = ledger.head().index + 1;
            ledger.apply(position, Some(&Command { request, at_ms: 1, op })).unwrap();
        }
    }
    let restored = Ledger::decode(&ledger.encode()).unwrap();
    assert_eq!(restored.blocks().collect::<Vec<_>>(), ledger.blocks().collect::<Vec<_>>());
    assert_eq!(restored.cluster(), Some(CLUSTER));
}

/// Asserts the invariants of a ledger through its public API.
fn assert_invariants(ledger: &Ledger) {
    let mut seen = std::collections::BTreeSet::new();
    let blocks = ledger.blocks().map(|block| {
        assert!(ledger.member(block.owner).is_some());
        assert!(block.epoch >= 1 && block.epoch <= ledger.head().index);
        block.prefix
    });
    for prefix in blocks.chain(ledger.quarantined_prefixes().map(|entry| entry.prefix)) {
        assert_eq!(prefix, prefix.trunc());
        assert!(ledger.ranges().iter().any(|range| range.contains(&prefix)));
        if prefix.max_prefix_len() - prefix.prefix_len() <= 12 {
            assert!(addresses(&prefix).into_iter().all(|address| seen.insert(address)));
        }
    }
    assert_eq!(Ledger::decode(&ledger.encode()).as_ref(), Ok(ledger));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn corrupted_bytes_never_decode_to_an_invalid_ledger(
        changes in vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
        cut in prop::option::weighted(0.2, any::<prop::sample::Index>()),
    ) {
        let mut bytes = sample().encode();
        for (index, byte) in changes {
            let position = index.index(bytes.len());
            bytes[position] = byte;
        }
        if let Some(cut) = cut {
            bytes.truncate(cut.index(bytes.len()));
        }
        if let Ok(ledger) = Ledger::decode(&bytes) {
            assert_invariants(&ledger);
        }
    }

    #[test]
    fn garbage_is_rejected(payload in vec(any::<u8>(), 0..300)) {
        prop_assert!(Ledger::decode(&payload).is_err());
        let frame = Frame { kind: SnapshotV1::KIND, version: SnapshotV1::VERSION, payload };
        if let Ok(ledger) = Ledger::decode(&frame.to_bytes()) {
            assert_invariants(&ledger);
        }
    }
}
