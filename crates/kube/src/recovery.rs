//! Who goes on with the cluster when most voters are gone with their machines: pure.
//!
//! Programs that remove machines remove them first and their Nodes later, and most voters may be
//! among them. Then a survivor founds consensus again from its ledger, as `agent recover` does.
//! That must happen once, and never beside voters that live. So it takes all of this:
//!
//! 1. Most voters are silent, for this node and through the tunnel.
//! 2. **Whoever is silent has no Node any more** ([`assess`]). Who is silent and has one may be cut
//!    off, and have a majority on the other side: one that this node has never heard of, even.
//! 3. One survivor at a time *claims* the recovery in the ConfigMap `weft`, by compare-and-swap. For
//!    [`WAIT`] everybody can read that. A leader that still has its majority takes the claim back
//!    ([`object`]): its Node was deleted while it lives.
//! 4. Then the survivor changes its claim into the right to recover, again by compare-and-swap, and
//!    uses it within [`FRESH`].
//!
//! Each claim names the position at which the ledger goes on, beyond those of all claims before.
//! So if a survivor vanishes half way, and another one takes over, the ledger of the first can never
//! be taken for a continuation, whenever its machine comes back.
//!
//! What none of this can see is a machine that lives, is cut off from the API server *and* from the
//! survivors, and whose Node somebody has deleted all the same. To delete a Node is to say that its
//! machine is gone, here as for its addresses ([`super::departed`]).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use std::time::{Duration, Instant};

use weft_host::collections::CollectTree;
use weft_proto::id::NodeId;

use super::departed::Member;

/// So long a claim can be read before it counts.
pub(crate) const WAIT: Duration = Duration::from_secs(15);
/// The right to recover is used within this, or not at all.
pub const FRESH: Duration = Duration::from_secs(10);
/// A survivor that lives and gets no further is given up after this.
pub(crate) const STALE: Duration = Duration::from_secs(60);
/// After an objection, until the next claim.
const AGAIN: Duration = Duration::from_secs(60);

/// A survivor, and where its ledger goes on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mark {
    /// Who.
    pub by: NodeId,
    /// The position.
    pub at: u64,
}

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.by, self.at)
    }
}

impl FromStr for Mark {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (by, at) = text.trim().split_once(' ').ok_or(())?;
        Ok(Self { by: by.parse().map_err(|_| ())?, at: at.trim().parse().map_err(|_| ())? })
    }
}

/// What the ConfigMap says of the voters, and of who goes on without them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Votes {
    /// The voters, as their leader last knew them; nobody unless each of them had a Node.
    pub voters: BTreeSet<NodeId>,
    /// Who wants to recover.
    pub claim: Option<Mark>,
    /// Who last had the right to.
    pub recovered: Option<Mark>,
}

const VOTERS: &str = "voters";
const CLAIM: &str = "recovery";
const RECOVERED: &str = "recovered";

impl Votes {
    /// From the ConfigMap's data. What is malformed counts as not said.
    pub fn read(data: &BTreeMap<String, String>) -> Self {
        let text = |key: &str| data.get(key).map(String::as_str).unwrap_or_default();
        let voters: Result<_, _> = text(VOTERS).split_whitespace().map(str::parse).collect();
        Self {
            // With one that is not known, nothing is known of a majority.
            voters: voters.unwrap_or_default(),
            claim: text(CLAIM).parse().ok(),
            recovered: text(RECOVERED).parse().ok(),
        }
    }

    /// Its part of the ConfigMap's data.
    pub fn data(&self) -> impl Iterator<Item = (String, String)> {
        let ids: Vec<String> = self.voters.iter().map(ToString::to_string).collect();
        let voters = (!ids.is_empty()).then(|| ids.join(" "));
        let mark = |mark: Option<Mark>| mark.map(|mark| mark.to_string());
        let all = [(VOTERS, voters), (CLAIM, mark(self.claim)), (RECOVERED, mark(self.recovered))];
        all.into_iter().filter_map(|(key, text)| Some((key.to_owned(), text?)))
    }
}

/// What a leader with a majority makes of it: its `voters`, and no claim of others.
pub fn object(seen: &Votes, voters: &BTreeSet<NodeId>) -> Option<Votes> {
    let right = Votes { voters: voters.clone(), claim: None, recovered: seen.recovered };
    (right != *seen).then_some(right)
}

/// Whether the cluster may go on without its voters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outlook {
    /// Whoever is silent is gone, and most voters are.
    Lost,
    /// These are silent, and have Nodes: they may be back, or be cut off.
    Silent(BTreeSet<String>),
    /// Enough voters answer: they elect a leader.
    Enough,
    /// It is not known whether all voters had Nodes, or this node itself has none.
    Unknown,
}

/// What a survivor sees.
#[derive(Debug, Clone, Copy)]
pub struct Seen<'a> {
    /// Name of its own Node.
    pub own: &'a str,
    /// So many voters answer that they could decide, by what consensus knows of them. The record is
    /// no judge of that: their last leader may have had no way to the API server.
    pub enough: bool,
    /// Members of the ledger.
    pub members: &'a BTreeMap<NodeId, Member>,
    /// Names of all that answer.
    pub living: &'a BTreeSet<&'a str>,
    /// Every Node of this Kubernetes, and whether it says to be in this cluster.
    pub nodes: &'a BTreeMap<String, bool>,
}

/// Whether the cluster may go on without its voters. Of voters that never had a Node, nothing can be
/// known: the record says if there are none.
pub fn assess(votes: &Votes, seen: Seen<'_>) -> Outlook {
    let Seen { own, enough, members, living, nodes } = seen;
    if votes.voters.is_empty() || !nodes.contains_key(own) {
        return Outlook::Unknown;
    }
    if enough {
        return Outlook::Enough;
    }
    // Others may have joined, and even vote, since this node was last told.
    let known: BTreeSet<&str> = members.values().map(|member| member.name.as_str()).collect_tree();
    let here = nodes.iter().filter(|(name, joined)| **joined || known.contains(name.as_str()));
    let silent = here.filter(|(name, _)| !living.contains(name.as_str()) && *name != own);
    let silent: BTreeSet<String> = silent.map(|(name, _)| name.clone()).collect_tree();
    if silent.is_empty() { Outlook::Lost } else { Outlook::Silent(silent) }
}

/// The node that decides.
#[derive(Debug, Clone, Copy)]
pub struct Me {
    /// Identity.
    pub id: NodeId,
    /// Position of its ledger.
    pub head: u64,
    /// So many positions are left free for what the lost voters may have decided.
    pub jump: u64,
}

/// What a survivor does next, as long as it sees [`Outlook::Lost`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Look again.
    Wait,
    /// Replace what was read. If somebody was faster, look again.
    Write(Votes),
    /// Recover now, at this position.
    Recover(u64),
}

/// Memory between two looks. It begins anew whenever the outlook is another one.
#[derive(Debug, Default)]
pub struct Survivor {
    /// What was last read, and since when it has been so.
    heard: Option<(Votes, Instant)>,
    /// Own claim, and when it was first read.
    claim: Option<(Mark, Instant)>,
    /// The right that was asked for, and when.
    asked: Option<(Mark, Instant)>,
    /// Others live, and have said so.
    refused: Option<Instant>,
}

impl Survivor {
    /// Where to recover, if this node has the right to at this moment. The answer to the request for
    /// it may have been lost, so what counts is what can be read.
    pub fn has_right(&self, seen: &Votes, now: Instant) -> Option<u64> {
        let (mark, at) = self.asked.filter(|(mark, _)| seen.recovered == Some(*mark))?;
        (now.saturating_duration_since(at) < FRESH).then_some(mark.at)
    }

    /// What [`Self::next`] has asked for was written.
    pub fn wrote(&mut self, votes: &Votes, me: Me, now: Instant) {
        if let Some(claim) = votes.claim.filter(|claim| claim.by == me.id) {
            self.claim = Some((claim, now));
        }
    }

    /// Decides on what was just read. `lives` says whether a node answers.
    pub fn next(
        &mut self,
        seen: &Votes,
        me: Me,
        lives: impl Fn(NodeId) -> bool,
        now: Instant,
    ) -> Step {
        let age = |since: Instant| now.saturating_duration_since(since);
        if self.heard.as_ref().is_none_or(|(heard, _)| heard != seen) {
            self.heard = Some((seen.clone(), now));
        }
        let right = self.has_right(seen, now);
        let used = self.asked.take().is_some_and(|(mark, _)| seen.recovered == Some(mark));
        if let Some(at) = right {
            self.claim = None;
            return Step::Recover(at);
        }
        if let Some(claim) = seen.claim.filter(|claim| claim.by == me.id) {
            let known = self.claim.filter(|(known, _)| *known == claim);
            let (_, since) = *self.claim.insert(known.unwrap_or((claim, now)));
            if age(since) < WAIT {
                return Step::Wait;
            }
            self.asked = Some((claim, now));
            return Step::Write(Votes { claim: None, recovered: Some(claim), ..seen.clone() });
        }
        // Taken back, and by nobody who recovers instead.
        let taken_back = |(claim, _): (Mark, Instant)| {
            seen.claim.is_none() && seen.recovered.is_none_or(|mark| mark.at < claim.at)
        };
        if self.claim.take().filter(|_| !used).is_some_and(taken_back) {
            self.refused = Some(now);
        }
        if self.refused.is_some_and(|at| age(at) < AGAIN) {
            return Step::Wait;
        }
        // Whoever lives and is at it has some time. What is in this ledger is done.
        let busy = |mark: Option<Mark>| {
            mark.is_some_and(|mark| mark.by != me.id && mark.at > me.head && lives(mark.by))
        };
        let still = self.heard.as_ref().map_or(Duration::ZERO, |(_, since)| age(*since));
        if still < STALE && (busy(seen.claim) || busy(seen.recovered)) {
            return Step::Wait;
        }
        let before = [seen.claim, seen.recovered].into_iter().flatten().map(|mark| mark.at);
        let from = before.fold(me.head, u64::max);
        let claim = Mark { by: me.id, at: from.saturating_add(me.jump) };
        Step::Write(Votes { claim: Some(claim), ..seen.clone() })
    }
}

#[cfg(test)]
#[path = "recovery_tests.rs"]
mod tests;
#[cfg(test)]
#[path = "recovery_world_tests.rs"]
mod world;
