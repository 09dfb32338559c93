//! The fields of the API objects that the proxy reads.
//!
//! The API server guarantees only the JSON types. Addresses and numbers are validated later, so
//! that a bad value cannot fail the list that contains the object.

use serde::{Deserialize, Deserializer};
use weft_kube::watch::Watched;

/// An API object with a `spec` and a `status`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Object<Spec: Default, Status: Default> {
    pub metadata: Metadata,
    pub spec: Spec,
    pub status: Status,
}

pub(crate) type Service = Object<ServiceSpec, ServiceStatus>;
pub(crate) type Node = Object<NodeSpec, NodeStatus>;
pub(crate) type ServiceCidr = Object<ServiceCidrSpec, serde::de::IgnoredAny>;

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Metadata {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub creation_timestamp: Option<String>,
    pub deletion_timestamp: Option<String>,
    pub labels: Labels,
}

impl Metadata {
    /// Returns `namespace/name`.
    pub(crate) fn qualified_name(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct Labels {
    #[serde(rename = "kubernetes.io/service-name")]
    pub service_name: Option<String>,
    #[serde(rename = "service.kubernetes.io/service-proxy-name")]
    pub proxy_name: Option<String>,
    #[serde(rename = "service.kubernetes.io/headless")]
    pub headless: Option<String>,
    #[serde(rename = "topology.kubernetes.io/zone")]
    pub zone: Option<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ServiceSpec {
    pub r#type: String,
    #[serde(rename = "clusterIP")]
    pub cluster_ip: String,
    #[serde(rename = "clusterIPs")]
    pub cluster_ips: Box<[String]>,
    #[serde(rename = "externalIPs")]
    pub external_ips: Box<[String]>,
    pub ports: Box<[Port]>,
    pub internal_traffic_policy: String,
    pub external_traffic_policy: String,
    pub health_check_node_port: i64,
    pub load_balancer_source_ranges: Box<[String]>,
    pub session_affinity: String,
    pub session_affinity_config: AffinityConfig,
}

/// A port of a Service or of an EndpointSlice.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Port {
    #[serde(deserialize_with = "null_as_default")]
    pub name: String,
    protocol: Option<String>,
    pub port: Option<i64>,
    pub node_port: i64,
}

impl Port {
    pub(crate) fn protocol(&self) -> &str {
        self.protocol.as_deref().unwrap_or("TCP")
    }

    /// Returns what links a Service's port to that of its slices.
    pub(crate) fn key(&self) -> (&str, &str) {
        (&self.name, self.protocol())
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct AffinityConfig {
    #[serde(default, rename = "clientIP")]
    pub client_ip: ClientIpConfig,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ClientIpConfig {
    pub timeout_seconds: Option<i64>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ServiceStatus {
    pub load_balancer: LoadBalancerStatus,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct LoadBalancerStatus {
    pub ingress: Box<[LoadBalancerIngress]>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct LoadBalancerIngress {
    pub ip: String,
    pub ip_mode: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct EndpointSlice {
    pub metadata: Metadata,
    pub address_type: String,
    #[serde(deserialize_with = "null_as_default")]
    pub ports: Box<[Port]>,
    #[serde(deserialize_with = "null_as_default")]
    pub endpoints: Vec<Endpoint>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Endpoint {
    #[serde(deserialize_with = "null_as_default")]
    pub addresses: Vec<String>,
    pub conditions: EndpointConditions,
    pub node_name: Option<String>,
    /// Holds the node's name in `discovery.k8s.io/v1beta1`.
    pub topology: Topology,
    pub hints: Hints,
}

#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct EndpointConditions {
    pub ready: Option<bool>,
    pub serving: Option<bool>,
    pub terminating: Option<bool>,
}

#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct Topology {
    #[serde(rename = "kubernetes.io/hostname")]
    pub hostname: Option<String>,
}

/// The nodes and zones that should use an endpoint.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Hints {
    pub for_nodes: Box<[Hint]>,
    pub for_zones: Box<[Hint]>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Hint {
    pub name: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct NodeSpec {
    pub taints: Vec<Taint>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Taint {
    pub key: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct NodeStatus {
    pub addresses: Vec<NodeAddress>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct NodeAddress {
    pub r#type: String,
    pub address: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ServiceCidrSpec {
    pub cidrs: Vec<String>,
}

/// Reads a field that the API server sends as `null` when it is empty.
fn null_as_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

impl Watched for Service {}
impl Watched for EndpointSlice {}
impl Watched for ServiceCidr {}

impl Watched for Node {
    /// A deletion would fail the node's health check.
    const KEEP_IF_UNDECODABLE: bool = true;
}
