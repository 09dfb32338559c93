//! Opens a TCP connection and closes it again, without a byte. A reset proves the way there and
//! back as well as a handshake does, and needs neither a server nor a raw socket.

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd};
use std::time::{Duration, Instant};

use nix::sys::socket::{MsgFlags, recv, setsockopt, sockopt};
use serde::{Deserialize, Serialize};
use tokio::net::TcpSocket;

use crate::nodes::overlay::pair;

/// The kernel repeats a SYN after a second: time for two.
pub(super) const PATIENCE: Duration = Duration::from_millis(1400);

/// What came of a try.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Outcome {
    /// A server answered, after so many microseconds.
    Open(u32),
    /// A reset came back.
    Closed(u32),
    Silent,
    Failed(String),
}

impl Outcome {
    /// Packets get there and back.
    pub(crate) fn is_reached(&self) -> bool {
        matches!(self, Self::Open(_) | Self::Closed(_))
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Open(micros) => write!(f, "answered after {}", millis(*micros)),
            Self::Closed(_) => f.write_str("connection refused"),
            Self::Silent => f.write_str("no answer"),
            Self::Failed(why) => f.write_str(why),
        }
    }
}

/// `0.25 ms`.
pub(crate) fn millis(micros: u32) -> String {
    format!("{}.{:02} ms", micros / 1000, micros % 1000 / 10)
}

pub(super) fn micros(since: Instant) -> u32 {
    u32::try_from(since.elapsed().as_micros()).unwrap_or(u32::MAX)
}

/// Why no other node may have this one send there: it would reach what only this machine can.
pub(super) fn forbidden(to: SocketAddr) -> Option<String> {
    let (local, broadcast) = match to.ip().to_canonical() {
        IpAddr::V4(ip) => (ip.is_link_local(), ip.is_broadcast()),
        IpAddr::V6(ip) => (ip.is_unicast_link_local(), false),
    };
    let ip = to.ip().to_canonical();
    // A node's own DNS cache has a link-local address.
    let own = ip.is_loopback() || ip.is_unspecified() || local && to.port() != 53;
    (own || broadcast || ip.is_multicast()).then(|| {
        format!("{to} is a loopback, link-local or multicast address: name one that pods would use")
    })
}

/// The one of the node's `own` addresses in the pod network that has the family of `to`. From
/// there, packets are routed and translated as those of pods.
pub(super) fn source(own: &[IpAddr], to: IpAddr) -> Option<IpAddr> {
    pair(own, &[to]).map(|(own, _)| own)
}

/// Tries to connect.
pub(crate) async fn tcp(own: &[IpAddr], to: SocketAddr, patience: Duration) -> Outcome {
    match tokio::time::timeout(patience, attempt(source(own, to.ip()), to)).await {
        Ok(Ok(outcome)) => outcome,
        Ok(Err(error)) => Outcome::Failed(error.to_string()),
        Err(_) => Outcome::Silent,
    }
}

async fn attempt(from: Option<IpAddr>, to: SocketAddr) -> io::Result<Outcome> {
    let socket = if to.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    match to {
        SocketAddr::V4(_) => setsockopt(&socket, sockopt::Ipv4RecvErr, &true)?,
        SocketAddr::V6(_) => setsockopt(&socket, sockopt::Ipv6RecvErr, &true)?,
    }
    if let Some(from) = from {
        socket.bind(SocketAddr::new(from, 0))?;
    }
    let (errors, start) = (socket.as_fd().try_clone_to_owned()?, Instant::now());
    match socket.connect(to).await {
        Ok(_) => Ok(Outcome::Open(micros(start))),
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            // A firewall's "port unreachable" has the same number as a reset, but is queued here.
            let flags = MsgFlags::MSG_ERRQUEUE | MsgFlags::MSG_DONTWAIT;
            Ok(match recv(errors.as_raw_fd(), &mut [0; 64], flags) {
                Ok(_) => Outcome::Failed("rejected on the way (ICMP port unreachable)".to_owned()),
                Err(_) => Outcome::Closed(micros(start)),
            })
        }
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_reset_is_told_from_a_server() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let (at, patience) = (socket.local_addr().unwrap(), Duration::from_secs(20));
        assert!(matches!(tcp(&[], at, patience).await, Outcome::Closed(_)));
        let _server = socket.listen(1).unwrap();
        assert!(matches!(tcp(&[], at, patience).await, Outcome::Open(_)));
    }

    #[test]
    fn addresses_that_only_the_node_reaches_are_refused() {
        let refused = |to: &str| forbidden(to.parse().unwrap()).is_some();
        for to in ["127.0.0.1:53", "[::ffff:127.0.0.1]:80", "0.0.0.0:80", "[fe80::1]:80"] {
            assert!(refused(to), "{to}");
        }
        assert!(refused("169.254.20.10:80") && !refused("169.254.20.10:53"));
        assert!(!refused("10.96.0.1:443") && !refused("[2001:db8::1]:443"));
    }
}
