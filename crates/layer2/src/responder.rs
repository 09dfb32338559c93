//! The nftables table with which the kernel answers ARP and NDP, even while the agent is down.
//!
//! The addresses are not assigned to an interface. The kubelet could otherwise take one as the
//! node's address, and every server on the node would listen on it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use netlink_sys::protocols::NETLINK_ROUTE;
use weft_netlink::codec::{ip, octets, u32_at};
use weft_netlink::route::proxy_neighbor;
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::*;
use weft_nftables::expr::ndp::Advertisement;
use weft_nftables::expr::{REG, Rule};
use weft_nftables::table::{ChainSpec, Element, SetSpec, Table};
use weft_nftables::types::{IFINDEX, IPV4, IPV6};

use crate::interfaces::Interface;

const OWNED4: &str = "owned4";
const OWNED6: &str = "owned6";
const SET_CAPACITY: u32 = 65_536;

/// Addresses, each with the index of its interface.
pub(crate) type Owned = BTreeSet<(u32, IpAddr)>;

pub(crate) struct Responder {
    table: Table,
    route: NetlinkSocket,
    /// The IPv6 addresses whose solicited-node multicast groups the kernel has joined.
    joined: Owned,
}

impl Responder {
    pub(crate) fn open(table: &'static str) -> Result<Self, NetlinkError> {
        // Without a timeout flag, newer kernels never free the elements that a rule has deleted.
        let set = |(name, address)| {
            SetSpec::new(name, &[IFINDEX, address], &[])
                .dynamic(SET_CAPACITY, Some(std::time::Duration::ZERO))
        };
        let table =
            Table::open(NFPROTO_NETDEV, table, [(OWNED4, IPV4), (OWNED6, IPV6)].map(set).into())?;
        Ok(Self { table, route: NetlinkSocket::open(NETLINK_ROUTE)?, joined: Owned::new() })
    }

    /// Returns the addresses that the kernel answers for.
    pub(crate) fn read_owned(&mut self) -> Result<Owned, NetlinkError> {
        let keys = [self.table.read_keys(OWNED4)?, self.table.read_keys(OWNED6)?];
        Ok(keys
            .iter()
            .flatten()
            .filter_map(|key| Some((u32_at(key, 0)?, ip(key.get(4..)?)?)))
            .collect())
    }

    /// Reads the table, and corrects its rules and addresses.
    pub(crate) fn reconcile(
        &mut self,
        interfaces: &[&Interface],
        tag: [u8; 4],
        owned: &Owned,
    ) -> Result<(), NetlinkError> {
        if !self.table.has_all_rules()? {
            self.table.begin_rebuild()?;
        }
        self.table.set_chains(interfaces.iter().flat_map(|it| build_chains(it, tag)).collect())?;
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
        for &(link, address) in
            self.joined.union(previous).filter(|it| it.1.is_ipv6() && !desired.contains(it))
        {
            // The entry is already gone if its interface went down.
            let _ = self.route.run(&proxy_neighbor(RTM_DELNEIGH, link, address));
        }
        for &(link, address) in desired.difference(&self.joined) {
            self.route.run(&proxy_neighbor(RTM_NEWNEIGH, link, address).upsert())?;
        }
        self.joined = desired;
        Ok(())
    }
}

/// Returns the addresses that the kernel answers for because of `table`.
pub fn read_owned_addresses(table: &'static str) -> Result<Vec<IpAddr>, NetlinkError> {
    let owned = Responder::open(table)?.read_owned()?;
    Ok(owned.into_iter().map(|(_, address)| address).collect())
}

/// Stops the kernel from answering for the addresses in `table`. Returns whether the table existed.
pub fn remove(table: &'static str) -> Result<bool, NetlinkError> {
    let mut responder = Responder::open(table)?;
    let owned = responder.read_owned()?;
    responder.update_multicast_groups(&owned, &Owned::new())?;
    responder.table.remove()
}

fn elements(owned: &Owned) -> BTreeSet<Element> {
    let element = |&(link, address): &(u32, IpAddr)| Element {
        set: if address.is_ipv6() { OWNED6 } else { OWNED4 },
        key: [&link.to_ne_bytes()[..], &octets(address)].concat(),
        value: Vec::new(),
    };
    owned.iter().map(element).collect()
}

fn build_chains(interface: &Interface, tag: [u8; 4]) -> [ChainSpec; 2] {
    let Interface { index, mac, ref name, .. } = *interface;
    let arp = || Rule::default().arp_request();
    let ndp = || Rule::default().ethertype(ETH_P_IPV6).l4proto(IPPROTO_ICMPV6);
    let load_target = |rule: Rule| rule.load_iif_index(REG).load_ndp_target(REG + 1);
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
        arp()
            .load_iif_index(REG)
            .load_arp_target(REG + 1)
            .lookup(OWNED4, REG, None)
            .reply_to_arp(mac),
        solicited().advertise(advertisement),
        solicited().confirm_reachability(advertisement),
    ];
    let respond = format!("respond-{index}");
    let entry = ChainSpec::new(
        &format!("ingress-{index}-{name}"),
        [arp().goto(&respond), ndp().goto(&respond)],
    );
    [entry.on_ingress(name), ChainSpec::new(&respond, rules)]
}
