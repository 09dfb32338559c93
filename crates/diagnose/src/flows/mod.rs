//! Lists network flows, based on the kernel's conntrack counters.
//!
//! ```text
//! conntrack ─► table (sums and rates) ─► local (one node's list) ─► ui::gather (all nodes)
//! network policy denials ────────────────┘
//! ```
//! The conntrack table is read only on request.

mod conntrack;
pub(crate) mod filter;
#[doc(hidden)]
pub mod inspect;
pub(crate) mod local;
pub(crate) mod merge;
pub(crate) mod pods;
mod table;
