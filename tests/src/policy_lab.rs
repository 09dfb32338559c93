//! A three-node cluster for network policy tests, whose agents watch a fake API server. Each pod is
//! both an API object and a namespace attached by the real plugin.

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use ipnet::IpNet;
use serde_json::Value;
use weft_lab::netns::Netns;
use weft_lab::pods::{CniCall, IFNAME};
use weft_lab::topology::PodPlan;
use weft_nftables::layout::signals::POLICY_QUEUE;
use weft_policy::state::Protocol;
use weft_proto::api::PolicyStatus;

use crate::apiserver::{self, ApiServer, objects};
use crate::cluster::{Builder, Cluster};
use crate::prober::{Cell, Expect, Prober};
use crate::{Result, WAIT_TIMEOUT, wait_until};

/// Destination ports of the connectivity matrix.
pub const PORTS: [u16; 2] = [80, 81];
/// Maximum time for the agents to program the API server's current state into the kernel.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// A pod of the lab.
#[derive(Debug, Clone)]
pub struct LabPod {
    /// Node number, counted from 1.
    pub node: usize,
    /// The pod's first address.
    pub address: IpAddr,
    /// The additional IPv6 address in a dual-stack cluster.
    pub address6: Option<IpAddr>,
    /// The pod's namespace and container ID.
    pub plan: PodPlan,
    /// UID of the Pod object.
    pub uid: String,
    /// The pod's endpoint indices in the prober, one per address family. Empty if the pod is not in
    /// the connectivity matrix.
    pub endpoints: Vec<usize>,
}

impl LabPod {
    /// Returns all addresses of the pod, IPv4 first.
    pub fn addresses(&self) -> Vec<IpAddr> {
        [self.address].into_iter().chain(self.address6).collect()
    }
}

/// A cluster with an API server and a connectivity prober.
#[derive(Debug)]
pub struct PolicyLab {
    /// Pods by `namespace/name`.
    pub pods: BTreeMap<String, LabPod>,
    /// Probes the cells of the connectivity matrix.
    pub prober: Prober,
    /// Nodes and agents.
    pub cluster: Cluster,
    /// The API server that the agents watch.
    pub api: ApiServer,
}

/// A cell of the connectivity matrix whose result differs from the expectation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MatrixMismatch {
    /// `namespace/name` of the client.
    pub from: String,
    /// `namespace/name` of the server.
    pub to: String,
    /// Source and destination address.
    pub addresses: (IpAddr, IpAddr),
    /// Protocol and port.
    pub protocol_port: (Protocol, u16),
    /// Whether the probe actually got through.
    pub reached: bool,
}

/// Returns the `status` of the Pod object for a running pod.
pub fn status(pod: &LabPod) -> Value {
    let ips: Vec<Value> =
        pod.addresses().iter().map(|ip| serde_json::json!({ "ip": ip.to_string() })).collect();
    serde_json::json!({ "phase": "Running", "podIP": pod.address.to_string(), "podIPs": ips })
}

impl PolicyLab {
    /// Starts three nodes without pods.
    pub fn start(change: impl FnOnce(Builder) -> Builder) -> Result<Self> {
        Self::with(ApiServer::builder(), change)
    }

    /// Like [`Self::start`], but with a customized API server.
    pub fn with(
        server: apiserver::Builder,
        change: impl FnOnce(Builder) -> Builder,
    ) -> Result<Self> {
        Self::with_spare_nodes(server, 0, change)
    }

    /// Like [`Self::with`], but the last `spares` nodes have no Node object and do not start.
    pub fn with_spare_nodes(
        server: apiserver::Builder,
        spares: usize,
        change: impl FnOnce(Builder) -> Builder,
    ) -> Result<Self> {
        let mut cluster = change(Cluster::builder().nodes(3)).stopped().start()?;
        let underlay = cluster.underlay();
        let api = server
            .netns(&underlay)
            .address(SocketAddr::new(cluster.plan.gateway, 6443))
            .start_for_weft()
            .context("cannot start the lab's API server")?;
        let file = cluster.directory().join("kubeconfig");
        api.write_kubeconfig(&file)?;
        let count = cluster.nodes().len();
        for number in 1..=count {
            let node = cluster.node_mut(number);
            let path = file.display().to_string();
            node.spec_mut().env.push(("KUBECONFIG".to_owned(), path));
            if number + spares <= count {
                api.put(&objects::node(&node.plan.name, node.plan.address))?;
                node.start()?;
            }
        }
        cluster.wait_ready()?;
        Ok(Self { pods: BTreeMap::new(), prober: Prober::new(&PORTS), cluster, api })
    }

    /// Creates namespaces x, y and z with pods a, b and c each, spreads the pods over the nodes and
    /// adds them to the matrix. Namespaces and pods are labeled with their names, and the pods have
    /// named ports.
    pub fn add_nine_pods(&mut self) -> Result {
        for (s, namespace) in ["x", "y", "z"].into_iter().enumerate() {
            self.api.put(&objects::namespace(namespace, &[("ns", namespace)]))?;
            for (p, name) in ["a", "b", "c"].into_iter().enumerate() {
                self.add(namespace, name, (s + p) % 3 + 1, &[("pod", name)])?;
            }
        }
        Ok(())
    }

    /// Creates a pod as the scheduler and kubelet would (bind, attach, report as running), then
    /// adds it to the matrix.
    pub fn add(
        &mut self,
        namespace: &str,
        name: &str,
        node: usize,
        labels: &[(&str, &str)],
    ) -> Result<LabPod> {
        let uid = self.bind(namespace, name, node, labels)?;
        let pod = self.attach(namespace, name, node, &uid)?;
        self.mark_running(namespace, name, &pod)?;
        self.add_to_matrix(namespace, name, pod)
    }

    /// Adds an attached pod to the matrix, replacing any earlier pod with the same name.
    pub fn add_to_matrix(
        &mut self,
        namespace: &str,
        name: &str,
        mut pod: LabPod,
    ) -> Result<LabPod> {
        let key = format!("{namespace}/{name}");
        let netns = Netns::named(&pod.plan.netns);
        let old = self.pods.get(&key).map_or_default(|old| old.endpoints.clone());
        for (n, address) in pod.addresses().into_iter().enumerate() {
            pod.endpoints.push(match old.get(n) {
                Some(endpoint) => {
                    self.prober.replace(*endpoint, &netns, address)?;
                    *endpoint
                }
                None => self.prober.add(&netns, address)?,
            });
        }
        self.pods.insert(key, pod.clone());
        Ok(pod)
    }

    /// Creates the API object of a scheduled pod and returns its UID.
    pub fn bind(
        &self,
        namespace: &str,
        name: &str,
        node: usize,
        labels: &[(&str, &str)],
    ) -> Result<String> {
        let mut pod = objects::pod(namespace, name).node(&self.cluster.node(node).plan.name);
        for (key, value) in labels {
            pod = pod.label(key, value);
        }
        for (number, port) in PORTS.iter().zip(["80", "81"]) {
            for protocol in ["TCP", "UDP", "SCTP"] {
                let name = format!("serve-{port}-{}", protocol.to_lowercase());
                pod = pod.port(&name, *number, protocol);
            }
        }
        // The named port `web` maps to different numbers on different pods.
        let web = if name == "c" { 81 } else { 80 };
        let object = self.api.put(&pod.port("web", web, "TCP").build())?;
        Ok(object["metadata"]["uid"].as_str().unwrap_or_default().to_owned())
    }

    /// Runs CNI ADD for a new sandbox, with the `CNI_ARGS` that a Kubernetes runtime passes.
    pub fn attach(&self, namespace: &str, name: &str, node: usize, uid: &str) -> Result<LabPod> {
        let node_view = self.cluster.node(node);
        let plan = node_view.sandbox()?;
        let output = self.call("ADD", node, &plan, namespace, name, uid)?;
        let output = output.ok(&format!("ADD of {namespace}/{name}")).inspect_err(|_| {
            // A runtime removes the sandbox of a failed ADD.
            let _ = Netns::named(&plan.netns).delete();
        })?;
        let addresses = output.addresses();
        let address = addresses.first().map(IpNet::addr);
        let address = address.with_context(|| format!("no address in {}", output.json))?;
        let address6 = addresses.get(1).map(IpNet::addr);
        let (uid, endpoints) = (uid.to_owned(), Vec::new());
        Ok(LabPod { node, address, address6, plan, uid, endpoints })
    }

    fn call(
        &self,
        verb: &str,
        node: usize,
        plan: &PodPlan,
        namespace: &str,
        name: &str,
        uid: &str,
    ) -> Result<weft_lab::pods::CniOutput> {
        let shim = self.cluster.node(node).shim();
        shim.call(&CniCall {
            verb,
            container_id: &plan.container_id,
            ifname: IFNAME,
            netns: Some(Netns::named(&plan.netns).path()),
            args: &format!(
                "IgnoreUnknown=1;K8S_POD_NAMESPACE={namespace};K8S_POD_NAME={name};\
                 K8S_POD_INFRA_CONTAINER_ID={};K8S_POD_UID={uid}",
                plan.container_id
            ),
            conf: shim.conf("1.0.0"),
        })
    }

    /// Updates the pod's status as the kubelet does once the sandbox has an address.
    pub fn mark_running(&self, namespace: &str, name: &str, attached: &LabPod) -> Result {
        let status = status(attached);
        self.api.edit("pods", namespace, name, |pod| pod["status"] = status)?;
        Ok(())
    }

    /// Runs CNI DEL and removes the sandbox.
    pub fn detach(&self, namespace: &str, name: &str, pod: &LabPod) -> Result {
        self.timed_detach(namespace, name, pod).map(drop)
    }

    /// Like [`Self::detach`]; returns how long the plugin ran.
    pub fn timed_detach(&self, namespace: &str, name: &str, pod: &LabPod) -> Result<Duration> {
        let output = self.call("DEL", pod.node, &pod.plan, namespace, name, &pod.uid)?.ok("DEL")?;
        Netns::named(&pod.plan.netns).delete()?;
        Ok(output.elapsed)
    }

    /// Runs CNI DEL and deletes the API object.
    pub fn remove(&self, namespace: &str, name: &str, pod: &LabPod) -> Result {
        self.detach(namespace, name, pod)?;
        if self.api.get("pods", namespace, name)?.is_some() {
            self.api.delete("pods", namespace, name)?;
        }
        Ok(())
    }

    /// Returns a node's policy status.
    pub fn policy(&self, node: usize) -> Result<PolicyStatus> {
        self.cluster.node(node).request("GET", "/v1/policy", b"")?.json()
    }

    /// Waits until nodes 1 to 3 have programmed the API server's current state into the kernel.
    /// Returns the time waited.
    pub fn converge(&self) -> Result<Duration> {
        self.converge_on(&[1, 2, 3])
    }

    /// Like [`Self::converge`], but only for the given nodes.
    pub fn converge_on(&self, nodes: &[usize]) -> Result<Duration> {
        let start = Instant::now();
        let revision = self.api.revision();
        for node in nodes {
            let left = CONVERGENCE_TIMEOUT.saturating_sub(start.elapsed());
            wait_until(&format!("policy of revision {revision} on n{node}"), left, || {
                let policy = self.policy(*node)?;
                let behind: Vec<_> = policy
                    .sources
                    .iter()
                    // A resource that is not served has version 0.
                    .filter(|s| !s.complete || (s.version != 0 && s.version < revision))
                    .map(|s| format!("{} at {}", s.name, s.version))
                    .collect();
                if !behind.is_empty() {
                    // A watch that has seen no event for its resource learns the current version
                    // from a bookmark.
                    self.api.bookmark();
                    bail!("sources are behind: {}", behind.join(", "));
                }
                if policy.busy || !policy.enforced || !policy.synced {
                    bail!(
                        "busy {}, enforced {}, synced {}: {:?}",
                        policy.busy,
                        policy.enforced,
                        policy.synced,
                        policy.table.errors
                    );
                }
                Ok(true)
            })?;
        }
        Ok(start.elapsed())
    }

    /// Probes all cells of the matrix. `expected` gives the expected result for a source,
    /// destination, protocol and port. Returns the mismatches and the total number of cells.
    pub fn compare(
        &mut self,
        expected: impl Fn(IpAddr, IpAddr, Protocol, u16) -> Expect,
    ) -> Result<(Vec<MatrixMismatch>, usize)> {
        let mut names = BTreeMap::new();
        for (name, pod) in &self.pods {
            for (endpoint, address) in pod.endpoints.iter().zip(pod.addresses()) {
                names.insert(*endpoint, (name.clone(), address));
            }
        }
        let mut expectations = BTreeMap::new();
        let cells: Vec<Cell> = self
            .prober
            .cells()
            .into_iter()
            .filter(|cell| names.contains_key(&cell.from) && names.contains_key(&cell.to))
            .collect();
        for cell in &cells {
            let (from, to) = (names[&cell.from].1, names[&cell.to].1);
            expectations.insert(*cell, expected(from, to, cell.protocol, cell.port));
        }
        let reached = self.prober.run(&cells, |cell| expectations[cell])?;
        self.wait_packets_released()?;
        let mismatches = reached
            .iter()
            .filter(|(cell, reached)| match expectations[*cell] {
                Expect::Allowed => !**reached,
                Expect::Denied => **reached,
                Expect::Either => false,
            })
            .map(|(cell, reached)| MatrixMismatch {
                from: names[&cell.from].0.clone(),
                to: names[&cell.to].0.clone(),
                addresses: (names[&cell.from].1, names[&cell.to].1),
                protocol_port: (cell.protocol, cell.port),
                reached: *reached,
            })
            .collect();
        Ok((mismatches, cells.len()))
    }

    /// Waits until no node holds a packet of an unknown pod. The rules of a later step would judge it.
    fn wait_packets_released(&self) -> Result {
        let queue = POLICY_QUEUE.to_string();
        // The columns are the queue's number, its reader, and its length.
        let is_holding = |line: &str| {
            let columns = Vec::from_iter(line.split_whitespace());
            matches!(columns[..], [number, _, length, ..] if number == queue && length != "0")
        };
        for node in self.cluster.nodes() {
            wait_until("the held packets to be released", WAIT_TIMEOUT, || {
                // A kernel without queues lacks the file.
                let read = || fs::read_to_string("/proc/thread-self/net/netfilter/nfnetlink_queue");
                Ok(!node.netns().run(read)?.unwrap_or_default().lines().any(is_holding))
            })?;
        }
        Ok(())
    }

    /// Returns how the agents of the source and destination nodes explain a mismatch.
    pub fn explain(&self, mismatch: &MatrixMismatch) -> String {
        let protocol = match mismatch.protocol_port.0 {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
            Protocol::Sctp => "sctp",
        };
        let path = format!(
            "/v1/policy/explain?from={}&to={}&port={}&protocol={protocol}",
            mismatch.addresses.0, mismatch.addresses.1, mismatch.protocol_port.1
        );
        let node = |name: &str| self.pods.get(name).map_or(1, |pod| pod.node);
        let query = |node: usize| {
            let response = self.cluster.node(node).request("GET", &path, b"");
            let response = response.and_then(|response| response.json::<Value>());
            match response {
                Ok(value) => value["text"].as_str().unwrap_or_default().to_owned(),
                Err(error) => format!("{error:#}"),
            }
        };
        let (from, to) = (node(&mismatch.from), node(&mismatch.to));
        format!("n{from} reports: {}\nn{to} reports: {}", query(from), query(to))
    }
}
