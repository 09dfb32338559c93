//! From the agent's intent to kernel objects: a pure function.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use weft_host::collections::CollectTree;
use weft_proto::Family;
use weft_proto::api::{Condition, Health, Reason};
use weft_proto::id::NodeId;
use weft_proto::names::{BRIDGE, VXLAN, bridge_mac, vxlan_mac};

use super::facts::{IP_FORWARD, accept_ra, disable_ipv6, forwarding, medium, rp_filter};
use super::intent::{Intent, PodIntent};
use super::model::{Kind, LinkSpec, Mac, Nexthop, Route, RouteKey, Target};
use super::peers;
use super::tunnels::{VXLAN6, device};
use weft_netlink::devconf::UNKNOWN_MEDIUM;

/// Metric of routes that lead nowhere: after every other one, also of the same destination. A block
/// may be a single address, and that a pod's.
pub(crate) const NOWHERE_METRIC: u32 = 65_535;

/// What a node knows besides the intent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeFacts {
    /// Node name: the bridge's MAC comes from it.
    pub name: String,
    /// Identity: the VXLAN device's MAC comes from it.
    pub id: NodeId,
    /// Underlay device, if one was found.
    pub device: Option<String>,
    /// Own underlay addresses with their on-link prefixes, preferred first.
    pub underlay: Vec<IpNet>,
    /// Overlay MTU.
    pub mtu: u32,
    /// VXLAN port.
    pub vxlan_port: u16,
    /// Plain routes to on-link peers.
    pub direct_routing: bool,
    /// `net.ipv4.conf.all.rp_filter`: what counts is the larger of it and the device's.
    pub rp_filter_all: u8,
    /// Devices that take router advertisements, but not (accept_ra is 1) once we forward.
    pub accepts_ra: Vec<String>,
    /// The kernel has lightweight tunnels (see [`tunnels`](super::tunnels)).
    pub lightweight: bool,
    /// The fast path is on.
    pub fast_path: bool,
    /// The bridge gets its IPv6 address as a /128. With the range's length, the kernel would claim
    /// the range's first address as subnet-router anycast, and flannel gives that one to a node.
    pub avoids_anycast: bool,
}

/// A pod's wiring on the host side.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodWiring {
    /// MAC of the pod's interface.
    pub mac: Mac,
    /// Its addresses.
    pub addresses: Vec<IpAddr>,
    /// It has host ports: 127.0.0.1 of the node is to reach it.
    pub local_net: bool,
}

/// What should be there.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Desired {
    /// Bridge and devices of tunnels; empty until there is a range to serve.
    pub links: BTreeMap<String, LinkSpec>,
    /// Addresses of these.
    pub addrs: BTreeSet<(String, IpNet)>,
    /// Ranges of the pod network.
    pub ranges: Vec<IpNet>,
    /// Peers' gateways on the devices of tunnels.
    pub neighs: BTreeMap<(&'static str, IpAddr), Mac>,
    /// Where the tunnels to peers end, by device and MAC, unless nexthops say it.
    pub forwarding: BTreeMap<(&'static str, Mac), IpAddr>,
    /// One per peer and family.
    pub nexthops: BTreeMap<u32, Nexthop>,
    /// One per block, and the blackholes.
    pub routes: BTreeMap<RouteKey, Route>,
    /// Path below `/proc/sys/` and value.
    pub sysctls: BTreeMap<String, String>,
    /// What is wrong with the intent itself.
    pub conditions: Vec<Condition>,
    /// Two peers want the same neighbour, nexthop object or route: who gets it depends on
    /// their order.
    pub contended: bool,
}

impl Desired {
    /// What the node sends to the pod network from, in one of the families.
    pub(crate) fn source(&self, family: Family) -> Option<IpAddr> {
        source(self.addrs.iter().map(|(_, net)| net.addr()), family)
    }
}

/// The same from the node's own addresses.
pub fn source(own: impl Iterator<Item = IpAddr>, family: Family) -> Option<IpAddr> {
    own.filter(|own| Family::of(*own) == family).min()
}

/// The pods' share of what should be there, by the names of their host ends: changes often, apart
/// from the rest.
pub type DesiredPods = BTreeMap<String, PodWiring>;

/// Everything but the pods.
pub fn desired(intent: &Intent, facts: &NodeFacts) -> Desired {
    if intent.ranges.is_empty() {
        return Desired::default();
    }
    let vxlan = Kind::Vxlan { port: facts.vxlan_port, external: facts.lightweight };
    let vxlan = spec(vxlan, vxlan_mac(&facts.id.0), facts.mtu);
    let mut tunnels = vec![VXLAN];
    if intent.peers.values().any(|peer| device(facts.lightweight, peer.underlay) == VXLAN6) {
        tunnels.push(VXLAN6);
    }
    let bridge = spec(Kind::Bridge, bridge_mac(&facts.name), facts.mtu);
    let mut out = Desired {
        links: tunnels.iter().map(|name| ((*name).to_owned(), vxlan.clone())).collect_tree(),
        addrs: own_addresses(intent, facts, &tunnels),
        ranges: intent.ranges.clone(),
        sysctls: sysctls(intent, facts, &tunnels),
        ..Desired::default()
    };
    out.links.insert(BRIDGE.to_owned(), bridge);
    // Of its own blocks a node knows that nobody has what is no pod's, and says so. Of the others it
    // may not have heard yet: whoever is told nothing tries again. Blocks come last, since one may
    // be a whole range.
    let ranges = intent.ranges.iter().map(|range| (range, Target::Blackhole));
    let blocks = intent.blocks.iter().map(|block| (block, Target::Unreachable));
    for (net, to) in ranges.chain(blocks) {
        out.routes.insert((net.trunc(), NOWHERE_METRIC), Route { to, src: None });
    }
    peers::add(intent.peers.iter(), facts, &mut out);
    out
}

/// The pods.
pub fn desired_pods(intent: &Intent) -> DesiredPods {
    intent.pods.values().map(desired_pod).collect_tree()
}

/// One pod: its host interface, and what belongs to it.
pub(crate) fn desired_pod(pod: &PodIntent) -> (String, PodWiring) {
    let local_net = !pod.port_mappings.is_empty();
    let addresses = pod.addresses.clone();
    (pod.host_ifname.clone(), PodWiring { mac: pod.mac, addresses, local_net })
}

/// The host route of one address.
pub(crate) fn host_net(address: IpAddr) -> IpNet {
    IpNet::from(address)
}

/// Metric of our ordinary routes: what the kernel itself takes for "none".
pub(crate) fn metric(net: &IpNet) -> u32 {
    if net.addr().is_ipv6() { 1024 } else { 0 }
}

fn spec(kind: Kind, mac: Mac, mtu: u32) -> LinkSpec {
    LinkSpec { kind, mac, mtu }
}

/// The pod network has a range of IPv6.
pub(crate) fn has_v6(intent: &Intent) -> bool {
    intent.ranges.iter().any(|range| range.addr().is_ipv6())
}

/// Own addresses carry the length of the range they are from, so that looking
/// at the bridge tells the range.
///
/// The tunnels have them too: masquerading (kube-proxy's, of node ports) takes an
/// address of the device a packet leaves by. Without one it would take the
/// underlay's, and the answer would come outside the tunnel. IPv6 then looks at
/// all devices, and avoids those that are to prefer temporary addresses: on
/// Ubuntu new ones are, the bridge among them.
fn own_addresses(
    intent: &Intent,
    facts: &NodeFacts,
    tunnels: &[&str],
) -> BTreeSet<(String, IpNet)> {
    let mut out = BTreeSet::new();
    for own in &intent.own {
        let Some(range) = intent.ranges.iter().find(|range| range.contains(own)) else { continue };
        let length = if own.is_ipv6() && facts.avoids_anycast { 128 } else { range.prefix_len() };
        out.extend(IpNet::new(*own, length).ok().map(|net| (BRIDGE.to_owned(), net)));
        out.extend(tunnels.iter().map(|tunnel| ((*tunnel).to_owned(), host_net(*own))));
    }
    out
}

fn sysctls(intent: &Intent, facts: &NodeFacts, tunnels: &[&str]) -> BTreeMap<String, String> {
    let mut out = BTreeMap::new();
    let mut set = |path: String, value: &str| {
        out.insert(path, value.to_owned());
    };
    set(IP_FORWARD.to_owned(), "1");
    // The larger of "all" and the device's own counts: strict for all can only
    // be softened by loose here.
    let filter = if facts.rp_filter_all == 1 { "2" } else { "0" };
    let ipv6 = has_v6(intent) || intent.peers.values().any(|peer| peer.underlay.is_ipv6());
    for tunnel in tunnels {
        set(rp_filter(tunnel), filter);
        set(accept_ra(tunnel), "0");
        set(medium(tunnel), UNKNOWN_MEDIUM);
        // What comes in by a device is forwarded if that one says so. On hardened hosts (CIS
        // benchmark) new ones do not. By the bridge nothing comes in.
        set(format!("net/ipv4/conf/{tunnel}/forwarding"), "1");
        if ipv6 {
            // To a peer with such an address IPv4 goes by a gateway of IPv6, too.
            set(disable_ipv6(tunnel), "0");
        }
    }
    // Own addresses are of one range. With 0, the first of them would take all others along when it
    // goes, and with them the pods' routes, which prefer one of them.
    set(format!("net/ipv4/conf/{BRIDGE}/promote_secondaries"), "1");
    // By the windows that connection tracking knows, a late packet of TCP is invalid, and with the
    // fast path, where it sees few of them, any may be. What is invalid keeps its address: a client
    // would have the answer of a service from a pod, and reset the connection. kube-proxy drops
    // such packets, but not in its nftables mode.
    set("net/netfilter/nf_conntrack_tcp_be_liberal".to_owned(), "1");
    if facts.fast_path {
        // After 2 GB that it has not seen, tracking would take a reset for an old one, and so invalid.
        set("net/netfilter/nf_conntrack_tcp_ignore_invalid_rst".to_owned(), "1");
    }
    // Bytes for `agent flows`. Always, because a connection gets its counters only when it begins.
    set("net/netfilter/nf_conntrack_acct".to_owned(), "1");
    // Start times, so that a connection is not attributed to a later owner of its address.
    set("net/netfilter/nf_conntrack_timestamp".to_owned(), "1");
    if has_v6(intent) {
        set(forwarding("all"), "1");
        set(disable_ipv6(BRIDGE), "0");
        // A forwarding host ignores router advertisements at 1.
        facts.accepts_ra.iter().for_each(|dev| set(accept_ra(dev), "2"));
    }
    out
}

/// Some pod has a host port.
pub(crate) fn has_ports(intent: &Intent) -> bool {
    intent.pods.values().any(|pod| !pod.port_mappings.is_empty())
}

/// A degraded condition.
pub fn condition(reason: Reason, message: String, hint: &str) -> Condition {
    Condition::new(Health::Degraded, reason, message, hint)
}
