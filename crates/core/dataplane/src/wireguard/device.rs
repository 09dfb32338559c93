//! Reads and writes WireGuard's settings through generic netlink, as defined in `linux/genetlink.h`
//! and `linux/wireguard.h`. Parsing never panics: malformed input only yields less data.

use std::io;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use weft_proto::Family;
use weft_proto::names::WIREGUARD;

use super::model::{Device, Key, Op, PeerChange, PeerState};
use weft_netlink::codec::{Writer, attr, attrs, ip, u16_at};
use weft_netlink::generic;
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::*;

/// Maximum number of peers in one message. Each takes at most 132 bytes, and the list is limited to
/// 64 kB. The kernel also does a computation for each new peer, and blocks all other device changes
/// in the meantime.
pub(crate) const MAX_PEERS_PER_MESSAGE: usize = 200;

/// A netlink client for WireGuard. It does not implement `Debug`, because it holds the private key.
pub(crate) struct WireGuard {
    socket: NetlinkSocket,
    secret: [u8; 32],
}

impl WireGuard {
    /// Opens a socket in the calling thread's network namespace. `secret` is this node's private
    /// key.
    pub(crate) fn open(secret: [u8; 32]) -> io::Result<Self> {
        Ok(Self { socket: NetlinkSocket::open(NETLINK_GENERIC)?, secret })
    }

    /// Adds the device's WireGuard settings and peers to `device`.
    pub(crate) fn read(&mut self, device: &mut Device) -> Result<(), NetlinkError> {
        let family = self.family()?;
        let Self { socket, secret } = self;
        let request = |w: &mut Writer| header(w, WG_CMD_GET_DEVICE);
        socket.dump(family, request, |_, payload| parse(payload, secret, device))
    }

    /// Sets the device's private key and listen port.
    pub(crate) fn set_identity(&mut self, port: u16) -> Result<(), NetlinkError> {
        let secret = self.secret;
        self.set(|w| {
            w.attr(WGDEVICE_A_PRIVATE_KEY, &secret);
            w.attr_u16(WGDEVICE_A_LISTEN_PORT, port);
        })
    }

    /// Applies the peer changes in `ops` in order, at most [`MAX_PEERS_PER_MESSAGE`] per call. The
    /// kernel stops at the first one that it rejects.
    pub(crate) fn set_peers(&mut self, ops: &[Op]) -> Result<(), NetlinkError> {
        self.set(|w| write_peers(w, ops))
    }

    fn set(&mut self, body: impl Fn(&mut Writer)) -> Result<(), NetlinkError> {
        let family = self.family()?;
        let request = |w: &mut Writer| {
            header(w, WG_CMD_SET_DEVICE);
            body(w);
        };
        self.socket.request(family, request, |_, _| {})
    }

    /// Resolves WireGuard's generic netlink family ID, which may change if the module is reloaded.
    fn family(&mut self) -> Result<u16, NetlinkError> {
        generic::resolve_family(&mut self.socket, "wireguard")
    }
}

/// Returns whether the kernel has WireGuard. The query loads its module.
pub fn is_available() -> bool {
    WireGuard::open([0; 32]).is_ok_and(|mut wireguard| wireguard.family().is_ok())
}

/// Writes `struct genlmsghdr` and the name of the device.
fn header(w: &mut Writer, command: u8) {
    w.raw(&[command, 1, 0, 0]);
    w.attr_str(WGDEVICE_A_IFNAME, WIREGUARD);
}

fn write_peers(w: &mut Writer, ops: &[Op]) {
    w.nest(WGDEVICE_A_PEERS, |w| {
        for op in ops {
            match op {
                Op::DelPeer(key) => w.nest(0, |w| {
                    w.attr(WGPEER_A_PUBLIC_KEY, key);
                    w.attr_u32(WGPEER_A_FLAGS, WGPEER_F_REMOVE_ME);
                }),
                Op::SetPeer(key, change) => w.nest(0, |w| write_peer(w, key, change)),
                // Other operations do not concern peers.
                _ => {}
            }
        }
    });
}

fn write_peer(w: &mut Writer, key: &Key, change: &PeerChange) {
    w.attr(WGPEER_A_PUBLIC_KEY, key);
    if change.set_allowed_ips {
        w.attr_u32(WGPEER_A_FLAGS, WGPEER_F_REPLACE_ALLOWEDIPS);
    }
    if let Some(endpoint) = change.endpoint {
        w.attr(WGPEER_A_ENDPOINT, &socket_address(endpoint));
    }
    w.attr_u16(WGPEER_A_PERSISTENT_KEEPALIVE_INTERVAL, change.keepalive);
    if change.set_allowed_ips {
        let family = Family::of(change.underlay);
        w.nest(WGPEER_A_ALLOWEDIPS, |w| {
            w.nest(0, |w| {
                w.attr_u16(WGALLOWEDIP_A_FAMILY, family.af_number().into());
                w.attr_ip(WGALLOWEDIP_A_IPADDR, change.underlay);
                w.attr_u8(WGALLOWEDIP_A_CIDR_MASK, family.bits());
            });
        });
    }
}

/// Encodes an address as `struct sockaddr_in` or `struct sockaddr_in6`.
fn socket_address(address: SocketAddr) -> Vec<u8> {
    let port = address.port().to_be_bytes();
    match address.ip() {
        IpAddr::V4(ip) => {
            [&u16::from(AF_INET).to_ne_bytes()[..], &port, &ip.octets(), &[0; 8]].concat()
        }
        IpAddr::V6(ip) => {
            [&u16::from(AF_INET6).to_ne_bytes()[..], &port, &[0; 4], &ip.octets(), &[0; 4]].concat()
        }
    }
}

/// Parses one message of a dump. A long peer list, and even a single peer, may span several
/// messages.
fn parse(payload: &[u8], secret: &[u8; 32], device: &mut Device) {
    for (kind, value) in attrs(payload.get(4..).unwrap_or_default()) {
        match kind {
            WGDEVICE_A_PRIVATE_KEY => device.has_own_key = value == secret,
            WGDEVICE_A_PUBLIC_KEY => device.key = Key::try_from(value).ok(),
            WGDEVICE_A_LISTEN_PORT => device.port = u16_at(value, 0).unwrap_or_default(),
            WGDEVICE_A_PEERS => attrs(value).for_each(|(_, peer)| parse_peer(peer, device)),
            _ => {}
        }
    }
}

fn parse_peer(bytes: &[u8], device: &mut Device) {
    let Some(key) = attr(bytes, WGPEER_A_PUBLIC_KEY).and_then(|key| Key::try_from(key).ok()) else {
        return;
    };
    let peer: &mut PeerState = device.peers.entry(key).or_default();
    for (kind, value) in attrs(bytes) {
        match kind {
            WGPEER_A_ENDPOINT => peer.endpoint = parse_endpoint(value),
            WGPEER_A_PERSISTENT_KEEPALIVE_INTERVAL => {
                peer.keepalive = u16_at(value, 0).unwrap_or_default();
            }
            // The seconds field of `struct __kernel_timespec`.
            WGPEER_A_LAST_HANDSHAKE_TIME => peer.handshake = read_u64(value),
            WGPEER_A_RX_BYTES => peer.received = read_u64(value),
            WGPEER_A_TX_BYTES => peer.sent = read_u64(value),
            WGPEER_A_ALLOWEDIPS => {
                peer.allowed.extend(attrs(value).filter_map(|(_, one)| parse_allowed(one)));
            }
            _ => {}
        }
    }
}

fn parse_endpoint(bytes: &[u8]) -> Option<SocketAddr> {
    let port = u16::from_be_bytes(bytes.get(2..4)?.try_into().ok()?);
    let address = match u8::try_from(u16_at(bytes, 0)?).ok()? {
        AF_INET => bytes.get(4..8)?,
        AF_INET6 => bytes.get(8..24)?,
        _ => return None,
    };
    Some(SocketAddr::new(ip(address)?, port))
}

/// Reads a native-endian `u64` from the start of `bytes`, or returns 0 if they are too short.
fn read_u64(bytes: &[u8]) -> u64 {
    bytes.first_chunk().map_or(0, |first| u64::from_ne_bytes(*first))
}

fn parse_allowed(bytes: &[u8]) -> Option<IpNet> {
    let address = ip(attr(bytes, WGALLOWEDIP_A_IPADDR)?)?;
    IpNet::new(address, *attr(bytes, WGALLOWEDIP_A_CIDR_MASK)?.first()?).ok()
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

    /// Encodes a netlink attribute as on a little-endian machine.
    fn tlv(kind: u16, value: &[u8]) -> Vec<u8> {
        let length = u16::try_from(4 + value.len()).unwrap();
        let mut out = [&length.to_le_bytes()[..], &kind.to_le_bytes(), value].concat();
        out.resize(out.len().next_multiple_of(4), 0);
        out
    }

    #[test]
    fn a_peer_is_written_as_the_kernel_reads_it() {
        let change = PeerChange {
            underlay: "192.0.2.7".parse().unwrap(),
            set_allowed_ips: true,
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
            tlv(9 | NLA_F_NESTED, &tlv(NLA_F_NESTED, &allowed)),
        ];
        let del = [tlv(1, &[2; 32]), tlv(3, &[1, 0, 0, 0])];
        let peers = [tlv(NLA_F_NESTED, &set.concat()), tlv(NLA_F_NESTED, &del.concat())].concat();
        assert_eq!(found, tlv(8 | NLA_F_NESTED, &peers));
        assert_eq!(socket_address("[2001:db8::7]:1".parse().unwrap()).len(), 28);
    }

    #[test]
    fn a_dump_in_two_messages_is_merged_into_one_device() {
        let address = |last: u8| {
            let all = [tlv(3, &[32]), tlv(1, &[2, 0]), tlv(2, &[192, 0, 2, last])];
            tlv(NLA_F_NESTED, &all.concat())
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
            tlv(9 | NLA_F_NESTED, &address(7)),
        ];
        let first = [
            vec![0, 1, 0, 0],
            tlv(6, &[0x82, 0x1a]),
            tlv(3, &SECRET),
            tlv(4, &[8; 32]),
            tlv(8 | NLA_F_NESTED, &tlv(NLA_F_NESTED, &peer.concat())),
        ];
        let rest = [tlv(1, &[1; 32]), tlv(9 | NLA_F_NESTED, &address(8))];
        let more = [tlv(NLA_F_NESTED, &rest.concat()), tlv(NLA_F_NESTED, &tlv(1, &[3; 32]))];
        let second = [vec![0, 1, 0, 0], tlv(8 | NLA_F_NESTED, &more.concat())];
        let mut device = Device::default();
        parse(&first.concat(), &SECRET, &mut device);
        parse(&second.concat(), &SECRET, &mut device);
        assert_eq!((device.port, device.has_own_key, device.key), (6786, true, Some([8; 32])));
        assert_eq!(device.peers.len(), 2);
        let peer = &device.peers[&[1; 32]];
        assert_eq!((peer.keepalive, peer.handshake), (25, 1_700_000_000));
        assert_eq!((peer.received, peer.sent), (800, 900));
        let at = SocketAddr::new([0xfd; 16].into(), 6786);
        assert_eq!(peer.endpoint, Some(at));
        let allowed = ["192.0.2.7/32", "192.0.2.8/32"].map(|net| net.parse().unwrap());
        assert_eq!(peer.allowed, BTreeSet::from(allowed));
        parse(&first.concat(), &[6; 32], &mut device);
        assert!(!device.has_own_key, "the device has a different private key");
    }

    #[test]
    fn the_maximum_number_of_peers_fits_in_one_message() {
        let change = |n: u16| {
            let address = SocketAddr::new([0xfd; 16].into(), n);
            let (underlay, endpoint) = (address.ip(), Some(address));
            Op::SetPeer(
                [1; 32],
                PeerChange { underlay, set_allowed_ips: true, endpoint, keepalive: 25 },
            )
        };
        let ops: Vec<Op> = (0..u16::try_from(MAX_PEERS_PER_MESSAGE).unwrap()).map(change).collect();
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
            parse_peer(&[tlv(WGPEER_A_PUBLIC_KEY, &[1; 32]), tlv(kind, &bytes)].concat(), &mut device);
        }
    }
}
