//! Both ends of a TCP connection or a UDP flow, driven by one thread.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use nix::libc::linger;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{setsockopt, sockopt};

use super::plan::Side;

/// The sockets are indexed by [`Side`].
pub(super) enum Connection {
    Tcp { ends: [TcpStream; 2], shut_down: Option<Side> },
    Udp([UdpSocket; 2]),
}

/// Returns the index of the first socket that has data, a connection or an error.
pub(super) fn wait_readable(sockets: &[BorrowedFd<'_>], timeout: Duration) -> io::Result<usize> {
    let mut polled: Vec<_> = sockets.iter().map(|fd| PollFd::new(*fd, PollFlags::POLLIN)).collect();
    poll(&mut polled, PollTimeout::try_from(timeout).map_err(io::Error::other)?)?;
    polled.iter().position(|fd| fd.any() == Some(true)).ok_or_else(|| ErrorKind::TimedOut.into())
}

fn check(is_correct: bool) -> io::Result<()> {
    if is_correct { Ok(()) } else { Err(ErrorKind::InvalidData.into()) }
}

impl Connection {
    /// Sends a message and verifies that it arrives. If `from` has shut down, its peer sends instead.
    pub(super) fn transfer(&self, from: Side, message: &[u8], timeout: Duration) -> io::Result<()> {
        let mut received = vec![0; message.len()];
        match self {
            Self::Tcp { ends, shut_down } => {
                let from = shut_down.map_or(from, Side::peer);
                let (mut sender, mut receiver) =
                    (&ends[from as usize], &ends[from.peer() as usize]);
                sender.set_write_timeout(Some(timeout))?;
                receiver.set_read_timeout(Some(timeout))?;
                sender.write_all(message)?;
                receiver.read_exact(&mut received)?;
            }
            Self::Udp(ends) => {
                let (sender, receiver) = (&ends[from as usize], &ends[from.peer() as usize]);
                sender.send(message)?;
                // The sender's socket reports ICMP errors.
                let ready = wait_readable(&[receiver.as_fd(), sender.as_fd()], timeout)?;
                let length = [receiver, sender][ready].recv(&mut received)?;
                check(ready == 0 && length == message.len())?;
            }
        }
        check(received == message)
    }

    /// Closes the direction from `side`, or else the remaining one, and verifies that the peer reads
    /// the end of the stream. Returns the connection if it is now half-closed.
    pub(super) fn shutdown(self, side: Side, timeout: Duration) -> io::Result<Option<Self>> {
        let Self::Tcp { ends, shut_down } = self else { return Ok(None) };
        let side = shut_down.map_or(side, Side::peer);
        ends[side as usize].shutdown(Shutdown::Write)?;
        let mut peer = &ends[side.peer() as usize];
        peer.set_read_timeout(Some(timeout))?;
        check(peer.read(&mut [0])? == 0)?;
        Ok(shut_down.is_none().then_some(Self::Tcp { ends, shut_down: Some(side) }))
    }

    /// Makes the UDP socket of `side` refuse its peer's packets, and verifies that the peer gets an
    /// ICMP error.
    pub(super) fn refuse(self, side: Side, timeout: Duration) -> io::Result<()> {
        let Self::Udp(ends) = self else { return Ok(()) };
        let (own, peer) = (&ends[side as usize], &ends[side.peer() as usize]);
        // Closing the socket is not enough while another thread's child process has inherited it.
        own.connect(own.local_addr()?)?;
        peer.send(b"?")?;
        wait_readable(&[peer.as_fd()], timeout)?;
        check(peer.take_error()?.is_some_and(|it| it.kind() == ErrorKind::ConnectionRefused))
    }

    /// Resets the connection from `side`, and verifies that the peer gets the RST.
    pub(super) fn reset(self, side: Side, timeout: Duration) -> io::Result<()> {
        let Self::Tcp { ends: [client, server], .. } = self else { return Ok(()) };
        let (own, peer) = if side == Side::Client { (client, server) } else { (server, client) };
        setsockopt(&own, sockopt::Linger, &linger { l_onoff: 1, l_linger: 0 })?;
        drop(own);
        // Without requested events, this waits for an error, even after the end of the stream.
        let polled = &mut [PollFd::new(peer.as_fd(), PollFlags::empty())];
        poll(polled, PollTimeout::try_from(timeout).map_err(io::Error::other)?)?;
        peer.take_error()?.map(drop).ok_or_else(|| ErrorKind::TimedOut.into())
    }
}
