//! Fetches the flows that match the filters of `agent flows`.

use std::net::IpAddr;

use weft_commands::{FlowsArgs, Verdict};
use weft_proto::api::flows::{Flow, Flows, MAX_FLOWS};

use crate::client::{Client, ClientError, url_encode};

const DEFAULT_LIMIT: usize = 100;

/// Fetches the matching flows. The nodes apply the filters that they know before they truncate
/// their lists, and this function applies the rest.
pub(super) fn fetch(client: &Client, args: &FlowsArgs) -> Result<Flows, ClientError> {
    let default_limit = if args.follow { MAX_FLOWS } else { DEFAULT_LIMIT };
    let limit = args.limit.map_or(default_limit, |limit| limit as usize);
    let pod = args.pod.as_deref().unwrap_or_default();
    let pod = match &args.namespace {
        Some(namespace) if !pod.contains('/') && pod.parse::<IpAddr>().is_err() => {
            format!("{namespace}/{pod}")
        }
        _ => pod.to_owned(),
    };
    let path = format!(
        "/v1/flows?pod={}&node={}&all={}&refused={}&limit={}{}",
        url_encode(&pod),
        url_encode(args.node.as_deref().unwrap_or_default()),
        args.all,
        args.refused || args.verdict == [Verdict::Denied],
        if args.has_filter_flags() { MAX_FLOWS } else { limit },
        args.port.map(|port| format!("&port={}", port.number)).unwrap_or_default(),
    );
    let mut found: Flows = client.get_json_with_token(&path)?;
    found.flows.retain(|flow| matches_filter_flags(args, flow));
    found.truncated |= found.flows.len() > limit;
    found.flows.truncate(limit);
    Ok(found)
}

fn matches_filter_flags(args: &FlowsArgs, flow: &Flow) -> bool {
    let ends = [&flow.from, &flow.to].into_iter().chain(&flow.service);
    let mut namespaces = ends.filter_map(|end| Some(end.name.as_ref()?.split_once('/')?.0));
    args.namespace.as_ref().is_none_or(|wanted| namespaces.any(|it| it == wanted))
        && args.port.is_none_or(|port| {
            flow.to.port == Some(port.number)
                && port.protocol.is_none_or(|(name, _)| name == flow.protocol)
        })
        && (args.verdict.is_empty()
            || verdict_of(flow).is_some_and(|it| args.verdict.contains(&it)))
}

/// Returns a flow's verdict, or `None` while its first reply may still be in flight.
pub(super) fn verdict_of(flow: &Flow) -> Option<Verdict> {
    if flow.refused.is_some() {
        Some(Verdict::Denied)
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
