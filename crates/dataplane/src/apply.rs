//! Applies each [`Op`] to the kernel, in batches where possible.
//!
//! Routes to remote blocks refer to a nexthop object. `ip route flush proto 117` fails with EINVAL
//! at the first such route: it sends each route back as it was dumped, with both the nexthop ID and
//! the expanded nexthop attributes, and the kernel accepts only one of the two. No attribute that
//! weft could set avoids this. `net.ipv4.nexthop_compat_mode=0` does, but it affects the whole host
//! and makes `ip route` show bare IDs, so weft leaves it unchanged. `ip nexthop flush proto 117`
//! removes the objects together with their routes.

use std::collections::BTreeMap;
use std::net::IpAddr;
use weft_netlink::devconf::link_header;

use ipnet::IpNet;
use nix::libc::{
    NUD_PERMANENT, RT_SCOPE_HOST, RT_SCOPE_LINK, RT_SCOPE_NOWHERE, RT_SCOPE_UNIVERSE,
    RT_TABLE_MAIN, RTM_DELNEIGH, RTM_DELROUTE, RTM_NEWADDR, RTM_NEWNEIGH, RTM_NEWROUTE,
    RTM_SETLINK, RTN_BLACKHOLE, RTN_UNREACHABLE,
};
use weft_proto::names::{POD_GROUP, RELAY_VNI, RT_PROTOCOL, VNI, vxlan_gateway};

use super::model::{LinkKind, Nexthop, Op, PLACEHOLDER_ADDR, Route, RouteKey, Target, Via};
use super::netlink::neighbor::{set_neighbor, write_fdb_entry, write_neighbor};
use super::netlink::tc::add_clsact_qdisc;
use super::netlink::{Kernel, address_family};
use super::tunnels::{TUNNEL_CSUM, TUNNEL_TTL};
use weft_netlink::codec::{
    AF_INET, AF_INET6, NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE, Writer,
};
use weft_netlink::{devconf, sysctl};

use weft_netlink::socket::{NetlinkError, NetlinkSocket};

pub(crate) const RTM_NEWNEXTHOP: u16 = 104;
const RTM_DELNEXTHOP: u16 = 105;
const RTNH_F_ONLINK: u32 = 4;

/// Maximum number of netlink messages per datagram. Their ACKs must fit in the receive buffer.
pub(crate) const MAX_BATCH_SIZE: usize = 256;

/// An operation that failed.
#[derive(Debug, Clone)]
pub(crate) struct OpError<O = Op> {
    pub op: O,
    pub why: NetlinkError,
}

impl<O: std::fmt::Display> std::fmt::Display for OpError<O> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.op, self.why)
    }
}

impl OpError {
    /// Returns the name of the host-side veth if the operation failed because that veth no longer
    /// exists.
    pub(crate) fn missing_host_veth(&self) -> Option<&str> {
        let gone = [nix::libc::ENODEV, nix::libc::ENOENT].contains(&self.why.errno);
        self.op.host_veth().filter(|_| gone)
    }
}

/// Device indexes by name.
pub(crate) type Indexes = BTreeMap<String, u32>;

/// Applies `ops` in order and in batches, and continues after a failure. Calls `on_success` for
/// each operation whose target is now in the desired state, with a flag that is true if the
/// operation changed anything.
pub(crate) fn apply(
    kernel: &mut Kernel,
    indexes: &mut Indexes,
    ops: &[Op],
    mut on_success: impl FnMut(&Op, bool),
) -> Vec<OpError> {
    let mut errors = Vec::new();
    let mut rest = ops;
    while let Some(first) = rest.first() {
        if matches!(first, Op::SetSysctl(path, _) if !sysctl::exists(path)) {
            // The sysctl belongs to a device that could not be created, or the kernel has no IPv6.
            rest = &rest[1..];
            continue;
        }
        if let Some(result) = apply_unbatched(kernel, indexes, first) {
            rest = &rest[1..];
            match result {
                Ok(()) => on_success(first, true),
                Err(why) if is_already_applied(first, why.errno) => on_success(first, false),
                Err(why) => errors.push(OpError { op: first.clone(), why }),
            }
            continue;
        }
        let count = rest.iter().take(MAX_BATCH_SIZE).take_while(|op| is_batched(op)).count();
        let (current, remaining) = rest.split_at(count);
        rest = remaining;
        let write = |w: &mut Writer, seq: u32, op: &Op| write_op(w, seq, op, indexes);
        errors.extend(send_batch(
            &mut kernel.raw,
            current,
            write,
            is_already_applied,
            &mut on_success,
        ));
    }
    errors
}

/// Applies `op` if it is one of the few that use typed rtnetlink messages or no netlink at all.
/// Returns `None` for batched operations.
fn apply_unbatched(
    kernel: &mut Kernel,
    indexes: &mut Indexes,
    op: &Op,
) -> Option<Result<(), NetlinkError>> {
    let Kernel { raw, rtnl } = kernel;
    let index = |name: &str| indexes.get(name).copied().unwrap_or(0);
    Some(match op {
        Op::AddLink(name, spec) => {
            let result = rtnl.add_link(name, spec);
            if let Ok(index) = nix::net::if_::if_nametoindex(name.as_str()) {
                indexes.insert(name.clone(), index);
                if matches!(spec.kind, LinkKind::Vxlan { external: true, .. }) {
                    // Add the clsact qdisc now: adding it when the fast path is enabled later would
                    // stall the tunnels. Errors are ignored because the kernel may not support it.
                    let _ = add_clsact_qdisc(raw, index, &[]);
                }
            }
            result
        }
        Op::SetMac(name, mac) => rtnl.set_mac(index(name), *mac),
        Op::SetLink(name, spec) => rtnl.set_link(index(name), spec),
        Op::DelLink(name) => rtnl.del_link(index(name)),
        Op::AddAddr(dev, net) => rtnl.add_addr(index(dev), *net),
        Op::DelAddr(dev, net) => rtnl.del_addr(index(dev), *net),
        Op::SetSysctl(path, value) => sysctl::write(path, value),
        _ => return None,
    })
}

fn is_batched(op: &Op) -> bool {
    !matches!(
        op,
        Op::AddLink(..)
            | Op::SetMac(..)
            | Op::SetLink(..)
            | Op::DelLink(_)
            | Op::AddAddr(..)
            | Op::DelAddr(..)
            | Op::SetSysctl(..)
    )
}

/// Sends at most [`MAX_BATCH_SIZE`] operations in one datagram and returns those that the kernel
/// rejected. `write` encodes one operation with a sequence number. `is_done` recognizes errors that
/// do not count as failures. `on_success` is called as in [`apply`].
pub(crate) fn send_batch<O: Clone>(
    route: &mut NetlinkSocket,
    ops: &[O],
    write: impl Fn(&mut Writer, u32, &O),
    is_done: impl Fn(&O, i32) -> bool,
    mut on_success: impl FnMut(&O, bool),
) -> Vec<OpError<O>> {
    let mut writer = Writer::default();
    let seqs: Vec<u32> = ops
        .iter()
        .map(|op| {
            let seq = route.next_seq();
            write(&mut writer, seq, op);
            seq
        })
        .collect();
    let rejected = match route.send(&writer) {
        Ok(rejected) => rejected,
        Err(e) => {
            let why = NetlinkError::from(e);
            return ops.iter().map(|op| OpError { op: op.clone(), why: why.clone() }).collect();
        }
    };
    let mut errors = Vec::new();
    for (op, seq) in ops.iter().zip(seqs) {
        match rejected.iter().find(|r| r.seq == seq) {
            None => on_success(op, true),
            Some(why) if is_done(op, why.errno) => on_success(op, false),
            Some(why) => errors.push(OpError { op: op.clone(), why: why.clone() }),
        }
    }
    errors
}

/// Returns true if `errno` means that the object to delete is already gone, or the object to create
/// already exists.
fn is_already_applied(op: &Op, errno: i32) -> bool {
    use nix::libc::{EADDRNOTAVAIL, EEXIST, ENODEV, ENOENT, ESRCH};
    match op {
        Op::DelLink(_)
        | Op::DelAddr(..)
        | Op::DelNeigh(..)
        | Op::DelFdb(..)
        | Op::DelNexthop(_)
        | Op::DelRoute(_)
        | Op::DelPodRoute(..)
        | Op::DelDefault(_) => matches!(errno, ENODEV | EADDRNOTAVAIL | ENOENT | ESRCH),
        Op::AddAddr(..) | Op::AddPlaceholder(_) => errno == EEXIST,
        _ => false,
    }
}

fn write_op(w: &mut Writer, seq: u32, op: &Op, indexes: &Indexes) {
    let index = |name: &str| indexes.get(name).copied().unwrap_or(0);
    let set = NLM_F_CREATE | NLM_F_REPLACE | NLM_F_ACK;
    match op {
        Op::SetHostVeth(name, end) => w.message(RTM_SETLINK, NLM_F_ACK, seq, |w| {
            link_header(w, index(name), 1, 1);
            w.attr(1, &end.mac);
            w.attr_u32(10, 0);
            if end.answers_arp {
                devconf::write_with_proxy_arp(w, end.local_net);
            } else {
                devconf::write(w, end.local_net);
            }
            w.attr_u32(27, POD_GROUP);
        }),
        Op::DelNeigh(dev, ip) => w.message(RTM_DELNEIGH, NLM_F_ACK, seq, |w| {
            write_neighbor(w, *ip, index(dev), NUD_PERMANENT);
        }),
        Op::SetNeigh(dev, ip, mac) => set_neighbor(w, seq, index(dev), *ip, mac),
        Op::DelFdb(dev, mac) => w.message(RTM_DELNEIGH, NLM_F_ACK, seq, |w| {
            write_fdb_entry(w, index(dev), mac);
        }),
        Op::SetFdb(dev, mac, end) => w.message(RTM_NEWNEIGH, set, seq, |w| {
            write_fdb_entry(w, index(dev), mac);
            w.attr_ip(1, *end);
        }),
        Op::DelNexthop(id) => w.message(RTM_DELNEXTHOP, NLM_F_ACK, seq, |w| {
            w.raw(&[0; 8]);
            w.attr_u32(1, *id);
        }),
        Op::SetNexthop(id, nexthop) => w.message(RTM_NEWNEXTHOP, set, seq, |w| {
            write_nexthop(w, *id, index(nexthop.via.device()), nexthop);
        }),
        Op::DelRoute(key) => w.message(RTM_DELROUTE, NLM_F_ACK, seq, |w| {
            route_header(w, key.0, 0, RT_SCOPE_NOWHERE);
            w.attr_u32(6, key.1);
        }),
        Op::SetRoute(key, route) => w.message(RTM_NEWROUTE, set, seq, |w| {
            write_route(w, *key, route);
        }),
        Op::DelPodRoute(net, dev) => w.message(RTM_DELROUTE, NLM_F_ACK, seq, |w| {
            route_header(w, *net, 0, RT_SCOPE_NOWHERE);
            w.attr_u32(4, index(dev));
        }),
        Op::SetPodRoute(net, route) => w.message(RTM_NEWROUTE, set, seq, |w| {
            route_header(w, *net, 1, RT_SCOPE_LINK);
            w.attr_u32(4, index(&route.dev));
            write_prefsrc(w, route.src);
        }),
        Op::AddPlaceholder(dev) => {
            w.message(RTM_NEWADDR, NLM_F_CREATE | NLM_F_EXCL | NLM_F_ACK, seq, |w| {
                // With this scope, nothing is sent from it.
                w.raw(&[AF_INET, 32, 0, RT_SCOPE_HOST]);
                w.raw(&index(dev).to_ne_bytes());
                w.attr_ip(2, PLACEHOLDER_ADDR.into());
            });
        }
        Op::DelDefault(route) => w.message(RTM_DELROUTE, NLM_F_ACK, seq, |w| {
            w.raw(&[route.family.af_number(), 0, 0, 0, RT_TABLE_MAIN, 0, RT_SCOPE_NOWHERE, 0]);
            w.raw(&[0; 4]);
            w.attr_u32(4, index(&route.dev));
            w.attr_u32(6, route.metric);
        }),
        // The other operations are never batched.
        _ => {}
    }
}

pub(crate) fn write_nexthop(w: &mut Writer, id: u32, index: u32, nexthop: &Nexthop) {
    w.raw(&[nexthop.family.af_number(), RT_SCOPE_UNIVERSE, RT_PROTOCOL, 0]);
    w.raw(&RTNH_F_ONLINK.to_ne_bytes());
    w.attr_u32(1, id);
    w.attr_u32(5, index);
    match &nexthop.via {
        Via::Direct { gateway, .. } => w.attr_ip(6, *gateway),
        via @ (Via::Tunnel { dst } | Via::Relay { dst }) => {
            let vni = if matches!(via, Via::Relay { .. }) { RELAY_VNI } else { VNI };
            w.attr_ip(6, vxlan_gateway(*dst, nexthop.family));
            w.attr_u16(7, if dst.is_ipv6() { 4 } else { 2 });
            w.nest(8, |w| {
                w.attr(1, &u64::from(vni).to_be_bytes());
                w.attr_ip(2, *dst);
                w.attr_u8(4, TUNNEL_TTL);
                if dst.is_ipv6() {
                    // UDP over IPv6 requires checksums: some NICs and firewalls drop packets
                    // without one.
                    w.attr(6, &TUNNEL_CSUM.to_be_bytes());
                }
            });
        }
    }
}

/// Writes a `struct rtmsg` and the destination. In a delete request, `kind` 0 and
/// `RT_SCOPE_NOWHERE` are wildcards.
pub(crate) fn route_header(w: &mut Writer, dst: IpNet, kind: u8, scope: u8) {
    let family = address_family(dst.addr());
    w.raw(&[family, dst.prefix_len(), 0, 0, RT_TABLE_MAIN, RT_PROTOCOL, scope, kind]);
    w.raw(&[0; 4]);
    w.attr_ip(1, dst.network());
    if family == AF_INET6 && kind == 1 && scope == RT_SCOPE_LINK {
        w.attr_u32(6, 1024);
    }
}

/// Writes the preferred source address of a route, if it has one.
fn write_prefsrc(w: &mut Writer, src: Option<IpAddr>) {
    if let Some(src) = src {
        w.attr_ip(7, src);
    }
}

fn write_route(w: &mut Writer, (dst, metric): RouteKey, route: &Route) {
    match route.to {
        Target::Blackhole => route_header(w, dst, RTN_BLACKHOLE, RT_SCOPE_UNIVERSE),
        Target::Unreachable => route_header(w, dst, RTN_UNREACHABLE, RT_SCOPE_UNIVERSE),
        _ => route_header(w, dst, 1, RT_SCOPE_UNIVERSE),
    }
    w.attr_u32(6, metric);
    write_prefsrc(w, route.src);
    if let Target::Nexthop(id) = route.to {
        w.attr_u32(30, id);
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::names::VXLAN;

    use super::super::observe::parse_nexthop;
    use super::*;
    use weft_proto::Family;

    #[test]
    fn ipv6_tunnel_without_checksums_is_recreated() {
        let names = BTreeMap::from([(7, VXLAN)]);
        let mut written = Vec::new();
        for dst in ["192.0.2.2", "fd00:99::2"] {
            let nexthop =
                Nexthop { family: Family::V4, via: Via::Tunnel { dst: dst.parse().unwrap() } };
            let mut w = Writer::default();
            write_nexthop(&mut w, 1, 7, &nexthop);
            assert_eq!(parse_nexthop(w.bytes(), &names), Some(nexthop));
            written = w.bytes().to_vec();
        }
        // The flags come last, before two bytes of padding.
        let flags = written.len() - 3;
        written[flags] = 0;
        assert_eq!(parse_nexthop(&written, &names), None);
    }
}
