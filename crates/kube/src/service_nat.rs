//! How Services change the connections that network policy sees.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde_json::Value;

use super::service_backends::{ip, items};
use super::service_names::Service;
use super::{Kube, KubeError};

/// The port to which pods send DNS queries.
pub const DNS_PORT: u16 = 53;

/// The address translation that a policy must allow for.
#[derive(Debug, Clone, Default)]
pub struct ServiceNat {
    /// The `targetPort` numbers and names behind port 53 of the cluster's DNS Service.
    pub dns_target_ports: Vec<Value>,
    /// The load balancer IPs and external IPs through which a client can appear as a node.
    pub snat_addresses: BTreeSet<IpAddr>,
}

impl ServiceNat {
    fn add(&mut self, Service { metadata, spec, status }: &Service) {
        if metadata.namespace == "kube-system"
            && (metadata.name == "kube-dns" || spec["selector"]["k8s-app"] == "kube-dns")
        {
            let ports = items(&spec["ports"]).filter(|port| port["port"] == DNS_PORT);
            let targets = ports.map(|port| port.get("targetPort").unwrap_or(&port["port"]));
            self.dns_target_ports.extend(targets.cloned());
        }
        if spec["externalTrafficPolicy"] != "Local" {
            let balancers = items(&status["loadBalancer"]["ingress"]).map(|ingress| &ingress["ip"]);
            let all = items(&spec["externalIPs"]).chain(balancers);
            self.snat_addresses.extend(all.filter_map(ip));
        }
    }
}

impl Kube {
    /// Lists the Services of all namespaces, up to 10,000.
    pub async fn service_nat(&self) -> Result<ServiceNat, KubeError> {
        let (mut nat, mut cluster_ips) = (ServiceNat::default(), BTreeSet::new());
        let visit = |service: Service| {
            nat.add(&service);
            let all = items(&service.spec["clusterIPs"]).chain([&service.spec["clusterIP"]]);
            cluster_ips.extend(all.filter_map(ip));
        };
        self.visit_services(visit).await?;
        // Anyone can list another Service's ClusterIP as an external IP.
        nat.snat_addresses.retain(|address| !cluster_ips.contains(address));
        Ok(nat)
    }
}
