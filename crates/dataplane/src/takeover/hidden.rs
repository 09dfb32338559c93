//! Connections whose sender this node hides behind its own address, as those from outside of the
//! cluster that come by the port of a node.
//!
//! The kernel notes by which device the first packet of such a connection left, and ends the connection
//! when another packet leaves by another device: when a pod's device leaves its bridge, or another node
//! is reached by weft's tunnel. Made anew, with the same addresses and ports, a connection is bound to
//! no device. That takes some microseconds, in which a packet of it may be lost.

use ipnet::IpNet;
use netlink_sys::protocols::NETLINK_NETFILTER;
use weft_netlink::UDP;
use weft_netlink::codec::{F_ACK, F_APPEND, F_CREATE, Writer, attr, be32};
use weft_netlink::conntrack::{GET, Name, name, source};
use weft_netlink::nft::batch::{Batch, NEWCHAIN, NEWRULE, NEWTABLE, header, new_chain};
use weft_netlink::nft::expr::{DROP, Rule};
use weft_netlink::nft::types::Hook;
use weft_netlink::socket::{Refused, Requests};
use weft_proto::Family;

const TCP: u8 = 6;
// `IPCTNL_MSG_CT_…`.
const NEW: u16 = 1 << 8;
const DELETE: u16 = NEW | 2;
/// Requests that are sent at once.
const PIECE: usize = 128;
// `IPS_…`: what is known of a connection.
const SEEN_AND_ASSURED: u32 = 1 << 1 | 1 << 2;
const CONFIRMED: u32 = 1 << 3;
const SOURCE_CHANGED: u32 = 1 << 4;
const TARGET_CHANGED: u32 = 1 << 5;
/// `IP_CT_TCP_FLAG_BE_LIBERAL`: nobody knows the sequence numbers of what is made anew.
const LIBERAL: u8 = 1 << 3;

/// Frees all such connections to these addresses from their device; how many there are.
pub(crate) fn free(netfilter: &mut Requests, to: &[IpNet]) -> Result<usize, Refused> {
    let has = |family: &Family| to.iter().any(|net| Family::of_net(net) == *family);
    Family::ALL.into_iter().filter(has).map(|family| free_of(netfilter, family, to)).sum()
}

fn free_of(netfilter: &mut Requests, family: Family, to: &[IpNet]) -> Result<usize, Refused> {
    let mut found = Vec::new();
    let all = |w: &mut Writer| header(w, family.number(), 0);
    netfilter.dump(GET, all, |_, payload| {
        let body = payload.get(4..).unwrap_or_default();
        let answers = attr(body, 2).and_then(source);
        if answers.is_some_and(|ip| to.iter().any(|net| net.contains(&ip))) {
            found.extend(name(body).zip(successor(body)));
        }
    })?;
    let _guard = if found.is_empty() { None } else { drop_strays() };
    for piece in found.chunks(PIECE) {
        let batch = replace(netfilter.next_seq(), family, piece);
        netfilter.send(&batch)?;
    }
    Ok(found.len())
}

/// Until the socket is closed, packets from the middle of a connection that the kernel does not know are
/// dropped, and so sent again. Else they would get another port or none, and a reset for an answer.
fn drop_strays() -> Option<Requests> {
    /// The table goes with its socket, also if the agent is killed. Linux 5.12 has it.
    const OWNED: u32 = 2;
    const AFTER_TRACKING: i32 = -199;
    let mut socket = Requests::open(NETLINK_NETFILTER).ok()?;
    let mut batch = Batch::new(&mut socket, "weft-takeover");
    batch.add(NEWTABLE, F_CREATE, |w| w.attr_be32(2, OWNED));
    for (chain, hook) in [("prerouting", 0), ("output", 3)] {
        let hook = Hook { kind: "filter".to_owned(), hook, priority: AFTER_TRACKING };
        batch.add(NEWCHAIN, F_CREATE, |w| new_chain(w, chain, Some(&hook)));
        for unknown in [Rule::default().beginning(), Rule::default().invalid()] {
            batch.add(NEWRULE, F_CREATE | F_APPEND, |w| {
                w.attr_str(2, chain);
                w.nest(4, |w| w.raw(&unknown.tcp_not_opening().verdict(DROP, None).build()));
            });
        }
    }
    let made = batch.commit();
    made.inspect_err(|error| tracing::debug!(%error, "a busy connection may be reset")).ok()?;
    Some(socket)
}

/// One request after the other: the shorter a connection is unknown, the better.
fn replace(seq: u32, family: Family, piece: &[(Name, Writer)]) -> Writer {
    let mut batch = Writer::default();
    for (old, new) in piece {
        batch.message(DELETE, F_ACK, seq, |w| {
            header(w, family.number(), 0);
            old.iter().for_each(|(kind, value)| w.attr(*kind, value));
        });
        batch.message(NEW, F_ACK | F_CREATE, seq, |w| {
            header(w, family.number(), 0);
            w.raw(new.bytes());
        });
    }
    batch
}

/// The attributes of the same connection without a device. Nothing if it hides nobody.
fn successor(body: &[u8]) -> Option<Writer> {
    let status = attr(body, 3).and_then(be32).filter(|status| status & SOURCE_CHANGED != 0)?;
    let (orig, reply) = (Tuple::of(attr(body, 1)?)?, Tuple::of(attr(body, 2)?)?);
    let mut w = Writer::default();
    orig.write(&mut w, 1);
    // As if nothing was changed: the kernel does it again.
    orig.turned().write(&mut w, 2);
    w.attr_be32(3, status & SEEN_AND_ASSURED | CONFIRMED);
    reply.to().write(&mut w, 6);
    if status & TARGET_CHANGED != 0 {
        reply.from().write(&mut w, 13);
    }
    if orig.protocol == TCP {
        let known = attr(attr(body, 4)?, 1)?;
        w.nest(4, |w| {
            w.nest(1, |w| {
                for kind in 1..=3 {
                    attr(known, kind).into_iter().for_each(|value| w.attr(kind, value));
                }
                for kind in 4..=5 {
                    let flags = attr(known, kind).and_then(|flags| flags.first());
                    w.attr(kind, &[flags.unwrap_or(&0) | LIBERAL, u8::MAX]);
                }
            });
        });
    }
    // Its end, its mark, and its zone.
    for kind in [7, 8, 18] {
        attr(body, kind).into_iter().for_each(|value| w.attr(kind, value));
    }
    Some(w)
}

/// Who sends to whom.
#[derive(Debug, Clone, Copy)]
struct Tuple<'a> {
    protocol: u8,
    addresses: [&'a [u8]; 2],
    ports: [&'a [u8]; 2],
}

impl<'a> Tuple<'a> {
    fn of(tuple: &'a [u8]) -> Option<Self> {
        let (ip, proto) = (attr(tuple, 1)?, attr(tuple, 2)?);
        let protocol = *attr(proto, 1)?.first()?;
        let either = |ipv4, ipv6| attr(ip, ipv4).or_else(|| attr(ip, ipv6));
        [TCP, UDP].contains(&protocol).then_some(Self {
            protocol,
            addresses: [either(1, 3)?, either(2, 4)?],
            ports: [attr(proto, 2)?, attr(proto, 3)?],
        })
    }

    fn turned(self) -> Self {
        let Self { addresses: [a, b], ports: [c, d], .. } = self;
        Self { addresses: [b, a], ports: [d, c], ..self }
    }

    fn write(self, w: &mut Writer, kind: u16) {
        w.nest(kind, |w| {
            let first = if is_ipv6(self.addresses[0]) { 3 } else { 1 };
            w.nest(1, |w| (first..).zip(self.addresses).for_each(|(kind, ip)| w.attr(kind, ip)));
            w.nest(2, |w| {
                w.attr_u8(1, self.protocol);
                (2..).zip(self.ports).for_each(|(kind, port)| w.attr(kind, port));
            });
        });
    }

    fn from(self) -> End<'a> {
        End { address: self.addresses[0], port: self.ports[0] }
    }

    fn to(self) -> End<'a> {
        self.turned().from()
    }
}

/// The kernel has other attributes for those.
fn is_ipv6(address: &[u8]) -> bool {
    address.len() == Family::V6.address_len()
}

/// What an address and a port are changed to.
struct End<'a> {
    address: &'a [u8],
    port: &'a [u8],
}

impl End<'_> {
    fn write(&self, w: &mut Writer, kind: u16) {
        w.nest(kind, |w| {
            w.attr(if is_ipv6(self.address) { 4 } else { 1 }, self.address);
            w.nest(3, |w| [1, 2].iter().for_each(|kind| w.attr(*kind, self.port)));
        });
    }
}
