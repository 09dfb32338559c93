//! An announce-only BGP speaker with BFD.

mod config;
mod routes;
mod speaker;
mod status;

pub use config::{BfdConfig, PeerConfig};
pub use routes::{Attributes, Community, Routes};
pub use speaker::Speaker;
pub use status::PeerStatus;
