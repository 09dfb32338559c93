//! Tracing: the kernel tells listeners of every rule that a marked packet matches, in all tables.

use super::expr::{REG, Rule};

const META_NFTRACE: u32 = 12;

impl Rule {
    /// `meta nftrace set 1`.
    pub fn trace(self) -> Self {
        self.load(REG, &[1]).expr("meta", |w| {
            w.attr_be32(2, META_NFTRACE);
            w.attr_be32(3, REG);
        })
    }
}
