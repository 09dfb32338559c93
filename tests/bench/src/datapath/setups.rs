//! Two-node network setups to compare: weft, and imitations of other CNI plugins built with plain
//! `ip` commands.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use anyhow::{Context, Result};
use weft_lab::netns::Netns;
use weft_tests::{Cluster, Node, wait_until};

/// Name of the bare underlay in the result table.
pub(crate) const UNDERLAY: &str = "underlay";
/// The pod CIDR of `bridged` and `routed`.
pub(crate) const POD_CIDR: &str = "10.244.0.0/16";
/// MTU of VXLAN on a 1500-byte underlay.
const MTU: u16 = 1450;
/// Link-local gateway of routed pods, which their node answers with proxy ARP.
const PROXY_GATEWAY: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);

/// A client and server between which traffic is measured.
#[derive(Clone)]
pub(crate) struct Path {
    /// The client's namespace.
    pub(crate) from: Netns,
    /// The server's namespace.
    pub(crate) to: Netns,
    /// The server's address.
    pub(crate) address: IpAddr,
}

/// Two nodes and the paths that are measured between their pods.
pub(crate) struct Setup {
    /// Name in the result table.
    pub(crate) name: &'static str,
    /// Path between two pods on the same node. `None` for the bare underlay.
    pub(crate) same_node: Option<Path>,
    /// Path between pods on different nodes.
    pub(crate) cross_node: Path,
    /// Removed on drop.
    pub(crate) cluster: Cluster,
}

/// Sets up the underlay without pods, which is the upper bound for any overlay's performance.
pub(crate) fn underlay() -> Result<Setup> {
    let cluster = Cluster::builder().nodes(2).stopped().start()?;
    let cross_node = Path {
        from: cluster.node(1).netns(),
        to: cluster.node(2).netns(),
        address: cluster.node(2).plan.address,
    };
    Ok(Setup { name: UNDERLAY, same_node: None, cross_node, cluster })
}

/// Sets up weft with the real agents and plugin.
pub(crate) fn weft(name: &'static str, fast_path: bool) -> Result<Setup> {
    let mode = if fast_path { "auto" } else { "off" };
    let cluster = Cluster::builder().nodes(2).env("FAST_PATH", mode).start()?;
    weft_on(name, cluster, fast_path)
}

/// Attaches the pods of a setup to a running cluster of two nodes.
pub(crate) fn weft_on(name: &'static str, cluster: Cluster, fast_path: bool) -> Result<Setup> {
    let pods = cluster.add_pods_on(&[1, 1, 2])?;
    cluster.assert_reachable(&pods)?;
    if fast_path {
        wait_for_programs(&cluster)?;
    }
    let path = |to: usize| Path {
        from: pods[0].netns(),
        to: pods[to].netns(),
        address: pods[to].address(),
    };
    Ok(Setup { name, same_node: Some(path(1)), cross_node: path(2), cluster })
}

/// Waits until all pods have the fast path.
pub(crate) fn wait_for_programs(cluster: &Cluster) -> Result<()> {
    for node in cluster.nodes() {
        for veth in node.veths()? {
            // The eBPF programs are attached to a veth a few seconds after its ADD.
            wait_until("the fast path", Duration::from_secs(20), || {
                Ok(node.exec(&["tc", "filter", "show", "dev", &veth, "ingress"])?.contains("weft"))
            })?;
        }
    }
    Ok(())
}

/// Whether egress traffic is masqueraded, as in every real cluster. Masquerading makes conntrack
/// track all connections, including those between pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Egress {
    /// No masquerading, so pods can reach only other pods.
    Closed,
    /// Egress traffic is masqueraded.
    Masqueraded,
}

/// Imitates flannel: a bridge on each node, and for each remote node a route, neighbor entry and
/// FDB entry on a VXLAN device.
pub(crate) fn bridged(name: &'static str, egress: Egress) -> Result<Setup> {
    let cluster = Cluster::builder().nodes(2).stopped().start()?;
    for (node, other) in pair(&cluster) {
        tunnel(node, other, egress)?;
        let own = node.plan.number;
        node.netns().ip(&format!(
            "link add pods type bridge\nlink set pods mtu {MTU} up\naddr add {}/24 dev pods\n",
            host(own, 1)
        ))?;
    }
    let pod = |number: usize, which: u8| -> Result<Netns> {
        let node = cluster.node(number);
        let netns = sandbox(node)?;
        node.netns().ip(&format!(
            "link add p{which} mtu {MTU} type veth peer name eth0 netns {}\nlink set p{which} master pods up\n",
            netns.name()
        ))?;
        netns.ip(&format!(
            "link set eth0 mtu {MTU} up\naddr add {}/24 dev eth0\nroute add default via {}\n",
            host(number, which),
            host(number, 1)
        ))?;
        Ok(netns)
    };
    let (same_node, cross_node) = paths(pod)?;
    Ok(Setup { name, same_node: Some(same_node), cross_node, cluster })
}

/// Returns `bridged` with flannel's iptables rules and with bridge netfilter, which kube-proxy needs.
pub(crate) fn flannel(name: &'static str) -> Result<Setup> {
    let setup = bridged(name, Egress::Closed)?;
    let rules = format!(
        "sysctl -w net.bridge.bridge-nf-call-iptables=1
         iptables -t nat -A POSTROUTING -s {POD_CIDR} ! -d {POD_CIDR} -j MASQUERADE --random-fully
         iptables -A FORWARD -s {POD_CIDR} -j ACCEPT
         iptables -A FORWARD -d {POD_CIDR} -j ACCEPT"
    );
    for node in setup.cluster.nodes() {
        node.exec(&["sh", "-ec", &rules])?;
    }
    Ok(setup)
}

/// Imitates Calico: no bridge, a route to each pod's veth, and the same tunnel as in `bridged`.
pub(crate) fn routed(name: &'static str, egress: Egress) -> Result<Setup> {
    let cluster = Cluster::builder().nodes(2).stopped().start()?;
    for (node, other) in pair(&cluster) {
        tunnel(node, other, egress)?;
    }
    let pod = |number: usize, which: u8| -> Result<Netns> {
        let node = cluster.node(number);
        let netns = sandbox(node)?;
        let (device, address) = (format!("p{which}"), host(number, which));
        node.netns().ip(&format!(
            "link add {device} mtu {MTU} type veth peer name eth0 netns {}\nlink set {device} up\n",
            netns.name()
        ))?;
        sysctl(node, &format!("net.ipv4.conf.{device}.proxy_arp=1"))?;
        // Set this before the first ARP request, because the kernel delays proxy ARP replies by a
        // random time.
        sysctl(node, &format!("net.ipv4.neigh.{device}.proxy_delay=0"))?;
        node.netns().ip(&format!("route add {address}/32 dev {device}\n"))?;
        netns.ip(&format!(
            "link set eth0 mtu {MTU} up\naddr add {address}/32 dev eth0\n\
             route add {PROXY_GATEWAY}/32 dev eth0 scope link\nroute add default via {PROXY_GATEWAY}\n"
        ))?;
        Ok(netns)
    };
    let (same_node, cross_node) = paths(pod)?;
    Ok(Setup { name, same_node: Some(same_node), cross_node, cluster })
}

/// Returns the paths from a pod on node 1 to another pod on node 1 and to a pod on node 2. `pod`
/// creates a pod.
fn paths(pod: impl Fn(usize, u8) -> Result<Netns>) -> Result<(Path, Path)> {
    let from = pod(1, 10)?;
    let path = |node: usize, which: u8| -> Result<Path> {
        Ok(Path { from: from.clone(), to: pod(node, which)?, address: host(node, which).into() })
    };
    Ok((path(1, 11)?, path(2, 10)?))
}

fn pair(cluster: &Cluster) -> [(&Node, &Node); 2] {
    let (one, two) = (cluster.node(1), cluster.node(2));
    [(one, two), (two, one)]
}

fn host(node: usize, part: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 244, u8::try_from(node).unwrap_or(u8::MAX), part)
}

fn vtep_mac(node: &Node) -> String {
    format!("02:00:00:00:00:{:02x}", node.plan.number)
}

/// Creates the VXLAN device and the route to the other node's pods.
fn tunnel(node: &Node, other: &Node, egress: Egress) -> Result<()> {
    sysctl(node, "net.ipv4.ip_forward=1")?;
    let remote = other.plan.number;
    node.netns().ip(&format!(
        "link add vx type vxlan id 1 dev eth0 local {own} dstport 8472 nolearning\n\
         link set vx address {mac} mtu {MTU} up\n\
         addr add {gateway}/32 dev vx\n\
         neigh add {next} lladdr {other} dev vx nud permanent\n\
         route add {next}/24 via {next} dev vx onlink\n",
        own = node.plan.address,
        mac = vtep_mac(node),
        gateway = host(node.plan.number, 0),
        next = host(remote, 0),
        other = vtep_mac(other),
    ))?;
    let to = other.plan.address.to_string();
    node.exec(&["bridge", "fdb", "append", &vtep_mac(other), "dev", "vx", "dst", &to])?;
    if egress == Egress::Masqueraded {
        node.exec(&[
            "nft",
            "table ip others { chain outside { type nat hook postrouting priority srcnat; \
             ip daddr 10.244.0.0/16 return; ip saddr 10.244.0.0/16 masquerade fully-random; }; }",
        ])?;
    }
    Ok(())
}

fn sandbox(node: &Node) -> Result<Netns> {
    let netns = Netns::named(node.sandbox()?.netns);
    netns.ip("link set lo up\n")?;
    Ok(netns)
}

fn sysctl(node: &Node, setting: &str) -> Result<()> {
    let (name, value) = setting.split_once('=').context("no `=`")?;
    let path = format!("/proc/sys/{}", name.replace('.', "/"));
    node.netns().run(|| std::fs::write(&path, value))?.with_context(|| path.clone())
}
