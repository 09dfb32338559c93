//! Derives host facts (underlay address, MTU, overlaps) from the observed state. Everything here is
//! pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use weft_netlink::uapi::RTPROT_KERNEL;
use weft_proto::Family;
use weft_proto::names::{
    BRIDGE, CANARY_POD_VETH, CANARY_VETH, ENCRYPTION_OVERHEAD4, ENCRYPTION_OVERHEAD6, IPVS_DEVICE,
    OVERHEAD4, OVERHEAD6, WIREGUARD, is_host_ifname,
};

use super::DataplaneConfig;
use super::desired::NodeFacts;
use super::model::{HostFacts, Link, LinkKind, Observed};
use super::sysctl_paths::{accept_ra_path, ipv6_forwarding_path, rp_filter_path};
use super::tunnels::is_tunnel;
use weft_proto::settings::EncryptionMode;

/// Underlay MTU assumed when no underlay device is found.
const ETHERNET_MTU: u32 = 1500;

/// The overlay MTU and how it was derived.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Mtu {
    /// The overlay MTU in bytes.
    pub value: u32,
    /// Human-readable derivation, for reports.
    pub source: String,
}

/// Returns the node's underlay addresses in order of preference: the stable ones, or else any
/// global address.
pub fn underlay(observed: &Observed, configured: &[IpAddr]) -> Vec<(String, IpNet)> {
    let mut out = stable_underlay(observed, configured);
    if out.is_empty() && configured.is_empty() {
        let global = || node_addrs(&observed.host).filter(|a| a.2);
        let first = global().find(|(_, net, _)| net.addr().is_ipv4()).or_else(|| global().next());
        out.extend(first.map(|(dev, net, _)| (dev.clone(), *net)));
    }
    out
}

/// Returns an explicit list of the node's addresses if the firewall cannot rely on a `fib` lookup,
/// either because IPVS service addresses are local too or because the kernel lacks `fib`.
pub(crate) fn explicit_node_addresses(
    observed: &Observed,
    overlay: &[IpAddr],
) -> Option<Vec<IpNet>> {
    if !observed.links.contains_key(IPVS_DEVICE) && !weft_nftables::fib::is_missing() {
        return None;
    }
    let host = node_addrs(&observed.host).filter(|(_, _, global)| *global);
    let single = host.map(|(_, net, _)| net.addr()).chain(overlay.iter().copied());
    let all: BTreeSet<_> =
        single.map(IpNet::from).chain(observed.host.local.iter().copied()).collect();
    Some(all.into_iter().collect())
}

/// Returns the configured underlay addresses, or else those of the default routes, IPv4 first. Any
/// other address may just have come up earlier than these.
pub fn stable_underlay(observed: &Observed, configured: &[IpAddr]) -> Vec<(String, IpNet)> {
    let found: Vec<_> = if configured.is_empty() {
        Family::ALL
            .into_iter()
            .filter_map(|family| default_route_address(observed, family))
            .collect()
    } else {
        let all = &observed.host.addrs;
        configured.iter().filter_map(|own| all.iter().find(|a| a.1.addr() == *own)).collect()
    };
    found.into_iter().map(|(dev, net, _)| (dev.clone(), *net)).collect()
}

/// Returns the addresses of all foreign devices except [`IPVS_DEVICE`].
fn node_addrs(host: &HostFacts) -> impl Iterator<Item = &(String, IpNet, bool)> {
    host.addrs.iter().filter(|(dev, ..)| dev != IPVS_DEVICE)
}

/// Returns all of the host's addresses except IPVS service addresses.
pub(crate) fn addresses(host: &HostFacts) -> impl Iterator<Item = IpAddr> {
    node_addrs(host).map(|(_, net, _)| net.addr())
}

/// Returns the host's addresses without deprecated ones that have a successor. A deprecated address
/// may work for hours, so it counts until its device has another global address of the same family.
pub(crate) fn usable_addresses(host: &HostFacts) -> Vec<IpAddr> {
    let is_preferred = |net: &IpNet| !host.deprecated.contains(&net.addr());
    let successors = node_addrs(host).filter(|(_, net, global)| *global && is_preferred(net));
    let successors: BTreeSet<_> =
        successors.map(|(dev, net, _)| (dev, Family::of_net(net))).collect();
    node_addrs(host)
        .filter(|(dev, net, _)| {
            is_preferred(net) || !successors.contains(&(dev, Family::of_net(net)))
        })
        .map(|(_, net, _)| net.addr())
        .collect()
}

/// Returns the interfaces of IPv4 default routes that have only /30 or /31 addresses, each with the route's
/// preferred source if that is on another device. Routed data centers often do not route a link's address.
/// SNAT cannot depend on the route, so all other routes through the interface must have that source too.
pub(crate) fn snat_sources(observed: &Observed) -> Vec<(String, std::net::Ipv4Addr)> {
    let host = &observed.host;
    let mut defaults = Vec::from_iter(&host.defaults);
    defaults.sort_by_key(|(_, metric, dev, _)| (dev, metric));
    defaults.retain(|(family, ..)| *family == Family::V4);
    defaults.dedup_by(|next, first| next.2 == first.2);
    let select = |(_, _, dev, src): &(Family, u32, String, Option<IpAddr>)| {
        let Some(IpAddr::V4(source)) = *src else { return None };
        let on_device =
            host.addrs.iter().filter(|(name, net, _)| name == dev && net.addr().is_ipv4());
        let mut own = on_device.map(|(_, net, _)| net).peekable();
        let is_link_address =
            |net: &IpNet| matches!(net.prefix_len(), 30 | 31) && net.addr() != source;
        let routes = host.routes.iter().filter(|it| it.dev == *dev && it.net.addr().is_ipv4());
        let is_only_source =
            routes.filter(|it| it.protocol != RTPROT_KERNEL).all(|it| it.src == *src);
        (is_only_source && own.peek().is_some() && own.all(is_link_address))
            .then(|| (dev.clone(), source))
    };
    defaults.into_iter().filter_map(select).collect()
}

/// Returns the address that belongs to the default route: its preferred source, on whichever device
/// that is, or else an address of its output device.
fn default_route_address(observed: &Observed, family: Family) -> Option<&(String, IpNet, bool)> {
    let host = &observed.host;
    let defaults = || host.defaults.iter().filter(|route| route.0 == family);
    let (_, metric, dev, src) = defaults().min_by_key(|(_, metric, ..)| *metric)?;
    let global = || host.addrs.iter().filter(|a| a.2 && Family::of_net(&a.1) == family);
    if let Some(preferred) = global().find(|(_, net, _)| Some(net.addr()) == *src) {
        return Some(preferred);
    }
    let first = global().find(|(name, ..)| name == dev);
    // With routing on the host, a point-to-point address toward one router identifies that link,
    // not the node. Devices that hold service addresses, such as kube-proxy's, are down.
    let is_multipath = defaults().any(|(_, other, name, _)| other == metric && name != dev);
    let is_point_to_point =
        |net: &IpNet| is_multipath && net.max_prefix_len() - net.prefix_len() <= 2;
    let is_up = |name: &str| observed.links.get(name).is_some_and(|link| link.up);
    let on_virtual_device: Vec<_> = global()
        .filter(|(name, net, _)| {
            !can_be_uplink(observed, name) && is_up(name) && !is_link_local(net)
        })
        .collect();
    // If there are several candidates, some are shared with other nodes, such as service addresses.
    let is_unique = on_virtual_device.len() == 1;
    first
        .filter(|(_, net, _)| !(is_unique && is_point_to_point(net)))
        .or_else(|| on_virtual_device.first().copied())
}

/// Returns true for an IPv4 link-local address. Node-local DNS resolvers use the same one on every
/// node.
fn is_link_local(net: &IpNet) -> bool {
    matches!(net.addr(), IpAddr::V4(ip) if ip.is_link_local())
}

/// Returns the devices whose routes or addresses may depend on router advertisements, plus
/// `default`, whose sysctls new devices inherit.
pub(crate) fn ra_dependent_devices<'a>(
    host: &'a HostFacts,
    underlay: Option<&'a str>,
) -> impl Iterator<Item = &'a str> {
    let defaults = host.defaults.iter().filter(|(family, ..)| *family == Family::V6);
    let defaults = defaults.map(|(_, _, dev, _)| &**dev);
    let dynamic = host.dynamic_ipv6.iter().map(String::as_str);
    let all = underlay.into_iter().chain(defaults).chain(dynamic).filter(|dev| *dev != "lo");
    all.chain(["default"]).collect::<BTreeSet<_>>().into_iter()
}

/// Returns true if packets can leave the node through `dev`, that is, it is neither `lo` nor a
/// dummy device.
fn can_be_uplink(observed: &Observed, dev: &str) -> bool {
    let dummy = |link: &Link| matches!(&link.kind, LinkKind::Other(kind) if kind == "dummy");
    dev != "lo" && !observed.links.get(dev).is_some_and(dummy)
}

/// Returns the uplinks for an address on `device`. With routing on the host (BGP), the underlay
/// address is on `lo` or a dummy device, and the uplinks are the devices of the default routes.
pub(crate) fn uplinks_of<'a>(observed: &'a Observed, device: &'a str) -> Vec<&'a str> {
    if can_be_uplink(observed, device) {
        return vec![device];
    }
    let defaults = observed.host.defaults.iter().map(|(_, _, dev, _)| dev.as_str());
    defaults.filter(|dev| can_be_uplink(observed, dev)).collect()
}

/// Returns the node's addresses that have no working uplink, each with the reason.
pub(crate) fn uplink_failures(observed: &Observed) -> BTreeMap<IpAddr, String> {
    let with_reason = |(dev, net, _): &(String, IpNet, bool)| {
        Some((net.addr(), describe_uplink_failure(observed, dev)?))
    };
    node_addrs(&observed.host).filter_map(with_reason).collect()
}

/// Describes the state of the uplinks of `device` if none of them can send.
fn describe_uplink_failure(observed: &Observed, device: &str) -> Option<String> {
    let mut all = BTreeSet::new();
    for dev in uplinks_of(observed, device) {
        let link = observed.links.get(dev).filter(|link| !link.carrier)?;
        let what = if link.up { "has no carrier" } else { "is down" };
        all.insert(format!("{dev} {what}"));
    }
    (!all.is_empty()).then(|| all.into_iter().collect::<Vec<_>>().join(", "))
}

/// Returns the encapsulation overhead in bytes for an underlay of the given family.
pub fn overhead(underlay: Family, encryption: EncryptionMode) -> u32 {
    let (tunnel, encrypted) = match underlay {
        Family::V4 => (OVERHEAD4, ENCRYPTION_OVERHEAD4),
        Family::V6 => (OVERHEAD6, ENCRYPTION_OVERHEAD6),
    };
    if encryption == EncryptionMode::Off { tunnel } else { tunnel + encrypted }
}

/// Returns the overlay MTU: `fixed` if it is set, or else the smallest uplink MTU minus `overhead`.
pub fn overlay_mtu(
    observed: &Observed,
    device: Option<&str>,
    overhead: u32,
    fixed: Option<u32>,
) -> Mtu {
    if let Some(value) = fixed {
        return Mtu { value, source: "MTU".to_owned() };
    }
    let carriers = device.map_or_default(|dev| uplinks_of(observed, dev));
    let mtus = carriers.iter().filter_map(|dev| Some((*dev, observed.links.get(*dev)?.mtu)));
    match mtus.min_by_key(|(_, mtu)| *mtu) {
        Some((dev, mtu)) => Mtu {
            value: mtu.saturating_sub(overhead),
            source: format!("{dev} ({mtu}) - {overhead}"),
        },
        None => Mtu {
            value: ETHERNET_MTU - overhead,
            source: format!("no underlay device found, assumed {ETHERNET_MTU} - {overhead}"),
        },
    }
}

/// Derives this node's underlay device and addresses, and the overlay MTU, from the observed kernel
/// state.
pub(crate) fn node_facts(
    config: &DataplaneConfig,
    observed: &Observed,
    peers_ipv6: bool,
) -> (NodeFacts, Mtu) {
    let own = underlay(observed, &config.underlay);
    let device = own.first().map(|(dev, _)| dev.clone());
    let ipv6 = peers_ipv6 || own.first().is_some_and(|(_, net)| net.addr().is_ipv6());
    let overhead = overhead(Family::from_flag(ipv6), config.encryption);
    let mtu = overlay_mtu(observed, device.as_deref(), overhead, config.mtu);
    let sysctl = |path: &str| observed.sysctls.get(path).map(String::as_str);
    let facts = NodeFacts {
        name: config.node_name.clone(),
        id: config.node_id,
        underlay: own.iter().map(|(_, net)| *net).collect(),
        mtu: mtu.value,
        vxlan_port: config.vxlan_port,
        direct_networks: if config.direct_routing { own.clone() } else { Vec::new() },
        rp_filter_all: sysctl(&rp_filter_path("all")).and_then(|v| v.parse().ok()).unwrap_or(0),
        accepts_ra: ra_dependent_devices(&observed.host, device.as_deref())
            .filter(|dev| sysctl(&accept_ra_path(dev)) == Some("1"))
            // A host that already forwarded before weft ignores router advertisements, and must
            // keep doing so.
            .filter(|dev| {
                observed.host.weft_enabled_forwarding
                    || sysctl(&ipv6_forwarding_path(dev)) == Some("0")
                    || observed.host.advertised.contains(*dev)
            })
            .map(str::to_owned)
            .collect(),
        lightweight: config.lightweight,
        // Connections that were masqueraded to flannel's address outlive the takeover, so a /128 stays.
        avoids_anycast: config.previous_cni.is_some()
            || (observed.addrs.keys()).any(|(dev, net)| dev == BRIDGE && net.prefix_len() == 128),
        device,
    };
    (facts, mtu)
}

/// Returns the host objects that conflict with one of `ranges`, each with a description: routes
/// into a range, and the host's own subnets. A route that merely covers a range (such as a VPN's
/// `10.0.0.0/8`) does not conflict, because pod routes are more specific.
pub fn overlaps(host: &HostFacts, ranges: &[IpNet]) -> Vec<(IpNet, String)> {
    let inside = |net: &IpNet| ranges.iter().any(|range| range.contains(net));
    let covers = |net: &IpNet| ranges.iter().any(|range| net.contains(range));
    let routes = host.routes.iter().filter(|route| inside(&route.net));
    let routes = routes.map(|route| (route.net, route.to_string()));
    let addrs = host.addrs.iter().filter(|(_, net, _)| inside(&net.addr().into()) || covers(net));
    let addrs = addrs.map(|(dev, net, _)| (net.trunc(), format!("address {net} of {dev}")));
    routes.chain(addrs).collect()
}

/// Returns true for a device that the agent or the CNI plugin created.
pub fn is_weft_device(name: &str) -> bool {
    [BRIDGE, WIREGUARD, CANARY_VETH, CANARY_POD_VETH].contains(&name)
        || is_tunnel(name)
        || is_host_ifname(name)
}
