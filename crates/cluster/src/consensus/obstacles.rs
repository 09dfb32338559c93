//! What is in the way of a founding, in words: what is wrong, and what helps. Pure.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_host::collections::CollectTree;
use weft_proto::id::{NodeId, RaftId};

use super::founding::{Answer, Plan, abridged, seat_of_address};

/// Entries named in one message; the rest is a number.
const NAMED: usize = 5;
/// Once the lists are right.
const THEN: &str = "the same list on every node, then restart the agents";

/// Why something waits, and what helps, if that is more than patience.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Obstacle {
    /// What is waited for.
    pub why: String,
    /// What to do; `None`: nothing that is special to this.
    pub hint: Option<String>,
}

impl Obstacle {
    /// With its remedy.
    pub(crate) fn new(why: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { why: why.into(), hint: Some(hint.into()) }
    }

    /// Without one.
    pub(crate) fn only(why: impl Into<String>) -> Self {
        Self { why: why.into(), hint: None }
    }
}

/// What a node has found when it asked the others.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Round<'a> {
    /// This node.
    pub me: NodeId,
    /// Its name.
    pub name: &'a str,
    /// Who has answered.
    pub answers: &'a [Answer],
    /// False in the first seconds of a start, when the absence of an answer does not say much yet.
    pub settled: bool,
    /// A member of a cluster that was there lately, even if it does not let this node in.
    pub met: Option<&'a str>,
    /// Whom each peer of the configuration has led to, or why to nobody.
    pub peers: &'a [(String, Result<NodeId, String>)],
}

/// The first few of them.
pub(super) fn list<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let names: BTreeSet<&str> = names.into_iter().collect_tree();
    let more = names.len().saturating_sub(NAMED);
    let shown = names.into_iter().take(NAMED).collect::<Vec<_>>().join(", ");
    if more > 0 { format!("{shown} and {more} more") } else { shown }
}

/// An entry of a list of peers without its port.
fn host(entry: &str) -> &str {
    match entry.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((v6, _)) => v6,
        None if entry.matches(':').count() == 1 => entry.split(':').next().unwrap_or(entry),
        None => entry,
    }
}

impl Round<'_> {
    fn peer(&self, founder: &str) -> Option<&Result<NodeId, String>> {
        let same = |peer: &str| host(peer).eq_ignore_ascii_case(host(founder));
        self.peers.iter().find(|(peer, _)| same(peer)).map(|(_, found)| found)
    }

    fn name_of(&self, node: NodeId) -> &str {
        let found = self.answers.iter().find(|answer| answer.node == node);
        if node == self.me { self.name } else { found.map_or("?", |answer| &answer.name) }
    }

    /// Founders that are not heard as such, though somebody answers where the list leads to: the
    /// node there knows itself by another name or address.
    pub(super) fn misnamed(&self, missing: &[&str]) -> Option<Obstacle> {
        // Who does not answer may still wait beside another network.
        let answers =
            |node: NodeId| node == self.me || self.answers.iter().any(|answer| answer.node == node);
        let known = |founder: &&str| match self.peer(founder) {
            Some(Ok(node)) if self.settled && answers(*node) => {
                Some(((*founder).to_owned(), self.name_of(*node)))
            }
            _ => None,
        };
        let found: Vec<(String, &str)> = missing.iter().filter_map(known).collect();
        let (first, _) = found.first()?;
        let are: Vec<String> =
            found.iter().map(|(entry, name)| format!("{entry} is {name}")).collect();
        let own = if host(first).parse::<IpAddr>().is_ok() {
            "the address that it finds itself (NODE_IP, or that of the default route)"
        } else {
            "its NODE_NAME, or its address"
        };
        Some(Obstacle::new(
            format!(
                "KUBE_PEERS names founders otherwise than they know themselves: {}",
                list(are.iter().map(String::as_str))
            ),
            format!("write each founder into KUBE_PEERS by {own}, {THEN}"),
        ))
    }

    /// Some founders have not answered. `reached`: how many have, and how many must; `None` if
    /// this node is no founder.
    pub(super) fn missing(
        &self,
        founders: usize,
        missing: &[&str],
        reached: Option<(usize, usize)>,
    ) -> Obstacle {
        let progress = match reached {
            Some((reached, need)) => {
                format!("{reached} of {founders} founders reached, {need} are needed")
            }
            None => "waiting for the founders to form the cluster".to_owned(),
        };
        let reason = |founder: &&str| self.peer(founder)?.as_ref().err().map(String::as_str);
        let reasons: Vec<&str> = missing.iter().filter_map(reason).take(NAMED).collect();
        let all = list(missing.iter().copied());
        let mut why = format!("{progress}; missing {all}");
        if !reasons.is_empty() {
            why = format!("{why} ({})", reasons.join("; "));
        }
        let is_unknown =
            |founder: &&&str| reason(founder).is_some_and(|r| r.contains("not resolve"));
        let unknown: Vec<&str> = missing.iter().filter(is_unknown).copied().collect();
        let Some(first) = unknown.first() else {
            let hint = format!(
                "start the agents of {all}, and let UDP pass between all nodes on the mesh's port \
                 (MESH_PORT); or correct KUBE_PEERS, {THEN}"
            );
            return Obstacle::new(why, hint);
        };
        let hint = format!(
            "make {} known on every node, so that `getent hosts {}` finds it; or write the nodes' \
             addresses into KUBE_PEERS, {THEN}",
            list(unknown.iter().copied()),
            host(first)
        );
        Obstacle::new(why, hint)
    }
}

/// Another node derives the founding from another list.
pub(super) fn differs(plan: &Plan, other: &Answer) -> Obstacle {
    let ours: BTreeSet<&str> = plan.members.iter().map(String::as_str).collect_tree();
    let theirs: BTreeSet<&str> = other.state.members.iter().map(String::as_str).collect_tree();
    let both: Vec<&str> = ours.intersection(&theirs).copied().collect();
    // A node that is not in its list is added to it. So two lists that were the same may differ by
    // the nodes that have them.
    let mut unnamed = Vec::new();
    let mut explained = !both.is_empty();
    for entry in ours.difference(&theirs) {
        explained &= plan.own.as_deref() == Some(entry);
        unnamed.push((*entry, format!("{} does not name this node", other.name)));
    }
    let theirs_only: Vec<&str> = theirs.difference(&ours).copied().collect();
    for entry in &theirs_only {
        let itself = other.state.raft_id.is_none_or(|seat| seat == seat_of_address(entry));
        explained &= itself && theirs_only.len() == 1;
        unnamed.push((entry, format!("this node does not name {}", other.name)));
    }
    if explained && !unnamed.is_empty() {
        let words: Vec<String> = unnamed
            .iter()
            .map(|(entry, whose)| format!("KUBE_PEERS of {whose} ({entry})"))
            .collect();
        let add = list(unnamed.iter().map(|(entry, _)| *entry));
        return Obstacle::new(
            format!("{}; both name {}", words.join(", and "), list(both)),
            format!("write {add} into KUBE_PEERS, perhaps in place of a wrong entry, {THEN}"),
        );
    }
    Obstacle::new(
        format!(
            "founding members differ: this node was given [{}], {} was given [{}]",
            abridged(&plan.members).join(", "),
            other.name,
            other.state.members.join(", ")
        ),
        format!("correct KUBE_PEERS (or IPALLOC_INIT=seed=…): {THEN}"),
    )
}

/// Two nodes sit in one seat.
pub(super) fn twice(plan: &Plan, seat: RaftId, other: &Answer) -> Obstacle {
    let label = plan.seats.get(&seat).map_or("?", |s| s.label.as_str());
    Obstacle::new(
        format!("two nodes claim the founding seat {label}: {} is one of them", other.name),
        format!(
            "find the other node that is {label}, and give it an address and a NODE_NAME of its own"
        ),
    )
}
