//! Checks that the overlay carries packets, by sending small and full-size probes to every peer
//! through the tunnel. The mesh can look healthy while tunnel packets are dropped.
//!
//! [`Prober`] decides which members to probe and evaluates the replies. [`ProbeSocket`] sends the
//! probes through the tunnel, and the peer's [`ReplyLimiter`] decides whether to reply. The prober
//! and the limiter do no I/O; the caller supplies the time.

mod core;
mod reply_limiter;
mod search;
mod socket;
#[cfg(test)]
mod tests;
mod wire;

pub use self::core::{Counters, Fault, Peer, ProbeRequest, Prober, Verdict};
pub use reply_limiter::ReplyLimiter;
pub use socket::ProbeSocket;
pub(crate) use socket::{Fragmentation, configure_socket};
pub use wire::{MIN_PROBE_LEN, Packet, udp_payload};
