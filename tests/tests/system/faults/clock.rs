//! Clocks that are set back. The clock of a machine cannot be changed for one process: what an
//! earlier life with another clock has left is written, and a virtual machine has a clock to spare.

use std::process::Command;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::ensure;
use weft_tests::captured_log::{record_fault, took};
use weft_tests::pinger::Pinger;
use weft_tests::{Cluster, Result};

use crate::faults::common::{SMALL, audit_all, until_new_block, wait_all_alive, wait_reachable};

const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);
/// What the kernel of the virtual machine was told (`tests/vm/run.sh`).
const VIRTUAL: &str = "weft.vm";
/// Until an agent is ready there, where the processor is emulated.
const SLOW: Duration = Duration::from_secs(180);

#[test]
fn a_clock_set_back_across_a_restart() -> Result {
    let mut cluster = Cluster::builder().range(SMALL).start()?;
    let mut pods = cluster.add_pods(1)?;
    cluster.wait_one_ledger()?;
    // The last life of node 1 had a clock ten years ahead.
    let session = cluster.node(1).spec().state_dir().join("session");
    let future = (SystemTime::now().duration_since(UNIX_EPOCH)? + 10 * YEAR).as_millis();
    cluster.node_mut(1).kill9()?;
    std::fs::write(&session, future.to_string())?;
    cluster.node_mut(1).restart()?;
    let text = std::fs::read_to_string(&session)?;
    let now: u128 = text.split_whitespace().next().unwrap_or_default().parse()?;
    ensure!(now > future, "a life is numbered higher than every earlier one: {now}");
    pods.extend(until_new_block(cluster.node(1))?);
    wait_all_alive(&cluster)?;

    // And now even that number is lost: only the clock is left, ten years earlier.
    cluster.node_mut(1).kill9()?;
    std::fs::remove_file(&session)?;
    let ready = cluster.node_mut(1).restart()?;
    let alive = wait_all_alive(&cluster)?;
    pods.extend(until_new_block(cluster.node(1))?);
    pods.push(cluster.node(2).add_pod()?);
    cluster.wait_one_ledger()?;
    audit_all(&cluster, &pods)?;
    wait_reachable(&cluster, &pods)?;
    record_fault(
        "clock set back ten years across a restart, then the life counter lost as well",
        "requests of the new life count, new blocks are owned, no address twice",
        &format!("ready after {}, alive for all {} later", took(ready), took(alive)),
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
    ensure!(kernel.contains(VIRTUAL), "this sets the clock: run it by tests/vm/run.sh");
    let mut cluster = Cluster::builder().range(SMALL).no_wait().start()?;
    for number in 1..=3 {
        cluster.node_mut(number).wait_ready(SLOW)?;
    }
    let mut pods = cluster.add_pods(1)?;
    wait_reachable(&cluster, &pods)?;
    let ping = Pinger::start(&pods[0], pods[1].address(), Duration::from_millis(50))?;

    set_clock(SystemTime::now().duration_since(UNIX_EPOCH)? - YEAR)?;
    let start = Instant::now();
    for node in cluster.nodes() {
        pods.extend(until_new_block(node)?);
    }
    let worked = start.elapsed();
    // Its new life begins before the last one did.
    let node = cluster.node_mut(1);
    node.start()?;
    let ready = node.wait_ready(SLOW)?;
    let alive = wait_all_alive(&cluster)?;
    pods.extend(until_new_block(cluster.node(1))?);
    cluster.wait_one_ledger()?;
    audit_all(&cluster, &pods)?;
    wait_reachable(&cluster, &pods)?;
    let tally = ping.stop()?;
    ensure!(tally.lost.is_empty(), "lost {:?} of {}", tally.lost, tally.sent);
    record_fault(
        "clock of all nodes set back a year while agents run, then one agent killed and started",
        &format!("0 of {} packets lost; 3 new blocks in {}", tally.sent, took(worked)),
        &format!("ready after {}, alive for all {} later", took(ready), took(alive)),
    );
    Ok(())
}
