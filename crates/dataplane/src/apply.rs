//! Writing to the kernel: every [`Op`], most of them in batches.
//!
//! Routes to remote blocks name a nexthop object. `ip route flush proto 117`
//! stops at the first of them with EINVAL: it sends each route back as it was
//! listed, the object's id together with what the kernel spelled out of the
//! object, and the kernel takes only one of the two. No attribute of ours
//! changes that; `net.ipv4.nexthop_compat_mode=0` does, for the whole host and
//! at the price of an `ip route` that shows bare ids, so it stays as it is.
//! `ip nexthop flush proto 117` removes the objects and their routes at once.

use std::collections::BTreeMap;
use std::net::IpAddr;
use weft_netlink::devconf::link_header;

use ipnet::IpNet;
use nix::libc::{
    NUD_PERMANENT, RT_SCOPE_HOST, RT_SCOPE_LINK, RT_SCOPE_NOWHERE, RT_SCOPE_UNIVERSE,
    RT_TABLE_MAIN, RTM_DELNEIGH, RTM_DELROUTE, RTM_NEWADDR, RTM_NEWNEIGH, RTM_NEWROUTE,
    RTM_SETLINK, RTN_BLACKHOLE, RTN_UNREACHABLE,
};
use weft_proto::Family;
use weft_proto::names::{POD_GROUP, RELAY_VNI, RT_PROTOCOL, VNI, vxlan_gateway};

use super::fastpath::make_place;
use super::model::{HOLD, Kind, Mac, Nexthop, Op, Route, RouteKey, Target, Via};
use super::netlink::Kernel;
use weft_netlink::codec::{
    AF_BRIDGE, AF_INET, AF_INET6, F_ACK, F_CREATE, F_EXCL, F_REPLACE, Writer,
};
use weft_netlink::{devconf, sysctl};

use weft_netlink::socket::{Refused, Requests};

pub(crate) const RTM_NEWNEXTHOP: u16 = 104;
const RTM_DELNEXTHOP: u16 = 105;
const RTNH_F_ONLINK: u32 = 4;
/// Of packets in a tunnel.
pub(crate) const HOP_LIMIT: u8 = 64;
/// Among the flags of a tunnel: its packets have UDP checksums.
pub(crate) const CHECKSUMS: u16 = 1;

/// Messages per datagram: their acknowledgements must fit the receive buffer.
pub(crate) const BATCH: usize = 256;

/// A change that failed.
#[derive(Debug, Clone)]
pub(crate) struct OpError<O = Op> {
    pub op: O,
    pub why: Refused,
}

impl<O: std::fmt::Display> std::fmt::Display for OpError<O> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.op, self.why)
    }
}

impl OpError {
    /// The pod's device that is not there any more, if that is why.
    pub(crate) fn gone_host_end(&self) -> Option<&str> {
        let gone = [nix::libc::ENODEV, nix::libc::ENOENT].contains(&self.why.errno);
        self.op.host_end().filter(|_| gone)
    }
}

/// Device indexes by name.
pub(crate) type Indexes = BTreeMap<String, u32>;

/// Applies `ops` in order, in batches; goes on after a failure. `done` hears of everything that is now
/// as it should be, and whether this has changed it.
pub(crate) fn apply(
    kernel: &mut Kernel,
    indexes: &mut Indexes,
    ops: &[Op],
    mut done: impl FnMut(&Op, bool),
) -> Vec<OpError> {
    let mut errors = Vec::new();
    let mut rest = ops;
    while let Some(first) = rest.first() {
        if matches!(first, Op::SetSysctl(path, _) if !sysctl::exists(path)) {
            // Of a device that could not be made, or of IPv6 where there is none.
            rest = &rest[1..];
            continue;
        }
        if let Some(result) = alone(kernel, indexes, first) {
            rest = &rest[1..];
            match result {
                Ok(()) => done(first, true),
                Err(why) if is_done_already(first, why.errno) => done(first, false),
                Err(why) => errors.push(OpError { op: first.clone(), why }),
            }
            continue;
        }
        let count = rest.iter().take(BATCH).take_while(|op| is_batched(op)).count();
        let (now, later) = rest.split_at(count);
        rest = later;
        let write = |w: &mut Writer, seq: u32, op: &Op| write_op(w, seq, op, indexes);
        errors.extend(batch(&mut kernel.raw, now, write, is_done_already, &mut done));
    }
    errors
}

/// The few that rtnetlink has types for, or that are no netlink messages.
fn alone(kernel: &mut Kernel, indexes: &mut Indexes, op: &Op) -> Option<Result<(), Refused>> {
    let Kernel { raw, rtnl } = kernel;
    let index = |name: &str| indexes.get(name).copied().unwrap_or(0);
    Some(match op {
        Op::AddLink(name, spec) => {
            let made = rtnl.add_link(name, spec);
            if let Ok(index) = nix::net::if_::if_nametoindex(name.as_str()) {
                indexes.insert(name.clone(), index);
                if matches!(spec.kind, Kind::Vxlan { external: true, .. }) {
                    // The fast path may come later, and tunnels would stop for it then. A
                    // kernel that has none of it does without.
                    let _ = make_place(raw, index, &[]);
                }
            }
            made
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

/// Sends at most [`BATCH`] changes at once, and tells which were refused. `write` writes one, under
/// a number; `is_done` knows refusals that are no failure. `done` as for [`apply`].
pub(crate) fn batch<O: Clone>(
    route: &mut Requests,
    ops: &[O],
    write: impl Fn(&mut Writer, u32, &O),
    is_done: impl Fn(&O, i32) -> bool,
    mut done: impl FnMut(&O, bool),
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
    let refused = match route.send(&writer) {
        Ok(refused) => refused,
        Err(e) => {
            let why = Refused::from(e);
            return ops.iter().map(|op| OpError { op: op.clone(), why: why.clone() }).collect();
        }
    };
    let mut errors = Vec::new();
    for (op, seq) in ops.iter().zip(seqs) {
        match refused.iter().find(|r| r.seq == seq) {
            None => done(op, true),
            Some(why) if is_done(op, why.errno) => done(op, false),
            Some(why) => errors.push(OpError { op: op.clone(), why: why.clone() }),
        }
    }
    errors
}

/// Removing what is gone, or making what is there, is no failure.
fn is_done_already(op: &Op, errno: i32) -> bool {
    use nix::libc::{EADDRNOTAVAIL, EEXIST, ENODEV, ENOENT, ESRCH};
    match op {
        Op::DelLink(_)
        | Op::DelAddr(..)
        | Op::DelNeigh(..)
        | Op::DelForwarding(..)
        | Op::DelNexthop(_)
        | Op::DelRoute(_)
        | Op::DelPodRoute(..)
        | Op::DelDefault(_) => matches!(errno, ENODEV | EADDRNOTAVAIL | ENOENT | ESRCH),
        Op::AddAddr(..) | Op::Hold(_) => errno == EEXIST,
        _ => false,
    }
}

fn write_op(w: &mut Writer, seq: u32, op: &Op, indexes: &Indexes) {
    let index = |name: &str| indexes.get(name).copied().unwrap_or(0);
    let set = F_CREATE | F_REPLACE | F_ACK;
    match op {
        Op::SetHostEnd(name, end) => w.message(RTM_SETLINK, F_ACK, seq, |w| {
            link_header(w, index(name), 1, 1);
            w.attr(1, &end.mac);
            w.attr_u32(10, 0);
            if end.answers_arp {
                devconf::write_answering(w, end.local_net);
            } else {
                devconf::write(w, end.local_net);
            }
            w.attr_u32(27, POD_GROUP);
        }),
        Op::DelNeigh(dev, ip) => w.message(RTM_DELNEIGH, F_ACK, seq, |w| {
            neighbour(w, *ip, index(dev), NUD_PERMANENT);
        }),
        Op::SetNeigh(dev, ip, mac) => set_neighbour(w, seq, index(dev), *ip, mac),
        Op::DelForwarding(dev, mac) => w.message(RTM_DELNEIGH, F_ACK, seq, |w| {
            forwarding(w, index(dev), mac);
        }),
        Op::SetForwarding(dev, mac, end) => w.message(RTM_NEWNEIGH, set, seq, |w| {
            forwarding(w, index(dev), mac);
            w.attr_ip(1, *end);
        }),
        Op::DelNexthop(id) => w.message(RTM_DELNEXTHOP, F_ACK, seq, |w| {
            w.raw(&[0; 8]);
            w.attr_u32(1, *id);
        }),
        Op::SetNexthop(id, nexthop) => w.message(RTM_NEWNEXTHOP, set, seq, |w| {
            write_nexthop(w, *id, index(nexthop.via.device()), nexthop);
        }),
        Op::DelRoute(key) => w.message(RTM_DELROUTE, F_ACK, seq, |w| {
            route_header(w, key.0, 0, RT_SCOPE_NOWHERE);
            w.attr_u32(6, key.1);
        }),
        Op::SetRoute(key, route) => w.message(RTM_NEWROUTE, set, seq, |w| {
            write_route(w, *key, route);
        }),
        Op::DelPodRoute(net, dev) => w.message(RTM_DELROUTE, F_ACK, seq, |w| {
            route_header(w, *net, 0, RT_SCOPE_NOWHERE);
            w.attr_u32(4, index(dev));
        }),
        Op::SetPodRoute(net, route) => w.message(RTM_NEWROUTE, set, seq, |w| {
            route_header(w, *net, 1, RT_SCOPE_LINK);
            w.attr_u32(4, index(&route.dev));
            source(w, route.src);
        }),
        Op::Hold(dev) => w.message(RTM_NEWADDR, F_CREATE | F_EXCL | F_ACK, seq, |w| {
            // With this scope, nothing is sent from it.
            w.raw(&[AF_INET, 32, 0, RT_SCOPE_HOST]);
            w.raw(&index(dev).to_ne_bytes());
            w.attr_ip(2, HOLD.into());
        }),
        Op::DelDefault(route) => w.message(RTM_DELROUTE, F_ACK, seq, |w| {
            w.raw(&[route.family.number(), 0, 0, 0, RT_TABLE_MAIN, 0, RT_SCOPE_NOWHERE, 0]);
            w.raw(&[0; 4]);
            w.attr_u32(4, index(&route.dev));
            w.attr_u32(6, route.metric);
        }),
        // Never part of a batch.
        _ => {}
    }
}

pub(crate) fn family(ip: IpAddr) -> u8 {
    Family::of(ip).number()
}

/// The request for a permanent neighbour.
pub(crate) fn set_neighbour(w: &mut Writer, seq: u32, index: u32, ip: IpAddr, mac: &Mac) {
    w.message(RTM_NEWNEIGH, F_CREATE | F_REPLACE | F_ACK, seq, |w| {
        neighbour(w, ip, index, NUD_PERMANENT);
        w.attr(2, mac);
        w.attr_u8(12, RT_PROTOCOL);
    });
}

/// The request that makes packets for a neighbour wait until it is set again.
pub(crate) fn hold_neighbour(w: &mut Writer, seq: u32, index: u32, ip: IpAddr) {
    let state = nix::libc::NUD_INCOMPLETE;
    w.message(RTM_NEWNEIGH, F_CREATE | F_REPLACE | F_ACK, seq, |w| neighbour(w, ip, index, state));
}

/// `struct ndmsg` of a neighbour, and its address.
fn neighbour(w: &mut Writer, ip: IpAddr, index: u32, state: u16) {
    w.raw(&[family(ip), 0, 0, 0]);
    w.raw(&index.to_ne_bytes());
    w.raw(&state.to_ne_bytes());
    w.raw(&[0; 2]);
    w.attr_ip(1, ip);
}

/// `struct ndmsg` of a permanent forwarding entry, and its MAC.
pub(crate) fn forwarding(w: &mut Writer, index: u32, mac: &Mac) {
    /// Of the device itself, and not of a bridge that it may belong to.
    const NTF_SELF: u8 = 2;
    w.raw(&[AF_BRIDGE, 0, 0, 0]);
    w.raw(&index.to_ne_bytes());
    w.raw(&NUD_PERMANENT.to_ne_bytes());
    w.raw(&[NTF_SELF, 0]);
    w.attr(2, mac);
}

pub(crate) fn write_nexthop(w: &mut Writer, id: u32, index: u32, nexthop: &Nexthop) {
    w.raw(&[nexthop.family.number(), RT_SCOPE_UNIVERSE, RT_PROTOCOL, 0]);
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
                w.attr_u8(4, HOP_LIMIT);
                if dst.is_ipv6() {
                    // There UDP needs them: some network cards and firewalls drop what has none.
                    w.attr(6, &CHECKSUMS.to_be_bytes());
                }
            });
        }
    }
}

/// `struct rtmsg`; for a removal, kind 0 and scope "nowhere" match any.
pub(crate) fn route_header(w: &mut Writer, dst: IpNet, kind: u8, scope: u8) {
    let family = family(dst.addr());
    w.raw(&[family, dst.prefix_len(), 0, 0, RT_TABLE_MAIN, RT_PROTOCOL, scope, kind]);
    w.raw(&[0; 4]);
    w.attr_ip(1, dst.network());
    if family == AF_INET6 && kind == 1 && scope == RT_SCOPE_LINK {
        w.attr_u32(6, 1024);
    }
}

/// Preferred source address of a route.
fn source(w: &mut Writer, src: Option<IpAddr>) {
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
    source(w, route.src);
    if let Target::Nexthop(id) = route.to {
        w.attr_u32(30, id);
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::names::VXLAN;

    use super::super::observe::parse_nexthop;
    use super::*;

    #[test]
    fn a_tunnel_over_ipv6_without_checksums_is_made_anew() {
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
