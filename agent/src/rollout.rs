//! Stops a rollout at the first node on which it breaks something.
//!
//! The agent records which checks pass with its current settings and version. After either has changed,
//! it fails its readiness probe until each recorded check has passed once. It leaves the record unchanged
//! until then, so an agent that is rolled back is ready at once. A check that was already failing is not in
//! the record, so the rollout that repairs it proceeds.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use weft_cluster::consensus::ConsensusHandle;
use weft_config::{Config, Source};
use weft_host::{aligned_timer, files, lock, machine};
use weft_kube::Kube;
use weft_proto::api::canary::CheckState;
use weft_proto::api::{Condition, Health, MemberStatus, Reason, Status};
use weft_proto::names::fnv64;

const RECORD_FILE: &str = "rollout.json";
/// How long a check must fail or be absent before that counts. This agent or a peer may just have started.
const SETTLING_PERIOD: Duration = Duration::from_secs(15);
/// How many times per interval the gate is updated while it waits for checks to pass.
const UPDATES_WHILE_SETTLING: u32 = 20;
/// Reduces the cluster key's hash to 16 bits, which reveal a change but not the key. It is a prime, so
/// that the result depends on all bits of the hash.
const KEY_HASH_MODULUS: u64 = 65_521;

/// Whether each check that applies to this node passes, by name.
type Checks = BTreeMap<String, bool>;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    /// A hash of each setting that is not a default, and of the binary.
    settings: BTreeMap<String, u64>,
    passing: BTreeSet<String>,
}

/// The decisions of the gate, without I/O.
#[derive(Debug)]
struct Gate {
    record: Record,
    /// The names of the settings that differ from the previous record.
    changed: BTreeSet<String>,
    /// The checks that have not passed since that change.
    awaited: BTreeSet<String>,
    /// The uptime at which an awaited check was last seen failing.
    last_failure: Duration,
    /// The uptime at which each check last passed.
    last_passed: BTreeMap<String, Duration>,
}

impl Gate {
    fn new(previous: Record, settings: BTreeMap<String, u64>) -> Self {
        let names = settings.keys().chain(previous.settings.keys());
        let differs = |name: &&String| settings.get(*name) != previous.settings.get(*name);
        let changed = BTreeSet::from_iter(names.filter(differs).cloned());
        let awaited = if changed.is_empty() { BTreeSet::new() } else { previous.passing.clone() };
        Self {
            record: Record { settings, ..previous },
            changed,
            awaited,
            last_failure: Duration::ZERO,
            last_passed: BTreeMap::new(),
        }
    }

    /// Returns the record to store, unless the gate is still closed.
    fn update(&mut self, checks: &Checks, uptime: Duration) -> Option<&Record> {
        let passes = |name: &String| checks.get(name) == Some(&true);
        self.awaited.retain(|name| !passes(name));
        if self.awaited.iter().any(|name| checks.contains_key(name)) {
            self.last_failure = uptime;
        } else if uptime >= self.last_failure + SETTLING_PERIOD {
            // The remaining checks no longer apply: they are exempt, or the other nodes were removed.
            self.awaited.clear();
        }
        for name in checks.keys().filter(|name| passes(name)) {
            self.last_passed.insert(name.clone(), uptime);
            self.record.passing.insert(name.clone());
        }
        let last_passed = |name: &String| self.last_passed.get(name).copied().unwrap_or_default();
        self.record.passing.retain(|name| uptime < last_passed(name) + SETTLING_PERIOD);
        self.awaited.is_empty().then_some(&self.record)
    }
}

/// Derives the checks from a status. A check that involves other nodes passes if it does with any of them.
fn list_checks(status: &Status, has_reached_api_server: bool, has_peers: bool) -> Checks {
    let mut checks = Checks::new();
    let mut add = |name: &str, passes: bool| *checks.entry(name.to_owned()).or_default() |= passes;
    // The check fails without Kubernetes, so that turning Kubernetes off does not waive it.
    add(
        "api-server",
        status.kubernetes.as_ref().is_some_and(|api| api.reachable) && has_reached_api_server,
    );
    if has_peers {
        let members = &status.mesh.members;
        add("mesh", members.iter().any(MemberStatus::is_alive));
        add("tunnel", members.iter().any(|member| member.overlay_ok == Some(true)));
    }
    // Probes use the smaller MTU of two nodes, so they do not notice a wrong one on the first node.
    add("mtu", status.conditions.iter().all(|it| it.reason != Reason::MtuTooLarge));
    for result in status.canary.iter().flat_map(|canary| &canary.results) {
        if result.state != CheckState::Untested {
            add(&result.check.to_string(), result.state == CheckState::Verified);
        }
    }
    checks
}

/// Hashes each setting that is not a default, and the binary.
fn hash_settings(config: &Config) -> BTreeMap<String, u64> {
    let hash = |value: &str| fnv64(&[value.as_bytes()]);
    let given =
        config.values.iter().filter(|it| matches!(it.source, Source::Env(_) | Source::Flag(_)));
    let mut hashes = BTreeMap::from_iter(given.map(|it| (it.name.to_owned(), hash(&it.value))));
    // `config.values` redacts the cluster key, so hash the real value.
    let key_hash = hash(&config.password.join("\n")) % KEY_HASH_MODULUS;
    hashes.entry("PASSWORD".to_owned()).and_modify(|it| *it = key_hash);
    // Builds from source share a version number, but rarely have the same file size.
    let size = std::fs::metadata("/proc/self/exe").map_or(0, |binary| binary.len());
    hashes.insert("the version".to_owned(), hash(&format!("{} {size}", env!("CARGO_PKG_VERSION"))));
    hashes
}

/// The gate and its file.
pub(crate) struct RolloutGate {
    path: PathBuf,
    started: Instant,
    kube: Option<Kube>,
    consensus: ConsensusHandle,
    gate: Mutex<Gate>,
    stored: Mutex<Record>,
}

impl RolloutGate {
    pub(crate) fn open(config: &Config, kube: Option<Kube>, consensus: ConsensusHandle) -> Self {
        let path = config.state_dir.join(RECORD_FILE);
        let stored: Record =
            files::read_json_or_none(&path, "this start is not compared with the previous one")
                .unwrap_or_default();
        let previous = if config.rollout_gate { stored.clone() } else { Record::default() };
        let gate = Mutex::new(Gate::new(previous, hash_settings(config)));
        Self { path, started: Instant::now(), kube, consensus, gate, stored: Mutex::new(stored) }
    }

    /// Returns the checks that keep the agent from being ready.
    pub(crate) fn awaited(&self) -> Vec<String> {
        lock(&self.gate).awaited.iter().cloned().collect()
    }

    /// Keeps the gate up to date until the next tick of `interval`. Returns the status at that tick, so
    /// that an idle agent builds only one.
    pub(crate) async fn follow(&self, interval: Duration, status: impl Fn() -> Status) -> Status {
        let due = aligned_timer::next(interval);
        while self.is_settling() && Instant::now() < due {
            tokio::time::sleep(interval / UPDATES_WHILE_SETTLING).await;
            self.update(&status()).await;
        }
        tokio::time::sleep_until(due.into()).await;
        let last = status();
        self.update(&last).await;
        last
    }

    fn is_settling(&self) -> bool {
        self.started.elapsed() < SETTLING_PERIOD || !lock(&self.gate).awaited.is_empty()
    }

    pub(crate) fn condition(&self) -> Option<Condition> {
        let gate = lock(&self.gate);
        if gate.awaited.is_empty() || gate.last_failure < SETTLING_PERIOD {
            return None;
        }
        let list = |names: &BTreeSet<String>| Vec::from_iter(names.iter().cloned()).join(", ");
        Some(Condition::new(
            Health::Degraded,
            Reason::RolloutHeld,
            format!(
                "these checks have not passed since {} changed: {}. The agent fails its readiness probe, so \
                 the rollout stops at this node",
                list(&gate.changed),
                list(&gate.awaited)
            ),
            "undo or correct the change; `agent config --running` shows the settings. If it can work only \
             once all nodes have it, roll it out with ROLLOUT_GATE=off",
        ))
    }

    /// Updates the gate from a status, and stores the record if it has changed.
    async fn update(&self, status: &Status) {
        let has_reached_api_server =
            self.kube.as_ref().is_some_and(Kube::has_reached_configured_server);
        // The status does not list members that have refused this agent since it started.
        let has_peers = self.consensus.ledger().members().count() > 1;
        let checks = list_checks(status, has_reached_api_server, has_peers);
        let record = lock(&self.gate).update(&checks, self.started.elapsed()).cloned();
        let Some(record) = record.filter(|record| *record != *lock(&self.stored)) else { return };
        let path = self.path.clone();
        let write = move || files::replace_json(&path, &record).map(|()| record);
        // The next update retries a failure, which `StateDirUnwritable` reports.
        if let Ok(Ok(record)) = machine::blocking(write).await {
            *lock(&self.stored) = record;
        }
    }
}

#[cfg(test)]
mod tests {
    use weft_config::{Flags, MapEnv};

    use super::*;

    fn start(previous: &Record, mtu: u64) -> Gate {
        Gate::new(previous.clone(), [("MTU".to_owned(), mtu)].into())
    }

    fn update(gate: &mut Gate, seconds: u64, checks: &[(&str, bool)]) -> Option<Record> {
        let checks = checks.iter().map(|(name, passes)| ((*name).to_owned(), *passes)).collect();
        gate.update(&checks, Duration::from_secs(seconds)).cloned()
    }

    fn healthy_record() -> Record {
        update(&mut start(&Record::default(), 1), 60, &[("mesh", true), ("tunnel", true)]).unwrap()
    }

    #[test]
    fn a_typo_in_the_last_character_is_a_change() {
        for (name, prefix) in [
            ("KUBE_APISERVER", "http://172.30.9.1:800"),
            ("MTU", "140"),
            ("PASSWORD", "the-key-of-this-cluster-"),
        ] {
            let hashes = BTreeSet::from_iter((0..10).map(|digit| {
                let value = format!("{prefix}{digit}");
                let env = MapEnv::new([("NODE_NAME", "n1"), (name, value.as_str())]);
                hash_settings(&Config::parse(&env, &Flags::new()).unwrap())
            }));
            assert_eq!(hashes.len(), 10, "{name}");
        }
    }

    #[test]
    fn a_change_waits_until_each_check_has_passed_once() {
        let gate = &mut start(&healthy_record(), 2);
        assert_eq!(update(gate, 3600, &[("mesh", true), ("tunnel", false)]), None);
        assert!(update(gate, 3601, &[("mesh", false), ("tunnel", true)]).is_some());
    }

    #[test]
    fn an_unchanged_restart_and_a_repair_proceed_during_an_outage() {
        let outage = [("mesh", true), ("tunnel", false)];
        let gate = &mut start(&healthy_record(), 1);
        assert_eq!(update(gate, 1, &outage), Some(healthy_record()));
        let broken = update(gate, 60, &outage).unwrap();
        assert!(update(&mut start(&broken, 2), 1, &outage).is_some());
    }

    #[test]
    fn the_restart_of_a_peer_does_not_change_the_record() {
        let gate = &mut start(&healthy_record(), 1);
        update(gate, 60, &[("mesh", true), ("tunnel", true)]);
        assert_eq!(update(gate, 70, &[("mesh", false)]), Some(healthy_record()));
    }

    #[test]
    fn a_missing_check_is_waived_only_after_the_others_have_passed() {
        let gate = &mut start(&healthy_record(), 2);
        assert_eq!(update(gate, 60, &[("mesh", false)]), None);
        assert_eq!(update(gate, 61, &[("mesh", true)]), None);
        assert!(update(gate, 75, &[("mesh", true)]).is_some());
    }
}
