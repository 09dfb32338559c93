//! Waiting for what a node says of itself.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use weft_lab::pods::{Call, Shim};
use weft_proto::api::{Condition, Health, Reason, Status};

use crate::{Node, wait_until};

/// Longer than any pause between two looks at the API.
pub const SOON: Duration = Duration::from_secs(60);

/// The condition of this reason.
pub fn found(status: &Status, reason: &Reason) -> Option<Condition> {
    status.conditions.iter().find(|condition| condition.reason == *reason).cloned()
}

/// Waits until the node says this; what it says.
pub fn wait_condition(node: &Node, reason: &Reason) -> Result<Condition> {
    let mut said = None;
    wait_until(&format!("{reason} on {}", node.plan.name), SOON, || {
        let status = node.status()?;
        said = found(&status, reason);
        if said.is_none() {
            bail!("it says {:?}", status.conditions);
        }
        Ok(true)
    })
    .with_context(|| node.log_tail())?;
    said.context("no condition")
}

/// Waits until each of these nodes says that it is well: a busy machine may give one of them a moment's
/// reason for something else.
pub fn wait_well<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> Result<()> {
    for node in nodes {
        wait_until(&format!("{} to be well", node.plan.name), SOON, || {
            let status = node.status()?;
            ensure!(status.health == Health::Ok, "{:?}", status.conditions);
            Ok(true)
        })
        .with_context(|| node.log_tail())?;
    }
    Ok(())
}

/// Waits until the API server answers this node's agent, or does not: the agent knows that some
/// fifteen seconds before it says `KubernetesAway`.
pub fn wait_api(node: &Node, answers: bool) -> Result<()> {
    let what = if answers { "an answer of the API server to" } else { "no answer of it to" };
    wait_until(&format!("{what} {}", node.plan.name), SOON, || {
        let found = node.status()?.kubernetes.context("no Kubernetes in the status")?;
        Ok(found.reachable == answers)
    })
    .with_context(|| node.log_tail())?;
    Ok(())
}

/// Waits until STATUS succeeds. The agent has 160 ms to answer, and a busy machine may take
/// longer; that is forgiven only after a first success.
pub fn wait_status(shim: &Shim) -> Result<()> {
    let conf = shim.conf("1.1.0");
    let status = Call { verb: "STATUS", container_id: "", ifname: "", netns: None, args: "", conf };
    wait_until("STATUS", SOON, || {
        shim.call(&status)?.ok("STATUS")?;
        Ok(true)
    })?;
    Ok(())
}

/// Waits until it does not say so any more.
pub fn wait_no_condition(node: &Node, reason: &Reason) -> Result<()> {
    wait_until(&format!("no {reason} on {}", node.plan.name), SOON, || {
        Ok(found(&node.status()?, reason).is_none())
    })
    .with_context(|| node.log_tail())?;
    Ok(())
}
