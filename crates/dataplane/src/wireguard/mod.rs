//! Encryption of pods' packets between nodes: WireGuard in the kernel, below VXLAN.
//!
//! ```text
//! pod -> route -> weft-vx -> outer packet  OWN -> PEER, UDP 6784
//!                              | routing rule 117: to UDP port 6784, look into table 6784
//!                              v
//!              table 6784:  PEER dev wg-weft src OWN    (one for each peer that is reached so)
//!                              v
//!              wg-weft -> OWN -> PEER, UDP 6786 -> main table -> wire
//! ```
//! What is above does not know of it. A packet that finds no route in the table goes on in the
//! clear, unless the rule set forbids that.
//!
//! What the kernel should hold is a pure function ([`plan`]) of what is wanted and what is there
//! ([`model`]); [`kernel`] and [`device`] read and write it, from a thread of their own
//! ([`driver`]). Which node has which key, and which tunnels are left unused for a while, the agent
//! finds out.

mod device;
mod driver;
mod events;
mod handshakes;
mod kernel;
mod model;
mod plan;
mod quiet;
#[cfg(test)]
mod tests;

pub use device::is_available;
pub use driver::{Tunnel, WireGuardDriver, WireGuardHandle, WireGuardReport, remove};
pub use plan::{Config, Endpoint, Peer, Wanted};
