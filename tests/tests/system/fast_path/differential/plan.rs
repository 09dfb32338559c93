//! Generates a batch of histories from a seed.

use std::ops::RangeInclusive;

use weft_tests::seeded_rng::SeededRng;

use crate::fast_path::marks::{MarkRules, Tool};
use crate::fast_path::mtu::OVERSIZED_PAYLOAD_LEN;

pub(super) const HISTORIES_PER_BATCH: usize = 100;
/// Server port of the first history. Each further history uses the next port.
pub(super) const FIRST_PORT: u16 = 7000;
/// For each pod: its node, and whether its MTU is smaller than the tunnel's.
pub(super) const CLIENTS: [(usize, bool); 3] = [(1, false), (2, false), (1, true)];
pub(super) const SERVERS: [(usize, bool); 4] = [(1, false), (2, false), (1, true), (2, true)];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Client,
    Server,
}

impl Side {
    pub(super) fn peer(self) -> Self {
        if self == Self::Client { Self::Server } else { Self::Client }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// Connects from the same port as before. Precedes any other action if there is no connection.
    Connect,
    /// Sends messages from alternating sides, in the directions that are still open.
    Exchange {
        first: Side,
        count: usize,
        bytes: usize,
    },
    Send {
        from: Side,
        bytes: usize,
    },
    /// Closes one direction of a TCP connection. A second shutdown ends the connection.
    Shutdown(Side),
    Reset(Side),
    /// Keeps sending until a policy ends the connection.
    AwaitDenial,
}

/// What happens to the cluster before a round of traffic.
#[derive(Debug, Clone)]
pub(super) enum Event {
    /// Points every service at the first, or the second, server of its history.
    SetEndpoints(usize),
    /// Stays idle for longer than the shortened conntrack timeouts.
    Idle,
    /// Replaces the network policy with one that denies these server ports.
    Deny(RangeInclusive<u16>),
    Marks(MarkRules, Tool, RangeInclusive<u16>),
}

impl Event {
    pub(super) fn denied_ports(&self) -> Option<&RangeInclusive<u16>> {
        if let Self::Deny(ports) = self { Some(ports) } else { None }
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Setup {
    pub port: u16,
    /// Index into [`CLIENTS`].
    pub client: usize,
    /// Different indexes into [`SERVERS`]. Without a service, the client connects to the first.
    pub servers: [usize; 2],
    pub via_service: bool,
    pub ipv6: bool,
    pub udp: bool,
    pub dont_fragment: bool,
}

pub(super) struct HistoryPlan {
    pub setup: Setup,
    /// The actions after each event.
    pub rounds: Vec<Vec<Action>>,
}

pub(super) struct Batch {
    pub events: Vec<Event>,
    pub histories: Vec<HistoryPlan>,
}

impl Batch {
    pub(super) fn generate(seed: u64, size: usize) -> Self {
        let rng = &mut SeededRng::seeded(seed);
        let events = generate_events(rng);
        let history = |port| {
            let setup = generate_setup(rng, port);
            let rounds = events.iter().map(|_| generate_round(rng, setup.udp)).collect();
            HistoryPlan { setup, rounds }
        };
        let histories = (FIRST_PORT..).take(size).map(history).collect();
        Self { events, histories }
    }
}

fn pick<T: Copy>(rng: &mut SeededRng, choices: &[T]) -> T {
    choices[rng.below(choices.len())]
}

fn port_range(rng: &mut SeededRng, length: usize) -> RangeInclusive<u16> {
    let first = FIRST_PORT + rng.below(HISTORIES_PER_BATCH - length) as u16;
    first..=first + length as u16 - 1
}

/// Every batch has every kind of event, in random order.
fn generate_events(rng: &mut SeededRng) -> Vec<Event> {
    let mut pool = vec![Event::Idle, Event::SetEndpoints(1), Event::SetEndpoints(rng.below(2))];
    pool.extend([(); 2].map(|()| Event::Deny(port_range(rng, 10))));
    pool.extend(
        Tool::ALL.map(|tool| Event::Marks(pick(rng, &MarkRules::ALL), tool, port_range(rng, 20))),
    );
    let mut events = vec![Event::SetEndpoints(0)];
    while !pool.is_empty() {
        events.push(pool.swap_remove(rng.below(pool.len())));
    }
    events
}

fn generate_setup(rng: &mut SeededRng, port: u16) -> Setup {
    let first = rng.below(SERVERS.len());
    Setup {
        port,
        client: rng.below(CLIENTS.len()),
        servers: [first, (first + 1 + rng.below(SERVERS.len() - 1)) % SERVERS.len()],
        via_service: rng.below(3) == 0,
        ipv6: rng.below(2) == 0,
        udp: rng.below(4) == 0,
        dont_fragment: rng.below(2) == 0,
    }
}

/// Generates one round: exchanges that make the connection busy, each usually followed by another
/// action.
fn generate_round(rng: &mut SeededRng, udp: bool) -> Vec<Action> {
    let sides = [Side::Client, Side::Server];
    let sizes: &[usize] = if udp { &[1, 100, 1200] } else { &[1, 100, 1200, 9000] };
    let mut actions = Vec::new();
    for _ in 0..=rng.below(2) {
        let count = pick(rng, &[1, 40, 80, 120]);
        actions.push(Action::Exchange { first: pick(rng, &sides), count, bytes: pick(rng, sizes) });
        let side = pick(rng, &sides);
        actions.extend(match (rng.below(6), udp) {
            (0 | 1, false) => Some(Action::Shutdown(side)),
            (2, false) => Some(Action::Reset(side)),
            (0, true) => Some(Action::Connect),
            (1..=3, _) => Some(Action::Send { from: side, bytes: OVERSIZED_PAYLOAD_LEN }),
            _ => None,
        });
    }
    actions
}
