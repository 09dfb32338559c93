//! Who may found a cluster, and when: pure.
//!
//! A static member list names the founding seats: the first 1 of 1–2 members,
//! the first 3 of 3–4, the first 5 of 5 or more (sorted), always an odd number.
//! A founding node initialises its log only when a majority of the seats,
//! itself included, has answered, none knows a cluster, and all derive the
//! founding from the same list. A node that finds a cluster, or a founding it
//! is no part of, never founds: it follows, and may become a voter in a seat
//! of its own later.
//!
//! An initialised node answers those it counted at its own founding as if it
//! were not initialised, so that they complete it; to anybody else it says so.
//! Node ids live and die with the disk: who was not counted may have sat in
//! that seat before under another id, and must not sit in it again.
//!
//! Two nodes may begin at once, each counting others than the other does: then
//! everybody is left out by one of the two, and no majority comes together. Who
//! was left out may sit down all the same once *every* founding seat has
//! answered. Whatever an earlier holder of its seat has voted for or stored,
//! another seat has counted, and has bound the seat to it on disk: that one does
//! not tell a later holder its own seat ([`receive`]).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ring::digest;
use weft_host::collections::CollectTree;
use weft_proto::frame::Message;
use weft_proto::id::{FoundingId, NodeId, RaftId};
use weft_proto::wire::v1::FoundingState;

use super::error::ConsensusError;
use super::obstacles::{self, Obstacle, Round};
use super::types::{Seat, seat_of_node};
use super::voters::desired;

/// How this node takes part in the founding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Founding {
    /// It founds alone (it was named founder by somebody else's rule).
    Single,
    /// A list of members, the same on every node.
    Seats {
        /// Addresses of all members.
        members: Vec<String>,
        /// Which of them is this node; `None` if none is.
        mine: Option<String>,
    },
    /// It never founds.
    Observer,
}

/// What a [`Founding`] comes to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// Id of the founding.
    pub id: FoundingId,
    /// All members, sorted.
    pub members: Vec<String>,
    /// The seats and their labels.
    pub seats: BTreeMap<RaftId, Seat>,
    /// This node's founding seat.
    pub mine: Option<RaftId>,
    /// What the list calls this node, whether or not it has a seat.
    pub own: Option<String>,
}

fn hash(parts: &[&[u8]]) -> [u8; 16] {
    let mut context = digest::Context::new(&digest::SHA256);
    for part in parts {
        context.update(part);
    }
    let mut out = [0; 16];
    out.copy_from_slice(&context.finish().as_ref()[..16]);
    out
}

/// Seat of a founding address.
pub(crate) fn seat_of_address(address: &str) -> RaftId {
    RaftId(hash(&[b"weft seat", address.as_bytes()]))
}

impl Founding {
    /// Works out seats and id.
    pub fn plan(&self, me: NodeId, name: &str) -> Result<Plan, ConsensusError> {
        match self {
            Self::Single => Ok(Plan {
                id: FoundingId(hash(&[b"weft single founder", &me.0])),
                members: vec![name.to_owned()],
                seats: BTreeMap::from([(
                    seat_of_node(me),
                    Seat { label: name.to_owned(), node: Some(me) },
                )]),
                mine: Some(seat_of_node(me)),
                own: Some(name.to_owned()),
            }),
            Self::Observer => Ok(Plan {
                id: FoundingId::default(),
                members: Vec::new(),
                seats: BTreeMap::new(),
                mine: None,
                own: None,
            }),
            Self::Seats { members, mine: own } => {
                let sorted: BTreeSet<&String> = members.iter().collect_tree();
                if let Some(own) = own.as_ref().filter(|own| !sorted.contains(own)) {
                    return Err(ConsensusError::Founding(format!(
                        "this node's address {own} is not in the list {}",
                        members.join(",")
                    )));
                }
                if sorted.is_empty() || sorted.contains(&String::new()) {
                    return Err(ConsensusError::Founding(
                        "the list is empty or has an empty entry; name every member".to_owned(),
                    ));
                }
                let seats: BTreeMap<RaftId, Seat> = sorted
                    .iter()
                    .take(desired(sorted.len()))
                    .map(|a| (seat_of_address(a), Seat { label: (*a).clone(), node: None }))
                    .collect_tree();
                let mut parts: Vec<&[u8]> = vec![b"weft founding"];
                for member in &sorted {
                    parts.extend([member.as_bytes(), b"\n"]);
                }
                let mine =
                    own.as_ref().map(|a| seat_of_address(a)).filter(|s| seats.contains_key(s));
                Ok(Plan {
                    id: FoundingId(hash(&parts)),
                    members: sorted.into_iter().cloned().collect(),
                    seats,
                    mine,
                    own: own.clone(),
                })
            }
        }
    }
}

/// Room for the names of members in a founding message, beside all else it says.
const TOLD: usize = FoundingState::LIMIT - 128;

/// The members as founding messages name them: as many as fit, and how many more there are.
/// They are for people; lists are compared by the id of the founding.
pub(crate) fn abridged(members: &[String]) -> Vec<String> {
    let mut size = 0;
    let fits = |member: &&String| {
        // At most three bytes say how long a name is.
        size += member.len() + 3;
        size <= TOLD
    };
    let mut told: Vec<String> = members.iter().take_while(fits).cloned().collect();
    if told.len() < members.len() {
        told.push(format!("and {} more", members.len() - told.len()));
    }
    told
}

/// An answer to a founding question, or that there was none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Answer {
    /// Who.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// What it says.
    pub state: FoundingState,
}

/// Whether a node that sits in `mine` may tell so to one it has not counted, which claims
/// the seat `claims`. `holder` says who was first heard in a seat. The error is for people.
pub(crate) fn receive(
    mine: RaftId,
    claims: Option<RaftId>,
    holder: impl Fn(RaftId) -> Option<NodeId>,
) -> Result<(), String> {
    let Some(seat) = claims else {
        return Err("it is not known yet which founding seat you claim".to_owned());
    };
    if seat == mine {
        return Err(format!("founding seat {} is this node's own", seat.short()));
    }
    match holder(seat) {
        None => Ok(()),
        Some(holder) => Err(format!(
            "founding seat {} belongs to node {}: who lost its disk joins once the cluster is founded",
            seat.short(),
            holder.short()
        )),
    }
}

/// What a founding node does next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// Initialise the log with all seats; these nodes were counted in them.
    Initialise {
        /// Seats and who was heard in them.
        bind: Vec<(RaftId, NodeId)>,
    },
    /// Somebody knows a cluster: follow it.
    Follow,
    /// Not yet, and why.
    Wait(Obstacle),
}

/// Decides on one round of answers.
pub(crate) fn decide(plan: &Plan, round: &Round<'_>) -> Step {
    let Round { me, answers, settled, met, .. } = *round;
    if answers.iter().any(|a| a.state.cluster.is_some()) {
        return Step::Follow;
    }
    if let Some(met) = met {
        return Step::Wait(Obstacle::new(
            format!("{met} belongs to a cluster that has not let this node in yet"),
            "wait a few seconds: this node joins it by itself; if it stays so, `agent status \
             connections` says why connections are refused",
        ));
    }
    let missing = |heard: &dyn Fn(&RaftId) -> bool| -> Vec<&str> {
        let seats = plan.seats.iter().filter(|(seat, _)| !heard(seat));
        seats.map(|(_, seat)| seat.label.as_str()).collect()
    };
    let other = answers.iter().find(|a| a.state.founding != plan.id && !a.state.members.is_empty());
    let Some(mine) = plan.mine else {
        if plan.members.is_empty() {
            return Step::Wait(Obstacle::only(
                "no cluster found yet; this node does not found one (observer): waiting for a member that knows it",
            ));
        }
        let claims = |seat: &RaftId| answers.iter().any(|a| a.state.raft_id == Some(*seat));
        let missing = missing(&claims);
        let found = round.misnamed(&missing);
        let found = found.or_else(|| other.map(|other| obstacles::differs(plan, other)));
        return Step::Wait(match found {
            Some(found) => found,
            None if missing.is_empty() => {
                Obstacle::only("waiting for the founders to form the cluster")
            }
            None => round.missing(plan.seats.len(), &missing, None),
        });
    };
    if let Some(other) = other {
        return Step::Wait(obstacles::differs(plan, other));
    }
    let mut heard = BTreeMap::from([(mine, me)]);
    for answer in answers {
        let Some(seat) = answer.state.raft_id.filter(|seat| plan.seats.contains_key(seat)) else {
            continue;
        };
        if heard.insert(seat, answer.node).is_some_and(|before| before != answer.node) {
            return Step::Wait(obstacles::twice(plan, seat, answer));
        }
    }
    let missing = missing(&|seat| heard.contains_key(seat));
    if let Some(busy) = answers.iter().find(|a| a.state.initialised) {
        if !missing.is_empty() || !settled {
            let all = obstacles::list(missing.iter().copied());
            return Step::Wait(Obstacle::new(
                format!("{} has begun a founding without this node (missing: {all})", busy.name),
                format!(
                    "wait: once it is complete, this node joins by itself. If it does not complete, all \
                     founders have to answer: start the agents of {all}"
                ),
            ));
        }
        // Who else was left out is asked to find that out by itself.
        let begun: BTreeSet<NodeId> =
            answers.iter().filter(|a| a.state.initialised).map(|a| a.node).collect_tree();
        heard.retain(|_, node| *node == me || begun.contains(node));
        return Step::Initialise { bind: heard.into_iter().collect() };
    }
    let need = plan.seats.len() / 2 + 1;
    if heard.len() < need {
        let found = round.misnamed(&missing);
        let reached = Some((heard.len(), need));
        let few = || round.missing(plan.seats.len(), &missing, reached);
        return Step::Wait(found.unwrap_or_else(few));
    }
    if !settled && answers.len() + 1 < plan.members.len() {
        return Step::Wait(Obstacle::only(
            "asking the other members whether there is a cluster already",
        ));
    }
    Step::Initialise { bind: heard.into_iter().collect() }
}

/// In the first seconds of a start silence may only mean "not connected yet".
pub(crate) const SETTLE: Duration = Duration::from_secs(5);

#[cfg(test)]
#[path = "founding_tests.rs"]
mod tests;
