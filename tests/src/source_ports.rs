//! Controls the source ports of the tests' clients.
//!
//! The kernel picks a UDP socket's port at random, including ports that were in use a moment ago. The
//! new flow then inherits the old one's conntrack entry, with its NAT and its policy verdict.
//!
//! For TCP, conntrack replaces a closed connection's entry, but only on the nodes that see the new SYN.
//! After a load balancer failover, another node's old state can reset the new connection. The limits in
//! `docs/load-balancer.md` describe that case.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::sync::Mutex;

use anyhow::{Result, ensure};
use socket2::{Domain, Socket, Type};
use weft_host::lock;
use weft_lab::netns::Netns;

use crate::env;

/// The start of the kernel's default `ip_local_port_range`.
const FIRST_EPHEMERAL_PORT: u16 = 32_768;

/// The ports of [`bind_udp`]. They are above those that tests choose, and inside the default
/// ephemeral range, by which `FAST_PATH=first-packet` recognizes a UDP client.
const UDP_PORTS: Range<u16> = 50_000..61_000;
/// The ports of [`bind_tcp`]. They are above the ephemeral range, so no other client has used them.
const TCP_PORTS: Range<u16> = 61_000..u16::MAX;
/// Distance between the first ports of two namespaces, because a pod may inherit another's address.
const NAMESPACE_STRIDE: usize = 1009;

/// The position in each port range, by the network namespace's inode number and the range's first port.
static POSITIONS: Mutex<BTreeMap<(u64, u16), usize>> = Mutex::new(BTreeMap::new());

/// Opens a client's UDP socket on the least recently used port of the calling thread's namespace.
pub fn bind_udp(address: IpAddr) -> io::Result<UdpSocket> {
    bind_least_recently_used(UDP_PORTS, |port| UdpSocket::bind((address, port)))
}

/// Like [`bind_udp`], for a TCP connection that must survive a failover.
pub(crate) fn bind_tcp(address: IpAddr) -> io::Result<Socket> {
    let domain = Domain::for_address((address, 0).into());
    let socket = Socket::new(domain, Type::STREAM, None)?;
    let bind = |port| socket.bind(&SocketAddr::new(address, port).into());
    bind_least_recently_used(TCP_PORTS, bind)?;
    Ok(socket)
}

fn bind_least_recently_used<T>(
    ports: Range<u16>,
    bind: impl Fn(u16) -> io::Result<T>,
) -> io::Result<T> {
    let namespace = std::fs::metadata("/proc/thread-self/ns/net")?.ino();
    for _ in 0..ports.len() {
        match bind(next_port(namespace, &ports)) {
            Err(error) if error.kind() == ErrorKind::AddrInUse => {}
            result => return result,
        }
    }
    Err(ErrorKind::AddrInUse.into())
}

fn next_port(namespace: u64, ports: &Range<u16>) -> u16 {
    let mut positions = lock(&POSITIONS);
    let first = positions.len() * NAMESPACE_STRIDE;
    let position = positions.entry((namespace, ports.start)).or_insert(first);
    *position = (*position + 1) % ports.len();
    ports.start + *position as u16
}

/// Shrinks the namespace's ephemeral port range to `WEFT_EPHEMERAL_PORTS` ports, if that is set.
pub(crate) fn limit_ephemeral_ports(netns: &Netns) -> Result<()> {
    let Some(count) = env::number::<u16>("WEFT_EPHEMERAL_PORTS") else { return Ok(()) };
    ensure!(count > 0, "WEFT_EPHEMERAL_PORTS must be at least 1");
    let last = FIRST_EPHEMERAL_PORT.saturating_add(count - 1);
    let setting = format!("net.ipv4.ip_local_port_range={FIRST_EPHEMERAL_PORT} {last}");
    // Otherwise a client that polls a server would lose all of its ports to TIME_WAIT.
    let time_wait_limit = format!("net.ipv4.tcp_max_tw_buckets={}", count / 4);
    netns.exec(&["sysctl", &setting, &time_wait_limit]).map(drop)
}
