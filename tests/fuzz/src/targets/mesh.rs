//! Fuzzes the SWIM packets, node records and handshakes of other nodes.

use std::time::{Duration, Instant};

use foca::{Codec, Identity};
use weft_mesh::membership::codec::SwimCodec;
use weft_mesh::membership::swim::{Input, Swim};
use weft_mesh::net::Liveness;
use weft_mesh::records::table::{OfferResult, Records};
use weft_mesh::transport::auth::{ClusterKeys, LocalInfo, Role, check_peer, printable};
use weft_mesh::transport::tls::raw_key;
use weft_proto::frame::{Frame, Message};
use weft_proto::id::NodeId;
use weft_proto::wire::v1::{Hello, LedgerHead, NodeRecord, Rumor, SyncLeaves, SyncPart};

const ME: NodeId = NodeId([1; 16]);
const SESSION: u64 = 1_700_000_000_000;

fn own_record() -> NodeRecord {
    NodeRecord {
        underlay: vec![[192, 0, 2, 1].into()],
        software: "0".to_owned(),
        ..NodeRecord::new(ME, "n1", SESSION)
    }
}

/// Decodes a payload as a message of type `M`.
fn decode_payload<M: Message>(payload: &[u8]) -> Option<M> {
    Frame { kind: M::KIND, version: M::VERSION, payload: payload.to_vec() }.decode().ok()
}

/// Fuzzes one SWIM packet. Whatever decodes must encode to the same bytes.
pub(super) fn swim_packet(bytes: &[u8]) {
    let mut rest = bytes;
    if let Ok(header) = SwimCodec.decode_header(&mut rest) {
        let mut encoded = Vec::new();
        assert!(SwimCodec.encode_header(&header, &mut encoded).is_ok());
        assert_eq!(encoded, bytes[..bytes.len() - rest.len()], "the header is canonical");
    }
    let mut rest = bytes;
    if let Ok(member) = SwimCodec.decode_member(&mut rest) {
        let mut encoded = Vec::new();
        assert!(SwimCodec.encode_member(&member, &mut encoded).is_ok());
        assert_eq!(encoded, bytes[..bytes.len() - rest.len()], "the member is canonical");
    }
}

/// Splits the input into chunks, each prefixed with its length as a big-endian `u16`.
fn length_prefixed_chunks(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (length, rest) = bytes.split_first_chunk::<2>()?;
        let length = usize::from(u16::from_be_bytes(*length)).min(rest.len());
        let (piece, rest) = rest.split_at(length);
        bytes = rest;
        Some(piece)
    })
}

/// Fuzzes a sequence of SWIM packets. Each counts as sent by the node that it names, because any
/// other sender would be rejected earlier.
pub(super) fn swim_machine(bytes: &[u8]) {
    let mut swim = Swim::new(ME, SESSION, 7);
    let mut now = Instant::now();
    for packet in length_prefixed_chunks(bytes).take(64) {
        let from = SwimCodec.decode_header(packet).map_or(NodeId([2; 16]), |h| h.src.addr());
        if from == ME {
            continue;
        }
        let _ = swim.handle(now, Input::Packet(from, packet.to_vec()));
        now += Duration::from_millis(300);
        swim.tick(now);
        let mut sent = 0;
        while let Some((to, data)) = swim.poll() {
            assert_ne!(to, ME, "no packet may be sent to the node itself");
            assert!(data.len() <= 1100, "a packet fits a datagram");
            sent += 1;
        }
        assert!(sent <= 256, "{sent} packets sent in response to one");
        assert!(swim.is_index_consistent(), "the member index must match foca's member list");
    }
    // Any other session of this node must be an earlier one, and so dead.
    assert!(swim.liveness().get(&ME).is_none_or(|l| *l == Liveness::Dead));
}

/// Seed inputs: the packets that two nodes exchange.
pub(super) fn swim_conversation() -> Vec<Vec<u8>> {
    let mut now = Instant::now();
    let other = NodeId([2; 16]);
    let mut nodes = [Swim::new(ME, SESSION, 1), Swim::new(other, SESSION, 2)];
    let _ = nodes[1].handle(now, Input::Connected(ME, SESSION));
    let (mut conversation, mut single) = (Vec::new(), Vec::new());
    for _ in 0..100 {
        now += Duration::from_millis(50);
        for (at, from) in [(0, ME), (1, other)] {
            nodes[at].tick(now);
            let mut outgoing = Vec::new();
            while let Some((_, data)) = nodes[at].poll() {
                outgoing.push(data);
            }
            for data in outgoing {
                if at == 1 {
                    conversation.extend(u16::try_from(data.len()).unwrap_or(0).to_be_bytes());
                    conversation.extend(&data);
                    single.push(data.clone());
                }
                let _ = nodes[1 - at].handle(now, Input::Packet(from, data));
            }
        }
    }
    single.truncate(12);
    single.push(conversation);
    single
}

/// Fuzzes the anti-entropy messages. However the peer divides the nodes into leaves, and whichever
/// nodes it names, it gets no more records than exist here, and little of its input is stored.
fn sync_messages(bytes: &[u8]) {
    let head = LedgerHead::default();
    let mut store = Records::new(own_record());
    for n in 2..10 {
        store.offer(NodeRecord::new(NodeId([n; 16]), format!("n{n}"), SESSION));
    }
    if let Some(leaves) = decode_payload::<SyncLeaves>(bytes)
        && let Some(part) = store.part(&leaves, head)
    {
        assert!(part.leaves.len() <= leaves.leaves.len() && part.records.len() <= store.len());
    }
    if let Some(part) = decode_payload::<SyncPart>(bytes)
        && let Ok((reply, member_states)) = store.compare_part(part.clone(), head)
    {
        assert!(reply.records.len() <= store.len() && reply.wanted.len() <= part.records.len());
        assert!(member_states.len() <= store.len() + reply.wanted.len());
    }
}

/// Returns the node, incarnation and version of every record.
fn stamps(store: &Records) -> Vec<(NodeId, u64, u64)> {
    store.iter().map(|record| (record.node, record.incarnation, record.version)).collect()
}

/// Fuzzes the payload of a rumor. No record may replace the node's own, and the stored records must
/// be valid and bounded.
pub(super) fn records(bytes: &[u8]) {
    sync_messages(bytes);
    let Some(rumor) = decode_payload::<Rumor>(bytes) else { return };
    let mut store = Records::new(own_record());
    for record in &rumor.records {
        let before = store.own().cloned();
        let result = store.offer(record.clone());
        let stored = store.get(record.node);
        match result {
            OfferResult::Accepted => assert_eq!(stored, Some(record)),
            OfferResult::Rejected(why) => assert!(!why.is_empty()),
            OfferResult::Stale | OfferResult::OwnSuperseded => {}
        }
        let own = store.own();
        assert_eq!(
            own.map(|r| (&r.name, &r.underlay)),
            before.as_ref().map(|r| (&r.name, &r.underlay))
        );
        if result == OfferResult::OwnSuperseded {
            let mine = own.map(|r| (r.incarnation, r.version));
            assert!(
                mine > Some((record.incarnation, record.version)),
                "the node's own record must supersede it"
            );
        }
    }
    assert!(store.len() <= rumor.records.len() + 1);
    for record in store.iter() {
        assert!(!record.name.contains(char::is_control) && record.name.len() <= 253);
        assert!(record.underlay.len() <= 8 && record.overlay.len() <= 8);
    }
    // A peer with the same records requests none and is sent none.
    assert_eq!(store.compare(store.iter(), &stamps(&store)), (Vec::new(), Vec::new()));
    // The order in which records arrive does not affect which version is stored.
    let mut other = Records::new(own_record());
    for record in rumor.records.iter().rev() {
        other.offer(record.clone());
    }
    let others = |store: &Records| {
        let all = stamps(store).into_iter();
        all.filter(|(node, ..)| *node != ME).collect::<Vec<_>>()
    };
    assert_eq!(others(&store), others(&other));
    store.remove(NodeId([2; 16]), SESSION);
    store.expire(NodeId([3; 16]));
    assert!(store.update(|r| r.leases += 1));
}

/// Fuzzes the validation of a Hello, and the public key of a TLS handshake. No proof may verify
/// without the cluster key, and rejection messages must be short and printable.
pub(super) fn hello(bytes: &[u8]) {
    let _ = raw_key(bytes);
    let Some(peer) = decode_payload::<Hello>(bytes) else { return };
    let keys = ClusterKeys::new(&["not in any input".to_owned()]);
    for role in [Role::Client, Role::Server] {
        assert_eq!(keys.verify(role, &[9; 32], peer.node, &peer.proof), None);
    }
    let ranges = ["10.32.0.0/12", "fd00::/48"].map(str::parse);
    let ranges: Vec<_> = ranges.into_iter().flatten().collect();
    let me = LocalInfo {
        node: ME,
        name: "n1",
        session: SESSION,
        cluster: peer.cluster.filter(|_| peer.session % 2 == 0),
        ranges: &ranges,
        former: &[],
        name_conflict: (peer.name == "n2").then_some(NodeId([2; 16])),
    };
    match check_peer(&me, &peer) {
        Ok(()) => assert!(peer.node != ME && peer.name != "n1"),
        Err(failure) => {
            assert!(!failure.message.is_empty() && failure.message.len() < 8 << 10);
            assert!(!printable(&failure.message, 600).contains(char::is_control));
            assert_eq!(failure.message, printable(&failure.message, usize::MAX));
        }
    }
}
