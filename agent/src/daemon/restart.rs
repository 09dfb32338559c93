//! Decides when the agent restarts itself, and does it. The process re-executes its binary, and the
//! new run finds the same state as after a crash. The reasons for a restart are:
//!
//! - The consensus store has failed, and accepts no writes until it is reopened. The agent waits
//!   until the disk is writable again; meanwhile pods get addresses from the blocks that it owns.
//! - `KUBECONFIG` has been renewed.
//! - Another part of the agent has requested it ([`App::schedule_restart`]).

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::task::JoinSet;
use weft_host::machine;
use weft_host::machine::spawn_in;
use weft_proto::api::{Condition, Health, Reason};

use super::App;
use weft_host::aligned_timer;

/// Interval between checks of the consensus store.
const STORE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks of `KUBECONFIG`.
const KUBECONFIG_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long the API server must be unreachable before `KUBECONFIG` is reread.
const API_OUTAGE_THRESHOLD: Duration = Duration::from_secs(60);
/// Minimum time that the agent runs before it restarts itself. This limits the restart rate if the
/// consensus store fails again immediately.
pub const MIN_RUN_DURATION: Duration = Duration::from_secs(5);
/// Time for in-flight responses to be sent before a restart.
const RESPONSE_GRACE_PERIOD: Duration = Duration::from_millis(300);
/// Number of bytes that must be writable in `STATE_DIR` before the store is reopened. A small
/// amount of free space would be used up immediately.
const MIN_WRITABLE_BYTES: usize = 512 * 1024;

/// Completes when a restart would fix a problem, or has been requested.
pub(crate) async fn wait_until_needed(app: &Arc<App>) {
    // Run the checks in a spawned task: the caller runs on its own thread, which every check would
    // wake.
    let (mut checks, task_app) = (JoinSet::new(), Arc::clone(app));
    spawn_in(&mut checks, async move {
        tokio::select! {
            () = wait_for_store_repair(&task_app) => {}
            () = wait_for_new_kubeconfig(&task_app) => {}
        }
    });
    tokio::select! {
        _ = checks.join_next() => {}
        () = wait_for_app_request(app) => {}
    }
}

/// Completes when `KUBECONFIG` has changed while the API server rejects the agent's credentials or
/// is unreachable. The file is read only at startup, but kubeadm and k3s renew its certificates in
/// place, so it may contain newer certificates or a different address.
async fn wait_for_new_kubeconfig(app: &App) {
    let Some(wired) = &app.kubernetes else { return std::future::pending().await };
    loop {
        tokio::time::sleep(KUBECONFIG_CHECK_INTERVAL).await;
        let is_down = wired.kube.outage_duration().is_some_and(|time| time >= API_OUTAGE_THRESHOLD);
        if !is_down && wired.kube.authentication_error().is_none() {
            continue;
        }
        let kube = wired.kube.clone();
        if matches!(machine::blocking(move || kube.has_kubeconfig_changed()).await, Ok(true)) {
            tracing::info!("restarting the agent: KUBECONFIG has been renewed");
            return;
        }
    }
}

async fn wait_for_app_request(app: &App) {
    wait_for_request(&app.lifecycle.restart_reason, app.lifecycle.started).await;
}

/// Completes when a restart has been requested, and the requester has had time to send its
/// response.
pub(crate) async fn wait_for_request(
    restart_reason: &watch::Sender<Option<String>>,
    started: Instant,
) {
    let mut restart_reason = restart_reason.subscribe();
    let why = match restart_reason.wait_for(Option::is_some).await {
        Ok(why) => why.clone().unwrap_or_default(),
        Err(_) => return std::future::pending().await,
    };
    tracing::info!("restarting the agent: {why}");
    tokio::time::sleep(
        MIN_RUN_DURATION.saturating_sub(started.elapsed()).max(RESPONSE_GRACE_PERIOD),
    )
    .await;
}

/// Completes when the consensus store has failed and `STATE_DIR` is writable again.
async fn wait_for_store_repair(app: &App) {
    let mut reported = false;
    loop {
        aligned_timer::wait(STORE_CHECK_INTERVAL).await;
        let Some(why) = app.consensus.fatal_error() else { continue };
        if !reported {
            reported = true;
            app.set_condition(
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
        let file = app.config.state_dir.join(".room");
        let writable = machine::blocking(move || test_write(&file)).await;
        if app.lifecycle.started.elapsed() >= MIN_RUN_DURATION && matches!(writable, Ok(Ok(()))) {
            tracing::warn!("STATE_DIR is writable again: restarting the agent");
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
