//! Leases and living interfaces: recovery at start, the sweep, notes of DELs
//! that nobody heard.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use weft_host::collections::CollectTree;
use weft_ipam::ledger::Ledger;
use weft_proto::api::{Condition, Health, Reason};
use weft_proto::attachment::AttachmentKey;
use weft_proto::id::NodeId;
use weft_proto::ledger::{Op, Outcome, Refusal};
use weft_proto::names;

use crate::api::Token;
use crate::daemon::status::run_dir_unwritable;
use crate::daemon::{App, disk_space};
use weft_cluster::leases::journal::Found;
use weft_cluster::leases::{BackendError, Gate, IpamService, LeaseFacts, Registry, now_ms};
use weft_config::Config;
use weft_dataplane::{DataplaneError, WiredPod};
use weft_host::rate_limit::LogSampler;

/// A lease without an interface is given this long: its ADD may be under way.
pub const GRACE: Duration = Duration::from_secs(120);
/// File in RUN_DIR: its modification time says when this node last gave out addresses, or could have.
const ALIVE: &str = "alive";

/// True if nobody knows that this was so less than `rest` ago: the agent was off, or the machine.
///
/// `intact`: the lease store is. A reboot takes it along with the file; the version before has the
/// store alone.
pub(crate) fn was_off(run_dir: &Path, rest: Duration, intact: bool) -> bool {
    let path = run_dir.join(ALIVE);
    let Ok(last) = fs::metadata(&path).and_then(|file| file.modified()) else {
        if !intact {
            // This life makes the store whole, but may end before it hears anybody.
            let old = |file: fs::File| file.set_modified(SystemTime::UNIX_EPOCH);
            let _ = fs::File::create(&path).and_then(old);
        }
        return !intact;
    };
    // The clock may have been set back since.
    last.elapsed().unwrap_or_else(|e| e.duration()) > rest
}

/// Reads what an earlier life left: notes of DELs, and the aliases of living interfaces.
/// They are asked even if the lease store looks whole: one that was cut at the end of a line
/// does, and an address in use could be given away again.
pub(crate) async fn recover(app: &Arc<App>, found: &Found) -> anyhow::Result<()> {
    let noted = read_notes(app, &mut LogSampler::default());
    let ended =
        |key: &AttachmentKey| noted.contains(key) || (found.intact && found.gone.contains(key));
    let mut adopted = 0;
    for pod in app.dataplane.wired().await? {
        if !ended(&pod.alias.key) && app.ipam.lease(&pod.alias.key).is_none() {
            adopt(app, &pod)?;
            adopted += 1;
        }
    }
    if found.intact && adopted > 0 {
        tracing::error!(adopted, "lease store incomplete; leases were rebuilt from the kernel");
    }
    if !found.intact {
        app.ipam.rebuilt()?;
    }
    app.life.recovered.store(true, Ordering::Release);
    Ok(())
}

/// Frees the leases of pods that weft no longer has a veth for, when a node migrates again after an
/// undo. The old network may have deleted these pods and reused their addresses and host ports; the
/// ones that still run are adopted again. A node without blocks has no ADD in progress, so no grace
/// period is needed.
pub(crate) fn release_stale_after_undo(app: &App) -> anyhow::Result<()> {
    if app.consensus.ledger().blocks_of(app.me).next().is_some() {
        return Ok(());
    }
    let attached = weft_dataplane::attached()?;
    for lease in app.ipam.leases().iter().filter(|lease| !lease.host_ifname.is_empty()) {
        if !attached.iter().any(|pod| pod.key == lease.key) {
            app.ipam.release(&lease.key)?;
        }
    }
    Ok(())
}

/// Replaces container IDs with pod names in `HostPortConflict` conditions. The data plane knows only
/// the IDs.
pub(crate) fn name_conflicting_pods(app: &App, conditions: &mut [Condition]) {
    for conflict in conditions.iter_mut().filter(|it| it.reason == Reason::HostPortConflict) {
        for lease in app.ipam.leases() {
            if let Some(pod) = &lease.pod {
                let key = format!(" {}", lease.key);
                conflict.message = conflict.message.replace(&key, &format!(" pod {pod}"));
            }
        }
    }
}

fn adopt(app: &App, pod: &WiredPod) -> Result<(), BackendError> {
    let facts = LeaseFacts {
        pod: pod.alias.pod.clone(),
        uid: pod.alias.uid.clone(),
        host_ifname: pod.host_ifname.clone(),
        port_mappings: Vec::new(),
        network: None,
    };
    match app.ipam.adopt(&pod.alias.key, &pod.alias.addresses, &facts) {
        Ok(()) => tracing::info!(attachment = %pod.alias.key, "lease rebuilt from its interface"),
        // Without it on disk its address could be given away: no start.
        Err(e @ BackendError::Internal(_)) => return Err(e),
        Err(e) => tracing::error!(attachment = %pod.alias.key, "cannot rebuild its lease: {e}"),
    }
    Ok(())
}

/// Looks after leases and directories, for ever.
pub(crate) async fn run(app: Arc<App>, token: Token) {
    tokio::join!(sweep(&app, &token), disk_space::watch(&app));
}

/// Every ten seconds: a sign of life, files that somebody removed or that could not be written,
/// notes, then leases whose interface is gone.
async fn sweep(app: &App, token: &Token) {
    let mut told = LogSampler::default();
    loop {
        tokio::time::sleep(Duration::from_secs(10)).await;
        let trouble = keep_files(&app.config, token, &app.ipam);
        let trouble = trouble.or_else(|| disk_space::run_dir(&app.config.run_dir));
        for reason in [Reason::RunDirRemoved, Reason::RunDirUnwritable] {
            let found = trouble.clone().filter(|found| found.reason == reason);
            app.condition(reason, found);
        }
        if app.ipam.gate() == Gate::Open {
            // Without it the next start is more careful, no more.
            let _ = fs::write(app.config.run_dir.join(ALIVE), "\n");
        }
        app.ipam.retry_writing();
        read_notes(app, &mut told);
        let old = app.ipam.unattended(GRACE);
        if !old.is_empty()
            && let Ok(wired) =
                wired(app).await.inspect_err(|e| tracing::warn!("no sweep of leases: {e}"))
        {
            for key in old.iter().filter(|key| !wired.contains(key)) {
                // Asked for since the kernel was: then it stays.
                match app.ipam.release_unattended(key, GRACE) {
                    Ok(true) => {
                        tracing::info!(attachment = %key, "its interface is gone: lease freed");
                    }
                    Ok(false) => {}
                    Err(e) => log_failure(&mut told, &e),
                }
            }
        }
        app.foreign_leases().await;
    }
}

/// In a container a directory that the host has removed stays mounted, and takes no file.
pub(crate) fn is_removed(dir: &Path) -> bool {
    fs::metadata(dir).is_ok_and(|dir| dir.nlink() == 0)
}

/// Puts back what the plugin, and the next life, need of RUN_DIR; why they do not have it.
fn keep_files(config: &Config, token: &Token, ipam: &IpamService) -> Option<Condition> {
    let run_dir = &config.run_dir;
    // The agent does not end for it: the leases' host ports are in its memory only.
    if is_removed(run_dir) {
        return Some(run_dir_removed(config));
    }
    let kept = token
        .keep(run_dir)
        .map_err(|e| format!("the token cannot be put back into {}: {e}", run_dir.display()))
        .and_then(|()| ipam.keep_store().map_err(|e| e.to_string()));
    kept.err().map(|why| run_dir_unwritable(&why))
}

fn run_dir_removed(config: &Config) -> Condition {
    Condition::new(
        Health::Broken,
        Reason::RunDirRemoved,
        format!(
            "the host's directory behind {} (RUN_DIR) was removed: the plugin finds no agent there, so \
             no pod can start",
            config.run_dir.display()
        ),
        format!(
            "delete the agent's pod, and the next one has a new directory: `kubectl -n {} delete pod \
             -l name=weft --field-selector spec.nodeName={}`; then restart pods with host ports",
            config.kubernetes.namespace, config.node_name
        ),
    )
}

/// Attachments that have an interface.
pub(crate) async fn wired(app: &App) -> Result<BTreeSet<AttachmentKey>, DataplaneError> {
    let pods = app.dataplane.wired().await?;
    Ok(pods.into_iter().map(|pod| pod.alias.key).collect_tree())
}

/// Whose DEL a note tells of. What is none goes; what cannot be read, for want of memory or file
/// descriptors, stays for the next look.
fn noted(path: &Path) -> Option<AttachmentKey> {
    let text = fs::read(path).ok()?;
    let key = serde_json::from_slice(&text).ok();
    if key.is_none() {
        tracing::warn!("{} is not a note of a DEL; removed", path.display());
        let _ = fs::remove_file(path);
    }
    key
}

/// What cannot be written now is tried again every ten seconds, and each lease has an error.
fn log_failure(told: &mut LogSampler, error: &BackendError) {
    if let Some(times) = told.add(1, Instant::now()) {
        tracing::error!(times, "{error}");
    }
}

/// Frees what the notes name; returns the keys.
fn read_notes(app: &App, told: &mut LogSampler) -> BTreeSet<AttachmentKey> {
    let mut keys = BTreeSet::new();
    let Ok(entries) = fs::read_dir(app.config.run_dir.join(names::RELEASED_DIR)) else {
        return keys;
    };
    for path in entries.flatten().map(|e| e.path()) {
        // A name ending otherwise is a note still being written.
        if path.extension().is_none_or(|e| e != "json") {
            continue;
        }
        let Some(key) = noted(&path) else { continue };
        // An ADD takes the note away before it asks: with the attachment held
        // and the note still there, none has been answered since the DEL.
        let Ok(_busy) = IpamService::begin(&app.ipam, &key) else { continue };
        if !path.exists() {
            continue;
        }
        match app.ipam.release(&key) {
            Ok(_) => {
                tracing::info!(attachment = %key, "freed: its DEL came while the agent was away");
                let _ = fs::remove_file(&path);
                keys.insert(key);
            }
            Err(e) => log_failure(told, &e),
        }
    }
    keys
}

/// What can become of a lease outside own blocks.
#[derive(Debug, PartialEq, Eq)]
enum Fate {
    Ours,
    Claimable,
    Lost(String),
}

/// By the ledger alone, so that a lost address costs no command every ten seconds. What has rested
/// long enough by `now_ms` is still listed until the next command, which may be that of a node that
/// gets it.
fn fate(ledger: &Ledger, me: NodeId, address: IpAddr, now_ms: u64) -> Fate {
    if let Some(block) = ledger.owner_of(address) {
        if block.owner == me {
            return Fate::Ours;
        }
        return Fate::Lost(format!("node {} has it", ledger.name_of(block.owner)));
    }
    if !ledger.ranges().iter().any(|range| range.contains(&address)) {
        return Fate::Lost("outside the cluster's ranges".to_owned());
    }
    match ledger.quarantine().find(|rest| rest.prefix.contains(&address)) {
        Some(rest) if rest.former != me && rest.until_ms > now_ms => {
            Fate::Lost("it rests after the removal of another node".to_owned())
        }
        _ => Fate::Claimable,
    }
}

impl App {
    /// Leases outside own blocks: gets their addresses back where the ledger
    /// still can, else says which pods must restart.
    async fn foreign_leases(&self) {
        let Some(lost) = reclaim(self.me, &self.ipam, self.registry.as_ref()).await else { return };
        let condition = (!lost.is_empty()).then(|| {
            Condition::new(
                Health::Degraded,
                Reason::ForeignLease,
                format!("pods here use addresses this node no longer owns: {}", lost.join(", ")),
                "restart these pods; they get new addresses",
            )
        });
        self.condition(Reason::ForeignLease, condition);
    }
}

/// Claims addresses of leases outside own blocks (after an eviction, or with
/// the state lost). What cannot be had back, and why; `None` if that cannot be
/// said now.
pub async fn reclaim(
    me: NodeId,
    ipam: &IpamService,
    registry: &dyn Registry,
) -> Option<Vec<String>> {
    let ledger = registry.ledger();
    if ledger.member(me).is_none() || ipam.is_leaving() || ipam.gate() != Gate::Open {
        return None;
    }
    let mut lost = Vec::new();
    let mut now_ms = now_ms();
    for (key, address) in ipam.stats().foreign {
        match fate(&ledger, me, address, now_ms) {
            // The lease table is about to hear of it.
            Fate::Ours => continue,
            Fate::Lost(why) => {
                lost.push(format!("{key} ({address}: {why})"));
                continue;
            }
            Fate::Claimable => {}
        }
        let op = Op::Claim { node: me, address };
        let request = registry.next_request();
        match registry.propose(request, op, Duration::from_secs(3)).await {
            Ok((_, Outcome::Granted(_))) => {
                ipam.follow(&registry.ledger());
                tracing::info!(%address, attachment = %key, "address of a living pod claimed back");
            }
            Ok((_, Outcome::Refused(why))) => {
                if matches!(why, Refusal::Quarantined { .. }) {
                    // The leader's clock is behind: nothing else that rests is asked for now.
                    now_ms = 0;
                }
                lost.push(format!("{key} ({address}: {why})"));
            }
            Ok(_) => {}
            // No quorum: asking for the next one would only take as long again.
            Err(_) => return None,
        }
    }
    Some(lost)
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use super::*;
    use weft_cluster::leases::journal::Journal;
    use weft_config::{Flags, MapEnv};
    use weft_proto::id::{ClusterId, RequestId};
    use weft_proto::ledger::Command;
    use weft_testkit::TempDir;

    #[test]
    fn files_are_put_back_or_it_is_told_why_not() {
        let temp = TempDir::new();
        let dir = temp.join("run");
        let mut config = Config::parse(&MapEnv::new([]), &Flags::new()).unwrap();
        config.run_dir.clone_from(&dir);
        let token = Token::load_or_create(&dir).unwrap();
        let (journal, found) = Journal::open(&dir.join(names::LEASES_FILE)).unwrap();
        let ipam = IpamService::new(NodeId([1; 16]), Duration::ZERO, journal, &found);
        let told = |config: &Config| keep_files(config, &token, &ipam).map(|found| found.reason);
        fs::remove_dir_all(&dir).unwrap();
        assert_eq!(told(&config), None);
        assert!([names::TOKEN_FILE, names::LEASES_FILE].iter().all(|name| dir.join(name).exists()));
        let open = fs::File::open(&dir).unwrap();
        fs::remove_dir_all(&dir).unwrap();
        fs::write(&dir, "").unwrap();
        assert_eq!(told(&config), Some(Reason::RunDirUnwritable));
        fs::remove_file(&dir).unwrap();
        // A way to a directory that is no more, as a mount is one.
        config.run_dir = format!("/proc/self/fd/{}", open.as_raw_fd()).into();
        assert_eq!(told(&config), Some(Reason::RunDirRemoved));
    }

    #[test]
    fn who_was_off_for_longer_than_blocks_rest_knows_it() {
        let dir = TempDir::new();
        let rest = Duration::from_secs(600);
        let was_off = |intact| was_off(&dir, rest, intact);
        assert!(!was_off(true), "the version before writes no such file");
        assert!(was_off(false), "a reboot takes both");
        assert!(was_off(true), "the life after that has heard nobody");
        fs::write(dir.join(ALIVE), "\n").unwrap();
        assert!(!was_off(true) && !was_off(false));
        let file = fs::File::options().write(true).open(dir.join(ALIVE)).unwrap();
        for (seconds, off) in [(590, false), (610, true)] {
            file.set_modified(SystemTime::now() - Duration::from_secs(seconds)).unwrap();
            assert_eq!(was_off(true), off, "{seconds} s ago");
        }
        file.set_modified(SystemTime::now() + Duration::from_secs(3600)).unwrap();
        assert!(was_off(true), "nobody knows when that was");
    }

    #[test]
    fn only_what_is_no_note_is_removed() {
        let dir = TempDir::new();
        let path = dir.join("note.json");
        let key = AttachmentKey { container_id: "a".into(), ifname: "eth0".into() };
        fs::write(&path, serde_json::to_vec(&key).unwrap()).unwrap();
        assert_eq!(noted(&path), Some(key));
        assert!(path.exists(), "its DEL is yet to be heard");
        fs::write(&path, "{").unwrap();
        assert_eq!(noted(&path), None);
        assert!(!path.exists());
        // Nobody can read a link to itself.
        std::os::unix::fs::symlink(&path, &path).unwrap();
        assert_eq!(noted(&path), None);
        assert!(path.is_symlink());
    }

    #[test]
    fn what_can_become_of_a_foreign_lease() {
        let node = |n: u8| NodeId([n; 16]);
        let mut ledger = Ledger::new();
        let mut run = |op| {
            let seq = ledger.head().index + 1;
            let request = RequestId { node: node(9), session: 1, seq };
            ledger.apply(seq, Some(&Command { request, at_ms: 1, op })).unwrap();
            ledger.clone()
        };
        let ranges = vec!["10.32.0.0/24".parse().unwrap()];
        let cluster = ClusterId([7; 16]);
        run(Op::Found { cluster, ranges: ranges.clone(), quarantine_ms: 60_000 });
        for n in 1..=3 {
            let (name, ranges) = (format!("n{n}"), ranges.clone());
            run(Op::Join { node: node(n), name, ranges, replace: false });
        }
        let [a, b] = ["10.32.0.10", "10.32.0.200"].map(|ip| ip.parse::<IpAddr>().unwrap());
        run(Op::Claim { node: node(1), address: a });
        let now = run(Op::Claim { node: node(2), address: b });
        let early = |ledger: &Ledger, n, address| fate(ledger, node(n), address, 1);
        assert_eq!(early(&now, 1, a), Fate::Ours);
        assert_eq!(early(&now, 1, b), Fate::Lost("node n2 has it".into()));
        assert_eq!(early(&now, 1, "10.32.0.100".parse().unwrap()), Fate::Claimable);
        assert!(matches!(early(&now, 1, "10.9.0.1".parse().unwrap()), Fate::Lost(_)));
        let now = run(Op::Evict { node: node(2) });
        assert!(matches!(early(&now, 1, b), Fate::Lost(_)), "it rests for another");
        assert_eq!(early(&now, 2, b), Fate::Claimable, "its own it may have back");
        assert!(matches!(fate(&now, node(1), b, 60_000), Fate::Lost(_)));
        assert_eq!(fate(&now, node(1), b, 60_001), Fate::Claimable, "before anybody gets it");
    }
}
