//! The canary, compared with real pods.

mod failures;
mod harmless;
pub(crate) mod testbed;
