//! Repeatedly creates and deletes many pods, and verifies that nothing leaks.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::ensure;
use weft_tests::Result;
use weft_tests::kubernetes::KubeCluster;
use weft_tests::kubernetes::pods;
use weft_tests::kubernetes::weft;

use crate::e2e::{is_short, workloads};

const POD_COUNT: usize = 60;
const ROUND_COUNT: usize = 5;
const SCALE_TIMEOUT: Duration = Duration::from_secs(240);

/// Scales a Deployment.
pub(crate) fn scale(cluster: &KubeCluster, name: &str, replicas: usize) -> Result {
    let replicas = format!("--replicas={replicas}");
    cluster.kubectl().run(&["scale", "deployment", name, &replicas]).map(drop)
}

/// Scales 0 → 60 → 0 pods several times, and counts leases, veths and sandboxes after each change.
pub(crate) fn run_rounds(cluster: &KubeCluster) -> Result<String> {
    let before = weft::wait_counts_match(cluster, SCALE_TIMEOUT)?;
    let mut used = BTreeSet::new();
    let mut times = Vec::new();
    let rounds = if is_short() { 1 } else { ROUND_COUNT };
    for _ in 0..rounds {
        let start = Instant::now();
        scale(cluster, "many", POD_COUNT)?;
        let found = pods::wait_running(cluster, "app=many", POD_COUNT, SCALE_TIMEOUT)?;
        let up = start.elapsed();
        let addresses = workloads::assert_unique_addresses(cluster, &found)?;
        let counted = weft::wait_counts_match(cluster, SCALE_TIMEOUT)?;
        ensure!(counted == before + POD_COUNT, "{counted} pods, expected {before} + {POD_COUNT}");
        used.extend(addresses);

        let start = Instant::now();
        scale(cluster, "many", 0)?;
        pods::wait_gone(cluster, "app=many", SCALE_TIMEOUT)?;
        let after = weft::wait_counts_match(cluster, SCALE_TIMEOUT)?;
        ensure!(after == before, "{after} pods remain, expected {before}");
        times.push(format!("{:.0}/{:.0} s", up.as_secs_f64(), start.elapsed().as_secs_f64()));
    }
    Ok(format!(
        "up/down {}; {} addresses used; each time {before} leases, veths, sandboxes left",
        times.join(", "),
        used.len()
    ))
}
