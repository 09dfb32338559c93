//! Corrects the conntrack entries of connections whose packets have bypassed conntrack.
//!
//! Conntrack considers their data unacknowledged, and would expire an idle connection after five
//! minutes instead of days. Network policy would then treat the server's next packet as a new
//! connection. Conntrack cannot validate their RST either, and newer kernels keep such an entry for
//! minutes or days instead of ten seconds. Once an entry has been corrected, conntrack accepts any RST.
//! The programs hide stray ones from it, unless they have lost the flow's sequence number. The entry must
//! then be restored if the connection goes on.

use std::collections::BTreeMap;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use weft_netlink::conntrack::uapi::{
    IP_CT_TCP_FLAG_CLOSE_INIT, IP_CT_TCP_FLAG_DATA_UNACKNOWLEDGED, IP_CT_TCP_FLAG_MAXACK_SET,
    IPS_SEEN_REPLY, TCP_CONNTRACK_CLOSE, TCP_CONNTRACK_CLOSE_WAIT, TCP_CONNTRACK_ESTABLISHED,
};
use weft_netlink::conntrack::{self, Entry, EntryKey, Filter, TcpInfo, Update};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::{IPPROTO_UDP, NETLINK_NETFILTER};

use super::flows::Flows;
use super::handover::read_conntrack_sysctl;
use crate::firewall::fast_path::LABELS_RESET;
use weft_nftables::layout::signals::{LABEL_BYPASSED, LABEL_ENDED, LABEL_LATER_FIN, LABEL_REVIVED};

/// TCP tracking flags to clear in a conntrack entry whose packets bypassed conntrack. With
/// `MAXACK_SET`, conntrack would validate a RST against an outdated ACK number. The flags mostly
/// stay cleared, because later packets are beyond the window that conntrack knows.
const STALE_FLAGS: u8 = IP_CT_TCP_FLAG_DATA_UNACKNOWLEDGED | IP_CT_TCP_FLAG_MAXACK_SET;
/// The labels that show that a connection is over, even if its RST was spurious.
const LABELS_ENDED: u128 = LABEL_ENDED | LABEL_LATER_FIN;
const ALL_LABELS: u128 = LABEL_BYPASSED | LABELS_RESET | LABEL_REVIVED | LABELS_ENDED;
/// The connection marks that earlier versions set on fast path connections, and the conntrack
/// labels that replace them.
const LEGACY_MARKS: [(u32, u128); 2] = [(6784, LABEL_BYPASSED), (6785, LABELS_RESET)];

/// The states in which the conntrack entry of a fast path connection may need its timeout
/// corrected.
#[derive(Debug, Clone, Copy)]
enum ConnectionState {
    Established,
    HalfClosed,
    Closed,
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
        let tcp = |name: &str| read_conntrack_sysctl(&format!("tcp_timeout_{name}"));
        Some(Self {
            established: tcp("established")?,
            close_wait: tcp("close_wait")?,
            close: tcp("close")?,
            udp: read_conntrack_sysctl("udp_timeout")?,
            udp_stream: read_conntrack_sysctl("udp_timeout_stream")?,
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
            ConnectionState::Closed => self.close,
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
        let work = move || {
            correct_entries(timeouts).unwrap_or_else(|error| {
                tracing::warn!(%error, "fast path: failed to correct conntrack timeouts; idle connections may be \
                     reset after a few minutes");
                true
            })
        };
        self.last_run = Some(now);
        self.running = std::thread::Builder::new().name("fast-ct".to_owned()).spawn(work).ok();
    }
}

/// Returns the timeout correction that `entry` needs, if any. It also clears the labels or the
/// legacy mark, so that an idle entry is extended only once.
fn correction_for(entry: &Entry, timeouts: Timeouts) -> Option<Update> {
    let legacy = LEGACY_MARKS.into_iter().find(|(mark, _)| entry.mark == Some(*mark));
    let labels = legacy.map_or(entry.labels, |(_, labels)| labels);
    if labels & ALL_LABELS == 0 {
        return None;
    }
    let must_restore = is_closed_by_spurious_reset(entry);
    let state = if must_restore {
        ConnectionState::Established
    } else {
        connection_state(entry, timeouts)?
    };
    let stays_closed = matches!(state, ConnectionState::Closed);
    let has_ignored_fin = stays_closed && labels & LABEL_LATER_FIN != 0;
    // With its RST labels, a closed entry can still be restored by a later correction.
    let kept_labels = if stays_closed { LABELS_RESET } else { 0 };
    Some(Update {
        timeout: timeouts.corrected(state, labels),
        tcp_state: must_restore.then_some(TCP_CONNTRACK_ESTABLISHED),
        mark: legacy.map(|_| 0),
        // A label that is added after the dump must stay for the next correction.
        clear_labels: entry.labels & ALL_LABELS & !kept_labels,
        clear_tcp_flags: STALE_FLAGS,
        // Conntrack ignores a FIN in the state CLOSE. This flag lets the next SYN replace the entry.
        set_tcp_flags: if has_ignored_fin { IP_CT_TCP_FLAG_CLOSE_INIT } else { 0 },
    })
}

/// Returns whether conntrack has accepted a RST although its sender goes on with the connection.
fn is_closed_by_spurious_reset(entry: &Entry) -> bool {
    let is_reset = |tcp: TcpInfo| {
        let has_fin = tcp.flags.iter().any(|flags| flags & IP_CT_TCP_FLAG_CLOSE_INIT != 0);
        tcp.state == TCP_CONNTRACK_CLOSE && !has_fin
    };
    entry.tcp.is_some_and(is_reset)
        && entry.labels & (LABEL_REVIVED | LABELS_ENDED) == LABEL_REVIVED
}

fn connection_state(entry: &Entry, timeouts: Timeouts) -> Option<ConnectionState> {
    if entry.original.protocol == IPPROTO_UDP {
        return Some(ConnectionState::UdpStream);
    }
    match entry.tcp?.state {
        TCP_CONNTRACK_ESTABLISHED => Some(ConnectionState::Established),
        TCP_CONNTRACK_CLOSE_WAIT => Some(ConnectionState::HalfClosed),
        TCP_CONNTRACK_CLOSE => {
            let is_in_use = entry.labels & (LABEL_REVIVED | LABEL_LATER_FIN) != 0;
            // A RST between the previous correction's dump and its update leaves a longer timeout.
            (is_in_use || entry.timeout > Some(timeouts.close)).then_some(ConnectionState::Closed)
        }
        _ => None,
    }
}

/// Corrects the timeouts of all conntrack entries with a fast path label. Returns whether some had
/// the connection marks of earlier versions.
fn correct_entries(timeouts: Timeouts) -> Result<bool, NetlinkError> {
    let mut netfilter = NetlinkSocket::open(NETLINK_NETFILTER)?;
    let answered = Filter::Status { mask: IPS_SEEN_REPLY, value: IPS_SEEN_REPLY };
    let mut due = BTreeMap::<Update, Vec<EntryKey>>::new();
    conntrack::dump(&mut netfilter, answered, |entry| {
        if let Some(correction) = correction_for(entry, timeouts) {
            due.entry(correction).or_default().push(entry.key());
        }
    })?;
    for (correction, keys) in &due {
        conntrack::update(&mut netfilter, keys.iter().copied(), correction)?;
    }
    Ok(due.keys().any(|correction| correction.mark.is_some()))
}

#[cfg(test)]
mod tests {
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
    fn a_closed_entry_is_restored_only_if_the_same_connection_goes_on() {
        let correction = |labels, flags| {
            let tcp = Some(TcpInfo { state: TCP_CONNTRACK_CLOSE, flags, ..TcpInfo::default() });
            let open = Entry::new(6, ([10, 32, 0, 2], 1).into(), ([10, 32, 0, 3], 80).into());
            correction_for(&Entry { labels, tcp, ..open }, TIMEOUTS)
                .map(|it| (it.tcp_state, it.timeout))
        };
        let revived = LABELS_RESET | LABEL_REVIVED;
        assert_eq!(correction(revived, [0; 2]), Some((Some(TCP_CONNTRACK_ESTABLISHED), 86_400)));
        assert_eq!(correction(LABELS_RESET, [0; 2]), None);
        let stays_closed = Some((None, TIMEOUTS.close));
        assert_eq!(correction(revived | LABEL_ENDED, [0; 2]), stays_closed);
        assert_eq!(correction(revived | LABEL_LATER_FIN, [0; 2]), stays_closed);
        assert_eq!(correction(revived, [0, IP_CT_TCP_FLAG_CLOSE_INIT]), stays_closed);
    }

    #[test]
    fn a_reset_during_a_correction_is_handled_by_the_next_one() {
        let entry = |state, labels| Entry {
            labels,
            timeout: Some(TIMEOUTS.established),
            tcp: Some(TcpInfo { state, ..TcpInfo::default() }),
            ..Entry::new(6, ([10, 32, 0, 2], 1).into(), ([10, 32, 0, 3], 80).into())
        };
        let first = correction_for(&entry(TCP_CONNTRACK_ESTABLISHED, LABEL_BYPASSED), TIMEOUTS);
        assert_eq!(first.map(|it| it.clear_labels), Some(LABEL_BYPASSED));
        for state in [TCP_CONNTRACK_ESTABLISHED, TCP_CONNTRACK_CLOSE] {
            let next = correction_for(&entry(state, LABELS_RESET), TIMEOUTS);
            assert_eq!(next.map(|it| it.timeout), Some(TIMEOUTS.close));
        }
    }

    #[test]
    #[cfg_attr(debug_assertions, ignore = "needs root")]
    fn entries_with_legacy_marks_are_corrected_once_and_others_never() {
        let ns = Ns::new("legacy");
        let established = [(1, 6784), (2, 6785), (3, 7)].map(|(port, mark)| Entry {
            timeout: Some(300),
            status: IPS_SEEN_REPLY,
            mark: Some(mark),
            tcp: Some(TcpInfo { state: TCP_CONNTRACK_ESTABLISHED, ..TcpInfo::default() }),
            ..Entry::new(6, ([10, 32, 0, 2], port).into(), ([10, 32, 0, 3], 80).into())
        });
        let entries = ns.run(|| {
            let mut netfilter = NetlinkSocket::open(NETLINK_NETFILTER).unwrap();
            assert_eq!(conntrack::create(&mut netfilter, &established).unwrap().done, 3);
            assert!(correct_entries(TIMEOUTS).unwrap());
            assert!(!correct_entries(TIMEOUTS).unwrap());
            std::fs::read_to_string("/proc/thread-self/net/nf_conntrack").unwrap()
        });
        for (port, mark, timeout) in [(1, 0, 86_000..86_401), (2, 0, 0..11), (3, 7, 200..301)] {
            let entry = entries.lines().find(|line| line.contains(&format!("sport={port} ")));
            let entry = entry.unwrap();
            let left: u32 = entry.split_whitespace().nth(4).unwrap().parse().unwrap();
            assert!(timeout.contains(&left) && entry.contains(&format!("mark={mark} ")), "{entry}");
        }
    }
}
