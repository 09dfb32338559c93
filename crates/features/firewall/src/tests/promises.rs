//! Runs replicas against the oracle of the guide's three promises.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use weft_testkit::firewall_promises::{Api, Cluster, Event, NODES, Objects, Release, Spec, check};

use super::{MINUTE, admits, syn};
use crate::history::{UNDO_PERIOD_MS, digest};
use crate::members::{self, Report};
use crate::replica::Replica;
use crate::report::{find_unverified_rules, find_waiting_change};
use crate::snapshot::{NodeInfo, ReadFailure};
use crate::startup::Startup;
use crate::state::NodeState;

const SEEDS: u64 = 100;
const EVENTS_PER_SEED: usize = 60;

struct Node {
    replica: Replica,
    labels: BTreeSet<&'static str>,
    is_running: bool,
    api: Api,
}

struct Simulation {
    nodes: [Node; NODES],
    requested: Objects,
    /// Every spec that was ever requested.
    specs: Vec<Spec>,
    now_ms: u64,
}

fn to_json(spec: &Spec) -> Value {
    let addresses =
        |clients: &[u8]| Vec::from_iter(clients.iter().map(|it| format!("10.0.0.{it}")));
    let mut json = json!({"mode": if spec.is_audit { "Audit" } else { "Enforce" }});
    json["adminPorts"] = json!(spec.admin_ports);
    let rule = |(port, from): &(u16, Option<Vec<u8>>)| match from {
        Some(clients) => json!({"ports": [port], "from": addresses(clients)}),
        None => json!({"ports": [port]}),
    };
    json["allow"] = spec.allow.iter().map(rule).collect();
    if let Some(clients) = &spec.admin_from {
        json["adminFrom"] = json!(addresses(clients));
    }
    if let Some(label) = spec.label {
        json["nodeSelector"] = json!({"matchLabels": {label: "yes"}});
    }
    json
}

/// Returns the state as an earlier release would have stored it.
fn downgrade(state: &NodeState, release: Release) -> NodeState {
    let mut stored = state.stored.clone();
    stored.rolled_back.clear();
    // 0.4.0 keeps the sum of a version that was rolled back.
    let requested = state.plan.as_ref().map(|plan| plan.requested.rules.clone());
    let requested = requested.filter(|it| state.is_rolled_back() && it.is_enforcing());
    if let Some(requested) = requested.filter(|_| stored.confirmed.is_enforcing()) {
        stored.sum = Some(stored.confirmed.clone().widen(requested));
    }
    stored.sum.take_if(|_| release == Release::V0_3);
    NodeState::new(stored, state.history.clone())
}

impl Simulation {
    fn new() -> Self {
        let node = |index: usize| Node {
            replica: Replica::shared(&index.to_string(), NodeState::default()),
            labels: BTreeSet::new(),
            is_running: true,
            api: Api::Working,
        };
        let (requested, specs) = Default::default();
        Self { nodes: std::array::from_fn(node), requested, specs, now_ms: UNDO_PERIOD_MS }
    }

    fn boot(&mut self, node: usize, state: NodeState) {
        let state = NodeState::new(state.stored, state.history);
        self.nodes[node].replica = Replica::shared(&node.to_string(), state);
    }

    fn list_running(&self) -> Vec<usize> {
        (0..NODES).filter(|node| self.nodes[*node].is_running).collect()
    }

    fn read(&mut self, node: usize) {
        let (api, mut snapshot) =
            (self.nodes[node].api, self.nodes[node].replica.snapshot().clone());
        snapshot.failure = match api {
            Api::Working => None,
            Api::Down => Some(ReadFailure::Outage),
            Api::NoCrd => Some(ReadFailure::NoCrd),
        };
        if api == Api::Working {
            let documents = self.requested.iter().map(|(name, spec)| (name.clone(), to_json(spec)));
            snapshot.documents = Some(documents.collect());
        }
        if api != Api::Down {
            let describe = |(index, node): (usize, &Node)| {
                let labels = node.labels.iter().map(|it| ((*it).to_owned(), "yes".to_owned()));
                (index.to_string(), NodeInfo { labels: labels.collect(), addresses: Vec::new() })
            };
            snapshot.nodes = Some(Arc::new(self.nodes.iter().enumerate().map(describe).collect()));
        }
        self.nodes[node].replica.set_snapshot(snapshot);
    }

    /// Lets every node hear from the others, read the objects, and pass an automatic probation.
    fn update_replicas(&mut self) {
        let running = self.list_running();
        for node in running.repeat(3) {
            self.now_ms += 100;
            for &peer in &running {
                let summary = self.nodes[node].replica.summarize();
                let difference = self.nodes[peer].replica.compare(&summary);
                let _ = self.nodes[node].replica.merge(difference, self.now_ms);
            }
            self.read(node);
            let Node { replica, api, .. } = &mut self.nodes[node];
            replica.has_caught_up |= *api == Api::Working;
            let has_decided = replica.update(BTreeSet::new(), self.now_ms);
            if *api == Api::Working && replica.state.has_automatic_change() {
                replica.state.start_automatic_probation(Instant::now());
                replica.state.confirm(Instant::now(), self.now_ms);
            }
            if has_decided {
                let rolled_back = replica.state.stored.rolled_back.clone();
                let report = Report { rolled_back, ..Report::default() };
                members::publish(&mut replica.reports, &replica.name, report, self.now_ms);
            }
        }
    }

    /// Starts a probation on the nodes that read the objects, and ends it with `end`.
    fn apply(&mut self, end: fn(&mut NodeState, u64)) {
        for node in self.nodes.iter_mut().filter(|it| it.is_running && it.api == Api::Working) {
            node.replica.state.start_probation(Instant::now(), MINUTE);
            end(&mut node.replica.state, self.now_ms);
        }
    }
}

impl Cluster for Simulation {
    fn run(&mut self, event: &Event) {
        let state_of = |node: usize| self.nodes[node].replica.state.clone();
        match event.clone() {
            Event::Put(name, spec) => {
                self.requested.remove(&name);
                self.requested.extend(spec.clone().map(|spec| (name, spec)));
                self.specs.extend(spec);
            }
            Event::Apply => self.apply(|state, now_ms| state.confirm(Instant::now(), now_ms)),
            Event::ApplyAndRollBack => self.apply(|state, _| state.probation = None),
            Event::WaitForDays => self.now_ms += 2 * UNDO_PERIOD_MS,
            Event::SetLabels(node, labels) => self.nodes[node].labels = labels,
            Event::Reboot(node) => self.boot(node, state_of(node)),
            Event::LoseState(node) => self.boot(node, NodeState::default()),
            Event::UpgradeFrom(node, release) => {
                self.boot(node, downgrade(&state_of(node), release));
            }
            Event::SetRunning(node, is_running) => {
                self.boot(node, state_of(node));
                self.nodes[node].is_running = is_running;
            }
            Event::SetApi(node, api) => self.nodes[node].api = api,
        }
        self.update_replicas();
    }

    fn confirmed(&self) -> Objects {
        let find = |version| self.specs.iter().find(|it| digest(&to_json(it)) == version).unwrap();
        let confirmed = self.nodes[0].replica.state.history.confirmed().into_iter();
        confirmed.map(|(name, version)| (name, find(version).clone())).collect()
    }

    fn admits(&self, node: usize, client: u8, port: u16) -> bool {
        let rules = self.nodes[node].replica.state.in_force();
        !rules.is_enforcing() || admits(rules, syn(client, port))
    }

    fn status_succeeds(&self) -> bool {
        self.nodes.iter().all(|node| {
            node.is_running
                && find_waiting_change(&node.replica, Startup::Decided, None).is_none()
                && find_unverified_rules(&node.replica).is_none()
        })
    }
}

#[test]
fn the_three_promises_hold() {
    let first = std::env::var("WEFT_SEED").map_or(1, |seed| seed.parse().unwrap());
    let failures = Vec::from_iter((first..first + SEEDS).filter_map(|seed| {
        let mut rng = StdRng::seed_from_u64(seed);
        let below = |bound| rng.random_range(0..bound);
        let error = check(&mut Simulation::new(), EVENTS_PER_SEED, below).err()?;
        Some(format!("seed {seed}: {error}"))
    }));
    let shortest = failures.iter().min_by_key(|it| it.len()).map_or("", String::as_str);
    assert!(failures.is_empty(), "{} seeds fail, such as {shortest}", failures.len());
}
