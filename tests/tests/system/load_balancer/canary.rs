//! The canary's probes through a LoadBalancer IP or an egress IP.

use anyhow::{Context, ensure};
use weft_proto::Family;
use weft_proto::api::Reason;
use weft_proto::api::canary::{CheckState, PodPath};
use weft_tests::conditions::{CONDITION_TIMEOUT, find_condition, wait_condition, wait_healthy};
use weft_tests::{Result, wait_until};

use super::egress::{self, EGRESS_IP};
use super::environment::add_rule;
use super::lab::{Lab, VIP};
use crate::canary::testbed::canary_status;
use crate::service_proxy::lab::request;

/// Two peers, two families and two protocols.
pub(crate) const CHECK_COUNT: usize = 8;

/// Waits until each node has this many checks of a virtual IP, and has verified them.
pub(crate) fn wait_verified(lab: &Lab, count: usize) -> Result {
    for node in lab.cluster.nodes() {
        wait_until(&format!("{count} checks on {}", node.plan.name), CONDITION_TIMEOUT, || {
            let mut results = canary_status(node)?.results;
            results.retain(|result| result.check.path == PodPath::VirtualIp);
            let is_verified = results.iter().all(|result| result.state == CheckState::Verified);
            ensure!(is_verified && results.len() == count, "{results:?}");
            Ok(true)
        })?;
    }
    Ok(())
}

/// Adds a rule that harms only virtual IPs to a node, and checks that n1 names it until it is removed.
fn check_rule_is_named(lab: &Lab, number: usize, hook: &str, rule: &str, lost: &str) -> Result {
    add_rule(&lab.node(number).netns(), &format!("{hook} priority 0"), rule)?;
    // Only a change to n1 itself makes its canary run before the next periodic round.
    add_rule(&lab.node(1).netns(), "input priority 0", "counter")?;
    let (node, chain) = (format!("on n{number}, rule "), format!("inet environment {hook} "));
    let parts = ["fail through a virtual IP", &node, &chain];
    wait_until("the message to name the rule", CONDITION_TIMEOUT, || {
        let status = lab.node(1).status()?;
        let failure = find_condition(&status, &Reason::PodPathFailing).context("no failure")?;
        let message = &failure.message;
        ensure!(parts.iter().all(|part| message.contains(part)), "{message}");
        ensure!(message.ends_with(lost), "{message}");
        Ok(true)
    })?;
    lab.node(number).exec(&["nft", "delete table inet environment"])?;
    wait_verified(lab, CHECK_COUNT)
}

#[test]
fn a_rule_on_either_node_is_named_and_no_probe_reaches_the_lan() -> Result {
    let lab = Lab::with_service()?;
    let counter = "ip daddr 192.88.99.254 counter; ip saddr 192.88.99.254 counter; ip6 daddr 3fff:fff::1 counter";
    add_rule(&lab.outside(), "prerouting priority raw", counter)?;
    wait_verified(&lab, CHECK_COUNT)?;
    check_rule_is_named(
        &lab,
        1,
        "forward",
        "oifname eth0 ip saddr 172.31.117.200 drop",
        "drops its reply",
    )?;
    check_rule_is_named(
        &lab,
        2,
        "forward",
        "iifname weft-vx ip6 saddr != fd00:77::/48 drop",
        "drops it",
    )?;
    let counters = lab.outside().exec(&["nft", "list table inet environment"])?;
    ensure!(counters.matches("packets 0 ").count() == 3, "{counters}");

    lab.set_forwarding("web", "Proxy")?;
    wait_verified(&lab, 0)?;
    wait_healthy(lab.cluster.nodes())
}

#[test]
fn the_rules_in_the_hint_restore_the_connections() -> Result {
    let lab = Lab::start(&[])?;
    lab.create_service_for("b")?;
    lab.wait_direct_to(VIP, &[2])?;
    lab.move_to(VIP, 1)?;
    wait_verified(&lab, CHECK_COUNT)?;
    // In the forward hook, the packets to the next node no longer have the virtual IP as their destination.
    let node = lab.node(1);
    let rule =
        "oifname weft-vx ip saddr != 10.32.0.0/12 drop; ct original ip daddr 172.31.117.200 drop";
    add_rule(&node.netns(), "forward priority 0", rule)?;
    let hint = wait_condition(node, &Reason::PodPathFailing)?.hint;
    let to = VIP.at(Family::V4)?;
    ensure!(request(&lab.outside(), to).is_err(), "the rule has no effect");
    for rule in hint.split('\'').filter(|part| part.ends_with(" accept")) {
        node.exec(&["nft", &format!("insert rule inet environment forward {rule}")])?;
    }
    request(&lab.outside(), to).context(hint)?;
    wait_verified(&lab, CHECK_COUNT)
}

#[test]
fn an_egress_ip_is_checked_too() -> Result {
    let lab = Lab::start(&[])?;
    let _server = egress::configure(&lab, EGRESS_IP)?;
    wait_verified(&lab, CHECK_COUNT)?;
    check_rule_is_named(
        &lab,
        1,
        "forward",
        "iifname weft-vx oifname eth0 ip saddr != 10.32.0.0/12 drop",
        "drops its reply",
    )
}
