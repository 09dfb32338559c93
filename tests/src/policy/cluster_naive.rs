//! Naive reference implementation of ClusterNetworkPolicy that follows the specification literally.

use std::net::IpAddr;

use serde_json::Value;

use super::naive::{
    Connection, Direction, has_port, in_cidr, items, namespace_of, pod_at, selects,
};
use super::objects::Objects;

/// Returns the verdict of a tier, or `None` if no rule matches or a rule passes. Policies are
/// evaluated by ascending priority, then by name.
pub(super) fn tier_verdict(
    objects: &Objects,
    connection: Connection<'_>,
    direction: Direction,
    pod: &Value,
    tier: &str,
) -> Option<bool> {
    let mut policies: Vec<&Value> = objects
        .cluster_policies
        .iter()
        .filter(|policy| policy["spec"]["tier"] == tier)
        .filter(|policy| is_subject(objects, &policy["spec"]["subject"], pod))
        .collect();
    policies.sort_by_key(|policy| {
        let name = policy["metadata"]["name"].as_str().unwrap_or_default();
        (policy["spec"]["priority"].as_i64(), name.to_owned())
    });
    for policy in policies {
        for rule in items(&policy["spec"][direction.rules_field()]) {
            match rule_action(objects, rule, connection, direction, pod) {
                Some("Accept") => return Some(true),
                Some("Deny") => return Some(false),
                Some(_) => return None,
                None => {}
            }
        }
    }
    None
}

fn is_subject(objects: &Objects, subject: &Value, pod: &Value) -> bool {
    if subject["pods"].is_null() {
        namespace_of(objects, pod).is_some_and(|s| selects(&subject["namespaces"], s) == Some(true))
    } else {
        matches_pod_peer(objects, &subject["pods"], pod) == Some(true)
    }
}

fn matches_pod_peer(objects: &Objects, peer: &Value, pod: &Value) -> Option<bool> {
    let namespace = match namespace_of(objects, pod) {
        Some(namespace) => selects(&peer["namespaceSelector"], namespace)?,
        None => false,
    };
    Some(selects(&peer["podSelector"], pod)? && namespace)
}

/// Returns the rule's action if the rule applies.
fn rule_action<'a>(
    objects: &Objects,
    rule: &'a Value,
    connection: Connection<'_>,
    direction: Direction,
    subject: &Value,
) -> Option<&'a str> {
    let action = rule["action"].as_str().unwrap_or("Deny");
    let address = if direction == Direction::Ingress { connection.from } else { connection.to };
    let port_owner = if direction == Direction::Ingress {
        Some(subject)
    } else {
        pod_at(objects, connection.to)
    };
    let (peers, protocols) = (items(&rule[direction.peers_field()]), items(&rule["protocols"]));
    // In an Accept rule, an invalid part matches nothing. Any other rule with an invalid part
    // denies.
    let accept = action == "Accept";
    if !accept && (peers.is_empty() || !peers.iter().all(is_valid_peer)) {
        return Some("Deny");
    }
    if !peers.iter().any(|peer| peer_matches(objects, peer, address)) {
        return None;
    }
    if protocols.is_empty() {
        return Some(action);
    }
    if !accept && !protocols.iter().all(is_valid_protocol) {
        return Some("Deny");
    }
    protocols.iter().any(|one| protocol_matches(one, connection, port_owner)).then_some(action)
}

/// Returns true if the peer is well-formed, independent of any connection.
fn is_valid_peer(peer: &Value) -> bool {
    let is_valid = |selector: &Value| selects(selector, &Value::Null).is_some();
    let any: IpAddr = IpAddr::from([0; 4]);
    let kinds = ["namespaces", "pods", "nodes", "networks"];
    let [kind] = kinds.into_iter().filter(|kind| !peer[*kind].is_null()).collect::<Vec<_>>()[..]
    else {
        return false;
    };
    let peer = &peer[kind];
    match kind {
        "pods" => is_valid(&peer["namespaceSelector"]) && is_valid(&peer["podSelector"]),
        "networks" => items(peer).iter().all(|block| in_cidr(block, any).is_some()),
        _ => is_valid(peer),
    }
}

fn peer_matches(objects: &Objects, peer: &Value, address: IpAddr) -> bool {
    if !is_valid_peer(peer) {
        return false;
    }
    let pod = pod_at(objects, address);
    let namespace = pod.and_then(|pod| namespace_of(objects, pod));
    let text = address.to_string();
    let on_node = |node: &&Value| {
        items(&node["status"]["addresses"]).iter().any(|one| one["address"] == *text)
    };
    if !peer["networks"].is_null() {
        items(&peer["networks"]).iter().any(|block| in_cidr(block, address) == Some(true))
    } else if !peer["nodes"].is_null() {
        let mut nodes = objects.nodes.iter().filter(on_node);
        nodes.any(|node| selects(&peer["nodes"], node) == Some(true))
    } else if !peer["namespaces"].is_null() {
        namespace.is_some_and(|namespace| selects(&peer["namespaces"], namespace) == Some(true))
    } else {
        pod.is_some_and(|pod| matches_pod_peer(objects, &peer["pods"], pod) == Some(true))
    }
}

/// Returns the protocol and the first and last port of an entry, or `None` if it is invalid.
fn port_range(entry: &Value) -> Option<(&'static str, u64, u64)> {
    let (key, protocol) = [("tcp", "TCP"), ("udp", "UDP"), ("sctp", "SCTP")]
        .into_iter()
        .find(|(key, _)| !entry[*key].is_null())?;
    let port = &entry[key]["destinationPort"];
    let first = port["number"].as_u64().or(port["range"]["start"].as_u64())?;
    let last = port["number"].as_u64().or(port["range"]["end"].as_u64())?;
    (1 <= first && first <= last && last <= 65535).then_some((protocol, first, last))
}

fn is_valid_protocol(entry: &Value) -> bool {
    entry["destinationNamedPort"].is_string() || port_range(entry).is_some()
}

fn protocol_matches(entry: &Value, connection: Connection<'_>, port_owner: Option<&Value>) -> bool {
    if let Some(name) = entry["destinationNamedPort"].as_str() {
        return port_owner.is_some_and(|pod| has_port(pod, name, None, connection));
    }
    port_range(entry).is_some_and(|(protocol, first, last)| {
        protocol == connection.protocol && (first..=last).contains(&u64::from(connection.port))
    })
}
