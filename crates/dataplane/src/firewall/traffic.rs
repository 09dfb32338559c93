//! Which tunnels carry packets, in each direction. The kernel notes their other ends in sets, where
//! they expire.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use netlink_sys::protocols::NETLINK_NETFILTER;
use weft_netlink::UDP;
use weft_netlink::codec::{attr, ip};
use weft_netlink::nft::batch::each_element;
use weft_netlink::nft::expr::{REG, Rule};
use weft_netlink::nft::types::{IPV4, IPV6};
use weft_netlink::socket::{Refused, Requests};
use weft_proto::Family;
use weft_proto::names::{NFT_TABLE, PROBE_PRIORITY};

use super::relay::RELAYED;
use super::ruleset::{Add, SetSpec, set};

/// How long an address stays in a set.
pub(super) const EXPIRY: Duration = Duration::from_secs(1);
/// Most addresses in a set: anybody on the underlay can send from made-up ones.
pub(super) const CAPACITY: u32 = 16_384;

/// The sets, which only the kernel fills.
pub(super) const SETS: &[SetSpec] = &[
    set("sent4", IPV4, &[4]),
    set("sent6", IPV6, &[16]),
    set("received4", IPV4, &[4]),
    set("received6", IPV6, &[16]),
];

fn sets(family: Family) -> (&'static str, &'static str) {
    match family {
        Family::V4 => ("sent4", "received4"),
        Family::V6 => ("sent6", "received6"),
    }
}

fn families(underlay: &[IpAddr]) -> impl Iterator<Item = Family> {
    Family::ALL.into_iter().filter(|family| underlay.iter().any(|own| Family::of(*own) == *family))
}

/// Adds the rules, after those that drop packets of tunnels.
pub(super) fn rules(vxlan_port: u16, underlay: &[IpAddr], add: &mut Add<'_>) {
    for family in families(underlay) {
        let (sent, received) = sets(family);
        let tunnel = || Rule::default().dport(vxlan_port, vxlan_port).family(family).l4proto(UDP);
        // Probes would keep each other going, also those of others that this node relays.
        let leaving = tunnel().not_priority(PROBE_PRIORITY).lacks_mark(RELAYED);
        let leaving = leaving.load_address(false, family, REG);
        add("local", leaving.add_to(sent, REG));
        add("arriving", tunnel().load_address(true, family, REG).add_to(received, REG));
    }
}

/// The other ends of the tunnels that were used within the last second.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Packets other than probes and relayed ones went there.
    pub sent: BTreeSet<IpAddr>,
    /// Any packet came from there. Not read while nothing is sent.
    pub received: BTreeSet<IpAddr>,
}

/// Reads [`Traffic`], without waiting for transactions of nftables.
pub struct TrafficReader(Requests);

impl TrafficReader {
    /// In the network namespace of the calling thread.
    pub fn open() -> io::Result<Self> {
        Requests::open(NETLINK_NETFILTER).map(Self)
    }

    /// `underlay`: this node's addresses.
    pub fn read(&mut self, underlay: &[IpAddr]) -> Result<Traffic, Refused> {
        let mut traffic = Traffic::default();
        for (sent, received) in families(underlay).map(sets) {
            self.addresses(sent, &mut traffic.sent)?;
            if !traffic.sent.is_empty() {
                self.addresses(received, &mut traffic.received)?;
            }
        }
        Ok(traffic)
    }

    fn addresses(&mut self, set: &str, found: &mut BTreeSet<IpAddr>) -> Result<(), Refused> {
        each_element(&mut self.0, NFT_TABLE, set, |element| {
            found.extend(attr(element, 1).and_then(|key| attr(key, 1)).and_then(ip));
        })
    }
}
