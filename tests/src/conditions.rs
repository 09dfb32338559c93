//! Helpers that wait for the conditions and health that an agent reports.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use weft_lab::pods::{CniCall, Shim};
use weft_proto::api::{Condition, Health, Reason, Status};

use crate::{Node, wait_until};

/// Timeout for status changes. Exceeds the agent's longest delay between two API requests.
pub const CONDITION_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the condition with this reason, if present.
pub fn find_condition(status: &Status, reason: &Reason) -> Option<Condition> {
    status.conditions.iter().find(|condition| condition.reason == *reason).cloned()
}

/// Waits until the node reports a condition with this reason, and returns it.
pub fn wait_condition(node: &Node, reason: &Reason) -> Result<Condition> {
    let mut condition = None;
    wait_until(&format!("{reason} on {}", node.plan.name), CONDITION_TIMEOUT, || {
        let status = node.status()?;
        condition = find_condition(&status, reason);
        if condition.is_none() {
            bail!("current conditions: {:?}", status.conditions);
        }
        Ok(true)
    })
    .with_context(|| node.log_tail())?;
    condition.context("no condition")
}

/// Waits until each node reports that it is healthy. On a busy machine, a node may briefly report a
/// transient condition.
pub fn wait_healthy<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> Result<()> {
    for node in nodes {
        wait_until(&format!("{} to be healthy", node.plan.name), CONDITION_TIMEOUT, || {
            let status = node.status()?;
            ensure!(status.health == Health::Ok, "{:?}", status.conditions);
            Ok(true)
        })
        .with_context(|| node.log_tail())?;
    }
    Ok(())
}

/// Waits until the agent reports the API server as reachable or unreachable. The agent detects an
/// outage about 15 s before it raises `KubernetesAway`.
pub fn wait_api(node: &Node, reachable: bool) -> Result<()> {
    let what = if reachable {
        "the API server to be reachable from"
    } else {
        "the API server to be unreachable from"
    };
    wait_until(&format!("{what} {}", node.plan.name), CONDITION_TIMEOUT, || {
        let kubernetes =
            node.status()?.kubernetes.context("the status has no Kubernetes section")?;
        Ok(kubernetes.reachable == reachable)
    })
    .with_context(|| node.log_tail())?;
    Ok(())
}

/// Waits until CNI STATUS succeeds. The agent has 160 ms to respond, which a busy machine may
/// exceed, and the plugin tolerates that only after a first success.
pub fn wait_status(shim: &Shim) -> Result<()> {
    let conf = shim.conf("1.1.0");
    let status =
        CniCall { verb: "STATUS", container_id: "", ifname: "", netns: None, args: "", conf };
    wait_until("STATUS", CONDITION_TIMEOUT, || {
        shim.call(&status)?.ok("STATUS")?;
        Ok(true)
    })?;
    Ok(())
}

/// Waits until the node no longer reports a condition with this reason.
pub fn wait_no_condition(node: &Node, reason: &Reason) -> Result<()> {
    wait_until(&format!("no {reason} on {}", node.plan.name), CONDITION_TIMEOUT, || {
        Ok(find_condition(&node.status()?, reason).is_none())
    })
    .with_context(|| node.log_tail())?;
    Ok(())
}
