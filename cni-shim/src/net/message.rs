//! Builders for the netlink messages that the plugin sends.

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

/// Route attribute that holds the route's lifetime. The `libc` crate defines it only for glibc.
const RTA_EXPIRES: u16 = 23;
const RTNH_F_ONLINK: u32 = 4;
/// Metric of a fallback route, which loses to any other route to the same destination.
const FALLBACK_METRIC: u32 = 1_000_000;
const RTM_F_FIB_MATCH: u32 = 0x2000;
/// Lifetime of the temporary local route for a container's IPv6 address, in seconds. By then the
/// kernel has added its own.
const LOCAL_ROUTE_TTL_SECS: u32 = 2;

const NDA_PROTOCOL: u16 = 12;

const TC_H_CLSACT: u32 = 0xffff_fff1;
const TC_H_INGRESS_MAJOR: u32 = 0xffff_0000;

const FRA_SRC: u16 = 2;
const FR_ACT_TO_TBL: u8 = 1;

/// An rtnetlink request without its `nlmsghdr`.
#[derive(Debug)]
pub(crate) struct Message {
    /// Message type (`RTM_*`).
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

    /// Appends more attributes.
    fn and(mut self, write: impl FnOnce(&mut Writer)) -> Self {
        write(&mut self.body);
        self
    }
}

pub(crate) fn family(address: IpAddr) -> u8 {
    Family::of(address).af_number()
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

/// Looks a link up by index. Skips the statistics, which are most of the reply.
pub(crate) fn get_link_at(index: u32) -> Message {
    Message::new(RTM_GETLINK, |w| {
        link_header(w, index, 0, 0);
        w.attr_u32(IFLA_EXT_MASK, RTEXT_FILTER_SKIP_STATS);
    })
}

/// Dumps all addresses.
pub(crate) fn get_addresses() -> Message {
    Message::new(RTM_GETADDR, |w| w.raw(&[0; 8]))
}

/// Dumps all routes of a family.
pub(crate) fn get_routes(family: u8) -> Message {
    Message::new(RTM_GETROUTE, |w| w.raw(&[family, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]))
}

/// Looks up the route table entry that matches `address`.
pub(crate) fn get_route(address: IpAddr) -> Message {
    Message::new(RTM_GETROUTE, |w| {
        w.raw(&[family(address), host_prefix(address), 0, 0, 0, 0, 0, 0]);
        w.raw(&RTM_F_FIB_MATCH.to_ne_bytes());
        w.attr_ip(RTA_DST, address);
    })
}

/// Dumps all neighbor entries.
pub(crate) fn get_neighbors() -> Message {
    Message::new(RTM_GETNEIGH, |w| w.raw(&[0; 12]))
}

/// Looks up one neighbor entry.
pub(crate) fn get_neighbor(link: u32, address: IpAddr) -> Message {
    neighbor(RTM_GETNEIGH, link, address, 0)
}

/// Requests one TX and one RX queue, which is all that a veth uses. By default the kernel creates
/// one per CPU, with sysfs entries, and then removes all but one. That costs two RCU grace periods,
/// plus work that grows with the number of CPUs.
fn set_single_queue(w: &mut Writer) {
    w.attr_u32(IFLA_NUM_TX_QUEUES, 1);
    w.attr_u32(IFLA_NUM_RX_QUEUES, 1);
}

/// Creates a veth pair, with the peer directly in its target namespace. Both ends are down and
/// unconfigured.
///
/// The host-side veth gets the bridge's MAC, which pods use as their gateway's. An explicit MAC
/// also keeps udev from assigning a different one.
pub(crate) fn new_veth_pair(
    host: &str,
    mac: [u8; 6],
    mtu: u32,
    peer: &str,
    namespace: RawFd,
) -> Message {
    let end = |w: &mut Writer, name: &str| {
        link_header(w, 0, 0, 0);
        set_single_queue(w);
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

/// Disables the IPv6 link-local address on the host-side veth.
///
/// Pods use a different address as their gateway. With a link-local address, every pod costs the
/// host three routes, a multicast group and an address, and the kernel scans those of all pods
/// whenever a device changes state.
pub(crate) fn disable_link_local(host: &str) -> Message {
    set_link(0, false, |w| {
        w.attr_str(IFLA_IFNAME, host);
        w.nest(IFLA_AF_SPEC, |w| {
            w.nest(AF_INET6.into(), |w| {
                w.attr_u8(IFLA_INET6_ADDR_GEN_MODE, IN6_ADDR_GEN_MODE_NONE);
            });
        });
    })
}

/// Sets the host-side veth's alias, group, MTU and sysctls, and detaches it from any master, so
/// that the node routes its traffic. Leaves it down: on a device that is up, each of these changes
/// would notify all netlink listeners.
///
/// Pass `mac` only if it differs from the current one, because setting even the same MAC flushes
/// the link's neighbor entries.
pub(crate) fn configure_host_veth(
    index: u32,
    alias: &str,
    mtu: u32,
    mac: Option<[u8; 6]>,
    host_ports: bool,
) -> Message {
    set_link(index, false, |w| {
        w.attr_u32(IFLA_MTU, mtu);
        // The kernel stores the bytes verbatim, so omit the NUL terminator.
        w.attr(IFLA_IFALIAS, alias.as_bytes());
        w.attr_u32(IFLA_MASTER, 0);
        w.attr_u32(IFLA_GROUP, POD_GROUP);
        devconf::write(w, host_ports);
        mac.iter().for_each(|mac| w.attr(IFLA_ADDRESS, mac));
    })
}

/// Builds a request that adds a qdisc to `link`. It starts with `struct tcmsg`: family, padding,
/// index, handle, parent, info.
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

/// Adds a `clsact` qdisc for the agent's eBPF programs. This drops packets unless the link is still
/// down.
pub(crate) fn new_clsact_qdisc(index: u32) -> Message {
    new_qdisc(index, TC_H_INGRESS_MAJOR, TC_H_CLSACT, |w| w.attr_str(TCA_KIND, "clsact"))
}

/// Brings a link up.
pub(crate) fn set_up(index: u32) -> Message {
    set_link(index, true, |_| {})
}

/// Sets the MAC and MTU of the container's interface and brings it up, in that order.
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

/// Builds a neighbor message: `struct ndmsg`, followed by the address.
fn neighbor(kind: u16, link: u32, address: IpAddr, state: u16) -> Message {
    Message::new(kind, |w| {
        w.raw(&[family(address), 0, 0, 0]);
        w.raw(&link.to_ne_bytes());
        w.raw(&state.to_ne_bytes());
        w.raw(&[0; 2]);
        w.attr_ip(NDA_DST, address);
    })
}

/// Adds a permanent neighbor entry, tagged with weft's route protocol.
pub(crate) fn new_neighbor(link: u32, address: IpAddr, mac: [u8; 6]) -> Message {
    neighbor(RTM_NEWNEIGH, link, address, NUD_PERMANENT).and(|w| {
        w.attr(NDA_LLADDR, &mac);
        w.attr_u8(NDA_PROTOCOL, RT_PROTOCOL);
    })
}

/// Adds a container's address to its interface. Skips duplicate address detection, which would take
/// a second, because the address is unique.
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

/// Builds a route message for `dst`: `struct rtmsg`, followed by the destination and the output
/// device.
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

/// Adds a host route to `address` directly on a link, with `source` as the preferred source
/// address, if given.
pub(crate) fn new_host_route(link: u32, address: IpAddr, source: Option<IpAddr>) -> Message {
    // IPv6 routes do not use scopes.
    let scope = if address.is_ipv4() { RT_SCOPE_LINK } else { 0 };
    route(link, address.into(), RT_TABLE_MAIN, scope, 0)
        .and(|w| source.into_iter().for_each(|source| w.attr_ip(RTA_PREFSRC, source)))
}

/// Adds a local route for a container's IPv6 address. The kernel adds such a route for every
/// address, but only a moment later, and with a different metric.
///
/// This route expires, because gVisor removes the address from the link and reads packets directly.
/// If the kernel still treated them as local, it would reset every connection.
pub(crate) fn new_local_route(link: u32, address: IpAddr) -> Message {
    route(link, address.into(), RT_TABLE_LOCAL, 0, 0)
        .and(|w| w.attr_u32(RTA_EXPIRES, LOCAL_ROUTE_TTL_SECS))
}

/// A route inside a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PodRoute {
    /// Destination.
    pub dst: IpNet,
    /// Gateway of the same address family.
    pub gateway: IpAddr,
    /// Table, if not the main one.
    pub table: Option<u32>,
}

impl PodRoute {
    /// Builds the message that adds this route. `onlink` says that the gateway is on this link
    /// regardless of the routes to it, since another interface may have a route to the same
    /// address.
    pub(crate) fn message(&self, link: u32) -> Message {
        let table = if self.table.is_some() { 0 } else { RT_TABLE_MAIN };
        route(link, self.dst, table, 0, RTNH_F_ONLINK).and(|w| {
            w.attr_ip(RTA_GATEWAY, self.gateway);
            self.table.into_iter().for_each(|table| w.attr_u32(RTA_TABLE, table));
        })
    }

    /// Like [`Self::message`], but any other route to this destination takes precedence.
    pub(crate) fn fallback_message(&self, link: u32) -> Message {
        self.message(link).and(|w| w.attr_u32(RTA_PRIORITY, FALLBACK_METRIC))
    }
}

/// Adds a policy routing rule: packets from `source` use `table`.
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
