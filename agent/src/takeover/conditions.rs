//! Builds the conditions that report the state of a takeover.

use ipnet::IpNet;
use weft_proto::api::{Condition, Health, Reason};

use super::survey::{Network, Plan};
use super::{Blocked, TakeoverRecord};

pub(super) fn migrated(record: &TakeoverRecord) -> Condition {
    Condition::new(
        Health::Ok,
        Reason::OldNetwork,
        format!(
            "this node has taken over the pods of {}, whose devices and rules are still there",
            record.plugin
        ),
        "when all nodes have changed over, and its DaemonSet is deleted: `agent takeover --finish --all`"
            .to_owned(),
    )
}

pub(super) fn ready_to_migrate(network: &Network, plan: &Plan) -> Condition {
    Condition::new(
        Health::Degraded,
        Reason::OldNetwork,
        format!(
            "{} is this node's network, and weft could take over its {} pods while they run; nothing \
             was changed",
            network.plugin,
            plan.pods.len()
        ),
        "`agent takeover --all` does it, one node after another: docs/moving-in.md".to_owned(),
    )
}

pub(super) fn blocked(plugin: &str, obstacles: &[String]) -> anyhow::Error {
    Blocked(Condition::new(
        Health::Broken,
        Reason::OldNetwork,
        format!("{plugin} is this node's network, and weft cannot take it over"),
        obstacles.join("; "),
    ))
    .into()
}

pub(super) fn blocks_missing(why: &str) -> Condition {
    Condition::new(
        Health::Degraded,
        Reason::TakeoverUnfinished,
        format!("this node does not have its whole part of the pod network yet: {why}"),
        "weft tries again by itself; running pods are not affected",
    )
}

pub(super) fn block_taken(block: &IpNet) -> Condition {
    Condition::new(
        Health::Degraded,
        Reason::TakeoverUnfinished,
        format!("{block} is in this node's pod subnet, but belongs to another node"),
        "pods here in that block may be unreachable from other nodes; find the node whose \
         cni0 has this subnet by mistake, and run `agent takeover --undo` with its name",
    )
}

pub(super) fn unfinished(error: &anyhow::Error) -> Condition {
    Condition::new(
        Health::Degraded,
        Reason::TakeoverUnfinished,
        format!("the change of networks is not done yet: {error:#}"),
        "weft tries again by itself; running pods keep their network".to_owned(),
    )
}

pub(super) fn hand_back_pending(record: &TakeoverRecord, error: &anyhow::Error) -> Condition {
    Condition::new(
        Health::Degraded,
        Reason::TakeoverUnfinished,
        format!(
            "{} has this node's pods again, and its agent has yet to hear which addresses are free: \
             {error:#}",
            record.plugin
        ),
        "it starts by itself; to spare it the wait, delete its pod on this node",
    )
}

pub(super) fn address_conflict(first: &str, count: usize) -> Condition {
    Condition::new(
        Health::Degraded,
        Reason::TakeoverClash,
        format!("{count} pods of the other network have addresses of weft's pods: {first}"),
        "delete them: their successors are weft's",
    )
}
