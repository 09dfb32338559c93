//! Refused packets as the kernel logs them: decoding (total on any bytes) and the
//! socket of the log group.

use std::collections::HashMap;
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use netlink_sys::Socket;
use netlink_sys::protocols::NETLINK_NETFILTER;
use nix::libc::MSG_DONTWAIT;

use super::nft::LOG_GROUP;
use super::nft::layout::{PREFIX, STRAY};
use crate::state::Direction;
use weft_host::rate_limit::TokenBucket;
use weft_netlink::codec::{F_ACK, Writer, attr, be16, ip, messages, text};
use weft_netlink::nft::batch::header;
use weft_netlink::socket::{Refused, Requests};

const SUBSYS: u16 = 4 << 8;
const PACKET: u16 = SUBSYS;
const CONFIG: u16 = SUBSYS | 1;
/// Messages of one turn; the rest waits in the socket, or is lost there.
const TURN: usize = 256;

/// Why a packet was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Cause {
    /// By the policy of this direction.
    Policy(Direction),
    /// TCP that opens no connection and belongs to none.
    Stray,
}

/// A refused packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Drop {
    pub cause: Cause,
    pub from: IpAddr,
    pub to: IpAddr,
    /// Number of the protocol.
    pub protocol: u8,
    /// Source and destination port, of protocols that have them.
    pub ports: Option<(u16, u16)>,
}

impl Drop {
    /// The end that the policy of the other one did not let through.
    pub(crate) fn peer(&self) -> Option<IpAddr> {
        match self.cause {
            Cause::Policy(Direction::Ingress) => Some(self.from),
            Cause::Policy(Direction::Egress) => Some(self.to),
            Cause::Stray => None,
        }
    }
}

/// Reads a message of the log group.
pub fn decode(payload: &[u8]) -> Option<Drop> {
    let body = payload.get(4..)?;
    let prefix = attr(body, 10).map(text)?;
    let cause = match prefix.trim_end_matches(':').strip_prefix(PREFIX)?.trim() {
        "in" => Cause::Policy(Direction::Ingress),
        "out" => Cause::Policy(Direction::Egress),
        STRAY => Cause::Stray,
        _ => return None,
    };
    packet(cause, attr(body, 9)?)
}

pub fn packet(cause: Cause, bytes: &[u8]) -> Option<Drop> {
    let (from, to, protocol, rest) = match bytes.first()? >> 4 {
        4 => {
            let len = usize::from(bytes.first()? & 0x0f) * 4;
            let (from, to) = (ip(bytes.get(12..16)?)?, ip(bytes.get(16..20)?)?);
            (from, to, *bytes.get(9)?, bytes.get(len.max(20)..).unwrap_or_default())
        }
        6 => {
            let (from, to) = (ip(bytes.get(8..24)?)?, ip(bytes.get(24..40)?)?);
            let (protocol, rest) = upper(*bytes.get(6)?, bytes.get(40..).unwrap_or_default());
            (from, to, protocol, rest)
        }
        _ => return None,
    };
    let port = |at: usize| be16(rest.get(at..)?);
    let ports = matches!(protocol, 6 | 17 | 132).then(|| Some((port(0)?, port(2)?))).flatten();
    Some(Drop { cause, from, to, protocol, ports })
}

/// Skips IPv6 extension headers.
fn upper(mut next: u8, mut bytes: &[u8]) -> (u8, &[u8]) {
    // Hop-by-hop, routing, fragment, destination options.
    for _ in 0..8 {
        let len = match (next, bytes) {
            (0 | 43 | 60, [_, len, ..]) => usize::from(*len) * 8 + 8,
            (44, _) => 8,
            _ => break,
        };
        let Some(rest) = bytes.get(len..) else { break };
        next = bytes[0];
        bytes = rest;
    }
    (next, bytes)
}

/// Name of a protocol, or its number.
pub fn protocol_name(protocol: u8) -> String {
    match protocol {
        1 => "icmp".to_owned(),
        6 => "tcp".to_owned(),
        17 => "udp".to_owned(),
        58 => "icmpv6".to_owned(),
        132 => "sctp".to_owned(),
        other => other.to_string(),
    }
}

/// The log group, open for reading.
pub(crate) struct Reader {
    socket: Socket,
    buf: Vec<u8>,
}

impl Reader {
    /// In the network namespace of the calling thread.
    pub(crate) fn open() -> Result<Self, Refused> {
        // Asked for on a socket that waits for the answer, then kept.
        let mut requests = Requests::open(NETLINK_NETFILTER)?;
        let mut batch = Writer::default();
        let mut config = |attribute: u16, value: &[u8]| {
            let seq = requests.next_seq();
            batch.message(CONFIG, F_ACK, seq, |w| {
                header(w, 0, LOG_GROUP);
                w.attr(attribute, value);
            });
        };
        const BIND: u8 = 1;
        const COPY_PACKET: u8 = 2;
        config(1, &[BIND]);
        config(2, &[0, 0, 0, 128, COPY_PACKET, 0]);
        // Deliver after 0.1 s, or when some have gathered.
        config(4, &10_u32.to_be_bytes());
        config(5, &32_u32.to_be_bytes());
        if let Some(refused) = requests.send(&batch)?.into_iter().next() {
            return Err(refused);
        }
        Ok(Self { socket: requests.into_socket(), buf: Vec::with_capacity(1 << 16) })
    }

    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// What has come, at most so much in a turn. Lost messages are no error.
    pub(crate) fn read(&mut self) -> Vec<Drop> {
        let mut out = Vec::new();
        for _ in 0..TURN {
            self.buf.clear();
            match self.socket.recv(&mut self.buf, MSG_DONTWAIT) {
                Ok(_) => {}
                Err(e) if e.raw_os_error() == Some(nix::libc::ENOBUFS) => continue,
                Err(_) => break,
            }
            let packets = messages(&self.buf).filter(|message| message.kind == PACKET);
            out.extend(packets.filter_map(|message| decode(message.payload)));
        }
        out
    }
}

/// Who may write to the log: the same ever more seldom, and not too many in all, nor of one source.
#[derive(Debug, Default)]
pub(crate) struct DropLogLimiter {
    /// When it was told last, and for how long it is not told again.
    seen: HashMap<Drop, (Instant, Duration)>,
    budget: TokenBucket,
    /// Of sources that still owe something.
    sources: HashMap<IpAddr, TokenBucket>,
}

impl DropLogLimiter {
    const FIRST: Duration = Duration::from_secs(30);
    const LONGEST: Duration = Duration::from_secs(3600);
    /// So many lines at once, and in the long run one in this time.
    const BURST: u32 = 100;
    const PRICE: Duration = Duration::from_secs(10);
    /// One source gets one part of so many: who tries port after port leaves room for others.
    const PARTS: u32 = 4;
    const REMEMBERED: usize = 1024;

    /// True if this one is to be told. Source ports make no difference.
    pub(crate) fn admit(&mut self, mut drop: Drop, now: Instant) -> bool {
        drop.ports = drop.ports.map(|(_, to)| (0, to));
        let pause = match self.seen.get(&drop) {
            Some((at, pause)) if now.duration_since(*at) < *pause => return false,
            Some((at, pause)) if now.duration_since(*at) < Self::LONGEST * 2 => {
                (*pause * 2).min(Self::LONGEST)
            }
            _ => Self::FIRST,
        };
        let (price, burst) = (Self::PRICE * Self::PARTS, Self::BURST / Self::PARTS);
        let waits = |source: &TokenBucket| !source.wait(price, burst, now).is_zero();
        if self.sources.get(&drop.from).is_some_and(waits)
            || self.budget.take(Self::PRICE, Self::BURST, now).is_err()
        {
            return false;
        }
        self.sources.retain(|_, source| !source.wait(price, 1, now).is_zero());
        self.sources.entry(drop.from).or_default().spend(price, now);
        if self.seen.len() >= Self::REMEMBERED {
            self.seen.retain(|_, (at, pause)| now.duration_since(*at) < *pause);
            if self.seen.len() >= Self::REMEMBERED {
                self.seen.clear();
            }
        }
        self.seen.insert(drop, (now, pause));
        true
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn message(prefix: &str, packet: &[u8]) -> Vec<u8> {
        let mut w = Writer::default();
        header(&mut w, 2, LOG_GROUP);
        w.attr_str(10, prefix);
        w.attr(9, packet);
        w.bytes().to_vec()
    }

    fn syn4() -> Vec<u8> {
        let mut packet = vec![0x46, 0, 0, 44, 0, 0, 0, 0, 64, 6, 0, 0];
        packet.extend([10, 32, 0, 2, 10, 32, 0, 3]);
        packet.extend([1, 1, 1, 1]); // an option
        packet.extend(4444_u16.to_be_bytes());
        packet.extend(80_u16.to_be_bytes());
        packet
    }

    #[test]
    fn both_families_and_their_ports() {
        let drop = decode(&message("weft-policy in", &syn4())).unwrap();
        assert_eq!(drop.cause, Cause::Policy(Direction::Ingress));
        assert_eq!((drop.from, drop.to), ([10, 32, 0, 2].into(), [10, 32, 0, 3].into()));
        assert_eq!((drop.protocol, drop.ports), (6, Some((4444, 80))));
        let mut packet = vec![0x60, 0, 0, 0, 0, 16, 44, 64];
        packet.extend([0xfd; 32]);
        packet.extend([17, 0, 0, 0, 0, 0, 0, 0]); // a fragment header
        packet.extend([0, 53, 0, 54]);
        let drop = decode(&message("weft-policy stray", &packet)).unwrap();
        assert_eq!((drop.cause, drop.protocol, drop.ports), (Cause::Stray, 17, Some((53, 54))));
        assert_eq!(decode(&message("of somebody else", &syn4())), None);
        // Cut short: what is there counts.
        let drop = decode(&message("weft-policy out", &syn4()[..24])).unwrap();
        assert_eq!((drop.protocol, drop.ports), (6, None));
    }

    #[test]
    fn the_log_is_not_flooded() {
        let mut limiter = DropLogLimiter::default();
        let drop = decode(&message("weft-policy in", &syn4())).unwrap();
        // Each from another source.
        let at = |port: u16| {
            let [high, low] = port.to_be_bytes();
            Drop { from: [10, 33, high, low].into(), ports: Some((port, 80 + port)), ..drop }
        };
        let now = Instant::now();
        assert!(limiter.admit(drop, now));
        assert!(!limiter.admit(Drop { ports: Some((5555, 80)), ..drop }, now), "the same again");
        let told = (1..1000).filter(|port| limiter.admit(at(*port), now)).count();
        assert_eq!(told, 99);
        assert!(!limiter.admit(at(2000), now + DropLogLimiter::PRICE / 2));
        assert!(limiter.admit(at(2000), now + DropLogLimiter::PRICE));
        for n in 0..5000_u32 {
            let later = now + DropLogLimiter::PRICE * (n + 2);
            assert!(limiter.admit(at(3000 + u16::try_from(n).unwrap()), later));
        }
        assert!(limiter.seen.len() <= DropLogLimiter::REMEMBERED && limiter.sources.len() <= 200);
    }

    #[test]
    fn one_that_tries_every_port_leaves_room_for_others() {
        let mut limiter = DropLogLimiter::default();
        let drop = decode(&message("weft-policy in", &syn4())).unwrap();
        let now = Instant::now();
        let mut try_port = |port| limiter.admit(Drop { ports: Some((4444, port)), ..drop }, now);
        assert_eq!((0..10_000).filter(|port| try_port(*port)).count(), 25);
        assert!(limiter.admit(Drop { from: [10, 32, 0, 9].into(), ..drop }, now));
    }

    #[test]
    fn steady_flows_are_told_ever_more_seldom() {
        let mut limiter = DropLogLimiter::default();
        let drop = decode(&message("weft-policy in", &syn4())).unwrap();
        let (start, mut told) = (Instant::now(), 0);
        for second in (0..86_400).step_by(5) {
            for port in 0..50 {
                let drop = Drop { ports: Some((4444, port)), ..drop };
                told += u32::from(limiter.admit(drop, start + Duration::from_secs(second)));
            }
        }
        // Each some times in the first hour, then every hour.
        assert!((50 * 24..50 * 35).contains(&told), "{told}");
    }

    proptest! {
        #[test]
        fn garbage_never_panics(
            prefix in "weft-policy (in|out|stray|x)",
            bytes in prop::collection::vec(any::<u8>(), 0..200),
        ) {
            let _ = decode(&bytes);
            let _ = decode(&message(&prefix, &bytes));
            for version in [0x45, 0x4f, 0x60] {
                let mut packet = bytes.clone();
                if let Some(first) = packet.first_mut() {
                    *first = version;
                }
                let _ = decode(&message(&prefix, &packet));
            }
        }
    }
}
