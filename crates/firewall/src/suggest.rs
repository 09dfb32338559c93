//! Proposes NodeFirewall objects from the connections that the nodes have seen.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde_json::{Value, json};
use weft_kube::protected::Protected;

use crate::commands::UsageReport;
use crate::spec::{API_VERSION, Documents, FIELDS, KIND, PROTOCOLS};
use crate::usage::{MAX_CLIENTS, Server, Usage};

const DEFAULT_NAME: &str = "default";
const HEADER: &str = "\
# Review each rule: a stranger's connection counts like any other.
# If SSH does not use port 22, put its port in adminPorts instead of in a rule.
";

/// Returns YAML with the existing objects in `Enforce` mode, or else with a new one. Each node's
/// connections become rules of the first object that selects it.
pub fn suggest(nodes: &[UsageReport]) -> String {
    let mut documents = Documents::from_iter(nodes.iter().flat_map(|node| node.documents.clone()));
    let fallback = documents.is_empty().then_some(DEFAULT_NAME);
    documents.extend(fallback.map(|name| (name.to_owned(), json!({}))));
    let mut usage = BTreeMap::<&str, Usage>::new();
    for node in nodes {
        if let Some(name) = node.documents.keys().next().map(String::as_str).or(fallback) {
            usage.entry(name).or_default().merge(&node.usage);
        }
    }
    let objects = documents.iter().map(|(name, spec)| {
        format_object(name, spec, &usage.remove(name.as_str()).unwrap_or_default())
    });
    HEADER.to_owned() + &Vec::from_iter(objects).join("---\n")
}

fn format_object(name: &str, spec: &Value, usage: &Usage) -> String {
    let name = json!(name);
    let mut yaml = format!(
        "apiVersion: {API_VERSION}\nkind: {KIND}\nmetadata:\n  name: {name}\nspec:\n  mode: Enforce\n"
    );
    for field in FIELDS.into_iter().filter(|field| !["mode", "allow"].contains(field)) {
        yaml.extend(spec.get(field).map(|value| format!("  {field}: {}\n", format_inline(value))));
    }
    if spec.get("adminFrom").is_none() {
        yaml +=
            "  # Without adminFrom in any object, SSH and the API server are open to everyone.\n";
    }
    let existing = spec["allow"].as_array().into_iter().flatten();
    let mut rules =
        String::from_iter(existing.map(|rule| format!("    - {}\n", format_inline(rule))));
    let mut comments = String::new();
    for (server, clients) in &usage.servers {
        let rule = format_inline(&to_rule(*server, clients));
        match find_sensitive_owner(*server) {
            Some(owner) => comments += &format!("    # - {rule}  # left out: a port of {owner}\n"),
            None => rules += &format!("    - {rule}  # observed\n"),
        }
    }
    if usage.is_truncated {
        comments += "    # Some ports are missing, because there were too many.\n";
    }
    yaml + if rules.is_empty() { "  # allow:\n" } else { "  allow:\n" } + &rules + &comments
}

fn protocol_name(protocol: u8) -> Option<&'static str> {
    PROTOCOLS.iter().find(|(_, number)| *number == protocol).map(|(name, _)| *name)
}

/// Scanners connect to these ports all the time, and must not get a rule.
fn find_sensitive_owner(server: Server) -> Option<&'static str> {
    let owner = Protected::default().port_owner(protocol_name(server.protocol)?, server.port);
    server.is_admin_port.then_some("administration").or(owner)
}

fn to_rule(server: Server, clients: &BTreeSet<IpAddr>) -> Value {
    let mut rule = match protocol_name(server.protocol) {
        Some(name) => json!({"protocol": name, "ports": [server.port]}),
        None => json!({"protocol": server.protocol}),
    };
    if clients.len() <= MAX_CLIENTS {
        rule["from"] = json!(clients);
    }
    if let Some(address) = server.address {
        rule["to"] = json!([address]);
    }
    rule
}

/// Formats a value in YAML's flow style, with the fields of a rule in their usual order.
fn format_inline(value: &Value) -> String {
    const RULE_FIELDS: [&str; 4] = ["protocol", "ports", "from", "to"];
    match value {
        Value::Array(items) => {
            format!("[{}]", Vec::from_iter(items.iter().map(format_inline)).join(", "))
        }
        Value::Object(fields) if fields.keys().all(|key| RULE_FIELDS.contains(&key.as_str())) => {
            let format = |key: &&str| Some(format!("{key}: {}", format_inline(fields.get(*key)?)));
            format!("{{{}}}", Vec::from_iter(RULE_FIELDS.iter().filter_map(format)).join(", "))
        }
        Value::String(text) if PROTOCOLS.iter().any(|(name, _)| name == text) => text.clone(),
        other => other.to_string(),
    }
}
