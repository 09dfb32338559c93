//! Does the overlay carry packets? Small and full-size probes to every peer,
//! through the tunnel itself: a mesh can look fine while packets die.
//!
//! ```text
//! members ─► Prober (whom to ask, what to think) ─► asks ─► socket ─► tunnel
//!                 ▲ answers                                    │
//!                 └──────── Echo (whom to answer) ◄────────────┘
//! ```
//! [`Prober`] and [`Echo`] are pure; time is what the caller says it is.

mod core;
mod echo;
mod search;
mod socket;
#[cfg(test)]
mod tests;
mod wire;

pub use self::core::{Counters, Fault, Peer, ProbeRequest, Prober, Verdict};
pub use echo::Echo;
pub use socket::ProbeSocket;
pub(crate) use socket::{Fragments, prepare};
pub use wire::{Packet, SMALLEST, udp_payload};
