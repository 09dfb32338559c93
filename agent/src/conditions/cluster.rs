//! Whether this node is in its cluster, whether that decides, and who may join it.

use weft_proto::api::{Condition, ConsensusStatus, Health, Reason};

use super::Here;
use weft_cluster::leases::Leaving;

/// This node has not joined yet, or the voters decide nothing. `refused`: some peer refuses this
/// node, so the voters that seem to be lost may live.
pub(crate) fn quorum(
    consensus: &ConsensusStatus,
    here: &Here<'_>,
    refused: bool,
) -> Option<Condition> {
    let Some(why) = consensus.waiting.clone() else {
        let why = "this node is not a member of the cluster yet".to_owned();
        let hint = "wait a few seconds; if it stays so, look at the agent's log";
        return (!here.joined)
            .then(|| Condition::new(Health::Broken, Reason::NotJoined, why, hint));
    };
    // Whoever knows the cause knows best what helps. Not beside living voters that refuse this node.
    if let Some(hint) = consensus.hint.clone().filter(|_| !refused) {
        let (health, reason) = if here.joined {
            (Health::Degraded, Reason::NoQuorum)
        } else {
            (Health::Broken, Reason::NotJoined)
        };
        return Some(Condition::new(health, reason, why, hint));
    }
    if !here.joined {
        return Some(not_joined(why, consensus.quorum, here, refused));
    }
    let port = here.port;
    let owned = "pods start from blocks already owned";
    let hint = if refused {
        // No word of `agent recover`: beside living voters it would make a second history.
        format!(
            "{owned}; new ones need the missing voters, and others refuse this node: see that first"
        )
    } else if !consensus.voters.is_empty() && consensus.voters.iter().all(|voter| voter.alive) {
        format!("{owned}; for new ones, see the message")
    } else if here.alone {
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

/// What helps depends on how far this node has come: to others, to their settings, to a quorum.
fn not_joined(why: String, quorum: bool, here: &Here<'_>, refused: bool) -> Condition {
    let hint = if refused {
        "others refuse this node: see `RefusedByPeer`".to_owned()
    } else if quorum {
        "the others answer: see the message; this node goes on trying by itself".to_owned()
    } else if here.met {
        "other agents answer, so the network is well: the message says what is missing".to_owned()
    } else {
        format!(
            "check that the other nodes run, that UDP {} is open between them, and KUBE_PEERS",
            here.port
        )
    };
    Condition::new(Health::Broken, Reason::NotJoined, why, hint)
}

/// This node hands its blocks back, so no pod can start here.
pub(crate) fn leaving(leaving: Leaving) -> Option<Condition> {
    let why = leaving.why()?;
    let hint = if leaving == Leaving::Unsettled {
        "bring back voters that do not answer; this node then goes on by itself"
    } else {
        "after DELETE /peer: restart the agent to join again; on the way to another cluster it \
         does so by itself, once STATE_DIR can be written"
    };
    Some(Condition::new(Health::Broken, Reason::Leaving, why.to_owned(), hint))
}

/// Whoever reaches the port of the mesh can be a node, and see every packet that is sent to it.
pub(crate) fn open_mesh(keyed: bool, port: u16) -> Option<Condition> {
    (!keyed).then(|| {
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
