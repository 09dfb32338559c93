//! Builds the ruleset from the configuration and the intent. Everything here is pure.

pub(crate) mod host_ports_only;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use weft_nftables::chain::ChainSpec;
use weft_nftables::layout::Stage;
use weft_nftables::layout::signals::{KUBE_MARK_MASQ, RELAY_MARK};
use weft_proto::Family;
use weft_proto::api::{Condition, PortMapping, Reason};
use weft_proto::attachment::AttachmentKey;
use weft_proto::names::{BRIDGE, POD_GROUP, VXLAN, WIREGUARD};

use super::egress_guard::GuardRules;
use super::spec::{AddRule, ElementKey, Elements, Ruleset, net};
use crate::DataplaneConfig;
use crate::desired::{condition, source};
use crate::firewall::{
    anti_spoofing, canary, egress, fast_path, first_packet, isolation, port_reuse, relay, traffic,
};
use crate::intent::{Intent, IsolatedSubnet, PodIntent};
use weft_netlink::codec::{ip, octets};
use weft_netlink::uapi::*;
use weft_nftables::expr::nat::PortSelection;
use weft_nftables::expr::{CtDirection, End, REG, Rule};
use weft_proto::settings::EncryptionMode;

const STAGES: [Stage; 6] = [
    Stage::AntiSpoofing,
    Stage::Input,
    Stage::Forward,
    Stage::Output,
    Stage::MarkedSnat,
    Stage::Masquerade,
];
/// The chains that base chains jump to. Some of them can be empty.
const REGULAR_CHAINS: [&str; 4] = ["clamp", "relayed", "reentering", "outside"];
/// These exist only while host ports are in use or the node is exposed to a network, because every packet traverses all base chains of
/// its hook.
const HOST_PORT_STAGES: [Stage; 2] = [Stage::HostPortPrerouting, Stage::HostPortOutput];

/// The inputs of the ruleset, excluding pods.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RulesetParams<'a> {
    /// The pod CIDRs.
    pub ranges: &'a [IpNet],
    /// The subnets of named networks to isolate.
    pub isolated: &'a [IsolatedSubnet],
    /// Whether any pod has a host port.
    pub host_ports: bool,
    /// The node's addresses, if not every local address is one of them. `None` means all local
    /// addresses.
    pub node_addresses: Option<&'a [IpNet]>,
    /// The node's overlay addresses.
    pub overlay: &'a [IpAddr],
    /// The node's underlay addresses, which are the destinations of incoming tunnel packets.
    pub underlay: &'a [IpAddr],
    /// The interfaces on which SNAT uses the default route's source, each with that source.
    pub snat_sources: &'a [(String, Ipv4Addr)],
    /// The egress connections that the load balancer wants dropped.
    pub guard: &'a GuardRules,
    /// Ports and other node settings.
    pub config: &'a DataplaneConfig,
}

impl RulesetParams<'_> {
    /// Returns the UDP ports of VXLAN and WireGuard, which only the kernel uses.
    fn tunnel_ports(&self) -> impl Iterator<Item = u16> {
        let config = self.config;
        let encrypted = config.encryption != EncryptionMode::Off;
        [config.vxlan_port].into_iter().chain(encrypted.then_some(config.encryption_port))
    }
}

/// Builds the ruleset.
///
/// Each rule starts with the cheapest match that rejects most packets: header bytes first, then
/// numbers, then interface names (see `expr.rs` for why).
pub(crate) fn build_ruleset(params: RulesetParams<'_>) -> Ruleset {
    let mut stages = Vec::from(STAGES);
    if params.host_ports || params.isolated.iter().any(|it| it.host_address.is_some()) {
        stages.extend(HOST_PORT_STAGES);
    }
    if params.config.fast_path_scope.first_packet {
        stages.push(Stage::FirstPackets);
    }
    if params.config.canary {
        stages.push(Stage::CanarySink);
    }
    let mut chains = params.guard.chains();
    chains.extend(stages.into_iter().map(|stage| ChainSpec::at(stage, [])));
    chains.extend(REGULAR_CHAINS.map(|name| ChainSpec::new(name, [])));
    if !params.config.no_masquerade_cidrs.is_empty() {
        chains.push(ChainSpec::new(egress::INVALID_CHAIN, []));
    }
    let mut out = Ruleset::new(chains, |add| add_rules(params, add));
    out.add_sets(traffic::sets());
    if params.config.fast_path_scope.queue.is_some() {
        out.add_sets(port_reuse::sets());
    }
    out.add_sets(params.config.canary.then(canary::sink_set));
    out.add_sets(params.guard.sets().iter().cloned());
    out
}

fn add_rules(params: RulesetParams<'_>, add: &mut AddRule<'_>) {
    let RulesetParams { ranges, host_ports, .. } = params;
    let overlay = match source(params.overlay.iter().copied(), Family::V4) {
        Some(IpAddr::V4(address)) => Some(address),
        _ => None,
    };
    notrack_tunnels(params, add);
    anti_spoofing::add_rules(add);
    if params.config.canary {
        canary::add_rules(add);
    }
    drop_forged(params, add);
    if params.config.encryption == EncryptionMode::Require {
        // Pods on nodes that have not migrated yet arrive through the previous CNI plugin's
        // devices.
        let guarded = if params.config.previous_cni.is_some() { &[] } else { ranges };
        drop_unencrypted(params.config.vxlan_port, guarded, add);
    }
    if params.config.encryption != EncryptionMode::Off {
        drop_wireguard_loop(params.config.vxlan_port, add);
    }
    if params.config.detours {
        relay::add_rules(params.config.vxlan_port, add);
        traffic::add_rules(params.config.vxlan_port, params.underlay, add);
        if params.config.is_monitored {
            traffic::exempt_probe_resets(add);
        }
    }
    isolation::add_rules(params.isolated, ranges, params.config.direct_routing, add);
    add_filter_rules(params, add);
    if let Some(queue) = params.config.fast_path_scope.queue {
        if params.config.fast_path_scope.first_packet {
            first_packet::add_rules(queue, add);
        }
        port_reuse::add_queue_rules(queue, add);
    }
    if host_ports {
        add_host_port_rules(params.node_addresses, overlay, add);
    }
    params.guard.add_rules(&[ranges, &params.config.no_masquerade_cidrs].concat(), add);
    isolation::add_host_rules(params.isolated, params.overlay, add);
    if let Some(overlay) = overlay {
        isolation::add_docker_rules(params.isolated, overlay, add);
    }
    snat_kube_proxy_marked(overlay, add);
    egress::masquerade(
        ranges,
        params.tunnel_ports().collect(),
        params.snat_sources,
        params.config,
        add,
    );
    egress::masquerade_into_tunnel(ranges, add);
}

/// Drops packets to the VXLAN port that a pod or a local process created, because their payload
/// would be trusted as coming from another node. The kernel's own tunnel packets never arrive on
/// these devices. Also drops packets from pods to the mesh port, because the mesh treats traffic
/// from a node's address as coming from that node.
///
/// All incoming packets are checked, not only new connections, because sockets also accept
/// datagrams that are too malformed for conntrack (trailing bytes or a zero length). Every genuine
/// tunnel packet passes these rules too and differs only in its input device, so the device is
/// matched before the exact port and protocol.
fn drop_forged(params: RulesetParams<'_>, add: &mut AddRule<'_>) {
    let tunnel = Rule::default().dport(params.config.vxlan_port, params.config.vxlan_port);
    add("arriving", tunnel.iif("lo").l4proto(IPPROTO_UDP).verdict(NF_DROP, None));
    for (first, last) in protected_port_ranges(params.config.mesh_port, params.config.vxlan_port) {
        // The names of pod veths and of the tunnel devices all start with this prefix. This also
        // covers services that point to these ports, because DNAT has already happened here.
        let arriving = Rule::default().dport_prefilter(first, last).iif_prefix(BRIDGE);
        let arriving = arriving.dport(first, last).l4proto(IPPROTO_UDP);
        add("arriving", arriving.verdict(NF_DROP, None));
        // Masquerading would make a packet to another node appear to come from this node.
        let leaving =
            Rule::default().dport_prefilter(first, last).dport(first, last).l4proto(IPPROTO_UDP);
        let leaving = leaving.iif_prefix(BRIDGE).not_oif_prefix(BRIDGE);
        // Allow replies, because a client may happen to use this source port. Do not allow them
        // with direct routing: kube-proxy's masquerading can make a node the apparent client, and
        // the reply would enter that node's tunnel.
        let forged = if params.config.direct_routing { leaving } else { leaving.not_established() };
        add("forward", forged.verdict(NF_DROP, None));
    }
}

/// Returns the mesh and tunnel ports as the fewest possible inclusive ranges, because every
/// forwarded packet traverses one rule per range.
fn protected_port_ranges(mesh: u16, tunnels: u16) -> Vec<(u16, u16)> {
    let (first, last) = (mesh.min(tunnels), mesh.max(tunnels));
    if last - first <= 1 { vec![(first, last)] } else { vec![(first, first), (last, last)] }
}

/// Drops incoming and outgoing VXLAN packets that bypass WireGuard, because anyone on the underlay
/// could read or forge them. This also protects traffic while the routes into WireGuard are
/// missing.
fn drop_unencrypted(vxlan_port: u16, ranges: &[IpNet], add: &mut AddRule<'_>) {
    let tunnel = || Rule::default().dport(vxlan_port, vxlan_port).l4proto(IPPROTO_UDP);
    add("arriving", tunnel().not_iif(WIREGUARD).verdict(NF_DROP, None));
    // A pod may run a server on this port.
    let leaving = tunnel().not_oif(WIREGUARD).not_oif_prefix(BRIDGE);
    add("local", leaving.verdict(NF_DROP, None));
    // Like any router, a node also forwards untunneled packets to its pods. Such packets never
    // legitimately have a pod's source address, because outside the tunnels pods use their node's
    // address.
    for range in ranges {
        let pod = Rule::default().ip_version(Family::of_net(range)).source(*range);
        add("forward", pod.not_iif_prefix(BRIDGE).verdict(NF_DROP, None));
    }
}

/// Prevents an encryption loop. WireGuard sends to the peer's source port. If that is the VXLAN
/// port, the routes send WireGuard's packets back into WireGuard forever. Genuine VXLAN packets are
/// recognized by their first byte, the VXLAN flags.
fn drop_wireguard_loop(vxlan_port: u16, add: &mut AddRule<'_>) {
    const VXLAN_FLAGS: u8 = 8;
    let tunnel = Rule::default().dport(vxlan_port, vxlan_port).l4proto(IPPROTO_UDP);
    add("local", tunnel.oif(WIREGUARD).not_first_udp_byte(VXLAN_FLAGS).verdict(NF_DROP, None));
}

/// Exempts tunnel packets from conntrack. Nothing needs their entries, and each inner connection
/// would otherwise create an outer one too.
fn notrack_tunnels(params: RulesetParams<'_>, add: &mut AddRule<'_>) {
    for port in params.tunnel_ports() {
        let tunnel = || Rule::default().dport(port, port);
        for own in params.underlay {
            let to = tunnel().ip_version(Family::of(*own)).destination(IpNet::from(*own));
            // Packets from pods and local processes are not tunnel packets. Fragments stay tracked:
            // only the first one has the port, and without it the kernel could not reassemble the
            // others.
            let unfragmented = to.not_iif_prefix_nor(BRIDGE, "lo").unfragmented(Family::of(*own));
            let arrived = unfragmented.l4proto(IPPROTO_UDP).notrack();
            add("guard", arrived.verdict(NF_ACCEPT, None));
        }
        // No accept verdict: traversing the remaining rules is cheaper, and some of them must drop
        // such packets.
        add("local", tunnel().l4proto(IPPROTO_UDP).notrack());
    }
    if params.config.encryption != EncryptionMode::Off {
        // Behind NAT, these packets are addressed to the node's virtual address.
        let port = params.config.vxlan_port;
        let decrypted = Rule::default().dport(port, port).ip_version(Family::V4).iif(WIREGUARD);
        add(
            "guard",
            decrypted
                .unfragmented(Family::V4)
                .l4proto(IPPROTO_UDP)
                .notrack()
                .verdict(NF_ACCEPT, None),
        );
    }
}

fn add_filter_rules(params: RulesetParams<'_>, add: &mut AddRule<'_>) {
    // `route_localnet` is enabled for host ports on 127.0.0.1. That must not expose the node's
    // loopback services to pods or peers.
    let loopback = Rule::default().destination(net([127, 0, 0, 0], 8)).family(Family::V4);
    add("guard", loopback.iif_prefix(BRIDGE).verdict(NF_DROP, None));
    // Packets from a tunnel must not re-enter it, unless they are on a detour. Otherwise they would
    // loop while two nodes disagree about the owner of a block.
    let looping = Rule::default().iif_prefix(VXLAN).oif_prefix(VXLAN).lacks_mark(RELAY_MARK);
    add("forward", looping.jump("reentering"));
    // A pod that is not masqueraded reaches this node's NodePorts with its own address. The reply of
    // an endpoint on another node arrives through the tunnel, and must leave through it.
    add(
        "reentering",
        Rule::default().was_dnat().in_direction(CtDirection::Reply).verdict(NFT_RETURN, None),
    );
    add("reentering", Rule::default().verdict(NF_DROP, None));
    // This must precede the `goto` that leaves the chain for SYN and SYN-ACK packets.
    egress::drop_invalid(params.ranges, params.config, add);
    egress::drop_misrouted(params.ranges, add);
    if params.config.fast_path {
        fast_path::add_rules(&params.config.fast_path_scope, params.ranges, add);
    }
    // The protocol is checked only in `clamp`, because it matters only for tunneled packets.
    add("forward", Rule::default().syn().verdict(NFT_GOTO, Some("clamp")));
    for rule in [Rule::default().oif_prefix(VXLAN), Rule::default().iif_prefix(VXLAN)] {
        add("clamp", rule.l4proto(IPPROTO_TCP).clamp_mss());
    }
    // Hairpin traffic from a pod to itself through a service deliberately leaves by its input
    // device, so suppress ICMP redirects.
    let redirect =
        Rule::default().icmp_type(5).l4proto(IPPROTO_ICMP).family(Family::V4).oif_prefix(BRIDGE);
    add("local", redirect.verdict(NF_DROP, None));
    let redirect = Rule::default()
        .icmp_type(137)
        .l4proto(IPPROTO_ICMPV6)
        .family(Family::V6)
        .oif_prefix(BRIDGE);
    add("local", redirect.verdict(NF_DROP, None));
}

/// Returns rules that match packets addressed to this node.
fn match_node_addresses(own: Option<&[IpNet]>) -> Vec<Rule> {
    let Some(own) = own else { return vec![Rule::default().destination_local()] };
    let all = own.iter().copied().chain([net([127, 0, 0, 0], 8)]);
    all.map(|net| Rule::default().family(Family::of_net(&net)).destination(net)).collect()
}

/// Extends `rule` to SNAT traffic to a local pod to the node's overlay address. Masquerading does
/// not work for IPv4: a host-side veth has no address, so the kernel would pick one from any
/// device. A pod with a second interface in that device's network (Multus with macvlan) would reply
/// through that interface and not reach its node. For IPv6, the kernel picks the best matching
/// address.
fn snat_to_overlay(rule: Rule, family: Family, overlay: Option<Ipv4Addr>) -> Rule {
    match overlay.filter(|_| family == Family::V4) {
        Some(own) => rule.snat(own),
        None => rule.masquerade(PortSelection::Random),
    }
}

/// Applies the same SNAT as `snat_to_overlay` to packets that kube-proxy or weft's service proxy
/// has marked for masquerading.
fn snat_kube_proxy_marked(overlay: Option<Ipv4Addr>, add: &mut AddRule<'_>) {
    if let Some(own) = overlay {
        let rule =
            Rule::default().oif_group(POD_GROUP).has_mark_bits(KUBE_MARK_MASQ).family(Family::V4);
        add("marked", rule.snat(own));
    }
}

fn add_host_port_rules(own: Option<&[IpNet]>, overlay: Option<Ipv4Addr>, add: &mut AddRule<'_>) {
    for chain in ["prerouting", "output"] {
        for rule in match_node_addresses(own) {
            add(chain, rule.verdict(NFT_JUMP, Some("hostports")));
        }
    }
    // The kernel does not route packets from ::1 off the node. An immediate rejection is better
    // than a timeout for clients that try ::1 before 127.0.0.1.
    let loopback =
        Rule::default().family(Family::V6).source(IpAddr::from(Ipv6Addr::LOCALHOST).into());
    add("hostports", loopback.verdict(NFT_RETURN, None));
    for (family, on, any, hairpin, words) in [
        (Family::V4, "ports4_on", "ports4", "hairpin4", 1),
        (Family::V6, "ports6_on", "ports6", "hairpin6", 4),
    ] {
        let on_address = Rule::default()
            .family(family)
            .load_address(End::Destination, family, REG)
            .load_l4proto(REG + words)
            .load_dport(REG + words + 1)
            .lookup(on, REG, Some(REG))
            .dnat(family, REG, REG + words);
        add("hostports", on_address);
        if family == Family::V4 {
            // The node's own resolver may listen on another loopback address, such as
            // systemd-resolved on 127.0.0.53.
            let others = Rule::default().family(Family::V4).destination(net([127, 0, 0, 0], 8));
            let others = others.not_destination(net([127, 0, 0, 1], 32));
            add("hostports", others.verdict(NFT_RETURN, None));
        }
        let on_any = Rule::default()
            .family(family)
            .load_l4proto(REG)
            .load_dport(REG + 1)
            .lookup(any, REG, Some(REG))
            .dnat(family, REG, REG + words);
        add("hostports", on_any);
        // Hairpin connections from a pod to its own host port, and connections over loopback, need
        // SNAT so that the reply returns through the node.
        let hairpin_rule = Rule::default()
            .oif_prefix(BRIDGE)
            .was_dnat()
            .family(family)
            .load_address(End::Source, family, REG)
            .load_address(End::Destination, family, REG + words)
            .lookup(hairpin, REG, None);
        add("postrouting", snat_to_overlay(hairpin_rule, family, overlay));
    }
    let loopback = Rule::default().oif_prefix(BRIDGE).was_dnat().family(Family::V4);
    let loopback = loopback.source(net([127, 0, 0, 0], 8));
    add("postrouting", snat_to_overlay(loopback, Family::V4, overlay));
}

/// Returns the nftables set elements for all pods, and a health condition for each host port
/// conflict.
pub(crate) fn elements(intent: &Intent) -> (Elements, Vec<Condition>) {
    let mut out = Elements::new();
    let mut conditions = Vec::new();
    for (key, pod) in &intent.pods {
        for (element, value) in pod_elements(pod) {
            match out.get(&element) {
                Some(other) if *other != value => {
                    conditions.extend(
                        parse_host_port(&element, other).map(|it| port_conflict(intent, key, it)),
                    );
                }
                _ => {
                    out.insert(element, value);
                }
            }
        }
    }
    (out, conditions)
}

/// Describes a host port that `loser` requests and another attachment holds.
fn port_conflict(intent: &Intent, loser: &AttachmentKey, held: HostPort) -> Condition {
    let holder = intent.pods.iter().find(|(_, pod)| pod.addresses.contains(&held.pod));
    let holder = holder.map_or_else(|| held.pod.to_string(), |(key, _)| key.to_string());
    condition(
        Reason::HostPortConflict,
        format!("host port {} of {loser} is taken by {holder}", held.port),
        "delete one of the two pods, or give it another hostPort",
    )
}

/// Returns one pod's nftables set elements: anti-spoofing, then isolation, then hairpin, then host ports.
pub(crate) fn pod_elements(pod: &PodIntent) -> impl Iterator<Item = (ElementKey, Vec<u8>)> + '_ {
    let with_ports = pod.addresses.iter().filter(|_| !pod.port_mappings.is_empty());
    let hairpins = with_ports.map(|address| {
        let set = if address.is_ipv6() { "hairpin6" } else { "hairpin4" };
        (set, octets(*address).repeat(2))
    });
    anti_spoofing::elements(pod)
        .chain(isolation::element(pod))
        .chain(hairpins)
        .map(|key| (key, Vec::new()))
        .chain(port_elements(pod))
}

fn port_elements(pod: &PodIntent) -> Vec<(ElementKey, Vec<u8>)> {
    let mut out = Vec::new();
    for mapping in &pod.port_mappings {
        for address in &pod.addresses {
            out.extend(port_element(mapping, *address));
        }
    }
    out
}

/// A host port and the pod that owns it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HostPort {
    /// IP protocol.
    pub protocol: u8,
    /// The node address to which the port is restricted, if any.
    pub host_ip: Option<IpAddr>,
    /// Port number on the node.
    pub port: u16,
    /// Address of the target pod.
    pub pod: IpAddr,
}

/// Returns the host ports in `after` that are new or have a different target than in `before`.
pub(crate) fn moved_ports(before: &Elements, after: &Elements) -> Vec<HostPort> {
    let moved = after.iter().filter(|(key, value)| before.get(*key) != Some(*value));
    moved.filter_map(|(key, value)| parse_host_port(key, value)).collect()
}

/// Returns true if `elements` includes a host port.
pub(crate) fn has_host_port(elements: &Elements) -> bool {
    elements.iter().any(|(key, value)| parse_host_port(key, value).is_some())
}

/// Decodes a host port element. This is the inverse of [`port_element`].
fn parse_host_port((set, key): &ElementKey, value: &[u8]) -> Option<HostPort> {
    let (pod_ip_len, host_ip_len) = match *set {
        "ports4" => (4, 0),
        "ports6" => (16, 0),
        "ports4_on" => (4, 4),
        "ports6_on" => (16, 16),
        _ => return None,
    };
    let (address, rest) = key.split_at_checked(host_ip_len)?;
    Some(HostPort {
        protocol: *rest.first()?,
        host_ip: ip(address),
        port: u16::from_be_bytes(rest.get(4..6)?.try_into().ok()?),
        pod: ip(value.get(..pod_ip_len)?)?,
    })
}

fn port_element(mapping: &PortMapping, address: IpAddr) -> Option<(ElementKey, Vec<u8>)> {
    let proto = match mapping.protocol.to_ascii_lowercase().as_str() {
        "tcp" => 6,
        "udp" => IPPROTO_UDP,
        "sctp" => 132,
        _ => return None,
    };
    let family = Family::of(address);
    let host_ip = mapping.host_ip.filter(|ip| !ip.is_unspecified());
    if mapping.host_ip.is_some_and(|ip| Family::of(ip) != family) {
        return None;
    }
    let set = match (family, host_ip) {
        (Family::V4, None) => "ports4",
        (Family::V6, None) => "ports6",
        (Family::V4, Some(_)) => "ports4_on",
        (Family::V6, Some(_)) => "ports6_on",
    };
    let mut key = host_ip.map_or_default(octets);
    key.extend([proto, 0, 0, 0]);
    key.extend(mapping.host_port.to_be_bytes());
    key.extend([0; 2]);
    let mut value = octets(address);
    value.extend(mapping.container_port.to_be_bytes());
    value.extend([0; 2]);
    Some(((set, key), value))
}

#[cfg(test)]
mod tests;
