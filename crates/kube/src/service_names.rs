//! Maps between the names and the addresses of Services, for the diagnostic commands.

use std::collections::BTreeMap;
use std::net::IpAddr;

use kube::core::Request;
use kube::core::params::ListParams;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::{ApiPermission, Kube, KubeError};

const PATH: &str = "/api/v1/services";
const LIST: ApiPermission = ApiPermission::cluster("list", "services");
const PAGE_SIZE: u32 = 500;
/// Maximum number of pages of Services to list. Kubernetes is designed for up to 10,000 Services.
const MAX_PAGES: usize = 20;

#[derive(Debug, Default, Deserialize)]
#[serde(default, bound = "T: Deserialize<'de> + Default")]
pub(crate) struct List<T> {
    pub(crate) metadata: Metadata,
    pub(crate) items: Vec<T>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Metadata {
    pub(crate) namespace: String,
    pub(crate) name: String,
    #[serde(rename = "continue")]
    pub(crate) more: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Service {
    pub(crate) metadata: Metadata,
    pub(crate) spec: serde_json::Value,
    pub(crate) status: serde_json::Value,
}

impl Service {
    pub(crate) fn qualified_name(&self) -> String {
        format!("{}/{}", self.metadata.namespace, self.metadata.name)
    }

    pub(crate) fn cluster_ips(&self) -> Vec<IpAddr> {
        let primary = std::slice::from_ref(&self.spec["clusterIP"]);
        let all = self.spec["clusterIPs"].as_array().map_or(primary, Vec::as_slice);
        all.iter().filter_map(|text| text.as_str()?.parse().ok()).collect()
    }

    /// Returns the cluster IPs, external IPs and load balancer IPs.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        let external = self.spec["externalIPs"].as_array().into_iter().flatten();
        let balancers = self.status["loadBalancer"]["ingress"].as_array().into_iter().flatten();
        let others = external.chain(balancers.map(|ingress| &ingress["ip"]));
        others.filter_map(|text| text.as_str()?.parse().ok()).chain(self.cluster_ips())
    }
}

/// The `namespace/name` of each Service, indexed by address and by NodePort.
#[derive(Debug, Default)]
pub struct ServiceNames {
    by_address: BTreeMap<IpAddr, String>,
    by_node_port: BTreeMap<u16, String>,
}

impl ServiceNames {
    /// Returns the Service with this cluster IP, external IP or load balancer address.
    pub fn by_address(&self, address: IpAddr) -> Option<&str> {
        self.by_address.get(&address).map(String::as_str)
    }

    /// Returns the Service with this NodePort.
    pub fn by_node_port(&self, port: u16) -> Option<&str> {
        self.by_node_port.get(&port).map(String::as_str)
    }

    fn add(&mut self, service: &Service) {
        let name = service.qualified_name();
        for address in service.addresses() {
            self.by_address.insert(address, name.clone());
        }
        let ports = service.spec["ports"].as_array().into_iter().flatten();
        for port in ports.filter_map(|port| port["nodePort"].as_u64()?.try_into().ok()) {
            self.by_node_port.insert(port, name.clone());
        }
    }
}

impl Kube {
    /// Lists the services of all namespaces, up to 10,000.
    pub async fn service_names(&self) -> Result<ServiceNames, KubeError> {
        let mut names = ServiceNames::default();
        self.visit_services(|service| names.add(&service)).await?;
        Ok(names)
    }

    /// Returns the cluster IPs of the Service `namespace/name`, or none if it does not exist.
    pub async fn cluster_ips(&self, qualified_name: &str) -> Result<Vec<IpAddr>, KubeError> {
        let (namespace, name) = qualified_name.split_once('/').unwrap_or_default();
        let params = ListParams::default()
            .fields(&format!("metadata.namespace={namespace},metadata.name={name}"));
        let found = self.list_page::<Service>(LIST, PATH, &params).await?.items.pop();
        Ok(found.unwrap_or_default().cluster_ips())
    }

    /// Calls `visit` for each service. Returns false if there are more than 10,000.
    pub(crate) async fn visit_services(
        &self,
        mut visit: impl FnMut(Service),
    ) -> Result<bool, KubeError> {
        let mut params = ListParams::default().limit(PAGE_SIZE);
        for _ in 0..MAX_PAGES {
            let page = self.list_page(LIST, PATH, &params).await?;
            page.items.into_iter().for_each(&mut visit);
            if page.metadata.more.is_empty() {
                return Ok(true);
            }
            params = params.continue_token(&page.metadata.more);
        }
        Ok(false)
    }

    /// Requests one page of a list from the API server. A failure does not raise a health
    /// condition.
    pub(crate) async fn list_page<T: DeserializeOwned + Default>(
        &self,
        permission: ApiPermission,
        path: &str,
        params: &ListParams,
    ) -> Result<List<T>, KubeError> {
        let page = async {
            let request = Request::new(path).list(params).map_err(kube::Error::BuildRequest)?;
            self.client().request::<List<T>>(request).await
        };
        self.try_request_optional(permission, page).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_is_found_by_each_of_its_addresses() {
        let text = r#"{"metadata":{},"items":[{"metadata":{"namespace":"shop","name":"db"},
            "spec":{"clusterIP":"10.96.0.5","clusterIPs":["10.96.0.5","fd00::5"],
              "externalIPs":["192.0.2.1"],"ports":[{"port":80,"nodePort":30080},{"port":81}]},
            "status":{"loadBalancer":{"ingress":[{"ip":"192.0.2.2"},{"hostname":"x"}]}}},
            {"metadata":{"name":"headless"},"spec":{"clusterIP":"None"}},{}]}"#;
        let mut names = ServiceNames::default();
        serde_json::from_str::<List<Service>>(text)
            .unwrap()
            .items
            .iter()
            .for_each(|it| names.add(it));
        for address in ["10.96.0.5", "fd00::5", "192.0.2.1", "192.0.2.2"] {
            assert_eq!(names.by_address(address.parse().unwrap()), Some("shop/db"));
        }
        assert_eq!((names.by_node_port(30080), names.by_node_port(81)), (Some("shop/db"), None));
        assert_eq!(names.by_address.len(), 4);
    }
}
