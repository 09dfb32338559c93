//! What the kernel holds for us, as values, and what each change does to it.
//!
//! [`Observed::apply`] is the one description of an operation's effect: the
//! driver uses it to keep its picture current between looks, the property
//! tests use it as the kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;
use weft_proto::Family;
use weft_proto::attachment::Alias;
use weft_proto::names::{POD_GROUP, VXLAN, format_mac, is_host_ifname};

use super::facts::{IP_FORWARD, accept_ra, rp_filter};
use weft_netlink::devconf::Conf;

/// A MAC address.
pub(crate) type Mac = [u8; 6];

/// What a link is, as far as we care.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Kind {
    /// A bridge.
    Bridge,
    /// A VXLAN device.
    Vxlan {
        /// UDP port.
        port: u16,
        /// Collect-metadata mode.
        external: bool,
    },
    /// Anything else, by the kernel's word for it (empty for hardware).
    Other(String),
}

/// A network device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    /// Index, 0 if not known yet.
    pub index: u32,
    /// Kind.
    pub kind: Kind,
    /// Address.
    pub mac: Mac,
    /// MTU.
    pub mtu: u32,
    /// Administratively up.
    pub up: bool,
    /// Up, and so is what is below it: a wire, a port of a switch, another device.
    pub carrier: bool,
    /// Parsed alias, if it is one of ours.
    pub alias: Option<Alias>,
    /// It belongs to another device, as a port to its bridge.
    pub has_master: bool,
    /// Group: [`POD_GROUP`] for host ends.
    pub group: u32,
    /// How it treats packets.
    pub conf: Conf,
}

impl Link {
    /// The host end of a pair that an ADD has made and not wired yet, or never will: its
    /// alias comes with the agent's answer, and only then is it brought up.
    pub(crate) fn is_unfinished(&self) -> bool {
        !self.up && self.alias.is_none() && self.kind == Kind::Other("veth".to_owned())
    }
}

/// Where a nexthop object leads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Via {
    /// Encapsulated, to this VTEP: a lightweight tunnel.
    Tunnel {
        /// Outer destination.
        dst: IpAddr,
    },
    /// The same to a node that passes it on: a detour.
    Relay {
        /// Outer destination.
        dst: IpAddr,
    },
    /// As it is, to an on-link node; or by a device of tunnels that knows by itself where this one
    /// ends.
    Direct {
        /// Device of the underlay, or of tunnels.
        dev: String,
        /// The node, or what stands for it in the tunnel.
        gateway: IpAddr,
    },
}

impl Via {
    /// The device that packets leave by.
    pub fn device(&self) -> &str {
        match self {
            Self::Tunnel { .. } | Self::Relay { .. } => VXLAN,
            Self::Direct { dev, .. } => dev,
        }
    }
}

/// A nexthop object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Nexthop {
    /// That of its gateway.
    pub family: Family,
    /// Where to.
    pub via: Via,
}

/// What [`Op::DelDefault`] is called, before the device.
pub(crate) const DEL_DEFAULT: &str = "delete default route from ";

/// See [`Op::Hold`]. Every machine has it anyway.
pub(crate) const HOLD: Ipv4Addr = Ipv4Addr::new(127, 117, 0, 1);

/// What makes a route distinct: destination and metric.
pub(crate) type RouteKey = (IpNet, u32);

/// Where a route leads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// A nexthop object.
    Nexthop(u32),
    /// Nowhere.
    Blackhole,
    /// Nowhere, and the sender is told.
    Unreachable,
    /// Something we never write; found only if somebody edited our route.
    Unknown,
}

/// A route, without its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    /// Where to.
    pub to: Target,
    /// Preferred source address.
    pub src: Option<IpAddr>,
}

impl Route {
    /// It leads to another node.
    pub(crate) fn is_to_peer(&self) -> bool {
        matches!(self.to, Target::Nexthop(_))
    }
}

/// The route to a pod of this node, without its destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodRoute {
    /// The pod's host end.
    pub dev: String,
    /// Preferred source address.
    pub src: Option<IpAddr>,
}

/// What makes a device the host end of a pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostEnd {
    /// Address: pods know their gateway by the bridge's.
    pub mac: Mac,
    /// 127.0.0.0/8 may leave by it, which host ports need.
    pub local_net: bool,
    /// Another network has wired the pod: it asks for MACs.
    pub answers_arp: bool,
}

/// One change to the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Op {
    /// Removes a link of ours.
    DelLink(String),
    /// Makes a link, and brings it up.
    AddLink(String, LinkSpec),
    /// Sets a link's address, at which the kernel forgets the neighbours there.
    SetMac(String, Mac),
    /// Sets the MTU, and brings it up.
    SetLink(String, LinkSpec),
    /// Takes a host end off any bridge, sets its address, group and parameters, and brings it up.
    /// The kernel forgets the neighbours there.
    SetHostEnd(String, HostEnd),
    /// Removes an address from a device.
    DelAddr(String, IpNet),
    /// Adds an address to a device, without a prefix route.
    AddAddr(String, IpNet),
    /// Gives a device an address that nobody uses ([`HOLD`]): with the last address of IPv4, the kernel
    /// would end IPv4 there.
    Hold(String),
    /// Removes a neighbour.
    DelNeigh(String, IpAddr),
    /// Sets a permanent neighbour.
    SetNeigh(String, IpAddr, Mac),
    /// Removes a forwarding entry.
    DelForwarding(String, Mac),
    /// Sets where the tunnel to a MAC ends.
    SetForwarding(String, Mac, IpAddr),
    /// Removes a nexthop object.
    DelNexthop(u32),
    /// Makes or replaces a nexthop object.
    SetNexthop(u32, Nexthop),
    /// Removes a route.
    DelRoute(RouteKey),
    /// Makes or replaces a route.
    SetRoute(RouteKey, Route),
    /// Removes the route to a pod of this node, if it leads to this device.
    DelPodRoute(IpNet, String),
    /// Makes or replaces the route to a pod of this node.
    SetPodRoute(IpNet, PodRoute),
    /// Removes a default route that leads to a device of ours.
    DelDefault(DhcpDefault),
    /// Writes a sysctl (path below `/proc/sys/`).
    SetSysctl(String, String),
}

/// A link we want.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkSpec {
    /// Kind: immutable.
    pub kind: Kind,
    /// Address.
    pub mac: Mac,
    /// MTU.
    pub mtu: u32,
}

/// A route that is not ours.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostRoute {
    /// Destination.
    pub net: IpNet,
    /// Metric.
    pub metric: u32,
    /// Device, or `-`.
    pub dev: String,
    /// Number of who made it.
    pub protocol: u8,
}

impl std::fmt::Display for HostRoute {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "route {} dev {} proto {}", self.net, self.dev, self.protocol)
    }
}

/// Facts about the host that are not ours, but decide what ours should be.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostFacts {
    /// Devices of the default routes: (family, metric, device, preferred source).
    pub defaults: Vec<(Family, u32, String, Option<IpAddr>)>,
    /// Devices with a default route that a router advertised.
    pub advertised: BTreeSet<String>,
    /// Devices with an IPv6 address that runs out unless a router, or DHCP, renews it.
    pub lent: BTreeSet<String>,
    /// Addresses of devices that are not ours: (device, address, global scope). Of one device
    /// and family, those come first that are most likely to stay.
    pub addrs: Vec<(String, IpNet, bool)>,
    /// Those of them that are not to be used any more, and go some day: a provider has others now.
    pub deprecated: BTreeSet<IpAddr>,
    /// Routes that are not ours.
    pub routes: Vec<HostRoute>,
    /// What is the node's own by a route alone, and on no device: as clouds' agents do it.
    pub local: Vec<IpNet>,
    /// Default routes to devices of ours.
    pub dhcp_defaults: BTreeSet<DhcpDefault>,
    /// IPv6 is forwarded since we turned that on.
    pub forwards_by_us: bool,
}

/// A default route to a device of ours: a client of DHCP has taken that for a network card.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DhcpDefault {
    /// The device.
    pub dev: String,
    /// Its family.
    pub family: Family,
    /// Its metric.
    pub metric: u32,
}

/// What is there.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Observed {
    /// All links, by name.
    pub links: BTreeMap<String, Link>,
    /// Addresses of our devices, and whether they come without a prefix route.
    pub addrs: BTreeMap<(String, IpNet), bool>,
    /// Addresses that a client of DHCP has given to devices of ours.
    pub dhcp_addrs: BTreeSet<(String, IpNet)>,
    /// Devices that have [`HOLD`].
    pub held: BTreeSet<String>,
    /// Permanent neighbours on the devices of tunnels, and on pods' host ends.
    pub neighs: BTreeMap<(String, IpAddr), Mac>,
    /// Where the tunnels to other nodes end, by device and MAC, unless nexthops say it.
    pub forwarding: BTreeMap<(String, Mac), IpAddr>,
    /// Our nexthop objects.
    pub nexthops: BTreeMap<u32, Nexthop>,
    /// Our routes, without those to pods of this node.
    pub routes: BTreeMap<RouteKey, Route>,
    /// Our routes straight onto pods' host ends.
    pub pod_routes: BTreeMap<IpNet, PodRoute>,
    /// Nexthop ids somebody else uses.
    pub foreign_nexthops: BTreeSet<u32>,
    /// The sysctls of interest that exist.
    pub sysctls: BTreeMap<String, String>,
    /// The rest.
    pub host: HostFacts,
}

impl Observed {
    /// The effect of one successful change.
    pub fn apply(&mut self, op: &Op) {
        match op {
            Op::DelLink(name) => self.drop_link(name),
            Op::AddLink(name, spec) => {
                let index = self.links.get(name).map_or(0, |l| l.index);
                self.links.insert(name.clone(), Link::new(index, spec));
            }
            Op::SetMac(name, mac) => {
                if let Some(link) = self.links.get_mut(name) {
                    link.mac = *mac;
                }
                self.neighs.retain(|(dev, _), _| dev != name);
            }
            Op::SetLink(name, spec) => {
                if let Some(link) = self.links.get_mut(name) {
                    (link.mtu, link.up) = (spec.mtu, true);
                }
            }
            Op::SetHostEnd(name, end) => {
                if let Some(link) = self.links.get_mut(name) {
                    (link.mac, link.group, link.up) = (end.mac, POD_GROUP, true);
                    link.conf = Conf {
                        forwards: true,
                        local_net: end.local_net,
                        ignores_arp: !end.answers_arp,
                        rp_filter: false,
                        ..link.conf
                    };
                    link.has_master = false;
                }
                self.neighs.retain(|(dev, _), _| dev != name);
            }
            Op::DelAddr(dev, net) => self.drop_addr(dev, *net),
            Op::AddAddr(dev, net) => {
                self.addrs.insert((dev.clone(), *net), true);
            }
            Op::Hold(dev) => {
                self.held.insert(dev.clone());
            }
            Op::DelNeigh(dev, ip) => {
                self.neighs.remove(&(dev.clone(), *ip));
            }
            Op::SetNeigh(dev, ip, mac) => {
                self.neighs.insert((dev.clone(), *ip), *mac);
            }
            Op::DelForwarding(dev, mac) => {
                self.forwarding.remove(&(dev.clone(), *mac));
            }
            Op::SetForwarding(dev, mac, end) => {
                self.forwarding.insert((dev.clone(), *mac), *end);
            }
            Op::DelNexthop(id) => {
                self.nexthops.remove(id);
                self.routes.retain(|_, route| route.to != Target::Nexthop(*id));
            }
            Op::SetNexthop(id, nexthop) => {
                self.nexthops.insert(*id, nexthop.clone());
            }
            Op::DelRoute(key) => {
                self.routes.remove(key);
            }
            Op::SetRoute(key, route) => {
                self.routes.insert(*key, route.clone());
            }
            Op::DelPodRoute(net, dev) => {
                if self.pod_routes.get(net).is_some_and(|route| route.dev == *dev) {
                    self.pod_routes.remove(net);
                }
            }
            Op::SetPodRoute(net, route) => {
                self.pod_routes.insert(*net, route.clone());
            }
            Op::DelDefault(route) => {
                self.host.dhcp_defaults.remove(route);
            }
            Op::SetSysctl(path, value) => {
                self.set_sysctl(path, value != "0");
                self.sysctls.insert(path.clone(), value.clone());
            }
        }
    }

    /// What a parameter changes that links tell.
    fn set_sysctl(&mut self, path: &str, on: bool) {
        if path == IP_FORWARD {
            // The kernel sets that of every device as well.
            self.links.values_mut().for_each(|link| link.conf.forwards = on);
        }
        let Some(dev) = device_of(path) else { return };
        let Some(link) = self.links.get_mut(dev) else { return };
        if path == accept_ra(dev) {
            link.conf.accepts_ra = on;
        } else if path == rp_filter(dev) {
            link.conf.rp_filter = on;
        }
    }

    /// Pods' host ends that go: the kernel takes everything on them along.
    pub(crate) fn drop_host_ends(&mut self, gone: &BTreeSet<String>) {
        self.links.retain(|name, _| !gone.contains(name));
        self.dhcp_addrs.retain(|(dev, _)| !gone.contains(dev));
        self.held.retain(|dev| !gone.contains(dev));
        self.host.dhcp_defaults.retain(|route| !gone.contains(&route.dev));
        self.neighs.retain(|(dev, _), _| !gone.contains(dev));
        self.pod_routes.retain(|_, route| !gone.contains(&route.dev));
    }

    /// The same for any link; on our own there is more.
    fn drop_link(&mut self, name: &str) {
        self.drop_host_ends(&BTreeSet::from([name.to_owned()]));
        self.forwarding.retain(|(dev, _), _| dev != name);
        let gone = self.nexthops.iter().filter(|(_, nexthop)| nexthop.via.device() == name);
        for id in gone.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.apply(&Op::DelNexthop(id));
        }
        for (dev, net) in self.addrs.keys().cloned().collect::<Vec<_>>() {
            if dev == name {
                self.drop_addr(&dev, net);
            }
        }
    }

    /// Routes of IPv4 that prefer an address go with it, unless the device has it with another
    /// prefix, too; those of IPv6 stay, and prefer none. With the last address of IPv4, the kernel
    /// ends IPv4 on the device: its neighbours and routes go.
    fn drop_addr(&mut self, dev: &str, net: IpNet) {
        let key = (dev.to_owned(), net);
        self.addrs.remove(&key);
        self.dhcp_addrs.remove(&key);
        let left = self.addrs.keys().chain(&self.dhcp_addrs).filter(|(other, _)| other == dev);
        let left: Vec<_> = left.map(|(_, net)| net.addr()).collect();
        let address = net.addr();
        if left.contains(&address) {
            return;
        }
        let goes = |src: &mut Option<IpAddr>| {
            let preferred = *src == Some(address);
            *src = src.filter(|_| !preferred);
            preferred && address.is_ipv4()
        };
        self.routes.retain(|_, route| !goes(&mut route.src));
        self.pod_routes.retain(|_, route| !goes(&mut route.src));
        if address.is_ipv4() && !left.iter().any(IpAddr::is_ipv4) && !self.held.contains(dev) {
            self.neighs.retain(|(other, ip), _| other != dev || ip.is_ipv6());
            self.pod_routes.retain(|net, route| route.dev != dev || net.addr().is_ipv6());
        }
    }
}

/// The device whose parameter that is: `net/ipv4/conf/DEVICE/forwarding`.
fn device_of(path: &str) -> Option<&str> {
    path.split('/').nth(3)
}

impl Link {
    fn new(index: u32, spec: &LinkSpec) -> Self {
        Self {
            index,
            kind: spec.kind.clone(),
            mac: spec.mac,
            mtu: spec.mtu,
            up: true,
            carrier: true,
            alias: None,
            has_master: false,
            group: 0,
            conf: Conf { forwards: true, ..Conf::default() },
        }
    }
}

impl Op {
    /// The pod's host end it is about, if it is about one.
    pub fn host_end(&self) -> Option<&str> {
        let device: &str = match self {
            Self::SetHostEnd(name, _)
            | Self::SetNeigh(name, ..)
            | Self::DelNeigh(name, _)
            | Self::DelPodRoute(_, name) => name,
            Self::SetPodRoute(_, route) => &route.dev,
            Self::SetSysctl(path, _) => device_of(path)?,
            _ => return None,
        };
        is_host_ifname(device).then_some(device)
    }

    /// Every new host end needs it once: neither a repair, nor anything that packets go by.
    pub(crate) fn is_last_touch(&self) -> bool {
        matches!(self, Self::SetSysctl(..)) && self.host_end().is_some()
    }
}

impl std::fmt::Display for Op {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::DelLink(name) => write!(f, "delete link {name}"),
            Self::AddLink(name, _) => write!(f, "create link {name}"),
            Self::SetMac(name, _) => write!(f, "set address of link {name}"),
            Self::SetLink(name, spec) => write!(f, "set link {name} up, mtu {}", spec.mtu),
            Self::SetHostEnd(name, _) => write!(f, "set host end {name}"),
            Self::DelAddr(dev, net) => write!(f, "delete address {net} from {dev}"),
            Self::AddAddr(dev, net) => write!(f, "add address {net} to {dev}"),
            Self::Hold(dev) => write!(f, "add address {HOLD} to {dev}"),
            Self::DelNeigh(dev, ip) => write!(f, "delete neighbour {ip} on {dev}"),
            Self::SetNeigh(dev, ip, _) => write!(f, "set neighbour {ip} on {dev}"),
            Self::DelForwarding(dev, mac) => {
                write!(f, "delete forwarding entry {} from {dev}", format_mac(*mac))
            }
            Self::SetForwarding(dev, mac, end) => {
                write!(f, "set forwarding entry {} to {end} on {dev}", format_mac(*mac))
            }
            Self::DelNexthop(id) => write!(f, "delete nexthop {id}"),
            Self::SetNexthop(id, nexthop) => match &nexthop.via {
                Via::Tunnel { dst } => write!(f, "set nexthop {id} to VTEP {dst}"),
                Via::Relay { dst } => write!(f, "set nexthop {id} to relay {dst}"),
                Via::Direct { dev, gateway } => {
                    write!(f, "set nexthop {id} via {gateway} dev {dev}")
                }
            },
            Self::DelRoute((net, _)) => write!(f, "delete route {net}"),
            Self::SetRoute((net, _), Route { to: Target::Blackhole, .. }) => {
                write!(f, "set blackhole route {net}")
            }
            Self::SetRoute((net, _), Route { to: Target::Unreachable, .. }) => {
                write!(f, "set unreachable route {net}")
            }
            Self::SetRoute((net, _), _) => write!(f, "set route {net}"),
            Self::DelPodRoute(net, dev) => write!(f, "delete pod route {net} from {dev}"),
            Self::SetPodRoute(net, route) => write!(f, "set pod route {net} on {}", route.dev),
            Self::DelDefault(route) => write!(f, "{DEL_DEFAULT}{}", route.dev),
            Self::SetSysctl(path, value) => write!(f, "write {value} to /proc/sys/{path}"),
        }
    }
}
