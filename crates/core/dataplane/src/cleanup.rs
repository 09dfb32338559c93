//! Operations that need no running data plane: checking for overlaps before startup, listing
//! attachments, and removing all of weft's kernel objects.

use std::collections::BTreeSet;

use ipnet::IpNet;
use weft_proto::attachment::Alias;

use super::error::{DataplaneError, netlink_error};
use super::netlink::{open_kernel, run_off_runtime};
use super::takeover::{self, Predecessor};
use super::teardown::remove_all;
use super::{facts, observe};
use weft_netlink::socket::NetlinkSocket;
use weft_netlink::uapi::NETLINK_NETFILTER;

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
    addresses
        .retain(|(interface, _, global)| *global && interface != weft_proto::names::IPVS_DEVICE);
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
