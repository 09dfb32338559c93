//! Full and read-only disks. The agent rejects what it cannot persist and names the cause, keeps
//! everything that it has acknowledged, and recovers once there is space.
//!
//! The disks are small tmpfs mounts in a mount namespace of the test's thread.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use nix::sched::{CloneFlags, unshare};
use serde_json::json;
use weft_proto::api::Reason;
use weft_tests::apiserver::objects;
use weft_tests::conditions::{CONDITION_TIMEOUT, find_condition, wait_condition};
use weft_tests::fault_log::{human_duration, record_fault};
use weft_tests::{Cluster, Pod, Result, WAIT_TIMEOUT, audit, wait_until};

fn run(argv: &[&str]) -> Result {
    let output = Command::new(argv[0]).args(&argv[1..]).output()?;
    ensure!(output.status.success(), "{argv:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Runs `test` in a separate thread, which can call `unshare_mounts`. Its mounts disappear with the
/// thread.
pub(crate) fn in_mount_thread(test: fn() -> Result) -> Result {
    let name = std::thread::current().name().unwrap_or("disks").to_owned();
    let thread = std::thread::Builder::new().name(name).spawn(test)?;
    thread.join().map_err(|_| anyhow!("the test panicked"))?
}

/// A mount that is unmounted on drop.
pub(crate) struct MountGuard(String);

impl Drop for MountGuard {
    fn drop(&mut self) {
        let _ = run(&["umount", "-l", &self.0]);
    }
}

pub(crate) fn mount_tmpfs(path: &Path) -> Result<MountGuard> {
    std::fs::create_dir_all(path)?;
    let path = path.to_str().context("a path")?;
    run(&["mount", "-t", "tmpfs", "-o", "size=4m", "tmpfs", path])?;
    Ok(MountGuard(path.to_owned()))
}

pub(crate) fn unshare_mounts() -> Result {
    unshare(CloneFlags::CLONE_NEWNS)?;
    run(&["mount", "--make-rprivate", "/"])
}

/// Fills a disk to the last byte.
pub(crate) fn fill_disk(disk: &Path) -> Result {
    let mut file = File::create(disk.join("filler"))?;
    let mut size = 65536;
    while size > 0 {
        match file.write(&vec![1; size]) {
            Ok(n) if n > 0 => {}
            _ => size /= 2,
        }
    }
    Ok(())
}

pub(crate) fn free_disk(disk: &Path) -> Result {
    Ok(std::fs::remove_file(disk.join("filler"))?)
}

#[test]
fn a_full_run_directory_loses_nothing() -> Result {
    in_mount_thread(|| {
        let mut cluster = Cluster::builder().nodes(1).stopped().start()?;
        // Named network namespaces are mounts too, so create them before unsharing.
        let plans: Vec<_> = (0..60).map(|_| cluster.node(1).sandbox()).collect::<Result<_>>()?;
        let mut plans = plans.into_iter();
        unshare_mounts()?;
        let run = cluster.node(1).spec().run_dir();
        let _disk = mount_tmpfs(&run)?;
        cluster.node_mut(1).restart()?;
        let node = cluster.node(1);
        let mut add = || Pod::attach(node.shim(), plans.next().context("sandboxes")?);
        let mut pods = vec![add()?, add()?];

        fill_disk(&run)?;
        // The file's last page may have room for a few more lines.
        let rejection = loop {
            match add() {
                Ok(pod) => pods.push(pod),
                Err(error) => break error.to_string(),
            }
        };
        ensure!(
            rejection.contains("lease store") && rejection.contains("free space"),
            "{rejection}"
        );
        let conditions = node.status()?.conditions;
        ensure!(conditions.iter().any(|c| c.reason == Reason::RunDirUnwritable), "{conditions:?}");
        audit::wait_exactly(node, &pods.iter().collect::<Vec<_>>())?;
        // A DEL succeeds and must not be lost.
        let deleted = pods.remove(0);
        deleted.shim.pod("DEL", &deleted.plan)?.ok("DEL on a full disk")?;

        // After `kill -9` and a start on the full disk, the agent either comes up or logs the
        // cause.
        let status = node.status()?;
        ensure!(status.ipam.leases > 0, "{status:?}");
        let node = cluster.node_mut(1);
        node.kill9()?;
        // Ignore the log of the previous run.
        std::fs::write(&node.spec().log, "")?;
        node.start()?;
        if node.wait_ready(WAIT_TIMEOUT).is_err() {
            let log = node.log();
            ensure!(!log.contains("panicked"), "{log}");
            ensure!(log.contains("lease store") || log.contains("RUN_DIR"), "{log}");
        }
        free_disk(&run)?;
        let ready = node.restart()?;
        pods.push(Pod::attach(node.shim(), plans.next().context("sandboxes")?)?);
        deleted.shim.pod("DEL", &deleted.plan)?.ok("DEL again")?;
        audit::wait_exactly(node, &pods.iter().collect::<Vec<_>>())?;
        cluster.assert_unique(&pods)?;
        cluster.assert_reachable(&pods)?;
        record_fault(
            "run directory full, agent killed and restarted",
            "no address is leased unless it is persisted; DELs are not lost",
            &format!("ready {} after a start with free space", human_duration(ready)),
        );
        Ok(())
    })
}

#[test]
fn a_full_state_directory_stops_only_ledger_changes() -> Result {
    in_mount_thread(|| {
        let mut cluster = Cluster::builder().nodes(3).stopped().start()?;
        let plans: Vec<_> = (0..8).map(|_| cluster.node(1).sandbox()).collect::<Result<_>>()?;
        let mut plans = plans.into_iter();
        unshare_mounts()?;
        let mut disks = Vec::new();
        for node in 1..=3 {
            disks.push(mount_tmpfs(&cluster.node(node).spec().state_dir())?);
            cluster.node_mut(node).start()?;
        }
        cluster.wait_ready()?;
        let mut pods = Vec::new();
        let mut add = |cluster: &Cluster| -> Result {
            pods.push(Pod::attach(cluster.node(1).shim(), plans.next().context("sandboxes")?)?);
            Ok(())
        };
        add(&cluster)?;
        let grow = |cluster: &Cluster, node: usize, range: &str| {
            let body = format!("{{\"range\":\"{range}\"}}");
            cluster.node(node).request("POST", "/v1/ranges", body.as_bytes())
        };
        // One disk is full. The other two voters still form a quorum.
        fill_disk(&cluster.node(1).spec().state_dir())?;
        wait_until("a commit by two voters", WAIT_TIMEOUT, || {
            let response = grow(&cluster, 2, "10.64.0.0/16")?;
            ensure!(response.code == 200 || response.code == 204, "{response:?}");
            Ok(true)
        })?;
        add(&cluster)?;
        // All disks are full. Nothing is committed, but pods still start.
        for node in 2..=3 {
            fill_disk(&cluster.node(node).spec().state_dir())?;
        }
        let mut rejection = None;
        for number in 0..1000_usize {
            let response = grow(&cluster, 2, &format!("10.{}.0.0/16", 65 + number % 8))?;
            if response.code >= 500 {
                rejection = Some((number, response.text()));
                break;
            }
        }
        let (after, rejection) = rejection.context("full disks accepted 1,000 entries")?;
        println!("rejected after {after} entries: {rejection}");
        add(&cluster)?;
        for node in 1..=3 {
            free_disk(&cluster.node(node).spec().state_dir())?;
        }
        let repaired = wait_until("commits to resume", Duration::from_secs(30), || {
            let response = grow(&cluster, 3, "10.80.0.0/16")?;
            ensure!(response.code == 200 || response.code == 204, "{response:?}");
            Ok(true)
        })?;
        add(&cluster)?;
        cluster.wait_one_ledger()?;
        audit::wait_exactly(cluster.node(1), &pods.iter().collect::<Vec<_>>())?;
        // All replicas work again, and an agent that is killed now loses nothing.
        cluster.node_mut(2).restart()?;
        cluster.wait_one_ledger()?;
        for node in cluster.nodes() {
            ensure!(!node.log().contains("panicked"), "{}", node.log());
        }
        record_fault(
            "state directories full",
            "pods start from blocks already owned",
            &format!("commits resume {} after space was freed", human_duration(repaired)),
        );
        Ok(())
    })
}

/// A directory at the file's path simulates a disk on which the file cannot be created.
#[test]
fn a_node_that_cannot_persist_its_departure_stays_a_member() -> Result {
    let mut cluster = Cluster::builder().nodes(1).start()?;
    std::fs::create_dir(cluster.node(1).spec().state_dir().join("handing-back"))?;
    let response = cluster.node(1).request("DELETE", "/peer", b"")?;
    ensure!(response.code == 500 && response.text().contains("handing-back"), "{response:?}");
    cluster.wait_ready()?;
    cluster.node(1).add_pod().map(drop)
}

#[test]
fn a_failure_to_persist_policy_is_reported() -> Result {
    in_mount_thread(|| {
        let mut cluster = Cluster::builder().nodes(1).kubernetes().stopped().start()?;
        let plan = cluster.node(1).sandbox()?;
        unshare_mounts()?;
        let state = cluster.node(1).spec().state_dir();
        let _disk = mount_tmpfs(&state)?;
        cluster.node_mut(1).restart()?;
        let file = state.join("policy.json");
        let timeout = Duration::from_secs(60);
        let node = cluster.node(1);
        let is_reported = || -> Result<bool> {
            Ok(node.status()?.conditions.iter().any(|c| c.reason == Reason::PolicyNotKept))
        };
        wait_until("the policy state to be saved to disk", timeout, || Ok(file.exists()))?;
        fill_disk(&state)?;
        // Without any policy, the agent would not write the file again soon.
        let no_pods = json!({ "podSelector": { "matchLabels": { "app": "none" } } });
        cluster.api()?.put(&objects::network_policy("default", "news", no_pods))?;
        wait_until("the condition", timeout, is_reported)?;
        // The old file would be stale by now.
        ensure!(!file.exists(), "a stale policy.json remains");
        // Pods can still be added.
        Pod::attach(node.shim(), plan)?;
        free_disk(&state)?;
        wait_until("the condition to clear", timeout, || Ok(!is_reported()?))?;
        ensure!(std::fs::read_to_string(&file)?.contains("news"));
        Ok(())
    })
}

#[test]
fn a_read_only_state_directory_is_reported() -> Result {
    in_mount_thread(|| {
        let mut cluster = Cluster::builder().nodes(1).stopped().start()?;
        unshare_mounts()?;
        let state = cluster.node(1).spec().state_dir();
        let _disk = mount_tmpfs(&state)?;
        cluster.node_mut(1).restart()?;
        let remount = |mode: &str| {
            run(&["mount", "-o", &format!("remount,{mode}"), state.to_str().unwrap_or_default()])
        };
        cluster.node_mut(1).kill9()?;
        remount("ro")?;
        let node = cluster.node_mut(1);
        node.start()?;
        let code = node.wait_exit(WAIT_TIMEOUT)?;
        let log = node.log();
        ensure!(code.is_some_and(|code| code != 0), "exit {code:?}: {log}");
        ensure!(log.contains("STATE_DIR") && !log.contains("panicked"), "{log}");
        remount("rw")?;
        let ready = node.restart()?;
        record_fault(
            "state directory read-only at startup",
            "the agent exits and names `STATE_DIR`",
            &format!("ready {} after a start with a writable directory", human_duration(ready)),
        );
        Ok(())
    })
}

/// Many machines mount `/run` with `noexec`, and that is where test and lab agents keep their
/// files.
#[test]
fn nodes_work_when_run_is_mounted_noexec() -> Result {
    in_mount_thread(|| {
        let mut cluster = Cluster::builder().nodes(1).stopped().start()?;
        unshare_mounts()?;
        let path = cluster.directory().to_str().context("a path")?.to_owned();
        run(&["mount", "--bind", &path, &path])?;
        let _mount = MountGuard(path.clone());
        run(&["mount", "-o", "remount,bind,noexec", &path])?;
        cluster.node_mut(1).restart()?;
        // The conflist appears only once the plugin is installed and can be executed.
        let list = cluster.node(1).spec().conf_dir().join("10-weft.conflist");
        wait_until("the agent's conflist", WAIT_TIMEOUT, || Ok(list.is_file())).map(drop)
    })
}

/// A mount cannot become read-only while a file on it is open for writing, as the ledger's is. The
/// test therefore covers the directory with a read-only bind mount, on which every newly opened
/// write fails.
#[test]
fn a_state_directory_that_becomes_read_only_is_reported() -> Result {
    in_mount_thread(|| {
        let mut cluster = Cluster::builder().nodes(2).peers(1).stopped().start()?;
        let plan = cluster.node(1).sandbox()?;
        unshare_mounts()?;
        cluster.node_mut(1).restart()?;
        let state = cluster.node(1).spec().state_dir();
        let path = state.to_str().context("a path")?;
        run(&["mount", "--bind", path, path])?;
        let _mount = MountGuard(path.to_owned());
        run(&["mount", "-o", "remount,bind,ro", path])?;
        // Node 1 will try to save the address of node 2.
        cluster.node_mut(2).restart()?;
        let node = cluster.node(1);
        let condition = wait_condition(node, &Reason::StateDirUnwritable)?;
        ensure!(condition.message.contains("Read-only"), "{condition:?}");
        Pod::attach(node.shim(), plan)?;
        run(&["mount", "-o", "remount,bind,rw", path])?;
        let repaired = wait_until("the condition to clear", CONDITION_TIMEOUT, || {
            Ok(find_condition(&node.status()?, &Reason::StateDirUnwritable).is_none())
        })?;
        let peers = std::fs::read_to_string(state.join("peers.json"))?;
        ensure!(peers.contains(&cluster.node(2).plan.address.to_string()), "{peers}");
        record_fault(
            "state directory read-only under a running agent",
            "nodes join, pods start; `StateDirUnwritable`",
            &format!("written again {} after it became writable", human_duration(repaired)),
        );
        Ok(())
    })
}
