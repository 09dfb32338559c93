//! Control over a mechanism, such as the fast path, that lets packets bypass the nftables rules.

/// A mechanism that lets packets bypass the nftables rules, and that can be paused.
pub trait Bypass: Send + Sync {
    /// Disables the bypass until the returned guard is dropped.
    fn pause(&self) -> Box<dyn Send + '_>;
}

/// A [`Bypass`] that does nothing, for use where there is no fast path.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoBypass;

impl Bypass for NoBypass {
    fn pause(&self) -> Box<dyn Send + '_> {
        Box::new(())
    }
}
