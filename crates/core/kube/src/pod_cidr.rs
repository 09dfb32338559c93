//! Reads the cluster's pod CIDR from the configuration of kubeadm, kube-controller-manager and flannel.

use ipnet::IpNet;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, GetParams, ListParams};
use kube::core::Request;
use serde::Deserialize;
use serde_json::Value;
use weft_proto::cidr::parse_cidr;
use weft_proto::controller_manager;

use super::{ApiPermission, Kube, KubeError};

const GET_CONFIG_MAP: ApiPermission = ApiPermission::cluster("get", "configmaps");
const GET_NODE: ApiPermission = ApiPermission::cluster("get", "nodes");
/// Namespaces and names of the ConfigMaps in the manifests of flannel and Canal.
const FLANNEL_CONFIG_MAPS: [(&str, &str); 3] = [
    ("kube-flannel", "kube-flannel-cfg"),
    ("kube-system", "kube-flannel-cfg"),
    ("kube-system", "canal-config"),
];

#[derive(Default, Deserialize)]
#[serde(default)]
struct ClusterConfiguration {
    networking: Networking,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Networking {
    pod_subnet: String,
}

fn parse_kubeadm(yaml: &str) -> Vec<IpNet> {
    let config: ClusterConfiguration = serde_saphyr::from_str(yaml).unwrap_or_default();
    parse_cidrs(config.networking.pod_subnet.split(','))
}

fn parse_controller_manager(pods: &Value) -> Vec<IpNet> {
    let containers = items(&pods["items"]).flat_map(|pod| items(&pod["spec"]["containers"]));
    let mut flags = containers.filter_map(|container| {
        let arguments = items(&container["command"]).chain(items(&container["args"]));
        controller_manager::find_cluster_cidr(arguments.filter_map(Value::as_str))
    });
    parse_cidrs(flags.next().unwrap_or_default().split(','))
}

fn parse_cidrs<'a>(texts: impl Iterator<Item = &'a str>) -> Vec<IpNet> {
    texts.filter_map(|cidr| parse_cidr(cidr.trim()).ok()).collect()
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn parse_flannel(json: &str) -> Vec<IpNet> {
    let config: Value = serde_json::from_str(json).unwrap_or_default();
    [("EnableIPv4", true, "Network"), ("EnableIPv6", false, "IPv6Network")]
        .into_iter()
        .filter(|(switch, default, _)| config[*switch].as_bool().unwrap_or(*default))
        .filter_map(|(.., key)| parse_cidr(config[key].as_str()?).ok())
        .collect()
}

/// Treats a missing object or permission as "not configured". An outage stays an error, because the
/// caller would otherwise fall back to a pod CIDR that can never be changed.
fn optional<T>(result: Result<T, KubeError>) -> Result<Option<T>, KubeError> {
    match result {
        Err(error) if error.is_outage() => Err(error),
        result => Ok(result.ok()),
    }
}

impl Kube {
    /// Returns kubeadm's `podSubnet`, or an empty list if it is not set.
    pub async fn kubeadm_pod_cidrs(&self) -> Result<Vec<IpNet>, KubeError> {
        let yaml = self.config_map_entry("kube-system", "kubeadm-config", "ClusterConfiguration");
        Ok(yaml.await?.as_deref().map_or_default(parse_kubeadm))
    }

    /// Returns flannel's `Network` and `IPv6Network`, or an empty list if flannel has no ConfigMap.
    pub async fn flannel_pod_cidrs(&self) -> Result<Vec<IpNet>, KubeError> {
        for (namespace, name) in FLANNEL_CONFIG_MAPS {
            if let Some(json) = self.config_map_entry(namespace, name, "net-conf.json").await? {
                return Ok(parse_flannel(&json));
            }
        }
        Ok(Vec::new())
    }

    /// Returns kube-controller-manager's `--cluster-cidr`, or an empty list if no Pod shows it.
    pub async fn controller_manager_pod_cidrs(&self) -> Result<Vec<IpNet>, KubeError> {
        let params = ListParams::default().labels(controller_manager::POD_SELECTOR).match_any();
        let list = async {
            let request = Request::new("/api/v1/namespaces/kube-system/pods").list(&params);
            self.client().request::<Value>(request.map_err(kube::Error::BuildRequest)?).await
        };
        let pods = optional(self.try_request_optional(ApiPermission::LIST_PODS, list).await)?;
        Ok(parse_controller_manager(&pods.unwrap_or_default()))
    }

    /// Returns the parts of the cluster's pod CIDRs that Kubernetes has assigned to this Node.
    pub async fn node_pod_cidrs(&self) -> Result<Vec<IpNet>, KubeError> {
        let get = async {
            let request = Request::new("/api/v1/nodes").get(self.node_name(), &GetParams::any());
            self.client().request::<Value>(request.map_err(kube::Error::BuildRequest)?).await
        };
        let node = optional(self.try_request_optional(GET_NODE, get).await)?.unwrap_or_default();
        // The first entry of `podCIDRs` repeats `podCIDR`.
        let others = items(&node["spec"]["podCIDRs"]).skip(1);
        let all = std::iter::once(&node["spec"]["podCIDR"]).chain(others);
        Ok(parse_cidrs(all.filter_map(Value::as_str)))
    }

    async fn config_map_entry(
        &self,
        namespace: &str,
        name: &str,
        key: &str,
    ) -> Result<Option<String>, KubeError> {
        let maps: Api<ConfigMap> = Api::namespaced(self.client(), namespace);
        let map = optional(self.try_request_optional(GET_CONFIG_MAP, maps.get(name)).await)?;
        Ok(map.and_then(|map| map.data?.remove(key)))
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::ledger::format_ranges;

    use super::*;

    #[test]
    fn kubeadm_names_one_cidr_per_family_or_none() {
        let parse = |networking: &str| {
            let yaml = format!("apiServer: {{}}\nkind: ClusterConfiguration\n{networking}");
            parse_kubeadm(&yaml)
        };
        let dual = parse("networking:\n  dnsDomain: a\n  podSubnet: fd00:1::/56,10.244.0.0/16\n");
        assert_eq!(format_ranges(&dual), "fd00:1::/56,10.244.0.0/16");
        for without in ["networking:\n  serviceSubnet: 10.96.0.0/12\n", "", "networking: ["] {
            assert_eq!(parse(without), []);
        }
    }

    #[test]
    fn only_flannels_enabled_families_count() {
        let parse = |switches: &str| {
            parse_flannel(&format!(
                r#"{{{switches}"Network":"10.244.0.0/16","IPv6Network":"fd00:1::/56"}}"#
            ))
        };
        assert_eq!(format_ranges(&parse("")), "10.244.0.0/16");
        assert_eq!(parse(r#""EnableIPv6":true,"#).len(), 2);
        assert_eq!(
            format_ranges(&parse(r#""EnableIPv4":false,"EnableIPv6":true,"#)),
            "fd00:1::/56"
        );
        assert_eq!(parse_flannel("[]"), []);
    }
}
