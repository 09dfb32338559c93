//! Builds API objects as other cluster components would write them.

use std::net::{IpAddr, SocketAddr};

use serde_json::{Value, json};

/// Returns a Node as registered by its kubelet, with the given address.
pub fn node(name: &str, address: IpAddr) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Node",
        "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
        "spec": {},
        "status": {
            "addresses": [
                {"type": "InternalIP", "address": address.to_string()},
                {"type": "Hostname", "address": name},
            ],
            "conditions": [{
                "type": "Ready", "status": "True", "reason": "KubeletReady",
                "message": "kubelet is posting ready status",
            }],
        },
    })
}

/// Returns a Node that is padded to a realistic size with `images` image entries.
pub fn large_node(name: &str, address: IpAddr, images: usize) -> Value {
    let image = |n: usize| json!({"names": [format!("registry.example/{n}@{}", "x".repeat(500))]});
    let mut node = node(name, address);
    node["status"]["images"] = (0..images).map(image).collect();
    node
}

/// Sets the InternalIPs of a Node.
pub fn set_addresses(node: &mut Value, addresses: &[IpAddr]) {
    let entry = |ip: &IpAddr| json!({"type": "InternalIP", "address": ip.to_string()});
    node["status"]["addresses"] = addresses.iter().map(entry).collect();
}

/// Returns the object's condition with this `type`.
pub fn condition<'a>(object: &'a Value, kind: &str) -> Option<&'a Value> {
    let conditions = object["status"]["conditions"].as_array()?;
    conditions.iter().find(|condition| condition["type"] == kind)
}

/// A Namespace with labels.
pub fn namespace(name: &str, labels: &[(&str, &str)]) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Namespace",
        "metadata": {"name": name, "labels": map(labels)},
        "spec": {"finalizers": ["kubernetes"]},
        "status": {"phase": "Active"},
    })
}

/// A NetworkPolicy.
pub fn network_policy(namespace: &str, name: &str, spec: Value) -> Value {
    let mut policy = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"name": name, "namespace": namespace},
    });
    policy["spec"] = spec;
    policy
}

/// A ClusterNetworkPolicy.
pub fn cluster_network_policy(name: &str, spec: Value) -> Value {
    let mut policy = json!({
        "apiVersion": "policy.networking.k8s.io/v1alpha2", "kind": "ClusterNetworkPolicy",
        "metadata": {"name": name},
    });
    policy["spec"] = spec;
    policy
}

/// Returns the `kubernetes` Endpoints object, which points to the API server.
pub fn endpoints(server: SocketAddr) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Endpoints",
        "metadata": {"name": "kubernetes", "namespace": "default"},
        "subsets": [{
            "addresses": [{"ip": server.ip().to_string()}],
            "ports": [{"name": "https", "port": server.port(), "protocol": "TCP"}],
        }],
    })
}

/// Returns the EndpointSlice that mirrors an Endpoints object.
pub(super) fn endpoint_slice(endpoints: &Value) -> Value {
    let subset = &endpoints["subsets"][0];
    let addresses = subset["addresses"].as_array().into_iter().flatten();
    let endpoint =
        |address: &Value| json!({"addresses": [address["ip"]], "conditions": {"ready": true}});
    let family = |text: &str| if text.contains(':') { "IPv6" } else { "IPv4" };
    json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {
            "name": endpoints["metadata"]["name"], "namespace": endpoints["metadata"]["namespace"],
        },
        "addressType": family(subset["addresses"][0]["ip"].as_str().unwrap_or_default()),
        "endpoints": addresses.map(endpoint).collect::<Vec<_>>(),
        "ports": subset["ports"],
    })
}

/// A ServiceCIDR.
pub fn service_cidr(cidrs: &[&str]) -> Value {
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR",
        "metadata": {"name": "kubernetes"}, "spec": {"cidrs": cidrs},
    })
}

/// A ConfigMap.
pub fn config_map(namespace: &str, name: &str, data: &[(&str, &str)]) -> Value {
    json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": name, "namespace": namespace}, "data": map(data),
    })
}

fn map(pairs: &[(&str, &str)]) -> Value {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), json!(value))).collect()
}

/// Builder for a Pod.
#[derive(Debug, Clone)]
pub struct PodObject {
    object: Value,
}

/// Starts building a pending, unscheduled Pod with one container.
pub fn pod(namespace: &str, name: &str) -> PodObject {
    let object = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "namespace": namespace, "labels": {}},
        "spec": {"containers": [{"name": "main", "image": "none", "ports": []}]},
        "status": {"phase": "Pending"},
    });
    PodObject { object }
}

impl PodObject {
    /// Adds a label.
    pub fn label(mut self, key: &str, value: &str) -> Self {
        self.object["metadata"]["labels"][key] = json!(value);
        self
    }

    /// Schedules the Pod on `node`.
    pub fn node(mut self, node: &str) -> Self {
        self.object["spec"]["nodeName"] = json!(node);
        self
    }

    /// Sets `hostNetwork`.
    pub fn host_network(mut self) -> Self {
        self.object["spec"]["hostNetwork"] = json!(true);
        self
    }

    /// Marks the Pod as running with these addresses. The first is `podIP`.
    pub fn running(mut self, addresses: &[IpAddr]) -> Self {
        let ips: Vec<_> = addresses.iter().map(|ip| json!({"ip": ip.to_string()})).collect();
        self.object["status"] = json!({"phase": "Running", "podIPs": ips});
        if let Some(first) = addresses.first() {
            self.object["status"]["podIP"] = json!(first.to_string());
        }
        self
    }

    /// Adds a container port.
    pub fn port(mut self, name: &str, number: u16, protocol: &str) -> Self {
        let port = json!({"name": name, "containerPort": number, "protocol": protocol});
        if let Some(ports) = self.object["spec"]["containers"][0]["ports"].as_array_mut() {
            ports.push(port);
        }
        self
    }

    /// Returns the Pod object.
    pub fn build(self) -> Value {
        self.object
    }
}

/// An Event from either the core or the `events.k8s.io` group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SeenEvent {
    /// `Normal` or `Warning`.
    pub kind: String,
    /// Machine-readable reason.
    pub reason: String,
    /// Human-readable message.
    pub note: String,
    /// Kind and name of the involved object.
    pub regarding: (String, String),
    /// Namespace of the Event.
    pub namespace: String,
    /// Number of occurrences that the Event reports.
    pub count: u64,
}

impl SeenEvent {
    pub(super) fn from_json(event: &Value) -> Self {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let either = |a: &str, b: &str| {
            if event[a].is_null() { event[b].clone() } else { event[a].clone() }
        };
        let regarding = either("regarding", "involvedObject");
        let count = event["series"]["count"].as_u64().or_else(|| event["count"].as_u64());
        Self {
            kind: text(&event["type"]),
            reason: text(&event["reason"]),
            note: text(&either("note", "message")),
            regarding: (text(&regarding["kind"]), text(&regarding["name"])),
            namespace: text(&event["metadata"]["namespace"]),
            count: count.unwrap_or(1),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_builder_sets_the_given_fields() {
        let pod = pod("ns", "p")
            .label("app", "web")
            .node("n1")
            .port("http", 80, "TCP")
            .running(&["10.32.0.1".parse().unwrap(), "fd00::1".parse().unwrap()])
            .build();
        assert_eq!(pod["metadata"]["labels"]["app"], "web");
        assert_eq!(pod["spec"]["containers"][0]["ports"][0]["name"], "http");
        assert_eq!(pod["status"]["podIP"], "10.32.0.1");
        assert_eq!(pod["status"]["podIPs"][1]["ip"], "fd00::1");
    }
}
