//! Multicast between pods, with real packets.

mod applications;
mod benchmark;
mod delivery;
mod faults;
mod isolation;
pub(crate) mod sockets;
