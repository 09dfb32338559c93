//! Builds packets and map values byte by byte, independently of the layouts under test.

use weft_proto::Family;
use weft_proto::names::VNI;

use crate::harness::{CONFIG, DEVICE, NOW, SECOND};

pub(crate) const TCP: u8 = 6;
pub(crate) const UDP: u8 = 17;
pub(crate) const FIN: u8 = 1;
pub(crate) const SYN: u8 = 2;
pub(crate) const RST: u8 = 4;
pub(crate) const ACK: u8 = 16;
pub(crate) const PSH: u8 = 8;
/// The values of the ECN field.
pub(crate) const NOT_ECT: u8 = 0;
pub(crate) const ECT_1: u8 = 1;
pub(crate) const ECT_0: u8 = 2;
pub(crate) const CE: u8 = 3;
const ECN_MASK: u8 = 3;
/// The IP length up to which a packet is small.
pub(crate) const SMALL_LEN: usize = 1010;
pub(crate) const DEFAULT_TTL: u8 = 64;

/// The values of a flow entry's next hop.
pub(crate) const POD: u32 = 0;
pub(crate) const ROUTED: u32 = 1;
pub(crate) const UPLINK: u32 = 2;
pub(crate) const TUNNEL4: u32 = 4;
pub(crate) const TUNNEL6: u32 = 6;

pub(crate) const EGRESS_IFINDEX: u32 = 7;
pub(crate) const LEARNED_MACS: [u8; 12] = [2, 11, 12, 13, 14, 15, 2, 21, 22, 23, 24, 25];
pub(crate) const OUTER_MACS: [u8; 12] = [2, 31, 32, 33, 34, 35, 2, 41, 42, 43, 44, 45];
pub(crate) const LOCAL_NODE: [u8; 4] = [192, 0, 2, 1];
pub(crate) const REMOTE_NODE: [u8; 4] = [192, 0, 2, 200];
pub(crate) const OUTER_SOURCE_PORT: u16 = 51234;

/// An Ethernet frame with a TCP or UDP packet.
#[derive(Debug, Clone)]
pub(crate) struct Packet {
    pub(crate) family: Family,
    pub(crate) macs: [u8; 12],
    pub(crate) addresses: [Vec<u8>; 2],
    pub(crate) tos: u8,
    pub(crate) id: u16,
    pub(crate) frag_off: u16,
    pub(crate) ttl: u8,
    pub(crate) protocol: u8,
    pub(crate) ports: [u16; 2],
    pub(crate) tcp_sequence: u32,
    pub(crate) tcp_ack: u32,
    pub(crate) tcp_flags: u8,
    pub(crate) tcp_mss: Option<u16>,
    /// The number of NOP options.
    pub(crate) tcp_options_len: u8,
    /// The TCP or UDP checksum, which the programs never verify.
    pub(crate) l4_checksum: u16,
    pub(crate) payload: Vec<u8>,
}

impl Packet {
    pub(crate) fn new(family: Family, protocol: u8) -> Self {
        let address = |host: u8| match family {
            Family::V4 => vec![10, 32, host, host + 1],
            Family::V6 => [0xfd].into_iter().chain(host..host + 15).collect(),
        };
        Self {
            family,
            macs: [2, 1, 2, 3, 4, 5, 2, 6, 7, 8, 9, 10],
            addresses: [address(1), address(130)],
            tos: 0,
            id: 0x3a7c,
            frag_off: 0x4000,
            ttl: DEFAULT_TTL,
            protocol,
            ports: [40000, 443],
            tcp_sequence: 0x8192_a3b4,
            tcp_ack: 1,
            tcp_flags: ACK,
            tcp_mss: None,
            tcp_options_len: 0,
            l4_checksum: 0xc5d6,
            payload: (100..140).collect(),
        }
    }

    /// Returns a modified copy.
    pub(crate) fn with(&self, change: impl FnOnce(&mut Self)) -> Self {
        let mut copy = self.clone();
        change(&mut copy);
        copy
    }

    /// Returns a copy whose payload makes the IP packet `length` bytes long.
    pub(crate) fn with_ip_len(&self, length: usize) -> Self {
        let headers = self.ip_len() as usize - self.payload.len();
        self.with(|packet| packet.payload.resize(length - headers, 0x5a))
    }

    pub(crate) fn reply(&self) -> Self {
        self.with(|packet| {
            packet.addresses.reverse();
            packet.ports.reverse();
        })
    }

    /// Returns the packet after NAT of its source (`end` 0) or its destination (`end` 1).
    pub(crate) fn translated(&self, end: usize) -> Self {
        // Adding 3 to the address and 7 to the port lowers the checksum by 10.
        self.with(|it| {
            it.addresses[end][3] += 3;
            it.ports[end] += 7;
            it.l4_checksum -= 10;
        })
    }

    /// Returns the packet as a router would send it to the learned next hop.
    pub(crate) fn routed(&self) -> Self {
        Self { macs: LEARNED_MACS, ttl: self.ttl - 1, ..self.clone() }
    }

    /// Returns the packet in the outer headers with which this node sends it to the remote node.
    pub(crate) fn encapsulated(&self) -> Self {
        let vxlan = [8 << 24, VNI << 8].map(u32::to_be_bytes);
        Self {
            macs: OUTER_MACS,
            addresses: [LOCAL_NODE.into(), REMOTE_NODE.into()],
            tos: self.tos & ECN_MASK,
            frag_off: 0,
            ttl: CONFIG.tunnel_ttl,
            ports: [OUTER_SOURCE_PORT, CONFIG.vxlan_port],
            l4_checksum: 0,
            payload: [vxlan.as_flattened(), &self.bytes()].concat(),
            ..Self::new(Family::V4, UDP)
        }
    }

    /// Returns the frame offset of the TCP or UDP header.
    pub(crate) fn l4_offset(&self) -> usize {
        if self.family.is_ipv6() { 54 } else { 34 }
    }

    pub(crate) fn ip_len(&self) -> u64 {
        self.bytes().len() as u64 - 14
    }

    pub(crate) fn bytes(&self) -> Vec<u8> {
        let be16 = |number: usize| u16::try_from(number).unwrap().to_be_bytes();
        let mut l4 = self.ports.map(u16::to_be_bytes).concat();
        if self.protocol == UDP {
            l4.extend([be16(8 + self.payload.len()), self.l4_checksum.to_be_bytes()].concat());
        } else {
            l4.extend(self.tcp_sequence.to_be_bytes());
            l4.extend(self.tcp_ack.to_be_bytes());
            let mss = self.tcp_mss.map_or_default(|mss| [[2, 4], mss.to_be_bytes()].concat());
            l4.extend([
                (20 + mss.len() as u8 + self.tcp_options_len) << 2,
                self.tcp_flags,
                0xff,
                0xff,
            ]);
            l4.extend([self.l4_checksum.to_be_bytes(), [0, 0]].concat());
            l4.extend(mss);
            l4.extend(vec![1; self.tcp_options_len.into()]);
        }
        l4.extend(&self.payload);
        let mut frame = self.macs.to_vec();
        if self.family.is_ipv6() {
            frame.extend([0x86, 0xdd, 0x60 | self.tos >> 4, self.tos << 4 | 1, 2, 3]);
            frame.extend([be16(l4.len()), [self.protocol, self.ttl]].concat());
            frame.extend(self.addresses.concat());
        } else {
            frame.extend([8, 0, 0x45, self.tos]);
            frame.extend(be16(20 + l4.len()));
            frame.extend([self.id, self.frag_off].map(u16::to_be_bytes).concat());
            frame.extend([self.ttl, self.protocol, 0, 0]);
            frame.extend(self.addresses.concat());
            let words =
                frame[14..].chunks(2).map(|it| usize::from(it[0]) << 8 | usize::from(it[1]));
            let checksum = (0xffff - words.sum::<usize>() % 0xffff) % 0xffff;
            frame[24..26].copy_from_slice(&be16(checksum));
        }
        [frame, l4].concat()
    }

    /// Returns the sequence number that follows a TCP segment, or 0 for UDP.
    pub(crate) fn sequence_end(&self) -> u32 {
        let end = self.tcp_sequence.wrapping_add(self.payload.len() as u32);
        if self.protocol == TCP { end } else { 0 }
    }

    fn tuple(&self, ifindex: u32) -> Vec<u8> {
        let ports = self.ports.map(u16::to_be_bytes).concat();
        [self.addresses.concat(), ports, ifindex.to_ne_bytes().into()].concat()
    }

    /// Returns the key of the packet's flow, if the packet arrives on this device.
    pub(crate) fn key(&self, ifindex: u32) -> Vec<u8> {
        self.tuple(ifindex | u32::from(self.protocol == UDP) << 31)
    }

    /// Returns the arrival record of the packet, if it arrives on this device.
    pub(crate) fn arrival(&self, ifindex: u32) -> Vec<u8> {
        let frame = self.bytes();
        [&frame[14..18], &frame[self.l4_offset() + 4..][..4], &self.key(ifindex)].concat()
    }
}

fn hash(bytes: &[u8]) -> u64 {
    const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;
    let words = bytes.chunks(8).map(|word| u64::from_ne_bytes(word.try_into().unwrap()));
    words.fold(FACTOR, |hash, word| (hash ^ hash >> 32 ^ word).wrapping_mul(FACTOR))
}

pub(crate) fn slot_index(key: &[u8]) -> usize {
    (hash(key) >> 49) as usize
}

/// An entry of the flow table.
#[derive(Debug, Clone)]
pub(crate) struct Entry {
    pub(crate) key: Vec<u8>,
    pub(crate) egress: Vec<u8>,
    pub(crate) next_hop: u32,
    pub(crate) remote: [u8; 16],
    pub(crate) learned_at: u64,
    pub(crate) max_len: u16,
    pub(crate) is_from_socket: bool,
    pub(crate) next_sequence: u32,
    pub(crate) bytes: u64,
}

impl Entry {
    /// Returns a valid entry for packets that arrive on [`DEVICE`].
    pub(crate) fn new(packet: &Packet, next_hop: u32) -> Self {
        Self::between(packet, [DEVICE, EGRESS_IFINDEX], next_hop)
    }

    /// Returns a valid entry for packets between an ingress and an egress device.
    pub(crate) fn between(packet: &Packet, [ingress, egress]: [u32; 2], next_hop: u32) -> Self {
        let remote = match next_hop {
            TUNNEL4 => u128::from(u32::from_be_bytes(REMOTE_NODE)).to_le_bytes(),
            TUNNEL6 => 0x2001_0db8_0102_0304_0506_0708_090a_0b0c_u128.to_be_bytes(),
            _ => [0; 16],
        };
        Self {
            key: packet.key(ingress),
            egress: packet.tuple(egress),
            next_hop,
            remote,
            learned_at: NOW - SECOND,
            max_len: match next_hop {
                POD if packet.protocol == UDP => SMALL_LEN as u16,
                UPLINK => 576,
                _ => u16::MAX,
            },
            is_from_socket: false,
            next_sequence: 0,
            bytes: 0,
        }
    }

    /// Returns a modified copy.
    pub(crate) fn with(&self, change: impl FnOnce(&mut Self)) -> Self {
        let mut copy = self.clone();
        change(&mut copy);
        copy
    }

    /// Returns a copy of an entry for a pod, to which the slow path has delivered this IP length.
    pub(crate) fn with_max_datagram_len(&self, length: usize) -> Self {
        self.with(|entry| entry.max_len = length as u16)
    }

    fn hashed_fields(&self) -> Vec<u8> {
        let (next_hop, learned_at) = (self.next_hop.to_ne_bytes(), self.learned_at.to_ne_bytes());
        [&self.key[..], &self.egress, &LEARNED_MACS, &next_hop, &self.remote, &learned_at].concat()
    }

    fn hash(&self) -> u64 {
        hash(&self.hashed_fields())
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let halves = [self.max_len, self.is_from_socket.into()].map(u16::to_ne_bytes).concat();
        let words = [&halves[..], &self.next_sequence.to_ne_bytes()].concat();
        [&self.hashed_fields()[..], &self.hash().to_ne_bytes(), &words, &self.bytes.to_ne_bytes()]
            .concat()
    }

    /// Returns the encoded entry after a program has invalidated it, which leaves the hash as it is.
    pub(crate) fn encode_invalidated(&self) -> Vec<u8> {
        let mut encoded = self.encode();
        encoded[self.hashed_fields().len() - 8..][..8].fill(0);
        encoded
    }

    /// Returns the first 28 bytes of `struct bpf_tunnel_key` for the entry's remote endpoint.
    pub(crate) fn tunnel_key(&self, vni: u32) -> Vec<u8> {
        [&vni.to_ne_bytes()[..], &self.remote, &[0, CONFIG.tunnel_ttl], &[0; 6]].concat()
    }
}
