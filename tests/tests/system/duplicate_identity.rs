//! A clone of a node's disk is started while the original is running.

use std::time::Duration;

use anyhow::ensure;
use weft_proto::api::Reason;
use weft_tests::conditions::{
    CONDITION_TIMEOUT, find_condition, wait_condition, wait_no_condition,
};
use weft_tests::fault_log::{human_duration, record_fault};
use weft_tests::{Cluster, Node, Result, WAIT_TIMEOUT, wait_until};

const ORIGINAL: usize = 2;
const COPY: usize = 4;

/// Verifies that the copy reports `IdentityCopied` and leases no addresses.
fn assert_leases_nothing(copy: &Node) -> Result {
    let condition = wait_condition(copy, &Reason::IdentityCopied)?;
    println!("{}", condition.message);
    ensure!(
        condition.message.contains("172.31.117.12"),
        "the original's address is missing: {condition:?}"
    );
    let readiness = copy.agent()?.readiness()?;
    ensure!(!readiness.ready && copy.request("GET", "/status", b"")?.code == 503);
    let sandbox = copy.sandbox()?;
    let rejection = copy.shim().pod("ADD", &sandbox)?;
    ensure!(rejection.code() == Some(11), "expected code 11 (try again later): {rejection:?}");
    let text = rejection.message();
    println!("{text}");
    for part in ["`n2`", "copy of its state directory", "172.31.117.12", "NODE_NAME"] {
        ensure!(text.contains(part), "`{part}` is missing: {text}");
    }
    // DEL is still allowed.
    copy.shim().pod("DEL", &sandbox)?.ok("DEL on the copy")?;
    for (method, path) in [("POST", "/ip/thief"), ("PUT", "/ip/thief/10.32.7.7/12")] {
        let response = copy.request(method, path, b"")?;
        ensure!(response.code == 503, "{method} {path}: {response:?}");
    }
    let leases: Vec<serde_json::Value> = copy.request("GET", "/v1/attachments", b"")?.json()?;
    ensure!(
        !leases.iter().any(|lease| !lease["host_ifname"].as_str().unwrap_or_default().is_empty()),
        "{leases:?}"
    );
    Ok(())
}

#[test]
fn a_cloned_node_leases_nothing_while_the_original_runs() -> Result {
    let mut cluster = Cluster::builder()
        .nodes(4)
        .peers(3)
        .env("QUARANTINE", "15s")
        .node_env(COPY, "NODE_NAME", "n2")
        .stopped()
        .start()?;
    for number in 1..=3 {
        cluster.node_mut(number).start()?;
    }
    cluster.wait_ready()?;
    let mut pods = cluster.add_pods_on(&[1, ORIGINAL, ORIGINAL, 3])?;
    // Disks are normally cloned while the machine is off.
    cluster.node_mut(ORIGINAL).terminate()?;
    cluster.node(COPY).copy_state(cluster.node(ORIGINAL))?;
    cluster.node_mut(ORIGINAL).restart()?;

    cluster.node_mut(COPY).start()?;
    assert_leases_nothing(cluster.node(COPY))?;
    // The original keeps working, also after a restart while the copy runs.
    pods.extend(cluster.add_pods_on(&[ORIGINAL])?);
    cluster.node_mut(ORIGINAL).restart()?;
    pods.extend(cluster.add_pods_on(&[1, ORIGINAL])?);
    cluster.assert_unique(&pods)?;
    cluster.assert_reachable(&pods)?;
    ensure!(find_condition(&cluster.node(ORIGINAL).status()?, &Reason::IdentityCopied).is_none());
    assert_leases_nothing(cluster.node(COPY))?;
    // The copy remembers the conflict across a restart, although no peer can report it now.
    cluster.node(COPY).cut()?;
    cluster.node_mut(COPY).start()?;
    assert_leases_nothing(cluster.node(COPY))?;
    cluster.node(COPY).heal()?;

    // The original and its pods are gone. The copy takes its place automatically.
    cluster.node_mut(ORIGINAL).kill9()?;
    cluster.node(ORIGINAL).cut()?;
    let time_to_ready = cluster.node_mut(COPY).wait_ready(Duration::from_secs(180))?;
    wait_no_condition(cluster.node(COPY), &Reason::IdentityCopied)?;
    let gone = cluster.node(ORIGINAL).plan.name.clone();
    pods.retain(|pod| pod.shim.netns.name() != cluster.node(ORIGINAL).netns().name());
    ensure!(pods.len() == 3, "the pods of {gone} do not count any more");
    pods.extend(cluster.add_pods_on(&[COPY, COPY])?);
    cluster.assert_unique(&pods)?;
    cluster.assert_reachable(&pods)?;
    record_fault(
        "a clone of a node's disk started next to the node, under the same name",
        "the copy leases no address, the original keeps working",
        &format!(
            "the copy takes over automatically {} after the original is gone, with QUARANTINE=15s",
            human_duration(time_to_ready)
        ),
    );
    Ok(())
}

#[test]
fn a_refused_node_with_the_same_name_does_not_replace_a_member_that_is_down() -> Result {
    let builder = Cluster::builder().nodes(4).peers(3).node_env(COPY, "NODE_NAME", "n2");
    // The second n2 knows only n1, and so never meets the first.
    let builder = builder.node_env(COPY, "KUBE_PEERS", "172.31.117.11");
    let mut cluster = builder.stopped().start()?;
    for number in 1..=3 {
        cluster.node_mut(number).start()?;
    }
    cluster.wait_ready()?;
    let pods = cluster.add_pods_on(&[1, ORIGINAL])?;
    cluster.node_mut(COPY).start()?;
    wait_until("the second n2 to be refused", WAIT_TIMEOUT, || {
        let log = std::fs::read_to_string(&cluster.node(COPY).spec().log)?;
        Ok(log.contains("stops connecting"))
    })?;
    cluster.node_mut(ORIGINAL).kill9()?;
    // This takes longer than the delay after which a new node may take a member's name.
    wait_condition(cluster.node(1), &Reason::PeerDead)?;
    ensure!(!cluster.node(COPY).agent()?.readiness()?.ready);
    cluster.assert_reachable(&pods)?;

    cluster.node_mut(COPY).restart()?;
    cluster.node_mut(COPY).wait_ready(CONDITION_TIMEOUT).map(drop)
}
