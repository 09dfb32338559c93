//! Traces one real packet through all nftables rules, including those of other software, like `nft
//! monitor trace`. The agent cannot send from inside a pod, so it waits for the pod to send a
//! packet.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;
use weft_netlink::codec::{attr, be16, be32, be64, ip, text};
use weft_netlink::socket::NetlinkError;
use weft_netlink::uapi::*;
use weft_nftables::expr::Rule;
use weft_nftables::layout::Stage;
use weft_nftables::render;
use weft_proto::Family;

use super::{Flow, Step};
use crate::Diagnostics;
use crate::kernel::routing::{Routing, netfilter_link_name};
use crate::tap::{self, Table};

/// Maximum time to wait for a packet, in seconds.
pub const MAX_WATCH_SECONDS: u8 = 30;
/// How long to collect a packet's nftables trace events after the first one. A packet traverses all
/// hooks without delay, so no events follow after this time.
const EVENT_WINDOW: Duration = Duration::from_millis(100);
/// Maximum number of nftables trace events that are collected for one packet.
const MAX_EVENTS: usize = 256;

/// A trace event: a packet matched a rule or reached the end of a chain.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Event {
    /// The trace ID, which is the same for all events of a packet.
    id: u32,
    /// Family and name of the table, for example `inet weft`.
    table: String,
    chain: String,
    /// The rule's handle; `None` at the end of a chain.
    rule: Option<u64>,
    verdict: &'static str,
    /// Source and destination. This field and the following ones are set only in the first event of
    /// a base chain.
    addresses: Option<(IpAddr, IpAddr)>,
    port: Option<u16>,
    oif: Option<String>,
}

pub(crate) fn decode(
    payload: &[u8],
    device: impl Fn(Option<&[u8]>) -> Option<String>,
) -> Option<Event> {
    let body = payload.get(4..)?;
    let verdict = match be32(attr(body, 4)?)? {
        NFT_TRACETYPE_POLICY if be32(attr(body, 16)?)? == 0 => "drop",
        NFT_TRACETYPE_POLICY => "accept",
        _ => render::parse_verdict(attr(body, 5)?)?.0,
    };
    let addresses = |header: &[u8]| {
        let (at, length) = if header.first()? >> 4 == 4 { (12, 4) } else { (8, 16) };
        let (from, to) = header.get(at..at + 2 * length)?.split_at(length);
        ip(from).zip(ip(to))
    };
    let port = |header: &[u8]| be16(header.get(2..)?);
    Some(Event {
        // The kernel writes the ID in host byte order, which is harmless because it is only
        // compared.
        id: be32(attr(body, 6)?)?,
        table: format!("{} {}", render::family_name(payload[0]), text(attr(body, 1)?)),
        chain: text(attr(body, 2)?),
        rule: attr(body, 3).and_then(be64),
        verdict,
        addresses: attr(body, 8).and_then(addresses),
        port: attr(body, 9).and_then(port),
        oif: device(attr(body, 12)),
    })
}

/// Converts the nftables trace events of one packet to the steps that `agent trace` prints. `own`
/// is the temporary table that marked the packet.
pub(crate) fn events_to_steps(events: &[Event], own: &str, flow: Flow) -> Vec<Step> {
    let mut steps = Vec::new();
    let seen = |passes, message| Step::new("seen", passes, message);
    let (mut from, mut to, mut port) = (flow.from, flow.to, flow.port);
    let (mut tables, mut last_accept) = (Vec::<&str>::new(), None::<&Event>);
    let location = |event: &Event| match event.rule {
        Some(handle) => format!("rule {handle} of chain {} {}", event.table, event.chain),
        None => format!("the policy of chain {} {}", event.table, event.chain),
    };
    for event in events {
        let by = || last_accept.map(|event| format!(" by {}", location(event))).unwrap_or_default();
        if let Some((source, destination)) = event.addresses {
            let new_port = event.port.unwrap_or(port);
            if (destination, new_port) != (to, port) {
                let message =
                    format!("its destination becomes {destination} port {new_port}{}", by());
                steps.push(Step {
                    dnat_to: Some((destination, new_port).into()),
                    ..seen(true, message)
                });
            }
            if source != from {
                steps.push(seen(true, format!("its source becomes {source}{}", by())));
            }
            (from, to, port) = (source, destination, new_port);
        }
        if event.table.ends_with(own) {
            continue;
        }
        if event.verdict == "drop" {
            let list = format!("`nft -a list chain {} {}`", event.table, event.chain);
            let message = match event.table.as_str() {
                "inet weft-policy" => "a packet is dropped by network policy".to_owned(),
                _ => format!("a packet is dropped by {}: {list}", location(event)),
            };
            steps.push(seen(false, message));
            return steps;
        }
        // A NAT rule has an accept verdict, and the next chain shows the translated packet.
        last_accept = Some(event).filter(|event| event.verdict == "accept" && event.rule.is_some());
        if !tables.contains(&event.table.as_str()) {
            tables.push(&event.table);
        }
    }
    let passes = if tables.is_empty() {
        "passes".to_owned()
    } else {
        format!("passes {}", tables.join(", "))
    };
    let reached = |chain| events.iter().find(|it| it.table.ends_with(own) && it.chain == chain);
    steps.push(match reached("leaving").and_then(|event| event.oif.as_ref()) {
        Some(device) => seen(true, format!("a packet {passes} and leaves by {device}")),
        None if reached("delivered").is_some() => {
            seen(true, format!("a packet {passes} and is delivered to this node"))
        }
        None => seen(
            false,
            format!(
                "a packet {passes} and goes no further: a route, rp_filter or iptables-legacy \
                 drops it"
            ),
        ),
    });
    steps
}

/// Waits for a packet of a flow and returns its steps. The list is empty if no packet arrived.
pub(crate) async fn watch(
    diagnostics: &Diagnostics,
    flow: Flow,
    seconds: u8,
) -> Result<Vec<Step>, String> {
    if flow.from.is_ipv4() != flow.to.is_ipv4() {
        return Err("the two addresses are of different families".to_owned());
    }
    let (result_tx, result_rx) = oneshot::channel();
    tap::spawn(diagnostics, move || {
        let seen =
            trace_packet(flow, Duration::from_secs(seconds.min(MAX_WATCH_SECONDS).into()), || {
                !result_tx.is_closed()
            });
        let _ = result_tx.send(seen);
    })?;
    result_rx.await.map_err(|error| error.to_string())?.map_err(|why| tap::rejection_message(&why))
}

fn trace_packet(
    flow: Flow,
    timeout: Duration,
    is_needed: impl Fn() -> bool,
) -> Result<Vec<Step>, NetlinkError> {
    let trace_rule = || {
        let rule = Rule::default().family(Family::of(flow.to)).source(flow.from.into());
        let rule = rule.destination(flow.to.into()).l4proto(flow.protocol);
        // Rate limited, because every rule that a marked packet matches generates a message.
        rule.dport(flow.port, flow.port).limit(2, 1).trace()
    };
    let start = || {
        // The postrouting and input rules do nothing, but their chains show how far a marked packet
        // got.
        let ends = [Stage::TapLeaving, Stage::TapDelivered].map(|place| (place, Rule::default()));
        let marks = [Stage::TapArriving, Stage::TapMade].map(|place| (place, trace_rule()));
        Table::new(marks.into_iter().chain(ends).collect())
    };
    let (routing, mut deadline) = (Routing::open()?, Instant::now() + timeout);
    let (mut events, mut own) = (Vec::<Event>::new(), String::new());
    tap::listen(tap::open_netfilter()?, Some(NFNLGRP_NFTRACE), start, |table, message| {
        let message =
            message.filter(|(kind, _)| *kind == nfnl_msg_type(NFNL_SUBSYS_NFTABLES, NFT_MSG_TRACE));
        if let Some(event) =
            message.and_then(|(_, it)| decode(it, |index| netfilter_link_name(&routing, index)))
        {
            let marked = event.table.ends_with(&table.name)
                && event.rule.is_some()
                && ["arriving", "made"].contains(&event.chain.as_str());
            match events.first() {
                None if marked => {
                    own.clone_from(&table.name);
                    deadline = Instant::now() + EVENT_WINDOW;
                    events.push(event);
                }
                // The next packet may have the same id.
                Some(first) if first.id == event.id && marked => return false,
                Some(first) if first.id == event.id => events.push(event),
                _ => {}
            }
        }
        Instant::now() < deadline && events.len() < MAX_EVENTS && is_needed()
    })?;
    Ok(if events.is_empty() { Vec::new() } else { events_to_steps(&events, &own, flow) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_packet_lost_between_chains_does_not_pass() {
        let address = IpAddr::from([10, 32, 0, 2]);
        let flow = Flow { from: address, to: address, protocol: 6, port: 80, is_translated: false };
        let event =
            |table: &str| Event { table: table.into(), verdict: "accept", ..Event::default() };
        let mut events = vec![event("inet tap"), event("inet weft")];
        assert!(!events_to_steps(&events, "tap", flow)[0].passes);
        events.push(Event {
            oif: Some("eth0".into()),
            chain: "leaving".into(),
            ..event("inet tap")
        });
        assert_eq!(
            events_to_steps(&events, "tap", flow)[0].message,
            "a packet passes inet weft and leaves by eth0"
        );
    }
}
