//! All machines of a run, and the operations that the simulation performs on them.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use ipnet::IpNet;
use rand::RngExt;
use tokio::time::Instant;
use weft_proto::attachment::AttachmentKey;
use weft_proto::id::NodeId;
use weft_proto::wire::v1::Failure;

use super::agent::Agent;
use super::api_server::ApiServer;
use super::check::Checker;
use super::clones::CloneInfo;
use super::fixed_addresses::FixedPods;
use super::host::{self, Process, splitmix64};
use super::machine::Machine;
use super::network::Network;
use super::pods::Pod;
use super::schedule::Schedule;
use super::trace::Trace;
use weft_cluster::consensus::BootstrapMode;
use weft_dataplane::model::Observed;
use weft_health::restart::MIN_RUN_DURATION;

/// Delay before an agent that failed to start is started again.
const RESTART_DELAY: Duration = Duration::from_secs(2);
/// Largest simulated cluster in which all machines are on the list of bootstrap nodes, if it uses
/// such a list.
const MAX_FULLY_LISTED_NODES: usize = 20;
/// Number of bootstrap nodes in a cluster with more than [`MAX_FULLY_LISTED_NODES`] machines.
const BOOTSTRAP_NODE_COUNT: usize = 5;
/// Base address of a range that no simulated cluster uses.
const FOREIGN_RANGE: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 0);

/// A machine and what runs on it.
pub(crate) struct Node {
    pub(crate) machine: Arc<Machine>,
    pub(crate) ip: IpAddr,
    /// All identities that the machine has had. The last one is current.
    pub(crate) identities: Vec<NodeId>,
    pub(crate) process: Option<Arc<Process>>,
    /// The agent, once it is up.
    pub(crate) agent: Option<Arc<Agent>>,
    /// When to start the agent next.
    pub(crate) start_at: Option<Instant>,
    /// The operator keeps the machine off until the cluster has recovered.
    pub(crate) kept_off: bool,
    /// The machine was rejected because of its range, and the operator has configured the cluster's
    /// range.
    pub(crate) range_corrected: bool,
    /// The machine was configured with the range of another cluster.
    pub(crate) has_wrong_range: bool,
    /// Set while the machine runs from a clone of another machine's disk.
    pub(crate) clone_info: Option<CloneInfo>,
    pub(crate) pods: BTreeMap<AttachmentKey, Pod>,
    pub(crate) pods_created: u64,
    /// Addresses that were released during this run of the agent, and when.
    pub(crate) freed: BTreeMap<IpAddr, Instant>,
    /// The clock has jumped during this run of the agent.
    pub(crate) clock_jumped: bool,
    pub(crate) kernel: Observed,
}

/// The configuration of an agent.
pub(crate) struct AgentSettings {
    pub(crate) me: NodeId,
    pub name: String,
    pub(crate) ip: IpAddr,
    pub ranges: Vec<IpNet>,
    pub(crate) targets: Vec<usize>,
    pub(crate) bootstrap: BootstrapMode,
}

/// The whole simulated cluster.
pub(crate) struct World {
    pub(crate) schedule: Schedule,
    pub(crate) network: Arc<Network>,
    pub(crate) checker: Arc<Checker>,
    pub(crate) trace: Arc<Trace>,
    /// The machine that ran the last recovery.
    pub(crate) recovered_on: Mutex<Option<usize>>,
    pub(crate) api: Mutex<ApiServer>,
    pub(crate) fixed_pods: Mutex<FixedPods>,
    nodes: Vec<Mutex<Node>>,
}

/// Returns a machine's initial address.
fn initial_address(number: usize) -> IpAddr {
    let [_, _, high, low] = u32::try_from(number).unwrap().to_be_bytes();
    Ipv4Addr::new(192, 0, high, low).into()
}

fn identity(seed: u64, number: usize, generation: usize) -> NodeId {
    let mut state = seed ^ ((number as u64) << 32) ^ generation as u64;
    let mut id = [0; 16];
    id[..8].copy_from_slice(&splitmix64(&mut state).to_be_bytes());
    id[8..].copy_from_slice(&splitmix64(&mut state).to_be_bytes());
    NodeId(id)
}

impl World {
    pub(crate) fn new(schedule: Schedule, trace: Arc<Trace>) -> Arc<Self> {
        let nodes = (1..=schedule.nodes)
            .map(|number| {
                Mutex::new(Node {
                    machine: Machine::new(number),
                    ip: initial_address(number),
                    identities: vec![identity(schedule.seed, number, 0)],
                    process: None,
                    agent: None,
                    start_at: None,
                    kept_off: false,
                    range_corrected: false,
                    has_wrong_range: false,
                    clone_info: None,
                    pods: BTreeMap::new(),
                    pods_created: 0,
                    freed: BTreeMap::new(),
                    clock_jumped: false,
                    kernel: Observed::default(),
                })
            })
            .collect();
        let checker = Checker::new(Arc::clone(&trace));
        let network = Network::new(Arc::clone(&trace), Arc::clone(&checker));
        (1..=schedule.nodes)
            .for_each(|number| network.set_address(number, initial_address(number)));
        let (recovered_on, api, fixed_pods) = Default::default();
        Arc::new(Self { schedule, network, checker, trace, recovered_on, api, fixed_pods, nodes })
    }

    /// Returns the numbers of all machines.
    pub(crate) fn numbers(&self) -> std::ops::RangeInclusive<usize> {
        1..=self.nodes.len()
    }

    /// Locks and returns a machine by its number, starting from 1.
    pub(crate) fn node(&self, number: usize) -> MutexGuard<'_, Node> {
        self.nodes[number - 1].lock().unwrap()
    }

    /// Returns a machine's agent, if it is up.
    pub(crate) fn agent(&self, number: usize) -> Option<Arc<Agent>> {
        self.node(number).agent.clone()
    }

    /// Returns all agents that are up.
    pub(crate) fn agents(&self) -> Vec<Arc<Agent>> {
        self.numbers().filter_map(|number| self.agent(number)).collect()
    }

    /// Returns a machine's pods that have an interface, with their addresses.
    pub(crate) fn attached_pods(&self, number: usize) -> Vec<(AttachmentKey, IpAddr)> {
        let node = self.node(number);
        node.pods.iter().filter_map(|(key, pod)| Some((key.clone(), pod.address()?))).collect()
    }

    /// Returns the range with which the cluster is bootstrapped.
    pub(crate) fn range(&self) -> IpNet {
        IpNet::new(Ipv4Addr::new(10, 32, 0, 0).into(), self.schedule.prefix).unwrap()
    }

    /// Returns the configuration of a machine's agent.
    pub(crate) fn agent_settings(&self, number: usize) -> AgentSettings {
        // A clone has the identity of its original.
        let original = self.node(number).clone_info.map_or(number, |copy| copy.original);
        let me = *self.node(original).identities.last().unwrap();
        let node = self.node(number);
        // No operator lists hundreds of nodes: each would query all others, and name them all in
        // every message.
        let listed_count = if self.schedule.nodes > MAX_FULLY_LISTED_NODES {
            BOOTSTRAP_NODE_COUNT
        } else {
            self.schedule.nodes
        };
        let members = || (1..=listed_count).map(|n| initial_address(n).to_string()).collect();
        let bootstrap = match (self.schedule.has_member_list, number) {
            (true, _) => {
                let own_entry =
                    (number <= listed_count).then(|| initial_address(number).to_string());
                BootstrapMode::MemberList { members: members(), mine: own_entry }
            }
            // Only the machine's first identity bootstraps the cluster.
            (false, 1) if node.identities.len() == 1 => BootstrapMode::Single,
            (false, _) => BootstrapMode::Observer,
        };
        // A new node gets the bootstrap range, even if the cluster has grown since. A node that was
        // rejected because of its range gets the cluster's current range.
        let newest = self.checker.newest();
        let ranges = match node.range_corrected {
            false if node.has_wrong_range => vec![IpNet::new(FOREIGN_RANGE.into(), 24).unwrap()],
            true if newest.cluster().is_some() => newest.ranges().to_vec(),
            _ => vec![self.range()],
        };
        AgentSettings {
            me,
            name: format!("n{original}"),
            ip: node.ip,
            ranges,
            targets: self.numbers().filter(|n| *n != number).take(5).collect(),
            bootstrap,
        }
    }

    /// Returns the machine that has or had this identity.
    pub(crate) fn machine_of(&self, node: NodeId) -> Option<usize> {
        self.numbers().find(|number| self.node(*number).identities.contains(&node))
    }

    /// Starts a machine's agent, unless it is running or kept off.
    pub(crate) fn start(self: &Arc<Self>, number: usize) {
        let process = {
            let mut node = self.node(number);
            if node.process.is_some() || node.kept_off {
                return;
            }
            node.start_at = None;
            node.freed.clear();
            node.clock_jumped = false;
            let process = Process::new(Arc::clone(&node.machine));
            node.process = Some(Arc::clone(&process));
            process
        };
        self.trace.log(|| format!("n{number} starts"));
        let world = Arc::clone(self);
        let own = Arc::clone(&process);
        process.spawn(async move {
            match Agent::start(&world, number, &own).await {
                Ok(agent) => {
                    let mut node = world.node(number);
                    // The machine's address may have changed meanwhile.
                    if agent.mesh.ip() != node.ip {
                        agent.mesh.move_to(node.ip);
                    }
                    node.agent = Some(agent);
                }
                Err(why) => world.on_start_failure(number, &why),
            }
        });
    }

    /// Handles an agent that exited during startup. Only a full disk or a power loss is an
    /// acceptable cause.
    fn on_start_failure(&self, number: usize, why: &str) {
        self.trace.log(|| format!("n{number} does not start: {why}"));
        let mut node = self.node(number);
        let disk = &node.machine.disk;
        if !disk.is_full() && !disk.is_powered_off() {
            self.checker.fail(format!("n{number} cannot start: {why}"));
        }
        node.start_at = Some(Instant::now() + RESTART_DELAY);
    }

    /// Kills a machine's agent, as SIGKILL would.
    pub(crate) async fn kill(&self, number: usize) {
        let (process, agent, disk) = {
            let mut node = self.node(number);
            node.start_at = None;
            (node.process.take(), node.agent.take(), Arc::clone(&node.machine.disk))
        };
        disk.invalidate_handles();
        self.network.detach(self.node(number).ip);
        if let Some(process) = process {
            process.kill().await;
        }
        drop(agent);
    }

    /// Simulates a power loss of a machine.
    pub(crate) async fn power_loss(&self, number: usize) {
        self.kill(number).await;
        let mut node = self.node(number);
        node.machine.disk.power_loss();
        node.pods.clear();
        node.kernel = Observed::default();
    }

    /// Deletes a machine's state directory, which gives it a new identity.
    pub(crate) async fn wipe(&self, number: usize) {
        self.kill(number).await;
        let mut node = self.node(number);
        node.machine.disk.wipe(&node.machine.state_dir());
        let next = identity(self.schedule.seed, number, node.identities.len());
        node.identities.push(next);
    }

    /// Gives a machine a new address. Its agent uses it immediately, or at its next start.
    pub(crate) fn change_address(&self, number: usize) {
        let ip = {
            let mut node = self.node(number);
            let [_, _, high, low] = u32::try_from(number).unwrap().to_be_bytes();
            node.ip = Ipv4Addr::new(198, host::rng().random(), high, low).into();
            node.ip
        };
        self.network.set_address(number, ip);
        if let Some(agent) = self.agent(number) {
            agent.mesh.move_to(ip);
        }
    }

    /// Puts a machine behind NAT, so that its peers see a different address.
    pub(crate) fn put_behind_nat(&self, number: usize) {
        let [_, _, high, low] = u32::try_from(number).unwrap().to_be_bytes();
        let seen = Ipv4Addr::new(203, host::rng().random(), high, low);
        self.network.set_nat_address(number, seen.into());
    }

    /// Restarts the agents that are due to start or have failed.
    pub(crate) async fn restart_agents(self: &Arc<Self>) {
        for number in self.numbers() {
            let (due, agent, full) = {
                let node = self.node(number);
                let due = node.start_at.is_some_and(|at| at <= Instant::now());
                (due, node.agent.clone(), node.machine.disk.is_full())
            };
            let mut wrong_range = false;
            let failed = agent.is_some_and(|agent| {
                if agent.started.elapsed() < MIN_RUN_DURATION {
                    return false;
                }
                // A member never waits for anything that needs an operator.
                let joined = agent.consensus.has_joined();
                let wait_reason = if joined { None } else { agent.consensus.status().waiting };
                let reason_contains =
                    |what: &str| wait_reason.as_ref().is_some_and(|why| why.contains(what));
                // If the node is rejected because of its range, the operator configures the
                // cluster's range.
                let range =
                    || agent.mesh.last_rejection().is_some_and(|f| f.code == Failure::RANGE);
                wrong_range = agent.consensus.ledger().cluster().is_none() && range()
                    || reason_contains("IPALLOC_RANGE");
                // After repeated evictions, the operator restarts the agent instead of waiting for
                // its long backoff.
                wrong_range
                    || agent.consensus.fatal_error().is_some()
                    || reason_contains("in 5 min")
            });
            if due || (failed && !full) {
                self.node(number).range_corrected |= failed && wrong_range;
                self.trace.log(|| format!("n{number} restarts"));
                self.kill(number).await;
                self.start(number);
            }
        }
    }
}
