//! Whom to call, and when.

pub mod backoff;
pub mod density;
pub mod dialer;
mod past_nat;
pub(crate) mod targets;
