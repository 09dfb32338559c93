//! Installs weft in a cluster from its manifest, and accesses its agents from their nodes.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_lab::http;
use weft_proto::api::{LeaseInfo, Readiness, Status};
use weft_proto::names;

use super::KubeCluster;
use super::family::{Family, join_families};
use super::kubectl::{Kubectl, text};
use super::node::KubeNode;
use super::restriction;
use crate::node::list_host_veths;

/// Namespace that weft is installed in.
pub const NAMESPACE: &str = "kube-system";
/// Label selector of weft's pods.
pub const SELECTOR: &str = "name=weft";
const NAME: &str = "weft";

/// Returns the image archive given by `WEFT_IMAGE`, or else the one that `make image` wrote.
pub fn image() -> Result<PathBuf> {
    let path = match std::env::var_os("WEFT_IMAGE") {
        Some(path) => PathBuf::from(path),
        None => Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/image/weft-docker.tar"),
    };
    ensure!(path.is_file(), "no image at {}: run `make image`", path.display());
    Ok(path)
}

/// The objects of `deploy/daemonset.yaml`, which a test may modify before applying them.
#[derive(Debug, Clone)]
pub struct Manifest {
    objects: Vec<Value>,
}

impl Manifest {
    /// Returns the path of the manifest.
    pub fn path() -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/daemonset.yaml")
    }

    /// Loads the manifest, using kubectl to parse it.
    pub fn load(kubectl: &Kubectl) -> Result<Self> {
        let path = Self::path().display().to_string();
        let text = kubectl.run(&["create", "--dry-run=client", "-o", "json", "-f", &path])?;
        let objects: Result<Vec<Value>, _> =
            serde_json::Deserializer::from_str(&text).into_iter().collect();
        let mut objects = objects.context("kubectl printed no JSON")?;
        // Some versions print a list.
        if let [list] = objects.as_mut_slice()
            && let Some(Value::Array(items)) = list.get_mut("items").map(Value::take)
        {
            objects = items;
        }
        Ok(Self { objects })
    }

    /// Returns the object with this kind and name.
    pub fn object_mut(&mut self, kind: &str, name: &str) -> Result<&mut Value> {
        let found = self
            .objects
            .iter_mut()
            .find(|o| text(o, "/kind") == kind && text(o, "/metadata/name") == name);
        found.with_context(|| format!("the manifest has no {kind} {name}"))
    }

    /// Returns the DaemonSet.
    pub fn daemonset_mut(&mut self) -> Result<&mut Value> {
        self.object_mut("DaemonSet", NAME)
    }

    /// Sets an environment variable of the agent.
    pub fn env(mut self, name: &str, value: &str) -> Result<Self> {
        let variables = self.daemonset_mut()?.pointer_mut("/spec/template/spec/containers/0/env");
        let variables =
            variables.and_then(Value::as_array_mut).context("no env in the manifest")?;
        variables.retain(|variable| variable["name"] != name);
        variables.push(json!({"name": name, "value": value}));
        Ok(self)
    }

    /// Sets `IPALLOC_RANGE` for the cluster's address families. An IPv4-only cluster uses the
    /// default.
    pub fn with_ranges(self, cluster: &KubeCluster) -> Result<Self> {
        match cluster.families() {
            [Family::V4] => Ok(self),
            families => self.env("IPALLOC_RANGE", &join_families(families, Family::pod_cidr)),
        }
    }

    /// Applies an arbitrary modification.
    pub fn change(mut self, work: impl FnOnce(&mut Self) -> Result<()>) -> Result<Self> {
        work(&mut self)?;
        Ok(self)
    }

    /// Drops objects for which `keep` is false.
    pub fn retain(&mut self, keep: impl FnMut(&Value) -> bool) {
        self.objects.retain(keep);
    }

    /// Applies the unchanged manifest, after the admission policy.
    pub fn apply_unchanged(kubectl: &Kubectl) -> Result<()> {
        restriction::apply(kubectl)?;
        kubectl.run(&["apply", "-f", &Self::path().display().to_string()]).map(drop)
    }

    /// Applies the objects, after the admission policy.
    pub fn apply(&self, kubectl: &Kubectl) -> Result<()> {
        restriction::apply(kubectl)?;
        kubectl.apply(&self.objects).map(drop)
    }
}

/// A node's agent, accessed the same way as by the plugin.
#[derive(Debug, Clone, Copy)]
pub struct NodeAgent<'a>(pub &'a KubeNode);

impl NodeAgent<'_> {
    /// Sends an HTTP request, authenticated with the node's token.
    pub fn request(&self, method: &str, path: &str, body: &[u8]) -> Result<http::Response> {
        let run = format!("/proc/{}/root/run/weft", self.0.init_pid()?);
        let token = fs::read_to_string(Path::new(&run).join(names::TOKEN_FILE)).ok();
        let address: SocketAddr = names::HTTP_ADDR.parse()?;
        let send = || http::request(address, method, path, token.as_deref().map(str::trim), body);
        self.0.netns().run(send)?
    }

    /// Returns the response to `GET /v1/status`.
    pub fn status(&self) -> Result<Status> {
        self.request("GET", "/v1/status", b"")?.json()
    }

    /// Returns true if the agent can serve ADD. Otherwise, fails with the agent's reasons.
    pub fn ready(&self) -> Result<bool> {
        let readiness: Readiness = self.request("GET", "/v1/ready", b"")?.json()?;
        ensure!(readiness.ready, "{}: {}", self.0.name(), readiness.reasons.join("; "));
        Ok(true)
    }

    /// Returns the leases of pods, excluding the node's own.
    pub fn leases(&self) -> Result<Vec<LeaseInfo>> {
        let all: Vec<LeaseInfo> = self.request("GET", "/v1/attachments", b"")?.json()?;
        Ok(all.into_iter().filter(|lease| !lease.host_ifname.is_empty()).collect())
    }

    /// Returns the number of host-side veths.
    pub fn veths(&self) -> Result<usize> {
        Ok(list_host_veths(self.0.netns(), &["type", "veth"])?.len())
    }

    /// Returns the host-side veths that are up. The veth of an ADD that still waits for the agent
    /// is down.
    pub fn attached_veths(&self) -> Result<Vec<String>> {
        list_host_veths(self.0.netns(), &["up", "type", "veth"])
    }

    /// Returns the number of sandboxes for which the runtime has created a network namespace.
    pub fn sandboxes(&self) -> Result<usize> {
        let netns_dir = format!("/proc/{}/root/run/netns", self.0.init_pid()?);
        Ok(fs::read_dir(netns_dir).map_or(0, Iterator::count))
    }

    /// Returns the agent's host PID. The runtime restarts the agent if it exits.
    pub fn pid(&self) -> Result<u32> {
        let netns = self.0.netns();
        let agents: Vec<_> = netns
            .processes()
            .into_iter()
            .filter(|pid| {
                fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|c| c.trim() == "agent")
            })
            .collect();
        let pid = agents.first().with_context(|| format!("no agent runs on {}", self.0.name()))?;
        Ok(u32::try_from(*pid)?)
    }
}

/// Waits until the agents of all nodes can serve ADD.
pub fn wait_ready(cluster: &KubeCluster, timeout: Duration) -> Result<Duration> {
    let kubectl = cluster.kubectl();
    kubectl.wait("all agents to be ready", timeout, || {
        cluster.nodes().iter().try_for_each(|node| NodeAgent(node).ready().map(drop))?;
        Ok(true)
    })
}

/// Returns the numbers of leases, veths and sandboxes on a node, which should all be equal.
pub fn pod_resource_counts(node: &KubeNode) -> Result<[usize; 3]> {
    let agent = NodeAgent(node);
    Ok([agent.leases()?.len(), agent.veths()?, agent.sandboxes()?])
}

/// Waits until, on every node, the numbers of leases, veths and sandboxes equal the number of
/// non-host-network pods that the API reports. Returns the total number of such pods.
pub fn wait_counts_match(cluster: &KubeCluster, timeout: Duration) -> Result<usize> {
    let mut total = 0;
    cluster.kubectl().wait("as many leases, veths and sandboxes as pods", timeout, || {
        let pods = cluster.kubectl().items(&["pods", "-A"])?;
        total = 0;
        for node in cluster.nodes() {
            let local_pods = pods.iter().filter(|pod| {
                text(pod, "/spec/nodeName") == node.name()
                    && pod.pointer("/spec/hostNetwork") != Some(&Value::Bool(true))
            });
            let pods = local_pods.count();
            let counts = pod_resource_counts(node)?;
            ensure!(
                counts == [pods; 3],
                "{}: {pods} pods, but {counts:?} leases, veths, sandboxes",
                node.name()
            );
            total += pods;
        }
        Ok(true)
    })?;
    Ok(total)
}
