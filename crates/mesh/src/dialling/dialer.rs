//! Who is dialled, and when: targets until they are connected, members to keep
//! the mesh as dense as it should be, and anybody on demand.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use quinn::VarInt;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use weft_host::collections::CollectTree;
use weft_proto::id::NodeId;
use weft_proto::wire::v1::Failure;

use super::backoff::{first_pause, pause};
pub use super::density::{ACTIVE, FULL_MESH};
use super::targets::{Phase, is_address, resolve};
use super::{density, past_nat};
use crate::membership::swim::Input;
use crate::net::Liveness;
use crate::state::{DialState, State, canonical, lock};
use crate::transport::conn;
use crate::transport::handshake::{Rejected, dial};
use crate::transport::pool::Conn;
use weft_host::aligned_timer;
use weft_host::machine::spawn;

const UNKNOWN: &str = "no address is known";
/// A name that leads to this node itself may lead elsewhere later.
const OWN_NAME: Duration = Duration::from_secs(60);
/// Between two rounds of calls.
pub const ROUND: Duration = Duration::from_secs(1);

fn has_room(state: &State) -> bool {
    lock(&state.transport.pool).has_room(state.transport.conn_limit)
}

/// The connection to a node, made if there is none. Attempts are shared, and
/// after a failure the next one is only made when its time has come.
pub(crate) async fn reach(state: &Arc<State>, node: NodeId) -> Result<Arc<Conn>, String> {
    if let Some(conn) = lock(&state.transport.pool).get(node) {
        return Ok(conn);
    }
    if state.addresses_of(node).is_empty() {
        // No attempt, so none to wait after: it may become known at any moment.
        return Err(UNKNOWN.to_owned());
    }
    let mut done = {
        let mut dials = lock(&state.calls.dials);
        let entry = dials.entry(node).or_default();
        match &entry.running {
            Some(running) => running.clone(),
            None => {
                if entry.not_before.is_some_and(|t| t > Instant::now()) {
                    return Err(entry.error.clone());
                }
                let (tell, hear) = watch::channel(None);
                entry.running = Some(hear.clone());
                let state = Arc::clone(state);
                spawn(async move {
                    let result = dial_node(&state, node).await;
                    finish(&state, node, &result);
                    tell.send_replace(Some(result));
                });
                hear
            }
        }
    };
    let result = match done.wait_for(Option::is_some).await {
        Ok(result) => result.clone().unwrap_or(Ok(())),
        Err(_) => Err("the attempt was given up".to_owned()),
    };
    result?;
    lock(&state.transport.pool)
        .get(node)
        .ok_or_else(|| "the connection was lost at once".to_owned())
}

fn finish(state: &State, node: NodeId, result: &Result<(), String>) {
    let mut dials = lock(&state.calls.dials);
    match result {
        Ok(()) => {
            dials.remove(&node);
        }
        Err(error) => {
            let entry: &mut DialState = dials.entry(node).or_default();
            entry.running = None;
            entry.failures = entry.failures.saturating_add(1);
            entry.not_before = Some(Instant::now() + pause(entry.failures, rand::random()));
            entry.error.clone_from(error);
        }
    }
}

async fn dial_node(state: &Arc<State>, node: NodeId) -> Result<(), String> {
    if !has_room(state) {
        return Err(format!(
            "this node has reached its CONN_LIMIT of {}",
            state.transport.conn_limit
        ));
    }
    if state.has_nat_towards(node) {
        return past_nat::dial_node(state, node).await;
    }
    let mut last = UNKNOWN.to_owned();
    for address in state.addresses_of(node) {
        match dial(state, address).await {
            Ok(found) if found == node => return Ok(()),
            Ok(other) => last = format!("{address} is now node {}", other.short()),
            Err(e) => last = format!("{address}: {}", e.text()),
        }
        if lock(&state.transport.pool).get(node).is_some() {
            return Ok(());
        }
    }
    Err(last)
}

/// Keeps one task per target.
pub(crate) async fn targets_loop(state: Arc<State>) {
    struct Tasks(BTreeMap<u64, AbortHandle>);
    impl Drop for Tasks {
        fn drop(&mut self) {
            self.0.values().for_each(AbortHandle::abort);
        }
    }
    let mut tasks = Tasks(BTreeMap::new());
    loop {
        let wanted: BTreeMap<u64, String> = lock(&state.calls.targets)
            .iter()
            .map(|(name, t)| (t.epoch, name.clone()))
            .collect_tree();
        tasks.0.retain(|epoch, task| {
            let keep = wanted.contains_key(epoch);
            if !keep {
                task.abort();
            }
            keep
        });
        for (epoch, name) in wanted {
            let state = Arc::clone(&state);
            tasks
                .0
                .entry(epoch)
                .or_insert_with(|| spawn(pursue(state, name, epoch)).abort_handle());
        }
        state.calls.targets_changed.notified().await;
    }
}

/// Dials one target until connected; again when the connection is lost.
async fn pursue(state: Arc<State>, target: String, epoch: u64) {
    let mut changes = state.transport.pool_changed.subscribe();
    let (mut failures, mut was_own) = (0, false);
    let many = lock(&state.calls.targets).names().len();
    tokio::time::sleep(first_pause(many, rand::random())).await;
    loop {
        let set = |phase: Phase, address: Option<SocketAddr>| {
            lock(&state.calls.targets).set(&target, epoch, |t| {
                t.phase = phase;
                t.address = address.or(t.address);
            })
        };
        let error = match attempt(&state, &target).await {
            Ok((node, address)) => {
                failures = 0;
                if !set(Phase::Connected(node), Some(address)) {
                    return;
                }
                while satisfied(&state, node) {
                    if lock(&state.transport.pool).get(node).is_some() {
                        let _ = changes.changed().await;
                    } else {
                        // Looked at now and then: it may die unconnected.
                        let _ = tokio::time::timeout(ROUND, changes.changed()).await;
                    }
                }
                Phase::Waiting { error: "connection lost".to_owned(), refused: false, next: None }
            }
            Err((address, Rejected::Own)) => {
                if !was_own {
                    tracing::info!(target, "the target is this node itself");
                }
                if !set(Phase::Own, address) || is_address(&target) {
                    return;
                }
                was_own = true;
                tokio::time::sleep(OWN_NAME).await;
                continue;
            }
            Err((address, why)) => {
                set(Phase::Connecting, address);
                let refused = matches!(&why, Rejected::Refused(f) if f.code != Failure::BUSY);
                Phase::Waiting { error: why.text(), refused, next: None }
            }
        };
        failures += 1;
        let wait = pause(failures, rand::random());
        if let Phase::Waiting { error, refused, .. } = error {
            let next = Some(Instant::now() + wait);
            if !set(Phase::Waiting { error, refused, next }, None) {
                return;
            }
        }
        tokio::time::sleep(wait).await;
    }
}

/// A target needs no connection of its own in a big mesh that knows its node
/// to be alive: a list of all nodes must not make a full mesh of thousands.
fn satisfied(state: &State, node: NodeId) -> bool {
    let conns = {
        let pool = lock(&state.transport.pool);
        if pool.get(node).is_some() {
            return true;
        }
        pool.len()
    };
    let many = state.membership.alive.load(Ordering::Relaxed) > FULL_MESH;
    conns >= ACTIVE && many && state.membership.view.borrow().is_alive(node)
}

/// The node behind an address, if we are connected to it already.
fn connected_at(state: &State, address: SocketAddr) -> Option<NodeId> {
    let address = canonical(address);
    if let Some(conn) = lock(&state.transport.pool).all().iter().find(|c| c.remote == address) {
        return Some(conn.node);
    }
    // It may have dialled us from another port. This node itself shows when it is called.
    let found = lock(&state.gossip.records)
        .iter()
        .filter(|r| r.node != state.own.me)
        .find(|r| r.mesh_port == address.port() && r.underlay.contains(&address.ip()))
        .map(|r| r.node);
    found.filter(|node| satisfied(state, *node))
}

/// Who was found, and where; or where it failed last, and why.
type Attempt = Result<(NodeId, SocketAddr), (Option<SocketAddr>, Rejected)>;

async fn attempt(state: &Arc<State>, target: &str) -> Attempt {
    let addresses =
        resolve(target, state.own.port).await.map_err(|e| (None, Rejected::Broken(e)))?;
    first_of(state, addresses).await
}

/// The first that answers. A name may stand for several nodes, this one among them: it is
/// this node's own only if all its addresses are.
pub(crate) async fn first_of(state: &Arc<State>, addresses: Vec<SocketAddr>) -> Attempt {
    let mut own = None;
    let mut last = None;
    for address in addresses {
        if let Some(node) = connected_at(state, address) {
            return Ok((node, address));
        }
        if !has_room(state) {
            let why =
                format!("this node has reached its CONN_LIMIT of {}", state.transport.conn_limit);
            return Err((Some(address), Rejected::Broken(why)));
        }
        match dial(state, address).await {
            Ok(node) => return Ok((node, address)),
            Err(Rejected::Own) => own = Some((Some(address), Rejected::Own)),
            Err(why) => last = Some((Some(address), why)),
        }
    }
    Err(last.or(own).unwrap_or_else(|| (None, Rejected::Broken("no address".to_owned()))))
}

/// Keeps the mesh as dense as it should be.
pub(crate) async fn maintain_loop(state: Arc<State>) {
    let mut met = false;
    loop {
        aligned_timer::wait(ROUND).await;
        state.refresh_stale_view();
        state.judge_copied();
        let view = Arc::clone(&state.membership.view.borrow());
        let conns = lock(&state.transport.pool).all();
        let connected: BTreeSet<NodeId> = conns.iter().map(|c| c.node).collect_tree();
        let living = view
            .members
            .iter()
            .filter(|(node, m)| **node != state.own.me && m.liveness != Liveness::Dead);
        let dense = living.clone().take(FULL_MESH).count() < FULL_MESH;
        let mut missing: Vec<NodeId> = if dense || conns.len() < ACTIVE {
            living.map(|(node, _)| *node).filter(|node| !connected.contains(node)).collect()
        } else {
            Vec::new()
        };
        // Nobody is left, and no target may lead to anybody now. After a cut, each side takes the
        // other for dead, and nobody would ever call: so the dead are called. All may have restarted
        // at once: then those are called that were there in an earlier life. Not once others were
        // known in this one: if they are gone, they were removed.
        met |= view.members.len() > 1;
        let alone = conns.is_empty() && missing.is_empty();
        if alone && met {
            missing.extend(view.members.keys().filter(|node| **node != state.own.me));
        } else if alone {
            missing.extend(state.calls.places.keys().filter(|node| **node != state.own.me));
        }
        let limit =
            if state.transport.conn_limit == 0 { usize::MAX } else { state.transport.conn_limit };
        let room = limit.saturating_sub(conns.len());
        let (have, mutual) = (conns.len(), dense && !alone);
        let chosen = density::dials(state.own.me, &missing, have, mutual, room, &mut rand::rng());
        for node in chosen {
            let state = Arc::clone(&state);
            spawn(async move {
                let _ = reach(&state, node).await;
            });
        }
        close_unproved(&state, &conns);
        past_nat::maintain(&state, &view, &conns);
        if !dense {
            close_idle(&state, &conns);
            for conn in conns.iter().filter(|c| c.is_silent()) {
                conn::send_to_swim(&state, Input::Silent(conn.node));
            }
        }
        // The pause after a failure counts for those of an earlier life, too.
        lock(&state.calls.dials)
            .retain(|node, d| !met || d.running.is_some() || view.members.contains_key(node));
    }
}

/// Ends connections whose key does not count any more; over a minute, for all nodes learn of
/// that, and those that have the new one connect again.
fn close_unproved(state: &State, conns: &[Arc<Conn>]) {
    let keys = state.transport.keys.read().unwrap_or_else(PoisonError::into_inner);
    let most = conns.len().div_ceil(60);
    for conn in conns.iter().filter(|conn| !conn.is_proved(&keys)).take(most) {
        conn.quic.close(VarInt::from_u32(0), b"made with a cluster key that is no longer valid");
    }
}

fn close_idle(state: &State, conns: &[Arc<Conn>]) {
    let kept: Vec<NodeId> = lock(&state.calls.targets)
        .iter()
        .filter_map(|(_, t)| match t.phase {
            Phase::Connected(node) => Some(node),
            _ => None,
        })
        .take(ACTIVE)
        .collect();
    let idle: Vec<_> = conns.iter().map(|c| (c.node, c.idle())).collect();
    let closed = density::closes(&idle, &kept);
    for conn in conns.iter().filter(|c| closed.contains(&c.node)) {
        conn.quic.close(VarInt::from_u32(0), b"idle");
    }
}
