//! What goes along a chosen path, and the tunnel's headers around it.
//!
//! The kernel knows one route to a peer. So the agent writes these headers itself, and sends the
//! packet to the tunnel's port of the first hop, where it is like any that a kernel has made.

use std::net::IpAddr;

use weft_proto::checksum::checksum;
use weft_proto::id::NodeId;
use weft_proto::names::{PROBE_PORT, RELAY_VNI, VNI, vxlan_mac};

use super::trial::Via;

/// As [other probes](crate::nodes::probe::Packet) begin: `"WP"` and the version. Their kinds are 1 and 2.
const START: [u8; 3] = *b"WP\x01";
const REQUEST: u8 = 3;
const ANSWER: u8 = 4;
const MESH: u8 = 5;
const UDP: u8 = 17;
const HOP_LIMIT: u8 = 64;

/// The content of a datagram between the probe ports of two nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Message<'a> {
    /// To be answered on the same path.
    Request {
        /// Who asks.
        from: NodeId,
        /// The path.
        via: Via,
        /// What to answer with.
        nonce: u64,
        /// The asker compares paths, because one has failed.
        trial: bool,
        /// It has found the direct one to lose packets.
        lossy: bool,
    },
    /// With the nonce of the request.
    Answer(u64),
    /// A packet of the mesh.
    Mesh {
        /// Who has sent it.
        from: NodeId,
        /// It was meant for an address of IPv6.
        ipv6: bool,
        /// As QUIC has made it.
        packet: &'a [u8],
    },
}

impl<'a> Message<'a> {
    /// The bytes. A request may be padded.
    pub fn encode(self) -> Vec<u8> {
        match self {
            Self::Request { from, via, nonce, trial, lossy } => {
                let flags = u8::from(trial) | u8::from(via.is_some()) << 1 | u8::from(lossy) << 2;
                let relay = via.unwrap_or_default();
                [&START[..], &[REQUEST, flags], &from.0, &relay.0, &nonce.to_be_bytes()].concat()
            }
            Self::Answer(nonce) => [&START[..], &[ANSWER], &nonce.to_be_bytes()].concat(),
            Self::Mesh { from, ipv6, packet } => {
                [&START[..], &[MESH, u8::from(ipv6)], &from.0, packet].concat()
            }
        }
    }

    /// `None` for what is none of these.
    pub fn decode(bytes: &'a [u8]) -> Option<Self> {
        let nonce = |bytes: &[u8]| bytes.first_chunk().copied().map(u64::from_be_bytes);
        let node =
            |bytes: &'a [u8]| bytes.split_first_chunk().map(|(id, rest)| (NodeId(*id), rest));
        match bytes.strip_prefix(&START)? {
            [REQUEST, flags, rest @ ..] => {
                let (from, rest) = node(rest)?;
                let (relay, rest) = node(rest)?;
                let via = (flags & 2 != 0).then_some(relay);
                let (trial, lossy) = (flags & 1 != 0, flags & 4 != 0);
                Some(Self::Request { from, via, nonce: nonce(rest)?, trial, lossy })
            }
            [ANSWER, rest @ ..] => nonce(rest).map(Self::Answer),
            [MESH, flags, rest @ ..] => {
                let (from, packet) = node(rest)?;
                Some(Self::Mesh { from, ipv6: flags & 1 != 0, packet })
            }
            _ => None,
        }
    }
}

/// The headers of a datagram on a chosen path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Envelope {
    /// This node.
    pub from: NodeId,
    /// The first hop.
    pub next: NodeId,
    /// That is a relay.
    pub relayed: bool,
    /// Overlay addresses of this node and the peer, of one family.
    pub addresses: (IpAddr, IpAddr),
}

impl Envelope {
    /// VXLAN, Ethernet, IP and UDP around `content`. `None` if the addresses are of two families, or
    /// the content is too long.
    pub(super) fn wrap(&self, content: &[u8]) -> Option<Vec<u8>> {
        let length = u16::try_from(content.len() + 8).ok()?.to_be_bytes();
        let (ethertype, ip, addresses) = match self.addresses {
            (IpAddr::V4(from), IpAddr::V4(to)) => {
                let [high, low] = u16::try_from(content.len() + 28).ok()?.to_be_bytes();
                let mut header = vec![0x45, 0, high, low, 0, 0, 0, 0, HOP_LIMIT, UDP, 0, 0];
                let addresses = [from.octets(), to.octets()].concat();
                let sum = checksum(&[&header, &addresses]);
                header[10..].copy_from_slice(&sum.to_be_bytes());
                ([8, 0], header, addresses)
            }
            (IpAddr::V6(from), IpAddr::V6(to)) => {
                let header = vec![0x60, 0, 0, 0, length[0], length[1], UDP, HOP_LIMIT];
                ([0x86, 0xdd], header, [from.octets(), to.octets()].concat())
            }
            _ => return None,
        };
        let udp = [PROBE_PORT.to_be_bytes(), PROBE_PORT.to_be_bytes(), length].concat();
        // Zero would mean that there is none.
        let sum = match checksum(&[&addresses, &[0, UDP], &length, &udp, content]) {
            0 => u16::MAX,
            sum => sum,
        };
        let vni = if self.relayed { RELAY_VNI } else { VNI };
        let vxlan = [[8, 0, 0, 0], (vni << 8).to_be_bytes()].concat();
        let macs = [vxlan_mac(&self.next.0), vxlan_mac(&self.from.0)].concat();
        Some(
            [&vxlan, &macs, &ethertype[..], &ip, &addresses, &udp, &sum.to_be_bytes(), content]
                .concat(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nodes::probe::Packet;

    const ONE: NodeId = NodeId([1; 16]);
    const TWO: NodeId = NodeId([2; 16]);

    #[test]
    fn messages_are_read_back_and_no_part_of_a_header_is() {
        for message in [
            Message::Request { from: ONE, via: None, nonce: 7, trial: true, lossy: false },
            Message::Request {
                from: ONE,
                via: Some(TWO),
                nonce: u64::MAX,
                trial: false,
                lossy: true,
            },
            Message::Answer(9),
            Message::Mesh { from: TWO, ipv6: true, packet: b"" },
        ] {
            let bytes = message.encode();
            assert_eq!(Message::decode(&bytes), Some(message));
            assert!((0..bytes.len()).all(|end| Message::decode(&bytes[..end]).is_none()));
            assert_eq!(Packet::decode(&bytes), None, "the version before takes it for no probe");
        }
        assert_eq!(Message::decode(&Packet::Request(1).encode(64)), None);
    }

    #[test]
    fn the_bytes_of_a_request_are_frozen() {
        let bytes =
            Message::Request { from: ONE, via: Some(TWO), nonce: 7, trial: true, lossy: false }
                .encode();
        assert_eq!(
            bytes,
            [&b"WP\x01\x03\x03"[..], &[1; 16], &[2; 16], &7_u64.to_be_bytes()].concat()
        );
    }

    #[test]
    fn an_envelope_adds_the_headers_of_its_family() {
        let wrap = |from: &str, to: &str| {
            let addresses = (from.parse().unwrap(), to.parse().unwrap());
            Envelope { from: ONE, next: TWO, relayed: true, addresses }.wrap(b"odd")
        };
        let four = wrap("10.32.0.1", "10.32.1.1").unwrap();
        assert_eq!((four.len(), checksum(&[&four[22..42]])), (8 + 14 + 20 + 8 + 3, 0));
        assert_eq!(four[4..7], RELAY_VNI.to_be_bytes()[1..]);
        assert_eq!(wrap("fd00::1", "fd00::2").unwrap().len(), 8 + 14 + 40 + 8 + 3);
        assert_eq!(wrap("10.32.0.1", "fd00::2"), None);
    }
}
