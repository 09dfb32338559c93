//! Keeps connection tracking right about connections of which it sees few packets.
//!
//! It takes their data for unacknowledged, and would forget an idle one after five minutes instead of
//! days. Then a service would lead it to another endpoint, and network policy would take the server's
//! next packet for a new connection. It cannot tell either whether a reset is a true one, and newer
//! kernels keep such a connection for those five minutes instead of ten seconds.

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use netlink_sys::protocols::NETLINK_NETFILTER;
use weft_netlink::codec::{Writer, attr, be32};
use weft_netlink::conntrack::attributes::{
    CTA_MARK, CTA_MARK_MASK, CTA_PROTOINFO, CTA_PROTOINFO_TCP, CTA_PROTOINFO_TCP_FLAGS,
    CTA_PROTOINFO_TCP_STATE, CTA_TIMEOUT, CTA_TUPLE_ORIG,
};
use weft_netlink::conntrack::{GET, Name, change, name, source};
use weft_netlink::nft::batch::header;
use weft_netlink::socket::{Refused, Requests};
use weft_netlink::sysctl;
use weft_proto::Family;

use super::flows::Flows;
use crate::firewall::fast_path::{BUSY, RESET};

/// `TCP_CONNTRACK_ESTABLISHED`.
const ESTABLISHED: u8 = 3;
/// `IP_CT_TCP_FLAG_DATA_UNACKNOWLEDGED`, and `MAXACK_SET`, by which it judges a reset.
const STALE_FLAGS: u8 = 0x10 | 0x20;

/// The kernel's time-outs for TCP, in seconds.
#[derive(Debug, Clone, Copy)]
struct Timeouts {
    established: u32,
    /// With unacknowledged data, and after retransmissions: the shorter one first.
    doubtful: [u32; 2],
    closed: u32,
}

impl Timeouts {
    fn read() -> Option<Self> {
        let read = |name: &str| {
            let path = format!("net/netfilter/nf_conntrack_tcp_timeout_{name}");
            sysctl::read([path]).into_values().next()?.parse::<u32>().ok()
        };
        let (a, b) = (read("unacknowledged")?, read("max_retrans")?);
        let doubtful = [a.min(b), a.max(b)];
        Some(Self { established: read("established")?, doubtful, closed: read("close")? })
    }

    /// The time-out that an established connection with this mark should get, with `left` seconds.
    fn corrected(self, mark: u32, left: u32) -> Option<u32> {
        match mark {
            BUSY if left <= self.doubtful[1] && self.doubtful[1] < self.established => {
                Some(self.established)
            }
            RESET if left > self.closed => Some(self.closed),
            _ => None,
        }
    }
}

/// When connections are corrected. That has a thread of its own: the kernel may track a million.
#[derive(Default)]
pub(super) struct Upkeep {
    last: Option<Instant>,
    /// It tells whether there may be more to do.
    running: Option<JoinHandle<bool>>,
    all_gone: bool,
}

impl Upkeep {
    /// To be called every few seconds, also without a fast path: an earlier agent may have had one.
    pub(super) fn tick(&mut self, flows: &Flows, now: Instant) {
        if let Some(finished) = self.running.take_if(|thread| thread.is_finished()) {
            self.all_gone = !finished.join().unwrap_or(true);
        }
        let since = self.last.map_or(Duration::MAX, |last| now - last);
        if self.running.is_some() || self.all_gone && !flows.learned_within(since) {
            return;
        }
        let Some(timeouts) = Timeouts::read() else { return };
        if since < Duration::from_secs(timeouts.doubtful[0].into()) / 10 {
            return;
        }
        let work = move || {
            correct(timeouts).unwrap_or_else(|error| {
                tracing::warn!(%error, "fast path: idle connections may be reset after some minutes");
                true
            })
        };
        self.last = Some(now);
        self.running = std::thread::Builder::new().name("fast-ct".to_owned()).spawn(work).ok();
    }
}

/// True if there are such connections.
fn correct(timeouts: Timeouts) -> Result<bool, Refused> {
    let mut netfilter = Requests::open(NETLINK_NETFILTER)?;
    let ask = |w: &mut Writer| {
        header(w, 0, 0);
        w.attr_be32(CTA_MARK, BUSY);
        w.attr_be32(CTA_MARK_MASK, !(BUSY ^ RESET));
    };
    let (mut any, mut wrong) = (false, Vec::<(u32, Family, Name)>::new());
    let mut each = |body: &[u8]| {
        let tcp = attr(attr(body, CTA_PROTOINFO)?, CTA_PROTOINFO_TCP)?;
        attr(tcp, CTA_PROTOINFO_TCP_STATE).filter(|state| *state == [ESTABLISHED])?;
        let [mark, left] = [CTA_MARK, CTA_TIMEOUT].map(|kind| attr(body, kind).and_then(be32));
        any |= mark? == BUSY;
        let family = Family::of(source(attr(body, CTA_TUPLE_ORIG)?)?);
        wrong.push((timeouts.corrected(mark?, left?)?, family, name(body)?));
        Some(())
    };
    let read = netfilter.dump(GET, ask, |_, payload| {
        payload.get(4..).and_then(&mut each);
    });
    match read {
        // A kernel without marks of connections has had no fast path.
        Err(why) if why.errno == nix::libc::EOPNOTSUPP => return Ok(false),
        read => read?,
    }
    for timeout in [timeouts.established, timeouts.closed] {
        let some = wrong.iter().filter(|(wanted, ..)| *wanted == timeout);
        change(&mut netfilter, some.map(|(_, family, name)| (*family, name)), |w| {
            w.attr_be32(CTA_TIMEOUT, timeout);
            // Most stay cleared, since the packets that follow are beyond the window that tracking
            // knows. Such a connection needs no agent any more.
            w.nest(CTA_PROTOINFO, |w| {
                w.nest(CTA_PROTOINFO_TCP, |w| {
                    CTA_PROTOINFO_TCP_FLAGS
                        .iter()
                        .for_each(|kind| w.attr(*kind, &[0, STALE_FLAGS]));
                });
            });
        })?;
    }
    Ok(any)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_connections_stay_and_reset_ones_go() {
        let timeouts = Timeouts { established: 86_400, doubtful: [300; 2], closed: 10 };
        assert_eq!([290, 80_000].map(|left| timeouts.corrected(BUSY, left)), [Some(86_400), None]);
        assert_eq!([290, 9].map(|left| timeouts.corrected(RESET, left)), [Some(10), None]);
        // Else it would stay for ever.
        assert_eq!(Timeouts { established: 200, ..timeouts }.corrected(BUSY, 100), None);
    }
}
