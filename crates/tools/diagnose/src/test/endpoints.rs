//! Finds the Service endpoints that the test's TCP connections were sent to.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use weft_netlink::conntrack::{self, Tuple};
use weft_netlink::socket::NetlinkSocket;
use weft_netlink::uapi::{IPPROTO_TCP, NETLINK_NETFILTER};

/// Takes the source and destination of each connection, and maps destinations to their addresses
/// after DNAT. Leaves out connections without DNAT or without a readable conntrack entry.
pub(super) fn read_endpoints(
    connections: &[(SocketAddr, SocketAddr)],
) -> BTreeMap<SocketAddr, SocketAddr> {
    let Ok(mut socket) = NetlinkSocket::open(NETLINK_NETFILTER) else {
        return BTreeMap::new();
    };
    let read = |&(from, to): &(SocketAddr, SocketAddr)| {
        let tuple = Tuple::new(IPPROTO_TCP, from, to);
        let endpoint = conntrack::get(&mut socket, tuple).ok()??.reply.source;
        (endpoint != to).then_some((to, endpoint))
    };
    connections.iter().filter_map(read).collect()
}
