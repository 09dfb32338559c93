//! The pods of this node: their addresses, the CNI files through which the runtime finds the
//! plugin, cleanup after deleted pods, and network policy.

pub(crate) mod addresses;
pub(crate) mod cni;
pub(crate) mod conflist;
pub(crate) mod foreign_addresses;
pub(crate) mod installer;
pub(crate) mod multus;
pub(crate) mod policy;
pub(crate) mod policy_feed;
pub(crate) mod remote_pod_lookup;
pub(crate) mod subnet;
pub mod sweep;
