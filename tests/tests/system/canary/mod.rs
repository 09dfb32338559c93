//! The canary, compared with real pods.

mod closed;
mod cost;
mod dns;
mod dns_policy;
mod failures;
mod harmless;
mod healthy;
mod hosts;
mod offload;
mod outages;
pub(crate) mod testbed;
