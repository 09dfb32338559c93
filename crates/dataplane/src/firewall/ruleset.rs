//! The rule set as a value, from configuration and intent: a pure function.

pub(crate) mod host_ports_only;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use weft_proto::Family;
use weft_proto::api::{Condition, PortMapping, Reason};
use weft_proto::attachment::AttachmentKey;
use weft_proto::names::{BRIDGE, POD_GROUP, VXLAN, WIREGUARD};

use crate::DataplaneConfig;
use crate::desired::condition;
use crate::firewall::{anti_spoofing, egress, fast_path, relay, traffic};
use crate::intent::{Intent, PodIntent};
use weft_netlink::UDP;
use weft_netlink::codec::ip;
use weft_netlink::nft::batch;
use weft_netlink::nft::expr::{ACCEPT, DROP, GOTO, JUMP, REG, RETURN, Rule, octets};
use weft_netlink::nft::nat::Ports;
use weft_netlink::nft::types::{Chain, Hook, IPV4, IPV6, PORT, PROTO, SetType, concat};
use weft_proto::settings::EncryptionMode;

/// A rule: its expressions, and the mark by which it is known again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RuleSpec {
    /// Chain.
    pub chain: &'static str,
    /// Encoded expressions.
    pub expressions: Vec<u8>,
}

/// What the kernel holds of our table, or should hold. Rules are compared by
/// mark, everything else by value.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Table {
    /// Chains by name.
    pub chains: BTreeMap<String, Chain>,
    /// Sets and maps by name.
    pub sets: BTreeMap<String, SetType>,
}

/// Where an element belongs: set, key.
pub(crate) type ElementKey = (&'static str, Vec<u8>);

/// Elements of all sets; the value is empty for sets that are no maps.
pub(crate) type Elements = BTreeMap<ElementKey, Vec<u8>>;

/// The part that does not change with pods.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Ruleset {
    /// Chains and sets.
    pub table: Table,
    /// Rules, in order.
    pub rules: Vec<RuleSpec>,
}

/// A set that we use: (name, key type as userspace numbers it, key lengths,
/// value type, value length).
pub(crate) struct SetSpec {
    pub name: &'static str,
    pub key_type: u32,
    pub fields: &'static [u32],
    pub data_type: u32,
    pub data: u32,
}

impl SetSpec {
    pub(crate) fn key(&self) -> u32 {
        self.fields.iter().sum()
    }
}

const IFNAME: u32 = 41;

/// All our sets and maps. Keys are padded to four bytes per field.
pub(crate) const SETS: &[SetSpec] = &[
    set("senders4", concat(&[IFNAME, IPV4]), &[16, 4]),
    set("senders6", concat(&[IFNAME, IPV6]), &[16, 16]),
    set("hairpin4", concat(&[IPV4, IPV4]), &[4, 4]),
    set("hairpin6", concat(&[IPV6, IPV6]), &[16, 16]),
    map("ports4", concat(&[PROTO, PORT]), &[4, 4], concat(&[IPV4, PORT]), 8),
    map("ports6", concat(&[PROTO, PORT]), &[4, 4], concat(&[IPV6, PORT]), 20),
    map("ports4_on", concat(&[IPV4, PROTO, PORT]), &[4, 4, 4], concat(&[IPV4, PORT]), 8),
    map("ports6_on", concat(&[IPV6, PROTO, PORT]), &[16, 4, 4], concat(&[IPV6, PORT]), 20),
];

pub(super) const fn set(name: &'static str, key_type: u32, fields: &'static [u32]) -> SetSpec {
    SetSpec { name, key_type, fields, data_type: 0, data: 0 }
}

const fn map(
    name: &'static str,
    key_type: u32,
    fields: &'static [u32],
    data_type: u32,
    data: u32,
) -> SetSpec {
    SetSpec { name, key_type, fields, data_type, data }
}

impl RuleSpec {
    /// A mark made of the expressions: an edited or foreign rule has another or none.
    pub(crate) fn mark(&self) -> String {
        batch::mark(&self.expressions)
    }
}

/// Chains: name, (type, hook, priority) of base chains.
type ChainSpec = (&'static str, Option<(&'static str, u32, i32)>);
/// Before connections are tracked.
const RAW: i32 = -300;
/// Before fragments are put together (at -400): a pod that sends some with others' addresses would
/// else spoil their packets, or add to them.
const IN_PIECES: i32 = -450;
/// Where addresses are translated, whoever comes first decides. That is for others: a service may
/// have an address of this node, as with the load balancer of k3s, and pods may be given one to
/// leave by. Of equal priority, the chain that was made last comes first.
const AFTER_OTHERS: i32 = 1;
const CHAINS: &[ChainSpec] = &[
    ("guard", Some(("filter", 0, IN_PIECES))),
    ("local", Some(("filter", 3, RAW))),
    ("arriving", Some(("filter", 1, RAW))),
    ("forward", Some(("filter", 2, 0))),
    ("clamp", None),
    ("relayed", None),
    // Where addresses are translated, chains see new connections only, and cost other packets
    // nothing.
    ("marked", Some(("nat", 4, 100 - 1))),
    ("postrouting", Some(("nat", 4, 100 + AFTER_OTHERS))),
    ("outside", None),
];
/// Only where there is something for them: every packet passes all base chains
/// of its hook.
const HOST_PORTS: &[ChainSpec] = &[
    ("prerouting", Some(("nat", 0, -100 + AFTER_OTHERS))),
    ("output", Some(("nat", 3, -100 + AFTER_OTHERS))),
    ("hostports", None),
];

/// What the rule set follows from, apart from the pods.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Wanted<'a> {
    /// Ranges of the pod network.
    pub ranges: &'a [IpNet],
    /// Some pod has a host port.
    pub host_ports: bool,
    /// Own addresses, where others are local as well. Without: all that are local.
    pub own: Option<&'a [IpNet]>,
    /// Own address in the pod network, of IPv4.
    pub overlay: Option<Ipv4Addr>,
    /// Own underlay addresses: where the packets of tunnels go.
    pub underlay: &'a [IpAddr],
    /// Ports, and what else the node was told.
    pub config: &'a DataplaneConfig,
}

impl Wanted<'_> {
    /// UDP ports between the nodes that nobody but the kernel uses.
    fn kernels_ports(&self) -> impl Iterator<Item = u16> {
        let config = self.config;
        let encrypted = config.encryption != EncryptionMode::Off;
        [config.vxlan_port].into_iter().chain(encrypted.then_some(config.encryption_port))
    }
}

/// The rule set for all this.
///
/// Rules begin with what most packets fail and what costs least: bytes of a
/// header, then numbers, then names of devices (`expr.rs` says why).
pub(crate) fn ruleset(wanted: Wanted<'_>) -> Ruleset {
    let Wanted { ranges, host_ports, .. } = wanted;
    let mut out = Ruleset::default();
    let more: &[ChainSpec] = if host_ports { HOST_PORTS } else { &[] };
    let busy = wanted.config.fast_path.then_some(&(fast_path::CHAIN, None));
    let has_exemptions = !wanted.config.no_masquerade_cidrs.is_empty();
    let invalid = has_exemptions.then_some(&(egress::INVALID_CHAIN, None));
    for (name, hook) in CHAINS.iter().chain(more).chain(busy).chain(invalid) {
        let hook =
            hook.map(|(kind, hook, priority)| Hook { kind: kind.to_owned(), hook, priority });
        let chain = Chain { hook, rules: Vec::new() };
        out.table.chains.insert((*name).to_owned(), chain);
    }
    for spec in SETS.iter().chain(traffic::SETS) {
        let kind = SetType { key: spec.key(), data: spec.data };
        out.table.sets.insert(spec.name.to_owned(), kind);
    }
    let mut add = |chain, rule: Rule| {
        let spec = RuleSpec { chain, expressions: rule.build() };
        if let Some(chain) = out.table.chains.get_mut(chain) {
            chain.rules.push(spec.mark());
        }
        out.rules.push(spec);
    };
    untracked(wanted, &mut add);
    anti_spoofing::rules(&mut add);
    forged(wanted, &mut add);
    if wanted.config.encryption == EncryptionMode::Require {
        // Pods of nodes that have not changed over yet come by the devices of their network.
        let guarded = if wanted.config.before.is_some() { &[] } else { ranges };
        in_the_clear(wanted.config.vxlan_port, guarded, &mut add);
    }
    if wanted.config.encryption != EncryptionMode::Off {
        encrypted_again(wanted.config.vxlan_port, &mut add);
    }
    if wanted.config.detours {
        relay::rules(wanted.config.vxlan_port, &mut add);
        traffic::rules(wanted.config.vxlan_port, wanted.underlay, &mut add);
    }
    filters(wanted, &mut add);
    if host_ports {
        dnat(wanted.own, wanted.overlay, &mut add);
    }
    marked(wanted.overlay, &mut add);
    egress::masquerade(ranges, wanted.kernels_ports().collect(), wanted.config, &mut add);
    egress::tunnelled(ranges, &mut add);
    out
}

/// Takes a rule for the end of a chain.
pub(crate) type Add<'a> = dyn FnMut(&'static str, Rule) + 'a;

/// Packets for the tunnels' port that a pod or a process of this node has made: what is in them
/// would be taken for another node's. The kernel's own never arrive by these devices. And packets
/// of pods for the mesh, where who comes from a node's address is taken for the node.
///
/// All that arrives is judged, not only new connections: a receiver also takes datagrams that the
/// kernel finds too odd to track, with bytes behind their end or without a length. Every packet of
/// a tunnel passes here, too: only the device sets it apart, so that is asked for before exact port
/// and protocol.
fn forged(wanted: Wanted<'_>, add: &mut Add<'_>) {
    let tunnel = Rule::default().dport(wanted.config.vxlan_port, wanted.config.vxlan_port);
    add("arriving", tunnel.iif("lo").l4proto(UDP).verdict(DROP, None));
    for (first, last) in closed(wanted.config.mesh_port, wanted.config.vxlan_port) {
        // By a device of a pod or by the tunnel: all their names begin so. A service may lead there,
        // too: here its address is translated already.
        let arriving = Rule::default().dport_like(first, last).iif_prefix(BRIDGE);
        let arriving = arriving.dport(first, last).l4proto(UDP);
        add("arriving", arriving.verdict(DROP, None));
        // To another node it would come from this one's address, by masquerading.
        let leaving = Rule::default().dport_like(first, last).dport(first, last).l4proto(UDP);
        let leaving = leaving.iif_prefix(BRIDGE).not_oif_prefix(BRIDGE);
        // Clients may have the port as well, and want their answers. With plain routes to pods a
        // "client" may be a node, by kube-proxy's masquerading, and the answer go into its tunnel.
        let forged = if wanted.config.direct_routing { leaving } else { leaving.unanswered() };
        add("forward", forged.verdict(DROP, None));
    }
}

/// The ports of mesh and tunnels, first and last, in as few ranges as it takes: every packet that
/// is forwarded passes a rule for each.
fn closed(mesh: u16, tunnels: u16) -> Vec<(u16, u16)> {
    let (first, last) = (mesh.min(tunnels), mesh.max(tunnels));
    if last - first <= 1 { vec![(first, last)] } else { vec![(first, first), (last, last)] }
}

/// Packets of tunnels that have come past WireGuard, or would leave so: whoever is between the nodes
/// can read them, or has made them up. They are dropped also while somebody has deleted the routes
/// that lead there.
fn in_the_clear(vxlan_port: u16, ranges: &[IpNet], add: &mut Add<'_>) {
    let tunnel = || Rule::default().dport(vxlan_port, vxlan_port).l4proto(UDP);
    add("arriving", tunnel().not_iif(WIREGUARD).verdict(DROP, None));
    // A pod may have a server at this port.
    let leaving = tunnel().not_oif(WIREGUARD).not_oif_prefix(BRIDGE);
    add("local", leaving.verdict(DROP, None));
    // A node forwards to its pods, like any router, also what comes without a tunnel. Nothing true
    // comes so from a pod's address: outside the tunnels pods have that of their node.
    for range in ranges {
        let pod = Rule::default().version(Family::of_net(range)).source(*range);
        add("forward", pod.not_iif_prefix(BRIDGE).verdict(DROP, None));
    }
}

/// WireGuard sends to the port that a peer sends from. If that is the tunnels' port, the routes lead
/// its packets back into it, for ever. The kernel's own packets of tunnels begin with these flags.
fn encrypted_again(vxlan_port: u16, add: &mut Add<'_>) {
    const FLAGS: u8 = 8;
    let tunnel = Rule::default().dport(vxlan_port, vxlan_port).l4proto(UDP);
    add("local", tunnel.oif(WIREGUARD).not_content(FLAGS).verdict(DROP, None));
}

/// Packets of tunnels are not tracked: nothing asks for their connections, and
/// each connection within a tunnel would be one outside as well.
fn untracked(wanted: Wanted<'_>, add: &mut Add<'_>) {
    for port in wanted.kernels_ports() {
        let tunnel = || Rule::default().dport(port, port);
        for own in wanted.underlay {
            let to = tunnel().version(Family::of(*own)).destination(IpNet::from(*own));
            // What pods and processes of this node send here is of no tunnel.
            // Fragments are tracked: only the first has the port, and without it the kernel could
            // not put the others together.
            let whole = to.not_iif_prefix_nor(BRIDGE, "lo").whole(Family::of(*own));
            let arrived = whole.l4proto(UDP).notrack();
            add("guard", arrived.verdict(ACCEPT, None));
        }
        // Not accepted: to pass the other rules costs less, and some of them drop such packets.
        add("local", tunnel().l4proto(UDP).notrack());
    }
    if wanted.config.encryption != EncryptionMode::Off {
        // Behind NAT they come to the node's virtual address.
        let port = wanted.config.vxlan_port;
        let decrypted = Rule::default().dport(port, port).version(Family::V4).iif(WIREGUARD);
        add("guard", decrypted.whole(Family::V4).l4proto(UDP).notrack().verdict(ACCEPT, None));
    }
}

fn filters(wanted: Wanted<'_>, add: &mut Add<'_>) {
    // route_localnet is on for host ports on 127.0.0.1; that must not open
    // the node's own loopback services to pods or peers.
    let loopback = Rule::default().destination(net([127, 0, 0, 0], 8)).family(Family::V4);
    add("guard", loopback.iif_prefix(BRIDGE).verdict(DROP, None));
    // What came through a tunnel ends here, unless it is on a detour: while two nodes disagree about
    // a block, packets must not circle.
    let circle = Rule::default().iif_prefix(VXLAN).oif_prefix(VXLAN).lacks_mark(relay::RELAYED);
    add("forward", circle.verdict(DROP, None));
    // Before the rule that ends the chain for SYNs and answers to them.
    egress::astray(wanted.ranges, wanted.config, add);
    if wanted.config.fast_path {
        fast_path::rules(add);
    }
    // Whether it is one of TCP matters only to what passes a tunnel.
    add("forward", Rule::default().syn().verdict(GOTO, Some("clamp")));
    for rule in [Rule::default().oif_prefix(VXLAN), Rule::default().iif_prefix(VXLAN)] {
        add("clamp", rule.l4proto(6).clamp_mss());
    }
    // What a pod sends itself by a service goes out where it came in, on purpose: so no redirects.
    let redirect = Rule::default().icmp_type(5).l4proto(1).family(Family::V4).oif_prefix(BRIDGE);
    add("local", redirect.verdict(DROP, None));
    let redirect = Rule::default().icmp_type(137).l4proto(58).family(Family::V6).oif_prefix(BRIDGE);
    add("local", redirect.verdict(DROP, None));
}

/// Packets to this node.
fn to_node(own: Option<&[IpNet]>) -> Vec<Rule> {
    let Some(own) = own else { return vec![Rule::default().destination_local()] };
    let all = own.iter().copied().chain([net([127, 0, 0, 0], 8)]);
    all.map(|net| Rule::default().family(Family::of_net(&net)).destination(net)).collect()
}

/// Hides who sends to a pod of this node behind the node's own address in the pod network. To
/// masquerade would not do that: a host end has no address, so the kernel would take one of any
/// device. A pod that has an interface in that one's network, as with Multus and macvlan, would
/// answer by it, and not reach its node. (For IPv6 the kernel looks for the address that fits best.)
fn as_node(rule: Rule, family: Family, overlay: Option<Ipv4Addr>) -> Rule {
    match overlay.filter(|_| family == Family::V4) {
        Some(own) => rule.snat(own),
        None => rule.masquerade(Ports::Random),
    }
}

/// The same for what kube-proxy is about to masquerade.
fn marked(overlay: Option<Ipv4Addr>, add: &mut Add<'_>) {
    /// Its `iptablesMasqueradeBit`, which hardly anybody changes.
    const MASQUERADE: u32 = 1 << 14;
    if let Some(own) = overlay {
        let rule = Rule::default().oif_group(POD_GROUP).marked(MASQUERADE).family(Family::V4);
        add("marked", rule.snat(own));
    }
}

fn dnat(own: Option<&[IpNet]>, overlay: Option<Ipv4Addr>, add: &mut Add<'_>) {
    for chain in ["prerouting", "output"] {
        for rule in to_node(own) {
            add(chain, rule.verdict(JUMP, Some("hostports")));
        }
    }
    // The kernel lets no packet from ::1 leave the node: refused at once is better than never
    // answered, for clients that try it before 127.0.0.1.
    let loopback =
        Rule::default().family(Family::V6).destination(IpAddr::from(Ipv6Addr::LOCALHOST).into());
    add("hostports", loopback.verdict(RETURN, None));
    for (family, on, any, hairpin, words) in [
        (Family::V4, "ports4_on", "ports4", "hairpin4", 1),
        (Family::V6, "ports6_on", "ports6", "hairpin6", 4),
    ] {
        let on_address = Rule::default()
            .family(family)
            .load_address(false, family, REG)
            .load_l4proto(REG + words)
            .load_dport(REG + words + 1)
            .lookup(on, REG, Some(REG))
            .dnat(family, REG, REG + words);
        add("hostports", on_address);
        if family == Family::V4 {
            // There may be the node's own resolver, as systemd's at 127.0.0.53.
            let others = Rule::default().family(Family::V4).destination(net([127, 0, 0, 0], 8));
            let others = others.not_destination(net([127, 0, 0, 1], 32));
            add("hostports", others.verdict(RETURN, None));
        }
        let on_any = Rule::default()
            .family(family)
            .load_l4proto(REG)
            .load_dport(REG + 1)
            .lookup(any, REG, Some(REG))
            .dnat(family, REG, REG + words);
        add("hostports", on_any);
        // A pod that reaches itself through its host port, and a host port
        // reached over loopback, need an answer that comes back through us.
        let itself = Rule::default()
            .oif_prefix(BRIDGE)
            .was_dnat()
            .family(family)
            .load_address(true, family, REG)
            .load_address(false, family, REG + words)
            .lookup(hairpin, REG, None);
        add("postrouting", as_node(itself, family, overlay));
    }
    let loopback = Rule::default().oif_prefix(BRIDGE).was_dnat().family(Family::V4);
    let loopback = loopback.source(net([127, 0, 0, 0], 8));
    add("postrouting", as_node(loopback, Family::V4, overlay));
}

pub(crate) fn net(octets: [u8; 4], prefix: u8) -> IpNet {
    let ip = IpAddr::from(octets);
    IpNet::new(ip, prefix).unwrap_or_else(|_| IpNet::from(ip))
}

/// The elements for these pods, and the host ports that two pods want.
pub(crate) fn elements(intent: &Intent) -> (Elements, Vec<Condition>) {
    let mut out = Elements::new();
    let mut conditions = Vec::new();
    for (key, pod) in &intent.pods {
        for (element, value) in pod_elements(pod) {
            match out.get(&element) {
                Some(other) if *other != value => {
                    conditions
                        .extend(host_port(&element, other).map(|it| conflict(intent, key, it)));
                }
                _ => {
                    out.insert(element, value);
                }
            }
        }
    }
    (out, conditions)
}

/// Describes a host port that `loser` wants and another attachment holds.
fn conflict(intent: &Intent, loser: &AttachmentKey, held: HostPort) -> Condition {
    let holder = intent.pods.iter().find(|(_, pod)| pod.addresses.contains(&held.pod));
    let holder = holder.map_or_else(|| held.pod.to_string(), |(key, _)| key.to_string());
    condition(
        Reason::HostPortConflict,
        format!("host port {} of {loser} is taken by {holder}", held.port),
        "delete one of the two pods, or give it another hostPort",
    )
}

/// The elements of one pod, those of its host ports last.
pub(crate) fn pod_elements(pod: &PodIntent) -> impl Iterator<Item = (ElementKey, Vec<u8>)> + '_ {
    let with_ports = pod.addresses.iter().filter(|_| !pod.port_mappings.is_empty());
    let hairpins = with_ports.map(|address| {
        let set = if address.is_ipv6() { "hairpin6" } else { "hairpin4" };
        (set, octets(*address).repeat(2))
    });
    anti_spoofing::elements(pod)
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

/// A host port, and who has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HostPort {
    /// IP protocol.
    pub protocol: u8,
    /// On this address of the node only.
    pub on: Option<IpAddr>,
    /// On the node.
    pub port: u16,
    /// Where it leads.
    pub pod: IpAddr,
}

/// Host ports that lead elsewhere by `after` than by `before`, or are new.
pub(crate) fn moved_ports(before: &Elements, after: &Elements) -> Vec<HostPort> {
    let moved = after.iter().filter(|(key, value)| before.get(*key) != Some(*value));
    moved.filter_map(|(key, value)| host_port(key, value)).collect()
}

/// There is a host port among these.
pub(crate) fn has_host_port(elements: &Elements) -> bool {
    elements.iter().any(|(key, value)| host_port(key, value).is_some())
}

/// The reverse of [`port_element`].
fn host_port((set, key): &ElementKey, value: &[u8]) -> Option<HostPort> {
    let (length, on) = match *set {
        "ports4" => (4, 0),
        "ports6" => (16, 0),
        "ports4_on" => (4, 4),
        "ports6_on" => (16, 16),
        _ => return None,
    };
    let (address, rest) = key.split_at_checked(on)?;
    Some(HostPort {
        protocol: *rest.first()?,
        on: ip(address),
        port: u16::from_be_bytes(rest.get(4..6)?.try_into().ok()?),
        pod: ip(value.get(..length)?)?,
    })
}

fn port_element(mapping: &PortMapping, address: IpAddr) -> Option<(ElementKey, Vec<u8>)> {
    let proto = match mapping.protocol.to_ascii_lowercase().as_str() {
        "tcp" => 6,
        "udp" => UDP,
        "sctp" => 132,
        _ => return None,
    };
    let family = Family::of(address);
    let on = mapping.host_ip.filter(|ip| !ip.is_unspecified());
    if mapping.host_ip.is_some_and(|ip| Family::of(ip) != family) {
        return None;
    }
    let set = match (family, on) {
        (Family::V4, None) => "ports4",
        (Family::V6, None) => "ports6",
        (Family::V4, Some(_)) => "ports4_on",
        (Family::V6, Some(_)) => "ports6_on",
    };
    let mut key = on.map(octets).unwrap_or_default();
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
