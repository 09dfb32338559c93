//! Benchmarks of the service proxy. Every time is measured with connections through a Service.

mod comparison;
mod scaling;
mod testbed;

use anyhow::{Result, ensure};

pub(crate) fn run(parts: &[String]) -> Result<()> {
    ensure!(
        parts.iter().all(|it| it == "kube-proxy" || it == "scaling"),
        "the parts are kube-proxy and scaling"
    );
    let is_selected = |name: &str| parts.is_empty() || parts.iter().any(|it| it == name);
    if is_selected("kube-proxy") {
        comparison::run()?;
    }
    if is_selected("scaling") {
        scaling::run()?;
    }
    Ok(())
}
