//! Consensus: which node owns which block.
//!
//! A few voters (1, 3 or 5) run openraft; everybody else follows the ledger by
//! pulling from whoever is further. The data path needs none of this to run.
//!
//! ```text
//! propose ─► leader ─► log (redb, fsync) ─► Machine ─┐
//!                                                    ├─► Replica ─► watch<Ledger>
//! heads by gossip ─► pull (delta or snapshot) ───────┘      └─► heads to others
//! ```
//! *Position* = index in openraft's log + 1 = number of entries applied.

mod core;
mod driver;
mod elections;
mod error;
mod founder;
mod founding;
mod handle;
#[doc(hidden)]
pub mod inspect;
mod ledger_clock;
mod network;
mod obstacles;
mod propose;
mod recover;
mod replica;
mod running;
mod runtime;
mod seats;
mod service;
mod store;
mod sync;
#[cfg(test)]
pub(crate) mod tests;
#[doc(hidden)]
pub mod types;
mod voters;

pub use self::core::ConsensusConfig;
pub use error::{ConsensusError, ProposeError, StoreError};
pub use founding::Founding;
pub use handle::{Consensus, ConsensusHandle};
pub use recover::{JUMP, RecoverError};
pub use service::KINDS;
pub use voters::Stay;
