//! Fuzzes Raft messages from other nodes and rows of the on-disk log. Every value that decodes must
//! survive a round trip.

use openraft::EntryPayload;
use openraft::error::{InstallSnapshotError, RaftError};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use weft_cluster::consensus::types::{
    Entry, LogId, Proposal, Seat, SnapshotMeta, StoredMembership, TypeConfig, Vote, decode, encode,
    position,
};
use weft_proto::id::{NodeId, RaftId, RequestId};
use weft_proto::ledger::{Command, Op};

/// Decodes `bytes` and verifies that the value survives a round trip. Values are compared by their
/// encoding, because openraft's types do not implement equality.
fn round_trip<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let value: T = decode(bytes).ok()?;
    let first = encode(&value).ok();
    let second = first.as_ref().and_then(|b| decode::<T>(b).ok()).and_then(|v| encode(&v).ok());
    assert!(first.is_some() && first == second, "a decoded value must survive a round trip");
    Some(value)
}

/// Fuzzes the body of a Raft message. The first byte selects its type.
pub(super) fn message(bytes: &[u8]) {
    type RaftResponse<T, E = openraft::error::Infallible> = Result<T, RaftError<RaftId, E>>;
    let Some((which, body)) = bytes.split_first() else { return };
    match which % 6 {
        0 => {
            if let Some(append) = round_trip::<AppendEntriesRequest<TypeConfig>>(body) {
                assert!(
                    append.entries.len() <= body.len(),
                    "every entry must take at least one byte"
                );
            }
        }
        1 => drop(round_trip::<VoteRequest<RaftId>>(body)),
        2 => drop(round_trip::<InstallSnapshotRequest<TypeConfig>>(body)),
        3 => drop(round_trip::<RaftResponse<AppendEntriesResponse<RaftId>>>(body)),
        4 => drop(round_trip::<RaftResponse<VoteResponse<RaftId>>>(body)),
        _ => drop(
            round_trip::<RaftResponse<InstallSnapshotResponse<RaftId>, InstallSnapshotError>>(body),
        ),
    }
}

/// Fuzzes a row of the store. The first byte selects its table.
pub(super) fn row(bytes: &[u8]) {
    let Some((which, body)) = bytes.split_first() else { return };
    match which % 6 {
        0 => {
            if let Some(entry) = round_trip::<Entry>(body) {
                let at = entry.log_id;
                assert!(at.index == u64::MAX || position(Some(&at)) > at.index);
            }
        }
        1 => drop(round_trip::<Vote>(body)),
        2 => drop(round_trip::<Option<LogId>>(body)),
        3 => drop(round_trip::<StoredMembership>(body)),
        4 => drop(round_trip::<SnapshotMeta>(body)),
        _ => drop(round_trip::<Option<Command>>(body)),
    }
}

/// Returns the seed inputs.
pub(super) fn samples() -> Vec<Vec<u8>> {
    let seat = RaftId([5; 16]);
    let id = LogId::new(openraft::CommittedLeaderId::new(3, seat), 9);
    let command = Command {
        request: RequestId { node: NodeId([1; 16]), session: 2, seq: 3 },
        at_ms: 4,
        op: Op::Acquire { node: NodeId([1; 16]), ipv6: false, count: 1 },
    };
    let nodes = std::collections::BTreeMap::from([(
        seat,
        Seat { label: "n1".to_owned(), node: Some(NodeId([1; 16])) },
    )]);
    let voters = vec![std::collections::BTreeSet::from([seat])];
    let membership = openraft::Membership::new(voters, nodes);
    let entries = [
        EntryPayload::Blank,
        EntryPayload::Normal(Proposal(command.clone())),
        EntryPayload::Membership(membership.clone()),
    ]
    .map(|payload| Entry { log_id: id, payload });
    let vote = Vote::new_committed(3, seat);
    let stored = StoredMembership::new(Some(id), membership);
    let meta = SnapshotMeta {
        last_log_id: Some(id),
        last_membership: stored.clone(),
        snapshot_id: "3-10".to_owned(),
    };
    let append = AppendEntriesRequest::<TypeConfig> {
        vote,
        prev_log_id: Some(id),
        entries: entries.to_vec(),
        leader_commit: Some(id),
    };
    let install = InstallSnapshotRequest::<TypeConfig> {
        vote,
        meta: meta.clone(),
        offset: 0,
        data: vec![1, 2, 3],
        done: true,
    };
    let response: Result<_, RaftError<RaftId>> = Ok(AppendEntriesResponse::<RaftId>::Success);
    let mut out = vec![
        sample(0, &append),
        sample(1, &VoteRequest::new(vote, Some(id))),
        sample(2, &install),
        sample(3, &response),
        sample(1, &vote),
        sample(2, &Some(id)),
        sample(3, &stored),
        sample(4, &meta),
        sample(5, &Some(command)),
    ];
    out.extend(entries.iter().map(|entry| sample(0, entry)));
    out
}

fn sample<T: Serialize>(which: u8, value: &T) -> Vec<u8> {
    [vec![which], encode(value).unwrap_or_default()].concat()
}
