//! Renders network policy status: `agent status policy`, the summary in `agent status`, and the
//! metrics.

use std::fmt::Write;

use weft_host::text::{format_utc, join_first, pluralize, sanitize};
use weft_policy::NO_POLICY;
use weft_proto::api::{PolicyDirection, PolicyPod, PolicyStatus, PolicyTable};

use crate::columns::format_columns;
use crate::metrics_writer::{MetricsWriter, flag};
use crate::text::format_duration;

/// Maximum number of pods shown. `-o json` shows all.
const MAX_ROWS: usize = 200;
/// Maximum number of policy names in one table cell.
const MAX_LISTED_POLICIES: usize = 3;

/// Returns the one-line summary for `agent status`.
pub(crate) fn summary_line(policy: &PolicyStatus) -> String {
    let restricted =
        policy.pods.iter().filter(|p| p.ingress.restricted || p.egress.restricted).count();
    let mut text = format!(
        "{}, {restricted} of {} restricted",
        enforcement_state(policy),
        pluralize(policy.pods.len(), "pod")
    );
    let denied = policy.refused_in + policy.refused_out;
    let _ = write!(text, ", {} denied", pluralize(denied, "packet"));
    if !policy.audited_namespaces.is_empty() {
        let _ = write!(text, ", AUDIT MODE in {}", sanitize(&policy.audited_namespaces.join(", ")));
    }
    if !policy.problems.is_empty() {
        let _ =
            write!(text, ", {} not enforced as written", pluralize(policy.problems.len(), "rule"));
    }
    text
}

fn format_restricted_count(number: usize) -> String {
    if number == 1 {
        "1 restricted address".to_owned()
    } else {
        format!("{number} restricted addresses")
    }
}

fn enforcement_state(policy: &PolicyStatus) -> &'static str {
    match policy {
        PolicyStatus { table: PolicyTable { in_sync: false, .. }, .. } => "OUT OF SYNC",
        PolicyStatus { enforced: false, remembered_ms: Some(_), .. } => "ENFORCED FROM CACHE",
        PolicyStatus { enforced: false, .. } => {
            "NOT SYNCED YET, new pods are treated as unknown and isolated"
        }
        PolicyStatus { synced: false, .. } => "enforced, not synced with the API server",
        _ => "enforced",
    }
}

/// Renders the output of `agent status policy`.
pub fn render(policy: Option<&PolicyStatus>) -> String {
    let Some(policy) = policy else {
        return NO_POLICY.to_owned();
    };
    let t = &policy.table;
    let mut text = format!("policy     {}\n", summary_line(policy));
    let _ = writeln!(
        text,
        "table      {}, {} with {}, {}, {}, {}",
        if t.in_sync { "in sync" } else { "OUT OF SYNC" },
        pluralize(t.sets, "set"),
        pluralize(t.elements, "element"),
        pluralize(t.chains, "chain"),
        format_restricted_count(t.subjects),
        pluralize(t.repairs, "repair"),
    );
    for error in &t.errors {
        let _ = writeln!(text, "           kernel error: {}", sanitize(error));
    }
    if let Some(ms) = policy.remembered_ms {
        let _ = writeln!(
            text,
            "cache      as of {}: new pods get their rules from the cache, existing pods keep \
             their current rules",
            format_utc(ms)
        );
    }
    let _ = writeln!(text, "API server {}", if policy.synced { "synced" } else { "NOT SYNCED" });
    for source in &policy.sources {
        let activity = match (source.failing_s, source.last_contact_s) {
            (Some(s), _) => format!("FAILING for {}", format_duration(s)),
            (None, Some(s)) => format!("last response {} ago", format_duration(s)),
            (None, None) => "no response yet".to_owned(),
        };
        let listed = if source.complete { "" } else { ", initial list incomplete" };
        let why = source.why.as_ref().map_or_default(|why| format!(": {}", sanitize(why)));
        let _ = writeln!(
            text,
            "           {} {}, {activity}{listed}{why}",
            source.objects, source.name
        );
    }
    let _ = writeln!(
        text,
        "denied     {} to pods of this node, {} from them",
        pluralize(policy.refused_in, "packet"),
        policy.refused_out
    );
    for problem in &policy.problems {
        let _ = writeln!(
            text,
            "  ! {}: {}: {}\n    do: {}",
            sanitize(&problem.policy),
            sanitize(&problem.field),
            sanitize(&problem.what),
            sanitize(&problem.hint)
        );
    }
    text.push_str(&pod_table(&policy.pods));
    text
}

fn pod_table(pods: &[PolicyPod]) -> String {
    if pods.is_empty() {
        return String::new();
    }
    let mut sorted: Vec<&PolicyPod> = pods.iter().collect();
    // Sort unknown pods and pods with denied packets first, because the table is truncated on a
    // node with many pods.
    let quiet = |p: &PolicyPod| p.missing.is_none() && p.ingress.refused + p.egress.refused == 0;
    sorted.sort_by_key(|p| (quiet(p), p.namespace.clone(), p.name.clone()));
    let head = ["POD", "ADDRESS", "TO IT", "FROM IT", "REFUSED TO", "FROM"];
    let mut rows = vec![head.map(str::to_owned)];
    for pod in sorted.iter().take(MAX_ROWS) {
        rows.push([
            sanitize(&format!("{}/{}", pod.namespace, pod.name)),
            pod.addresses.first().map_or_else(|| "-".to_owned(), ToString::to_string),
            format_direction(pod, &pod.ingress),
            format_direction(pod, &pod.egress),
            pod.ingress.refused.to_string(),
            pod.egress.refused.to_string(),
        ]);
    }
    let mut text = format_columns(&rows);
    if sorted.len() > MAX_ROWS {
        let _ = writeln!(text, "  … {} more, see -o json", sorted.len() - MAX_ROWS);
    }
    text
}

/// Formats one direction of a pod, for example `open`, `isolated: p1, p2`, `subject to: p1` or
/// `closed: pod not known yet`.
fn format_direction(pod: &PolicyPod, direction: &PolicyDirection) -> String {
    if pod.missing.is_some() {
        let word = if direction.isolated { "closed" } else { "open" };
        return format!("{word}: pod not known yet");
    }
    if direction.policies.is_empty() && !direction.isolated {
        return "open".to_owned();
    }
    let own = format!("NetworkPolicy {}/", pod.namespace);
    let short = |name: &String| {
        let name = name.strip_prefix(&own).unwrap_or(name);
        sanitize(&name.replacen("ClusterNetworkPolicy ", "cluster:", 1))
    };
    let names = join_first(direction.policies.iter().map(short), MAX_LISTED_POLICIES);
    if direction.isolated { format!("isolated: {names}") } else { format!("subject to: {names}") }
}

/// Writes the `weft_policy_*` metrics, and Weave Net's aliases for denied packets and enforcement
/// errors.
pub(crate) fn write_metrics(out: &mut MetricsWriter, policy: &PolicyStatus) {
    out.gauge(
        "weft_policy_synced",
        "1 if all objects needed for network policy are synced from the API server.",
        flag(policy.synced),
    );
    out.gauge(
        "weft_policy_enforced",
        "1 if the complete policy has been applied to the kernel since the agent started.",
        flag(policy.enforced),
    );
    out.gauge(
        "weft_policy_remembered",
        "1 if policy for new pods is based on the cache from before the agent started.",
        flag(policy.remembered_ms.is_some()),
    );
    let state = |pod: &PolicyPod| match pod {
        PolicyPod { missing: Some(_), .. } => "unknown",
        p if p.ingress.restricted || p.egress.restricted => "restricted",
        _ => "open",
    };
    let pods = ["open", "restricted", "unknown"]
        .map(|name| (name, policy.pods.iter().filter(|pod| state(pod) == name).count() as f64));
    let head = (
        "weft_policy_pods",
        "gauge",
        "Pods on this node, by policy state: open, restricted or unknown.",
    );
    out.labeled(head, "state", pods);
    let head = ("weft_policy_objects", "gauge", "Objects known from the API server, by kind.");
    out.labeled(head, "kind", policy.sources.iter().map(|s| (s.name.as_str(), s.objects as f64)));
    let failing = policy.sources.iter().filter(|s| s.failing_s.is_some()).count();
    out.gauge(
        "weft_policy_sources_failing",
        "Resource kinds whose watch is failing.",
        failing as f64,
    );
    out.gauge(
        "weft_policy_problems",
        "Parts of policies that are not enforced as written.",
        policy.problems.len() as f64,
    );
    let t = &policy.table;
    out.gauge(
        "weft_policy_table_in_sync",
        "1 if the nftables policy table matches the desired state.",
        flag(t.in_sync),
    );
    let objects =
        [("set", t.sets), ("element", t.elements), ("chain", t.chains), ("address", t.subjects)];
    let head =
        ("weft_policy_table_objects", "gauge", "Objects in the nftables policy table, by kind.");
    out.labeled(head, "kind", objects.map(|(kind, n)| (kind, n as f64)));
    out.counter(
        "weft_policy_transactions_total",
        "Transactions applied to the nftables policy table.",
        t.transactions,
    );
    out.counter("weft_policy_repairs_total", "Repairs of the nftables policy table.", t.repairs);
    out.gauge(
        "weft_policy_last_transaction_seconds",
        "Duration of the last transaction on the nftables policy table.",
        t.last_us as f64 / 1e6,
    );
    let help = "Packets denied by network policy, by the local pod's direction: ingress or egress.";
    let denied = [("ingress", policy.refused_in as f64), ("egress", policy.refused_out as f64)];
    out.labeled(("weft_policy_refused_packets_total", "counter", help), "direction", denied);
    out.counter(
        "weft_policy_established_dropped_total",
        "Established connections terminated by a policy change.",
        policy.established_dropped,
    );
    out.header(
        "weavenpc_blocked_connections_total",
        "counter",
        "Connection attempts blocked by policy controller.",
    );
    for p in &policy.refused_ports {
        let port = p.port.to_string();
        let labels = [("dport", port.as_str()), ("protocol", p.protocol.as_str())];
        out.sample("weavenpc_blocked_connections_total", &labels, p.packets as f64);
    }
    let rest = [("dport", "other"), ("protocol", "other")];
    out.sample("weavenpc_blocked_connections_total", &rest, policy.refused_other as f64);
    out.gauge(
        "weavenpc_policy_enforcement_errors",
        "Current errors in enforcing network policies.",
        (policy.problems.len() + t.errors.len()) as f64,
    );
}

#[cfg(test)]
mod tests {
    use weft_testkit::sample;

    use super::*;

    #[test]
    fn policy_status_is_rendered() {
        let policy = sample::policy();
        let text = render(Some(&policy));
        assert_eq!(
            text,
            "\
policy     enforced, 2 of 3 pods restricted, 13 packets denied, 1 rule not enforced as written
table      in sync, 4 sets with 21 elements, 2 chains, 2 restricted addresses, 0 repairs
API server synced
           3 pods of this node, last response 2s ago
           2 NetworkPolicies, FAILING for 1m5s: connection refused
denied     12 packets to pods of this node, 1 from them
  ! NetworkPolicy shop/db: spec.ingress[0].ports[0].port: no such port; it matches nothing
    do: write a number or the name of a container port
  POD         ADDRESS    TO IT                             FROM IT                    REFUSED TO  FROM
  new/pod     10.32.0.9  closed: pod not known yet         closed: pod not known yet  0           0
  shop/db     10.32.0.5  isolated: db, cluster:guard rail  open                       12          1
  shop/front  10.32.0.6  open                              open                       0           0
"
        );
        let cached = PolicyStatus {
            enforced: false,
            synced: false,
            remembered_ms: Some(1_771_934_103_000),
            ..sample::policy()
        };
        let text = render(Some(&cached));
        assert!(text.starts_with("policy     ENFORCED FROM CACHE, 2 of 3"), "{text}");
        assert!(text.contains("\ncache      as of 2026-02-24 11:55:03 UTC: new pods"), "{text}");
        assert!(render(None).contains("EXPECT_NPC"));
        assert!(!text.contains('\u{1b}'));
    }
}
