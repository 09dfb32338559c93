//! Full reconciliation: the whole kernel is read, and brought to what should be there.

use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::time::Instant;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::super::DataplaneError;
use super::super::cleanup::failed;
use super::super::facts::{accept_ra, forwarding, routers, rp_filter, underlay};
use super::super::model::Op;
use super::super::{observe, takeover};
use super::{Driver, Sockets, rules_failed};
use crate::firewall::transaction;
use crate::foreign::{conntrack_usage, forward_chains, iptables_legacy, policy_routing, tables};
use crate::repair_conflicts::repair;
use crate::rp_filter_check;
use weft_host::machine::now_ms;
use weft_host::text::moment;
use weft_netlink::socket::Refused;
use weft_netlink::sysctl;
use weft_proto::names::bridge_mac;

/// An intent or command that comes in breaks a look off. After so many in a row it has to wait.
const BREAK_OFF: u32 = 3;

impl Driver {
    /// Full reconciliation: what is there, what should be, the difference. False if it was broken off
    /// because an intent or a command came in.
    pub(crate) fn reconcile_full(&mut self) -> Result<bool, DataplaneError> {
        let patient = self.schedule.broken_off >= BREAK_OFF;
        if !self.observe(patient)? {
            self.schedule.broken_off += 1;
            return Ok(false);
        }
        self.schedule.broken_off = 0;
        let churn = std::mem::replace(&mut self.schedule.looked_for, self.goal.generation)
            != self.goal.generation;
        let plan = self.plan_all();
        let repaired = self.apply_rules();
        let done = self.execute(&plan);
        self.seen.clean = self.took(&plan);
        if plan.ops.is_empty() && repaired.is_ok() {
            // What was refused before is done, or not wanted any more.
            self.findings.errors.clear();
            self.findings.conditions.remove("apply");
            if self.findings.said.all_over() {
                tracing::info!("the kernel refuses nothing any more");
            }
        }
        self.keep_adopted();
        self.fast.devices_changed(&self.seen.observed);
        self.schedule_reap();
        if let Ok(Some(what)) = &repaired {
            self.note_repair(1, what);
            self.findings.conflicts.note(Instant::now(), [((*what).to_owned(), 0)]);
        }
        let mended: Vec<&Op> = done.iter().filter(|op| !op.is_last_touch()).collect();
        if let Some(last) = mended.last() {
            self.note_repair(mended.len(), &last.to_string());
            let links = &self.seen.observed.links;
            let repairs = mended.iter().filter_map(|op| repair(op, links, churn));
            self.findings.conflicts.note(Instant::now(), repairs);
        }
        let quiet = plan.ops.iter().all(Op::is_last_touch) && matches!(repaired, Ok(None));
        self.schedule.busy = if quiet { 0 } else { self.schedule.busy + 1 };
        self.watch_forward();
        self.watch_others();
        self.see_to_policy_routing();
        self.findings
            .conditions
            .insert("tracked", conntrack_usage::condition().into_iter().collect());
        let fight = self.findings.conflicts.condition(Instant::now());
        self.findings.conditions.insert("fight", fight.into_iter().collect());
        self.report(quiet);
        repaired.map(|_| true)
    }

    /// A parameter is not as it was seen, or set, last. k3s sets some whenever it starts, and
    /// `sysctl --system` all that a file of the host names.
    pub(crate) fn parameters_changed(&self) -> bool {
        let watched = rp_filter_check::sysctls(&self.config, &self.seen.observed);
        let found = sysctl::read(self.goal.desired.sysctls.keys().cloned().chain(watched));
        found.iter().any(|(path, value)| self.seen.observed.sysctls.get(path) != Some(value))
    }

    /// Does what is due for the fast path.
    pub(crate) fn tend_fast_path(&mut self) -> Result<(), DataplaneError> {
        let Sockets { kernel, nft, .. } = &mut self.sockets;
        // The network before may get its pods back, as it has wired them.
        let no_places = self.config.before.is_some();
        if !self.fast.tick(&mut kernel.raw, nft, &self.seen.observed, no_places) {
            return Ok(());
        }
        // The plugin has failed to load the programs. Removing their rules does not count as a repair.
        if self.config.fast_path != self.fast.needs_rules() && self.goal.intent.is_some() {
            self.wait_for_reaper();
            self.renew_all()?;
        }
        self.report(false);
        Ok(())
    }

    /// Others' routing rules must not lead packets for pods elsewhere.
    fn see_to_policy_routing(&mut self) {
        let found = policy_routing::reconcile(
            &mut self.sockets.kernel.raw,
            &self.goal.desired,
            &self.seen.observed,
        );
        self.findings.conditions.insert("policy routing", found.conditions);
        for what in found.repaired {
            self.note_repair(1, &what);
            self.findings.conflicts.note(Instant::now(), [(what, 0)]);
        }
    }

    /// Pods that another network has wired send to MACs that no device here has.
    fn keep_adopted(&mut self) {
        let links = &self.seen.observed.links;
        let mut devices = takeover::adopted(links, bridge_mac(&self.config.node_name));
        let before = self.config.before.as_ref();
        // On a bridge of all nodes, pods elsewhere ask for those here.
        if devices.is_empty() && !before.is_some_and(takeover::Predecessor::is_shared) {
            return;
        }
        // As long as it is there, it may have pods that the next sweep adopts.
        devices.extend(before.into_iter().flat_map(|before| before.bridge_among(links)));
        match takeover::keep(&mut self.sockets.nft, &devices) {
            Ok(true) => self.note_repair(1, "frames for the MACs of another network"),
            Ok(false) => {}
            Err(error) => tracing::warn!(%error, "pods of the network before may not reach all"),
        }
    }

    /// What drops pod traffic behind our back.
    fn watch_forward(&mut self) {
        match self.open_forward() {
            Ok(found) => {
                let ranges = &self.goal.desired.ranges;
                let mut all =
                    forward_chains::conditions(forward_chains::blockers(&found.forward, ranges));
                all.extend(iptables_legacy::conditions(ranges));
                self.findings.conditions.insert("forward", all);
                self.findings.firewall = found.closed;
            }
            Err(error) => tracing::debug!(%error, "others' forward chains not read"),
        }
    }

    /// What else of another network concerns pods.
    fn watch_others(&mut self) {
        let ranges = &self.goal.desired.ranges;
        if ranges.is_empty() {
            return;
        }
        // What an earlier network has left is there from the start, and then goes.
        let thorough = self.findings.conditions.get("others").is_none_or(|found| !found.is_empty());
        let chains = tables::chains(self.config.enforces_policy, self.config.before.is_some());
        match tables::conditions(&mut self.sockets.nft, ranges, &chains, thorough) {
            Ok(found) => drop(self.findings.conditions.insert("others", found)),
            Err(error) => tracing::debug!(%error, "another network's rules not read"),
        }
    }

    /// Keeps our accepts in iptables' FORWARD chain; what is there afterwards.
    fn open_forward(&mut self) -> Result<forward_chains::Found, Refused> {
        let found = forward_chains::observe(&mut self.sockets.nft, &self.goal.desired.ranges)?;
        if self.goal.desired.ranges.is_empty() {
            // Nothing is known yet of what should be there.
            return Ok(found);
        }
        let edits = forward_chains::edits(
            &found.forward,
            &self.goal.desired.ranges,
            self.config.forward_accept,
        );
        if edits.is_empty() {
            return Ok(found);
        }
        forward_chains::apply(&mut self.sockets.nft, &edits)?;
        let what = "accepts in iptables' FORWARD chain";
        self.note_repair(edits.len(), what);
        self.findings.conflicts.note(Instant::now(), [(what.to_owned(), 0)]);
        forward_chains::observe(&mut self.sockets.nft, &self.goal.desired.ranges)
    }

    fn note_repair(&mut self, count: usize, what: &str) {
        if let Some(count) = self.findings.told_repairs.add(count, Instant::now()) {
            tracing::info!(count, %what, "repaired");
        }
        self.findings.repairs += count as u64;
        self.findings.last_repair = Some(format!("{what} at {}", moment(now_ms())));
    }

    /// Writes a note before the plan turns forwarding of IPv6 on. Devices that come later inherit
    /// the setting, and would look as if the host had always forwarded.
    pub(crate) fn note_forwarding(&mut self, ops: &[Op]) {
        let turns_on = |op: &Op| matches!(op, Op::SetSysctl(path, _) if *path == forwarding("all"));
        let Some(note) = self.config.forwarding_note() else { return };
        if !ops.iter().any(turns_on) {
            return;
        }
        self.seen.observed.host.forwards_by_us = true;
        if let Err(error) = std::fs::write(&note, "") {
            tracing::warn!(
                "cannot write {}: {error}; devices that come later may miss their IPv6 router: \
                 make RUN_DIR writable, and set their accept_ra to 2",
                note.display()
            );
        }
    }

    /// Reads the whole state of the kernel. Unless `patient`, it gives up when something comes in:
    /// then it returns false, and the last picture stays.
    pub(crate) fn observe(&mut self, patient: bool) -> Result<bool, DataplaneError> {
        let Sockets { kernel, woken, .. } = &mut self.sockets;
        let give_up = || !patient && is_woken(woken);
        let observed =
            observe::observe(kernel, give_up).map_err(|e| failed("read the kernel's state", &e))?;
        let Some(mut observed) = observed else { return Ok(false) };
        let rules = transaction::observe(&mut self.sockets.nft)
            .map_err(|e| rules_failed("read the rule set", e))?;
        if let Some(before) = &self.config.before {
            before.forget(&mut observed.host);
        }
        let mut paths = vec![rp_filter("all")];
        let own = underlay(&observed, &self.config.underlay);
        let routers = routers(&observed.host, own.first().map(|(dev, _)| &**dev));
        paths.extend(routers.flat_map(|dev| [accept_ra(dev), forwarding(dev)]));
        paths.extend(rp_filter_check::sysctls(&self.config, &observed));
        observed.sysctls = sysctl::read(paths);
        if let Some(note) = self.config.forwarding_note() {
            let (known, noted) = (self.seen.observed.host.forwards_by_us, note.exists());
            observed.host.forwards_by_us = known || noted;
            if known && !noted {
                // RUN_DIR was emptied. Where this fails, the next look tries again.
                let _ = std::fs::write(note, "");
            }
        }
        self.removal.unfinished.note(&observed.links, Instant::now());
        (self.seen.observed, self.seen.rules) = (observed, rules);
        self.seen.clean = false;
        Ok(true)
    }
}

/// Something has come in that is not taken yet.
fn is_woken(woken: &UnixStream) -> bool {
    let mut fds = [PollFd::new(woken.as_fd(), PollFlags::POLLIN)];
    poll(&mut fds, PollTimeout::ZERO).is_ok_and(|ready| ready > 0)
}
