//! Resource usage: the shim's size and startup time, and an idle agent's memory and CPU time.

use std::time::Duration;

use anyhow::{Context, ensure};
use weft_lab::pods::CniCall;
use weft_tests::stats::{ms, percentile, process_cpu_ticks};
use weft_tests::{Cluster, Result, binaries};

/// Returns false for debug builds, to which the limits do not apply.
fn is_optimized() -> Result<bool> {
    Ok(!binaries::directory()?.ends_with("debug"))
}

#[test]
fn the_shim_is_small_and_quick() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let shim = cluster.node(1).shim();
    let mut times = Vec::new();
    for _ in 0..100 {
        let conf = shim.conf("1.0.0");
        let call =
            CniCall { verb: "VERSION", container_id: "", ifname: "", netns: None, args: "", conf };
        times.push(shim.call(&call)?.ok("VERSION")?.elapsed);
    }
    let bytes = std::fs::metadata(binaries::shim()?)?.len();
    println!(
        "shim: {} KiB; exec to response p50 {:.2} ms, p99 {:.2} ms",
        bytes / 1024,
        ms(percentile(&times, 50)),
        ms(percentile(&times, 99))
    );
    ensure!(!is_optimized()? || bytes <= 2 << 20, "the shim has {bytes} bytes, more than 2 MiB");
    Ok(())
}

#[test]
fn an_idle_agent_uses_few_resources() -> Result {
    const MEASUREMENT_WINDOW: Duration = Duration::from_secs(10);
    let mut cluster = Cluster::builder().start()?;
    cluster.wait_one_ledger()?;
    let before: Vec<_> = cluster
        .nodes()
        .iter()
        .map(|n| process_cpu_ticks(n.agent()?.pid()))
        .collect::<Result<_>>()?;
    // This sleep is the measurement window, not a wait for a condition.
    std::thread::sleep(MEASUREMENT_WINDOW);
    let optimized = is_optimized()?;
    for (node, before) in cluster.nodes().iter().zip(before) {
        let used = process_cpu_ticks(node.agent()?.pid())? - before;
        let rss = node.agent()?.rss_kib().context("no memory")?;
        println!(
            "{}: {:.1} MiB, {:.2} % of one CPU",
            node.plan.name,
            rss as f64 / 1024.0,
            // At 100 ticks per second, as on every Linux system, ticks per second equal percent.
            used as f64 / MEASUREMENT_WINDOW.as_secs_f64()
        );
        ensure!(!optimized || rss <= 21 * 1024, "an RSS of {rss} KiB exceeds 21 MiB");
    }
    Ok(())
}
