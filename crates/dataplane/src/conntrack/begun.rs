//! Connections that began while the rules were away, and so without the translation that they need.
//!
//! The kernel decides once for each connection whether its address is translated. What a pod sends
//! to the outside while somebody reloads the firewall leaves with the pod's own address, and would go
//! on so for as long as the pod goes on: from one socket of UDP for ever, with TCP until the client
//! gives up. So these connections end once the rules are back, and the next packet makes a new one.
//!
//! One that is answered all the same, as by another node, which knows the way to pods, goes on: a
//! client of TCP would lose it if its address changed.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use netlink_sys::protocols::{NETLINK_NETFILTER, NETLINK_ROUTE};
use weft_proto::Family;

use crate::intent::Intent;
use weft_netlink::codec::{Writer, attr, be32, ip};
use weft_netlink::conntrack::{GET, end, name, own_addresses, source};
use weft_netlink::nft::batch::header;
use weft_netlink::socket::{Refused, Requests};

const STATUS: u16 = 3;
const STATUS_MASK: u16 = 26;
/// Somebody has answered, or the source is translated (`IPS_SEEN_REPLY`, `IPS_SRC_NAT`).
const DONE: u32 = 1 << 1 | 1 << 4;

/// The whole rule set was put in: ends what began without it, by a thread of its own.
pub(crate) fn anew(intent: &Intent) {
    let network = Network { ranges: intent.ranges.clone(), own: intent.blocks.clone() };
    let work = move || match network.free() {
        Ok(0) => {}
        Ok(count) => {
            tracing::info!(
                count,
                "connections ended that began without weft's rules: the next packet gets an answer"
            );
        }
        Err(error) => tracing::warn!(
            %error,
            "what pods began to send to the outside without weft's rules may go on without an answer"
        ),
    };
    if let Err(error) = std::thread::Builder::new().name("begun-ct".to_owned()).spawn(work) {
        tracing::warn!(%error, "cannot start a thread to end connections that began without weft's rules");
    }
}

/// Where pods are.
struct Network {
    ranges: Vec<IpNet>,
    /// The blocks of this node.
    own: Vec<IpNet>,
}

impl Network {
    fn free(&self) -> Result<u64, Refused> {
        let own = own_addresses(&mut Requests::open(NETLINK_ROUTE)?)?;
        let mut netfilter = Requests::open(NETLINK_NETFILTER)?;
        let mut stale = Vec::new();
        netfilter.dump(GET, ask, |_, payload| {
            let Some(body) = payload.get(4..) else { return };
            if let Some(seen) = Seen::of(body).filter(|seen| self.lacks(*seen, &own)) {
                stale.extend(name(body).map(|name| (Family::of(seen.from), name)));
            }
        })?;
        Ok(end(&mut netfilter, stale.iter().map(|(family, name)| (*family, name)))?.0)
    }

    /// The rules would translate its source: they masquerade what goes from the pod network to the
    /// outside, and what this node sends to pods of other nodes from an address of the outside. (Not
    /// where the way to the outside leads through a pod. To end what nobody answers does no harm.)
    fn lacks(&self, seen: Seen, own: &BTreeSet<IpAddr>) -> bool {
        let within = |nets: &[IpNet], ip: &IpAddr| nets.iter().any(|net| net.contains(ip));
        let (from, to) = (within(&self.ranges, &seen.from), within(&self.ranges, &seen.to));
        let leaves = from && !to && !own.contains(&seen.to) && !seen.to.is_multicast();
        let tunnelled = !from && own.contains(&seen.from) && to && !within(&self.own, &seen.to);
        leaves || tunnelled
    }
}

/// Asks for what nobody has answered or translated, of both families. Linux before 5.15 tells of all
/// others, too.
fn ask(w: &mut Writer) {
    header(w, 0, 0);
    w.attr_be32(STATUS, 0);
    w.attr_be32(STATUS_MASK, DONE);
}

/// A connection without an answer, and without another source than it began with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Seen {
    from: IpAddr,
    /// Who is to answer: where it leads after all translation of its destination.
    to: IpAddr,
}

impl Seen {
    fn of(body: &[u8]) -> Option<Self> {
        let status = attr(body, STATUS).and_then(be32)?;
        let reply = attr(body, 2)?;
        let from = source(attr(body, 1)?)?;
        let addresses = attr(reply, 1)?;
        let back = attr(addresses, 2).or_else(|| attr(addresses, 4)).and_then(ip)?;
        (status & DONE == 0 && back == from).then_some(Self { from, to: source(reply)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_the_rules_would_translate_ends() {
        let nets = |all: &[&str]| all.iter().map(|net| net.parse().unwrap()).collect::<Vec<_>>();
        let network = Network {
            ranges: nets(&["10.32.0.0/12", "fd00:32::/64"]),
            own: nets(&["10.32.0.0/26", "fd00:32::/112"]),
        };
        let own: BTreeSet<IpAddr> = ["192.0.2.1", "10.32.0.1", "127.0.0.1", "2001:db8::1"]
            .map(|ip| ip.parse().unwrap())
            .into();
        let lacks = |from: &str, to: &str| {
            network.lacks(Seen { from: from.parse().unwrap(), to: to.parse().unwrap() }, &own)
        };
        assert!(lacks("10.32.0.2", "198.51.100.1") && lacks("fd00:32::2", "2001:db8::9"));
        assert!(lacks("10.32.0.2", "192.0.2.2"), "another node");
        assert!(!lacks("10.32.0.2", "192.0.2.1"), "its own node");
        assert!(!lacks("10.32.0.2", "10.33.0.9"), "a pod, perhaps by a service");
        assert!(!lacks("10.32.0.2", "224.0.0.251") && !lacks("fd00:32::2", "ff05::2"));
        assert!(!lacks("198.51.100.1", "10.32.0.2"), "a client of a host port");
        // By a service, whose address decided by which of its own the node sends.
        assert!(lacks("192.0.2.1", "10.33.0.9") && lacks("2001:db8::1", "fd00:32::9:1"));
        assert!(!lacks("192.0.2.1", "10.32.0.2"), "to a pod of its own there is no tunnel");
        assert!(!lacks("10.32.0.1", "10.33.0.9"));
    }

    #[test]
    fn what_is_answered_or_translated_stays() {
        let body = |status: u32, back: [u8; 4]| {
            let mut w = Writer::default();
            let tuple = |w: &mut Writer, kind, from: [u8; 4], to: [u8; 4]| {
                w.nest(kind, |w| {
                    w.nest(1, |w| {
                        w.attr(1, &from);
                        w.attr(2, &to);
                    });
                });
            };
            tuple(&mut w, 1, [10, 32, 0, 2], [10, 96, 0, 1]);
            tuple(&mut w, 2, [198, 51, 100, 1], back);
            w.attr_be32(STATUS, status);
            w.bytes().to_vec()
        };
        const CONFIRMED: u32 = 1 << 3;
        let [from, to] = ["10.32.0.2", "198.51.100.1"].map(|ip| ip.parse().unwrap());
        assert_eq!(Seen::of(&body(CONFIRMED, [10, 32, 0, 2])), Some(Seen { from, to }));
        assert_eq!(Seen::of(&body(CONFIRMED | 2, [10, 32, 0, 2])), None, "answered");
        assert_eq!(Seen::of(&body(CONFIRMED | 16, [192, 0, 2, 1])), None, "translated");
        assert_eq!(Seen::of(&[]), None);
    }
}
