//! Processes the policy thread's inbox: leases, cluster changes and commands.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use super::super::PolicyError;
use super::{Driver, FastPath, Stage};
use crate::connection::Connection;
use crate::conntrack::ScanRequest;
use crate::engine::shared::{Applied, Command, PodNetwork};
use crate::nft::ended_flows::block_replies;
use crate::nft::layout::Families;
use crate::nft::model::Observed;
use crate::nft::retained::RetainedRules;
use crate::nft::track::Tracker;
use crate::objects::{LocalPod, PodRef, Text};
use crate::state::{Delta, Element, SetId};
use crate::world::Change;
use weft_host::{debug_log, lock};
use weft_netlink::thread;
use weft_proto::Family;
use weft_proto::settings::{OwnNodePolicy, UnknownPods};

impl Driver {
    pub(crate) fn process_inbox(&mut self) {
        thread::drain(&self.sockets.wakeup);
        let (network, changes, initial_local, local, synced, from_cache, generation, commands) = {
            let mut inbox = lock(&self.shared.inbox);
            (
                inbox.pod_network.take(),
                std::mem::take(&mut inbox.changes),
                inbox.initial_local.take(),
                inbox.local.take(),
                inbox.synced.take(),
                inbox.from_cache,
                inbox.generation,
                std::mem::take(&mut inbox.commands),
            )
        };
        if let Some(network) = network {
            self.set_pod_network(network);
        }
        if generation != self.inputs.generation {
            self.inputs.generation = generation;
            self.inputs.from_cache = from_cache;
            let gone = initial_local.map_or_default(|pods| self.update_local_pods(&pods));
            if let Err(error) = self.apply_changes(changes, local, synced, gone) {
                self.record_failure(error);
            }
            self.publish_applied();
        }
        for command in commands {
            match command {
                Command::Inspect(inspect) => inspect(&self.inputs.world),
                Command::RecentDenials(reply) => {
                    let world = &self.inputs.world;
                    let _ =
                        reply.send(self.diagnostics.drop_counters.recent(world, Instant::now()));
                }
                Command::FilterDenied(entries, reply) => {
                    let _ = reply.send(self.deny_established(entries));
                }
                Command::Stop => self.stop = true,
            }
        }
    }

    /// Returns the connections that policy now denies, after blocking the replies of their flows. Also returns
    /// the flows that a new pod could inherit.
    fn deny_established(&mut self, mut entries: Vec<Connection>) -> Vec<Connection> {
        if !matches!(self.rules.stage, Stage::Synced(_)) {
            return Vec::new();
        }
        let is_orphaned = |it: &mut Connection| {
            it.may_be_inherited
                && [it.from, it.to].iter().any(|end| self.inputs.world.is_unknown_peer(*end))
        };
        let orphaned = Vec::from_iter(entries.extract_if(.., is_orphaned));
        let (state, own_node) = (self.inputs.world.state(), self.inputs.world.settings.own_node);
        entries.retain_mut(|entry| {
            let Connection { from, to, flow, .. } = *entry;
            let is_resolved =
                |set: &SetId| self.inputs.world.may_have_resolved(set, from, to, entry.opened_at());
            if entry.to_node {
                let verdict =
                    state.verdict_to_node_with_names(own_node, [from, to], flow, &is_resolved);
                if verdict.allowed() && own_node == OwnNodePolicy::Allow {
                    self.diagnostics.exempt_connections.add(&self.inputs.world, [from, to], flow);
                }
                return !verdict.allowed();
            }
            let verdict = state.verdict_with_names(from, to, flow, &is_resolved);
            entry.denied_on_ingress = !verdict.ingress.allowed();
            !verdict.allowed()
        });
        let edit = block_replies(&entries);
        if !edit.is_empty()
            && let Err(error) = self.transact(&edit, FastPath::Invalidate)
        {
            tracing::warn!(%error, "cannot block the replies of denied UDP flows");
        }
        entries.extend(orphaned);
        entries
    }

    fn set_pod_network(&mut self, PodNetwork { cidrs, own_node }: PodNetwork) {
        if (&cidrs, own_node) == (&self.rules.pod_cidrs, self.inputs.world.settings.own_node) {
            return;
        }
        let [v4, v6] = [Family::V4, Family::V6]
            .map(|family| cidrs.iter().any(|cidr| Family::of_net(cidr) == family));
        self.inputs.world.set_families(v4, v6);
        self.inputs.world.settings.own_node = own_node;
        self.inputs.report_cache = None;
        self.rules.families = self.rules.families.union(Families { v4, v6 });
        self.inputs.world.pod_cidrs.clone_from(&cidrs);
        self.rules.pod_cidrs = cidrs;
        self.reconcile_new_settings();
    }

    /// Extends the table to additional address families, so that the existing policies apply to
    /// them too.
    fn add_families(&mut self, more: Families) {
        let families = self.rules.families.union(more);
        if families != self.rules.families {
            self.rules.families = families;
            self.reconcile_new_settings();
        }
    }

    /// Schedules a reconciliation, because no delta describes a change of the settings. The difference
    /// does not count as a repair.
    fn reconcile_new_settings(&mut self) {
        if let Stage::Synced(tracker) = &mut self.rules.stage {
            *tracker = Tracker::from_state(self.inputs.world.state());
            (self.rules.table.in_sync, self.rules.converged) = (false, false);
            self.schedule.reconcile_at = Instant::now();
        }
    }

    pub(crate) fn publish_applied(&self) {
        let mut unknown = BTreeMap::<Text, PodRef>::new();
        let state = self.inputs.world.state();
        let policies_loaded =
            self.inputs.from_cache || matches!(self.rules.stage, Stage::Synced(_));
        for (id, pod) in &self.inputs.local {
            let Some(name) = &pod.pod else { continue };
            // A pod that no policy could apply to does not need to be looked up.
            let allow_unknown = self.config.settings.unknown == UnknownPods::Allow;
            let is_restricted = || pod.addresses.iter().any(|ip| state.subjects.contains_key(ip));
            let unknown_yet = !self.inputs.world.is_known(id) && (allow_unknown || is_restricted());
            if unknown_yet || !policies_loaded && self.inputs.new_leases.contains(id) {
                unknown.insert(id.clone(), name.clone());
            }
        }
        self.shared.applied.send_replace(Applied {
            generation: self.inputs.generation,
            error: self.diagnostics.error.clone(),
            unknown: Arc::new(unknown),
            policies_loaded,
        });
    }

    /// Applies cluster changes to the nftables policy table incrementally, normally without reading
    /// the table from the kernel.
    fn apply_changes(
        &mut self,
        mut changes: Vec<Change>,
        local: Option<Vec<LocalPod>>,
        synced: Option<bool>,
        mut gone: BTreeSet<IpAddr>,
    ) -> Result<(), PolicyError> {
        self.report_soon();
        if let Some(pods) = local {
            gone.extend(self.update_local_pods(&pods));
            self.dns.set_local_pods(&pods, &gone, &mut self.inputs.world.resolved);
            changes.insert(0, Change::AllLocal(pods));
        }
        self.inputs.synced = synced.unwrap_or(self.inputs.synced);
        self.restrict_new_pods();
        self.inputs.report_cache = None;
        let has_only_other_pods = changes.iter().all(Change::is_pod_outside_dns_namespace);
        let delta = if changes.is_empty() {
            Delta::default()
        } else {
            self.inputs.world.apply_all(changes)
        };
        if tracing::enabled!(tracing::Level::DEBUG)
            && (self.inputs.synced || self.inputs.from_cache)
        {
            self.log_changes(&delta);
        } else {
            self.diagnostics.logged_pods.clear();
        }
        let mut request = ScanRequest { gone, ..ScanRequest::default() };
        let first_sync = self.inputs.synced && matches!(self.rules.stage, Stage::Retaining(_));
        // The previous run's DNS rules may be newer than the cache, but they lack new pods.
        let needs_cache =
            !self.inputs.world.resolved.has_sets() || !self.inputs.new_leases.is_empty();
        if first_sync
            || self.inputs.from_cache && needs_cache
            || matches!(self.rules.stage, Stage::Synced(_))
        {
            self.dns.select_responses(
                &self.inputs.world,
                has_only_other_pods && delta.subjects.is_empty(),
            );
        }
        let result = match &mut self.rules.stage {
            Stage::Synced(tracker) => {
                let edit = tracker.edit(&delta, self.rules.families);
                let affected = tracker.affected(&delta);
                // The rules accept established connections whatever the sets contain, and the
                // conntrack scan pauses the fast path itself. Only `first-packet` caches verdicts.
                let has_stale_verdicts =
                    self.config.dns.has_first_packet_fast_path && !affected.is_empty();
                let fast_path = if delta.changes_only_elements() && !has_stale_verdicts {
                    FastPath::Keep
                } else {
                    FastPath::Invalidate
                };
                if self.config.drop_established {
                    request.changed = affected;
                }
                let removed = delta.remove.values().flatten().filter_map(Element::address);
                request.departed =
                    removed.filter(|address| self.inputs.world.is_unknown_peer(*address)).collect();
                if self.rules.table.in_sync {
                    self.write(&edit, fast_path)
                } else {
                    self.reconcile_full()
                }
            }
            _ if first_sync => {
                self.rules.stage = Stage::Synced(Tracker::from_state(self.inputs.world.state()));
                if self.config.drop_established {
                    request.changed = self.inputs.world.state().subjects.keys().copied().collect();
                }
                self.look_up_unknown_addresses();
                self.rules.observed = Observed::default();
                self.rules.converged = false;
                tracing::info!(
                    restricted = self.inputs.world.state().subjects.len(),
                    "initial policy sync complete"
                );
                self.reconcile_full()
            }
            Stage::Retaining(_) => self.apply_retained(),
            Stage::Waiting => Ok(()),
        };
        if let (false, Some(scanner)) = (request.is_empty(), &self.conntrack.requests) {
            let _ = scanner.send(request);
        }
        result
    }

    /// Logs how the rules have changed, and the local pods whose policies have changed.
    fn log_changes(&mut self, delta: &Delta) {
        if !delta.is_empty() {
            tracing::debug!(
                pods = %debug_log::list(delta.subjects.keys()),
                new_chains = %debug_log::list(delta.new_chains.keys().map(|chain| &chain.0)),
                added_peers = %debug_log::list(
                    delta.add.values().flatten().filter_map(Element::address)
                ),
                removed_peers = %debug_log::list(
                    delta.remove.values().flatten().filter_map(Element::address)
                ),
                "policy rules changed"
            );
        }
        let statuses = self.inputs.world.local_pod_statuses();
        let pods =
            BTreeMap::from_iter(statuses.into_iter().map(|pod| (pod.addresses.clone(), pod)));
        for (addresses, pod) in debug_log::changes("pods", &self.diagnostics.logged_pods, &pods) {
            let Some(pod) = pod else { continue };
            tracing::debug!(
                pod = %format_args!("{}/{}", pod.namespace, pod.name),
                addresses = %debug_log::list(addresses),
                ingress_isolated = pod.ingress.isolated,
                ingress_policies = %debug_log::list(&pod.ingress.policies),
                egress_isolated = pod.egress.isolated,
                egress_policies = %debug_log::list(&pod.egress.policies),
                missing = pod.missing.as_deref(),
                "pod policies changed"
            );
        }
        self.diagnostics.logged_pods = pods;
    }

    /// Replaces the list of this node's pod interfaces. Returns the addresses that pods have
    /// released.
    fn update_local_pods(&mut self, pods: &[LocalPod]) -> BTreeSet<IpAddr> {
        let new: BTreeMap<Text, LocalPod> =
            pods.iter().map(|pod| (pod.id.clone(), pod.clone())).collect();
        let old = std::mem::replace(&mut self.inputs.local, new);
        let families =
            Families::of(self.inputs.local.values().flat_map(|pod| pod.addresses.iter()));
        self.add_families(families);
        let holder = |of: &BTreeMap<Text, LocalPod>| -> BTreeMap<IpAddr, Text> {
            let each = |(id, pod): (&Text, &LocalPod)| {
                pod.addresses.iter().map(|ip| (*ip, id.clone())).collect::<Vec<_>>()
            };
            of.iter().flat_map(each).collect()
        };
        let holders = holder(&self.inputs.local);
        // This includes addresses that have been reassigned to another pod in the meantime.
        let mut gone: BTreeSet<IpAddr> = holder(&old)
            .into_iter()
            .filter(|(ip, id)| holders.get(ip) != Some(id))
            .map(|(ip, _)| ip)
            .collect();
        let now: BTreeSet<IpAddr> = holders.into_keys().collect();
        if matches!(self.rules.stage, Stage::Waiting) {
            // Leases from the previous run keep their rules, even if they have none.
            let mut retained = RetainedRules::from_observed(&self.rules.observed);
            gone.extend(retained.prune(&now));
            self.rules.stage = Stage::Retaining(retained);
        } else {
            let ids = self.inputs.local.iter().filter(|(id, pod)| old.get(*id) != Some(*pod));
            self.inputs.new_leases.extend(ids.map(|(id, _)| id.clone()));
        }
        self.inputs.new_leases.retain(|id| self.inputs.local.contains_key(id));
        if let Stage::Retaining(retained) = &mut self.rules.stage {
            gone.iter().for_each(|ip| retained.mark_reassigned(*ip));
            gone.extend(retained.prune(&now));
        }
        gone
    }

    /// Decides how pods that were added since the agent started are treated while the previous
    /// run's rules are retained (`Stage::Retaining`).
    fn restrict_new_pods(&mut self) {
        let Stage::Retaining(retained) = &mut self.rules.stage else { return };
        let deny_unknown = self.config.settings.unknown == UnknownPods::Deny;
        for pod in self.inputs.new_leases.iter().filter_map(|id| self.inputs.local.get(id)) {
            for ip in &pod.addresses {
                if self.inputs.from_cache {
                    retained.mark_reassigned(*ip);
                } else if deny_unknown && pod.pod.is_some() && !retained.contains(*ip) {
                    tracing::debug!(address = %ip, "isolating a new pod until policies are loaded");
                    retained.isolate(*ip);
                }
            }
        }
    }
}
