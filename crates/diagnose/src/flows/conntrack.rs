//! Dumps the kernel's conntrack table, including its byte counters.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::IpAddr;

use nix::libc::NETLINK_NETFILTER;
use weft_dataplane::{FlowBytes, Flows as FastFlows};
use weft_netlink::bypass::Bypass;
use weft_netlink::conntrack::uapi::IPS_SEEN_REPLY;
use weft_netlink::conntrack::{self, Entry, Filter, Tuple};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};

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

/// Calls `each` for every conntrack entry in the calling thread's network namespace. The byte
/// counts include the fast path's counters in `fast`. This function blocks.
pub(super) fn dump(
    fast: &FlowBytes,
    mut each: impl FnMut(&Connection),
) -> Result<(), NetlinkError> {
    let mut netfilter = NetlinkSocket::open(NETLINK_NETFILTER as isize)?;
    conntrack::dump(&mut netfilter, Filter::All, |entry| each(&to_connection(entry, fast)))
}

/// Calls `each` for the connections that only the fast path tracks, and for each flow's history.
///
/// Rates are computed for each flow as a whole. Otherwise the bytes of a connection would count
/// again when they move to the history.
pub(super) fn dump_fast_path(fast: &FastFlows, mut each: impl FnMut(&Connection)) {
    let (flows, no_bytes) = (fast.history(), FlowBytes::new());
    fast.for_each_connection(&mut |entry| {
        each(&Connection { rate_counters: None, ..to_connection(entry, &no_bytes) });
    });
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
