//! Removes weft's kernel objects, for `agent cleanup` and for rolling back a migration.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::NETLINK_NETFILTER;
use weft_proto::names::{BRIDGE, POD_GROUP, VXLAN, is_host_ifname};

use crate::apply::{Indexes, apply};
use crate::error::{DataplaneError, netlink_error};
use crate::firewall::ruleset::host_ports_only;
use crate::firewall::transaction;
use crate::foreign::accept_rules::Accepted;
use crate::foreign::{forward_chains, policy_routing};
use crate::model::{Link, LinkKind, Observed, Op};
use crate::netlink::{open_kernel, run_off_runtime};
use crate::observe;
use crate::reaper;
use crate::tunnels;

/// Like [`cleanup`](crate::cleanup()), but weft's pods can still reach their node and whatever is routed to it. Pods
/// with an address in `host_ports` also keep their host ports.
pub(crate) fn cleanup_except_pods(
    host_ports: &BTreeSet<IpAddr>,
) -> Result<(), Vec<DataplaneError>> {
    remove_all(true, host_ports)
}

/// Removes rules and other kernel objects. With `keep_pods`, pods keep their devices, routes and
/// neighbor entries.
pub(crate) fn remove_all(
    keep_pods: bool,
    host_ports: &BTreeSet<IpAddr>,
) -> Result<(), Vec<DataplaneError>> {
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

fn remove_rules(host_ports: &BTreeSet<IpAddr>) -> Result<(), DataplaneError> {
    let table_error =
        |e: NetlinkError| DataplaneError::Nftables { what: "remove table weft".to_owned(), why: e };
    let mut nft = NetlinkSocket::open(NETLINK_NETFILTER).map_err(|e| table_error(e.into()))?;
    if host_ports.is_empty() {
        transaction::remove(&mut nft).map_err(table_error)?;
    } else {
        host_ports_only::reduce(&mut nft, host_ports).map_err(table_error)?;
    }
    let accepts_error = |e: NetlinkError| DataplaneError::Nftables {
        what: "remove weft's accept rules from iptables' FORWARD chain".to_owned(),
        why: e,
    };
    let found = forward_chains::observe(&mut nft, &[]).map_err(accepts_error)?;
    let edits = forward_chains::plan_edits(&found.forward, Accepted::Nothing);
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
        observed.links.iter().map(|(name, link)| (name.clone(), link.index)).collect();
    let failures = apply(&mut kernel, &mut indexes, &removal_ops(&observed), |_, _| {});
    errors.extend(policy_routing::remove(&mut kernel.raw).err());
    errors.extend(
        crate::canary_link::remove()
            .err()
            .map(|e| netlink_error("delete the canary's veth pair", &e)),
    );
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
