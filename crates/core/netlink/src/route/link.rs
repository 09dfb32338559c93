//! Links and their addresses.

use std::net::IpAddr;
use std::os::fd::RawFd;

use ipnet::IpNet;
use weft_proto::Family;

use crate::codec::{Writer, attr, attr_u32, attrs, be16, ip, text, u32_at};
use crate::devconf::{self, DevConf};
use crate::request::Request;
use crate::uapi::*;

/// An Ethernet address.
pub type Mac = [u8; 6];

/// A network interface.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Link {
    /// Interface index.
    pub index: u32,
    /// Interface name.
    pub name: String,
    /// True if the link is administratively up.
    pub up: bool,
    /// True if its lower layer (cable, switch port or parent device) is up too.
    pub carrier: bool,
    /// True if the link has the flag `NOARP`.
    pub no_arp: bool,
    /// Link kind, such as `veth` or `bridge`. Empty for physical devices.
    pub kind: String,
    /// MAC address, or zeros if it is not an Ethernet device.
    pub mac: Mac,
    /// MTU.
    pub mtu: u32,
    /// Index of a veth's peer, in the peer's own namespace.
    pub peer: Option<u32>,
    /// The ID that this namespace uses for the peer's namespace, if that is another one.
    pub peer_netns: Option<u32>,
    /// Index of the master device, such as a bridge.
    pub master: Option<u32>,
    /// Interface group.
    pub group: u32,
    /// Interface alias.
    pub alias: String,
    /// Per-device sysctls.
    pub conf: DevConf,
    /// The settings of a VXLAN device.
    pub vxlan: Option<Vxlan>,
    /// The `IFLA_BRPORT_*` attributes of a bridge port.
    pub bridge_port: Option<Vec<u8>>,
    /// RX and TX counters for packets, bytes, errors and drops, in that order, if requested.
    pub counters: [u64; 8],
}

/// The settings of a VXLAN device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Vxlan {
    /// VXLAN network identifier.
    pub vni: Option<u32>,
    /// UDP port.
    pub port: Option<u16>,
    /// True if routes supply the VNI and the remote address (collect-metadata mode).
    pub external: bool,
    /// Index of the interface that the tunnel is bound to.
    pub parent: Option<u32>,
}

impl Link {
    /// Parses the payload of an `RTM_NEWLINK` message.
    pub fn parse(payload: &[u8]) -> Option<Self> {
        let (index, flags) = (u32_at(payload, 4)?, u32_at(payload, 8)?);
        let (up, carrier) = (flags & IFF_UP != 0, flags & IFF_LOWER_UP != 0);
        let mut link =
            Self { index, up, carrier, no_arp: flags & IFF_NOARP != 0, ..Self::default() };
        for (kind, value) in attrs(payload.get(16..)?) {
            match kind {
                IFLA_ADDRESS => link.mac = value.try_into().unwrap_or_default(),
                IFLA_IFNAME => link.name = text(value),
                IFLA_MTU => link.mtu = u32_at(value, 0)?,
                IFLA_LINK => link.peer = u32_at(value, 0),
                IFLA_LINK_NETNSID => link.peer_netns = u32_at(value, 0),
                IFLA_MASTER => link.master = u32_at(value, 0),
                IFLA_GROUP => link.group = u32_at(value, 0)?,
                IFLA_IFALIAS => link.alias = text(value),
                IFLA_AF_SPEC => link.conf = devconf::read(value),
                IFLA_LINKINFO => link.read_info(value),
                IFLA_STATS64 => {
                    for (counter, bytes) in link.counters.iter_mut().zip(value.as_chunks().0) {
                        *counter = u64::from_ne_bytes(*bytes);
                    }
                }
                _ => {}
            }
        }
        (!link.name.is_empty()).then_some(link)
    }

    fn read_info(&mut self, info: &[u8]) {
        self.kind = attr(info, IFLA_INFO_KIND).map_or_default(text);
        let data = attr(info, IFLA_INFO_DATA).unwrap_or_default();
        self.vxlan = (self.kind == "vxlan").then(|| Vxlan {
            vni: attr_u32(data, IFLA_VXLAN_ID),
            port: attr(data, IFLA_VXLAN_PORT).and_then(be16),
            external: attr(data, IFLA_VXLAN_COLLECT_METADATA) == Some(&[1]),
            parent: attr_u32(data, IFLA_VXLAN_LINK),
        });
        if attr(info, IFLA_INFO_SLAVE_KIND).is_some_and(|kind| text(kind) == "bridge") {
            self.bridge_port = attr(info, IFLA_INFO_SLAVE_DATA).map(<[u8]>::to_vec);
        }
    }
}

/// Writes `struct ifinfomsg`. `up` is the new administrative state, if it changes.
pub(super) fn ifinfomsg(w: &mut Writer, family: u8, index: u32, up: Option<bool>) {
    let flag = |set: bool| if set { IFF_UP } else { 0 };
    w.raw(&[family, 0, 0, 0]);
    w.words(&[index, flag(up == Some(true)), flag(up.is_some())]);
}

/// Starts a request about the link `index`. If that is 0, `IFLA_IFNAME` or `IFLA_GROUP` selects it.
pub fn link(kind: u16, index: u32) -> Request {
    Request::new(kind, |w| ifinfomsg(w, AF_UNSPEC, index, None))
}

/// Starts a request that changes a link, and then brings it up or takes it down.
pub fn set_link_state(index: u32, up: bool) -> Request {
    Request::new(RTM_SETLINK, |w| ifinfomsg(w, AF_UNSPEC, index, Some(up)))
}

/// Looks a link up by index. Skips the statistics, which are most of the reply.
pub fn get_link(index: u32) -> Request {
    link(RTM_GETLINK, index).attr(IFLA_EXT_MASK, RTEXT_FILTER_SKIP_STATS)
}

/// Like [`get_link`], by name.
pub fn get_link_named(name: &str) -> Request {
    get_link(0).attr(IFLA_IFNAME, name)
}

/// Dumps all links, without statistics.
pub fn dump_links() -> Request {
    get_link(0).dump()
}

/// Creates a veth pair whose `peer` is directly in `namespace`. Both ends are down: the peer cannot
/// be created up (`ENOTCONN`, because it has no other end yet).
pub fn new_veth_pair(name: &str, peer: &str, mtu: u32, namespace: RawFd) -> Request {
    let end = |w: &mut Writer, name: &str| {
        ifinfomsg(w, AF_UNSPEC, 0, None);
        // A veth uses only one TX and one RX queue. By default the kernel creates one per CPU, with
        // sysfs entries, and then removes all but one. That costs two RCU grace periods, plus work
        // that grows with the number of CPUs.
        w.attr_u32(IFLA_NUM_TX_QUEUES, 1);
        w.attr_u32(IFLA_NUM_RX_QUEUES, 1);
        w.attr_str(IFLA_IFNAME, name);
        w.attr_u32(IFLA_MTU, mtu);
    };
    let peer = |w: &mut Writer| {
        end(w, peer);
        w.attr(IFLA_NET_NS_FD, &namespace.to_ne_bytes());
    };
    let info = |w: &mut Writer| {
        w.attr_str(IFLA_INFO_KIND, "veth");
        w.nest(IFLA_INFO_DATA, |w| w.nest(VETH_INFO_PEER, peer));
    };
    Request::new(RTM_NEWLINK, |w| end(w, name)).with(|w| w.nest(IFLA_LINKINFO, info)).create()
}

/// An address on a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Address {
    /// Interface index.
    pub link: u32,
    /// IP address.
    pub address: IpAddr,
    /// Prefix length.
    pub prefix_len: u8,
    /// One of `RT_SCOPE_*`.
    pub scope: u8,
    /// The `IFA_F_*` flags.
    pub flags: u32,
}

impl Address {
    /// Parses the payload of an `RTM_NEWADDR` message.
    pub fn parse(payload: &[u8]) -> Option<Self> {
        let (&[_, prefix_len, low_flags, scope, ..], body) = payload.split_first_chunk::<8>()?;
        // On a point-to-point link, `IFA_ADDRESS` is the peer's address.
        let address = ip(attr(body, IFA_LOCAL).or_else(|| attr(body, IFA_ADDRESS))?)?;
        // The header has room for only the first eight flags.
        let flags = attr_u32(body, IFA_FLAGS).unwrap_or(low_flags.into());
        Some(Self { link: u32_at(payload, 4)?, address, prefix_len, scope, flags })
    }
}

/// Adds a /32 or /128 address, which must be unique: duplicate address detection would take a
/// second, and is skipped.
pub fn new_address(link: u32, address: IpAddr, scope: u8) -> Request {
    let (family, flags) = (Family::of(address), if address.is_ipv4() { 0 } else { IFA_F_NODAD });
    let ifaddrmsg = |w: &mut Writer| {
        w.raw(&[family.af_number(), family.bits(), flags, scope]);
        w.words(&[link]);
    };
    Request::new(RTM_NEWADDR, ifaddrmsg).attr(IFA_LOCAL, address).create()
}

/// Builds an `RTM_NEWADDR` or `RTM_DELADDR` request for an address with its subnet's prefix length.
pub fn subnet_address(kind: u16, link: u32, address: IpNet) -> Request {
    let ifaddrmsg = |w: &mut Writer| {
        w.raw(&[Family::of_net(&address).af_number(), address.prefix_len(), 0, RT_SCOPE_UNIVERSE]);
        w.words(&[link]);
    };
    let request = Request::new(kind, ifaddrmsg).attr(IFA_LOCAL, address.addr());
    if kind == RTM_NEWADDR { request.create() } else { request }
}

/// Dumps all addresses in the network namespace with this ID, which is a link's [`Link::peer_netns`].
/// The socket must have strict checking, or the kernel returns the caller's addresses.
pub fn dump_addresses_in(netns: u32) -> Request {
    Request::new(RTM_GETADDR, |w| w.raw(&[0; 8])).attr(IFA_TARGET_NETNSID, netns).dump()
}

/// Dumps the IPv4 addresses of one link. Without strict checking, those of all links are returned.
pub fn dump_ipv4_addresses(link: u32) -> Request {
    Request::new(RTM_GETADDR, |w| w.raw(&[AF_INET, 0, 0, 0])).with(|w| w.words(&[link])).dump()
}
