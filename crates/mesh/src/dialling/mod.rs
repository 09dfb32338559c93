//! Decides which peers to dial, and when.

pub mod backoff;
pub mod density;
pub mod dialer;
mod nat_traversal;
pub(crate) mod targets;
