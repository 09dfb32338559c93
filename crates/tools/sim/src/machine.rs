//! The parts of a node that outlive its agent: the disk and the clock.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use rand::RngExt;

use super::disk::Disk;
use super::host::{install_simulation, rng};

/// Directory under which the simulated disks are mounted.
pub(crate) const MOUNT_POINT: &str = "/weft-sim";

thread_local! {
    static DISKS: RefCell<BTreeMap<usize, Arc<Disk>>> = const { RefCell::new(BTreeMap::new()) };
}

/// Returns the disk of a machine in this thread's simulation.
pub(crate) fn disk_of(number: usize) -> Option<Arc<Disk>> {
    DISKS.with_borrow(|disks| disks.get(&number).cloned())
}

/// Removes all disks of this thread's simulation.
pub(crate) fn unmount() {
    DISKS.take();
}

/// A simulated machine.
pub(crate) struct Machine {
    pub(crate) number: usize,
    pub(crate) disk: Arc<Disk>,
    clock_error_ms: AtomicI64,
    /// The power fails as soon as the machine grants its next vote.
    fail_on_vote: AtomicBool,
    /// The power fails shortly after the next proposal to transfer part of a block.
    fail_on_donation: AtomicBool,
    /// That proposal was made, and the power loss is pending.
    power_loss_pending: Arc<AtomicBool>,
}

impl Machine {
    pub(crate) fn new(number: usize) -> Arc<Self> {
        install_simulation();
        let disk = Arc::new(Disk::default());
        DISKS.with_borrow_mut(|disks| disks.insert(number, Arc::clone(&disk)));
        Arc::new(Self {
            number,
            disk,
            clock_error_ms: AtomicI64::new(0),
            fail_on_vote: AtomicBool::new(false),
            fail_on_donation: AtomicBool::new(false),
            power_loss_pending: Arc::default(),
        })
    }

    /// Returns the agent's `STATE_DIR`.
    pub(crate) fn state_dir(&self) -> PathBuf {
        PathBuf::from(format!("{MOUNT_POINT}/{}/state", self.number))
    }

    /// Returns the agent's `RUN_DIR`.
    pub(crate) fn run_dir(&self) -> PathBuf {
        PathBuf::from(format!("{MOUNT_POINT}/{}/run", self.number))
    }

    /// Sets whether the power fails as soon as this machine grants its next vote.
    pub(crate) fn set_fail_on_vote(&self, on: bool) {
        self.fail_on_vote.store(on, Ordering::Relaxed);
    }

    /// Called after the machine has granted a vote.
    pub(crate) fn on_vote(&self) {
        if self.fail_on_vote.swap(false, Ordering::Relaxed) {
            self.disk.fail_power_after(0);
        }
    }

    /// Sets whether the power fails shortly after this machine next proposes to transfer addresses
    /// to another node.
    pub(crate) fn set_fail_on_donation(&self, on: bool) {
        self.fail_on_donation.store(on, Ordering::Relaxed);
        self.power_loss_pending.store(false, Ordering::Relaxed);
    }

    /// Called when the machine proposes to transfer addresses to another node. A requested power
    /// loss follows within 20 ms, the time of a few packets.
    pub(crate) fn on_donation(&self) {
        if self.fail_on_donation.swap(false, Ordering::Relaxed) {
            let (disk, pending) = (Arc::clone(&self.disk), Arc::clone(&self.power_loss_pending));
            pending.store(true, Ordering::Relaxed);
            let delay = Duration::from_micros(rng().random_range(0..20_000));
            tokio::spawn(async move {
                tokio::time::sleep(delay).await;
                if pending.swap(false, Ordering::Relaxed) {
                    disk.fail_power_after(0);
                }
            });
        }
    }

    /// Returns the offset of the wall clock from the true time.
    pub(crate) fn clock_error_ms(&self) -> i64 {
        self.clock_error_ms.load(Ordering::Relaxed)
    }

    /// Sets the wall clock forward or back.
    pub(crate) fn jump_clock(&self, by_ms: i64) {
        self.clock_error_ms.fetch_add(by_ms, Ordering::Relaxed);
    }
}
