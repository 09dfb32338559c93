//! A closed probe port is only a note, but a path that every cluster needs is always an outage.

use anyhow::ensure;
use weft_proto::api::{Health, Reason};
use weft_tests::conditions::{wait_condition, wait_healthy, wait_no_condition};
use weft_tests::{Cluster, Result, nft_counter};

use super::failures::{filter, wait_for_failure};
use super::testbed::wait_verified;
use crate::diagnose::wait_for_output;

#[test]
fn a_closed_probe_port_is_a_note_even_if_it_has_been_open() -> Result {
    let mut cluster = Cluster::builder().nodes(1).stopped().start()?;
    let node = cluster.node_mut(1);
    let firewall = filter("input", "tcp dport 6785 counter drop");
    node.exec(&["sh", "-c", &firewall.apply])?;
    node.start()?;
    let note = wait_condition(node, &Reason::PodPathClosed)?;
    ensure!(
        note.message.contains("inet other wall") && note.hint.contains("allow TCP 6785"),
        "{note:?}"
    );
    ensure!(node.status()?.health == Health::Ok);
    let blocked = nft_counter::read(&node.netns(), "table inet other")?.packets;
    ensure!(blocked <= 10, "the firewall has blocked {blocked} packets");
    wait_for_output(node, "status", 0, &["closed: to-host"])?;
    wait_for_output(
        node,
        "test",
        0,
        &["PASSED", "connections to the host fail, which may be intended"],
    )?;

    node.exec(&["sh", "-c", &firewall.undo])?;
    wait_for_output(node, "test", 0, &["5 new connections"])?;
    wait_verified(node, 5)?;
    wait_no_condition(node, &Reason::PodPathClosed)?;

    node.terminate()?;
    node.exec(&["sh", "-c", &firewall.apply])?;
    node.start()?;
    wait_condition(node, &Reason::PodPathClosed)?;
    wait_healthy([&*node])
}

#[test]
fn a_path_that_every_cluster_needs_fails_from_the_first_start() -> Result {
    for (hook, path) in [("forward", "within the node"), ("output", "from the host to its pods")] {
        let mut cluster = Cluster::builder().nodes(1).stopped().start()?;
        let node = cluster.node_mut(1);
        node.exec(&["sh", "-c", &filter(hook, "oifname \"weft*\" ct state new drop").apply])?;
        node.start()?;
        wait_for_failure(node, &[path, "inet other wall"])?;
    }
    Ok(())
}
