//! Finds the node of a pod or of an address.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weft_proto::api::LeaseInfo;

use crate::daemon::App;

/// A pod of a node, or that node itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Found {
    /// `namespace/name`, else the container's id; `None` for the node.
    pub(crate) pod: Option<String>,
    pub(crate) addresses: Vec<IpAddr>,
}

/// What on this node has this name or address.
pub(super) fn locate(app: &App, name: &str) -> Vec<Found> {
    let address = name.parse::<IpAddr>().ok();
    let own = app.own_addresses();
    if address.is_some_and(|ip| own.contains(&ip) || app.dataplane.addresses().contains(&ip)) {
        return vec![Found { pod: None, addresses: address.into_iter().collect() }];
    }
    let mut found: Vec<Found> = Vec::new();
    for lease in app.ipam.leases().into_iter().filter(|lease| is_named(lease, name, address)) {
        let pod = Some(lease.pod.unwrap_or(lease.key.container_id));
        // Of several interfaces, the first; an address names the others.
        if !found.iter().any(|other| other.pod == pod) {
            found.push(Found { pod, addresses: address.map_or(lease.addresses, |ip| vec![ip]) });
        }
    }
    found
}

fn is_named(lease: &LeaseInfo, name: &str, address: Option<IpAddr>) -> bool {
    let pod = lease.pod.as_deref().unwrap_or(&lease.key.container_id);
    let named = pod == name || pod.split_once('/').is_some_and(|(_, short)| short == name);
    !lease.host_ifname.is_empty()
        && (named || address.is_some_and(|ip| lease.addresses.contains(&ip)))
}

/// The node's end of the interface of the pod that has this address here.
pub(super) fn device(app: &App, address: IpAddr) -> Option<String> {
    let lease = app.ipam.holder(address).and_then(|key| app.ipam.lease(&key))?;
    Some(lease.host_ifname).filter(|device| !device.is_empty())
}
