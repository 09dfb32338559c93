//! Compares the policy compiler with a naive implementation of the API's semantics, without a
//! kernel. It checks each node's verdict on every connection, and every intermediate delta.
//!
//! `WEFT_WORLDS` sets the number of worlds to compare (default 2,000). `WEFT_SEED` reproduces a
//! run.

#![allow(clippy::unwrap_used, clippy::panic, reason = "helpers of a test may fail it")]

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde_json::Value;
use weft_policy::explain::{Endpoint, ExplainQuery, Preview};
use weft_policy::objects::{LocalPod, Pod, PodRef};
use weft_policy::state::{
    Chain, Delta, Direction, Element, Peers, PolicyState, Ports, Protocol, SetKind,
};
use weft_policy::verdict::Flow;
use weft_policy::world::{Change, Settings, World};
use weft_proto::settings::{OwnNodePolicy, UnknownPods};
use weft_tests::env;
use weft_tests::policy::naive::{self, Connection};
use weft_tests::policy::{Generator, Objects, PORTS, PROTOCOLS, Plan, Step, cases, key};
use weft_tests::seeded_rng::SeededRng;

/// Number of worlds per history. The first is generated from scratch, and each later one differs
/// from its predecessor by one step.
const WORLDS_PER_HISTORY: usize = 6;

fn settings() -> Settings {
    Settings {
        unknown: UnknownPods::Deny,
        own_node: OwnNodePolicy::Enforce,
        ipv4: true,
        ipv6: true,
    }
}

fn put(object: &Value) -> Change {
    let object = object.clone();
    match object["kind"].as_str() {
        Some("Pod") => Change::Pod(serde_json::from_value(object).unwrap()),
        Some("Namespace") => Change::Namespace(serde_json::from_value(object).unwrap()),
        Some("Node") => Change::Node(serde_json::from_value(object).unwrap()),
        Some("NetworkPolicy") => Change::Policy(serde_json::from_value(object).unwrap()),
        _ => Change::ClusterPolicy(serde_json::from_value(object).unwrap()),
    }
}

fn delete(object: &Value) -> Change {
    let (kind, namespace, name) = key(object);
    match kind.as_str() {
        "Pod" => Change::PodGone(PodRef::new(&namespace, &name)),
        "Namespace" => Change::NamespaceGone(name.into()),
        "Node" => Change::NodeGone(name.into()),
        "NetworkPolicy" => Change::PolicyGone(namespace.into(), name.into()),
        _ => Change::ClusterPolicyGone(name.into()),
    }
}

/// Returns the running pods outside the host network, with their addresses. Only these can open or
/// accept a connection.
fn live_pods(objects: &Objects) -> Vec<(&Value, Vec<IpAddr>)> {
    let ips = |pod: &Value| {
        let list = pod["status"]["podIPs"].as_array().cloned().unwrap_or_default();
        list.iter().filter_map(|one| one["ip"].as_str()?.parse().ok()).collect::<Vec<IpAddr>>()
    };
    let alive =
        |pod: &&Value| pod["spec"]["hostNetwork"] != true && pod["status"]["phase"] == "Running";
    objects.pods.iter().filter(alive).map(|pod| (pod, ips(pod))).collect()
}

/// Returns the leases of a node. Pods whose UID is in `unknown_uids` get a different UID, as if the
/// API server had not reported them yet.
fn leases(objects: &Objects, node: &str, unknown_uids: &BTreeSet<String>) -> Vec<LocalPod> {
    let here = live_pods(objects).into_iter().filter(|(pod, _)| pod["spec"]["nodeName"] == node);
    here.map(|(pod, ips)| {
        let (_, namespace, name) = key(pod);
        let uid = pod["metadata"]["uid"].as_str().unwrap();
        LocalPod {
            id: format!("lease-{uid}").into(),
            addresses: ips.into(),
            pod: Some(PodRef::new(&namespace, &name)),
            uid: Some(if unknown_uids.contains(uid) { "another" } else { uid }.into()),
        }
    })
    .collect()
}

/// Applies a delta to `state`, and panics on anything that the kernel would reject.
fn apply_delta(state: &mut PolicyState, delta: &Delta) {
    for (id, kind) in &delta.new_sets {
        assert!(
            state.sets.insert(id.clone(), (*kind, BTreeSet::new())).is_none(),
            "{id:?} already exists"
        );
    }
    for (id, elements) in &delta.add {
        assert!(!elements.is_empty());
        for element in elements {
            assert!(
                state.sets.get_mut(id).unwrap().1.insert(*element),
                "{element:?} is already in {id:?}"
            );
        }
    }
    for (id, elements) in &delta.remove {
        assert!(!elements.is_empty() && !delta.old_sets.contains(id));
        for element in elements {
            assert!(state.sets.get_mut(id).unwrap().1.remove(element), "{element:?} not in {id:?}");
        }
    }
    for (id, chain) in &delta.new_chains {
        assert!(state.chains.insert(id.clone(), chain.clone()).is_none(), "{id:?} already exists");
    }
    for (address, subject) in &delta.subjects {
        let old = match subject {
            Some(subject) => state.subjects.insert(*address, subject.clone()),
            None => state.subjects.remove(address),
        };
        assert_ne!(old.as_ref(), subject.as_ref(), "the delta does not change the subject");
    }
    for id in &delta.old_chains {
        assert!(state.chains.remove(id).is_some(), "{id:?} does not exist");
    }
    for id in &delta.old_sets {
        assert!(state.sets.remove(id).is_some(), "{id:?} does not exist");
    }
}

/// Checks the invariants that every state must satisfy.
fn check_invariants(state: &PolicyState) {
    let name_ok = |name: &str| {
        name.len() <= 24
            && name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
    };
    let mut chains = BTreeSet::new();
    for subject in state.subjects.values() {
        assert!(subject.chains().next().is_some());
        // A pod whose traffic with its own node is restricted must also be in the sets of pods that
        // are restricted toward other peers.
        assert!(subject.cluster_ingress.is_none() || subject.ingress.is_some());
        assert!(subject.cluster_egress.is_none() || subject.egress.is_some());
        for (slot, id) in subject.chains() {
            assert_eq!(state.chains[id].direction, slot.direction());
            chains.insert(id.clone());
        }
    }
    assert!(state.chains.keys().eq(chains.iter()), "exactly the chains in use must exist");
    let mut sets = BTreeSet::new();
    for (id, Chain { admin, main, .. }) in &state.chains {
        assert!(name_ok(&id.0), "{id:?}");
        for rule in admin.iter().chain(main) {
            if let Peers::Set(id) | Peers::Unknown(id) = &rule.peers {
                assert_ne!(state.sets[id].0, SetKind::Ports);
                sets.insert(id.clone());
            }
            match &rule.ports {
                Ports::PerDestination(id) => {
                    assert_eq!(state.sets[id].0, SetKind::Ports);
                    sets.insert(id.clone());
                }
                Ports::Listed(list) => {
                    assert!(!list.is_empty());
                    let apart = |a: &(Protocol, u16, u16), b: &(Protocol, u16, u16)| {
                        a.0 < b.0 || a.2.saturating_add(1) < b.1
                    };
                    assert!(list.windows(2).all(|w| apart(&w[0], &w[1])), "{list:?}");
                }
                Ports::Any => {}
            }
        }
    }
    assert!(state.sets.keys().eq(sets.iter()), "exactly the sets in use must exist");
    for (id, (kind, elements)) in &state.sets {
        assert!(name_ok(&id.0), "{id:?}");
        for element in elements {
            assert_eq!(
                *kind,
                match element {
                    Element::Address(_) => SetKind::Addresses,
                    Element::Range(low, high) => {
                        assert!(low <= high && low.is_ipv4() == high.is_ipv4());
                        SetKind::Ranges
                    }
                    Element::Port(..) => SetKind::Ports,
                }
            );
        }
        let ranges: Vec<&Element> = elements.iter().collect();
        for pair in ranges.windows(2) {
            if let [Element::Range(_, a), Element::Range(b, _)] = pair {
                assert!(a < b, "{a} and {b} overlap");
            }
        }
    }
}

/// One `World` per node, as the agents of a cluster have.
struct Cluster {
    plan: Plan,
    nodes: BTreeMap<String, World>,
    unknown_uids: BTreeSet<String>,
}

impl Cluster {
    fn new(plan: &Plan) -> Self {
        let world = || World::new(settings());
        let nodes = plan.nodes.iter().map(|node| (node.name.clone(), world())).collect();
        Self { plan: plan.clone(), nodes, unknown_uids: BTreeSet::new() }
    }

    /// Applies `steps` on every node, in an order in which they could arrive, and checks every
    /// delta.
    fn apply_steps(&mut self, steps: &[Step], objects: &Objects, rng: &mut SeededRng) {
        for (name, world) in &mut self.nodes {
            let mut changes: Vec<Change> = steps
                .iter()
                .map(|step| match step {
                    Step::Put(object) => put(object),
                    Step::Delete(object) => delete(object),
                })
                .collect();
            // Lease changes can arrive at any point between the steps.
            let at = rng.below(changes.len() + 1);
            changes.insert(at, Change::AllLocal(leases(objects, name, &self.unknown_uids)));
            let mut old = world.state().clone();
            if rng.below(2) == 0 {
                let delta = world.apply_all(changes);
                apply_delta(&mut old, &delta);
            } else {
                for change in changes {
                    let delta = world.apply(change);
                    apply_delta(&mut old, &delta);
                    check_invariants(world.state());
                }
            }
            assert_eq!(
                old,
                *world.state(),
                "{name}: the old state plus the deltas must equal the new state"
            );
        }
    }

    /// Compares each node's world with a fresh one that receives all objects at once.
    fn check_from_scratch(&self, objects: &Objects) {
        for (name, world) in &self.nodes {
            let mut fresh = World::new(settings());
            let mut changes: Vec<Change> = objects.all().map(put).collect();
            changes.reverse();
            changes.push(Change::AllLocal(leases(objects, name, &self.unknown_uids)));
            let delta = fresh.apply_all(changes);
            let mut state = PolicyState::default();
            apply_delta(&mut state, &delta);
            assert_eq!(state, *fresh.state());
            assert_eq!(
                fresh.state(),
                world.state(),
                "{name}: the same objects must yield the same state"
            );
            check_invariants(world.state());
        }
    }

    /// Returns whether a connection passes both egress and ingress policy, each evaluated on the
    /// node that enforces it. Traffic from a pod to its own node is not forwarded and has a
    /// separate verdict. Traffic from the node to its pod is not filtered.
    fn allowed(&self, connection: Connection<'_>, node_of: &BTreeMap<IpAddr, String>) -> bool {
        let flow = Flow { protocol: Protocol::parse(connection.protocol), port: connection.port };
        let Connection { from, to, .. } = connection;
        let own = |pod: IpAddr, other: IpAddr| {
            let name = node_of.get(&pod)?;
            let node = self.plan.nodes.iter().find(|node| node.name == *name)?;
            node.addresses.contains(&other).then(|| &self.nodes[name])
        };
        if let Some(world) = own(from, to) {
            return world.state().verdict_to_node(settings().own_node, [from, to], flow).allowed();
        }
        if own(to, from).is_some() {
            return true;
        }
        let half = |end: IpAddr, egress: bool| {
            let Some(world) = node_of.get(&end).and_then(|name| self.nodes.get(name)) else {
                return true;
            };
            let verdict = world.state().verdict(connection.from, connection.to, flow);
            if egress { verdict.egress.allowed() } else { verdict.ingress.allowed() }
        };
        half(connection.from, true) && half(connection.to, false)
    }

    fn check_cells(&self, objects: &Objects, plan: &Plan, rng: &mut SeededRng) -> usize {
        let mut node_of = BTreeMap::new();
        let mut ends = Vec::new();
        for (pod, ips) in live_pods(objects) {
            let uid = pod["metadata"]["uid"].as_str().unwrap_or_default();
            if self.unknown_uids.contains(uid) {
                continue;
            }
            let node = pod["spec"]["nodeName"].as_str().unwrap_or_default();
            node_of.extend(ips.iter().map(|ip| (*ip, node.to_owned())));
            ends.extend(ips);
        }
        ends.extend(plan.nodes.iter().flat_map(|node| &node.addresses));
        ends.extend(&plan.outside);
        let explained = rng.below(7);
        let mut cells = 0;
        for &from in &ends {
            for &to in ends.iter().filter(|to| to.is_ipv4() == from.is_ipv4()) {
                for protocol in PROTOCOLS {
                    for port in PORTS {
                        let cell = Connection { from, to, protocol, port };
                        let expected = naive::allowed(objects, cell);
                        assert_eq!(self.allowed(cell, &node_of), expected, "{cell:?}");
                        cells += 1;
                        if cells % 7 == explained {
                            self.check_explain(objects, cell, expected);
                        }
                    }
                }
            }
        }
        cells
    }

    fn check_explain(&self, objects: &Objects, cell: Connection<'_>, expected: bool) {
        let Connection { from, to, port, .. } = cell;
        let on = |pod, other| {
            naive::pod_at(objects, pod).is_some_and(|pod| naive::is_own_node(objects, pod, other))
        };
        let protocol = Protocol::parse(cell.protocol).unwrap();
        let query = ExplainQuery {
            pod_and_own_node: on(from, to) || on(to, from),
            ..ExplainQuery::new(Endpoint::Address(from), Endpoint::Address(to), protocol, port)
        };
        for world in self.nodes.values() {
            let explanation = world.explain(&query).unwrap();
            assert_eq!(explanation.allowed, expected, "{cell:?}\n{explanation}");
        }
    }
}

fn run_history(seed: u64) -> usize {
    let (ipv4, ipv6) =
        [(true, false), (false, true), (true, true), (true, false)][(seed % 4) as usize];
    let plan = Plan::nine_pods(ipv4, ipv6);
    let mut generator = Generator::new(seed, plan.clone()).with_unaddressable_pods();
    if !seed.is_multiple_of(3) {
        generator = generator.with_cluster_policies();
    }
    if seed.is_multiple_of(5) {
        generator = generator.with_invalid_policies();
    }
    let mut rng = SeededRng::seeded(seed ^ 0x5eed);
    let mut objects = generator.world();
    let mut cluster = Cluster::new(&plan);
    // Shuffle, so that policies arrive both before and after their pods.
    let mut first: Vec<Step> = objects.all().cloned().map(Step::Put).collect();
    for i in (1..first.len()).rev() {
        first.swap(i, rng.below(i + 1));
    }
    cluster.apply_steps(&first, &objects, &mut rng);
    let mut cells = 0;
    for step in 0..WORLDS_PER_HISTORY {
        if step > 0 {
            let steps = generator.step(&objects);
            steps.iter().for_each(|step| objects.apply(step));
            if rng.below(3) == 0 {
                let pod = &objects.pods[rng.below(objects.pods.len())];
                cluster.unknown_uids.insert(pod["metadata"]["uid"].as_str().unwrap().to_owned());
            } else {
                cluster.unknown_uids.clear();
            }
            cluster.apply_steps(&steps, &objects, &mut rng);
        }
        cells += cluster.check_cells(&objects, &plan, &mut rng);
        cluster.check_from_scratch(&objects);
    }
    check_audit_mode(&objects, &plan);
    cells
}

/// With all namespaces in audit mode, a preview must give the verdicts of enforcement. The kernel may
/// deny only what both enforcement and a cluster without NetworkPolicies deny.
fn check_audit_mode(objects: &Objects, plan: &Plan) {
    let build = |has_policies: bool, audited: Vec<String>| {
        let mut world = World::new(settings());
        world.apply_all(
            objects
                .all()
                .filter(|it| has_policies || it["kind"] != "NetworkPolicy")
                .map(put)
                .collect(),
        );
        world.apply(Change::AllLocal(
            plan.nodes.iter().flat_map(|it| leases(objects, &it.name, &BTreeSet::new())).collect(),
        ));
        world.apply(Change::AuditedNamespaces(audited));
        world
    };
    let audited = build(true, objects.pods.iter().map(|it| key(it).1).collect());
    let (enforced, without, mut preview) =
        (build(true, Vec::new()), build(false, Vec::new()), Preview::of(&audited));
    check_invariants(audited.state());
    let pods = Vec::from_iter(live_pods(objects).into_iter().filter_map(|(pod, ips)| {
        Some((serde_json::from_value::<Pod>(pod.clone()).unwrap(), *ips.last()?))
    }));
    let mut flows = PROTOCOLS
        .into_iter()
        .chain(["ICMP"])
        .flat_map(|it| PORTS.map(|port| Flow { protocol: Protocol::parse(it), port }))
        .cycle();
    for (client, from) in &pods {
        for ((server, to), flow) in pods.iter().filter(|(_, to)| to != from).zip(&mut flows) {
            let [enforced, without, audited] = [&enforced, &without, &audited].map(|world| {
                let verdict = world.state().verdict(*from, *to, flow);
                [verdict.egress.allowed(), verdict.ingress.allowed()]
            });
            let predicted = [Direction::Egress, Direction::Ingress].map(|it| {
                preview
                    .find_denial(
                        vec![client.clone(), server.clone()],
                        [*from, *to],
                        flow,
                        it,
                        false,
                        weft_policy::explain::AssumedNames::Observed,
                    )
                    .is_none()
            });
            assert_eq!(predicted, enforced, "{from} to {to}, {flow:?}");
            assert_eq!(
                audited,
                [0, 1].map(|it| enforced[it] || without[it]),
                "{from} to {to}, {flow:?}"
            );
        }
    }
}

#[test]
fn random_worlds_match_the_api_semantics() {
    let worlds: u64 = env::number("WEFT_WORLDS").unwrap_or(2_000);
    let first =
        env::number("WEFT_SEED").unwrap_or_else(|| SeededRng::new("policy").next_u64() >> 32);
    let histories = worlds.div_ceil(WORLDS_PER_HISTORY as u64);
    let threads = std::thread::available_parallelism().map_or(2, |n| n.get() as u64);
    println!("seeds {first} to {}, {WORLDS_PER_HISTORY} worlds each", first + histories - 1);
    let run = |thread: u64| {
        let mut cells = 0;
        for seed in (first + thread..first + histories).step_by(threads as usize) {
            let outcome = std::panic::catch_unwind(|| run_history(seed));
            match outcome {
                Ok(more) => cells += more,
                Err(_) => panic!("seed {seed}: repeat with WEFT_SEED={seed} WEFT_WORLDS=1"),
            }
        }
        cells
    };
    let cells: usize = std::thread::scope(|scope| {
        let running: Vec<_> = (0..threads).map(|thread| scope.spawn(move || run(thread))).collect();
        running.into_iter().map(|thread| thread.join().unwrap()).sum()
    });
    println!(
        "{} worlds, {cells} cells, all match the API semantics",
        histories * WORLDS_PER_HISTORY as u64
    );
}

#[test]
fn every_field_and_every_pair_of_fields() {
    let plan = Plan::nine_pods(true, true);
    let (mut objects, cases) = cases(&plan);
    assert!(cases.len() >= 200);
    let mut rng = SeededRng::seeded(1);
    let mut cluster = Cluster::new(&plan);
    let first: Vec<Step> = objects.all().cloned().map(Step::Put).collect();
    cluster.apply_steps(&first, &objects, &mut rng);
    let mut denied = 0;
    let mut distinct_tables = BTreeSet::new();
    // Each case is applied as an update of the previous case's policy.
    for case in &cases {
        let step = Step::Put(case.policy.clone());
        objects.apply(&step);
        cluster.apply_steps(&[step], &objects, &mut rng);
        let node_of: BTreeMap<IpAddr, String> = plan
            .pods
            .iter()
            .flat_map(|pod| pod.addresses.iter().map(|ip| (*ip, pod.node.clone())))
            .collect();
        let table = objects.expected();
        for cell in &table {
            let connection = Connection {
                from: cell.from_address,
                to: cell.to_address,
                protocol: cell.protocol,
                port: cell.port,
            };
            let actual = cluster.allowed(connection, &node_of);
            assert_eq!(actual, cell.allowed, "{}: {cell:?}\n{}", case.name, case.policy);
            denied += usize::from(!actual);
        }
        distinct_tables.insert(table.iter().map(|cell| cell.allowed).collect::<Vec<bool>>());
    }
    println!(
        "{} cases, {} distinct tables, {denied} denied cells",
        cases.len(),
        distinct_tables.len()
    );
    assert!(distinct_tables.len() >= 100, "the cases must distinguish the fields");
}
