//! The state of a peer, as reported to the operator.

use std::net::SocketAddr;

/// The current state of one peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerStatus {
    /// The configured name.
    pub name: String,
    /// The router's address and TCP port.
    pub address: SocketAddr,
    /// Whether the BGP session is in the Established state.
    pub is_established: bool,
    /// Whether the BFD session is up. None if BFD is not configured.
    pub is_bfd_up: Option<bool>,
    /// The number of prefixes announced in the current session.
    pub announced: usize,
    /// Why the session is down, BFD is not up, or some routes cannot be announced, in words for an
    /// operator. None during the first connection attempt.
    pub problem: Option<String>,
}
