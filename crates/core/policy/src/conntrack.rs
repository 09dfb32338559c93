//! Terminates established connections that policy now denies, by deleting their conntrack entries.
//!
//! This runs on its own thread: the conntrack table may hold a million entries, and rule updates
//! must not wait for the dump.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use weft_proto::Family;

use crate::connection::Connection;
use crate::state::Protocol;
use crate::tcp_reset::{PendingReset, reset_peers};
use weft_host::linux;
use weft_host::rate_limit::LogSampler;
use weft_netlink::bypass::Bypass;
use weft_netlink::conntrack::{self, Entry, Filter, local_addresses};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::{NETLINK_NETFILTER, NETLINK_ROUTE};

/// Number of conntrack entries that the policy thread is asked to evaluate in one request. The
/// policy thread does its other work between requests.
const VERDICT_BATCH_SIZE: usize = 1000;
/// Maximum number of conntrack entries that one scan deletes. A further scan finds the rest.
const MAX_DELETES_PER_SCAN: usize = 100_000;
/// Maximum number of addresses for which a scan uses filtered conntrack dumps instead of a full
/// one. The kernel skips non-matching entries in a fraction of the time that it needs to serialize
/// them.
const MAX_FILTERED_ADDRESSES: usize = 4;
/// Delay between a change and the scan for connections that it denies. Related policies are created
/// one after another, as by `kubectl apply`, and the second may allow what the first denies. Tests
/// use a shorter delay.
const SCAN_DELAY: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 2 });
/// Delay before the scan for a departed address. It is well within the default `LEASE_COOLDOWN`, and long enough
/// that a cluster whose pods come and go rarely pauses the fast path.
const DEPARTURE_SCAN_DELAY: Duration = SCAN_DELAY.saturating_mul(5);
const MAX_SCAN_ATTEMPTS: u32 = 5;
/// The pause after a conntrack scan as a multiple of the scan's duration, so that scans take at
/// most 20% of the time.
const SCAN_COOLDOWN_FACTOR: u32 = 4;
const MAX_SCAN_COOLDOWN: Duration = Duration::from_secs(2);

/// The addresses whose conntrack entries a scan must check.
#[derive(Debug, Default)]
pub(crate) struct ScanRequest {
    /// Addresses whose rules or set memberships changed. Their denied connections are terminated.
    pub changed: BTreeSet<IpAddr>,
    /// Addresses that a pod has released. All their connections are terminated.
    pub gone: BTreeSet<IpAddr>,
    /// Addresses that no longer belong to a known pod, on any node. A pod that reuses one could continue its
    /// flows, except those of TCP. So they are deleted, unless the address has a new pod that policy admits.
    pub departed: BTreeSet<IpAddr>,
}

impl ScanRequest {
    pub(crate) fn is_empty(&self) -> bool {
        self.addresses().next().is_none()
    }

    fn addresses(&self) -> impl Iterator<Item = &IpAddr> {
        self.changed.iter().chain(&self.gone).chain(&self.departed)
    }

    fn contains(&self, address: &IpAddr) -> bool {
        [&self.changed, &self.gone, &self.departed].iter().any(|all| all.contains(address))
    }

    /// Returns how long the scan for the `changed` and `departed` addresses waits, if there are any.
    fn delay(&self) -> Option<Duration> {
        let for_departed = (!self.departed.is_empty()).then_some(DEPARTURE_SCAN_DELAY);
        if self.changed.is_empty() { for_departed } else { Some(SCAN_DELAY) }
    }

    fn merge(&mut self, later: Self) {
        self.changed.extend(later.changed);
        self.gone.extend(later.gone);
        self.departed.extend(later.departed);
    }
}

fn is_tcp(entry: &Connection) -> bool {
    entry.flow.protocol == Some(Protocol::Tcp)
}

/// Accumulates scan requests until they are due. Does no I/O.
#[derive(Debug, Default)]
struct PendingScan {
    request: ScanRequest,
    /// When the scan for the `changed` and `departed` addresses is due.
    due_at: Option<Instant>,
}

impl PendingScan {
    fn add(&mut self, request: ScanRequest, now: Instant) {
        // The first change gets its whole delay, even if a scan for departed addresses is about to start.
        if self.request.changed.is_empty() && !request.changed.is_empty() {
            self.due_at = None;
        }
        self.due_at = self.due_at.or(request.delay().map(|delay| now + delay));
        self.request.merge(request);
    }

    /// Requeues a request whose scan failed or was incomplete. It is due immediately.
    fn requeue(&mut self, request: ScanRequest, now: Instant) {
        if request.delay().is_some() {
            self.due_at = Some(now);
        }
        self.request.merge(request);
    }

    /// Returns the time until the next scan is due, or `None` if nothing is pending.
    fn time_until_due(&self, now: Instant) -> Option<Duration> {
        if !self.request.gone.is_empty() {
            return Some(Duration::ZERO);
        }
        self.due_at.map(|at| at.saturating_duration_since(now))
    }

    /// Removes and returns the addresses whose conntrack scan is due. Released addresses are always
    /// due, because another pod may get them soon.
    fn take_due(&mut self, now: Instant) -> ScanRequest {
        let mut due =
            ScanRequest { gone: std::mem::take(&mut self.request.gone), ..ScanRequest::default() };
        if self.due_at.is_some_and(|at| now >= at) {
            self.due_at = None;
            due.merge(std::mem::take(&mut self.request));
        }
        due
    }
}

/// Statistics of one conntrack scan.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ScanOutcome {
    pub scanned: u64,
    /// Number of open connections that were terminated because policy denies them.
    pub dropped: u64,
    pub failed: u64,
}

/// Callback that returns those of the given connections that the current policy denies.
pub(crate) type DeniedFilter = Box<dyn Fn(Vec<Connection>) -> Vec<Connection> + Send>;

/// Starts the scan thread in the caller's network namespace. The thread exits when the sender is
/// dropped.
///
/// The fast path is paused while entries are deleted, so that no packet is forwarded on the basis
/// of a cached verdict.
pub(crate) fn start(
    bypass: Arc<dyn Bypass>,
    filter_denied: DeniedFilter,
    on_outcome: impl Fn(ScanOutcome) + Send + 'static,
) -> std::io::Result<Sender<ScanRequest>> {
    let (jobs, work) = channel();
    std::thread::Builder::new()
        .name("policy-ct".to_owned())
        .spawn(move || run(&work, &*bypass, &filter_denied, &on_outcome))?;
    Ok(jobs)
}

fn run(
    work: &Receiver<ScanRequest>,
    bypass: &dyn Bypass,
    filter_denied: &DeniedFilter,
    on_outcome: &impl Fn(ScanOutcome),
) {
    let (mut pending, mut attempts_left, mut log_sampler) =
        (PendingScan::default(), MAX_SCAN_ATTEMPTS, LogSampler::default());
    loop {
        let more = match pending.time_until_due(Instant::now()) {
            Some(wait) => work.recv_timeout(wait),
            None => work.recv().map_err(RecvTimeoutError::from),
        };
        if matches!(more, Err(RecvTimeoutError::Disconnected)) {
            return;
        }
        let started_at = Instant::now();
        more.into_iter()
            .chain(work.try_iter())
            .for_each(|request| pending.add(request, started_at));
        let request = pending.take_due(started_at);
        if request.is_empty() {
            continue;
        }
        let pause = bypass.pause();
        bypass.hand_over(&|entry| {
            let ends = [entry.original.source.ip(), entry.reply.source.ip()];
            ends.iter().any(|ip| request.contains(ip))
        });
        let mut pending_reset = None;
        let result = scan_and_delete(&request, filter_denied, &mut pending_reset);
        drop(pause);
        let next_scan =
            Instant::now() + (started_at.elapsed() * SCAN_COOLDOWN_FACTOR).min(MAX_SCAN_COOLDOWN);
        if let Some(pending_reset) = pending_reset {
            pending_reset.reset_local_ends();
        }
        let retry = match result {
            Ok((outcome, complete)) => {
                tracing::debug!(?outcome, "conntrack scan finished");
                if outcome.dropped > 0
                    && let Some(count) = log_sampler.add(outcome.dropped as usize, started_at)
                {
                    tracing::info!(count, "terminated connections that network policy now denies");
                }
                on_outcome(outcome);
                !complete
            }
            Err(error) => {
                tracing::warn!(%error, "cannot scan conntrack for connections that network policy denies");
                on_outcome(ScanOutcome { failed: 1, ..ScanOutcome::default() });
                attempts_left -= 1;
                attempts_left > 0
            }
        };
        if retry {
            pending.requeue(request, started_at);
        } else {
            attempts_left = MAX_SCAN_ATTEMPTS;
        }
        // Requests that arrive during the cooldown wait in the channel.
        std::thread::sleep(next_scan.saturating_duration_since(Instant::now()));
    }
}

/// Scans the conntrack table and deletes the entries that `request` calls for. Returns the
/// statistics, and false if another scan is needed.
fn scan_and_delete(
    request: &ScanRequest,
    filter_denied: &DeniedFilter,
    pending_reset: &mut Option<PendingReset>,
) -> Result<(ScanOutcome, bool), NetlinkError> {
    let mut route = NetlinkSocket::open(NETLINK_ROUTE)?;
    let mut netfilter = NetlinkSocket::open(NETLINK_NETFILTER)?;
    let node_addresses = local_addresses(&mut route)?;
    let mut outcome = ScanOutcome::default();
    let mut to_delete = Vec::new();
    for family in Family::ALL {
        let of_family = |ip: &IpAddr| Family::of(*ip) == family;
        if request.addresses().any(of_family) {
            find_entries(
                &mut netfilter,
                family,
                request,
                &node_addresses,
                filter_denied,
                &mut to_delete,
                &mut outcome,
            )?;
        }
    }
    let complete = to_delete.len() < MAX_DELETES_PER_SCAN;
    let is_gone =
        |it: &Connection| request.gone.contains(&it.from) || request.gone.contains(&it.to);
    let denied = to_delete.iter().filter(|entry| !is_gone(entry) && !entry.may_be_inherited);
    let open_tcp = denied.clone().filter(|entry| entry.is_open_tcp);
    *pending_reset = reset_peers(open_tcp.map(Connection::local_tuple).collect());
    let deleted = conntrack::delete(&mut netfilter, to_delete.iter().map(|entry| entry.key))?;
    let open = denied.filter(|entry| entry.is_open_tcp || !is_tcp(entry));
    outcome.dropped = deleted.done.min(open.count() as u64);
    outcome.failed = deleted.failed;
    Ok((outcome, complete || deleted.done == 0))
}

/// Cached result of `has_reply_filter` for the running kernel.
static HAS_REPLY_FILTER: LazyLock<bool> = LazyLock::new(|| has_reply_filter(linux::version()));

/// Returns true if the kernel can filter a conntrack dump by the reply tuple. Before Linux 5.15.6
/// such a dump is empty. A distribution's "5.15.0" may have the fix, but its version does not show
/// that.
fn has_reply_filter(version: [u32; 3]) -> bool {
    version >= [5, 15, 6]
}

/// Appends the entries of `family` that must be deleted to `to_delete`.
fn find_entries(
    netfilter: &mut NetlinkSocket,
    family: Family,
    request: &ScanRequest,
    node_addresses: &BTreeSet<IpAddr>,
    filter_denied: &DeniedFilter,
    to_delete: &mut Vec<Connection>,
    outcome: &mut ScanOutcome,
) -> Result<(), NetlinkError> {
    let mut candidates = Vec::new();
    let addresses =
        BTreeSet::from_iter(request.addresses().filter(|ip| Family::of(**ip) == family));
    let mut filters: Vec<_> = addresses
        .into_iter()
        .take(MAX_FILTERED_ADDRESSES + 1)
        .flat_map(|ip| [Filter::OriginalSource(*ip), Filter::ReplySource(*ip)])
        .collect();
    if filters.len() > 2 * MAX_FILTERED_ADDRESSES || !*HAS_REPLY_FILTER {
        filters = vec![Filter::Family(family)];
    }
    let mut each = |entry: &Entry| {
        outcome.scanned += 1;
        let mut entry = Connection::from(entry);
        let either = |set: &BTreeSet<IpAddr>| set.contains(&entry.from) || set.contains(&entry.to);
        if to_delete.len() >= MAX_DELETES_PER_SCAN {
            return;
        }
        let may_be_inherited = !is_tcp(&entry) && either(&request.departed);
        if either(&request.gone) {
            to_delete.push(entry);
        } else if (may_be_inherited || either(&request.changed))
            && !node_addresses.contains(&entry.from)
        {
            // Policy does not apply to connections that the node itself opened.
            entry.to_node = node_addresses.contains(&entry.to);
            entry.may_be_inherited = may_be_inherited;
            candidates.push(entry);
        }
        if candidates.len() >= VERDICT_BATCH_SIZE {
            to_delete.extend(filter_denied(std::mem::take(&mut candidates)));
        }
    };
    for filter in filters {
        conntrack::dump(netfilter, filter, &mut each)?;
    }
    if !candidates.is_empty() {
        to_delete.extend(filter_denied(candidates));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_batched_and_released_addresses_are_scanned_at_once() {
        let start = Instant::now();
        let only = |n: u8| BTreeSet::from([IpAddr::from([10, 32, 0, n])]);
        let changed = |n| ScanRequest { changed: only(n), ..ScanRequest::default() };
        let mut pending = PendingScan::default();
        pending.add(ScanRequest { gone: only(2), ..changed(1) }, start);
        let due = pending.take_due(start);
        assert!(due.changed.is_empty() && due.gone == only(2), "{due:?}");
        // A later change does not postpone the scan.
        pending.add(changed(3), start + SCAN_DELAY / 2);
        assert!(pending.take_due(start + SCAN_DELAY / 2).is_empty());
        let due = pending.take_due(start + SCAN_DELAY);
        assert_eq!(due.changed, &only(1) | &only(3));
        assert_eq!(pending.due_at, None);
        // A requeued request is not delayed again.
        pending.requeue(due, start + SCAN_DELAY);
        assert_eq!(pending.take_due(start + SCAN_DELAY).changed.len(), 2);
        assert_eq!(pending.time_until_due(start), None);
        // A requeued scan for a released address is due at once, while the changed address still
        // waits.
        pending.add(ScanRequest { gone: only(2), ..changed(1) }, start);
        let due = pending.take_due(start);
        assert_eq!(pending.time_until_due(start), Some(SCAN_DELAY));
        pending.requeue(due, start);
        assert_eq!(pending.time_until_due(start), Some(Duration::ZERO));
        let due = pending.take_due(start);
        assert!(due.changed.is_empty() && due.gone == only(2), "{due:?}");
    }

    #[test]
    fn departed_addresses_wait_longer_unless_another_scan_is_due() {
        let (start, only) = (Instant::now(), BTreeSet::from([IpAddr::from([10, 32, 0, 1])]));
        let mut pending = PendingScan::default();
        pending.add(ScanRequest { departed: only.clone(), ..ScanRequest::default() }, start);
        assert_eq!(pending.time_until_due(start), Some(DEPARTURE_SCAN_DELAY));
        pending.add(ScanRequest { changed: only.clone(), ..ScanRequest::default() }, start);
        assert_eq!(pending.take_due(start + SCAN_DELAY).departed, only);
    }

    #[test]
    fn reply_filter_needs_linux_5_15_6() {
        for new in ["5.15.6", "5.15.153.1-microsoft-standard-WSL2", "5.16.0", "6.12-rc1", "7.0\n"] {
            assert!(has_reply_filter(linux::parse(new)), "{new}");
        }
        for old in ["5.15.0-91-generic", "5.15.5", "5.15", "5.14.0-427.el9", "", "?", "x-6.1"] {
            assert!(!has_reply_filter(linux::parse(old)), "{old}");
        }
    }
}
