//! When the agent starts itself anew, and how: its process runs the program again, which finds
//! everything as after a crash. The reasons are:
//!
//! - The consensus store has failed: it takes nothing more until it is opened again. The agent
//!   waits until the disk takes writes; meanwhile pods start from the blocks it owns.
//! - `KUBECONFIG` has been renewed.
//! - Another part of the agent has asked for it ([`App::renew`]).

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

/// Between two looks.
const LOOK: Duration = Duration::from_secs(1);
/// Between two looks at `KUBECONFIG`.
const READ: Duration = Duration::from_secs(10);
/// An API server may be away for so long before `KUBECONFIG` is read again.
const AWAY: Duration = Duration::from_secs(60);
/// The shortest life of an agent, in case its store fails again at once.
pub const LIFE: Duration = Duration::from_secs(5);
/// For answers that are under way.
const LAST_WORDS: Duration = Duration::from_millis(300);
/// Bytes that STATE_DIR has to take before the store is opened again: a little free space would be
/// used up in a moment.
const ROOM: usize = 512 * 1024;

/// Completes when a new life would do better, or is asked for.
pub(crate) async fn needed(app: &Arc<App>) {
    // Not here: the caller has a thread of its own, which each look would wake.
    let (mut looks, here) = (JoinSet::new(), Arc::clone(app));
    spawn_in(&mut looks, async move {
        tokio::select! {
            () = store_failed(&here) => {}
            () = known_again(&here) => {}
        }
    });
    tokio::select! {
        _ = looks.join_next() => {}
        () = asked(app) => {}
    }
}

/// `KUBECONFIG` is read once, and kubeadm and k3s renew the certificates in it in place: when the
/// API server does not know the agent any more, or does not answer, newer ones may be there, or
/// another address.
async fn known_again(app: &App) {
    let Some(wired) = &app.kubernetes else { return std::future::pending().await };
    loop {
        tokio::time::sleep(READ).await;
        let away = wired.kube.away_for().is_some_and(|time| time >= AWAY);
        if !away && wired.kube.stranger().is_none() {
            continue;
        }
        let kube = wired.kube.clone();
        if matches!(machine::blocking(move || kube.is_renewed()).await, Ok(true)) {
            tracing::info!("the agent starts anew: KUBECONFIG has been renewed");
            return;
        }
    }
}

async fn asked(app: &App) {
    wanted(&app.life.renewal, app.life.started).await;
}

/// Completes when somebody has said why, and had time to answer who has asked for it.
pub(crate) async fn wanted(renewal: &watch::Sender<Option<String>>, started: Instant) {
    let mut renewal = renewal.subscribe();
    let why = match renewal.wait_for(Option::is_some).await {
        Ok(why) => why.clone().unwrap_or_default(),
        Err(_) => return std::future::pending().await,
    };
    tracing::info!("the agent starts anew: {why}");
    tokio::time::sleep(LIFE.saturating_sub(started.elapsed()).max(LAST_WORDS)).await;
}

async fn store_failed(app: &App) {
    let mut told = false;
    loop {
        aligned_timer::wait(LOOK).await;
        let Some(why) = app.consensus.failed() else { continue };
        if !told {
            told = true;
            app.condition(
                Reason::StoreFailed,
                Some(Condition::new(
                    Health::Degraded,
                    Reason::StoreFailed,
                    why,
                    "pods start from blocks already owned; free space on, or repair, \
                     STATE_DIR: the agent then starts again by itself; do not restart it before",
                )),
            );
        }
        let file = app.config.state_dir.join(".room");
        let room = machine::blocking(move || room(&file)).await;
        if app.life.started.elapsed() >= LIFE && matches!(room, Ok(Ok(()))) {
            tracing::warn!("STATE_DIR takes writes again: the agent starts anew");
            return;
        }
    }
}

fn room(path: &Path) -> io::Result<()> {
    let tried = File::create(path).and_then(|mut file| {
        file.write_all(&vec![0x5a; ROOM])?;
        file.sync_all()
    });
    tried.and(fs::remove_file(path))
}

/// Becomes the same program again: same process, arguments and environment.
/// Returns only if that fails.
pub(crate) fn again() -> io::Error {
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_else(|| "agent".into());
    Command::new("/proc/self/exe").arg0(name).args(arguments).exec()
}
