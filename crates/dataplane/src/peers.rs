//! What peers add to what should be there, and what a few of them change of it.
//!
//! No two peers share a neighbour, a nexthop object or a route, unless something
//! is wrong or one relays for another: then [`Desired::contended`] is set, and who has
//! what depends on all of them. As long as it is not, what one peer adds can be taken out or put in
//! with no regard to the others, which costs the same however many there are.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_host::collections::CollectTree;
use weft_proto::Family;
use weft_proto::api::Reason;
use weft_proto::id::NodeId;
use weft_proto::names::{BRIDGE, VXLAN, vxlan_gateway, vxlan_mac};

use super::desired::{Desired, NodeFacts, condition, metric};
use super::intent::PeerIntent;
use super::model::{Mac, Nexthop, Observed, Route, Target, Via};
use super::plan::{Plan, plan_peers};
use super::tunnels::{TUNNELS, device};
use weft_host::merge_join::merge_join;

/// More than so many at once are no few: all is computed anew.
const FEW: usize = 64;

/// Peers by name.
pub type Peers = BTreeMap<NodeId, PeerIntent>;

/// A peer that differs, before and after; nothing when it was not there, or is gone.
pub type Change<'a> = (&'a NodeId, Option<&'a PeerIntent>, Option<&'a PeerIntent>);

/// Adds what these want, which come in the order of their names.
pub(crate) fn add<'a>(
    peers: impl IntoIterator<Item = (&'a NodeId, &'a PeerIntent)>,
    facts: &NodeFacts,
    out: &mut Desired,
) {
    // Of the peer at hand: blocks of one family have them in common.
    let (mut gateways, mut ids) = (Vec::new(), Vec::new());
    for (node, peer) in peers {
        gateways.clear();
        ids.clear();
        if facts.underlay.iter().any(|own| own.addr() == peer.underlay) {
            out.conditions.push(condition(
                Reason::PeerIsSelf,
                format!("peer {node} says its address is {}, which is this node's", peer.underlay),
                "give every node an address of its own (on Kubernetes the kubelet's --node-ip); \
                 take NODE_IP out of a DaemonSet, where it counts for every node",
            ));
            continue;
        }
        for block in &peer.blocks {
            if !out.ranges.iter().any(|range| range.contains(block)) {
                out.conditions.push(condition(
                    Reason::BlockOutsideRange,
                    format!("block {block} of peer {node} is outside the pod network"),
                    "set the same IPALLOC_RANGE on every node",
                ));
                continue;
            }
            let family = Family::of_net(block);
            let mut via = via(peer.underlay, family, facts);
            let mut gateway = vxlan_gateway(peer.underlay, family);
            if let Via::Tunnel { dst } = via {
                let (dev, mac) = (device(facts.lightweight, dst), vxlan_mac(&node.0));
                if !facts.lightweight {
                    via = Via::Direct { dev: dev.to_owned(), gateway };
                    let before = out.forwarding.insert((dev, mac), dst);
                    out.contended |= before.is_some() && gateways.is_empty();
                }
                if !gateways.contains(&gateway) {
                    gateways.push(gateway);
                    out.contended |= out.neighs.insert((dev, gateway), mac).is_some();
                }
            }
            // The peer keeps its own neighbour, so that to come back is one step for the kernel.
            if let (Via::Tunnel { .. }, Some(relay)) = (&via, peer.relay) {
                via = Via::Relay { dst: relay.underlay };
                gateway = vxlan_gateway(relay.underlay, family);
                out.neighs.insert((VXLAN, gateway), vxlan_mac(&relay.node.0));
                out.contended = true;
            }
            // IPv4 blocks may go through an IPv6 gateway.
            let nexthop = Nexthop { family: Family::of(gateway), via };
            let first = nexthop_hash(&node.0, nexthop.family);
            let id = nexthop_id(first, &nexthop, &out.nexthops);
            out.contended |= id != first;
            if !ids.contains(&id) {
                ids.push(id);
                out.contended |= out.nexthops.insert(id, nexthop).is_some();
            }
            let route = Route { to: Target::Nexthop(id), src: out.source(family) };
            let before = out.routes.insert((block.trunc(), metric(block)), route);
            out.contended |= before.is_some();
        }
    }
}

fn via(underlay: IpAddr, family: Family, facts: &NodeFacts) -> Via {
    let on_link = facts.underlay.iter().any(|own| own.contains(&underlay));
    match &facts.device {
        Some(dev) if facts.direct_routing && on_link && Family::of(underlay) == family => {
            Via::Direct { dev: dev.clone(), gateway: underlay }
        }
        _ => Via::Tunnel { dst: underlay },
    }
}

const BASE: u32 = 0x4000_0000;

/// An id that stays with the peer: a hash of who and which family, in a range of ours.
fn nexthop_hash(node: &[u8; 16], family: Family) -> u32 {
    let mut hash = 0x811c_9dc5_u32;
    for byte in node.iter().chain(&[u8::from(family.is_ipv6())]) {
        hash = (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
    }
    BASE | (hash & 0x3fff_ffff)
}

/// The next free id in the rare case that two peers share one. Peers come in the
/// order of their names, so everyone walks the same way.
fn nexthop_id(first: u32, nexthop: &Nexthop, taken: &BTreeMap<u32, Nexthop>) -> u32 {
    let mut id = first;
    while taken.get(&id).is_some_and(|other| other != nexthop) {
        id = BASE | (id.wrapping_add(1) & 0x3fff_ffff);
    }
    id
}

/// The peers in which two lists differ; `None` if those are not few.
pub fn differing<'a>(old: &'a Peers, new: &'a Peers) -> Option<Vec<Change<'a>>> {
    let all = merge_join(old, new);
    let changes: Vec<_> = all.filter(|(_, old, new)| old != new).take(FEW + 1).collect();
    (changes.len() <= FEW).then_some(changes)
}

/// The difference that a few peers make: `desired` becomes what `desired()` of all
/// peers would be, and the plan is what `plan()` would find if, but for these
/// peers, all that is desired was there. `None` if something about them is unusual:
/// then `desired` is to be computed anew.
pub fn change(
    changes: &[Change<'_>],
    facts: &NodeFacts,
    desired: &mut Desired,
    observed: &Observed,
    settling: bool,
) -> Option<Plan> {
    if desired.contended || desired.links.is_empty() {
        return None;
    }
    // The same way as for all, only alone.
    let alone = |peers: Vec<(&NodeId, &PeerIntent)>| {
        let mut part = Desired {
            ranges: desired.ranges.clone(),
            addrs: desired.addrs.clone(),
            ..Desired::default()
        };
        add(peers, facts, &mut part);
        // A block of one address may be that of a pod of this node.
        let host = part.routes.keys().any(|(net, _)| net.prefix_len() == net.max_prefix_len());
        (!part.contended && part.conditions.is_empty() && !host).then_some(part)
    };
    let before = changes.iter().filter_map(|(node, old, _)| Some((*node, (*old)?)));
    let before = alone(before.collect())?;
    let after = changes.iter().filter_map(|(node, _, new)| Some((*node, (*new)?)));
    let mut after = alone(after.collect())?;
    let replaced = replace(&mut desired.neighs, &before.neighs, &after.neighs)
        && replace(&mut desired.forwarding, &before.forwarding, &after.forwarding)
        && replace(&mut desired.nexthops, &before.nexthops, &after.nexthops)
        && replace(&mut desired.routes, &before.routes, &after.routes);
    let seen = seen(observed, &before, &after);
    if !replaced || !seen.foreign_nexthops.is_empty() {
        return None;
    }
    after.links.clone_from(&desired.links);
    let plan = plan_peers(&after, &seen, settling);
    plan.conditions.is_empty().then_some(plan)
}

/// Takes some entries out, and puts others in where nothing is; false if the first were
/// not there, or others have taken the place.
fn replace<K: Ord + Clone, V: Eq + Clone>(
    all: &mut BTreeMap<K, V>,
    before: &BTreeMap<K, V>,
    after: &BTreeMap<K, V>,
) -> bool {
    before.iter().all(|(key, value)| all.remove(key).as_ref() == Some(value))
        && after.iter().all(|(key, value)| all.insert(key.clone(), value.clone()).is_none())
}

/// What was last seen of all that these want, or wanted.
fn seen(all: &Observed, before: &Desired, after: &Desired) -> Observed {
    let link = |name: &str| all.links.get(name).map(|link| (name.to_owned(), link.clone()));
    let ids: BTreeSet<_> = before.nexthops.keys().chain(after.nexthops.keys()).collect_tree();
    let routes: BTreeSet<_> = before.routes.keys().chain(after.routes.keys()).collect_tree();
    let gateways = before.neighs.keys().chain(after.neighs.keys());
    let neigh = |(dev, ip): &(&str, IpAddr)| {
        let key = ((*dev).to_owned(), *ip);
        all.neighs.get(&key).map(|mac| (key, *mac))
    };
    let macs = before.forwarding.keys().chain(after.forwarding.keys());
    let end = |(dev, mac): &(&str, Mac)| {
        let key = ((*dev).to_owned(), *mac);
        all.forwarding.get(&key).map(|end| (key, *end))
    };
    Observed {
        links: [BRIDGE].into_iter().chain(TUNNELS).filter_map(link).collect_tree(),
        neighs: gateways.filter_map(neigh).collect_tree(),
        forwarding: macs.filter_map(end).collect_tree(),
        foreign_nexthops: ids
            .iter()
            .copied()
            .filter(|id| all.foreign_nexthops.contains(id))
            .copied()
            .collect_tree(),
        nexthops: ids
            .into_iter()
            .filter_map(|id| Some((*id, all.nexthops.get(id)?.clone())))
            .collect_tree(),
        routes: routes
            .into_iter()
            .filter_map(|key| Some((*key, all.routes.get(key)?.clone())))
            .collect_tree(),
        ..Observed::default()
    }
}
