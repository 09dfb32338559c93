//! Dumps the kernel's conntrack table, including its byte counters.

use std::hash::{DefaultHasher, Hasher};
use std::net::IpAddr;

use nix::libc::{AF_UNSPEC, NETLINK_NETFILTER};
use weft_dataplane::FlowBytes;
use weft_netlink::codec::{attr, attrs, be16, be32, be64, ip};
use weft_netlink::conntrack::IPCTNL_MSG_CT_GET;
use weft_netlink::conntrack::attributes::{
    CTA_COUNTERS_BYTES, CTA_COUNTERS_ORIG, CTA_COUNTERS_REPLY, CTA_ID, CTA_PROTO_DST_PORT,
    CTA_PROTO_NUM, CTA_PROTO_SRC_PORT, CTA_PROTOINFO, CTA_PROTOINFO_TCP, CTA_PROTOINFO_TCP_STATE,
    CTA_STATUS, CTA_TIMESTAMP, CTA_TIMESTAMP_START, CTA_TUPLE_IP, CTA_TUPLE_ORIG, CTA_TUPLE_PROTO,
    CTA_TUPLE_REPLY,
};
use weft_netlink::nft::batch::nfgen_header;
use weft_netlink::socket::{NetlinkError, NetlinkSocket};

/// The conntrack attributes for a source address: `CTA_IP_V4_SRC` and `CTA_IP_V6_SRC`.
const CTA_IP_SRC: [u16; 2] = [1, 3];
/// The conntrack attributes for a destination address: `CTA_IP_V4_DST` and `CTA_IP_V6_DST`.
const CTA_IP_DST: [u16; 2] = [2, 4];
const IPS_SEEN_REPLY: u32 = 1 << 1;
/// The conntrack states of a closed TCP connection: `TCP_CONNTRACK_TIME_WAIT` and
/// `TCP_CONNTRACK_CLOSE`.
const CLOSED_TCP_STATES: [u8; 2] = [7, 8];

/// An address and a port. The port is 0 for protocols without ports.
pub(super) type Socket = (IpAddr, u16);

/// One conntrack entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Connection {
    /// Stable across dumps, but different for a later connection with the same ports.
    pub(super) id: u64,
    pub(super) protocol: u8,
    pub(super) client: IpAddr,
    /// The destination that the client connected to, before DNAT.
    pub(super) original_dst: Socket,
    /// The endpoint that replies, after DNAT.
    pub(super) server: Socket,
    pub(super) open: bool,
    pub(super) answered: bool,
    /// Start time in Unix milliseconds. Present only if `nf_conntrack_timestamp` was 1 when the
    /// connection started.
    pub(super) started_ms: Option<u64>,
    /// Bytes from and to the client. Present only if `nf_conntrack_acct` was 1 when the connection
    /// started.
    pub(super) bytes: Option<[u64; 2]>,
}

/// Calls `each` for every conntrack entry in the calling thread's network namespace. The byte
/// counts include the fast path's counters in `fast`. This function blocks.
pub(super) fn dump(
    fast: &FlowBytes,
    mut each: impl FnMut(&Connection),
) -> Result<(), NetlinkError> {
    let mut netfilter = NetlinkSocket::open(NETLINK_NETFILTER as isize)?;
    netfilter.dump(
        IPCTNL_MSG_CT_GET,
        |w| nfgen_header(w, AF_UNSPEC as u8, 0),
        |_, payload| payload.get(4..).and_then(|body| parse(body, fast)).iter().for_each(&mut each),
    )
}

pub(super) fn parse(body: &[u8], fast: &FlowBytes) -> Option<Connection> {
    // Index the attributes in a single pass, because the table may have a million entries.
    let mut found: [&[u8]; CTA_TIMESTAMP as usize + 1] = Default::default();
    for (kind, value) in attrs(body) {
        if let Some(slot) = found.get_mut(usize::from(kind)) {
            *slot = value;
        }
    }
    let get = |kind: u16| found[usize::from(kind)];
    let (original, reply) = (get(CTA_TUPLE_ORIG), get(CTA_TUPLE_REPLY));
    let protocol = *attr(attr(original, CTA_TUPLE_PROTO)?, CTA_PROTO_NUM)?.first()?;
    let bytes = |kind, tuple| {
        let tracked = be64(attr(get(kind), CTA_COUNTERS_BYTES)?)?;
        if fast.is_empty() {
            return Some(tracked);
        }
        let from = (address(tuple, CTA_IP_SRC)?, port(tuple, CTA_PROTO_SRC_PORT));
        let to = (address(tuple, CTA_IP_DST)?, port(tuple, CTA_PROTO_DST_PORT));
        Some(tracked.saturating_add(*fast.get(&(protocol, from.into(), to.into())).unwrap_or(&0)))
    };
    let state = attr(get(CTA_PROTOINFO), CTA_PROTOINFO_TCP)
        .and_then(|tcp| attr(tcp, CTA_PROTOINFO_TCP_STATE)?.first());
    // The kernel's ID has only 32 bits, so a collision is likely among 100,000 connections. Hash
    // the tuple as well.
    let mut id = DefaultHasher::new();
    id.write(original);
    id.write(get(CTA_ID));
    Some(Connection {
        id: id.finish(),
        protocol,
        client: address(original, CTA_IP_SRC)?,
        original_dst: (address(original, CTA_IP_DST)?, port(original, CTA_PROTO_DST_PORT)),
        server: (address(reply, CTA_IP_SRC)?, port(reply, CTA_PROTO_SRC_PORT)),
        open: state.is_none_or(|state| !CLOSED_TCP_STATES.contains(state)),
        answered: be32(get(CTA_STATUS))? & IPS_SEEN_REPLY != 0,
        started_ms: attr(get(CTA_TIMESTAMP), CTA_TIMESTAMP_START)
            .and_then(be64)
            .map(|nanoseconds| nanoseconds / 1_000_000),
        bytes: bytes(CTA_COUNTERS_ORIG, original)
            .zip(bytes(CTA_COUNTERS_REPLY, reply))
            .map(Into::into),
    })
}

fn address(tuple: &[u8], kinds: [u16; 2]) -> Option<IpAddr> {
    ip(attrs(attr(tuple, CTA_TUPLE_IP)?).find(|(kind, _)| kinds.contains(kind))?.1)
}

fn port(tuple: &[u8], kind: u16) -> u16 {
    attr(tuple, CTA_TUPLE_PROTO).and_then(|ports| be16(attr(ports, kind)?)).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use weft_netlink::codec::Writer;

    use super::*;

    fn at(text: &str) -> Socket {
        let socket: std::net::SocketAddr = text.parse().unwrap();
        (socket.ip(), socket.port())
    }

    /// Builds the conntrack message of a closed connection to a service.
    fn message() -> Vec<u8> {
        let mut w = Writer::default();
        for (kind, from, to) in [
            (CTA_TUPLE_ORIG, at("[fd00::1]:40000"), at("[fd01::5]:80")),
            (CTA_TUPLE_REPLY, at("[fd00::2]:8080"), at("[fd00::1]:40000")),
        ] {
            w.nest(kind, |w| {
                w.nest(CTA_TUPLE_IP, |w| {
                    w.attr_ip(CTA_IP_SRC[1], from.0);
                    w.attr_ip(CTA_IP_DST[1], to.0);
                });
                w.nest(CTA_TUPLE_PROTO, |w| {
                    w.attr_u8(CTA_PROTO_NUM, 6);
                    w.attr(CTA_PROTO_SRC_PORT, &from.1.to_be_bytes());
                    w.attr(CTA_PROTO_DST_PORT, &to.1.to_be_bytes());
                });
            });
        }
        w.attr_be32(CTA_STATUS, IPS_SEEN_REPLY);
        w.nest(CTA_PROTOINFO, |w| {
            w.nest(CTA_PROTOINFO_TCP, |w| w.attr_u8(CTA_PROTOINFO_TCP_STATE, CLOSED_TCP_STATES[0]));
        });
        for (kind, bytes) in [(CTA_COUNTERS_ORIG, 100_u64), (CTA_COUNTERS_REPLY, 1 << 40)] {
            w.nest(kind, |w| w.attr(CTA_COUNTERS_BYTES, &bytes.to_be_bytes()));
        }
        w.bytes().to_vec()
    }

    #[test]
    fn the_server_is_taken_from_the_reply_tuple() {
        let found = parse(&message(), &FlowBytes::new()).unwrap();
        assert_eq!((found.original_dst, found.server), (at("[fd01::5]:80"), at("[fd00::2]:8080")));
        assert_eq!((found.open, found.answered, found.bytes), (false, true, Some([100, 1 << 40])));
    }

    proptest::proptest! {
        #[test]
        fn a_damaged_message_never_panics(at in 0..200_usize, byte: u8, cut in 0..300_usize) {
            let mut bytes = message();
            bytes[at] = byte;
            bytes.truncate(cut);
            let _ = parse(&bytes, &FlowBytes::new());
        }
    }
}
