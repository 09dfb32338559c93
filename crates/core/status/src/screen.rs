//! The output of `agent status`: whether the node is healthy and, if not, what to do.

use std::fmt::Write;

use weft_host::text::{join_first, pluralize, sanitize};
use weft_proto::api::{
    Condition, ConsensusRole, ConsensusStatus, DataplaneStatus, Health, IpamStatus,
    KubernetesStatus, MemberStatus, Reason, Status,
};

use crate::View;
use crate::columns::format_columns;
use crate::text::{counts_by_family, format_age, format_duration, format_list, format_millis};

/// Maximum number of members shown. `-o json` shows all.
const MAX_ROWS: usize = 30;

/// Width of the section label column.
const LABEL_WIDTH: usize = 11;

pub(crate) fn health_label(health: Health) -> &'static str {
    match health {
        Health::Ok => "OK",
        Health::Degraded => "DEGRADED",
        Health::Broken => "BROKEN",
    }
}

/// Renders the output of `agent status`. Scripts rely on the first word, which is `OK` for a
/// healthy node even if it has notes.
pub fn render(status: &Status, view: impl Into<View>) -> String {
    let view = view.into();
    let node = &status.node;
    let mut text = String::new();
    let notes = status.conditions.iter().filter(|c| c.health == Health::Ok).count();
    let notes = match (status.health, notes) {
        (Health::Ok, 1..) => format!(" ({})", pluralize(notes, "note")),
        _ => String::new(),
    };
    let _ = writeln!(
        text,
        "{}{notes}  node {}, up {}, weft {}",
        view.health(status.health, &view.bold(health_label(status.health))),
        sanitize(&node.name),
        format_duration(node.uptime_s),
        sanitize(&node.version)
    );
    status.conditions.iter().for_each(|item| text.push_str(&render_condition(item, view)));
    text.push('\n');
    let cluster = if node.cluster.is_empty() { "not bootstrapped yet" } else { &node.cluster };
    let mut section = |label: &str, content: &str| {
        let label = view.bold(&format!("{label:<width$}", width = LABEL_WIDTH - 1));
        let _ = writeln!(text, "{label} {}", view.wrap(content, LABEL_WIDTH, LABEL_WIDTH));
    };
    let addresses =
        format!("underlay {}, overlay {}", format_list(&node.underlay), format_list(&node.overlay));
    section("node", &format!("{}, cluster {}\n{addresses}", sanitize(&node.id), sanitize(cluster)));
    section("consensus", &consensus_section(&status.consensus));
    section("addresses", &ipam_section(&status.ipam));
    section("data plane", &dataplane_section(&status.dataplane));
    if let Some(canary) = &status.canary {
        section("canary", &super::canary::summary_lines(canary).join("\n"));
    }
    if !status.awaited_checks.is_empty() {
        section("rollout", &format!("waiting for {}", sanitize(&status.awaited_checks.join(", "))));
    }
    if let Some(e) = &status.encryption {
        section(
            "encryption",
            &format!("{}: {} of {}", sanitize(&e.mode), e.encrypted, pluralize(e.peers, "peer")),
        );
    }
    if let Some(policy) = &status.policy {
        section("policy", &super::policy::summary_line(policy));
    }
    if let Some(services) = &status.services {
        section("services", &super::services::summary_line(services));
    }
    if let Some(firewall) = &status.firewall {
        section("firewall", &super::firewall::summary_line(firewall));
    }
    if let Some(multicast) = &status.multicast {
        section("multicast", &super::multicast::summary_line(multicast));
    }
    if let Some(balancer) = &status.load_balancer {
        section("balancer", &super::load_balancer::summary_line(balancer, &node.name));
    }
    if let Some(item) = &status.kubernetes {
        section("kubernetes", &kubernetes_section(item));
    }
    let keyed = if status.mesh.keyed { "" } else { ", no cluster key: any host can join" };
    let alive = status.mesh.members.iter().filter(|m| m.is_alive()).count();
    section("peers", &format!("{alive} of {} alive{keyed}", status.mesh.members.len()));
    text.push_str(&member_table(status));
    text
}

/// Renders one condition: its reason, duration, message and hint.
pub(crate) fn render_condition(condition: &Condition, view: View) -> String {
    let mark = if condition.health == Health::Ok { "-" } else { "!" };
    let since = condition.since_s.map_or_default(|s| format!(" (for {})", format_age(s)));
    let line =
        format!("{}{since}: {}", sanitize(condition.reason.as_str()), sanitize(&condition.message));
    let mark = view.health(condition.health, mark);
    let mut text = format!("  {mark} {}\n", view.wrap(&line, 4, 4));
    if !condition.hint.is_empty() {
        text.push_str(&view.render_hint(&condition.hint));
    }
    text
}

/// Returns the condition that `agent status` shows when the agent does not respond.
pub fn agent_silent_condition(why: &str) -> Condition {
    Condition::new(
        Health::Broken,
        Reason::AgentSilent,
        format!("{why}; running pods keep their network, but new pods cannot start on this node"),
        "find out why the agent exited, and restart it. On Kubernetes: `kubectl -n kube-system \
         get pod -l name=weft -o wide`; without the API server: `crictl ps -a --name weft`; as a \
         service: `systemctl status weft`",
    )
}

/// Renders the output for an agent that does not respond at `address`.
pub fn render_agent_silent(address: &str, found: &Condition, view: View) -> String {
    let word = view.health(found.health, &view.bold(health_label(found.health)));
    format!("{word}  no agent answers at {address}\n{}", render_condition(found, view))
}

fn consensus_section(c: &ConsensusStatus) -> String {
    let mut text = format!("{}, ", sanitize(&c.role.to_string()));
    text.push_str(if c.quorum { "quorum" } else { "NO QUORUM" });
    let alive = c.voters.iter().filter(|v| v.alive).count();
    let _ = write!(text, " ({alive} of {} reachable)", pluralize(c.voters.len(), "voter"));
    // A non-voting follower does not learn who the leader is.
    if c.leader.is_some() || c.role != ConsensusRole::Follower {
        let leader = c.leader.as_deref().unwrap_or("unknown");
        let _ = write!(text, ", leader {}, term {}", sanitize(leader), c.term);
    }
    let _ = write!(text, ", applied {}", c.applied);
    if let Some(waiting) = &c.waiting {
        let _ = write!(text, "\nwaiting: {}", sanitize(waiting));
    }
    text
}

fn ipam_section(i: &IpamStatus) -> String {
    let mut text = format!(
        "{}, range {}\nthis node: {} of {} leased in {} ({})",
        sanitize(&i.state),
        format_list(&i.ranges),
        i.leases,
        i.owned,
        pluralize(i.blocks.len(), "block"),
        truncated_list(&i.blocks, 4),
    );
    let families = counts_by_family(i);
    for (version, f) in &families {
        let family = if families.len() > 1 { format!(", IPv{version}") } else { String::new() };
        let _ = write!(
            text,
            "\ncluster{family}: {} usable, {} unowned, {} quarantined",
            format_address_count(f.usable),
            format_address_count(f.unowned),
            format_address_count(f.quarantined)
        );
    }
    if !i.waiting.is_empty() {
        let _ = write!(text, "\nwaiting: {}", sanitize(&i.waiting.join("; ")));
    }
    text
}

/// Formats an address count. The counts of IPv6 ranges can saturate at `u64::MAX`.
fn format_address_count(number: u64) -> String {
    if number == u64::MAX { "over 2^64".to_owned() } else { number.to_string() }
}

fn truncated_list<T: std::fmt::Display>(items: &[T], limit: usize) -> String {
    if items.is_empty() { format_list(items) } else { join_first(items.iter(), limit) }
}

fn dataplane_section(d: &DataplaneStatus) -> String {
    let mut text = format!(
        "{}, {}, {}, MTU {} ({}), {}",
        if d.in_sync { "in sync" } else { "OUT OF SYNC" },
        pluralize(d.routes, "route"),
        pluralize(d.pods, "pod"),
        d.mtu,
        sanitize(&d.mtu_source),
        pluralize(d.repairs, "repair"),
    );
    if !d.fast_path.is_empty() {
        let _ = write!(text, ", fast path {}", sanitize(&d.fast_path));
    }
    if let Some(last) = &d.last_repair {
        let _ = write!(text, "\nlast repair: {}", sanitize(last));
    }
    for error in &d.errors {
        let _ = write!(text, "\nkernel error: {}", sanitize(error));
    }
    text
}

fn kubernetes_section(k: &KubernetesStatus) -> String {
    let via = k.via.as_ref().map(|via| format!(" through its endpoint {}", sanitize(via)));
    let mut text = format!(
        "{}{}, {} for {}",
        sanitize(&k.server),
        via.unwrap_or_default(),
        if k.reachable { "reachable" } else { "UNREACHABLE" },
        format_duration(k.since_s)
    );
    if let Some(bootstrapper) = &k.bootstrapper {
        let _ = write!(text, ", cluster bootstrapped by {}", sanitize(bootstrapper));
    }
    if let Some(error) = &k.last_error {
        let ago = k.last_error_s.map_or_default(|s| format!(" ({} ago)", format_duration(s)));
        let _ = write!(text, "\nlast error{ago}: {}", sanitize(error));
    }
    text
}

/// Formats the OVERLAY column: the RTT through the overlay, or the failure state.
fn overlay_cell(m: &MemberStatus) -> String {
    let via = m.via.as_ref().map_or_default(|relay| format!(" via {}", sanitize(relay)));
    match (m.overlay_ok, m.overlay_rtt_us) {
        _ if m.kernel_answers == Some(true) => "kernel responds".to_owned(),
        _ if m.kernel_answers == Some(false) => "unreachable".to_owned(),
        (Some(false), _) => "FAILING".to_owned(),
        (_, Some(us)) => format_millis(us) + &via,
        (_, None) => format!("-{via}"),
    }
}

fn member_table(status: &Status) -> String {
    let mut members: Vec<&MemberStatus> = status.mesh.members.iter().collect();
    if members.is_empty() {
        return String::new();
    }
    // Sort unhealthy members first, because the table is truncated in a large cluster.
    let is_healthy = |m: &MemberStatus| m.is_alive() && m.overlay_ok != Some(false);
    members.sort_by_key(|m| (is_healthy(m), m.via.is_none(), m.name.clone()));
    let head = ["NAME", "STATE", "ADDRESS", "RTT", "OVERLAY", "BLOCKS", "LEASES", "VERSION"];
    let mut rows = vec![head.map(str::to_owned)];
    for m in members.iter().take(MAX_ROWS) {
        let rtt = status
            .mesh
            .connections
            .iter()
            .filter(|c| c.is_established() && c.node.as_deref() == Some(&m.id))
            .find_map(|c| c.rtt_us);
        rows.push([
            sanitize(&m.name),
            sanitize(&m.state),
            truncated_list(&m.underlay, 1),
            rtt.map_or_else(|| "-".to_owned(), format_millis),
            overlay_cell(m),
            m.blocks.to_string(),
            m.leases.to_string(),
            sanitize(&m.version),
        ]);
    }
    let mut text = format_columns(&rows);
    let hidden = members.get(MAX_ROWS..).unwrap_or_default();
    if !hidden.is_empty() {
        let unhealthy = match hidden.iter().filter(|m| !is_healthy(m)).count() {
            0 => "all healthy".to_owned(),
            unhealthy => format!("{unhealthy} of them unhealthy"),
        };
        let _ = writeln!(text, "  … {} more, {unhealthy}, see -o json", hidden.len());
    }
    text
}
