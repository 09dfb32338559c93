//! Who talks to whom, from the counters of the kernel's connection tracking.
//!
//! ```text
//! conntrack ─► table (sums and rates) ─► local (one node's list) ─► gather (all nodes, names)
//! refusals of network policy ────────────┘
//! ```
//! Nothing is read while nobody asks.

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

/// Which flows of a node are wanted.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Selection {
    /// Only those of pods whose `namespace/name` or name begins so, or with this address at one end.
    pub pod: Option<String>,
    /// Only those that were refused.
    pub refused: bool,
    /// At most so many.
    pub limit: usize,
}

/// Which nodes are asked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scope {
    /// This one.
    Here,
    /// The one of this name.
    Node(String),
    /// All.
    Cluster,
}

/// What is kept between two questions.
#[derive(Default)]
pub(crate) struct State {
    reader: local::Reader,
    names: names::Known,
}

impl State {
    /// Frees what nobody has asked for lately; true if nothing is left.
    pub(crate) fn expire(&self, now: Instant) -> bool {
        self.reader.expire(now) & self.names.expire(now)
    }
}
