//! Generates random policies that use every field of the API.

use serde_json::{Value, json};
use weft_tests::apiserver::objects;
use weft_tests::seeded_rng::SeededRng;

const NAMESPACES: [&str; 3] = ["x", "y", "z"];
const PODS: [&str; 3] = ["a", "b", "c"];

fn pick<'a, T>(rng: &mut SeededRng, from: &'a [T]) -> &'a T {
    &from[rng.below(from.len())]
}

fn one_in(rng: &mut SeededRng, n: usize) -> bool {
    rng.below(n) == 0
}

/// Returns a random label selector for `key`, whose possible values are `values`.
fn selector(rng: &mut SeededRng, key: &str, values: &[&str]) -> Value {
    match rng.below(8) {
        0 => json!({}),
        1 | 2 => json!({ "matchLabels": { key: pick(rng, values) } }),
        3 => {
            let some = [pick(rng, values), pick(rng, values)];
            json!({ "matchExpressions": [{ "key": key, "operator": "In", "values": some }] })
        }
        4 => {
            let one = [pick(rng, values)];
            json!({ "matchExpressions": [{ "key": key, "operator": "NotIn", "values": one }] })
        }
        5 => json!({ "matchExpressions": [{ "key": "extra", "operator": "Exists" }] }),
        6 => json!({ "matchExpressions": [{ "key": "extra", "operator": "DoesNotExist" }] }),
        _ => json!({
            "matchLabels": { key: pick(rng, values) },
            "matchExpressions": [{ "key": "extra", "operator": "DoesNotExist" }],
        }),
    }
}

fn namespace_selector(rng: &mut SeededRng) -> Value {
    selector(rng, "ns", &NAMESPACES)
}

fn pod_selector(rng: &mut SeededRng) -> Value {
    selector(rng, "pod", &PODS)
}

/// Returns a random `ipBlock`, with or without exceptions. `addresses` are the pods' addresses.
fn ip_block(rng: &mut SeededRng, addresses: &[String]) -> Value {
    let own = pick(rng, addresses);
    let v6 = own.contains(':');
    let of_family: Vec<&String> = addresses.iter().filter(|a| a.contains(':') == v6).collect();
    let one =
        |rng: &mut SeededRng| format!("{}/{}", pick(rng, &of_family), if v6 { 128 } else { 32 });
    let [all, range, part, foreign] = if v6 {
        ["::/0", "fd00:77::/48", "124", "2001:db8::/32"]
    } else {
        ["0.0.0.0/0", "10.32.0.0/12", "28", "192.0.2.0/24"]
    };
    match rng.below(5) {
        0 => json!({ "cidr": one(rng) }),
        1 => json!({ "cidr": all, "except": [one(rng), one(rng)] }),
        2 => json!({ "cidr": range }),
        3 => json!({ "cidr": format!("{own}/{part}"), "except": [one(rng)] }),
        _ => json!({ "cidr": foreign }),
    }
}

fn peer(rng: &mut SeededRng, addresses: &[String]) -> Value {
    match rng.below(4) {
        0 => json!({ "podSelector": pod_selector(rng) }),
        1 => json!({ "namespaceSelector": namespace_selector(rng) }),
        2 => {
            json!({ "namespaceSelector": namespace_selector(rng), "podSelector": pod_selector(rng) })
        }
        _ => json!({ "ipBlock": ip_block(rng, addresses) }),
    }
}

fn port(rng: &mut SeededRng) -> Value {
    let mut port = match rng.below(6) {
        0 => json!({}),
        1 => json!({ "port": 80 }),
        2 => json!({ "port": 81 }),
        3 => json!({ "port": 79, "endPort": 80 + rng.below(2) }),
        4 => json!({ "port": "web" }),
        _ => {
            json!({ "port": pick(rng, &["serve-80-tcp", "serve-81-udp", "serve-81-sctp", "no"]) })
        }
    };
    match port["port"].as_str() {
        // A named port only matches together with its protocol.
        Some(name) if name.starts_with("serve") => {
            let protocol = name.rsplit('-').next().unwrap_or_default().to_uppercase();
            port["protocol"] = json!(protocol);
        }
        _ if one_in(rng, 3) => {}
        _ => port["protocol"] = json!(pick(rng, &["TCP", "UDP", "SCTP"])),
    }
    port
}

fn random_list(
    rng: &mut SeededRng,
    max_len: usize,
    mut item: impl FnMut(&mut SeededRng) -> Value,
) -> Value {
    (0..=rng.below(max_len)).map(|_| item(rng)).collect()
}

fn rules(rng: &mut SeededRng, side: &str, addresses: &[String]) -> Value {
    if one_in(rng, 5) {
        return json!([]);
    }
    random_list(rng, 2, |rng| {
        let mut rule = json!({});
        if !one_in(rng, 4) {
            rule[side] = random_list(rng, 2, |rng| peer(rng, addresses));
        }
        if !one_in(rng, 3) {
            rule["ports"] = random_list(rng, 2, port);
        }
        rule
    })
}

/// Returns a random NetworkPolicy in one of the three namespaces.
pub(crate) fn network_policy(rng: &mut SeededRng, name: &str, addresses: &[String]) -> Value {
    let mut spec = json!({ "podSelector": pod_selector(rng) });
    match rng.below(4) {
        0 => {}
        1 => spec["policyTypes"] = json!(["Ingress"]),
        2 => spec["policyTypes"] = json!(["Egress"]),
        _ => spec["policyTypes"] = json!(["Ingress", "Egress"]),
    }
    if !one_in(rng, 4) {
        spec["ingress"] = rules(rng, "from", addresses);
    }
    if !one_in(rng, 3) {
        spec["egress"] = rules(rng, "to", addresses);
    }
    objects::network_policy(NAMESPACES[rng.below(NAMESPACES.len())], name, spec)
}

fn cluster_peer(rng: &mut SeededRng, egress: bool, addresses: &[String]) -> Value {
    let pods_of = |rng: &mut SeededRng| json!({ "pods": { "namespaceSelector": namespace_selector(rng), "podSelector": pod_selector(rng) } });
    match rng.below(if egress { 4 } else { 2 }) {
        0 => json!({ "namespaces": namespace_selector(rng) }),
        1 => pods_of(rng),
        2 => {
            let own = pick(rng, addresses);
            let length = if own.contains(':') { 128 } else { 32 };
            json!({ "networks": [format!("{own}/{length}"), "192.0.2.0/24"] })
        }
        _ => json!({ "nodes": { "matchExpressions": [
            { "key": "kubernetes.io/hostname", "operator": "Exists" }] } }),
    }
}

/// Returns a random port. Named ports belong to pods, so `named` must be false for rules with
/// network or node peers.
fn cluster_port(rng: &mut SeededRng, named: bool) -> Value {
    let protocol = *pick(rng, &["tcp", "udp", "sctp"]);
    match rng.below(4) {
        0 if named => json!({ "destinationNamedPort": "web" }),
        1 => json!({ protocol: { "destinationPort": { "range": { "start": 79, "end": 80 } } } }),
        _ => json!({ protocol: { "destinationPort": { "number": 80 + rng.below(2) } } }),
    }
}

fn cluster_rules(rng: &mut SeededRng, side: &str, tier: &str, addresses: &[String]) -> Value {
    random_list(rng, 2, |rng| {
        let actions: &[&str] =
            if tier == "Admin" { &["Accept", "Deny", "Pass"] } else { &["Accept", "Deny"] };
        let mut rule = json!({ "action": pick(rng, actions) });
        rule[side] = random_list(rng, 2, |rng| cluster_peer(rng, side == "to", addresses));
        if !one_in(rng, 2) {
            let peers = rule[side].as_array().map_or(&[][..], Vec::as_slice);
            let only_pods = peers.iter().all(|p| p["networks"].is_null() && p["nodes"].is_null());
            rule["protocols"] = random_list(rng, 2, |rng| cluster_port(rng, only_pods));
        }
        rule
    })
}

/// Returns a random ClusterNetworkPolicy.
pub(crate) fn cluster_policy(rng: &mut SeededRng, name: &str, addresses: &[String]) -> Value {
    let tier = *pick(rng, &["Admin", "Baseline"]);
    let subject = if one_in(rng, 2) {
        json!({ "namespaces": namespace_selector(rng) })
    } else {
        json!({ "pods": { "namespaceSelector": namespace_selector(rng), "podSelector": pod_selector(rng) } })
    };
    let mut spec = json!({ "tier": tier, "priority": rng.below(5), "subject": subject });
    if !one_in(rng, 3) {
        spec["ingress"] = cluster_rules(rng, "from", tier, addresses);
    }
    if !one_in(rng, 3) {
        spec["egress"] = cluster_rules(rng, "to", tier, addresses);
    }
    objects::cluster_network_policy(name, spec)
}
