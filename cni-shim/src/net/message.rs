//! The messages sent.

use std::net::IpAddr;
use std::os::fd::RawFd;

use ipnet::IpNet;
use nix::libc::{
    NDA_DST, NDA_LLADDR, NUD_PERMANENT, RT_SCOPE_LINK, RT_TABLE_LOCAL, RT_TABLE_MAIN, RTA_DST,
    RTA_GATEWAY, RTA_OIF, RTA_PREFSRC, RTA_PRIORITY, RTA_TABLE, RTM_DELLINK, RTM_GETADDR,
    RTM_GETLINK, RTM_GETNEIGH, RTM_GETROUTE, RTM_NEWADDR, RTM_NEWLINK, RTM_NEWNEIGH, RTM_NEWQDISC,
    RTM_NEWROUTE, RTM_NEWRULE, RTM_SETLINK, RTN_LOCAL, RTN_UNICAST, TCA_KIND,
};
use weft_netlink::codec::{AF_INET6, FRA_PRIORITY, FRA_PROTOCOL, FRA_TABLE, Writer};
use weft_netlink::devconf::{self, IFLA_AF_SPEC, link_header};
use weft_proto::Family;
use weft_proto::names::{POD_GROUP, RT_PROTOCOL};

const IFF_UP: u32 = 1;
const IFLA_ADDRESS: u16 = 1;
const IFLA_IFNAME: u16 = 3;
const IFLA_MTU: u16 = 4;
const IFLA_MASTER: u16 = 10;
const IFLA_LINKINFO: u16 = 18;
const IFLA_IFALIAS: u16 = 20;
const IFLA_INET6_ADDR_GEN_MODE: u16 = 8;
const IN6_ADDR_GEN_MODE_NONE: u8 = 1;
const IFLA_GROUP: u16 = 27;
const IFLA_NET_NS_FD: u16 = 28;
const IFLA_EXT_MASK: u16 = 29;
const RTEXT_FILTER_SKIP_STATS: u32 = 8;
const IFLA_NUM_TX_QUEUES: u16 = 31;
const IFLA_NUM_RX_QUEUES: u16 = 32;
const IFLA_INFO_KIND: u16 = 1;
const IFLA_INFO_DATA: u16 = 2;
const VETH_INFO_PEER: u16 = 1;

const IFA_ADDRESS: u16 = 1;
const IFA_LOCAL: u16 = 2;
const IFA_F_NODAD: u8 = 2;

/// libc knows it for the GNU C library only.
const RTA_EXPIRES: u16 = 23;
const RTNH_F_ONLINK: u32 = 4;
/// Metric of a route that gives way to any other one to the same destination.
const LAST: u32 = 1_000_000;
const RTM_F_FIB_MATCH: u32 = 0x2000;
/// Seconds until the kernel has its own route to a new address, at the latest.
const MOMENT: u32 = 2;

const NDA_PROTOCOL: u16 = 12;

const TC_H_CLSACT: u32 = 0xffff_fff1;
const TC_H_INGRESS_MAJOR: u32 = 0xffff_0000;

const FRA_SRC: u16 = 2;
const FR_ACT_TO_TBL: u8 = 1;

/// A message without its netlink header.
#[derive(Debug)]
pub(crate) struct Message {
    /// Type.
    pub kind: u16,
    /// Fixed part and attributes.
    pub body: Writer,
}

impl Message {
    pub(super) fn new(kind: u16, write: impl FnOnce(&mut Writer)) -> Self {
        let mut body = Writer::default();
        write(&mut body);
        Self { kind, body }
    }

    /// With more attributes.
    fn and(mut self, write: impl FnOnce(&mut Writer)) -> Self {
        write(&mut self.body);
        self
    }
}

pub(crate) fn family(address: IpAddr) -> u8 {
    Family::of(address).number()
}

fn host_prefix(address: IpAddr) -> u8 {
    Family::of(address).bits()
}

fn set_link(index: u32, up: bool, write: impl FnOnce(&mut Writer)) -> Message {
    let flags = if up { IFF_UP } else { 0 };
    Message::new(RTM_SETLINK, |w| {
        link_header(w, index, flags, flags);
        write(w);
    })
}

/// Looks a link up by name.
pub(crate) fn get_link(name: &str) -> Message {
    get_link_at(0).and(|w| w.attr_str(IFLA_IFNAME, name))
}

/// Looks a link up by index. Its counters, most of what there is to say, are left out.
pub(crate) fn get_link_at(index: u32) -> Message {
    Message::new(RTM_GETLINK, |w| {
        link_header(w, index, 0, 0);
        w.attr_u32(IFLA_EXT_MASK, RTEXT_FILTER_SKIP_STATS);
    })
}

/// All addresses (a dump).
pub(crate) fn get_addresses() -> Message {
    Message::new(RTM_GETADDR, |w| w.raw(&[0; 8]))
}

/// All routes of a family (a dump).
pub(crate) fn get_routes(family: u8) -> Message {
    Message::new(RTM_GETROUTE, |w| w.raw(&[family, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]))
}

/// The route that packets to `address` take, as it stands in the table.
pub(crate) fn get_route(address: IpAddr) -> Message {
    Message::new(RTM_GETROUTE, |w| {
        w.raw(&[family(address), host_prefix(address), 0, 0, 0, 0, 0, 0]);
        w.raw(&RTM_F_FIB_MATCH.to_ne_bytes());
        w.attr_ip(RTA_DST, address);
    })
}

/// All neighbours (a dump).
pub(crate) fn get_neighbours() -> Message {
    Message::new(RTM_GETNEIGH, |w| w.raw(&[0; 12]))
}

/// One neighbour.
pub(crate) fn get_neighbour(link: u32, address: IpAddr) -> Message {
    neighbour(RTM_GETNEIGH, link, address, 0)
}

/// One queue each way, which is what a pair uses anyhow. Unasked the kernel makes one per
/// processor, with its entries in sysfs, and takes all but one away again: two RCU grace
/// periods, and the more work the more processors.
fn one_queue(w: &mut Writer) {
    w.attr_u32(IFLA_NUM_TX_QUEUES, 1);
    w.attr_u32(IFLA_NUM_RX_QUEUES, 1);
}

/// The pair, its peer born where it will live. Both are down, and of no use yet.
///
/// The host end has the bridge's MAC, which pods know as their gateway's. Given one, udev does not
/// think of a better one for it.
pub(crate) fn new_pair(
    host: &str,
    mac: [u8; 6],
    mtu: u32,
    peer: &str,
    namespace: RawFd,
) -> Message {
    let end = |w: &mut Writer, name: &str| {
        link_header(w, 0, 0, 0);
        one_queue(w);
        w.attr_str(IFLA_IFNAME, name);
        w.attr_u32(IFLA_MTU, mtu);
    };
    // The peer cannot be created up (ENOTCONN: it has no other end yet).
    let peer = |w: &mut Writer| {
        end(w, peer);
        w.attr(IFLA_NET_NS_FD, &namespace.to_ne_bytes());
    };
    Message::new(RTM_NEWLINK, |w| {
        end(w, host);
        w.attr(IFLA_ADDRESS, &mac);
        w.nest(IFLA_LINKINFO, |w| {
            w.attr_str(IFLA_INFO_KIND, "veth");
            w.nest(IFLA_INFO_DATA, |w| w.nest(VETH_INFO_PEER, peer));
        });
    })
}

/// No IPv6 link-local address for the host end.
///
/// Pods know their gateway by another one. With such an address, every pod costs the host
/// three routes, a multicast group and an address, and the kernel goes through all pods' whenever
/// a device changes its state.
pub(crate) fn no_link_local(host: &str) -> Message {
    set_link(0, false, |w| {
        w.attr_str(IFLA_IFNAME, host);
        w.nest(IFLA_AF_SPEC, |w| {
            w.nest(AF_INET6.into(), |w| {
                w.attr_u8(IFLA_INET6_ADDR_GEN_MODE, IN6_ADDR_GEN_MODE_NONE);
            });
        });
    })
}

/// What the host end is known by, and its MTU. It is no port of anything, and the node routes what
/// comes from it. Not up yet: on a device that is up, each of these would be a change of its state,
/// and told to all that listen.
///
/// A `mac` is for one that has another: also with the same, the kernel would forget the link's
/// neighbours.
pub(crate) fn set_host_end(
    index: u32,
    alias: &str,
    mtu: u32,
    mac: Option<[u8; 6]>,
    host_ports: bool,
) -> Message {
    set_link(index, false, |w| {
        w.attr_u32(IFLA_MTU, mtu);
        // Its bytes are kept as they come: no end mark.
        w.attr(IFLA_IFALIAS, alias.as_bytes());
        w.attr_u32(IFLA_MASTER, 0);
        w.attr_u32(IFLA_GROUP, POD_GROUP);
        devconf::write(w, host_ports);
        mac.iter().for_each(|mac| w.attr(IFLA_ADDRESS, mac));
    })
}

/// `struct tcmsg`: family, padding, index, handle, parent, info.
pub(super) fn new_qdisc(
    link: u32,
    handle: u32,
    parent: u32,
    write: impl FnOnce(&mut Writer),
) -> Message {
    Message::new(RTM_NEWQDISC, |w| {
        [0, link, handle, parent, 0].iter().for_each(|word: &u32| w.raw(&word.to_ne_bytes()));
        write(w);
    })
}

/// Room for the agent's programs beside a link's queue. Only as long as the link is down does
/// it cost no packet.
pub(crate) fn new_program_place(index: u32) -> Message {
    new_qdisc(index, TC_H_INGRESS_MAJOR, TC_H_CLSACT, |w| w.attr_str(TCA_KIND, "clsact"))
}

/// Brings a link up.
pub(crate) fn set_up(index: u32) -> Message {
    set_link(index, true, |_| {})
}

/// MAC, MTU and state of the container's end, in this order.
pub(crate) fn set_pod_link(index: u32, mac: [u8; 6], mtu: u32) -> Message {
    set_link(index, true, |w| {
        w.attr(IFLA_ADDRESS, &mac);
        w.attr_u32(IFLA_MTU, mtu);
    })
}

/// Deletes a link.
pub(crate) fn del_link(index: u32) -> Message {
    Message::new(RTM_DELLINK, |w| link_header(w, index, 0, 0))
}

/// `struct ndmsg`, and the address.
fn neighbour(kind: u16, link: u32, address: IpAddr, state: u16) -> Message {
    Message::new(kind, |w| {
        w.raw(&[family(address), 0, 0, 0]);
        w.raw(&link.to_ne_bytes());
        w.raw(&state.to_ne_bytes());
        w.raw(&[0; 2]);
        w.attr_ip(NDA_DST, address);
    })
}

/// A permanent neighbour, marked as ours.
pub(crate) fn new_neighbour(link: u32, address: IpAddr, mac: [u8; 6]) -> Message {
    neighbour(RTM_NEWNEIGH, link, address, NUD_PERMANENT).and(|w| {
        w.attr(NDA_LLADDR, &mac);
        w.attr_u8(NDA_PROTOCOL, RT_PROTOCOL);
    })
}

/// A container's address on its interface. No duplicate address detection:
/// nobody else can have it, and it would take a second.
pub(crate) fn new_address(link: u32, address: IpAddr) -> Message {
    let flags = if address.is_ipv4() { 0 } else { IFA_F_NODAD };
    Message::new(RTM_NEWADDR, |w| {
        // `struct ifaddrmsg`: family, prefix length, flags, scope, index.
        w.raw(&[family(address), host_prefix(address), flags, 0]);
        w.raw(&link.to_ne_bytes());
        w.attr_ip(IFA_LOCAL, address);
        w.attr_ip(IFA_ADDRESS, address);
    })
}

/// `struct rtmsg` of a route to `dst`, and its device.
fn route(link: u32, dst: IpNet, table: u8, scope: u8, flags: u32) -> Message {
    let to = if table == RT_TABLE_LOCAL { RTN_LOCAL } else { RTN_UNICAST };
    let prefix = dst.prefix_len();
    Message::new(RTM_NEWROUTE, |w| {
        w.raw(&[family(dst.addr()), prefix, 0, 0, table, RT_PROTOCOL, scope, to]);
        w.raw(&flags.to_ne_bytes());
        if prefix > 0 {
            w.attr_ip(RTA_DST, dst.network());
        }
        w.attr_u32(RTA_OIF, link);
    })
}

/// One address, straight on a link; spoken to from `source`, if there is one given.
pub(crate) fn new_host_route(link: u32, address: IpAddr, source: Option<IpAddr>) -> Message {
    // IPv6 has no scopes here.
    let scope = if address.is_ipv4() { RT_SCOPE_LINK } else { 0 };
    route(link, address.into(), RT_TABLE_MAIN, scope, 0)
        .and(|w| source.into_iter().for_each(|source| w.attr_ip(RTA_PREFSRC, source)))
}

/// What comes for this IPv6 address is the container's own. The kernel has such a route for every
/// address, but adds it a moment later; that one has another metric.
///
/// This one runs out. gVisor takes the address off the link, and reads the packets past the kernel:
/// where the kernel goes on to take them for its own, it refuses every connection.
pub(crate) fn new_local_route(link: u32, address: IpAddr) -> Message {
    route(link, address.into(), RT_TABLE_LOCAL, 0, 0).and(|w| w.attr_u32(RTA_EXPIRES, MOMENT))
}

/// A route of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PodRoute {
    /// Destination.
    pub dst: IpNet,
    /// The gateway of its family.
    pub gateway: IpAddr,
    /// Table, if not the main one.
    pub table: Option<u32>,
}

impl PodRoute {
    /// As a message. "onlink": the gateway answers on this link, whatever the
    /// routes to it say (another interface may have one to the same address).
    pub(crate) fn message(&self, link: u32) -> Message {
        let table = if self.table.is_some() { 0 } else { RT_TABLE_MAIN };
        route(link, self.dst, table, 0, RTNH_F_ONLINK).and(|w| {
            w.attr_ip(RTA_GATEWAY, self.gateway);
            self.table.into_iter().for_each(|table| w.attr_u32(RTA_TABLE, table));
        })
    }

    /// The same, but any other route to this destination comes first.
    pub(crate) fn last(&self, link: u32) -> Message {
        self.message(link).and(|w| w.attr_u32(RTA_PRIORITY, LAST))
    }
}

/// "What has this source address looks in that table."
pub(crate) fn new_source_rule(source: IpAddr, table: u32, priority: u32) -> Message {
    Message::new(RTM_NEWRULE, |w| {
        // `struct fib_rule_hdr`: family, dst_len, src_len, tos, table, res, res, action, flags.
        w.raw(&[family(source), 0, host_prefix(source), 0, 0, 0, 0, FR_ACT_TO_TBL, 0, 0, 0, 0]);
        w.attr_ip(FRA_SRC, source);
        w.attr_u32(FRA_TABLE, table);
        w.attr_u32(FRA_PRIORITY, priority);
        w.attr_u8(FRA_PROTOCOL, RT_PROTOCOL);
    })
}
