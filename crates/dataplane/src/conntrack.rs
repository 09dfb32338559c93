//! UDP connections that go where a host port led before.
//!
//! The kernel translates the first packet of a connection and keeps to that. A client that goes
//! on sending from one socket, as syslog and statsd do, so keeps a connection for ever: one
//! without any translation, if the port was nobody's for a moment, or one to a pod that is gone.
//! It has to end once another pod has the port, and also if none has it: a process of the node may
//! take the port, and another pod the address. The next packet makes a new one.

mod begun;

use std::net::IpAddr;

use netlink_sys::protocols::{NETLINK_NETFILTER, NETLINK_ROUTE};
use weft_proto::Family;

use crate::firewall::ruleset::{Elements, HostPort, moved_ports};
pub(crate) use begun::anew;
use weft_netlink::UDP;
use weft_netlink::codec::{Writer, attr, ip};
use weft_netlink::conntrack::{GET, end, name, own_addresses, source};
use weft_netlink::nft::batch::header;
use weft_netlink::socket::{Refused, Requests};

/// Host ports lead elsewhere now, or nowhere: ends the UDP connections to them that do not, by a
/// thread of its own, since a table may hold a million entries.
pub(crate) fn follow(before: &Elements, after: &Elements) {
    let udp = |from, to| -> Vec<HostPort> {
        moved_ports(from, to).into_iter().filter(|port| port.protocol == UDP).collect()
    };
    let (new, old) = (udp(before, after), udp(after, before));
    if new.is_empty() && old.is_empty() {
        return;
    }
    let work = move || match free(&new, &old) {
        Ok(0) => {}
        Ok(count) => {
            tracing::info!(count, "UDP connections ended: their host port has moved or is gone");
        }
        Err(error) => tracing::warn!(
            %error,
            "UDP clients that keep sending may still be led where their host port led before"
        ),
    };
    if let Err(error) = std::thread::Builder::new().name("ports-ct".to_owned()).spawn(work) {
        tracing::warn!(%error, "cannot start a thread to end UDP connections to host ports");
    }
}

/// Ends what misses the `new` host ports, and what goes by the `old` ones.
fn free(new: &[HostPort], old: &[HostPort]) -> Result<u64, Refused> {
    let own = own_addresses(&mut Requests::open(NETLINK_ROUTE)?)?;
    let mut netfilter = Requests::open(NETLINK_NETFILTER)?;
    let mut stale = Vec::new();
    for family in Family::ALL {
        if !new.iter().chain(old).any(|port| Family::of(port.pod) == family) {
            continue;
        }
        let ask = |w: &mut Writer| header(w, family.number(), 0);
        netfilter.dump(GET, ask, |_, payload| {
            let Some(body) = payload.get(4..) else { return };
            let seen = Seen::of(body).filter(|seen| own.contains(&seen.to));
            if seen.is_some_and(|seen| seen.is_stale(new, old)) {
                stale.extend(name(body).map(|name| (family, name)));
            }
        })?;
    }
    Ok(end(&mut netfilter, stale.iter().map(|(family, name)| (*family, name)))?.0)
}

/// A UDP connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Seen {
    /// As the client wrote it.
    to: IpAddr,
    port: u16,
    /// Who answers.
    by: IpAddr,
}

impl Seen {
    fn of(body: &[u8]) -> Option<Self> {
        let (orig, reply) = (attr(body, 1)?, attr(body, 2)?);
        let addresses = attr(orig, 1)?;
        let proto = attr(orig, 2)?;
        let port = attr(proto, 3).filter(|_| attr(proto, 1) == Some(&[UDP]))?;
        Some(Self {
            to: attr(addresses, 2).or_else(|| attr(addresses, 4)).and_then(ip)?,
            port: u16::from_be_bytes(port.get(..2)?.try_into().ok()?),
            by: source(reply)?,
        })
    }

    /// It is for one of the `new` ports, and another one answers than who has that; or for one of
    /// the `old`, and who had that answers.
    fn is_stale(&self, new: &[HostPort], old: &[HostPort]) -> bool {
        let meant = |port: &&HostPort| {
            port.port == self.port
                && port.on.is_none_or(|on| on == self.to)
                && port.pod.is_ipv6() == self.to.is_ipv6()
        };
        new.iter().filter(meant).any(|port| port.pod != self.by)
            || old.iter().filter(meant).any(|port| port.pod == self.by)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_leads_elsewhere_than_the_port_is_stale() {
        let ip = |n: u8| IpAddr::from([10, 0, 0, n]);
        let port = HostPort { protocol: UDP, on: None, port: 514, pod: ip(9) };
        let seen = Seen { to: ip(1), port: 514, by: ip(1) };
        let misses = |seen: Seen, port: HostPort| seen.is_stale(&[port], &[]);
        assert!(misses(seen, port), "never translated");
        assert!(misses(Seen { by: ip(8), ..seen }, port), "to a pod that was there before");
        assert!(!misses(Seen { by: ip(9), ..seen }, port));
        assert!(!misses(Seen { port: 53, ..seen }, port));
        assert!(!misses(seen, HostPort { on: Some(ip(2)), ..port }), "on another address");
        assert!(misses(seen, HostPort { on: Some(ip(1)), ..port }));
        // Nobody has it any more.
        assert!(Seen { by: ip(9), ..seen }.is_stale(&[], &[port]), "to the pod that had it");
        assert!(!seen.is_stale(&[], &[port]), "to a process of the node");
    }
}
