//! Traces one real packet through all nftables rules, including those of other software, like `nft
//! monitor trace`. The agent cannot send from inside a pod, so it waits for the pod to send a
//! packet.

use std::time::Duration;

use tokio::sync::oneshot;
use weft_canary::kernel::routing::Routing;
use weft_canary::nftrace::{self, Event, Limits};
use weft_canary::tap;
use weft_netlink::socket::NetlinkError;
use weft_nftables::expr::Rule;
use weft_proto::Family;

use super::{Flow, Step};
use crate::{Diagnostics, spawn_tap};

/// Maximum time to wait for a packet, in seconds.
pub const MAX_WATCH_SECONDS: u8 = 30;

/// Converts the nftables trace events of one packet to the steps that `agent trace` prints. `own`
/// is the temporary table that marked the packet.
pub(crate) fn events_to_steps(events: &[Event], own: &str, flow: Flow) -> Vec<Step> {
    let mut steps = Vec::new();
    let seen = |passes, message| Step::new("seen", passes, message);
    let (mut from, mut to, mut port) = (flow.from, flow.to, flow.port);
    let (mut tables, mut last_accept) = (Vec::<&str>::new(), None::<&Event>);
    for event in events {
        let by = || last_accept.map_or_default(|event| format!(" by {}", event.location()));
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
            let list = event.list_command();
            let message = match event.table.as_str() {
                "inet weft-policy" => "a packet is dropped by network policy".to_owned(),
                _ => format!("a packet is dropped by {}: {list}", event.location()),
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
    spawn_tap(diagnostics, move || {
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
    let selector = || {
        let rule = Rule::default().family(Family::of(flow.to)).source(flow.from.into());
        let rule = rule.destination(flow.to.into()).l4proto(flow.protocol);
        vec![rule.dport(flow.port, flow.port)]
    };
    let limits = Limits { timeout, packets: 1 };
    let (own, packets) = nftrace::collect(&Routing::open()?, selector, limits, is_needed)?;
    Ok(packets.first().map_or_default(|events| events_to_steps(events, &own, flow)))
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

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
