//! Connections between nodes that cannot call each other, as behind two routers with NAT.
//!
//! Such a node is called at its virtual address. Packets for it go in frames to a neighbour that is
//! connected to both, and so do the answers. The connection itself is like any other.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::seq::SliceRandom;
use tokio::sync::mpsc;
use weft_host::machine::spawn;
use weft_proto::frame::Frame;
use weft_proto::id::NodeId;
use weft_proto::names::{MESH_PORT, virtual_address};
use weft_proto::wire::v1::Relayed;

use super::conn;
use super::pool::Conn;
use super::tls::peer_node;
use crate::state::{State, lock};

/// A relay counts for so long after a packet has come through it. Keep-alives come more often.
const FRESH: Duration = Duration::from_secs(4);
/// Without one, so many neighbours get each packet.
const TRIED: usize = 3;
/// How long a node may take to answer when it is called back.
pub(crate) const DIAL_BACK: Duration = Duration::from_secs(3);

/// The nodes behind virtual addresses.
#[derive(Debug, Default)]
pub(crate) struct Relays(BTreeMap<IpAddr, Route>);

#[derive(Debug, Clone, Copy)]
struct Route {
    node: NodeId,
    /// The neighbour through which its last packet came, and when.
    relay: Option<(NodeId, Instant)>,
}

impl Relays {
    /// The address at which to call a node through others.
    pub(crate) fn address_of(&mut self, node: NodeId) -> SocketAddr {
        let address = virtual_address(&node.0);
        let route = self.0.entry(address).or_insert(Route { node, relay: None });
        route.node = node;
        SocketAddr::new(address, MESH_PORT)
    }

    /// Packets for this address must not go on the wire.
    pub(crate) fn has(&self, address: IpAddr) -> bool {
        self.0.contains_key(&address)
    }

    /// Forgets nodes that are no members any more.
    pub(crate) fn retain(&mut self, is_known: impl Fn(NodeId) -> bool) {
        self.0.retain(|_, route| is_known(route.node));
    }
}

/// Sends what QUIC has for virtual addresses. A task of its own, because QUIC holds the lock of a
/// connection while it sends.
pub(crate) async fn send_loop(state: Arc<State>, mut packets: mpsc::Receiver<(IpAddr, Vec<u8>)>) {
    while let Some((address, packet)) = packets.recv().await {
        let route = state.transport.side_path.relays().0.get(&address).copied();
        let Some(Route { node, relay }) = route else { continue };
        let Ok(frame) = Frame::new(&Relayed { from: state.own.me, to: node, packet }) else {
            continue;
        };
        let fresh = relay.filter(|(_, heard)| heard.elapsed() < FRESH);
        match fresh.and_then(|(relay, _)| direct(&state, relay)) {
            Some(relay) => pass(&state, relay, frame),
            None => candidates(&state, node).for_each(|relay| pass(&state, relay, frame.clone())),
        }
    }
}

fn direct(state: &State, node: NodeId) -> Option<Arc<Conn>> {
    lock(&state.transport.pool).get(node).filter(|conn| !conn.is_relayed())
}

/// Neighbours that may reach a node. Those in this node's own site do so no better than itself.
fn candidates(state: &State, node: NodeId) -> impl Iterator<Item = Arc<Conn>> {
    let mut all = lock(&state.transport.pool).all();
    all.retain(|conn| conn.node != node && !conn.is_relayed());
    all.shuffle(&mut rand::rng());
    let records = lock(&state.gossip.records);
    let is_inside = |conn: &Arc<Conn>| {
        let record = records.get(conn.node);
        record.is_some_and(|it| it.is_behind_nat() && it.underlay.contains(&conn.remote.ip()))
    };
    let (inside, outside): (Vec<_>, Vec<_>) = all.into_iter().partition(is_inside);
    outside.into_iter().chain(inside).take(TRIED)
}

/// What finds no room is lost, and QUIC sends it again.
fn pass(state: &Arc<State>, to: Arc<Conn>, frame: Frame) {
    let Ok(permit) = Arc::clone(&state.transport.notifying).try_acquire_owned() else {
        return state.count("notify_dropped");
    };
    let state = Arc::clone(state);
    spawn(async move {
        conn::notify(&state, &to, &frame).await;
        drop(permit);
    });
}

/// Takes a packet, or passes it on. Only from a node itself, and only over direct connections: so
/// none is relayed twice.
pub(crate) fn receive(state: &Arc<State>, by: &Conn, relayed: &Relayed, frame: Frame) {
    if by.is_relayed() {
        return;
    }
    if relayed.to != state.own.me {
        if let Some(next) = direct(state, relayed.to).filter(|_| relayed.from == by.node) {
            state.count("packets_relayed");
            pass(state, next, frame);
        }
        return;
    }
    // A liar must not fill the table with made-up nodes.
    if lock(&state.gossip.records).get(relayed.from).is_none() {
        return;
    }
    let side_path = &state.transport.side_path;
    let from = {
        let mut relays = side_path.relays();
        let from = relays.address_of(relayed.from);
        let relay = Some((by.node, Instant::now()));
        relays.0.insert(from.ip(), Route { node: relayed.from, relay });
        from
    };
    side_path.deliver(from, &relayed.packet);
}

/// Whether a node answers at the first address of its record; `None` without a record.
pub(crate) async fn dial_back(state: &State, node: NodeId) -> Option<bool> {
    let address = {
        let records = lock(&state.gossip.records);
        let record = records.get(node)?;
        SocketAddr::new(*record.underlay.first()?, record.mesh_port)
    };
    let transport = &state.transport;
    let connecting =
        transport.endpoint.connect_with(transport.client.clone(), address, "weft").ok()?;
    let Ok(Ok(quic)) = tokio::time::timeout(DIAL_BACK, connecting).await else {
        return Some(false);
    };
    quic.close(0_u32.into(), b"called back");
    Some(peer_node(&quic) == Some(node))
}
