//! Applies random commands and compares the ledger with a model that tracks individual addresses.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

mod common;

use std::collections::BTreeMap;
use std::net::IpAddr;

use common::{CLUSTER, Log, addresses, nets, node};
use proptest::collection::vec;
use proptest::prelude::*;
use weft_ipam::{Ledger, is_reserved};
use weft_proto::Family;
use weft_proto::id::{NodeId, RequestId};
use weft_proto::ledger::{Command, Op, Outcome, Rejection};

const RANGES: &[&str] = &["10.0.0.0/27", "10.0.0.64/29", "fd00::/124"];
const QUARANTINE_MS: u64 = 50;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Free,
    Owned(NodeId),
    Quarantined(NodeId, u64),
}

/// The state of each address. It is updated only from the outcomes that the ledger reports.
struct Model {
    space: BTreeMap<IpAddr, State>,
    members: Vec<NodeId>,
    clock: u64,
}

impl Model {
    fn new() -> Self {
        let space = nets(RANGES).iter().flat_map(addresses).map(|a| (a, State::Free)).collect();
        Self { space, members: Vec::new(), clock: 0 }
    }

    fn has_usable_free(&self, family: Family) -> bool {
        let ranges = nets(RANGES);
        self.space.iter().any(|(a, state)| {
            Family::of(*a) == family && *state == State::Free && !is_reserved(&ranges, *a)
        })
    }

    fn advance_clock(&mut self, at_ms: u64) {
        self.clock = self.clock.max(at_ms);
        for state in self.space.values_mut() {
            if matches!(state, State::Quarantined(_, until) if *until <= self.clock) {
                *state = State::Free;
            }
        }
    }

    fn step(&mut self, op: &Op, outcome: &Outcome) {
        match (op, outcome) {
            (Op::Join { node, .. }, Outcome::Joined { .. }) => {
                if !self.members.contains(node) {
                    self.members.push(*node);
                }
            }
            (Op::Evict { node }, Outcome::Done) => {
                assert!(self.members.contains(node));
                self.members.retain(|member| member != node);
                let until = self.clock + QUARANTINE_MS;
                for state in self.space.values_mut().filter(|s| **s == State::Owned(*node)) {
                    *state = State::Quarantined(*node, until);
                }
            }
            (Op::Release { node, prefixes }, Outcome::Done) => {
                for address in prefixes.iter().flat_map(addresses) {
                    let old = self.space.insert(address, State::Free);
                    assert_eq!(old, Some(State::Owned(*node)));
                }
            }
            (Op::Transfer { from, to, prefix }, Outcome::Granted(blocks)) => {
                assert_eq!((blocks.len(), blocks[0].prefix), (1, *prefix));
                for address in addresses(prefix) {
                    let old = self.space.insert(address, State::Owned(*to));
                    assert_eq!(old, Some(State::Owned(*from)));
                }
            }
            (Op::Acquire { node, .. } | Op::Claim { node, .. }, Outcome::Granted(blocks)) => {
                assert!(self.members.contains(node) && !blocks.is_empty());
                for block in blocks {
                    assert_eq!(block.owner, *node);
                    for address in addresses(&block.prefix) {
                        let old = self.space.insert(address, State::Owned(*node));
                        match (op, old) {
                            (_, Some(State::Free)) => {}
                            (
                                Op::Claim { .. },
                                Some(State::Owned(n) | State::Quarantined(n, _)),
                            ) => {
                                assert_eq!(n, *node);
                            }
                            other => panic!("{address} was granted despite {other:?}"),
                        }
                    }
                }
            }
            (Op::Acquire { ipv6, .. }, Outcome::Rejected(Rejection::Exhausted { .. })) => {
                assert!(
                    !self.has_usable_free(Family::from_flag(*ipv6)),
                    "rejected although addresses are free"
                );
            }
            (Op::Claim { node, address }, Outcome::Rejected(rejection)) => {
                let state = self.space.get(address);
                let justified = match rejection {
                    Rejection::NotOwner { owner, .. } => {
                        matches!(state, Some(State::Owned(n)) if Some(*n) == *owner && n != node)
                    }
                    Rejection::Quarantined { until_ms, .. } => {
                        matches!(state, Some(State::Quarantined(n, u)) if u == until_ms && n != node)
                    }
                    Rejection::OutOfRange { .. } => {
                        state.is_none() || is_reserved(&nets(RANGES), *address)
                    }
                    Rejection::UnknownNode { .. } => !self.members.contains(node),
                    _ => false,
                };
                assert!(justified, "{address} is {state:?}, rejected with {rejection}");
            }
            (_, Outcome::Rejected(Rejection::Exhausted { .. } | Rejection::Stale(_))) => {
                panic!("{op:?}: {outcome:?}")
            }
            (_, Outcome::Rejected(_)) => {}
            other => panic!("{other:?}"),
        }
    }

    fn check(&self, ledger: &Ledger) {
        let mut counts = [[0u128; 2]; 2];
        let mut expected = BTreeMap::new();
        for (address, state) in &self.space {
            match state {
                State::Free => counts[0][Family::of(*address) as usize] += 1,
                State::Owned(owner) => drop(expected.insert(*address, *owner)),
                State::Quarantined(..) => counts[1][Family::of(*address) as usize] += 1,
            }
        }
        // Collect by block, so that an address in two blocks is detected.
        let mut owned = Vec::new();
        for block in ledger.blocks() {
            owned.extend(addresses(&block.prefix).into_iter().map(|a| (a, block.owner)));
            assert!(ledger.blocks_of(block.owner).any(|other| other == block));
            assert!(block.epoch <= ledger.head().index);
        }
        assert_eq!(owned, expected.into_iter().collect::<Vec<_>>());
        for (address, owner) in owned {
            assert_eq!(ledger.owner_of(address).map(|block| block.owner), Some(owner));
        }
        for family in Family::ALL {
            assert_eq!(ledger.unowned(family), counts[0][family as usize]);
            assert_eq!(ledger.quarantined(family), counts[1][family as usize]);
        }
        let quarantined = self.space.iter().filter_map(|(address, state)| match state {
            State::Quarantined(former, until_ms) => Some((*address, *former, *until_ms)),
            _ => None,
        });
        let reported = ledger.quarantined_prefixes().flat_map(|entry| {
            addresses(&entry.prefix)
                .into_iter()
                .map(move |a| (a, entry.former_owner, entry.until_ms))
        });
        assert_eq!(reported.collect::<Vec<_>>(), quarantined.collect::<Vec<_>>());
        let mut members = self.members.clone();
        members.sort();
        assert_eq!(ledger.members().map(|(node, _)| node).collect::<Vec<_>>(), members);
    }
}

/// A randomly generated command, which `to_op` converts to an `Op`.
#[derive(Debug, Clone)]
enum Choice {
    Join(u8),
    Acquire(u8, bool, u32),
    Claim(u8, prop::sample::Index),
    Release(u8, Vec<(prop::sample::Index, u8)>),
    Transfer(u8, u8, prop::sample::Index, u8),
    Evict(u8),
}

fn choice() -> impl Strategy<Value = Choice> {
    use any_index as index;
    let who = || 1..=4u8;
    prop_oneof![
        4 => who().prop_map(Choice::Join),
        5 => (who(), any::<bool>(), 1..4u32).prop_map(|(n, f, c)| Choice::Acquire(n, f, c)),
        5 => (who(), index()).prop_map(|(n, i)| Choice::Claim(n, i)),
        3 => (who(), vec((index(), 0..4u8), 1..3)).prop_map(|(n, p)| Choice::Release(n, p)),
        5 => (who(), who(), index(), 0..4u8).prop_map(|(f, t, i, b)| Choice::Transfer(f, t, i, b)),
        1 => who().prop_map(Choice::Evict),
    ]
}

fn any_index() -> impl Strategy<Value = prop::sample::Index> {
    any::<prop::sample::Index>()
}

fn to_op(choice: &Choice) -> Op {
    let all: Vec<_> = nets(RANGES).iter().flat_map(addresses).collect();
    let part = |index: &prop::sample::Index, bits: u8| {
        let address = *index.get(&all);
        let width = if address.is_ipv6() { 128 } else { 32 };
        ipnet::IpNet::new(address, width - bits).unwrap().trunc()
    };
    match choice {
        Choice::Join(n) => {
            Op::Join { node: node(*n), name: format!("n{n}"), ranges: nets(RANGES), replace: false }
        }
        Choice::Acquire(n, ipv6, count) => {
            Op::Acquire { node: node(*n), ipv6: *ipv6, count: *count }
        }
        Choice::Claim(n, index) => Op::Claim { node: node(*n), address: *index.get(&all) },
        Choice::Release(n, parts) => Op::Release {
            node: node(*n),
            prefixes: parts.iter().map(|(index, bits)| part(index, *bits)).collect(),
        },
        Choice::Transfer(from, to, index, bits) => {
            Op::Transfer { from: node(*from), to: node(*to), prefix: part(index, *bits) }
        }
        Choice::Evict(n) => Op::Evict { node: node(*n) },
    }
}

fn commands(choices: &[(Choice, u64)]) -> Vec<Command> {
    let mut now = 1_000;
    let bootstrap =
        Op::Bootstrap { cluster: CLUSTER, ranges: nets(RANGES), quarantine_ms: QUARANTINE_MS };
    let joins = (1..=3).map(|n| to_op(&Choice::Join(n)));
    let ops = choices.iter().map(|(choice, delay_ms)| (to_op(choice), *delay_ms));
    std::iter::once(bootstrap)
        .chain(joins)
        .map(|op| (op, 0))
        .chain(ops)
        .zip(1u64..)
        .map(|((op, delay_ms), seq)| {
            now += delay_ms;
            // Use several requesters to exercise several request windows.
            let requester = node(0xe0 + (seq % 3) as u8);
            Command { request: RequestId { node: requester, session: 1, seq }, at_ms: now, op }
        })
        .collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn no_address_is_owned_twice_or_lost(choices in vec((choice(), 0..20u64), 0..120)) {
        let mut log = Log::bootstrapped(&["10.99.0.0/24"], 0);
        log.ledger = Ledger::new();
        let mut model = Model::new();
        for command in commands(&choices) {
            let op = command.op.clone();
            model.advance_clock(command.at_ms);
            let outcome = log.apply(command);
            if !matches!(op, Op::Bootstrap { .. }) {
                model.step(&op, &outcome);
            }
            model.check(&log.ledger);
        }
        prop_assert_eq!(Ledger::decode(&log.ledger.encode()), Ok(log.ledger.clone()));
    }

    /// Clones share much of their state through copy-on-write.
    #[test]
    fn clone_is_unaffected_by_later_commands(choices in vec((choice(), 0..20u64), 1..60)) {
        let (mut ledger, mut copies) = (Ledger::new(), Vec::new());
        for (position, command) in (1u64..).zip(&commands(&choices)) {
            copies.push((ledger.clone(), ledger.encode()));
            ledger.apply(position, Some(command)).unwrap();
        }
        for (copy, bytes) in copies {
            prop_assert_eq!(copy.encode(), bytes);
        }
    }

    #[test]
    fn replays_in_any_order_change_nothing(
        choices in vec((choice(), 0..20u64), 1..60),
        replays in vec(vec(any_index(), 0..4), 64),
    ) {
        let commands = commands(&choices);
        let (mut plain, mut repeated) = (Ledger::new(), Ledger::new());
        let mut outcomes = Vec::new();
        let mut position = 0;
        for (step, command) in commands.iter().enumerate() {
            position += 1;
            let outcome = plain.apply(position, Some(command)).unwrap();
            prop_assert_eq!(&repeated.apply(position, Some(command)).unwrap(), &outcome);
            outcomes.push(outcome);
            for index in replays.get(step).into_iter().flatten() {
                position += 1;
                let old = index.index(outcomes.len());
                plain.apply(position, None).unwrap();
                let replayed = repeated.apply(position, Some(&commands[old])).unwrap();
                prop_assert_eq!(&replayed, &outcomes[old]);
            }
            prop_assert_eq!(&plain, &repeated);
        }
    }

    #[test]
    fn restored_replica_behaves_like_the_original(
        choices in vec((choice(), 0..20u64), 1..60),
        cut in any_index(),
    ) {
        let commands = commands(&choices);
        let cut = cut.index(commands.len());
        let mut ledger = Ledger::new();
        let mut restored = None;
        for (position, command) in (1u64..).zip(&commands) {
            let outcome = ledger.apply(position, Some(command)).unwrap();
            if let Some(other) = &mut restored {
                let other: &mut Ledger = other;
                prop_assert_eq!(other.apply(position, Some(command)).unwrap(), outcome);
            }
            if position as usize == cut + 1 {
                restored = Some(Ledger::decode(&ledger.encode()).unwrap());
            }
        }
        prop_assert_eq!(restored, Some(ledger));
    }
}
