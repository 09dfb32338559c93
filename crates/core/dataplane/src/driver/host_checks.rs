//! The part of a full reconcile that deals with other software's rules and routes.

use std::time::Instant;

use weft_netlink::socket::NetlinkError;

use super::Driver;
use crate::checks::Check;
use crate::facts::underlay;
use crate::foreign::accept_rules::Accepted;
use crate::foreign::{
    cni_chains, docker, forward_chains, iptables_legacy, policy_routing, weft_tables,
};
use crate::host_sysctls;
use crate::repair_conflicts::Repair;
use crate::sysctl_paths::IP_FORWARD;

impl Driver {
    /// Repairs what other software on the host does to pod traffic, or else reports it.
    pub(super) fn reconcile_host(&mut self) {
        self.check_forward_chains();
        self.check_other_cni_rules();
        self.reconcile_other_tables();
        self.reconcile_policy_routing();
    }

    /// Reports foreign forward chains that drop pod traffic, or that leave Docker's containers open.
    fn check_forward_chains(&mut self) {
        let originals = self.config.run_dir.as_deref().and_then(host_sysctls::read);
        let uplinks = underlay(&self.cache.observed, &self.config.underlay);
        let host = docker::Host {
            uplinks: uplinks.into_iter().map(|(device, _)| device).collect(),
            weft_enabled_forwarding: originals
                .is_some_and(|sysctls| sysctls.get(IP_FORWARD).is_some_and(|value| value == "0")),
            ..self.target.intent.as_deref().map_or_default(docker::Host::with_networks)
        };
        match self.sync_forward_accepts(&host) {
            Ok(found) => {
                let ranges = &self.target.desired.ranges;
                let mut all = forward_chains::conditions(forward_chains::blockers(&found.forward));
                if self.config.forward_accept {
                    all.extend(forward_chains::restriction_notes(&found.forward));
                }
                if !ranges.is_empty() {
                    all.extend(forward_chains::docker_conditions(&found.forward));
                }
                all.extend(iptables_legacy::conditions(ranges, &host));
                match forward_chains::check_docker_user_rules(&mut self.sockets.nft, ranges, &host)
                {
                    Ok(found) => all.extend(found),
                    Err(error) => tracing::debug!(%error, "cannot read the rules in DOCKER-USER"),
                }
                self.diagnostics.conditions.insert(Check::ForwardChains, all);
                self.diagnostics.firewall = found.default_deny;
            }
            Err(error) => tracing::debug!(%error, "cannot read foreign forward chains"),
        }
    }

    /// Reports rules of other CNI plugins that affect pods.
    fn check_other_cni_rules(&mut self) {
        let ranges = &self.target.desired.ranges;
        if ranges.is_empty() {
            return;
        }
        // Leftovers of a previous CNI plugin exist from startup and can only disappear, so the slow
        // iptables-legacy check stops once nothing is found.
        let thorough = self
            .diagnostics
            .conditions
            .get(&Check::OtherCniRules)
            .is_none_or(|found| !found.is_empty());
        let chains = cni_chains::relevant_chains(self.config.enforces_policy, self.is_migrating());
        match cni_chains::conditions(&mut self.sockets.nft, ranges, &chains, thorough) {
            Ok(found) => drop(self.diagnostics.conditions.insert(Check::OtherCniRules, found)),
            Err(error) => tracing::debug!(%error, "cannot read the rules of other CNI plugins"),
        }
    }

    /// Deletes the tables of features that are off, and reports those of other versions of weft.
    fn reconcile_other_tables(&mut self) {
        match weft_tables::reconcile(&mut self.sockets.nft) {
            Ok(found) => {
                self.diagnostics.conditions.insert(Check::OtherTables, Vec::from_iter(found));
            }
            Err(error) => tracing::debug!(%error, "cannot list the nftables tables"),
        }
    }

    /// Maintains weft's accept rules in iptables' FORWARD chain. Returns the resulting state of the
    /// chains.
    fn sync_forward_accepts(
        &mut self,
        host: &docker::Host,
    ) -> Result<forward_chains::ForeignChains, NetlinkError> {
        let found = forward_chains::observe(&mut self.sockets.nft, &self.target.desired.ranges)?;
        let found = found.on_host(host);
        if self.target.desired.ranges.is_empty() {
            // The desired state is not known yet.
            return Ok(found);
        }
        let accepted = match (self.config.forward_accept, self.config.serves_services) {
            (false, _) => Accepted::Nothing,
            (true, false) => Accepted::Pods,
            (true, true) => Accepted::PodsAndServices,
        };
        let edits = forward_chains::plan_edits(&found.forward, accepted);
        let previous = std::mem::replace(&mut self.diagnostics.forward_rules, found.own_rules());
        if edits.is_empty() {
            return Ok(found);
        }
        forward_chains::apply(&mut self.sockets.nft, &edits)?;
        let what = "update accept rules in iptables' FORWARD chain";
        // A new Docker network or a restart of dockerd needs edits, although nothing has removed or
        // overridden weft's rules.
        let lacked_accepts = forward_chains::lacks_accepts(&found.forward);
        if previous == self.diagnostics.forward_rules && !lacked_accepts {
            tracing::debug!(change = what, "other rules in iptables have changed");
        } else {
            self.record_repair(edits.len(), what);
            self.diagnostics.conflicts.record(Instant::now(), [Repair::new(what.to_owned())]);
        }
        let found = forward_chains::observe(&mut self.sockets.nft, &self.target.desired.ranges)?;
        self.diagnostics.forward_rules = found.own_rules();
        Ok(found.on_host(host))
    }

    /// Ensures that foreign routing rules do not divert pod traffic.
    fn reconcile_policy_routing(&mut self) {
        let found = policy_routing::reconcile(
            &mut self.sockets.kernel.raw,
            &self.target.desired,
            &self.cache.observed,
        );
        self.diagnostics.conditions.insert(Check::PolicyRouting, found.conditions);
        for what in found.repaired {
            self.record_repair(1, &what);
            self.diagnostics.conflicts.record(Instant::now(), [Repair::new(what)]);
        }
    }
}
