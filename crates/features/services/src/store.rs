//! Holds the watched objects, and tracks which Services must be compiled again.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use weft_host::debug_log;
use weft_kube::objects::ZONE_LABEL;
use weft_kube::services::{ServiceChanges, ServiceView};
use weft_kube::watch::{ListProgress, Update};
use weft_proto::Family;
use weft_proto::cidr::parse_cidr;

use crate::compile::{LocalNode, compile};
use crate::model::CompiledService;
use crate::objects::{Node, ServiceCidr};
use crate::quota::Quota;

/// The taint with which the cluster autoscaler asks load balancers to drain a node.
const AUTOSCALER_TAINT: &str = "ToBeDeletedByClusterAutoscaler";

/// The watched objects. All keys are `namespace/name`.
#[derive(Default)]
pub(crate) struct Store {
    pub node: LocalNode,
    /// Whether this node's Node is about to be deleted.
    pub is_node_draining: bool,
    /// The Services whose inputs have changed since they were last compiled.
    pub changed: BTreeSet<String>,
    services: BTreeMap<String, ServiceView>,
    cidrs: BTreeMap<String, Vec<IpNet>>,
    has_all_services: bool,
    cidr_list: ListProgress,
    node_list: ListProgress,
    quota: Quota,
}

impl Store {
    pub(crate) fn new(node: LocalNode) -> Self {
        Self { node, ..Self::default() }
    }

    /// Returns true once every collection has been listed. Until then, a missing object may exist.
    pub(crate) fn is_complete(&self) -> bool {
        self.has_all_services && self.cidr_list.has_completed && self.node_list.has_completed
    }

    pub(crate) fn update_services(&mut self, changes: ServiceChanges) {
        self.has_all_services = changes.is_complete;
        for (name, view) in changes.views {
            match view {
                Some(view) => self.services.insert(name.clone(), view),
                None => self.services.remove(&name),
            };
            self.changed.insert(name);
        }
    }

    pub(crate) fn update_cidrs(&mut self, update: Update<ServiceCidr>) {
        // Services work without this API, which Kubernetes before 1.33 lacks.
        self.cidr_list.has_completed |= matches!(update, Update::Failed(_));
        for (name, object) in
            self.cidr_list.changes(update, self.cidrs.keys(), |object| object.metadata.key())
        {
            self.cidrs.remove(&name);
            if let Some(object) = object {
                let cidrs = object.spec.cidrs.iter().filter_map(|text| parse_cidr(text).ok());
                self.cidrs.insert(name, cidrs.collect());
            }
        }
    }

    /// Applies an update of this node's Node. A deleted Node keeps its last zone and addresses.
    pub(crate) fn update_node(&mut self, update: Update<Node>) {
        for (_, object) in self.node_list.changes(update, [].iter(), |object| object.metadata.key())
        {
            self.is_node_draining = object.as_ref().is_none_or(|node| {
                node.metadata.deletion_timestamp.is_some()
                    || node.spec.taints.iter().any(|taint| taint.key == AUTOSCALER_TAINT)
            });
            let Some(object) = object else { continue };
            let reported = primary_addresses(&object);
            let node = LocalNode {
                name: self.node.name.clone(),
                is_external: self.node.is_external,
                zone: object.metadata.labels.get(ZONE_LABEL).cloned().unwrap_or_default(),
                addresses: if reported.is_empty() { self.node.addresses.clone() } else { reported },
            };
            if node != self.node {
                tracing::debug!(
                    zone = node.zone,
                    addresses = %debug_log::list(&node.addresses),
                    "this Node changed; recompiling all Services"
                );
                self.node = node;
                self.changed.extend(self.services.keys().cloned());
            }
        }
    }

    /// Counts the endpoints in a Service's EndpointSlices. Returns the total, and the ready ones.
    pub(crate) fn count_endpoints(&self, name: &str) -> (usize, usize) {
        let Some(view) = self.services.get(name) else { return (0, 0) };
        let all = view.slices.values().flat_map(|slice| slice.endpoints.iter());
        (all.clone().count(), all.filter(|endpoint| endpoint.is_ready).count())
    }

    pub(crate) fn service_cidrs(&self) -> impl Iterator<Item = IpNet> + '_ {
        self.cidrs.values().flatten().copied()
    }

    /// Returns the changed Services: first the deleted ones, which free resources, and then the
    /// others from the oldest to the newest.
    pub(crate) fn take_changed(&mut self) -> Vec<String> {
        let mut names = Vec::from_iter(std::mem::take(&mut self.changed));
        names.sort_by_cached_key(|name| {
            self.services.get(name).map(|view| &view.service.metadata.creation_timestamp)
        });
        names
    }

    /// Like [`Self::compile`], but within the quota of the Service's namespace. Marks the Services
    /// for which that makes room as changed.
    pub(crate) fn compile_within_quota(&mut self, name: &str) -> Option<CompiledService> {
        let mut service = self.compile(name);
        let fitting = self.quota.admit(name, service.as_mut());
        self.changed.extend(fitting);
        service
    }

    /// Compiles the named Service. Returns `None` if it does not exist or needs no rules.
    pub(crate) fn compile(&self, name: &str) -> Option<CompiledService> {
        compile(self.services.get(name)?, &self.node)
    }
}

/// Returns the first InternalIP of each family, or else the first ExternalIP.
fn primary_addresses(node: &Node) -> Vec<IpAddr> {
    let of_type = |kind| node.status.addresses.iter().filter(move |it| it.r#type == kind);
    let all = of_type("InternalIP").chain(of_type("ExternalIP"));
    let all = all.filter_map(|it| it.address.parse::<IpAddr>().ok());
    let first_of = |family| all.clone().find(|ip| Family::of(*ip) == family);
    Family::ALL.into_iter().filter_map(first_of).collect()
}
