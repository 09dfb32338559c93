//! The thread that sweeps the connection table, rebuilds the port filter, and detects overload.

use std::sync::Weak;
use std::time::{Duration, Instant};

use weft_bpf::connections::{ConnectionTable, PortFilter};
use weft_bpf::layout::FLOW_TTL;
use weft_netlink::conntrack::{self, Filter};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::thread;
use weft_netlink::uapi::NETLINK_NETFILTER;

use crate::fastpath::Flows;
use crate::fastpath::handover::{Connections, read_conntrack_sysctl};

const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// Time between updates of the port filter while pods open connections.
const FILTER_UPDATE_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after an update is at least this multiple of its CPU time. Elapsed time would keep the
/// fast path off on a busy node, where this thread mostly waits for a CPU.
const FILTER_COOLDOWN_FACTOR: u32 = 50;
const MAX_FILTER_COOLDOWN: Duration = Duration::from_secs(60);
/// Time that a packet may need from the eBPF program to its conntrack entry.
const SLOW_PATH_TRANSIT_TIME: Duration = Duration::from_millis(20);
/// A handover costs more than the fast path saves, so more of them than this count as overload.
const MAX_HANDOVERS_PER_SWEEP: usize = 4096;
/// Handovers need room in the conntrack table, so a higher usage counts as overload.
const MAX_CONNTRACK_USAGE_PERCENT: u64 = 75;
/// How long new connections go to conntrack after an overload.
const OVERLOAD_BACKOFF: Duration = Duration::from_secs(10);

struct Maintenance {
    serves_services: bool,
    /// Whether the previous sweep found any connections, or any history that has yet to expire.
    has_connections: bool,
    filter_updated_at: Instant,
    filter_cooldown: Duration,
    /// The latest cause of overload, and its time.
    backoff_reason: Option<(&'static str, Instant)>,
}

pub(super) fn spawn(flows: Weak<Flows>, serves_services: bool) -> std::io::Result<()> {
    let mut maintenance = Maintenance {
        serves_services,
        has_connections: false,
        filter_updated_at: Instant::now(),
        filter_cooldown: Duration::ZERO,
        backoff_reason: None,
    };
    let run = move || loop {
        std::thread::sleep(SWEEP_INTERVAL);
        let Some(flows) = flows.upgrade() else { return };
        if let Some(connections) = flows.connections() {
            maintenance.run_once(&connections, flows.learned_within(FLOW_TTL));
        }
    };
    std::thread::Builder::new().name("fast-sweep".to_owned()).spawn(run).map(drop)
}

impl Maintenance {
    fn run_once(&mut self, connections: &Connections, has_traffic: bool) {
        for table in &connections.tables {
            table.set_serves_services(self.serves_services);
            self.has_connections |= table.take_has_added();
        }
        let open = self.has_connections.then(|| connections.sweep()).flatten();
        self.has_connections = open.is_some();
        let stats = connections.take_stats();
        let causes = [
            (
                self.update_filter_if_due(connections, has_traffic).is_err(),
                "conntrack cannot be read",
            ),
            (stats.has_failed, "the kernel has rejected conntrack entries"),
            (stats.count > MAX_HANDOVERS_PER_SWEEP, "too many connections need the slow path"),
            (
                has_traffic && is_conntrack_nearly_full(open.unwrap_or(0)),
                "the conntrack table is nearly full",
            ),
        ];
        let cause =
            causes.into_iter().find_map(|(applies, why)| applies.then(|| (why, Instant::now())));
        self.backoff_reason =
            cause.or(self.backoff_reason).filter(|(_, at)| at.elapsed() < OVERLOAD_BACKOFF);
        connections
            .with_admission(|it| it.backoff_reason = self.backoff_reason.map(|(why, _)| why));
    }

    fn update_filter_if_due(
        &mut self,
        connections: &Connections,
        has_traffic: bool,
    ) -> Result<(), NetlinkError> {
        let (is_attached, is_current, attach_generation) = connections
            .with_admission(|it| (it.is_attached, it.has_current_filter(), it.attach_generation));
        let age = self.filter_updated_at.elapsed();
        let is_due = !is_current || has_traffic && age >= FILTER_UPDATE_INTERVAL;
        if !is_attached || !is_due || age < self.filter_cooldown {
            return Ok(());
        }
        connections.tables.iter().for_each(ConnectionTable::begin_filter_update);
        std::thread::sleep(SLOW_PATH_TRANSIT_TIME);
        self.filter_updated_at = Instant::now();
        let initial_cpu_time = thread::cpu_time();
        connections.tables.iter().try_for_each(rebuild_filter)?;
        let cost = thread::cpu_time().saturating_sub(initial_cpu_time);
        self.filter_cooldown = (cost * FILTER_COOLDOWN_FACTOR).min(MAX_FILTER_COOLDOWN);
        connections.with_admission(|it| it.filter_generation = Some(attach_generation));
        Ok(())
    }
}

fn rebuild_filter(table: &ConnectionTable) -> Result<(), NetlinkError> {
    let (mut netfilter, mut filter) =
        (NetlinkSocket::open(NETLINK_NETFILTER)?, PortFilter::default());
    conntrack::dump(&mut netfilter, Filter::Family(table.family()), |entry| {
        if entry.is_open() {
            // The second is the client's port after SNAT, and the third is the server's port.
            for end in [entry.original.source, entry.reply.destination, entry.reply.source] {
                filter.insert(entry.original.protocol, end);
            }
        }
    })?;
    table.finish_filter_update(filter);
    Ok(())
}

/// `untracked` is the number of connections that may still need an entry.
fn is_conntrack_nearly_full(untracked: u64) -> bool {
    let [count, max] =
        ["count", "max"].map(|name| read_conntrack_sysctl(name).map_or(0, u64::from));
    max > 0 && (count + untracked) * 100 > max * MAX_CONNTRACK_USAGE_PERCENT
}
