//! Connections between nodes: QUIC, the handshake that proves the cluster key, frames on streams.

pub mod auth;
pub mod conn;
pub(crate) mod disconnect_log;
pub(crate) mod endpoint;
pub(crate) mod frame_budget;
pub mod handshake;
pub mod pool;
pub(crate) mod pre_auth;
pub(crate) mod refusals;
pub(crate) mod relay;
pub(crate) mod runtime;
pub mod side_path;
pub(crate) mod stream;
pub mod tls;
