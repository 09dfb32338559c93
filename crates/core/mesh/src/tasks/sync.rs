//! Disseminates node records and the ledger position. New records are pushed to a few peers, and
//! anti-entropy with one random peer repairs what was missed. The decision logic is in
//! [`super::reconcile`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rand::seq::IndexedRandom;
use weft_host::aligned_timer;
use weft_proto::frame::Frame;
use weft_proto::id::NodeId;
use weft_proto::wire::v1::{
    Failure, MemberState, NodeRecord, Propose, Raft, Rumor, SyncLeaves, SyncPart, SyncPartReply,
    SyncSummary,
};

use super::other_cluster::{close_if_foreign, receive_head};
use super::send;
use crate::membership::swim::Input;
use crate::state::{State, lock};
use crate::transport::pool::Conn;

/// Number of peers to which new node records are pushed.
pub const RUMOR_FANOUT: usize = 4;
/// Time for which new node records are batched before they are pushed to peers.
pub const COALESCE_DELAY: Duration = Duration::from_millis(50);
/// Interval between anti-entropy exchanges. It is independent of the cluster size, because an
/// exchange that finds no differences is always small.
pub const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of node records per rumor (a gossip message that pushes new records). That stays
/// far below the frame size limit even with the largest records.
pub const MAX_RUMOR_RECORDS: usize = 200;
/// Maximum number of nodes that are asked for their own record per anti-entropy interval, because
/// another peer has a newer record of them.
pub const MAX_VERIFIES_PER_ROUND: usize = 8;
/// Timeout of an anti-entropy request.
pub const SYNC_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for transferring all node records that differ in an anti-entropy exchange. It allows for
/// the records of 5,000 nodes at 0.5 Mbit/s.
const FULL_SYNC_TIMEOUT: Duration = Duration::from_secs(20);

/// Splits node records into rumor frames (gossip messages) of limited size.
pub fn rumors(records: &[NodeRecord]) -> Vec<Frame> {
    let rumors = records.chunks(MAX_RUMOR_RECORDS).map(|chunk| Rumor { records: chunk.to_vec() });
    rumors.filter_map(|rumor| Frame::new(&rumor).ok()).collect()
}

/// Responds to the root checksum over all node records with which a peer starts an anti-entropy
/// exchange.
pub(crate) fn handle_summary(
    state: &State,
    conn: &Conn,
    summary: &SyncSummary,
) -> Result<SyncLeaves, Failure> {
    receive_head(state, conn, summary.ledger)?;
    let head = *lock(&state.gossip.head);
    Ok(lock(&state.gossip.records).leaves(summary, head))
}

/// Responds to the last request of an anti-entropy exchange, in which a peer lists its record
/// versions for the leaves (checksum buckets) that differ.
pub(crate) fn handle_part(
    state: &State,
    conn: &Conn,
    part: SyncPart,
) -> Result<SyncPartReply, Failure> {
    receive_head(state, conn, part.ledger)?;
    let (alive, head) = (part.alive, *lock(&state.gossip.head));
    let (reply, member_states) = lock(&state.gossip.records).compare_part(part, head)?;
    merge_member_states(state, conn.node, alive, member_states);
    Ok(reply)
}

fn merge_member_states(state: &State, from: NodeId, alive: u32, member_states: Vec<MemberState>) {
    if !member_states.is_empty() {
        send::send_to_swim(state, Input::MemberTable { from, alive, member_states });
    }
}

/// Sends a request with a `timeout` on the whole response, so that a peer that never finishes
/// responding cannot block exchanges with other peers.
async fn sync_request(conn: &Conn, frame: &Frame, timeout: Duration) -> Option<Frame> {
    tokio::time::timeout(timeout, send::request(conn, frame, SYNC_TIMEOUT)).await.ok()?.ok()
}

/// Sends the first request of an anti-entropy exchange, whose response has the peer's ledger head.
async fn exchange_summary(state: &State, conn: &Conn) -> Option<SyncLeaves> {
    let head = *lock(&state.gossip.head);
    let summary = lock(&state.gossip.records).summary(head);
    let reply = sync_request(conn, &Frame::new(&summary).ok()?, SYNC_TIMEOUT).await?;
    let leaves: SyncLeaves = reply.decode().ok()?;
    receive_head(state, conn, leaves.ledger).ok()?;
    Some(leaves)
}

/// Fails unless `frame` may pass between this node and the peer, in either direction. A frame that
/// can change a ledger names no cluster, so a peer that has announced none is asked for it first.
pub(crate) async fn confirm_cluster(
    state: &State,
    conn: &Conn,
    frame: &Frame,
) -> Result<(), Failure> {
    let is_proposal = frame.is::<Propose>();
    if !is_proposal && !frame.is::<Raft>() {
        return Ok(());
    }
    let is_unknown = || {
        let has_cluster = lock(&state.cluster.id).is_some();
        has_cluster && lock(&conn.cluster).is_none()
    };
    let has_no_answer = is_unknown() && exchange_summary(state, conn).await.is_none();
    close_if_foreign(state, conn)?;
    // A voter has no cluster until the bootstrap is committed, but only members exchange proposals.
    if has_no_answer || is_proposal && is_unknown() {
        let message = format!("`{}` has not announced its cluster yet", conn.name);
        return Err(Failure { code: Failure::BUSY, message });
    }
    Ok(())
}

/// Runs an anti-entropy exchange with one peer. Concurrency is limited, because what the first peer
/// sends need not be fetched from the others too.
pub(crate) async fn exchange(state: &Arc<State>, conn: &Arc<Conn>) {
    let Ok(_permit) = state.gossip.sync_permits.acquire().await else { return };
    let Some(leaves) = exchange_summary(state, conn).await else {
        return state.count("sync_failed");
    };
    if leaves.leaves.is_empty() {
        return;
    }
    let head = *lock(&state.gossip.head);
    let Some(part) = lock(&state.gossip.records).part(&leaves, head) else { return };
    let Ok(frame) = Frame::new(&part) else { return state.count("sync_too_long") };
    let Some(reply) = sync_request(conn, &frame, FULL_SYNC_TIMEOUT).await else {
        return state.count("sync_failed");
    };
    let Ok(reply) = reply.decode::<SyncPartReply>() else { return state.count("sync_failed") };
    let SyncPartReply { records, wanted, member_states, alive, ledger } = reply;
    let include_own = records.iter().any(|record| record.node == state.own.me);
    merge_records(state, conn, records);
    if receive_head(state, conn, ledger).is_err() {
        return;
    }
    let to_send = lock(&state.gossip.records).records_to_send(&wanted, include_own);
    for rumor in rumors(&to_send) {
        send::notify(state, conn, &rumor).await;
    }
    let member_states = lock(&state.gossip.records).filter_known(member_states, &[]);
    merge_member_states(state, conn.node, alive, member_states);
}

/// Merges records from a peer, and queues the new ones for pushing.
pub(crate) fn merge_records(state: &State, conn: &Conn, mut records: Vec<NodeRecord>) {
    // Records may still be in flight when the connection to another cluster is closed.
    if close_if_foreign(state, conn).is_err() {
        return;
    }
    let received = records.len();
    // A peer's own record must have the name under which the peer was admitted.
    records.retain(|record| record.node != conn.node || record.name == conn.name);
    let misnamed = received - records.len();
    let connected: BTreeSet<NodeId> =
        lock(&state.transport.pool).all().iter().map(|c| c.node).collect();
    let records = records.into_iter().map(Arc::new);
    let result =
        lock(&state.gossip.records).merge(conn.node, records, |node| connected.contains(&node));
    (0..misnamed + result.rejected).for_each(|_| state.count("record_refused"));
    result.to_verify.iter().for_each(|_| state.count("record_hearsay"));
    lock(&state.gossip.to_verify).extend(result.to_verify);
    if let Some(incarnation) = result.new_incarnation {
        tracing::warn!(
            incarnation,
            "peers know an earlier run of this node with a later start time: did the clock go \
             backward?"
        );
        if state.membership.swim.try_send(Input::NewSession(incarnation)).is_err() {
            state.count("swim_dropped");
        }
    }
    if result.to_push.is_empty() {
        return;
    }
    lock(&state.gossip.to_push).extend(result.to_push);
    state.gossip.push_wake.notify_one();
    state.view_changed();
}

fn random_peers(state: &State, count: usize, except: Option<NodeId>) -> Vec<Arc<Conn>> {
    let mut all = lock(&state.transport.pool).all();
    all.retain(|c| Some(c.node) != except);
    all.sample(&mut rand::rng(), count).cloned().collect()
}

/// Pushes new records to peers.
pub(crate) async fn rumor_loop(state: Arc<State>) {
    loop {
        state.gossip.push_wake.notified().await;
        tokio::time::sleep(COALESCE_DELAY).await;
        let to_push = std::mem::take(&mut *lock(&state.gossip.to_push));
        // Group the records by source peer, which must not get them back.
        let mut groups: BTreeMap<Option<NodeId>, Vec<NodeRecord>> = BTreeMap::new();
        {
            let records = lock(&state.gossip.records);
            for (node, from) in to_push {
                if let Some(record) = records.get(node) {
                    groups.entry(from).or_default().push(record.clone());
                }
            }
        }
        for (from, records) in groups {
            // This node's own record goes to all connected peers, because they accept it from no
            // other source.
            let own = records.iter().any(|r| r.node == state.own.me);
            let count = if own { usize::MAX } else { RUMOR_FANOUT };
            for rumor in rumors(&records) {
                for conn in random_peers(&state, count, from) {
                    send::notify(&state, &conn, &rumor).await;
                }
            }
        }
    }
}

/// Runs periodic anti-entropy to repair what rumors missed.
pub(crate) async fn anti_entropy_loop(state: Arc<State>) {
    loop {
        aligned_timer::wait_at_most(SYNC_INTERVAL).await;
        if let Some(conn) = random_peers(&state, 1, None).pop() {
            exchange(&state, &conn).await;
        }
        let to_verify = std::mem::take(&mut *lock(&state.gossip.to_verify));
        for node in to_verify.into_iter().take(MAX_VERIFIES_PER_ROUND) {
            let conn = lock(&state.transport.pool).get(node);
            if let Some(conn) = conn {
                exchange(&state, &conn).await;
            }
        }
    }
}
