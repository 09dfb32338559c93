//! The difference between what should be and what is: pure and total.
//!
//! Order: routes that are to go, the device, its peers, routes, rules. Each needs what comes
//! before it. Applying the plan leaves nothing to plan (a property test says so).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use weft_host::collections::CollectTree;
use weft_proto::Family;
use weft_proto::id::NodeId;
use weft_proto::names::{ENCRYPTION_RULE, ENCRYPTION_TABLE, fnv64};

use super::model::{
    Device, Key, Observed, Op, PeerChange, RP_FILTER_ALL, Rule, Seen, disable_ipv6, rp_filter,
};
use weft_proto::settings::EncryptionMode;

/// What does not change while the agent runs. It has the private key, so there is no way to
/// print it.
pub struct Config {
    /// Whether, and how strictly.
    pub mode: EncryptionMode,
    /// Private key of this node's WireGuard.
    pub secret: [u8; 32],
    /// UDP port of WireGuard.
    pub port: u16,
    /// UDP port of VXLAN.
    pub vxlan_port: u16,
}

/// A node that encrypts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// Its underlay address.
    pub underlay: IpAddr,
    /// Public key of its WireGuard.
    pub key: Key,
    /// UDP port of its WireGuard.
    pub port: u16,
    /// Packets to it go in the clear if they may, also while its tunnel works.
    pub fallback: bool,
    /// Where its encrypted packets go.
    pub endpoint: Endpoint,
}

/// Where the encrypted packets of a peer go, until some of its own tell better.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Endpoint {
    /// To its underlay address.
    #[default]
    Underlay,
    /// It is behind NAT: they go where they went.
    Roaming,
    /// The same, but nothing comes from it: this address is tried.
    Guess {
        /// Where.
        address: SocketAddr,
        /// Bytes that had come from it then. If there are more, the kernel knows better.
        received: u64,
    },
}

/// What should be there.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Wanted {
    /// The others that encrypt.
    pub peers: BTreeMap<NodeId, Peer>,
    /// Own underlay addresses, preferred first.
    pub own: Vec<IpAddr>,
    /// What stands for this node in the tunnels, if it is behind NAT.
    pub virtual_address: Option<IpAddr>,
    /// MTU of the device: that of the overlay, and what VXLAN adds.
    pub mtu: u32,
    /// Not all peers are known yet: nothing goes that nothing replaces.
    pub settling: bool,
}

/// Of nodes that claim the same key or address, another is tried after so many seconds. A tunnel that
/// can work does so within a few.
const TURN_S: u64 = 32;

/// Usable peers by key.
type Peers<'a> = BTreeMap<Key, &'a Peer>;

/// What to do. `now` is Unix time in seconds.
pub(crate) fn plan(config: &Config, wanted: &Wanted, observed: &Observed, now: u64) -> Vec<Op> {
    if config.mode == EncryptionMode::Off {
        return diversion(observed).chain(silence(observed)).collect();
    }
    if observed.foreign.is_some() {
        return Vec::new();
    }
    let none = Device::default();
    let device = observed.device.as_ref().unwrap_or(&none);
    let peers = usable(wanted, device, now);
    let routes = routes(config.mode, wanted, &peers, device, now);
    // What is known to have no tunnel that works goes another way, also while settling.
    let known: BTreeSet<IpNet> =
        wanted.peers.values().map(|peer| IpNet::from(peer.underlay)).collect_tree();
    let stale =
        |net: &&IpNet| !routes.contains_key(*net) && (!wanted.settling || known.contains(*net));
    let mut ops: Vec<Op> =
        observed.routes.keys().filter(stale).map(|net| Op::DelRoute(*net)).collect();
    let ipv6 = peers.values().any(|peer| peer.underlay.is_ipv6());
    set_device(config, wanted.mtu, ipv6, observed, device, &mut ops);
    let lacking = wanted.virtual_address.filter(|address| !device.addresses.contains(address));
    ops.extend(lacking.map(Op::AddVirtualAddress));
    set_peers(wanted, &peers, device, now, &mut ops);
    let missing =
        routes.into_iter().filter(|(net, src)| observed.routes.get(net) != Some(&Some(*src)));
    ops.extend(missing.map(|(net, src)| Op::SetRoute(net, src)));
    set_rules(config.vxlan_port, wanted.settling, ipv6, observed, &mut ops);
    ops
}

/// Removes everything.
pub(crate) fn removal(observed: &Observed) -> Vec<Op> {
    diversion(observed).chain(observed.device.as_ref().map(|_| Op::DelDevice)).collect()
}

/// Lets packets go in the clear again: all at once, with the first rule.
fn diversion(observed: &Observed) -> impl Iterator<Item = Op> {
    let rules = observed.rules.iter().map(|rule| Op::DelRule(*rule));
    rules.chain(observed.routes.keys().map(|net| Op::DelRoute(*net)))
}

/// Where encryption is off, only others may still use the tunnels. Without signs of life from here,
/// two such nodes do not take each other for one that does.
fn silence(observed: &Observed) -> impl Iterator<Item = Op> {
    let peers = observed.device.iter().flat_map(|device| &device.peers);
    peers.filter(|(_, seen)| seen.keepalive != 0).filter_map(|(key, seen)| {
        let underlay = seen.allowed.first()?.addr();
        let change = PeerChange { underlay, allow: false, endpoint: None, keepalive: 0 };
        Some(Op::SetPeer(*key, change))
    })
}

/// Nodes whose tunnels work. `used`: those to which packets go that way, else those to which they
/// go in the clear all the same.
pub(crate) fn live(wanted: &Wanted, observed: &Observed, now: u64, used: bool) -> BTreeSet<NodeId> {
    let Some(device) = &observed.device else { return BTreeSet::new() };
    let ruled = |family| observed.rules.iter().any(|rule| rule.family == family);
    let works = |peer: &Peer| {
        let (net, seen) = (IpNet::from(peer.underlay), device.peers.get(&peer.key));
        let led = observed.routes.contains_key(&net) && ruled(Family::of(peer.underlay));
        seen.is_some_and(|seen| seen.is_live(now) && seen.allowed.contains(&net)) && led == used
    };
    wanted.peers.iter().filter(|(_, peer)| works(peer)).map(|(node, _)| *node).collect_tree()
}

/// Those of `ops` that put right what was right `before`: somebody has undone it. What has become
/// of peers meanwhile is nobody's doing.
pub(crate) fn repairs<'a>(
    config: &Config,
    wanted: &Wanted,
    mut before: Observed,
    observed: &Observed,
    ops: &'a [Op],
    now: u64,
) -> Vec<&'a Op> {
    if let (Some(then), Some(device)) = (&mut before.device, &observed.device) {
        for (key, peer) in &mut then.peers {
            if let Some(seen) = device.peers.get(key) {
                (peer.handshake, peer.endpoint) = (seen.handshake, seen.endpoint);
                peer.received = seen.received;
            }
        }
    }
    let due: BTreeSet<Op> = plan(config, wanted, &before, now).into_iter().collect_tree();
    ops.iter().filter(|op| !due.contains(*op)).collect()
}

/// Two peers cannot have the same key or address: the kernel would give and take them in turns. Nor
/// can any have this node's own.
///
/// A node that lies may claim what is another's. So who proves that it has both comes first. While
/// nobody does, they take turns, so that a liar does not keep the place for ever.
fn usable<'a>(wanted: &'a Wanted, device: &Device, now: u64) -> Peers<'a> {
    let lot = |node: &NodeId| fnv64(&[&(now / TURN_S).to_le_bytes(), &node.0]);
    let mut peers: Vec<_> = wanted.peers.iter().collect();
    peers.sort_by_cached_key(|(node, peer)| (Reverse(proofs(peer, device, now)), lot(node)));
    let mut taken: BTreeSet<IpAddr> = wanted.own.iter().copied().collect_tree();
    let mut out = Peers::new();
    for (_, peer) in peers {
        let own = device.key == Some(peer.key);
        if !own && !out.contains_key(&peer.key) && taken.insert(peer.underlay) {
            out.insert(peer.key, peer);
        }
    }
    out
}

/// One if what is made with its key comes from its address. Somebody who forges addresses of UDP can
/// bring that about, so it counts more if the tunnel to this address was the peer's before.
fn proofs(peer: &Peer, device: &Device, now: u64) -> u8 {
    let seen = device.peers.get(&peer.key).filter(|seen| seen.is_live(now));
    let comes = |seen: &&Seen| seen.endpoint.is_some_and(|from| from.ip() == peer.underlay);
    let had = |seen: &Seen| seen.allowed.contains(&IpNet::from(peer.underlay));
    seen.filter(comes).map_or(0, |seen| 1 + u8::from(had(seen)))
}

/// Destinations, and the source to have. Where packets may go in the clear, a tunnel that does not
/// work yet, or any more, gets none, nor one in which packets are lost.
fn routes(
    mode: EncryptionMode,
    wanted: &Wanted,
    peers: &Peers<'_>,
    device: &Device,
    now: u64,
) -> BTreeMap<IpNet, IpAddr> {
    // Somebody who claims the key and the address of another cannot make packets for the other go in
    // the clear.
    let steady = wanted.peers.values().filter(|peer| !peer.fallback);
    let steady: BTreeSet<(Key, IpAddr)> =
        steady.map(|peer| (peer.key, peer.underlay)).collect_tree();
    let works = |peer: &Peer| {
        steady.contains(&(peer.key, peer.underlay))
            && device.peers.get(&peer.key).is_some_and(|seen| seen.is_live(now))
    };
    let route = |peer: &Peer| {
        let to = peer.underlay;
        // Without a source of ours the kernel would choose one that the peer does not let in.
        let src = wanted
            .virtual_address
            .iter()
            .chain(&wanted.own)
            .find(|own| own.is_ipv6() == to.is_ipv6())?;
        Some((IpNet::from(to), *src))
    };
    // Virtual addresses lead nowhere in the clear.
    let has_nat =
        |peer: &Peer| wanted.virtual_address.is_some() || peer.endpoint != Endpoint::Underlay;
    let open = peers.values();
    let open = open.filter(|peer| mode == EncryptionMode::Require || has_nat(peer) || works(peer));
    open.filter_map(|peer| route(peer)).collect_tree()
}

fn set_device(
    config: &Config,
    mtu: u32,
    ipv6: bool,
    observed: &Observed,
    device: &Device,
    ops: &mut Vec<Op>,
) {
    let made = observed.device.is_none();
    if made {
        ops.push(Op::AddDevice);
    }
    if !device.keyed || device.port != config.port {
        ops.push(Op::SetIdentity(config.port));
    }
    // What comes out of the tunnel has the underlay address of a peer, to which the main table
    // knows another way. So the device must not be strict; if all devices are, loose is the best
    // to be had. And loose lets nothing in by a device that has no address at all.
    let strict = observed.sysctls.get(RP_FILTER_ALL).is_some_and(|value| value == "1");
    let mut sysctls = vec![(rp_filter(), if strict { "2" } else { "0" })];
    if ipv6 {
        sysctls.push((disable_ipv6(), "0"));
    }
    for (path, value) in sysctls {
        // A file that is not there (no IPv6 in this kernel) is not to be written.
        if made || observed.sysctls.get(&path).is_some_and(|found| found != value) {
            ops.push(Op::SetSysctl(path, value.to_owned()));
        }
    }
    if device.addresses.is_empty() {
        ops.push(Op::AddAddress);
    }
    if !device.up || device.mtu != mtu {
        ops.push(Op::SetLink(mtu));
    }
}

/// Seconds between the packets that keep a silent tunnel alive: in large clusters more, so that a
/// node has some twenty of them in a second. Behind NAT fewer: routers forget a silent port after
/// 30 s, and only these packets tell the peers that the router has another address.
fn keepalive(peers: usize, behind_nat: bool) -> u16 {
    let (least, most) = if behind_nat { (5, 25) } else { (25, 600) };
    u16::try_from(peers / 20).unwrap_or(u16::MAX).clamp(least, most)
}

fn set_peers(wanted: &Wanted, peers: &Peers<'_>, device: &Device, now: u64, ops: &mut Vec<Op>) {
    if !wanted.settling {
        let gone = device.peers.keys().filter(|key| !peers.contains_key(*key));
        ops.extend(gone.map(|key| Op::DelPeer(*key)));
    }
    let keepalive = keepalive(peers.len(), wanted.virtual_address.is_some());
    for (key, peer) in peers {
        let mut seen = device.peers.get(key);
        if seen.is_some_and(|seen| seen.handshake != 0 && !seen.is_live(now)) {
            // WireGuard takes no handshake that is older than the last one by the peer's clock. A
            // peer that has started with a wrong clock is let in once it is made anew.
            ops.push(Op::DelPeer(*key));
            seen = None;
        }
        let net = IpNet::from(peer.underlay);
        let allow = seen.is_none_or(|seen| !seen.allowed.iter().eq([&net]));
        let endpoint = match peer.endpoint {
            Endpoint::Underlay => {
                let address = SocketAddr::new(peer.underlay, peer.port);
                // A tunnel that works knows better where its peer is.
                let lost = |seen: &Seen| !seen.is_live(now) && seen.endpoint != Some(address);
                (allow || seen.is_some_and(lost)).then_some(address)
            }
            Endpoint::Roaming => None,
            Endpoint::Guess { address, received } => {
                let elsewhere =
                    |seen: &Seen| seen.received == received && seen.endpoint != Some(address);
                seen.is_none_or(elsewhere).then_some(address)
            }
        };
        if allow || endpoint.is_some() || seen.is_some_and(|seen| seen.keepalive != keepalive) {
            let change = PeerChange { underlay: peer.underlay, allow, endpoint, keepalive };
            ops.push(Op::SetPeer(*key, change));
        }
    }
}

fn set_rules(port: u16, settling: bool, ipv6: bool, observed: &Observed, ops: &mut Vec<Op>) {
    let rule = |family| {
        // What comes before ours may lead packets past the tunnels. And a rule that is made without
        // a number, as by wg-quick, comes before all others.
        let before = |first: &u32| first.saturating_sub(1).clamp(1, ENCRYPTION_RULE);
        let priority = observed.others.get(&family).map_or(ENCRYPTION_RULE, before);
        Rule { family, priority, table: ENCRYPTION_TABLE, port }
    };
    let mut rules = BTreeSet::from([rule(Family::V4)]);
    if ipv6 {
        rules.insert(rule(Family::V6));
    }
    ops.extend(rules.difference(&observed.rules).map(|rule| Op::AddRule(*rule)));
    let replaced = |old: &&Rule| !settling || rules.iter().any(|rule| rule.family == old.family);
    let stale = observed.rules.difference(&rules).filter(replaced);
    ops.extend(stale.map(|rule| Op::DelRule(*rule)));
}
