//! Operations that need no running data plane: checking for overlaps before startup, listing
//! attachments, and removing all of weft's kernel objects.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use netlink_sys::protocols::NETLINK_NETFILTER;
use weft_host::collections::CollectTree;
use weft_proto::attachment::Alias;
use weft_proto::names::{BRIDGE, POD_GROUP, VXLAN, is_host_ifname};

use super::DataplaneError;
use super::apply::{Indexes, apply};
use super::model::{Link, LinkKind, Observed, Op};
use super::netlink::Kernel;
use super::takeover::{self, Predecessor};
use super::{facts, observe, reaper, tunnels};
use crate::firewall::ruleset::host_ports_only;
use crate::firewall::transaction;
use crate::foreign::{forward_chains, policy_routing};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};

/// Returns the host routes and addresses that conflict with one of `ranges`, each with a
/// description. Ignores weft's own objects and those of `previous_cni`, the CNI plugin that is
/// being migrated.
pub fn overlaps(
    ranges: &[IpNet],
    previous_cni: Option<&Predecessor>,
) -> Result<Vec<(IpNet, String)>, DataplaneError> {
    let read = || {
        let mut kernel = open_kernel()?;
        observe::host_facts(&mut kernel).map_err(|e| netlink_error("read routes", &e))
    };
    let mut host = run_off_runtime(read)??;
    if let Some(previous_cni) = previous_cni {
        previous_cni.exclude_from(&mut host);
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
        let mut kernel = open_kernel()?;
        let links =
            observe::all_links(&mut kernel.raw).map_err(|e| netlink_error("read links", &e))?;
        let host =
            observe::host_facts(&mut kernel).map_err(|e| netlink_error("read addresses", &e))?;
        Ok::<_, DataplaneError>((links, host.addrs))
    };
    let (links, mut addresses) = run_off_runtime(read)??;
    addresses.retain(|(interface, _, global)| *global && interface != facts::IPVS_DEVICE);
    let with_carrier = |(interface, cidr, _): (String, IpNet, bool)| {
        let has_carrier = links.get(&interface).is_some_and(|link| link.carrier);
        HostAddress { interface, cidr, has_carrier }
    };
    Ok(addresses.into_iter().map(with_carrier).collect())
}

/// Returns the parsed interface alias of each of weft's host-side veths, which identifies its pod.
pub fn list_attachments() -> Result<Vec<Alias>, DataplaneError> {
    let read =
        || observe::all_links(&mut open_kernel()?.raw).map_err(|e| netlink_error("read links", &e));
    Ok(run_off_runtime(read)??.into_values().filter_map(|link| link.alias).collect())
}

/// Removes all of weft's kernel objects: rules, routes, nexthops, host-side veths, the VXLAN device
/// and the bridge. Continues after a failure and returns all errors.
pub fn cleanup() -> Result<(), Vec<DataplaneError>> {
    if let Ok(mut nft) = NetlinkSocket::open(NETLINK_NETFILTER) {
        takeover::remove_ingress_chains(&mut nft);
    }
    remove_all(false, &BTreeSet::new())
}

/// Like [`cleanup`], but weft's pods can still reach their node and whatever is routed to it. Pods
/// with an address in `host_ports` also keep their host ports.
pub(crate) fn cleanup_except_pods(
    host_ports: &BTreeSet<IpAddr>,
) -> Result<(), Vec<DataplaneError>> {
    remove_all(true, host_ports)
}

/// Removes rules and other kernel objects. With `keep_pods`, pods keep their devices, routes and
/// neighbor entries.
fn remove_all(keep_pods: bool, host_ports: &BTreeSet<IpAddr>) -> Result<(), Vec<DataplaneError>> {
    let mut errors = Vec::new();
    if let Err(e) = remove_rules(host_ports) {
        errors.push(e);
    }
    match run_off_runtime(|| remove_objects(keep_pods)).flatten() {
        Ok(more) => errors.extend(more),
        Err(e) => errors.push(e),
    }
    if errors.is_empty() { Ok(()) } else { Err(errors) }
}

pub(crate) fn open_kernel() -> Result<Kernel, DataplaneError> {
    Kernel::open().map_err(|e| netlink_error("open socket", &e.into()))
}

/// Runs `f` on a new thread, because the caller's thread may belong to an async runtime. The new
/// thread inherits the caller's network namespace.
pub(crate) fn run_off_runtime<R: Send>(f: impl FnOnce() -> R + Send) -> Result<R, DataplaneError> {
    let mut result = None;
    spawn_and_join(Box::new(|| result = Some(f())));
    result.ok_or(DataplaneError::Stopped)
}

/// Runs `work` on a new thread and waits for it. Deliberately not generic, because the code that
/// spawns a thread is large.
fn spawn_and_join(work: Box<dyn FnOnce() + Send + '_>) {
    let _ = std::thread::scope(|scope| scope.spawn(work).join());
}

fn remove_rules(host_ports: &BTreeSet<IpAddr>) -> Result<(), DataplaneError> {
    let table_error =
        |e: NetlinkError| DataplaneError::Nftables { what: "remove table weft".to_owned(), why: e };
    let mut nft = NetlinkSocket::open(NETLINK_NETFILTER).map_err(|e| table_error(e.into()))?;
    if host_ports.is_empty() {
        transaction::remove(&mut nft).map_err(table_error)?;
    } else {
        host_ports_only::reduce(&mut nft, host_ports).map_err(table_error)?;
    }
    transaction::remove_legacy_bridge_table(&mut nft);
    let accepts_error = |e: NetlinkError| DataplaneError::Nftables {
        what: "remove weft's accept rules from iptables' FORWARD chain".to_owned(),
        why: e,
    };
    let found = forward_chains::observe(&mut nft, &[]).map_err(accepts_error)?;
    let edits = forward_chains::plan_edits(&found.forward, &[], false);
    if edits.is_empty() {
        Ok(())
    } else {
        forward_chains::apply(&mut nft, &edits).map_err(accepts_error)
    }
}

fn remove_objects(keep_pods: bool) -> Result<Vec<DataplaneError>, DataplaneError> {
    let mut kernel = open_kernel()?;
    let observed =
        observe::observe(&mut kernel, || false).map_err(|e| netlink_error("read links", &e))?;
    let mut observed = observed.unwrap_or_default();
    let mut errors = Vec::new();
    if keep_pods {
        observed.pod_routes.clear();
    } else if let Err(e) = reaper::reap(&pod_link_indexes(&observed)) {
        errors.push(netlink_error("delete host-side veths", &e));
    }
    let mut indexes: Indexes =
        observed.links.iter().map(|(name, link)| (name.clone(), link.index)).collect_tree();
    let failures = apply(&mut kernel, &mut indexes, &removal_ops(&observed), |_, _| {});
    errors.extend(policy_routing::remove(&mut kernel.raw).err());
    errors.extend(failures.into_iter().map(|e| netlink_error(&e.op.to_string(), &e.why)));
    Ok(errors)
}

fn pod_link_indexes(observed: &Observed) -> Vec<u32> {
    let is_pod_link = |(name, link): &(&String, &Link)| {
        let created_by_plugin = link.group == POD_GROUP || link.is_unfinished();
        link.alias.is_some() || is_host_ifname(name) && created_by_plugin
    };
    observed.links.iter().filter(is_pod_link).map(|(_, link)| link.index).collect()
}

/// Returns the delete operations in dependency order: routes, nexthops, links.
fn removal_ops(observed: &Observed) -> Vec<Op> {
    let mut ops: Vec<Op> = Vec::new();
    ops.extend(observed.routes.keys().map(|key| Op::DelRoute(*key)));
    let pods = observed.pod_routes.iter();
    ops.extend(pods.map(|(net, route)| Op::DelPodRoute(*net, route.dev.clone())));
    ops.extend(observed.nexthops.keys().map(|id| Op::DelNexthop(*id)));
    let kinds = BTreeMap::from([(BRIDGE, true), (VXLAN, false), (tunnels::VXLAN6, false)]);
    for (name, bridge) in kinds {
        let ours = observed.links.get(name).is_some_and(|link| match link.kind {
            LinkKind::Bridge => bridge,
            LinkKind::Vxlan { .. } => !bridge,
            LinkKind::Other(_) => false,
        });
        if ours {
            ops.push(Op::DelLink(name.to_owned()));
        }
    }
    ops
}

/// Wraps a netlink error together with the operation that failed.
pub fn netlink_error(what: &str, why: &NetlinkError) -> DataplaneError {
    DataplaneError::Netlink { what: what.to_owned(), why: why.clone() }
}
