//! The calls that need no running data plane: overlaps before a start, who is
//! attached, and removing everything of ours.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use netlink_sys::protocols::NETLINK_NETFILTER;
use weft_host::collections::CollectTree;
use weft_proto::attachment::Alias;
use weft_proto::names::{BRIDGE, POD_GROUP, VXLAN, is_host_ifname};

use super::DataplaneError;
use super::apply::{Indexes, apply};
use super::model::{Kind, Link, Observed, Op};
use super::netlink::Kernel;
use super::takeover::{self, Predecessor};
use super::{facts, observe, reaper, tunnels};
use crate::firewall::ruleset::host_ports_only;
use crate::firewall::transaction;
use crate::foreign::{forward_chains, policy_routing};
use weft_netlink::socket::{Refused, Requests};

/// Host routes and addresses that are in the way of one of `ranges`, each with a
/// description; our own objects do not count, nor those of the network `before` that is taken over.
pub fn overlaps(
    ranges: &[IpNet],
    before: Option<&Predecessor>,
) -> Result<Vec<(IpNet, String)>, DataplaneError> {
    let read = || {
        let mut kernel = open()?;
        observe::host(&mut kernel).map_err(|e| failed("read routes", &e))
    };
    let mut host = aside(read)??;
    if let Some(before) = before {
        before.forget(&mut host);
    }
    Ok(facts::overlaps(&host, ranges))
}

/// A global address of the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostAddress {
    /// Name of the interface that has the address.
    pub interface: String,
    /// The address with its prefix length.
    pub cidr: IpNet,
    /// The interface is up and has a carrier.
    pub has_carrier: bool,
}

/// Returns the host's global addresses, each interface's most permanent address first. weft's own
/// devices and IPVS service addresses are left out.
pub fn global_addresses() -> Result<Vec<HostAddress>, DataplaneError> {
    let read = || {
        let mut kernel = open()?;
        let links = observe::all_links(&mut kernel.raw).map_err(|e| failed("read links", &e))?;
        let host = observe::host(&mut kernel).map_err(|e| failed("read addresses", &e))?;
        Ok::<_, DataplaneError>((links, host.addrs))
    };
    let (links, mut addresses) = aside(read)??;
    addresses.retain(|(interface, _, global)| *global && interface != facts::SERVICES);
    let with_carrier = |(interface, cidr, _): (String, IpNet, bool)| {
        let has_carrier = links.get(&interface).is_some_and(|link| link.carrier);
        HostAddress { interface, cidr, has_carrier }
    };
    Ok(addresses.into_iter().map(with_carrier).collect())
}

/// Who has an interface of ours on this host.
pub fn attached() -> Result<Vec<Alias>, DataplaneError> {
    let read = || observe::all_links(&mut open()?.raw).map_err(|e| failed("read links", &e));
    Ok(aside(read)??.into_values().filter_map(|link| link.alias).collect())
}

/// Removes every kernel object of ours: rules, routes, nexthops, pods' host
/// ends, the VXLAN device and the bridge. Goes on after a failure and tells all.
pub fn cleanup() -> Result<(), Vec<DataplaneError>> {
    if let Ok(mut nft) = Requests::open(NETLINK_NETFILTER) {
        takeover::remove(&mut nft);
    }
    clean(false, &BTreeSet::new())
}

/// The same, but pods of ours go on reaching their node, and whoever is led to it.
/// The pods at the addresses `host_ports` also keep their host ports.
pub(crate) fn cleanup_but_pods(host_ports: &BTreeSet<IpAddr>) -> Result<(), Vec<DataplaneError>> {
    clean(true, host_ports)
}

/// With `but_pods`, those keep their devices, routes and neighbours.
fn clean(but_pods: bool, host_ports: &BTreeSet<IpAddr>) -> Result<(), Vec<DataplaneError>> {
    let mut errors = Vec::new();
    if let Err(e) = remove_rules(host_ports) {
        errors.push(e);
    }
    match aside(|| remove_objects(but_pods)).flatten() {
        Ok(more) => errors.extend(more),
        Err(e) => errors.push(e),
    }
    if errors.is_empty() { Ok(()) } else { Err(errors) }
}

pub(crate) fn open() -> Result<Kernel, DataplaneError> {
    Kernel::open().map_err(|e| failed("open socket", &e.into()))
}

/// On a thread that belongs to no async runtime, as the caller's may; a new
/// thread stays in the network namespace of its maker.
pub(crate) fn aside<R: Send>(f: impl FnOnce() -> R + Send) -> Result<R, DataplaneError> {
    let mut result = None;
    on_a_thread(Box::new(|| result = Some(f())));
    result.ok_or(DataplaneError::Stopped)
}

/// Not generic: the code that starts a thread is large.
fn on_a_thread(work: Box<dyn FnOnce() + Send + '_>) {
    let _ = std::thread::scope(|scope| scope.spawn(work).join());
}

fn remove_rules(host_ports: &BTreeSet<IpAddr>) -> Result<(), DataplaneError> {
    let rules =
        |e: Refused| DataplaneError::Nftables { what: "remove table weft".to_owned(), why: e };
    let mut nft = Requests::open(NETLINK_NETFILTER).map_err(|e| rules(e.into()))?;
    if host_ports.is_empty() {
        transaction::remove(&mut nft).map_err(rules)?;
    } else {
        host_ports_only::reduce(&mut nft, host_ports).map_err(rules)?;
    }
    transaction::remove_for_bridge(&mut nft);
    let accepts = |e: Refused| DataplaneError::Nftables {
        what: "remove the accepts from iptables' FORWARD chain".to_owned(),
        why: e,
    };
    let found = forward_chains::observe(&mut nft, &[]).map_err(accepts)?;
    let edits = forward_chains::edits(&found.forward, &[], false);
    if edits.is_empty() { Ok(()) } else { forward_chains::apply(&mut nft, &edits).map_err(accepts) }
}

fn remove_objects(but_pods: bool) -> Result<Vec<DataplaneError>, DataplaneError> {
    let mut kernel = open()?;
    let observed = observe::observe(&mut kernel, || false).map_err(|e| failed("read links", &e))?;
    let mut observed = observed.unwrap_or_default();
    let mut errors = Vec::new();
    if but_pods {
        observed.pod_routes.clear();
    } else if let Err(e) = reaper::reap(&pod_links(&observed)) {
        errors.push(failed("delete the pods' host ends", &e));
    }
    let mut indexes: Indexes =
        observed.links.iter().map(|(name, link)| (name.clone(), link.index)).collect_tree();
    let failures = apply(&mut kernel, &mut indexes, &removals(&observed), |_, _| {});
    errors.extend(policy_routing::remove(&mut kernel.raw).err());
    errors.extend(failures.into_iter().map(|e| failed(&e.op.to_string(), &e.why)));
    Ok(errors)
}

fn pod_links(observed: &Observed) -> Vec<u32> {
    let of_pod = |(name, link): &(&String, &Link)| {
        let begun = link.group == POD_GROUP || link.is_unfinished();
        link.alias.is_some() || is_host_ifname(name) && begun
    };
    observed.links.iter().filter(of_pod).map(|(_, link)| link.index).collect()
}

/// Routes before nexthops before links.
fn removals(observed: &Observed) -> Vec<Op> {
    let mut ops: Vec<Op> = Vec::new();
    ops.extend(observed.routes.keys().map(|key| Op::DelRoute(*key)));
    let pods = observed.pod_routes.iter();
    ops.extend(pods.map(|(net, route)| Op::DelPodRoute(*net, route.dev.clone())));
    ops.extend(observed.nexthops.keys().map(|id| Op::DelNexthop(*id)));
    let kinds = BTreeMap::from([(BRIDGE, true), (VXLAN, false), (tunnels::VXLAN6, false)]);
    for (name, bridge) in kinds {
        let ours = observed.links.get(name).is_some_and(|link| match link.kind {
            Kind::Bridge => bridge,
            Kind::Vxlan { .. } => !bridge,
            Kind::Other(_) => false,
        });
        if ours {
            ops.push(Op::DelLink(name.to_owned()));
        }
    }
    ops
}

/// A refusal of netlink, with what was tried.
pub fn failed(what: &str, why: &Refused) -> DataplaneError {
    DataplaneError::Netlink { what: what.to_owned(), why: why.clone() }
}
