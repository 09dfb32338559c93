//! The screen of `agent status`: is it healthy, and if not, what to do.

use std::fmt::Write;

use unicode_width::UnicodeWidthStr;
use weft_proto::api::{
    Condition, ConsensusStatus, DataplaneStatus, Health, IpamStatus, KubernetesStatus,
    MemberStatus, Reason, Status,
};

use super::View;
use super::text::{age, families, list, millis, span};
use weft_host::text::{clean, count, first_of};

/// Most members and connections shown; `-o json` shows all.
const ROWS: usize = 30;

/// Columns before what a line says of its part.
const LABEL: usize = 11;

pub(super) fn word(health: Health) -> &'static str {
    match health {
        Health::Ok => "OK",
        Health::Degraded => "DEGRADED",
        Health::Broken => "BROKEN",
    }
}

/// The whole screen. The first word is for scripts, too: a node that is well but has notes is `OK`.
pub fn render(status: &Status, view: impl Into<View>) -> String {
    let view = view.into();
    let node = &status.node;
    let mut text = String::new();
    let notes = status.conditions.iter().filter(|c| c.health == Health::Ok).count();
    let notes = match (status.health, notes) {
        (Health::Ok, 1..) => format!(" ({})", count(notes, "note")),
        _ => String::new(),
    };
    let _ = writeln!(
        text,
        "{}{notes}  node {}, up {}, weft {}",
        view.health(status.health, &view.bold(word(status.health))),
        clean(&node.name),
        span(node.uptime_s),
        clean(&node.version)
    );
    status.conditions.iter().for_each(|found| text.push_str(&condition(found, view)));
    text.push('\n');
    let cluster = if node.cluster.is_empty() { "not founded yet" } else { &node.cluster };
    let mut part = |label: &str, says: &str| {
        let label = view.bold(&format!("{label:<width$}", width = LABEL - 1));
        let _ = writeln!(text, "{label} {}", view.wrap(says, LABEL, LABEL));
    };
    let addresses = format!("underlay {}, overlay {}", list(&node.underlay), list(&node.overlay));
    part("node", &format!("{}, cluster {}\n{addresses}", clean(&node.id), clean(cluster)));
    part("consensus", &consensus(&status.consensus));
    part("addresses", &ipam(&status.ipam));
    part("data plane", &dataplane(&status.dataplane));
    if let Some(e) = &status.encryption {
        part(
            "encryption",
            &format!("{}: {} of {}", clean(&e.mode), e.encrypted, count(e.peers, "peer")),
        );
    }
    if let Some(policy) = &status.policy {
        part("policy", &super::policy::line(policy));
    }
    if let Some(found) = &status.kubernetes {
        part("kubernetes", &kubernetes(found));
    }
    let keyed = if status.mesh.keyed { "" } else { ", no cluster key: anybody can join" };
    let alive = status.mesh.members.iter().filter(|m| m.is_alive()).count();
    part("peers", &format!("{alive} of {} alive{keyed}", status.mesh.members.len()));
    text.push_str(&table(status));
    text
}

/// What is wrong, or a note; since when; and what to do.
pub fn condition(found: &Condition, view: View) -> String {
    let mark = if found.health == Health::Ok { "-" } else { "!" };
    let since = found.since_s.map(|s| format!(" (for {})", age(s))).unwrap_or_default();
    let says = format!("{}{since}: {}", clean(found.reason.as_str()), clean(&found.message));
    let mark = view.health(found.health, mark);
    let mut text = format!("  {mark} {}\n", view.wrap(&says, 4, 4));
    if !found.hint.is_empty() {
        text.push_str(&view.advice(&found.hint));
    }
    text
}

/// An agent that does not answer: what `agent status` has to say then.
pub fn silent(why: &str) -> Condition {
    Condition::new(
        Health::Broken,
        Reason::AgentSilent,
        format!("{why}; pods that run keep their network, new ones cannot start here"),
        "see how it ended, and start it again. On Kubernetes: `kubectl -n kube-system get pod -l \
         name=weft -o wide`; without the API server: `crictl ps -a --name weft`; as a service: \
         `systemctl status weft`",
    )
}

/// The screen of an agent that does not answer at `address`.
pub fn render_silent(address: &str, found: &Condition, view: View) -> String {
    let word = view.health(found.health, &view.bold(word(found.health)));
    format!("{word}  no agent answers at {address}\n{}", condition(found, view))
}

fn consensus(c: &ConsensusStatus) -> String {
    let mut text = format!("{}, ", clean(&c.role));
    text.push_str(if c.quorum { "quorum" } else { "NO QUORUM" });
    let alive = c.voters.iter().filter(|v| v.alive).count();
    let _ = write!(text, " ({alive} of {} reachable)", count(c.voters.len(), "voter"));
    // Who has no vote is not told who leads.
    if c.leader.is_some() || c.role != "follower" {
        let leader = c.leader.as_deref().unwrap_or("unknown");
        let _ = write!(text, ", leader {}, term {}", clean(leader), c.term);
    }
    let _ = write!(text, ", applied {}", c.applied);
    if let Some(waiting) = &c.waiting {
        let _ = write!(text, "\nwaiting: {}", clean(waiting));
    }
    text
}

fn ipam(i: &IpamStatus) -> String {
    let mut text = format!(
        "{}, range {}\nhere {} of {} leased in {} ({})",
        clean(&i.state),
        list(&i.ranges),
        i.leases,
        i.owned,
        count(i.blocks.len(), "block"),
        shortened(&i.blocks, 4),
    );
    let families = families(i);
    for (version, f) in &families {
        let family = if families.len() > 1 { format!(", IPv{version}") } else { String::new() };
        let _ = write!(
            text,
            "\ncluster{family}: {} usable, {} owned by nobody, {} resting",
            many(f.usable),
            many(f.unowned),
            many(f.quarantined)
        );
    }
    if !i.waiting.is_empty() {
        let _ = write!(text, "\nwaiting: {}", clean(&i.waiting.join("; ")));
    }
    text
}

/// IPv6 ranges have more addresses than a number of 64 bits can say.
fn many(number: u64) -> String {
    if number == u64::MAX { "over 2^64".to_owned() } else { number.to_string() }
}

fn shortened<T: std::fmt::Display>(items: &[T], most: usize) -> String {
    if items.is_empty() { list(items) } else { first_of(items.iter(), most) }
}

fn dataplane(d: &DataplaneStatus) -> String {
    let mut text = format!(
        "{}, {}, {}, MTU {} ({}), {}",
        if d.in_sync { "in sync" } else { "OUT OF SYNC" },
        count(d.routes, "route"),
        count(d.pods, "pod"),
        d.mtu,
        clean(&d.mtu_source),
        count(d.repairs, "repair"),
    );
    if !d.fast_path.is_empty() {
        let _ = write!(text, ", fast path {}", clean(&d.fast_path));
    }
    if let Some(last) = &d.last_repair {
        let _ = write!(text, "\nlast repair: {}", clean(last));
    }
    for error in &d.errors {
        let _ = write!(text, "\nrefused: {}", clean(error));
    }
    text
}

fn kubernetes(k: &KubernetesStatus) -> String {
    let via = k.via.as_ref().map(|via| format!(" through its endpoint {}", clean(via)));
    let mut text = format!(
        "{}{}, {} for {}",
        clean(&k.server),
        via.unwrap_or_default(),
        if k.reachable { "answers" } else { "AWAY" },
        span(k.since_s)
    );
    if let Some(founder) = &k.founder {
        let _ = write!(text, ", cluster founded by {}", clean(founder));
    }
    if let Some(error) = &k.last_error {
        let ago = k.last_error_s.map(|s| format!(" ({} ago)", span(s))).unwrap_or_default();
        let _ = write!(text, "\nlast error{ago}: {}", clean(error));
    }
    text
}

/// Round-trip time through the overlay, or that something dies there.
fn overlay(m: &MemberStatus) -> String {
    let via = m.via.as_ref().map(|relay| format!(" via {}", clean(relay))).unwrap_or_default();
    match (m.overlay_ok, m.overlay_rtt_us) {
        _ if m.kernel_answers == Some(true) => "kernel answers".to_owned(),
        _ if m.kernel_answers == Some(false) => "unreachable".to_owned(),
        (Some(false), _) => "FAILS".to_owned(),
        (_, Some(us)) => millis(us) + &via,
        (_, None) => format!("-{via}"),
    }
}

fn table(status: &Status) -> String {
    let mut members: Vec<&MemberStatus> = status.mesh.members.iter().collect();
    if members.is_empty() {
        return String::new();
    }
    // Trouble first: on a large cluster the rest is cut.
    let well = |m: &MemberStatus| m.is_alive() && m.overlay_ok != Some(false);
    members.sort_by_key(|m| (well(m), m.via.is_none(), m.name.clone()));
    let head = ["NAME", "STATE", "ADDRESS", "RTT", "OVERLAY", "BLOCKS", "LEASES", "VERSION"];
    let mut rows = vec![head.map(str::to_owned)];
    for m in members.iter().take(ROWS) {
        let rtt = status
            .mesh
            .connections
            .iter()
            .filter(|c| c.is_established() && c.node.as_deref() == Some(&m.id))
            .find_map(|c| c.rtt_us);
        rows.push([
            clean(&m.name),
            clean(&m.state),
            shortened(&m.underlay, 1),
            rtt.map_or_else(|| "-".to_owned(), millis),
            overlay(m),
            m.blocks.to_string(),
            m.leases.to_string(),
            clean(&m.version),
        ]);
    }
    let mut text = columns(&rows);
    let hidden = members.get(ROWS..).unwrap_or_default();
    if !hidden.is_empty() {
        let ill = match hidden.iter().filter(|m| !well(m)).count() {
            0 => "all well".to_owned(),
            ill => format!("{ill} of them not well"),
        };
        let _ = writeln!(text, "  … {} more, {ill}, see -o json", hidden.len());
    }
    text
}

/// Left-aligned columns, two spaces apart, no trailing blanks.
pub fn columns<const N: usize>(rows: &[[String; N]]) -> String {
    let mut widths = [0; N];
    for row in rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.width());
        }
    }
    let mut text = String::new();
    for row in rows {
        let mut line = String::new();
        for (width, cell) in widths.iter().zip(row) {
            // The length that `format!` fills up to is in letters, and some take two columns.
            let _ = write!(line, "  {cell}{:1$}", "", width - cell.width());
        }
        let _ = writeln!(text, "{}", line.trim_end());
    }
    text
}
