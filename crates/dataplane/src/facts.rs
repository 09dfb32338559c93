//! What the host tells: underlay address and MTU, overlaps. Pure functions of
//! an observation.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use weft_host::collections::CollectTree;
use weft_proto::Family;
use weft_proto::names::{
    BRIDGE, ENCRYPTION_OVERHEAD4, ENCRYPTION_OVERHEAD6, OVERHEAD4, OVERHEAD6, WIREGUARD,
    is_host_ifname,
};

use super::DataplaneConfig;
use super::desired::NodeFacts;
use super::model::{HostFacts, Kind, Link, Observed};
use super::tunnels::is_tunnel;
use weft_proto::settings::EncryptionMode;

/// Where kube-proxy in IPVS mode keeps the services' addresses, all of them local.
pub(crate) const SERVICES: &str = "kube-ipvs0";
/// Underlay MTU assumed when no underlay device is found.
const ETHERNET_MTU: u32 = 1500;

/// Where an MTU comes from, for reports.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Mtu {
    /// Of the overlay.
    pub value: u32,
    /// In words.
    pub source: String,
}

/// Own underlay addresses, preferred first: the steady ones, else any global address.
pub fn underlay(observed: &Observed, configured: &[IpAddr]) -> Vec<(String, IpNet)> {
    let mut out = steady(observed, configured);
    if out.is_empty() && configured.is_empty() {
        let global = || own(&observed.host).filter(|a| a.2);
        let first = global().find(|(_, net, _)| net.addr().is_ipv4()).or_else(|| global().next());
        out.extend(first.map(|(dev, net, _)| (dev.clone(), *net)));
    }
    out
}

/// The node's own addresses, where those of services are local as well, or the kernel cannot say
/// which are.
pub(crate) fn own_addresses(observed: &Observed, overlay: &[IpAddr]) -> Option<Vec<IpNet>> {
    if !observed.links.contains_key(SERVICES) && !weft_netlink::nft::fib::is_missing() {
        return None;
    }
    let host = own(&observed.host).filter(|(_, _, global)| *global);
    let single = host.map(|(_, net, _)| net.addr()).chain(overlay.iter().copied());
    let all: BTreeSet<_> =
        single.map(IpNet::from).chain(observed.host.local.iter().copied()).collect_tree();
    Some(all.into_iter().collect())
}

/// Those of them that have a reason: the configured ones, else those of the default routes,
/// IPv4 first. Any other may only have been there earlier than these.
pub fn steady(observed: &Observed, configured: &[IpAddr]) -> Vec<(String, IpNet)> {
    let found: Vec<_> = if configured.is_empty() {
        Family::ALL.into_iter().filter_map(|family| routed(observed, family)).collect()
    } else {
        let all = &observed.host.addrs;
        configured.iter().filter_map(|own| all.iter().find(|a| a.1.addr() == *own)).collect()
    };
    found.into_iter().map(|(dev, net, _)| (dev.clone(), *net)).collect()
}

/// What is on this machine's devices but for those of services.
fn own(host: &HostFacts) -> impl Iterator<Item = &(String, IpNet, bool)> {
    host.addrs.iter().filter(|(dev, ..)| dev != SERVICES)
}

/// All addresses of this machine but those of services.
pub(crate) fn addresses(host: &HostFacts) -> impl Iterator<Item = IpAddr> {
    own(host).map(|(_, net, _)| net.addr())
}

/// Those of them that stay. A deprecated one may work for hours: it counts as long as its device
/// has no other global one of its family.
pub(crate) fn lasting(host: &HostFacts) -> Vec<IpAddr> {
    let stays = |net: &IpNet| !host.deprecated.contains(&net.addr());
    let others = own(host).filter(|(_, net, global)| *global && stays(net));
    let others: BTreeSet<_> = others.map(|(dev, net, _)| (dev, Family::of_net(net))).collect_tree();
    own(host)
        .filter(|(dev, net, _)| stays(net) || !others.contains(&(dev, Family::of_net(net))))
        .map(|(_, net, _)| net.addr())
        .collect()
}

/// The address that goes with the default route: the one it names, on whatever device that is,
/// else one of its device.
fn routed(observed: &Observed, family: Family) -> Option<&(String, IpNet, bool)> {
    let host = &observed.host;
    let ways = || host.defaults.iter().filter(|way| way.0 == family);
    let (_, metric, dev, src) = ways().min_by_key(|(_, metric, ..)| *metric)?;
    let global = || host.addrs.iter().filter(|a| a.2 && Family::of_net(&a.1) == family);
    if let Some(named) = global().find(|(_, net, _)| Some(net.addr()) == *src) {
        return Some(named);
    }
    let first = global().find(|(name, ..)| name == dev);
    // With routing on the host, an address between it and one router is that wire's. Devices
    // that hold the addresses of services, as kube-proxy's, are down.
    let several = ways().any(|(_, other, name, _)| other == metric && name != dev);
    let of_wire = |net: &IpNet| several && net.max_prefix_len() - net.prefix_len() <= 2;
    let is_up = |name: &str| observed.links.get(name).is_some_and(|link| link.up);
    let on_no_wire: Vec<_> = global()
        .filter(|(name, net, _)| !carries(observed, name) && is_up(name) && !is_link_local(net))
        .collect();
    // Among several there are some that other nodes have as well, of a service say.
    let is_own = on_no_wire.len() == 1;
    first.filter(|(_, net, _)| !(is_own && of_wire(net))).or_else(|| on_no_wire.first().copied())
}

/// As resolvers on the node have it, the same on every node.
fn is_link_local(net: &IpNet) -> bool {
    matches!(net.addr(), IpAddr::V4(ip) if ip.is_link_local())
}

/// Devices that may have a router's advertisements to thank for a route or an address; and
/// `default`, which is what those begin with that come later.
pub(crate) fn routers<'a>(
    host: &'a HostFacts,
    underlay: Option<&'a str>,
) -> impl Iterator<Item = &'a str> {
    let defaults = host.defaults.iter().filter(|(family, ..)| *family == Family::V6);
    let defaults = defaults.map(|(_, _, dev, _)| &**dev);
    let lent = host.lent.iter().map(String::as_str);
    let all = underlay.into_iter().chain(defaults).chain(lent).filter(|dev| *dev != "lo");
    all.chain(["default"]).collect_tree::<BTreeSet<_>>().into_iter()
}

/// The setting that says whether IPv4 is forwarded at all. Whoever changes it sets that of every
/// device as well.
pub(crate) const IP_FORWARD: &str = "net/ipv4/ip_forward";

/// The setting that says whether a device takes router advertisements.
pub fn accept_ra(dev: &str) -> String {
    format!("net/ipv6/conf/{dev}/accept_ra")
}

/// The setting that says whether IPv4 comes in by a device only if a route leads to the sender.
pub(crate) fn rp_filter(dev: &str) -> String {
    format!("net/ipv4/conf/{dev}/rp_filter")
}

/// The setting that says for whom other devices answer ARP.
pub(crate) fn medium(dev: &str) -> String {
    format!("net/ipv4/conf/{dev}/medium_id")
}

/// The setting that says whether a device does without IPv6.
pub(crate) fn disable_ipv6(dev: &str) -> String {
    format!("net/ipv6/conf/{dev}/disable_ipv6")
}

/// The setting that says whether packets are forwarded that come in by a device.
pub(crate) fn forwarding(dev: &str) -> String {
    format!("net/ipv6/conf/{dev}/forwarding")
}

/// True for a device that packets can leave the node by: neither `lo` nor a dummy.
fn carries(observed: &Observed, dev: &str) -> bool {
    let dummy = |link: &Link| matches!(&link.kind, Kind::Other(kind) if kind == "dummy");
    dev != "lo" && !observed.links.get(dev).is_some_and(dummy)
}

/// The devices that packets between nodes leave by. With routing on the host (BGP) the underlay
/// address is on none of them but on `lo`, or on a dummy.
pub(crate) fn carriers<'a>(observed: &'a Observed, device: &'a str) -> Vec<&'a str> {
    if carries(observed, device) {
        return vec![device];
    }
    let defaults = observed.host.defaults.iter().map(|(_, _, dev, _)| dev.as_str());
    defaults.filter(|dev| carries(observed, dev)).collect()
}

/// The node's addresses from which nothing gets to other nodes, and why.
pub(crate) fn cut_off(observed: &Observed) -> BTreeMap<IpAddr, String> {
    let told = |(dev, net, _): &(String, IpNet, bool)| Some((net.addr(), ailing(observed, dev)?));
    own(&observed.host).filter_map(told).collect_tree()
}

/// What ails the devices by which packets leave from an address of this one, if none can send.
fn ailing(observed: &Observed, device: &str) -> Option<String> {
    let mut all = BTreeSet::new();
    for dev in carriers(observed, device) {
        let link = observed.links.get(dev).filter(|link| !link.carrier)?;
        let what = if link.up { "has no carrier" } else { "is down" };
        all.insert(format!("{dev} {what}"));
    }
    (!all.is_empty()).then(|| all.into_iter().collect::<Vec<_>>().join(", "))
}

/// Bytes that a packet of a pod grows by on its way to another node, over an underlay of this family.
pub fn overhead(underlay: Family, encryption: EncryptionMode) -> u32 {
    let (tunnel, encrypted) = match underlay {
        Family::V4 => (OVERHEAD4, ENCRYPTION_OVERHEAD4),
        Family::V6 => (OVERHEAD6, ENCRYPTION_OVERHEAD6),
    };
    if encryption == EncryptionMode::Off { tunnel } else { tunnel + encrypted }
}

/// The overlay MTU for an underlay device and what tunnels take of it.
pub fn mtu(observed: &Observed, device: Option<&str>, overhead: u32, fixed: Option<u32>) -> Mtu {
    if let Some(value) = fixed {
        return Mtu { value, source: "MTU".to_owned() };
    }
    let carriers = device.map(|dev| carriers(observed, dev)).unwrap_or_default();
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

/// All facts of the node, and where the MTU comes from.
pub(crate) fn node_facts(
    config: &DataplaneConfig,
    observed: &Observed,
    peers_ipv6: bool,
) -> (NodeFacts, Mtu) {
    let own = underlay(observed, &config.underlay);
    let device = own.first().map(|(dev, _)| dev.clone());
    let ipv6 = peers_ipv6 || own.first().is_some_and(|(_, net)| net.addr().is_ipv6());
    let overhead = overhead(Family::from_flag(ipv6), config.encryption);
    let mtu = mtu(observed, device.as_deref(), overhead, config.mtu);
    let sysctl = |path: &str| observed.sysctls.get(path).map(String::as_str);
    let facts = NodeFacts {
        name: config.node_name.clone(),
        id: config.node_id,
        underlay: own.iter().map(|(_, net)| *net).collect(),
        mtu: mtu.value,
        vxlan_port: config.vxlan_port,
        direct_routing: config.direct_routing,
        rp_filter_all: sysctl(&rp_filter("all")).and_then(|v| v.parse().ok()).unwrap_or(0),
        accepts_ra: routers(&observed.host, device.as_deref())
            .filter(|dev| sysctl(&accept_ra(dev)) == Some("1"))
            // A host that forwarded before us has no router by them, and is to have none.
            .filter(|dev| {
                observed.host.forwards_by_us
                    || sysctl(&forwarding(dev)) == Some("0")
                    || observed.host.advertised.contains(*dev)
            })
            .map(str::to_owned)
            .collect(),
        lightweight: config.lightweight,
        fast_path: config.fast_path,
        // Connections that were masqueraded to flannel's address outlive the takeover, so a /128 stays.
        avoids_anycast: config.before.is_some()
            || (observed.addrs.keys()).any(|(dev, net)| dev == BRIDGE && net.prefix_len() == 128),
        device,
    };
    (facts, mtu)
}

/// What of the host is in the way of one of `ranges`, with a description: routes into it,
/// and networks of the host itself. A route that only contains it (`10.0.0.0/8` of a VPN)
/// takes nothing from pods: theirs are more specific.
pub fn overlaps(host: &HostFacts, ranges: &[IpNet]) -> Vec<(IpNet, String)> {
    let inside = |net: &IpNet| ranges.iter().any(|range| range.contains(net));
    let around = |net: &IpNet| ranges.iter().any(|range| net.contains(range));
    let routes = host.routes.iter().filter(|route| inside(&route.net));
    let routes = routes.map(|route| (route.net, route.to_string()));
    let addrs = host.addrs.iter().filter(|(_, net, _)| inside(&net.addr().into()) || around(net));
    let addrs = addrs.map(|(dev, net, _)| (net.trunc(), format!("address {net} of {dev}")));
    routes.chain(addrs).collect()
}

/// True for a device that we or the shim made.
pub fn is_ours(name: &str) -> bool {
    [BRIDGE, WIREGUARD].contains(&name) || is_tunnel(name) || is_host_ifname(name)
}
