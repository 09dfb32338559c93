//! Transport for openraft's RPCs over the mesh.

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

use super::core::RunningEngine;
use super::error::{failure, internal};
use super::replica::Replica;
use super::seats::Seats;
use super::store::SeatAssignment;
use super::types::{LogId, Seat, TypeConfig, Vote, decode, encode, is_recovery_jump, position};
use weft_host::machine;
use weft_mesh::net::PeerNet;

/// Value of `kind` in a [`Raft`] message for AppendEntries.
pub(crate) const APPEND: u8 = 1;
/// Message kind for RequestVote.
pub(crate) const VOTE: u8 = 2;
/// Message kind for InstallSnapshot.
pub(crate) const SNAPSHOT: u8 = 3;
/// Message kind for a pre-vote, which asks whether a voter would vote for a new leader now. The
/// Raft engine never sees it.
pub(crate) const PRE_VOTE: u8 = 4;

/// Creates the Raft RPC clients for the other voters and learners.
#[derive(Clone)]
pub(crate) struct Network {
    pub(super) net: Arc<dyn PeerNet>,
    pub(super) seats: Arc<Seats>,
    pub(super) replica: Arc<Replica>,
    pub(super) seated: SeatAssignment,
    pub(super) suspended: Arc<AtomicBool>,
}

/// Timeout for an AppendEntries response, the same as for a vote. The engine's own timeout is
/// shorter: it gives up after one heartbeat interval and retries.
const APPEND_TIMEOUT: Duration = Duration::from_millis(1500);

/// Sends Raft RPCs to one seat (a voter or learner).
struct SeatClient {
    network: Network,
    target: RaftId,
    seat: Seat,
}

/// The Raft engine's connection to one voter or learner.
pub(crate) struct RaftConnection {
    client: Arc<SeatClient>,
    pending: Option<PendingAppend>,
}

/// An AppendEntries RPC that stays in flight after the engine has stopped waiting for it.
/// Otherwise, every RPC would time out for a voter whose RTT exceeds the heartbeat interval.
struct PendingAppend {
    vote: Vote,
    prev: Option<LogId>,
    last: Option<LogId>,
    response: JoinSet<RpcResult<AppendEntriesResponse<RaftId>>>,
}

/// Why a Raft message was not delivered. The engine logs it.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct DeliveryError(String);

fn undelivered<E: std::error::Error>(
    why: impl Into<String>,
) -> RPCError<RaftId, Seat, RaftError<RaftId, E>> {
    RPCError::Unreachable(Unreachable::new(&DeliveryError(why.into())))
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = RaftConnection;

    async fn new_client(&mut self, target: RaftId, node: &Seat) -> RaftConnection {
        let client = SeatClient { network: self.clone(), target, seat: node.clone() };
        RaftConnection { client: Arc::new(client), pending: None }
    }
}

type RpcResult<T, E = openraft::error::Infallible> =
    Result<T, RPCError<RaftId, Seat, RaftError<RaftId, E>>>;

impl SeatClient {
    /// Sends a Raft RPC on behalf of the local engine, whose log extends to `reach`. An engine that
    /// predates a quorum recovery sends nothing: a receiver would accept it as the leader and never
    /// learn of the current voters.
    #[expect(clippy::result_large_err, reason = "openraft's traits require this error type")]
    async fn send<Q, A, E>(
        &self,
        kind: u8,
        request: &Q,
        reach: Option<LogId>,
        timeout: Duration,
    ) -> RpcResult<A, E>
    where
        Q: Serialize,
        A: DeserializeOwned,
        E: std::error::Error + DeserializeOwned,
    {
        let Network { net, seats, replica, seated, suspended } = &self.network;
        if suspended.load(Ordering::Relaxed) {
            return Err(undelivered("another machine may hold this seat"));
        }
        if is_recovery_jump(reach.map(|id| id.index), replica.head().index) {
            return Err(undelivered("superseded by a recovery on another node"));
        }
        let Some(node) = seats.resolve(self.target, &self.seat, &net.view()) else {
            return Err(undelivered(format!("no node is known to hold seat {}", self.seat)));
        };
        let body = encode(request).map_err(|e| undelivered(e.to_string()))?;
        let message = Raft {
            bootstrap_id: seated.bootstrap_id,
            from: seated.raft_id,
            to: self.target,
            kind,
            body,
        };
        let frame = Frame::new(&message).map_err(|e| undelivered(e.to_string()))?;
        let response =
            net.call(node, frame, timeout).await.map_err(|e| undelivered(e.to_string()))?;
        let reply: RaftReply = response.decode().map_err(|e| undelivered(e.to_string()))?;
        let result: Result<A, RaftError<RaftId, E>> =
            decode(&reply.body).map_err(|e| undelivered(e.to_string()))?;
        // An engine that has stopped (because of a full disk, for example) returns a fatal error
        // forever, which must not count as a response.
        if !matches!(result, Err(RaftError::Fatal(_))) {
            seats.check_binding(self.target, node).await.map_err(|e| undelivered(e.to_string()))?;
        }
        result.map_err(|e| RPCError::RemoteError(RemoteError::new(self.target, e)))
    }
}

impl RaftNetwork<TypeConfig> for RaftConnection {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> RpcResult<AppendEntriesResponse<RaftId>> {
        let (vote, prev) = (rpc.vote, rpc.prev_log_id);
        let last = rpc.entries.last().map(|entry| entry.log_id).or(prev);
        let reach = last.max(rpc.leader_commit);
        // A heartbeat between two attempts does not cancel the in-flight entries. Their `prev` may
        // differ from the heartbeat's, because a new leader probes for the point up to which the
        // logs match.
        let has_entries =
            move |pending: &PendingAppend| pending.vote == vote && pending.last > pending.prev;
        if last == prev && self.pending.as_ref().is_some_and(has_entries) {
            return self.client.send(APPEND, &rpc, reach, APPEND_TIMEOUT).await;
        }
        // Likewise, entries do not wait for a heartbeat's response, which says nothing about them.
        let same = move |pending: &PendingAppend| pending.vote == vote && pending.prev == prev;
        let compatible = |pending: &PendingAppend| {
            pending.last <= last && (pending.last == prev) == (last == prev)
        };
        let pending = self.pending.take().filter(|pending| same(pending) && compatible(pending));
        let pending = self.pending.insert(pending.unwrap_or_else(|| {
            let client = Arc::clone(&self.client);
            let sent = async move { client.send(APPEND, &rpc, reach, APPEND_TIMEOUT).await };
            let mut response = JoinSet::new();
            machine::spawn_in(&mut response, sent);
            PendingAppend { vote, prev, last, response }
        }));
        // The engine may cancel this future here.
        let response = pending.response.join_next().await;
        let reached = pending.last;
        self.pending = None;
        match response {
            Some(Ok(Ok(AppendEntriesResponse::Success))) if reached < last => {
                Ok(AppendEntriesResponse::PartialSuccess(reached))
            }
            Some(Ok(response)) => response,
            Some(Err(e)) => Err(undelivered(e.to_string())),
            None => Err(undelivered("nothing was sent")),
        }
    }

    async fn install_snapshot(
        &mut self,
        rpc: InstallSnapshotRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<InstallSnapshotResponse<RaftId>, InstallSnapshotError> {
        self.client.send(SNAPSHOT, &rpc, rpc.meta.last_log_id, option.hard_ttl()).await
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<RaftId>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<RaftId>> {
        self.client.send(VOTE, &rpc, rpc.last_log_id, option.hard_ttl()).await
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(Duration::from_millis(200)))
    }
}

/// Returns a position that the log of the message's sender has reached, or 0 if the message has none.
pub(crate) fn sender_position(message: &Raft) -> u64 {
    let body = &message.body;
    let reached = match message.kind {
        APPEND => decode::<AppendEntriesRequest<TypeConfig>>(body)
            .map(|it| it.leader_commit.max(it.prev_log_id)),
        VOTE => decode::<VoteRequest<RaftId>>(body).map(|it| it.last_log_id),
        SNAPSHOT => {
            decode::<InstallSnapshotRequest<TypeConfig>>(body).map(|it| it.meta.last_log_id)
        }
        _ => Ok(None),
    };
    position(reached.ok().flatten().as_ref())
}

/// Handles a Raft message from another voter or learner. All kinds except pre-votes are passed to
/// the engine.
pub(crate) async fn deliver(running: &RunningEngine, message: &Raft) -> Result<RaftReply, Failure> {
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
        PRE_VOTE => encode(&running.grants_pre_vote()),
        other => return Err(bad(format!("unknown kind {other}"))),
    };
    let body = body.map_err(internal)?;
    Ok(RaftReply { body })
}
