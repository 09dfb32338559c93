//! What others have configured in the kernel that concerns pods: it is told of, and left alone.

pub(crate) mod conntrack_usage;
pub mod forward_chains;
pub mod iptables_legacy;
pub(crate) mod observers;
pub mod policy_routing;
pub(crate) mod tables;
