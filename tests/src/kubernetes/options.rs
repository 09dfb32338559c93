//! Options of the end-to-end tests: `make e2e PROXY=… FAMILY=…`.

use anyhow::{Result, bail};

use super::binaries::Binaries;
use super::distribution::Distribution;
use super::family::Family;

/// The mode of kube-proxy; by default nftables, or iptables before Kubernetes 1.31.
const PROXY_VAR: &str = "WEFT_E2E_PROXY";
/// `4`, `dual` or `6`; by default `dual`, or `4` before Kubernetes 1.21.
const FAMILY_VAR: &str = "WEFT_E2E_FAMILY";

/// The selected options. `tests/kubernetes/check` has already verified that this Kubernetes
/// supports them.
#[derive(Debug, Clone)]
pub(crate) struct Options {
    /// The mode of kube-proxy, or `None` for a cluster without it.
    pub(crate) proxy: Option<String>,
    /// Address families of nodes, Services and pods. The first is the primary family.
    pub(crate) families: &'static [Family],
    /// The distribution that the cluster imitates.
    pub(crate) distribution: Option<&'static Distribution>,
}

impl Options {
    pub(crate) fn from_env(binaries: &Binaries) -> Result<Self> {
        let has_nftables = binaries.version("kube-proxy")?.number >= (1, 31);
        let has_dual_stack = binaries.version("kube-apiserver")?.number >= (1, 21);
        let default_proxy = if has_nftables { "nftables" } else { "iptables" };
        let default_family = if has_dual_stack { "dual" } else { "4" };
        let env_or = |name: &str, default: &str| {
            let value = std::env::var(name).unwrap_or_default();
            if value.is_empty() { default.to_owned() } else { value }
        };
        let families: &[Family] = match env_or(FAMILY_VAR, default_family).as_str() {
            "4" => &[Family::V4],
            "dual" => &[Family::V4, Family::V6],
            "6" => &[Family::V6],
            other => bail!("{FAMILY_VAR} must be 4, dual or 6, not {other}"),
        };
        Ok(Self { proxy: Some(env_or(PROXY_VAR, default_proxy)), families, distribution: None })
    }
}
