//! Full reconciliation: reads the complete kernel state and brings it to the desired state.

use std::collections::BTreeSet;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::time::Instant;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::super::facts::{ra_dependent_devices, underlay};
use super::super::model::Op;
use super::super::observe;
use super::{Driver, Sockets, nftables_error};
use crate::checks::Check;
use crate::error::{DataplaneError, netlink_error};
use crate::firewall::transaction;
use crate::repair_conflicts::{Repair, as_repair};
use crate::rp_filter_check;
use crate::sysctl_paths::{accept_ra_path, ipv6_forwarding_path, rp_filter_path};
use weft_netlink::sysctl;

/// Number of consecutive full reconciles that new input from the agent (an intent or a command) may
/// abort. After that, the input has to wait instead.
const MAX_CONSECUTIVE_ABORTS: u32 = 3;

impl Driver {
    /// Reads the kernel state, computes the desired state and applies the difference. Returns false
    /// if an incoming intent or command aborted the reconcile.
    pub(crate) fn reconcile_full(&mut self) -> Result<bool, DataplaneError> {
        let must_finish = self.schedule.abort_streak >= MAX_CONSECUTIVE_ABORTS;
        let known_links = self.cache.observed.links.values().filter(|link| !link.is_unfinished());
        let known_links = BTreeSet::from_iter(known_links.map(|link| link.index));
        if !self.observe(must_finish)? {
            self.schedule.abort_streak += 1;
            return Ok(false);
        }
        self.schedule.abort_streak = 0;
        let churn =
            std::mem::replace(&mut self.schedule.reconciled_generation, self.target.generation)
                != self.target.generation;
        let were_rules_intact = self.cache.rules.table == self.target.ruleset.table;
        let plan = self.plan_all();
        // The desired rules change with the host, for example when the uplink loses its address.
        let is_rule_update =
            were_rules_intact && self.cache.rules.table != self.target.ruleset.table;
        let repaired = self.apply_rules();
        let done = self.execute(&plan);
        self.cache.peers_in_sync = self.is_fully_applied(&plan);
        if plan.ops.is_empty() && repaired.is_ok() {
            // Previously rejected changes have been applied or are no longer desired.
            self.diagnostics.errors.clear();
            self.diagnostics.conditions.remove(&Check::Apply);
            if self.diagnostics.failure_log.resolve_all() {
                tracing::info!("the kernel no longer rejects any changes");
            }
        }
        self.sync_fallback_routes();
        self.reconcile_adopted_pods();
        self.fast_path.devices_changed(&self.cache.observed);
        self.schedule_reap();
        if !is_rule_update && let Ok(Some(what)) = &repaired {
            self.record_repair(1, what);
            self.diagnostics.conflicts.record(Instant::now(), [Repair::new((*what).to_owned())]);
        }
        // The plugin may still be wiring a new veth. Finishing that work first does not count as a repair.
        let is_for_new_veth = |op: &Op| {
            let link = op.host_veth().and_then(|name| self.cache.observed.links.get(name));
            link.is_some_and(|link| !known_links.contains(&link.index))
        };
        let repair_ops: Vec<&Op> =
            done.iter().filter(|op| !op.is_veth_sysctl() && !is_for_new_veth(op)).collect();
        if let Some(last) = repair_ops.last() {
            self.record_repair(repair_ops.len(), &last.to_string());
            let links = &self.cache.observed.links;
            let repairs = repair_ops.iter().filter_map(|op| as_repair(op, links, churn));
            self.diagnostics.conflicts.record(Instant::now(), repairs);
        }
        let no_changes = plan.ops.iter().all(Op::is_veth_sysctl) && matches!(repaired, Ok(None));
        self.schedule.repair_streak = if no_changes { 0 } else { self.schedule.repair_streak + 1 };
        self.reconcile_host();
        let conflict = self.diagnostics.conflicts.condition(Instant::now());
        self.diagnostics.conditions.insert(Check::RepairConflict, conflict.into_iter().collect());
        let flush = self.diagnostics.last_flush.condition(Instant::now());
        self.diagnostics.conditions.insert(Check::RulesetFlush, flush.into_iter().collect());
        self.cache.has_reconciled_ranges |=
            repaired.is_ok() && !self.target.desired.ranges.is_empty();
        self.publish_report();
        repaired.map(|_| true)
    }

    /// Returns true if a sysctl differs from its last read or written value. k3s sets some sysctls
    /// on every start, and `sysctl --system` sets all that the host's configuration files list.
    pub(crate) fn has_sysctl_drift(&self) -> bool {
        let mut watched = rp_filter_check::sysctls(&self.config, &self.cache.observed);
        // The tunnel's own value depends on this one.
        watched.push(rp_filter_path("all"));
        let found = sysctl::read(self.target.desired.sysctls.keys().cloned().chain(watched));
        found.iter().any(|(path, value)| self.cache.observed.sysctls.get(path) != Some(value))
    }

    /// Runs the periodic maintenance of the fast path.
    pub(crate) fn tick_fast_path(&mut self) -> Result<(), DataplaneError> {
        // Undoing a migration needs the pods' interfaces unchanged.
        let no_qdiscs = self.is_migrating();
        let Sockets { kernel, nft, .. } = &mut self.sockets;
        if !self.fast_path.tick(&mut kernel.raw, nft, &self.cache.observed, no_qdiscs) {
            return Ok(());
        }
        // The programs could not be loaded. Removing their rules does not count as a repair.
        if self.config.fast_path != self.fast_path.needs_rules() && self.target.intent.is_some() {
            self.wait_for_reaper();
            self.sync_all()?;
        }
        self.publish_report();
        Ok(())
    }

    /// Writes a marker file that records that weft enabled IPv6 forwarding, if `ops` are about to
    /// do so. New devices inherit the setting, so without the marker it would look as if the host
    /// had always forwarded.
    pub(crate) fn write_forwarding_marker(&mut self, ops: &[Op]) {
        let turns_on =
            |op: &Op| matches!(op, Op::SetSysctl(path, _) if *path == ipv6_forwarding_path("all"));
        let Some(marker) = self.config.forwarding_marker() else { return };
        if !ops.iter().any(turns_on) {
            return;
        }
        self.cache.observed.host.weft_enabled_forwarding = true;
        if let Err(error) = std::fs::write(&marker, "") {
            tracing::warn!(
                "cannot write {}: {error}; interfaces that are created later may ignore IPv6 \
                 router advertisements: make RUN_DIR writable, and set their accept_ra to 2",
                marker.display()
            );
        }
    }

    /// Reads the complete kernel state into the cache. Unless `must_finish` is set, incoming input
    /// aborts the read, in which case it returns false and leaves the cache unchanged.
    pub(crate) fn observe(&mut self, must_finish: bool) -> Result<bool, DataplaneError> {
        let Sockets { kernel, wakeup, .. } = &mut self.sockets;
        let should_abort = || !must_finish && has_pending_input(wakeup);
        let observed = observe::observe(kernel, should_abort)
            .map_err(|e| netlink_error("read the kernel's state", &e))?;
        let Some(mut observed) = observed else { return Ok(false) };
        let rules = transaction::observe(&mut self.sockets.nft)
            .map_err(|e| nftables_error("read the ruleset", e))?;
        self.hide_previous_cni(&mut observed);
        let mut paths = vec![rp_filter_path("all")];
        let own = underlay(&observed, &self.config.underlay);
        let routers = ra_dependent_devices(&observed.host, own.first().map(|(dev, _)| &**dev));
        paths.extend(routers.flat_map(|dev| [accept_ra_path(dev), ipv6_forwarding_path(dev)]));
        paths.extend(rp_filter_check::sysctls(&self.config, &observed));
        observed.sysctls = sysctl::read(paths);
        if let Some(marker) = self.config.forwarding_marker() {
            let (known, has_marker) =
                (self.cache.observed.host.weft_enabled_forwarding, marker.exists());
            observed.host.weft_enabled_forwarding = known || has_marker;
            if known && !has_marker {
                // `RUN_DIR` was emptied. If this write fails, the next reconcile retries it.
                let _ = std::fs::write(marker, "");
            }
        }
        self.removal.unfinished.update(&observed.links, Instant::now());
        (self.cache.observed, self.cache.rules) = (observed, rules);
        self.cache.peers_in_sync = false;
        Ok(true)
    }
}

/// Returns true if the agent has sent input that the data plane thread has not processed yet.
fn has_pending_input(wakeup: &UnixStream) -> bool {
    let mut fds = [PollFd::new(wakeup.as_fd(), PollFlags::POLLIN)];
    poll(&mut fds, PollTimeout::ZERO).is_ok_and(|ready| ready > 0)
}
