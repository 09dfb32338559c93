//! Finds the service behind an address and port, and the endpoints that kube-proxy would choose.

use std::net::{IpAddr, SocketAddr};

use kube::core::params::ListParams;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::service_names::Service;
use super::{ApiPermission, Kube, KubeError};

const LIST_SLICES: ApiPermission =
    ApiPermission::in_group("list", "discovery.k8s.io", "endpointslices");

/// The kind of address by which a client reaches a Service's endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Frontend {
    /// The only kind that always keeps the client's source address.
    ClusterIp,
    /// A port on every node.
    NodePort,
    /// An external IP or the IP of a load balancer.
    ExternalIp,
    /// A port on one node that leads to one pod.
    HostPort,
}

/// A Service endpoint that receives connections.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Backend {
    /// The destination after DNAT.
    pub address: SocketAddr,
    /// The name of its node, if known.
    pub node: Option<String>,
}

/// The destination of a connection, before DNAT.
#[derive(Debug, Clone, Copy)]
pub struct ServiceQuery<'a> {
    /// The address and port that the client connects to.
    pub to: SocketAddr,
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: &'a str,
    /// Whether the address belongs to a node, in which case the port may be a NodePort.
    pub is_node: bool,
    /// The client's node, for `internalTrafficPolicy: Local`.
    pub client_node: Option<&'a str>,
}

/// A service that matches a [`ServiceQuery`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceMatch {
    /// `namespace/name`.
    pub name: String,
    /// How the address belongs to the service.
    pub frontend: Frontend,
    /// Empty if the service does not have the port, or has no ready endpoint for it.
    pub backends: Vec<Backend>,
}

pub(crate) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

pub(crate) fn ip(text: &Value) -> Option<IpAddr> {
    text.as_str()?.parse().ok()
}

fn port_name(port: &Value) -> &str {
    port["name"].as_str().unwrap_or_default()
}

/// Returns how the query matches the service, and the name of the port if the service has it.
fn match_service(service: &Service, query: ServiceQuery<'_>) -> Option<(Frontend, Option<String>)> {
    let Service { spec, status, .. } = service;
    let find_port = |field: &str| {
        let mut ports = items(&spec["ports"]);
        let port = ports.find(|port| {
            port[field] == query.to.port()
                && port["protocol"].as_str().unwrap_or("TCP") == query.protocol
        });
        port.map(|port| port_name(port).to_owned())
    };
    let is_destination = |text: &Value| ip(text) == Some(query.to.ip());
    if items(&spec["clusterIPs"]).chain([&spec["clusterIP"]]).any(is_destination) {
        return Some((Frontend::ClusterIp, find_port("port")));
    }
    // Services may share an external address, so the port must match, too.
    let balancers = items(&status["loadBalancer"]["ingress"]).map(|ingress| &ingress["ip"]);
    if items(&spec["externalIPs"]).chain(balancers).any(is_destination)
        && let Some(port) = find_port("port")
    {
        return Some((Frontend::ExternalIp, Some(port)));
    }
    find_port("nodePort").filter(|_| query.is_node).map(|port| (Frontend::NodePort, Some(port)))
}

/// Returns the ready endpoints, or else the terminating ones that still serve, as kube-proxy does.
fn select_backends(
    slices: &[Value],
    port: &str,
    ipv4: bool,
    only_node: Option<&str>,
) -> Vec<Backend> {
    let (mut ready, mut terminating) = (Vec::new(), Vec::new());
    for slice in slices {
        let number = items(&slice["ports"]).find(|it| port_name(it) == port);
        let Some(number) = number.and_then(|it| it["port"].as_u64()?.try_into().ok()) else {
            continue;
        };
        for endpoint in items(&slice["endpoints"]) {
            let address = ip(&endpoint["addresses"][0]).filter(|ip| ip.is_ipv4() == ipv4);
            let node = endpoint["nodeName"].as_str();
            let Some(address) = address.filter(|_| only_node.is_none() || node == only_node) else {
                continue;
            };
            let address = SocketAddr::new(address, number);
            let backend = Backend { address, node: node.map(str::to_owned) };
            let conditions = &endpoint["conditions"];
            if conditions["ready"] != false {
                ready.push(backend);
            } else if conditions["serving"] != false && conditions["terminating"] == true {
                terminating.push(backend);
            }
        }
    }
    let mut backends = if ready.is_empty() { terminating } else { ready };
    backends.sort_unstable();
    backends.dedup();
    backends
}

impl Kube {
    /// Returns the service that has this address and port, or `None` if there is none.
    pub async fn find_service(
        &self,
        query: ServiceQuery<'_>,
    ) -> Result<Option<ServiceMatch>, KubeError> {
        let mut found = None;
        let visit = |service: Service| {
            if found.is_none() {
                found = match_service(&service, query).map(|matched| (service, matched));
            }
        };
        let complete = self.visit_services(visit).await?;
        let Some((service, (frontend, port))) = found else {
            let too_many = || KubeError::Unavailable("there are too many services".to_owned());
            return if complete { Ok(None) } else { Err(too_many()) };
        };
        let mut backends = Vec::new();
        if let Some(port) = port {
            let slices = self.list_endpoint_slices(&service).await?;
            let is_local =
                frontend == Frontend::ClusterIp && service.spec["internalTrafficPolicy"] == "Local";
            let only_node = query.client_node.filter(|_| is_local);
            backends = select_backends(&slices, &port, query.to.is_ipv4(), only_node);
        }
        Ok(Some(ServiceMatch { name: service.qualified_name(), frontend, backends }))
    }

    pub(crate) async fn list_endpoint_slices(
        &self,
        service: &Service,
    ) -> Result<Vec<Value>, KubeError> {
        let (namespace, name) = (&service.metadata.namespace, &service.metadata.name);
        let path = format!("/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices");
        let params = ListParams::default().labels(&format!("kubernetes.io/service-name={name}"));
        Ok(self.list_page::<Value>(LIST_SLICES, &path, &params).await?.items)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_service_matches_by_address_port_and_protocol() {
        let service: Service = serde_json::from_value(json!({
            "spec": {"clusterIP": "10.96.0.5", "externalIPs": ["192.0.2.1"], "ports": [
                {"name": "web", "port": 80, "nodePort": 30080},
                {"name": "dns", "port": 53, "protocol": "UDP"}]},
            "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.2"}]}},
        }))
        .unwrap();
        let matched = |to: &str, protocol, is_node| {
            let to = to.parse().unwrap();
            match_service(&service, ServiceQuery { to, protocol, is_node, client_node: None })
        };
        let with_port = |frontend, port: &str| Some((frontend, Some(port.to_owned())));
        assert_eq!(matched("10.96.0.5:53", "UDP", false), with_port(Frontend::ClusterIp, "dns"));
        assert_eq!(matched("10.96.0.5:53", "TCP", false), Some((Frontend::ClusterIp, None)));
        assert_eq!(matched("192.0.2.1:80", "TCP", false), with_port(Frontend::ExternalIp, "web"));
        assert_eq!(matched("192.0.2.2:80", "TCP", false), with_port(Frontend::ExternalIp, "web"));
        assert_eq!(matched("192.0.2.2:81", "TCP", false), None);
        assert_eq!(matched("192.0.2.9:30080", "TCP", true), with_port(Frontend::NodePort, "web"));
        assert_eq!(matched("192.0.2.9:30080", "TCP", false), None);
    }

    #[test]
    fn backends_are_those_that_kube_proxy_would_choose() {
        let endpoint = |address: &str, node: &str, conditions: Value| json!({"addresses": [address], "nodeName": node, "conditions": conditions});
        let slices = [json!({
            "ports": [{"name": "other", "port": 1}, {"name": "web", "port": 8080}],
            "endpoints": [
                endpoint("10.32.0.1", "n1", json!({})),
                endpoint("10.32.0.2", "n2", json!({"ready": false, "serving": false})),
                endpoint("10.32.0.3", "n2", json!({"ready": false, "terminating": true})),
                endpoint("fd00::1", "n1", json!({"ready": true})),
            ],
        })];
        let addresses = |port, ipv4, node| -> Vec<String> {
            let backends = select_backends(&slices, port, ipv4, node);
            backends.iter().map(|backend| backend.address.to_string()).collect()
        };
        assert_eq!(addresses("web", true, None), ["10.32.0.1:8080"]);
        assert_eq!(addresses("web", false, None), ["[fd00::1]:8080"]);
        assert_eq!(addresses("web", true, Some("n2")), ["10.32.0.3:8080"]);
        assert!(addresses("web", true, Some("n3")).is_empty());
        assert!(addresses("", true, None).is_empty());
    }
}
