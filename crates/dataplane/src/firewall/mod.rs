//! The nftables rule set: what it should be, and how it gets into the kernel.
//!
//! One table named `weft`. Rules are fixed by the configuration and the
//! ranges; everything that changes with a pod is an element of a set or map,
//! so that an attach or a release is a few elements in one transaction.

mod anti_spoofing;
mod egress;
pub(crate) mod fast_path;
mod relay;
pub(crate) mod ruleset;
pub(crate) mod traffic;
pub(crate) mod transaction;
