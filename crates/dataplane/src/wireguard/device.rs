//! WireGuard's own settings, by generic netlink: numbers are those of `linux/genetlink.h` and
//! `linux/wireguard.h`. Reading is total: garbage yields less, never a panic.

use std::io;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use netlink_sys::protocols::NETLINK_GENERIC;
use weft_proto::names::WIREGUARD;

use super::model::{Device, Key, Op, PeerChange, Seen};
use weft_netlink::codec::{self, Writer, attr, attrs, ip, u16_at};
use weft_netlink::generic;
use weft_netlink::socket::{Refused, Requests};

const GET_DEVICE: u8 = 0;
const SET_DEVICE: u8 = 1;

const DEVICE_NAME: u16 = 2;
const DEVICE_PRIVATE_KEY: u16 = 3;
const DEVICE_PUBLIC_KEY: u16 = 4;
const DEVICE_PORT: u16 = 6;
const DEVICE_PEERS: u16 = 8;

const PEER_KEY: u16 = 1;
const PEER_FLAGS: u16 = 3;
const PEER_ENDPOINT: u16 = 4;
const PEER_KEEPALIVE: u16 = 5;
const PEER_HANDSHAKE: u16 = 6;
const PEER_RECEIVED: u16 = 7;
const PEER_SENT: u16 = 8;
const PEER_ALLOWED: u16 = 9;

const ALLOWED_FAMILY: u16 = 1;
const ALLOWED_ADDRESS: u16 = 2;
const ALLOWED_LENGTH: u16 = 3;

const REMOVE: u32 = 1;
const REPLACE_ALLOWED: u32 = 2;

/// WireGuard has them in 16 bits.
const AF_INET: u16 = codec::AF_INET as u16;
const AF_INET6: u16 = codec::AF_INET6 as u16;

/// Peers in one message: each is at most 132 bytes, and the list at most 64 kB. The kernel computes
/// something for each new one, and nobody else changes devices meanwhile.
pub(crate) const PEERS: usize = 200;

/// The way to WireGuard. It has the private key, so there is no way to print it.
pub(crate) struct WireGuard {
    socket: Requests,
    secret: [u8; 32],
}

impl WireGuard {
    /// In the network namespace of the calling thread. `secret` is this node's private key.
    pub(crate) fn open(secret: [u8; 32]) -> io::Result<Self> {
        Ok(Self { socket: Requests::open(NETLINK_GENERIC)?, secret })
    }

    /// Adds what WireGuard knows of the device.
    pub(crate) fn read(&mut self, device: &mut Device) -> Result<(), Refused> {
        let family = self.family()?;
        let Self { socket, secret } = self;
        let ask = |w: &mut Writer| header(w, GET_DEVICE);
        socket.dump(family, ask, |_, payload| parse(payload, secret, device))
    }

    /// Gives the device this node's private key, and a port.
    pub(crate) fn set_identity(&mut self, port: u16) -> Result<(), Refused> {
        let secret = self.secret;
        self.set(|w| {
            w.attr(DEVICE_PRIVATE_KEY, &secret);
            w.attr_u16(DEVICE_PORT, port);
        })
    }

    /// Removes, makes and changes peers, in this order and at most [`PEERS`] at a time. The kernel
    /// stops at the first that it refuses.
    pub(crate) fn set_peers(&mut self, ops: &[Op]) -> Result<(), Refused> {
        self.set(|w| write_peers(w, ops))
    }

    fn set(&mut self, body: impl Fn(&mut Writer)) -> Result<(), Refused> {
        let family = self.family()?;
        let request = |w: &mut Writer| {
            header(w, SET_DEVICE);
            body(w);
        };
        self.socket.ask(family, request, |_, _| {})
    }

    /// The number of WireGuard's messages. It may be another once the module was loaded again.
    fn family(&mut self) -> Result<u16, Refused> {
        generic::family(&mut self.socket, "wireguard")
    }
}

/// `struct genlmsghdr`, and whom it is about.
/// The kernel has WireGuard. To ask loads its module.
pub fn is_available() -> bool {
    WireGuard::open([0; 32]).is_ok_and(|mut wireguard| wireguard.family().is_ok())
}

fn header(w: &mut Writer, command: u8) {
    w.raw(&[command, 1, 0, 0]);
    w.attr_str(DEVICE_NAME, WIREGUARD);
}

fn write_peers(w: &mut Writer, ops: &[Op]) {
    w.nest(DEVICE_PEERS, |w| {
        for op in ops {
            match op {
                Op::DelPeer(key) => w.nest(0, |w| {
                    w.attr(PEER_KEY, key);
                    w.attr_u32(PEER_FLAGS, REMOVE);
                }),
                Op::SetPeer(key, change) => w.nest(0, |w| write_peer(w, key, change)),
                // Not about a peer.
                _ => {}
            }
        }
    });
}

fn write_peer(w: &mut Writer, key: &Key, change: &PeerChange) {
    w.attr(PEER_KEY, key);
    if change.allow {
        w.attr_u32(PEER_FLAGS, REPLACE_ALLOWED);
    }
    if let Some(endpoint) = change.endpoint {
        w.attr(PEER_ENDPOINT, &socket_address(endpoint));
    }
    w.attr_u16(PEER_KEEPALIVE, change.keepalive);
    if change.allow {
        let (family, length) =
            if change.underlay.is_ipv6() { (AF_INET6, 128) } else { (AF_INET, 32) };
        w.nest(PEER_ALLOWED, |w| {
            w.nest(0, |w| {
                w.attr_u16(ALLOWED_FAMILY, family);
                w.attr_ip(ALLOWED_ADDRESS, change.underlay);
                w.attr_u8(ALLOWED_LENGTH, length);
            });
        });
    }
}

/// `struct sockaddr_in` or `struct sockaddr_in6`.
fn socket_address(address: SocketAddr) -> Vec<u8> {
    let port = address.port().to_be_bytes();
    match address.ip() {
        IpAddr::V4(ip) => [&AF_INET.to_ne_bytes()[..], &port, &ip.octets(), &[0; 8]].concat(),
        IpAddr::V6(ip) => {
            [&AF_INET6.to_ne_bytes()[..], &port, &[0; 4], &ip.octets(), &[0; 4]].concat()
        }
    }
}

/// One message of the answer. A long list of peers comes in several, and so may one peer.
fn parse(payload: &[u8], secret: &[u8; 32], device: &mut Device) {
    for (kind, value) in attrs(payload.get(4..).unwrap_or_default()) {
        match kind {
            DEVICE_PRIVATE_KEY => device.keyed = value == secret,
            DEVICE_PUBLIC_KEY => device.key = Key::try_from(value).ok(),
            DEVICE_PORT => device.port = u16_at(value, 0).unwrap_or_default(),
            DEVICE_PEERS => attrs(value).for_each(|(_, peer)| parse_peer(peer, device)),
            _ => {}
        }
    }
}

fn parse_peer(bytes: &[u8], device: &mut Device) {
    let Some(key) = attr(bytes, PEER_KEY).and_then(|key| Key::try_from(key).ok()) else { return };
    let peer: &mut Seen = device.peers.entry(key).or_default();
    for (kind, value) in attrs(bytes) {
        match kind {
            PEER_ENDPOINT => peer.endpoint = parse_endpoint(value),
            PEER_KEEPALIVE => peer.keepalive = u16_at(value, 0).unwrap_or_default(),
            // The first half of `struct __kernel_timespec`.
            PEER_HANDSHAKE => peer.handshake = u64_of(value),
            PEER_RECEIVED => peer.received = u64_of(value),
            PEER_SENT => peer.sent = u64_of(value),
            PEER_ALLOWED => {
                peer.allowed.extend(attrs(value).filter_map(|(_, one)| parse_allowed(one)));
            }
            _ => {}
        }
    }
}

fn parse_endpoint(bytes: &[u8]) -> Option<SocketAddr> {
    let port = u16::from_be_bytes(bytes.get(2..4)?.try_into().ok()?);
    let address = match u16_at(bytes, 0)? {
        AF_INET => bytes.get(4..8)?,
        AF_INET6 => bytes.get(8..24)?,
        _ => return None,
    };
    Some(SocketAddr::new(ip(address)?, port))
}

/// The number that this begins with, or 0.
fn u64_of(bytes: &[u8]) -> u64 {
    bytes.first_chunk().map_or(0, |first| u64::from_ne_bytes(*first))
}

fn parse_allowed(bytes: &[u8]) -> Option<IpNet> {
    let address = ip(attr(bytes, ALLOWED_ADDRESS)?)?;
    IpNet::new(address, *attr(bytes, ALLOWED_LENGTH)?.first()?).ok()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use weft_netlink::codec::messages;

    const SECRET: [u8; 32] = [7; 32];

    fn payload(body: impl FnOnce(&mut Writer)) -> Vec<u8> {
        let mut w = Writer::default();
        w.message(30, 0, 1, body);
        messages(w.bytes()).next().unwrap().payload.to_vec()
    }

    /// An attribute as the kernel has it in memory, on a machine with the small end first.
    fn tlv(kind: u16, value: &[u8]) -> Vec<u8> {
        let length = u16::try_from(4 + value.len()).unwrap();
        let mut out = [&length.to_le_bytes()[..], &kind.to_le_bytes(), value].concat();
        out.resize(out.len().next_multiple_of(4), 0);
        out
    }

    const NESTED: u16 = 0x8000;

    #[test]
    fn a_peer_is_written_as_the_kernel_reads_it() {
        let change = PeerChange {
            underlay: "192.0.2.7".parse().unwrap(),
            allow: true,
            endpoint: Some("192.0.2.7:6786".parse().unwrap()),
            keepalive: 25,
        };
        let found =
            payload(|w| write_peers(w, &[Op::SetPeer([1; 32], change), Op::DelPeer([2; 32])]));
        let endpoint = [2, 0, 0x1a, 0x82, 192, 0, 2, 7, 0, 0, 0, 0, 0, 0, 0, 0];
        let allowed = [tlv(1, &[2, 0]), tlv(2, &[192, 0, 2, 7]), tlv(3, &[32])].concat();
        let set = [
            tlv(1, &[1; 32]),
            tlv(3, &[2, 0, 0, 0]),
            tlv(4, &endpoint),
            tlv(5, &[25, 0]),
            tlv(9 | NESTED, &tlv(NESTED, &allowed)),
        ];
        let del = [tlv(1, &[2; 32]), tlv(3, &[1, 0, 0, 0])];
        let peers = [tlv(NESTED, &set.concat()), tlv(NESTED, &del.concat())].concat();
        assert_eq!(found, tlv(8 | NESTED, &peers));
        assert_eq!(socket_address("[2001:db8::7]:1".parse().unwrap()).len(), 28);
    }

    #[test]
    fn an_answer_in_two_parts_is_one_device() {
        let address = |last: u8| {
            let all = [tlv(3, &[32]), tlv(1, &[2, 0]), tlv(2, &[192, 0, 2, last])];
            tlv(NESTED, &all.concat())
        };
        let six = [&[10_u8, 0, 0x1a, 0x82, 0, 0, 0, 0][..], &[0xfd; 16], &[0; 4]].concat();
        let time = [&1_700_000_000_u64.to_le_bytes()[..], &[9; 8]].concat();
        let peer = [
            tlv(1, &[1; 32]),
            tlv(2, &[0; 32]),
            tlv(6, &time),
            tlv(8, &900_u64.to_le_bytes()),
            tlv(7, &800_u64.to_le_bytes()),
            tlv(5, &[25, 0]),
            tlv(4, &six),
            tlv(9 | NESTED, &address(7)),
        ];
        let first = [
            vec![0, 1, 0, 0],
            tlv(6, &[0x82, 0x1a]),
            tlv(3, &SECRET),
            tlv(4, &[8; 32]),
            tlv(8 | NESTED, &tlv(NESTED, &peer.concat())),
        ];
        let rest = [tlv(1, &[1; 32]), tlv(9 | NESTED, &address(8))];
        let more = [tlv(NESTED, &rest.concat()), tlv(NESTED, &tlv(1, &[3; 32]))];
        let second = [vec![0, 1, 0, 0], tlv(8 | NESTED, &more.concat())];
        let mut device = Device::default();
        parse(&first.concat(), &SECRET, &mut device);
        parse(&second.concat(), &SECRET, &mut device);
        assert_eq!((device.port, device.keyed, device.key), (6786, true, Some([8; 32])));
        assert_eq!(device.peers.len(), 2);
        let peer = &device.peers[&[1; 32]];
        assert_eq!((peer.keepalive, peer.handshake), (25, 1_700_000_000));
        assert_eq!((peer.received, peer.sent), (800, 900));
        let at = SocketAddr::new([0xfd; 16].into(), 6786);
        assert_eq!(peer.endpoint, Some(at));
        let allowed = ["192.0.2.7/32", "192.0.2.8/32"].map(|net| net.parse().unwrap());
        assert_eq!(peer.allowed, BTreeSet::from(allowed));
        parse(&first.concat(), &[6; 32], &mut device);
        assert!(!device.keyed, "the key is another's");
    }

    #[test]
    fn a_message_holds_its_peers() {
        let change = |n: u16| {
            let address = SocketAddr::new([0xfd; 16].into(), n);
            let (underlay, endpoint) = (address.ip(), Some(address));
            Op::SetPeer([1; 32], PeerChange { underlay, allow: true, endpoint, keepalive: 25 })
        };
        let ops: Vec<Op> = (0..u16::try_from(PEERS).unwrap()).map(change).collect();
        let length = payload(|w| write_peers(w, &ops)).len();
        assert!(length < usize::from(u16::MAX), "{length}");
    }

    proptest! {
        #[test]
        fn garbage_never_panics(
            bytes in prop::collection::vec(any::<u8>(), 0..300),
            kind in 0..10_u16,
        ) {
            let mut device = Device::default();
            parse(&bytes, &SECRET, &mut device);
            parse(&[&[0_u8; 4][..], &tlv(kind, &bytes)].concat(), &SECRET, &mut device);
            parse_peer(&[tlv(PEER_KEY, &[1; 32]), tlv(kind, &bytes)].concat(), &mut device);
        }
    }
}
