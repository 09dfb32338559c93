//! The load balancer's decisions. The core does no I/O, and gets the time as an argument.
//!
//! ```text
//! apply(input) ─► step(now) ─► the engine writes the rules ─► announce(results)
//! ```

mod effects;
mod inputs;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use weft_config::Config;
use weft_dataplane::EgressGuard;
use weft_host::debug_log;
use weft_layer2::Report;
use weft_netlink::socket::NetlinkError;
use weft_proto::Family;
use weft_proto::api::Reason;
use weft_proto::api::load_balancer::{LoadBalancerStatus, VirtualIpStatus};

pub(crate) use self::effects::{
    Announcements, Observations, RuleUpdate, Step, TableContents, TableUpdate,
};
pub(crate) use self::inputs::Input;
use self::inputs::Inputs;
use crate::allocate::{allocate, is_managed};
use crate::api::writer::{NewStatus, Writes, service_update};
use crate::cache::Snapshot;
use crate::cluster::ClusterView;
use crate::guard::has_guard_inputs;
use crate::nft::PreviousRules;
use crate::plan::Context;
use crate::plan::addresses::{collect_virtual_ips, layer2_requests};
use crate::plan::canary::plan_path;
use crate::plan::drain::{offer_routes, preference};
use crate::plan::egress::{Attachment, EgressPlan, plan_egress};
use crate::plan::frontends::{BackendChange, ServiceAddress, diff_backends, plan_service};
use crate::plan::guard::plan_guard;
use crate::plan::host::{ClientPaths, ProbeTargets};
use crate::plan::return_path::own_capabilities;
use crate::plan::routes::plan_sessions;
use crate::plan::routing::RoutingPlan;
use crate::problem::{Problem, Subject};
use crate::readiness::{Evidence, Readiness};
use crate::report::{
    address_problems, describe_addresses, describe_pools, hidden_clients, log_changes,
};
use crate::store::Changes;

/// How long a starting agent waits for the API server before it uses the cache file, which may be
/// older than the kernel's rules.
const CACHE_FALLBACK_DELAY: Duration = Duration::from_secs(3);
/// How long a problem must last before it is reported. Elections and status updates take less.
const PROBLEM_DEBOUNCE_DELAY: Duration = Duration::from_secs(5);

/// What a starting agent finds.
pub(crate) struct Startup {
    pub config: Arc<Config>,
    pub cluster: ClusterView,
    pub report: Report,
    pub attachments: Vec<Attachment>,
    /// The contents of the cache file, if there is one.
    pub snapshot: Option<Snapshot>,
    pub previous_rules: PreviousRules,
    /// Returns the time for deadlines that other nodes read.
    pub wall_clock: fn() -> Timestamp,
}

pub(crate) struct Core {
    inputs: Inputs,
    wall_clock: fn() -> Timestamp,
    /// When the cache file may be used, if there is one.
    use_cache_at: Option<Instant>,
    is_cache_outdated: bool,
    /// `None` once this run has begun to write its own rules.
    previous_rules: Option<PreviousRules>,
    kernel_error: Option<NetlinkError>,
    services: BTreeMap<String, Vec<ServiceAddress>>,
    service_writes: Writes,
    readiness: Readiness,
    /// The plan behind the rules that are being written.
    pending_egress: EgressPlan,
    /// The names of the routers that have an established BGP session.
    established_routers: Vec<String>,
    /// The addresses as they were last announced.
    addresses: Vec<VirtualIpStatus>,
    allocation_problems: Vec<Problem>,
    plan_problems: Vec<Problem>,
    /// When each object's problem with each reason was first seen.
    problem_starts: BTreeMap<(Option<Subject>, Reason), Instant>,
}

impl Core {
    pub(crate) fn new(startup: Startup, now: Instant) -> Self {
        let Startup { config, cluster, report, attachments, snapshot, previous_rules, wall_clock } =
            startup;
        let use_cache_at = snapshot.is_some().then(|| now + CACHE_FALLBACK_DELAY);
        let mut inputs = Inputs::restore(config, cluster, snapshot.unwrap_or_default());
        inputs.lan.report = report;
        inputs.lan.claimed.extend(&previous_rules.claimed);
        inputs.attachments = attachments;
        Self {
            inputs,
            wall_clock,
            use_cache_at,
            is_cache_outdated: false,
            previous_rules: Some(previous_rules),
            kernel_error: None,
            services: BTreeMap::new(),
            service_writes: Writes::new(),
            readiness: Readiness::default(),
            pending_egress: EgressPlan::default(),
            established_routers: Vec::new(),
            addresses: Vec::new(),
            allocation_problems: Vec::new(),
            plan_problems: Vec::new(),
            problem_starts: BTreeMap::new(),
        }
    }

    pub(crate) fn apply(&mut self, input: Input) {
        self.inputs.apply(input);
    }

    /// Makes the next step write all rules, because another program has changed them.
    pub(crate) fn record_damage(&mut self) {
        self.inputs.store.changes.other = true;
        self.previous_rules = None;
    }

    /// Returns true if the last write of the rules has failed for any family.
    pub(crate) fn has_write_failed(&self) -> bool {
        self.kernel_error.is_some()
    }

    /// Returns the keys of the BGP passwords that are needed.
    pub(crate) fn password_keys(&self) -> Vec<String> {
        self.inputs
            .settings
            .routers
            .values()
            .filter_map(|router| router.password_key.clone())
            .collect()
    }

    /// Returns the endpoints on this node that the load balancer's rules send new connections to.
    pub(crate) fn probe_targets(&self) -> ProbeTargets {
        let frontends = self.services.values().flatten().flat_map(|service| &service.frontends);
        let local = frontends.flat_map(|(_, backends)| &backends.local);
        ProbeTargets {
            ports: local.map(|endpoint| (endpoint.ip(), endpoint.port())).collect(),
            overlay: self.inputs.cluster.own_overlay().into(),
        }
    }

    pub(crate) fn client_paths(&self) -> ClientPaths {
        let Inputs { settings, lan, cluster, .. } = &self.inputs;
        let interfaces = settings.pools.values().flat_map(|pool| {
            pool.addresses.iter().filter_map(move |range| lan.interface(range.first, pool))
        });
        ClientPaths {
            links: interfaces.map(|interface| interface.index).collect(),
            overlay: cluster.own_overlay().into(),
        }
    }

    /// Returns the contents for the cache file if they have changed since the last call.
    pub(crate) fn take_snapshot(&mut self) -> Option<Snapshot> {
        std::mem::take(&mut self.is_cache_outdated).then(|| self.inputs.snapshot())
    }

    /// Returns when a step after `now` is due even without an input.
    pub(crate) fn next_deadline(&self, now: Instant) -> Option<Instant> {
        self.use_cache_at.filter(|at| now < *at)
    }

    /// Decides what follows from the inputs since the last step.
    pub(crate) fn step(&mut self, now: Instant) -> Step {
        let store = &self.inputs.store;
        if !store.watches.is_complete() && self.use_cache_at.is_none_or(|at| now < at) {
            return self.plan_first_guard().map_or(Step::Idle, Step::PublishGuard);
        }
        self.inputs.store.changes.other |=
            self.inputs.drain.update(store.objects.is_cordoned(), now);
        if self.inputs.store.changes == Changes::default() {
            return Step::Idle;
        }
        self.is_cache_outdated = true;
        let mut changes = std::mem::take(&mut self.inputs.store.changes);
        if changes.settings || changes.allocation || !changes.services.is_empty() {
            tracing::debug!(
                services = %debug_log::list(&changes.services),
                settings = changes.settings,
                allocation = changes.allocation,
                "load balancer inputs changed"
            );
        }
        if changes.settings {
            self.inputs.settings = self.inputs.validate_settings();
            changes.services.extend(self.inputs.store.objects.services.keys().cloned());
        }
        // The nodes' addresses are assigned according to the endpoints.
        let may_reallocate = changes.settings
            || changes.allocation
            || self.inputs.config.load_balancer.uses_node_addresses;
        if may_reallocate {
            self.check_allocation();
        }
        let needs_all_rules = may_reallocate || changes.other || self.kernel_error.is_some();
        self.record_endpoint_nodes(&changes.services, now);
        match self.plan_services(changes.services) {
            Some(backends) if !needs_all_rules => Step::ReplaceBackends(backends),
            _ => Step::WriteRules(self.plan_rules(now)),
        }
    }

    fn plan_first_guard(&self) -> Option<EgressGuard> {
        if !has_guard_inputs(&self.inputs.store) {
            return None;
        }
        self.plan_guard(Context {
            settings: &self.inputs.validate_settings(),
            ..self.inputs.context()
        })
    }

    /// The guard of the previous run stays for as long as that run's egress rules do.
    fn plan_guard(&self, context: Context<'_>) -> Option<EgressGuard> {
        let keeps_previous =
            self.previous_rules.as_ref().is_some_and(|rules| rules.classifies_pods);
        (!keeps_previous).then(|| plan_guard(context, &self.inputs.attachments))
    }

    fn record_endpoint_nodes(&mut self, keys: &BTreeSet<String>, now: Instant) {
        let Inputs { store, history, .. } = &mut self.inputs;
        for key in keys {
            if store.objects.services.contains_key(key) {
                let endpoints = store.objects.slices_of(key).flat_map(|slice| &slice.endpoints);
                history.record_endpoints(
                    key,
                    &endpoints.map(|endpoint| &*endpoint.node).collect(),
                    now,
                );
            }
        }
    }

    /// Plans these Services again. Returns the changes, or `None` if more than backends has changed.
    fn plan_services(&mut self, keys: BTreeSet<String>) -> Option<Vec<BackendChange>> {
        let (context, mut changes) = (self.inputs.context(), Vec::new());
        for key in keys {
            let service = context.objects.services.get(&key);
            let managed =
                service.filter(|service| is_managed(&context.config.load_balancer, service));
            let old = self.services.remove(&key).unwrap_or_default();
            let new = managed.map_or_default(|service| plan_service(context, &key, service));
            changes.push(diff_backends(&old, &new));
            if !new.is_empty() {
                self.services.insert(key, new);
            }
        }
        Some(changes.into_iter().collect::<Option<Vec<_>>>()?.concat())
    }

    /// Finds the Services whose status must change. Every node does so, to report their problems.
    fn check_allocation(&mut self) {
        let Inputs { config, store, .. } = &self.inputs;
        let lacks_nodes =
            config.load_balancer.uses_node_addresses && !store.all_nodes_watch.has_listed("nodes");
        if !store.watches.is_complete() || lacks_nodes {
            return;
        }
        let context = self.inputs.context();
        let Context { objects, cluster, .. } = context;
        let unconfirmed = std::mem::take(&mut self.service_writes).into_iter().filter_map(
            |((subject, version), status)| {
                let NewStatus::Assigned(assignment) = status else { return None };
                (objects.services.get(&subject.key)?.metadata.resource_version == version)
                    .then_some((subject.key, assignment.addresses))
            },
        );
        let assignments = allocate(context, &unconfirmed.collect(), (self.wall_clock)());
        self.allocation_problems.clear();
        for (key, service) in &objects.services {
            let (subject, assignment) =
                (Subject::new("Service", &service.metadata), assignments.get(key));
            let update = service_update(service, assignment);
            let pending = |why| subject.author_problem(Reason::LoadBalancerPending, why);
            let unassigned = assignment.and_then(|assignment| assignment.error.as_deref());
            // The author can make every write fail. Other causes have conditions of their own.
            let unwritten = || {
                let hint = "if that persists, look for NoQuorum or KubernetesDenied in `agent status --all`";
                pending("the consensus leader has not updated its status")
                    .with_hint(hint.to_owned())
            };
            self.allocation_problems
                .extend(unassigned.map(pending).or_else(|| update.is_some().then(unwritten)));
            if let Some(status) = update.filter(|_| cluster.is_leader) {
                let version = service.metadata.resource_version.clone();
                self.service_writes.insert((subject, version), status);
            }
        }
    }

    /// Plans all rules. The engine also calls this after [`Step::ReplaceBackends`] has failed.
    pub(crate) fn plan_rules(&mut self, now: Instant) -> RuleUpdate {
        let (context, services) = (self.inputs.context(), || self.services.values().flatten());
        let virtual_ips = collect_virtual_ips(context, services());
        self.plan_problems.clear();
        self.pending_egress =
            plan_egress(context, &virtual_ips, &self.inputs.attachments, &mut self.plan_problems);
        if let Some(previous) = &mut self.previous_rules
            && !previous.are_needed(context.cluster, services(), now)
        {
            let is_listed = self.inputs.store.watches.is_complete();
            let source = if is_listed { "the API server" } else { "its cache file" };
            tracing::info!("the load balancer starts with the objects from {source}");
            self.previous_rules = None;
        }
        let egress = &self.pending_egress;
        let routing =
            self.previous_rules.is_none().then(|| RoutingPlan::new(context, &virtual_ips, egress));
        let tables = Family::ALL.map(|family| match &routing {
            None => TableUpdate::Keep,
            Some(routing) => TableUpdate::plan(family, context, &virtual_ips, egress, routing),
        });
        RuleUpdate { guard: self.plan_guard(context), routing, tables }
    }

    /// Takes the results of writing a [`RuleUpdate`]. While the rules of the previous run stay, the
    /// service proxy forwards the packets to a new address.
    pub(crate) fn announce(&mut self, results: &[Result<(), NetlinkError>; 2]) -> Announcements {
        let families_where = |is_ok: bool| {
            let all = Family::ALL.into_iter().zip(results);
            all.filter(move |(_, result)| result.is_ok() == is_ok).map(|(family, _)| family)
        };
        let working_families: Vec<_> =
            families_where(true).filter(|_| self.previous_rules.is_none()).collect();
        // A single error is usually a concurrent change, which the next attempt repairs.
        let failed_families =
            Vec::from_iter(families_where(false).filter(|_| self.kernel_error.is_some()));
        self.kernel_error = results.iter().find_map(|result| result.clone().err());

        let is_complete = self.inputs.store.watches.is_complete() && self.previous_rules.is_none();
        let mut egress = std::mem::take(&mut self.pending_egress);
        let writes = self.plan_writes(&mut egress, is_complete);
        let context = self.inputs.context();
        let virtual_ips = collect_virtual_ips(context, self.services.values().flatten());
        let find_password = |key: &str| self.inputs.password(key);
        let mut sessions = plan_sessions(
            context,
            &virtual_ips,
            &find_password,
            &failed_families,
            &mut self.plan_problems,
        );
        let (drain, preference) = (&self.inputs.drain, preference(context.objects));
        drain.withdraw_covered(preference, &mut sessions);
        let offer = offer_routes(preference, &virtual_ips, &sessions, &self.established_routers);
        self.plan_problems.extend(address_problems(context, &virtual_ips));
        let established =
            sessions.iter().filter(|(peer, _)| self.established_routers.contains(&peer.name));
        let announced = Vec::from_iter(established.map(|(_, routes)| routes));
        let status = LoadBalancerStatus {
            synced: is_complete && self.kernel_error.is_none(),
            addresses: describe_addresses(context, &virtual_ips, &announced),
            pools: describe_pools(context, &virtual_ips),
            acquisitions: context.lan.report.acquisitions,
            bgp_sessions: Vec::new(),
        };
        let elections =
            layer2_requests(context, &virtual_ips, &failed_families, drain.is_rebalancing());
        log_changes(&self.addresses, &status.addresses);
        self.addresses.clone_from(&status.addresses);
        let capabilities = self.previous_rules.is_none().then(|| own_capabilities(context));
        let canaries =
            context.cluster.canary.iter().filter(|it| working_families.contains(&Family::of(**it)));
        let canary_paths =
            canaries.filter_map(|canary| plan_path(context, &virtual_ips, *canary)).collect();
        let traffic = effects::plan_traffic(context, &virtual_ips);
        let in_use = BTreeSet::from_iter(virtual_ips.into_keys());
        self.inputs.lan.claimed.retain(|address| in_use.contains(address));
        self.inputs.history.retain_addresses(&in_use);
        Announcements {
            capabilities,
            canary_paths,
            traffic,
            working_families,
            elections,
            sessions,
            offer,
            status,
            writes,
            egress,
        }
    }

    /// Returns the status updates of Services, and those of EgressIPs if all objects are known.
    fn plan_writes(&mut self, egress: &mut EgressPlan, is_complete: bool) -> Writes {
        let mut writes = self.service_writes.clone();
        let conditions = self.readiness.due().iter();
        writes
            .extend(conditions.map(|(key, ready)| (key.clone(), NewStatus::Ready(ready.clone()))));
        for (metadata, nodes) in egress.share_updates.drain(..).filter(|_| is_complete) {
            let subject = Subject::new("EgressIP", &metadata);
            self.plan_problems.push(subject.problem(
                Reason::EgressIpBlocked,
                "this node cannot record its share of the ports in the status",
            ));
            writes.insert((subject, metadata.resource_version), NewStatus::PortShares(nodes));
        }
        writes
    }

    /// Schedules retries, and returns the problems that have lasted long enough to be reported.
    pub(crate) fn maintain(&mut self, observed: Observations, now: Instant) -> Vec<Problem> {
        let established = observed.sessions.iter().filter(|session| session.is_established);
        let routers = Vec::from_iter(established.map(|session| session.name.clone()));
        self.inputs.store.changes.other |= self.kernel_error.is_some()
            || self.previous_rules.is_some()
            || routers != self.established_routers;
        self.established_routers = routers;
        let Inputs { store, history, .. } = &mut self.inputs;
        history.retain_services(|key| store.objects.services.contains_key(key));
        store.changes.services.extend(history.end_drains(now));
        self.is_cache_outdated |= observed.probed_nodes != self.inputs.probed_nodes;
        self.inputs.probed_nodes = observed.probed_nodes;

        let problems = self.current_problems(observed.problems, &observed.sessions);
        let evidence = Evidence {
            context: self.inputs.context(),
            is_current: self.inputs.store.watches.is_complete()
                && self.inputs.store.watches.failures.is_empty()
                && self.previous_rules.is_none(),
            has_rules: self.kernel_error.is_none(),
            problems: &problems,
            sessions: &observed.sessions,
            addresses: &self.addresses,
        };
        self.inputs.store.changes.other |= self.readiness.update(&evidence, now);

        let previous_starts = std::mem::take(&mut self.problem_starts);
        if tracing::enabled!(tracing::Level::DEBUG) {
            log_new_problems(&problems, &previous_starts);
        }
        let mut lasting = Vec::new();
        for problem in problems {
            let key = (problem.subject.clone(), problem.condition.reason.clone());
            let start = previous_starts.get(&key).copied().unwrap_or(now);
            let is_first_of_its_kind = self.problem_starts.insert(key, start).is_none();
            if is_first_of_its_kind && now.duration_since(start) >= PROBLEM_DEBOUNCE_DELAY {
                lasting.push(problem);
            }
        }
        lasting
    }

    fn current_problems(
        &self,
        others: Vec<Problem>,
        sessions: &[weft_bgp::PeerStatus],
    ) -> Vec<Problem> {
        let Inputs { store, settings, lan, .. } = &self.inputs;
        let mut all =
            [&settings.problems[..], &self.allocation_problems, &self.plan_problems].concat();
        let rejected = self
            .kernel_error
            .as_ref()
            .map(|error| format!("cannot install the forwarding rules: {error}"));
        for why in lan.report.error.iter().chain(&rejected) {
            all.push(Problem::new(Reason::LoadBalancerFailed, why));
        }
        all.extend(others);
        all.extend(hidden_clients(&self.inputs.host, || self.probe_targets()));
        if let Some((resource, (why, auth_problem))) = store.watches.failures.first_key_value() {
            let message = format!("cannot watch {resource}: {why}");
            let mut stale = Problem::new(Reason::LoadBalancerStale, &message);
            if let Some(auth_problem) = auth_problem {
                auth_problem.hint().clone_into(&mut stale.condition.hint);
            }
            all.push(stale);
        }
        for session in sessions {
            if let Some((why, router)) =
                session.problem.as_ref().zip(store.objects.routers.get(&session.name))
            {
                all.push(
                    Subject::new("BGPRouter", &router.metadata)
                        .problem(Reason::BgpSessionDown, why),
                );
            }
        }
        all
    }
}

/// Logs problems when they start, including those that end too soon to become conditions.
fn log_new_problems(problems: &[Problem], known: &BTreeMap<(Option<Subject>, Reason), Instant>) {
    let new = problems.iter().filter(|problem| {
        !known.contains_key(&(problem.subject.clone(), problem.condition.reason.clone()))
    });
    for Problem { condition, .. } in debug_log::limit("load balancer problems", new) {
        tracing::debug!(
            reason = ?condition.reason,
            cause = condition.message,
            "load balancer problem detected"
        );
    }
}
