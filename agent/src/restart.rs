//! Decides when the agent restarts itself, and does it. The process re-executes its binary, and the
//! new run finds the same state as after a crash. The reasons for a restart are:
//!
//! - The consensus store has failed, and accepts no writes until it is reopened. The agent waits
//!   until the disk is writable again; meanwhile pods get addresses from the blocks that it owns.
//! - `KUBECONFIG` has been renewed.
//! - Another part of the agent has requested it ([`RestartRequests`]).
//!
//! If the host has [replaced a mounted directory](crate::host_mounts), the process exits instead,
//! because it needs a new container.

use std::ffi::CString;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::prctl;
use tokio::task::JoinSet;
use weft_cluster::consensus::ConsensusHandle;
use weft_cluster::leases::IpamService;
use weft_config::Config;
use weft_health::Conditions;
use weft_health::restart::{MIN_RUN_DURATION, RestartRequests};
use weft_host::aligned_timer;
use weft_host::machine::{self, spawn_in};
use weft_kube::Kube;
use weft_pods::sweep::can_rebuild_leases;
use weft_proto::api::{Condition, Health, Reason};

use crate::host_mounts::HostMounts;

/// Interval between checks of the consensus store.
const STORE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks of `KUBECONFIG`.
const KUBECONFIG_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long the API server must be unreachable before `KUBECONFIG` is reread.
const API_OUTAGE_GRACE_PERIOD: Duration = Duration::from_secs(60);
/// Number of bytes that must be writable in `STATE_DIR` before the store is reopened. A small
/// amount of free space would be used up immediately.
const MIN_WRITABLE_BYTES: usize = 512 * 1024;

/// Why the agent stopped.
pub(crate) enum StopReason {
    Signal,
    Restart,
    /// The host has replaced the directory that is mounted at this path.
    StaleMount(PathBuf),
}

/// Watches for reasons to restart the agent.
pub(crate) struct RestartWatcher {
    pub(crate) config: Arc<Config>,
    pub(crate) started: Instant,
    pub(crate) consensus: ConsensusHandle,
    pub(crate) ipam: Arc<IpamService>,
    pub(crate) kube: Option<Kube>,
    pub(crate) conditions: Arc<Conditions>,
    pub(crate) restart: RestartRequests,
}

impl RestartWatcher {
    /// Completes when a restart would fix a problem, or has been requested.
    pub(crate) async fn wait_until_needed(self: &Arc<Self>, mounts: HostMounts) -> StopReason {
        // Run the checks in a spawned task: the caller runs on its own thread, which every check
        // would wake.
        let (mut checks, shared) = (JoinSet::new(), Arc::clone(self));
        spawn_in(&mut checks, async move {
            // Without RUN_DIR, the next run rebuilds the leases from the pods' interfaces. What
            // those do not store would be lost, so the operator chooses the time.
            let is_safe = |directory: &PathBuf| {
                *directory != shared.config.run_dir || can_rebuild_leases(&shared.ipam)
            };
            tokio::select! {
                () = shared.wait_for_store_repair() => StopReason::Restart,
                () = wait_for_new_kubeconfig(shared.kube.as_ref()) => StopReason::Restart,
                path = mounts.wait_for_replacement(is_safe) => StopReason::StaleMount(path),
            }
        });
        tokio::select! {
            Some(Ok(reason)) = checks.join_next() => reason,
            () = self.restart.wait(self.started) => StopReason::Restart,
        }
    }

    /// Completes when the consensus store has failed and `STATE_DIR` is writable again.
    async fn wait_for_store_repair(&self) {
        let mut reported = false;
        loop {
            aligned_timer::wait(STORE_CHECK_INTERVAL).await;
            let Some(why) = self.consensus.fatal_error() else { continue };
            if !reported {
                reported = true;
                self.conditions.set(
                Reason::StoreFailed,
                Some(Condition::new(
                    Health::Degraded,
                    Reason::StoreFailed,
                    why,
                    "pods can still start from the blocks that this node owns; free up space in \
                     STATE_DIR or repair its disk, and the agent restarts automatically; do not \
                     restart it before that",
                )),
            );
            }
            let file = self.config.state_dir.join(".room");
            let writable = machine::blocking(move || test_write(&file)).await;
            if self.started.elapsed() >= MIN_RUN_DURATION && matches!(writable, Ok(Ok(()))) {
                tracing::warn!("STATE_DIR is writable again: restarting the agent");
                return;
            }
        }
    }
}

/// Completes when `KUBECONFIG` has changed while the API server rejects the agent's credentials
/// or is unreachable. The file is read only at startup, but kubeadm and k3s renew its
/// certificates in place, so it may contain newer certificates or a different address.
pub(crate) async fn wait_for_new_kubeconfig(kube: Option<&Kube>) {
    let Some(kube) = kube else { return std::future::pending().await };
    loop {
        aligned_timer::wait_at_most(KUBECONFIG_CHECK_INTERVAL).await;
        let is_down = kube.outage_duration().is_some_and(|time| time >= API_OUTAGE_GRACE_PERIOD);
        if !is_down && kube.authentication_error().is_none() {
            continue;
        }
        let kube = kube.clone();
        if matches!(machine::blocking(move || kube.has_kubeconfig_changed()).await, Ok(true)) {
            tracing::info!("restarting the agent: KUBECONFIG has been renewed");
            return;
        }
    }
}

fn test_write(path: &Path) -> io::Result<()> {
    let written = File::create(path).and_then(|mut file| {
        file.write_all(&vec![0x5a; MIN_WRITABLE_BYTES])?;
        file.sync_all()
    });
    written.and(fs::remove_file(path))
}

/// Re-executes the binary in the same process, with the same arguments and environment. Returns
/// only on failure.
pub(crate) fn reexec_self() -> io::Error {
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_else(|| "agent".into());
    Command::new("/proc/self/exe").arg0(name).args(arguments).exec()
}

/// Gives the process its name back after [`reexec_self`], which makes the kernel name it `exe`.
/// Must run on the main thread.
pub(crate) fn restore_process_name() {
    let program = std::env::args_os().next().map(PathBuf::from);
    let name = program.and_then(|path| CString::new(path.file_name()?.as_bytes()).ok());
    if let Some(Err(error)) = name.map(|name| prctl::set_name(&name)) {
        tracing::debug!("cannot set the process name: {error}");
    }
}
