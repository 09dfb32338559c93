//! Helpers shared by the fault tests.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use weft_proto::api::Reason;
use weft_tests::pod::wait_all_reach;
use weft_tests::{Cluster, Node, Pod, Result, audit, wait_until};

/// A generous upper bound for waits. The tests print the actual recovery times.
pub(crate) const FAULT_WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// More pods than any node can own addresses for in [`SMALL_POD_RANGE`].
pub(crate) const MAX_FILLER_PODS: usize = 300;

/// A range whose blocks a few pods can exhaust.
pub(crate) const SMALL_POD_RANGE: &str = "10.32.0.0/22";

/// Waits until `node` reports a condition with `reason` whose message contains all of `parts`.
pub(crate) fn wait_condition(node: &Node, reason: &Reason, parts: &[&str]) -> Result<Duration> {
    let what = format!("{reason} {parts:?} on {}", node.plan.name);
    wait_until(&what, FAULT_WAIT_TIMEOUT, || {
        let conditions = node.status()?.conditions;
        let found = conditions
            .iter()
            .any(|c| c.reason == *reason && parts.iter().all(|part| c.message.contains(part)));
        ensure!(found, "current conditions: {conditions:?}");
        Ok(true)
    })
}

/// Waits until the node has none of these conditions.
pub(crate) fn wait_conditions_cleared(node: &Node, reasons: &[Reason]) -> Result<Duration> {
    wait_until(&format!("{} to clear {reasons:?}", node.plan.name), FAULT_WAIT_TIMEOUT, || {
        let mut conditions = node.status()?.conditions;
        conditions.retain(|c| reasons.contains(&c.reason));
        ensure!(conditions.is_empty(), "current conditions: {conditions:?}");
        Ok(true)
    })
}

/// Returns the membership state that `node` has for the member `name`.
pub(crate) fn member_state(node: &Node, name: &str) -> Result<String> {
    let members = node.status()?.mesh.members;
    let member = members.into_iter().find(|m| m.name == name);
    Ok(member.with_context(|| format!("{} does not know {name}", node.plan.name))?.state)
}

/// Waits until every node considers every member alive.
pub(crate) fn wait_all_alive(cluster: &Cluster) -> Result<Duration> {
    wait_until("every node to see all members as alive", FAULT_WAIT_TIMEOUT, || {
        for node in cluster.nodes() {
            for member in node.status()?.mesh.members {
                if member.state != "alive" {
                    bail!("{} sees {} as {}", node.plan.name, member.name, member.state);
                }
            }
        }
        Ok(true)
    })
}

/// Attaches pods until the node is granted another block, which requires a consensus decision.
pub(crate) fn add_pods_until_new_block(node: &Node) -> Result<Vec<Pod>> {
    let owned = node.status()?.ipam.owned;
    let mut pods = Vec::new();
    while node.status()?.ipam.owned <= owned {
        ensure!(pods.len() < MAX_FILLER_PODS, "{} pods, and no new block", pods.len());
        pods.push(node.add_pod()?);
    }
    Ok(pods)
}

/// Verifies that each node has the resources of exactly these pods, that no agent panicked, and
/// that no address is assigned twice.
pub(crate) fn audit_all(cluster: &Cluster, pods: &[Pod]) -> Result {
    for node in cluster.nodes() {
        let own: Vec<&Pod> = pods.iter().filter(|pod| pod.shim.netns == node.netns()).collect();
        audit::wait_exactly(node, &own)?;
        let log = node.log();
        let panic = log.lines().find(|line| line.contains("panicked"));
        ensure!(panic.is_none(), "{} panicked: {panic:?}", node.plan.name);
    }
    cluster.assert_unique(pods)
}

/// Waits until the newest pod of every node reaches the newest pod of every other node.
pub(crate) fn wait_reachable(cluster: &Cluster, pods: &[Pod]) -> Result<Duration> {
    let last = |node: &Node| pods.iter().rfind(|pod| pod.shim.netns == node.netns());
    let ends: Vec<Pod> = cluster.nodes().iter().filter_map(last).cloned().collect();
    wait_all_reach(&ends, FAULT_WAIT_TIMEOUT)
}
