//! The difference between what should be and what is: pure and total.
//!
//! Order: links, sysctls, addresses, neighbours, nexthops, routes;
//! what is to go goes first, in reverse, but for pods and own addresses: what
//! takes the place of something is there before that goes. Applying the plan
//! leaves nothing to plan (the property tests say so).

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use weft_host::collections::CollectTree;
use weft_host::merge_join::merge_join;
use weft_proto::Family;
use weft_proto::api::{Condition, Health, Reason};
use weft_proto::names::{BRIDGE, POD_GROUP, VXLAN, is_host_ifname};

use super::desired::{Desired, DesiredPods, condition, host_net};
use super::facts::{accept_ra, disable_ipv6, rp_filter};
use super::model::{HostEnd, Kind, Link, LinkSpec, Mac, Observed, Op, PodRoute, Route, Target};
use super::tunnels::{TUNNELS, VXLAN6, is_tunnel};

/// Those of ours that are no pod's.
const DEVICES: [&str; 3] = [BRIDGE, VXLAN, VXLAN6];

/// What to do, and what stands in the way.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// In this order.
    pub ops: Vec<Op>,
    /// Foreign objects where ours should be.
    pub conditions: Vec<Condition>,
}

/// Everything. With `settling`, nothing is removed that nothing replaces, unless it refuses packets.
pub fn plan(desired: &Desired, pods: &DesiredPods, observed: &Observed, settling: bool) -> Plan {
    let mut out = Plan::default();
    if desired.links.is_empty() {
        return out;
    }
    let foreign = foreign_links(observed, &mut out.conditions);
    let usable = |name: &str| !foreign.contains(name);
    let mut now = Cow::Borrowed(observed);
    links(desired, &usable, settling, &mut now, &mut out.ops);
    undo_dhcp(&mut now, &mut out.ops);
    let parameters = sysctls(desired, observed, &now, &usable);
    for op in &parameters {
        now.to_mut().apply(op);
    }
    out.ops.extend(parameters);
    let host = pod_host_nets(pods, &now);
    if settling {
        lost_blocks(desired, &now, &mut out.ops);
    } else {
        stale_peers(desired, &host, &now, &mut out.ops);
    }
    let mut replaced = Vec::new();
    if usable(BRIDGE) {
        replaced = addresses(desired, &mut now, settling, &mut out.ops);
        leave_bridge(desired, pods, &mut now, &mut out.ops);
        wire_pods(desired, pods, &mut now, settling, &mut out.ops);
    }
    if TUNNELS.into_iter().all(usable) {
        peers(desired, &host, &now, &mut out);
    }
    out.ops.append(&mut replaced);
    out
}

/// Only what concerns pods: the incremental update after an attach or a release.
pub(crate) fn plan_pods(
    desired: &Desired,
    pods: &DesiredPods,
    observed: &Observed,
    settling: bool,
) -> Plan {
    let mut out = Plan::default();
    if !desired.links.is_empty() && foreign_links(observed, &mut Vec::new()).is_empty() {
        wire_pods(desired, pods, &mut Cow::Borrowed(observed), settling, &mut out.ops);
    }
    out
}

/// Only what concerns peers, none of whose blocks is a pod's address: the incremental update
/// after a few of them changed.
pub(crate) fn plan_peers(desired: &Desired, observed: &Observed, settling: bool) -> Plan {
    let mut out = Plan::default();
    if desired.links.is_empty() || !foreign_links(observed, &mut out.conditions).is_empty() {
        return out;
    }
    let no_pods = BTreeSet::new();
    if !settling {
        stale_peers(desired, &no_pods, observed, &mut out.ops);
    }
    peers(desired, &no_pods, observed, &mut out);
    out
}

fn foreign_links(observed: &Observed, conditions: &mut Vec<Condition>) -> BTreeSet<&'static str> {
    let mut foreign = BTreeSet::new();
    for name in DEVICES {
        let Some(link) = observed.links.get(name) else { continue };
        let ours = match link.kind {
            Kind::Bridge => name == BRIDGE,
            Kind::Vxlan { .. } => is_tunnel(name),
            Kind::Other(_) => false,
        };
        if !ours {
            foreign.insert(name);
            conditions.push(Condition::new(
                // Without the bridge no pod can start.
                if name == BRIDGE { Health::Broken } else { Health::Degraded },
                Reason::ForeignDevice,
                format!("device {name} exists and is not ours ({:?})", link.kind),
                format!("rename or delete it: `ip link del {name}`"),
            ));
        }
    }
    foreign
}

fn links(
    desired: &Desired,
    usable: &impl Fn(&str) -> bool,
    settling: bool,
    now: &mut Cow<'_, Observed>,
    ops: &mut Vec<Op>,
) {
    // Where tunnels are lightweight, their one device needs the port. Else there may be peers that
    // are not known yet.
    let lightweight = |link: &LinkSpec| matches!(link.kind, Kind::Vxlan { external: true, .. });
    let replaced = desired.links.get(VXLAN).is_some_and(lightweight);
    let idle = now.links.contains_key(VXLAN6) && !desired.links.contains_key(VXLAN6);
    if idle && usable(VXLAN6) && (replaced || !settling) {
        let delete = Op::DelLink(VXLAN6.to_owned());
        now.to_mut().apply(&delete);
        ops.push(delete);
    }
    for (name, spec) in desired.links.iter().filter(|(name, _)| usable(name)) {
        let found = now.links.get(name).map(|l| (l.kind == spec.kind, l.mac, l.mtu, l.up));
        match found {
            Some((true, mac, mtu, up)) => {
                // Only if it has another: without neighbours nothing reaches pods and peers.
                if mac != spec.mac {
                    let set = Op::SetMac(name.clone(), spec.mac);
                    now.to_mut().apply(&set);
                    ops.push(set);
                }
                if mtu != spec.mtu || !up {
                    ops.push(Op::SetLink(name.clone(), spec.clone()));
                }
            }
            other => {
                if other.is_some() {
                    // The rest of the plan starts from what this leaves.
                    let delete = Op::DelLink(name.clone());
                    now.to_mut().apply(&delete);
                    ops.push(delete);
                }
                ops.push(Op::AddLink(name.clone(), spec.clone()));
            }
        }
    }
}

/// What clients of DHCP have done to devices of ours. It goes also while settling: a default route to a
/// pod may cut off the node. With its last address, the device of a pod would lose the route there.
fn undo_dhcp(now: &mut Cow<'_, Observed>, ops: &mut Vec<Op>) {
    let defaults = now.host.dhcp_defaults.iter().cloned().map(Op::DelDefault);
    let ipv4 = now.dhcp_addrs.iter().filter(|(_, net)| net.addr().is_ipv4());
    let last: BTreeSet<_> =
        ipv4.map(|(dev, _)| dev).filter(|dev| is_host_ifname(dev)).collect_tree();
    let held = last.into_iter().filter(|dev| !now.held.contains(*dev));
    let held = held.map(|dev| Op::Hold(dev.clone()));
    let addresses = now.dhcp_addrs.iter().map(|(dev, net)| Op::DelAddr(dev.clone(), *net));
    let gone: Vec<_> = defaults.chain(held).chain(addresses).collect();
    for op in &gone {
        now.to_mut().apply(op);
    }
    ops.extend(gone);
}

fn sysctls(
    desired: &Desired,
    before: &Observed,
    now: &Observed,
    usable: &impl Fn(&str) -> bool,
) -> Vec<Op> {
    let is_new = |path: &str| {
        DEVICES.iter().any(|dev| {
            let made = !before.links.contains_key(*dev) || !now.links.contains_key(*dev);
            made && usable(dev) && path.split('/').any(|part| part == *dev)
        })
    };
    // With `forwarding` the kernel drops default routes that came from router advertisements,
    // unless `accept_ra` says before that a router may have them.
    let (first, then): (Vec<_>, Vec<_>) =
        desired.sysctls.iter().partition(|(path, _)| path.ends_with("/accept_ra"));
    let wrong = first.into_iter().chain(then).filter(|(path, value)| {
        // A file that is not there (no IPv6 in this kernel) is not to be written.
        is_new(path) || now.sysctls.get(*path).is_some_and(|found| found != *value)
    });
    wrong.map(|(path, value)| Op::SetSysctl(path.clone(), value.clone())).collect()
}

/// Host routes of the pods that are wired. A remote block must not replace one.
fn pod_host_nets(pods: &DesiredPods, now: &Observed) -> BTreeSet<IpNet> {
    pods.iter()
        .filter(|(name, _)| now.links.contains_key(*name))
        .flat_map(|(_, pod)| pod.addresses.iter().copied().map(host_net))
        .collect_tree()
}

/// Blocks that this node has no more. They may be of a node whose address is not known yet: its pods
/// are out of reach for now, but nobody is to hear that they are gone.
fn lost_blocks(desired: &Desired, now: &Observed, ops: &mut Vec<Op>) {
    let refused = now.routes.iter().filter(|(_, route)| route.to == Target::Unreachable);
    let lost = refused.filter(|(key, _)| !desired.routes.contains_key(key));
    ops.extend(lost.map(|(key, _)| Op::DelRoute(*key)));
}

fn stale_peers(desired: &Desired, host: &BTreeSet<IpNet>, now: &Observed, ops: &mut Vec<Op>) {
    let wanted = |key| desired.routes.contains_key(key) && !is_pod(key, desired, host);
    ops.extend(now.routes.keys().filter(|key| !wanted(key)).map(|key| Op::DelRoute(*key)));
    let unused = now.nexthops.keys().filter(|id| !desired.nexthops.contains_key(id));
    ops.extend(unused.map(|id| Op::DelNexthop(*id)));
    let there = now.neighs.keys().filter(|(dev, _)| is_tunnel(dev));
    let there = there.map(|(dev, ip)| ((dev.as_str(), *ip), ()));
    let right = desired.neighs.iter().map(|((dev, ip), _)| ((*dev, *ip), ()));
    for ((dev, ip), found, wanted) in merge_join(there, right) {
        if found.is_some() && wanted.is_none() {
            ops.push(Op::DelNeigh(dev.to_owned(), ip));
        }
    }
    for (dev, mac) in now.forwarding.keys() {
        if !desired.forwarding.contains_key(&(dev.as_str(), *mac)) {
            ops.push(Op::DelForwarding(dev.clone(), *mac));
        }
    }
}

fn is_pod(key: &(IpNet, u32), desired: &Desired, host: &BTreeSet<IpNet>) -> bool {
    host.contains(&key.0) && desired.routes.get(key).is_some_and(Route::is_to_peer)
}

/// An address that goes takes routes and neighbours along: the rest of the plan starts from what is
/// left, and sets them anew. Returned are those that go when nothing needs them any more.
fn addresses(
    desired: &Desired,
    now: &mut Cow<'_, Observed>,
    settling: bool,
    ops: &mut Vec<Op>,
) -> Vec<Op> {
    let (mut all, mut last) = (Vec::new(), Vec::new());
    let has_ipv4 =
        |device: &str| desired.addrs.iter().any(|(dev, net)| dev == device && net.addr().is_ipv4());
    for (key, without_prefix) in &now.addrs {
        let wanted = desired.addrs.contains(key);
        let ours = desired.ranges.iter().any(|range| range.contains(&key.1.addr()));
        if wanted && !without_prefix {
            all.push(Op::DelAddr(key.0.clone(), key.1));
        } else if !wanted && ours && !settling {
            // With the last address of this value the kernel removes every route that has it as
            // source: another one has to be there before, and the source of those routes. A
            // device has an IPv6 address but once, and no route goes with it.
            let late = key.1.addr().is_ipv4() && has_ipv4(&key.0);
            let when = if late { &mut last } else { &mut all };
            when.push(Op::DelAddr(key.0.clone(), key.1));
        }
    }
    for key in &desired.addrs {
        if now.addrs.get(key) != Some(&true) {
            all.push(Op::AddAddr(key.0.clone(), key.1));
        }
    }
    for op in &all {
        now.to_mut().apply(op);
    }
    ops.append(&mut all);
    last
}

/// Sets those neighbours that are not there as they should be.
fn set_neighs<'a>(
    wanted: impl Iterator<Item = (&'a str, IpAddr, Mac)>,
    now: &Observed,
    ops: &mut Vec<Op>,
) {
    // One key for all: there may be thousands, with nothing to do.
    let mut key = (String::new(), IpAddr::from([0; 4]));
    for (dev, ip, mac) in wanted {
        dev.clone_into(&mut key.0);
        key.1 = ip;
        if now.neighs.get(&key) != Some(&mac) {
            ops.push(Op::SetNeigh(key.0.clone(), ip, mac));
        }
    }
}

/// Pods that the version before has left on the bridge, one after another: to take one off takes the
/// kernel a while, and each is out of reach until it has its new neighbour and route. The next version
/// does without this.
fn leave_bridge(
    desired: &Desired,
    pods: &DesiredPods,
    now: &mut Cow<'_, Observed>,
    ops: &mut Vec<Op>,
) {
    let on_bridge = pods
        .iter()
        .filter(|(name, _)| now.links.get(*name).is_some_and(|link| link.has_master))
        .map(|(name, pod)| DesiredPods::from([(name.clone(), pod.clone())]));
    for one in on_bridge.collect::<Vec<_>>() {
        let mut steps = Vec::new();
        wire_pods(desired, &one, now, true, &mut steps);
        for op in &steps {
            now.to_mut().apply(op);
        }
        ops.append(&mut steps);
    }
}

/// By a pod's address: its host end and its MAC, or nothing if it is not wired.
type Places<'a> = BTreeMap<IpNet, Option<(&'a str, Mac)>>;

/// Pods are wired by the shim; this adopts what is right and repairs what is
/// not. A pod without its host end, or with an unfinished one, gets nothing: the shim
/// has yet to come, or the pod is gone.
fn wire_pods(
    desired: &Desired,
    pods: &DesiredPods,
    now: &mut Cow<'_, Observed>,
    settling: bool,
    ops: &mut Vec<Op>,
) {
    let Some(bridge) = desired.links.get(BRIDGE) else { return };
    let (mut places, mut routes, mut last) = (Places::new(), Vec::new(), Vec::new());
    for (name, pod) in pods {
        let mut place = None;
        if let Some(link) = now.links.get(name).filter(|link| !link.is_unfinished()) {
            let origin = link.alias.as_ref().and_then(|alias| alias.origin.as_ref());
            place = Some((name.as_str(), origin.map_or(pod.mac, |origin| origin.mac)));
            // This can wait: the rules let no advertisement of a pod in.
            if link.conf.accepts_ra {
                last.push(Op::SetSysctl(accept_ra(name), "0".to_owned()));
            }
            let end = HostEnd {
                mac: bridge.mac,
                local_net: pod.local_net,
                answers_arp: origin.is_some(),
            };
            if !is_host_end(link, end) {
                let set = Op::SetHostEnd(name.clone(), end);
                now.to_mut().apply(&set);
                ops.push(set);
            } else if link.conf.rp_filter {
                // systemd sets it for every new device, a moment after that is there. The rules
                // know the pod's address.
                last.push(Op::SetSysctl(rp_filter(name), "0".to_owned()));
            }
        }
        for address in &pod.addresses {
            let known = places.entry(host_net(*address)).or_default();
            *known = place.or(*known);
        }
    }
    let now: &Observed = now;
    let wired = || places.iter().filter_map(|(net, place)| place.map(|at| (*net, at)));
    for (net, (dev, _)) in wired() {
        let family = Family::of_net(&net);
        // As long as the node has no address of its own, any is right.
        let src = desired.source(family);
        let is_right = |found: &PodRoute| found.dev == dev && (src.is_none() || found.src == src);
        if now.pod_routes.get(&net).is_some_and(is_right) {
            continue;
        }
        if family == Family::V6 {
            // Where new devices have no IPv6, or somebody has just switched it off for all.
            ops.push(Op::SetSysctl(disable_ipv6(dev), "0".to_owned()));
        }
        routes.push(Op::SetPodRoute(net, PodRoute { dev: dev.to_owned(), src }));
    }
    set_neighs(wired().map(|(net, (dev, mac))| (dev, net.addr(), mac)), now, ops);
    ops.append(&mut routes);
    if !settling {
        stale_pods(&places, now, ops);
    }
    ops.append(&mut last);
}

/// It is what [`Op::SetHostEnd`] makes of a device. If its last host port has gone, what was set
/// for that may stay.
fn is_host_end(link: &Link, wanted: HostEnd) -> bool {
    (link.mac, link.group) == (wanted.mac, POD_GROUP)
        && link.up
        && link.conf.forwards
        && link.conf.ignores_arp != wanted.answers_arp
        && !link.has_master
        && (link.conf.local_net || !wanted.local_net)
}

/// Stale is only what no pod wants, or what it has elsewhere: a look may see the shim's work half
/// done, its route but not yet its device.
fn stale_pods(places: &Places<'_>, now: &Observed, ops: &mut Vec<Op>) {
    let unknown = now.pod_routes.iter().filter(|(net, _)| !places.contains_key(*net));
    ops.extend(unknown.map(|(net, route)| Op::DelPodRoute(*net, route.dev.clone())));
    for (dev, ip) in now.neighs.keys().filter(|(dev, _)| !is_tunnel(dev)) {
        let at = |place: &Option<(&str, Mac)>| place.is_none_or(|(at, _)| at == dev);
        let right = places.get(&host_net(*ip)).is_some_and(at);
        if !right {
            ops.push(Op::DelNeigh(dev.clone(), *ip));
        }
    }
}

/// Neighbours, where their tunnels end, nexthops, and the routes through them.
fn peers(desired: &Desired, host: &BTreeSet<IpNet>, now: &Observed, out: &mut Plan) {
    let neighs = desired.neighs.iter().map(|((dev, ip), mac)| (*dev, *ip, *mac));
    set_neighs(neighs, now, &mut out.ops);
    for ((dev, mac), end) in &desired.forwarding {
        if now.forwarding.get(&((*dev).to_owned(), *mac)) != Some(end) {
            out.ops.push(Op::SetForwarding((*dev).to_owned(), *mac, *end));
        }
    }
    for (id, nexthop) in &desired.nexthops {
        if now.foreign_nexthops.contains(id) {
            out.conditions.push(condition(
                Reason::ForeignNexthop,
                format!("nexthop object {id} belongs to another program"),
                &format!("remove it: `ip nexthop del id {id}`"),
            ));
        } else if now.nexthops.get(id) != Some(nexthop) {
            out.ops.push(Op::SetNexthop(*id, nexthop.clone()));
        }
    }
    let inside = |net: &IpNet| desired.ranges.iter().any(|range| range.contains(net));
    let foreign: Vec<_> = now.host.routes.iter().filter(|route| inside(&route.net)).collect();
    for (key, route) in desired.routes.iter().filter(|(key, _)| !is_pod(key, desired, host)) {
        if let Target::Nexthop(id) = route.to
            && now.foreign_nexthops.contains(&id)
        {
            continue;
        }
        if foreign.iter().any(|route| (route.net, route.metric) == *key) {
            continue;
        }
        if now.routes.get(key) != Some(route) {
            out.ops.push(Op::SetRoute(*key, route.clone()));
        }
    }
    for route in foreign {
        out.conditions.push(condition(
            Reason::RouteOverlap,
            format!("{route} is inside the pod network: its packets do not reach pods"),
            &format!("remove it: `ip route del {}`", route.net),
        ));
    }
    for (dev, net, _) in now.host.addrs.iter().filter(|(_, net, _)| inside(&net.addr().into())) {
        out.conditions.push(condition(
            Reason::RangeOverlap,
            format!("address {net} of {dev} is inside the pod network: a pod may have it, too"),
            &format!("give {dev} an address outside the pod network"),
        ));
    }
}
