//! What others may know of the data plane.

use ipnet::IpNet;
use weft_host::lock;

use super::Driver;
use crate::facts::{self, steady, underlay};
use crate::tunnels;

impl Driver {
    pub(super) fn report(&mut self, quiet: bool) {
        let mut report = lock(&self.shared.report);
        let status = &mut report.status;
        status.in_sync = self.findings.errors.is_empty() && (quiet || self.goal.generation > 0);
        status.mtu = self.goal.mtu.value;
        status.mtu_source.clone_from(&self.goal.mtu.source);
        status.routes =
            self.goal.desired.routes.values().filter(|route| route.is_to_peer()).count();
        let wired = |name: &&String| self.seen.observed.links.contains_key(*name);
        status.pods = self.goal.pods.keys().filter(wired).count();
        status.repairs = self.findings.repairs;
        status.last_repair.clone_from(&self.findings.last_repair);
        status.errors.clone_from(&self.findings.errors);
        status.fast_path = self.fast.describe();
        if self.fast.is_on() && !self.config.lightweight {
            status.fast_path = format!("{}; {}", status.fast_path, tunnels::NO_FAST_PATH);
        }
        report.conditions = self.findings.conditions.values().flatten().cloned().collect();
        let addresses = |found: Vec<(String, IpNet)>| found.iter().map(|(_, n)| n.addr()).collect();
        report.underlay = addresses(underlay(&self.seen.observed, &self.config.underlay));
        report.steady = addresses(steady(&self.seen.observed, &self.config.underlay));
        report.routed = addresses(steady(&self.seen.observed, &[]));
        report.addresses = facts::addresses(&self.seen.observed.host).collect();
        report.lasting = facts::lasting(&self.seen.observed.host);
        report.cut_off = facts::cut_off(&self.seen.observed);
        report.lightweight = self.config.lightweight;
        report.firewall.clone_from(&self.findings.firewall);
    }
}
