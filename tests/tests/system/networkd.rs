//! The real systemd-networkd removes neither weft's routing rules nor its last route for the pod CIDR.

use std::process::Command;

use anyhow::ensure;
use weft_tests::background::Background;
use weft_tests::{Cluster, Node, Result, WAIT_TIMEOUT, wait_until};

use crate::kubernetes::run_cleanup;

/// Runs networkd for the link `managed`. A read-only `/sys` tells it not to wait for udev.
const NETWORKD_SCRIPT: &str = r"mount -t tmpfs tmpfs /run
    mount -t tmpfs tmpfs /etc/systemd
    mount -t sysfs -o ro sysfs /sys
    mkdir -p /etc/systemd/network /run/systemd
    printf '[Match]\nName=managed\n[Network]\nKeepConfiguration=no\n' >/etc/systemd/network/0.network
    SYSTEMD_LOG_LEVEL=debug SYSTEMD_LOG_TARGET=console exec /lib/systemd/systemd-networkd";
/// Diverts pod traffic, so that weft needs a rule. Like weft's, these rules have the protocol `kernel`.
const FOREIGN_ROUTING: &str = "route add default dev eth0 table 100
    rule add priority 200 lookup 100 proto kernel
    rule add priority 20 to 192.0.2.7 lookup main proto kernel\n";
/// Rewrites weft's rule as an earlier release has it.
const DOWNGRADE: &str = "rule del priority 199
    rule add priority 199 to 10.32.0.0/16 lookup main proto 117\n";

fn list_rules(node: &Node) -> Result<String> {
    node.exec(&["ip", "-d", "rule"])
}

/// Lets networkd configure a link, and waits until it has deleted an unprotected rule and route.
fn run_networkd(node: &Node) -> Result {
    let netns = node.netns();
    netns.ip("rule add to 198.51.100.0/24 lookup 7\nroute add blackhole 198.51.100.0/24\n")?;
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-ec", NETWORKD_SCRIPT]);
    let networkd = netns.run(|| Background::start(&mut command))??;
    networkd.wait_for("Enumeration completed")?;
    netns.ip("link add managed type veth peer name unmanaged\n")?;
    // networkd brings the link up after it has sent all deletions.
    wait_until("networkd to delete foreign objects", WAIT_TIMEOUT, || {
        let is_up = node.exec(&["ip", "link", "show", "managed"])?.contains(",UP");
        let routing = node.exec(&["sh", "-c", "ip rule; ip route"])?;
        Ok(is_up && !routing.contains("198.51.100.0"))
    })
    .map(drop)
}

#[test]
fn routing_survives_networkd_and_is_upgraded_and_cleaned_up() -> Result {
    let builder = Cluster::builder().nodes(1).range("10.32.0.0/16,fd00:32::/64");
    let mut cluster = builder.stopped().start()?;
    let node = cluster.node_mut(1);
    node.netns().ip(FOREIGN_ROUTING)?;
    let without_weft = list_rules(node)?;
    node.start()?;
    node.wait_ready(WAIT_TIMEOUT)?;
    let _pod = node.add_pod()?;
    wait_until("weft's rule", WAIT_TIMEOUT, || Ok(list_rules(node)?.contains("199:")))?;

    // Without the agent, no repair can hide a deletion.
    node.terminate()?;
    let protected = list_rules(node)?;
    run_networkd(node)?;
    assert_eq!(list_rules(node)?, protected);
    for unassigned in ["10.32.200.1", "fd00:32::ffff:1"] {
        let route = node.exec(&["ip", "route", "get", unassigned])?;
        ensure!(route.contains("dev weft "), "packets leave the node: {route}");
    }

    node.netns().ip(DOWNGRADE)?;
    node.start()?;
    node.wait_ready(WAIT_TIMEOUT)?;
    node.terminate()?;
    assert_eq!(list_rules(node)?, protected);

    node.netns().ip(DOWNGRADE)?;
    run_cleanup(node)?;
    assert_eq!(list_rules(node)?, without_weft);
    Ok(())
}
