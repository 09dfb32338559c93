//! Runs replicas through changes that both add and remove access, merged old branches and restored machines.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::{MINUTE, admits, parse, syn};
use crate::history::UNDO_PERIOD_MS;
use crate::replica::Replica;
use crate::rules::Rules;
use crate::snapshot::{NodeInfo, Snapshot};
use crate::state::NodeState;

const SEEDS: u64 = 20;
const EVENTS_PER_SEED: usize = 60;
const NODES: usize = 3;
const CLIENTS: [u8; 4] = [1, 2, 3, 4];
const PORTS: [u16; 4] = [22, 80, 81, 82];

/// Pairs of a client and a port.
type Access = BTreeSet<(u8, u16)>;

#[derive(Debug)]
enum Event {
    Edit,
    MergeOldBranch,
    Apply,
    WaitForDays,
    TakeSnapshot,
    /// The node gets its old files back, and the object returns to its version at that time.
    Restore,
}

fn random_spec(rng: &mut StdRng) -> Value {
    let admins = Vec::from_iter(CLIENTS.sample(rng, 2).map(|it| format!("10.0.0.{it}")));
    let ports = PORTS[1..].iter().filter(|_| rng.random());
    let allow = Vec::from_iter(ports.map(|port| json!({"ports": [port], "from": ["10.0.0.0/24"]})));
    json!({"mode": "Enforce", "adminFrom": admins[..rng.random_range(1..=2)], "allow": allow})
}

fn scan(rules: &Rules) -> Access {
    let all = CLIENTS.into_iter().flat_map(|client| PORTS.map(|port| (client, port)));
    all.filter(|(client, port)| !rules.is_enforcing() || admits(rules, syn(*client, *port)))
        .collect()
}

struct Simulation {
    replicas: Vec<Replica>,
    requested: Value,
    now_ms: u64,
}

impl Simulation {
    /// Lets every node hear from the others, read the object, and pass an automatic probation.
    fn update_replicas(&mut self, rng: &mut StdRng) {
        let first = rng.random_range(0..NODES);
        for node in (first..first + 2 * NODES).map(|node| node % NODES) {
            self.now_ms += 100;
            for peer in 0..NODES {
                let difference = self.replicas[peer].compare(&self.replicas[node].summarize());
                let _ = self.replicas[node].merge(difference, self.now_ms);
            }
            let replica = &mut self.replicas[node];
            replica.has_caught_up = true;
            replica.set_snapshot(Snapshot {
                documents: Some([("default".to_owned(), self.requested.clone())].into()),
                nodes: Some(Arc::new([("node".to_owned(), NodeInfo::for_host("node"))].into())),
                ..Snapshot::default()
            });
            replica.update(BTreeSet::new(), self.now_ms);
            if replica.state.has_automatic_change() {
                replica.state.start_automatic_probation(Instant::now());
                replica.state.confirm(Instant::now(), self.now_ms);
            }
        }
    }

    /// Returns the access that the operator has confirmed with this command.
    fn apply(&mut self) -> Option<Access> {
        let state = &mut self.replicas[0].state;
        state.start_probation(Instant::now(), MINUTE);
        state.probation.as_ref()?;
        state.confirm(Instant::now(), self.now_ms);
        Some(scan(&parse(self.requested.clone())))
    }
}

#[test]
fn a_node_admits_the_sum_of_two_versions_and_always_the_confirmed_administrators() {
    let first = std::env::var("WEFT_SEED").map_or(1, |seed| seed.parse().unwrap());
    for seed in first..first + SEEDS {
        let mut rng = StdRng::seed_from_u64(seed);
        let replicas = vec![Replica::shared("node", NodeState::default()); NODES];
        let mut cluster =
            Simulation { replicas, requested: random_spec(&mut rng), now_ms: UNDO_PERIOD_MS };
        cluster.update_replicas(&mut rng);
        let mut applied = cluster.apply().unwrap();
        let (mut branches, mut events) = (vec![cluster.requested.clone()], Vec::new());
        let mut backup = (cluster.replicas[0].state.clone(), cluster.requested.clone());
        cluster.update_replicas(&mut rng);
        for _ in 0..EVENTS_PER_SEED {
            let node = rng.random_range(0..NODES);
            events.push(match rng.random_range(0..9) {
                0..3 => {
                    cluster.requested = random_spec(&mut rng);
                    branches.push(cluster.requested.clone());
                    Event::Edit
                }
                3 => {
                    cluster.requested = branches.choose(&mut rng).unwrap().clone();
                    Event::MergeOldBranch
                }
                4 | 5 => {
                    applied = cluster.apply().unwrap_or(applied);
                    Event::Apply
                }
                6 => {
                    cluster.now_ms += 7 * UNDO_PERIOD_MS;
                    Event::WaitForDays
                }
                7 => {
                    backup = (cluster.replicas[node].state.clone(), cluster.requested.clone());
                    Event::TakeSnapshot
                }
                _ => {
                    let (NodeState { stored, history, .. }, requested) = backup.clone();
                    cluster.replicas[node] =
                        Replica::shared("node", NodeState::new(stored, history));
                    cluster.requested = requested;
                    Event::Restore
                }
            });
            cluster.update_replicas(&mut rng);
            let requested = scan(&parse(cluster.requested.clone()));
            for Replica { state, .. } in &cluster.replicas {
                let open = scan(state.in_force());
                assert_eq!(
                    open,
                    &scan(&state.stored.confirmed) | &requested,
                    "seed {seed}: {events:?}"
                );
                let locked_out = applied.difference(&open).find(|(_, port)| *port == 22);
                assert_eq!(locked_out, None, "seed {seed}: {events:?}");
            }
        }
    }
}
