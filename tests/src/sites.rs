//! Places nodes behind NAT routers. All sites use the same private subnet, and each router lets in
//! only replies.

use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Result, bail};
use weft_lab::netns::Netns;

use crate::Cluster;

/// How a router's NAT assigns source ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortMapping {
    /// Preserves the source port where possible, like most routers.
    Preserved,
    /// Picks a random port for each destination (symmetric NAT), so peers cannot learn which port
    /// to dial.
    Random,
}

/// The NAT router of a site. The cluster removes its namespace on drop.
#[derive(Debug)]
pub struct Router {
    netns: Netns,
    /// Address of the underlay bridge, which plays the role of the internet.
    gateway: Ipv4Addr,
}

impl Router {
    /// Moves `nodes` behind a new router, which takes the first node's underlay address. Their
    /// agents must not have been started.
    pub fn in_front_of(cluster: &mut Cluster, nodes: &[usize], ports: PortMapping) -> Result<Self> {
        let (underlay, first) = (cluster.underlay(), cluster.node(nodes[0]).plan.clone());
        let IpAddr::V4(gateway) = cluster.plan.gateway else {
            bail!("NAT requires an IPv4 underlay")
        };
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
        let random = if ports == PortMapping::Random { "fully-random" } else { "" };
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

    /// Forwards the mesh and WireGuard ports to the first node.
    pub fn forward_ports(&self) -> Result<()> {
        let rules = "insert rule ip home through ct status dnat accept; \
             add chain ip home ports { type nat hook prerouting priority -100; }; \
             add rule ip home ports iifname wan udp dport { 6783, 6786 } dnat to 192.168.1.21";
        self.netns.exec(&["nft", rules]).map(drop)
    }

    /// Simulates a router restart that flushes conntrack and keeps the public address.
    pub fn restart(&self) -> Result<()> {
        self.netns.exec(&["conntrack", "--flush"]).map(drop)
    }

    /// Simulates a router restart that loses all NAT mappings and changes the last octet of the
    /// public address to `host`.
    pub fn restart_as(&self, host: u8) -> Result<()> {
        let [a, b, c, _] = self.gateway.octets();
        // Removing the address also removes the masquerading conntrack entries that used it.
        self.netns.ip(&format!(
            "address flush dev wan\naddress add {a}.{b}.{c}.{host}/24 dev wan\n\
             route replace default via {}\n",
            self.gateway
        ))
    }
}
