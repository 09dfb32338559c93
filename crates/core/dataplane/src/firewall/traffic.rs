//! Tracks which tunnels carry packets in each direction. The kernel records the remote VTEP
//! addresses in sets with a timeout.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use weft_netlink::codec::{attr, ip};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::{IPPROTO_TCP, IPPROTO_UDP, NETLINK_NETFILTER};
use weft_nftables::batch::for_each_element;
use weft_nftables::expr::{End, REG, Rule};
use weft_nftables::layout::signals::{PROBE_PRIORITY, RELAY_MARK};
use weft_nftables::layout::tables::NFT_TABLE;
use weft_nftables::set::SetSpec;
use weft_nftables::types::{IPV4, IPV6};
use weft_proto::Family;
use weft_proto::names::{BRIDGE, CLOSED_PORT};

use super::spec::AddRule;

/// Any host on the underlay can send from spoofed addresses, so the sets need a limit.
const SET_CAPACITY: u32 = 16_384;
const ELEMENT_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the nftables sets of remote VTEPs that recently sent or received tunnel packets.
pub(super) fn sets() -> [SetSpec; 4] {
    [("sent4", IPV4), ("sent6", IPV6), ("received4", IPV4), ("received6", IPV6)]
        .map(|(name, ip)| SetSpec::new(name, &[ip], &[]).dynamic(SET_CAPACITY, ELEMENT_TIMEOUT))
}

fn set_names(family: Family) -> (&'static str, &'static str) {
    match family {
        Family::V4 => ("sent4", "received4"),
        Family::V6 => ("sent6", "received6"),
    }
}

fn families(underlay: &[IpAddr]) -> impl Iterator<Item = Family> {
    Family::ALL.into_iter().filter(|family| underlay.iter().any(|own| Family::of(*own) == *family))
}

/// Adds the rules that record the remote VTEP of each tunnel packet. They must follow the rules
/// that drop tunnel packets.
pub(super) fn add_rules(vxlan_port: u16, underlay: &[IpAddr], add: &mut AddRule<'_>) {
    for family in families(underlay) {
        let (sent, received) = set_names(family);
        let tunnel =
            || Rule::default().dport(vxlan_port, vxlan_port).family(family).l4proto(IPPROTO_UDP);
        // Exclude probes, including relayed ones of other nodes. Otherwise probes would keep
        // triggering each other.
        let leaving = tunnel().not_priority(PROBE_PRIORITY).lacks_mark(RELAY_MARK);
        let leaving = leaving.load_address(End::Destination, family, REG);
        add("local", leaving.add_to_set(sent, REG));
        add("arriving", tunnel().load_address(End::Source, family, REG).add_to_set(received, REG));
    }
}

/// Keeps the kernel's answers to the failure detector from counting as traffic, which would make an idle
/// agent probe their tunnels.
pub(super) fn exempt_probe_resets(add: &mut AddRule<'_>) {
    let reset = Rule::default().sport(CLOSED_PORT).l4proto(IPPROTO_TCP).oif_prefix(BRIDGE);
    add("local", reset.set_priority(PROBE_PRIORITY));
}

/// The remote VTEPs of the tunnels that were used within the last second.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Traffic {
    /// VTEPs to which packets were sent, excluding probes and relayed packets.
    pub sent: BTreeSet<IpAddr>,
    /// VTEPs from which any packet was received. Not read while `sent` is empty.
    pub received: BTreeSet<IpAddr>,
}

/// Reads [`Traffic`] without waiting for nftables transactions.
pub struct TrafficReader(NetlinkSocket);

impl TrafficReader {
    /// Opens a reader in the calling thread's network namespace.
    pub fn open() -> io::Result<Self> {
        NetlinkSocket::open(NETLINK_NETFILTER).map(Self)
    }

    /// Reads the remote VTEPs of recently used tunnels, for the address families in `underlay`,
    /// which holds this node's addresses.
    pub fn read(&mut self, underlay: &[IpAddr]) -> Result<Traffic, NetlinkError> {
        let mut traffic = Traffic::default();
        for (sent, received) in families(underlay).map(set_names) {
            self.read_set(sent, &mut traffic.sent)?;
            if !traffic.sent.is_empty() {
                self.read_set(received, &mut traffic.received)?;
            }
        }
        Ok(traffic)
    }

    fn read_set(&mut self, set: &str, found: &mut BTreeSet<IpAddr>) -> Result<(), NetlinkError> {
        for_each_element(&mut self.0, NFT_TABLE, set, |element| {
            found.extend(attr(element, 1).and_then(|key| attr(key, 1)).and_then(ip));
        })
    }
}
