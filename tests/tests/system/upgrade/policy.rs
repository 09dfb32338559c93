//! Network policy during upgrades and downgrades: denied traffic stays denied, and allowed traffic
//! stays allowed.

use std::net::TcpStream;

use anyhow::ensure;
use serde_json::{Value, json};
use weft_lab::netns::Netns;
use weft_tests::apiserver::objects;
use weft_tests::policy_lab::PolicyLab;
use weft_tests::stream::SteadyStream;
use weft_tests::{Result, WAIT_TIMEOUT, wait_until};

use crate::policy::own_node::{SSH_PORT, can_connect, isolate_pods, listen, wait_for_note};
use crate::policy::{apply_mixed_policies, oracle};
use crate::upgrade::common::Versions;

fn apply_policies(lab: &PolicyLab) -> Result {
    // Enough ports that the agent uses an nftables set instead of one rule per port.
    let ports: Vec<Value> = (0..20).map(|n| json!({ "port": 80 + 2 * n })).collect();
    apply_mixed_policies(lab, &ports.into())
}

/// Replaces a node's agent and verifies the connectivity matrix throughout. Returns how many times
/// it was verified.
fn replace_agent(lab: &mut PolicyLab, number: usize, with: &std::path::Path) -> Result<usize> {
    let node = lab.cluster.node_mut(number);
    node.terminate()?;
    oracle::compare(lab, "without the agent")?;
    let node = lab.cluster.node_mut(number);
    node.use_binaries(with);
    node.start()?;
    let mut matrices = 1;
    while !lab.cluster.node(number).agent()?.readiness().is_ok_and(|now| now.ready) {
        oracle::compare(lab, "while the agent starts")?;
        matrices += 1;
    }
    lab.cluster.wait_ready()?;
    oracle::compare(lab, "with the other agent")?;
    Ok(matrices + 1)
}

#[test]
#[ignore = "needs binaries of an earlier version: make test-upgrade"]
fn policy_is_enforced_across_upgrades_and_downgrades() -> Result {
    let Versions { old, new } = Versions::find()?;
    let mut lab = PolicyLab::start(|b| b.binaries(&old).range("10.32.1.0/25"))?;
    lab.add_nine_pods()?;
    apply_policies(&lab)?;
    let tally = oracle::check(&mut lab, "before")?;
    ensure!(
        tally.open > 0 && tally.open < tally.cells,
        "the policies must allow some cells and deny others: {tally:?}"
    );

    let mut matrices = replace_agent(&mut lab, 1, &new)?;
    oracle::check(&mut lab, "one node upgraded")?;
    // Both versions must also apply a change in the same way.
    lab.api.put(&objects::network_policy(
        "y",
        "more",
        json!({ "podSelector": { "matchLabels": { "pod": "b" } }, "policyTypes": ["Ingress"] }),
    ))?;
    oracle::check(&mut lab, "a policy for both versions")?;
    lab.add("y", "late", 1, &[("pod", "b")])?;
    lab.add("y", "later", 2, &[("pod", "b")])?;
    oracle::check(&mut lab, "new pods on both versions")?;

    lab.api.stop()?;
    matrices += replace_agent(&mut lab, 2, &new)?;
    lab.api.resume()?;
    matrices += replace_agent(&mut lab, 3, &new)?;
    oracle::check(&mut lab, "all nodes upgraded")?;

    // The old version must cope with the policy cache that the new version writes.
    let file = lab.cluster.node(1).spec().state_dir().join("policy.json");
    wait_until("the policy cache to be written", std::time::Duration::from_secs(30), || {
        Ok(file.exists())
    })?;
    matrices += replace_agent(&mut lab, 1, &old)?;
    oracle::check(&mut lab, "one node downgraded")?;
    matrices += replace_agent(&mut lab, 1, &new)?;
    oracle::check(&mut lab, "upgraded again")?;
    println!("{matrices} matrices of {} cells while agents changed", tally.cells);
    Ok(())
}

#[test]
#[ignore = "needs binaries of an earlier version: make test-upgrade"]
fn a_pod_that_relies_on_its_own_node_keeps_it_until_the_operator_decides() -> Result {
    let Versions { old, new } = Versions::find()?;
    let mut lab = PolicyLab::start(|b| b.binaries(&old))?;
    lab.api.put(&objects::namespace("x", &[]))?;
    let pod = Netns::named(&lab.add("x", "a", 1, &[])?.plan.netns);
    isolate_pods(&lab, "x")?;
    lab.converge()?;
    let (node, own) = (lab.cluster.node(1).netns(), lab.cluster.node(1).plan.address);
    let _server = listen(&node, SSH_PORT)?;
    let connect = || pod.run(|| TcpStream::connect_timeout(&(own, SSH_PORT).into(), WAIT_TIMEOUT));
    let stream = SteadyStream::start_via(&pod, &node, (own, 8080).into(), (own, 8080).into())?;
    for version in [&new, &old, &new] {
        replace_agent(&mut lab, 1, version)?;
        lab.converge()?;
        connect()??;
    }
    wait_for_note(lab.cluster.node(1), &format!("x/a to {own}:8080 (TCP)"))?;
    stream.stop()?;

    let variable = ("POLICY_OWN_NODE".to_owned(), "on".to_owned());
    lab.cluster.node_mut(1).spec_mut().env.push(variable);
    replace_agent(&mut lab, 1, &new)?;
    ensure!(!can_connect(&pod, own, SSH_PORT)?, "allowed with POLICY_OWN_NODE=on");
    lab.cluster.node_mut(1).spec_mut().env.pop();
    replace_agent(&mut lab, 1, &new)?;
    connect()??;
    Ok(())
}
