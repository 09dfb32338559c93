//! Finds out whether DNAT applies to a destination, and which endpoints are behind it.

use std::net::{IpAddr, SocketAddr};

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use weft_api::messages::RelayRequest;
use weft_kube::service_backends::{Backend, Frontend, ServiceQuery};
use weft_mesh::net::{Member, PeerNet};

use crate::relay::relay;
use crate::{Diagnostics, Request};

const HOST_PORT_TIMEOUT_MS: u64 = 2000;

/// The destination that a client connects to.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Query {
    pub to: SocketAddr,
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    pub client_node: Option<String>,
}

/// Where a connection goes.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Destination {
    /// No service and no host port has the address and port.
    Direct,
    /// DNAT leads to one of the backends. `name` is `service shop/db`, for example.
    Translated { name: String, frontend: Frontend, backends: Vec<Backend> },
    /// DNAT may apply. The text explains why this could not be determined.
    Unknown(String),
}

/// Resolves a destination. The future is boxed because it is recursive: resolving sends requests to
/// nodes, including this one.
pub(crate) fn resolve(diagnostics: &Diagnostics, query: Query) -> BoxFuture<'_, Destination> {
    Box::pin(async move {
        try_resolve(diagnostics, &query).await.unwrap_or_else(|why| {
            Destination::Unknown(format!("cannot determine where {} leads: {why}", query.to))
        })
    })
}

async fn try_resolve(diagnostics: &Diagnostics, query: &Query) -> Result<Destination, String> {
    let address = query.to.ip();
    let node = node_with_address(diagnostics, address);
    let in_pod_cidr =
        diagnostics.consensus.ledger().ranges().iter().any(|range| range.contains(&address));
    if in_pod_cidr && node.is_none() {
        return Ok(Destination::Direct);
    }
    if let Some(kube) = &diagnostics.kube {
        let service = kube.find_service(ServiceQuery {
            to: query.to,
            protocol: &query.protocol,
            is_node: node.is_some(),
            client_node: query.client_node.as_deref(),
        });
        let service = service.await;
        let service = service.map_err(|why| format!("cannot list services or endpoints: {why}"))?;
        if let Some(service) = service {
            let (frontend, backends) = (service.frontend, service.backends);
            let name = match frontend {
                Frontend::NodePort => format!("a NodePort of service {}", service.name),
                Frontend::ExternalIp => format!("an external address of service {}", service.name),
                Frontend::ClusterIp | Frontend::HostPort => format!("service {}", service.name),
            };
            return Ok(Destination::Translated { name, frontend, backends });
        }
        if node.is_none() {
            let cidrs = kube.service_cidrs().await.unwrap_or_default();
            if cidrs.iter().any(|cidr| cidr.contains(&address)) {
                return Err("it is in the service CIDR, but no service has it".to_owned());
            }
        }
    }
    let Some(node) = node else { return Ok(Destination::Direct) };
    let target = query_host_port(diagnostics, &node, query).await;
    let target = target.map_err(|why| format!("it may be a host port on {node}, but {why}"))?;
    Ok(target.map_or(Destination::Direct, |address| Destination::Translated {
        name: format!("a host port on {node}"),
        frontend: Frontend::HostPort,
        backends: vec![Backend { address, node: Some(node) }],
    }))
}

/// Returns the name of the node that has this underlay or overlay address.
fn node_with_address(diagnostics: &Diagnostics, address: IpAddr) -> Option<String> {
    if diagnostics.ipam.own_addresses().contains(&address)
        || diagnostics.dataplane.addresses().contains(&address)
    {
        return Some(diagnostics.config.node_name.clone());
    }
    let has_address = |member: &&Member| {
        member.record.underlay.contains(&address) || member.record.overlay.contains(&address)
    };
    let view = diagnostics.mesh.view();
    view.members.values().find(has_address).map(|member| member.record.name.clone())
}

/// Returns the name of the node that has this address, or hosts the pod that has it.
pub(crate) fn node_of(diagnostics: &Diagnostics, address: IpAddr) -> Option<String> {
    let block = diagnostics.consensus.ledger().owner_of(address);
    let owner = block.map(|block| diagnostics.mesh.view().name_of(block.owner));
    owner.or_else(|| node_with_address(diagnostics, address))
}

async fn query_host_port(
    diagnostics: &Diagnostics,
    node: &str,
    query: &Query,
) -> Result<Option<SocketAddr>, String> {
    let request = serde_json::to_value(Request::HostPort(query.clone())).unwrap_or_default();
    let order =
        RelayRequest { nodes: vec![node.to_owned()], request, timeout_ms: HOST_PORT_TIMEOUT_MS };
    let reply = relay(diagnostics, order).await.map_err(|error| error.to_string())?.pop();
    let answer = reply.ok_or("there is no reply")?.answer.map_err(|why| why.to_string())?;
    serde_json::from_value(answer).map_err(|error| error.to_string())
}

/// Returns the address and port of the local pod that has this host port.
pub(crate) fn host_port(diagnostics: &Diagnostics, query: &Query) -> Option<SocketAddr> {
    let address = query.to.ip();
    diagnostics.ipam.leases().iter().find_map(|lease| {
        let mapping = lease.port_mappings.iter().find(|mapping| {
            mapping.host_port == query.to.port()
                && mapping.protocol.eq_ignore_ascii_case(&query.protocol)
                && mapping.host_ip.is_none_or(|ip| ip.is_unspecified() || ip == address)
        })?;
        let pod = lease.addresses.iter().find(|ip| ip.is_ipv4() == address.is_ipv4())?;
        Some(SocketAddr::new(*pod, mapping.container_port))
    })
}
