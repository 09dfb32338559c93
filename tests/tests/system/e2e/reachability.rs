//! Verifies reachability and source addresses in each of the cluster's address families.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use weft_lab::eintr::retry_on_eintr;
use weft_lab::netns::Netns;
use weft_tests::kubernetes::pods::{HTTP_PORT, PodNetns, http};
use weft_tests::kubernetes::weft::NodeAgent;
use weft_tests::kubernetes::{Family, KubeCluster, KubeNode};
use weft_tests::stream;
use weft_tests::{Result, wait_until};

use crate::e2e::workloads::{self, BULK_PORT, HOST_NETWORK_PORT, HOST_PORT, Service};

/// Routes and service rules of the newest pods may lag behind.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(90);
const LARGE_TRANSFER_BYTES: usize = 256 << 20;

/// Returns the source address that the server at `to` sees.
fn observed_source(from: &Netns, to: SocketAddr) -> Result<IpAddr> {
    let response = http(from, to, "/clientip")?;
    let address: SocketAddr = response.parse().with_context(|| format!("{to} saw `{response}`"))?;
    Ok(address.ip())
}

fn expect_source(from: &Netns, to: SocketAddr, expected: IpAddr) -> Result<usize> {
    let source = observed_source(from, to)?;
    ensure!(
        source == expected,
        "{to} was reached from {} with source {source}, expected {expected}",
        from.name()
    );
    Ok(1)
}

fn with_pod_context(pod: &PodNetns, error: anyhow::Error) -> anyhow::Error {
    error.context(format!("from {} on {}", pod.pod.name, pod.pod.node))
}

/// Sends a query to a UDP server and returns its response.
pub(crate) fn query_udp(from: &Netns, to: SocketAddr, query: &str) -> Result<String> {
    query_udp_within(Duration::from_secs(2), from, to, query)
}

/// Like [`query_udp`], with the given timeout.
pub(crate) fn query_udp_within(
    timeout: Duration,
    from: &Netns,
    to: SocketAddr,
    query: &str,
) -> Result<String> {
    let any = SocketAddr::new(Family::of(to.ip()).unspecified(), 0);
    let socket = from.run(|| UdpSocket::bind(any))??;
    socket.set_read_timeout(Some(timeout))?;
    socket.connect(to)?;
    socket.send(query.as_bytes())?;
    let mut response = [0; 512];
    let length = retry_on_eintr(|| socket.recv(&mut response))
        .with_context(|| format!("UDP {to} does not answer"))?;
    Ok(String::from_utf8_lossy(&response[..length]).trim().to_owned())
}

/// Runs every kind of check in every address family. Each is retried until it passes or times out.
pub(crate) fn verify_all(cluster: &KubeCluster) -> Result<String> {
    verify(cluster, |_| true)
}

/// Verifies services, including a pod's connection to itself, and host ports. Unlike
/// [`verify_all`], this also works on nodes that run another CNI plugin.
pub(crate) fn services_and_host_ports(cluster: &KubeCluster) -> Result<String> {
    verify(cluster, |kind| ["ClusterIP", "NodePort", "hostPort"].contains(&kind))
}

fn verify(cluster: &KubeCluster, is_selected: fn(&str) -> bool) -> Result<String> {
    let pods = workloads::attach(cluster)?;
    let mut passed = Vec::new();
    let mut errors = Vec::new();
    for family in cluster.families() {
        let (counts, failures) =
            ReachabilityChecks { cluster, pods: &pods, family: *family }.verify(is_selected);
        passed.push(format!("{family}: {}", counts.join(", ")));
        errors.extend(failures);
    }
    let passed = passed.join("; ");
    if !errors.is_empty() {
        bail!("{}; passed: {passed}", errors.join("\n    "));
    }
    Ok(passed)
}

/// The checks for one address family. Each returns the number of cases that it verified.
struct ReachabilityChecks<'a> {
    cluster: &'a KubeCluster,
    pods: &'a [PodNetns],
    family: Family,
}

impl ReachabilityChecks<'_> {
    fn verify(&self, is_selected: fn(&str) -> bool) -> (Vec<String>, Vec<String>) {
        let kinds: [(&str, &dyn Fn() -> Result<usize>); 8] = [
            ("pod-pod", &|| self.pod_to_pod()),
            ("ClusterIP", &|| self.cluster_ip()),
            ("NodePort", &|| self.node_port()),
            ("Local", &|| self.local_traffic_policy()),
            ("hostPort", &|| self.host_port()),
            ("host-pod", &|| self.host_to_pod()),
            ("pod-host", &|| self.pod_to_host()),
            ("pod-API", &|| self.pod_to_api()),
        ];
        let mut counts = Vec::new();
        let mut errors = Vec::new();
        for (kind, work) in kinds.into_iter().filter(|(kind, _)| is_selected(kind)) {
            let mut count = 0;
            match wait_until(kind, CONVERGENCE_TIMEOUT, || {
                count = work()?;
                Ok(true)
            }) {
                Ok(_) => counts.push(format!("{kind} {count}")),
                Err(error) => errors.push(format!("{} {kind}: {error:#}", self.family)),
            }
        }
        (counts, errors)
    }

    /// Returns the network namespaces of all pods and nodes.
    fn cluster_namespaces(&self) -> impl Iterator<Item = &Netns> {
        let nodes = self.cluster.nodes().iter().map(KubeNode::netns);
        self.pods.iter().map(|pod| &**pod).chain(nodes)
    }

    fn control_plane(&self) -> IpAddr {
        self.family.control_plane()
    }

    /// Every pod reaches every pod, including itself, without SNAT.
    fn pod_to_pod(&self) -> Result<usize> {
        let mut count = 0;
        for from in self.pods {
            let own_address = from.pod.at(self.family, HTTP_PORT)?.ip();
            for to in self.pods {
                let to = to.pod.at(self.family, HTTP_PORT)?;
                count += expect_source(from, to, own_address)
                    .map_err(|error| with_pod_context(from, error))?;
            }
        }
        Ok(count)
    }

    /// A ClusterIP works over TCP and UDP from pods and nodes, and from a backend to itself
    /// (hairpin).
    fn cluster_ip(&self) -> Result<usize> {
        let web = Service::fetch(self.cluster, "web")?;
        let (tcp, dns) = (web.at(self.family, 80)?, web.at(self.family, 53)?);
        let backends: BTreeSet<_> = self
            .pods
            .iter()
            .filter(|p| p.pod.name.starts_with("web-"))
            .map(|p| p.pod.name.clone())
            .collect();
        let mut count = 0;
        let mut responders = BTreeSet::new();
        for from in self.cluster_namespaces() {
            for _ in 0..4 {
                let name = http(from, tcp, "/hostname")?;
                ensure!(backends.contains(&name), "{} was answered by {name}", from.name());
                responders.insert(name);
                responders.insert(query_udp(from, dns, "hostname")?);
                count += 2;
            }
        }
        ensure!(responders == backends, "of {backends:?} only {responders:?} ever answered");
        let single = Service::fetch(self.cluster, "single")?.at(self.family, 80)?;
        for from in self.pods {
            let is_itself = from.pod.name.starts_with("single-");
            let source =
                observed_source(from, single).map_err(|error| with_pod_context(from, error))?;
            // A hairpin connection needs SNAT, or the pod would not receive the reply.
            let own = from.pod.at(self.family, 0)?.ip();
            ensure!(is_itself || source == own, "{} was seen as {source}", from.pod.name);
            count += 1;
        }
        Ok(count)
    }

    /// The NodePort works on every node, from outside the cluster, from nodes and from pods.
    fn node_port(&self) -> Result<usize> {
        let port = Service::fetch(self.cluster, "web-node")?.node_port()?;
        let mut count = 0;
        for node in self.cluster.nodes() {
            let at = SocketAddr::new(node.address(self.family), port);
            for from in self.cluster_namespaces().chain([self.cluster.outside()]) {
                http(from, at, "/hostname").with_context(|| format!("from {}", from.name()))?;
                count += 1;
            }
        }
        Ok(count)
    }

    /// `externalTrafficPolicy: Local` keeps the client's address, and only nodes
    /// that have the pod answer.
    fn local_traffic_policy(&self) -> Result<usize> {
        let port = Service::fetch(self.cluster, "local")?.node_port()?;
        let backend = self.pods.iter().find(|pod| pod.pod.name.starts_with("single-"));
        let backend = backend.context("no pod `single`")?;
        let outside = self.cluster.outside();
        for node in self.cluster.nodes() {
            let at = SocketAddr::new(node.address(self.family), port);
            if node.name() == backend.pod.node {
                expect_source(outside, at, self.control_plane())?;
            } else {
                let timeout = Duration::from_millis(500);
                let response = outside.run(|| TcpStream::connect_timeout(&at, timeout))?;
                ensure!(
                    response.is_err(),
                    "{at} answers, though the pod is on {}",
                    backend.pod.node
                );
            }
        }
        Ok(self.cluster.nodes().len())
    }

    /// On every node, the local pod answers on its host port and sees the address of an external
    /// client.
    fn host_port(&self) -> Result<usize> {
        let mut count = 0;
        for node in self.cluster.nodes() {
            let at = SocketAddr::new(node.address(self.family), HOST_PORT);
            let mut here = self.pods.iter().filter(|p| p.pod.node == node.name());
            let own = here.find(|p| p.pod.name.starts_with("web-"));
            let own = &own.with_context(|| format!("no pod `web` on {}", node.name()))?.pod.name;
            for from in self.cluster_namespaces().chain([self.cluster.outside()]) {
                let name =
                    http(from, at, "/hostname").with_context(|| format!("from {}", from.name()))?;
                ensure!(name == *own, "{at} was answered by {name}, not {own}");
                count += 1;
            }
            count += expect_source(self.cluster.outside(), at, self.control_plane())?;
        }
        Ok(count)
    }

    /// Every node reaches every pod, with its overlay address as the source.
    fn host_to_pod(&self) -> Result<usize> {
        let mut count = 0;
        for node in self.cluster.nodes() {
            let own = NodeAgent(node).status()?.node.overlay;
            let own = own.into_iter().find(|address| Family::of(*address) == self.family);
            let own = own.with_context(|| format!("{} has no overlay address", node.name()))?;
            for to in self.pods {
                count += expect_source(node.netns(), to.pod.at(self.family, HTTP_PORT)?, own)?;
            }
        }
        Ok(count)
    }

    /// Every pod reaches every node.
    fn pod_to_host(&self) -> Result<usize> {
        let mut count = 0;
        for from in self.pods {
            for node in self.cluster.nodes() {
                let at = SocketAddr::new(node.address(self.family), HOST_NETWORK_PORT);
                let name =
                    http(from, at, "/hostname").map_err(|error| with_pod_context(from, error))?;
                ensure!(name == node.name(), "{} was answered by {name}", node.name());
                count += 1;
            }
        }
        Ok(count)
    }

    /// Every pod reaches the API server, which has no route to pods.
    fn pod_to_api(&self) -> Result<usize> {
        // The `kubernetes` service has only one address, even in a dual-stack cluster.
        let at = if self.cluster.families().first() == Some(&self.family) {
            Service::fetch(self.cluster, "kubernetes")?.at(self.family, 443)?
        } else {
            self.cluster.api(self.family)
        };
        let url = format!("https://{at}/version");
        let command = ["curl", "--globoff", "--silent", "--insecure", "--max-time", "5", &url];
        for from in self.pods {
            let response = from.exec(&command)?;
            ensure!(response.contains("gitVersion"), "the API server answered {response}");
        }
        Ok(self.pods.len())
    }
}

/// Runs large transfers between nodes, within one node, through a service and from a node.
pub(crate) fn large_transfers(cluster: &KubeCluster) -> Result<String> {
    let pods = workloads::attach(cluster)?;
    let to = pods.iter().find(|pod| pod.pod.name.starts_with("single-")).context("no `single`")?;
    let near = pods.iter().find(|p| p.pod.node == to.pod.node && p.pod.name != to.pod.name);
    let far = pods.iter().find(|p| p.pod.node != to.pod.node);
    let (near, far) =
        (near.context("no other pod on the same node")?, far.context("no pod on another node")?);
    let service = Service::fetch(cluster, "single")?;
    let node = cluster.node_named(&far.pod.node)?.netns();
    let mut rates = Vec::new();
    for family in cluster.families() {
        let at = to.pod.at(*family, BULK_PORT)?;
        let via = service.at(*family, BULK_PORT)?;
        for (what, from, via) in [
            ("between nodes", &**far, None),
            ("on one node", &**near, None),
            ("through a service", &**far, Some(via)),
            ("from a node", node, None),
        ] {
            let what = format!("{what} ({family})");
            let rate = stream::bulk_in(from, to, at, via, LARGE_TRANSFER_BYTES)
                .with_context(|| what.clone())?;
            rates.push(format!("{what} {:.1} Gbit/s", rate / 1e9));
        }
    }
    Ok(format!("{} MiB each, checksums equal: {}", LARGE_TRANSFER_BYTES >> 20, rates.join(", ")))
}
