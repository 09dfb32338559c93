//! Watches the ledger, the mesh and the leases, and publishes the resulting intent to the data
//! plane.

use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use tokio::sync::watch;
use weft_host::machine;
use weft_ipam::ledger::Ledger;
use weft_proto::api::Reason;

use super::start::range_ignored_condition;
use super::{App, intent};
use crate::daemon::disk_space::state_dir_unwritable;
use crate::nodes::peers::{PeerCache, departed};
use weft_cluster::leases::next_change;
use weft_host::{lock, rate_limit};
use weft_mesh::net::{MeshView, PeerNet};

/// Minimum interval between two reads of the mesh view. In a large cluster some member record
/// changes all the time, and few of these changes matter here.
pub const VIEW_BATCH_INTERVAL: Duration = Duration::from_millis(250);
/// Minimum interval between two writes of a file that has an entry for each member.
pub const MIN_SAVE_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which the data plane's full desired state is republished after a start, until
/// [`super::MAX_SETTLING_PERIOD`] has passed. That period, in which no kernel object is removed,
/// ends on a timeout, and no event signals that.
pub const SETTLING_PUBLISH_INTERVAL: Duration = Duration::from_secs(20);

/// Returns the cooldown after writing a file that has one entry for each of `members` members.
pub(crate) fn save_cooldown(members: usize) -> Duration {
    // An address of each family, plus the JSON overhead.
    const BYTES_PER_MEMBER: usize = 200;
    rate_limit::write_cooldown(members.saturating_mul(BYTES_PER_MEMBER)).max(MIN_SAVE_INTERVAL)
}

/// Watches the ledger, the members and the leases forever. A change in any of them may affect the
/// lease table, the peer cache and the data plane's intent.
pub(crate) async fn run(app: Arc<App>) {
    let mut ledgers = app.consensus.subscribe();
    let mut views = app.mesh.watch();
    let mut leases = app.ipam.watch();
    let mut follower = Follower::new(&app);
    let (mut read_view_at, mut write_at) = (Instant::now(), Instant::now());
    let mut settle_at = Some(Instant::now() + SETTLING_PUBLISH_INTERVAL);
    loop {
        let ledger = ledgers.borrow_and_update().clone();
        leases.borrow_and_update();
        if settle_at.is_some_and(|at| Instant::now() >= at) {
            let settling = app.lifecycle.started.elapsed() < super::MAX_SETTLING_PERIOD;
            settle_at = settling.then(|| Instant::now() + SETTLING_PUBLISH_INTERVAL);
            follower.stale = true;
        }
        if ledger.cluster().is_some() {
            if follower.apply_ledger(&ledger) {
                read_view_at = Instant::now();
            }
            if Instant::now() >= read_view_at {
                read_view_at = Instant::now() + VIEW_BATCH_INTERVAL;
                readmit_rejoined_nodes(&app);
                let view = views.borrow_and_update().clone();
                follower.apply_view(&ledger, &view);
            }
            follower.publish(&ledger);
            // Write to disk last, because a CNI ADD relies on the rules being published as soon as
            // addresses can be leased.
            if follower.unsaved && Instant::now() >= write_at {
                write_at = Instant::now() + save_cooldown(ledger.members().count());
                follower.unsaved = !save_peer_cache(&app, &follower.peer_cache).await;
            }
        }
        tokio::select! {
            changed = ledgers.changed() => if changed.is_err() { return },
            changed = next_view(&mut views, read_view_at) => if !changed { return },
            changed = next_change(&mut leases) => if changed.is_err() { return },
            () = sleep_until_some(settle_at), if settle_at.is_some() => {}
            () = tokio::time::sleep_until(write_at.into()), if follower.unsaved => {}
        }
    }
}

/// The state that [`run`] keeps between changes of the ledger, the members and the leases.
struct Follower<'a> {
    app: &'a App,
    peer_cache: PeerCache,
    /// The ledger that was last applied.
    ledger: Option<Arc<Ledger>>,
    /// The cluster's ranges, as last passed to the mesh.
    ranges: Vec<IpNet>,
    /// Whether the data plane lacks the latest ledger or peer addresses.
    stale: bool,
    /// Whether the peer cache has changed since it was last saved.
    unsaved: bool,
}

impl<'a> Follower<'a> {
    fn new(app: &'a App) -> Self {
        Self {
            app,
            peer_cache: PeerCache::open(&app.config.state_dir),
            ledger: None,
            ranges: Vec::new(),
            stale: true,
            unsaved: false,
        }
    }

    /// Passes a new ledger to the lease table and the mesh. Returns false if this ledger was
    /// already applied.
    fn apply_ledger(&mut self, ledger: &Arc<Ledger>) -> bool {
        if self.ledger.as_ref().is_some_and(|known| Arc::ptr_eq(known, ledger)) {
            return false;
        }
        let app = self.app;
        app.ipam.sync_with_ledger(ledger);
        // After `agent grow`, joining nodes must be checked against the cluster's ranges, not
        // against this node's configuration.
        if self.ranges != ledger.ranges() {
            self.ranges = ledger.ranges().to_vec();
            app.mesh.set_ranges(self.ranges.clone(), ledger.former_ranges().to_vec());
            // A node that is not a member yet gets rejected if its ranges differ, and already
            // reports that.
            let member = ledger.member(app.me);
            let ignored = member.and_then(|_| range_ignored_condition(&app.config.ranges, ledger));
            app.set_condition(Reason::RangeIgnored, ignored);
        }
        app.mesh.set_members(ledger.members().map(|(node, _)| node).collect());
        app.mesh.set_quarantine(Duration::from_millis(ledger.quarantine_ms()));
        self.ledger = Some(Arc::clone(ledger));
        self.stale = true;
        true
    }

    /// Records the addresses of peers, and makes the mesh forget nodes that are no longer members.
    fn apply_view(&mut self, ledger: &Ledger, view: &MeshView) {
        let gone = departed(view, ledger);
        if !gone.is_empty() {
            let some = &gone[..gone.len().min(16)];
            tracing::info!(
                count = gone.len(),
                ?some,
                "forgetting nodes that are not in the ledger"
            );
            self.app.mesh.expire(&gone);
        }
        let changed = self.peer_cache.update(view, self.app.me);
        self.peer_cache.retain_members(|node| ledger.member(node).is_some());
        self.unsaved |= changed;
        self.stale |= changed;
    }

    /// Publishes what the data plane lacks: the full desired state (the intent) if it is stale,
    /// otherwise only the changed leases.
    fn publish(&mut self, ledger: &Arc<Ledger>) {
        let app = self.app;
        if !std::mem::take(&mut self.stale) {
            app.publish_leases();
            return;
        }
        let (mut peers, unknown) =
            intent::peers(ledger, &self.peer_cache, app.me, &app.overlay.underlay);
        {
            let mut routes = lock(&app.overlay.routes);
            routes.ledger = Some(Arc::clone(ledger));
            routes.detours.apply(&mut peers);
            routes.peers = Arc::new(peers);
            routes.unknown.update(unknown, Instant::now());
        }
        app.publish_intent();
    }
}

/// Makes the mesh accept nodes again that it had removed or forgotten, but that have since
/// rejoined.
///
/// The mesh marks a node as removed only after seeing a ledger without it. So if a ledger that is
/// read after the mark contains the node, the node has rejoined.
fn readmit_rejoined_nodes(app: &App) {
    // Check only current members, because the set of removed nodes keeps growing.
    let removed = app.mesh.removed(app.consensus.ledger().members().map(|(node, _)| node));
    let ledger = app.consensus.ledger();
    for node in removed {
        if let Some(member) = ledger.member(node) {
            tracing::info!(%node, name = %member.name, "removed node has joined again");
            app.mesh.readmit(node);
        }
    }
}

/// Waits until `not_before` has passed and the view has changed. Returns false if the channel is
/// closed.
async fn next_view<T>(views: &mut watch::Receiver<T>, not_before: Instant) -> bool {
    tokio::time::sleep_until(not_before.into()).await;
    views.changed().await.is_ok()
}

/// Sleeps until `at`, or forever if it is `None`.
async fn sleep_until_some(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at.into()).await,
        None => std::future::pending().await,
    }
}

/// Saves the peer cache on a blocking thread, because the disk may be slow. Returns true on
/// success.
async fn save_peer_cache(app: &App, cache: &PeerCache) -> bool {
    let cache = cache.clone();
    let stored = match machine::blocking(move || cache.store()).await {
        Ok(stored) => stored.map_err(|e| e.to_string()),
        Err(e) => Err(e.to_string()),
    };
    // Key the condition by the file name, because the periodic check of the whole directory may
    // find nothing wrong and would clear it.
    let dir = app.config.state_dir.display();
    let condition = stored.as_ref().err().map(|e| {
        let remedy = format!("free space there, or make it writable; see `df -h {dir}`");
        state_dir_unwritable(&format!("{dir}: {e}"), &remedy)
    });
    app.set_condition_for(crate::nodes::peers::PEERS_FILE, Reason::StateDirUnwritable, condition);
    stored.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_files_are_written_at_a_bounded_rate() {
        // An address of each family, plus the JSON overhead.
        const BYTES_PER_MEMBER: f64 = 200.0;
        for members in [1_u32, 100, 1000, 10_000] {
            let rate = f64::from(members) * BYTES_PER_MEMBER
                / save_cooldown(members as usize).as_secs_f64();
            assert!(rate <= 10_000.0, "{rate} bytes a second with {members} members");
        }
    }
}
