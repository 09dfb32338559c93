//! The facts by which a kubeadm cluster imitates k3s, RKE2 or Talos, without their CNI plugins and
//! without kube-proxy. `tests/kubernetes/distributions.sh` adds the mounts, sysctls and firewalls.
//!
//! The facts come from these sources:
//!
//! - k3s-io/k3s: `pkg/util/net.go`, `pkg/agent/config`, `pkg/agent/proxy` and `pkg/daemons/control`.
//! - rancher/rke2 at 6ce1a801: `pkg/cli/defaults` and `pkg/rke2/psa.go`. The rest is k3s's code.
//! - siderolabs/talos at ad882317: `pkg/machinery/constants`, `pkg/machinery/config/generate`, and in
//!   `internal/app/machined/pkg`: `etc_overlay.go`, `services/kubelet.go`, `nodeip.go`,
//!   `kernel_param_defaults.go` and `nftables_chain_config.go`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::{Context, Result};
use ipnet::IpNet;
use serde_json::{Value, json};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use weft_lab::netns::Netns;

use super::KubeNode;
use super::kubectl::{list, text};

/// The properties of a Kubernetes distribution that affect weft.
#[derive(Debug)]
pub struct Distribution {
    /// The name, as its makers write it.
    pub name: &'static str,
    /// The default pod CIDR, from which the controller manager assigns each Node's `podCIDR`.
    pub pod_cidr: &'static str,
    /// The default Service CIDR.
    pub service_cidr: &'static str,
    /// The port on 127.0.0.1 at which every node reaches the API server.
    pub local_api_port: u16,
    /// The Pod Security level that is enforced by default, except in `kube-system`.
    pub pod_security: &'static str,
    /// Further labels of the control plane nodes.
    pub control_plane_labels: &'static [&'static str],
    /// The addresses from which a node chooses its own.
    pub node_address: AddressSource,
    /// Whether the kernel always lacks nftables' `dup`.
    pub lacks_dup: bool,
}

/// The addresses from which a distribution chooses a node's InternalIP.
#[derive(Debug, Clone, Copy)]
pub enum AddressSource {
    /// Those of the interface with the default route.
    DefaultRoute,
    /// Those of all interfaces, outside the distribution's own pod and Service CIDRs.
    OutsideClusterCidrs,
}

/// k3s. Servers have the API server itself on the local port, and agents have a load balancer.
pub const K3S: Distribution = Distribution {
    name: "k3s",
    pod_cidr: "10.42.0.0/16",
    service_cidr: "10.43.0.0/16",
    local_api_port: 6444,
    pod_security: "privileged",
    control_plane_labels: &[],
    node_address: AddressSource::DefaultRoute,
    lacks_dup: false,
};

/// RKE2, with the Pod Security level of its CIS profile.
pub const RKE2: Distribution =
    Distribution { name: "RKE2", local_api_port: 6443, pod_security: "restricted", ..K3S };

/// Talos, with KubePrism on the local port.
pub const TALOS: Distribution = Distribution {
    name: "Talos",
    pod_cidr: "10.244.0.0/16",
    service_cidr: "10.96.0.0/12",
    local_api_port: 7445,
    pod_security: "baseline",
    control_plane_labels: &["node.kubernetes.io/exclude-from-external-load-balancers="],
    node_address: AddressSource::OutsideClusterCidrs,
    lacks_dup: true,
};

impl Distribution {
    /// Returns the IPv4 addresses that the distribution could now choose as the node's address.
    pub fn node_address_candidates(&self, node: &KubeNode) -> Result<Vec<IpAddr>> {
        let query = |arguments: &[&str]| -> Result<Value> {
            let output = node.netns().exec(&[&["ip", "-4", "-json"], arguments].concat())?;
            Ok(serde_json::from_str(&output)?)
        };
        let (links, excluded): (_, Vec<IpNet>) = match self.node_address {
            AddressSource::DefaultRoute => {
                let routes = query(&["route", "show", "default"])?;
                (query(&["address", "show", "dev", text(&routes, "/0/dev")])?, Vec::new())
            }
            AddressSource::OutsideClusterCidrs => {
                (query(&["address"])?, vec![self.pod_cidr.parse()?, self.service_cidr.parse()?])
            }
        };
        let mut candidates = Vec::new();
        for entry in list(&links, "").iter().flat_map(|link| list(link, "/addr_info")) {
            let address: IpAddr = text(entry, "/local").parse()?;
            if !address.is_loopback() && !excluded.iter().any(|cidr| cidr.contains(&address)) {
                candidates.push(address);
            }
        }
        Ok(candidates)
    }

    /// Returns the ClusterIP of the DNS Service.
    pub(super) fn dns_service(&self) -> Result<IpAddr> {
        self.service_cidr.parse::<IpNet>()?.hosts().nth(9).context("the Service CIDR is too small")
    }

    /// Returns the content of the API server's `--admission-control-config-file`.
    pub(super) fn admission_config(&self) -> Value {
        json!({
            "apiVersion": "apiserver.config.k8s.io/v1",
            "kind": "AdmissionConfiguration",
            "plugins": [{"name": "PodSecurity", "configuration": {
                "apiVersion": "pod-security.admission.config.k8s.io/v1",
                "kind": "PodSecurityConfiguration",
                "defaults": {"enforce": self.pod_security},
                "exemptions": {"namespaces": ["kube-system"]},
            }}],
        })
    }

    /// Forwards the local API port of `netns` to `server`, until the result is dropped.
    pub(super) fn start_api_proxy(&self, netns: &Netns, server: SocketAddr) -> Result<Runtime> {
        // The worker thread inherits the namespace.
        netns.run(|| {
            let runtime = Builder::new_multi_thread().worker_threads(1).enable_io().build()?;
            let listener =
                runtime.block_on(TcpListener::bind((Ipv4Addr::LOCALHOST, self.local_api_port)))?;
            runtime.spawn(async move {
                while let Ok((mut client, _)) = listener.accept().await {
                    tokio::spawn(async move {
                        let mut upstream = TcpStream::connect(server).await?;
                        copy_bidirectional(&mut client, &mut upstream).await
                    });
                }
            });
            Ok(runtime)
        })?
    }
}
