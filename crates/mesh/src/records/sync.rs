//! Node records and the ledger's position: fresh ones are pushed to a few, a comparison with one
//! random peer repairs what was missed. What is decided is in [`super::reconcile`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rand::seq::IndexedRandom;
use weft_host::collections::CollectTree;
use weft_proto::frame::Frame;
use weft_proto::id::NodeId;
use weft_proto::wire::v1::{
    Failure, MemberState, NodeRecord, Rumor, SyncLeaves, SyncPart, SyncPartReply, SyncSummary,
};

use crate::membership::swim::Input;
use crate::state::{State, lock};
use crate::transport::conn;
use crate::transport::pool::Conn;

/// To how many peers fresh records are pushed.
pub const FAN_OUT: usize = 4;
/// Fresh records are collected for this long before they are pushed.
pub const COALESCE: Duration = Duration::from_millis(50);
/// Records per rumor: far below its limit even if all are of the longest.
pub const RUMOR: usize = 200;
/// Nodes of whom others say something newer that are asked in one round.
pub const DOUBTED: usize = 8;
/// How long an exchange may take.
pub const PATIENCE: Duration = Duration::from_secs(5);
/// How long all that differs may take: records of 5,000 nodes over half a megabit a second.
const ALL: Duration = Duration::from_secs(20);

/// Records as rumors that are not too long.
pub fn rumors(records: &[NodeRecord]) -> Vec<Frame> {
    let rumors = records.chunks(RUMOR).map(|some| Rumor { records: some.to_vec() });
    rumors.filter_map(|rumor| Frame::new(&rumor).ok()).collect()
}

/// Answers the question whether all is the same.
pub(crate) fn leaves(state: &State, conn: &Conn, asked: &SyncSummary) -> SyncLeaves {
    state.gossip.on_head.notify(conn.node, asked.ledger);
    let head = *lock(&state.gossip.head);
    lock(&state.gossip.records).leaves(asked, head)
}

/// Answers what the asker has where we differ.
pub(crate) fn part(state: &State, conn: &Conn, part: SyncPart) -> Result<SyncPartReply, Failure> {
    state.gossip.on_head.notify(conn.node, part.ledger);
    let (alive, head) = (part.alive, *lock(&state.gossip.head));
    let (reply, member_states) = lock(&state.gossip.records).compare_part(part, head)?;
    merge_standings(state, conn.node, alive, member_states);
    Ok(reply)
}

fn merge_standings(state: &State, from: NodeId, alive: u32, member_states: Vec<MemberState>) {
    if !member_states.is_empty() {
        conn::send_to_swim(state, Input::MemberTable { from, alive, member_states });
    }
}

/// Asks one peer, who must not hold up the exchange with others by an answer that never ends.
async fn ask(conn: &Conn, frame: &Frame, most: Duration) -> Option<Frame> {
    tokio::time::timeout(most, conn::request(conn, frame, PATIENCE)).await.ok()?.ok()
}

/// Compares with one peer and exchanges what differs. Not with many at a time: what the
/// first brings need not come from the others, too.
pub(crate) async fn exchange(state: &Arc<State>, conn: &Arc<Conn>) {
    let Ok(_turn) = state.gossip.exchanging.acquire().await else { return };
    let head = *lock(&state.gossip.head);
    let summary = lock(&state.gossip.records).summary(head);
    let Ok(frame) = Frame::new(&summary) else { return };
    let Some(reply) = ask(conn, &frame, PATIENCE).await else { return state.count("sync_failed") };
    let Ok(leaves) = reply.decode::<SyncLeaves>() else { return state.count("sync_failed") };
    state.gossip.on_head.notify(conn.node, leaves.ledger);
    if leaves.leaves.is_empty() {
        return;
    }
    let Some(part) = lock(&state.gossip.records).part(&leaves, head) else { return };
    let Ok(frame) = Frame::new(&part) else { return state.count("sync_too_long") };
    let Some(reply) = ask(conn, &frame, ALL).await else { return state.count("sync_failed") };
    let Ok(reply) = reply.decode::<SyncPartReply>() else { return state.count("sync_failed") };
    let SyncPartReply { records, wanted, member_states, alive, ledger } = reply;
    let doubts = records.iter().any(|record| record.node == state.own.me);
    take_records(state, conn, records);
    state.gossip.on_head.notify(conn.node, ledger);
    let owed = lock(&state.gossip.records).owed(&wanted, doubts);
    for rumor in rumors(&owed) {
        conn::notify(state, conn, &rumor).await;
    }
    let member_states = lock(&state.gossip.records).of_known(member_states, &[]);
    merge_standings(state, conn.node, alive, member_states);
}

/// Takes in records that a peer tells; fresh ones are pushed on.
pub(crate) fn take_records(state: &State, conn: &Conn, mut records: Vec<NodeRecord>) {
    let told = records.len();
    // Not under another name than the one it was let in with.
    records.retain(|record| record.node != conn.node || record.name == conn.name);
    let misnamed = told - records.len();
    let connected: BTreeSet<NodeId> =
        lock(&state.transport.pool).all().iter().map(|c| c.node).collect_tree();
    let records = records.into_iter().map(Arc::new);
    let taken =
        lock(&state.gossip.records).take(conn.node, records, |node| connected.contains(&node));
    (0..misnamed + taken.refused).for_each(|_| state.count("record_refused"));
    taken.doubted.iter().for_each(|_| state.count("record_hearsay"));
    lock(&state.gossip.doubted).extend(taken.doubted);
    if let Some(incarnation) = taken.overtaken {
        tracing::warn!(
            incarnation,
            "a former life of this node is known with a later start: did the clock run backwards?"
        );
        if state.membership.swim.try_send(Input::NewLife(incarnation)).is_err() {
            state.count("swim_dropped");
        }
    }
    if taken.fresh.is_empty() {
        return;
    }
    lock(&state.gossip.fresh).extend(taken.fresh);
    state.gossip.fresh_wake.notify_one();
    state.view_changed();
}

fn some_peers(state: &State, count: usize, not: Option<NodeId>) -> Vec<Arc<Conn>> {
    let mut all = lock(&state.transport.pool).all();
    all.retain(|c| Some(c.node) != not);
    all.choose_multiple(&mut rand::rng(), count).cloned().collect()
}

/// Pushes fresh records.
pub(crate) async fn rumor_loop(state: Arc<State>) {
    loop {
        state.gossip.fresh_wake.notified().await;
        tokio::time::sleep(COALESCE).await;
        let fresh = std::mem::take(&mut *lock(&state.gossip.fresh));
        // Grouped by who must not get it back.
        let mut groups: BTreeMap<Option<NodeId>, Vec<NodeRecord>> = BTreeMap::new();
        {
            let records = lock(&state.gossip.records);
            for (node, from) in fresh {
                if let Some(record) = records.get(node) {
                    groups.entry(from).or_default().push(record.clone());
                }
            }
        }
        for (from, records) in groups {
            // What this node says of itself goes to all it is connected to: they
            // believe it of nobody else.
            let own = records.iter().any(|r| r.node == state.own.me);
            let count = if own { usize::MAX } else { FAN_OUT };
            for rumor in rumors(&records) {
                for conn in some_peers(&state, count, from) {
                    conn::notify(&state, &conn, &rumor).await;
                }
            }
        }
    }
}

/// Pause between exchanges. `random` in 0..1. A question that is answered by "the same"
/// is small in every size of cluster.
pub fn interval(random: f64) -> Duration {
    Duration::from_secs_f64(0.75 + random.clamp(0.0, 1.0) / 2.0)
}

/// Repairs what rumors missed.
pub(crate) async fn anti_entropy_loop(state: Arc<State>) {
    loop {
        tokio::time::sleep(interval(rand::random())).await;
        if let Some(conn) = some_peers(&state, 1, None).pop() {
            exchange(&state, &conn).await;
        }
        let doubted = std::mem::take(&mut *lock(&state.gossip.doubted));
        for node in doubted.into_iter().take(DOUBTED) {
            let conn = lock(&state.transport.pool).get(node);
            if let Some(conn) = conn {
                exchange(&state, &conn).await;
            }
        }
    }
}
