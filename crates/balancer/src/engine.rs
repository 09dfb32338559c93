//! The thread that runs the core, and carries out its decisions.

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

use crate::api::writer::Writes;
use crate::cache::Cache;
use crate::cluster::ClusterView;
use crate::core::{
    Announcements, Core, Input, Observations, RuleUpdate, Startup, Step, TableContents, TableUpdate,
};
use crate::guard::GuardPublisher;
use crate::nft::{PreviousRules, TableWriter};
use crate::plan::egress::{Attachment, EgressPlan};
use crate::problem::Problem;
use crate::stale_flows::StaleFlows;

/// Interval of retries after kernel errors, of writes of the cache file, and of the search for problems.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);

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

pub(crate) struct Engine {
    core: Core,
    outputs: Arc<Outputs>,
    /// In the order of [`Family::ALL`].
    tables: [TableWriter; 2],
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
        if let Some(snapshot) = &snapshot {
            lock(&outputs.probed_nodes).clone_from(&snapshot.probed_nodes);
        }
        let open_table = |family| TableWriter::open(family, me, outputs.stale_flows.clone());
        let tables = [open_table(Family::V4)?, open_table(Family::V6)?];
        let previous_rules = PreviousRules::read()?;
        let startup = Startup { config, cluster, report, attachments, snapshot, previous_rules };
        Ok(Self { core: Core::new(startup, Instant::now()), outputs, tables })
    }

    /// Handles inputs until `should_stop` returns true.
    pub(crate) fn run(mut self, mut queue: mpsc::Receiver<Input>, should_stop: impl Fn() -> bool) {
        let mut maintained_at = Instant::now();
        while let Some(first) = queue.blocking_recv().filter(|_| !should_stop()) {
            let queued = (0..queue.len()).map_while(|_| queue.try_recv().ok());
            for input in [first].into_iter().chain(queued) {
                self.core.apply(input);
            }
            if self.tables.each_mut().map(TableWriter::is_repair_due).contains(&true) {
                self.core.record_damage();
            }
            self.step();
            if maintained_at.elapsed() >= MAINTENANCE_INTERVAL {
                self.maintain();
                maintained_at = Instant::now();
            }
        }
        self.schedule_cache_write();
    }

    fn step(&mut self) {
        match self.core.step(Instant::now()) {
            Step::Idle => {}
            Step::PublishGuard(guard) => self.outputs.guard.publish(guard),
            Step::ReplaceBackends(changes) => {
                if self
                    .tables
                    .iter_mut()
                    .try_for_each(|table| table.replace_backends(&changes))
                    .is_err()
                {
                    let update = self.core.plan_rules(Instant::now());
                    self.write_rules(update);
                }
            }
            Step::WriteRules(update) => self.write_rules(update),
        }
    }

    fn write_rules(&mut self, RuleUpdate { guard, tables: [for_ipv4, for_ipv6] }: RuleUpdate) {
        let outputs = &*self.outputs;
        if let Some(guard) = guard {
            outputs.guard.publish(guard);
        }
        let [ipv4, ipv6] = &mut self.tables;
        let results = [write_table(ipv4, for_ipv4), write_table(ipv6, for_ipv6)];
        let Announcements { working_families, elections, sessions, status, writes, egress } =
            self.core.announce(&results);
        outputs.guard.set_working_families(working_families);
        *lock(&outputs.elections) = Some(Arc::new(elections));
        *lock(&outputs.status) = status;
        outputs.speaker.configure(sessions);
        send_if_changed(&outputs.writes, writes);
        send_if_changed(&outputs.password_keys, self.core.password_keys());
        *lock(&outputs.egress) = egress;
    }

    fn maintain(&mut self) {
        let outputs = &*self.outputs;
        // After a failed write, the old rules still serve, and would recreate the entries.
        if !self.core.has_write_failed() {
            outputs.stale_flows.start_sweep();
        }
        let mut problems = Vec::from_iter(lock(&outputs.port_shortage).clone());
        problems.extend(outputs.guard.problem());
        problems.extend(outputs.cache.problem());
        if let Some(error) = outputs.stale_flows.error() {
            let why = format!("cannot delete conntrack entries: {error}");
            problems.push(Problem::new(Reason::LoadBalancerFailed, &why));
        }
        let probed_nodes = lock(&outputs.probed_nodes).clone();
        let observed = Observations { sessions: outputs.speaker.status(), probed_nodes, problems };
        *lock(&outputs.problems) = self.core.maintain(observed, Instant::now());
        if !self.outputs.cache.file.is_pausing() {
            self.schedule_cache_write();
        }
    }

    fn schedule_cache_write(&mut self) {
        if let Some(snapshot) = self.core.take_snapshot() {
            self.outputs.cache.schedule_write(snapshot);
        }
    }
}

fn write_table(table: &mut TableWriter, update: TableUpdate) -> Result<(), NetlinkError> {
    match update {
        TableUpdate::Keep => Ok(()),
        TableUpdate::Remove => table.remove().map(drop),
        TableUpdate::Write(contents) => {
            let TableContents { frontends, shared, inputs } = *contents;
            table.write(frontends, shared, &inputs)
        }
    }
}

fn send_if_changed<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    if *sender.borrow() != value {
        sender.send_replace(value);
    }
}
