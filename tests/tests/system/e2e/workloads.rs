//! The pods and services that run in the cluster during the tests.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use weft_tests::Result;
use weft_tests::kubernetes::images::TOOLBOX;
use weft_tests::kubernetes::kubectl::{list, text};
use weft_tests::kubernetes::pods::{self, HTTP_PORT, PodInfo, PodNetns};
use weft_tests::kubernetes::{Family, KubeCluster};

/// Host port of the `web` pods.
pub(crate) const HOST_PORT: u16 = 8088;
/// Port of the `hostNetwork` servers.
pub(crate) const HOST_NETWORK_PORT: u16 = 8090;
/// Port on which tests listen inside the `single` pod for bulk transfers.
pub(crate) const BULK_PORT: u16 = 9000;
/// Maximum time for pods to start.
pub(crate) const POD_START_TIMEOUT: Duration = Duration::from_secs(120);
/// Returns the number of test pods: `web` and `peer` on each node, plus `single`.
pub(crate) fn expected_pod_count(cluster: &KubeCluster) -> usize {
    2 * cluster.nodes().len() + 1
}

/// Returns a Deployment that imitates CoreDNS: it is created before the CNI plugin is installed,
/// and runs on whichever node is ready first.
pub(crate) fn dns_deployment() -> Value {
    let mut spec = pods::spec(&pods::server());
    spec["tolerations"] = json!([
        {"key": "CriticalAddonsOnly", "operator": "Exists"},
        {"key": "node-role.kubernetes.io/master", "effect": "NoSchedule"},
    ]);
    pods::workload("Deployment", "dns", Some(2), &spec)
}

/// Creates all other workloads and services.
pub(crate) fn apply(cluster: &KubeCluster) -> Result {
    let server = pods::server();
    let mut web = server.clone();
    web["ports"] = json!([{"containerPort": HTTP_PORT, "hostPort": HOST_PORT}]);
    let mut host = pods::spec(&json!({
        "name": "server",
        "image": TOOLBOX,
        "args": ["serve", HOST_NETWORK_PORT.to_string(), "8091"],
    }));
    host["hostNetwork"] = json!(true);
    cluster
        .kubectl()
        .apply(&[
            pods::workload("DaemonSet", "web", None, &pods::spec(&web)),
            pods::workload("DaemonSet", "peer", None, &pods::spec(&server)),
            pods::workload("DaemonSet", "host", None, &host),
            pods::workload("Deployment", "single", Some(1), &pods::spec(&server)),
            pods::workload("Deployment", "many", Some(0), &pods::spec(&pods::idle())),
            pods::service(
                "web",
                "web",
                &json!({"ports": [
                    {"name": "http", "port": 80, "targetPort": HTTP_PORT},
                    {"name": "udp", "port": 53, "targetPort": 8081, "protocol": "UDP"},
                ]}),
            ),
            pods::service("web-node", "web", &json!({"type": "NodePort"})),
            pods::service(
                "single",
                "single",
                &json!({"ports": [
                    {"name": "http", "port": 80, "targetPort": HTTP_PORT},
                    {"name": "bulk", "port": BULK_PORT, "targetPort": BULK_PORT},
                ]}),
            ),
            pods::service(
                "local",
                "single",
                &json!({"type": "NodePort", "externalTrafficPolicy": "Local"}),
            ),
        ])
        .map(drop)
}

/// Waits until all test pods are running, verifies that their addresses are unique, and returns
/// them.
pub(crate) fn wait(cluster: &KubeCluster) -> Result<Vec<PodInfo>> {
    pods::wait_running(cluster, "app=host", cluster.nodes().len(), POD_START_TIMEOUT)?;
    let selector = "app in (web,peer,single)";
    let found =
        pods::wait_running(cluster, selector, expected_pod_count(cluster), POD_START_TIMEOUT)?;
    assert_unique_addresses(cluster, &found)?;
    Ok(found)
}

/// Verifies that every pod has one address of each family and shares it with no other pod. Returns
/// all addresses.
pub(crate) fn assert_unique_addresses(
    cluster: &KubeCluster,
    pods: &[PodInfo],
) -> Result<BTreeSet<IpAddr>> {
    let families = cluster.families();
    for pod in pods {
        let addresses = &pod.addresses;
        ensure!(addresses.len() == families.len(), "{} has only {addresses:?}", pod.name);
        families.iter().try_for_each(|family| pod.at(*family, 0).map(drop))?;
    }
    let all: BTreeSet<_> = pods.iter().flat_map(|pod| pod.addresses.clone()).collect();
    ensure!(all.len() == pods.len() * families.len(), "an address is assigned twice: {pods:?}");
    Ok(all)
}

/// Waits for the test pods and opens their network namespaces.
pub(crate) fn attach(cluster: &KubeCluster) -> Result<Vec<PodNetns>> {
    wait(cluster)?.iter().map(|pod| PodNetns::attach(cluster, pod)).collect()
}

/// A Service object, with the addresses that clients use.
#[derive(Debug)]
pub(crate) struct Service {
    object: Value,
}

impl Service {
    /// Fetches the Service from the API server.
    pub(crate) fn fetch(cluster: &KubeCluster, name: &str) -> Result<Self> {
        Ok(Self { object: cluster.kubectl().get(&["service", name])? })
    }

    /// Returns the cluster IP of `family`, combined with `port`.
    pub(crate) fn at(&self, family: Family, port: u16) -> Result<SocketAddr> {
        let cluster_ips = list(&self.object, "/spec/clusterIPs").iter().filter_map(Value::as_str);
        let addresses = cluster_ips.filter_map(|address| address.parse::<IpAddr>().ok());
        let address = addresses.into_iter().find(|address| Family::of(*address) == family);
        let address = address.with_context(|| {
            format!("service {} has no {family} address", text(&self.object, "/metadata/name"))
        })?;
        Ok(SocketAddr::new(address, port))
    }

    /// Returns the first node port.
    pub(crate) fn node_port(&self) -> Result<u16> {
        let port =
            list(&self.object, "/spec/ports").first().and_then(|port| port["nodePort"].as_u64());
        Ok(u16::try_from(port.context("no node port")?)?)
    }
}
