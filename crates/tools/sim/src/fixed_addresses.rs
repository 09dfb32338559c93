//! Pods with fixed addresses: their Pod objects, the kubelets that run them, and their invariants.
//!
//! A pod's successor is created while the pod still terminates, and an agent reaches the API server
//! even from a partition. No kernel ever answers a probe. Each of these makes a duplicate more likely
//! than it is with a StatefulSet.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use futures_util::future::BoxFuture;
use ipnet::IpNet;
use rand::RngExt;
use tokio::time::{Instant, sleep};
use weft_api::backend::NetworkBackend;
use weft_cluster::leases::{BackendError, IpamService, LedgerClient};
use weft_cluster::ledger_client::propose;
use weft_config::FixedRange;
use weft_health::Conditions;
use weft_kube::pod_addresses::PodAddresses;
use weft_pods::fixed_addresses::{Fence, FixedAddresses, PodSource};
use weft_proto::api::{JoinNetwork, NetworkInfo};
use weft_proto::attachment::AttachmentKey;
use weft_proto::id::NodeId;
use weft_proto::ledger::{Op, Outcome};
use weft_proto::names::ADD_TIMEOUT;

use super::agent::{Agent, FIXED_NAMESPACE, pod_metadata};
use super::host;
use super::pods::Pod;
use super::world::World;

/// Interval at which a kubelet retries a failed ADD.
const ADD_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum time for which the API server's response to an agent is delayed, in milliseconds.
const MAX_API_DELAY_MS: u64 = 400;

/// A pod that requests a fixed address.
struct FixedPod {
    machine: usize,
    address: IpAddr,
    /// Its object has been deleted, but remains until the kubelet has stopped the pod.
    is_terminating: bool,
    /// Its object was deleted by force.
    is_abandoned: bool,
    is_reported: bool,
    /// It was still connected at the last check, although its agent knew of the address's move.
    is_overdue: bool,
    sandbox: Option<AttachmentKey>,
    next_attempt: Instant,
}

/// All pods with fixed addresses, by name.
#[derive(Default)]
pub(crate) struct FixedPods {
    pods: BTreeMap<String, FixedPod>,
    /// Number of pods and sandboxes so far.
    created: u64,
    /// The part of each machine's agent that serves these pods.
    services: BTreeMap<usize, std::sync::Weak<FixedAddresses>>,
}

impl World {
    fn fixed(&self) -> MutexGuard<'_, FixedPods> {
        self.fixed_pods.lock().unwrap()
    }

    /// Returns the granted range, if the schedule has one: the last eight addresses of the pod CIDR.
    pub(crate) fn fixed_range(&self) -> Option<IpNet> {
        let last = IpNet::new(self.range().broadcast(), 29).unwrap().trunc();
        self.schedule.has_fixed_range.then_some(last)
    }

    fn fixed_address(&self, replica: usize) -> Option<IpAddr> {
        self.fixed_range()?.hosts().nth(replica)
    }

    /// Deletes a replica's pods, and creates its successor on `machine`.
    pub(crate) fn place_replica(&self, replica: usize, machine: usize) {
        let Some(address) = self.fixed_address(replica) else { return };
        let mut fixed = self.fixed();
        for pod in fixed.pods.values_mut().filter(|pod| pod.address == address) {
            pod.is_terminating = true;
        }
        fixed.created += 1;
        let name = format!("f{}", fixed.created);
        let pod = FixedPod {
            machine,
            address,
            is_terminating: false,
            is_abandoned: false,
            is_reported: false,
            is_overdue: false,
            sandbox: None,
            next_attempt: Instant::now(),
        };
        fixed.pods.insert(name, pod);
    }

    /// Deletes the objects of a replica's terminating pods by force.
    pub(crate) fn abandon_replica(&self, replica: usize) {
        let address = self.fixed_address(replica);
        for pod in self.fixed().pods.values_mut().filter(|pod| Some(pod.address) == address) {
            pod.is_abandoned |= pod.is_terminating;
        }
    }

    fn sandbox_state(&self, pod: &FixedPod) -> Option<Pod> {
        self.node(pod.machine).pods.get(pod.sandbox.as_ref()?).cloned()
    }

    fn is_running(&self, pod: &FixedPod) -> bool {
        matches!(self.sandbox_state(pod), Some(Pod::Live(_)))
    }

    /// Runs one round of all kubelets. A kubelet in a partition learns of no deletion.
    pub(crate) fn run_kubelets(self: &Arc<Self>) {
        let mut fixed = self.fixed();
        let FixedPods { pods, created, services } = &mut *fixed;
        pods.retain(|name, pod| {
            let Some(agent) = self.agent(pod.machine) else { return true };
            let is_connected =
                !self.api.lock().unwrap().down && !self.network.is_partitioned(pod.machine);
            let must_stop = is_connected && pod.is_terminating;
            match (self.sandbox_state(pod), &pod.sandbox) {
                (None, _) if must_stop => return false,
                (Some(Pod::Live(_)), Some(key)) if must_stop => {
                    self.node(pod.machine).pods.insert(key.clone(), Pod::Deleting);
                }
                (Some(Pod::Live(_)), _) => pod.is_reported |= is_connected,
                (None, _) if Instant::now() >= pod.next_attempt => {
                    let service = services.get(&pod.machine).and_then(std::sync::Weak::upgrade);
                    let Some(service) = service else { return true };
                    *created += 1;
                    let container_id = format!("{name}.{created}");
                    let key = AttachmentKey { container_id, ifname: "eth0".to_owned() };
                    pod.sandbox = Some(key.clone());
                    pod.next_attempt = Instant::now() + ADD_RETRY_INTERVAL;
                    let add = attach(Arc::clone(self), Arc::clone(&agent), service, key.clone());
                    self.start_sandbox(pod.machine, &agent, key, add);
                }
                _ => {}
            }
            true
        });
    }

    /// Checks that no two pods run with one address. The exception is a pod that was deleted by
    /// force, until its agent learns that the address has moved.
    pub(crate) fn check_fixed_addresses(&self) {
        let mut users = BTreeMap::new();
        for (name, pod) in &mut self.fixed().pods {
            if !self.is_running(pod) {
                continue;
            }
            let address = pod.address;
            // A recovery may lose a move.
            if !pod.is_abandoned
                && let Some(other) = users.insert(address, name.clone())
                && !self.checker.is_recovery_allowed()
            {
                self.checker.fail(format!("{address} is in use by the pods {other} and {name}"));
            }
            let has_learned = self.agent(pod.machine).is_some_and(|agent| {
                let (ledger, disk) = (agent.consensus.ledger(), &agent.process.machine.disk);
                let can_act = !agent.process.is_stopped() && !disk.is_full();
                let has_moved = ledger.network_of(address).is_some()
                    && ledger.owner_of(address).is_some_and(|block| block.owner != agent.me);
                can_act && has_moved && ledger.member(agent.me).is_some()
            });
            if std::mem::replace(&mut pod.is_overdue, has_learned) && has_learned {
                self.checker.fail(format!("{name} keeps {address}, which its node has lost"));
            }
        }
    }

    /// Returns an error unless the newest pod of each replica runs, on the owner of its address.
    pub(crate) fn check_replicas_run(&self) -> Result<(), String> {
        let ledger = self.checker.newest();
        for (name, pod) in &self.fixed().pods {
            let agent = self.agent(pod.machine).map(|agent| agent.me);
            let is_owner = ledger.owner_of(pod.address).map(|block| block.owner) == agent;
            // A node may have acquired the range as a block before it was reserved.
            let is_reserved = ledger.network_of(pod.address).is_some();
            if is_reserved && (pod.is_terminating || !is_owner || !self.is_running(pod)) {
                return Err(format!("{name} on n{} waits for {}", pod.machine, pod.address));
            }
        }
        Ok(())
    }

    fn on_disconnect(&self, machine: usize, key: &AttachmentKey) {
        if !matches!(self.node(machine).pods.get(key), Some(Pod::Live(_))) {
            return;
        }
        self.trace.count("pods disconnected");
        self.node(machine).pods.insert(key.clone(), Pod::Deleting);
        let is_victim = |pod: &FixedPod| pod.sandbox.as_ref() == Some(key) && !pod.is_abandoned;
        if self.fixed().pods.values().any(is_victim) && !self.checker.is_recovery_allowed() {
            self.checker.fail(format!("{key} lost its address, although its Pod object exists"));
        }
    }
}

/// Starts the tasks of an agent that serve fixed addresses, if the schedule grants a range.
pub(crate) fn start(world: &Arc<World>, number: usize, agent: &Agent, node_name: String) {
    let Some(subnet) = world.fixed_range() else { return };
    let conditions = Arc::new(Conditions::default());
    let observer = Arc::clone(world);
    let on_disconnect = Box::new(move |key: &AttachmentKey| observer.on_disconnect(number, key));
    let fence = Fence::new(agent.me, agent.ipam.clone(), conditions.clone(), on_disconnect);
    let service = Arc::new(FixedAddresses {
        node_name,
        ranges: vec![FixedRange { namespace: FIXED_NAMESPACE.to_owned(), subnet }],
        net: Arc::new(agent.mesh.clone()),
        ipam: agent.ipam.clone(),
        ledger_client: agent.registry.clone(),
        networks: Arc::new(LedgerNetworks(agent.me, agent.registry.clone())),
        pods: Arc::new(ApiPods(Arc::clone(world))),
        is_node_gone: Box::new(|_| Box::pin(async { true })),
    });
    world.fixed().services.insert(number, Arc::downgrade(&service));
    agent.process.spawn(fence.run(agent.consensus.clone()));
    agent.process.spawn(service.run(agent.consensus.clone(), conditions));
}

/// Simulates the agent's side of a CNI ADD, like `Attachments` in `weft-pods`.
async fn attach(
    world: Arc<World>,
    agent: Arc<Agent>,
    service: Arc<FixedAddresses>,
    key: AttachmentKey,
) -> Result<IpAddr, String> {
    let text = |error: BackendError| error.to_string();
    let _guard = IpamService::lock_attachment(&agent.ipam, &key).map_err(text)?;
    let metadata = pod_metadata(&key);
    let addresses = service.prepare(&key, &metadata, Instant::now() + ADD_TIMEOUT).await;
    let address = addresses.map_err(text)?[0];
    let ledger = agent.consensus.ledger();
    agent.ipam.sync_with_ledger(&ledger);
    agent.ipam.claim(&key, address, &metadata).map_err(|error| error.to_string())?;
    world.checker.on_lease(agent.me, address, &ledger);
    let delay = Duration::from_millis(host::rng().random_range(1..10));
    sleep(delay).await;
    agent.ipam.update_metadata(&key, &metadata).map_err(text)?;
    world.trace.count("fixed addresses leased");
    Ok(address)
}

/// The Pod objects in the simulated API server.
struct ApiPods(Arc<World>);

impl PodSource for ApiPods {
    fn pod<'a>(
        &'a self,
        namespace: &'a str,
        name: &'a str,
    ) -> BoxFuture<'a, Result<Option<PodAddresses>, String>> {
        Box::pin(
            async move { Ok(self.pods(namespace).await?.into_iter().find(|pod| pod.name == name)) },
        )
    }

    fn pods<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Result<Vec<PodAddresses>, String>> {
        Box::pin(async move {
            if self.0.api.lock().unwrap().down {
                return Err("the API server is down".to_owned());
            }
            let describe = |(name, pod): (&String, &FixedPod)| {
                (!pod.is_abandoned).then(|| PodAddresses {
                    name: name.clone(),
                    uid: name.clone(),
                    node: format!("n{}", pod.machine),
                    annotation: Some(pod.address.to_string()),
                    reported: Vec::from_iter(pod.is_reported.then_some(pod.address)),
                    ..PodAddresses::default()
                })
            };
            let pods = self.0.fixed().pods.iter().filter_map(describe).collect();
            let delay = Duration::from_millis(host::rng().random_range(0..MAX_API_DELAY_MS));
            sleep(delay).await;
            Ok(pods)
        })
    }
}

/// Joins networks like `Networks` in `weft-pods`, which needs the real mesh and data plane.
struct LedgerNetworks(NodeId, Arc<dyn LedgerClient>);

impl NetworkBackend for LedgerNetworks {
    fn list(&self) -> Result<Vec<NetworkInfo>, BackendError> {
        unreachable!("no simulated client lists networks")
    }

    fn join(
        &self,
        name: String,
        user: String,
        JoinNetwork { subnets, isolation, .. }: JoinNetwork,
    ) -> BoxFuture<'_, Result<NetworkInfo, BackendError>> {
        Box::pin(async move {
            let (node, ledger) = (self.0, self.1.ledger());
            let info = NetworkInfo { name, subnets, isolation, users: Vec::new() };
            if ledger.network(&info.name).is_some_and(|network| network.is_used_by(node)) {
                return Ok(info);
            }
            let (name, subnets) = (info.name.clone(), info.subnets.clone());
            let op = Op::JoinNetwork { node, user, name, subnets, isolation };
            let outcome = match ledger.preview(&op) {
                Ok(_) => propose(&*self.1, op).await?,
                Err(why) => Outcome::Rejected(why),
            };
            match outcome {
                Outcome::Rejected(why) => Err(BackendError::Conflict(why.to_string())),
                _ => Ok(info),
            }
        })
    }

    fn leave(&self, _: String, _: Option<String>) -> BoxFuture<'_, Result<(), BackendError>> {
        unreachable!("no schedule withdraws a range")
    }
}
