//! Checks that the overlay carries packets, by sending small and full-size probes to every peer
//! through the tunnel. The mesh can look healthy while tunnel packets are dropped.
//!
//! [`driver`] owns the probe port. It sends the probes of three subscribers and passes the replies
//! back to them: the periodic [`Prober`], checks of a single tunnel, and the web UI's [`meter`].
//! The peer's [`ReplyLimiter`] decides whether to reply. The prober and the limiter do no I/O; the
//! caller supplies the time.

mod core;
pub mod driver;
pub mod meter;
pub(crate) mod ports;
mod reply_limiter;
mod search;
mod socket;
#[cfg(test)]
mod tests;
mod wire;

pub use self::core::{Counters, Fault, Peer, ProbeRequest, Prober, Verdict};
pub use reply_limiter::ReplyLimiter;
pub use socket::Fragmentation;
pub use socket::ProbeSocket;
pub use socket::configure_socket;
pub use wire::{MIN_PROBE_LEN, Packet, udp_payload};
