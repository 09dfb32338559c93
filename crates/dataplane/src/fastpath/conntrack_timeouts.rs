//! Corrects the conntrack entries of connections whose packets have bypassed conntrack.
//!
//! Conntrack considers their data unacknowledged, and would expire an idle connection after five
//! minutes instead of days. Network policy would then treat the server's next packet as a new
//! connection. Conntrack cannot validate their RST either, and newer kernels keep such an entry for
//! minutes or days instead of ten seconds.

use std::collections::BTreeMap;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use netlink_sys::protocols::NETLINK_NETFILTER;
use weft_netlink::codec::{Writer, attr, be32};
use weft_netlink::conntrack::attributes::{
    CTA_LABELS, CTA_LABELS_MASK, CTA_MARK, CTA_PROTO_NUM, CTA_PROTOINFO, CTA_PROTOINFO_TCP,
    CTA_PROTOINFO_TCP_FLAGS, CTA_PROTOINFO_TCP_STATE, CTA_STATUS, CTA_STATUS_MASK, CTA_TIMEOUT,
    CTA_TUPLE_ORIG, CTA_TUPLE_PROTO,
};
use weft_netlink::conntrack::{
    EntryKey, IPCTNL_MSG_CT_GET, entry_key, tuple_source, update_entries,
};
use weft_netlink::nft::batch::nfgen_header;
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::sysctl;
use weft_netlink::uapi::IPPROTO_UDP;
use weft_proto::Family;

use super::flows::Flows;
use crate::firewall::fast_path::{LABEL_BYPASSED, LABEL_REVIVED, LABELS_RESET};

const TCP_CONNTRACK_ESTABLISHED: u8 = 3;
const TCP_CONNTRACK_CLOSE_WAIT: u8 = 5;
/// TCP flags to clear in a conntrack entry whose packets bypassed conntrack:
/// `IP_CT_TCP_FLAG_DATA_UNACKNOWLEDGED`, and `MAXACK_SET`, by which conntrack validates a RST.
const STALE_FLAGS: u8 = 0x10 | 0x20;
const IPS_SEEN_REPLY: u32 = 1 << 1;
const IPS_NAT_MASK: u32 = 1 << 4 | 1 << 5;
const ALL_LABELS: u128 = LABEL_BYPASSED | LABELS_RESET | LABEL_REVIVED;
/// The connection marks that earlier versions set on fast path connections, and the conntrack
/// labels that replace them.
const LEGACY_MARKS: [(u32, u128); 2] = [(6784, LABEL_BYPASSED), (6785, LABELS_RESET)];

/// The states in which the conntrack entry of a fast path connection may need its timeout
/// corrected.
#[derive(Debug, Clone, Copy)]
enum ConnectionState {
    Established,
    HalfClosed,
    UdpStream,
}

/// The kernel's conntrack timeouts, in seconds.
#[derive(Debug, Clone, Copy)]
struct Timeouts {
    established: u32,
    close_wait: u32,
    close: u32,
    udp_stream: u32,
    /// Applies until conntrack sees a packet of a UDP flow that is two seconds old.
    udp: u32,
    /// The shorter of the timeouts for unacknowledged data and after retransmissions.
    unacknowledged: u32,
}

impl Timeouts {
    fn read() -> Option<Self> {
        let read = |name: &str| {
            let path = format!("net/netfilter/nf_conntrack_{name}");
            sysctl::read([path]).into_values().next()?.parse::<u32>().ok()
        };
        let tcp = |name: &str| read(&format!("tcp_timeout_{name}"));
        Some(Self {
            established: tcp("established")?,
            close_wait: tcp("close_wait")?,
            close: tcp("close")?,
            udp: read("udp_timeout")?,
            udp_stream: read("udp_timeout_stream")?,
            unacknowledged: tcp("unacknowledged")?.min(tcp("max_retrans")?),
        })
    }

    /// Returns how often the conntrack timeouts of fast path connections must be corrected so that
    /// no entry expires first: 15 s by default.
    fn correction_interval(self) -> Duration {
        Duration::from_secs((self.unacknowledged / 10).min(self.udp / 2).into())
    }

    /// Returns the timeout that a conntrack entry would have if conntrack had seen all of its
    /// packets.
    fn corrected(self, state: ConnectionState, labels: u128) -> u32 {
        match state {
            _ if labels & LABELS_RESET != 0 && labels & LABEL_REVIVED == 0 => self.close,
            ConnectionState::Established => self.established,
            ConnectionState::HalfClosed => self.close_wait,
            ConnectionState::UdpStream => self.udp_stream,
        }
    }
}

/// Schedules the corrections to the conntrack timeouts of fast path connections. They run on their
/// own thread: the kernel may track a million connections.
#[derive(Default)]
pub(super) struct TimeoutCorrector {
    last_run: Option<Instant>,
    /// The running correction. Its result is whether entries with legacy marks may remain.
    running: Option<JoinHandle<bool>>,
    /// Whether the entries that previous agents left have all been corrected.
    inherited_corrected: bool,
    /// Whether this agent has used the fast path.
    used: bool,
}

impl TimeoutCorrector {
    /// Starts correcting the conntrack timeouts of fast path connections, if that is due. Call this
    /// every few seconds even if the fast path is off, because a previous agent may have used it.
    pub(super) fn tick(&mut self, flows: &Flows, now: Instant) {
        if let Some(finished) = self.running.take_if(|thread| thread.is_finished()) {
            self.inherited_corrected |= !finished.join().unwrap_or(true);
        }
        self.used |= flows.has_learned();
        if self.running.is_some() || self.inherited_corrected && !self.used {
            return;
        }
        let Some(timeouts) = Timeouts::read() else { return };
        if self.last_run.is_some_and(|last| now - last < timeouts.correction_interval()) {
            return;
        }
        let skip_nat = self.inherited_corrected;
        let work = move || {
            correct_entries(timeouts, skip_nat).unwrap_or_else(|error| {
                tracing::warn!(%error, "fast path: failed to correct conntrack timeouts; idle connections may be \
                     reset after a few minutes");
                true
            })
        };
        self.last_run = Some(now);
        self.running = std::thread::Builder::new().name("fast-ct".to_owned()).spawn(work).ok();
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Correction {
    timeout: u32,
    /// Whether the entry has a legacy mark to clear, instead of labels.
    is_legacy: bool,
}

impl Correction {
    /// Returns the timeout correction that the conntrack entry with these netlink attributes needs,
    /// if any.
    fn for_entry(body: &[u8], timeouts: Timeouts) -> Option<Self> {
        let mark = attr(body, CTA_MARK).and_then(be32);
        let legacy = LEGACY_MARKS.into_iter().find(|(legacy, _)| mark == Some(*legacy));
        let labels = match legacy {
            Some((_, labels)) => labels,
            None => u128::from_ne_bytes(attr(body, CTA_LABELS)?.try_into().ok()?),
        };
        if labels & ALL_LABELS == 0 {
            return None;
        }
        let timeout = timeouts.corrected(connection_state(body)?, labels);
        Some(Self { timeout, is_legacy: legacy.is_some() })
    }

    /// Writes the attributes that update a conntrack entry's timeout. Also clears the labels, so
    /// that an idle entry is extended only once.
    fn write(self, w: &mut Writer) {
        w.attr_be32(CTA_TIMEOUT, self.timeout);
        // These flags mostly stay cleared, because later packets are beyond the window that conntrack
        // knows. The kernel ignores them for UDP.
        w.nest(CTA_PROTOINFO, |w| {
            w.nest(CTA_PROTOINFO_TCP, |w| {
                CTA_PROTOINFO_TCP_FLAGS.iter().for_each(|kind| w.attr(*kind, &[0, STALE_FLAGS]));
            });
        });
        if self.is_legacy {
            w.attr_be32(CTA_MARK, 0);
        } else {
            w.attr(CTA_LABELS, &[0; 16]);
            w.attr(CTA_LABELS_MASK, &ALL_LABELS.to_ne_bytes());
        }
    }
}

fn connection_state(body: &[u8]) -> Option<ConnectionState> {
    if attr(attr(attr(body, CTA_TUPLE_ORIG)?, CTA_TUPLE_PROTO)?, CTA_PROTO_NUM)? == [IPPROTO_UDP] {
        return Some(ConnectionState::UdpStream);
    }
    match attr(attr(attr(body, CTA_PROTOINFO)?, CTA_PROTOINFO_TCP)?, CTA_PROTOINFO_TCP_STATE)? {
        [TCP_CONNTRACK_ESTABLISHED] => Some(ConnectionState::Established),
        [TCP_CONNTRACK_CLOSE_WAIT] => Some(ConnectionState::HalfClosed),
        _ => None,
    }
}

/// Corrects the timeouts of all conntrack entries with a fast path label. Returns whether some had
/// the connection marks of earlier versions; only those can have NAT.
fn correct_entries(timeouts: Timeouts, skip_nat: bool) -> Result<bool, NetlinkError> {
    let mut netfilter = NetlinkSocket::open(NETLINK_NETFILTER)?;
    let request = |w: &mut Writer| {
        nfgen_header(w, 0, 0);
        // Linux before 5.15 ignores this filter.
        if skip_nat {
            w.attr_be32(CTA_STATUS, IPS_SEEN_REPLY);
            w.attr_be32(CTA_STATUS_MASK, IPS_SEEN_REPLY | IPS_NAT_MASK);
        }
    };
    let mut due = BTreeMap::<Correction, Vec<(Family, EntryKey)>>::new();
    let mut collect = |body: &[u8]| {
        let correction = Correction::for_entry(body, timeouts)?;
        let family = Family::of(tuple_source(attr(body, CTA_TUPLE_ORIG)?)?);
        due.entry(correction).or_default().push((family, entry_key(body)?));
        Some(())
    };
    netfilter.dump(IPCTNL_MSG_CT_GET, request, |_, payload| {
        payload.get(4..).and_then(&mut collect);
    })?;
    for (correction, entries) in &due {
        let keys = entries.iter().map(|(family, name)| (*family, name));
        update_entries(&mut netfilter, keys, |w| correction.write(w))?;
    }
    Ok(due.keys().any(|correction| correction.is_legacy))
}

#[cfg(test)]
mod tests {
    use weft_netlink::uapi::{NLM_F_ACK, NLM_F_CREATE};
    use weft_testkit::Ns;

    use super::ConnectionState::{Established, HalfClosed, UdpStream};
    use super::*;

    const TIMEOUTS: Timeouts = Timeouts {
        established: 86_400,
        close_wait: 3600,
        close: 10,
        udp_stream: 120,
        udp: 30,
        unacknowledged: 300,
    };

    #[test]
    fn only_a_final_reset_shortens_the_timeout() {
        let all = |labels| [Established, HalfClosed].map(|state| TIMEOUTS.corrected(state, labels));
        assert_eq!(all(LABEL_BYPASSED), [86_400, 3600]);
        assert_eq!(all(LABEL_BYPASSED | LABELS_RESET), [10, 10]);
        assert_eq!(all(LABELS_RESET | LABEL_REVIVED), [86_400, 3600]);
        assert_eq!(TIMEOUTS.corrected(UdpStream, LABEL_BYPASSED), 120);
    }

    #[test]
    fn entries_with_legacy_marks_are_corrected_once_and_others_never() {
        const IPCTNL_MSG_CT_NEW: u16 = 1 << 8;
        let ns = Ns::new("legacy");
        let marks = [6784, 6785, 7];
        let entries = ns.run(|| {
            let mut netfilter = NetlinkSocket::open(NETLINK_NETFILTER).unwrap();
            let mut batch = Writer::default();
            for (port, mark) in (1..).zip(marks) {
                let flags = NLM_F_CREATE | NLM_F_ACK;
                batch.message(IPCTNL_MSG_CT_NEW, flags, netfilter.next_seq(), |w| {
                    established_entry(w, port, mark);
                });
            }
            assert!(netfilter.send(&batch).unwrap().is_empty());
            assert!(correct_entries(TIMEOUTS, false).unwrap());
            assert!(!correct_entries(TIMEOUTS, false).unwrap());
            std::fs::read_to_string("/proc/thread-self/net/nf_conntrack").unwrap()
        });
        for (port, mark, timeout) in [(1, 0, 86_000..86_401), (2, 0, 0..11), (3, 7, 200..301)] {
            let entry = entries.lines().find(|line| line.contains(&format!("sport={port} ")));
            let entry = entry.unwrap();
            let left: u32 = entry.split_whitespace().nth(4).unwrap().parse().unwrap();
            assert!(timeout.contains(&left) && entry.contains(&format!("mark={mark} ")), "{entry}");
        }
    }

    fn established_entry(w: &mut Writer, port: u16, mark: u32) {
        use weft_netlink::conntrack::attributes::{CTA_TUPLE_IP, CTA_TUPLE_REPLY};
        nfgen_header(w, Family::V4.af_number(), 0);
        let (client, server) = (([10, 32, 0, 2], port), ([10, 32, 0, 3], 80_u16));
        for (tuple, ends) in
            [(CTA_TUPLE_ORIG, [client, server]), (CTA_TUPLE_REPLY, [server, client])]
        {
            w.nest(tuple, |w| {
                w.nest(CTA_TUPLE_IP, |w| {
                    (1..).zip(ends).for_each(|(kind, end)| w.attr(kind, &end.0));
                });
                w.nest(CTA_TUPLE_PROTO, |w| {
                    w.attr_u8(CTA_PROTO_NUM, 6);
                    (2..).zip(ends).for_each(|(kind, end)| w.attr(kind, &end.1.to_be_bytes()));
                });
            });
        }
        w.attr_be32(CTA_TIMEOUT, 300);
        w.attr_be32(CTA_MARK, mark);
        w.nest(CTA_PROTOINFO, |w| {
            w.nest(CTA_PROTOINFO_TCP, |w| {
                w.attr_u8(CTA_PROTOINFO_TCP_STATE, TCP_CONNTRACK_ESTABLISHED);
            });
        });
    }
}
