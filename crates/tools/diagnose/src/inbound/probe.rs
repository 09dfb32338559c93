//! Sends TCP SYNs to a LoadBalancer IP as a host outside the cluster would.
//!
//! The frames go through a packet socket, so this node's service proxy and firewall do not see them.
//! No handshake is completed, so the server's application does not see them either.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tokio::net::TcpSocket;
use weft_dataplane::aliases::relayed_address;
use weft_netlink::conntrack::uapi::IPS_SEEN_REPLY;
use weft_netlink::conntrack::{self, Tuple};
use weft_netlink::packet_socket::PacketSocket;
use weft_netlink::route::{self, Link, Mac, Neighbor, Route};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::tcp_segment::{ACK, RST, SYN, Segment, address_bytes, ethertype};
use weft_netlink::uapi::{
    IPPROTO_TCP, NETLINK_NETFILTER, NETLINK_ROUTE, RTM_DELNEIGH, RTM_GETNEIGH, RTN_UNICAST,
};
use weft_proto::Family;
use weft_proto::names::{VXLAN, format_mac};

use crate::Diagnostics;

/// Number of connections. Each has its own source port, so that they spread over the endpoints.
const CONNECTIONS: usize = 64;
const SYN_ATTEMPTS: usize = 3;
const SYN_TIMEOUT: Duration = Duration::from_millis(700);
/// Long enough for the kernel's three ARP requests or neighbor solicitations.
const RESOLUTION_TIMEOUT: Duration = Duration::from_millis(2500);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// What became of one connection attempt. A later variant replaces an earlier one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Fate {
    Lost,
    /// The SYN was forwarded to the node that sent it, which cannot treat it as an outside client's.
    Returned,
    Refused,
    Answered,
}

/// The connection attempts of one node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ProbeReport {
    /// The node's address on its way to the LoadBalancer IP.
    pub source: IpAddr,
    pub(crate) interface: String,
    /// The LoadBalancer IP, or the router on the way to it.
    pub(crate) next_hop: IpAddr,
    /// `None` if the next hop does not answer ARP or NDP.
    pub(crate) mac: Option<String>,
    /// By source port.
    pub(crate) fates: BTreeMap<u16, Fate>,
}

/// The connections of a [`ProbeReport`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Connections {
    from: IpAddr,
    ports: Vec<u16>,
    to: SocketAddr,
}

/// A connection to which a node has applied DNAT.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Delivery {
    pub(crate) endpoint: SocketAddr,
    pub(crate) has_reply: bool,
}

/// By source port.
pub type Deliveries = BTreeMap<u16, Delivery>;

impl ProbeReport {
    /// Returns the connections, whose destination was `to`.
    pub fn connections(&self, to: SocketAddr) -> Connections {
        Connections { from: self.source, ports: self.fates.keys().copied().collect(), to }
    }

    /// Returns true if a connection got no response at all.
    pub fn has_losses(&self) -> bool {
        self.fates.values().any(|fate| *fate == Fate::Lost)
    }
}

/// Probes `to`, which must be an address of this node's load balancer.
pub(crate) async fn send(diagnostics: &Diagnostics, to: SocketAddr) -> Result<ProbeReport, String> {
    super::virtual_ip(diagnostics, to.ip())
        .ok_or_else(|| format!("its load balancer does not serve {}", to.ip()))?;
    crate::read_kernel(diagnostics, move || probe(to)).await?
}

fn probe(to: SocketAddr) -> Result<ProbeReport, String> {
    let address = to.ip();
    let mut netlink = NetlinkSocket::open(NETLINK_ROUTE).map_err(|why| why.to_string())?;
    let routes = netlink.query(&route::get_route(address, None, None, 0), Route::parse);
    let route = routes.map_err(|why| format!("it has no route to {address}: {why}"))?.pop();
    let route = route.filter(|route| route.kind == RTN_UNICAST).unwrap_or_default();
    let (Some(index), Some(source)) = (route.link, route.src) else {
        return Err(format!("{address} is one of its own addresses, or it has no source address"));
    };
    let mut find_link = |request| netlink.query(&request, Link::parse).ok()?.pop();
    let uplink = find_link(route::get_link(index)).filter(|link| link.mac != [0; 6]);
    let uplink = uplink.ok_or_else(|| format!("its route to {address} does not use Ethernet"))?;
    let tunnel = find_link(route::get_link_named(VXLAN));
    let next_hop = route.gateway.unwrap_or(address);
    let mac = resolve(&mut netlink, index, next_hop, next_hop == address)
        .map_err(|why| format!("it cannot resolve {next_hop}: {why}"))?;
    let fates = mac.map(|mac| connect(&uplink, tunnel.as_ref(), mac, source, to)).transpose();
    let fates =
        fates.map_err(|why| format!("it cannot send frames, which needs NET_RAW: {why}"))?;
    Ok(ProbeReport {
        source,
        interface: uplink.name,
        next_hop,
        mac: mac.map(format_mac),
        fates: fates.unwrap_or_default(),
    })
}

/// Returns a neighbor's MAC. With `must_ask`, a cached one does not count, unless it is permanent.
fn resolve(
    netlink: &mut NetlinkSocket,
    link: u32,
    address: IpAddr,
    must_ask: bool,
) -> Result<Option<Mac>, NetlinkError> {
    let read = |netlink: &mut NetlinkSocket| {
        let dump = route::dump(RTM_GETNEIGH, Some(Family::of(address)));
        let all = netlink.retry_or_accept(|netlink| netlink.query(&dump, Neighbor::parse))?;
        let is_wanted = |entry: &Neighbor| entry.link == link && entry.address == address;
        Ok::<_, NetlinkError>(all.into_iter().find(is_wanted))
    };
    match read(netlink)? {
        Some(entry) if entry.is_permanent() || !must_ask && entry.mac.is_some() => {
            return Ok(entry.mac);
        }
        // The entry may have expired meanwhile.
        Some(_) if must_ask => drop(netlink.run(&route::neighbor(RTM_DELNEIGH, link, address, 0))),
        _ => {}
    }
    netlink.run(&route::resolve_neighbor(link, address))?;
    let deadline = Instant::now() + RESOLUTION_TIMEOUT;
    loop {
        std::thread::sleep(POLL_INTERVAL);
        let is_last_attempt = Instant::now() >= deadline;
        let mac = read(netlink)?.and_then(|entry| entry.mac);
        if mac.is_some() || is_last_attempt {
            return Ok(mac);
        }
    }
}

/// Binds a socket, so that no real connection gets the same source port.
fn reserve_port(address: IpAddr) -> io::Result<(u16, TcpSocket)> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.bind((address, 0).into())?;
    Ok((socket.local_addr()?.port(), socket))
}

fn connect(
    uplink: &Link,
    tunnel: Option<&Link>,
    next_hop: Mac,
    source: IpAddr,
    to: SocketAddr,
) -> io::Result<BTreeMap<u16, Fate>> {
    let own = |port| SocketAddr::new(source, port);
    let open = |link: &Link, from, to| {
        PacketSocket::open(link.index, ethertype(to), &address_bytes(from, to))
    };
    let mut sockets = vec![open(uplink, to, own(0))?];
    // A router or the owner may send a SYN back to this node.
    for link in [uplink].into_iter().chain(tunnel) {
        sockets.push(open(link, own(0), to)?);
    }
    let reserved =
        (0..CONNECTIONS).map(|_| reserve_port(source)).collect::<io::Result<Vec<_>>>()?;
    let mut fates = BTreeMap::from_iter(reserved.iter().map(|(port, _)| (*port, Fate::Lost)));
    let initial: u32 = rand::random();
    let send = |port, sequence, flags| {
        let segment = Segment { from: own(port), to, sequence, acknowledgment: 0, flags };
        sockets[0].send(&segment.encode(uplink.mac, next_hop))
    };
    let mut buffer = [0; 128];
    for _ in 0..SYN_ATTEMPTS {
        for (port, _) in fates.iter().filter(|(_, fate)| **fate == Fate::Lost) {
            send(*port, initial, SYN)?;
        }
        let deadline = Instant::now() + SYN_TIMEOUT;
        while Instant::now() < deadline && fates.values().any(|fate| *fate == Fate::Lost) {
            std::thread::sleep(POLL_INTERVAL);
            for socket in &sockets {
                while let Some(frame) = socket.receive(&mut buffer) {
                    let segment = Segment::decode(frame);
                    if let Some((port, new)) = segment.and_then(|seen| classify(seen, to, initial))
                    {
                        fates.entry(port).and_modify(|fate| *fate = new.max(*fate));
                    }
                }
            }
        }
    }
    // A host firewall may keep the kernel from resetting the connections.
    for port in fates.keys() {
        send(*port, initial.wrapping_add(1), RST)?;
    }
    Ok(fates)
}

/// Returns the source port of the probe that a segment belongs to, and what the segment means.
fn classify(segment: Segment, server: SocketAddr, initial: u32) -> Option<(u16, Fate)> {
    if segment.to == server && segment.flags == SYN && segment.sequence == initial {
        return Some((segment.from.port(), Fate::Returned));
    }
    let is_reply = segment.from == server
        && segment.flags & ACK != 0
        && segment.acknowledgment == initial.wrapping_add(1);
    match segment.flags & (SYN | RST) {
        SYN if is_reply => Some((segment.to.port(), Fate::Answered)),
        RST if is_reply => Some((segment.to.port(), Fate::Refused)),
        _ => None,
    }
}

/// Returns those of the connections that this node has sent to an endpoint.
pub(crate) async fn read_deliveries(
    diagnostics: &Diagnostics,
    Connections { from, ports, to }: Connections,
) -> Result<Deliveries, String> {
    let read = move || {
        let mut socket = NetlinkSocket::open(NETLINK_NETFILTER)?;
        let find = |port| {
            let tuple = Tuple::new(IPPROTO_TCP, (from, port).into(), to);
            let entry = conntrack::get(&mut socket, tuple).ok()??;
            let (endpoint, has_reply) = (entry.reply.source, entry.status & IPS_SEEN_REPLY != 0);
            let is_delivered = endpoint != to && relayed_address(&entry).is_none();
            is_delivered.then_some((port, Delivery { endpoint, has_reply }))
        };
        io::Result::Ok(ports.into_iter().take(CONNECTIONS).filter_map(find).collect())
    };
    crate::read_kernel(diagnostics, read).await?.map_err(|why| why.to_string())
}
