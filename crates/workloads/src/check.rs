//! `agent policy check`: finds the recorded flows that a set of policies would deny.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use weft_host::text::sanitize;
use weft_policy::explain::Preview;
use weft_policy::state::Direction;
use weft_proto::api::workloads::{DeniedFlow, MAX_POLICY_FILE_BYTES, PolicyCheck};

use crate::cluster::ClusterHistory;
use crate::history::RETENTION_MS;
use crate::record::Peer;

/// Evaluates the flows that have worked against the cluster's policies in `preview`, as if the YAML or
/// JSON `manifest` were applied and no namespace were in audit mode. Fails if the manifest is invalid.
pub fn check(
    history: &ClusterHistory,
    mut preview: Preview,
    manifest: Option<&str>,
) -> Result<PolicyCheck, String> {
    let mut coverage = history.coverage(RETENTION_MS);
    // Flows that are denied already are not the manifest's doing.
    let audited = preview.audited_namespaces().to_vec();
    let flows = Vec::from_iter(history.working_flows().filter(|(key, record)| {
        history
            .identities
            .get(&key.subject)
            .is_some_and(|it| audited.contains(&it.workload.namespace))
            || history.find_denial(&mut preview, key, record).is_none()
    }));
    for object in manifest.map(parse_manifest).transpose()?.unwrap_or_default() {
        let caveat = preview.add_policy(object)?;
        coverage.complete &= caveat.is_none();
        coverage.warnings.extend(caveat);
    }
    let (mut checked, mut denied, mut sampled) =
        (BTreeSet::new(), BTreeMap::new(), BTreeSet::new());
    for (key, record) in flows {
        let flow = (key.ends().map(|it| history.name(it)), key.format_port());
        if let Some(rule) = history.find_denial(&mut preview, key, record) {
            let (latest_ms, _) = denied.entry((flow.clone(), key.direction)).or_insert((0, rule));
            *latest_ms = record.activity.allowed_ms.max(*latest_ms);
        } else if key.peer == Peer::ManyExternal {
            sampled.insert(history.name(Peer::Pod(key.subject)));
        }
        checked.insert(flow);
    }
    coverage.warnings.extend(
        sampled
            .iter()
            .map(|it| format!("only some of the external peers of {it} were recorded and checked")),
    );
    let denied =
        denied.into_iter().map(|((([from, to], port), direction), (latest_ms, rule))| DeniedFlow {
            from,
            to,
            port,
            direction: if direction == Direction::Ingress { "ingress" } else { "egress" }
                .to_owned(),
            rule,
            idle_s: history.now_ms.saturating_sub(latest_ms) / 1000,
        });
    Ok(PolicyCheck { coverage, checked: checked.len(), denied: denied.collect() })
}

/// Returns the network policies in a manifest. Objects that are not policies are ignored.
fn parse_manifest(text: &str) -> Result<Vec<Value>, String> {
    if text.len() > MAX_POLICY_FILE_BYTES {
        return Err(format!("the file has more than {MAX_POLICY_FILE_BYTES} bytes"));
    }
    let documents: Vec<Value> = serde_saphyr::from_multiple(text).map_err(|error| {
        format!("invalid YAML: {}", sanitize(error.to_string().lines().next().unwrap_or_default()))
    })?;
    let objects =
        documents.into_iter().flat_map(|mut it| match it.get_mut("items").map(Value::take) {
            Some(Value::Array(items)) => items,
            _ => vec![it],
        });
    // This keeps other kinds of network policy and objects without a kind, so that they get an error.
    let is_policy = |it: &Value| {
        it["kind"].as_str().is_none_or(|kind| kind.to_ascii_lowercase().contains("networkpolic"))
    };
    let policies = Vec::from_iter(objects.filter(|it| !it.is_null()).filter(is_policy));
    if policies.is_empty() {
        return Err("the file has no NetworkPolicy or ClusterNetworkPolicy".to_owned());
    }
    Ok(policies)
}
