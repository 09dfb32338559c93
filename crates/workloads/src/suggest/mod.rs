//! `agent policy suggest`: writes the NetworkPolicies that allow only a namespace's recorded flows.

mod selector;
mod yaml;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use weft_host::text::join_first;
use weft_policy::explain::Preview;
use weft_policy::state::{Direction, Protocol};
use weft_proto::Family;
use weft_proto::api::workloads::PolicySuggestion;

use self::selector::{Requirement, Selector, choose_selector, find_differing_label, is_transient};
use self::yaml::{PolicyPeer, Ports, Rules, render_policy};
use crate::check::{Checker, Manifest};
use crate::cluster::ClusterHistory;
use crate::history::RETENTION_MS;
use crate::identity::{Labels, Workload};
use crate::record::{FlowKey, Peer};

const DEFAULT_POLICY: &str = "weft-default-deny-except-dns";
const DNS_NAMESPACE: &str = "kube-system";
const DNS_LABEL: (&str, &str) = ("k8s-app", "kube-dns");
const DNS_PORT: u16 = 53;
/// A client repeats a query over TCP if the answer is large, so DNS always needs both.
const DNS_PORTS: [(u16, Protocol); 2] = [(DNS_PORT, Protocol::Tcp), (DNS_PORT, Protocol::Udp)];
const MAX_LISTED_NAMES: usize = 5;
/// Leaves room for a prefix and a suffix within the 253 characters of an object's name.
const MAX_WORKLOAD_NAME_LEN: usize = 200;

/// Suggests the policies for a namespace, and checks them together with the cluster's in `preview`.
pub fn suggest(
    history: &ClusterHistory,
    mut preview: Preview,
    namespace: &str,
) -> Result<PolicySuggestion, String> {
    let mut builder = Builder {
        history,
        common_labels: history.common_labels(),
        selectors: BTreeMap::new(),
        warnings: BTreeSet::new(),
    };
    let workloads = builder.common_labels.keys().filter(|it| it.namespace == namespace);
    let mut rules: BTreeMap<&Workload, Rules> = workloads.map(|it| (*it, Rules::new())).collect();
    if rules.is_empty() {
        return Err(format!(
            "no pod has been seen in the namespace `{}`",
            namespace.escape_debug()
        ));
    }
    for (key, record) in history.working_flows() {
        if let Some(rules) =
            history.identities.get(&key.subject).and_then(|it| rules.get_mut(&it.workload))
            && !history.is_denied_now(&mut preview, key, record)
        {
            builder.allow_flow(key, rules);
        }
    }
    let policies = builder.render_policies(namespace, &rules);
    let mut others = preview.policy_names(namespace);
    others.retain(|name| !policies.contains_key(name));
    if !others.is_empty() {
        builder.warnings.insert(format!(
            "other NetworkPolicies in the namespace may allow more: {}",
            join_first(others.iter(), MAX_LISTED_NAMES)
        ));
    }
    let yaml = Vec::from_iter(policies.into_values()).join("---\n");
    let mut checker = Checker::new(history, preview);
    checker.add_manifest(Manifest::parse(&yaml)?)?;
    for flow in checker.evaluate_flows() {
        builder.warnings.insert(format!(
            "{} -> {} ({}) was seen, but these policies cannot allow it",
            flow.from, flow.to, flow.port
        ));
    }
    // What the check cannot decide does not make the history incomplete.
    let mut coverage = history.coverage(RETENTION_MS, |name| name == namespace);
    coverage.warnings.extend(checker.warnings.into_iter().chain(builder.warnings));
    Ok(PolicySuggestion { coverage, yaml })
}

struct Builder<'a> {
    history: &'a ClusterHistory,
    common_labels: BTreeMap<&'a Workload, Labels>,
    selectors: BTreeMap<&'a Workload, Selector>,
    warnings: BTreeSet<String>,
}

impl<'a> Builder<'a> {
    fn allow_flow(&mut self, key: &FlowKey, rules: &mut Rules) {
        let Some(protocol) = key.policy_protocol() else { return };
        let is_dns = DNS_PORTS.contains(&(key.port, protocol));
        let server = self.history.identity(key.ends()[1]);
        let is_cluster_dns =
            is_dns && server.is_some_and(|it| is_cluster_dns(&it.workload, &it.labels));
        let peers = match (key.direction, key.peer) {
            // The default policy allows it.
            (Direction::Egress, _) if is_cluster_dns => return,
            (Direction::Ingress, Peer::Pod(_) | Peer::UnknownPod) if is_cluster_dns => {
                vec![PolicyPeer::AllPods]
            }
            _ => self.policy_peers(key),
        };
        let ports = if is_dns { &DNS_PORTS[..] } else { &[(key.port, protocol)] };
        for peer in peers {
            rules.entry(key.direction).or_default().entry(peer).or_default().extend(ports);
        }
    }

    fn policy_peers(&mut self, key: &FlowKey) -> Vec<PolicyPeer> {
        let history = self.history;
        let host =
            |address: &IpAddr| PolicyPeer::IpBlock { cidr: (*address).into(), except: Vec::new() };
        let many = history.records.get(&FlowKey { peer: Peer::ManyExternal, ..key.clone() });
        let (peers, remark) = match key.peer {
            Peer::Pod(_) | Peer::UnknownPod => {
                let workload = history.identity(key.peer).map(|it| &it.workload);
                return Vec::from_iter(workload.map(|it| PolicyPeer::Pods {
                    namespace: it.namespace.clone(),
                    selector: self.selector(it),
                }));
            }
            // Pods move between nodes, so the next connection may involve any of them.
            Peer::Node(address) | Peer::OwnNode(address) => {
                let observed = (key.direction == Direction::Egress).then_some(&address);
                (
                    history.node_addresses.iter().chain(observed).map(host).collect(),
                    "lists the current nodes; use their subnet if you plan to add nodes",
                )
            }
            Peer::External(address) if !many.is_some_and(|it| it.activity.has_worked()) => {
                (vec![host(&address)], "lists external addresses; widen them if they can change")
            }
            Peer::External(_) | Peer::ManyExternal => {
                let cidr = IpNet::new_assert(
                    if key.is_ipv6 { Family::V6 } else { Family::V4 }.unspecified(),
                    0,
                );
                let except =
                    history.pod_cidrs.iter().copied().filter(|it| cidr.contains(it)).collect();
                (
                    vec![PolicyPeer::IpBlock { cidr, except }],
                    "allows all external addresses, because many were seen",
                )
            }
        };
        self.warnings.insert(format!(
            "{}: the rule for {} {remark}",
            history.name(Peer::Pod(key.subject)),
            key.format_port()
        ));
        peers
    }

    fn selector(&mut self, workload: &'a Workload) -> Selector {
        let choose = || {
            let (identities, common) =
                (self.history.identities.values(), &self.common_labels[workload]);
            let neighbors = Vec::from_iter(
                identities.filter(|other| other.workload.namespace == workload.namespace),
            );
            let (selector, others) = choose_selector(workload, common, &neighbors);
            if let Some(key) = find_differing_label(workload, common, &neighbors) {
                self.warnings.insert(format!("{workload} combines pods that differ in the label {key}; if they are not replicas, give them different `app` labels"));
            }
            for (key, requirement) in &selector {
                if matches!(requirement, Requirement::Equals(value) if is_transient(workload, key, value))
                {
                    self.warnings.insert(format!("the selector of {workload} depends on {key}, which can change with the next pod, run or failover; give its pods a label of their own"));
                }
            }
            if !others.is_empty() {
                self.warnings.insert(format!("the selector of {workload} also matches {}; give its pods a label of their own", join_first(others.iter(), MAX_LISTED_NAMES)));
            } else if !selector.values().any(|it| matches!(it, Requirement::Equals(_))) {
                self.warnings.insert(format!("the selector of {workload} can match future workloads; give its pods a label of their own"));
            }
            selector
        };
        self.selectors.entry(workload).or_insert_with(choose).clone()
    }

    /// Returns the YAML of each policy by name. The default policy sorts last, so that `kubectl apply`
    /// isolates no pod before its own policy exists.
    fn render_policies(
        &mut self,
        namespace: &str,
        all: &BTreeMap<&'a Workload, Rules>,
    ) -> BTreeMap<String, String> {
        let mut policies = BTreeMap::new();
        for (workload, rules) in all {
            if rules.is_empty() {
                self.warnings
                    .insert(format!("{workload} has had no connections, so it may only use DNS"));
                continue;
            }
            let words = workload.name.split(|it: char| !it.is_ascii_alphanumeric());
            let mut base = Vec::from_iter(words).join("-").to_ascii_lowercase();
            base.truncate(MAX_WORKLOAD_NAME_LEN);
            let mut name = format!("weft-allow-{}", base.trim_end_matches('-'));
            while policies.contains_key(&name) {
                name = format!("{name}-{}", workload.kind.to_ascii_lowercase());
            }
            policies.insert(
                name.clone(),
                render_policy(namespace, &name, &self.selector(workload), rules),
            );
        }
        let selector =
            [(DNS_LABEL.0.to_owned(), Requirement::Equals(DNS_LABEL.1.to_owned()))].into();
        let dns = [(
            PolicyPeer::Pods { namespace: DNS_NAMESPACE.to_owned(), selector },
            Ports::from(DNS_PORTS),
        )];
        let rules = [(Direction::Egress, dns.into())].into();
        policies.insert(
            DEFAULT_POLICY.to_owned(),
            render_policy(namespace, DEFAULT_POLICY, &Selector::new(), &rules),
        );
        policies
    }
}

fn is_cluster_dns(workload: &Workload, labels: &Labels) -> bool {
    workload.namespace == DNS_NAMESPACE
        && labels.get(DNS_LABEL.0).is_some_and(|it| it == DNS_LABEL.1)
}
