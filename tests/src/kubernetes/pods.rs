//! Builds workloads and inspects their pods.

use std::net::{IpAddr, SocketAddr};
use std::ops::Deref;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_http::Request;
use weft_lab::netns::{self, Netns};

use super::KubeCluster;
use super::family::Family;
use super::images::TOOLBOX;
use super::kubectl::{Kubectl, list, text};

/// Port of the HTTP server in the pods.
pub const HTTP_PORT: u16 = 8080;
/// Timeout of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

static NEXT_NETNS_ID: AtomicUsize = AtomicUsize::new(0);

/// Returns a container that serves `/hostname` and `/clientip` on [`HTTP_PORT`].
pub fn server() -> Value {
    json!({
        "name": "server",
        "image": TOOLBOX,
        "args": ["serve", HTTP_PORT.to_string(), "8081"],
        "ports": [{"containerPort": HTTP_PORT}],
        "readinessProbe": {
            "httpGet": {"path": "/hostname", "port": HTTP_PORT},
            "periodSeconds": 1,
        },
    })
}

/// Returns a container that does nothing until it is deleted.
pub fn idle() -> Value {
    json!({"name": "idle", "image": TOOLBOX, "args": ["pause"]})
}

/// Returns the spec of a pod with one container.
pub fn spec(container: &Value) -> Value {
    json!({
        "containers": [container],
        "terminationGracePeriodSeconds": 1,
    })
}

/// Returns a bare Pod, which no controller recreates.
pub fn pod(name: &str, mut spec: Value, node: Option<&str>) -> Value {
    if let Some(node) = node {
        spec["nodeName"] = json!(node);
    }
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "namespace": "default", "labels": {"app": name}},
        "spec": spec,
    })
}

/// Returns a Deployment or DaemonSet in the namespace `default`, labeled `app=NAME`.
pub fn workload(kind: &str, name: &str, replicas: Option<usize>, spec: &Value) -> Value {
    let mut object = json!({
        "apiVersion": "apps/v1",
        "kind": kind,
        "metadata": {"name": name, "namespace": "default"},
        "spec": {
            "selector": {"matchLabels": {"app": name}},
            "template": {"metadata": {"labels": {"app": name}}, "spec": spec},
        },
    });
    if let Some(replicas) = replicas {
        object["spec"]["replicas"] = json!(replicas);
    }
    object
}

/// Returns a Service on port 80 for the pods labeled `app=APP`.
pub fn service(name: &str, app: &str, extra_spec: &Value) -> Value {
    let mut object = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": name, "namespace": "default"},
        "spec": {
            "selector": {"app": app},
            "ports": [{"port": 80, "targetPort": HTTP_PORT}],
            // Use both families if the cluster has them.
            "ipFamilyPolicy": "PreferDualStack",
        },
    });
    if let (Some(spec), Some(extra_spec)) = (object["spec"].as_object_mut(), extra_spec.as_object())
    {
        spec.extend(extra_spec.clone());
    }
    object
}

/// A pod as reported by the API server.
#[derive(Debug, Clone)]
pub struct PodInfo {
    /// Pod name.
    pub name: String,
    /// The UID that appears in the pod's cgroup names.
    pub uid: String,
    /// Name of the pod's node.
    pub node: String,
    /// Pod IPs.
    pub addresses: Vec<IpAddr>,
}

impl PodInfo {
    /// Returns the socket address for `port` on the pod's address in `family`.
    pub fn at(&self, family: Family, port: u16) -> Result<SocketAddr> {
        let address = self.addresses.iter().find(|address| Family::of(**address) == family);
        let address = address.with_context(|| format!("{} has no {family} address", self.name))?;
        Ok(SocketAddr::new(*address, port))
    }
}

/// Returns the addresses in a Pod's `status.podIPs`.
pub fn addresses(pod: &Value) -> Result<Vec<IpAddr>> {
    let all = list(pod, "/status/podIPs").iter().map(|one| text(one, "/ip"));
    all.map(|one| one.parse().with_context(|| format!("pod address `{one}`"))).collect()
}

/// Returns the ready pods that match `selector` and are not terminating.
pub fn running(kubectl: &Kubectl, selector: &str) -> Result<Vec<PodInfo>> {
    let items = kubectl.items(&["pods", "-n", "default", "-l", selector])?;
    items
        .iter()
        .filter(|pod| super::cluster::condition(pod, "Ready") == "True")
        .filter(|pod| pod.pointer("/metadata/deletionTimestamp").is_none())
        .map(|pod| {
            Ok(PodInfo {
                name: text(pod, "/metadata/name").to_owned(),
                // The kubelet knows a static pod by a different UID than its mirror pod has.
                uid: match text(pod, "/metadata/annotations/kubernetes.io~1config.mirror") {
                    "" => text(pod, "/metadata/uid").to_owned(),
                    mirrored => mirrored.to_owned(),
                },
                node: text(pod, "/spec/nodeName").to_owned(),
                addresses: addresses(pod)?,
            })
        })
        .collect()
}

/// Waits until [`running`] returns exactly `count` pods.
pub fn wait_running(
    cluster: &KubeCluster,
    selector: &str,
    count: usize,
    timeout: Duration,
) -> Result<Vec<PodInfo>> {
    let mut pods = Vec::new();
    cluster
        .kubectl()
        .wait(&format!("{count} running pods {selector}"), timeout, || {
            pods = running(cluster.kubectl(), selector)?;
            ensure!(pods.len() == count, "{} of {count} are running", pods.len());
            Ok(true)
        })
        .with_context(|| describe_unready(cluster.kubectl(), selector))?;
    Ok(pods)
}

/// Waits until no pod matches `selector`, in any state.
pub fn wait_gone(cluster: &KubeCluster, selector: &str, timeout: Duration) -> Result<Duration> {
    let kubectl = cluster.kubectl();
    kubectl
        .wait(&format!("no pods {selector}"), timeout, || {
            let left = kubectl.items(&["pods", "-n", "default", "-l", selector])?.len();
            ensure!(left == 0, "{left} are left");
            Ok(true)
        })
        .with_context(|| describe_unready(kubectl, selector))
}

/// Describes the pods that are not ready, with their container states and latest event.
pub fn describe_unready(kubectl: &Kubectl, selector: &str) -> String {
    let pods = kubectl.items(&["pods", "-n", "default", "-l", selector]).unwrap_or_default();
    let events = kubectl.items(&["events", "-n", "default"]).unwrap_or_default();
    let mut lines = vec![format!("pods {selector}:")];
    for pod in pods.iter().filter(|pod| super::cluster::condition(pod, "Ready") != "True").take(8) {
        let name = text(pod, "/metadata/name");
        let last = events.iter().rev().find(|e| text(e, "/involvedObject/name") == name);
        let states: Vec<_> = list(pod, "/status/containerStatuses")
            .iter()
            .filter_map(|status| status.get("state").map(ToString::to_string))
            .collect();
        lines.push(format!(
            "  {name} on {}: {} {} {}",
            text(pod, "/spec/nodeName"),
            text(pod, "/status/phase"),
            states.join(" "),
            last.map_or("", |event| text(event, "/message")),
        ));
    }
    lines.join("\n")
}

/// A pod's network namespace, bound to a name until this is dropped.
#[derive(Debug)]
pub struct PodNetns {
    netns: Netns,
    /// The pod that owns the namespace.
    pub pod: PodInfo,
}

impl PodNetns {
    /// Finds the namespace through one of the pod's processes and binds it to a name.
    pub fn attach(cluster: &KubeCluster, pod: &PodInfo) -> Result<Self> {
        let node = cluster.node_named(&pod.node)?;
        let mut processes = Vec::new();
        crate::wait_until(&format!("a process of {}", pod.name), REQUEST_TIMEOUT, || {
            processes = node.pod_processes(&pod.uid);
            Ok(!processes.is_empty())
        })?;
        let number = NEXT_NETNS_ID.fetch_add(1, Ordering::Relaxed);
        let netns = cluster.netns(&format!("p{number}"));
        let pid = processes.first().context("no process")?;
        netns::ip(&[], &format!("netns attach {} {pid}\n", netns.name()))?;
        Ok(Self { netns, pod: pod.clone() })
    }
}

impl Deref for PodNetns {
    type Target = Netns;

    fn deref(&self) -> &Netns {
        &self.netns
    }
}

impl Drop for PodNetns {
    fn drop(&mut self) {
        let _ = self.netns.delete();
    }
}

/// Sends a `GET` from the namespace `from` and returns the trimmed response body.
pub fn http(from: &Netns, to: SocketAddr, path: &str) -> Result<String> {
    http_with_host(from, to, "test", path)
}

/// Like [`http`], but with a `Host` header for name-based virtual hosts.
pub fn http_with_host(from: &Netns, to: SocketAddr, host: &str, path: &str) -> Result<String> {
    let stream = from.run(|| weft_http::connect(to, REQUEST_TIMEOUT, REQUEST_TIMEOUT))?;
    let stream = stream.with_context(|| format!("cannot connect to {to}"))?;
    let response = Request::new("GET", host, path).send_blocking(stream);
    let response = response.with_context(|| format!("no response from {to}"))?;
    let body = response.text();
    ensure!(response.code == 200, "{to} responded with status {}: {body}", response.code);
    Ok(body.trim().to_owned())
}
