//! The thread that turns the inputs into nftables rules, announcements and status updates.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, watch};
use weft_bgp::Speaker;
use weft_config::Config;
use weft_host::lock;
use weft_layer2::{NodeKey, Report, Request};
use weft_netlink::socket::NetlinkError;
use weft_proto::Family;
use weft_proto::api::Reason;
use weft_proto::api::load_balancer::LoadBalancerStatus;

use crate::allocate::{allocate, is_managed};
use crate::api::writer::{NewStatus, Writes, service_update};
use crate::cache::{Cache, Snapshot};
use crate::cluster::ClusterView;
use crate::guard::{GuardPublisher, has_guard_inputs};
use crate::nft::{Frontends, PreviousRules, RuleInputs, TableWriter, shared_elements};
use crate::plan::Context;
use crate::plan::addresses::{VirtualIps, collect_virtual_ips, layer2_requests};
use crate::plan::egress::{Attachment, EgressPlan, plan_egress};
use crate::plan::frontends::{BackendChange, ServiceAddress, diff_backends, plan_service};
use crate::plan::guard::plan_guard;
use crate::plan::lan::LanView;
use crate::plan::routes::{PASSWORD_SECRET, Passwords, plan_sessions};
use crate::problem::{Problem, Subject};
use crate::report::{address_problems, describe_addresses, describe_pools};
use crate::settings::Settings;
use crate::stale_flows::StaleFlows;
use crate::store::{ApiUpdate, Changes, Store};

/// Interval of retries after kernel errors, of conntrack cleanups, and of the search for problems.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a starting agent waits for the API server before it uses the cache file, which may be
/// older than the kernel's rules.
const CACHE_FALLBACK_DELAY: Duration = Duration::from_secs(3);
/// How long a problem must last before it is reported. Elections and status updates take less.
const PROBLEM_DEBOUNCE_DELAY: Duration = Duration::from_secs(5);

/// A message to the engine.
pub(crate) enum Input {
    Api(Box<ApiUpdate>),
    Cluster(ClusterView),
    Attachments(Vec<Attachment>),
    /// The BGP passwords, or why they cannot be read.
    Passwords(Result<Passwords, String>),
    /// A tick of the elections, with their state if it has changed.
    Tick(Option<Report>),
}

impl From<ApiUpdate> for Input {
    fn from(update: ApiUpdate) -> Self {
        Self::Api(Box::new(update))
    }
}

/// The state that the engine shares with the other threads and tasks.
pub(crate) struct Outputs {
    pub status: Mutex<LoadBalancerStatus>,
    pub problems: Mutex<Vec<Problem>>,
    /// `None` until the engine has written its rules.
    pub elections: Mutex<Option<Arc<BTreeMap<IpAddr, Request>>>>,
    pub writes: watch::Sender<Writes>,
    /// The keys of the BGP passwords that are needed.
    pub password_keys: watch::Sender<Vec<String>>,

    pub cache: Cache,
    pub speaker: Speaker,
    pub stale_flows: StaleFlows,
    pub egress: Mutex<EgressPlan>,
    pub guard: GuardPublisher,
    pub port_shortage: Mutex<Option<Problem>>,
    /// The nodes that have answered the failure detector, in this run or an earlier one.
    pub probed_nodes: Mutex<BTreeSet<String>>,
}

/// Everything that the plans are made from.
struct Inputs {
    config: Arc<Config>,
    store: Store,
    settings: Settings,
    cluster: ClusterView,
    lan: LanView,
    attachments: Vec<Attachment>,
    passwords: Passwords,
    /// Why the last attempt to read `passwords` failed.
    password_error: Option<String>,
    /// A copy of [`Outputs::probed_nodes`], for the cache file.
    probed_nodes: BTreeSet<String>,
}

impl Inputs {
    fn context(&self) -> Context<'_> {
        let Self { config, store, settings, cluster, lan, .. } = self;
        Context { config, objects: &store.objects, settings, cluster, lan }
    }

    fn apply(&mut self, input: Input) {
        let (was_complete, changes) = (self.store.watches.is_complete(), &mut self.store.changes);
        match input {
            Input::Api(update) => self.store.apply(*update),
            Input::Cluster(cluster) if cluster != self.cluster => {
                self.lan.update(self.lan.report.clone(), &cluster);
                (self.cluster, changes.settings) = (cluster, true);
            }
            Input::Attachments(all) => {
                self.attachments = all;
                changes.other |= !self.store.objects.egress_ips.is_empty();
            }
            Input::Passwords(Ok(all)) => {
                changes.other |= self.password_error.take().is_some() || all != self.passwords;
                self.passwords = all;
            }
            Input::Passwords(Err(why)) => {
                changes.other |= self.password_error.replace(why) != self.password_error;
            }
            Input::Tick(Some(report)) => {
                changes.settings |= self.lan.update(report, &self.cluster);
                changes.other = true;
            }
            Input::Cluster(_) | Input::Tick(None) => {}
        }
        self.store.changes.allocation |= was_complete != self.store.watches.is_complete();
    }

    /// Returns the BGP password with this key, or why it is unknown.
    fn password(&self, key: &str) -> Result<String, String> {
        self.passwords.get(key).cloned().ok_or_else(|| match &self.password_error {
            Some(why) => format!("cannot read the Secret {PASSWORD_SECRET}: {why}"),
            None => format!("the Secret {PASSWORD_SECRET} has no key `{key}`"),
        })
    }

    fn snapshot(&mut self) -> Snapshot {
        Snapshot {
            objects: self.store.objects.clone(),
            valid_specs: self.settings.valid_specs.clone(),
            passwords: self.passwords.clone(),
            lan: self.lan.clone(),
            probed_nodes: self.probed_nodes.clone(),
        }
    }
}

pub(crate) struct Engine {
    inputs: Inputs,
    outputs: Arc<Outputs>,
    is_cache_outdated: bool,
    /// When the cache file may be used, if there is one.
    use_cache_at: Option<Instant>,
    tables: [TableWriter; 2],
    /// `None` once this run has begun to write its own rules.
    previous_rules: Option<PreviousRules>,
    kernel_error: Option<NetlinkError>,
    services: BTreeMap<String, Vec<ServiceAddress>>,
    service_writes: Writes,
    /// The names of the routers that have an established BGP session.
    established_routers: Vec<String>,
    allocation_problems: Vec<Problem>,
    plan_problems: Vec<Problem>,
    /// When each object's problem with each reason was first seen.
    problem_starts: BTreeMap<(Option<Subject>, Reason), Instant>,
}

impl Engine {
    pub(crate) fn open(
        config: Arc<Config>,
        outputs: Arc<Outputs>,
        cluster: ClusterView,
        report: Report,
        attachments: Vec<Attachment>,
    ) -> Result<Self, NetlinkError> {
        let (snapshot, me) = (outputs.cache.load(), NodeKey::of(&cluster.me));
        let use_cache_at = snapshot.is_some().then(|| Instant::now() + CACHE_FALLBACK_DELAY);
        let Snapshot { objects, valid_specs, passwords, mut lan, probed_nodes } =
            snapshot.unwrap_or_default();
        let previous_rules = PreviousRules::read()?;
        lan.claimed.extend(&previous_rules.claimed);
        lock(&outputs.probed_nodes).clone_from(&probed_nodes);
        let (mut store, settings) = (
            Store { objects, ..Store::default() },
            Settings { valid_specs, ..Settings::default() },
        );
        store.changes.settings = true;
        let open_table = |family| TableWriter::open(family, me, outputs.stale_flows.clone());
        let tables = [open_table(Family::V4)?, open_table(Family::V6)?];
        Ok(Self {
            inputs: Inputs {
                config,
                store,
                settings,
                cluster,
                lan: LanView { report, ..lan },
                attachments,
                passwords,
                password_error: None,
                probed_nodes,
            },
            outputs,
            is_cache_outdated: false,
            use_cache_at,
            tables,
            previous_rules: Some(previous_rules),
            kernel_error: None,
            services: BTreeMap::new(),
            service_writes: Writes::new(),
            established_routers: Vec::new(),
            allocation_problems: Vec::new(),
            plan_problems: Vec::new(),
            problem_starts: BTreeMap::new(),
        })
    }

    /// Handles inputs until `should_stop` returns true, and then writes the cache file.
    pub(crate) fn run(mut self, mut queue: mpsc::Receiver<Input>, should_stop: impl Fn() -> bool) {
        let mut maintained_at = Instant::now();
        while let Some(first) = queue.blocking_recv().filter(|_| !should_stop()) {
            let queued = (0..queue.len()).map_while(|_| queue.try_recv().ok());
            [first].into_iter().chain(queued).for_each(|input| self.inputs.apply(input));
            let store = &mut self.inputs.store;
            if self.tables.each_mut().map(TableWriter::is_repair_due).contains(&true) {
                (store.changes.other, self.previous_rules) = (true, None);
            }
            let has_state = store.watches.is_complete()
                || self.use_cache_at.is_some_and(|at| Instant::now() >= at);
            if has_state && store.changes != Changes::default() {
                self.reconcile();
            } else if !has_state && has_guard_inputs(store) {
                self.publish_first_guard();
            }
            if maintained_at.elapsed() >= MAINTENANCE_INTERVAL {
                self.maintain();
                maintained_at = Instant::now();
            }
        }
        self.schedule_cache_write();
    }

    fn schedule_cache_write(&mut self) {
        if std::mem::take(&mut self.is_cache_outdated) {
            self.outputs.cache.schedule_write(self.inputs.snapshot());
        }
    }

    /// Releases the pods that need no egress IP while Services are still being listed.
    fn publish_first_guard(&self) {
        let context = self.inputs.context();
        let Context { config, objects, settings, cluster, .. } = context;
        let settings = &Settings::validate(
            &config.load_balancer,
            objects,
            &cluster.pod_cidrs,
            &settings.valid_specs,
        );
        self.publish_guard(Context { settings, ..context });
    }

    /// The guard of the previous run stays for as long as that run's egress rules do.
    fn publish_guard(&self, context: Context<'_>) {
        if !self.previous_rules.as_ref().is_some_and(|rules| rules.classifies_pods) {
            self.outputs.guard.publish(plan_guard(context, &self.inputs.attachments));
        }
    }

    fn reconcile(&mut self) {
        let Inputs { config, store, settings, cluster, .. } = &mut self.inputs;
        let mut changes = std::mem::take(&mut store.changes);
        if changes.settings {
            *settings = Settings::validate(
                &config.load_balancer,
                &store.objects,
                &cluster.pod_cidrs,
                &settings.valid_specs,
            );
            changes.services.extend(store.objects.services.keys().cloned());
            send_if_changed(
                &self.outputs.password_keys,
                settings.routers.values().filter_map(|it| it.password_key.clone()).collect(),
            );
        }
        // The nodes' addresses are assigned according to the endpoints.
        let may_reallocate =
            changes.settings || changes.allocation || config.load_balancer.uses_node_addresses;
        if may_reallocate {
            self.check_allocation();
        }
        let backend_changes =
            self.plan_services(changes.services).filter(|_| !may_reallocate && !changes.other);
        // Most changes only replace endpoints. Their cost must not grow with the number of addresses.
        let is_applied = self.kernel_error.is_none()
            && backend_changes.is_some_and(|all| {
                self.tables.iter_mut().all(|table| table.replace_backends(&all).is_ok())
            });
        if !is_applied {
            self.apply_plans();
        }
        self.is_cache_outdated = true;
    }

    /// Plans these Services again. Returns the changes, or `None` if more than backends has changed.
    fn plan_services(&mut self, keys: BTreeSet<String>) -> Option<Vec<BackendChange>> {
        let (context, mut changes) = (self.inputs.context(), Vec::new());
        for key in keys {
            let service = context
                .objects
                .services
                .get(&key)
                .filter(|it| is_managed(&context.config.load_balancer, it));
            let old = self.services.remove(&key).unwrap_or_default();
            let new = service.map(|it| plan_service(context, &key, it)).unwrap_or_default();
            changes.push(diff_backends(&old, &new));
            self.services.extend((!new.is_empty()).then_some((key, new)));
        }
        Some(changes.into_iter().collect::<Option<Vec<_>>>()?.concat())
    }

    /// Finds the Services whose status must change. Every node does so, to report their problems.
    fn check_allocation(&mut self) {
        if !self.inputs.store.watches.is_complete() {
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
        let assignments = allocate(context, &unconfirmed.collect());
        self.allocation_problems.clear();
        for (key, service) in &objects.services {
            let (subject, assignment) =
                (Subject::new("Service", &service.metadata), assignments.get(key));
            let update = service_update(service, assignment);
            // The author can make every write fail. Other causes have conditions of their own.
            let waiting =
                update.as_ref().map(|_| "the consensus leader has not updated its status");
            let error = assignment.and_then(|assignment| assignment.error.as_deref()).or(waiting);
            self.allocation_problems
                .extend(error.map(|why| subject.author_problem(Reason::LoadBalancerPending, why)));
            self.service_writes.extend(
                update
                    .filter(|_| cluster.is_leader)
                    .map(|it| ((subject, service.metadata.resource_version.clone()), it)),
            );
        }
    }

    fn apply_plans(&mut self) {
        let (context, mut problems) = (self.inputs.context(), Vec::new());
        let virtual_ips = collect_virtual_ips(context, self.services.values().flatten());
        let mut egress =
            plan_egress(context, &virtual_ips, &self.inputs.attachments, &mut problems);
        self.previous_rules
            .take_if(|it| !it.are_needed(context.cluster, self.services.values().flatten()));
        self.publish_guard(context);
        let results = self.tables.each_mut().map(|table| match self.previous_rules {
            Some(_) => Ok(()),
            None => write_table(table, context, &virtual_ips, &egress),
        });
        let written = Family::ALL.into_iter().zip(&results).filter(|(_, result)| result.is_ok());
        let working = written.filter(|_| self.previous_rules.is_none()).map(|(family, _)| family);
        self.outputs.guard.set_working_families(working.collect());
        // A single error is usually a concurrent change, which the next attempt repairs.
        let failures = self
            .tables
            .iter()
            .zip(&results)
            .filter(|(_, it)| it.is_err() && self.kernel_error.is_some());
        let failed_families = Vec::from_iter(failures.map(|(table, _)| table.family));
        self.kernel_error = results.into_iter().find_map(Result::err);

        // Announce only after the rules are in place. While those of the previous run stay, the service
        // proxy forwards the packets to a new address.
        *lock(&self.outputs.elections) =
            Some(Arc::new(layer2_requests(context, &virtual_ips, &failed_families)));
        let sessions = plan_sessions(
            context,
            &virtual_ips,
            &|key| self.inputs.password(key),
            &failed_families,
            &mut problems,
        );
        let established =
            sessions.iter().filter(|(it, _)| self.established_routers.contains(&it.name));
        let announced = Vec::from_iter(established.map(|(_, routes)| routes));
        let is_complete = self.inputs.store.watches.is_complete() && self.previous_rules.is_none();
        *lock(&self.outputs.status) = LoadBalancerStatus {
            synced: is_complete && self.kernel_error.is_none(),
            addresses: describe_addresses(context, &virtual_ips, &announced),
            pools: describe_pools(context, &virtual_ips),
            acquisitions: context.lan.report.acquisitions,
            bgp_sessions: Vec::new(),
        };
        self.outputs.speaker.configure(sessions);

        let mut writes = self.service_writes.clone();
        for (metadata, nodes) in egress.share_updates.drain(..).filter(|_| is_complete) {
            let subject = Subject::new("EgressIP", &metadata);
            problems.push(subject.problem(
                Reason::EgressIpBlocked,
                "this node cannot record its share of the ports in the status",
            ));
            writes.insert((subject, metadata.resource_version), NewStatus::PortShares(nodes));
        }
        send_if_changed(&self.outputs.writes, writes);
        *lock(&self.outputs.egress) = egress;
        self.plan_problems = [problems, address_problems(context, &virtual_ips)].concat();
        let claimed =
            context.lan.claimed.iter().copied().filter(|it| virtual_ips.contains_key(it)).collect();
        self.inputs.lan.claimed = claimed;
    }

    fn maintain(&mut self) {
        let sessions = self.outputs.speaker.status().into_iter();
        let established = Vec::from_iter(sessions.filter(|it| it.is_established).map(|it| it.name));
        self.inputs.store.changes.other |= self.kernel_error.is_some()
            || self.previous_rules.is_some()
            || established != self.established_routers;
        self.established_routers = established;
        self.outputs.stale_flows.start_sweep();
        let probed_nodes = lock(&self.outputs.probed_nodes).clone();
        self.is_cache_outdated |= probed_nodes != self.inputs.probed_nodes;
        self.inputs.probed_nodes = probed_nodes;
        self.schedule_cache_write();
        let mut problems = self.current_problems();
        problems.extend(self.outputs.stale_flows.error().map(|it| {
            Problem::new(
                Reason::LoadBalancerFailed,
                &format!("cannot delete conntrack entries: {it}"),
            )
        }));
        let previous = std::mem::take(&mut self.problem_starts);
        problems.retain(|problem| {
            let key = (problem.subject.clone(), problem.condition.reason.clone());
            let start = previous.get(&key).copied().unwrap_or_else(Instant::now);
            self.problem_starts.insert(key, start).is_none()
                && start.elapsed() >= PROBLEM_DEBOUNCE_DELAY
        });
        *lock(&self.outputs.problems) = problems;
    }

    fn current_problems(&self) -> Vec<Problem> {
        let Inputs { store, settings, lan, .. } = &self.inputs;
        let mut all =
            [&settings.problems[..], &self.allocation_problems, &self.plan_problems].concat();
        all.extend(lock(&self.outputs.port_shortage).clone());
        all.extend(self.outputs.guard.problem());
        let rejected = self
            .kernel_error
            .as_ref()
            .map(|it| format!("cannot install the forwarding rules: {it}"));
        all.extend(
            [&lan.report.error, &rejected, &self.outputs.cache.error()]
                .into_iter()
                .flatten()
                .map(|why| Problem::new(Reason::LoadBalancerFailed, why)),
        );
        if let Some((resource, why)) = store.watches.failures.first_key_value() {
            all.push(Problem::new(
                Reason::LoadBalancerStale,
                &format!("cannot watch {resource}: {why}"),
            ));
        }
        for session in self.outputs.speaker.status() {
            let Some((why, router)) = session.problem.zip(store.objects.routers.get(&session.name))
            else {
                continue;
            };
            all.push(
                Subject::new("BGPRouter", &router.metadata).problem(Reason::BgpSessionDown, &why),
            );
        }
        all
    }
}

fn write_table(
    table: &mut TableWriter,
    context: Context<'_>,
    virtual_ips: &VirtualIps<'_>,
    egress: &EgressPlan,
) -> Result<(), NetlinkError> {
    let (family, cluster) = (table.family, context.cluster);
    let in_family = |address: &IpAddr| Family::of(*address) == family;
    if !virtual_ips.keys().chain(egress.rules.iter().map(|it| &it.address)).any(in_family) {
        return table.remove().map(drop);
    }
    let services =
        virtual_ips.iter().filter(|(it, _)| in_family(it)).flat_map(|(_, it)| &it.services);
    let frontends: Frontends = services.flat_map(|it| &it.frontends).cloned().collect();
    let inputs = RuleInputs {
        overlay: cluster.own_overlay(),
        mtu: cluster.mtu,
        egress: &egress.rules,
        exempt_cidrs: [&cluster.pod_cidrs[..], &context.config.no_masquerade_cidrs].concat(),
    };
    table.write(frontends, shared_elements(family, context, virtual_ips, egress), &inputs)
}

fn send_if_changed<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|current| std::mem::replace(current, value) != *current);
}
