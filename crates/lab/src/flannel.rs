//! Nodes wired as flannel does it with VXLAN, and what a container runtime remembers of their pods.

use std::fs;
use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::json;

use super::netns::Netns;
use super::old_network::remember;
use super::topology::{NodePlan, PodPlan, Topology};

pub use super::old_network::CACHE;

/// The pod network: node N has 10.244.N.0/24.
pub const RANGE: &str = "10.244.0.0/16";

/// Wires a node to the others, and puts flannel's configuration into `conf_dir`.
pub fn wire(plan: &Topology, node: &NodePlan, directory: &Path, conf_dir: &Path) -> Result<()> {
    let (number, netns) = (node.number, Netns::named(&node.netns));
    fs::create_dir_all(conf_dir)?;
    fs::create_dir_all(directory.join(CACHE).join("results"))?;
    let conf = json!({
        "name": "cbr0", "cniVersion": "0.3.1",
        "plugins": [
            {"type": "flannel", "delegate": {"hairpinMode": true, "isDefaultGateway": true}},
            {"type": "portmap", "capabilities": {"portMappings": true}}
        ]
    });
    fs::write(conf_dir.join("10-flannel.conflist"), conf.to_string())?;
    netns.ip(&format!(
        "link add cni0 mtu 1450 type bridge\naddr add 10.244.{number}.1/24 dev cni0\nlink set cni0 up\n"
    ))?;
    let others = plan.nodes.iter().map(|other| (other.number, other.address));
    tunnel(&netns, (number, node.address), others)?;
    netns.exec(&["sysctl", "-qw", "net.ipv4.ip_forward=1"]).map(drop)
}

/// Makes the tunnel of a node, and its way to all others. They are given by number and address.
pub fn tunnel(
    netns: &Netns,
    own: (usize, IpAddr),
    nodes: impl Iterator<Item = (usize, IpAddr)>,
) -> Result<()> {
    let (number, address) = own;
    netns.ip(&format!(
        "link add flannel.1 address {} type vxlan id 1 dev eth0 local {address} dstport 8472 nolearning\n\
         addr add 10.244.{number}.0/32 dev flannel.1\n\
         link set flannel.1 mtu 1450 up\n",
        vtep(number),
    ))?;
    for (other, address) in nodes.filter(|(other, _)| *other != number) {
        let (mac, end) = (vtep(other), address.to_string());
        netns.ip(&format!(
            "neigh add 10.244.{other}.0 lladdr {mac} dev flannel.1 nud permanent\n\
             route add 10.244.{other}.0/24 via 10.244.{other}.0 dev flannel.1 onlink\n",
        ))?;
        netns.exec(&["bridge", "fdb", "add", &mac, "dev", "flannel.1", "dst", &end])?;
    }
    Ok(())
}

/// Attaches a pod as flannel's plugin does it. `last` is the last byte of its address.
pub fn attach(node: &NodePlan, directory: &Path, plan: &PodPlan, last: usize) -> Result<IpAddr> {
    let (number, netns) = (node.number, Netns::named(&plan.netns));
    let (host, address) = (format!("veth{number}x{last}"), format!("10.244.{number}.{last}"));
    let gateway = format!("10.244.{number}.1");
    Netns::named(&node.netns).ip(&format!(
        "link add {host} mtu 1450 type veth peer name eth0 mtu 1450 netns {}\n\
         link set {host} master cni0 up\n",
        plan.netns
    ))?;
    netns.ip(&format!(
        "link set eth0 up\naddr add {address}/24 dev eth0\nroute add default via {gateway}\n\
         route add {RANGE} via {gateway}\n"
    ))?;
    let link = netns.exec(&["ip", "-o", "link", "show", "dev", "eth0"])?;
    let mac = link.split_once("link/ether ").and_then(|(_, rest)| rest.split(' ').next());
    let mac = mac.context("no MAC")?;
    let result = json!({
        "cniVersion": "0.3.1",
        "interfaces": [
            {"name": "cni0", "mac": "0a:00:00:00:00:01"},
            {"name": host, "mac": "0a:00:00:00:00:02"},
            {"name": "eth0", "mac": mac, "sandbox": netns.path()}
        ],
        "ips": [{
            "version": "4", "interface": 2, "address": format!("{address}/24"), "gateway": gateway
        }]
    });
    remember(directory, plan, "cbr0", &result)?;
    address.parse().context("an address")
}

fn vtep(node: usize) -> String {
    format!("02:00:00:00:01:{node:02x}")
}
