//! Lists sockets by state with `sock_diag`, as `ss` does.

use std::net::SocketAddr;

use crate::codec::{be16, ip, u32_at};
use crate::request::Request;
use crate::socket::{NetlinkError, NetlinkSocket};
use crate::uapi::{AF_INET, AF_INET6, NETLINK_SOCK_DIAG, SOCK_DIAG_BY_FAMILY};

/// The size of `struct inet_diag_sockid`.
const SOCKET_ID_LEN: usize = 48;

/// A TCP or UDP socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Socket {
    /// The local address. An IPv4-mapped address is converted to IPv4.
    pub address: SocketAddr,
    /// The user that owns the socket.
    pub uid: u32,
    /// The number by which `/proc/PID/fd` refers to the socket.
    pub inode: u64,
}

impl Socket {
    /// Parses `struct inet_diag_msg`.
    fn parse(payload: &[u8]) -> Option<Self> {
        let address_len = if *payload.first()? == AF_INET { 4 } else { 16 };
        let address = ip(payload.get(8..8 + address_len)?)?.to_canonical();
        Some(Self {
            address: SocketAddr::new(address, be16(payload.get(4..)?)?),
            uid: u32_at(payload, 64)?,
            inode: u32_at(payload, 68)?.into(),
        })
    }
}

/// Returns the IPv4 and IPv6 sockets of an IP protocol that are in `state`, such as `TCP_LISTEN`, in the calling
/// thread's network namespace. Fails if the kernel lacks the protocol's module, `tcp_diag` or `udp_diag`.
pub fn dump(protocol: u8, state: u8) -> Result<Vec<Socket>, NetlinkError> {
    let (mut netlink, mut sockets) = (NetlinkSocket::open_unbound(NETLINK_SOCK_DIAG)?, Vec::new());
    for family in [AF_INET, AF_INET6] {
        // `struct inet_diag_req_v2`
        let request = Request::new(SOCK_DIAG_BY_FAMILY, |w| {
            w.raw(&[family, protocol, 0, 0]);
            w.words(&[1 << state]);
            w.raw(&[0; SOCKET_ID_LEN]);
        });
        sockets.extend(netlink.query(&request.dump(), Socket::parse)?);
    }
    Ok(sockets)
}
