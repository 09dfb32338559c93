//! Sends packets of the tunnel that the agent has written itself.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use nix::sys::socket::{setsockopt, sockopt};

use crate::nodes::probe::{Fragments, prepare};

/// A socket for each family, opened when it is needed. Routes and rules treat what it sends like the
/// kernel's own packets, so it is encrypted where these are.
#[derive(Debug, Default)]
pub(super) struct TunnelSocket([Option<UdpSocket>; 2]);

impl TunnelSocket {
    /// Sends now or not at all.
    pub(super) fn send(&mut self, bytes: &[u8], to: SocketAddr) -> io::Result<()> {
        let socket = match &mut self.0[usize::from(to.is_ipv6())] {
            Some(socket) => socket,
            slot => slot.insert(open(to.ip())?),
        };
        socket.send_to(bytes, to).map(drop)
    }
}

fn open(like: IpAddr) -> io::Result<UdpSocket> {
    let any: IpAddr =
        if like.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    prepare(&socket, Fragments::Allowed)?;
    // Nobody reads it.
    setsockopt(&socket, sockopt::RcvBuf, &0)?;
    Ok(socket)
}
