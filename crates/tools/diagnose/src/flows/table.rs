//! Aggregates conntrack entries into flows, and computes rates by comparing two snapshots. Performs
//! no I/O.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use weft_kube::services::nat::DNS_PORT;
use weft_netlink::conntrack::Tuple;
use weft_netlink::uapi::IPPROTO_UDP;
use weft_overlay::connect::CLOSED_PORT;
use weft_policy::nflog::protocol_name;
use weft_proto::api::flows::{Flow, FlowEndpoint};
use weft_proto::names::{ALL_CANARY_PORTS, PROBE_PORT};

use super::conntrack::{Connection, Socket};

/// Maximum number of distinct flows. Further connections are aggregated per address in the pod
/// CIDR.
const MAX_DISTINCT_FLOWS: usize = 14_000;
/// Maximum number of per-address aggregates. Further connections are aggregated per protocol.
const MAX_AGGREGATES: usize = 2000;
/// Maximum number of connections whose counters are stored, at 24 bytes each. Further connections
/// do not contribute to rates.
const MAX_CONNECTIONS: usize = 300_000;
/// A connection without a reply counts as unanswered only after this time, because the reply may
/// still be in flight.
const REPLY_TIMEOUT_MS: u64 = 1000;
const FIRST_UNPRIVILEGED_PORT: u16 = 1024;

/// The pod CIDRs and the nodes' overlay addresses, which decide which connections are listed as
/// flows.
#[derive(Debug, Default)]
pub(super) struct PodNetwork {
    pub(super) ranges: Vec<IpNet>,
    /// The nodes' own addresses in these ranges.
    pub(super) nodes: BTreeSet<IpAddr>,
    pub(super) canary: weft_canary::RecentAddresses,
}

impl PodNetwork {
    /// Returns true if a connection with this original tuple is a probe of any node's canary.
    pub(super) fn is_canary_probe(&self, tuple: &Tuple) -> bool {
        let (from, to) = (tuple.source.ip(), tuple.destination);
        let has_host =
            to.port() == PROBE_PORT && [from, to.ip()].iter().any(|it| self.nodes.contains(it));
        let is_query = to.port() == DNS_PORT && self.ranges.iter().any(|it| it.contains(&from));
        ALL_CANARY_PORTS.contains(&tuple.source.port())
            && (has_host || is_query || self.canary.is_involved_in(tuple))
    }

    /// Returns true for weft's own traffic: the periodic probes, and those of `agent test`.
    fn is_probe(&self, connection: &Connection) -> bool {
        let Connection { protocol, client, server: (server, port), .. } = *connection;
        if protocol != IPPROTO_UDP {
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
    pub(super) service: Option<Socket>,
    protocol: u8,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Totals {
    connections: u32,
    open: u32,
    unanswered: u32,
    answered: bool,
    /// When the newest connection started; `u64::MAX` if one of them has no timestamp.
    latest_ms: u64,
    bytes: [u64; 2],
    /// Bytes since the previous snapshot.
    delta_bytes: [u64; 2],
}

/// The flows of one conntrack snapshot.
#[derive(Debug, Default)]
pub(super) struct Table {
    /// Sorted by traffic, highest first.
    pub(super) flows: Vec<(Key, Totals)>,
    /// Number of connections without byte counters.
    pub(super) uncounted: usize,
    /// Byte counters of each connection, sorted by connection ID.
    counters: Vec<(u64, [u64; 2])>,
    /// When the snapshot was taken, in Unix milliseconds.
    pub(super) taken_ms: u64,
    /// Time since the previous snapshot.
    interval: Duration,
}

/// Builds a [`Table`] during a conntrack dump.
pub(super) struct Builder<'a> {
    network: &'a PodNetwork,
    previous: Option<&'a Table>,
    now_ms: u64,
    flows: HashMap<Key, Totals>,
    table: Table,
}

impl<'a> Builder<'a> {
    /// Creates a builder that includes the connections with at least one end in `network`.
    pub(super) fn new(network: &'a PodNetwork, previous: Option<&'a Table>, now_ms: u64) -> Self {
        Self { network, previous, now_ms, flows: HashMap::new(), table: Table::default() }
    }

    pub(super) fn add(&mut self, connection: &Connection) {
        let Some(key) = self.key(connection) else { return };
        let bytes = connection.bytes.unwrap_or_default();
        let delta = self.bytes_since_previous(connection).unwrap_or_default();
        self.table.uncounted += usize::from(connection.bytes.is_none());
        let Connection { count, open, answered, protocol, started_ms, .. } = *connection;
        if count == 0 && !self.flows.contains_key(&key) {
            return;
        }
        let sum = self.flows.entry(key).or_default();
        sum.connections = sum.connections.saturating_add(count);
        let overdue =
            started_ms.is_none_or(|at| self.now_ms.saturating_sub(at) >= REPLY_TIMEOUT_MS);
        sum.open += u32::from(open && (answered || protocol == IPPROTO_UDP));
        sum.unanswered += if !answered && overdue { count } else { 0 };
        sum.answered |= answered;
        sum.latest_ms = sum.latest_ms.max(started_ms.unwrap_or(u64::MAX));
        for direction in 0..2 {
            sum.bytes[direction] = sum.bytes[direction].saturating_add(bytes[direction]);
            sum.delta_bytes[direction] =
                sum.delta_bytes[direction].saturating_add(delta[direction]);
        }
    }

    /// Stores a connection's counters, and returns their increase since the previous snapshot.
    fn bytes_since_previous(&mut self, connection: &Connection) -> Option<[u64; 2]> {
        let counters = connection.rate_counters?;
        if self.table.counters.len() < MAX_CONNECTIONS {
            self.table.counters.push((connection.id, counters));
        }
        let earlier = self.previous?.counters_of(connection.id)?;
        Some([0, 1].map(|direction| counters[direction].saturating_sub(earlier[direction])))
    }

    fn key(&self, connection: &Connection) -> Option<Key> {
        let Connection { protocol, client, original_dst, server, .. } = *connection;
        let ranges = &self.network.ranges;
        let in_pod_cidr = |address: IpAddr| ranges.iter().any(|range| range.contains(&address));
        if !(in_pod_cidr(client) || in_pod_cidr(server.0)) || self.network.is_probe(connection) {
            return None;
        }
        let service = (original_dst != server).then_some(original_dst);
        let exact = Key { client: Some(client), server: Some(server), service, protocol };
        let per_protocol = Key { client: None, server: None, service: None, protocol };
        let per_pod = match in_pod_cidr(client) {
            true => Key { client: Some(client), ..per_protocol },
            false => Key { server: Some((server.0, 0)), ..per_protocol },
        };
        let fits = |key: &Key, limit| self.flows.len() < limit || self.flows.contains_key(key);
        let tries = [(exact, MAX_DISTINCT_FLOWS), (per_pod, MAX_DISTINCT_FLOWS + MAX_AGGREGATES)];
        Some(
            tries
                .into_iter()
                .find(|(key, limit)| fits(key, *limit))
                .map_or(per_protocol, |(key, _)| key),
        )
    }

    /// Returns the finished table. `interval` is the time since the previous snapshot.
    pub(super) fn finish(self, interval: Duration) -> Table {
        let mut table = Table {
            flows: self.flows.into_iter().collect(),
            interval,
            taken_ms: self.now_ms,
            ..self.table
        };
        let both = |[sent, received]: [u64; 2]| sent.saturating_add(received);
        table.flows.sort_unstable_by_key(|(_, it)| {
            std::cmp::Reverse((both(it.delta_bytes), both(it.bytes)))
        });
        table.counters.sort_unstable_by_key(|(id, _)| *id);
        table
    }
}

impl Table {
    /// Returns a connection's byte counters in this snapshot: zero if the connection started later,
    /// or `None` if that is unknown because the counter list was full.
    fn counters_of(&self, id: u64) -> Option<[u64; 2]> {
        match self.counters.binary_search_by_key(&id, |(id, _)| *id) {
            Ok(at) => Some(self.counters[at].1),
            Err(_) => (self.counters.len() < MAX_CONNECTIONS).then_some([0; 2]),
        }
    }

    /// Returns the flows that match `filter`: up to `limit` failing flows, then up to `limit`
    /// others.
    pub(super) fn select(&self, limit: usize, filter: impl Fn(&Key) -> bool) -> Vec<Flow> {
        let flows = || self.flows.iter().filter(|(key, _)| filter(key));
        let unanswered = flows().filter(|(_, sum)| sum.unanswered > 0).map(|it| self.to_flow(it));
        let others = flows().map(|it| self.to_flow(it)).filter(|flow| !flow.is_failing());
        unanswered.filter(Flow::is_failing).take(limit).chain(others.take(limit)).collect()
    }

    /// Converts an entry of [`Self::flows`] to a [`Flow`] without names.
    pub(super) fn to_flow(&self, (key, sum): &(Key, Totals)) -> Flow {
        let end = |(address, port): Socket| FlowEndpoint {
            address: Some(address),
            port: (port != 0).then_some(port),
            name: None,
            dns_name: None,
        };
        let seconds = self.interval.as_secs_f64().max(0.001);
        Flow {
            from: FlowEndpoint { address: key.client, ..FlowEndpoint::default() },
            to: key.server.map_or_default(end),
            service: key.service.map(end),
            protocol: protocol_name(key.protocol),
            connections: sum.connections.into(),
            open: sum.open.into(),
            unanswered: sum.unanswered.into(),
            answered: sum.answered,
            latest_ms: Some(sum.latest_ms).filter(|at| *at != u64::MAX),
            bytes: sum.bytes,
            bytes_per_second: sum.delta_bytes.map(|bytes| (bytes as f64 / seconds).round()),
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
            original_dst: server,
            server,
            open: true,
            answered: true,
            started_ms: Some(0),
            bytes: Some([sent, 0]),
            count: 1,
            rate_counters: Some([sent, 0]),
        }
    }

    fn build_table(previous: Option<&Table>, all: impl IntoIterator<Item = Connection>) -> Table {
        let ranges = vec!["10.32.0.0/12".parse().unwrap()];
        let network =
            PodNetwork { ranges, nodes: NODES.map(IpAddr::from).into(), ..PodNetwork::default() };
        let mut builder = Builder::new(&network, previous, NOW_MS);
        all.into_iter().for_each(|connection| builder.add(&connection));
        builder.finish(Duration::from_secs(2))
    }

    fn flows(table: &Table) -> Vec<Flow> {
        table.flows.iter().map(|flow| table.to_flow(flow)).collect()
    }

    #[test]
    fn rates_count_only_new_bytes_as_connections_open_and_close() {
        let of = |id, port, sent| connection(id, [10, 32, 0, 1], port, sent);
        let first = build_table(None, [of(1, 80, 1000), of(2, 80, 5000), of(4, 81, 9000)]);
        assert!(flows(&first).iter().all(|flow| flow.bytes_per_second == [0.0; 2]));
        let second = build_table(Some(&first), [of(4, 81, 9000), of(1, 80, 1200), of(3, 80, 400)]);
        let seen = |f: &Flow| (f.to.port, f.connections, f.bytes[0], f.bytes_per_second[0]);
        let seen: Vec<_> = flows(&second).iter().map(seen).collect();
        assert_eq!(seen, [(Some(80), 2, 1600, 300.0), (Some(81), 1, 9000, 0.0)]);
    }

    #[test]
    fn the_hosts_own_connections_and_probes_are_left_out() {
        let outside = ([192, 0, 2, 2].into(), 22);
        let host = Connection { server: outside, ..connection(1, [192, 0, 2, 1], 22, 1) };
        let probe =
            Connection { protocol: IPPROTO_UDP, ..connection(2, [10, 32, 0, 1], PROBE_PORT, 1) };
        assert!(build_table(None, [host, probe]).flows.is_empty());
    }

    #[test]
    fn probes_of_agent_test_are_left_out_but_other_traffic_of_nodes_is_not() {
        let to_pod = |port| connection(1, NODES[0], port, 1);
        let to_node = |port| Connection {
            protocol: IPPROTO_UDP,
            server: (NODES[1].into(), port),
            ..to_pod(port)
        };
        assert!(build_table(None, [to_pod(CLOSED_PORT), to_node(40_000)]).flows.is_empty());
        let from_pod = connection(2, [10, 32, 0, 1], CLOSED_PORT, 1);
        assert_eq!(build_table(None, [to_pod(80), to_node(53), from_pod]).flows.len(), 3);
    }

    #[test]
    fn attempts_without_a_reply_are_not_open_and_come_first() {
        let answered = |port, sent| connection(1, [10, 32, 0, 1], port, sent);
        let attempt = |port, age_ms: u64| Connection {
            answered: false,
            started_ms: Some(NOW_MS - age_ms),
            ..answered(port, 60)
        };
        let udp = |port| Connection { protocol: IPPROTO_UDP, ..attempt(port, 5000) };
        let busy = [answered(80, 9000), attempt(80, 10)];
        let failing = [answered(81, 500), attempt(81, 1000), attempt(81, 3000), udp(53)];
        let table = build_table(None, busy.into_iter().chain(failing).chain([udp(8125)]));
        let seen = |flow: &Flow| (flow.to.port.unwrap(), flow.open, flow.unanswered);
        let seen: Vec<_> = table.select(9, |_| true).iter().map(seen).collect();
        assert_eq!(seen, [(81, 1, 2), (53, 1, 1), (80, 1, 0), (8125, 1, 1)]);
    }

    #[test]
    fn excess_flows_are_aggregated_without_losing_bytes() {
        for first in [0xc612_0000, 0x0a21_0000] {
            let client = |n: u32| connection(n.into(), Ipv4Addr::from(first + n).octets(), 80, 10);
            let all = flows(&build_table(None, (0..50_000).map(client)));
            assert!(
                (MAX_DISTINCT_FLOWS + 1..=MAX_DISTINCT_FLOWS + MAX_AGGREGATES + 1)
                    .contains(&all.len())
            );
            assert_eq!(all.iter().map(|flow| flow.bytes[0]).sum::<u64>(), 500_000);
            assert_eq!(all[0].from.label(), "others");
        }
    }
}
