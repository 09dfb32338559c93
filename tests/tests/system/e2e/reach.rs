//! Who reaches whom, and as whom, with each address family that the cluster has.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use weft_lab::netns::Netns;
use weft_tests::kubernetes::pods::{HTTP, PodNetns, http};
use weft_tests::kubernetes::weft::AgentOf;
use weft_tests::kubernetes::{Family, KubeCluster, KubeNode};
use weft_tests::stream;
use weft_tests::{Result, wait_until};

use crate::e2e::workloads::{self, BULK, HOST_HTTP, HOST_PORT, Service};

/// Routes and service rules of the newest pods may lag behind.
const SETTLE: Duration = Duration::from_secs(90);
const LARGE: usize = 256 << 20;

/// Whom a server saw.
fn seen(from: &Netns, to: SocketAddr) -> Result<IpAddr> {
    let said = http(from, to, "/clientip")?;
    let address: SocketAddr = said.parse().with_context(|| format!("{to} saw `{said}`"))?;
    Ok(address.ip())
}

fn expect(from: &Netns, to: SocketAddr, as_whom: IpAddr) -> Result<usize> {
    let source = seen(from, to)?;
    ensure!(source == as_whom, "{to} was reached from {}, as {source}, not {as_whom}", from.name());
    Ok(1)
}

fn named(pod: &PodNetns, error: anyhow::Error) -> anyhow::Error {
    error.context(format!("from {} on {}", pod.pod.name, pod.pod.node))
}

/// Asks a server that answers UDP.
pub(crate) fn udp(from: &Netns, to: SocketAddr, question: &str) -> Result<String> {
    udp_within(Duration::from_secs(2), from, to, question)
}

/// The same with less patience.
pub(crate) fn udp_within(
    patience: Duration,
    from: &Netns,
    to: SocketAddr,
    question: &str,
) -> Result<String> {
    let any = SocketAddr::new(Family::of(to.ip()).any(), 0);
    let socket = from.run(|| UdpSocket::bind(any))??;
    socket.set_read_timeout(Some(patience))?;
    socket.connect(to)?;
    socket.send(question.as_bytes())?;
    let mut answer = [0; 512];
    let length = socket.recv(&mut answer).with_context(|| format!("UDP {to} does not answer"))?;
    Ok(String::from_utf8_lossy(&answer[..length]).trim().to_owned())
}

/// All of it, by family and kind, tried again until it holds or has had its time.
pub(crate) fn all(cluster: &KubeCluster) -> Result<String> {
    verify(cluster, |_| true)
}

/// Verifies services, including a pod's connection to itself, and host ports. Unlike [`all`], this
/// also works on nodes that run another network.
pub(crate) fn services_and_host_ports(cluster: &KubeCluster) -> Result<String> {
    verify(cluster, |kind| ["ClusterIP", "NodePort", "hostPort"].contains(&kind))
}

fn verify(cluster: &KubeCluster, is_wanted: fn(&str) -> bool) -> Result<String> {
    let pods = workloads::attach(cluster)?;
    let mut fine = Vec::new();
    let mut errors = Vec::new();
    for family in cluster.families() {
        let (counts, wrong) = Reach { cluster, pods: &pods, family: *family }.verify(is_wanted);
        fine.push(format!("{family}: {}", counts.join(", ")));
        errors.extend(wrong);
    }
    let fine = fine.join("; ");
    if !errors.is_empty() {
        bail!("{}; fine: {fine}", errors.join("\n    "));
    }
    Ok(fine)
}

/// What is tried with one family. Each kind counts what it has found.
struct Reach<'a> {
    cluster: &'a KubeCluster,
    pods: &'a [PodNetns],
    family: Family,
}

impl Reach<'_> {
    fn verify(&self, is_wanted: fn(&str) -> bool) -> (Vec<String>, Vec<String>) {
        let kinds: [(&str, &dyn Fn() -> Result<usize>); 8] = [
            ("pod-pod", &|| self.pod_to_pod()),
            ("ClusterIP", &|| self.cluster_ip()),
            ("NodePort", &|| self.node_port()),
            ("Local", &|| self.local()),
            ("hostPort", &|| self.host_port()),
            ("host-pod", &|| self.host_to_pod()),
            ("pod-host", &|| self.pod_to_host()),
            ("pod-API", &|| self.pod_to_api()),
        ];
        let mut counts = Vec::new();
        let mut errors = Vec::new();
        for (kind, work) in kinds.into_iter().filter(|(kind, _)| is_wanted(kind)) {
            let mut count = 0;
            match wait_until(kind, SETTLE, || {
                count = work()?;
                Ok(true)
            }) {
                Ok(_) => counts.push(format!("{kind} {count}")),
                Err(error) => errors.push(format!("{} {kind}: {error:#}", self.family)),
            }
        }
        (counts, errors)
    }

    /// Namespaces of pods and nodes.
    fn inside(&self) -> impl Iterator<Item = &Netns> {
        let nodes = self.cluster.nodes().iter().map(KubeNode::netns);
        self.pods.iter().map(|pod| &**pod).chain(nodes)
    }

    fn control_plane(&self) -> IpAddr {
        self.family.control_plane()
    }

    /// Every pod reaches every pod, itself included, and is seen as itself.
    fn pod_to_pod(&self) -> Result<usize> {
        let mut count = 0;
        for from in self.pods {
            let itself = from.pod.at(self.family, HTTP)?.ip();
            for to in self.pods {
                let to = to.pod.at(self.family, HTTP)?;
                count += expect(from, to, itself).map_err(|error| named(from, error))?;
            }
        }
        Ok(count)
    }

    /// By TCP and UDP, from pods and nodes, and a pod to itself.
    fn cluster_ip(&self) -> Result<usize> {
        let web = Service::of(self.cluster, "web")?;
        let (tcp, dns) = (web.at(self.family, 80)?, web.at(self.family, 53)?);
        let backends: BTreeSet<_> = self
            .pods
            .iter()
            .filter(|p| p.pod.name.starts_with("web-"))
            .map(|p| p.pod.name.clone())
            .collect();
        let mut count = 0;
        let mut met = BTreeSet::new();
        for from in self.inside() {
            for _ in 0..4 {
                let name = http(from, tcp, "/hostname")?;
                ensure!(backends.contains(&name), "{} was answered by {name}", from.name());
                met.insert(name);
                met.insert(udp(from, dns, "hostname")?);
                count += 2;
            }
        }
        ensure!(met == backends, "of {backends:?} only {met:?} ever answered");
        let single = Service::of(self.cluster, "single")?.at(self.family, 80)?;
        for from in self.pods {
            let is_itself = from.pod.name.starts_with("single-");
            let source = seen(from, single).map_err(|error| named(from, error))?;
            // A pod that reaches itself needs another source to get its answer.
            let own = from.pod.at(self.family, 0)?.ip();
            ensure!(is_itself || source == own, "{} was seen as {source}", from.pod.name);
            count += 1;
        }
        Ok(count)
    }

    /// Every node's port, from outside, from nodes, and from pods.
    fn node_port(&self) -> Result<usize> {
        let port = Service::of(self.cluster, "web-node")?.node_port()?;
        let mut count = 0;
        for node in self.cluster.nodes() {
            let at = SocketAddr::new(node.address(self.family), port);
            for from in self.inside().chain([self.cluster.outside()]) {
                http(from, at, "/hostname").with_context(|| format!("from {}", from.name()))?;
                count += 1;
            }
        }
        Ok(count)
    }

    /// `externalTrafficPolicy: Local` keeps the client's address, and only nodes
    /// that have the pod answer.
    fn local(&self) -> Result<usize> {
        let port = Service::of(self.cluster, "local")?.node_port()?;
        let backend = self.pods.iter().find(|pod| pod.pod.name.starts_with("single-"));
        let backend = backend.context("no pod `single`")?;
        let outside = self.cluster.outside();
        for node in self.cluster.nodes() {
            let at = SocketAddr::new(node.address(self.family), port);
            if node.name() == backend.pod.node {
                expect(outside, at, self.control_plane())?;
            } else {
                let patience = Duration::from_millis(500);
                let answer = outside.run(|| TcpStream::connect_timeout(&at, patience))?;
                ensure!(answer.is_err(), "{at} answers, though the pod is on {}", backend.pod.node);
            }
        }
        Ok(self.cluster.nodes().len())
    }

    /// Every node's own pod answers at its host port, and sees who asks from outside.
    fn host_port(&self) -> Result<usize> {
        let mut count = 0;
        for node in self.cluster.nodes() {
            let at = SocketAddr::new(node.address(self.family), HOST_PORT);
            let mut here = self.pods.iter().filter(|p| p.pod.node == node.name());
            let own = here.find(|p| p.pod.name.starts_with("web-"));
            let own = &own.with_context(|| format!("no pod `web` on {}", node.name()))?.pod.name;
            for from in self.inside().chain([self.cluster.outside()]) {
                let name =
                    http(from, at, "/hostname").with_context(|| format!("from {}", from.name()))?;
                ensure!(name == *own, "{at} was answered by {name}, not {own}");
                count += 1;
            }
            count += expect(self.cluster.outside(), at, self.control_plane())?;
        }
        Ok(count)
    }

    /// Every node reaches every pod, as its own address in the pod network.
    fn host_to_pod(&self) -> Result<usize> {
        let mut count = 0;
        for node in self.cluster.nodes() {
            let own = AgentOf(node).status()?.node.overlay;
            let own = own.into_iter().find(|address| Family::of(*address) == self.family);
            let own = own.with_context(|| format!("{} has no overlay address", node.name()))?;
            for to in self.pods {
                count += expect(node.netns(), to.pod.at(self.family, HTTP)?, own)?;
            }
        }
        Ok(count)
    }

    /// Every pod reaches every node.
    fn pod_to_host(&self) -> Result<usize> {
        let mut count = 0;
        for from in self.pods {
            for node in self.cluster.nodes() {
                let at = SocketAddr::new(node.address(self.family), HOST_HTTP);
                let name = http(from, at, "/hostname").map_err(|error| named(from, error))?;
                ensure!(name == node.name(), "{} was answered by {name}", node.name());
                count += 1;
            }
        }
        Ok(count)
    }

    /// Every pod reaches the API server, which has no route to pods.
    fn pod_to_api(&self) -> Result<usize> {
        // Its service has one address, also where others have two.
        let at = if self.cluster.families().first() == Some(&self.family) {
            SocketAddr::new(self.family.api_service(), 443)
        } else {
            self.cluster.api(self.family)
        };
        let url = format!("https://{at}/version");
        let command = ["curl", "--globoff", "--silent", "--insecure", "--max-time", "5", &url];
        for from in self.pods {
            let answer = from.exec(&command)?;
            ensure!(answer.contains("gitVersion"), "the API server answered {answer}");
        }
        Ok(self.pods.len())
    }
}

/// Large transfers: between nodes, on one node, through a service, from a node.
pub(crate) fn large(cluster: &KubeCluster) -> Result<String> {
    let pods = workloads::attach(cluster)?;
    let to = pods.iter().find(|pod| pod.pod.name.starts_with("single-")).context("no `single`")?;
    let near = pods.iter().find(|p| p.pod.node == to.pod.node && p.pod.name != to.pod.name);
    let far = pods.iter().find(|p| p.pod.node != to.pod.node);
    let (near, far) = (near.context("no pod beside it")?, far.context("no pod elsewhere")?);
    let service = Service::of(cluster, "single")?;
    let node = cluster.node_named(&far.pod.node)?.netns();
    let mut rates = Vec::new();
    for family in cluster.families() {
        let at = to.pod.at(*family, BULK)?;
        let via = service.at(*family, BULK)?;
        for (what, from, via) in [
            ("between nodes", &**far, None),
            ("on one node", &**near, None),
            ("through a service", &**far, Some(via)),
            ("from a node", node, None),
        ] {
            let what = format!("{what} ({family})");
            let rate = stream::bulk_in(from, to, at, via, LARGE).with_context(|| what.clone())?;
            rates.push(format!("{what} {:.1} Gbit/s", rate / 1e9));
        }
    }
    Ok(format!("{} MiB each, checksums equal: {}", LARGE >> 20, rates.join(", ")))
}
