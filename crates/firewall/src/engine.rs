//! Keeps the table and the files in step with the requested rules. Its methods block.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use tokio::sync::watch;
use weft_config::Config;
use weft_host::files;
use weft_host::text::{join_first, sanitize};
use weft_nftables::disabled;
use weft_nftables::layout::Stage;
use weft_nftables::table::Table;
use weft_proto::api::firewall::FirewallMode;
use weft_proto::api::flows::Flow;

use crate::cluster::{Cluster, ClusterObserver};
use crate::connections::{find_conflicts, first_packet, has_completed};
use crate::denials::Denials;
use crate::filter::{Filter, Packet};
use crate::host::Host;
use crate::probation::{Hold, Phase, Probation, StoredRules};
use crate::rules::Rules;
use crate::source::Snapshot;
use crate::spec::Selection;
use crate::store::{AUDIT_FILE, OFF_MARKER, STATE_FILE, State, Stored, open_state};
use crate::table::{Contents, TABLE, TableWriter};
use crate::usage::Usage;

/// Interval of reconciles for the inputs that cause no notification, such as the API server's endpoints.
const RESYNC_INTERVAL: Duration = Duration::from_secs(10);
const MAX_NAMED_CONFLICTS: usize = 3;

/// Writes the confirmed rules after a boot. It needs neither the API server nor another node.
pub fn restore(config: &Config) -> Result<()> {
    let State { rules, mut cluster } = open_state(&config.state_dir).get().clone();
    if rules.confirmed.is_off() || config.state_dir.join(OFF_MARKER).exists() {
        return Ok(());
    }
    // An existing table may belong to an agent that is still running.
    if Table::open(TABLE)?.read_structure()?.has_rules_in(Stage::NodeFirewall.chain()) {
        return Ok(());
    }
    cluster.set_ports(config);
    let contents =
        Contents { confirmed: rules.confirmed, candidate: None, cluster, host: Host::read()? };
    Ok(TableWriter::open()?.write(contents)?)
}

/// Removes the table, and keeps the agent from restoring it. The agent need not be running.
pub fn turn_off(config: &Config) -> Result<()> {
    let marker = config.state_dir.join(OFF_MARKER);
    let marked = files::replace(&marker, b"", 0o600);
    TABLE.remove().context("cannot remove the nftables table; run this as root")?;
    marked.with_context(|| {
        format!("the agent will restore the rules: cannot write {}", marker.display())
    })
}

/// Removes the table and the files. Returns whether there was a table.
pub fn remove(config: &Config) -> Result<bool> {
    for name in [STATE_FILE, AUDIT_FILE, OFF_MARKER] {
        files::remove(&config.state_dir.join(name))
            .with_context(|| format!("cannot remove {name}"))?;
    }
    TABLE.remove().context("cannot remove the node firewall")
}

/// Why the engine does not know which rules are requested.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RequestError {
    NotRead,
    Invalid(String),
}

pub(crate) struct Engine {
    pub observer: ClusterObserver,
    pub snapshots: watch::Receiver<Snapshot>,
    pub request: Result<Selection, RequestError>,
    pub probation: Probation,
    pub cluster: Cluster,
    pub host: Host,
    /// What must happen before [`Self::cluster`] is complete enough for a trial.
    pub prerequisite: Option<&'static str>,
    /// Whether `agent firewall off` is in effect.
    pub is_turned_off: bool,
    /// Why the last reconcile has failed.
    pub error: Option<String>,
    /// The mode of the rules that the kernel has last accepted.
    pub written_mode: FirewallMode,
    pub denied_packets: u64,
    /// What audit mode has recorded.
    pub usage: Usage,
    state_file: Stored<State>,
    audit_file: Stored<Usage>,
    table: Option<TableWriter>,
    denials: Option<Denials>,
    resync_at: Instant,
}

impl Engine {
    pub(crate) fn open(
        observer: ClusterObserver,
        mut snapshots: watch::Receiver<Snapshot>,
    ) -> Self {
        let state_dir = &observer.config.state_dir;
        let state_file = open_state(state_dir);
        let audit_file =
            Stored::<Usage>::open(state_dir.join(AUDIT_FILE), "the audit starts again");
        let State { rules, cluster } = state_file.get().clone();
        snapshots.mark_changed();
        Self {
            observer,
            snapshots,
            request: Err(RequestError::NotRead),
            written_mode: FirewallMode::Off,
            probation: Probation { stored: rules, ..Probation::default() },
            cluster,
            host: Host::default(),
            prerequisite: None,
            is_turned_off: false,
            error: None,
            denied_packets: 0,
            usage: audit_file.get().clone(),
            state_file,
            audit_file,
            table: None,
            denials: None,
            resync_at: Instant::now(),
        }
    }

    /// Returns true if rules are in force or requested.
    pub(crate) fn is_active(&self) -> bool {
        self.probation.stored != StoredRules::default()
            || self.request.as_ref().is_ok_and(|selection| !selection.rules.is_off())
    }

    pub(crate) fn filter(&self, rules: &Rules) -> Filter<'_> {
        Filter::new(rules, &self.cluster, &self.host)
    }

    pub(crate) fn find_conflicts(&self, rules: &Rules) -> Result<Vec<Packet>> {
        find_conflicts(&self.filter(&self.probation.stored.confirmed), &self.filter(rules))
            .context("cannot read the conntrack table")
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
            || self.probation.candidate().is_some()
            || self.has_off_marker() != self.is_turned_off
            || self.table.as_mut().is_some_and(TableWriter::is_damaged)
        {
            self.reconcile();
        }
    }

    pub(crate) fn reconcile(&mut self) {
        self.read_request();
        self.probation.expire(Instant::now());
        // Each step runs even after a failure: a full disk must not keep a port closed.
        let results = [self.prepare(), self.save_state(), self.write_table()];
        self.error = results.into_iter().find_map(Result::err).map(|error| format!("{error:#}"));
    }

    fn has_off_marker(&self) -> bool {
        self.observer.config.state_dir.join(OFF_MARKER).exists()
    }

    pub(crate) fn remove_off_marker(&mut self) -> Result<()> {
        if self.is_turned_off {
            files::remove(&self.observer.config.state_dir.join(OFF_MARKER))
                .with_context(|| format!("cannot remove {OFF_MARKER}"))?;
            self.read_request();
        }
        Ok(())
    }

    fn read_request(&mut self) {
        if self.snapshots.has_changed().unwrap_or_default() {
            let snapshot = self.snapshots.borrow_and_update().clone();
            if let Some(addresses) = snapshot.node_addresses() {
                self.cluster.nodes = addresses;
            }
            self.request = match snapshot.select(&self.observer.config.node_name) {
                Ok(Some(selection)) => Ok(selection),
                // Most clusters lack the CRD.
                Ok(None) if snapshot.refusal.is_some() && !self.is_active() => {
                    Ok(Selection::default())
                }
                Ok(None) => Err(RequestError::NotRead),
                Err(error) => Err(RequestError::Invalid(sanitize(&format!("{error:#}")))),
            };
        }
        self.is_turned_off = self.has_off_marker();
        let api_ports = self.cluster.api_ports();
        match &self.request {
            _ if self.is_turned_off => self.probation.request(&Rules::default(), &api_ports),
            Ok(selection) => self.probation.request(&selection.rules, &api_ports),
            Err(_) => self.probation.roll_back(),
        }
    }

    /// Reads the cluster's and the host's current state.
    pub(crate) fn observe(&mut self) -> Result<()> {
        self.prerequisite = self.observer.update(&mut self.cluster);
        self.host = Host::read().context("cannot read the interfaces")?;
        Ok(())
    }

    fn prepare(&mut self) -> Result<()> {
        if !self.is_active() {
            return if self.request.is_ok() { self.remove_off_marker() } else { Ok(()) };
        }
        self.observe()?;
        if let (Phase::Ready, None, Ok(selection)) =
            (self.probation.phase, self.prerequisite, &self.request)
        {
            let conflicts = self.find_conflicts(&selection.rules)?;
            if conflicts.is_empty() {
                return self.commit(|probation| probation.start_automatic_trial(Instant::now()));
            }
            self.probation
                .hold(Hold::OpenConnections(join_first(conflicts.iter(), MAX_NAMED_CONFLICTS)));
        }
        Ok(())
    }

    /// Makes a change that may remove access, but only if it can be stored.
    pub(crate) fn commit(&mut self, change: impl FnOnce(&mut Probation)) -> Result<()> {
        let previous = self.probation.clone();
        change(&mut self.probation);
        self.save_state().inspect_err(|_| self.probation = previous)
    }

    fn save_state(&mut self) -> Result<()> {
        let rules = self.probation.stored.clone();
        if rules.confirmed.mode != FirewallMode::Audit {
            self.usage = Usage::default();
            self.save_usage();
        }
        let cluster =
            if rules.confirmed.is_off() { Cluster::default() } else { self.cluster.clone() };
        self.state_file.set(State { rules, cluster })
    }

    pub(crate) fn save_usage(&mut self) {
        // A full `STATE_DIR` has its own condition.
        if let Err(error) = self.audit_file.set(self.usage.clone()) {
            tracing::debug!("{error:#}");
        }
    }

    fn write_table(&mut self) -> Result<()> {
        if self.probation.in_force().is_off() {
            self.table = None;
            self.denials = None;
            self.denied_packets = 0;
            disabled::remove([TABLE]).context("cannot remove the nftables table")?;
            self.written_mode = FirewallMode::Off;
            return Ok(());
        }
        let candidate = self.probation.candidate();
        let contents = Contents {
            confirmed: self.probation.stored.confirmed.clone(),
            candidate: candidate.map(|(rules, trial)| (rules.clone(), trial.deadline)),
            cluster: self.cluster.clone(),
            host: self.host.clone(),
        };
        let table = self.table.take().map_or_else(TableWriter::open, Ok);
        let table = self.table.insert(table.context("cannot read the nftables table")?);
        table.write(contents).context("cannot write the nftables table")?;
        self.written_mode = self.probation.in_force().mode;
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
            let filter = Filter::new(self.probation.in_force(), &self.cluster, &self.host);
            for entry in entries.iter().filter(|entry| has_completed(entry, &self.host)) {
                self.usage.record(first_packet(entry), &filter);
            }
        }
    }

    pub(crate) fn flows(&mut self) -> Vec<Flow> {
        let now = Instant::now();
        self.read_denials(now);
        self.denials.as_mut().map(|denials| denials.flows(now)).unwrap_or_default()
    }
}
