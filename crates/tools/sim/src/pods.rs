//! A machine's container runtime. It starts and deletes pods, and cleans up after failed ADDs.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use tokio::time::Instant;
use weft_proto::Family;
use weft_proto::attachment::AttachmentKey;
use weft_proto::names::ADD_TIMEOUT;

use super::agent::{Agent, own_address_key, pod_metadata};
use super::host;
use super::run::check_address_use;
use super::world::{Node, World};
use weft_cluster::leases::IpamService;

/// Maximum number of machines on which a pod is started at the end of a run.
const MAX_FINAL_PODS: usize = 20;

/// The lifecycle state of a pod.
#[derive(Debug, Clone)]
pub(crate) enum Pod {
    /// Its ADD is in progress in this agent process.
    Starting(std::sync::Weak<host::Process>),
    /// It is running with this address.
    Live(IpAddr),
    /// It is waiting for a successful DEL.
    Deleting,
}

impl Pod {
    /// Returns the pod's address while the pod may use it.
    pub(crate) fn address(&self) -> Option<IpAddr> {
        match self {
            Self::Live(address) => Some(*address),
            Self::Starting(_) | Self::Deleting => None,
        }
    }
}

impl World {
    /// Starts a pod, if the machine's agent is up.
    pub(crate) fn add_pod(self: &Arc<Self>, number: usize) -> Option<AttachmentKey> {
        let (key, agent) = {
            let mut node = self.node(number);
            let agent = node.agent.clone()?;
            node.pods_created += 1;
            let container_id = format!("m{number}p{}", node.pods_created);
            let key = AttachmentKey { container_id, ifname: "eth0".to_owned() };
            (key, agent)
        };
        let (world, own_agent, own_key) = (Arc::clone(self), Arc::clone(&agent), key.clone());
        let add = async move { attach(&world, &own_agent, &own_key).await };
        self.start_sandbox(number, &agent, key.clone(), add);
        Some(key)
    }

    /// Runs the ADD of a new sandbox in the machine's agent, and records its result.
    pub(crate) fn start_sandbox(
        self: &Arc<Self>,
        number: usize,
        agent: &Agent,
        pod_key: AttachmentKey,
        add: impl Future<Output = Result<IpAddr, String>> + Send + 'static,
    ) {
        let starting = Pod::Starting(Arc::downgrade(&agent.process));
        self.node(number).pods.insert(pod_key.clone(), starting);
        let world = Arc::clone(self);
        agent.process.spawn(async move {
            let result = add.await;
            let mut node = world.node(number);
            world.trace.log(|| format!("n{number} ADD {pod_key}: {result:?}"));
            let pod = match result {
                Ok(address) => {
                    world.trace.count("ADD succeeded");
                    Pod::Live(address)
                }
                Err(_) => {
                    world.trace.count("ADD failed");
                    Pod::Deleting
                }
            };
            if let Some(entry) = node.pods.get_mut(&pod_key) {
                *entry = pod;
            }
        });
    }

    /// Deletes the `count` oldest running pods.
    pub(crate) fn delete_pods(&self, number: usize, count: u64) {
        let mut node = self.node(number);
        let mut live: Vec<_> = node
            .pods
            .iter()
            .filter(|(_, p)| p.address().is_some())
            .map(|(k, _)| k.clone())
            .collect();
        live.sort_by_key(|key| (key.container_id.len(), key.clone()));
        for key in live.into_iter().take(count as usize) {
            node.pods.insert(key, Pod::Deleting);
        }
    }

    /// Marks pods for deletion if their agent died during the ADD, and runs all pending DELs.
    pub(crate) fn run_pending_deletes(self: &Arc<Self>) {
        for number in self.numbers() {
            let (agent, deleting) = {
                let mut node = self.node(number);
                for pod in node.pods.values_mut() {
                    if let Pod::Starting(process) = pod
                        && !process.upgrade().is_some_and(|p| p.is_live())
                    {
                        *pod = Pod::Deleting;
                    }
                }
                let deleting = node.pods.iter().filter(|(_, pod)| matches!(pod, Pod::Deleting));
                let deleting: Vec<_> = deleting.map(|(key, _)| key.clone()).collect();
                (node.agent.clone(), deleting)
            };
            let Some(agent) = agent.filter(|_| !deleting.is_empty()) else { continue };
            let world = Arc::clone(self);
            Arc::clone(&agent.process).spawn(async move {
                for key in deleting {
                    let Ok(_guard) = IpamService::lock_attachment(&agent.ipam, &key) else {
                        continue;
                    };
                    if let Ok(freed) = agent.ipam.release(&key) {
                        world.trace.count("DEL succeeded");
                        let mut node = world.node(number);
                        node.pods.remove(&key);
                        node.freed.extend(freed.into_iter().map(|ip| (ip, Instant::now())));
                    }
                }
            });
        }
    }

    /// Returns the number of pods whose ADD or DEL has not completed.
    pub(crate) fn waiting_pods(&self) -> usize {
        let is_waiting = |pod: &&Pod| pod.address().is_none();
        self.numbers().map(|n| self.node(n).pods.values().filter(is_waiting).count()).sum()
    }

    /// Verifies that new pods can get addresses, because a failed ADD also counts as completed.
    /// Once the cluster has converged, one more pod is started on each machine and retried until it
    /// gets an address, unless none is left. `final_pods` tracks these pods across calls.
    pub(crate) fn check_new_pods_start(
        self: &Arc<Self>,
        final_pods: &mut BTreeMap<usize, AttachmentKey>,
    ) -> Result<(), String> {
        let no_address = |number: usize| Err(format!("n{number} has no address for a new pod"));
        let mut remaining = Vec::new();
        for number in self.numbers().step_by(self.schedule.nodes.div_ceil(MAX_FINAL_PODS)) {
            let agent = self.agent(number).ok_or_else(|| format!("n{number} is down"))?;
            match final_pods.get(&number).and_then(|key| self.node(number).pods.get(key).cloned()) {
                Some(Pod::Live(_)) => {}
                Some(Pod::Starting(_) | Pod::Deleting) => return no_address(number),
                None => remaining.push((number, agent)),
            }
        }
        let has_free = |agent: &Agent| agent.ipam.address_counts().free > 0;
        let (can_allocate, need_donor): (Vec<_>, Vec<_>) =
            remaining.into_iter().partition(|(_, agent)| {
                has_free(agent) || agent.consensus.ledger().can_acquire(agent.me, Family::V4)
            });
        // Machines that need addresses from other nodes go last, because those nodes may still need
        // the addresses themselves.
        let others_have =
            can_allocate.is_empty() && self.agents().iter().any(|agent| has_free(agent));
        let next = if others_have { need_donor } else { can_allocate };
        for (number, _) in &next {
            final_pods.extend(self.add_pod(*number).map(|key| (*number, key)));
        }
        next.first().map_or(Ok(()), |(number, _)| no_address(*number))
    }
}

impl Node {
    /// Returns a lease that belongs to neither a pod nor the node itself. There must be none: a pod
    /// is tracked until its DEL succeeds, or until it is lost together with the lease store.
    pub(crate) fn stray_lease(&self, agent: &Agent) -> Option<AttachmentKey> {
        let own = own_address_key();
        agent.ipam.with_leases(|leases| {
            leases.keys().find(|key| !self.pods.contains_key(*key) && **key != own).cloned()
        })
    }
}

/// Simulates the agent's side of a CNI ADD, like `Attachments` in `weft-pods`: leases an address,
/// waits for the data plane, and responds.
async fn attach(world: &World, agent: &Arc<Agent>, key: &AttachmentKey) -> Result<IpAddr, String> {
    let _guard = IpamService::lock_attachment(&agent.ipam, key).map_err(|e| e.to_string())?;
    let facts = pod_metadata(key);
    let allocation = agent.ipam.allocate(key, Family::V4, None, &facts, ADD_TIMEOUT).await;
    let (address, existed) = allocation.map_err(|e| e.to_string())?;
    if !existed {
        check_new_lease(world, agent, address);
    }
    agent.ipam.update_metadata(key, &facts).map_err(|e| e.to_string())?;
    let delay = Duration::from_millis(host::rng().random_range(1..10));
    tokio::time::sleep(delay).await;
    // Check now, because the address may be released before the next periodic check. With clones,
    // leave it to the periodic check, which first decides whether the clone may still run.
    if !world.has_clones() {
        check_address_use(world, Some(address));
    }
    Ok(address)
}

/// Checks the invariants for an address that was just leased.
pub(super) fn check_new_lease(world: &World, agent: &Agent, address: IpAddr) {
    // The lease table may lag one task behind the ledger. Only check ownership if they agree.
    let ledger = agent.consensus.ledger();
    if agent.ipam.synced_position() == ledger.head().index {
        world.checker.on_lease(agent.me, address, &ledger);
    }
    check_cooldown(world, agent, address);
}

/// Checks that a recently released address is only reused if no other address is ready.
fn check_cooldown(world: &World, agent: &Agent, address: IpAddr) {
    let number = agent.mesh.machine();
    let cooldown = Duration::from_millis(world.schedule.cooldown_ms);
    let mut node = world.node(number);
    let Some(freed) = node.freed.remove(&address) else { return };
    let (waited, ready) = (freed.elapsed(), agent.ipam.ready_count());
    // The lease table counts in whole milliseconds.
    if !node.clock_jumped && waited + Duration::from_millis(2) < cooldown && ready > 0 {
        world.checker.fail(format!(
            "n{number} leases {address} again after {waited:?}, although {ready} others are ready"
        ));
    }
}
