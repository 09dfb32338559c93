//! Naive reference implementation of the policy API that follows the specification literally. It
//! has no indexes or rule merging and shares no code with the agent.
//!
//! Every policy is evaluated for every connection. Invalid parts of a policy fail closed: they
//! match nothing where they would allow, and everything where they would deny.

use std::net::IpAddr;

use serde_json::Value;

use super::cluster_naive;
use super::objects::Objects;

/// A connection, described by its first packet as it leaves or reaches a pod. A connection from a
/// pod to itself is therefore hairpin traffic through a Service, since other such traffic never
/// leaves the pod.
#[derive(Debug, Clone, Copy)]
pub struct Connection<'a> {
    /// Source.
    pub from: IpAddr,
    /// Destination.
    pub to: IpAddr,
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: &'a str,
    /// Destination port.
    pub port: u16,
}

/// The direction in which a policy applies to a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// Traffic arriving at the destination.
    Ingress,
    /// Traffic leaving the source.
    Egress,
}

impl Direction {
    pub(super) fn rules_field(self) -> &'static str {
        if self == Self::Ingress { "ingress" } else { "egress" }
    }

    pub(super) fn peers_field(self) -> &'static str {
        if self == Self::Ingress { "from" } else { "to" }
    }
}

/// Returns true if the policies allow the connection in both directions.
pub fn allowed(objects: &Objects, connection: Connection<'_>) -> bool {
    allowed_in(objects, connection, Direction::Egress)
        && allowed_in(objects, connection, Direction::Ingress)
}

/// Returns true if the policies for one direction allow the connection.
pub fn allowed_in(objects: &Objects, connection: Connection<'_>, direction: Direction) -> bool {
    let (subject, other) = match direction {
        Direction::Ingress => (connection.to, connection.from),
        Direction::Egress => (connection.from, connection.to),
    };
    let Some(pod) = pod_at(objects, subject) else { return true };
    if is_own_node(objects, pod, other) && direction == Direction::Ingress {
        return true;
    }
    if let Some(verdict) = cluster_naive::tier_verdict(objects, connection, direction, pod, "Admin")
    {
        return verdict;
    }
    let mut isolated = false;
    for policy in &objects.policies {
        let spec = &policy["spec"];
        if namespace(policy) != namespace(pod) || !isolates(spec, direction) {
            continue;
        }
        let Some(selected) = selects(&spec["podSelector"], pod) else {
            isolated = true;
            continue;
        };
        if !selected {
            continue;
        }
        isolated = true;
        for rule in items(&spec[direction.rules_field()]) {
            if rule_matches(objects, policy, rule, connection, direction, pod) {
                return true;
            }
        }
    }
    if isolated {
        // NetworkPolicy never isolates a pod from itself.
        return subject == other;
    }
    cluster_naive::tier_verdict(objects, connection, direction, pod, "Baseline").unwrap_or(true)
}

fn isolates(spec: &Value, direction: Direction) -> bool {
    let types = items(&spec["policyTypes"]);
    if types.is_empty() {
        return direction == Direction::Ingress || !items(&spec["egress"]).is_empty();
    }
    if types.iter().any(|one| one != "Ingress" && one != "Egress") {
        return true;
    }
    types
        .iter()
        .any(|one| one == if direction == Direction::Ingress { "Ingress" } else { "Egress" })
}

fn rule_matches(
    objects: &Objects,
    policy: &Value,
    rule: &Value,
    connection: Connection<'_>,
    direction: Direction,
    subject: &Value,
) -> bool {
    let peer = if direction == Direction::Ingress { connection.from } else { connection.to };
    let peers = items(&rule[direction.peers_field()]);
    let ports = items(&rule["ports"]);
    // Named ports are resolved on the destination pod.
    let port_owner = if direction == Direction::Ingress {
        Some(subject)
    } else {
        pod_at(objects, connection.to)
    };
    (peers.is_empty() || peers.iter().any(|one| peer_matches(objects, policy, one, peer)))
        && (ports.is_empty() || ports.iter().any(|one| port_matches(one, connection, port_owner)))
}

fn peer_matches(objects: &Objects, policy: &Value, peer: &Value, address: IpAddr) -> bool {
    let block = &peer["ipBlock"];
    let (pods, namespaces) = (&peer["podSelector"], &peer["namespaceSelector"]);
    if !block.is_null() {
        if !pods.is_null() || !namespaces.is_null() {
            return false;
        }
        let except = items(&block["except"]);
        return in_cidr(&block["cidr"], address) == Some(true)
            && except.iter().all(|block| in_cidr(block, address) == Some(false));
    }
    if pods.is_null() && namespaces.is_null() {
        return false;
    }
    let Some(pod) = pod_at(objects, address) else { return false };
    let in_namespace = if namespaces.is_null() {
        Some(namespace(policy) == namespace(pod))
    } else {
        namespace_of(objects, pod).map_or(Some(false), |ns| selects(namespaces, ns))
    };
    in_namespace == Some(true) && selects(pods, pod) == Some(true)
}

fn port_matches(entry: &Value, connection: Connection<'_>, port_owner: Option<&Value>) -> bool {
    let protocol = entry["protocol"].as_str().unwrap_or("TCP");
    if protocol != connection.protocol {
        return false;
    }
    let end = &entry["endPort"];
    match &entry["port"] {
        Value::Null => end.is_null(),
        Value::String(name) => {
            end.is_null()
                && port_owner.is_some_and(|pod| has_port(pod, name, Some(protocol), connection))
        }
        number => {
            let first = number.as_u64().unwrap_or(0);
            let last = if end.is_null() { first } else { end.as_u64().unwrap_or(0) };
            let port = u64::from(connection.port);
            first >= 1 && last <= 65535 && (first..=last).contains(&port)
        }
    }
}

/// Returns true if one of the pod's containers has a port with this name that matches the
/// connection.
pub(super) fn has_port(
    pod: &Value,
    name: &str,
    protocol: Option<&str>,
    connection: Connection<'_>,
) -> bool {
    let containers = ["containers", "initContainers"];
    containers.iter().flat_map(|list| items(&pod["spec"][*list])).any(|container| {
        items(&container["ports"]).iter().any(|port| {
            let port_protocol = port["protocol"].as_str().unwrap_or("TCP");
            port["name"] == *name
                && !name.is_empty()
                && protocol.is_none_or(|expected| expected == port_protocol)
                && port_protocol == connection.protocol
                && port["containerPort"].as_u64() == Some(u64::from(connection.port))
        })
    })
}

/// Returns the pod that has `address`. If several do, prefers pods that are not terminating, then
/// the newest.
pub fn pod_at(objects: &Objects, address: IpAddr) -> Option<&Value> {
    let text = address.to_string();
    let mut found: Option<&Value> = None;
    for pod in &objects.pods {
        let (spec, status) = (&pod["spec"], &pod["status"]);
        let finished = status["phase"] == "Succeeded" || status["phase"] == "Failed";
        let has = status["podIP"] == *text
            || items(&status["podIPs"]).iter().any(|one| one["ip"] == *text);
        if spec["hostNetwork"] == true || finished || !has {
            continue;
        }
        let rank = |pod: &Value| {
            let meta = &pod["metadata"];
            let created = meta["creationTimestamp"].as_str().unwrap_or_default().to_owned();
            (meta["deletionTimestamp"].is_null(), created)
        };
        if found.is_none_or(|other| rank(pod) > rank(other)) {
            found = Some(pod);
        }
    }
    found
}

/// Returns true if `address` belongs to the node that the pod runs on.
pub fn is_own_node(objects: &Objects, pod: &Value, address: IpAddr) -> bool {
    let text = address.to_string();
    let mut nodes = objects.nodes.iter();
    let node = nodes.find(|node| node["metadata"]["name"] == pod["spec"]["nodeName"]);
    let addresses = node.map_or(&[][..], |node| items(&node["status"]["addresses"]));
    addresses.iter().any(|one| one["address"] == *text)
}

/// Returns the Namespace object of a pod.
pub(super) fn namespace_of<'a>(objects: &'a Objects, pod: &Value) -> Option<&'a Value> {
    objects.namespaces.iter().find(|ns| ns["metadata"]["name"] == namespace(pod))
}

pub(super) fn namespace(object: &Value) -> &str {
    object["metadata"]["namespace"].as_str().unwrap_or("default")
}

/// Returns the elements of a JSON array, or an empty slice if it is absent.
pub(super) fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// Returns whether a label selector matches an object, or `None` if the selector is invalid.
pub(super) fn selects(selector: &Value, object: &Value) -> Option<bool> {
    let labels = &object["metadata"]["labels"];
    let mut all = true;
    if let Some(expected) = selector["matchLabels"].as_object() {
        all &= expected.iter().all(|(key, value)| labels[key.as_str()] == *value);
    }
    for expression in items(&selector["matchExpressions"]) {
        let label = &labels[expression["key"].as_str()?];
        let values = items(&expression["values"]);
        let listed = !label.is_null() && values.contains(label);
        all &= match (expression["operator"].as_str()?, values.is_empty()) {
            ("In", false) => listed,
            ("NotIn", false) => !listed,
            ("Exists", true) => !label.is_null(),
            ("DoesNotExist", true) => label.is_null(),
            _ => return None,
        };
    }
    Some(all)
}

/// Returns whether `address` is in the CIDR `block`, or `None` if the CIDR is invalid.
pub(super) fn in_cidr(block: &Value, address: IpAddr) -> Option<bool> {
    let (net, length) = block.as_str()?.split_once('/')?;
    let (net, length): (IpAddr, u32) = (net.parse().ok()?, length.parse().ok()?);
    let bits = |address: IpAddr| match address {
        IpAddr::V4(v4) => (u128::from(u32::from(v4)), 32_u32),
        IpAddr::V6(v6) => (u128::from(v6), 128),
    };
    let ((net, width), (address, other)) = (bits(net), bits(address));
    if length > width {
        return None;
    }
    let host_bits = width - length;
    Some(width == other && net.checked_shr(host_bits) == address.checked_shr(host_bits))
}
