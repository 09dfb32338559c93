//! A cluster with every feature on that needs no special kernel, and traffic through each.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, ensure};
use serde_json::json;
use weft_proto::api::Health;
use weft_tests::kubernetes::kubectl::list;
use weft_tests::kubernetes::pods::{self, PodNetns};
use weft_tests::kubernetes::weft::Manifest;
use weft_tests::kubernetes::{Family, KubeCluster};
use weft_tests::services::echo::{Connection, ECHO_PORT, EchoServer, Transport};
use weft_tests::{Result, wait_until};

use super::load_balancer::{read_file, spare_addresses};
use super::service_proxy::wait_nodes;
use super::{CLUSTER_TIMEOUT, workloads};
use crate::load_balancer::lab::resource;
use crate::service_proxy::lab::PROBE_TIMEOUT;

/// The last bytes of the load balancer IP and of the egress IP. The pool extends to the latter.
const BALANCER_HOST: u8 = 200;
const EGRESS_HOST: u8 = 205;

/// The `peer` pods are servers behind the Service `echo`. A policy allows only the `web` pods to
/// reach `single`, and the `web` pods have an egress IP.
pub(super) struct EveryFeature {
    _servers: Vec<EchoServer>,
    pods: Vec<PodNetns>,
    pub cluster_ips: Vec<SocketAddr>,
    pub cluster: KubeCluster,
}

fn echo_at(addresses: impl IntoIterator<Item = IpAddr>) -> Vec<SocketAddr> {
    addresses.into_iter().map(|ip| SocketAddr::new(ip, ECHO_PORT)).collect()
}

impl EveryFeature {
    pub(super) fn install(cluster: KubeCluster, manifest: Manifest) -> Result<Self> {
        let kubectl = cluster.kubectl();
        let [first, last] =
            [BALANCER_HOST, EGRESS_HOST].map(|host| spare_addresses(&cluster, host));
        let ranges =
            Vec::from_iter(first.iter().zip(&last).map(|(first, last)| format!("{first}-{last}")));
        kubectl.apply_text(&read_file("deploy/crds.yaml")?)?;
        manifest
            .with_ranges(&cluster)?
            .env("KUBE_APISERVER", &format!("https://{}", cluster.api(cluster.families()[0])))?
            .env("SERVICE_PROXY", "on")?
            .env("LOAD_BALANCER_RANGE", &ranges.join(","))?
            .env("FAST_PATH", "first-packet")?
            .env("FLOW_HISTORY", "on")?
            .env("MULTICAST", "all")?
            .apply(kubectl)?;
        cluster.wait_ready(CLUSTER_TIMEOUT)?;
        workloads::apply(&cluster)?;
        let web = json!({"matchLabels": {"app": "web"}});
        kubectl.apply(&[
            pods::service(
                "echo",
                "peer",
                &json!({"type": "LoadBalancer", "ports": [{"port": ECHO_PORT}]}),
            ),
            resource(
                "EgressIP",
                "web",
                &json!({"addresses": last, "namespaceSelector": {}, "podSelector": web}),
            ),
        ])?;
        let pods = workloads::attach(&cluster)?;
        let servers = pods.iter().map(|pod| EchoServer::start(pod, &pod.pod.name));
        let servers = servers.chain([EchoServer::start(cluster.outside(), "outside")]);
        let service = kubectl.get(&["service/echo"])?;
        let cluster_ips =
            list(&service, "/spec/clusterIPs").iter().filter_map(|ip| ip.as_str()?.parse().ok());
        let this = Self {
            _servers: servers.collect::<Result<_>>()?,
            cluster_ips: echo_at(cluster_ips),
            pods,
            cluster,
        };
        this.allow_only("web")?;
        this.wait_working()?;
        Ok(this)
    }

    /// Stops the servers, and releases the pods' namespaces.
    pub(super) fn into_cluster(self) -> KubeCluster {
        self.cluster
    }

    /// Returns the first pod of a workload.
    pub(super) fn pod(&self, app: &str) -> Result<&PodNetns> {
        self.pods.iter().find(|pod| pod.pod.name.starts_with(app)).context("no such pod")
    }

    pub(super) fn pod_ips(&self, app: &str) -> Result<Vec<SocketAddr>> {
        let pod = &self.pod(app)?.pod;
        self.cluster.families().iter().map(|family| pod.at(*family, ECHO_PORT)).collect()
    }

    pub(super) fn balancer_ips(&self) -> Vec<SocketAddr> {
        echo_at(spare_addresses(&self.cluster, BALANCER_HOST))
    }

    pub(super) fn outside_servers(&self) -> Vec<SocketAddr> {
        echo_at(self.cluster.families().iter().copied().map(Family::control_plane))
    }

    /// Lets only `app`, which is `web` or `peer`, reach `single`, and waits until that holds.
    pub(super) fn allow_only(&self, app: &str) -> Result {
        let select = |app| json!({"matchLabels": {"app": app}});
        let spec = json!({"podSelector": select("single"), "ingress": [{"from": [{"podSelector": select(app)}]}]});
        let policy = weft_tests::apiserver::objects::network_policy("default", "single", spec);
        self.cluster.kubectl().apply(&[policy])?;
        let to = self.pod_ips("single")?[0];
        for client in ["web", "peer"] {
            wait_until(&format!("the policy for {client}"), CLUSTER_TIMEOUT, || {
                let connection = self
                    .pod(client)?
                    .run(|| Connection::open(Transport::Tcp, to, PROBE_TIMEOUT))?;
                Ok(connection.is_ok() == (client == app))
            })?;
        }
        Ok(())
    }

    /// Waits until new connections work through every feature, and all nodes are OK.
    pub(super) fn wait_working(&self) -> Result {
        let (web, outside) = (&**self.pod("web")?, self.cluster.outside());
        let egress_ips = spare_addresses(&self.cluster, EGRESS_HOST);
        for (from, targets, sources) in [
            (web, self.cluster_ips.clone(), None),
            (web, self.outside_servers(), Some(egress_ips)),
            (
                outside,
                self.balancer_ips(),
                Some(self.outside_servers().iter().map(SocketAddr::ip).collect()),
            ),
        ] {
            for to in targets {
                wait_until(&format!("connections to {to}"), CLUSTER_TIMEOUT, || {
                    // One connection could miss a node that does not forward directly yet.
                    for _ in 0..20 {
                        let reply = from.run(|| {
                            Connection::open(Transport::Tcp, to, PROBE_TIMEOUT)?.request()
                        })??;
                        ensure!(
                            sources.as_ref().is_none_or(|all| all.contains(&reply.client)),
                            "{reply:?}"
                        );
                    }
                    Ok(true)
                })?;
            }
        }
        wait_nodes(&self.cluster, "a healthy status", |_, status| Ok(status.health == Health::Ok))
    }
}
