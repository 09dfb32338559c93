//! Nodes wired as flannel does it with VXLAN, and what a container runtime remembers of their pods.

use std::fs;
use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use weft_proto::Family;

use super::netns::Netns;
use super::old_network::remember;
use super::topology::{NodePlan, PodPlan, Topology};

pub use super::old_network::CACHE;

/// The pod network: node N has 10.244.N.0/24.
pub const RANGE: &str = "10.244.0.0/16";
/// The same with IPv6 as well: node N has fd00:244:0:N::/64.
pub const RANGES: &str = "10.244.0.0/16,fd00:244::/48";

/// One of the ways to run flannel.
#[derive(Debug, Clone, Copy)]
pub(super) struct Flannel {
    /// Of its pods.
    pub(super) families: &'static [Family],
    /// Calico's plugin wires them.
    pub(super) canal: bool,
}

/// An address of a node's subnet.
fn host(family: Family, node: usize, last: usize) -> String {
    match family {
        Family::V4 => format!("10.244.{node}.{last}"),
        Family::V6 => format!("fd00:244:0:{node:x}::{last:x}"),
    }
}

/// The same with the subnet's length.
fn in_subnet(family: Family, node: usize, last: usize) -> String {
    format!("{}/{}", host(family, node, last), if family.is_ipv6() { 64 } else { 24 })
}

/// Line of an `ip` batch for an address that can be used at once.
fn give(address: &str, device: &str) -> String {
    let flag = if address.contains(':') { " nodad" } else { "" };
    format!("addr add {address} dev {device}{flag}\n")
}

impl Flannel {
    fn network(self) -> &'static str {
        if self.canal { "k8s-pod-network" } else { "cbr0" }
    }

    /// Wires a node to the others, and writes the network's configuration to `file`.
    pub(super) fn wire(self, plan: &Topology, node: &NodePlan, file: &Path) -> Result<()> {
        let (number, netns) = (node.number, Netns::named(&node.netns));
        let first = if self.canal {
            json!({"type": "calico", "ipam": {"type": "host-local", "subnet": "usePodCidr"}})
        } else {
            netns.ip("link add cni0 mtu 1450 type bridge\nlink set cni0 up\n")?;
            json!({"type": "flannel", "delegate": {"hairpinMode": true, "isDefaultGateway": true}})
        };
        let ports = json!({"type": "portmap", "capabilities": {"portMappings": true}});
        let conf =
            json!({"name": self.network(), "cniVersion": "0.3.1", "plugins": [first, ports]});
        fs::write(file, conf.to_string())?;
        for family in self.families.iter().copied() {
            netns.ip(&if self.canal {
                // As RKE2 has it.
                format!("route add blackhole {}\n", in_subnet(family, number, 0))
            } else {
                give(&in_subnet(family, number, 1), "cni0")
            })?;
            let others = plan.nodes.iter().map(|other| (other.number, other.address));
            tunnel(&netns, family, (number, node.address), others)?;
            let forwarding = format!("net.ipv{}.conf.all.forwarding=1", family.version());
            netns.exec(&["sysctl", "-qw", &forwarding])?;
        }
        Ok(())
    }

    /// Attaches a pod as the plugin does it. Its addresses end with `last`.
    pub(super) fn attach(
        self,
        node: &NodePlan,
        directory: &Path,
        plan: &PodPlan,
        last: usize,
    ) -> Result<Vec<IpAddr>> {
        let (number, outside, inside) =
            (node.number, Netns::named(&node.netns), Netns::named(&plan.netns));
        let device = format!("{}{number}x{last}", if self.canal { "cali" } else { "veth" });
        let place = if self.canal { "address ee:ee:ee:ee:ee:ee" } else { "master cni0" };
        outside.ip(&format!(
            "link add {device} mtu 1450 type veth peer name eth0 mtu 1450 netns {}\n\
             link set {device} {place} up\n",
            plan.netns
        ))?;
        inside.ip("link set eth0 up\n")?;
        let (mut addresses, mut ips) = (Vec::new(), Vec::new());
        for family in self.families.iter().copied() {
            let (address, gateway) = (host(family, number, last), host(family, number, 1));
            let with_length = if self.canal {
                format!("{address}/{}", family.bits())
            } else {
                in_subnet(family, number, last)
            };
            inside.ip(&give(&with_length, "eth0"))?;
            if self.canal {
                inside.ip("route add 169.254.1.1 dev eth0\nroute add default via 169.254.1.1\n")?;
                outside.ip(&format!("route add {address} dev {device}\n"))?;
                let proxy = format!("net.ipv4.conf.{device}.proxy_arp=1");
                let at_once = format!("net.ipv4.neigh.{device}.proxy_delay=0");
                outside.exec(&["sysctl", "-qw", &proxy, &at_once])?;
            } else {
                inside.ip(&format!("route add default via {gateway}\n"))?;
            }
            ips.push(json!({"version": family.version().to_string(), "address": with_length}));
            addresses.push(address.parse().context("an address")?);
        }
        let bridge = (!self.canal).then(|| json!({"name": "cni0"}));
        let ends = [json!({"name": device}), json!({"name": "eth0", "sandbox": inside.path()})];
        let interfaces: Vec<Value> = bridge.into_iter().chain(ends).collect();
        let result = json!({"cniVersion": "0.3.1", "interfaces": interfaces, "ips": ips});
        remember(directory, plan, self.network(), &result)?;
        Ok(addresses)
    }
}

/// Makes the tunnel of a node for pods of a family, and its way to all others. They are given by number
/// and address.
pub fn tunnel(
    netns: &Netns,
    family: Family,
    own: (usize, IpAddr),
    nodes: impl Iterator<Item = (usize, IpAddr)>,
) -> Result<()> {
    tunnel_over(netns, "eth0", family, own, nodes)
}

/// Like [`tunnel`], with the tunnel bound to the interface `uplink`.
pub fn tunnel_over(
    netns: &Netns,
    uplink: &str,
    family: Family,
    own: (usize, IpAddr),
    nodes: impl Iterator<Item = (usize, IpAddr)>,
) -> Result<()> {
    let (number, address) = own;
    // The real one has a tunnel over IPv6, of the same number.
    let (device, id) = if family.is_ipv6() { ("flannel-v6.1", 2) } else { ("flannel.1", 1) };
    let mtu = if address.is_ipv6() { 1430 } else { 1450 };
    let vtep = |node: usize| format!("02:00:00:00:{id:02x}:{node:02x}");
    netns.ip(&format!(
        "link add {device} address {} type vxlan id {id} dev {uplink} local {address} dstport 8472 nolearning\n\
         link set {device} mtu {mtu} up\n{}",
        vtep(number),
        give(&host(family, number, 0), device),
    ))?;
    for (other, address) in nodes.filter(|(other, _)| *other != number) {
        let (mac, end, gateway) = (vtep(other), address.to_string(), host(family, other, 0));
        netns.ip(&format!(
            "neigh add {gateway} lladdr {mac} dev {device} nud permanent\n\
             route add {} via {gateway} dev {device} onlink\n",
            in_subnet(family, other, 0)
        ))?;
        netns.exec(&["bridge", "fdb", "add", &mac, "dev", device, "dst", &end])?;
    }
    Ok(())
}
