//! Finds and deletes the conntrack entries with which this node relays connections. After a deletion, the
//! connection's next packet creates the right entry.

use std::collections::BTreeSet;
use std::net::IpAddr;

use netlink_sys::protocols::NETLINK_NETFILTER;
use weft_netlink::conntrack::uapi::IPS_NAT_MASK;
use weft_netlink::conntrack::{self, Entry, Filter, Tuple};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::IPPROTO_UDP;

use weft_dataplane::aliases::relayed_address;

/// Returns true if an entry does not fit the rules that forward these addresses. Either it relays
/// another address, or it lacks NAT because it was created while the rules were missing.
pub(crate) fn is_outdated(entry: &Entry, forwarded: &BTreeSet<IpAddr>) -> bool {
    if let Some(address) = relayed_address(entry) {
        return !forwarded.contains(&address);
    }
    let ends = [entry.original.source, entry.original.destination];
    entry.status & IPS_NAT_MASK == 0 && ends.iter().any(|end| forwarded.contains(&end.ip()))
}

/// Deletes the relay entries that have one of these tuples in either direction.
pub(crate) fn delete_by_tuple(tuples: Vec<Tuple>) -> Result<(), NetlinkError> {
    if tuples.is_empty() {
        return Ok(());
    }
    let (mut socket, mut keys) = (NetlinkSocket::open(NETLINK_NETFILTER)?, Vec::new());
    for tuple in tuples {
        let found = conntrack::get(&mut socket, tuple)?;
        keys.extend(found.filter(is_relay_entry).map(|entry| entry.key()));
    }
    conntrack::delete(&mut socket, keys).map(drop)
}

/// Deletes all relay entries. Without the rules, their packets would leave with an alias.
pub(crate) fn delete_all() -> Result<(), NetlinkError> {
    let (mut socket, mut keys) = (NetlinkSocket::open(NETLINK_NETFILTER)?, Vec::new());
    conntrack::dump(&mut socket, Filter::All, |entry| {
        keys.extend(is_relay_entry(entry).then(|| entry.key()));
    })?;
    conntrack::delete(&mut socket, keys).map(drop)
}

/// Returns the tuples of the clients' packets in the relayed UDP flows.
pub(crate) fn list_udp_flows() -> Result<Vec<Tuple>, NetlinkError> {
    let mut flows = Vec::new();
    conntrack::dump(&mut NetlinkSocket::open(NETLINK_NETFILTER)?, Filter::All, |entry| {
        let address = relayed_address(entry).filter(|_| entry.original.protocol == IPPROTO_UDP);
        let to_address = |tuple: &Tuple| Some(tuple.destination.ip()) == address;
        flows.extend([entry.original, entry.reply].into_iter().find(to_address));
    })?;
    Ok(flows)
}

fn is_relay_entry(entry: &Entry) -> bool {
    relayed_address(entry).is_some()
}
