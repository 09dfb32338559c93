//! Restarts, failovers and kernel errors, against a model of the kernel's table.

use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, from_value, json};
use weft_config::{Flags, MapEnv};
use weft_kube::services::{ServiceChanges, ServiceIndex};
use weft_kube::watch::{Failure, Update};
use weft_layer2::NodeKey;

use super::*;
use crate::cluster::{Member, SETTLING_PERIOD};
use crate::nft::Frontends;
use crate::plan::frontends::Backends;
use crate::plan::history::DRAIN_PERIOD;
use crate::store::ApiUpdate;

const NODES: [&str; 4] = ["n1", "n2", "n3", "n4"];
const SERVICES: u8 = 3;
const SECOND: Duration = Duration::from_secs(1);

/// The node `n1` with its surroundings.
struct World {
    core: Core,
    now: Instant,
    cluster: ClusterView,
    api: ServiceIndex,
    /// The frontends in the kernel's IPv4 table.
    kernel: Frontends,
    is_kernel_rejecting: bool,
    file: Option<String>,
    announced: Option<Announcements>,
    full_writes: usize,
}

fn start_core(
    cluster: &ClusterView,
    snapshot: Option<Snapshot>,
    previous_rules: PreviousRules,
    now: Instant,
) -> Core {
    let env = MapEnv::new([("NODE_NAME", "n1"), ("LOAD_BALANCER_RANGE", "192.0.2.0/28")]);
    let config = Arc::new(Config::parse(&env, &Flags::new()).unwrap());
    let (cluster, report) = (cluster.clone(), Report::default());
    Core::new(
        Startup {
            config,
            cluster,
            report,
            attachments: Vec::new(),
            snapshot,
            previous_rules,
            wall_clock: Timestamp::default,
        },
        now,
    )
}

fn endpoint(node: usize, number: u8, conditions: &Value) -> Value {
    json!({"addresses": [format!("10.32.{node}.{number}")], "nodeName": NODES[node], "conditions": conditions})
}

fn keys(names: &[&str]) -> Vec<NodeKey> {
    Vec::from_iter(BTreeSet::from_iter(names.iter().copied().map(NodeKey::of)))
}

impl World {
    /// Starts with Services that have a ready endpoint on every node.
    fn start() -> Self {
        let member =
            |index: u8| Member { overlay: vec![[10, 32, index, 0].into()], ..Member::default() };
        let members = NODES
            .into_iter()
            .zip(0..)
            .map(|(name, index)| (name.to_owned(), member(index)))
            .collect();
        let (cluster, now) =
            (ClusterView { me: "n1".into(), members, ..ClusterView::default() }, Instant::now());
        let mut world = Self {
            core: start_core(&cluster, None, PreviousRules::default(), now),
            now,
            cluster,
            api: ServiceIndex::default(),
            kernel: Frontends::new(),
            is_kernel_rejecting: false,
            file: None,
            announced: None,
            full_writes: 0,
        };
        for number in 1..=SERVICES {
            world.put_service(number, &json!({}));
            world.put_endpoints(number, &[0, 1, 2, 3].map(|node| endpoint(node, 1, &json!({}))));
        }
        world.list_everything();
        world
    }

    fn put_service(&mut self, number: u8, more: &Value) {
        let mut spec =
            json!({"type": "LoadBalancer", "clusterIP": "10.96.0.1", "ports": [{"port": 80}]});
        spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        let service = json!({
            "metadata": {"namespace": "shop", "name": number.to_string()}, "spec": spec,
            "status": {"loadBalancer": {"ingress": [{"ip": format!("192.0.2.{number}")}]}},
        });
        let keys = self.api.update_services(Update::Put(from_value(service).unwrap()));
        self.deliver(keys);
    }

    fn put_endpoints(&mut self, number: u8, endpoints: &[Value]) {
        let labels = json!({"kubernetes.io/service-name": number.to_string()});
        let slice = json!({"metadata": {"namespace": "shop", "name": number.to_string(), "labels": labels},
            "ports": [{"port": 8080}], "endpoints": endpoints});
        let keys = self.api.update_slices(Update::Put(from_value(slice).unwrap()));
        self.deliver(keys);
    }

    /// Passes changes to a core whose watches have been listed.
    fn deliver(&mut self, keys: Vec<String>) {
        if self.core.inputs.store.watches.is_complete() {
            self.core.apply(self.service_input(keys));
            self.step();
        }
    }

    fn service_input(&self, keys: Vec<String>) -> Input {
        let views = keys.into_iter().map(|key| (key.clone(), self.api.view(&key))).collect();
        ApiUpdate::Services(ServiceChanges { is_complete: true, views, failures: BTreeMap::new() })
            .into()
    }

    fn listings(&self) -> Vec<Input> {
        let others = [
            ApiUpdate::Node(Update::End(String::new())),
            ApiUpdate::Namespaces(Update::End(String::new())),
            ApiUpdate::Pods(Update::End(String::new())),
            ApiUpdate::Pools(Update::Failed(Failure::Absent)),
            ApiUpdate::Routers(Update::Failed(Failure::Absent)),
            ApiUpdate::EgressIps(Update::Failed(Failure::Absent)),
        ];
        let services =
            self.service_input((1..=SERVICES).map(|number| format!("shop/{number}")).collect());
        others.into_iter().map(Input::from).chain([services]).collect()
    }

    fn list_everything(&mut self) {
        for input in self.listings() {
            self.core.apply(input);
            self.step();
        }
    }

    fn set_failed(&mut self, nodes: &[&str]) {
        self.cluster.failed = nodes.iter().map(ToString::to_string).collect();
        self.core.apply(Input::Cluster(self.cluster.clone()));
        self.step();
    }

    /// Restarts the agent, which does not know the other nodes' addresses yet.
    fn restart(&mut self) {
        let mut cluster = self.cluster.clone();
        for (_, member) in cluster.members.iter_mut().filter(|(name, _)| *name != "n1") {
            member.overlay.clear();
        }
        let snapshot = self.file.as_ref().map(|text| serde_json::from_str(text).unwrap());
        let previous = PreviousRules::forwarding_to(NODES.into_iter().skip(1));
        self.core = start_core(&cluster, snapshot, previous, self.now);
        self.step();
    }

    /// Does what the engine does after an input.
    fn step(&mut self) {
        match self.core.step(self.now) {
            Step::Idle | Step::PublishGuard(_) => {}
            Step::ReplaceBackends(changes) => {
                for change in changes {
                    self.kernel
                        .entry(change.frontend)
                        .and_modify(|backends| *backends = change.new);
                }
            }
            Step::WriteRules(RuleUpdate { tables: [ipv4, _], .. }) => {
                self.full_writes += 1;
                let mut result = Ok(());
                match ipv4 {
                    TableUpdate::Keep => {}
                    _ if self.is_kernel_rejecting => result = Err(NetlinkError::interrupted()),
                    TableUpdate::Remove => self.kernel.clear(),
                    TableUpdate::Write(contents) => self.kernel = contents.frontends,
                }
                self.announced = Some(self.core.announce(&[result, Ok(())]));
            }
        }
    }

    /// Lets time pass, and returns the reasons of the problems that are reported then.
    fn wait(&mut self, duration: Duration) -> Vec<Reason> {
        let mut problems = Vec::new();
        for _ in 0..duration.as_secs() {
            self.now += SECOND;
            problems = self.core.maintain(Observations::default(), self.now);
            self.step();
            if let Some(snapshot) = self.core.take_snapshot() {
                self.file = Some(serde_json::to_string(&snapshot).unwrap());
            }
        }
        problems.into_iter().map(|problem| problem.condition.reason).collect()
    }

    fn finish_drains(&mut self) {
        self.now += DRAIN_PERIOD;
        self.wait(SECOND);
    }

    fn backends(&self) -> &Backends {
        self.kernel.values().next().unwrap()
    }

    /// Returns the nodes that get the first Service's new connections.
    fn chosen(&self) -> Vec<NodeKey> {
        self.backends().weights.keys().copied().collect()
    }

    fn priority(&self) -> u8 {
        self.announced.as_ref().unwrap().elections[&IpAddr::from([192, 0, 2, 1])].priority.0
    }

    /// Returns what an agent without any history would write now.
    fn fresh_frontends(&self) -> Frontends {
        let mut core = start_core(&self.cluster, None, PreviousRules::default(), self.now);
        for input in self.listings() {
            core.apply(input);
        }
        match core.step(self.now) {
            Step::WriteRules(RuleUpdate { tables: [TableUpdate::Write(contents), _], .. }) => {
                contents.frontends
            }
            _ => Frontends::new(),
        }
    }
}

/// Removes the ring members, and the frontends without endpoints, that `fresh` does not have.
fn without_drains(frontends: &Frontends, fresh: &Frontends) -> Frontends {
    let mut result = frontends.clone();
    result.retain(|frontend, backends| fresh.contains_key(frontend) || !backends.lacks_endpoints);
    for (frontend, backends) in &mut result {
        if let Some(fresh) = fresh.get(frontend) {
            let backends = Rc::make_mut(backends);
            backends.ring.retain(|node| fresh.ring.contains(node));
            backends.is_ring_partial &= fresh.is_ring_partial;
        }
    }
    result
}

#[test]
fn an_endpoint_change_writes_only_its_backends() {
    let mut world = World::start();
    let writes = world.full_writes;
    world.put_endpoints(1, &[endpoint(0, 7, &json!({})), endpoint(2, 1, &json!({}))]);
    assert_eq!((world.chosen(), world.full_writes), (keys(&["n1", "n3"]), writes));
    assert_eq!(world.backends().local, [SocketAddr::from(([10, 32, 0, 7], 8080))]);
}

#[test]
fn a_failed_node_gets_no_connections_unless_it_has_the_last_endpoint() {
    let mut world = World::start();
    world.set_failed(&["n2"]);
    assert_eq!(world.chosen(), keys(&["n1", "n3", "n4"]));
    assert!(!world.backends().ring.contains(&NodeKey::of("n2")));
    world.put_endpoints(1, &[endpoint(1, 1, &json!({}))]);
    assert_eq!(world.chosen(), keys(&["n2"]));
}

#[test]
fn a_terminating_endpoint_keeps_its_connections_and_is_the_last_resort() {
    let mut world = World::start();
    let terminating = endpoint(1, 1, &json!({"ready": false, "terminating": true}));
    world.put_endpoints(1, &[terminating.clone(), endpoint(2, 1, &json!({}))]);
    assert_eq!(world.chosen(), keys(&["n3"]));
    assert_eq!(Vec::from_iter(world.backends().ring.clone()), keys(&NODES));
    world.finish_drains();
    assert_eq!(Vec::from_iter(world.backends().ring.clone()), keys(&["n2", "n3"]));
    world.put_endpoints(1, &[terminating, endpoint(2, 1, &json!({"ready": false}))]);
    assert_eq!((world.chosen(), world.backends().stays_local), (keys(&["n2"]), false));
}

#[test]
fn a_local_policy_keeps_connections_here_and_prefers_a_node_with_an_endpoint() {
    let mut world = World::start();
    world.put_service(1, &json!({"externalTrafficPolicy": "Local"}));
    let with_endpoint = world.priority();
    assert!(world.backends().stays_local);
    world.put_endpoints(1, &[endpoint(1, 1, &json!({}))]);
    assert!(!world.backends().stays_local && world.priority() < with_endpoint);
}

#[test]
fn an_invalid_source_range_allows_nobody_and_session_affinity_needs_the_proxy() {
    let mut world = World::start();
    world.put_service(1, &json!({"loadBalancerSourceRanges": ["typo"]}));
    assert_eq!(world.backends().source_ranges, Some(Vec::new()));
    world.put_service(1, &json!({"sessionAffinity": "ClientIP"}));
    assert!(world.backends().uses_proxy && world.backends().stays_local);
    let address = &world.announced.as_ref().unwrap().status.addresses[0];
    assert_eq!(address.proxy_reason.as_deref(), Some("session affinity"));
}

#[test]
fn a_restart_keeps_the_rules_until_their_nodes_are_known_but_not_forever() {
    let mut world = World::start();
    let before = world.kernel.clone();
    world.restart();
    world.list_everything();
    world.wait(SETTLING_PERIOD - SECOND);
    assert_eq!(world.kernel, before);
    assert!(!world.announced.as_ref().unwrap().status.synced);
    world.wait(SECOND);
    assert_eq!(world.chosen(), keys(&["n1"]));
}

#[test]
fn without_the_api_server_a_restart_uses_the_file_after_a_delay() {
    let mut world = World::start();
    world.wait(SECOND);
    let before = std::mem::take(&mut world.kernel);
    world.restart();
    world.core.record_damage();
    world.set_failed(&[]);
    world.wait(CACHE_FALLBACK_DELAY - SECOND);
    assert!(world.kernel.is_empty());
    world.wait(SECOND);
    assert_eq!(world.kernel, before);
}

#[test]
fn only_repeated_kernel_errors_give_the_address_away_and_are_reported() {
    let mut world = World::start();
    let working = world.priority();
    world.is_kernel_rejecting = true;
    world.core.record_damage();
    world.step();
    assert!(world.core.has_write_failed(), "a sweep would run while the old rules serve");
    assert_eq!(world.priority(), working);
    assert!(!world.wait(PROBLEM_DEBOUNCE_DELAY).contains(&Reason::LoadBalancerFailed));
    assert!(world.priority() < working);
    assert!(world.wait(SECOND).contains(&Reason::LoadBalancerFailed));
    world.is_kernel_rejecting = false;
    assert!(!world.wait(2 * SECOND).contains(&Reason::LoadBalancerFailed));
    assert!(!world.core.has_write_failed());
    assert_eq!(world.priority(), working);
}

#[test]
fn any_history_of_failovers_and_restarts_ends_like_a_fresh_start() {
    let conditions =
        [json!({}), json!({"ready": false}), json!({"ready": false, "terminating": true})];
    for seed in 0..40 {
        let (mut rng, mut world) = (StdRng::seed_from_u64(seed), World::start());
        for step in 0..60 {
            let number = rng.random_range(1..=SERVICES);
            match rng.random_range(0..10) {
                0..5 => {
                    let count = rng.random_range(0..5);
                    let random_endpoint = |index| {
                        endpoint(rng.random_range(0..4), index, &conditions[rng.random_range(0..3)])
                    };
                    world.put_endpoints(number, &Vec::from_iter((1..=count).map(random_endpoint)));
                }
                5 => {
                    let policy = if rng.random() { "Local" } else { "Cluster" };
                    world.put_service(number, &json!({"externalTrafficPolicy": policy}));
                }
                6 | 7 => {
                    world.set_failed(&NODES[rng.random_range(1..4)..][..rng.random_range(0..2)]);
                }
                8 => drop(world.wait(SECOND)),
                _ => {
                    // A stopping agent writes its cache file.
                    world.wait(SECOND);
                    let before = world.kernel.clone();
                    world.restart();
                    world.wait(SECOND * rng.random_range(0..6));
                    world.list_everything();
                    assert_eq!(
                        world.kernel, before,
                        "seed {seed}, step {step}: the restart changed the rules"
                    );
                    world.core.apply(Input::Cluster(world.cluster.clone()));
                    world.step();
                }
            }
            let fresh = world.fresh_frontends();
            assert_eq!(without_drains(&world.kernel, &fresh), fresh, "seed {seed}, step {step}");
        }
        world.finish_drains();
        assert_eq!(world.kernel, world.fresh_frontends(), "seed {seed}");
    }
}

/// The service proxy gets the connections of a port that has no frontend, or that stays here without an endpoint.
#[test]
fn no_change_of_endpoints_nodes_or_settings_hands_a_filtered_service_to_the_proxy() {
    let mut rng = StdRng::seed_from_u64(1);
    let mut world = World::start();
    world.cluster.ip_block_namespaces = Some(["shop".to_owned()].into());
    let members = world.cluster.members.clone();
    for _ in 0..300 {
        world.cluster.members.clone_from(&members);
        world.cluster.members.retain(|name, _| name == "n1" || rng.random_ratio(2, 3));
        for member in world.cluster.members.values_mut() {
            let capabilities = member.capabilities.get_or_insert_default();
            capabilities.lacks_dup = rng.random_ratio(1, 4);
            capabilities.supports_affinity = rng.random();
        }
        world.set_failed(&NODES[rng.random_range(1..4)..][..rng.random_range(0..2)]);
        let affinity = if rng.random() { "ClientIP" } else { "None" };
        world.put_service(1, &json!({"sessionAffinity": affinity}));
        let endpoints = [(1, true), (2, rng.random())].map(|(host, is_ready)| {
            endpoint(rng.random_range(0..4), host, &json!({"ready": is_ready}))
        });
        world.put_endpoints(1, &endpoints);
        let backends = world.backends();
        let may_stay = backends.stays_local || backends.weights.contains_key(&NodeKey::of("n1"));
        assert!(!backends.uses_proxy && (!may_stay || !backends.local.is_empty()), "{backends:?}");
    }
}
