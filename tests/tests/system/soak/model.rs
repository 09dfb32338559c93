//! What the cluster should contain, and which connections should work. It shares no code with the
//! agent.

use std::collections::{BTreeMap, BTreeSet};

use crate::load_balancer::environment::Environment;

pub(super) const NAMESPACES: [&str; 2] = ["shop", "blog"];
pub(super) const APPS: [&str; 2] = ["web", "db"];
/// The namespace in which the EgressIP selects pods.
pub(super) const EGRESS_NAMESPACE: &str = NAMESPACES[0];
/// The nodes that run at first. One more can join.
pub(super) const INITIAL_NODES: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Feature {
    ServiceProxy,
    LoadBalancer,
    FirstPacket,
    FlowHistory,
    Multicast,
    Firewall,
}

impl Feature {
    pub(super) const ALL: [Self; 6] = [
        Self::ServiceProxy,
        Self::LoadBalancer,
        Self::FirstPacket,
        Self::FlowHistory,
        Self::Multicast,
        Self::Firewall,
    ];
}

/// An object of a careless or hostile user in a third namespace. It must have no effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TenantObject {
    DeeplyNestedPod,
    MisspelledPool,
    GatewayAsExternalIp,
    PodsAsExternalIps,
}

impl TenantObject {
    pub(super) const ALL: [Self; 4] = [
        Self::DeeplyNestedPod,
        Self::MisspelledPool,
        Self::GatewayAsExternalIp,
        Self::PodsAsExternalIps,
    ];
}

/// The pods with one label in one namespace. Each workload has a Service of type LoadBalancer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Workload {
    pub namespace: &'static str,
    pub app: &'static str,
}

impl Workload {
    pub(super) fn all() -> impl Iterator<Item = Self> {
        NAMESPACES.into_iter().flat_map(|namespace| APPS.map(|app| Self { namespace, app }))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Pod {
    pub workload: Workload,
    pub node: usize,
}

/// A NetworkPolicy that isolates the pods of `subject` from all but those of `client`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Policy {
    pub subject: Workload,
    pub client: Workload,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Model {
    pub environment: Environment,
    pub features: BTreeSet<Feature>,
    /// The number of nodes that have joined.
    pub nodes: usize,
    pub dead_node: Option<usize>,
    /// The pods by their number, which is never reused.
    pub pods: BTreeMap<usize, Pod>,
    pub created_pods: usize,
    /// At most one policy for each namespace.
    pub policies: BTreeMap<&'static str, Policy>,
    /// The app in [`EGRESS_NAMESPACE`] that the EgressIP selects.
    pub egress_app: Option<&'static str>,
    pub tenant_objects: BTreeSet<TenantObject>,
    pub is_api_slow: bool,
    /// Whether each running node has a container in an isolated named network.
    pub has_network: bool,
}

impl Model {
    pub(super) fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    pub(super) fn running_nodes(&self) -> Vec<usize> {
        (1..=self.nodes).filter(|node| Some(*node) != self.dead_node).collect()
    }

    pub(super) fn container_nodes(&self) -> Vec<usize> {
        if self.has_network { self.running_nodes() } else { Vec::new() }
    }

    pub(super) fn endpoints(&self, workload: Workload) -> Vec<usize> {
        let selected = self.pods.iter().filter(|(_, pod)| pod.workload == workload);
        selected.map(|(number, _)| *number).collect()
    }

    /// Returns the only workload that may connect to `server`, if a policy isolates it.
    pub(super) fn only_client(&self, server: Workload) -> Option<Workload> {
        let policy = self.policies.get(server.namespace)?;
        (policy.subject == server).then_some(policy.client)
    }

    /// Returns true if the policies let one pod connect to another. A pod can always reach itself.
    pub(super) fn allows(&self, from: usize, to: usize) -> bool {
        let only_client = self.only_client(self.pods[&to].workload);
        from == to || only_client.is_none_or(|client| client == self.pods[&from].workload)
    }

    pub(super) fn has_egress_ip(&self, pod: usize) -> bool {
        let selected = self.egress_app.map(|app| Workload { namespace: EGRESS_NAMESPACE, app });
        self.pods.get(&pod).is_some_and(|pod| Some(pod.workload) == selected)
    }

    /// Returns true if an operator must act, so that a node may be degraded and traffic may differ.
    pub(super) fn has_lasting_fault(&self) -> bool {
        self.dead_node.is_some() || self.egress_app.is_some() && !self.has(Feature::LoadBalancer)
    }
}
