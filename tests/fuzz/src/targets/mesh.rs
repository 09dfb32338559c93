//! Membership, records and greetings of other nodes.

use std::time::{Duration, Instant};

use foca::{Codec, Identity};
use weft_mesh::membership::codec::SwimCodec;
use weft_mesh::membership::swim::{Input, Swim};
use weft_mesh::net::Liveness;
use weft_mesh::records::table::{Offer, Records};
use weft_mesh::transport::auth::{ClusterKeys, Facts, Role, judge, printable};
use weft_mesh::transport::tls::raw_key;
use weft_proto::frame::{Frame, Message};
use weft_proto::id::NodeId;
use weft_proto::wire::v1::{Hello, LedgerHead, NodeRecord, Rumor, SyncLeaves, SyncPart};

const ME: NodeId = NodeId([1; 16]);
const SESSION: u64 = 1_700_000_000_000;

fn own() -> NodeRecord {
    NodeRecord {
        underlay: vec![[192, 0, 2, 1].into()],
        software: "0".to_owned(),
        ..NodeRecord::new(ME, "n1", SESSION)
    }
}

/// The payload of a message, if it is one.
fn read<M: Message>(payload: &[u8]) -> Option<M> {
    Frame { kind: M::KIND, version: M::VERSION, payload: payload.to_vec() }.decode().ok()
}

/// One packet of the membership protocol: what is read is written the same.
pub(super) fn swim_packet(bytes: &[u8]) {
    let mut rest = bytes;
    if let Ok(header) = SwimCodec.decode_header(&mut rest) {
        let mut again = Vec::new();
        assert!(SwimCodec.encode_header(&header, &mut again).is_ok());
        assert_eq!(again, bytes[..bytes.len() - rest.len()], "the header is canonical");
    }
    let mut rest = bytes;
    if let Ok(member) = SwimCodec.decode_member(&mut rest) {
        let mut again = Vec::new();
        assert!(SwimCodec.encode_member(&member, &mut again).is_ok());
        assert_eq!(again, bytes[..bytes.len() - rest.len()], "the member is canonical");
    }
}

/// Pieces of (length u16, big-endian, bytes).
fn pieces(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (length, rest) = bytes.split_first_chunk::<2>()?;
        let length = usize::from(u16::from_be_bytes(*length)).min(rest.len());
        let (piece, rest) = rest.split_at(length);
        bytes = rest;
        Some(piece)
    })
}

/// A conversation of the membership protocol, packet after packet. A packet
/// counts as sent by whom it names, for another is refused before.
pub(super) fn swim_machine(bytes: &[u8]) {
    let mut swim = Swim::new(ME, SESSION, 7);
    let mut now = Instant::now();
    for packet in pieces(bytes).take(64) {
        let from = SwimCodec.decode_header(packet).map_or(NodeId([2; 16]), |h| h.src.addr());
        if from == ME {
            continue;
        }
        let _ = swim.handle(now, Input::Packet(from, packet.to_vec()));
        now += Duration::from_millis(300);
        swim.tick(now);
        let mut sent = 0;
        while let Some((to, data)) = swim.poll() {
            assert_ne!(to, ME, "no packet goes to oneself");
            assert!(data.len() <= 1100, "a packet fits a datagram");
            sent += 1;
        }
        assert!(sent <= 256, "{sent} packets for one");
        assert!(swim.is_noted(), "what it hears is noted as the library takes it");
    }
    // Another life of this node can only be a former one.
    assert!(swim.liveness().get(&ME).is_none_or(|l| *l == Liveness::Dead));
}

/// Inputs to start from: what two nodes say to each other.
pub(super) fn swim_conversation() -> Vec<Vec<u8>> {
    let mut now = Instant::now();
    let other = NodeId([2; 16]);
    let mut nodes = [Swim::new(ME, SESSION, 1), Swim::new(other, SESSION, 2)];
    let _ = nodes[1].handle(now, Input::Connected(ME, SESSION));
    let (mut heard, mut single) = (Vec::new(), Vec::new());
    for _ in 0..100 {
        now += Duration::from_millis(50);
        for (at, from) in [(0, ME), (1, other)] {
            nodes[at].tick(now);
            let mut mail = Vec::new();
            while let Some((_, data)) = nodes[at].poll() {
                mail.push(data);
            }
            for data in mail {
                if at == 1 {
                    heard.extend(u16::try_from(data.len()).unwrap_or(0).to_be_bytes());
                    heard.extend(&data);
                    single.push(data.clone());
                }
                let _ = nodes[1 - at].handle(now, Input::Packet(from, data));
            }
        }
    }
    single.truncate(12);
    single.push(heard);
    single
}

/// What another node has where the two differ: however it divides the nodes, and whomever it
/// names, it gets no more than there is here, and little is kept of what it says.
fn differences(bytes: &[u8]) {
    let head = LedgerHead::default();
    let mut store = Records::new(own());
    for n in 2..10 {
        store.offer(NodeRecord::new(NodeId([n; 16]), format!("n{n}"), SESSION));
    }
    if let Some(leaves) = read::<SyncLeaves>(bytes)
        && let Some(part) = store.part(&leaves, head)
    {
        assert!(part.leaves.len() <= leaves.leaves.len() && part.records.len() <= store.len());
    }
    if let Some(part) = read::<SyncPart>(bytes)
        && let Ok((reply, member_states)) = store.compare_part(part.clone(), head)
    {
        assert!(reply.records.len() <= store.len() && reply.wanted.len() <= part.records.len());
        assert!(member_states.len() <= store.len() + reply.wanted.len());
    }
}

/// (node, incarnation, version) of every record.
fn stamps(store: &Records) -> Vec<(NodeId, u64, u64)> {
    store.iter().map(|record| (record.node, record.incarnation, record.version)).collect()
}

/// Records of others (the payload of a rumor): whatever they say, the own
/// record stays the own, and what is kept is valid and bounded.
pub(super) fn records(bytes: &[u8]) {
    differences(bytes);
    let Some(rumor) = read::<Rumor>(bytes) else { return };
    let mut store = Records::new(own());
    for record in &rumor.records {
        let before = store.own().cloned();
        let told = store.offer(record.clone());
        let kept = store.get(record.node);
        match told {
            Offer::Fresh => assert_eq!(kept, Some(record)),
            Offer::Refused(why) => assert!(!why.is_empty()),
            Offer::Old | Offer::Overtaken => {}
        }
        let own = store.own();
        assert_eq!(
            own.map(|r| (&r.name, &r.underlay)),
            before.as_ref().map(|r| (&r.name, &r.underlay))
        );
        if told == Offer::Overtaken {
            let mine = own.map(|r| (r.incarnation, r.version));
            assert!(mine > Some((record.incarnation, record.version)), "the own record overtakes");
        }
    }
    assert!(store.len() <= rumor.records.len() + 1);
    for record in store.iter() {
        assert!(!record.name.contains(char::is_control) && record.name.len() <= 253);
        assert!(record.underlay.len() <= 8 && record.overlay.len() <= 8);
    }
    // Whoever has the same records wants none and is given none.
    assert_eq!(store.compare(store.iter(), &stamps(&store)), (Vec::new(), Vec::new()));
    // The order in which they came makes no difference to what stands of whom.
    let mut other = Records::new(own());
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

/// A greeting, judged; and the key of a TLS handshake. Without the key no
/// greeting has a proof that holds, and what is said of it is short and printable.
pub(super) fn greeting(bytes: &[u8]) {
    let _ = raw_key(bytes);
    let Some(peer) = read::<Hello>(bytes) else { return };
    let keys = ClusterKeys::new(&["not in any input".to_owned()]);
    for role in [Role::Client, Role::Server] {
        assert_eq!(keys.verify(role, &[9; 32], peer.node, &peer.proof), None);
    }
    let ranges = ["10.32.0.0/12", "fd00::/48"].map(str::parse);
    let ranges: Vec<_> = ranges.into_iter().flatten().collect();
    let me = Facts {
        node: ME,
        name: "n1",
        session: SESSION,
        cluster: peer.cluster.filter(|_| peer.session % 2 == 0),
        ranges: &ranges,
        former: &[],
        namesake: (peer.name == "n2").then_some(NodeId([2; 16])),
    };
    match judge(&me, &peer) {
        Ok(()) => assert!(peer.node != ME && peer.name != "n1"),
        Err(failure) => {
            assert!(!failure.message.is_empty() && failure.message.len() < 8 << 10);
            assert!(!printable(&failure.message, 600).contains(char::is_control));
            assert_eq!(failure.message, printable(&failure.message, usize::MAX));
        }
    }
}
