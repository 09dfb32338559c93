//! Resource usage: the shim's size and startup time, and an idle agent's memory and CPU time.

use std::time::Duration;

use anyhow::{Context, ensure};
use weft_lab::pods::CniCall;
use weft_tests::apiserver::objects;
use weft_tests::policy_lab::PolicyLab;
use weft_tests::stats::{ms, percentile, process_cpu_ticks};
use weft_tests::{Cluster, Result, binaries};

use crate::leftovers::ALL_FEATURES;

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
    ensure!(bytes <= 2 << 20, "the shim has {bytes} bytes, more than 2 MiB");
    Ok(())
}

/// Run this with `make bench-memory`, which uses the image's binary.
#[test]
#[ignore = "a benchmark"]
fn memory_of_an_idle_agent_with_an_api_server_and_pods() -> Result {
    const PODS_PER_NODE: usize = 30;
    const MEASUREMENT_WINDOW: Duration = Duration::from_secs(30);
    for (title, settings) in [("defaults", &[][..]), ("all features", &ALL_FEATURES)] {
        let mut lab = PolicyLab::start(|builder| {
            settings.iter().fold(builder, |builder, (name, value)| builder.env(name, value))
        })?;
        lab.api.put(&objects::namespace("shop", &[]))?;
        for number in 0..PODS_PER_NODE * lab.cluster.nodes().len() {
            let node = 1 + number / PODS_PER_NODE;
            lab.add("shop", &format!("web-{number}"), node, &[("app", "web")])?;
        }
        lab.converge()?;
        let pids = lab.cluster.nodes().iter().map(|node| Ok(node.agent()?.pid()));
        let pids = pids.collect::<Result<Vec<_>>>()?;
        let before = pids.iter().copied().map(process_cpu_ticks).collect::<Result<Vec<_>>>()?;
        // This sleep is the measurement window, not a wait for a condition.
        std::thread::sleep(MEASUREMENT_WINDOW);
        for (pid, before) in pids.into_iter().zip(before) {
            let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
            println!(
                "{title}: RSS {:.1} MiB, of which {:.1} MiB anonymous; {:.2}% of one core",
                mebibytes(&status, "VmRSS:")?,
                mebibytes(&status, "RssAnon:")?,
                // At 100 ticks per second, as on every Linux system, ticks per second equal percent.
                (process_cpu_ticks(pid)? - before) as f64 / MEASUREMENT_WINDOW.as_secs_f64()
            );
        }
    }
    Ok(())
}

/// Returns a field of `/proc/PID/status` in MiB.
fn mebibytes(status: &str, field: &str) -> Result<f64> {
    let value =
        status.lines().find_map(|line| line.strip_prefix(field)).context("no such field")?;
    Ok(value.trim().trim_end_matches(" kB").parse::<f64>()? / 1024.0)
}
