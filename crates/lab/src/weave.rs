//! Nodes wired as Weave Net does it, with VXLAN of the kernel in the place of its own datapath.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::json;

use super::http;
use super::netns::Netns;
use super::old_network::remember;
use super::topology::{NodePlan, PodPlan, Topology};
use super::weaver::{ADDRESS, Weaver};

/// The pod network.
pub const RANGE: &str = "10.32.0.0/12";

/// What weft's agents need beside it.
pub const VARIABLES: [(&str, &str); 3] =
    [("MESH_PORT", "6793"), ("VXLAN_PORT", "6794"), ("HTTP_ADDR", "127.0.0.1:6794")];

/// How many addresses each node owns.
pub(super) const SHARE: u32 = 1 << 12;

/// The first address that a node owns.
pub(super) fn first(number: usize) -> Ipv4Addr {
    let [start, number] = [0x0a20_0000, u32::try_from(number).unwrap_or(u32::MAX)];
    Ipv4Addr::from(number.saturating_sub(1).saturating_mul(SHARE).saturating_add(start))
}

/// Wires a node to the others, and writes Weave Net's configuration to `file`. Its agent answers until
/// what is returned is dropped.
pub fn wire(plan: &Topology, node: &NodePlan, file: &Path) -> Result<Weaver> {
    let netns = Netns::named(&node.netns);
    let conf = json!({
        "name": "weave", "cniVersion": "0.3.0",
        "plugins": [
            {"name": "weave", "type": "weave-net", "hairpinMode": true},
            {"type": "portmap", "capabilities": {"portMappings": true}, "snat": true}
        ]
    });
    fs::write(file, conf.to_string())?;
    netns.ip(&format!(
        "link add weave address {} mtu 1376 type bridge\n\
         link add datapath mtu 1376 type bridge\n\
         link add vethwe-bridge mtu 1376 type veth peer name vethwe-datapath mtu 1376\n\
         link add vxlan-6784 mtu 1376 type vxlan id 7 dev eth0 local {} dstport 6784\n\
         link set vethwe-bridge master weave up\n\
         link set vethwe-datapath master datapath up\n\
         link set vxlan-6784 master datapath up\n\
         link set datapath up\n\
         link set weave up\n",
        peer(node.number),
        node.address
    ))?;
    for other in plan.nodes.iter().filter(|other| other.number != node.number) {
        let (all, end) = ("00:00:00:00:00:00", other.address.to_string());
        netns.exec(&["bridge", "fdb", "append", all, "dev", "vxlan-6784", "dst", &end])?;
    }
    netns.exec(&["sysctl", "-qw", "net.ipv4.ip_forward=1"])?;
    let weaver = Weaver::start(&netns, node.number, plan.nodes.len())?;
    let exposed = address(&netns, "weave:expose")?;
    netns.ip(&format!("addr add {exposed}/12 dev weave\n"))?;
    Ok(weaver)
}

/// Attaches a pod as Weave Net's plugin does it.
pub fn attach(node: &NodePlan, directory: &Path, plan: &mut PodPlan) -> Result<IpAddr> {
    let (host, pod) = (Netns::named(&node.netns), Netns::named(&plan.netns));
    // The device has the first letters of it, which are the same in all names of a lab.
    let hash = |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    let hash = plan.container_id.bytes().fold(0xcbf2_9ce4_8422_2325, hash);
    plan.container_id = format!("{:016x}", hash.swap_bytes());
    let (address, gateway) = (address(&host, &plan.container_id)?, first_host(node.number));
    let device = format!("vethwepl{}", &plan.container_id[..7]);
    host.ip(&format!(
        "link add {device} mtu 1376 type veth peer name eth0 mtu 1376 netns {}\n\
         link set {device} master weave up\n",
        plan.netns
    ))?;
    pod.ip(&format!(
        "link set eth0 up\naddr add {address}/12 dev eth0\nroute add default via {gateway}\n"
    ))?;
    let result = json!({
        "cniVersion": "0.3.0", "dns": {},
        "ips": [{"version": "4", "address": format!("{address}/12"), "gateway": gateway}]
    });
    remember(directory, plan, "weave", &result)?;
    Ok(address)
}

/// The node's own address.
fn first_host(number: usize) -> Ipv4Addr {
    let first = first(number);
    if number == 1 { Ipv4Addr::from(u32::from(first) + 1) } else { first }
}

fn address(host: &Netns, container: &str) -> Result<IpAddr> {
    let path = format!("/ip/{container}");
    let answer = host.run(|| http::request(ADDRESS, "POST", &path, None, b""))??;
    let text = answer.text();
    let address = text.split('/').next().and_then(|address| address.parse().ok());
    address.with_context(|| format!("no address for {container}: {text}"))
}

/// Weave Net calls its nodes by the MACs of their bridges.
pub(super) fn peer(number: usize) -> String {
    let [high, low] = u16::try_from(number).unwrap_or(0).to_be_bytes();
    format!("02:00:00:00:{high:02x}:{low:02x}")
}
