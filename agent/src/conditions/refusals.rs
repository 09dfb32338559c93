//! What refused connections say: whose settings are to be corrected.
//!
//! A member whose cluster decides is right, whoever comes. Its settings work; advice to change them
//! would break a node that is well, and all of them at once, since each meets the same machine. So
//! what is to be done is said of that machine only, and no member is called ill for it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use weft_proto::api::{Condition, Health, Reason};
use weft_proto::wire::v1::Failure;

use super::{Here, NAMED};
use weft_host::text::{clean, first_of};
use weft_mesh::Refusal;

/// Who has refused this node lives, and may do so again, for so long. A member may not be called as
/// often as a stranger calls.
pub(crate) const HEARD: Duration = Duration::from_secs(300);
/// A machine that has gone is named for so long. One that is there calls again every few seconds.
const SEEN: Duration = Duration::from_secs(60);

/// Whose fault a refusal is, the most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Culprit {
    /// Another node does not let this one in, and may be right.
    Ours,
    /// This node does not let another one in, and may be wrong.
    Unknown,
    /// A node of this cluster has settings that keep it out.
    Members,
    /// Some other machine's.
    Theirs,
}

/// Refusals that somebody has to do something about: a full peer has room again by itself.
fn lasting(refusals: &[Refusal]) -> impl Iterator<Item = &Refusal> {
    refusals.iter().filter(|r| r.code != Failure::BUSY)
}

/// Who refused this node lately: that one lives, whatever the mesh thinks of it.
pub(crate) fn refused(refusals: &[Refusal]) -> Option<&Refusal> {
    lasting(refusals).find(|r| !r.by_us && r.last.elapsed() <= HEARD)
}

/// One condition for all machines that are refused for the same reason. `decides`: there is a
/// quorum. `copied`: a condition tells already that this node is taken for a copy.
pub(crate) fn conditions(
    refusals: &[Refusal],
    here: &Here<'_>,
    decides: bool,
    duplicate: bool,
) -> Vec<Condition> {
    let mut all: Vec<(Culprit, &Refusal)> = lasting(refusals)
        .filter(|r| !(duplicate && r.code == Failure::CLONE && !r.by_us))
        .map(|r| (culprit(r, here, decides), r))
        .filter(|(culprit, r)| {
            r.last.elapsed() <= if *culprit == Culprit::Theirs { SEEN } else { HEARD }
        })
        .collect();
    // What this node has found out by itself says more than what it was told.
    all.sort_by_key(|(culprit, r)| (*culprit, !r.by_us));
    let mut named: BTreeMap<IpAddr, u16> = BTreeMap::new();
    let mut groups: BTreeMap<(Culprit, u16), Vec<&Refusal>> = BTreeMap::new();
    for (culprit, refusal) in all {
        // Both ends refuse each other, mostly.
        if named.insert(refusal.address.ip(), refusal.code) != Some(refusal.code) {
            groups.entry((culprit, refusal.code)).or_default().push(refusal);
        }
    }
    // This node tells who has no key from who has another; who refuses it says only that they differ.
    let keyless = |group: &[&Refusal]| {
        let at = group.first().map(|first| first.address.ip());
        refusals.iter().any(|r| r.keyless && Some(r.address.ip()) == at)
    };
    let each = groups.into_iter();
    each.filter_map(|((culprit, _), group)| group_condition(culprit, &group, keyless(&group), here))
        .collect()
}

fn culprit(refusal: &Refusal, here: &Here<'_>, decides: bool) -> Culprit {
    // A node that has founded a cluster by itself, beside that of its peers, has a quorum as well.
    let called = refusal.by_us && refusal.code != Failure::CLUSTER;
    if !(here.joined && decides && (here.members > 1 || called)) {
        return if refusal.by_us { Culprit::Unknown } else { Culprit::Ours };
    }
    match member(refusal, here) {
        Some(_) => Culprit::Members,
        None => Culprit::Theirs,
    }
}

/// The member of this cluster that is there. A copy of one is none.
fn member(refusal: &Refusal, here: &Here<'_>) -> Option<String> {
    refusal.node.filter(|_| refusal.code != Failure::CLONE).and_then(here.member)
}

fn group_condition(
    culprit: Culprit,
    group: &[&Refusal],
    keyless: bool,
    here: &Here<'_>,
) -> Option<Condition> {
    let first = group.first()?;
    let names: Vec<String> = group.iter().map(|refusal| name(refusal, here)).collect();
    let about: Vec<String> = match culprit {
        Culprit::Members => names.clone(),
        _ => group.iter().map(|refusal| refusal.address.ip().to_string()).collect(),
    };
    let names = first_of(names.iter(), NAMED);
    let why = why(first, keyless, here);
    let (health, reason, message) = match culprit {
        Culprit::Ours => {
            let health = if here.joined { Health::Degraded } else { Health::Broken };
            (health, Reason::RefusedByPeer, format!("{names} refused this node: {why}"))
        }
        Culprit::Unknown => {
            (Health::Degraded, Reason::PeerRefused, format!("this node refused {names}: {why}"))
        }
        Culprit::Members => (
            Health::Degraded,
            Reason::PeerRefused,
            format!("{names} of this cluster cannot talk to the other nodes: {why}"),
        ),
        Culprit::Theirs => {
            let tried = match (first.code, keyless) {
                (Failure::WRONG_KEY, true) => "tried to join without a cluster key".to_owned(),
                (Failure::WRONG_KEY, false) => "tried to join with another cluster key".to_owned(),
                _ => format!("tried to join, and was refused: {why}"),
            };
            (Health::Ok, Reason::PeerRefused, format!("{names} {tried}"))
        }
    };
    Some(Condition::new(health, reason, message, hint(culprit, first, here)).about(about))
}

/// A machine as people know it. What a stranger calls itself may be the name of a node that is well.
fn name(refusal: &Refusal, here: &Here<'_>) -> String {
    let address = refusal.address.ip();
    match member(refusal, here) {
        Some(name) => clean(&name),
        None if refusal.name.is_empty() => address.to_string(),
        None => format!("{address} (calls itself {})", clean(&refusal.name)),
    }
}

/// Why, as seen from here. What to do about it is in the hint.
fn why(refusal: &Refusal, keyless: bool, here: &Here<'_>) -> String {
    if refusal.code != Failure::WRONG_KEY {
        return refusal.message.clone();
    }
    if !here.keyed {
        return "this node has no cluster key, and that one has".to_owned();
    }
    if keyless {
        return "that one has no cluster key, and this node has".to_owned();
    }
    let own = here.fingerprint.as_ref();
    let own = own.map(|own| format!("; the fingerprint of this node's is {own}"));
    format!("the cluster key differs{}", own.unwrap_or_default())
}

fn hint(culprit: Culprit, first: &Refusal, here: &Here<'_>) -> String {
    let key = "`agent config` on each node shows the fingerprint of its key";
    let secret = "on Kubernetes set no PASSWORD at all: the agents share the Secret `weft`";
    match (culprit, first.code) {
        (Culprit::Ours | Culprit::Unknown, Failure::WRONG_KEY) if here.joined => format!(
            "{key}: where it is not that of most nodes, set their PASSWORD (or PASSWORD_FILE), and \
             restart the agent; {secret}"
        ),
        (Culprit::Ours | Culprit::Unknown, Failure::WRONG_KEY) => format!(
            "set the cluster's PASSWORD (or PASSWORD_FILE) on this node, and restart its agent; \
             {secret}; {key}"
        ),
        (Culprit::Ours | Culprit::Unknown, Failure::RANGE) => {
            "set IPALLOC_RANGE on this node to what the message says, and restart its agent"
                .to_owned()
        }
        (Culprit::Ours | Culprit::Unknown, Failure::NAME) => {
            "if this node is in the place of a former one of that name, wait a minute: it is let in \
             once that one counts as dead. Else give it another NODE_NAME, and restart its agent"
                .to_owned()
        }
        (Culprit::Ours | Culprit::Unknown, Failure::CLUSTER) => {
            "if the two are to stay apart, take that address out of KUBE_PEERS. If this node is to \
             change over: delete its pods, stop its agent, empty its STATE_DIR, and start the agent"
                .to_owned()
        }
        (Culprit::Ours | Culprit::Unknown, _) => {
            "the message says what to correct; then restart the agent of that node".to_owned()
        }
        (Culprit::Members, Failure::WRONG_KEY) => {
            let own = here.fingerprint.as_ref();
            let own = own.map(|own| format!(", here it is {own}")).unwrap_or_default();
            format!(
                "on that node, set the PASSWORD (or PASSWORD_FILE) that the others have, and restart \
                 its agent; `agent config` there shows the fingerprint of its key{own}"
            )
        }
        (Culprit::Members, _) => {
            "correct that node as the message says, and restart its agent; change nothing on this one"
                .to_owned()
        }
        (Culprit::Theirs, Failure::CLONE) => {
            "nothing is wrong here. Find that machine, and stop it; or empty its STATE_DIR, and start \
             it under its own NODE_NAME. It gives out no addresses meanwhile"
                .to_owned()
        }
        (Culprit::Theirs, Failure::CLUSTER) => {
            "nothing is wrong here. If the two clusters are to stay apart, take that address out of \
             KUBE_PEERS"
                .to_owned()
        }
        (Culprit::Theirs, Failure::WRONG_KEY) => {
            let own = here.fingerprint.as_ref();
            let own = own.map(|own| format!(", this cluster's is {own}")).unwrap_or_default();
            format!(
                "nothing is wrong here. If that machine is to be a node, give it this cluster's key; \
                 `agent config` there shows the fingerprint of its own{own}. If it is not yours, close \
                 UDP {} to it",
                here.port
            )
        }
        (Culprit::Theirs, _) => format!(
            "nothing is wrong here. If that machine is to be a node, correct it as the message says; \
             if it is not yours, close UDP {} to it",
            here.port
        ),
    }
}
