//! Sends VXLAN packets that the agent builds itself.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use nix::sys::socket::{setsockopt, sockopt};

use crate::probe::{Fragmentation, configure_socket};

/// Number of source ports that probes use, so that they cross every link of a bond or ECMP group.
pub const SOURCE_PORTS: usize = 32;

/// Returns the index of the source port for the probe with this nonce. The answer uses the same index,
/// so probes with equal indexes take the same links in both directions.
pub(super) fn port_index(nonce: u64) -> usize {
    (nonce % SOURCE_PORTS as u64) as usize
}

/// Lazily opened sockets for each address family. Routes and rules treat their packets like the
/// kernel's own VXLAN packets, so they are encrypted whenever those are.
#[derive(Debug, Default)]
pub(super) struct TunnelSocket([Vec<UdpSocket>; 2]);

impl TunnelSocket {
    /// Sends from the source port with this index, without blocking.
    pub(super) fn send(&mut self, bytes: &[u8], to: SocketAddr, index: usize) -> io::Result<()> {
        let sockets = &mut self.0[usize::from(to.is_ipv6())];
        if sockets.is_empty() {
            *sockets = open_all(to.ip())?;
        }
        sockets[index % SOURCE_PORTS].send_to(bytes, to).map(drop)
    }
}

/// Opens one UDP socket for each probe source port. Prefers consecutive ports below an ephemeral
/// one: XOR and CRC hashes spread those evenly.
fn open_all(like: IpAddr) -> io::Result<Vec<UdpSocket>> {
    let first = open(like, 0)?;
    let base = first.local_addr()?.port();
    let mut sockets = vec![first];
    for offset in 1..SOURCE_PORTS as u16 {
        sockets.push(open(like, base.saturating_sub(offset)).or_else(|_| open(like, 0))?);
    }
    Ok(sockets)
}

fn open(like: IpAddr, port: u16) -> io::Result<UdpSocket> {
    let any: IpAddr =
        if like.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, port))?;
    configure_socket(&socket, Fragmentation::Allowed)?;
    // The socket is never read.
    setsockopt(&socket, sockopt::RcvBuf, &0)?;
    Ok(socket)
}
