//! Nodes behind home routers: each site has the same private network, and its router lets in only
//! answers.

use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Result, bail};
use weft_lab::netns::Netns;

use crate::Cluster;

/// What a router does with source ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ports {
    /// It keeps them where it can, as most do.
    Kept,
    /// It chooses another for each destination: nobody can be told where to call.
    Random,
}

/// The router of a site. The cluster removes its namespace.
#[derive(Debug)]
pub struct Router {
    netns: Netns,
    /// The underlay's bridge stands for the internet, and this is its address.
    gateway: Ipv4Addr,
}

impl Router {
    /// Moves nodes whose agents have not started behind a new router. It gets the address that the
    /// first of them had.
    pub fn before(cluster: &mut Cluster, nodes: &[usize], ports: Ports) -> Result<Self> {
        let (underlay, first) = (cluster.underlay(), cluster.node(nodes[0]).plan.clone());
        let IpAddr::V4(gateway) = cluster.plan.gateway else { bail!("NAT is for IPv4") };
        let netns = Netns::named(format!("{}router", first.netns));
        netns.create()?;
        let bridges: serde_json::Value =
            serde_json::from_str(&underlay.exec(&["ip", "-j", "link", "show", "type", "bridge"])?)?;
        let bridge = bridges[0]["ifname"].as_str().unwrap_or_default();
        let (port, name) = (format!("r{}", first.number), netns.name());
        underlay.ip(&format!(
            "link add {port} type veth peer name wan netns {name}\nlink set {port} master {bridge} up\n"
        ))?;
        netns.ip(&format!(
            "link add lan type bridge\naddress add 192.168.1.1/24 dev lan\nlink set lan up\n\
             address add {}/24 dev wan\nlink set wan up\nroute add default via {gateway}\n",
            first.address
        ))?;
        netns.exec(&["sysctl", "-qw", "net.ipv4.ip_forward=1"])?;
        let random = if ports == Ports::Random { "fully-random" } else { "" };
        netns.exec(&["nft", &format!(
            "table ip home {{ \
             chain out {{ type nat hook postrouting priority 100; oifname wan masquerade {random}; }}; \
             chain in {{ type filter hook input priority 0; iifname wan ct state new drop; }}; \
             chain through {{ type filter hook forward priority 0; iifname wan ct state new drop; }}; }}"
        )])?;
        for (number, host) in nodes.iter().zip(21..) {
            let (node, address) = (cluster.node_mut(*number), IpAddr::from([192, 168, 1, host]));
            underlay.ip(&format!("link set {} netns {name}\n", node.plan.port))?;
            netns.ip(&format!("link set {} master lan up\n", node.plan.port))?;
            node.netns().ip(&format!(
                "address flush dev eth0\naddress add {address}/24 dev eth0\n\
                 route replace default via 192.168.1.1\n"
            ))?;
            (node.plan.address, node.spec_mut().address) = (address, address);
        }
        Ok(Self { netns, gateway })
    }

    /// The ports of mesh and encryption lead to the first node.
    pub fn forward_ports(&self) -> Result<()> {
        let rules = "insert rule ip home through ct status dnat accept; \
             add chain ip home ports { type nat hook prerouting priority -100; }; \
             add rule ip home ports iifname wan udp dport { 6783, 6786 } dnat to 192.168.1.21";
        self.netns.exec(&["nft", rules]).map(drop)
    }

    /// It forgets all connections, and keeps its address.
    pub fn restart(&self) -> Result<()> {
        self.netns.exec(&["conntrack", "--flush"]).map(drop)
    }

    /// It forgets all connections, and comes back as host `host` of the underlay.
    pub fn restart_as(&self, host: u8) -> Result<()> {
        let [a, b, c, _] = self.gateway.octets();
        // With its address, masquerading ends the connections that had it.
        self.netns.ip(&format!(
            "address flush dev wan\naddress add {a}.{b}.{c}.{host}/24 dev wan\n\
             route replace default via {}\n",
            self.gateway
        ))
    }
}
