//! Follows one real packet through the rules of all programs that use nftables, as `nft monitor
//! trace` does. The agent cannot send from inside a pod, so it waits for a packet of the pod's own.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;
use weft_netlink::codec::{attr, be16, be32, be64, ip, text};
use weft_netlink::nft::expr::Rule;
use weft_netlink::socket::Refused;
use weft_proto::Family;

use super::{Flow, Step};
use crate::daemon::App;
use crate::diagnose::kernel::nftables;
use crate::diagnose::kernel::routing::{Routing, named};
use crate::diagnose::tap::{self, Place, Table};

/// Longest wait for a packet, in seconds.
pub(crate) const LONGEST: u8 = 30;
/// `NFNLGRP_NFTRACE` and `NFT_MSG_TRACE`.
const GROUP: u32 = 9;
const TRACE: u16 = 10 << 8 | 17;
/// `NFT_TRACETYPE_POLICY`.
const POLICY: u32 = 1;
/// A packet passes all hooks at once: nothing comes of it after this.
const PASSED: Duration = Duration::from_millis(100);
/// Most events of one packet.
const EVENTS: usize = 256;

/// A packet has matched a rule, or come to the end of a chain.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::diagnose) struct Event {
    /// The same for all events of a packet.
    id: u32,
    /// `inet weft`.
    table: String,
    chain: String,
    /// The rule's handle; `None` at the end of a chain.
    rule: Option<u64>,
    verdict: &'static str,
    /// Source and destination. These and what follows come only with the first event of a base chain.
    addresses: Option<(IpAddr, IpAddr)>,
    port: Option<u16>,
    leaves_by: Option<String>,
}

pub(in crate::diagnose) fn decode(
    payload: &[u8],
    device: impl Fn(Option<&[u8]>) -> Option<String>,
) -> Option<Event> {
    let body = payload.get(4..)?;
    let verdict = match be32(attr(body, 4)?)? {
        POLICY if be32(attr(body, 16)?)? == 0 => "drop",
        POLICY => "accept",
        _ => nftables::verdict(attr(body, 5)?)?.0,
    };
    let addresses = |header: &[u8]| {
        let (at, length) = if header.first()? >> 4 == 4 { (12, 4) } else { (8, 16) };
        let (from, to) = header.get(at..at + 2 * length)?.split_at(length);
        ip(from).zip(ip(to))
    };
    let port = |header: &[u8]| be16(header.get(2..)?);
    Some(Event {
        // The kernel writes it in its own byte order; it is only compared.
        id: be32(attr(body, 6)?)?,
        table: format!("{} {}", nftables::family(payload[0]), text(attr(body, 1)?)),
        chain: text(attr(body, 2)?),
        rule: attr(body, 3).and_then(be64),
        verdict,
        addresses: attr(body, 8).and_then(addresses),
        port: attr(body, 9).and_then(port),
        leaves_by: device(attr(body, 12)),
    })
}

/// What became of the packet of these events. `own` is the table that has marked it.
pub(in crate::diagnose) fn steps(events: &[Event], own: &str, flow: Flow) -> Vec<Step> {
    let mut steps = Vec::new();
    let seen = |passes, message| Step::new("seen", passes, message);
    let (mut from, mut to, mut port) = (flow.from, flow.to, flow.port);
    let (mut tables, mut decided) = (Vec::<&str>::new(), None::<&Event>);
    let place = |event: &Event| match event.rule {
        Some(handle) => format!("rule {handle} of chain {} {}", event.table, event.chain),
        None => format!("the policy of chain {} {}", event.table, event.chain),
    };
    for event in events {
        let by = || decided.map(|event| format!(" by {}", place(event))).unwrap_or_default();
        if let Some((source, destination)) = event.addresses {
            let now = event.port.unwrap_or(port);
            if (destination, now) != (to, port) {
                let message = format!("its destination becomes {destination} port {now}{}", by());
                steps
                    .push(Step { becomes: Some((destination, now).into()), ..seen(true, message) });
            }
            if source != from {
                steps.push(seen(true, format!("its source becomes {source}{}", by())));
            }
            (from, to, port) = (source, destination, now);
        }
        if event.table.ends_with(own) {
            continue;
        }
        if event.verdict == "drop" {
            let list = format!("`nft -a list chain {} {}`", event.table, event.chain);
            let message = match event.table.as_str() {
                "inet weft-policy" => "a packet is dropped by network policy".to_owned(),
                _ => format!("a packet is dropped by {}: {list}", place(event)),
            };
            steps.push(seen(false, message));
            return steps;
        }
        // A rule that translates accepts, and the next chain shows the result.
        decided = Some(event).filter(|event| event.verdict == "accept" && event.rule.is_some());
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
    steps.push(match reached("leaving").and_then(|event| event.leaves_by.as_ref()) {
        Some(device) => seen(true, format!("a packet {passes} and leaves by {device}")),
        None if reached("delivered").is_some() => {
            seen(true, format!("a packet {passes} and is delivered to this node"))
        }
        None => seen(
            false,
            format!(
                "a packet {passes} and goes no further: a route, rp_filter or iptables-legacy ends it"
            ),
        ),
    });
    steps
}

/// Waits for a packet of a flow; what became of it, or nothing if none came.
pub(in crate::diagnose) async fn watch(
    app: &App,
    flow: Flow,
    seconds: u8,
) -> Result<Vec<Step>, String> {
    if flow.from.is_ipv4() != flow.to.is_ipv4() {
        return Err("the two addresses are of different families".to_owned());
    }
    let (tell, told) = oneshot::channel();
    tap::spawn(app, move || {
        let seen =
            follow(flow, Duration::from_secs(seconds.min(LONGEST).into()), || !tell.is_closed());
        let _ = tell.send(seen);
    })?;
    told.await.map_err(|error| error.to_string())?.map_err(|why| tap::refusal(&why))
}

fn follow(flow: Flow, patience: Duration, wanted: impl Fn() -> bool) -> Result<Vec<Step>, Refused> {
    let marking = || {
        let rule = Rule::default().family(Family::of(flow.to)).source(flow.from.into());
        let rule = rule.destination(flow.to.into()).l4proto(flow.protocol);
        // Limited, because every rule that a marked packet matches costs a message.
        rule.dport(flow.port, flow.port).limit(2, 1).trace()
    };
    let start = || {
        // The last two do nothing, but their chains tell where a marked packet has got to.
        let ends = [Place::Leaving, Place::Delivered].map(|place| (place, Rule::default()));
        let marks = [Place::Arriving, Place::Made].map(|place| (place, marking()));
        Table::new(marks.into_iter().chain(ends).collect())
    };
    let (routing, mut deadline) = (Routing::open()?, Instant::now() + patience);
    let (mut events, mut own) = (Vec::<Event>::new(), String::new());
    tap::listen(tap::netfilter()?, Some(GROUP), start, |table, message| {
        let message = message.filter(|(kind, _)| *kind == TRACE);
        if let Some(event) = message.and_then(|(_, it)| decode(it, |index| named(&routing, index)))
        {
            let marked = event.table.ends_with(&table.name)
                && event.rule.is_some()
                && ["arriving", "made"].contains(&event.chain.as_str());
            match events.first() {
                None if marked => {
                    own.clone_from(&table.name);
                    deadline = Instant::now() + PASSED;
                    events.push(event);
                }
                // The next packet may have the same id.
                Some(first) if first.id == event.id && marked => return false,
                Some(first) if first.id == event.id => events.push(event),
                _ => {}
            }
        }
        Instant::now() < deadline && events.len() < EVENTS && wanted()
    })?;
    Ok(if events.is_empty() { Vec::new() } else { steps(&events, &own, flow) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_packet_that_vanishes_between_the_chains_has_not_passed() {
        let address = IpAddr::from([10, 32, 0, 2]);
        let flow = Flow { from: address, to: address, protocol: 6, port: 80 };
        let event =
            |table: &str| Event { table: table.into(), verdict: "accept", ..Event::default() };
        let mut events = vec![event("inet tap"), event("inet weft")];
        assert!(!steps(&events, "tap", flow)[0].passes);
        events.push(Event {
            leaves_by: Some("eth0".into()),
            chain: "leaving".into(),
            ..event("inet tap")
        });
        assert_eq!(
            steps(&events, "tap", flow)[0].message,
            "a packet passes inet weft and leaves by eth0"
        );
    }
}
