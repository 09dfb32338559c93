//! weft's IPAM logic: the block ledger and the per-node lease table. Does no I/O.
//!
//! [`ledger`] is the replicated state machine that records which node owns which block of the
//! ranges. [`leases`] allocates addresses from the blocks that one node owns. Neither uses a clock,
//! a socket or a runtime: the caller passes in the time, so both replay deterministically.

pub mod leases;
pub mod ledger;
mod net;

pub use leases::LeaseTable;
pub use ledger::Ledger;
pub use net::{block_prefix_len, is_reserved, usable_count, usable_count_in};

/// Returns the number of address bits that follow the prefix.
pub fn host_bits(prefix: &ipnet::IpNet) -> u32 {
    u32::from(prefix.max_prefix_len() - prefix.prefix_len())
}
