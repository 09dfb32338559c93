//! The messages with which the canaries of two nodes arrange their probes.

use serde::{Deserialize, Serialize};

/// A request to another node's canary. The response is a [`CanaryReply`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CanaryQuery {
    /// The request as JSON, so that it can gain fields.
    pub json: Vec<u8>,
}

/// The response to a [`CanaryQuery`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CanaryReply {
    /// The response as JSON.
    pub json: Vec<u8>,
}
