//! Deletes the conntrack entries of connections that started while weft's rules were missing and
//! therefore lack SNAT.
//!
//! The kernel makes its NAT decision once per connection. Egress traffic that starts during a
//! firewall reload leaves with the pod's own address, and keeps doing so as long as the pod sends:
//! forever for a UDP socket, and until the client gives up for TCP. These entries are deleted once
//! the rules are restored, and the next packet creates a new one.
//!
//! Connections that got a reply anyway, for example from another node that has routes to pods, are
//! kept. Changing the source address would break a TCP connection.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use netlink_sys::protocols::{NETLINK_NETFILTER, NETLINK_ROUTE};
use weft_proto::Family;

use crate::intent::Intent;
use weft_netlink::codec::{Writer, attr, be32, ip};
use weft_netlink::conntrack::{
    IPCTNL_MSG_CT_GET, delete_entries, entry_key, local_addresses, tuple_source,
};
use weft_netlink::nft::batch::nfgen_header;
use weft_netlink::socket::{NetlinkError, NetlinkSocket};

const CTA_STATUS: u16 = 3;
const CTA_STATUS_MASK: u16 = 26;
/// Status bits `IPS_SEEN_REPLY` and `IPS_SRC_NAT`.
const REPLIED_OR_SNAT: u32 = 1 << 1 | 1 << 4;

/// Deletes the conntrack entries of connections that lack SNAT because they started without weft's
/// nftables rules. Called after the whole ruleset is installed. Runs on its own thread.
pub(crate) fn flush_missing_snat(intent: &Intent) {
    let network = PodNetwork { ranges: intent.ranges.clone(), local_blocks: intent.blocks.clone() };
    let work = move || match network.delete_stale_entries() {
        Ok(0) => {}
        Ok(count) => {
            tracing::info!(
                count,
                "deleted conntrack entries of connections that started without weft's rules; \
                 their next packet will be masqueraded"
            );
        }
        Err(error) => tracing::warn!(
            %error,
            "cannot delete conntrack entries; egress connections that started without weft's \
             rules may keep getting no replies"
        ),
    };
    if let Err(error) = std::thread::Builder::new().name("begun-ct".to_owned()).spawn(work) {
        tracing::warn!(%error, "cannot start the thread that deletes conntrack entries of connections that started \
             without weft's rules");
    }
}

/// The address ranges of pods.
struct PodNetwork {
    ranges: Vec<IpNet>,
    /// The blocks of this node.
    local_blocks: Vec<IpNet>,
}

impl PodNetwork {
    fn delete_stale_entries(&self) -> Result<u64, NetlinkError> {
        let own = local_addresses(&mut NetlinkSocket::open(NETLINK_ROUTE)?)?;
        let mut netfilter = NetlinkSocket::open(NETLINK_NETFILTER)?;
        let mut stale = Vec::new();
        netfilter.dump(IPCTNL_MSG_CT_GET, write_dump_request, |_, payload| {
            let Some(body) = payload.get(4..) else { return };
            if let Some(entry) =
                UnrepliedEntry::parse(body).filter(|entry| self.needs_snat(*entry, &own))
            {
                stale.extend(entry_key(body).map(|name| (Family::of(entry.from), name)));
            }
        })?;
        Ok(delete_entries(&mut netfilter, stale.iter().map(|(family, name)| (*family, name)))?.0)
    }

    /// Returns true if weft's rules would SNAT this connection. They masquerade egress traffic from
    /// the pod CIDR, and traffic from this node's non-overlay addresses to pods on other nodes.
    /// Egress that is routed through a pod is an exception that is ignored here, because deleting
    /// an unreplied entry is harmless.
    fn needs_snat(&self, entry: UnrepliedEntry, own: &BTreeSet<IpAddr>) -> bool {
        let within = |nets: &[IpNet], ip: &IpAddr| nets.iter().any(|net| net.contains(ip));
        let (from, to) = (within(&self.ranges, &entry.from), within(&self.ranges, &entry.to));
        let is_egress = from && !to && !own.contains(&entry.to) && !entry.to.is_multicast();
        let is_tunneled =
            !from && own.contains(&entry.from) && to && !within(&self.local_blocks, &entry.to);
        is_egress || is_tunneled
    }
}

/// Writes a dump request for entries of both families that have neither a reply nor SNAT. Linux
/// before 5.15 ignores the filter and returns all entries.
fn write_dump_request(w: &mut Writer) {
    nfgen_header(w, 0, 0);
    w.attr_be32(CTA_STATUS, 0);
    w.attr_be32(CTA_STATUS_MASK, REPLIED_OR_SNAT);
}

/// A conntrack entry that has neither a reply nor SNAT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct UnrepliedEntry {
    from: IpAddr,
    /// Destination after DNAT, from which the reply is expected.
    to: IpAddr,
}

impl UnrepliedEntry {
    fn parse(body: &[u8]) -> Option<Self> {
        let status = attr(body, CTA_STATUS).and_then(be32)?;
        let reply = attr(body, 2)?;
        let from = tuple_source(attr(body, 1)?)?;
        let addresses = attr(reply, 1)?;
        let reply_dst = attr(addresses, 2).or_else(|| attr(addresses, 4)).and_then(ip)?;
        (status & REPLIED_OR_SNAT == 0 && reply_dst == from)
            .then_some(Self { from, to: tuple_source(reply)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_connections_that_need_snat_are_deleted() {
        let nets = |all: &[&str]| all.iter().map(|net| net.parse().unwrap()).collect::<Vec<_>>();
        let network = PodNetwork {
            ranges: nets(&["10.32.0.0/12", "fd00:32::/64"]),
            local_blocks: nets(&["10.32.0.0/26", "fd00:32::/112"]),
        };
        let own: BTreeSet<IpAddr> = ["192.0.2.1", "10.32.0.1", "127.0.0.1", "2001:db8::1"]
            .map(|ip| ip.parse().unwrap())
            .into();
        let needs_snat = |from: &str, to: &str| {
            network.needs_snat(
                UnrepliedEntry { from: from.parse().unwrap(), to: to.parse().unwrap() },
                &own,
            )
        };
        assert!(needs_snat("10.32.0.2", "198.51.100.1") && needs_snat("fd00:32::2", "2001:db8::9"));
        assert!(needs_snat("10.32.0.2", "192.0.2.2"), "another node");
        assert!(!needs_snat("10.32.0.2", "192.0.2.1"), "its own node");
        assert!(!needs_snat("10.32.0.2", "10.33.0.9"), "a pod, possibly through a service");
        assert!(!needs_snat("10.32.0.2", "224.0.0.251") && !needs_snat("fd00:32::2", "ff05::2"));
        assert!(!needs_snat("198.51.100.1", "10.32.0.2"), "a client of a host port");
        // Through a service, whose address determined the node's source address.
        assert!(needs_snat("192.0.2.1", "10.33.0.9") && needs_snat("2001:db8::1", "fd00:32::9:1"));
        assert!(!needs_snat("192.0.2.1", "10.32.0.2"), "traffic to a local pod uses no tunnel");
        assert!(!needs_snat("10.32.0.1", "10.33.0.9"));
    }

    #[test]
    fn replied_or_translated_entries_are_kept() {
        let body = |status: u32, reply_dst: [u8; 4]| {
            let mut w = Writer::default();
            let tuple = |w: &mut Writer, kind, from: [u8; 4], to: [u8; 4]| {
                w.nest(kind, |w| {
                    w.nest(1, |w| {
                        w.attr(1, &from);
                        w.attr(2, &to);
                    });
                });
            };
            tuple(&mut w, 1, [10, 32, 0, 2], [10, 96, 0, 1]);
            tuple(&mut w, 2, [198, 51, 100, 1], reply_dst);
            w.attr_be32(CTA_STATUS, status);
            w.bytes().to_vec()
        };
        const IPS_CONFIRMED: u32 = 1 << 3;
        let [from, to] = ["10.32.0.2", "198.51.100.1"].map(|ip| ip.parse().unwrap());
        assert_eq!(
            UnrepliedEntry::parse(&body(IPS_CONFIRMED, [10, 32, 0, 2])),
            Some(UnrepliedEntry { from, to })
        );
        assert_eq!(
            UnrepliedEntry::parse(&body(IPS_CONFIRMED | 2, [10, 32, 0, 2])),
            None,
            "answered"
        );
        assert_eq!(
            UnrepliedEntry::parse(&body(IPS_CONFIRMED | 16, [192, 0, 2, 1])),
            None,
            "translated"
        );
        assert_eq!(UnrepliedEntry::parse(&[]), None);
    }
}
