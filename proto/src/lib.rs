//! weft's wire messages, codec, HTTP API types, names, ports and limits.
//!
//! This crate is the single definition of everything that two binaries or two nodes must agree on.
//! It uses no runtime, clock or socket. The exception is [`ports`], which queries the kernel; it
//! lives here because the agent and the plugin both need it.

pub mod api;
pub mod attachment;
pub mod block_record;
pub mod checksum;
pub mod cidr;
pub mod cni;
pub mod controller_manager;
pub mod family;
pub mod frame;
pub mod id;
pub mod ledger;
pub mod names;
pub mod ports;
pub mod settings;
pub mod unenforced_policy;
pub mod wire;

pub use family::Family;
