//! Node records, in which each node describes itself, and their dissemination.

pub mod digest;
pub mod ledger_heads;
pub mod reconcile;
pub mod sync;
pub mod table;
