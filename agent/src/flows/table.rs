//! Sums connections up to flows, and finds rates by comparing two readings. Pure.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use weft_netlink::UDP;
use weft_policy::nflog::protocol_name;
use weft_proto::api::flows::{End, Flow};
use weft_proto::names::PROBE_PORT;

use super::conntrack::{Connection, Socket};
use crate::diagnose::test::CLOSED_PORT;

/// Flows that are told apart. The rest is summed up for each address of the pod network.
const MOST_FLOWS: usize = 14_000;
/// Such sums. The rest of them is summed up for each protocol.
const MOST_SUMS: usize = 2000;
/// Connections whose counters are remembered, 24 bytes each. Others add nothing to rates.
const MOST_CONNECTIONS: usize = 300_000;
/// A younger connection without a reply may just be in flight.
const REPLY_TIMEOUT_MS: u64 = 1000;
const FIRST_UNPRIVILEGED_PORT: u16 = 1024;

/// The addresses that decide which connections are listed.
#[derive(Debug, Default)]
pub(super) struct PodNetwork {
    pub(super) ranges: Vec<IpNet>,
    /// The nodes' own addresses in these ranges.
    pub(super) nodes: BTreeSet<IpAddr>,
}

impl PodNetwork {
    /// Returns true for weft's own traffic: the periodic probes, and those of `agent test`.
    fn is_probe(&self, connection: &Connection) -> bool {
        let Connection { protocol, client, server: (server, port), .. } = *connection;
        if protocol != UDP {
            return port == CLOSED_PORT && self.nodes.contains(&client);
        }
        let between_nodes = || self.nodes.contains(&client) && self.nodes.contains(&server);
        port == PROBE_PORT || port >= FIRST_UNPRIVILEGED_PORT && between_nodes()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Key {
    pub(super) client: Option<IpAddr>,
    pub(super) server: Option<Socket>,
    service: Option<Socket>,
    protocol: u8,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Sum {
    connections: u32,
    open: u32,
    unanswered: u32,
    answered: bool,
    /// When the newest connection started; `u64::MAX` if one of them has no timestamp.
    latest_ms: u64,
    bytes: [u64; 2],
    /// Bytes since the reading before.
    new: [u64; 2],
}

/// One reading.
#[derive(Debug, Default)]
pub(super) struct Table {
    /// The busiest first.
    pub(super) flows: Vec<(Key, Sum)>,
    /// Connections without counters.
    pub(super) uncounted: usize,
    /// Sorted by id.
    counters: Vec<(u64, [u64; 2])>,
    /// Since the reading before.
    interval: Duration,
}

/// A reading under way.
pub(super) struct Builder<'a> {
    network: &'a PodNetwork,
    before: Option<&'a Table>,
    now_ms: u64,
    flows: HashMap<Key, Sum>,
    table: Table,
}

impl<'a> Builder<'a> {
    /// Connections count if one end is in the `network`.
    pub(super) fn new(network: &'a PodNetwork, before: Option<&'a Table>, now_ms: u64) -> Self {
        Self { network, before, now_ms, flows: HashMap::new(), table: Table::default() }
    }

    pub(super) fn add(&mut self, connection: &Connection) {
        let Some(key) = self.key(connection) else { return };
        let bytes = connection.bytes.unwrap_or_default();
        let earlier = self.before.and_then(|table| table.counted(connection.id)).unwrap_or(bytes);
        self.table.uncounted += usize::from(connection.bytes.is_none());
        if self.table.counters.len() < MOST_CONNECTIONS {
            self.table.counters.push((connection.id, bytes));
        }
        let sum = self.flows.entry(key).or_default();
        sum.connections += 1;
        let Connection { open, answered, protocol, started_ms, .. } = *connection;
        let overdue =
            started_ms.is_none_or(|at| self.now_ms.saturating_sub(at) >= REPLY_TIMEOUT_MS);
        sum.open += u32::from(open && (answered || protocol == UDP));
        sum.unanswered += u32::from(!answered && overdue);
        sum.answered |= answered;
        sum.latest_ms = sum.latest_ms.max(started_ms.unwrap_or(u64::MAX));
        for way in 0..2 {
            sum.bytes[way] = sum.bytes[way].saturating_add(bytes[way]);
            sum.new[way] = sum.new[way].saturating_add(bytes[way].saturating_sub(earlier[way]));
        }
    }

    fn key(&self, connection: &Connection) -> Option<Key> {
        let Connection { protocol, client, called, server, .. } = *connection;
        let ranges = &self.network.ranges;
        let inside = |address: IpAddr| ranges.iter().any(|range| range.contains(&address));
        if !(inside(client) || inside(server.0)) || self.network.is_probe(connection) {
            return None;
        }
        let service = (called != server).then_some(called);
        let exact = Key { client: Some(client), server: Some(server), service, protocol };
        let rest = Key { client: None, server: None, service: None, protocol };
        let of_pod = match inside(client) {
            true => Key { client: Some(client), ..rest },
            false => Key { server: Some((server.0, 0)), ..rest },
        };
        let fits = |key: &Key, most| self.flows.len() < most || self.flows.contains_key(key);
        let tries = [(exact, MOST_FLOWS), (of_pod, MOST_FLOWS + MOST_SUMS)];
        Some(tries.into_iter().find(|(key, most)| fits(key, *most)).map_or(rest, |(key, _)| key))
    }

    /// `interval`: since the reading before.
    pub(super) fn finish(self, interval: Duration) -> Table {
        let mut table = Table { flows: self.flows.into_iter().collect(), interval, ..self.table };
        let both = |[there, back]: [u64; 2]| there.saturating_add(back);
        table
            .flows
            .sort_unstable_by_key(|(_, it)| std::cmp::Reverse((both(it.new), both(it.bytes))));
        table.counters.sort_unstable_by_key(|(id, _)| *id);
        table
    }
}

impl Table {
    /// What a connection had at this reading: nothing if it is younger; `None` if that is not known.
    fn counted(&self, id: u64) -> Option<[u64; 2]> {
        match self.counters.binary_search_by_key(&id, |(id, _)| *id) {
            Ok(at) => Some(self.counters[at].1),
            Err(_) => (self.counters.len() < MOST_CONNECTIONS).then_some([0; 2]),
        }
    }

    /// Returns the flows that are `wanted`: up to `limit` failing ones, then up to `limit` others.
    pub(super) fn select(&self, limit: usize, wanted: impl Fn(&Key) -> bool) -> Vec<Flow> {
        let flows = || self.flows.iter().filter(|(key, _)| wanted(key));
        let unanswered = flows().filter(|(_, sum)| sum.unanswered > 0).map(|it| self.flow(it));
        let others = flows().map(|it| self.flow(it)).filter(|flow| !flow.is_failing());
        unanswered.filter(Flow::is_failing).take(limit).chain(others.take(limit)).collect()
    }

    /// One of [`Self::flows`], without names.
    pub(super) fn flow(&self, (key, sum): &(Key, Sum)) -> Flow {
        let end = |(address, port): Socket| End {
            address: Some(address),
            port: (port != 0).then_some(port),
            name: None,
        };
        let seconds = self.interval.as_secs_f64().max(0.001);
        Flow {
            from: End { address: key.client, ..End::default() },
            to: key.server.map(end).unwrap_or_default(),
            service: key.service.map(end),
            protocol: protocol_name(key.protocol),
            connections: sum.connections.into(),
            open: sum.open.into(),
            unanswered: sum.unanswered.into(),
            answered: sum.answered,
            latest_ms: Some(sum.latest_ms).filter(|at| *at != u64::MAX),
            bytes: sum.bytes,
            bytes_per_second: sum.new.map(|bytes| (bytes as f64 / seconds).round()),
            ..Flow::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const NODES: [[u8; 4]; 2] = [[10, 40, 0, 1], [10, 40, 1, 1]];
    const NOW_MS: u64 = 60_000;

    fn connection(id: u64, client: [u8; 4], port: u16, sent: u64) -> Connection {
        let server = ([10, 32, 0, 9].into(), port);
        Connection {
            id,
            protocol: 6,
            client: client.into(),
            called: server,
            server,
            open: true,
            answered: true,
            started_ms: Some(0),
            bytes: Some([sent, 0]),
        }
    }

    fn read(before: Option<&Table>, all: impl IntoIterator<Item = Connection>) -> Table {
        let ranges = vec!["10.32.0.0/12".parse().unwrap()];
        let network = PodNetwork { ranges, nodes: NODES.map(IpAddr::from).into() };
        let mut builder = Builder::new(&network, before, NOW_MS);
        all.into_iter().for_each(|connection| builder.add(&connection));
        builder.finish(Duration::from_secs(2))
    }

    fn flows(table: &Table) -> Vec<Flow> {
        table.flows.iter().map(|flow| table.flow(flow)).collect()
    }

    #[test]
    fn rates_count_what_is_new_also_when_connections_come_and_go() {
        let of = |id, port, sent| connection(id, [10, 32, 0, 1], port, sent);
        let first = read(None, [of(1, 80, 1000), of(2, 80, 5000), of(4, 81, 9000)]);
        assert!(flows(&first).iter().all(|flow| flow.bytes_per_second == [0.0; 2]));
        let second = read(Some(&first), [of(4, 81, 9000), of(1, 80, 1200), of(3, 80, 400)]);
        let seen = |f: &Flow| (f.to.port, f.connections, f.bytes[0], f.bytes_per_second[0]);
        let seen: Vec<_> = flows(&second).iter().map(seen).collect();
        assert_eq!(seen, [(Some(80), 2, 1600, 300.0), (Some(81), 1, 9000, 0.0)]);
    }

    #[test]
    fn the_hosts_own_connections_and_probes_are_left_out() {
        let outside = ([192, 0, 2, 2].into(), 22);
        let host = Connection { server: outside, ..connection(1, [192, 0, 2, 1], 22, 1) };
        let probe = Connection { protocol: UDP, ..connection(2, [10, 32, 0, 1], PROBE_PORT, 1) };
        assert!(read(None, [host, probe]).flows.is_empty());
    }

    #[test]
    fn probes_of_agent_test_are_left_out_but_other_traffic_of_nodes_is_not() {
        let to_pod = |port| connection(1, NODES[0], port, 1);
        let to_node =
            |port| Connection { protocol: UDP, server: (NODES[1].into(), port), ..to_pod(port) };
        assert!(read(None, [to_pod(CLOSED_PORT), to_node(40_000)]).flows.is_empty());
        let from_pod = connection(2, [10, 32, 0, 1], CLOSED_PORT, 1);
        assert_eq!(read(None, [to_pod(80), to_node(53), from_pod]).flows.len(), 3);
    }

    #[test]
    fn attempts_without_a_reply_are_not_open_and_come_first() {
        let answered = |port, sent| connection(1, [10, 32, 0, 1], port, sent);
        let attempt = |port, age_ms: u64| Connection {
            answered: false,
            started_ms: Some(NOW_MS - age_ms),
            ..answered(port, 60)
        };
        let udp = |port| Connection { protocol: UDP, ..attempt(port, 5000) };
        let busy = [answered(80, 9000), attempt(80, 10)];
        let failing = [answered(81, 500), attempt(81, 1000), attempt(81, 3000), udp(53)];
        let table = read(None, busy.into_iter().chain(failing).chain([udp(8125)]));
        let seen = |flow: &Flow| (flow.to.port.unwrap(), flow.open, flow.unanswered);
        let seen: Vec<_> = table.select(9, |_| true).iter().map(seen).collect();
        assert_eq!(seen, [(81, 1, 2), (53, 1, 1), (80, 1, 0), (8125, 1, 1)]);
    }

    #[test]
    fn very_many_clients_are_summed_up_and_no_byte_is_lost() {
        for first in [0xc612_0000, 0x0a21_0000] {
            let client = |n: u32| connection(n.into(), Ipv4Addr::from(first + n).octets(), 80, 10);
            let all = flows(&read(None, (0..50_000).map(client)));
            assert!((MOST_FLOWS + 1..=MOST_FLOWS + MOST_SUMS + 1).contains(&all.len()));
            assert_eq!(all.iter().map(|flow| flow.bytes[0]).sum::<u64>(), 500_000);
            assert_eq!(all[0].from.label(), "others");
        }
    }
}
