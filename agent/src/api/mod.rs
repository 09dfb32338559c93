//! The local HTTP endpoint: Weave's routes, JSON under `/v1`, metrics.

mod answer;
pub mod backend;
mod diagnose;
mod guard;
mod pending;
mod policy;
mod port;
mod probes;
mod routes;
mod server;
mod socket;
mod stats;
mod token;
pub(crate) mod ui;
mod v1;
mod weave;

use std::time::Duration;

pub use pending::Pending;
#[cfg(test)]
pub(crate) use port::port_of;
pub(crate) use port::{agent_at, is_roots, stranger};
pub(crate) use server::listen_for_browser;
pub use server::{ApiOptions, serve, serve_readers};
pub use socket::{SocketError, socket};
pub use stats::{ApiStats, BUCKETS, Histogram, StatsSnapshot};
pub use token::Token;
pub(crate) use token::is_secret;
pub(crate) use v1::CONSENT;

/// Bounds of what one client can take.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// For the head of a request, from its first byte or the connection's start.
    pub header_timeout: Duration,
    /// For the body of a request.
    pub body_timeout: Duration,
    /// Longest body.
    pub max_body: usize,
    /// Longest body with a list: an attachment to keep takes about 100 bytes, a host port 60.
    pub max_list: usize,
    /// Connections to a port at one time; more are closed at once.
    pub max_connections: usize,
    /// The same for the socket file, which only root reaches. Many plugins may wait there, and one
    /// whose connection is closed takes the agent for one that is being restarted.
    pub max_on_socket: usize,
    /// For any request in all.
    pub request_deadline: Duration,
    /// Longest life of a connection.
    pub connection_age: Duration,
    /// For requests in flight when the agent stops.
    pub grace: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            header_timeout: Duration::from_secs(5),
            body_timeout: Duration::from_secs(5),
            max_body: 64 * 1024,
            max_list: 2 << 20,
            max_connections: 256,
            max_on_socket: 4096,
            request_deadline: Duration::from_secs(70),
            connection_age: Duration::from_secs(600),
            grace: Duration::from_secs(2),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
