//! A model of Cilium's policy language, for the fields that the examples use.
//!
//! [`DOCUMENTED_MEANINGS`] lists the rules that the model follows. They come from Cilium's
//! `Documentation/security/policy/language.rst` and `pkg/policy/api/rule.go`. Cilium itself is not run.

use anyhow::{bail, ensure};
use serde_json::Value;
use weft_tests::Result;
use weft_tests::kubernetes::kubectl::{list, text};

use super::Protocol::{Tcp, Udp};
use super::{CONTROL_PLANE, DB, LAN_HOST, PROMETHEUS, Port, WEB, WORKER, WORLD};

const NAMESPACE_LABEL: &str = "io.kubernetes.pod.namespace";

/// Returns whether Cilium allows a connection. A pod's name is `NAMESPACE/APP`.
pub(super) fn allows(policies: &[Value], from: &str, to: &str, port: Port) -> Result<bool> {
    Ok(allows_direction(policies, "egress", from, to, port)?
        && allows_direction(policies, "ingress", to, from, port)?)
}

fn allows_direction(
    policies: &[Value],
    direction: &str,
    subject: &str,
    peer: &str,
    port: Port,
) -> Result<bool> {
    let (mut is_isolated, mut is_allowed) = (false, false);
    for policy in policies {
        let (spec, namespace) = (&policy["spec"], policy["metadata"]["namespace"].as_str());
        if !selects(&spec["endpointSelector"], namespace, subject)? {
            continue;
        }
        let allow_rules = list(spec, &format!("/{direction}"));
        let deny_rules = list(spec, &format!("/{direction}Deny"));
        for rule in deny_rules {
            if matches_rule(rule, namespace, peer, port)? {
                return Ok(false);
            }
        }
        for rule in allow_rules {
            is_allowed |= matches_rule(rule, namespace, peer, port)?;
        }
        let has_rules = !allow_rules.is_empty() || !deny_rules.is_empty();
        is_isolated |= has_rules && spec["enableDefaultDeny"][direction] != false;
    }
    Ok(is_allowed || !is_isolated)
}

/// Returns true if the rule has a field, and each field has an entry that matches.
fn matches_rule(rule: &Value, namespace: Option<&str>, peer: &str, port: Port) -> Result<bool> {
    let mut results = Vec::new();
    for (field, entries) in rule.as_object().into_iter().flatten() {
        let mut has_match = false;
        for entry in list(entries, "") {
            has_match |= match field.as_str() {
                "fromEndpoints" | "toEndpoints" => selects(entry, namespace, peer)?,
                "fromEntities" | "toEntities" => is_in_entity(text(entry, ""), peer)?,
                "toPorts" => list(entry, "/ports").iter().any(|listed| matches_port(listed, port)),
                // Each Service selects the pods of the app that it is named after.
                "toServices" => {
                    let service = &entry["k8sService"];
                    peer.split_once('/')
                        == Some((text(service, "/namespace"), text(service, "/serviceName")))
                }
                _ => bail!("the model does not know the field {field}"),
            };
        }
        results.push(has_match);
    }
    Ok(!results.is_empty() && !results.contains(&false))
}

fn matches_port(listed: &Value, (protocol, number): Port) -> bool {
    let has_protocol = matches!(
        (text(listed, "/protocol"), protocol),
        ("" | "ANY", _) | ("TCP", Tcp) | ("UDP", Udp)
    );
    has_protocol && text(listed, "/port").parse() == Ok(number)
}

fn is_in_entity(entity: &str, host: &str) -> Result<bool> {
    let is_outside = matches!(host, LAN_HOST | WORLD);
    Ok(match entity {
        "all" => true,
        "world" => is_outside,
        "cluster" => !is_outside,
        "kube-apiserver" => host == CONTROL_PLANE,
        _ => bail!("the model does not know the entity {entity}"),
    })
}

/// Returns whether a selector in a policy of `policy_namespace` matches `host`.
fn selects(selector: &Value, policy_namespace: Option<&str>, host: &str) -> Result<bool> {
    let Some((namespace, app)) = host.split_once('/') else { return Ok(false) };
    let label = |key: &str| match key {
        NAMESPACE_LABEL => Ok(namespace),
        "app" | "k8s-app" => Ok(app),
        _ => bail!("no pod has the label {key}"),
    };
    let (mut is_selected, mut names_namespace) = (true, false);
    for (key, value) in selector["matchLabels"].as_object().into_iter().flatten() {
        is_selected &= value == label(key)?;
        names_namespace |= key == NAMESPACE_LABEL;
    }
    for expression in list(selector, "/matchExpressions") {
        ensure!(expression["operator"] == "NotIn", "the model does not know {expression}");
        let key = text(expression, "/key");
        is_selected &= !list(expression, "/values").contains(&label(key)?.into());
        names_namespace |= key == NAMESPACE_LABEL;
    }
    Ok(is_selected && (names_namespace || policy_namespace.is_none_or(|own| own == namespace)))
}

/// A rule of Cilium's, fields of a policy for the database that show it, and the clients that may then
/// connect to the database on TCP and on UDP port 53.
type Meaning = (&'static str, &'static str, &'static [&'static str], &'static [&'static str]);

const CLIENTS: &[&str] = &[WEB, PROMETHEUS, CONTROL_PLANE, WORKER, LAN_HOST, WORLD];
const IN_CLUSTER: &[&str] = &[WEB, PROMETHEUS, CONTROL_PLANE, WORKER];
const DOCUMENTED_MEANINGS: [Meaning; 13] = [
    ("an empty list of rules has no effect", "ingress: []", CLIENTS, CLIENTS),
    ("only a direction with rules is isolated", "egress: [{}]", CLIENTS, CLIENTS),
    ("an empty rule isolates, and allows nothing", "ingress: [{}]", &[], &[]),
    ("a deny rule also isolates", "ingressDeny: [{fromEntities: [world]}]", &[], &[]),
    (
        "enableDefaultDeny turns the isolation off",
        "ingressDeny: [{fromEntities: [world]}], enableDefaultDeny: {ingress: false}",
        IN_CLUSTER,
        IN_CLUSTER,
    ),
    (
        "a deny rule overrides an allow rule",
        "ingress: [{fromEntities: [all]}], ingressDeny: [{fromEntities: [world]}]",
        IN_CLUSTER,
        IN_CLUSTER,
    ),
    (
        "a selector stays in the policy's namespace",
        "ingress: [{fromEndpoints: [{}]}]",
        &[WEB],
        &[WEB],
    ),
    (
        "a selector can name another namespace",
        "ingress: [{fromEndpoints: [{matchLabels: {io.kubernetes.pod.namespace: monitoring}}]}]",
        &[PROMETHEUS],
        &[PROMETHEUS],
    ),
    (
        "a port without a protocol means all protocols",
        "ingress: [{toPorts: [{ports: [{port: '53'}]}]}]",
        CLIENTS,
        CLIENTS,
    ),
    (
        "a rule's peers and ports must both match",
        "ingress: [{fromEndpoints: [{}], toPorts: [{ports: [{port: '53', protocol: UDP}]}]}]",
        &[],
        &[WEB],
    ),
    (
        "world is everything but pods and nodes",
        "ingress: [{fromEntities: [world]}]",
        &[LAN_HOST, WORLD],
        &[LAN_HOST, WORLD],
    ),
    ("cluster is pods and nodes", "ingress: [{fromEntities: [cluster]}]", IN_CLUSTER, IN_CLUSTER),
    (
        "kube-apiserver includes no other node",
        "ingress: [{fromEntities: [kube-apiserver]}]",
        &[CONTROL_PLANE],
        &[CONTROL_PLANE],
    ),
];

#[test]
fn the_model_has_the_meanings_that_cilium_documents() -> Result {
    for (rule, fields, tcp_clients, udp_clients) in DOCUMENTED_MEANINGS {
        let policy: Value = serde_saphyr::from_str(&format!(
            "{{metadata: {{namespace: shop}}, \
             spec: {{endpointSelector: {{matchLabels: {{app: db}}}}, {fields}}}}}"
        ))?;
        for (protocol, clients) in [(Tcp, tcp_clients), (Udp, udp_clients)] {
            for client in CLIENTS {
                let is_allowed = allows(std::slice::from_ref(&policy), client, DB, (protocol, 53))?;
                ensure!(is_allowed == clients.contains(client), "{rule}: {client}, {protocol:?}");
            }
        }
    }
    Ok(())
}
