//! What whoever runs the end-to-end tests may choose: `make e2e PROXY=… FAMILY=…`.

use anyhow::{Result, bail};

use super::binaries::Binaries;
use super::family::Family;

/// The mode of kube-proxy; by default nftables, or iptables before Kubernetes 1.31.
const PROXY: &str = "WEFT_E2E_PROXY";
/// `4`, `dual` or `6`; by default `dual`, or `4` before Kubernetes 1.21.
const FAMILY: &str = "WEFT_E2E_FAMILY";

/// The choice. Whether this Kubernetes can do it, `tests/kubernetes/check` has found out before.
#[derive(Debug, Clone)]
pub(crate) struct Options {
    pub(crate) proxy: String,
    /// Of nodes, services and pods; the first one is what they prefer.
    pub(crate) families: &'static [Family],
}

impl Options {
    pub(crate) fn chosen(binaries: &Binaries) -> Result<Self> {
        let has_nftables = binaries.version("kube-proxy")?.number >= (1, 31);
        let has_dual_stack = binaries.version("kube-apiserver")?.number >= (1, 21);
        let default_proxy = if has_nftables { "nftables" } else { "iptables" };
        let default_family = if has_dual_stack { "dual" } else { "4" };
        let chosen = |name: &str, usual: &str| {
            let value = std::env::var(name).unwrap_or_default();
            if value.is_empty() { usual.to_owned() } else { value }
        };
        let families: &[Family] = match chosen(FAMILY, default_family).as_str() {
            "4" => &[Family::V4],
            "dual" => &[Family::V4, Family::V6],
            "6" => &[Family::V6],
            other => bail!("{FAMILY} is 4, dual or 6, not {other}"),
        };
        Ok(Self { proxy: chosen(PROXY, default_proxy), families })
    }
}
