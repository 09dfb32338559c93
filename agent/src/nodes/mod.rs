//! This node's dealings with other nodes: their addresses, connectivity to them, encryption, and
//! cluster membership.

pub(crate) mod bootstrap;
pub(crate) mod cluster_status;
pub mod detour;
pub(crate) mod duplicate_identity;
pub(crate) mod encryption;
pub(crate) mod grow;
pub(crate) mod internal_ips;
pub(crate) mod kernel_check;
pub(crate) mod nat;
pub(crate) mod overlay;
pub mod own_address;
pub(crate) mod peer_diagnostics;
pub mod peers;
pub mod probe;
pub(crate) mod probing;
pub mod publish_record;
pub(crate) mod query;
pub(crate) mod remove;
pub(crate) mod short_name;
pub(crate) mod tunnel_checks;
pub(crate) mod underlay;
pub(crate) mod uplink;
pub(crate) mod wireguard;
