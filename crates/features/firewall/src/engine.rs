//! Keeps the table and the files in step with the requested rules. Its methods block.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use tokio::sync::watch;
use weft_host::files;
use weft_host::machine::now_ms;
use weft_kube::Kube;
use weft_nftables::disabled;
use weft_proto::api::firewall::FirewallMode;
use weft_proto::api::flows::Flow;

use crate::cluster::{Cluster, ClusterObserver};
use crate::connections::{first_packet, has_completed};
use crate::denials::Denials;
use crate::filter::Filter;
use crate::history::History;
use crate::host::{Host, StoredHost};
use crate::replica::{Difference, Replica};
use crate::rules::Rules;
use crate::snapshot::Snapshot;
use crate::source::{Origin, Source, replace};
use crate::startup::Startup;
use crate::state::{Basis, NodeState, StoredRules};
use crate::store::{
    AUDIT_FILE, HISTORY_FILE, OFF_MARKER, STATE_FILE, State, Stored, StoredHistory,
};
use crate::table::{Contents, TABLE, TableWriter};
use crate::usage::Usage;

/// Interval of reconciles for the inputs that cause no notification, such as the API server's endpoints.
const RESYNC_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) struct Engine {
    pub observer: ClusterObserver,
    pub source: Arc<Source>,
    pub replica: Replica,
    pub cluster: Cluster,
    pub host: Host,
    pub startup: Startup,
    /// Why the last reconcile has failed.
    pub error: Option<String>,
    /// The mode of the rules that the kernel has last accepted.
    pub written_mode: FirewallMode,
    pub denied_packets: u64,
    /// What audit mode has recorded.
    pub usage: Usage,
    snapshots: watch::Receiver<Snapshot>,
    /// What must happen before [`Self::cluster`] is complete enough for a probation.
    prerequisite: Option<&'static str>,
    /// Whether a command or another node has needed this node's report.
    is_report_wanted: bool,
    has_scanned_listeners: bool,
    state_file: Stored<State>,
    history_file: Stored<StoredHistory>,
    audit_file: Stored<Usage>,
    table: Option<TableWriter>,
    denials: Option<Denials>,
    resync_at: Instant,
}

impl Engine {
    pub(crate) fn open(observer: ClusterObserver, source: Arc<Source>) -> Self {
        let (state_dir, name) = (&observer.config.state_dir, &observer.config.node_name);
        let state_file = Stored::<State>::open(
            state_dir.join(STATE_FILE),
            "the node firewall is rebuilt from its history",
        );
        let history_file =
            Stored::open(state_dir.join(HISTORY_FILE), "the node firewall keeps its rules");
        let audit_file =
            Stored::<Usage>::open(state_dir.join(AUDIT_FILE), "the audit starts again");
        let State { rules, cluster, .. } = state_file.get().clone();
        let is_shared = matches!(source.origin, Origin::ApiServer(_));
        let history = match history_file.get() {
            StoredHistory::Shared(history) if is_shared => history.clone(),
            StoredHistory::Private(history) if !is_shared => history.clone(),
            _ => History::default(),
        };
        let state = NodeState::new(rules, history);
        let replica =
            if is_shared { Replica::shared(name, state) } else { Replica::private(name, state) };
        let mut snapshots = source.snapshot.subscribe();
        snapshots.mark_changed();
        // An agent that restarts during an outage of the API server does not wait. A new node has reached it.
        let can_read_objects = observer.config.firewall_file.is_some()
            || observer.kube.as_ref().is_some_and(Kube::has_reached_configured_server);
        let must_wait = can_read_objects && replica.state.in_force().is_off();
        Self {
            startup: if must_wait { Startup::Joining } else { Startup::Undecided },
            observer,
            source,
            replica,
            cluster,
            host: Host::default(),
            prerequisite: None,
            is_report_wanted: false,
            error: None,
            written_mode: FirewallMode::Off,
            denied_packets: 0,
            usage: audit_file.get().clone(),
            snapshots,
            has_scanned_listeners: false,
            state_file,
            history_file,
            audit_file,
            table: None,
            denials: None,
            resync_at: Instant::now(),
        }
    }

    /// Returns true if rules are in force or requested, on this node or on another one.
    pub(crate) fn is_active(&self) -> bool {
        self.replica.state.stored != StoredRules::default()
            || self.has_objects()
            || self.cluster_enforces()
    }

    fn has_objects(&self) -> bool {
        self.replica.snapshot().has_documents()
            || !self.replica.state.history.confirmed().is_empty()
    }

    /// Returns true if the other members need this node's report, or still have one.
    pub(crate) fn is_reporting(&self) -> bool {
        self.is_report_wanted || !self.replica.reports.is_empty() || self.is_active()
    }

    pub(crate) fn request_report(&mut self) {
        self.is_report_wanted = true;
    }

    pub(crate) fn prerequisite(&self) -> Option<&'static str> {
        self.prerequisite
    }

    /// Takes the result of a scan. An allowed port remains an SSH port while its server is stopped.
    pub(crate) fn set_listeners(
        &mut self,
        mut ssh_ports: BTreeSet<u16>,
        join_ports: BTreeSet<u16>,
    ) {
        let confirmed = &self.replica.state.stored.confirmed;
        ssh_ports
            .extend(self.cluster.ssh_ports.iter().filter(|port| confirmed.has_tcp_grant(**port)));
        let mut has_changed = replace(&mut self.has_scanned_listeners, true);
        has_changed |= replace(&mut self.cluster.ssh_ports, ssh_ports);
        has_changed |= replace(&mut self.cluster.join_ports, join_ports);
        if has_changed {
            self.reconcile();
        }
    }

    pub(crate) fn filter(&self, rules: &Rules) -> Filter<'_> {
        Filter::new(rules, &self.cluster, &self.host)
    }

    /// Returns the ports of the API server and of SSH, on all nodes that have this node's objects.
    pub(crate) fn admin_ports(&self) -> BTreeSet<u16> {
        let mut ports = self.cluster.api_ports();
        ports.extend(&self.cluster.ssh_ports);
        if self.replica.is_shared {
            ports.extend(self.replica.reports.values().flat_map(|report| &report.ssh_ports));
        }
        ports
    }

    /// Adds what another node knows.
    pub(crate) fn merge(&mut self, difference: Difference) {
        self.read_snapshot();
        if self.replica.merge(difference, now_ms()) {
            tracing::debug!(
                "listing the NodeFirewalls, because another node has confirmed other versions"
            );
            self.replica.awaited_refresh = self.source.request_refresh();
        }
    }

    /// Reads the denied packets, and reconciles if that is due.
    pub(crate) fn tick(&mut self, has_input_changed: bool) {
        let now = Instant::now();
        self.read_denials(now);
        let is_resync_due = now >= self.resync_at;
        if is_resync_due {
            self.resync_at = now + RESYNC_INTERVAL;
            self.save_usage();
        }
        if has_input_changed
            || is_resync_due
            || self.error.is_some()
            || self.replica.state.probation.is_some()
            || self.has_off_marker() && !self.is_turned_off()
            || self.table.as_mut().is_some_and(TableWriter::is_damaged)
        {
            self.reconcile();
        }
    }

    pub(crate) fn reconcile(&mut self) {
        self.read_snapshot();
        self.replica.state.expire(Instant::now());
        // Each step runs even after a failure: a full disk must not keep a port closed.
        let observed = if self.is_reporting() { self.observe() } else { Ok(()) };
        let results = [observed, self.update_rules(), self.save_state(), self.write_table()];
        self.error = results.into_iter().find_map(Result::err).map(|error| format!("{error:#}"));
    }

    fn has_off_marker(&self) -> bool {
        self.observer.config.state_dir.join(OFF_MARKER).exists()
    }

    fn is_turned_off(&self) -> bool {
        self.replica.state.stored.basis == Basis::TurnedOff
    }

    pub(crate) fn remove_off_marker(&self) -> Result<()> {
        files::remove(&self.observer.config.state_dir.join(OFF_MARKER))
            .with_context(|| format!("cannot remove {OFF_MARKER}"))
    }

    fn read_snapshot(&mut self) {
        if self.snapshots.has_changed().unwrap_or_default() {
            let snapshot = self.snapshots.borrow_and_update().clone();
            if let Some(addresses) = snapshot.node_addresses() {
                self.cluster.nodes = addresses;
            }
            self.replica.set_snapshot(snapshot);
        }
    }

    /// Reads the cluster's and the host's current state.
    pub(crate) fn observe(&mut self) -> Result<()> {
        self.prerequisite = self.observer.update(&mut self.cluster);
        if self.observer.has_joined() {
            let (members, running) = (self.observer.list_members(), self.observer.list_running());
            self.replica.reports.retain(|name, _| members.contains(name) || running.contains(name));
            let addresses = &mut self.cluster.reported_addresses;
            addresses.extend(
                self.replica.reports.iter().map(|(name, it)| (name.clone(), it.addresses.clone())),
            );
            addresses.retain(|name, _| members.contains(name));
        }
        self.host = Host::read().context("cannot read the interfaces")?;
        Ok(())
    }

    fn update_rules(&mut self) -> Result<()> {
        // Until a node has joined, new rules would not admit the members.
        let has_joined = self.observer.has_joined();
        let may_update =
            has_joined || !self.has_objects() || !self.replica.state.in_force().is_off();
        if self.has_off_marker() {
            self.replica.state.turn_off();
        }
        if may_update && self.replica.update(self.admin_ports(), now_ms()) {
            self.startup = Startup::Decided;
        } else if has_joined {
            self.startup = self.startup.wait(self.is_active(), Instant::now());
        }
        self.source.needs_nodes.send_if_modified(|old| replace(old, self.has_objects()));
        let is_unused = !self.has_objects() && !matches!(self.source.origin, Origin::File(_));
        if self.is_turned_off() && self.startup == Startup::Decided && is_unused {
            self.remove_off_marker()?;
            self.replica.state.stored = StoredRules::default();
        }
        if self.replica.state.has_automatic_change()
            && self.prerequisite.is_none()
            && self.has_scanned_listeners
        {
            self.commit(|state| state.start_automatic_probation(Instant::now()))?;
        }
        Ok(())
    }

    /// Returns true if a confirmed object or another running node enforces.
    pub(crate) fn cluster_enforces(&self) -> bool {
        let running = LazyCell::new(|| self.observer.list_running());
        let mut peers = self.replica.reports.iter().filter(|(name, _)| **name != self.replica.name);
        self.replica.state.has_enforcing_object
            || peers.any(|(name, report)| report.is_enforcing && running.contains(name))
    }

    /// Makes a change that may remove access, but only if it can be stored.
    pub(crate) fn commit(&mut self, change: impl FnOnce(&mut NodeState)) -> Result<()> {
        let previous = self.replica.state.clone();
        change(&mut self.replica.state);
        self.replica.invalidate_plan();
        self.save_state().inspect_err(|_| self.replica.state = previous)
    }

    fn save_state(&mut self) -> Result<()> {
        let NodeState { stored, history, .. } = &self.replica.state;
        let mut state = State { rules: stored.clone(), ..State::default() };
        if !stored.baseline().is_off() {
            state.cluster = self.cluster.clone();
            state.host = StoredHost::new(&self.host);
        }
        // The history comes first, because a restart derives the rules from it.
        self.history_file.set(match history.clone() {
            history if history.is_empty() => StoredHistory::None,
            history if self.replica.is_shared => StoredHistory::Shared(history),
            history => StoredHistory::Private(history),
        })?;
        if stored.confirmed.mode != FirewallMode::Audit {
            self.usage = Usage::default();
            self.save_usage();
        }
        self.state_file.set(state)
    }

    pub(crate) fn save_usage(&mut self) {
        // A full `STATE_DIR` has its own condition.
        if let Err(error) = self.audit_file.set(self.usage.clone()) {
            tracing::debug!("{error:#}");
        }
    }

    fn write_table(&mut self) -> Result<()> {
        let state = &self.replica.state;
        if state.in_force().is_off() && state.stored.baseline().is_off() {
            if !self.startup.may_remove_table(self.is_turned_off()) {
                return Ok(());
            }
            self.table = None;
            self.denials = None;
            self.denied_packets = 0;
            disabled::remove([TABLE]).context("cannot remove the nftables table")?;
            self.written_mode = FirewallMode::Off;
            return Ok(());
        }
        let contents = Contents {
            confirmed: state.stored.baseline().clone(),
            candidate: state
                .probation
                .as_ref()
                .map(|it| (it.candidate.enforced().clone(), it.deadline)),
            cluster: self.cluster.clone(),
            host: self.host.clone(),
        };
        let table = self.table.take().map_or_else(TableWriter::open, Ok);
        let table = self.table.insert(table.context("cannot read the nftables table")?);
        table.write(contents).context("cannot write the nftables table")?;
        self.written_mode = state.in_force().mode;
        if self.denials.is_none() {
            self.denials = Some(Denials::open().context("cannot bind its NFLOG group")?);
        }
        Ok(())
    }

    fn read_denials(&mut self, now: Instant) {
        let (Some(denials), Some(table)) = (&mut self.denials, &mut self.table) else { return };
        if denials.read(now) || now >= self.resync_at {
            self.denied_packets = table.read_denied_packets().unwrap_or(self.denied_packets);
        }
        let entries = denials.take_audited_entries(now);
        if !entries.is_empty() {
            let filter = Filter::new(self.replica.state.in_force(), &self.cluster, &self.host);
            for entry in entries.iter().filter(|entry| has_completed(entry, &self.host)) {
                self.usage.record(first_packet(entry), &filter);
            }
        }
    }

    pub(crate) fn flows(&mut self) -> Vec<Flow> {
        let now = Instant::now();
        self.read_denials(now);
        self.denials.as_mut().map_or_default(|denials| denials.flows(now))
    }
}
