//! Creates the agent's TCP listeners.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use anyhow::{Context, Result};
use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::{TcpListener, TcpSocket};

/// Maximum number of connections that may wait for `accept`.
const LISTEN_BACKLOG: u32 = 1024;

/// Opens the listener for the local API. `[::]` means both families, or only IPv4 on a host without
/// IPv6.
pub(crate) fn listen(address: SocketAddr) -> Result<TcpListener> {
    open(address, false).with_context(|| {
        format!("cannot listen on {address} (HTTP_ADDR); is another agent running?")
    })
}

/// Like [`listen`], but with `SO_REUSEPORT`, so that the agent's listeners can share a port. If one
/// listens on `[::]` and another on a specific address, the specific one gets the connections to
/// that address.
pub(crate) fn listen_reuseport(address: SocketAddr) -> io::Result<TcpListener> {
    open(address, true)
}

fn open(address: SocketAddr, reuseport: bool) -> io::Result<TcpListener> {
    match bind(address, reuseport) {
        Err(e) if address.ip() == Ipv6Addr::UNSPECIFIED && e.kind() != io::ErrorKind::AddrInUse => {
            bind((Ipv4Addr::UNSPECIFIED, address.port()).into(), reuseport)
        }
        bound => bound,
    }
}

fn bind(address: SocketAddr, reuseport: bool) -> io::Result<TcpListener> {
    let socket = if address.is_ipv6() { TcpSocket::new_v6()? } else { TcpSocket::new_v4()? };
    if address.ip() == Ipv6Addr::UNSPECIFIED {
        setsockopt(&socket, sockopt::Ipv6V6Only, &false)?;
    }
    socket.set_reuseaddr(true)?;
    socket.set_reuseport(reuseport)?;
    socket.bind(address)?;
    socket.listen(LISTEN_BACKLOG)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_ipv6_wildcard_accepts_ipv4_too() {
        let listener = listen("[::]:0".parse().unwrap()).unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::net::TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.unwrap();
        let taken = format!("[::]:{port}").parse().unwrap();
        assert!(listen(taken).is_err(), "the first listener holds the port");
        assert!(listen_reuseport(taken).is_err(), "the first listener does not share its port");
    }

    #[tokio::test]
    async fn the_more_specific_listener_gets_the_connection() {
        let wildcard = listen_reuseport("[::]:0".parse().unwrap()).unwrap();
        let port = wildcard.local_addr().unwrap().port();
        let specific = listen_reuseport((Ipv4Addr::LOCALHOST, port).into()).unwrap();
        for (to, by) in [([127, 0, 0, 1], &specific), ([127, 0, 0, 2], &wildcard)] {
            tokio::net::TcpStream::connect((Ipv4Addr::from(to), port)).await.unwrap();
            by.accept().await.unwrap();
        }
    }
}
