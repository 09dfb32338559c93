//! The probe socket. It is bound to one of this node's overlay addresses and never fragments.
#![allow(unsafe_code, reason = "IP_MTU_DISCOVER and AsyncFd have no safe way")]

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;

use nix::libc;
use nix::sys::socket::{setsockopt, sockopt};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use weft_proto::names::{PROBE_PORT, PROBE_PRIORITY};

/// Whether packets may be fragmented.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fragmentation {
    /// Sets DF on every packet and ignores the cached path MTU, which would hide what the probes
    /// measure.
    Never,
    /// Behaves like the kernel's own tunnel packets.
    Allowed,
}

/// Configures a socket for probes: non-blocking mode, priority and fragmentation.
pub fn configure_socket(socket: &UdpSocket, fragments: Fragmentation) -> io::Result<()> {
    socket.set_nonblocking(true)?;
    setsockopt(socket, sockopt::Priority, &PROBE_PRIORITY.cast_signed())?;
    let (level, option, never, allowed) = match socket.local_addr()? {
        SocketAddr::V4(_) => (
            libc::IPPROTO_IP,
            libc::IP_MTU_DISCOVER,
            libc::IP_PMTUDISC_PROBE,
            libc::IP_PMTUDISC_DONT,
        ),
        SocketAddr::V6(_) => (
            libc::IPPROTO_IPV6,
            libc::IPV6_MTU_DISCOVER,
            libc::IPV6_PMTUDISC_PROBE,
            libc::IPV6_PMTUDISC_WANT,
        ),
    };
    let discovery: libc::c_int = if fragments == Fragmentation::Never { never } else { allowed };
    // SAFETY: the descriptor is open while `socket` lives. The kernel reads `size_of::<c_int>()`
    // bytes at the pointer, which points to a `c_int`.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            level,
            option,
            std::ptr::from_ref(&discovery).cast(),
            size_of::<libc::c_int>() as libc::socklen_t,
        )
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// A socket for probe requests and replies.
#[derive(Debug)]
pub struct ProbeSocket {
    address: IpAddr,
    /// Registered only for reads: sends never wait, so write readiness is not worth a wakeup.
    socket: AsyncFd<UdpSocket>,
}

impl ProbeSocket {
    /// Binds to an overlay address of this node. Fails until the bridge has that address.
    pub fn bind(address: IpAddr) -> io::Result<Self> {
        let socket = UdpSocket::bind((address, PROBE_PORT))?;
        configure_socket(&socket, Fragmentation::Never)?;
        // SAFETY: the socket owns its descriptor, and neither changes nor closes
        // it before it is dropped.
        let socket = unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE)? };
        Ok(Self { address, socket })
    }

    /// Returns the bound address.
    pub fn address(&self) -> IpAddr {
        self.address
    }

    /// Sends without blocking.
    pub fn send(&self, bytes: &[u8], to: SocketAddr) -> io::Result<()> {
        self.socket.get_ref().send_to(bytes, to).map(drop)
    }

    /// Receives a queued packet without blocking.
    pub fn try_receive(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        self.socket.get_ref().recv_from(buffer)
    }

    /// Waits for a packet.
    pub async fn receive(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        self.socket.async_io(Interest::READABLE, |socket| socket.recv_from(buffer)).await
    }
}
