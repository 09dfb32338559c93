//! Runs the elections on all interfaces, and keeps the kernel's responder in line with them.

use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::net::IpAddr;
use std::os::fd::BorrowedFd;
use std::time::Duration;

use weft_host::debug_log;
use weft_netlink::events::Events;
use weft_netlink::route::Mac;
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::{NETLINK_ROUTE, RTNLGRP_IPV4_IFADDR, RTNLGRP_IPV6_IFADDR, RTNLGRP_LINK};
use weft_proto::names::format_mac;

use crate::election::{Election, Holder};
use crate::frames::{Codec, cluster_tag};
use crate::interfaces::{Interface, read_interfaces, select_interface};
use crate::message::{NodeKey, Priority};
use crate::responder::{Owned, Responder};
use crate::segment::Segment;

/// Interval at which the responder is checked for changes by other programs.
const RECONCILE_TICKS: u64 = 10;
/// After this many consecutive errors of the responder, the node gives up its addresses.
const MAX_RESPONDER_FAILURES: u32 = 5;

/// The fixed settings of an [`Announcer`].
#[derive(Debug, Clone, Copy)]
pub struct AnnouncerConfig {
    /// The name of the responder's nftables table.
    pub table: &'static str,
    /// Only nodes with the same value take part in the same elections.
    pub cluster: u64,
    /// This node.
    pub node: NodeKey,
    /// How long another node keeps its addresses while its kernel responds and its agent does not.
    pub grace_period: Duration,
}

/// How this node takes part in the election for an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// This node's priority.
    pub priority: Priority,
    /// Whether this node also preempts an owner with the same priority, if it would have won the
    /// election against that node.
    pub rebalances: bool,
    /// The interfaces to choose from. If empty, the address's subnet determines the interface.
    pub interfaces: Vec<String>,
}

/// The state of all elections.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    /// This node's interfaces.
    pub interfaces: Vec<Interface>,
    /// For each requested address that has an interface: its owner first, then a conflicting user.
    pub holders: BTreeMap<IpAddr, Vec<Holder>>,
    /// The other nodes that were recently heard on each interface.
    pub neighbors: BTreeMap<String, BTreeSet<NodeKey>>,
    /// The interfaces that have been listening long enough for `neighbors` to be complete.
    pub settled_interfaces: BTreeSet<String>,
    /// The former owners whose kernel has stopped responding, with the interfaces on which it has.
    pub failed: BTreeMap<NodeKey, BTreeSet<String>>,
    /// The requested addresses that `agent api-vip` has claimed on another host.
    pub api_vips: BTreeSet<IpAddr>,
    /// The interfaces on which the heartbeats of another node do not arrive, each with its MAC.
    pub filtered_heartbeats: BTreeMap<String, Mac>,
    /// How often this node has become the owner of an address.
    pub acquisitions: u64,
    /// Why this node cannot announce addresses.
    pub error: Option<String>,
}

impl Report {
    /// Returns the interface for an address, given the [`Request::interfaces`].
    pub fn interface_for(&self, address: IpAddr, names: &[String]) -> Option<&Interface> {
        select_interface(&self.interfaces, address, names)
    }

    /// Describes the loss of heartbeats, if there is any.
    pub fn describe_heartbeat_loss(&self) -> Option<String> {
        let (interface, mac) = self.filtered_heartbeats.first_key_value()?;
        Some(format!(
            "ARP or NDP from the node with the MAC {} arrives on {interface}, but its heartbeats \
             (EtherType 0x88b5) do not, so an address can get two owners",
            format_mac(*mac)
        ))
    }
}

/// Takes part in the elections for a set of addresses. Dropping it leaves the kernel answering.
pub struct Announcer {
    config: AnnouncerConfig,
    route: NetlinkSocket,
    link_events: Events,
    responder: Responder,
    interfaces: Vec<Interface>,
    are_interfaces_stale: bool,
    requests: BTreeMap<IpAddr, Request>,
    /// The index of each requested address's interface.
    links: BTreeMap<IpAddr, u32>,
    segments: BTreeMap<u32, Segment>,
    owned: Owned,
    /// Whether the last write has left the responder without chains and addresses.
    is_responder_empty: bool,
    ticks: u64,
    acquisitions: u64,
    socket_error: Option<String>,
    /// The responder's latest error, and the number of consecutive ones.
    responder_error: Option<(NetlinkError, u32)>,
}

impl Announcer {
    /// Reads the interfaces, and the addresses that the previous run has left in the kernel.
    pub fn open(config: AnnouncerConfig) -> Result<Self, NetlinkError> {
        let groups = [RTNLGRP_LINK, RTNLGRP_IPV4_IFADDR, RTNLGRP_IPV6_IFADDR];
        let link_events = Events::subscribe(NETLINK_ROUTE, &groups, |_| Ok(()))?;
        let (mut route, mut responder) =
            (NetlinkSocket::open(NETLINK_ROUTE)?, Responder::open(config.table)?);
        Ok(Self {
            interfaces: route.retry_or_accept(read_interfaces)?,
            owned: responder.read_owned()?,
            config,
            route,
            link_events,
            responder,
            are_interfaces_stale: false,
            requests: BTreeMap::new(),
            links: BTreeMap::new(),
            segments: BTreeMap::new(),
            is_responder_empty: false,
            ticks: 0,
            acquisitions: 0,
            socket_error: None,
            responder_error: None,
        })
    }

    /// Advances all elections. The caller must sleep for one [`TICK`](crate::TICK) between calls.
    pub fn tick(&mut self, requests: &BTreeMap<IpAddr, Request>) {
        let mut must_reconcile = self.ticks.is_multiple_of(RECONCILE_TICKS);
        if self.ticks == 0
            && let Ok(owned) = self.responder.read_owned()
        {
            // Another node may have taken addresses since `open`.
            self.owned = owned;
        }
        self.ticks += 1;
        must_reconcile |= self.refresh_interfaces();
        // Judge the queued claims by the priorities that the other nodes knew. Otherwise an owner whose
        // priority has just recovered would take back an address that has already moved.
        for segment in self.segments.values_mut() {
            must_reconcile |= segment.receive();
        }
        if must_reconcile || self.requests != *requests {
            if tracing::enabled!(tracing::Level::DEBUG) {
                log_requests(&self.requests, requests);
            }
            self.requests.clone_from(requests);
            self.configure_segments();
        }
        let (mut messages, mut owned) = (Vec::new(), Owned::new());
        for (link, segment) in &mut self.segments {
            messages.push(segment.election.tick());
            owned.extend(segment.election.owned().map(|address| (*link, address)));
        }
        let should_retry = self.responder_error.is_some() && self.persistent_error().is_none();
        if must_reconcile || should_retry || owned != self.owned {
            self.reconcile_responder(owned);
        }
        self.segments
            .values()
            .zip(messages)
            .for_each(|(segment, messages)| segment.send(&messages));
    }

    /// If no election is running, returns the descriptors to wait for. [`Self::tick`] then has
    /// nothing to do until one of them is readable, or the requests change.
    pub fn idle_fds(&self) -> Option<[BorrowedFd<'_>; 2]> {
        let is_idle = self.segments.is_empty()
            && self.is_responder_empty
            && self.socket_error.is_none()
            && !self.are_interfaces_stale;
        is_idle.then(|| [self.link_events.fd(), self.responder.fd()])
    }

    /// Reads the interfaces again after a notification. Returns true if they have changed.
    fn refresh_interfaces(&mut self) -> bool {
        self.are_interfaces_stale |= self.link_events.drain(&[], |_, _| true);
        if self.are_interfaces_stale
            && let Ok(current) = read_interfaces(&mut self.route)
        {
            self.are_interfaces_stale = false;
            return std::mem::replace(&mut self.interfaces, current) != self.interfaces;
        }
        false
    }

    fn configure_segments(&mut self) {
        let mut desired = BTreeMap::<u32, (&Interface, BTreeMap<_, _>)>::new();
        self.links.clear();
        for (&address, request) in &self.requests {
            let Some(interface) = select_interface(&self.interfaces, address, &request.interfaces)
            else {
                continue;
            };
            self.links.insert(address, interface.index);
            let can_own = self.persistent_error().is_none() && !interface.has_address(address);
            let (_, priorities) =
                desired.entry(interface.index).or_insert((interface, BTreeMap::new()));
            priorities
                .insert(address, if can_own { request.priority } else { Priority::INELIGIBLE });
        }
        desired.retain(|_, (interface, _)| interface.is_up);
        // After a MAC change, a new election adopts the addresses and announces them again.
        self.segments.retain(|link, segment| {
            desired.get(link).is_some_and(|(it, _)| it.mac == segment.codec.mac)
        });
        self.socket_error = None;
        let AnnouncerConfig { cluster, node, grace_period, .. } = self.config;
        for (link, (interface, priorities)) in desired {
            let codec = Codec { cluster, node, mac: interface.mac, ipv6: interface.ipv6_source() };
            let segment = match self.segments.entry(link) {
                btree_map::Entry::Occupied(entry) => Ok(entry.into_mut()),
                btree_map::Entry::Vacant(entry) => {
                    Segment::open(link, codec, Election::new(node, grace_period))
                        .map(|it| entry.insert(it))
                }
            };
            match segment {
                Ok(segment) => {
                    segment.codec = codec;
                    segment
                        .election
                        .configure(&priorities, |address| self.owned.contains(&(link, address)));
                    segment.election.set_rebalancing(|address| {
                        self.requests.get(&address).is_some_and(|request| request.rebalances)
                    });
                }
                Err(error) => {
                    self.socket_error =
                        Some(format!("cannot open a packet socket, which needs NET_RAW: {error}"));
                }
            }
        }
    }

    fn reconcile_responder(&mut self, owned: Owned) {
        let acquired: Vec<_> = owned.difference(&self.owned).map(|(_, it)| it).collect();
        let released: Vec<_> = self.owned.difference(&owned).map(|(_, it)| it).collect();
        if tracing::enabled!(tracing::Level::DEBUG) {
            for (link, address) in
                debug_log::limit("virtual IPs", owned.symmetric_difference(&self.owned))
            {
                let segment = self.segments.get(link);
                let holders = segment.map(|segment| segment.election.holders(*address));
                let holders = holders
                    .into_iter()
                    .flatten()
                    .map(|holder| describe_holder(holder, self.config.node));
                tracing::debug!(
                    %address,
                    is_owner = owned.contains(&(*link, *address)),
                    is_link_active = segment.is_some(),
                    priority = self.requests.get(address).map(|request| request.priority.0),
                    holders = %debug_log::list(holders),
                    "layer 2 election result changed"
                );
            }
        }
        self.acquisitions += acquired.len() as u64;
        for (verb, addresses) in [("now", acquired), ("no longer", released)] {
            if !addresses.is_empty() {
                tracing::info!(
                    "this node {verb} owns {}",
                    weft_host::text::join_first(addresses.iter(), 8)
                );
            }
        }
        self.owned = owned;
        let interfaces: Vec<_> =
            self.interfaces.iter().filter(|it| self.segments.contains_key(&it.index)).collect();
        let result =
            self.responder.reconcile(&interfaces, cluster_tag(self.config.cluster), &self.owned);
        self.is_responder_empty = result.is_ok() && interfaces.is_empty();
        let failures = self.responder_error.take().map_or(0, |(_, count)| count);
        self.responder_error = result.err().map(|error| (error, failures.saturating_add(1)));
    }

    fn persistent_error(&self) -> Option<&NetlinkError> {
        self.responder_error
            .as_ref()
            .filter(|(_, count)| *count >= MAX_RESPONDER_FAILURES)
            .map(|(error, _)| error)
    }

    /// Returns the state of all elections.
    pub fn report(&self) -> Report {
        let rejected = self
            .persistent_error()
            .map(|error| format!("cannot install the ARP and NDP rules: {error}"));
        let mut report = Report {
            interfaces: self.interfaces.clone(),
            acquisitions: self.acquisitions,
            error: self.socket_error.clone().or(rejected),
            ..Report::default()
        };
        for (address, link) in &self.links {
            let holders = self.segments.get(link).map(|it| it.election.holders(*address));
            report.holders.insert(*address, holders.unwrap_or_default());
        }
        for interface in &self.interfaces {
            let Some(Segment { election, .. }) = self.segments.get(&interface.index) else {
                continue;
            };
            report.api_vips.extend(election.api_vips());
            let unheard = election.unheard_owners().min();
            report.filtered_heartbeats.extend(unheard.map(|mac| (interface.name.clone(), mac)));
            report.neighbors.insert(
                interface.name.clone(),
                election.neighbors().map(|(node, _)| node).collect(),
            );
            report
                .settled_interfaces
                .extend(election.knows_all_neighbors().then(|| interface.name.clone()));
            for (node, _) in election.neighbors().filter(|(_, has_failed)| *has_failed) {
                report.failed.entry(node).or_default().insert(interface.name.clone());
            }
        }
        report
    }
}

fn log_requests(old: &BTreeMap<IpAddr, Request>, new: &BTreeMap<IpAddr, Request>) {
    for (address, request) in debug_log::changes("virtual IPs", old, new) {
        let Some(request) = request else {
            tracing::debug!(%address, "leaving the layer 2 election");
            continue;
        };
        tracing::debug!(
            %address,
            is_eligible = request.priority != Priority::INELIGIBLE,
            priority = request.priority.0,
            rebalances = request.rebalances,
            interfaces = %debug_log::list(&request.interfaces),
            "layer 2 candidacy changed"
        );
    }
}

fn describe_holder(holder: Holder, me: NodeKey) -> String {
    match holder {
        Holder::Node(node) if node == me => "this node".to_owned(),
        Holder::Node(_) => "another node".to_owned(),
        Holder::SilentNode(mac) => format!("node {} without heartbeats", format_mac(mac)),
        Holder::OtherSoftware(_) => "other software on a node".to_owned(),
        Holder::OtherHost(mac) => format!("host {}", format_mac(mac)),
    }
}
