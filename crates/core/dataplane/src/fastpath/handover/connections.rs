//! Hands connections over to conntrack, and decides whether the programs may add new ones.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use weft_bpf::connections::{Connection, ConnectionTable, Mode, State};
use weft_host::lock;
use weft_host::rate_limit::LogDedup;
use weft_netlink::conntrack::{self, Entry};
use weft_netlink::socket::NetlinkSocket;
use weft_netlink::uapi::{IPPROTO_TCP, NETLINK_NETFILTER};

use super::entries::{Timeouts, to_dated_entry, to_entry};
use super::history::{FlowHistory, FlowKey, History, Removal};

/// Number of connections that are handed over at a time. Queued packets may have to wait for that.
const HANDOVER_BATCH_SIZE: usize = 64;
/// The age at which an open TCP connection is handed over, so that firewall rules see its packets
/// and its slot becomes free.
const MAX_TCP_AGE: Duration = Duration::from_secs(3);

/// The conditions under which the programs may add connections.
#[derive(Debug, Default)]
pub(in crate::fastpath) struct Admission {
    /// Whether the programs are attached, and a later agent could read the table.
    pub is_attached: bool,
    /// Counts how often programs were attached to devices. The port filter lacks the connections
    /// that such a device already had.
    pub attach_generation: u64,
    /// The value of `attach_generation` when the latest update of the port filter began.
    pub(in crate::fastpath) filter_generation: Option<u64>,
    /// Why new connections go to conntrack for a while.
    pub backoff_reason: Option<&'static str>,
    /// Whether the tables have been emptied for good.
    pub is_retired: bool,
}

impl Admission {
    pub(in crate::fastpath) fn has_current_filter(&self) -> bool {
        self.filter_generation == Some(self.attach_generation)
    }

    fn mode(&self) -> Mode {
        if self.is_retired {
            Mode::Retired
        } else if self.is_attached && self.has_current_filter() && self.backoff_reason.is_none() {
            Mode::Open
        } else {
            Mode::Closed
        }
    }
}

/// The outcome of the handovers in some period.
#[derive(Debug, Default)]
pub(in crate::fastpath) struct HandoverStats {
    pub count: usize,
    pub has_failed: bool,
}

/// The state for creating conntrack entries. Its lock is held for one batch of handovers.
struct ConntrackWriter {
    netfilter: NetlinkSocket,
    timeouts: Timeouts,
    stats: HandoverStats,
    log_dedup: LogDedup,
}

/// The connection tables of all IP families.
pub(in crate::fastpath) struct Connections {
    pub(in crate::fastpath) tables: Vec<ConnectionTable>,
    admission: Mutex<Admission>,
    writer: Mutex<ConntrackWriter>,
    /// Locked while a slot is freed, so that a snapshot counts its bytes exactly once.
    history: Mutex<History>,
}

impl std::fmt::Debug for Connections {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connections").field("admission", &self.admission).finish_non_exhaustive()
    }
}

impl Connections {
    pub(in crate::fastpath) fn new(tables: Vec<ConnectionTable>) -> std::io::Result<Self> {
        let writer = ConntrackWriter {
            netfilter: NetlinkSocket::open(NETLINK_NETFILTER)?,
            timeouts: Timeouts::read(),
            stats: HandoverStats::default(),
            log_dedup: LogDedup::default(),
        };
        Ok(Self {
            tables,
            admission: Mutex::default(),
            writer: Mutex::new(writer),
            history: Mutex::default(),
        })
    }

    /// Reads or changes the admission conditions, and passes the result on to the programs.
    pub(in crate::fastpath) fn with_admission<R>(
        &self,
        access: impl FnOnce(&mut Admission) -> R,
    ) -> R {
        let mut admission = lock(&self.admission);
        let result = access(&mut admission);
        self.tables.iter().for_each(|table| table.set_mode(admission.mode()));
        result
    }

    /// Hands over the connections whose packets are waiting in the queue.
    pub(in crate::fastpath) fn hand_over_requested(&self) {
        self.tables.iter().for_each(|table| self.hand_over(table, &table.take_requests()));
    }

    /// Hands over the open connections that `select` accepts, and removes the closed ones.
    /// Invalidate the paths first, so that no such connection is added meanwhile.
    pub(in crate::fastpath) fn hand_over_selected(&self, select: &dyn Fn(&Entry) -> bool) {
        for table in &self.tables {
            let mut open = Vec::new();
            for (index, connection) in table.connections().filter(|(_, it)| select(&to_entry(it))) {
                let removal = Removal::Evicted(connection.has_reply().into());
                let is_removed = connection.status.is_closed()
                    && self.remove(table, index, &connection, removal);
                if !is_removed {
                    open.push(index);
                }
            }
            self.hand_over(table, &open);
        }
    }

    /// Moves a connection from its slot to the history. Returns false if its status has changed.
    fn remove(
        &self,
        table: &ConnectionTable,
        index: usize,
        connection: &Connection,
        removal: Removal,
    ) -> bool {
        let mut history = lock(&self.history);
        let is_removed = table.remove(index, connection.status);
        if is_removed {
            history.record(&to_dated_entry(connection), removal);
        }
        is_removed
    }

    /// Adds the connections that the programs have evicted to the history, and returns it.
    fn collect_evicted(&self) -> MutexGuard<'_, History> {
        let retention = lock(&self.writer).timeouts.time_wait();
        let mut history = lock(&self.history);
        history.expire(weft_bpf::now(), retention);
        for (count, sums) in self.tables.iter().flat_map(ConnectionTable::take_evicted) {
            history.record(&to_dated_entry(&sums), Removal::Evicted(count));
        }
        history
    }

    /// Calls `each` for the [entries](Self::entries), and returns a [snapshot](History::snapshot) of
    /// the history. The agent moves no connection to the history meanwhile.
    pub(in crate::fastpath) fn snapshot(
        &self,
        each: &mut dyn FnMut(&Entry),
    ) -> HashMap<FlowKey, FlowHistory> {
        self.collect_evicted().snapshot(self.entries().inspect(|entry| each(entry)))
    }

    /// Makes the programs ignore the tables, which must have no open connections.
    pub(in crate::fastpath) fn retire(&self) {
        self.with_admission(|admission| admission.is_retired = true);
    }

    /// Removes expired connections and hands over old ones. Returns the number of open connections,
    /// or `None` if the tables and the history are empty.
    pub(in crate::fastpath) fn sweep(&self) -> Option<u64> {
        let (timeouts, now, mut open) = (Timeouts::read(), weft_bpf::now(), None);
        lock(&self.writer).timeouts = timeouts;
        for table in &self.tables {
            let mut due = Vec::new();
            for (index, connection) in table.connections() {
                let status = connection.status;
                *open.get_or_insert(0) += u64::from(!status.is_closed());
                let is_open_tcp = connection.protocol == IPPROTO_TCP && !status.is_closed();
                if status.is_handover_requested()
                    || is_open_tcp && now >= status.timestamp() + MAX_TCP_AGE
                {
                    due.push(index);
                } else if timeouts.remaining(&connection, now) == 0 {
                    self.remove(table, index, &connection, Removal::Expired);
                }
            }
            self.hand_over(table, &due);
        }
        let has_history = !self.collect_evicted().is_empty();
        open.or(has_history.then_some(0))
    }

    fn hand_over(&self, table: &ConnectionTable, slots: &[usize]) {
        for batch in slots.chunks(HANDOVER_BATCH_SIZE) {
            let (mut writer, now) = (lock(&self.writer), weft_bpf::now());
            let batch: Vec<_> =
                batch.iter().filter_map(|at| Some((*at, table.begin_handover(*at)?))).collect();
            let [closed, open] = [true, false].map(|is_closed| -> Vec<_> {
                let selected = batch.iter().filter(|(_, it)| it.status.is_closed() == is_closed);
                selected.map(|(_, it)| writer.timeouts.handover_entry(it, now)).collect()
            });
            writer.stats.count += batch.len();
            // This fails if another connection already has an entry with the same tuple.
            let _ = conntrack::create(&mut writer.netfilter, &closed);
            // The slots are freed even after an error. Otherwise a policy change, which searches
            // conntrack, could not terminate their connections.
            if let Err(error) = conntrack::replace(&mut writer.netfilter, &open) {
                writer.stats.has_failed = true;
                if writer.log_dedup.should_log("handover", &error.to_string(), Instant::now()) {
                    tracing::warn!(%error, "fast path: cannot create conntrack entries; their connections may be reset");
                }
            }
            let mut history = lock(&self.history);
            for (index, connection) in &batch {
                table.finish_handover(*index, connection);
                history.record(&to_dated_entry(connection), Removal::HandedOver);
            }
        }
    }

    /// Returns the outcome of the handovers since the previous call.
    pub(in crate::fastpath) fn take_stats(&self) -> HandoverStats {
        std::mem::take(&mut lock(&self.writer).stats)
    }

    /// Returns the conntrack entry that each connection would have.
    pub(in crate::fastpath) fn entries(&self) -> impl Iterator<Item = Entry> {
        let all = self.tables.iter().flat_map(ConnectionTable::connections);
        // Conntrack deletes the entry of a refused connection at once.
        all.filter(|(_, connection)| connection.state() != State::Close || connection.has_reply())
            .map(|(_, connection)| to_dated_entry(&connection))
    }
}
