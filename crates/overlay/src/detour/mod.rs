//! Detours route around a failed tunnel through a third node, whose kernel relays the packets.
//!
//! ```text
//! tunnels in use ─► Paths ─► probes on the path in use ─► one is lost ─► Trial of other paths
//!                     └────────────────── relay of each peer ◄──────────────┘
//!                                           ├─► routes
//!                                           └─► copies of the mesh's packets
//! ```
//! [`Paths`] and its trials do no I/O. `docs/design/detours.md` explains the design.

mod directory;
mod driver;
mod paths;
mod socket;
mod sweep;
#[cfg(test)]
mod tests;
mod trial;
mod wire;

pub(crate) use driver::{DetourDriver, State, receive, run};
pub use paths::{Members, Paths, Probe, ROUND_INTERVAL};
pub use socket::SOURCE_PORTS;
pub use trial::Via;
pub use wire::Message;
