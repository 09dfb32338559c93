//! Turns rejected connections into conditions that say which node's settings need correcting.
//!
//! A member of a cluster with a quorum is assumed to be configured correctly, no matter which
//! machine connects. Advice to change its settings would break a healthy node, and in fact all of
//! them, because each sees the same machine. So the hint refers only to that machine, and the
//! members stay healthy.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use weft_host::text::{join_first, sanitize};
use weft_mesh::PeerRejection;
use weft_proto::api::{Condition, Health, Reason};
use weft_proto::wire::v1::Failure;

use crate::context::{MAX_LISTED_NODES, NodeContext};

/// How long a rejection stays relevant: the peer that rejected this node counts as alive and may
/// reject it again. This is long because a member may be dialed less often than an unknown peer
/// redials.
pub(crate) const REJECTION_TTL: Duration = Duration::from_secs(300);
/// How long a rejected non-member is still reported. One that is running redials every few seconds.
const FOREIGN_REJECTION_TTL: Duration = Duration::from_secs(60);

/// Which side is responsible for a rejected mesh connection, most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Culprit {
    /// Another node rejects this one, so this node may be misconfigured.
    ThisNode,
    /// This node rejects another one, and either may be misconfigured.
    Unknown,
    /// A member of this cluster is rejected because of its settings.
    Member,
    /// A machine outside the cluster is misconfigured.
    Foreign,
}

/// Returns the rejected mesh connections that need an operator. `BUSY` is excluded because it
/// clears by itself.
fn persistent(rejections: &[PeerRejection]) -> impl Iterator<Item = &PeerRejection> {
    rejections.iter().filter(|r| r.code != Failure::BUSY)
}

/// Returns a recent rejection of this node. The rejecting peer is alive, even if the mesh considers
/// it dead.
pub(crate) fn recent_rejection(rejections: &[PeerRejection]) -> Option<&PeerRejection> {
    persistent(rejections).find(|r| !r.by_us && r.last.elapsed() <= REJECTION_TTL)
}

/// Returns one condition for each group of machines that are rejected for the same reason.
///
/// `duplicate` means that another condition already reports this node as a clone.
pub(crate) fn conditions(
    rejections: &[PeerRejection],
    context: &NodeContext<'_>,
    has_quorum: bool,
    duplicate: bool,
) -> Vec<Condition> {
    let mut all: Vec<(Culprit, &PeerRejection)> = persistent(rejections)
        .filter(|r| !(duplicate && r.code == Failure::CLONE && !r.by_us))
        .map(|r| (culprit(r, context, has_quorum), r))
        .filter(|(culprit, r)| {
            r.last.elapsed()
                <= if *culprit == Culprit::Foreign { FOREIGN_REJECTION_TTL } else { REJECTION_TTL }
        })
        .collect();
    // Rejections by this node come first: they are more informative than those it received.
    all.sort_by_key(|(culprit, r)| (*culprit, !r.by_us));
    let mut named: BTreeMap<IpAddr, u16> = BTreeMap::new();
    let mut groups: BTreeMap<(Culprit, u16), Vec<&PeerRejection>> = BTreeMap::new();
    for (culprit, rejection) in all {
        // Usually both ends reject each other.
        if named.insert(rejection.address.ip(), rejection.code) != Some(rejection.code) {
            groups.entry((culprit, rejection.code)).or_default().push(rejection);
        }
    }
    // Only this node's own rejection distinguishes a missing key from a different one. The peer's
    // rejection just says that the keys differ.
    let keyless = |group: &[&PeerRejection]| {
        let at = group.first().map(|first| first.address.ip());
        rejections.iter().any(|r| r.keyless && Some(r.address.ip()) == at)
    };
    let each = groups.into_iter();
    each.filter_map(|((culprit, _), group)| {
        group_condition(culprit, &group, keyless(&group), context)
    })
    .collect()
}

fn culprit(rejection: &PeerRejection, context: &NodeContext<'_>, has_quorum: bool) -> Culprit {
    // A node that bootstrapped its own cluster, separate from its peers' cluster, also has a
    // quorum.
    let inbound = rejection.by_us && rejection.code != Failure::CLUSTER;
    // A host that should be in this cluster is in another one, and either may be the real one.
    let is_split = rejection.code == Failure::CLUSTER
        && context.configured_peers.contains(&rejection.address.ip());
    if is_split || !(context.joined && has_quorum && (context.members > 1 || inbound)) {
        return if rejection.by_us { Culprit::Unknown } else { Culprit::ThisNode };
    }
    match member_name(rejection, context) {
        Some(_) => Culprit::Member,
        None => Culprit::Foreign,
    }
}

/// Returns the name of the cluster member on the other end of a rejected connection. A clone of a
/// member does not count.
fn member_name(rejection: &PeerRejection, context: &NodeContext<'_>) -> Option<String> {
    rejection.node.filter(|_| rejection.code != Failure::CLONE).and_then(context.member_name)
}

fn group_condition(
    culprit: Culprit,
    group: &[&PeerRejection],
    keyless: bool,
    context: &NodeContext<'_>,
) -> Option<Condition> {
    let first = group.first()?;
    let names: Vec<String> =
        group.iter().map(|rejection| display_name(rejection, context)).collect();
    let about: Vec<String> = match culprit {
        Culprit::Member => names.clone(),
        _ => group.iter().map(|rejection| rejection.address.ip().to_string()).collect(),
    };
    let names = join_first(names.iter(), MAX_LISTED_NODES);
    let why = describe_cause(first, keyless, context);
    let (health, reason, message) = match culprit {
        Culprit::ThisNode => {
            let health = if context.joined { Health::Degraded } else { Health::Broken };
            (health, Reason::RefusedByPeer, format!("{names} refused this node: {why}"))
        }
        Culprit::Unknown => {
            (Health::Degraded, Reason::PeerRefused, format!("this node refused {names}: {why}"))
        }
        Culprit::Member => (
            Health::Degraded,
            Reason::PeerRefused,
            format!("{names} of this cluster cannot connect to the other nodes: {why}"),
        ),
        Culprit::Foreign => {
            let tried = match (first.code, keyless) {
                (Failure::WRONG_KEY, true) => "tried to join without a cluster key".to_owned(),
                (Failure::WRONG_KEY, false) => {
                    "tried to join with a different cluster key".to_owned()
                }
                _ => format!("tried to join and was rejected: {why}"),
            };
            (Health::Ok, Reason::PeerRefused, format!("{names} {tried}"))
        }
    };
    Some(Condition::new(health, reason, message, hint(culprit, first, group, context)).about(about))
}

/// Returns the name to show for the peer. A non-member is identified by its address, because it may
/// claim the name of a healthy node.
fn display_name(rejection: &PeerRejection, context: &NodeContext<'_>) -> String {
    let address = rejection.address.ip();
    match member_name(rejection, context) {
        Some(name) => sanitize(&name),
        None if rejection.name.is_empty() => address.to_string(),
        None => format!("{address} (calls itself {})", sanitize(&rejection.name)),
    }
}

/// Describes the cause from this node's point of view. The remedy goes into the hint.
fn describe_cause(rejection: &PeerRejection, keyless: bool, context: &NodeContext<'_>) -> String {
    if rejection.code != Failure::WRONG_KEY {
        return rejection.message.clone();
    }
    if !context.has_key {
        return "this node has no cluster key, but the peer has one".to_owned();
    }
    if keyless {
        return "the peer has no cluster key, but this node has one".to_owned();
    }
    let own = context.fingerprint.as_ref();
    let own = own.map(|own| format!("; this node's key fingerprint is {own}"));
    format!("the cluster key differs{}", own.unwrap_or_default())
}

fn hint(
    culprit: Culprit,
    first: &PeerRejection,
    group: &[&PeerRejection],
    context: &NodeContext<'_>,
) -> String {
    let key = "`agent config` on each node shows the fingerprint of its key";
    let secret = "on Kubernetes, leave PASSWORD unset: the agents share the Secret `weft`";
    match (culprit, first.code) {
        (Culprit::ThisNode | Culprit::Unknown, Failure::WRONG_KEY) if context.joined => format!(
            "{key}: where it differs from the majority, set the majority's PASSWORD (or \
             PASSWORD_FILE) and restart the agent; {secret}"
        ),
        (Culprit::ThisNode | Culprit::Unknown, Failure::WRONG_KEY) => format!(
            "set the cluster's PASSWORD (or PASSWORD_FILE) on this node, and restart its agent; \
             {secret}; {key}"
        ),
        (Culprit::ThisNode | Culprit::Unknown, Failure::RANGE) => {
            "set IPALLOC_RANGE on this node to the value in the message, and restart its agent"
                .to_owned()
        }
        (Culprit::ThisNode | Culprit::Unknown, Failure::NAME) => {
            "if this node replaces an earlier node with the same name, wait a minute: it is \
             admitted once the old node is considered dead. If both have run at the same \
             time, turn the old one off; without Kubernetes, also restart this agent. Otherwise \
             give this node a different NODE_NAME, move its STATE_DIR away, and restart its agent"
                .to_owned()
        }
        (Culprit::ThisNode | Culprit::Unknown, Failure::CLUSTER) => other_cluster_hint(group, context),
        (Culprit::ThisNode | Culprit::Unknown, _) => {
            "the message says what to correct; then restart the agent of that node".to_owned()
        }
        (Culprit::Member, Failure::WRONG_KEY) => {
            let own = context.fingerprint.as_ref();
            let own = own.map_or_default(|own| format!(" (on this node: {own})"));
            format!(
                "on that node, set the PASSWORD (or PASSWORD_FILE) that the other nodes use, and \
                 restart its agent; `agent config` there shows the fingerprint of its key{own}"
            )
        }
        (Culprit::Member, Failure::CLUSTER) => format!(
            "that node has the ledger of another cluster: remove it from this one with `agent \
             rmpeer {}`",
            display_name(first, context)
        ),
        (Culprit::Member, _) => {
            "correct that node as the message says, and restart its agent; change nothing on this one"
                .to_owned()
        }
        (Culprit::Foreign, Failure::CLONE) => {
            "nothing is wrong here. Find that machine and stop it, or empty its STATE_DIR and \
             start it with its own NODE_NAME. It allocates no addresses in the meantime"
                .to_owned()
        }
        (Culprit::Foreign, Failure::CLUSTER) => {
            "nothing is wrong here. If the two clusters should stay separate, remove that \
             address from KUBE_PEERS"
                .to_owned()
        }
        (Culprit::Foreign, Failure::WRONG_KEY) => {
            let own = context.fingerprint.as_ref();
            let own = own.map_or_default(|own| format!(" (for this cluster: {own})"));
            format!(
                "nothing is wrong here. If that machine should be a node, give it this cluster's \
                 key; `agent config` there shows the fingerprint of its key{own}. If it is not \
                 yours, block its access to UDP {}",
                context.port
            )
        }
        (Culprit::Foreign, _) => format!(
            "nothing is wrong here. If that machine should be a node, correct it as the message \
             says; if it is not yours, block its access to UDP {}",
            context.port
        ),
    }
}

/// Says which of two clusters to give up. Only the older one can tell: its ledger lists the
/// reinstalled hosts under their former identities. The other side refers the operator to it.
fn other_cluster_hint(group: &[&PeerRejection], context: &NodeContext<'_>) -> String {
    // A host that restarted while the others still ran would join their cluster again.
    let reset = "stop the pods or containers and the agents on all of its hosts; then, on each of \
                 them, empty STATE_DIR and start the agent. With the Debian package, that is \
                 `systemctl stop weft`, and then `mv -T /var/lib/weft /var/lib/weft.old && \
                 systemctl start weft`";
    let separate = "If the two clusters should stay separate, remove each one's addresses from the \
                    other's KUBE_PEERS";
    // The name alone proves little: unrelated clusters often use the same host names.
    let reinstalled = group.iter().filter(|it| {
        context.lost.silent.contains(&it.name)
            && context.configured_peers.contains(&it.address.ip())
    });
    let reinstalled: Vec<String> = reinstalled.map(|it| sanitize(&it.name)).collect();
    if !reinstalled.is_empty() {
        let names = join_first(reinstalled.iter(), MAX_LISTED_NODES);
        return format!(
            "keep this node's STATE_DIR: it has the original ledger. A second cluster was started \
             on {names} after a reinstallation. To give up that cluster, {reset}. {separate} instead"
        );
    }
    let peer = group.first().map_or_default(|it| it.address.ip().to_string());
    format!(
        "first run `agent status` on {peer}: if it says that it has the original ledger, follow \
         its hint. {separate}. To merge them, keep the one whose `agent status --all` lists the \
         hosts of both, or else the one with more pods or containers. To give up the other, {reset}"
    )
}

/// Returns why this node must not rebuild the quorum from its ledger: a live peer has recently
/// rejected it.
pub fn why_recovery_is_unsafe(rejections: &[PeerRejection]) -> Option<String> {
    let rejection = recent_rejection(rejections)?;
    Some(format!(
        "a live peer rejects this node: {}: {}. If that peer is a node of this cluster, make \
         the settings match and restart this agent, or stop its agent if it should no longer \
         take part. If it belongs to another cluster, keep this cluster from connecting to \
         it (KUBE_PEERS, a firewall). Then try again after {} minutes",
        rejection.address,
        rejection.message,
        REJECTION_TTL.as_secs() / 60
    ))
}

/// Explains why this node has not joined the cluster yet. A recent rejection takes precedence over
/// what consensus is `waiting` for.
pub fn why_not_joined(rejections: &[PeerRejection], waiting: Option<String>) -> String {
    if let Some(rejection) = recent_rejection(rejections) {
        return format!("{} refused this node: {}", rejection.address, rejection.message);
    }
    waiting.unwrap_or_else(|| "this node is joining the cluster; try again in a moment".to_owned())
}
