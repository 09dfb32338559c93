//! Preserves masqueraded connections, such as external connections to a NodePort, when their output
//! interface changes.
//!
//! The kernel records the output interface of a masqueraded connection's first packet, and deletes
//! the conntrack entry when a packet leaves through a different one. That happens when a pod's veth
//! leaves its bridge, or when another node becomes reachable through weft's tunnel. An entry that
//! is recreated with the same addresses and ports is not bound to any interface. Recreating it
//! takes a few microseconds, during which a packet may be lost.

use ipnet::IpNet;
use netlink_sys::protocols::NETLINK_NETFILTER;
use weft_netlink::codec::{Writer, attr, be32};
use weft_netlink::conntrack::{EntryKey, IPCTNL_MSG_CT_GET, entry_key, tuple_source};
use weft_netlink::nft::batch::{Batch, nfgen_header, write_chain};
use weft_netlink::nft::expr::Rule;
use weft_netlink::nft::types::Hook;
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::*;
use weft_proto::Family;

// Message types, including the subsystem ID.
const IPCTNL_MSG_CT_NEW: u16 = 1 << 8;
const IPCTNL_MSG_CT_DELETE: u16 = IPCTNL_MSG_CT_NEW | 2;
/// Maximum number of conntrack entries that are recreated in one batch.
const BATCH_SIZE: usize = 128;
// Status bits of a conntrack entry.
const IPS_SEEN_REPLY_AND_ASSURED: u32 = 1 << 1 | 1 << 2;
const IPS_CONFIRMED: u32 = 1 << 3;
const IPS_SRC_NAT: u32 = 1 << 4;
const IPS_DST_NAT: u32 = 1 << 5;
/// Disables TCP window checks, because a recreated entry does not know the sequence numbers.
const IP_CT_TCP_FLAG_BE_LIBERAL: u8 = 1 << 3;

/// Recreates the conntrack entries of SNATed connections to these addresses, so that they are no
/// longer bound to an output interface. Returns their number.
pub(crate) fn unbind(netfilter: &mut NetlinkSocket, to: &[IpNet]) -> Result<usize, NetlinkError> {
    let has = |family: &Family| to.iter().any(|net| Family::of_net(net) == *family);
    Family::ALL.into_iter().filter(has).map(|family| unbind_family(netfilter, family, to)).sum()
}

fn unbind_family(
    netfilter: &mut NetlinkSocket,
    family: Family,
    to: &[IpNet],
) -> Result<usize, NetlinkError> {
    let mut found = Vec::new();
    let all = |w: &mut Writer| nfgen_header(w, family.af_number(), 0);
    netfilter.dump(IPCTNL_MSG_CT_GET, all, |_, payload| {
        let body = payload.get(4..).unwrap_or_default();
        let reply_source = attr(body, 2).and_then(tuple_source);
        if reply_source.is_some_and(|ip| to.iter().any(|net| net.contains(&ip))) {
            found.extend(entry_key(body).zip(unbound_copy(body)));
        }
    })?;
    let _guard = if found.is_empty() { None } else { drop_untracked_tcp() };
    for chunk in found.chunks(BATCH_SIZE) {
        let batch = build_replace_batch(netfilter.next_seq(), family, chunk);
        netfilter.send(&batch)?;
    }
    Ok(found.len())
}

/// Drops mid-stream TCP packets without a conntrack entry until the returned socket is closed, so
/// that they are retransmitted. Otherwise they would be SNATed to another port, or not at all, and
/// the receiver would reset the connection.
fn drop_untracked_tcp() -> Option<NetlinkSocket> {
    const PRIORITY_AFTER_CONNTRACK: i32 = NF_IP_PRI_CONNTRACK + 1;
    let mut socket = NetlinkSocket::open(NETLINK_NETFILTER).ok()?;
    let mut batch = Batch::new(&mut socket, "weft-takeover");
    batch.add(NFT_MSG_NEWTABLE, NLM_F_CREATE, |w| w.attr_be32(2, NFT_TABLE_F_OWNER));
    for (chain, hook) in [("prerouting", 0), ("output", 3)] {
        let hook = Hook { kind: "filter".to_owned(), hook, priority: PRIORITY_AFTER_CONNTRACK };
        batch.add(NFT_MSG_NEWCHAIN, NLM_F_CREATE, |w| write_chain(w, chain, Some(&hook)));
        for unknown in [Rule::default().ct_new(), Rule::default().invalid()] {
            batch.add(NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, |w| {
                w.attr_str(2, chain);
                w.nest(4, |w| w.raw(&unknown.tcp_not_syn().verdict(NF_DROP, None).build()));
            });
        }
    }
    let committed = batch.commit();
    committed.inspect_err(|error| tracing::debug!(%error, "cannot drop packets while conntrack entries are recreated; a busy connection may be reset")).ok()?;
    Some(socket)
}

/// Builds a batch that deletes each conntrack entry and directly recreates it, so that an entry is
/// missing as briefly as possible.
fn build_replace_batch(seq: u32, family: Family, chunk: &[(EntryKey, Writer)]) -> Writer {
    let mut batch = Writer::default();
    for (old, new) in chunk {
        batch.message(IPCTNL_MSG_CT_DELETE, NLM_F_ACK, seq, |w| {
            nfgen_header(w, family.af_number(), 0);
            old.iter().for_each(|(kind, value)| w.attr(*kind, value));
        });
        batch.message(IPCTNL_MSG_CT_NEW, NLM_F_ACK | NLM_F_CREATE, seq, |w| {
            nfgen_header(w, family.af_number(), 0);
            w.raw(new.bytes());
        });
    }
    batch
}

/// Builds the attributes of a copy of this conntrack entry that is not bound to an output
/// interface. Returns `None` if the entry has no SNAT.
fn unbound_copy(body: &[u8]) -> Option<Writer> {
    let status = attr(body, 3).and_then(be32).filter(|status| status & IPS_SRC_NAT != 0)?;
    let (orig, reply) = (Tuple::parse(attr(body, 1)?)?, Tuple::parse(attr(body, 2)?)?);
    let mut w = Writer::default();
    orig.write(&mut w, 1);
    // The reply tuple is given without NAT, because the kernel applies the NAT attributes to it.
    orig.reversed().write(&mut w, 2);
    w.attr_be32(3, status & IPS_SEEN_REPLY_AND_ASSURED | IPS_CONFIRMED);
    reply.destination().write(&mut w, 6);
    if status & IPS_DST_NAT != 0 {
        reply.source().write(&mut w, 13);
    }
    if orig.protocol == IPPROTO_TCP {
        let known = attr(attr(body, 4)?, 1)?;
        w.nest(4, |w| {
            w.nest(1, |w| {
                for kind in 1..=3 {
                    attr(known, kind).into_iter().for_each(|value| w.attr(kind, value));
                }
                for kind in 4..=5 {
                    let flags = attr(known, kind).and_then(|flags| flags.first());
                    w.attr(kind, &[flags.unwrap_or(&0) | IP_CT_TCP_FLAG_BE_LIBERAL, u8::MAX]);
                }
            });
        });
    }
    // `CTA_TIMEOUT`, `CTA_MARK` and `CTA_ZONE`.
    for kind in [7, 8, 18] {
        attr(body, kind).into_iter().for_each(|value| w.attr(kind, value));
    }
    Some(w)
}

/// A conntrack tuple. Each array holds the source, then the destination.
#[derive(Debug, Clone, Copy)]
struct Tuple<'a> {
    protocol: u8,
    addresses: [&'a [u8]; 2],
    ports: [&'a [u8]; 2],
}

impl<'a> Tuple<'a> {
    fn parse(tuple: &'a [u8]) -> Option<Self> {
        let (ip, proto) = (attr(tuple, 1)?, attr(tuple, 2)?);
        let protocol = *attr(proto, 1)?.first()?;
        let either = |ipv4, ipv6| attr(ip, ipv4).or_else(|| attr(ip, ipv6));
        [IPPROTO_TCP, IPPROTO_UDP].contains(&protocol).then_some(Self {
            protocol,
            addresses: [either(1, 3)?, either(2, 4)?],
            ports: [attr(proto, 2)?, attr(proto, 3)?],
        })
    }

    fn reversed(self) -> Self {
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

    fn source(self) -> NatEndpoint<'a> {
        NatEndpoint { address: self.addresses[0], port: self.ports[0] }
    }

    fn destination(self) -> NatEndpoint<'a> {
        self.reversed().source()
    }
}

/// Returns whether the address is IPv6, for which the kernel uses different attributes.
fn is_ipv6(address: &[u8]) -> bool {
    address.len() == Family::V6.address_len()
}

/// The address and port that NAT translates to.
struct NatEndpoint<'a> {
    address: &'a [u8],
    port: &'a [u8],
}

impl NatEndpoint<'_> {
    fn write(&self, w: &mut Writer, kind: u16) {
        w.nest(kind, |w| {
            w.attr(if is_ipv6(self.address) { 4 } else { 1 }, self.address);
            w.nest(3, |w| [1, 2].iter().for_each(|kind| w.attr(*kind, self.port)));
        });
    }
}
