//! Dumps the kernel's conntrack table, including its byte counters.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::IpAddr;

use weft_dataplane::{FlowBytes, FlowHistory, FlowKey, Flows as FastFlows};
use weft_netlink::conntrack::uapi::IPS_SEEN_REPLY;
use weft_netlink::conntrack::{self, Entry, Filter, Tuple};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::NETLINK_NETFILTER;

/// An address and a port. The port is 0 for protocols without ports.
pub(super) type Socket = (IpAddr, u16);

/// One conntrack entry, or the sum of a flow's connections that the fast path has evicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Connection {
    /// Stable across dumps, but different for a later connection with the same ports.
    pub(super) id: u64,
    /// The number of connections that this value stands for.
    pub(super) count: u32,
    pub(super) protocol: u8,
    pub(super) client: IpAddr,
    /// The destination that the client connected to, before DNAT.
    pub(super) original_dst: Socket,
    /// The endpoint that replies, after DNAT.
    pub(super) server: Socket,
    pub(super) open: bool,
    pub(super) answered: bool,
    /// Start time in Unix milliseconds. Present only if `nf_conntrack_timestamp` was 1 when the
    /// connection started.
    pub(super) started_ms: Option<u64>,
    /// Bytes from and to the client. Present only if `nf_conntrack_acct` was 1 when the connection
    /// started.
    pub(super) bytes: Option<[u64; 2]>,
    /// The byte counters from which rates are computed. `None` if accounting is off, or if the
    /// flow's history includes these bytes.
    pub(super) rate_counters: Option<[u64; 2]>,
}

/// Calls `each` for every connection in the calling thread's network namespace, and for each flow's
/// history. The byte counts include the fast path's counters in `bytes`. The canary's probes are left
/// out. This function blocks.
pub(super) fn dump(
    fast: &FastFlows,
    bytes: &FlowBytes,
    is_probe: impl Fn(&Tuple) -> bool,
    each: impl FnMut(&Connection),
) -> Result<(), NetlinkError> {
    let mut netfilter = NetlinkSocket::open(NETLINK_NETFILTER)?;
    let read_conntrack = |each: EachEntry<'_>| {
        conntrack::dump(&mut netfilter, Filter::All, |entry| {
            if !is_probe(&entry.original) {
                each(entry);
            }
        })
    };
    merge(|each| fast.snapshot(each), read_conntrack, bytes, each)
}

type EachEntry<'a> = &'a mut dyn FnMut(&Entry);

/// Combines the fast path's connection table and its history with conntrack.
///
/// Connections move only from the table to conntrack. Reading the table first therefore misses none,
/// and a connection that moves between the two reads is recognized by its tuple.
///
/// The table's rates are computed for each flow as a whole. Otherwise the bytes of a connection
/// would count again when they move to the history.
fn merge(
    read_table: impl FnOnce(EachEntry<'_>) -> HashMap<FlowKey, FlowHistory>,
    read_conntrack: impl FnOnce(EachEntry<'_>) -> Result<(), NetlinkError>,
    bytes: &FlowBytes,
    mut each: impl FnMut(&Connection),
) -> Result<(), NetlinkError> {
    let (mut in_table, no_bytes) = (HashSet::new(), FlowBytes::new());
    let hash_tuple =
        |entry: &Entry| BuildHasherDefault::<DefaultHasher>::new().hash_one(entry.original);
    let flows = read_table(&mut |entry| {
        in_table.insert(hash_tuple(entry));
        each(&Connection { rate_counters: None, ..to_connection(entry, &no_bytes) });
    });
    read_conntrack(&mut |entry| {
        let connection = to_connection(entry, bytes);
        // Conntrack counts only the bytes since the handover.
        let only_bytes = Connection { count: 0, open: false, ..connection };
        each(if in_table.contains(&hash_tuple(entry)) { &only_bytes } else { &connection });
    })?;
    for (key, history) in flows {
        let (count, bytes) = history.recent();
        each(&Connection {
            id: BuildHasherDefault::<DefaultHasher>::new().hash_one(key),
            count,
            open: false,
            answered: count > 0,
            started_ms: Some(history.latest_start_ns / 1_000_000),
            bytes: Some(bytes),
            rate_counters: Some(history.total_bytes),
            ..to_connection(&key.to_entry(), &no_bytes)
        });
    }
    Ok(())
}

pub(super) fn parse(body: &[u8], fast: &FlowBytes) -> Option<Connection> {
    Entry::parse(body).map(|entry| to_connection(&entry, fast))
}

fn to_connection(entry: &Entry, fast: &FlowBytes) -> Connection {
    let Entry { original, reply, .. } = entry;
    let total = |tracked: u64, tuple: &Tuple| {
        let bypassed = fast.get(&(tuple.protocol, tuple.source, tuple.destination));
        tracked.saturating_add(*bypassed.unwrap_or(&0))
    };
    let bytes = entry.bytes.map(|[sent, received]| [total(sent, original), total(received, reply)]);
    Connection {
        count: 1,
        id: BuildHasherDefault::<DefaultHasher>::new().hash_one(entry.key()),
        protocol: original.protocol,
        client: original.source.ip(),
        original_dst: (original.destination.ip(), original.destination.port()),
        server: (reply.source.ip(), reply.source.port()),
        open: entry.is_open(),
        answered: entry.status & IPS_SEEN_REPLY != 0,
        started_ms: entry.start_ns.map(|nanoseconds| nanoseconds / 1_000_000),
        bytes,
        rate_counters: bytes,
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use weft_netlink::conntrack::TcpInfo;
    use weft_netlink::conntrack::uapi::TCP_CONNTRACK_TIME_WAIT;

    use super::*;

    #[test]
    fn a_connection_is_counted_once_whenever_it_is_handed_over() {
        let entry = Entry::new(17, ([10, 32, 0, 2], 40_000).into(), ([10, 32, 0, 3], 53).into());
        for reads_before_handover in 0..=2 {
            let reads = std::cell::Cell::new(0);
            let is_handed_over = || reads.replace(reads.get() + 1) >= reads_before_handover;
            let read_table = |each: EachEntry<'_>| {
                if !is_handed_over() {
                    each(&entry);
                }
                HashMap::new()
            };
            let read_conntrack = |each: EachEntry<'_>| {
                if is_handed_over() {
                    each(&entry);
                }
                Ok(())
            };
            let (mut count, mut open) = (0, 0);
            merge(read_table, read_conntrack, &FlowBytes::new(), |connection| {
                count += connection.count;
                open += u32::from(connection.open);
            })
            .unwrap();
            assert_eq!((count, open), (1, 1), "after {reads_before_handover} reads");
        }
    }

    #[test]
    fn the_server_is_taken_from_the_reply_tuple() {
        let [client, service, server]: [SocketAddr; 3] =
            ["[fd00::1]:40000", "[fd01::5]:80", "[fd00::2]:8080"].map(|it| it.parse().unwrap());
        let closed = Entry {
            reply: Tuple::new(6, server, client),
            status: IPS_SEEN_REPLY,
            tcp: Some(TcpInfo { state: TCP_CONNTRACK_TIME_WAIT, ..TcpInfo::default() }),
            bytes: Some([100, 1 << 40]),
            ..Entry::new(6, client, service)
        };
        let found = to_connection(&closed, &FlowBytes::new());
        assert_eq!((found.original_dst, found.server), ((service.ip(), 80), (server.ip(), 8080)));
        assert_eq!((found.open, found.answered, found.bytes), (false, true, Some([100, 1 << 40])));
    }
}
