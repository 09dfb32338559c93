//! Without addresses, the load balancer's threads sleep, but still react to events.

use std::time::Duration;

use anyhow::Context;
use weft_tests::{Node, Result, WAIT_TIMEOUT, wait_until};

use super::lab::{ALL_NODES, Lab, VIP};

/// Shorter than the fallback timer of an idle thread, so that only an event can meet it.
const REACTION_TIMEOUT: Duration = Duration::from_secs(5);
const SAMPLE_WINDOW: Duration = Duration::from_secs(1);
/// A thread that polls at the pace of the elections wakes up ten times in a window.
const MAX_WAKEUPS_PER_WINDOW: u64 = 3;

/// Returns how often the load balancer's threads have gone to sleep.
fn count_wakeups(node: &Node) -> Result<u64> {
    let mut counts = Vec::new();
    for thread in std::fs::read_dir(format!("/proc/{}/task", node.agent()?.pid()))? {
        let status = std::fs::read_to_string(thread?.path().join("status")).unwrap_or_default();
        let field = |name| status.lines().find_map(|line| Some(line.strip_prefix(name)?.trim()));
        if matches!(field("Name:"), Some("balancer" | "layer2")) {
            counts.push(field("voluntary_ctxt_switches:").context("no counter")?.parse()?);
        }
    }
    counts.into_iter().reduce(u64::saturating_add).context("the threads are not running")
}

fn wait_idle(node: &Node) -> Result {
    wait_until("the load balancer's threads to sleep", WAIT_TIMEOUT, || {
        let before = count_wakeups(node)?;
        // This sleep is the measurement window, not a wait for a condition.
        std::thread::sleep(SAMPLE_WINDOW);
        Ok(count_wakeups(node)? - before <= MAX_WAKEUPS_PER_WINDOW)
    })
    .map(drop)
}

fn wait_responder(node: &Node, what: &str, accept: impl Fn(&str) -> bool) -> Result {
    wait_until(what, REACTION_TIMEOUT, || {
        Ok(accept(&node.exec(&["nft", "list table netdev weft-lb"])?))
    })
    .map(drop)
}

#[test]
fn an_idle_load_balancer_wakes_up_for_damage_addresses_and_interfaces() -> Result {
    let lab = Lab::start(&[])?;
    let node = lab.node(1);
    let has_election = |table: &str| table.contains("chain ingress-");
    wait_idle(node)?;
    node.exec(&["nft", "add chain netdev weft-lb foreign"])?;
    wait_responder(node, "the repair", |table| !table.contains("foreign"))?;

    wait_idle(node)?;
    lab.create_service()?;
    for number in ALL_NODES {
        wait_responder(lab.node(number), "the election for a new address", has_election)?;
    }
    lab.wait_direct(VIP)?;

    node.netns().ip("link set eth0 down\n")?;
    wait_responder(node, "the end of the election", |table| !has_election(table))?;
    wait_idle(node)?;
    node.netns().ip("link set eth0 up\n")?;
    wait_responder(node, "the election on the restored interface", has_election)
}
