//! The canary's use of the host's own stack: TCP probes, routes and addresses.
#![allow(unsafe_code, reason = "TCP_INFO and SIOCOUTQ have no safe API")]

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::ifaddrs::getifaddrs;
use nix::libc;
use nix::net::if_::if_nametoindex;
use nix::sys::socket::{SockaddrIn6, SockaddrStorage, setsockopt, sockopt};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpSocket, TcpStream};
use weft_nftables::layout::signals::PROBE_PRIORITY;
use weft_proto::Family;
use weft_proto::names::PROBE_PORT;

use super::loss::Response;
use super::packet::{Method, Probe};

/// The MSS of a transfer. It is small, so that a wrong MTU does not look like an offload fault.
const TRANSFER_MSS: u32 = 1000;
/// Fits into TCP's initial congestion window, so that the kernel passes it to the NIC in one piece.
const TRANSFER_DATA: [u8; 8 * TRANSFER_MSS as usize] = [0x77; 8 * TRANSFER_MSS as usize];
/// The first pause before a transfer's state is read again. It doubles each time.
const INITIAL_POLL_INTERVAL: Duration = Duration::from_millis(2);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns true if the host has a route to this address. Sends no packet.
pub(super) fn has_route_to(address: IpAddr) -> bool {
    let socket = std::net::UdpSocket::bind((Family::of(address).unspecified(), 0));
    socket.is_ok_and(|socket| socket.connect((address, PROBE_PORT)).is_ok())
}

/// Returns the addresses of an interface, except IPv6 link-local ones. It is quick if there is no such interface.
pub(super) fn interface_addresses(name: &str) -> Vec<IpAddr> {
    let all = if_nametoindex(name).and_then(|_| getifaddrs());
    let to_ip = |address: SockaddrStorage| {
        let ipv6 =
            address.as_sockaddr_in6().map(SockaddrIn6::ip).filter(|it| !it.is_unicast_link_local());
        address.as_sockaddr_in().map(|it| it.ip().into()).or(ipv6.map(IpAddr::from))
    };
    let of_interface = all.into_iter().flatten().filter(|it| it.interface_name == name);
    of_interface.filter_map(|it| to_ip(it.address?)).collect()
}

/// Opens a socket whose packets do not count as traffic on a tunnel.
pub(super) fn open_socket(family: Family) -> io::Result<TcpSocket> {
    let socket = if family.is_ipv6() { TcpSocket::new_v6() } else { TcpSocket::new_v4() }?;
    setsockopt(&socket, sockopt::Priority, &PROBE_PRIORITY.cast_signed())?;
    Ok(socket)
}

/// Connects from this source port, and sends data if the probe is a transfer. Has no timeout.
pub(super) async fn connect(probe: Probe, port: u16) -> Response {
    let Ok(socket) = open_client(SocketAddr::new(probe.from, port)) else {
        return Response::Untestable;
    };
    let started = Instant::now();
    match (socket.connect(probe.to).await, probe.method) {
        (Ok(stream), Method::Transfer) => match transfer(stream).await {
            Ok(0) => Response::Answered(started.elapsed()),
            Ok(_) => Response::Retransmitted,
            Err(_) => Response::Untestable,
        },
        (Ok(_), _) => Response::Answered(started.elapsed()),
        // The peer's agent has stopped.
        (Err(error), Method::Transfer) if error.kind() == io::ErrorKind::ConnectionRefused => {
            Response::Untestable
        }
        (Err(_), _) => Response::Missing,
    }
}

fn open_client(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = open_socket(Family::of(address.ip()))?;
    socket.bind(address)?;
    // Close with a reset, which leaves no socket behind on either side.
    setsockopt(&socket, sockopt::Linger, &libc::linger { l_onoff: 1, l_linger: 0 })?;
    setsockopt(&socket, sockopt::TcpMaxSeg, &TRANSFER_MSS)?;
    socket.set_nodelay(true)?;
    Ok(socket)
}

/// Sends the data, and waits until all of it is acknowledged or some is retransmitted. Returns the number of
/// retransmitted segments. TCP repeats lost data in single segments, which hides a fault from the receiver.
async fn transfer(mut stream: TcpStream) -> io::Result<u32> {
    let before = count_retransmissions(&stream)?;
    stream.write_all(&TRANSFER_DATA).await?;
    let mut pause = INITIAL_POLL_INTERVAL;
    loop {
        let is_acknowledged = count_unacknowledged_bytes(&stream)? == 0;
        let retransmitted = count_retransmissions(&stream)?.wrapping_sub(before);
        if is_acknowledged || retransmitted > 0 {
            return Ok(retransmitted);
        }
        tokio::time::sleep(pause).await;
        pause = MAX_POLL_INTERVAL.min(pause * 2);
    }
}

fn count_unacknowledged_bytes(stream: &TcpStream) -> io::Result<libc::c_int> {
    let mut count: libc::c_int = 0;
    // SAFETY: the descriptor is open, and the kernel writes one `c_int` at the pointer.
    Errno::result(unsafe { libc::ioctl(stream.as_raw_fd(), libc::TIOCOUTQ, &raw mut count) })?;
    Ok(count)
}

fn count_retransmissions(stream: &TcpStream) -> io::Result<u32> {
    // SAFETY: all fields are integers, for which zero is valid.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let (socket, mut len) = (stream.as_raw_fd(), size_of_val(&info) as libc::socklen_t);
    // SAFETY: the descriptor is open, and the kernel writes at most `len` bytes at the pointer.
    Errno::result(unsafe {
        libc::getsockopt(
            socket,
            libc::SOL_TCP,
            libc::TCP_INFO,
            (&raw mut info).cast(),
            &raw mut len,
        )
    })?;
    Ok(info.tcpi_total_retrans)
}
