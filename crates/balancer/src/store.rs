//! Holds the watched objects, and tracks what has changed.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weft_kube::watch::{Failure, ListProgress, Update};

use crate::objects::{EndpointSlice, Labels, Node, Object, Service};
use crate::resources::Resource;

/// Number of variants of [`ApiUpdate`].
const COLLECTIONS: usize = 8;
static NO_LABELS: Labels = Labels::new();

#[allow(clippy::large_enum_variant, reason = "the whole update is boxed while it is queued")]
pub(crate) enum ApiUpdate {
    Services(Update<Service>),
    Slices(Update<EndpointSlice>),
    Node(Update<Node>),
    Namespaces(Update<Object>),
    Pods(Update<Object>),
    Pools(Update<Resource>),
    Routers(Update<Resource>),
    EgressIps(Update<Resource>),
}

/// The objects by their keys.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Objects {
    /// The Services that are load balancers, or still have weft's condition.
    pub services: BTreeMap<String, Service>,
    /// The slices of each Service.
    pub slices: BTreeMap<String, BTreeMap<String, Box<EndpointSlice>>>,
    /// This node's Node.
    pub nodes: BTreeMap<String, Node>,
    pub namespaces: BTreeMap<String, Object>,
    /// This node's pods.
    pub pods: BTreeMap<String, Object>,
    pub pools: BTreeMap<String, Resource>,
    pub routers: BTreeMap<String, Resource>,
    pub egress_ips: BTreeMap<String, Resource>,
}

impl Objects {
    pub(crate) fn node_labels(&self) -> &Labels {
        self.nodes.values().next().map_or(&NO_LABELS, |it| &it.metadata.labels)
    }

    pub(crate) fn namespace_labels(&self, name: &str) -> &Labels {
        self.namespaces.get(name).map_or(&NO_LABELS, |it| &it.metadata.labels)
    }

    pub(crate) fn slices_of(&self, service: &str) -> impl Iterator<Item = &EndpointSlice> {
        self.slices.get(service).into_iter().flat_map(BTreeMap::values).map(Box::as_ref)
    }

    /// Returns a copy without the slices of Services that are not load balancers.
    pub(crate) fn copy_for_cache(&mut self) -> Self {
        let all = std::mem::take(&mut self.slices);
        let slices = self
            .services
            .keys()
            .filter_map(|key| Some((key.clone(), all.get(key)?.clone())))
            .collect();
        let copy = Self { slices, ..self.clone() };
        self.slices = all;
        copy
    }
}

/// What has changed since the last reconciliation.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Changes {
    /// The Services whose object or endpoints have changed.
    pub services: BTreeSet<String>,
    /// Whether the settings must be validated again.
    pub settings: bool,
    /// Whether the allocation must be checked.
    pub allocation: bool,
    pub other: bool,
}

/// The progress of each watch.
#[derive(Default)]
pub(crate) struct Watches {
    lists: BTreeMap<&'static str, ListProgress>,
    /// The latest error of each failing watch.
    pub failures: BTreeMap<&'static str, String>,
}

impl Watches {
    /// Returns true once every collection has been listed. Until then, a missing object may exist.
    pub(crate) fn is_complete(&self) -> bool {
        self.lists.values().filter(|it| it.has_completed).count() == COLLECTIONS
    }

    pub(crate) fn has_listed(&self, resource: &str) -> bool {
        self.lists.get(resource).is_some_and(|list| list.has_completed)
    }

    fn progress<T>(&mut self, resource: &'static str, update: &Update<T>) -> &mut ListProgress {
        match update {
            Update::Failed(
                Failure::Forbidden(why) | Failure::Unavailable(why) | Failure::Busy(why, _),
            ) => self.failures.insert(resource, why.clone()),
            _ => self.failures.remove(resource),
        };
        self.lists.entry(resource).or_default()
    }

    /// Applies an update to the objects that `is_relevant` accepts, and returns the changed keys.
    fn apply<Spec: Default + PartialEq, Status: Default + PartialEq>(
        &mut self,
        resource: &'static str,
        update: Update<Object<Spec, Status>>,
        objects: &mut BTreeMap<String, Object<Spec, Status>>,
        is_relevant: fn(&Object<Spec, Status>) -> bool,
    ) -> Vec<String> {
        let list = self.progress(resource, &update);
        // The CRDs are optional. Known objects stay, because a starting API server can return 404.
        list.has_completed |= matches!(update, Update::Failed(Failure::Absent));
        let mut changed = Vec::new();
        for (key, object) in list.changes(update, objects.keys(), |it| it.metadata.key()) {
            let (old, mut new) = (objects.remove(&key), object.filter(is_relevant));
            if let (Some(object), "nodes" | "pods" | "namespaces") = (&mut new, resource) {
                // These are never patched, and most of their updates change nothing else.
                object.metadata.resource_version.clear();
            }
            changed.extend((old != new).then(|| key.clone()));
            objects.extend(new.map(|it| (key, it)));
        }
        changed
    }
}

#[derive(Default)]
pub(crate) struct Store {
    pub objects: Objects,
    pub changes: Changes,
    pub watches: Watches,
    /// The key of each slice's Service.
    slice_owners: BTreeMap<String, String>,
}

impl Store {
    pub(crate) fn new(objects: Objects) -> Self {
        let owners = objects
            .slices
            .iter()
            .flat_map(|(owner, all)| all.keys().map(|it| (it.clone(), owner.clone())));
        Self { slice_owners: owners.collect(), objects, ..Self::default() }
    }

    pub(crate) fn apply(&mut self, update: ApiUpdate) {
        let Self { objects, changes, watches, .. } = self;
        let (flag, changed) = match update {
            ApiUpdate::Slices(update) => return self.update_slices(update),
            ApiUpdate::Services(update) => {
                let is_relevant =
                    |it: &Service| it.is_load_balancer() || it.assigned_condition().is_some();
                let changed = watches.apply("services", update, &mut objects.services, is_relevant);
                changes.services.extend(changed.iter().cloned());
                (&mut changes.allocation, changed)
            }
            ApiUpdate::Node(it) => {
                (&mut changes.other, watches.apply("nodes", it, &mut objects.nodes, |_| true))
            }
            ApiUpdate::Pods(it) => {
                (&mut changes.other, watches.apply("pods", it, &mut objects.pods, |_| true))
            }
            ApiUpdate::Namespaces(it) => (
                &mut changes.allocation,
                watches.apply("namespaces", it, &mut objects.namespaces, |_| true),
            ),
            ApiUpdate::Pools(it) => (
                &mut changes.settings,
                watches.apply("addresspools", it, &mut objects.pools, |_| true),
            ),
            ApiUpdate::Routers(it) => (
                &mut changes.settings,
                watches.apply("bgprouters", it, &mut objects.routers, |_| true),
            ),
            ApiUpdate::EgressIps(it) => (
                &mut changes.settings,
                watches.apply("egressips", it, &mut objects.egress_ips, |_| true),
            ),
        };
        *flag |= !changed.is_empty();
    }

    fn update_slices(&mut self, update: Update<EndpointSlice>) {
        let list = self.watches.progress("endpointslices", &update);
        let Objects { slices, services, .. } = &mut self.objects;
        for (key, slice) in list.changes(update, self.slice_owners.keys(), |it| it.metadata.key()) {
            let mut owners = Vec::from_iter(self.slice_owners.remove(&key));
            if let Some((owner, mut all)) = owners.first().and_then(|it| slices.remove_entry(it)) {
                all.remove(&key);
                slices.extend((!all.is_empty()).then_some((owner, all)));
            }
            // The API server does not check the addresses of this type, and no proxy uses them.
            if let Some(mut slice) = slice.filter(|slice| slice.address_type != "FQDN") {
                let metadata = std::mem::take(&mut slice.metadata);
                if let Some(service) = metadata.labels.get("kubernetes.io/service-name") {
                    let owner = format!("{}/{service}", metadata.namespace);
                    self.slice_owners.insert(key.clone(), owner.clone());
                    slices.entry(owner.clone()).or_default().insert(key, Box::new(slice));
                    owners.push(owner);
                }
            }
            self.changes.services.extend(owners.into_iter().filter(|it| services.contains_key(it)));
        }
    }
}
