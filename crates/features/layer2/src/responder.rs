//! The nftables table with which the kernel answers ARP and NDP, even while the agent is down.
//!
//! The addresses are not assigned to an interface. The kubelet could otherwise take one as the
//! node's address, and every server on the node would listen on it.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::fd::BorrowedFd;
use std::time::Duration;

use weft_netlink::codec::{ip, octets, u32_at};
use weft_netlink::route::proxy_neighbor;
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::*;
use weft_nftables::chain::ChainSpec;
use weft_nftables::expr::ndp::Advertisement;
use weft_nftables::expr::{REG, Rule};
use weft_nftables::layout::Stage;
use weft_nftables::managed::ManagedTable;
use weft_nftables::set::{Element, SetSpec};
use weft_nftables::table::{Table, TableId};
use weft_nftables::types::{IFINDEX, IPV4, IPV6};
use weft_proto::Family;

use crate::interfaces::Interface;

const OWNED4: &str = "owned4";
const OWNED6: &str = "owned6";
const SET_CAPACITY: u32 = 65_536;

/// Addresses, each with the index of its interface.
pub(crate) type Owned = BTreeSet<(u32, IpAddr)>;

pub(crate) struct Responder {
    table: ManagedTable,
    route: NetlinkSocket,
    /// The IPv6 addresses whose solicited-node multicast groups the kernel has joined.
    joined: Owned,
}

impl Responder {
    pub(crate) fn open(table: &'static str) -> Result<Self, NetlinkError> {
        let set = |(name, address)| {
            SetSpec::new(name, &[IFINDEX, address], &[]).dynamic(SET_CAPACITY, Duration::ZERO)
        };
        let sets = [(OWNED4, IPV4), (OWNED6, IPV6)].map(set);
        Ok(Self {
            table: ManagedTable::adopt(table_id(table), sets.into())?,
            route: NetlinkSocket::open(NETLINK_ROUTE)?,
            joined: Owned::new(),
        })
    }

    /// Returns a descriptor that is readable from a change to nftables by another program until the
    /// next [`Self::reconcile`].
    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.table.fd()
    }

    /// Returns the addresses that the kernel answers for.
    pub(crate) fn read_owned(&mut self) -> Result<Owned, NetlinkError> {
        read_owned(self.table.reader())
    }

    /// Reads the table, and corrects its rules and addresses.
    pub(crate) fn reconcile(
        &mut self,
        interfaces: &[&Interface],
        tag: [u8; 4],
        owned: &Owned,
    ) -> Result<(), NetlinkError> {
        self.table.detect_damage();
        let chains = interfaces.iter().flat_map(|interface| build_chains(interface, tag));
        self.table.sync(BTreeSet::new(), |_| chains.collect())?;
        // The rules delete elements, so the kernel's are read every time.
        let current = self.read_owned()?;
        self.table.replace_elements(&elements(&current), &elements(owned))?;
        self.update_multicast_groups(&current, owned)
    }

    /// A proxy neighbor entry makes the kernel join the address's group, which NICs and switches
    /// with MLD snooping require. Unlike a socket's membership, the entry outlives the agent.
    fn update_multicast_groups(
        &mut self,
        previous: &Owned,
        owned: &Owned,
    ) -> Result<(), NetlinkError> {
        let desired: Owned = owned.iter().copied().filter(|(_, it)| it.is_ipv6()).collect();
        let given_up = self.joined.union(previous).filter(|entry| !desired.contains(entry));
        leave_groups(&mut self.route, given_up);
        for &(link, address) in desired.difference(&self.joined) {
            self.route.run(&proxy_neighbor(RTM_NEWNEIGH, link, address).upsert())?;
        }
        self.joined = desired;
        Ok(())
    }
}

/// Returns the addresses that the kernel answers for because of `table`.
pub fn read_owned_addresses(table: &'static str) -> Result<Vec<IpAddr>, NetlinkError> {
    let owned = read_owned(&mut Table::open(table_id(table))?)?;
    Ok(owned.into_iter().map(|(_, address)| address).collect())
}

/// Stops the kernel from answering for the addresses in `table`. Returns whether the table existed.
pub fn remove(table: &'static str) -> Result<bool, NetlinkError> {
    let mut table = Table::open(table_id(table))?;
    leave_groups(&mut NetlinkSocket::open(NETLINK_ROUTE)?, &read_owned(&mut table)?);
    table.remove()
}

fn table_id(name: &'static str) -> TableId {
    TableId { family: NFPROTO_NETDEV, name }
}

fn read_owned(table: &mut Table) -> Result<Owned, NetlinkError> {
    let elements = [table.read_elements(OWNED4)?, table.read_elements(OWNED6)?];
    let keys = elements.iter().flatten().map(|element| &element.key);
    Ok(keys.filter_map(|key| Some((u32_at(key, 0)?, ip(key.get(4..)?)?))).collect())
}

fn leave_groups<'a>(
    route: &mut NetlinkSocket,
    addresses: impl IntoIterator<Item = &'a (u32, IpAddr)>,
) {
    for &(link, address) in addresses.into_iter().filter(|(_, address)| address.is_ipv6()) {
        // The entry is already gone if its interface went down.
        let _ = route.run(&proxy_neighbor(RTM_DELNEIGH, link, address));
    }
}

fn elements(owned: &Owned) -> BTreeSet<Element> {
    let element = |&(link, address): &(u32, IpAddr)| Element {
        set: if address.is_ipv6() { OWNED6 } else { OWNED4 },
        key: [&link.to_ne_bytes()[..], &octets(address)].concat(),
        value: Vec::new(),
    };
    owned.iter().map(element).collect()
}

fn build_chains(interface: &Interface, tag: [u8; 4]) -> [ChainSpec; 3] {
    let Interface { index, mac, ref name, .. } = *interface;
    let arp = || Rule::default().arp_request();
    let ndp = || Rule::default().ethertype(ETH_P_IPV6).l4proto(IPPROTO_ICMPV6);
    let load_target = |rule: Rule| rule.load_iif_index(REG).load_ndp_target(REG + 1);
    let requested = || arp().load_iif_index(REG).load_arp_target(REG + 1).lookup(OWNED4, REG, None);
    let solicited = || load_target(ndp()).lookup(OWNED6, REG, None);
    let advertisement = Advertisement { mac, overrides: true };
    let rules = [
        Rule::default().for_other_host().verdict(NF_ACCEPT, None),
        Rule::default().source_mac(mac).verdict(NF_ACCEPT, None),
        // Fencing: give up an address as soon as another node of the cluster announces it.
        arp()
            .arp_padding(tag)
            .load_iif_index(REG)
            .load_arp_sender(REG + 1)
            .delete_from_set(OWNED4, REG, None),
        load_target(ndp().unsolicited_advertisement(tag)).delete_from_set(OWNED6, REG, None),
        // With the tag of its own probe in the reply, another cluster would take this node for a peer.
        requested().set_arp_padding(tag),
        requested().reply_to_arp(mac),
        solicited().set_solicitation_label(tag),
        solicited().advertise(advertisement),
        solicited().confirm_reachability(advertisement),
        solicited().defend_address(mac),
    ];
    let respond = format!("respond-{index}");
    let classify = format!("classify-{index}");
    // Every frame passes the base chain, and this comparison needs no function call.
    let not_ipv4 = Rule::default().not_ip_version(Family::V4).goto(&classify);
    [
        ChainSpec::new(&format!("ingress-{index}-{name}"), [not_ipv4])
            .on_device(Stage::Responder, name),
        ChainSpec::new(&classify, [arp().goto(&respond), ndp().goto(&respond)]),
        ChainSpec::new(&respond, rules),
    ]
}
