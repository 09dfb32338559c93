//! The engine's messages over the mesh.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::error::{InstallSnapshotError, RPCError, RaftError, RemoteError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use serde::{Serialize, de::DeserializeOwned};
use tokio::task::JoinSet;
use weft_proto::frame::Frame;
use weft_proto::id::RaftId;
use weft_proto::wire::v1::{Failure, Raft, RaftReply};

use super::core::Running;
use super::error::{failure, internal};
use super::recover::is_jump;
use super::replica::Replica;
use super::seats::Seats;
use super::store::Seated;
use super::types::{LogId, Seat, TypeConfig, Vote, decode, encode};
use weft_host::machine;
use weft_mesh::net::PeerNet;

/// Kind of append-entries in [`Raft`].
pub(crate) const APPEND: u8 = 1;
/// Kind of vote.
pub(crate) const VOTE: u8 = 2;
/// Kind of install-snapshot.
pub(crate) const SNAPSHOT: u8 = 3;
/// Kind of the question whether a seat would vote for another leader now. Not the engine's.
pub(crate) const ASK: u8 = 4;

/// Makes connections to other seats.
#[derive(Clone)]
pub(crate) struct Network {
    pub(super) net: Arc<dyn PeerNet>,
    pub(super) seats: Arc<Seats>,
    pub(super) replica: Arc<Replica>,
    pub(super) seated: Seated,
    pub(super) silent: Arc<AtomicBool>,
}

/// Patience for the answer to entries of the log, as for a vote. The engine has less: it gives up
/// after a heartbeat, and asks again.
const APPENDED: Duration = Duration::from_millis(1500);

/// The way to one seat.
struct SeatClient {
    network: Network,
    target: RaftId,
    seat: Seat,
}

/// The engine's messages to one seat.
pub(crate) struct Wire {
    way: Arc<SeatClient>,
    late: Option<Late>,
}

/// Entries that the engine has given up waiting for: from a voter that is farther away than a
/// heartbeat, no answer would ever be in time.
struct Late {
    vote: Vote,
    prev: Option<LogId>,
    last: Option<LogId>,
    answer: JoinSet<WireResult<AppendEntriesResponse<RaftId>>>,
}

/// Why a message did not get through, for the engine's log.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Lost(String);

fn lost<E: std::error::Error>(
    why: impl Into<String>,
) -> RPCError<RaftId, Seat, RaftError<RaftId, E>> {
    RPCError::Unreachable(Unreachable::new(&Lost(why.into())))
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Wire;

    async fn new_client(&mut self, target: RaftId, node: &Seat) -> Wire {
        let way = SeatClient { network: self.clone(), target, seat: node.clone() };
        Wire { way: Arc::new(way), late: None }
    }
}

type WireResult<T, E = openraft::error::Infallible> =
    Result<T, RPCError<RaftId, Seat, RaftError<RaftId, E>>>;

impl SeatClient {
    /// Sends what an engine whose log reaches `reach` has to say. One that a recovery left
    /// behind says no more: who listened would take it for its leader, and not hear of
    /// those who count.
    async fn send<Q, A, E>(
        &self,
        kind: u8,
        request: &Q,
        reach: Option<LogId>,
        patience: Duration,
    ) -> WireResult<A, E>
    where
        Q: Serialize,
        A: DeserializeOwned,
        E: std::error::Error + DeserializeOwned,
    {
        let Network { net, seats, replica, seated, silent } = &self.network;
        if silent.load(Ordering::Relaxed) {
            return Err(lost("another machine may sit in this seat"));
        }
        if is_jump(reach.map(|id| id.index), replica.head().index) {
            return Err(lost("left behind by a recovery elsewhere"));
        }
        let Some(node) = seats.resolve(self.target, &self.seat, &net.view()) else {
            return Err(lost(format!("nobody is known in seat {}", self.seat)));
        };
        let body = encode(request).map_err(|e| lost(e.to_string()))?;
        let message =
            Raft { founding: seated.founding, from: seated.raft_id, to: self.target, kind, body };
        let frame = Frame::new(&message).map_err(|e| lost(e.to_string()))?;
        let answer = net.call(node, frame, patience).await.map_err(|e| lost(e.to_string()))?;
        let reply: RaftReply = answer.decode().map_err(|e| lost(e.to_string()))?;
        let result: Result<A, RaftError<RaftId, E>> =
            decode(&reply.body).map_err(|e| lost(e.to_string()))?;
        // An engine that has ended, of a full disk say, answers for ever that it has.
        if !matches!(result, Err(RaftError::Fatal(_))) {
            seats.check_binding(self.target, node).await.map_err(|e| lost(e.to_string()))?;
        }
        result.map_err(|e| RPCError::RemoteError(RemoteError::new(self.target, e)))
    }
}

impl RaftNetwork<TypeConfig> for Wire {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> WireResult<AppendEntriesResponse<RaftId>> {
        let (vote, prev) = (rpc.vote, rpc.prev_log_id);
        let last = rpc.entries.last().map(|entry| entry.log_id).or(prev);
        let reach = last.max(rpc.leader_commit);
        // A heartbeat between two tries does not end what is on its way. That may begin elsewhere:
        // a new leader looks for the place up to which the logs are the same.
        let entries = move |late: &Late| late.vote == vote && late.last > late.prev;
        if last == prev && self.late.as_ref().is_some_and(entries) {
            return self.way.send(APPEND, &rpc, reach, APPENDED).await;
        }
        // Nor do entries wait for the answer to a heartbeat, which says nothing of them.
        let same = move |late: &Late| late.vote == vote && late.prev == prev;
        let alike = |late: &Late| late.last <= last && (late.last == prev) == (last == prev);
        let late = self.late.take().filter(|late| same(late) && alike(late));
        let late = self.late.insert(late.unwrap_or_else(|| {
            let way = Arc::clone(&self.way);
            let sent = async move { way.send(APPEND, &rpc, reach, APPENDED).await };
            let mut answer = JoinSet::new();
            machine::spawn_in(&mut answer, sent);
            Late { vote, prev, last, answer }
        }));
        // The engine may end it here.
        let answer = late.answer.join_next().await;
        let reached = late.last;
        self.late = None;
        match answer {
            Some(Ok(Ok(AppendEntriesResponse::Success))) if reached < last => {
                Ok(AppendEntriesResponse::PartialSuccess(reached))
            }
            Some(Ok(answer)) => answer,
            Some(Err(e)) => Err(lost(e.to_string())),
            None => Err(lost("nothing was sent")),
        }
    }

    async fn install_snapshot(
        &mut self,
        rpc: InstallSnapshotRequest<TypeConfig>,
        option: RPCOption,
    ) -> WireResult<InstallSnapshotResponse<RaftId>, InstallSnapshotError> {
        self.way.send(SNAPSHOT, &rpc, rpc.meta.last_log_id, option.hard_ttl()).await
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<RaftId>,
        option: RPCOption,
    ) -> WireResult<VoteResponse<RaftId>> {
        self.way.send(VOTE, &rpc, rpc.last_log_id, option.hard_ttl()).await
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(Duration::from_millis(200)))
    }
}

/// Answers a message of another seat, or has the engine answer it.
pub(crate) async fn deliver(running: &Running, message: &Raft) -> Result<RaftReply, Failure> {
    fn bad(e: impl std::fmt::Display) -> Failure {
        failure(Failure::BAD_REQUEST, format!("consensus message: {e}"))
    }
    let engine = &running.engine;
    let body = match message.kind {
        APPEND => {
            let request = decode(&message.body).map_err(bad)?;
            encode(&engine.append_entries(request).await)
        }
        VOTE => {
            let request = decode(&message.body).map_err(bad)?;
            encode(&engine.vote(request).await)
        }
        SNAPSHOT => {
            let request = decode(&message.body).map_err(bad)?;
            encode(&engine.install_snapshot(request).await)
        }
        ASK => encode(&running.wants_leader()),
        other => return Err(bad(format!("unknown kind {other}"))),
    };
    let body = body.map_err(internal)?;
    Ok(RaftReply { body })
}
