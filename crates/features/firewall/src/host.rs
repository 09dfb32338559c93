//! What the firewall must know about this node's interfaces and addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use weft_netlink::route::{self, Address, Link, Mac};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::{NETLINK_NETFILTER, NETLINK_ROUTE, RTM_GETADDR};
use weft_nftables::layout::tables::API_VIP;
use weft_nftables::read::{Criterion, End, ParsedRule, Scope, for_each_rule};
use weft_proto::Family;
use weft_proto::names::{BRIDGE, IPVS_DEVICE, WIREGUARD, is_host_ifname};

/// The name prefixes of the private bridges of container engines and hypervisors.
const PRIVATE_BRIDGE_PREFIXES: [&str; 8] =
    ["docker", "podman", "cni", "nomad", "virbr", "lxcbr", "lxdbr", "incusbr"];
/// Docker names the bridge of a network `br-` and this many hexadecimal digits.
const DOCKER_ID_LEN: usize = 12;
const MAX_SOURCE_ADDRESSES: usize = 32;
/// The link kinds of VPNs.
const VPN_KINDS: [&str; 4] = ["wireguard", "tun", "ovpn", "ovpn-dco"];

/// What a table needs that is written early in the boot, before the network is configured.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredHost {
    addresses: BTreeSet<IpAddr>,
    private_bridges: BTreeSet<String>,
    api_vips: BTreeSet<SocketAddr>,
}

impl StoredHost {
    pub(crate) fn new(host: &Host) -> Self {
        Self {
            addresses: host.source_addresses.clone(),
            private_bridges: host.private_bridges.clone(),
            api_vips: host.api_vips.clone(),
        }
    }

    pub(crate) fn add_to(self, host: &mut Host) {
        for address in self.addresses {
            host.addresses.entry(address).or_default();
        }
        host.private_bridges.extend(self.private_bridges);
        host.api_vips.extend(self.api_vips);
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Host {
    /// The interface of each of this node's addresses.
    pub addresses: BTreeMap<IpAddr, String>,
    /// The addresses from which this node may connect to other machines.
    pub source_addresses: BTreeSet<IpAddr>,
    /// Whether the node has an address in a VPN other than weft's.
    pub has_vpn: bool,
    /// The bridges that have no NIC, whatever their names are.
    pub virtual_bridges: BTreeSet<String>,
    /// The broadcast addresses of this node's IPv4 subnets.
    pub broadcast_addresses: BTreeSet<IpAddr>,
    /// The addresses of Services that kube-proxy in IPVS mode has made local.
    pub ipvs_addresses: BTreeSet<IpAddr>,
    /// The bridges that have only this node's containers or VMs.
    pub private_bridges: BTreeSet<String>,
    /// The other bridges that pass frames between ports, each with its own MAC and those of its ports.
    pub shared_bridges: BTreeMap<String, BTreeSet<Mac>>,
    /// The addresses and ports that `agent api-vip` translates on this node.
    pub api_vips: BTreeSet<SocketAddr>,
}

impl Host {
    pub(crate) fn read() -> Result<Self, NetlinkError> {
        let mut socket = NetlinkSocket::open(NETLINK_ROUTE)?;
        let links =
            socket.retry_or_accept(|socket| socket.query(&route::dump_links(), Link::parse))?;
        let addresses = socket.retry_or_accept(|socket| {
            socket.query(&route::dump(RTM_GETADDR, None), Address::parse)
        })?;
        Ok(Self { api_vips: read_api_vips()?, ..Self::from_links(&links, &addresses) })
    }

    pub(crate) fn from_links(links: &[Link], addresses: &[Address]) -> Self {
        let mut host = Self::default();
        let names = BTreeMap::from_iter(links.iter().map(|link| (link.index, link.name.as_str())));
        for Address { link, address, prefix_len, .. } in addresses {
            match names.get(link) {
                Some(&IPVS_DEVICE) => {
                    host.ipvs_addresses.insert(*address);
                }
                Some(name) if !is_host_ifname(name) => {
                    host.addresses.insert(*address, (*name).to_owned());
                    host.broadcast_addresses.extend(broadcast_address(*address, *prefix_len));
                }
                _ => {}
            }
        }
        for bridge in links.iter().filter(|link| link.kind == "bridge" && link.name != BRIDGE) {
            let ports =
                Vec::from_iter(links.iter().filter(|link| link.master == Some(bridge.index)));
            let is_virtual = ports.iter().all(|port| ["veth", "tun"].contains(&port.kind.as_str()));
            if is_virtual {
                host.virtual_bridges.insert(bridge.name.clone());
            }
            if is_virtual && has_private_name(&bridge.name) {
                host.private_bridges.insert(bridge.name.clone());
            } else if ports.len() > 1 {
                let macs = ports.into_iter().chain([bridge]).map(|link| link.mac);
                host.shared_bridges.insert(bridge.name.clone(), macs.collect());
            }
        }
        let is_external = |link: &&Link| {
            let name = link.name.as_str();
            let is_own = name.starts_with(BRIDGE) || name == WIREGUARD || is_host_ifname(name);
            !is_own && name != IPVS_DEVICE && !host.virtual_bridges.contains(name)
        };
        let mut sources = Vec::new();
        for link in links.iter().filter(is_external) {
            let found = list_source_addresses(link, addresses);
            host.has_vpn |= !found.is_empty() && VPN_KINDS.contains(&link.kind.as_str());
            sources.extend(found);
        }
        host.source_addresses = sources.into_iter().take(MAX_SOURCE_ADDRESSES).collect();
        host
    }
}

fn list_source_addresses(link: &Link, all: &[Address]) -> Vec<IpAddr> {
    let is_link_local = |it: &Address| match it.address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    let mut own =
        Vec::from_iter(all.iter().filter(|it| it.link == link.index && !it.address.is_loopback()));
    // Every container's veth has a link-local address. VRRP over IPv6 needs that of the uplink.
    if own.iter().all(|it| is_link_local(it)) {
        return Vec::new();
    }
    // A /32 beside a subnet is a floating IP. The kernel does not choose it, and a tenant may have requested it.
    let has_subnet = own.iter().any(|it| it.address.is_ipv4() && it.prefix_len < 32);
    own.retain(|it| {
        it.address.is_ipv6() || !(is_link_local(it) || (has_subnet && it.prefix_len == 32))
    });
    own.iter().map(|it| it.address).collect()
}

/// Returns `None` for IPv6, and for a /31 or /32 (RFC 3021).
fn broadcast_address(address: IpAddr, prefix_len: u8) -> Option<IpAddr> {
    let subnet = IpNet::new(address, prefix_len).ok()?;
    (address.is_ipv4() && prefix_len < 31).then(|| subnet.broadcast())
}

fn has_private_name(name: &str) -> bool {
    let is_docker_id = |id: &str| id.len() == DOCKER_ID_LEN && u64::from_str_radix(id, 16).is_ok();
    PRIVATE_BRIDGE_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        || name.strip_prefix("br-").is_some_and(is_docker_id)
}

/// Reads the DNAT rules of `agent api-vip`. Standby nodes have them too, so a failover needs no agent.
fn read_api_vips() -> Result<BTreeSet<SocketAddr>, NetlinkError> {
    NetlinkSocket::open(NETLINK_NETFILTER)?.retry_or_accept(|socket| {
        let mut found = BTreeSet::new();
        for (family, table) in Family::ALL.into_iter().zip(API_VIP) {
            let scope = Scope::table(family.af_number(), table);
            for_each_rule(socket, scope, |rule| found.extend(destination_of(&rule)))?;
        }
        Ok(found)
    })
}

fn destination_of(rule: &ParsedRule) -> Option<SocketAddr> {
    let port = rule.required().find_map(|criterion| match criterion {
        Criterion::Port(End::Destination, ranges) => Some(*ranges.first()?.start()),
        _ => None,
    })?;
    Some(SocketAddr::new(rule.networks().next()?.addr(), port))
}
