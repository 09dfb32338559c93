//! Clocks that are set back. The wall clock cannot be changed for a single process, so one test
//! writes the files that an earlier run with another clock would have left, and the other sets the
//! clock of a virtual machine.

use std::process::Command;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::ensure;
use weft_tests::fault_log::{human_duration, record_fault};
use weft_tests::pinger::Pinger;
use weft_tests::{Cluster, Result};

use crate::faults::common::{
    SMALL_POD_RANGE, add_pods_until_new_block, audit_all, wait_all_alive, wait_reachable,
};

const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);
/// Kernel command-line parameter that identifies the test VM (`tests/vm/run.sh`).
const VM_CMDLINE_MARKER: &str = "weft.vm";
/// Maximum time for an agent to become ready in the VM, whose CPU is emulated.
const VM_READY_TIMEOUT: Duration = Duration::from_secs(180);

#[test]
fn a_clock_set_back_across_a_restart() -> Result {
    let mut cluster = Cluster::builder().range(SMALL_POD_RANGE).start()?;
    let mut pods = cluster.add_pods(1)?;
    cluster.wait_one_ledger()?;
    // Pretend that the clock was ten years ahead during node 1's previous run.
    let session = cluster.node(1).spec().state_dir().join("session");
    let future = (SystemTime::now().duration_since(UNIX_EPOCH)? + 10 * YEAR).as_millis();
    cluster.node_mut(1).kill9()?;
    std::fs::write(&session, future.to_string())?;
    cluster.node_mut(1).restart()?;
    let text = std::fs::read_to_string(&session)?;
    let now: u128 = text.split_whitespace().next().unwrap_or_default().parse()?;
    ensure!(now > future, "a session number must exceed all earlier ones: {now}");
    pods.extend(add_pods_until_new_block(cluster.node(1))?);
    wait_all_alive(&cluster)?;

    // Now the session file is lost too. Only the clock remains, and it is ten years behind.
    cluster.node_mut(1).kill9()?;
    std::fs::remove_file(&session)?;
    let ready = cluster.node_mut(1).restart()?;
    let alive = wait_all_alive(&cluster)?;
    pods.extend(add_pods_until_new_block(cluster.node(1))?);
    pods.push(cluster.node(2).add_pod()?);
    cluster.wait_one_ledger()?;
    audit_all(&cluster, &pods)?;
    wait_reachable(&cluster, &pods)?;
    record_fault(
        "clock set back ten years across a restart, then the session file lost as well",
        "requests of the new session are accepted, new blocks are granted, no duplicate address",
        &format!(
            "ready after {}, seen as alive by all {} later",
            human_duration(ready),
            human_duration(alive)
        ),
    );
    Ok(())
}

/// Sets the clock of the whole machine.
fn set_clock(since_epoch: Duration) -> Result {
    let time = format!("@{}", since_epoch.as_secs());
    let output = Command::new("date").args(["-s", &time]).output()?;
    ensure!(output.status.success(), "date: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

#[test]
#[ignore = "sets the machine's clock: make test-encryption ARGS=a_clock_set_back_under_agents"]
fn a_clock_set_back_under_agents() -> Result {
    let kernel = std::fs::read_to_string("/proc/cmdline")?;
    ensure!(kernel.contains(VM_CMDLINE_MARKER), "this sets the clock: run it by tests/vm/run.sh");
    let mut cluster = Cluster::builder().range(SMALL_POD_RANGE).no_wait().start()?;
    for number in 1..=3 {
        cluster.node_mut(number).wait_ready(VM_READY_TIMEOUT)?;
    }
    let mut pods = cluster.add_pods(1)?;
    wait_reachable(&cluster, &pods)?;
    let ping = Pinger::start(&pods[0], pods[1].address(), Duration::from_millis(50))?;

    set_clock(SystemTime::now().duration_since(UNIX_EPOCH)? - YEAR)?;
    let start = Instant::now();
    for node in cluster.nodes() {
        pods.extend(add_pods_until_new_block(node)?);
    }
    let allocation_time = start.elapsed();
    // By the clock, the new run starts before the previous one did.
    let node = cluster.node_mut(1);
    node.start()?;
    let ready = node.wait_ready(VM_READY_TIMEOUT)?;
    let alive = wait_all_alive(&cluster)?;
    pods.extend(add_pods_until_new_block(cluster.node(1))?);
    cluster.wait_one_ledger()?;
    audit_all(&cluster, &pods)?;
    wait_reachable(&cluster, &pods)?;
    let tally = ping.stop()?;
    ensure!(tally.lost.is_empty(), "lost {:?} of {}", tally.lost, tally.sent);
    record_fault(
        "clock of all nodes set back a year while agents run, then one agent killed and started",
        &format!(
            "0 of {} packets lost; 3 new blocks in {}",
            tally.sent,
            human_duration(allocation_time)
        ),
        &format!(
            "ready after {}, seen as alive by all {} later",
            human_duration(ready),
            human_duration(alive)
        ),
    );
    Ok(())
}
