//! Keeps the counters of connections that have left the connection table, for `agent flows`.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::Duration;

use weft_bpf::connections::Connection;
use weft_netlink::conntrack::{Entry, Tuple};

/// Maximum number of flows with a history. Further flows show only their current connections.
const MAX_FLOWS: usize = 16_384;

/// Identifies the connections from one client address to one endpoint of one frontend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct FlowKey {
    protocol: u8,
    /// The port is 0.
    client: SocketAddr,
    frontend: SocketAddr,
    server: SocketAddr,
}

impl FlowKey {
    /// Returns the key of the flow that a connection belongs to.
    pub fn of(entry: &Entry) -> Self {
        let Tuple { protocol, source, destination, .. } = entry.original;
        let client = SocketAddr::new(source.ip(), 0);
        Self { protocol, client, frontend: destination, server: entry.reply.source }
    }

    /// Returns a conntrack entry with the flow's addresses, and the client port 0.
    pub fn to_entry(self) -> Entry {
        let Self { protocol, client, frontend, server } = self;
        Entry {
            reply: Tuple::new(protocol, server, client),
            ..Entry::new(protocol, client, frontend)
        }
    }
}

/// A number of connections, and the bytes from and to their client.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Counters {
    connections: u32,
    bytes: [u64; 2],
}

impl Counters {
    fn plus(self, other: Self) -> Self {
        Self {
            connections: self.connections.saturating_add(other.connections),
            bytes: [0, 1].map(|it| self.bytes[it].saturating_add(other.bytes[it])),
        }
    }
}

/// The counters of those connections of a flow that have left the connection table.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FlowHistory {
    /// The current and the previous period. `None` if no connection left during the period.
    periods: [Option<Counters>; 2],
    /// All bytes from and to the client. Unlike the recent bytes, these never decrease, so rates
    /// can be computed from them.
    pub total_bytes: [u64; 2],
}

impl FlowHistory {
    /// Returns the connections and bytes that conntrack would still show.
    pub fn recent(&self) -> (u32, [u64; 2]) {
        let sum = self.periods.into_iter().flatten().fold(Counters::default(), Counters::plus);
        (sum.connections, sum.bytes)
    }

    /// Increases `total_bytes`.
    pub fn add_to_total(&mut self, bytes: [u64; 2]) {
        self.total_bytes = [0, 1].map(|it| self.total_bytes[it].saturating_add(bytes[it]));
    }
}

/// Why connections have left the connection table.
#[derive(Debug, Clone, Copy)]
pub(super) enum Removal {
    /// The programs have reused the slots of this many closed connections.
    Evicted(u32),
    /// Conntrack counts the connection from now on, but not its earlier bytes.
    HandedOver,
    /// The connection's conntrack entry would have expired.
    Expired,
}

/// The history of all flows.
#[derive(Debug, Default)]
pub(super) struct History {
    pub(super) flows: HashMap<FlowKey, FlowHistory>,
    period_started_at: Duration,
}

impl History {
    pub(super) fn record(&mut self, connection: &Connection, removal: Removal) {
        self.add(FlowKey::of(&super::entries::to_entry(connection)), connection.bytes, removal);
    }

    fn add(&mut self, key: FlowKey, bytes: [u64; 2], removal: Removal) {
        if self.flows.len() >= MAX_FLOWS && !self.flows.contains_key(&key) {
            return;
        }
        let recent = match removal {
            Removal::Evicted(connections) => Counters { connections, bytes },
            Removal::HandedOver => Counters { connections: 0, bytes },
            Removal::Expired => Counters::default(),
        };
        let flow = self.flows.entry(key).or_default();
        flow.periods[0] = Some(flow.periods[0].unwrap_or_default().plus(recent));
        flow.add_to_total(bytes);
    }

    /// Discards old counters, so that each is kept for between half of `retention` and all of it.
    pub(super) fn expire(&mut self, now: Duration, retention: Duration) {
        if now < self.period_started_at + retention / 2 {
            return;
        }
        self.period_started_at = now;
        self.flows.retain(|_, flow| {
            flow.periods = [None, flow.periods[0]];
            flow.periods[1].is_some()
        });
        self.flows.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(client_port: u16, server_port: u16) -> FlowKey {
        let client = ([10, 32, 0, 2], client_port).into();
        FlowKey::of(&Entry::new(6, client, ([10, 32, 0, 3], server_port).into()))
    }

    #[test]
    fn recent_counters_expire_but_the_total_does_not_decrease() {
        let mut history = History::default();
        let expire = |history: &mut History, now| {
            history.expire(Duration::from_secs(now), Duration::from_secs(120));
            history.flows.values().map(|it| (it.recent(), it.total_bytes)).collect::<Vec<_>>()
        };
        history.add(key(1, 80), [100, 200], Removal::Evicted(5));
        history.add(key(2, 80), [10, 20], Removal::HandedOver);
        assert_eq!(expire(&mut history, 60), [((5, [110, 220]), [110, 220])]);
        history.add(key(3, 80), [1, 2], Removal::Expired);
        assert_eq!(expire(&mut history, 119), [((5, [110, 220]), [111, 222])]);
        assert_eq!(expire(&mut history, 120), [((0, [0, 0]), [111, 222])]);
        assert_eq!(expire(&mut history, 180), []);
    }

    #[test]
    fn known_flows_are_still_counted_at_the_limit() {
        let mut history = History::default();
        for port in (0..20_000).chain([0]) {
            history.add(key(1, port), [1, 1], Removal::Evicted(1));
        }
        assert_eq!((history.flows.len(), history.flows[&key(1, 0)].recent().0), (MAX_FLOWS, 2));
    }
}
