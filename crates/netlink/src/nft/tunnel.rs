//! Expressions for rules about packets of tunnels.

use super::expr::{BASE_TRANSPORT, DESTINATION, META_MARK, REG, Rule};

pub(super) const META_PRIORITY: u32 = 2;

impl Rule {
    /// A VXLAN packet has this network identifier. Needs protocol and port checked.
    pub fn vni(self, vni: u32) -> Self {
        // Behind the header of UDP and the flags of VXLAN; the last byte is reserved.
        self.payload(BASE_TRANSPORT, 12, 4, REG).equals(REG, &(vni << 8).to_be_bytes())
    }

    /// The packet has exactly this mark.
    pub fn has_mark(self, mark: u32) -> Self {
        self.meta(META_MARK, REG).equals(REG, &mark.to_ne_bytes())
    }

    /// The packet has another mark, or none.
    pub fn lacks_mark(self, mark: u32) -> Self {
        self.meta(META_MARK, REG).differs(REG, &mark.to_ne_bytes())
    }

    /// Gives the packet this mark, whatever it had.
    pub fn set_mark(self, mark: u32) -> Self {
        self.load(REG, &mark.to_ne_bytes()).expr("meta", |w| {
            w.attr_be32(2, META_MARK);
            w.attr_be32(3, REG);
        })
    }

    /// The packet has another priority.
    pub fn not_priority(self, priority: u32) -> Self {
        self.meta(META_PRIORITY, REG).differs(REG, &priority.to_ne_bytes())
    }

    /// The route to the destination leads to a device whose name begins with `prefix`. Needs a
    /// kernel with [`fib`](super::fib).
    pub fn routed_by(self, prefix: &str) -> Self {
        const OIFNAME: u32 = 2;
        self.expr("fib", |w| {
            w.attr_be32(1, REG);
            w.attr_be32(2, OIFNAME);
            w.attr_be32(3, DESTINATION);
        })
        .equals(REG, prefix.as_bytes())
    }

    /// Adds the key that begins at `reg` to a set. One that is there already is only read, and
    /// expires at its time: so processors do not contend for it.
    pub fn add_to(self, set: &str, reg: u32) -> Self {
        const ADD: u32 = 0;
        self.expr("dynset", |w| {
            w.attr_str(1, set);
            w.attr_be32(3, ADD);
            w.attr_be32(4, reg);
        })
    }
}
