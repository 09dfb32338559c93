//! Fuzzes the inputs of the web UI and `agent flows`: queries and responses between nodes, and
//! conntrack entries.

use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::json;
use weft_api::backend::StatusBackend;
use weft_diagnose::flows::inspect::{flows_from_entries, merge_flows};
use weft_diagnose::ui::inspect;
use weft_netlink::codec::{Writer, attrs};
use weft_proto::api::flows::{Flow, FlowDenial, FlowEndpoint, Flows};
use weft_proto::api::network::{NodeReport, Path};
use weft_proto::api::{Condition, Health, NodeSummary, Reason};
use weft_status::flows::{metrics, render};

use super::backend::CountingBackend;

pub(super) fn queries() -> Vec<Vec<u8>> {
    let flows = r#"{"flows":{"pod":"shop/","refused":true,"limit":5}}"#;
    [r#""paths""#, r#""faults""#, r#""details""#, r#""pods""#, flows].map(Into::into).into()
}

/// A query that parses must survive a round trip.
pub(super) fn query(bytes: &[u8]) {
    if let Some(written) = inspect::reencode_request(bytes) {
        assert_eq!(inspect::reencode_request(&written).as_ref(), Some(&written));
    }
}

pub(super) fn responses() -> Vec<Vec<u8>> {
    let end = |last| FlowEndpoint {
        address: Some([10, 32, 0, last].into()),
        port: Some(80),
        name: Some("a/\u{1b}b\n".to_owned()),
        dns_name: None,
    };
    let flow = |node: &str, refused: bool| Flow {
        node: node.to_owned(),
        from: end(1),
        to: end(2),
        service: Some(end(3)),
        bytes: [u64::MAX, 1],
        bytes_per_second: [1e308, -1.0],
        refused: refused.then(|| FlowDenial { ago_s: u64::MAX, ..FlowDenial::default() }),
        ..Flow::default()
    };
    let flows = vec![flow("n1", false), flow("n2", false), flow("n2", true), Flow::default()];
    let report = |name: &str, answers| {
        let conditions = vec![Condition::new(Health::Broken, Reason::Exhausted, "full", "grow")];
        NodeReport {
            canary: None,
            summary: NodeSummary {
                name: name.to_owned(),
                answers,
                conditions,
                ..Default::default()
            },
            leases: u64::MAX,
            paths: vec![Path { to: "n2".to_owned(), ..Path::default() }],
            ..NodeReport::default()
        }
    };
    let flows = json!(Flows { flows, truncated: true, notes: vec!["a note".to_owned()] });
    let reports = json!([report("n1", true), report("n2", false), report("n3", true)]);
    [flows, reports].map(|json| json.to_string().into()).into()
}

/// Fuzzes the flows of other nodes, or a list of their reports. Lists must stay bounded, and their
/// text must neither control a terminal nor inject a line into the metrics.
pub(super) fn response(bytes: &[u8]) {
    const FLOW_LIMIT: usize = 3;
    if let Ok(mut all) = serde_json::from_slice::<Flows>(bytes) {
        all.flows = merge_flows(all.flows, FLOW_LIMIT);
        assert!(
            all.flows.len() <= FLOW_LIMIT && all.flows.is_sorted_by_key(|it| it.refused.is_none())
        );
        assert!(!render(&all, |_| "-").contains(|c: char| c.is_control() && c != '\n'));
        let is_ours = |line: &str| line.starts_with("# ") || line.starts_with("weft_flow_");
        assert!(metrics(&all).lines().all(is_ours));
    }
    if let Ok(reports) = serde_json::from_slice::<Vec<NodeReport>>(bytes) {
        let report_count = reports.len();
        assert!(
            inspect::network(&CountingBackend::default().status(), reports).nodes.len()
                <= report_count
        );
    }
}

/// Seed inputs: two connections of one flow in each family, with counters that overflow when they
/// are added.
pub(super) fn tables() -> Vec<Vec<u8>> {
    let table = |first: u16, ends: [IpAddr; 2]| {
        let entry = |w: &mut Writer| {
            for (kind, [from, to]) in [(1, ends), (2, [ends[1], ends[0]])] {
                w.nest(kind, |w| {
                    w.nest(1, |w| {
                        w.attr_ip(first, from);
                        w.attr_ip(first + 1, to);
                    });
                    w.nest(2, |w| {
                        w.attr_u8(1, 6);
                        w.attr(2, &[0, 80]);
                        w.attr(3, &[0, 80]);
                    });
                });
            }
            w.attr_be32(3, 2);
            w.nest(4, |w| w.nest(1, |w| w.attr_u8(1, 3)));
            [9, 10].into_iter().for_each(|kind| w.nest(kind, |w| w.attr(2, &[0xff; 8])));
        };
        let mut w = Writer::default();
        (0..2).for_each(|_| w.nest(1, entry));
        w.bytes().to_vec()
    };
    let v6 = |last: u16| IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, last]);
    vec![table(1, [1, 2].map(|last| [10, 32, 0, last].into())), table(3, [1, 2].map(v6))]
}

/// Fuzzes conntrack entries, each in an attribute. No entry may be counted twice, and every flow
/// must have an end in the pod CIDR.
pub(super) fn entries(bytes: &[u8]) {
    let ranges: Vec<IpNet> =
        ["10.32.0.0/12", "fd00::/64"].iter().flat_map(|it| it.parse()).collect();
    let flows = flows_from_entries(&ranges, attrs(bytes).map(|(_, entry)| entry));
    assert!(flows.iter().map(|flow| flow.connections).sum::<u64>() <= attrs(bytes).count() as u64);
    let inside =
        |end: &FlowEndpoint| end.address.is_some_and(|ip| ranges.iter().any(|it| it.contains(&ip)));
    for flow in flows {
        assert!(flow.open <= flow.connections && (inside(&flow.from) || inside(&flow.to)));
    }
}
