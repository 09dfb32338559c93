//! The fields of the built-in API objects that the load balancer reads and caches.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Deserializer, Serialize};
use weft_kube::protected::parse_service_ip;
use weft_kube::watch::Watched;

/// The type of the condition that marks a Service whose address weft has assigned.
pub(crate) const ASSIGNED_CONDITION: &str = "weft.io/AddressAssigned";
/// The prefixes of the supported annotations, in order of precedence.
const ANNOTATION_PREFIXES: [&str; 3] = ["weft.io/", "metallb.io/", "metallb.universe.tf/"];
/// On a static pod's mirror pod, holds the UID that the container runtime knows.
const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

pub(crate) type Labels = BTreeMap<String, String>;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Object<Spec: Default = Ignored, Status: Default = Ignored> {
    pub metadata: Metadata,
    pub spec: Spec,
    pub status: Status,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Ignored {}

pub(crate) type Service = Object<ServiceSpec, ServiceStatus>;
pub(crate) type Node = Object<NodeSpec>;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Metadata {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub resource_version: String,
    pub creation_timestamp: Option<String>,
    pub labels: Labels,
    #[serde(deserialize_with = "supported_annotations")]
    annotations: Labels,
}

impl Metadata {
    /// Returns `namespace/name`, or the name of a cluster-scoped object.
    pub(crate) fn key(&self) -> String {
        if self.namespace.is_empty() {
            self.name.clone()
        } else {
            format!("{}/{}", self.namespace, self.name)
        }
    }

    /// Returns the annotation `name` with weft's or MetalLB's prefix, unless it is empty.
    pub(crate) fn annotation(&self, name: &str) -> Option<&str> {
        let find = |prefix| {
            self.annotations.iter().find(|(key, _)| key.strip_prefix(prefix) == Some(name))
        };
        ANNOTATION_PREFIXES
            .into_iter()
            .find_map(find)
            .map(|(_, value)| value.trim())
            .filter(|it| !it.is_empty())
    }

    /// Returns the UID under which the container runtime knows a pod.
    pub(crate) fn runtime_uid(&self) -> &str {
        self.annotations.get(MIRROR_ANNOTATION).unwrap_or(&self.uid)
    }
}

fn supported_annotations<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Labels, D::Error> {
    let mut all = Labels::deserialize(deserializer)?;
    all.retain(|key, _| {
        key == MIRROR_ANNOTATION || ANNOTATION_PREFIXES.iter().any(|it| key.starts_with(it))
    });
    Ok(all)
}

/// Returns the objects with their keys, oldest first. The oldest wins any contest.
pub(crate) fn oldest_first<Spec: Default, Status: Default>(
    objects: &BTreeMap<String, Object<Spec, Status>>,
) -> Vec<(&String, &Object<Spec, Status>)> {
    let mut all = Vec::from_iter(objects);
    all.sort_by_key(|(_, it)| &it.metadata.creation_timestamp);
    all
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ServiceSpec {
    pub r#type: String,
    #[serde(rename = "clusterIP")]
    pub cluster_ip: String,
    #[serde(rename = "clusterIPs")]
    pub cluster_ips: Vec<String>,
    pub ip_family_policy: String,
    pub ports: Vec<Port>,
    pub selector: Labels,
    pub external_traffic_policy: String,
    pub session_affinity: String,
    #[serde(rename = "loadBalancerIP")]
    pub load_balancer_ip: String,
    pub load_balancer_class: Option<String>,
    pub load_balancer_source_ranges: Vec<String>,
}

/// A port of a Service or of an EndpointSlice.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Port {
    name: Option<String>,
    protocol: Option<String>,
    port: Option<i64>,
}

impl Port {
    pub(crate) fn name(&self) -> &str {
        self.name.as_deref().unwrap_or_default()
    }

    pub(crate) fn protocol(&self) -> &str {
        self.protocol.as_deref().unwrap_or("TCP")
    }

    pub(crate) fn number(&self) -> Option<u16> {
        self.port?.try_into().ok()
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ServiceStatus {
    load_balancer: IngressList,
    conditions: Vec<ServiceCondition>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct IngressList {
    ingress: Option<Vec<Ingress>>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Ingress {
    ip: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ServiceCondition {
    r#type: String,
    pub status: String,
    pub message: String,
}

impl Service {
    pub(crate) fn is_load_balancer(&self) -> bool {
        self.spec.r#type == "LoadBalancer"
    }

    pub(crate) fn has_local_policy(&self) -> bool {
        self.spec.external_traffic_policy == "Local"
    }

    /// Returns true if the status has an address or a host name.
    pub(crate) fn has_ingress(&self) -> bool {
        self.status.load_balancer.ingress.as_ref().is_some_and(|it| !it.is_empty())
    }

    /// Returns the addresses in the status.
    pub(crate) fn addresses(&self) -> Vec<IpAddr> {
        self.status
            .load_balancer
            .ingress
            .iter()
            .flatten()
            .filter_map(|it| it.ip.as_ref()?.parse().ok())
            .collect()
    }

    pub(crate) fn assigned_condition(&self) -> Option<&ServiceCondition> {
        self.status.conditions.iter().find(|it| it.r#type == ASSIGNED_CONDITION)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct EndpointSlice {
    pub metadata: Metadata,
    #[serde(rename = "addressType", skip_serializing)]
    pub address_type: String,
    pub ports: Option<Vec<Port>>,
    pub endpoints: Option<Vec<Endpoint>>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Endpoint {
    addresses: Option<Box<[String]>>,
    conditions: EndpointConditions,
    node_name: Option<String>,
    /// Holds the node's name in `discovery.k8s.io/v1beta1`.
    topology: Labels,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct EndpointConditions {
    ready: Option<bool>,
    serving: Option<bool>,
}

impl Endpoint {
    pub(crate) fn address(&self) -> Option<IpAddr> {
        parse_service_ip(self.addresses.as_ref()?.first()?)
    }

    /// Returns the node's name, which is empty for an endpoint outside the cluster.
    pub(crate) fn node(&self) -> &str {
        self.node_name
            .as_ref()
            .or_else(|| self.topology.get("kubernetes.io/hostname"))
            .map_or("", String::as_str)
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.conditions.ready.unwrap_or(true)
    }

    /// Returns true if the endpoint is ready, or is terminating and still passes its probes.
    pub(crate) fn is_serving(&self) -> bool {
        self.is_ready() || self.conditions.serving == Some(true)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct NodeSpec {
    pub unschedulable: bool,
}

impl Watched for Service {}
impl Watched for EndpointSlice {}
/// Pods and namespaces. Without their labels, a pod could escape an EgressIP. An unknown pod cannot.
impl Watched for Object {}

impl Watched for Node {
    const KEEP_IF_UNDECODABLE: bool = true;
}
