//! Runs several replicas against the model, and varies the order in which they learn of each event.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use weft_testkit::firewall_model::{Api, Event, Model, OBJECTS, PORTS};

use super::{MINUTE, admits, syn};
use crate::history::UNDO_PERIOD_MS;
use crate::replica::Replica;
use crate::snapshot::{NodeInfo, ReadFailure};
use crate::state::NodeState;

const SEEDS: u64 = 12;
const EVENTS_PER_SEED: usize = 60;
const ADMIN: u8 = 1;
const STRANGER: u8 = 2;

struct Simulation {
    model: Model,
    replicas: BTreeMap<usize, Replica>,
    now_ms: u64,
}

impl Simulation {
    fn start() -> Self {
        let mut simulation =
            Self { model: Model::default(), replicas: BTreeMap::new(), now_ms: UNDO_PERIOD_MS };
        for node in [1, 2] {
            simulation.boot(node, NodeState::default());
            simulation.read(node);
        }
        simulation.step(1, |replica, _| replica.has_caught_up = true);
        simulation.step(1, |replica, now_ms| {
            replica.state.start_probation(Instant::now(), MINUTE);
            replica.state.confirm(Instant::now(), now_ms);
        });
        simulation.settle();
        simulation
    }

    fn boot(&mut self, node: usize, state: NodeState) {
        self.replicas.insert(
            node,
            Replica::shared(&node.to_string(), NodeState::new(state.stored, state.history)),
        );
    }

    /// Changes and updates a replica. The nodes' clocks are minutes apart.
    fn step(&mut self, node: usize, change: impl FnOnce(&mut Replica, u64)) {
        self.now_ms += 100;
        let (replica, now_ms) =
            (self.replicas.get_mut(&node).unwrap(), self.now_ms + 90_000 * node as u64);
        change(replica, now_ms);
        replica.update(BTreeSet::new(), now_ms);
        assert!(self.scan(node, ADMIN).contains(&22), "n{node} is locked out in {:?}", self.model);
    }

    fn read(&mut self, node: usize) {
        let (model, mut snapshot) = (&self.model, self.replicas[&node].snapshot().clone());
        snapshot.refreshed = self.replicas[&node].awaited_refresh;
        snapshot.failure = match model.api {
            Api::Working => None,
            Api::Down => Some(ReadFailure::Outage),
            Api::Forbidden => Some(ReadFailure::Forbidden),
        };
        if model.api == Api::Working {
            let spec = |name: &str| Some((name.to_owned(), model.spec(name, "10.0.0.1")?));
            snapshot.documents = Some(OBJECTS.into_iter().filter_map(spec).collect());
        }
        if model.api != Api::Down {
            let describe = |node: &usize| {
                (node.to_string(), NodeInfo { labels: model.labels(*node), addresses: Vec::new() })
            };
            snapshot.nodes = Some(Arc::new(model.nodes.keys().map(describe).collect()));
        }
        self.step(node, |replica, _| replica.set_snapshot(snapshot));
    }

    fn pull(&mut self, node: usize, peer: usize) {
        let difference = self.replicas[&peer].compare(&self.replicas[&node].summarize());
        self.step(node, |replica, now_ms| {
            if replica.merge(difference, now_ms) {
                replica.awaited_refresh += 1;
            }
        });
    }

    fn pass_probation(&mut self, node: usize) {
        self.step(node, |replica, now_ms| {
            if replica.state.has_automatic_change() {
                replica.state.start_automatic_probation(Instant::now());
                replica.state.confirm(Instant::now(), now_ms);
            }
        });
    }

    fn settle(&mut self) {
        let nodes = 1..=self.replicas.len();
        for node in nodes.clone().chain(nodes.clone()) {
            nodes.clone().for_each(|peer| self.pull(node, peer));
            // All members have answered.
            self.step(node, |replica, _| replica.has_caught_up = true);
            self.read(node);
            self.pass_probation(node);
        }
    }

    fn scan(&self, node: usize, client: u8) -> BTreeSet<u16> {
        let rules = self.replicas[&node].state.in_force();
        PORTS
            .into_iter()
            .filter(|port| !rules.is_enforcing() || admits(rules, syn(client, *port)))
            .collect()
    }
}

#[test]
fn without_commands_every_node_has_the_confirmed_versions_and_none_is_locked_out() {
    let first = std::env::var("WEFT_SEED").map_or(1, |seed| seed.parse().unwrap());
    for seed in first..first + SEEDS {
        let (mut rng, mut simulation) = (StdRng::seed_from_u64(seed), Simulation::start());
        let mut events = Vec::new();
        for _ in 0..EVENTS_PER_SEED {
            if simulation.model.mistakes.is_empty() && simulation.model.api == Api::Working {
                simulation.now_ms += rng.random_range(0..2) * 2 * UNDO_PERIOD_MS;
            }
            let event = simulation.model.advance(|bound| rng.random_range(0..bound));
            events.push(event);
            match event {
                Event::Join(node) | Event::LoseState(node) => {
                    simulation.boot(node, NodeState::default());
                }
                Event::Reboot(node) => {
                    simulation.boot(node, simulation.replicas[&node].state.clone());
                }
                _ => {}
            }
            for _ in 0..12 {
                let [node, peer] =
                    [(); 2].map(|()| rng.random_range(1..=simulation.replicas.len()));
                match rng.random_range(0..4) {
                    0 => simulation.read(node),
                    1 => simulation.pass_probation(node),
                    _ => simulation.pull(node, peer),
                }
            }
            simulation.settle();
            for &node in simulation.model.nodes.keys() {
                let expected = simulation.model.open_ports(node);
                assert_eq!(
                    simulation.scan(node, STRANGER),
                    expected,
                    "seed {seed}, n{node}: {events:?}"
                );
            }
        }
    }
}
