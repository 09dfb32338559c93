//! CPU pinning for benchmarks.

use anyhow::{Context, Result};
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;

/// Pins this thread, and the threads it spawns, to one CPU. With client and server on the same CPU,
/// a microsecond-scale measurement reflects the length of the code path rather than the wakeup
/// latency of another CPU.
pub fn pin_to_cpu() -> Result<()> {
    let this = Pid::from_raw(0);
    let allowed = sched_getaffinity(this)?;
    let last = (0..CpuSet::count()).rev().find(|cpu| allowed.is_set(*cpu).unwrap_or(false));
    let mut one = CpuSet::new();
    one.set(last.context("the CPU affinity mask is empty")?)?;
    Ok(sched_setaffinity(this, &one)?)
}
