//! What a simulation looks at.

use weft_proto::Family;

use super::{IpamService, now_ms};

/// Where all usable addresses of a node are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sum {
    pub owned: u64,
    pub free: u64,
    /// Leased, in own blocks.
    pub leased: u64,
    /// Prefixes withheld.
    pub withheld: usize,
    /// Position of the ledger it follows.
    pub followed: u64,
}

impl IpamService {
    /// IPv4 only.
    pub fn sum(&self) -> Sum {
        let state = self.lock();
        let held: usize = state.table.iter().map(|(_, addresses)| addresses.len()).sum();
        Sum {
            owned: state.table.owned(Family::V4),
            free: state.table.free(Family::V4),
            leased: (held - state.table.foreign().len()) as u64,
            withheld: state.table.withheld().count(),
            followed: state.followed,
        }
    }

    /// Addresses that were never used or have rested for the cool-down.
    pub fn ready(&self) -> u64 {
        self.lock().table.ready(Family::V4, now_ms())
    }
}
