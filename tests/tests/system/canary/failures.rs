//! Status reports an outage whatever its cause, and names the place.

use std::time::Duration;

use anyhow::{Context, ensure};
use weft_proto::api::{Health, Reason};
use weft_tests::conditions::{CONDITION_TIMEOUT, find_condition, wait_healthy};
use weft_tests::{Cluster, Node, Result, wait_until};

use super::testbed::{HostChange, Testbed, wait_verified};
use crate::diagnose::wait_for_output;

/// Waits for a `PodPathFailing` condition that contains all `parts`.
pub(super) fn wait_for_failure(node: &Node, parts: &[&str]) -> Result {
    wait_for_failure_within(node, parts, CONDITION_TIMEOUT)
}

pub(super) fn wait_for_failure_within(node: &Node, parts: &[&str], timeout: Duration) -> Result {
    let mut text = String::new();
    let elapsed = wait_until(&format!("a failure with {parts:?}"), timeout, || {
        let status = node.status()?;
        let found = find_condition(&status, &Reason::PodPathFailing);
        let found = found.with_context(|| format!("{:?}", status.canary))?;
        text = format!("{}; {}", found.message, found.hint);
        ensure!(parts.iter().all(|part| text.contains(part)), "{text}");
        Ok(status.health != Health::Ok)
    })?;
    println!("after {elapsed:.1?}: {text}");
    Ok(())
}

pub(super) fn check_outages(cases: &[(HostChange, &[&str])]) -> Result {
    let testbed = Testbed::start()?;
    for (change, expected) in cases {
        testbed.wait_verified()?;
        testbed.shell(&change.apply)?;
        wait_for_failure(testbed.node(), expected).context(change.apply.clone())?;
        ensure!(!testbed.broken_paths()?.is_empty(), "pods work despite {change:?}");
        testbed.shell(&change.undo)?;
    }
    testbed.wait_for_pods()?;
    wait_healthy(testbed.cluster.nodes())
}

pub(super) fn filter(hook: &str, rule: &str) -> HostChange {
    HostChange::nftables(&format!("filter hook {hook} priority -150; {rule}"))
}

#[test]
fn an_nftables_rule_is_named() -> Result {
    let rule = "on n1, rule 2 of chain inet other wall";
    let proxy = "nat hook prerouting priority -100; iifname weft-vx fib daddr type != local meta l4proto tcp redirect to 7892";
    check_outages(&[
        (
            filter("forward", "ip6 daddr fc00::/7 meta l4proto udp drop"),
            &[
                "within the node (ipv6/udp)",
                rule,
                "drops it",
                "`nft -a list chain inet other wall`",
            ],
        ),
        (
            filter("forward", "ct status dnat meta l4proto tcp reject with tcp reset"),
            &["fail to the API server's Service.", rule],
        ),
        (
            filter("forward", "iifname eth0 meta l4proto udp drop"),
            &["fail out through SNAT (ipv4/udp).", rule, "drops its reply"],
        ),
        (
            filter("postrouting", "oifname eth0 tcp flags syn drop"),
            &["out through SNAT (ipv4/tcp)", rule],
        ),
        (HostChange::nftables(proxy), &[rule, "redirects it to", ":7892"]),
        (filter("input", "udp dport 6784 drop"), &[rule, "drops its VXLAN packet"]),
    ])
}

#[test]
fn a_routing_rule_or_the_last_known_point_is_named() -> Result {
    let ip = |command| HostChange::with_verbs(command, ["add", "del"]);
    let wrong_snat =
        "nat hook postrouting priority 50; iifname \"weft*\" oifname eth0 snat ip to 172.31.117.99";
    check_outages(&[
        (
            ip("ip rule % pref 100 not iif lo blackhole"),
            &["on n1, the routing rule", "100: not iif lo blackhole"],
        ),
        (
            ip(
                "ip route % prohibit 172.16.0.0/12 table 7; ip rule % pref 100 from 10.32.0.0/12 lookup 7",
            ),
            &["out through SNAT", "lookup 7", "prohibit 172.16.0.0/12"],
        ),
        (
            HostChange::nftables(
                "filter hook prerouting priority -300; ip saddr 10.32.0.0/12 meta l4proto udp notrack",
            ),
            &["out through SNAT (ipv4/udp)", "eth0 without SNAT"],
        ),
        (HostChange::nftables(wrong_snat), &["last seen leaving through eth0, from 172.31.117.99"]),
    ])
}

#[test]
fn a_drop_in_iptables_legacy_is_a_failure() -> Result {
    let change =
        HostChange::with_verbs("iptables-legacy -w % FORWARD -p udp -j DROP", ["-A", "-D"]);
    check_outages(&[(change, &["on n1, it was last seen ", "forward", "iptables-legacy-save"])])
}

#[test]
fn a_rule_that_also_cuts_the_mesh_is_named() -> Result {
    let rule = "on n1, rule 2 of chain inet other wall";
    check_outages(&[
        (filter("input", "iifname eth0 meta l4proto udp drop"), &["to pods on n2", rule]),
        (filter("output", "oifname eth0 meta l4proto udp drop"), &["to pods on n2", rule]),
    ])
}

#[test]
fn a_drop_that_also_blocks_the_host_is_a_failure() -> Result {
    let legacy = "iptables-legacy -w -t mangle % POSTROUTING -o eth0 -p tcp -j DROP";
    check_outages(&[
        (HostChange::tc_drop("eth0", "egress"), &["out through SNAT", "eth0 does not send it"]),
        (
            HostChange::tc_drop("eth0", "ingress"),
            &["out through SNAT", "its reply arrives on eth0"],
        ),
        (
            HostChange::with_verbs(legacy, ["-A", "-D"]),
            &["out through SNAT", "iptables-legacy-save"],
        ),
    ])
}

#[test]
fn a_rule_that_spares_private_addresses_is_named() -> Result {
    let public = "ip daddr != { 10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16 }";
    let parts = ["fail along the default route (ipv4/tcp).", "of chain inet other wall"];
    let proxy =
        format!("nat hook prerouting priority -100; {public} meta l4proto tcp redirect to 7892");
    check_outages(&[
        (filter("forward", &format!("{public} reject")), &parts),
        (HostChange::nftables(&proxy), &parts),
    ])
}

#[test]
fn both_nodes_name_the_one_that_drops_incoming_connections() -> Result {
    let testbed = Testbed::start()?;
    testbed.wait_verified()?;
    testbed.shell(&filter("forward", "iifname weft-vx ct state new drop").apply)?;
    let (node, rule) = (testbed.node(), "on n1, rule 2 of chain inet other wall");
    wait_for_failure(node, &["fail from pods on n2.", rule, "ct state new drop)"])?;
    wait_for_output(node, "test", 1, &["n2: new pod connections fail to pods on n1", rule])?;
    wait_for_failure(
        testbed.cluster.node(2),
        &["fail to pods on n1,", rule, "add to-node to CANARY_SKIP"],
    )?;
    let metrics = node.request("GET", "/metrics", b"")?.text().clone();
    for (path, value) in [("from-node", 0), ("to-node", 1)] {
        let sample = format!(
            "weft_canary_path_up{{path=\"{path}\",family=\"ipv6\",protocol=\"tcp\"}} {value}"
        );
        ensure!(metrics.contains(&sample), "{sample} is not in {metrics}");
    }
    ensure!(node.request("GET", "/status", b"")?.code == 200, "the agent must stay ready");
    Ok(())
}

#[test]
fn a_single_node_without_pods_is_tested_and_a_path_can_be_exempt() -> Result {
    let mut cluster = Cluster::builder().nodes(1).start()?;
    let node = cluster.node_mut(1);
    wait_for_output(node, "status", 0, &["verified: local"])?;
    wait_for_output(node, "test", 0, &["PASSED", "5 new connections"])?;
    node.exec(&["sh", "-c", &filter("forward", "meta l4proto udp drop").apply])?;
    wait_for_output(
        node,
        "test",
        1,
        &["FAILED: n1: new pod connections fail within the node (ipv4/udp)"],
    )?;
    wait_for_failure(node, &["add local/ipv4/udp to CANARY_SKIP"])?;

    node.spec_mut().env.push(("CANARY_SKIP".into(), "local/udp".into()));
    node.restart()?;
    wait_verified(node, 4)?;
    wait_healthy([&*node])?;
    node.spec_mut().env.push(("CANARY_SKIP".into(), "all".into()));
    node.restart()?;
    let kernel = node.exec(&["sh", "-c", "ip link; ip route; nft list ruleset"])?;
    ensure!(!kernel.contains("canary"), "{kernel}");
    Ok(())
}

#[test]
fn all_paths_are_verified_without_ipv4() -> Result {
    let cluster = Cluster::builder().nodes(2).without_ipv4().start()?;
    wait_verified(cluster.node(1), 12).map(drop)
}
