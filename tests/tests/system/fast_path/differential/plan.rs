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

/// A UDP payload that its sender has to fragment.
const FRAGMENTED_PAYLOAD_LEN: usize = 4000;

/// The kind of fast path that a batch compares with `FAST_PATH=off`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Suite {
    /// `FAST_PATH=auto`, with rules like kube-proxy's.
    Auto,
    /// `FAST_PATH=first-packet`, with weft's service proxy. Connections are renewed before every
    /// event, so that it finds them in weft's own table.
    FirstPacket,
}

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
    /// Sends a RST that the peer ignores, and then exchanges messages.
    ForgeReset(Side),
    /// Keeps sending until a policy ends the connection.
    AwaitDenial,
    /// Closes the connection, and moves to the next client port.
    NextPort,
    /// Makes one end of a UDP flow respond with an ICMP error.
    Refuse(Side),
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
    /// Restarts the agents, with SIGKILL or SIGTERM, and for one round possibly with `FAST_PATH=off`.
    Restart {
        kill: bool,
        turn_off: bool,
    },
    /// Captures on a client's and a server's veth for one round.
    Capture,
    /// Changes nothing, so that connections stay in weft's table.
    Nothing,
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
    /// The actions directly before each event. Those for the first event are not run.
    pub renewals: Vec<Vec<Action>>,
}

pub(super) struct Batch {
    pub suite: Suite,
    /// Whether some pods have a small MTU. That keeps most new TCP connections on the slow path.
    pub has_small_mtus: bool,
    pub events: Vec<Event>,
    pub histories: Vec<HistoryPlan>,
}

impl Batch {
    pub(super) fn generate(suite: Suite, seed: u64, size: usize) -> Self {
        let rng = &mut SeededRng::seeded(seed);
        let events = generate_events(rng, suite);
        let history = |port| {
            let setup = generate_setup(rng, port);
            let rounds = events.iter().map(|_| generate_round(rng, setup.udp)).collect();
            let mut plan = HistoryPlan { setup, rounds, renewals: Vec::new() };
            if suite == Suite::FirstPacket {
                add_renewals(rng, &mut plan, &events);
            }
            plan
        };
        let histories = (FIRST_PORT..).take(size).map(history).collect();
        Self {
            suite,
            has_small_mtus: suite == Suite::Auto || seed.is_multiple_of(2),
            events,
            histories,
        }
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
fn generate_events(rng: &mut SeededRng, suite: Suite) -> Vec<Event> {
    let mut pool = vec![Event::Idle, Event::SetEndpoints(1), Event::SetEndpoints(rng.below(2))];
    pool.extend([(); 2].map(|()| Event::Deny(port_range(rng, 10))));
    pool.extend(
        Tool::ALL.map(|tool| Event::Marks(pick(rng, &MarkRules::ALL), tool, port_range(rng, 20))),
    );
    pool.push(Event::Restart { kill: true, turn_off: false });
    if suite == Suite::FirstPacket {
        pool.extend([true, false].map(|kill| Event::Restart { kill, turn_off: true }));
        pool.extend([Event::Capture, Event::Nothing, Event::Nothing]);
    }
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
            (4, false) => Some(Action::ForgeReset(side)),
            (1..=3, _) => Some(Action::Send { from: side, bytes: OVERSIZED_PAYLOAD_LEN }),
            _ => None,
        });
    }
    actions
}

/// Adds the actions of [`Suite::FirstPacket`] to a history.
fn add_renewals(rng: &mut SeededRng, plan: &mut HistoryPlan, events: &[Event]) {
    let (sides, Setup { udp, via_service, .. }) = ([Side::Client, Side::Server], plan.setup);
    for (round, event) in plan.rounds.iter_mut().zip(events) {
        // Two connections teach the fast path a Service and its endpoint, and the third uses them.
        let mut renewal =
            [Action::NextPort, Action::Send { from: Side::Server, bytes: 1 }].repeat(3);
        let side = pick(rng, &sides);
        // The proxy moves a UDP flow to the new endpoint at an unknown time.
        let must_close = udp && via_service && matches!(event, Event::SetEndpoints(_));
        match rng.below(6) {
            choice if choice == 0 || must_close => renewal.push(Action::NextPort),
            1 | 2 if udp => {
                round.insert(0, Action::Send { from: side, bytes: FRAGMENTED_PAYLOAD_LEN });
            }
            3 | 4 if udp => round.insert(0, Action::Refuse(side)),
            1 => renewal.push(Action::Shutdown(side)),
            _ => {}
        }
        plan.renewals.push(renewal);
    }
}
