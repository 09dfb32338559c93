//! Conditions about cluster membership, quorum, and who is allowed to join.

use weft_proto::api::{Condition, ConsensusStatus, Health, Reason};

use super::NodeContext;
use weft_cluster::leases::Leaving;

/// Returns a condition if this node has not joined yet or consensus makes no progress.
///
/// `rejected` means that a peer rejects this node, so voters that appear lost may be alive.
pub(crate) fn quorum_condition(
    consensus: &ConsensusStatus,
    context: &NodeContext<'_>,
    rejected: bool,
) -> Option<Condition> {
    let Some(why) = consensus.waiting.clone() else {
        let why = "this node is not a member of the cluster yet".to_owned();
        let hint = "wait a few seconds; if it stays so, look at the agent's log";
        return (!context.joined)
            .then(|| Condition::new(Health::Broken, Reason::NotJoined, why, hint));
    };
    // Prefer the hint from consensus, which knows the cause, unless live voters reject this node.
    if let Some(hint) = consensus.hint.clone().filter(|_| !rejected) {
        let (health, reason) = if context.joined {
            (Health::Degraded, Reason::NoQuorum)
        } else {
            (Health::Broken, Reason::NotJoined)
        };
        return Some(Condition::new(health, reason, why, hint));
    }
    if !context.joined {
        return Some(not_joined(why, consensus.quorum, context, rejected));
    }
    let port = context.port;
    let owned = "pods start from blocks already owned";
    let hint = if rejected {
        // Do not suggest `agent recover`: with live voters it would fork the ledger history.
        format!(
            "{owned}; new ones need the missing voters, and others refuse this node: see that first"
        )
    } else if !consensus.voters.is_empty() && consensus.voters.iter().all(|voter| voter.alive) {
        format!("{owned}; for new ones, see the message")
    } else if context.isolated {
        format!(
            "{owned}; new ones need the missing voters. No other node answers: check this node's own \
             network first, and that UDP {port} is open"
        )
    } else {
        format!(
            "{owned}; new ones need the missing voters: check that they run, and that UDP {port} is \
             open to them. If they are lost for good, ask what can be done: `agent recover`"
        )
    };
    Some(Condition::new(Health::Degraded, Reason::NoQuorum, why, hint))
}

/// Builds the `NotJoined` condition. The hint depends on how far joining got: reaching other
/// agents, being accepted by them, or finding a quorum.
fn not_joined(why: String, quorum: bool, context: &NodeContext<'_>, rejected: bool) -> Condition {
    let hint = if rejected {
        "others refuse this node: see `RefusedByPeer`".to_owned()
    } else if quorum {
        "the others answer: see the message; this node goes on trying by itself".to_owned()
    } else if context.has_live_peer {
        "other agents answer, so the network is well: the message says what is missing".to_owned()
    } else {
        format!(
            "check that the other nodes run, that UDP {} is open between them, and KUBE_PEERS",
            context.port
        )
    };
    Condition::new(Health::Broken, Reason::NotJoined, why, hint)
}

/// Returns a condition if this node is releasing its blocks, so no pod can start on it.
pub(crate) fn leaving_condition(leaving: Leaving) -> Option<Condition> {
    let why = leaving.why()?;
    let hint = if leaving == Leaving::Unsettled {
        "bring back voters that do not answer; this node then goes on by itself"
    } else {
        "after DELETE /peer: restart the agent to join again; on the way to another cluster it \
         does so by itself, once STATE_DIR can be written"
    };
    Some(Condition::new(Health::Broken, Reason::Leaving, why.to_owned(), hint))
}

/// Returns a condition if there is no cluster key: any machine that reaches the mesh port can then
/// become a node and read every packet sent to it.
pub(crate) fn open_mesh(has_key: bool, port: u16) -> Option<Condition> {
    (!has_key).then(|| {
        Condition::new(
            Health::Degraded,
            Reason::OpenMesh,
            format!("there is no cluster key: every machine that reaches UDP {port} can join"),
            "make a key: `openssl rand -hex 32`, set it as PASSWORD on every node, and restart all \
             agents at once: those with a key and those without one do not talk to each other. Pods \
             keep their network meanwhile",
        )
    })
}
