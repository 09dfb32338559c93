//! Most voters are gone with their machines: the survivors go on by themselves. The rules are in
//! [`weft_kube::recovery`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use weft_host::collections::CollectTree;
use weft_proto::id::NodeId;
use weft_proto::ledger::Op;

use super::Wired;
use crate::daemon::{App, MEETING};
use weft_cluster::consensus::JUMP;
use weft_host::text::first_of;
use weft_kube::KubeError;
use weft_kube::departed::Member;
use weft_kube::founding::Record;
use weft_kube::record::Seen;
use weft_kube::recovery::{self, Me, Outlook, Step, Survivor, Votes, assess, object};
use weft_mesh::net::PeerNet;

/// Between two looks.
const LOOK: Duration = Duration::from_secs(2);
/// Between two looks at the API server, while the voters decide nothing, or somebody is silent who
/// may think so.
const ASK: Duration = Duration::from_secs(3);
/// Between two lists of all Nodes that come to nothing.
const LIST: Duration = Duration::from_secs(10);
/// The same where all is well.
const SELDOM: Duration = Duration::from_secs(60);
/// The voters must have decided nothing for so long: mostly they only elect a leader.
const HOLD: Duration = Duration::from_secs(5);
/// Survivors take turns, the one after the other so much later: who is first may be of a version
/// that does not do this.
const TURN: Duration = Duration::from_secs(10);
/// Silent members that are asked through the tunnel whether they live.
const ASKED: usize = 64;
/// Members named in a hint.
const NAMED: usize = 5;

/// Between two looks.
#[derive(Default)]
struct State {
    survivor: Survivor,
    /// Since when the voters have decided nothing.
    undecided: Option<Instant>,
    /// When the API server was last asked.
    asked: Option<Instant>,
    /// The voters that the record has, as far as this leader knows.
    told: BTreeSet<NodeId>,
    /// What the API server has made of the hint.
    advice: Option<String>,
    /// All Nodes were listed, and somebody is silent who has one.
    waits_for_others: bool,
}

impl State {
    fn is_due(&self, pause: Duration) -> bool {
        self.asked.is_none_or(|at| at.elapsed() >= pause)
    }
}

/// For ever. With a list of founders there is no record, and nobody recovers by itself.
pub(crate) async fn run(app: &Arc<App>, wired: &Wired) {
    if wired.by_list {
        return std::future::pending().await;
    }
    let mut state = State::default();
    loop {
        tokio::time::sleep(LOOK).await;
        if wired.is_astray() || !app.consensus.joined() {
            app.consensus.set_advice(None);
            state = State::default();
            continue;
        }
        let status = app.consensus.status();
        let done = if status.quorum {
            app.consensus.set_advice(None);
            (state.survivor, state.undecided, state.advice) = Default::default();
            if status.role == "leader" { keep(app, wired, &mut state).await } else { Ok(()) }
        } else {
            let silent = status.voters.into_iter().filter(|voter| !voter.alive);
            let silent: Vec<String> =
                silent.map(|voter| voter.name.unwrap_or(voter.seat)).collect();
            let usual = advice(&silent, app.why_no_recovery().is_some());
            let done = survive(app, wired, &mut state).await;
            app.consensus.set_advice(state.advice.clone().or(usual));
            done
        };
        if let Err(e) = done {
            tracing::debug!("the record of the voters: {e}");
        }
    }
}

/// What helps where these voters are silent. `refused`: others refuse this node, and may be them.
fn advice(silent: &[String], refused: bool) -> Option<String> {
    if silent.is_empty() || refused {
        return None;
    }
    let all = first_of(silent.iter(), NAMED);
    Some(format!(
        "bring {all} back, and let the mesh's port (MESH_PORT, UDP) pass. If their machines are gone \
         for good, delete their Nodes: `kubectl delete node {}`. The others then go on without them \
         within a minute; if they do not, `agent recover` says what to do",
        silent.join(" ")
    ))
}

/// The leader of a majority says who votes, and that it is there.
async fn keep(app: &App, wired: &Wired, state: &mut State) -> Result<(), KubeError> {
    let members = app.members();
    let voters = voters(app, wired);
    let somebody_is_silent = members.values().any(|member| !member.alive);
    let pause = if somebody_is_silent { ASK } else { SELDOM };
    if voters == state.told && !state.is_due(pause) {
        return Ok(());
    }
    state.asked = Some(Instant::now());
    let Some(seen) = wired.kube.record().await? else { return Ok(()) };
    if !is_ours(app, &seen.record) {
        return Ok(());
    }
    if let Some(claim) = seen.record.votes.claim {
        let by = app.consensus.ledger().name_of(claim.by);
        tracing::warn!(
            by,
            "a survivor wants to recover the cluster, which has a majority: refused"
        );
    }
    let Some(votes) = object(&seen.record.votes, &voters) else {
        state.told = voters;
        return Ok(());
    };
    if write(wired, &seen.version, &seen.record, votes).await? {
        state.told = voters;
    }
    Ok(())
}

/// The voters, if each of them has a Node, or had one.
fn voters(app: &App, wired: &Wired) -> BTreeSet<NodeId> {
    let Some(fellows) = app.consensus.fellow_voters() else { return BTreeSet::new() };
    let voters: BTreeSet<NodeId> = fellows.into_iter().chain([app.me]).collect_tree();
    let departed = wired.departed();
    if voters.is_subset(departed.had_node()) { voters } else { BTreeSet::new() }
}

fn is_ours(app: &App, record: &Record) -> bool {
    record.founded && record.cluster.is_some() && record.cluster == app.consensus.ledger().cluster()
}

/// True if nobody has changed the record meanwhile.
async fn write(
    wired: &Wired,
    version: &str,
    record: &Record,
    votes: Votes,
) -> Result<bool, KubeError> {
    let turn = record.turn.saturating_add(1);
    let record = Record { votes, turn, ..record.clone() };
    Ok(wired.kube.replace_record(version, &record).await?.is_some())
}

/// The voters decide nothing.
async fn survive(app: &Arc<App>, wired: &Wired, state: &mut State) -> Result<(), KubeError> {
    let since = *state.undecided.get_or_insert_with(Instant::now);
    let met = app.life.started.elapsed() >= MEETING;
    let pause = if state.waits_for_others { LIST } else { ASK };
    if !met || since.elapsed() < HOLD + turn(app) || !state.is_due(pause) {
        return Ok(());
    }
    state.asked = Some(Instant::now());
    let ours = |seen: Option<Seen>| seen.filter(|seen| is_ours(app, &seen.record));
    let Some(seen) = ours(wired.kube.record().await?) else { return Ok(()) };
    if let Some(at) = state.survivor.has_right(&seen.record.votes, Instant::now()) {
        state.survivor = Survivor::default();
        recover(app, at).await;
        return Ok(());
    }
    if !is_lost(app, wired, &seen.record.votes, state).await? {
        state.survivor = Survivor::default();
        return Ok(());
    }
    state.advice = Some(
        "wait: most voters are gone for good, as the API server says, and the others go on without \
         them within a minute"
            .to_owned(),
    );
    let head = app.consensus.ledger().head().index;
    let me = Me { id: app.me, head, jump: JUMP };
    let view = app.mesh.view();
    let votes = &seen.record.votes;
    let next = match state.survivor.next(votes, me, |n| view.is_alive(n), Instant::now()) {
        Step::Write(next) => next,
        Step::Wait => return Ok(()),
        Step::Recover(at) => {
            recover(app, at).await;
            return Ok(());
        }
    };
    match &next.claim {
        Some(claim) => tracing::warn!(
            position = claim.at,
            "most voters are gone with their machines: this node is about to recover the cluster"
        ),
        // It has waited for long enough, and asks for the right.
        None if decides(app).await => return Ok(()),
        None => {}
    }
    let mut record = seen.record.clone();
    if next.claim.is_none() {
        // Only voters watch Nodes. Whoever leads next may never have seen those of the lost ones, and
        // would never evict them; nodes without a vote would count them as voters for ever.
        record.leaving.extend(votes.voters.iter().filter(|node| !view.is_alive(**node)));
    }
    // Somebody may have written since, and then this does nothing.
    let now = Instant::now();
    if write(wired, &seen.version, &record, next.clone()).await? {
        state.survivor.wrote(&next, me, now);
        if let Some(at) = state.survivor.has_right(&next, Instant::now()) {
            state.survivor = Survivor::default();
            recover(app, at).await;
        }
    }
    Ok(())
}

async fn recover(app: &App, at: u64) {
    match app.consensus.recover_at(at).await {
        Ok(at) => tracing::warn!(position = at, "the cluster goes on without the lost voters"),
        Err(e) => tracing::warn!("this node cannot recover the cluster: {e}"),
    }
}

/// How long others are left to go first.
fn turn(app: &App) -> Duration {
    let (ledger, view) = (app.consensus.ledger(), app.mesh.view());
    let age = |node| ledger.member(node).map(|member| member.joined_at);
    let own = age(app.me);
    let before = ledger
        .members()
        .filter(|(node, member)| Some(member.joined_at) < own && view.is_alive(*node));
    TURN * u32::try_from(before.count()).unwrap_or(u32::MAX).min(1 << 16)
}

/// Whoever is silent is gone for good, and most voters are.
async fn is_lost(
    app: &App,
    wired: &Wired,
    votes: &Votes,
    state: &mut State,
) -> Result<bool, KubeError> {
    (state.advice, state.waits_for_others) = (None, false);
    let enough = app.consensus.could_decide();
    if votes.voters.is_empty() || enough || app.why_no_recovery().is_some() {
        return Ok(false);
    }
    let members = app.members();
    let silent: BTreeMap<NodeId, &Member> = members
        .iter()
        .filter(|(_, member)| !member.alive)
        .map(|(n, member)| (*n, member))
        .collect_tree();
    // A few questions, before thousands of Nodes are listed.
    let voters = silent.iter().filter(|(node, _)| votes.voters.contains(node));
    for (_, voter) in voters {
        if wired.kube.node_exists(&voter.name).await? {
            return Ok(false);
        }
    }
    let Some(cluster) = app.consensus.ledger().cluster() else { return Ok(false) };
    let nodes = wired.kube.every_node(cluster).await?;
    let view = app.mesh.view();
    let living = view.members.iter().filter(|(node, _)| view.is_alive(**node));
    let seen = recovery::Seen {
        own: wired.kube.node_name(),
        enough,
        members: &members,
        living: &living.map(|(_, member)| member.record.name.as_str()).collect_tree(),
        nodes: &nodes,
    };
    match assess(votes, seen) {
        Outlook::Lost => {}
        outlook => {
            if let Outlook::Silent(names) = outlook {
                state.advice = advice(&names.into_iter().collect::<Vec<_>>(), false);
                state.waits_for_others = true;
            }
            return Ok(false);
        }
    }
    let answers = silent.keys().take(ASKED).map(|node| app.tunnel_answers(*node));
    let lives = join_all(answers).await.contains(&Some(true));
    if lives {
        tracing::debug!("a silent member answers through the tunnel");
    }
    Ok(!lives)
}

/// The voters can still be brought to decide something that changes nothing: this node has heard
/// wrong of them.
async fn decides(app: &App) -> bool {
    let nothing = Op::Release { node: app.me, prefixes: Vec::new() };
    app.consensus.propose(nothing, Duration::from_secs(4)).await.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hint_names_whom_to_bring_back_and_what_else_helps() {
        let names = ["n3", "n4"].map(str::to_owned);
        let hint = advice(&names, false).unwrap();
        assert!(hint.starts_with("bring n3, n4 back"), "{hint}");
        assert!(hint.contains("`kubectl delete node n3 n4`"), "{hint}");
        // Somebody lives, and may be one of them.
        assert_eq!((advice(&names, true), advice(&[], false)), (None, None));
    }
}
