//! The canary, compared with real pods.

mod dns;
mod failures;
mod harmless;
mod hosts;
pub(crate) mod testbed;
