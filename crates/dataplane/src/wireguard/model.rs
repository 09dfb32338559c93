//! What the kernel holds for encryption, as values, and the changes to it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use weft_proto::Family;
use weft_proto::names::WIREGUARD;

/// Public key of a node's WireGuard.
pub(crate) type Key = [u8; 32];

/// A session lasts 180 s. Then the next packet, a keepalive at the latest, makes another one.
const SESSION_S: u64 = 180;

/// A peer, as the kernel has it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Seen {
    /// Where encrypted packets to it go: from where its last one came, or as it was set.
    pub endpoint: Option<SocketAddr>,
    /// What may be inside: source of what comes from it, destination of what goes to it.
    pub allowed: BTreeSet<IpNet>,
    /// Seconds of silence after which an empty packet is sent.
    pub keepalive: u16,
    /// Unix time of the last handshake in seconds, 0 if there was none.
    pub handshake: u64,
    /// Bytes that have come from it, encrypted.
    pub received: u64,
    /// Bytes that have gone to it.
    pub sent: u64,
}

impl Seen {
    /// The tunnel to it works, as far as one can tell.
    pub(crate) fn is_live(&self, now: u64) -> bool {
        let patience = SESSION_S + 2 * u64::from(self.keepalive);
        self.handshake != 0 && now.abs_diff(self.handshake) <= patience
    }
}

/// The WireGuard device.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Device {
    /// Administratively up.
    pub up: bool,
    /// MTU.
    pub mtu: u32,
    /// Its addresses of IPv4.
    pub addresses: Vec<IpAddr>,
    /// UDP port it listens at.
    pub port: u16,
    /// Has this node's private key. The key itself is in no picture of the kernel.
    pub keyed: bool,
    /// Its public key.
    pub key: Option<Key>,
    /// By public key.
    pub peers: BTreeMap<Key, Seen>,
}

/// A routing rule: what this node sends to a UDP port goes by a table of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rule {
    /// What it is for.
    pub family: Family,
    /// The smallest comes first.
    pub priority: u32,
    /// Routing table.
    pub table: u32,
    /// UDP port. 0: it is ours by its number, but not as we write it.
    pub port: u16,
}

/// What is there.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Observed {
    /// The device, if there is one.
    pub device: Option<Device>,
    /// What else has its name.
    pub foreign: Option<String>,
    /// Our routes in our table, by destination, and the source they prefer. None: not as we
    /// write them.
    pub routes: BTreeMap<IpNet, Option<IpAddr>>,
    /// Our routing rules.
    pub rules: BTreeSet<Rule>,
    /// Priority of the first rule of others, by family. The one for this machine's own
    /// addresses does not count.
    pub others: BTreeMap<Family, u32>,
    /// The parameters of interest that exist.
    pub sysctls: BTreeMap<String, String>,
}

impl Observed {
    /// Public key of this node, once it can encrypt: without a routing rule no packet gets to the
    /// device.
    pub(crate) fn key(&self) -> Option<Key> {
        let device = self.device.as_ref().filter(|device| device.keyed && device.up)?;
        device.key.filter(|_| !self.rules.is_empty())
    }
}

/// Strict (1) or loose (2) for all devices: what counts is the larger of it and the device's.
pub(crate) const RP_FILTER_ALL: &str = "net/ipv4/conf/all/rp_filter";

/// The same for our device.
pub(crate) fn rp_filter() -> String {
    format!("net/ipv4/conf/{WIREGUARD}/rp_filter")
}

/// Whether our device has no IPv6.
pub(crate) fn disable_ipv6() -> String {
    format!("net/ipv6/conf/{WIREGUARD}/disable_ipv6")
}

/// What is to be different about a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PeerChange {
    /// Its underlay address.
    pub underlay: IpAddr,
    /// That address is to be all that is allowed inside.
    pub allow: bool,
    /// Where its packets are to go from now on.
    pub endpoint: Option<SocketAddr>,
    /// See [`Seen::keepalive`].
    pub keepalive: u16,
}

/// One change to the kernel.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Op {
    /// Makes the device, down.
    AddDevice,
    /// Removes it, and with it its routes.
    DelDevice,
    /// Gives it this node's private key, and a port.
    SetIdentity(u16),
    /// Gives it an address of IPv4.
    AddAddress,
    /// Gives it the address that stands for this node behind NAT.
    AddVirtualAddress(IpAddr),
    /// Writes a parameter (path below `/proc/sys/`).
    SetSysctl(String, String),
    /// Sets the device's MTU, and brings it up.
    SetLink(u32),
    /// Removes a peer.
    DelPeer(Key),
    /// Makes or changes a peer.
    SetPeer(Key, PeerChange),
    /// Removes a route.
    DelRoute(IpNet),
    /// Makes or replaces a route through the device, with the source it prefers.
    SetRoute(IpNet, IpAddr),
    /// Removes a routing rule.
    DelRule(Rule),
    /// Makes a routing rule.
    AddRule(Rule),
}

/// What changes are about; those about one thing are written together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    Device,
    Peers,
    Routing,
}

impl Op {
    pub(crate) fn part(&self) -> Part {
        match self {
            Self::DelPeer(_) | Self::SetPeer(..) => Part::Peers,
            Self::DelRoute(_) | Self::SetRoute(..) | Self::DelRule(_) | Self::AddRule(_) => {
                Part::Routing
            }
            _ => Part::Device,
        }
    }
}

impl std::fmt::Display for Op {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::AddDevice => write!(f, "create link {WIREGUARD}"),
            Self::DelDevice => write!(f, "delete link {WIREGUARD}"),
            Self::SetIdentity(port) => write!(f, "set key of {WIREGUARD}, and UDP port {port}"),
            Self::AddAddress => write!(f, "add an address to {WIREGUARD}"),
            Self::AddVirtualAddress(address) => write!(f, "add {address} to {WIREGUARD}"),
            Self::SetSysctl(path, value) => write!(f, "write {value} to /proc/sys/{path}"),
            Self::SetLink(mtu) => write!(f, "set link {WIREGUARD} up, mtu {mtu}"),
            Self::DelPeer(_) => write!(f, "delete a peer of {WIREGUARD}"),
            Self::SetPeer(_, change) => write!(f, "set peer {} of {WIREGUARD}", change.underlay),
            Self::DelRoute(net) => write!(f, "delete route {net} dev {WIREGUARD}"),
            Self::SetRoute(net, _) => write!(f, "set route {net} dev {WIREGUARD}"),
            Self::DelRule(rule) => write!(f, "delete {} rule {}", rule.family, rule.priority),
            Self::AddRule(rule) => write!(f, "add {} rule {}", rule.family, rule.priority),
        }
    }
}
