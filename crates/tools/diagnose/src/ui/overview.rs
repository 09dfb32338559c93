//! Merges the reports of all nodes into one document. Performs no I/O.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use weft_ipam::Ledger;
use weft_overlay::cluster_status::apply_kernel_checks;
use weft_proto::api::network::{
    AddressUse, Finding, LoadBalancerOverview, Network, NetworkNode, NodeReport,
};
use weft_proto::api::{ClusterStatus, NodeSummary, Status};
use weft_proto::id::NodeId;

const MAX_LISTED_BLOCKS: usize = 16;
const MAX_EXAMPLES: usize = 5;

/// The latest report of each node that has been queried.
pub(super) type Reports = BTreeMap<NodeId, NodeReport>;

/// Builds the cluster overview. `status` is this node's; it provides block ownership and the
/// gossiped state of other nodes.
pub(super) fn build_overview(
    status: &Status,
    ledger: &Ledger,
    names: &BTreeMap<NodeId, String>,
    reports: &Reports,
) -> Network {
    let mut summaries: Vec<_> = reports.values().map(|it| it.summary.clone()).collect();
    apply_kernel_checks(&mut summaries, status);
    let cluster = ClusterStatus::new(summaries);
    let silent = cluster.nodes.iter().filter(|node| !node.answers);
    let silent: BTreeSet<&str> = silent.map(|node| node.name.as_str()).collect();
    let owners: BTreeMap<&str, _> =
        status.ipam.owners.iter().map(|owner| (owner.name.as_str(), owner)).collect();
    let mut unlisted = BTreeMap::new();
    for (id, name) in names {
        let (owner, report) = (owners.get(name.as_str()), reports.get(id));
        let mut paths = report.map_or_default(|report| report.paths.clone());
        // Probes are answered by the agent, so the path to a node with an unresponsive agent may
        // still work.
        paths.retain(|path| !silent.contains(path.to.as_str()));
        // 0 means "not reported", because a node always leases at least its own address.
        let reported = report.map(|report| report.leases).filter(|leases| *leases > 0);
        let node = NetworkNode {
            name: name.clone(),
            blocks: ledger
                .blocks_of(*id)
                .take(MAX_LISTED_BLOCKS)
                .map(|block| block.prefix)
                .collect(),
            addresses: owner.map_or(0, |owner| owner.addresses),
            leases: reported.or(owner.map(|owner| owner.leases.into())).unwrap_or_default(),
            paths,
            ..NetworkNode::default()
        };
        unlisted.insert(name.as_str(), node);
    }
    let mut nodes = Vec::new();
    for summary in &cluster.nodes {
        nodes.extend(unlisted.remove(summary.name.as_str()).map(|node| NetworkNode {
            health: Some(summary.health),
            silent: !summary.answers,
            kernel_answers: summary.kernel_answers,
            reasons: summary.conditions.iter().map(|it| it.reason.clone()).collect(),
            ..node
        }));
    }
    nodes.extend(unlisted.into_values());
    Network {
        seen_from: status.node.name.clone(),
        health: cluster.health,
        findings: group_findings(&cluster.nodes),
        addresses: AddressUse {
            ranges: status.ipam.ranges.clone(),
            usable: status.ipam.usable,
            leases: nodes.iter().map(|node| node.leases).fold(0, u64::saturating_add),
            unowned: status.ipam.unowned,
            quarantined: status.ipam.quarantined,
        },
        nodes,
        load_balancer: status.load_balancer.clone().map(LoadBalancerOverview::new),
        ..Network::default()
    }
}

/// Groups the nodes' conditions by severity and reason. The most severe come first; at equal
/// severity, causes come before their effects.
fn group_findings(nodes: &[NodeSummary]) -> Vec<Finding> {
    let mut all = BTreeMap::new();
    for node in nodes {
        for condition in &node.conditions {
            let (health, reason) = (condition.health, &condition.reason);
            let new = || Finding { health, reason: reason.clone(), count: 0, examples: Vec::new() };
            let finding = all.entry((Reverse(health), reason)).or_insert_with(new);
            finding.count += 1;
            if finding.examples.len() < MAX_EXAMPLES {
                finding.examples.push((node.name.clone(), condition.clone()));
            }
        }
    }
    all.into_values().collect()
}

#[cfg(test)]
mod tests {
    use weft_proto::api::network::Path;
    use weft_proto::api::{Condition, Health, Reason};

    use super::*;

    #[test]
    fn the_worst_comes_first_and_a_silent_node_has_no_paths() {
        let id = |n: u8| NodeId(std::array::from_fn(|_| n));
        let names: BTreeMap<_, _> = (1..=9).map(|n| (id(n), format!("x{n}"))).collect();
        let report = |n: u8| {
            let (health, reason) = match n {
                7 => (Health::Degraded, Reason::AgentSilent),
                8 => (Health::Broken, Reason::Exhausted),
                _ => (Health::Ok, Reason::Detour),
            };
            let conditions = vec![Condition::new(health, reason, "", "")];
            let (name, answers) = (format!("x{n}"), n != 7);
            let summary = NodeSummary { name, health, answers, conditions, ..Default::default() };
            let paths = ["x7", "x9"].map(|to| Path { to: to.into(), ..Path::default() }).into();
            (id(n), NodeReport { summary, paths, leases: 2, ..NodeReport::default() })
        };
        let reports = (1..=8).map(report).collect();
        let network =
            build_overview(&weft_testkit::sample::status(), &Ledger::new(), &names, &reports);
        let order: Vec<_> = network.nodes.iter().map(|node| node.name.as_str()).collect();
        assert_eq!(order, ["x8", "x7", "x1", "x2", "x3", "x4", "x5", "x6", "x9"]);
        assert!(network.nodes[1].silent && network.nodes[8].health.is_none());
        assert_eq!(network.nodes[0].paths.len(), 1);
        let found = network.findings.iter().map(|it| (it.health, it.count, it.examples.len()));
        let expected = [(Health::Broken, 1, 1), (Health::Degraded, 1, 1), (Health::Ok, 6, 5)];
        assert_eq!(found.collect::<Vec<_>>(), expected);
        assert_eq!((network.health, network.addresses.leases), (Health::Broken, 16));
    }
}
