//! Renders flows as a table and as Prometheus metrics.

use std::collections::BTreeMap;

use weft_commands::flow_layout::FLOW_COLUMNS;
use weft_host::text::{pluralize, sanitize};
use weft_proto::api::flows::{Flow, FlowEndpoint, Flows};

use crate::columns::format_columns;
use crate::metrics_writer::MetricsWriter;
use crate::text::format_duration;

/// Renders the output of `agent flows` with one line per flow. On a terminal,
/// [`weft_commands::flow_layout::fit_flows`] then rearranges it.
pub fn render(flows: &Flows, verdict_of: impl Fn(&Flow) -> &'static str) -> String {
    let head = std::array::from_fn(|index| FLOW_COLUMNS.get(index).unwrap_or(&"").to_string());
    let mut rows = vec![head];
    let rest = flows.flows.iter().map(|flow| row(flow, verdict_of(flow)));
    rows.extend(rest.map(|cells| cells.map(|cell| sanitize(&cell))));
    let mut text = match (flows.flows.is_empty(), flows.truncated || !flows.notes.is_empty()) {
        (true, false) => "no flows\n".to_owned(),
        (true, true) => "nothing was found, with these limits:\n".to_owned(),
        (false, _) => format_columns(&rows),
    };
    if flows.truncated {
        text.push_str("the list is truncated: filter by pod, or raise --limit\n");
    }
    text.extend(flows.notes.iter().map(|note| format!("note: {}\n", sanitize(note))));
    text
}

fn row(flow: &Flow, verdict: &str) -> [String; 11] {
    let port = match flow.to.port {
        Some(port) => format!("{port}/{}", flow.protocol),
        None => flow.protocol.clone(),
    };
    let service = flow.service.as_ref().map_or_else(|| "-".to_owned(), FlowEndpoint::label);
    let [sent, received] = flow.bytes.map(|bytes| format_bytes(bytes as f64));
    let [out, back] = flow.bytes_per_second.map(format_bytes);
    let remark = match flow.unanswered {
        _ if !flow.answered => "no answer".to_owned(),
        0 => String::new(),
        some => format!("no answer to {some} of {}", pluralize(flow.connections, "connection")),
    };
    let remark = flow.group_members.clone().unwrap_or(remark);
    let (from, to, open) = (flow.from.label(), flow.to.label(), flow.open.to_string());
    let mut row =
        [verdict.to_owned(), from, to, port, service, open, sent, received, out, back, remark];
    if let Some(denial) = &flow.refused {
        row[5..10].fill("-".to_owned());
        let (packets, ago) = (pluralize(denial.packets, "packet"), format_duration(denial.ago_s));
        let label = if denial.audit { "AUDITED" } else { "DENIED" };
        row[10] = format!("{label} ({}, {packets}, {ago} ago): {}", denial.direction, denial.rule);
    }
    row
}

fn format_bytes(mut bytes: f64) -> String {
    let mut units = ["B", "kB", "MB", "GB", "TB"].as_slice();
    while bytes >= 999.5 && units.len() > 1 {
        (bytes, units) = (bytes / 1000.0, &units[1..]);
    }
    let digits = usize::from(bytes < 9.95 && units[0] != "B");
    format!("{bytes:.digits$} {}", units[0])
}

/// Renders flows as Prometheus metrics, with at most three samples per flow.
pub fn metrics(flows: &Flows) -> String {
    const FAMILIES: [(&str, &str); 4] = [
        (
            "weft_flow_open_connections",
            "Open connections, excluding TCP connection attempts that got no reply.",
        ),
        (
            "weft_flow_sent_bytes_per_second",
            "Bytes per second from the client, between the last two conntrack snapshots.",
        ),
        (
            "weft_flow_received_bytes_per_second",
            "Bytes per second to the client, between the last two conntrack snapshots.",
        ),
        (
            "weft_flow_refused_packets",
            "Denied packets of the flows that network policy denied in the last ten minutes.",
        ),
    ];
    // A dual-stack pod has one name for both addresses, and a series must not appear twice, so sum
    // the flows with equal labels.
    let mut series: BTreeMap<[String; 5], [Option<f64>; 4]> = BTreeMap::new();
    // The sources of a port scan must not become labels.
    for flow in flows.flows.iter().filter(|flow| !flow.is_firewall_denial()) {
        // A denial's Service is known only for a while, and a series must not change its labels.
        let service = flow.service.as_ref().filter(|_| flow.refused.is_none());
        let service = service.map_or_default(FlowEndpoint::label);
        let port = flow.to.port.map_or_default(|port| port.to_string());
        // A series must not change its labels when a DNS name is learned.
        let to = FlowEndpoint { dns_name: None, ..flow.to.clone() };
        let labels = [flow.from.label(), to.label(), service, flow.protocol.clone(), port];
        let [sent, received] = flow.bytes_per_second;
        let values = match &flow.refused {
            Some(denial) => [None, None, None, Some(denial.packets as f64)],
            None => [Some(flow.open as f64), Some(sent), Some(received), None],
        };
        for (sum, value) in series.entry(labels).or_default().iter_mut().zip(values) {
            *sum = value.map(|value| value + sum.unwrap_or(0.0)).or(*sum);
        }
    }
    let mut page = MetricsWriter::default();
    for (index, (name, help)) in FAMILIES.into_iter().enumerate() {
        page.header(name, "gauge", help);
        for (labels, values) in &series {
            let keys = ["from", "to", "service", "protocol", "port"].into_iter();
            let labels: Vec<_> = keys.zip(labels.iter().map(String::as_str)).collect();
            values[index].into_iter().for_each(|value| page.sample(name, &labels, value));
        }
    }
    page.0
}

#[cfg(test)]
mod tests {
    use weft_proto::api::flows::FlowDenial;

    use super::*;

    fn sample() -> Flows {
        let end = |name: &str, port| FlowEndpoint {
            address: None,
            port,
            name: Some(name.to_owned()),
            dns_name: None,
        };
        let flow = Flow {
            from: end("shop/web", None),
            to: end("shop/db", Some(5432)),
            protocol: "tcp".to_owned(),
            open: 2,
            answered: true,
            bytes: [999, 1_234_567],
            bytes_per_second: [0.0, 45_600.0],
            ..Flow::default()
        };
        let (direction, rule) = ("ingress".to_owned(), "a rule".to_owned());
        let refused = Some(FlowDenial { direction, rule, packets: 3, ago_s: 5, audit: false });
        let refused = Flow { from: end("x/\u{1b}\"", None), refused, ..flow.clone() };
        Flows { flows: vec![refused, flow.clone(), flow], ..Flows::default() }
    }

    #[test]
    fn flows_as_a_table() {
        let text = render(&sample(), |_| "ALLOWED");
        let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
        let lines: Vec<_> = text.lines().map(words).collect();
        assert!(lines[1].ends_with("- DENIED (ingress, 3 packets, 5s ago): a rule"), "{text}");
        assert_eq!(lines[2], "ALLOWED shop/web shop/db 5432/tcp - 2 999 B 1.2 MB 0 B 46 kB");
        assert!(!text.contains('\u{1b}'));
    }

    #[test]
    fn a_terminal_can_rearrange_the_table() {
        let text = weft_commands::flow_layout::fit_flows(&render(&sample(), |_| "DENIED"), 80);
        assert!(
            text.starts_with("DENIED ") && text.contains("received 1.2 MB (46 kB/s)"),
            "{text}"
        );
    }

    #[test]
    fn flows_with_the_same_names_are_one_series() {
        let text = metrics(&sample());
        let samples: Vec<_> = text.lines().filter(|line| !line.starts_with('#')).collect();
        let labels = r#"{from="shop/web",to="shop/db",service="",protocol="tcp",port="5432"}"#;
        assert_eq!(samples[0], format!("weft_flow_open_connections{labels} 4"));
        assert!(samples.len() == 4 && samples[3].ends_with("} 3"), "{text}");
    }
}
