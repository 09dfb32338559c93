//! Wire messages, codec, HTTP API types, names, ports and limits of weft.
//!
//! Everything two binaries (or two nodes) must agree on lives here, and only here.
//! Pure: no runtime, no clock, no socket. [`ports`] alone asks the kernel, for agent and
//! plugin, which share no other crate.

pub mod api;
pub mod attachment;
pub mod checksum;
pub mod cni;
pub mod family;
pub mod frame;
pub mod id;
pub mod ledger;
pub mod names;
pub mod ports;
pub mod settings;
pub mod wire;

pub use family::Family;
