//! Holds the watched objects, and tracks which Services must be compiled again.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use weft_kube::watch::{ListProgress, Update};
use weft_proto::Family;

use crate::compile::{LocalNode, Slice, compile};
use crate::model::CompiledService;
use crate::objects::{EndpointSlice, Metadata, Node, Service, ServiceCidr};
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
    services: BTreeMap<String, Box<Service>>,
    /// The slices, by the name of their Service and their own name.
    slices: BTreeMap<(String, String), Slice>,
    /// The name of each slice's Service.
    slice_owners: BTreeMap<String, String>,
    cidrs: BTreeMap<String, Vec<IpNet>>,
    service_list: ListProgress,
    slice_list: ListProgress,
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
        let lists = [&self.service_list, &self.slice_list, &self.cidr_list, &self.node_list];
        lists.iter().all(|list| list.has_completed)
    }

    pub(crate) fn update_services(&mut self, update: Update<Service>) {
        for (name, service) in self
            .service_list
            .changes(update, self.services.keys(), |it| it.metadata.qualified_name())
        {
            match service {
                Some(service) => self.services.insert(name.clone(), Box::new(service)),
                None => self.services.remove(&name),
            };
            self.changed.insert(name);
        }
    }

    pub(crate) fn update_slices(&mut self, update: Update<EndpointSlice>) {
        for (name, slice) in self
            .slice_list
            .changes(update, self.slice_owners.keys(), |it| it.metadata.qualified_name())
        {
            if let Some(owner) = self.slice_owners.remove(&name) {
                self.slices.remove(&(owner.clone(), name.clone()));
                self.changed.insert(owner);
            }
            if let Some(slice) = slice
                && let Some(owner) = owning_service(&slice)
            {
                self.slice_owners.insert(name.clone(), owner.clone());
                self.slices.insert((owner.clone(), name), Slice::new(slice, &self.node.name));
                self.changed.insert(owner);
            }
        }
    }

    pub(crate) fn update_cidrs(&mut self, update: Update<ServiceCidr>) {
        // Services work without this API, which Kubernetes before 1.33 lacks.
        self.cidr_list.has_completed |= matches!(update, Update::Failed(_));
        for (name, object) in
            self.cidr_list.changes(update, self.cidrs.keys(), |it| it.metadata.qualified_name())
        {
            self.cidrs.remove(&name);
            if let Some(object) = object {
                let cidrs = object.spec.cidrs.iter().filter_map(|text| text.parse().ok());
                self.cidrs.insert(name, cidrs.collect());
            }
        }
    }

    /// Applies an update of this node's Node. A deleted Node keeps its last zone and addresses.
    pub(crate) fn update_node(&mut self, update: Update<Node>) {
        for (_, object) in
            self.node_list.changes(update, [].iter(), |it| it.metadata.qualified_name())
        {
            self.is_node_draining = object.as_ref().is_none_or(|node| {
                node.metadata.deletion_timestamp.is_some()
                    || node.spec.taints.iter().any(|taint| taint.key == AUTOSCALER_TAINT)
            });
            let Some(object) = object else { continue };
            let reported = primary_addresses(&object);
            let node = LocalNode {
                name: self.node.name.clone(),
                zone: object.metadata.labels.zone.unwrap_or_default(),
                addresses: if reported.is_empty() { self.node.addresses.clone() } else { reported },
            };
            if node != self.node {
                self.node = node;
                self.changed.extend(self.services.keys().cloned());
            }
        }
    }

    pub(crate) fn service_cidrs(&self) -> impl Iterator<Item = IpNet> + '_ {
        self.cidrs.values().flatten().copied()
    }

    /// Returns the changed Services: first the deleted ones, which free resources, and then the
    /// others from the oldest to the newest.
    pub(crate) fn take_changed(&mut self) -> Vec<String> {
        let mut names = Vec::from_iter(std::mem::take(&mut self.changed));
        names.sort_by_cached_key(|name| {
            self.services.get(name).map(|service| &service.metadata.creation_timestamp)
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
        let from_first = self.slices.range((name.to_owned(), String::new())..);
        let slices = from_first.take_while(|((owner, _), _)| owner == name).map(|(_, slice)| slice);
        compile(self.services.get(name)?, &slices.collect::<Vec<_>>(), &self.node)
    }
}

/// Returns the name of the slice's Service, or `None` if proxies must ignore the slice.
fn owning_service(slice: &EndpointSlice) -> Option<String> {
    let Metadata { namespace, labels, .. } = &slice.metadata;
    let is_proxied = labels.headless.is_none() && slice.address_type != "FQDN";
    labels.service_name.as_ref().filter(|_| is_proxied).map(|name| format!("{namespace}/{name}"))
}

/// Returns the first InternalIP of each family, or else the first ExternalIP.
fn primary_addresses(node: &Node) -> Vec<IpAddr> {
    let of_type = |kind| node.status.addresses.iter().filter(move |it| it.r#type == kind);
    let all = of_type("InternalIP").chain(of_type("ExternalIP"));
    let all = all.filter_map(|it| it.address.parse::<IpAddr>().ok());
    let first_of = |family| all.clone().find(|ip| Family::of(*ip) == family);
    Family::ALL.into_iter().filter_map(first_of).collect()
}
