//! The thread that owns the kernel state.
//!
//! It sleeps until an intent or a kernel event arrives, or the next full reconcile is due. An
//! intent is applied immediately against the cached kernel state. Events are debounced briefly and
//! then trigger a full reconcile.

mod execute;
mod guard_updates;
mod host_checks;
mod migration;
mod peer_updates;
mod pod_updates;
mod reaping;
mod reconcile;
mod reporting;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use nix::poll::{PollFd, PollFlags};
use weft_proto::api::{Condition, Reason};
use weft_proto::names::{MIN_MTU, MIN_MTU4};

use super::desired::{
    Desired, DesiredPods, NodeFacts, condition, desired, desired_pods, has_host_ports, has_v6,
};
use super::error::{DataplaneError, netlink_error};
use super::events::{is_foreign_nft_event, is_relevant_nft_event, is_relevant_route_event};
use super::facts::{Mtu, explicit_node_addresses, is_weft_device, node_facts, underlay};
use super::fastpath::FastPath;
use super::firewall::spec::{Elements, Ruleset};
use super::intent::Intent;
use super::lwtunnel;
use super::model::Observed;
use super::netlink::Kernel;
use super::plan::{Plan, plan, plan_pods};
use super::ruleset_flush::LastFlush;
use super::shared::{Applied, Command, Inbox, Shared, WiredPod};
use super::{DataplaneConfig, conntrack, hints, observe};
use crate::checks::Check;
use crate::firewall::egress_guard::{GuardRules, is_guard_element};
use crate::firewall::ruleset::{RulesetParams, build_ruleset, elements, has_host_port};
use crate::firewall::transaction::{self, ObservedRules};
use crate::repair_conflicts::RepairConflicts;
use crate::rp_filter_check;
use reaping::{ReapJob, UnfinishedVeths};
use weft_host::lock;
use weft_host::rate_limit::{LogDedup, LogSampler};
use weft_netlink::events::{Events, Source};
use weft_netlink::route::node_rules;
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::thread::MAX_DEBOUNCE_DELAY;
use weft_netlink::uapi::NETLINK_NETFILTER;
use weft_netlink::{sysctl, thread};

/// Interval between full reconciles, which catch changes that no event reported.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(30);
/// Interval between sysctl checks. Most sysctls generate no event, so this bounds how long a
/// foreign change can disconnect pods.
const SYSCTL_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Delay before a change that the kernel rejected is retried.
const RECONCILE_RETRY_DELAY: Duration = Duration::from_secs(2);
/// How long the nftables chains for host ports outlive the last pod with a host port. Such pods are
/// often replaced.
const PORT_CHAINS_GRACE_PERIOD: Duration = Duration::from_secs(60);

/// The netlink sockets and the wake-up pipe of the data plane thread.
pub(crate) struct Sockets {
    pub(crate) wakeup: UnixStream,
    pub(crate) kernel: Kernel,
    pub(crate) nft: NetlinkSocket,
    pub(crate) route_events: Events,
    pub(crate) nft_events: Events,
}

/// The desired state and its inputs.
#[derive(Default)]
pub(crate) struct DesiredState {
    pub(crate) intent: Option<Arc<Intent>>,
    /// The previous intent. Dropping it is slow with many peers, so it is kept until the current
    /// intent is applied.
    pub(crate) previous_intent: Option<Arc<Intent>>,
    pub(crate) generation: u64,
    pub(crate) facts: Option<NodeFacts>,
    pub(crate) desired: Desired,
    pub(crate) pods: DesiredPods,
    pub(crate) ruleset: Ruleset,
    pub(crate) elements: Elements,
    pub(crate) guard: GuardRules,
    pub(crate) mtu: Mtu,
}

/// The cached kernel state.
#[derive(Default)]
pub(crate) struct KernelCache {
    pub(crate) observed: Observed,
    /// Whether the kernel is known to match the desired state of all peers: it accepted the last
    /// plan for all of them, and no foreign object conflicted.
    pub(crate) peers_in_sync: bool,
    /// Whether this run has completed a full reconcile that knew the pod CIDRs.
    pub(crate) has_reconciled_ranges: bool,
    pub(crate) rules: ObservedRules,
    /// Whether the kernel rejected a set element update, so that only a full ruleset update can
    /// recover.
    pub(crate) rules_stale: bool,
    /// Whether the ruleset includes the host port chains.
    pub(crate) has_port_chains: bool,
    /// The host port chains are kept until this time, even if no pod has a host port anymore.
    pub(crate) keep_port_chains_until: Option<Instant>,
}

/// Conditions, errors and counters that the driver reports.
#[derive(Default)]
pub(crate) struct Diagnostics {
    /// Conditions, by the check that raised them.
    pub(crate) conditions: BTreeMap<Check, Vec<Condition>>,
    /// Foreign input and output chains that deny by default.
    pub(crate) firewall: BTreeSet<String>,
    /// The fingerprints of weft's rules in iptables' filter table, as of the last reconcile.
    pub(crate) forward_rules: Vec<String>,
    pub(crate) errors: Vec<String>,
    /// Whether the last change affected anything in the report.
    pub(crate) report_dirty: bool,
    pub(crate) repairs: u64,
    pub(crate) last_repair: Option<String>,
    /// Suppress repeated log messages about failures and repairs.
    pub(crate) failure_log: LogDedup,
    pub(crate) repair_log: LogSampler,
    pub(crate) conflicts: RepairConflicts,
    pub(crate) last_flush: LastFlush,
}

/// Scheduling state for reconciles and sysctl checks.
pub(crate) struct Schedule {
    pub(crate) reconcile_at: Instant,
    pub(crate) sysctl_check_at: Instant,
    /// Whether events have already scheduled a reconcile. No more events are read until it runs.
    pub(crate) debouncing: bool,
    /// Number of consecutive reconciles that had to repair something.
    pub(crate) repair_streak: u32,
    /// The intent generation at the last reconcile.
    pub(crate) reconciled_generation: u64,
    /// Duration of the last reconcile.
    pub(crate) last_duration: Duration,
    /// Number of consecutive reconciles that were aborted.
    pub(crate) abort_streak: u32,
}

/// State for deleting the veths of released pods.
#[derive(Default)]
pub(crate) struct VethRemoval {
    pub(crate) reap_at: Option<Instant>,
    pub(crate) running: Option<ReapJob>,
    pub(crate) unfinished: UnfinishedVeths,
}

pub(crate) struct Driver {
    config: DataplaneConfig,
    shared: Arc<Shared>,
    fast_path: FastPath,
    stop: bool,
    pub(crate) sockets: Sockets,
    pub(crate) target: DesiredState,
    pub(crate) cache: KernelCache,
    pub(crate) diagnostics: Diagnostics,
    pub(crate) schedule: Schedule,
    pub(crate) removal: VethRemoval,
}

impl Driver {
    pub(crate) fn new(
        config: DataplaneConfig,
        shared: Arc<Shared>,
        wakeup: UnixStream,
    ) -> Result<Self, DataplaneError> {
        let open_error =
            |what: &'static str| move |e: std::io::Error| netlink_error(what, &e.into());
        let mut nft = NetlinkSocket::open(NETLINK_NETFILTER)
            .map_err(open_error("open a netfilter socket"))?;
        let flows = Arc::clone(&shared.flows);
        let request_tick = Arc::new({
            let shared = Arc::clone(&shared);
            move || shared.send(Command::TickFastPath)
        });
        let run_dir = config.run_dir.clone();
        crate::host_sysctls::restore_ignore_invalid_rst(run_dir.as_deref());
        let fast = FastPath::new(config.fast_path, run_dir, flows, request_tick, &mut nft);
        // Subscribe before the first read, so that no change is missed.
        let mut driver = Self {
            config,
            shared,
            fast_path: fast,
            stop: false,
            sockets: Sockets {
                route_events: Events::open(Source::Route)
                    .map_err(open_error("subscribe to link and route events"))?,
                nft_events: Events::open(Source::Nftables)
                    .map_err(open_error("subscribe to nftables events"))?,
                kernel: Kernel::open().map_err(open_error("open a route socket"))?,
                nft,
                wakeup,
            },
            target: DesiredState::default(),
            cache: KernelCache::default(),
            diagnostics: Diagnostics::default(),
            schedule: Schedule {
                reconcile_at: Instant::now() + RECONCILE_INTERVAL,
                sysctl_check_at: Instant::now() + SYSCTL_CHECK_INTERVAL,
                debouncing: false,
                repair_streak: 0,
                reconciled_generation: 0,
                last_duration: Duration::ZERO,
                abort_streak: 0,
            },
            removal: VethRemoval::default(),
        };
        driver.observe(true)?;
        if let Err(error) = node_rules::upgrade(&mut driver.sockets.kernel.raw) {
            tracing::warn!(%error, "cannot protect weft's routing rules from systemd-networkd");
        }
        if driver.config.expects_egress_guard {
            let ObservedRules { table, elements } = &driver.cache.rules;
            driver.target.guard = GuardRules::adopt(table, elements);
        }
        if driver.config.lightweight && !lwtunnel::supports_lwtunnel(&mut driver.sockets.kernel.raw)
        {
            driver.fall_back_to_fdb();
        }
        // Infer IPv6 from the addresses that a previous agent left. Otherwise the programs would
        // have to be reloaded as soon as the first intent arrives.
        let mut own = driver.cache.observed.addrs.keys().map(|(_, net)| net.addr());
        let ipv6 = own.any(|own| matches!(own, IpAddr::V6(own) if !own.is_unicast_link_local()));
        let Sockets { kernel, nft, .. } = &mut driver.sockets;
        driver.fast_path.prepare(&driver.config, &driver.cache.observed, &mut kernel.raw, nft);
        driver.fast_path.load(&driver.config, &driver.cache.observed, ipv6);
        // A previous agent's programs use flow entries that this agent cannot invalidate, so
        // remove them before anything changes.
        driver.fast_path.reconcile(&mut driver.sockets.kernel.raw, &driver.cache.observed, true);
        driver.compute_desired();
        driver.publish_report();
        Ok(driver)
    }

    pub(crate) fn run(mut self) {
        while !self.stop {
            if let Err(error) = self.run_once() {
                self.record_failure("data plane", &error);
                self.publish_report();
                self.schedule.reconcile_at = Instant::now() + RECONCILE_RETRY_DELAY;
            }
        }
    }

    /// Logs a failure and reports it until a reconcile finds nothing wrong.
    fn record_failure(&mut self, what: &str, error: &DataplaneError) {
        if self.diagnostics.failure_log.should_log(what, &error.to_string(), Instant::now()) {
            tracing::error!(%error, "{what}");
        }
        self.diagnostics.errors = vec![error.to_string()];
        self.diagnostics.conditions.insert(Check::Apply, vec![hints::error_condition(error)]);
    }

    fn run_once(&mut self) -> Result<(), DataplaneError> {
        let [has_input, route, nft] = self.wait()?;
        if has_input {
            self.process_inbox();
        }
        if !self.schedule.debouncing && (route || nft) && self.read_notifications([route, nft]) {
            tracing::debug!(route, nft, "a kernel notification triggers a reconciliation");
            self.debounce_reconcile();
        }
        let now = Instant::now();
        if now >= self.schedule.sysctl_check_at {
            self.schedule.sysctl_check_at = now + SYSCTL_CHECK_INTERVAL;
            if self.has_sysctl_drift() {
                tracing::debug!("a changed sysctl triggers a reconciliation");
                self.schedule.reconcile_at = now;
            }
            self.tick_fast_path()?;
        }
        if now >= self.schedule.reconcile_at {
            self.schedule.reconcile_at = now + RECONCILE_INTERVAL;
            // Discard the pending events, because the reconcile will see their effects.
            if std::mem::take(&mut self.schedule.debouncing) {
                self.read_notifications([true, true]);
            }
            if self.reconcile_full()? {
                self.schedule.last_duration = now.elapsed();
            } else {
                self.schedule.reconcile_at = now;
            }
        }
        if self.removal.reap_at.is_some_and(|at| now >= at) {
            self.reap();
        }
        Ok(())
    }

    /// Schedules a reconcile after the debounce delay. No events are read until then.
    fn debounce_reconcile(&mut self) {
        self.schedule.debouncing = true;
        // Spend at most 10% of the time reconciling, however many changes other software makes.
        let gather = thread::debounce_delay(self.schedule.repair_streak)
            .max(self.schedule.last_duration * 9)
            .min(MAX_DEBOUNCE_DELAY);
        self.schedule.reconcile_at = self.schedule.reconcile_at.min(Instant::now() + gather);
    }

    /// Drains the pending events. Returns true if any of them requires a reconcile.
    fn read_notifications(&mut self, [route, nft]: [bool; 2]) -> bool {
        let own_ports = [
            self.sockets.kernel.raw.port(),
            self.sockets.kernel.rtnl.port(),
            self.sockets.nft.port(),
        ];
        let devices = self.watched_ifindexes();
        let ranges = &self.target.desired.ranges;
        let mut has_host_changed = false;
        let is_relevant = |kind, payload: &[u8]| {
            has_host_changed = true;
            is_relevant_route_event(kind, payload, &devices, ranges)
        };
        let route = route && self.sockets.route_events.drain(&own_ports, is_relevant);
        let mut any_nft_event = false;
        let is_relevant = |kind, payload: &[u8]| {
            any_nft_event = true;
            has_host_changed |= is_foreign_nft_event(kind, payload);
            self.diagnostics.last_flush.record_event(kind, payload);
            is_relevant_nft_event(kind, payload)
        };
        let nft = nft && self.sockets.nft_events.drain(&own_ports, is_relevant);
        if any_nft_event || nft {
            self.fast_path.rules_changed();
        }
        if has_host_changed || route || nft {
            self.shared.host_changes.send_replace(());
        }
        route || nft
    }

    /// Waits for input or the next deadline. Returns which of the wake-up pipe, the route events
    /// and the nftables events are readable. Events are not polled while a reconcile is already
    /// scheduled: attaching a pod causes about 30 of them, and waking for each would slow it down.
    fn wait(&self) -> Result<[bool; 3], DataplaneError> {
        let due = self.schedule.reconcile_at.min(self.schedule.sysctl_check_at);
        let due = self.removal.reap_at.map_or(due, |at| at.min(due));
        let fds = [
            self.sockets.wakeup.as_fd(),
            self.sockets.route_events.fd(),
            self.sockets.nft_events.fd(),
        ];
        let mut fds = fds.map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        let polled = if self.schedule.debouncing { &mut fds[..1] } else { &mut fds[..] };
        thread::poll(polled, due).map_err(|e| netlink_error("wait for events", &e.into()))?;
        Ok(fds.map(|fd| fd.any().unwrap_or(false)))
    }

    fn process_inbox(&mut self) {
        thread::drain(&self.sockets.wakeup);
        let (intent, changes, generation, guard, commands) = {
            let mut inbox = lock(&self.shared.inbox);
            let Inbox { intent, changes, generation, guard, commands } = &mut *inbox;
            let (changes, commands) = (std::mem::take(changes), std::mem::take(commands));
            (intent.take(), changes, *generation, guard.take(), commands)
        };
        if let Some(guard) = guard {
            self.set_egress_guard(&guard);
        }
        if let Some(mut intent) = intent {
            pod_updates::update_intent(Arc::make_mut(&mut intent), &changes);
            self.apply_and_notify(generation, false, |driver| driver.apply_intent(&intent));
            self.target.previous_intent = None;
        } else if !changes.is_empty() {
            self.apply_and_notify(generation, true, |driver| driver.apply_pod_changes(&changes));
            // The plugin is wiring a pod, or a veth is about to be deleted, so a reconcile must
            // follow anyway. Skip the resulting events to leave the CPU to the process that waits
            // for the reply.
            self.debounce_reconcile();
        }
        for command in commands {
            match command {
                Command::ListWiredPods(reply) => {
                    let _ = reply.send(self.list_wired_pods());
                }
                Command::TickFastPath => self.schedule.sysctl_check_at = Instant::now(),
                Command::Stop => self.stop = true,
            }
        }
    }

    /// Runs `apply` to change the kernel, and publishes the result to waiting callers. Refreshing
    /// the status report is slow with many pods. After an `incremental` change that affected
    /// nothing else in the report, the refresh is left to the reconcile that follows every attach
    /// and release.
    fn apply_and_notify(
        &mut self,
        generation: u64,
        incremental: bool,
        apply: impl FnOnce(&mut Self) -> Result<(), DataplaneError>,
    ) {
        self.diagnostics.report_dirty = false;
        let result = apply(self).err();
        self.target.generation = generation;
        self.cache.rules_stale = result.is_some();
        if let Some(error) = &result {
            self.record_failure("rules not applied", error);
            self.schedule.reconcile_at =
                self.schedule.reconcile_at.min(Instant::now() + RECONCILE_RETRY_DELAY);
        }
        if !incremental || self.diagnostics.report_dirty || result.is_some() {
            self.publish_report();
        }
        self.shared.applied.send_replace(Applied { generation, result });
    }

    /// Applies a new intent (the agent's desired pods and peers) against the cached kernel state,
    /// without reading the kernel.
    fn apply_intent(&mut self, intent: &Arc<Intent>) -> Result<(), DataplaneError> {
        let similar = self.target.intent.as_ref().filter(|old| {
            old.ranges == intent.ranges
                && old.isolated == intent.isolated
                && old.own_addresses == intent.own_addresses
                && old.blocks == intent.blocks
                && old.defer_removals == intent.defer_removals
                && has_host_ports(old) == has_host_ports(intent)
        });
        let similar = similar.map(Arc::clone);
        if self.target.intent.as_ref().is_none_or(|old| old.ranges != intent.ranges) {
            // The effect of foreign rules on the new ranges is not known yet.
            self.schedule.reconcile_at = Instant::now();
        }
        self.target.previous_intent = self.target.intent.replace(Arc::clone(intent));
        self.wait_for_reaper();
        match similar {
            Some(old) => self.apply_peer_changes(&old, intent),
            None => self.sync_all(),
        }
    }

    /// Returns true while the desired state may be incomplete. Kernel objects are then removed only
    /// if something replaces them.
    fn defers_removals(&self) -> bool {
        self.target.intent.as_ref().is_none_or(|intent| intent.defer_removals)
    }

    /// Applies the difference between the cached kernel state and the desired state.
    fn sync_all(&mut self) -> Result<(), DataplaneError> {
        let plan = self.plan_all();
        let result = self.apply_rules_and_plan(&plan);
        self.cache.peers_in_sync = self.is_fully_applied(&plan);
        result
    }

    /// Applies the difference between the cached kernel state and the desired state, for pods only.
    fn sync_pods(&mut self) -> Result<(), DataplaneError> {
        self.compute_desired_pods();
        let plan = plan_pods(
            &self.target.desired,
            &self.target.pods,
            &self.cache.observed,
            self.defers_removals(),
        );
        self.apply_rules_and_plan(&plan)
    }

    fn apply_rules_and_plan(&mut self, plan: &Plan) -> Result<(), DataplaneError> {
        // Apply rules first, so that no pod is reachable before it is isolated.
        let result = self.apply_rules().map(drop);
        self.execute(plan);
        self.schedule_reap();
        result
    }

    /// Recomputes the whole desired state and returns the plan to reach it.
    fn plan_all(&mut self) -> Plan {
        self.compute_desired();
        let plan = plan(
            &self.target.desired,
            &self.target.pods,
            &self.cache.observed,
            self.defers_removals(),
        );
        self.diagnostics.conditions.insert(Check::Plan, plan.conditions.clone());
        plan
    }

    /// Recomputes the whole desired state.
    fn compute_desired(&mut self) {
        let intent = self.target.intent.clone().unwrap_or_default();
        self.fast_path.load(&self.config, &self.cache.observed, has_v6(&intent));
        self.config.fast_path = self.fast_path.needs_rules();
        self.config.fast_path_scope = self.fast_path.scope(&self.cache.observed);
        let ipv6 = intent.peers.values().any(|peer| peer.underlay.is_ipv6());
        let (mut facts, mut mtu) = node_facts(&self.config, &self.cache.observed, ipv6);
        // A VPN recreates its interface when it restarts. Pods that start meanwhile keep their MTU
        // for life, so the last known one is better than a guess.
        if facts.device.is_none() && self.target.facts.is_some() {
            mtu = self.target.mtu.clone();
            facts.mtu = mtu.value;
        }
        let too_large =
            super::mtu::check_configured_mtu(&self.config, &facts, &self.cache.observed, ipv6);
        let ipv6 = ipv6 || has_v6(&intent);
        let mut conditions = underlay_conditions(&facts, &mtu, ipv6, self.config.underlay.first());
        conditions.extend(too_large);
        if !intent.peers.is_empty() {
            conditions.extend(rp_filter_check::strict_uplink(&self.config, &self.cache.observed));
        }
        self.target.mtu = mtu;
        self.target.desired = desired(&intent, &facts);
        conditions.append(&mut self.target.desired.conditions);
        self.diagnostics.conditions.insert(Check::Intent, conditions);
        let missing: Vec<String> = self
            .target
            .desired
            .sysctls
            .keys()
            .filter(|path| !self.cache.observed.sysctls.contains_key(*path))
            .cloned()
            .collect();
        self.cache.observed.sysctls.extend(sysctl::read(missing));
        let underlay: Vec<_> = facts.underlay.iter().map(IpNet::addr).collect();
        self.target.facts = Some(facts);
        if !intent.ranges.is_empty() {
            let now = Instant::now();
            if has_host_ports(&intent) {
                self.cache.keep_port_chains_until = Some(now + PORT_CHAINS_GRACE_PERIOD);
            }
            // While removals are deferred, keep the chains of a previous agent run.
            let had_host_ports = || has_host_port(&self.cache.rules.elements);
            let in_grace_period =
                self.cache.keep_port_chains_until.is_some_and(|until| now < until);
            self.cache.has_port_chains =
                in_grace_period || intent.defer_removals && had_host_ports();
            let own = explicit_node_addresses(&self.cache.observed, &intent.own_addresses);
            self.target.ruleset = build_ruleset(RulesetParams {
                ranges: &intent.ranges,
                isolated: &intent.isolated,
                host_ports: self.cache.has_port_chains,
                node_addresses: own.as_deref(),
                overlay: &Vec::from_iter(self.target.desired.addrs.iter().map(|(_, it)| it.addr())),
                underlay: &underlay,
                snat_sources: &crate::facts::snat_sources(&self.cache.observed),
                guard: &self.target.guard,
                config: &self.config,
            });
        }
        self.compute_desired_pods();
    }

    fn compute_desired_pods(&mut self) {
        self.diagnostics.report_dirty = true;
        let intent = self.target.intent.clone().unwrap_or_default();
        self.target.pods = desired_pods(&intent);
        let (elements, conflicts) = elements(&intent);
        self.target.elements = elements;
        self.target.elements.extend(self.target.guard.elements.clone());
        self.diagnostics.conditions.insert(Check::HostPorts, conflicts);
    }

    /// Brings weft's nftables table up to date. Returns a description of the change, if any.
    fn apply_rules(&mut self) -> Result<Option<&'static str>, DataplaneError> {
        let Some(intent) = self.target.intent.as_ref().filter(|intent| !intent.ranges.is_empty())
        else {
            return Ok(None);
        };
        let mut desired_elements = self.target.elements.clone();
        if intent.defer_removals {
            let kept = self.cache.rules.elements.iter().filter(|(key, _)| !is_guard_element(key));
            for (key, value) in kept {
                desired_elements.entry(key.clone()).or_insert_with(|| value.clone());
            }
        }
        if self.cache.rules.table == self.target.ruleset.table {
            if self.cache.rules.elements == desired_elements {
                return Ok(None);
            }
            if transaction::update_elements(
                &mut self.sockets.nft,
                &self.cache.rules.elements,
                &desired_elements,
            )
            .is_ok()
            {
                conntrack::flush_stale_host_ports(
                    &self.shared.sweeper,
                    &self.cache.rules.elements,
                    &desired_elements,
                );
                tracing::debug!(
                    elements = desired_elements.len(),
                    "updated the sets of table weft"
                );
                self.cache.rules.elements = desired_elements;
                return Ok(Some("restore nftables ruleset elements"));
            }
            // The cached state was outdated. The full replacement below does not depend on it.
        }
        transaction::log_replacement(&self.cache.rules.table, &self.target.ruleset.table);
        transaction::replace(&mut self.sockets.nft, &self.target.ruleset, &desired_elements)
            .map_err(|e| nftables_error("replace table weft", e))?;
        conntrack::flush_missing_snat(&self.shared.sweeper, intent);
        conntrack::flush_stale_host_ports(
            &self.shared.sweeper,
            &self.cache.rules.elements,
            &desired_elements,
        );
        self.cache.rules =
            ObservedRules { table: self.target.ruleset.table.clone(), elements: desired_elements };
        Ok(Some("restore nftables ruleset"))
    }

    /// Returns the indexes of weft's devices and the underlay devices.
    fn watched_ifindexes(&self) -> Vec<u32> {
        let own = underlay(&self.cache.observed, &self.config.underlay);
        self.cache
            .observed
            .links
            .iter()
            .filter(|(name, _)| is_weft_device(name) || own.iter().any(|(dev, _)| dev == *name))
            .map(|(_, link)| link.index)
            .collect()
    }

    fn list_wired_pods(&mut self) -> Result<Vec<WiredPod>, DataplaneError> {
        let links = observe::all_links(&mut self.sockets.kernel.raw);
        let links = links.map_err(|e| netlink_error("read links", &e))?;
        let pod = |(host_ifname, link): (String, super::model::Link)| {
            Some(WiredPod { host_ifname, ifindex: link.index, alias: link.alias? })
        };
        Ok(links.into_iter().filter_map(pod).collect())
    }
}

/// Returns the underlay problems that this node can detect locally. `ipv6` is true if pods or
/// tunnels use IPv6. `configured` is the node's configured underlay address.
pub(crate) fn underlay_conditions(
    facts: &NodeFacts,
    mtu: &Mtu,
    ipv6: bool,
    configured: Option<&IpAddr>,
) -> Vec<Condition> {
    let mut found = Vec::new();
    // The kernel disables IPv6 on a device with an MTU below `MIN_MTU`. IPv4 still works with the
    // smaller MTU that some VPNs leave, such as Tailscale's 1280 bytes.
    let min_mtu = if ipv6 { MIN_MTU } else { MIN_MTU4 };
    if mtu.value < min_mtu {
        found.push(condition(
            Reason::MtuTooSmall,
            format!("overlay MTU {} ({}) is below {min_mtu}", mtu.value, mtu.source),
            "raise the MTU of the underlay interface; if the environment variable MTU is set, \
             unset it",
        ));
    }
    if facts.underlay.is_empty() {
        let (message, hint) = match configured {
            Some(address) => (
                format!("the underlay address {address} is not on this node"),
                "restore the address on this node; without NODE_IP the agent switches to a new \
                 address automatically. If NODE_IP is set to it, correct NODE_IP and restart the \
                 agent, or remove NODE_IP from the DaemonSet, where it applies to every node. If \
                 UPLINK is set, assign an address to that interface",
            ),
            None => (
                "no underlay address found on this node".to_owned(),
                "give the node an address and a default route",
            ),
        };
        found.push(condition(Reason::NoUnderlay, message, hint));
    }
    found
}

pub(crate) fn nftables_error(what: &str, why: NetlinkError) -> DataplaneError {
    DataplaneError::Nftables { what: what.to_owned(), why }
}
