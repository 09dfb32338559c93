//! Finds the cluster's DNS Service.

use std::net::SocketAddr;

use kube::core::params::ListParams;
use weft_proto::Family;

use super::backends::Backend;
use super::list::LIST_SERVICES;
use super::nat::DNS_PORT;
use super::service::{Port, Service};
use crate::{Kube, KubeError};

const SERVICES_PATH: &str = "/api/v1/namespaces/kube-system/services";
/// Selects the DNS Service and its pods. Distributions differ in the Service's name, but not in this label.
pub const DNS_SELECTOR: &str = "k8s-app=kube-dns";

/// One ClusterIP of the DNS Service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsFrontend {
    /// The Service's `namespace/name`.
    pub service: String,
    /// The ClusterIP, with port 53.
    pub address: SocketAddr,
    /// The endpoints that get queries, or `None` if the EndpointSlices cannot be read.
    pub backends: Option<Vec<Backend>>,
}

fn find_dns_port(service: &Service) -> Option<&Port> {
    service.spec.ports.iter().find(|it| it.number() == Some(DNS_PORT) && it.protocol() == "UDP")
}

impl Kube {
    /// Returns the DNS Service's frontend in each IP family, or nothing if the cluster has no such Service.
    pub async fn find_dns_service(&self) -> Result<Vec<DnsFrontend>, KubeError> {
        let params = ListParams::default().labels(DNS_SELECTOR).match_any();
        let page = self.list_page::<Service>(LIST_SERVICES, SERVICES_PATH, &params).await?;
        let services = page.items.iter().filter(|it| !it.cluster_ips().is_empty());
        // NodeLocal DNSCache adds `kube-dns-upstream`, and operators add Services for external clients.
        let preferred = services
            .filter_map(|service| Some((service, find_dns_port(service)?)))
            .min_by_key(|(it, _)| {
                let name = &it.metadata.name;
                (name.ends_with("-upstream"), it.spec.r#type == "LoadBalancer", name.len())
            });
        let Some((service, port)) = preferred else { return Ok(Vec::new()) };
        let mut frontends = Vec::new();
        for ip in service.cluster_ips() {
            frontends.push(DnsFrontend {
                service: service.metadata.key(),
                address: SocketAddr::new(ip, DNS_PORT),
                backends: self.find_backends(service, port, Family::of(ip), None).await.ok(),
            });
        }
        Ok(frontends)
    }
}
