//! Finds out whether DNAT applies to a destination, and which endpoints are behind it.

use std::net::{IpAddr, SocketAddr};

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use weft_kube::service_backends::{Backend, Frontend, ServiceQuery};
use weft_mesh::net::{Member, PeerNet};

use super::{RelayRequest, Request, relay};
use crate::daemon::App;

const HOST_PORT_TIMEOUT_MS: u64 = 2000;

/// The destination that a client connects to.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Query {
    pub(crate) to: SocketAddr,
    /// `TCP`, `UDP` or `SCTP`.
    pub(crate) protocol: String,
    pub(crate) client_node: Option<String>,
}

/// Where a connection goes.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Destination {
    /// No service and no host port has the address and port.
    Direct,
    /// DNAT leads to one of the backends. `name` is `service shop/db`, for example.
    Translated { name: String, frontend: Frontend, backends: Vec<Backend> },
    /// DNAT may apply. The text explains why this could not be determined.
    Unknown(String),
}

/// Resolves a destination. The future is boxed because it is recursive: resolving sends requests to
/// nodes, including this one.
pub(crate) fn resolve(app: &App, query: Query) -> BoxFuture<'_, Destination> {
    Box::pin(async move {
        try_resolve(app, &query).await.unwrap_or_else(|why| {
            Destination::Unknown(format!("cannot determine where {} leads: {why}", query.to))
        })
    })
}

async fn try_resolve(app: &App, query: &Query) -> Result<Destination, String> {
    let address = query.to.ip();
    let node = node_with_address(app, address);
    let in_pod_cidr = app.consensus.ledger().ranges().iter().any(|range| range.contains(&address));
    if in_pod_cidr && node.is_none() {
        return Ok(Destination::Direct);
    }
    if let Some(kubernetes) = &app.kubernetes {
        let service = kubernetes.kube.find_service(ServiceQuery {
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
            let cidrs = kubernetes.kube.service_cidrs().await.unwrap_or_default();
            if cidrs.iter().any(|cidr| cidr.contains(&address)) {
                return Err("it is in the service CIDR, but no service has it".to_owned());
            }
        }
    }
    let Some(node) = node else { return Ok(Destination::Direct) };
    let target = query_host_port(app, &node, query).await;
    let target = target.map_err(|why| format!("it may be a host port on {node}, but {why}"))?;
    Ok(target.map_or(Destination::Direct, |address| Destination::Translated {
        name: format!("a host port on {node}"),
        frontend: Frontend::HostPort,
        backends: vec![Backend { address, node: Some(node) }],
    }))
}

/// Returns the name of the node that has this underlay or overlay address.
fn node_with_address(app: &App, address: IpAddr) -> Option<String> {
    if app.own_addresses().contains(&address) || app.dataplane.addresses().contains(&address) {
        return Some(app.config.node_name.clone());
    }
    let has_address = |member: &&Member| {
        member.record.underlay.contains(&address) || member.record.overlay.contains(&address)
    };
    let view = app.mesh.view();
    view.members.values().find(has_address).map(|member| member.record.name.clone())
}

/// Returns the name of the node that has this address, or hosts the pod that has it.
pub(crate) fn node_of(app: &App, address: IpAddr) -> Option<String> {
    let block = app.consensus.ledger().owner_of(address);
    let owner = block.map(|block| app.mesh.view().name_of(block.owner));
    owner.or_else(|| node_with_address(app, address))
}

async fn query_host_port(
    app: &App,
    node: &str,
    query: &Query,
) -> Result<Option<SocketAddr>, String> {
    let request = serde_json::to_value(Request::HostPort(query.clone())).unwrap_or_default();
    let order =
        RelayRequest { nodes: vec![node.to_owned()], request, timeout_ms: HOST_PORT_TIMEOUT_MS };
    let reply = relay(app, order).await.map_err(|error| error.to_string())?.pop();
    let answer = reply.ok_or("there is no reply")?.answer.map_err(|why| why.to_string())?;
    serde_json::from_value(answer).map_err(|error| error.to_string())
}

/// Returns the address and port of the local pod that has this host port.
pub(super) fn host_port(app: &App, query: &Query) -> Option<SocketAddr> {
    let address = query.to.ip();
    app.ipam.leases().iter().find_map(|lease| {
        let mapping = lease.port_mappings.iter().find(|mapping| {
            mapping.host_port == query.to.port()
                && mapping.protocol.eq_ignore_ascii_case(&query.protocol)
                && mapping.host_ip.is_none_or(|ip| ip.is_unspecified() || ip == address)
        })?;
        let pod = lease.addresses.iter().find(|ip| ip.is_ipv4() == address.is_ipv4())?;
        Some(SocketAddr::new(*pod, mapping.container_port))
    })
}
