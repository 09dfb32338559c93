//! Finds and deletes the conntrack entries with which this node relays connections. After a deletion, the
//! connection's next packet creates the right entry.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weft_netlink::conntrack::uapi::IPS_NAT_MASK;
use weft_netlink::conntrack::{self, Entry, Filter, Tuple};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::{IPPROTO_UDP, NETLINK_NETFILTER};

use weft_dataplane::aliases::relayed_address;

/// Returns true if an entry does not fit the rules that forward these addresses with these aliases. Either
/// it has another alias, or it lacks NAT because it was created while the rules were missing.
pub(crate) fn is_outdated(entry: &Entry, aliases: &BTreeMap<IpAddr, IpAddr>) -> bool {
    if let Some(address) = relayed_address(entry) {
        let sources = [entry.original.source.ip(), entry.reply.source.ip()];
        return aliases.get(&address).is_none_or(|alias| !sources.contains(alias));
    }
    let ends = [entry.original.source, entry.original.destination];
    entry.status & IPS_NAT_MASK == 0 && ends.iter().any(|end| aliases.contains_key(&end.ip()))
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

#[cfg(test)]
mod tests {
    use weft_dataplane::aliases::assign_aliases;
    use weft_netlink::conntrack::uapi::IPS_DST_NAT;

    use super::*;

    #[test]
    fn an_entry_is_outdated_if_its_alias_has_gone_or_changed_or_if_it_lacks_nat() {
        let [client, address, colliding]: [IpAddr; 3] =
            ["198.51.100.2", "26.0.0.1", "10.0.16.1"].map(|text| text.parse().unwrap());
        let aliases = assign_aliases([address].into_iter());
        let plain = Entry::new(IPPROTO_UDP, (client, 4000).into(), (address, 53).into());
        let reply = Tuple::new(IPPROTO_UDP, (aliases[&address], 53).into(), (client, 4000).into());
        let relayed = Entry { reply, status: IPS_DST_NAT, ..plain };
        assert!(!is_outdated(&relayed, &aliases));
        assert!(is_outdated(&relayed, &BTreeMap::new()));
        assert!(is_outdated(&relayed, &assign_aliases([colliding, address].into_iter())));
        assert!(is_outdated(&plain, &aliases));
        assert!(!is_outdated(&plain, &BTreeMap::new()));
    }
}
