//! Fetches the flows that match the filters of `agent flows`.

use weft_commands::{FlowsArgs, Verdict};
use weft_diagnose::flows::add_missing_flows;
use weft_proto::api::flows::{Flow, Flows, MAX_FLOWS};
use weft_proto::api::routes::Route;

use super::filter::Filter;
use crate::client::{Client, ClientError, url_encode};
use crate::diagnose::endpoints::namespace_of;

const DEFAULT_LIMIT: usize = 100;

/// Fetches the matching flows. The nodes apply the filters that they know before they truncate
/// their lists, and this function applies the rest.
pub(super) fn fetch(
    client: &Client,
    args: &FlowsArgs,
    filter: &Filter,
) -> Result<Flows, ClientError> {
    let default_limit = if args.follow { MAX_FLOWS } else { DEFAULT_LIMIT };
    let limit = args.limit.map_or(default_limit, |limit| limit as usize);
    let query = |pattern: &str, port: Option<u16>, limit: usize| {
        client.get_json::<Flows>(Route::Flows.query(format!(
            "pod={}&node={}&all={}&refused={}&limit={limit}{}",
            url_encode(pattern),
            url_encode(args.node.as_deref().unwrap_or_default()),
            args.all,
            args.refused || matches!(args.verdict[..], [Verdict::Denied | Verdict::Audited]),
            port.map_or_default(|port| format!("&port={port}")),
        )))
    };
    let port = args.port.map(|port| port.number);
    let is_filtered_here = args.has_filter_flags() || filter.is_exact();
    let mut found = query(&filter.pattern, port, if is_filtered_here { MAX_FLOWS } else { limit })?;
    if !filter.services.is_empty() {
        // The nodes do not know which flows go to a Service's endpoints.
        let Flows { flows, truncated, mut notes } =
            query("", port.or(filter.only_service_port()), MAX_FLOWS)?;
        add_missing_flows(&mut found.flows, flows);
        notes.retain(|note| !found.notes.contains(note));
        found.notes.extend(notes);
        found.notes.extend(truncated.then(|| {
            format!(
                "flows to the Service's endpoints were only searched in the first {MAX_FLOWS} \
                 flows: add --verdict denied, or filter by pod"
            )
        }));
    }
    found.notes.extend(filter.notes.iter().cloned());
    found.flows.retain(|flow| filter.matches(flow) && matches_filter_flags(args, filter, flow));
    found.truncated |= found.flows.len() > limit;
    found.flows.truncate(limit);
    Ok(found)
}

fn matches_filter_flags(args: &FlowsArgs, filter: &Filter, flow: &Flow) -> bool {
    let ends = [&flow.from, &flow.to].into_iter().chain(&flow.service);
    let services = filter.services_of(flow).map(|service| &service.name);
    let names = ends.filter_map(|end| end.name.as_ref()).chain(services);
    let mut namespaces = names.filter_map(|name| namespace_of(name));
    args.namespace.as_ref().is_none_or(|wanted| namespaces.any(|namespace| namespace == wanted))
        && args.port.is_none_or(|port| {
            flow.to.port == Some(port.number)
                && port.protocol.is_none_or(|(name, _)| name == flow.protocol)
        })
        && (args.verdict.is_empty()
            || verdict_of(flow).is_some_and(|it| args.verdict.contains(&it)))
}

/// Returns a flow's verdict, or `None` while its first reply may still be in flight.
pub(super) fn verdict_of(flow: &Flow) -> Option<Verdict> {
    if let Some(denial) = &flow.refused {
        Some(if denial.audit { Verdict::Audited } else { Verdict::Denied })
    } else if flow.is_failing() {
        Some(Verdict::Unanswered)
    } else {
        // A flow that is unanswered but not failing is one-way UDP.
        (flow.answered
            || flow.unanswered > 0
            || flow.to.address.is_some_and(|it| it.is_multicast()))
        .then_some(Verdict::Allowed)
    }
}

pub(super) fn verdict_label(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Allowed => "ALLOWED",
        Verdict::Denied => "DENIED",
        Verdict::Unanswered => "UNANSWERED",
        Verdict::Audited => "AUDITED",
    }
}
