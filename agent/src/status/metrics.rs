//! Prometheus text: `weft_*`, Weave's names as aliases, and the process.
//!
//! Not by `prometheus-client`: it would replace only `Page`, and a collector over `Status` needs as
//! much code again. It also writes whole floats as `1.0`, where released agents write `1`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use weft_host::collections::CollectTree;
use weft_proto::api::{ConnectionStatus, FamilyStatus, Health, MemberStatus, Status};

use super::text::families;
use super::weave::{Encrypted, FASTDP, percent};
use crate::api::{BUCKETS, Histogram, StatsSnapshot};

/// Most peers with samples of their own. Where there are more, these are some that are not well:
/// every node telling of every other would make the square of the cluster.
const PEERS: usize = 16;
/// Counter of the mesh that Weave called terminations.
const TERMINATED: &str = "connections_lost";

/// What Linux says of this process.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Process {
    /// User and system time, seconds.
    pub cpu_s: f64,
    /// Resident memory, bytes.
    pub resident: u64,
    /// Virtual memory, bytes.
    pub virt: u64,
    /// Open file descriptors.
    pub fds: u64,
    /// Most of them.
    pub max_fds: u64,
    /// Start, Unix seconds.
    pub start_s: f64,
    /// Threads.
    pub threads: u64,
}

impl Process {
    /// Reads `/proc/self`; `None` where that fails.
    pub fn read() -> Option<Self> {
        let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
        let status = std::fs::read_to_string("/proc/self/status").ok()?;
        let boot = std::fs::read_to_string("/proc/stat").ok()?;
        let boot =
            boot.lines().find_map(|line| line.strip_prefix("btime "))?.trim().parse().ok()?;
        let fds = std::fs::read_dir("/proc/self/fd").ok()?.count() as u64;
        let limits = std::fs::read_to_string("/proc/self/limits").ok()?;
        let max_fds = limits
            .lines()
            .find_map(|line| line.strip_prefix("Max open files"))
            .and_then(|rest| rest.split_whitespace().next()?.parse().ok())
            .unwrap_or(0);
        Self::parse(&stat, &status, boot, fds, max_fds)
    }

    fn parse(stat: &str, status: &str, boot: f64, fds: u64, max_fds: u64) -> Option<Self> {
        // The name in parentheses may hold anything; fields count from after it.
        let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
        let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
        // USER_HZ is fixed in the ABI of every Linux we build for.
        let hz = 100.0;
        // In KiB. `stat` has it in pages, and those are larger on some arm64, as a Raspberry Pi 5.
        let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
        let resident: u64 = resident.split_whitespace().next()?.parse().ok()?;
        Some(Self {
            cpu_s: (field(14)? + field(15)?) as f64 / hz,
            threads: field(20)?,
            start_s: boot + field(22)? as f64 / hz,
            virt: field(23)?,
            resident: resident.saturating_mul(1024),
            fds: fds.saturating_sub(1),
            max_fds,
        })
    }
}

/// Connections that ended, since start.
pub(super) fn terminations(status: &Status) -> u64 {
    status.mesh.counters.get(TERMINATED).copied().unwrap_or(0)
}

/// All metrics.
pub fn render(status: &Status, api: &StatsSnapshot, process: Option<&Process>) -> String {
    let mut page = Page::default();
    node(&mut page, status);
    mesh(&mut page, status);
    addresses(&mut page, status);
    dataplane(&mut page, status);
    overlay(&mut page, status);
    encryption(&mut page, status);
    if let Some(policy) = &status.policy {
        super::policy::metrics(&mut page, policy);
    }
    kubernetes(&mut page, status);
    endpoint(&mut page, api);
    aliases(&mut page, status, api);
    if let Some(process) = process {
        of_process(&mut page, process);
    }
    page.0
}

#[derive(Default)]
pub(super) struct Page(pub(super) String);

impl Page {
    pub(super) fn head(&mut self, name: &str, kind: &str, help: &str) {
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }

    pub(super) fn sample(&mut self, name: &str, labels: &[(&str, &str)], value: f64) {
        self.0.push_str(name);
        if !labels.is_empty() {
            let labels: Vec<_> =
                labels.iter().map(|(key, value)| format!("{key}=\"{}\"", escape(value))).collect();
            let _ = write!(self.0, "{{{}}}", labels.join(","));
        }
        let _ = writeln!(self.0, " {value}");
    }

    fn one(&mut self, name: &str, kind: &str, help: &str, value: f64) {
        self.head(name, kind, help);
        self.sample(name, &[], value);
    }

    /// Samples that differ in one label.
    pub(super) fn by<'a>(
        &mut self,
        (name, kind, help): (&str, &str, &str),
        label: &str,
        values: impl IntoIterator<Item = (&'a str, f64)>,
    ) {
        self.head(name, kind, help);
        for (value, number) in values {
            self.sample(name, &[(label, value)], number);
        }
    }

    pub(super) fn gauge(&mut self, name: &str, help: &str, value: f64) {
        self.one(name, "gauge", help, value);
    }

    pub(super) fn counter(&mut self, name: &str, help: &str, value: u64) {
        self.one(name, "counter", help, value as f64);
    }

    fn histogram(&mut self, name: &str, help: &str, values: &Histogram) {
        self.head(name, "histogram", help);
        let [.., total] = values.cumulative;
        for (bound, count) in BUCKETS.iter().zip(&values.cumulative) {
            self.sample(&format!("{name}_bucket"), &[("le", &bound.to_string())], *count as f64);
        }
        self.sample(&format!("{name}_bucket"), &[("le", "+Inf")], total as f64);
        self.sample(&format!("{name}_sum"), &[], values.sum.as_secs_f64());
        self.sample(&format!("{name}_count"), &[], total as f64);
    }
}

fn escape(value: &str) -> String {
    value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

pub(super) fn flag(on: bool) -> f64 {
    if on { 1.0 } else { 0.0 }
}

fn kubernetes(page: &mut Page, status: &Status) {
    let Some(found) = &status.kubernetes else { return };
    page.gauge("weft_kubernetes_up", "1 if the API server answers.", flag(found.reachable));
    if let Some(ago) = found.last_answer_s {
        let help = "Time since the API server's last answer.";
        page.gauge("weft_kubernetes_last_answer_seconds", help, ago as f64);
    }
    let name = "weft_kubernetes_requests_total";
    page.head(name, "counter", "Requests to the API server, by answer (-: none).");
    for r in &found.requests {
        let labels = [("verb", r.verb.as_str()), ("resource", &r.resource), ("code", &r.code)];
        page.sample(name, &labels, r.count as f64);
    }
}

fn node(page: &mut Page, status: &Status) {
    page.head("weft_info", "gauge", "This node; always 1.");
    let node = &status.node;
    let labels = [
        ("node", node.name.as_str()),
        ("id", &node.id),
        ("cluster", &node.cluster),
        ("version", &node.version),
    ];
    page.sample("weft_info", &labels, 1.0);
    let health = match status.health {
        Health::Ok => 0.0,
        Health::Degraded => 1.0,
        Health::Broken => 2.0,
    };
    page.gauge("weft_health", "0 ok, 1 degraded, 2 broken.", health);
    page.gauge("weft_uptime_seconds", "Time since the agent started.", node.uptime_s as f64);
    page.head("weft_condition", "gauge", "Conditions that hold now, by reason; always 1.");
    let named = status.conditions.iter().map(|c| (c.reason.as_str(), c.health));
    for (reason, health) in named.collect_tree::<BTreeSet<_>>() {
        let health = match health {
            Health::Ok => "ok",
            Health::Degraded => "degraded",
            Health::Broken => "broken",
        };
        page.sample("weft_condition", &[("reason", reason), ("health", health)], 1.0);
    }
}

fn counted(counters: &BTreeMap<String, u64>) -> impl Iterator<Item = (&str, f64)> {
    counters.iter().map(|(name, count)| (name.as_str(), *count as f64))
}

fn is_large(status: &Status) -> bool {
    status.mesh.members.len() > PEERS
}

fn mesh(page: &mut Page, status: &Status) {
    let mesh = &status.mesh;
    page.gauge("weft_mesh_keyed", "1 if a cluster key is set.", flag(mesh.keyed));
    let members = ["alive", "suspect", "dead"]
        .map(|state| (state, mesh.members.iter().filter(|m| m.state == state).count() as f64));
    page.by(("weft_mesh_members", "gauge", "Other nodes, by state."), "state", members);
    let connections = ["established", "connecting", "retrying", "failed"]
        .map(|state| (state, mesh.connections.iter().filter(|c| c.state == state).count() as f64));
    let head = ("weft_mesh_connections", "gauge", "Connections to peers, by state.");
    page.by(head, "state", connections);
    page.head("weft_mesh_rtt_seconds", "gauge", "Round-trip time of the control plane, by peer.");
    let mut seen = BTreeSet::new();
    for c in mesh.connections.iter().filter(|c| c.is_established() && !is_large(status)) {
        if let (Some(id), Some(us)) = (&c.node, c.rtt_us)
            && seen.insert(id)
        {
            let labels = [("peer", c.name.as_deref().unwrap_or_default()), ("id", id)];
            page.sample("weft_mesh_rtt_seconds", &labels, us as f64 / 1e6);
        }
    }
    let head = ("weft_mesh_events_total", "counter", "What happened in the mesh, by kind.");
    page.by(head, "kind", counted(&mesh.counters));
    let c = &status.consensus;
    page.gauge("weft_consensus_quorum", "1 if new blocks can be had.", flag(c.quorum));
    page.gauge("weft_consensus_term", "Term of the ledger's leader.", c.term as f64);
    page.gauge(
        "weft_consensus_applied_index",
        "Last change of the ledger seen here.",
        c.applied as f64,
    );
    page.gauge("weft_consensus_voters", "Voters.", c.voters.len() as f64);
    let alive = c.voters.iter().filter(|v| v.alive).count();
    page.gauge("weft_consensus_voters_alive", "Voters that can be reached.", alive as f64);
    page.gauge("weft_consensus_leader", "1 on the leader.", flag(c.role == "leader"));
}

fn addresses(page: &mut Page, status: &Status) {
    let i = &status.ipam;
    page.head("weft_ipam_range_info", "gauge", "The pod network; always 1.");
    for range in &i.ranges {
        page.sample("weft_ipam_range_info", &[("range", &range.to_string())], 1.0);
    }
    page.gauge("weft_ipam_leases", "Addresses leased on this node.", i.leases as f64);
    page.gauge("weft_ipam_blocks", "Blocks of this node.", i.blocks.len() as f64);
    let mut each = |name: &str, help: &str, number: fn(FamilyStatus) -> u64| {
        page.head(name, "gauge", help);
        for (version, numbers) in families(i) {
            let family = format!("ipv{version}");
            page.sample(name, &[("family", &family)], number(numbers) as f64);
        }
    };
    each("weft_ipam_owned_addresses", "Addresses in this node's blocks.", |f| f.owned);
    each("weft_ipam_usable_addresses", "Usable addresses of the ranges.", |f| f.usable);
    each("weft_ipam_unowned_addresses", "Addresses owned by no node.", |f| f.unowned);
    let resting = "Addresses resting after an eviction.";
    each("weft_ipam_quarantined_addresses", resting, |f| f.quarantined);
    page.gauge(
        "weft_ipam_waiting_requests",
        "Requests waiting for an address.",
        i.waiting.len() as f64,
    );
}

fn dataplane(page: &mut Page, status: &Status) {
    let d = &status.dataplane;
    page.gauge("weft_dataplane_in_sync", "1 if the kernel holds all it should.", flag(d.in_sync));
    page.gauge("weft_dataplane_mtu_bytes", "MTU of pod interfaces.", f64::from(d.mtu));
    page.gauge("weft_dataplane_routes", "Routes to other nodes' blocks.", d.routes as f64);
    page.gauge("weft_dataplane_pods", "Pods wired on this node.", d.pods as f64);
    page.gauge("weft_dataplane_errors", "Changes the kernel refuses now.", d.errors.len() as f64);
    page.counter(
        "weft_dataplane_repairs_total",
        "Changes made to the kernel after the first pass.",
        d.repairs,
    );
}

fn overlay(page: &mut Page, status: &Status) {
    let o = &status.overlay;
    let help = "Probes through the overlay, by what became of them.";
    page.by(("weft_overlay_probe_total", "counter", help), "result", counted(&o.counters));
    let states = [("ok", o.peers_ok), ("lost", o.peers_lost), ("large_lost", o.peers_large_lost)];
    let head = ("weft_overlay_probe_peers", "gauge", "Peers by what their probes say.");
    page.by(head, "state", states.map(|(state, count)| (state, count as f64)));
    let help = "Peers that are reached through a third node.";
    page.head("weft_overlay_detours", "gauge", help);
    page.sample("weft_overlay_detours", &[], o.peers_detoured as f64);
    let help = "1 if probes of a peer come back; among many peers, only 0.";
    page.head("weft_overlay_probe_ok", "gauge", help);
    let named = |m: &&MemberStatus| !is_large(status) || m.overlay_ok == Some(false);
    for m in status.mesh.members.iter().filter(named).take(PEERS) {
        if let Some(ok) = m.overlay_ok {
            page.sample("weft_overlay_probe_ok", &[("peer", &m.name), ("id", &m.id)], flag(ok));
        }
    }
    page.head(
        "weft_overlay_probe_rtt_seconds",
        "gauge",
        "Round-trip time through the overlay, by peer.",
    );
    for m in &status.mesh.members {
        if let Some(us) = m.overlay_rtt_us.filter(|_| !is_large(status)) {
            let labels = [("peer", m.name.as_str()), ("id", m.id.as_str())];
            page.sample("weft_overlay_probe_rtt_seconds", &labels, us as f64 / 1e6);
        }
    }
}

fn encryption(page: &mut Page, status: &Status) {
    let Some(e) = &status.encryption else { return };
    let states = [("encrypted", e.encrypted), ("clear", e.peers.saturating_sub(e.encrypted))];
    let head = ("weft_encryption_peers", "gauge", "Peers by whether their tunnel is encrypted.");
    page.by(head, "state", states.map(|(state, count)| (state, count as f64)));
}

fn endpoint(page: &mut Page, api: &StatsSnapshot) {
    page.head("weft_api_requests_total", "counter", "Answered HTTP requests.");
    for ((route, method, code), count) in &api.requests {
        let labels = [("route", *route), ("method", *method), ("code", &code.to_string())];
        page.sample("weft_api_requests_total", &labels, *count as f64);
    }
    let head = ("weft_api_refused_total", "counter", "HTTP requests and connections turned away.");
    page.by(head, "reason", api.refused.iter().map(|(reason, count)| (*reason, *count as f64)));
    page.gauge("weft_api_connections", "Open HTTP connections.", api.connections as f64);
    page.histogram("weft_cni_add_seconds", "Time of the agent's part of CNI ADD.", &api.add);
    page.histogram("weft_cni_del_seconds", "Time of the agent's part of CNI DEL.", &api.del);
}

/// Weave's names, so that its dashboards and alerts go on working.
fn aliases(page: &mut Page, status: &Status, api: &StatsSnapshot) {
    let (mesh, i) = (&status.mesh, &status.ipam);
    page.head("weave_connections", "gauge", "Number of peer-to-peer connections.");
    let encrypted = Encrypted::of(status);
    let yes = |c: &&ConnectionStatus| c.is_established() && encrypted.has(c) == Some(true);
    for state in ["connecting", "established", "failed", "pending", "retrying"] {
        let those = mesh.connections.iter().filter(|c| c.state == state && !yes(c));
        let labels = [("state", state), ("type", FASTDP), ("encryption", "")];
        page.sample("weave_connections", &labels, those.count() as f64);
    }
    if status.encryption.is_some() {
        let labels = [("state", "established"), ("type", FASTDP), ("encryption", "yes")];
        let count = mesh.connections.iter().filter(yes).count();
        page.sample("weave_connections", &labels, count as f64);
    }
    page.counter(
        "weave_connection_terminations_total",
        "Number of peer-to-peer connections terminated.",
        terminations(status),
    );
    page.head("weave_ips", "gauge", "Number of IP addresses.");
    page.sample("weave_ips", &[("state", "local-used")], i.leases as f64);
    page.gauge("weave_max_ips", "Size of IP address space used by allocator.", i.usable as f64);
    let lost = i.owners.iter().filter(|o| !o.alive && o.id != status.node.id);
    let (count, sum) = lost.fold((0_u64, 0), |(n, sum), o| (n + 1, sum + o.addresses));
    page.gauge(
        "weave_ipam_unreachable_count",
        "Number of owners that cannot be reached.",
        count as f64,
    );
    page.gauge(
        "weave_ipam_unreachable_percentage",
        "Percentage of addresses owned by unreachable peers.",
        percent(sum, i.usable),
    );
    page.gauge(
        "weave_ipam_pending_allocates",
        "Number of pending allocates.",
        i.waiting.len() as f64,
    );
    page.gauge("weave_ipam_pending_claims", "Number of pending claims.", api.claims as f64);
}

fn of_process(page: &mut Page, p: &Process) {
    page.one("process_cpu_seconds_total", "counter", "User and system time.", p.cpu_s);
    page.gauge("process_resident_memory_bytes", "Resident memory.", p.resident as f64);
    page.gauge("process_virtual_memory_bytes", "Virtual memory.", p.virt as f64);
    page.gauge("process_open_fds", "Open file descriptors.", p.fds as f64);
    page.gauge("process_max_fds", "Most open file descriptors.", p.max_fds as f64);
    page.gauge("process_start_time_seconds", "Start, in Unix time.", p.start_s);
    page.gauge("process_threads", "Threads.", p.threads as f64);
}

#[cfg(test)]
mod tests {
    use super::Process;

    #[test]
    fn stat_of_an_odd_name_is_read() {
        let stat = "7 (a ) b) S 1 7 7 0 -1 0 10 0 0 0 150 50 0 0 20 0 4 0 1000 8192 3 0";
        // Three pages, of 16 KiB each.
        let status = "Name:\ta ) b\nVmHWM:\t      64 kB\nVmRSS:\t      48 kB\nThreads:\t4\n";
        let process = Process::parse(stat, status, 100.0, 9, 1024).unwrap();
        assert_eq!(process.resident, 48 * 1024);
        assert_eq!((process.virt, process.threads, process.fds), (8192, 4, 8));
        assert!((process.cpu_s - 2.0).abs() < 1e-9 && (process.start_s - 110.0).abs() < 1e-9);
        assert!(Process::read().is_some_and(|p| p.resident > 0 && p.fds > 0));
        assert_eq!(Process::parse("garbage", status, 0.0, 0, 0), None);
        assert_eq!(Process::parse(stat, "garbage", 0.0, 0, 0), None);
    }
}
