//! `agent policy check`: finds the recorded flows that a set of policies would deny.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use weft_kube::manifest::{is_checked_kind, parse_manifest};
use weft_policy::explain::Preview;
use weft_policy::state::Direction;
use weft_proto::Family;
use weft_proto::api::workloads::{DeniedFlow, MAX_POLICY_FILE_BYTES, PolicyCheck};

use crate::cluster::ClusterHistory;
use crate::history::RETENTION_MS;
use crate::identity::GENERATED_LABELS;
use crate::record::{FlowKey, Peer, Record};

/// Evaluates the flows that have worked against the cluster's policies in `preview`, as if the YAML or
/// JSON `manifest` were applied and no namespace were in audit mode. Fails if the manifest is invalid.
pub fn check(
    history: &ClusterHistory,
    mut preview: Preview,
    manifest: Option<&str>,
) -> Result<PolicyCheck, String> {
    let Manifest { policies, namespaces: namespace_objects, has_other_objects } =
        manifest.map(Manifest::parse).transpose()?.unwrap_or_default();
    let flows = Vec::from_iter(history.working_flows().map(|(key, record)| {
        (key, record, history.is_certainly_denied_now(&mut preview, key, record))
    }));
    // `None` stands for a ClusterNetworkPolicy.
    let mut namespaces =
        BTreeSet::from_iter(preview.audited_namespaces().iter().cloned().map(Some));
    namespaces.extend(policies.iter().map(|it| {
        it["metadata"]["namespace"]
            .as_str()
            .filter(|_| it["kind"] == "NetworkPolicy")
            .map(str::to_owned)
    }));
    for object in namespace_objects {
        // The policies of any namespace can depend on its labels.
        namespaces.extend(preview.add_namespace(object)?.then_some(None));
    }
    let is_relevant =
        |it: &str| namespaces.contains(&None) || namespaces.contains(&Some(it.to_owned()));
    let (mut doubts, mut warnings) = (BTreeSet::new(), BTreeSet::new());
    warnings.extend(has_other_objects.then(|| {
        "the file's other objects were ignored, including any labels that they change".to_owned()
    }));
    for policy in policies {
        let spec = policy["spec"].to_string();
        doubts.extend(
            GENERATED_LABELS
                .iter()
                .find(|it| spec.contains(**it))
                .map(|it| format!("selectors with the label {it} cannot be checked")),
        );
        warnings.extend(spec.contains("domainNames").then(|| "domainNames were compared only with the name that each client last resolved to an address, not with its CNAMEs".to_owned()));
        doubts.extend(preview.add_policy(policy)?);
    }
    let (mut checked, mut denied) = (BTreeSet::new(), BTreeMap::new());
    for (key, record, was_denied) in flows {
        let flow = (key.ends().map(|it| history.name_in(record, it)), key.format_port());
        checked.insert(flow.clone());
        if !is_relevant(history.namespace(key)) {
            continue;
        }
        let describe = |what| format!("{} ({}) {what}", flow.0.join(" -> "), flow.1);
        match (history.find_denial(&mut preview, key, record), key.peer) {
            (Some(_), _) if was_denied => {
                warnings.extend([describe("has worked earlier, but is denied already")]);
            }
            (Some(rule), _) => {
                let (latest_ms, _) = denied.entry((flow, key.direction)).or_insert((0, rule));
                *latest_ms = record.activity.allowed_ms.max(*latest_ms);
            }
            (None, Peer::ManyExternal) => {
                let denial =
                    history.find_denial(&mut preview, key, &with_arbitrary_peer(key, record));
                doubts.extend(denial.map(|_| describe("has too many addresses to check them all")));
            }
            (None, Peer::OwnNode(address)) => {
                let denial = history.find_denial(
                    &mut preview,
                    &FlowKey { peer: Peer::Node(address), ..key.clone() },
                    record,
                );
                warnings.extend(denial.map(|_| {
                    describe("is allowed only while the pod runs on the node that it connects to")
                }));
            }
            (None, _) => {}
        }
    }
    let mut coverage = history.coverage(RETENTION_MS, is_relevant);
    coverage.complete &= doubts.is_empty();
    coverage.warnings.extend(doubts.into_iter().chain(warnings));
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

/// Gives the peer an address that only a rule for all addresses matches.
fn with_arbitrary_peer(key: &FlowKey, record: &Record) -> Record {
    let mut record = record.clone();
    record.activity.dns_name = None;
    record.sample[usize::from(key.direction == Direction::Egress)] =
        Family::of(record.sample[0]).unspecified();
    record
}

/// The objects of a manifest that matter for the check.
#[derive(Default)]
struct Manifest {
    policies: Vec<Value>,
    namespaces: Vec<Value>,
    has_other_objects: bool,
}

impl Manifest {
    fn parse(text: &str) -> Result<Self, String> {
        if text.len() > MAX_POLICY_FILE_BYTES {
            return Err(format!("the policies have more than {MAX_POLICY_FILE_BYTES} bytes"));
        }
        let mut manifest = Self::default();
        for object in parse_manifest(text)? {
            match object["kind"].as_str() {
                Some("Namespace") => manifest.namespaces.push(object),
                Some(kind) if !is_checked_kind(kind) => manifest.has_other_objects = true,
                _ => manifest.policies.push(object),
            }
        }
        if manifest.policies.is_empty() {
            return Err("the input has no NetworkPolicy or ClusterNetworkPolicy".to_owned());
        }
        Ok(manifest)
    }
}
