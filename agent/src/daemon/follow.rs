//! Follows the ledger, the mesh and the leases, and tells the data plane what follows from them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use tokio::sync::watch;
use weft_host::machine;
use weft_ipam::ledger::Ledger;
use weft_proto::api::Reason;

use super::start::ignored;
use super::{App, intent};
use crate::daemon::disk_space::state_dir_unwritable;
use crate::nodes::peers::{PeerBook, departed};
use weft_cluster::leases::next_change;
use weft_host::{lock, rate_limit};
use weft_mesh::net::{MeshView, PeerNet};

/// Pause between two looks at the members: in a large cluster some record changes all the time,
/// and few of these changes matter here.
pub const GATHER: Duration = Duration::from_millis(250);
/// A book of members is written at most this often.
pub const WRITE: Duration = Duration::from_secs(5);
/// After a start everything is handed over anew this often, until [`super::SETTLE_AT_MOST`]:
/// settling ends by time, and no event tells of it.
pub const SETTLING: Duration = Duration::from_secs(20);

/// Pause after writing a book that has something of each of so many members.
pub(crate) fn write_pause(members: usize) -> Duration {
    // Addresses of both families, and what JSON needs around them.
    const EACH: usize = 200;
    rate_limit::write_pause(members.saturating_mul(EACH)).max(WRITE)
}

/// Follows the ledger, the members and the leases, for ever: whatever changes there may change the
/// lease table, the book of peers, and what the data plane shall do.
pub(crate) async fn run(app: Arc<App>) {
    let mut ledgers = app.consensus.subscribe();
    let mut views = app.mesh.watch();
    let mut leases = app.ipam.watch();
    let mut follower = Follower::new(&app);
    let (mut look_at, mut write_at) = (Instant::now(), Instant::now());
    let mut settle_at = Some(Instant::now() + SETTLING);
    loop {
        let ledger = ledgers.borrow_and_update().clone();
        leases.borrow_and_update();
        if settle_at.is_some_and(|at| Instant::now() >= at) {
            let settling = app.life.started.elapsed() < super::SETTLE_AT_MOST;
            settle_at = settling.then(|| Instant::now() + SETTLING);
            follower.stale = true;
        }
        if ledger.cluster().is_some() {
            if follower.take_ledger(&ledger) {
                look_at = Instant::now();
            }
            if Instant::now() >= look_at {
                look_at = Instant::now() + GATHER;
                welcome_back(&app);
                let view = views.borrow_and_update().clone();
                follower.take_view(&ledger, &view);
            }
            follower.publish(&ledger);
            // The disk comes last: an ADD counts on the rules being published
            // as soon as there are addresses to lease.
            if follower.unwritten && Instant::now() >= write_at {
                write_at = Instant::now() + write_pause(ledger.members().count());
                follower.unwritten = !store(&app, &follower.book).await;
            }
        }
        tokio::select! {
            changed = ledgers.changed() => if changed.is_err() { return },
            changed = next_view(&mut views, look_at) => if !changed { return },
            changed = next_change(&mut leases) => if changed.is_err() { return },
            () = until(settle_at), if settle_at.is_some() => {}
            () = tokio::time::sleep_until(write_at.into()), if follower.unwritten => {}
        }
    }
}

/// What [`run`] knows from one change to the next.
struct Follower<'a> {
    app: &'a App,
    book: PeerBook,
    /// The ledger that was last taken over.
    ledger: Option<Arc<Ledger>>,
    /// The cluster's ranges, as the mesh was told them.
    ranges: Vec<IpNet>,
    /// The data plane does not have the latest ledger or addresses of peers.
    stale: bool,
    /// The book has changed since it was written.
    unwritten: bool,
}

impl<'a> Follower<'a> {
    fn new(app: &'a App) -> Self {
        Self {
            app,
            book: PeerBook::open(&app.config.state_dir),
            ledger: None,
            ranges: Vec::new(),
            stale: true,
            unwritten: false,
        }
    }

    /// Tells lease table and mesh of a new ledger; false if this one is known.
    fn take_ledger(&mut self, ledger: &Arc<Ledger>) -> bool {
        if self.ledger.as_ref().is_some_and(|known| Arc::ptr_eq(known, ledger)) {
            return false;
        }
        let app = self.app;
        app.ipam.follow(ledger);
        // After `grow` newcomers are judged by the cluster's ranges, not by what
        // this node was configured with.
        if self.ranges != ledger.ranges() {
            self.ranges = ledger.ranges().to_vec();
            app.mesh.set_ranges(self.ranges.clone(), ledger.former_ranges().to_vec());
            // A node that is no member yet is refused for its ranges, and says so anyway.
            let member = ledger.member(app.me);
            let ignored = member.and_then(|_| ignored(&app.config.ranges, ledger));
            app.condition(Reason::RangeIgnored, ignored);
        }
        app.mesh.set_members(ledger.members().map(|(node, _)| node).collect());
        app.mesh.set_quarantine(Duration::from_millis(ledger.quarantine_ms()));
        self.ledger = Some(Arc::clone(ledger));
        self.stale = true;
        true
    }

    /// Learns where peers are, and lets the mesh forget those that are no members any more.
    fn take_view(&mut self, ledger: &Ledger, view: &MeshView) {
        let gone = departed(view, ledger);
        if !gone.is_empty() {
            let some = &gone[..gone.len().min(16)];
            tracing::info!(count = gone.len(), ?some, "not in the ledger: forgotten");
            self.app.mesh.expire(&gone);
        }
        let news = self.book.learn(view, self.app.me);
        self.book.keep(|node| ledger.member(node).is_some());
        self.unwritten |= news;
        self.stale |= news;
    }

    /// Hands over to the data plane what it does not have: everything, or the changed leases.
    fn publish(&mut self, ledger: &Arc<Ledger>) {
        let app = self.app;
        if !std::mem::take(&mut self.stale) {
            app.publish_leases();
            return;
        }
        let (mut peers, unknown) = intent::peers(ledger, &self.book, app.me, &app.overlay.underlay);
        {
            let mut routes = lock(&app.overlay.routes);
            routes.ledger = Some(Arc::clone(ledger));
            routes.detours.apply(&mut peers);
            routes.peers = Arc::new(peers);
            routes.unknown.note(unknown, Instant::now());
        }
        app.publish();
    }
}

/// Lets the mesh hear nodes again that were removed or forgotten here, and have joined since.
///
/// The mesh marks a node as removed only after the ledger was seen without it. So a ledger that is
/// read after the mark, and has the node, has it because it came back.
fn welcome_back(app: &App) {
    // Only members: of nodes that went there are ever more.
    let removed = app.mesh.removed(app.consensus.ledger().members().map(|(node, _)| node));
    let ledger = app.consensus.ledger();
    for node in removed {
        if let Some(member) = ledger.member(node) {
            tracing::info!(%node, name = %member.name, "removed node has joined again");
            app.mesh.unremove(node);
        }
    }
}

/// The view has changed and may be looked at; false at the end.
async fn next_view<T>(views: &mut watch::Receiver<T>, not_before: Instant) -> bool {
    tokio::time::sleep_until(not_before.into()).await;
    views.changed().await.is_ok()
}

/// Waits for that time, if there is one.
async fn until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at.into()).await,
        None => std::future::pending().await,
    }
}

/// Writes the book of peers; its disk may be slow.
async fn store(app: &App, book: &PeerBook) -> bool {
    let book = book.clone();
    let stored = match machine::blocking(move || book.store()).await {
        Ok(stored) => stored.map_err(|e| e.to_string()),
        Err(e) => Err(e.to_string()),
    };
    // By the file, for another look at the whole directory may find nothing wrong.
    let dir = app.config.state_dir.display();
    let trouble = stored.as_ref().err().map(|e| {
        let remedy = format!("free space there, or make it writable; see `df -h {dir}`");
        state_dir_unwritable(&format!("{dir}: {e}"), &remedy)
    });
    app.condition_of(crate::nodes::peers::FILE, Reason::StateDirUnwritable, trouble);
    stored.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn books_of_members_wear_out_no_disk() {
        // Addresses of both families, and what JSON needs around them.
        const EACH: f64 = 200.0;
        for members in [1_u32, 100, 1000, 10_000] {
            let rate = f64::from(members) * EACH / write_pause(members as usize).as_secs_f64();
            assert!(rate <= 10_000.0, "{rate} bytes a second with {members} members");
        }
    }
}
