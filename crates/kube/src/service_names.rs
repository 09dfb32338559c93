//! Which service has an address or a node port: names for the list of flows.

use std::collections::BTreeMap;
use std::net::IpAddr;

use kube::core::Request;
use kube::core::params::ListParams;
use serde::Deserialize;

use super::{ApiPermission, Kube, KubeError};

const PATH: &str = "/api/v1/services";
const LIST: ApiPermission = ApiPermission::cluster("list", "services");
const PAGE: u32 = 500;
/// Kubernetes is made for 10,000 services.
const PAGES: usize = 20;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct List {
    metadata: Metadata,
    items: Vec<Service>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Metadata {
    namespace: String,
    name: String,
    #[serde(rename = "continue")]
    more: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Service {
    metadata: Metadata,
    spec: serde_json::Value,
    status: serde_json::Value,
}

/// `namespace/name` of services.
#[derive(Debug, Default)]
pub struct ServiceNames {
    by_address: BTreeMap<IpAddr, String>,
    by_node_port: BTreeMap<u16, String>,
}

impl ServiceNames {
    /// The service with this cluster IP, external IP or address of a load balancer.
    pub fn at(&self, address: IpAddr) -> Option<&str> {
        self.by_address.get(&address).map(String::as_str)
    }

    /// The service with this node port.
    pub fn at_node_port(&self, port: u16) -> Option<&str> {
        self.by_node_port.get(&port).map(String::as_str)
    }

    fn add(&mut self, Service { metadata, spec, status }: &Service) {
        let name = format!("{}/{}", metadata.namespace, metadata.name);
        let listed = ["clusterIPs", "externalIPs"].into_iter().filter_map(|of| spec[of].as_array());
        let balancers = status["loadBalancer"]["ingress"].as_array().into_iter().flatten();
        let all = listed.flatten().chain([&spec["clusterIP"]]).chain(balancers.map(|it| &it["ip"]));
        for address in all.filter_map(|text| text.as_str()?.parse().ok()) {
            self.by_address.insert(address, name.clone());
        }
        let ports = spec["ports"].as_array().into_iter().flatten();
        for port in ports.filter_map(|port| port["nodePort"].as_u64()?.try_into().ok()) {
            self.by_node_port.insert(port, name.clone());
        }
    }
}

impl Kube {
    /// Lists the services of all namespaces, up to 10,000.
    pub async fn service_names(&self) -> Result<ServiceNames, KubeError> {
        let (mut names, mut params) = (ServiceNames::default(), ListParams::default().limit(PAGE));
        for _ in 0..PAGES {
            let page = async {
                let request =
                    Request::new(PATH).list(&params).map_err(kube::Error::BuildRequest)?;
                self.client().request::<List>(request).await
            };
            let page = self.try_hint(LIST, page).await?;
            page.items.iter().for_each(|service| names.add(service));
            if page.metadata.more.is_empty() {
                break;
            }
            params = params.continue_token(&page.metadata.more);
        }
        Ok(names)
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
        serde_json::from_str::<List>(text).unwrap().items.iter().for_each(|it| names.add(it));
        for address in ["10.96.0.5", "fd00::5", "192.0.2.1", "192.0.2.2"] {
            assert_eq!(names.at(address.parse().unwrap()), Some("shop/db"));
        }
        assert_eq!((names.at_node_port(30080), names.at_node_port(81)), (Some("shop/db"), None));
        assert_eq!(names.by_address.len(), 4);
    }
}
