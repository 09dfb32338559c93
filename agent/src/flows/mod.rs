//! Lists network flows, based on the kernel's conntrack counters.
//!
//! ```text
//! conntrack ─► table (sums and rates) ─► local (one node's list) ─► gather (all nodes, names)
//! network policy denials ────────────────┘
//! ```
//! The conntrack table is read only on request.

mod conntrack;
mod filter;
pub(crate) mod gather;
#[doc(hidden)]
pub mod inspect;
pub(crate) mod local;
mod names;
mod table;

use std::time::Instant;

use serde::{Deserialize, Serialize};

/// Selects which of a node's flows to list.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Selection {
    /// Only flows of pods whose `namespace/name` or name has this prefix, or flows with this
    /// address at either end.
    pub pod: Option<String>,
    /// Only flows that network policy denied.
    pub refused: bool,
    /// Maximum number of flows.
    pub limit: usize,
}

/// The nodes to query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scope {
    /// This node.
    Local,
    /// The node with this name.
    Node(String),
    /// All nodes.
    Cluster,
}

/// The conntrack snapshot and the names that are cached between requests for flows.
#[derive(Default)]
pub(crate) struct State {
    reader: local::Reader,
    names: names::NameCache,
}

impl State {
    /// Frees data that has not been requested recently. Returns true if nothing remains cached.
    pub(crate) fn expire(&self, now: Instant) -> bool {
        self.reader.expire(now) & self.names.expire(now)
    }
}
