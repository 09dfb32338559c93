//! What goes over the simulated wire, and what it costs.

use std::sync::Arc;
use std::time::Duration;

use bincode::Options;
use serde::Serialize;
use weft_proto::frame::HEADER;
use weft_proto::id::NodeId;
use weft_proto::wire::v1::{
    LedgerHead, MemberState, NodeRecord, SyncLeaves, SyncPart, SyncSummary,
};

use weft_mesh::records::reconcile::Answer;

/// One way between any two nodes.
pub(super) const LATENCY: Duration = Duration::from_micros(500);
/// Every node's uplink, bytes per microsecond: 1 Gbit/s.
pub(super) const UPLINK: u64 = 125;
/// Around the payload of a packet: IPv4, UDP, QUIC's short header, frame and tag.
pub(super) const PACKET: u64 = 28 + 30;
/// Payload of a full packet of a stream.
const FULL: u64 = 1150;
/// What the dialling and the accepting side send until a connection is in use: both flights
/// of TLS 1.3 in QUIC, the two Hellos. A test compares with real connections.
pub const DIAL: u64 = 4000;
/// Bytes that accepting a connection costs.
pub const ACCEPT: u64 = 3200;
/// What a handshake costs the accepting side in time of its one thread.
pub(super) const HANDSHAKE: Duration = Duration::from_micros(700);
/// Keep-alives: each side of a connection sends a packet every three seconds.
pub(super) const KEEP_ALIVE: u64 = PACKET / 3;

/// A message on its way.
#[derive(Clone)]
pub(super) enum Msg {
    Swim(Vec<u8>),
    Rumor {
        records: Arc<[Arc<NodeRecord>]>,
        bytes: u64,
    },
    Summary(SyncSummary),
    Leaves(SyncLeaves),
    Part(SyncPart),
    Reply {
        records: Vec<Arc<NodeRecord>>,
        wanted: Vec<NodeId>,
        member_states: Vec<MemberState>,
        alive: u32,
        bytes: u64,
    },
}

/// How long a value is in a frame.
fn size<T: Serialize + ?Sized>(value: &T) -> u64 {
    bincode::DefaultOptions::new().serialized_size(value).unwrap_or(0)
}

/// The same for a number. To reckon with them is faster than to encode long lists.
fn number(value: u64) -> u64 {
    match value {
        0..=250 => 1,
        251..=0xffff => 3,
        0x1_0000..=0xffff_ffff => 5,
        _ => 9,
    }
}

fn list<T>(all: &[T], one: impl Fn(&T) -> u64) -> u64 {
    number(all.len() as u64) + all.iter().map(one).sum::<u64>()
}

fn member_states(all: &[MemberState]) -> u64 {
    list(all, |s| {
        16 + number(s.session) + number(s.rejoins.into()) + number(s.incarnation.into()) + 1
    })
}

impl Msg {
    /// Measured once, however many get it.
    pub(super) fn rumor(records: &[Arc<NodeRecord>]) -> Self {
        Self::Rumor { bytes: HEADER as u64 + size(records), records: records.into() }
    }

    pub(super) fn reply(answer: Answer, alive: u32) -> Self {
        let Answer { records, wanted, member_states: membership } = answer;
        let bytes = HEADER as u64
            + size(&records)
            + list(&wanted, |_| 16)
            + member_states(&membership)
            + number(alive.into())
            + size(&LedgerHead::default());
        Self::Reply { records, wanted, member_states: membership, alive, bytes }
    }

    fn payload(&self) -> u64 {
        let length = match self {
            Self::Rumor { bytes, .. } | Self::Reply { bytes, .. } => return *bytes,
            Self::Swim(packet) => number(packet.len() as u64) + packet.len() as u64,
            Self::Summary(summary) => size(summary),
            Self::Leaves(leaves) => size(leaves),
            Self::Part(part) => {
                number(part.of.into())
                    + size(&part.leaves)
                    + list(&part.records, |(_, i, v)| 16 + number(*i) + number(*v))
                    + member_states(&part.member_states)
                    + number(part.alive.into())
                    + size(&part.ledger)
            }
        };
        HEADER as u64 + length
    }

    /// Bytes on the wire of the message, and of what acknowledges it.
    pub(super) fn cost(&self) -> (u64, u64) {
        let payload = self.payload();
        let packets = payload.div_ceil(FULL).max(1);
        // One that comes alone is acknowledged alone, else every second is.
        (payload + packets * PACKET, packets.div_ceil(2) * PACKET)
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::frame::{Frame, Message};
    use weft_proto::wire::v1::{Rumor, Swim, SyncPartReply};

    use super::super::host::record_of;
    use super::*;

    fn length<M: Message>(message: &M) -> u64 {
        (Frame::new(message).unwrap().payload.len() + HEADER) as u64
    }

    #[test]
    fn a_message_is_as_long_as_its_frame() {
        let (node, alive, ledger) = (NodeId([7; 16]), 5000, LedgerHead::default());
        let records: Vec<_> = (0..300).map(|n| Arc::new(record_of(n, 1_700_000_000_000))).collect();
        let told: Vec<_> = records.iter().map(|r| NodeRecord::clone(r)).collect();
        let member_state = |(session, rejoins, incarnation)| MemberState {
            node,
            session,
            rejoins,
            incarnation,
            down: true,
        };
        let member_states =
            [(1_700_000_000_000, 0, 250), (250, 251, 251), (70_000, 70_000, 0xffff)];
        let member_states: Vec<_> = member_states.into_iter().map(member_state).collect();

        let rumor = Rumor { records: told.clone() };
        assert_eq!(Msg::rumor(&records).payload(), length(&rumor));
        let packet = vec![7; 1000];
        assert_eq!(Msg::Swim(packet.clone()).payload(), length(&Swim(packet)));
        let part = SyncPart {
            of: 256,
            leaves: vec![0, 250, 251],
            records: records.iter().map(|r| (r.node, r.incarnation, r.version)).collect(),
            member_states: member_states.clone(),
            alive,
            ledger,
        };
        assert_eq!(Msg::Part(part.clone()).payload(), length(&part));
        let wanted = vec![node; 3];
        let answer =
            Answer { records, wanted: wanted.clone(), member_states: member_states.clone() };
        let reply = SyncPartReply { records: told, wanted, member_states, alive, ledger };
        assert_eq!(Msg::reply(answer, alive).payload(), length(&reply));
    }
}
