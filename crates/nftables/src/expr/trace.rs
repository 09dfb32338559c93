//! nftables tracing: the kernel reports every rule, in any table, that a traced packet matches.

use super::{REG, Rule};
use weft_netlink::uapi::NFT_META_NFTRACE;

impl Rule {
    /// Enables tracing for the packet (`meta nftrace set 1`).
    pub fn trace(self) -> Self {
        self.load_immediate(REG, &[1]).expr("meta", |w| {
            w.attr_be32(2, NFT_META_NFTRACE);
            w.attr_be32(3, REG);
        })
    }
}
