//! Finds the inbound connections in conntrack.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use weft_dataplane::aliases::relayed_address;
use weft_dataplane::is_canary_client;
use weft_host::machine::now_ms;
use weft_netlink::conntrack::uapi::{
    IP_CT_TCP_FLAG_BE_LIBERAL, IPS_ASSURED, IPS_DST_NAT, IPS_SEEN_REPLY, TCP_CONNTRACK_ESTABLISHED,
};
use weft_netlink::conntrack::{self, Entry};
use weft_netlink::route::{self, Link, Route};
use weft_netlink::server_sockets::read_sockets;
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::{IPPROTO_TCP, IPPROTO_UDP, NETLINK_NETFILTER, NETLINK_ROUTE};
use weft_proto::api::firewall::FirewallMode;
use weft_proto::names::BRIDGE;
use weft_proto::ports;

use crate::filter::{Filter, Packet};
use crate::host::Host;

/// The entry of a single datagram expires after 30 s, so an older one belongs to a one-way stream.
const MIN_ONE_WAY_AGE: Duration = Duration::from_secs(35);
const MAX_CACHED_ROUTES: usize = 4096;
const MAX_CONFLICTS: usize = 20;
/// DNS, DHCP, NTP and STUN, whose clients often use unconnected sockets.
const NON_VPN_SERVER_PORTS: [u16; 5] = [53, 67, 123, 547, 3478];

pub(crate) fn first_packet(entry: &Entry) -> Packet {
    let tuple = entry.original;
    Packet { protocol: tuple.protocol, to: tuple.destination, from: tuple.source.ip() }
}

pub(crate) fn age(entry: &Entry) -> Option<Duration> {
    Some(Duration::from_millis(now_ms()).saturating_sub(Duration::from_nanos(entry.start_ns?)))
}

/// Returns true if a server has accepted the connection, even if it has been closed since.
pub(crate) fn has_completed(entry: &Entry, host: &Host) -> bool {
    let has_reply = entry.status & IPS_SEEN_REPLY != 0;
    match entry.original.protocol {
        IPPROTO_TCP => entry.status & IPS_ASSURED != 0,
        IPPROTO_UDP if !has_reply => {
            // Periodic broadcasts exist on any LAN.
            let is_unicast = entry.status & IPS_DST_NAT != 0
                || host.addresses.contains_key(&entry.original.destination.ip());
            is_unicast && age(entry).is_some_and(|age| age >= MIN_ONE_WAY_AGE)
        }
        _ => has_reply && entry.original.icmp.is_none(),
    }
}

/// Returns true if conntrack may have mistaken a server for the client of this host's own TCP connection.
///
/// For a connection that is older than conntrack or a flush, the first packet seen defines the original
/// direction. The kernel marks such an entry as liberal.
fn may_be_reversed(entry: &Entry, host: &Host) -> bool {
    entry.tcp.is_some_and(|tcp| tcp.flags[0] & IP_CT_TCP_FLAG_BE_LIBERAL != 0)
        && entry.status & IPS_DST_NAT == 0
        && host.addresses.contains_key(&entry.original.destination.ip())
}

/// Conntrack does not store the input interface, so this takes that of the route to the source.
pub(crate) struct Interfaces {
    socket: NetlinkSocket,
    names: BTreeMap<u32, String>,
    routes: BTreeMap<IpAddr, Option<u32>>,
}

impl Interfaces {
    pub(crate) fn open() -> Result<Self, NetlinkError> {
        let mut socket = NetlinkSocket::open(NETLINK_ROUTE)?;
        let links =
            socket.retry_or_accept(|socket| socket.query(&route::dump_links(), Link::parse))?;
        let names = links.into_iter().map(|link| (link.index, link.name)).collect();
        Ok(Self { socket, names, routes: BTreeMap::new() })
    }

    /// Returns the interface toward an address, or an empty name if there is no route.
    pub(crate) fn toward(&mut self, address: IpAddr) -> String {
        if self.routes.len() >= MAX_CACHED_ROUTES {
            self.routes.clear();
        }
        let index = self.routes.entry(address).or_insert_with(|| {
            let request = route::get_route(address, None, None, 0);
            self.socket.query(&request, Route::parse).ok()?.first()?.link
        });
        index.and_then(|index| self.names.get(&index)).cloned().unwrap_or_default()
    }
}

/// Calls `each` for every completed connection from outside the cluster, with its input interface.
pub(crate) fn for_each_inbound(
    filter: &Filter<'_>,
    mut each: impl FnMut(&Entry, &str),
) -> Result<(), NetlinkError> {
    let mut interfaces = Interfaces::open()?;
    let listening =
        LazyCell::new(|| ports::read_tcp_tables().map(|tables| ports::listening_ports(&tables)));
    let lacks_listener = |port| listening.as_ref().is_ok_and(|ports| !ports.contains(&port));
    conntrack::dump(&mut NetlinkSocket::open(NETLINK_NETFILTER)?, conntrack::Filter::All, |entry| {
        let packet = first_packet(entry);
        if is_canary_client(packet.from)
            || relayed_address(entry).is_some()
            || !has_completed(entry, filter.host)
            || filter.is_from_cluster(packet.from)
            || (may_be_reversed(entry, filter.host) && lacks_listener(packet.to.port()))
        {
            return;
        }
        let input = interfaces.toward(packet.from);
        // The address of a deleted pod has no route.
        let is_internal = input.is_empty() || input == "lo" || input.starts_with(BRIDGE);
        if is_internal || filter.host.private_bridges.contains(&input) {
            return;
        }
        let is_bridged = !filter.is_for_node(packet)
            && entry.status & IPS_DST_NAT == 0
            && interfaces.toward(packet.to.ip()) == input;
        if !is_bridged {
            each(entry, &input);
        }
    })
}

/// Calls `each` for the reverse direction of every UDP flow that a VPN on this node may have started.
///
/// Either end of a VPN can send first. A login through such a flow works until the flow expires, even if
/// no rule allows the VPN's port.
fn for_each_vpn_peer(host: &Host, mut each: impl FnMut(Packet, &str)) -> Result<(), NetlinkError> {
    let mut interfaces = Interfaces::open()?;
    let ports = BTreeSet::from_iter(read_sockets(IPPROTO_UDP).iter().map(|it| it.address.port()));
    conntrack::dump(&mut NetlinkSocket::open(NETLINK_NETFILTER)?, conntrack::Filter::All, |entry| {
        let (own, peer) = (entry.original.source, entry.original.destination);
        if entry.original.protocol == IPPROTO_UDP
            && entry.status & IPS_SEEN_REPLY != 0
            && host.addresses.contains_key(&own.ip())
            && ports.contains(&own.port())
            && !NON_VPN_SERVER_PORTS.contains(&peer.port())
        {
            each(
                Packet { protocol: IPPROTO_UDP, to: own, from: peer.ip() },
                &interfaces.toward(peer.ip()),
            );
        }
    })
}

/// Returns open connections that could reconnect under `old` but not under `new`: one for each server.
pub(crate) fn find_conflicts(
    old: &Filter<'_>,
    new: &Filter<'_>,
) -> Result<Vec<Packet>, NetlinkError> {
    let (mut conflicts, mut servers) = (Vec::new(), BTreeSet::new());
    let mut check = |packet: Packet, input: &str| {
        let passes = |filter: &Filter<'_>| {
            filter.mode != FirewallMode::Enforce
                || filter.admit(packet, || input.to_owned()).is_some()
        };
        if conflicts.len() < MAX_CONFLICTS
            && passes(old)
            && !passes(new)
            && servers.insert((packet.protocol, packet.to))
        {
            conflicts.push(packet);
        }
    };
    for_each_inbound(new, |entry, input| {
        if entry.tcp.is_none_or(|tcp| tcp.state == TCP_CONNTRACK_ESTABLISHED) {
            check(first_packet(entry), input);
        }
    })?;
    if new.host.has_vpn {
        for_each_vpn_peer(new.host, check)?;
    }
    conflicts.sort();
    Ok(conflicts)
}
