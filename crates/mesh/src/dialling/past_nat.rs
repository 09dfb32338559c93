//! Calls between two nodes of which one is behind NAT: direct if that works, else through a relay.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::seq::IndexedRandom;
use weft_host::machine::spawn;
use weft_proto::id::NodeId;
use weft_proto::wire::v1::NodeRecord;

use super::targets::Phase;
use crate::net::MeshView;
use crate::state::{State, lock};
use crate::transport::handshake::{DEADLINE, dial};
use crate::transport::pool::Conn;

/// How long a node behind NAT may take to answer at its own address: within its site it does at once.
const WITHIN_SITE: Duration = Duration::from_secs(1);
/// Rounds, on average, between two attempts to replace a relayed connection: to a node that should be
/// reachable, and to one that may be in this site.
const UPGRADE: [u32; 2] = [3, 30];

pub(super) async fn dial_node(state: &Arc<State>, node: NodeId) -> Result<(), String> {
    dial_direct(state, node).await;
    if lock(&state.transport.pool).get(node).is_some() {
        return Ok(());
    }
    let address = state.transport.side_path.relays().address_of(node);
    match dial(state, address).await {
        Ok(_) => Ok(()),
        Err(e) => Err(format!("neither at its address, nor through other nodes: {}", e.text())),
    }
}

/// Where a target has led to the node: a router may forward that address to it.
fn forwarded(state: &State, node: NodeId) -> Option<SocketAddr> {
    let targets = lock(&state.calls.targets);
    targets.iter().find(|(_, target)| target.phase == Phase::Connected(node))?.1.address
}

async fn dial_direct(state: &Arc<State>, node: NodeId) {
    let own = state.addresses_of(state.own.me);
    let is_behind_nat =
        lock(&state.gossip.records).get(node).is_some_and(NodeRecord::is_behind_nat);
    let patience = if is_behind_nat { WITHIN_SITE } else { DEADLINE };
    let known = state.addresses_of(node);
    let forwarded = forwarded(state, node).filter(|address| !known.contains(address));
    let known = known.into_iter().map(|address| (address, patience));
    for (address, patience) in forwarded.map(|address| (address, DEADLINE)).into_iter().chain(known)
    {
        let neighbours = lock(&state.transport.pool).all();
        if neighbours.iter().any(|conn| conn.node == node && !conn.is_relayed()) {
            return;
        }
        // In this site the address may be another node's.
        if !own.contains(&address) && neighbours.iter().all(|conn| conn.remote != address) {
            let _ = tokio::time::timeout(patience, dial(state, address)).await;
        }
    }
}

/// Once in each round of maintenance.
pub(super) fn maintain(state: &Arc<State>, view: &MeshView, conns: &[Arc<Conn>]) {
    let is_known =
        |node| view.members.contains_key(&node) || conns.iter().any(|it| it.node == node);
    state.transport.side_path.relays().retain(is_known);
    // The other end may have called first, and could only do so through a relay.
    let is_behind_nat = |node| view.members.get(&node).is_none_or(|it| it.record.is_behind_nat());
    let relayed = conns.iter().filter(|conn| conn.is_relayed()).map(|conn| conn.node);
    let (hidden, reachable): (Vec<_>, Vec<_>) =
        relayed.partition(|node| is_behind_nat(*node) && forwarded(state, *node).is_none());
    for (nodes, rounds) in [reachable, hidden].iter().zip(UPGRADE) {
        let chosen = nodes.choose(&mut rand::rng()).copied();
        if let Some(node) = chosen.filter(|_| rand::random_ratio(1, rounds)) {
            let state = Arc::clone(state);
            spawn(async move { dial_direct(&state, node).await });
        }
    }
}
