//! Benchmarks of the service proxy. Every change is timed with packets.

mod cluster_load;
mod comparison;
mod scaling;
mod testbed;

use anyhow::{Result, ensure};

pub(crate) fn run(parts: &[String]) -> Result<()> {
    ensure!(
        parts.iter().all(|it| ["kube-proxy", "scaling", "cluster"].contains(&it.as_str())),
        "the parts are kube-proxy, scaling and cluster"
    );
    let is_selected = |name: &str| parts.is_empty() || parts.iter().any(|it| it == name);
    if is_selected("kube-proxy") {
        comparison::run()?;
    }
    if is_selected("scaling") {
        scaling::run()?;
    }
    if is_selected("cluster") {
        cluster_load::run()?;
    }
    Ok(())
}
